//! The options of `recover`, and the choice between two kinds of recovery: Kafka's for a broker's log directory, and
//! the engine's own for the directory of a redrive store.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{ChangeTracker, FileChange, can_salvage, check_stored_partitions};
use redrive::io::{FileSystem, Storage};
use redrive::log_dir::{LogDir, NoticeKind};

use super::removals::Removals;
use super::report::{PartitionReport, Report, Settings};
use super::{broker, json, store, text};
use crate::diagnosis::facts::METADATA_TOPIC;
use crate::failure::{Failure, Status};
use crate::input::load::Format;
use crate::input::partition::open_root;
use crate::input::preflight::{Consent, in_memory, preflight};
use crate::output::console::{Console, Style};
use crate::output::shell::CommandLine;
use crate::parallel::threads_or_cores;
use crate::process::signals::end_on_interrupt;
use crate::progress::Bar;

/// The exit status section of the help.
pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0    no records were lost
  1    records were lost or would be, a torn write was truncated, or a
       partition is damaged
  2    bad usage
  3    --accept-data-loss is needed, an I/O error, no logs were found, the files
       are in use, a whole store was refused, or --memory was too low; it is
       safe to run --in-place again
  130  interrupted; with --in-place, run it again";

/// Options of `redrive recover`.
#[derive(Clone, Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("mode").required(true).args(["in_place", "dry_run"])))]
pub(crate) struct RecoverArgs {
    /// Log directory of a stopped broker (an entry of log.dirs) or store
    #[arg(value_name = "LOG_DIR")]
    pub(crate) directory: PathBuf,

    /// Recover the directory and mark it as cleanly shut down
    #[arg(long)]
    pub(crate) in_place: bool,

    /// Show what recovery would do, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Empty a log that ends before its log start offset
    ///
    /// A broker always does this. Without this option, such a log is refused. Its bytes are kept in files
    /// named redrive-removed-*.
    #[arg(long)]
    pub(crate) reset: bool,

    /// Output format
    ///
    /// json prints one document, ndjson one partition per line.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    /// Partitions to recover in parallel [default: available cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZero<usize>>,

    /// index.interval.bytes for a broker's rebuilt indexes
    #[arg(long, value_name = "BYTES", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(..=SETTING_MAX))]
    pub(crate) index_interval_bytes: u32,

    /// segment.index.bytes for a broker's rebuilt indexes
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 10 << 20,
        value_parser = clap::value_parser!(u32).range(INDEX_BYTES_MIN..=SETTING_MAX)
    )]
    pub(crate) segment_index_bytes: u32,

    /// Remove more than torn tails, and recover partitions that have lost segments
    ///
    /// The removed bytes are kept in files named redrive-removed-*, and --dry-run shows them. A store loses only its
    /// damaged batches. Recovery overwrites the checkpoints that prove the loss of a segment.
    #[arg(long)]
    accept_data_loss: bool,
}

/// The largest value of `index.interval.bytes` and of `segment.index.bytes`.
const SETTING_MAX: i64 = i32::MAX as i64;
/// The smallest size of an index file. A time index needs two entries of 12 bytes, as one is reserved for closing it.
const INDEX_BYTES_MIN: i64 = 24;
/// The index interval of a trial whose report is not shown. A trial also keeps the rebuilt index files in memory, which at
/// Kafka's interval takes 5 GB for each TB that it scans. The interval has no effect on what recovery removes.
const TRIAL_INDEX_INTERVAL_BYTES: u32 = 4 << 20;

/// Runs the command. Partitions that cannot be recovered are reported in the status.
///
/// # Errors
/// [`Failure::Usage`] for a partition directory; [`Failure::Input`] if a broker is running, or has only a metadata
/// log; [`Failure::Engine`] for a path without logs, or an I/O error; [`Failure::Output`].
pub(crate) fn run(args: &RecoverArgs, console: &mut Console) -> Result<Status, Failure> {
    // An interrupted recovery can be repeated.
    end_on_interrupt()?;
    let settings = Settings {
        threads: threads_or_cores(args.threads),
        may_reset: args.reset,
        is_dry_run: !args.in_place,
        accepts_loss: args.accept_data_loss,
        index_interval_bytes: args.index_interval_bytes,
        segment_index_bytes: args.segment_index_bytes,
    };
    let (report, closed) = match recover(&args.directory, &settings, console) {
        Ok(recovered) => recovered,
        Err(Failure::Engine(Error::HeldByBroker { path })) => {
            let sentence = format!("a running broker holds {}: stop the broker first", path.display());
            return Err(Failure::Input(sentence));
        }
        Err(failure) => return Err(failure),
    };

    let wrap = console.wrap();
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out, wrap),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    let status = console.finish(written, status(&report))?;
    if args.format == Format::Ndjson {
        for change in text::changes_outside_partitions(&report) {
            console.say(Style::Dim, change);
        }
    }
    if let Some(sentence) = &report.missing_partition {
        console.say(Style::Bad, sentence);
    }
    closed?;
    if args.dry_run && args.format == Format::Text {
        console.say(Style::Dim, "this was a dry run: nothing was changed");
    }
    Ok(status)
}

