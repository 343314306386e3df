//! Runs `redrive find-hanging`, and checks log directories for it. The engine's [`Inspector`] compares each partition's
//! open transactions with the transaction log. It gives each a *verdict*: hanging, coordinated (its coordinator will
//! complete it) or undecided. This file turns those verdicts into a report.

use std::sync::Arc;

use redrive::internals::inspect::{Diagnosis, Inspector, Verdict};
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::TopicPartition;

use super::advice::running_advice;
use super::args::FindHangingArgs;
use super::report::{
    FindingKind, HangingReport, Refused, TransactionFinding, TransactionOwner, coordinated_reason,
};
use super::{json, live, text};
use crate::cluster::partitions::EndOffsets;
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::Deadline;
use crate::diagnosis::hanging::{advice, reason, state_of, withhold_verdicts};
use crate::failure::{Failure, Status};
use crate::input::clock::Clock;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::{Evidence, missing_partitions};
use crate::input::load::{Format, warn_about_running_broker};
use crate::input::manifest::{Manifest, read_user_topic_manifests};
use crate::input::partition::nothing_checked;
use crate::output::console::{Console, Style};
use crate::output::json::ErrorJson;
use crate::output::text::{counted, now_ms};
use crate::parallel::threads_or_cores;
use crate::process::memory;
use crate::process::signals::end_on_interrupt;
use crate::progress::Bar;

/// Runs the command.
///
/// # Errors
/// [`Failure::Engine`] if the inputs are not log directories of one cluster; [`Failure::Input`] if no data partition is
/// selected; [`Failure::Output`]. Unreadable partitions are reported in the status.
pub(crate) fn run(args: &FindHangingArgs, console: &mut Console) -> Result<Status, Failure> {
    end_on_interrupt()?;
    if let ms @ 1..1000 = args.max_transaction_timeout {
        let warning = format!(
            "--max-transaction-timeout is {ms} ms; for minutes, as in kafka-transactions.sh, write {ms}m"
        );
        console.say(Style::Warning, warning);
    }

    let report = match args.cluster.bootstrap_server {
        Some(_) => live::check(args, console)?,
        None => check_directories(args, console)?,
    };
    let wrap = console.wrap();
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out, wrap),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    console.finish(written, report.status())
}

fn check_directories(args: &FindHangingArgs, console: &mut Console) -> Result<HangingReport, Failure> {
    let inspector = Inspector::open(Arc::new(FileSystem), &args.directories)?;
    let dirs = &inspector.directories().to_vec();
    if dirs.iter().any(mirrors_named_topics) {
        let cause = "a mirror's partitions are copies of different moments; pass --bootstrap-server instead";
        return Err(Failure::Input(format!("nothing was checked: {cause}")));
    }
    if inspector.is_live() {
        warn_about_running_broker(console);
    }

    let select = |name: &TopicPartition| args.selects(name);
    let bar = Bar::new("find-hanging", console.shows_progress);
    let mut open = inspector
        .threads(threads_or_cores(args.threads))
        .limits(args.limit.limits())
        .progress(move |done, total| bar.partitions(done, total))
        .open_transactions(select)?;
    memory::restart_if_cause_of(open.refused.iter().map(|(_, error)| error));
    withhold_verdicts(&mut open.transactions, dirs);

    // A selection without any data must not be reported as free of hanging transactions.
    let has_segments = dirs.iter().any(|dir| has_selected_segments(dir, args));
    if !has_segments && open.damage.is_empty() {
        if dirs.iter().any(mirrors_coordinator_log) {
            let cause = "a mirror has no data partitions; pass --bootstrap-server instead";
            return Err(Failure::Input(format!("nothing was checked: {cause}")));
        }
        return Err(nothing_checked("data partition", args.topic.as_deref(), &args.partition));
    }

    // Ages count up to `--now`, or else up to the moment at which the directories were copied.
    let newest_ms = open.transactions.iter().map(|open| open.transaction.last_timestamp).max();
    let clock = Clock::of(&FileSystem, args.now, dirs, TRANSACTION_STATE_TOPIC);
    let now_ms = clock.map(|clock| clock.now_ms).or(newest_ms).unwrap_or_else(now_ms);

    for (partition, error) in &open.refused {
        console.say(Style::Bad, format!("{partition} was refused: {error}"));
    }
    let mut evidence = Evidence::of_views(dirs);
    let coverage = Vec::from_iter(open.replicas.iter().map(|replica| evidence.of_search(replica)));
    coverage.iter().for_each(|coverage| coverage.report(console));
    for notice in &open.notices {
        console.say(Style::Warning, format!("{}: {}", notice.path.display(), notice.kind));
    }

    let missing = report_missing(args, dirs, console);

    let finding = |open| to_finding(open, dirs, now_ms, args.max_transaction_timeout);
    Ok(HangingReport {
        cluster_id: None,
        is_moving: dirs.iter().any(LogDir::is_held),
        now_ms,
        partitions: open.partitions,
        open: open.transactions.iter().map(|open| open.transaction).collect(),
        findings: open.transactions.iter().filter_map(finding).collect(),
        refused: open
            .refused
            .into_iter()
            .map(|(name, error)| Refused::new(name, ErrorJson::from(&error)))
            .collect(),
        coverage,
        missing,
        hides_topics: false,
    })
}

