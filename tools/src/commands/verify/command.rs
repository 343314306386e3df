//! The options of `verify`, and the run of its checks.

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::internals::inspect::Inspector;
use redrive::internals::verify::{FindingKind, Severity, Verify, VerifyProgress, VerifyReport};
use redrive::io::FileSystem;
use redrive::log_dir::files::layout::RECOVERY_POINTS;

use super::checks::{Scope, UNAPPLIED_JOURNAL};
use super::configuration::Configuration;
use super::report::Report;
use super::space::Space;
use super::startup::{Prediction, partition_dir};
use super::{commits, json, retention, text};
use crate::diagnosis::facts::Directories;
use crate::failure::{Failure, Status};
use crate::input::journal::has_unapplied_records;
use crate::input::load::{Format, RUNNING_BROKER};
use crate::input::partition::nothing_checked;
use crate::input::paths::{Access, canonical, resolve};
use crate::input::values::{LimitFlags, parse_partition_number};
use crate::output::console::{Console, Style};
use crate::output::text::now_ms;
use crate::parallel::threads_or_cores;
use crate::process::memory;
use crate::process::signals::cancel_on_interrupt;
use crate::progress::Bar;

/// Options of `redrive verify`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Log directories or server.properties of one or more brokers, or partitions
    #[arg(value_name = "LOG_DIR", required = true)]
    pub(crate) directories: Vec<PathBuf>,

    /// Output format
    ///
    /// text and ndjson list the findings; json adds counts per partition.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    /// Check only this topic
    #[arg(long, value_name = "NAME")]
    pub(crate) topic: Option<String>,

    /// Check only these partitions, such as 0,2-4
    #[arg(long, value_name = "N", value_parser = parse_partition_number)]
    pub(crate) partition: Vec<i32>,

    /// Partition count of __transaction_state
    ///
    /// The value of transaction.state.log.num.partitions, used to find misplaced ids. Defaults to the highest
    /// partition number present, plus one.
    #[arg(long, value_name = "N")]
    pub(crate) transaction_partitions: Option<NonZero<u32>>,

    /// Number of threads [default: available cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZero<usize>>,

    #[command(flatten)]
    limit: LimitFlags,
}

/// Runs the command.
///
/// # Errors
/// [`Failure::Engine`] if the inputs are not log directories of one cluster; [`Failure::Input`] if no
/// partition is selected; [`Failure::Output`]. Corrupt files are reported in the status.
pub(crate) fn run(args: &VerifyArgs, console: &mut Console) -> Result<Status, Failure> {
    let directories = resolve(&args.directories, Access::Partitions, console)?;
    // The paths as the user gave them may name configuration files.
    let configurations = Configuration::read_all(&args.directories)?;
    let mut args = VerifyArgs { directories, ..args.clone() };
    // Unlike other commands, this one also needs `metadata.log.dir`.
    for dir in configurations.iter().filter_map(|configuration| configuration.metadata_dir.as_ref()) {
        if !args.directories.iter().any(|given| canonical(given) == *dir) {
            args.directories.push(dir.clone());
        }
    }

    let report = check(&args, &configurations, Bar::new("verify", console.shows_progress))?;
    if report.files.is_moving {
        console.say(Style::Warning, RUNNING_BROKER);
    }
    let wrap = console.wrap();
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out, wrap),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    console.finish(written, status(&report))
}

