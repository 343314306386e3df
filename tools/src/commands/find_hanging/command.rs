use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;

use redrive::inspect::Inspector;
use redrive::io::FileSystem;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::TopicPartition;

use super::report::{Kind, Report};
use super::{json, text};
use crate::failure::{Failure, Status};
use crate::input::clock::Clock;
use crate::input::load::{Format, end_on_interrupt, end_on_lost_pages};
use crate::input::values::{LimitFlags, parse_millis};
use crate::output::console::{Console, Style};
use crate::output::text::now_ms;
use crate::parallel::threads_or_cores;
use crate::progress::Bar;

/// Options of `redrive find-hanging`.
#[derive(Clone, Debug, clap::Args)]
pub struct FindHangingArgs {
    /// Log directories of all brokers of the cluster
    ///
    /// Of several replicas, the one with the highest leader epoch and then the longest log is used.
    #[arg(value_name = "LOG_DIR", required = true)]
    pub directories: Vec<PathBuf>,

    /// Check only this topic
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,

    /// Check only these partitions, such as 0,2-4
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub partition: Vec<i32>,

    /// The brokers' transaction.max.timeout.ms
    ///
    /// In ms, or with a unit (15m); note that kafka-transactions.sh takes minutes. A transaction that is idle for five
    /// minutes longer is reported as late.
    #[arg(long, value_name = "MS", default_value = "900000", value_parser = parse_millis)]
    pub max_transaction_timeout: i64,

    /// Compute ages at this time (ISO date or Unix ms)
    ///
    /// Defaults to the current time under a running broker, otherwise to the last write to the transaction log.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(i64).range(0..))]
    pub now: Option<i64>,

    /// Number of threads [default: available cores]
    #[arg(long, value_name = "N")]
    pub threads: Option<NonZero<usize>>,

    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Runs the command.
///
/// # Errors
/// [`Failure::Engine`] if the inputs are not log directories of one cluster; [`Failure::Input`] if no data partition is
/// selected; [`Failure::Output`]. Unreadable partitions are reported in the status.
pub fn run(args: &FindHangingArgs, console: &mut Console) -> Result<Status, Failure> {
    run_with(args, &LimitFlags::default(), console)
}

pub(crate) fn run_with(
    args: &FindHangingArgs,
    flags: &LimitFlags,
    console: &mut Console,
) -> Result<Status, Failure> {
    end_on_interrupt()?;
    if let ms @ 1..1000 = args.max_transaction_timeout {
        let warning = format!(
            "--max-transaction-timeout is {ms} ms; for minutes, as in kafka-transactions.sh, write {ms}m"
        );
        console.say(Style::Warning, warning);
    }
    let inspector = Inspector::open(Arc::new(FileSystem), &args.directories)?;
    let dirs = &inspector.directories().to_vec();
    if inspector.is_live() {
        end_on_lost_pages(console)?;
    }
    let select = |name: &TopicPartition| {
        name.topic != TRANSACTION_STATE_TOPIC
            && args.topic.as_ref().is_none_or(|topic| name.topic == *topic)
            && (args.partition.is_empty() || args.partition.contains(&name.partition))
    };
    let bar = Bar::new("find-hanging", console.shows_progress);
    let open = inspector
        .threads(threads_or_cores(args.threads))
        .limits(flags.limits())
        .progress(move |done, total| bar.partitions(done, total))
        .open_transactions(select)?;
    let has_segments = dirs.iter().any(|dir| {
        let mut selected = dir.partitions().iter().filter(|one| select(&one.topic_partition));
        selected.any(|one| !dir.snapshot(one).is_ok_and(|(log, _)| log.segments.is_empty()))
    });
    if !has_segments && open.damage.is_empty() {
        return Err(nothing_checked("data partition", args.topic.as_deref(), &args.partition));
    }
    let newest_ms = open.transactions.iter().map(|open| open.transaction.last_timestamp).max();
    let clock = Clock::of(args.now, dirs, TRANSACTION_STATE_TOPIC);
    let now_ms = clock.map(|clock| clock.now_ms).or(newest_ms).unwrap_or_else(now_ms);
    for (partition, error) in &open.refused {
        console.say(Style::Bad, format!("{partition} was refused: {error}"));
    }
    open.damage.iter().for_each(|message| console.say(Style::Bad, message));
    for notice in &open.notices {
        console.say(Style::Warning, format!("{}: {}", notice.path.display(), notice.kind));
    }
    let report = Report { dirs, open, now_ms, max_timeout_ms: args.max_transaction_timeout };
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    let status = if report.count(Kind::Hanging) + report.count(Kind::Late) + report.incomplete() > 0 {
        Status::FoundWrong
    } else if report.count(Kind::Undecided) > 0 {
        Status::Unreadable
    } else {
        Status::Fine
    };
    console.finish(written, status)
}

/// The failure for a selection that matches no partition.
pub(crate) fn nothing_checked(what: &str, topic: Option<&str>, numbers: &[i32]) -> Failure {
    let numbers = crate::output::row::ranges(&numbers.iter().copied().collect());
    let what = format!("{what} {numbers}");
    let topic = topic.map_or_else(String::new, |topic| format!(" of topic {topic:?}"));
    Failure::Input(format!(
        "nothing was checked: the inputs have no {}{topic}; check the paths, --topic and --partition",
        what.trim_end()
    ))
}