/// Reports the selected partitions that are on other brokers or disks, and returns their number. With `--partition`,
/// the user has chosen among those that are here.
fn report_missing(args: &FindHangingArgs, dirs: &[LogDir], console: &mut Console) -> usize {
    let is_wanted = |topic: &str| args.partition.is_empty() && args.selects(&TopicPartition::new(topic, 0));
    let missing = missing_partitions(dirs, is_wanted);
    if let Some(first) = missing.first() {
        let sentence = format!(
            "the input lacks {}, such as {first}; add the directories of the other brokers, or select partitions with \
             --topic and --partition",
            counted(missing.len() as u64, "partition")
        );
        console.say(Style::Bad, sentence);
    }
    missing.len()
}

/// Whether `dir` is a mirror of topics that were named with `redrive mirror --topic`.
fn mirrors_named_topics(dir: &LogDir) -> bool {
    read_user_topic_manifests(dir.root()).is_ok_and(|topics| !topics.is_empty())
}

/// Whether `dir` is a mirror of a coordinator's log.
fn mirrors_coordinator_log(dir: &LogDir) -> bool {
    Coordinator::ALL.iter().any(|coordinator| matches!(Manifest::read(dir.root(), *coordinator), Ok(Some(_))))
}

/// Whether a selected partition of `dir` has a segment. A partition that cannot be listed may have one, so it counts.
fn has_selected_segments(dir: &LogDir, args: &FindHangingArgs) -> bool {
    let mut selected = dir.partitions().iter().filter(|one| args.selects(&one.topic_partition));
    selected.any(|one| match dir.listing(one) {
        Ok((log, _)) => !log.segments.is_empty(),
        Err(_) => true,
    })
}

/// Classifies an open transaction, and adds its remedy. Returns `None` if it needs no attention.
fn to_finding(
    open: &Diagnosis,
    dirs: &[LogDir],
    now_ms: i64,
    max_timeout_ms: i64,
) -> Option<TransactionFinding> {
    // The state of the transactional id, if its coordinator will complete the transaction.
    let coordinated = if open.verdict == Verdict::Coordinated { open.owner.as_deref() } else { None };
    let deadline = coordinated.map(|owner| Deadline::of(&owner.metadata));
    let kind = if let Some(deadline) = deadline {
        FindingKind::of_coordinated(deadline, now_ms, max_timeout_ms)?
    } else if open.verdict == Verdict::Hanging {
        FindingKind::Hanging
    } else if open.is_late(now_ms, max_timeout_ms) {
        FindingKind::Late
    } else {
        FindingKind::Undecided
    };
    let reason = match coordinated.zip(deadline) {
        Some((owner, deadline)) => coordinated_reason(&state_of(owner), deadline, now_ms),
        None => reason(open),
    };

    let mut finding = TransactionFinding {
        path: Some(open.partition.path.clone()),
        offsets: Some(EndOffsets {
            last_stable_offset: open.offsets.last_stable_offset.0,
            high_watermark: open.offsets.high_watermark.0,
        }),
        owner: open.owner.as_ref().map(|owner| TransactionOwner {
            id: owner.id.clone(),
            state: owner.metadata.state.name().to_owned(),
        }),
        committed: open.committed,
        records: open.records,
        groups: open.groups.iter().cloned().collect(),
        deadline,
        ..TransactionFinding::new(kind, open.partition.topic_partition.clone(), open.transaction, reason)
    };
    finding.remedy = match kind {
        FindingKind::LongRunning => running_advice(&finding, &Connection::unknown()),
        _ => advice(open, dirs),
    };
    Some(finding)
}