/// Runs the engine's verification and this command's own checks, and predicts a broker's startup from the findings.
fn check(args: &VerifyArgs, configurations: &[Configuration], bar: Bar) -> Result<Report, Failure> {
    let cancel = cancel_on_interrupt()?;
    let threads = threads_or_cores(args.threads);
    let bar = Arc::new(bar);
    let progress = &mut |progress: &VerifyProgress| {
        bar.bytes(progress.bytes, progress.bytes_total);
        bar.partitions(progress.partitions, progress.partitions_total);
    };

    let inspector = Inspector::open(Arc::new(FileSystem), &args.directories)?;
    let dirs = inspector.directories().to_vec();
    let may_lack_records = has_unapplied_records(&dirs);
    let is_filtered = args.topic.is_some() || !args.partition.is_empty();
    // `transactions` is the cross-check of the transaction log against the data, or the reason why it was skipped.
    let (mut files, transactions) = if is_filtered {
        let files = verify_selected(args, threads, &cancel.flag(), progress)?;
        (files, Err("only some partitions were selected"))
    } else {
        let skip_reason = if inspector.is_live() {
            "a broker is running; use find-hanging"
        } else {
            "no partition of __transaction_state is in these directories"
        };
        let bar = Arc::clone(&bar);
        let inspector = inspector.progress(move |done, total| bar.partitions(done, total));
        let inspector =
            inspector.threads(threads).limits(args.limit.limits()).cancel(cancel.clone()).now(now_ms());
        let (files, transactions) = inspector.verify(args.transaction_partitions, progress)?;
        if transactions.is_some() && may_lack_records {
            (files, Err(UNAPPLIED_JOURNAL))
        } else {
            (files, transactions.ok_or(skip_reason))
        }
    };

    memory::restart_if_cause_of(files.all_findings().map(|finding| &finding.kind));
    if files.counts().segments == 0 && files.errors() == 0 {
        return Err(nothing_checked("log segment", args.topic.as_deref(), &[]));
    }

    // The engine reads neither server.properties nor the state of a file system.
    for configuration in configurations {
        files.findings.extend(configuration.conflicts(&dirs));
        files.findings.extend(configuration.missing_metadata_log(&dirs));
    }
    if !is_filtered {
        for dir in &dirs {
            let refusal = super::store::refusal(dir, &files);
            files.findings.extend(refusal);
        }
    }
    let Space { findings, doubt: space_doubt } = Space::of(&dirs);
    files.findings.extend(findings);

    // The meaning of some findings depends on a topic's replicas and settings.
    let inputs = Directories::new(dirs);
    escalate_uncertain_ends(&mut files, &inputs);
    retention::prune_future_timestamps(&mut files, &inputs);
    retention::check_coordinators(&mut files, &inputs);
    commits::check(&mut files, &inputs, threads, args.limit.limits(), &cancel)?;

    let has_unreadable_file = files.has_unreadable_file();
    let has_cross_check = transactions.is_ok();
    let checks =
        Scope { files: &files, inputs: &inputs, is_filtered, has_cross_check, configurations, space_doubt }
            .checks();
    let prediction = Prediction::new(&files, transactions.as_ref().ok(), &inputs.dirs, &checks);
    Ok(Report {
        inputs,
        checks,
        prediction,
        files,
        transactions,
        has_unreadable_file,
        may_lack_records,
        has_partition_count: args.transaction_partitions.is_some(),
    })
}

/// Verifies the files of only those partitions that `--topic` and `--partition` select.
fn verify_selected(
    args: &VerifyArgs,
    threads: NonZero<usize>,
    cancel: &AtomicBool,
    progress: &mut dyn FnMut(&VerifyProgress),
) -> Result<VerifyReport, Failure> {
    let mut verify = Verify::open(Arc::new(FileSystem), &args.directories)?;
    if let Some(topic) = &args.topic {
        verify = verify.topic(topic);
    }
    if !args.partition.is_empty() {
        verify = verify.partitions(&args.partition);
    }
    if verify.selected().next().is_none() {
        return Err(nothing_checked("partition", args.topic.as_deref(), &args.partition));
    }

    let verify = verify.threads(threads).limits(args.limit.limits()).now(now_ms());
    Ok(verify.run(cancel, progress)?)
}

/// Turns each `UncertainEnd` finding into an error if the partition has no other replica.
///
/// Such a log has either lost its last records, or was truncated on purpose. Kafka truncates only a follower, so for a
/// partition's only replica the records must be lost.
fn escalate_uncertain_ends(files: &mut VerifyReport, inputs: &Directories) {
    for report in &mut files.partitions {
        let partition = partition_dir(report);
        for finding in &mut report.findings {
            if let FindingKind::UncertainEnd { end, closed_at } = finding.kind
                && inputs.is_only_replica(&partition)
            {
                let evidence = report.path.with_file_name(RECOVERY_POINTS);
                finding.kind = FindingKind::MissingRecords { offsets: end..closed_at, evidence };
                finding.severity = Severity::Error;
            }
        }
    }
}

/// The exit status. An unreadable file takes precedence over errors, and errors over records that were not checked.
fn status(report: &Report) -> Status {
    if report.has_unreadable_file {
        Status::Unreadable
    } else if report.errors() > 0 {
        Status::FoundWrong
    } else if report.has_unchecked_records() {
        Status::Unreadable
    } else {
        Status::Fine
    }
}