/// A report, and the result of closing the directory.
type Recovery = (Report, Result<(), Error>);

/// Recovers and closes a log directory, once the user's consent and a copy cover all that this removes.
fn recover(directory: &Path, settings: &Settings, console: &mut Console) -> Result<Recovery, Failure> {
    // The directory is opened read-only first, so that a mistyped path creates nothing.
    let found = open_root(Arc::new(FileSystem), directory)?;
    let future_replicas =
        found.notices().iter().filter(|notice| notice.kind == NoticeKind::Future).map(|notice| &*notice.path);
    let paths: Vec<_> = found.partitions().iter().map(|one| &*one.path).chain(future_replicas).collect();
    if paths.is_empty() && found.root().join(format!("{METADATA_TOPIC}-0")).is_dir() {
        return Err(Failure::Input(format!(
            "{} has only KRaft's metadata log, as on a controller or a broker without partitions, so there is nothing to \
             recover; Kafka recovers that log at startup, and `{}` checks it",
            directory.display(),
            CommandLine::new("verify").path(directory)
        )));
    }

    // `preflight` returns the storage to write through. In a dry run, that keeps all changes in memory.
    let storage = preflight(&found, &paths, settings.is_dry_run)?;
    let is_store = can_salvage(&found)?;
    let shows_progress = console.shows_progress;
    let run = |storage: &Arc<dyn Storage>, settings: &Settings, phase| {
        recover_through(storage, &found, is_store, settings, &Bar::new(phase, shows_progress))
    };
    // A store's own recovery asks for consent and keeps what it removes, except in a reset.
    if is_store && !settings.may_reset {
        return run(&storage, settings, "recovering");
    }

    let trial_storage = in_memory();
    let sparse = Settings { index_interval_bytes: TRIAL_INDEX_INTERVAL_BYTES, ..*settings };
    let trial = run(&trial_storage, if settings.is_dry_run { settings } else { &sparse }, "checking")?;
    let removals = Removals::find(&found, &trial_storage, &trial.0, settings, is_store)?;
    drop(trial_storage);
    if let Some(loss) = removals.loss() {
        let consent = Consent { is_given: settings.accepts_loss, is_dry_run: settings.is_dry_run };
        consent.require(&loss, "move those bytes to files named redrive-removed-*", console)?;
    }

    let (mut report, closed) = if settings.is_dry_run {
        trial
    } else {
        drop(trial);
        removals.keep(&*storage)?;
        run(&storage, settings, "recovering")?
    };
    report.files.extend(removals.kept_files().map(|path| (path.to_owned(), FileChange::Created)));
    Ok((report, closed))
}

/// Recovers and closes the directory `found`, through `storage`. `is_store` is false for a store with replicas.
fn recover_through(
    storage: &Arc<dyn Storage>,
    found: &LogDir,
    is_store: bool,
    settings: &Settings,
    bar: &Bar,
) -> Result<Recovery, Failure> {
    let tracker = ChangeTracker::new(Arc::clone(storage));
    let storage: Arc<dyn Storage> = Arc::new(tracker.clone());

    let progress = |done, total| bar.partitions(done, total);
    let (mut report, closed) = if is_store {
        (store::recover(found, &storage, settings, &progress)?, Ok(()))
    } else {
        // A store without a journal gets Kafka's recovery, which would not notice that a partition is missing.
        let missing = check_stored_partitions(found).err();
        if !settings.accepts_loss
            && let Some(error) = missing
        {
            return Err(error.into());
        }
        let (mut report, closed) = broker::recover(found, &storage, settings, &progress)?;
        report.missing_partition = missing.map(|error| error.to_string());
        (report, closed)
    };
    report.files = tracker.changes();
    Ok((report, closed))
}

fn status(report: &Report) -> Status {
    let has_loss =
        report.inactive_failed() > 0 || report.salvage.has_loss() || report.missing_partition.is_some();
    let status = if has_loss { Status::FoundWrong } else { Status::Fine };
    report.partitions.iter().map(PartitionReport::status).fold(status, Status::worst)
}
