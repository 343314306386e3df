//! Runs `redrive compact`: plans the compaction of each partition and, with `--out`, makes a compacted copy.
//!
//! A copy of the transaction log is published only if it loads to the same counts of states as the original.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use redrive::Error;
use redrive::internals::{FileUsers, can_salvage};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::replay::{Loaded, ReplayedPartition};
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;

use super::cleaning::{Cleaned, Cleaning};
use super::copy::PartitionsCopy;
use super::report::{CompactedPartition, CompactionReport};
use super::tombstones::TombstoneSearch;
use super::work::{CompactionPhase, CompactionPhases};
use super::{json, text};
use crate::diagnosis::facts::{Directories, Settings};
use crate::failure::{Failure, Status, check_interrupt};
use crate::input::coordinator::Coordinator;
use crate::input::journal;
use crate::input::load::{Format, warn_about_running_broker};
use crate::input::log_dir::{open_log_dir, partitions_in};
use crate::input::partition::open_root;
use crate::input::preflight::{Consent, check_unused};
use crate::input::values::{LimitFlags, parse_millis, parse_partition_number, parse_size};
use crate::output::console::{Console, Style};
use crate::output::staging::{Content, Target};
use crate::parallel::{parallel_map, threads_or_cores};
use crate::process::memory;
use crate::process::signals::{cancel_on_interrupt, clean_up_on_interrupt};
use crate::progress::Bar;

/// The memory bound never reduces a dedupe buffer below this.
const DEDUPE_BYTES_MIN: u64 = 1 << 20;
/// Kafka's default for `transaction.state.log.segment.bytes`.
const TRANSACTION_STATE_SEGMENT_BYTES: u32 = 100 << 20;

/// The exit status section of the help.
pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0    the partitions were compacted, or can be
  1    a partition is damaged or has records without a key; no copy was made
  2    bad usage
  3    the topic may not be compacted, an I/O error, too little --memory, a limit,
       some records are only in a journal, or the broker is running
  130  interrupted; no copy was made";

/// Options of `redrive compact`.
#[derive(Clone, Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("mode").required(true).args(["dry_run", "out"])))]
pub(crate) struct CompactArgs {
    /// Log directory of a broker (an entry of log.dirs)
    #[arg(value_name = "LOG_DIR")]
    pub(crate) directory: PathBuf,

    /// Show what compaction would remove, and write nothing
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Write a compacted copy of the partitions here
    ///
    /// DIR must be outside every log directory, and new or empty. It may be a freshly formatted volume. It is closed
    /// to other users.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    /// Topic to compact; every record must have a key
    #[arg(long, value_name = "NAME", default_value = TRANSACTION_STATE_TOPIC)]
    pub(crate) topic: String,

    /// Compact only these partitions
    #[arg(long, value_name = "N", value_parser = parse_partition_number)]
    pub(crate) partition: Vec<i32>,

    /// Output format
    ///
    /// json prints one document, ndjson one partition per line.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    /// Threads to use, also within one partition [default: available cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZero<usize>>,

    /// How long to keep new tombstones [default: the topic's delete.retention.ms, or 1 day]
    #[arg(long, value_name = "MS", value_parser = parse_millis)]
    pub(crate) delete_retention_ms: Option<i64>,

    /// Memory limit for one partition's keys
    ///
    /// Kafka's log.cleaner.dedupe.buffer.size. Each key takes 24 bytes, and only as much as needed is allocated.
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = parse_size)]
    pub(crate) dedupe_buffer_size: u64,

    /// Make a copy although the topic is not known to have cleanup.policy=compact
    #[arg(long)]
    accept_data_loss: bool,

    #[command(flatten)]
    limit: LimitFlags,
}

/// Runs the command. Partitions that cannot be compacted are reported in the status.
///
/// # Errors
/// [`Failure::Usage`] for a partition directory or an output inside a log directory; [`Failure::Input`] if the output is
/// occupied or a broker uses the input during a copy; [`Failure::Engine`] for I/O errors; [`Failure::Damaged`];
/// [`Failure::Interrupted`]; [`Failure::Output`].
pub(crate) fn run(args: &CompactArgs, console: &mut Console) -> Result<Status, Failure> {
    let dir = open_root(Arc::new(FileSystem), &args.directory)?;
    let target = match &args.out {
        Some(out) => Some(find_target(out, &dir)?),
        None => None,
    };
    if dir.is_held() {
        warn_about_running_broker(console);
    }
    let partitions = args.choose(&dir)?;
    let (threads, dedupe_buffer_bytes) = args.fit_in_memory(&dir, &partitions);
    if target.is_some() {
        check_unused(&Vec::from_iter(partitions.iter().map(|one| &*one.path)), FileUsers::Writers)?;
    }

    let settings = Directories::new(vec![dir.clone()]).settings(&args.topic);
    if let Some(loss) = args.objection(&settings) {
        let consent = Consent { is_given: args.accept_data_loss, is_dry_run: target.is_none() };
        consent.require(&loss, "make a copy with only the latest record of each key", console)?;
    }

    let mut run = CompactionRun {
        dir: &dir,
        partitions,
        cleaning: Cleaning::new(args.config(&settings, console), dedupe_buffer_bytes, args.limit.limits()),
        phases: CompactionPhases {
            threads,
            cancel: if target.is_some() { clean_up_on_interrupt()? } else { cancel_on_interrupt()? },
            shows_progress: console.shows_progress,
        },
    };

    let used_at = last_use(&dir);
    let search =
        TombstoneSearch { dir: &dir, topic: &args.topic, cleaning: &run.cleaning, phases: &run.phases };
    run.cleaning.tombstones = search.run(&run.partitions, console)?;
    let report = match target {
        Some(target) => run.compact_copy(target, used_at, console)?,
        None => run.dry_run(console)?,
    };

    let errors = report.partitions.iter().filter_map(|partition| partition.outcome().err());
    let status = errors.map(Status::of_error).fold(Status::Fine, Status::worst);
    let status = status.or(journal::status_of(&dir, run.partitions.iter().map(|one| &one.topic_partition)));
    let wrap = console.wrap();
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out, wrap),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    let status = console.finish(written, status)?;

    write_advice(args, &report, console);
    Ok(status)
}

/// Tells the user what to do with the copy, or why there is none.
fn write_advice(args: &CompactArgs, report: &CompactionReport, console: &mut Console) {
    if let Some(out) = &report.out {
        let foreign = out.join("lost+found");
        if foreign.exists() {
            let advice = "a broker does not start on a log directory that has it, so move the partitions into the broker's own";
            console.say(Style::Warning, format!("{} exists: {advice}", foreign.display()));
        }
    } else if args.out.is_some() {
        console.say(
            Style::Bad,
            "no copy was made: repair the refused partitions, or select others with --partition",
        );
    } else if args.format == Format::Text {
        console.say(Style::Dim, "this was a dry run: nothing was changed");
    }
}

/// Validates the output path.
fn find_target(out: &Path, dir: &LogDir) -> Result<Target, Failure> {
    let target = Target::find(out, &[dir.root()])?;
    let root = dir.root().display();
    if dir.is_held() {
        return Err(Failure::Input(format!(
            "a running broker holds {root}: stop it before making a copy, or use --dry-run"
        )));
    }
    Ok(target)
}

/// The directory's modification time, which changes with every broker run.
fn last_use(dir: &LogDir) -> Option<SystemTime> {
    fs::metadata(dir.root()).and_then(|root| root.modified()).ok()
}

impl CompactArgs {
    /// The number of threads and the size of each one's dedupe buffer, within the memory bound.
    fn fit_in_memory(&self, dir: &LogDir, partitions: &[PartitionDir]) -> (NonZero<usize>, u64) {
        let listings = partitions.iter().filter_map(|partition| dir.listing(partition).ok());
        let log_bytes = listings.map(|(log, _)| log.bytes()).max().unwrap_or(0);
        // Even if every record has its own key, the table of keys takes at most half the size of a coordinator's log.
        let wanted = (log_bytes / 2).min(self.dedupe_buffer_size);
        let threads = memory::threads_holding(wanted, threads_or_cores(self.threads));
        // Leave a quarter for the marks of which records to keep, and for the output.
        let available = (memory::share(threads) / 4 * 3).max(DEDUPE_BYTES_MIN);
        (threads, self.dedupe_buffer_size.min(available))
    }

    /// Says why a compacted copy may lack records that the topic must keep, if it may.
    fn objection(&self, settings: &Settings) -> Option<String> {
        let topic = &self.topic;
        // Kafka creates the coordinators' topics as compacted.
        let is_unknown = !settings.has_policy() && Coordinator::of_topic(topic).is_none();
        match settings.lack_of_compaction() {
            Some(clause) => {
                Some(format!("{topic} {clause}; a compacted copy lacks records that its consumers may need"))
            }
            None if is_unknown => Some(format!(
                "the directory does not have the settings of {topic}, so a compacted copy may lack records that its \
                 cleanup.policy, min.compaction.lag.ms or delete.retention.ms would keep"
            )),
            None => None,
        }
    }

    /// The configuration under which the topic is compacted: its own settings, unless an option overrides one.
    fn config(&self, settings: &Settings, console: &mut Console) -> LogConfig {
        let defaults = LogConfig::default();
        let setting = |name| settings.topic_max(name).map(|ms| ms.max(0.0) as i64);
        let own_retention_ms = setting("delete.retention.ms");
        if let Some((given_ms, own_ms)) = self.delete_retention_ms.zip(own_retention_ms)
            && given_ms < own_ms
        {
            let topic = &self.topic;
            console.say(
                Style::Warning,
                format!("{topic} has delete.retention.ms={own_ms}, but new tombstones expire sooner"),
            );
        }

        LogConfig {
            cleanup_policy: CleanupPolicy::COMPACT,
            delete_retention_ms: self
                .delete_retention_ms
                .or(own_retention_ms)
                .unwrap_or(defaults.delete_retention_ms),
            min_compaction_lag_ms: setting("min.compaction.lag.ms").unwrap_or(0),
            segment_bytes: match &*self.topic {
                TRANSACTION_STATE_TOPIC => TRANSACTION_STATE_SEGMENT_BYTES,
                _ => defaults.segment_bytes,
            },
            // There are no concurrent readers.
            file_delete_delay_ms: 0,
            // Expire no producer, because the directory may be an old copy.
            producer_id_expiration_ms: i64::from(i32::MAX),
            ..defaults
        }
    }

    /// The selected partitions.
    fn choose(&self, dir: &LogDir) -> Result<Vec<PartitionDir>, Failure> {
        let mut chosen: Vec<_> = partitions_in(dir, &self.topic).cloned().collect();
        let is_there = |number: &i32| chosen.iter().any(|one| one.topic_partition.partition == *number);
        let absent: Vec<i32> = self.partition.iter().filter(|number| !is_there(number)).copied().collect();
        if chosen.is_empty() || !absent.is_empty() {
            let paths = vec![self.directory.clone()];
            return Err(Error::NoPartitions { topic: self.topic.clone(), partitions: absent, paths }.into());
        }
        chosen.retain(|one| {
            self.partition.is_empty() || self.partition.contains(&one.topic_partition.partition)
        });
        Ok(chosen)
    }
}

/// A partition's predicted result with a message for each torn tail, or why it is refused.
type Plan = Result<(Cleaned, Vec<String>), Error>;

/// The resolved inputs of one run.
struct CompactionRun<'a> {
    dir: &'a LogDir,
    partitions: Vec<PartitionDir>,
    cleaning: Cleaning,
    phases: CompactionPhases,
}

impl CompactionRun<'_> {
    fn bytes(&self) -> u64 {
        let listings = self.partitions.iter().filter_map(|one| self.dir.listing(one).ok());
        listings.map(|(log, _)| log.bytes()).sum()
    }

    fn dry_run(&self, console: &mut Console) -> Result<CompactionReport, Failure> {
        let plans = self.plan(&self.phases.start("planning", self.bytes()));
        self.report(plans, console)
    }

    fn plan(&self, phase: &CompactionPhase<'_>) -> Vec<Plan> {
        parallel_map(&self.partitions, self.phases.threads, |one| self.cleaning.plan(self.dir, one, phase))
    }

    /// Runs the two steps side by side, because neither can keep all cores busy on one partition. The copy's result
    /// matters only if no plan is refused.
    fn plan_and_fill(&self, copy: &PartitionsCopy<'_>) -> (Vec<Plan>, Result<(), Error>) {
        let phase = self.phases.start("planning and copying", self.bytes()).with_two_steps();
        let plans = OnceLock::new();
        let filled = OnceLock::new();
        let plan = || _ = plans.set(self.plan(&phase));
        let fill = || _ = filled.set(copy.fill(&phase));
        let steps: [&(dyn Fn() + Sync); 2] = [&plan, &fill];
        parallel_map(&steps, self.phases.threads, |step| step());
        plans.into_inner().zip(filled.into_inner()).expect("both steps have run")
    }

    /// Reports the plans, together with a load of the original.
    fn report(&self, plans: Vec<Plan>, console: &mut Console) -> Result<CompactionReport, Failure> {
        check_interrupt(&self.phases.cancel)?;
        memory::restart_if_cause_of(plans.iter().filter_map(|plan| plan.as_ref().err()));
        // Time the load after planning, so that the page cache is as warm as it will be for the copy.
        let before = self.load(self.dir.root())?;

        let mut report = CompactionReport {
            root: self.dir.root().to_path_buf(),
            out: None,
            partitions: Vec::with_capacity(plans.len()),
            before,
            after: None,
        };
        for (dir, plan) in self.partitions.iter().zip(plans) {
            if let Ok((_, torn_tails)) = &plan {
                for sentence in torn_tails {
                    // Under a running broker, a torn tail is an append in flight.
                    if !self.dir.is_held() {
                        console.say(Style::Warning, sentence);
                    }
                }
            }
            let cleaned = plan.map(|(cleaned, _)| cleaned);
            let before = outcome_of(&report.before, dir);
            report.partitions.push(CompactedPartition { dir: dir.clone(), cleaned, before, after: None });
        }
        Ok(report)
    }

    /// Makes the compacted copy in a staging directory, checks it, and publishes it, unless a partition is refused.
    /// `used_at` is the input's modification time before planning.
    fn compact_copy(
        &self,
        target: Target,
        used_at: Option<SystemTime>,
        console: &mut Console,
    ) -> Result<CompactionReport, Failure> {
        let staging = target.stage("compacting", Content::Private)?;
        let copy = PartitionsCopy {
            from: self.dir.root(),
            to: staging.directory(),
            partitions: &self.partitions,
            phases: &self.phases,
        };
        let (plans, filled) = self.plan_and_fill(&copy);
        let mut report = self.report(plans, console)?;
        if report.refused() > 0 {
            return Ok(report);
        }
        filled.map_err(Failure::of_log)?;

        // The copy is consistent only if no broker has run since planning began.
        let root = self.dir.root();
        if last_use(self.dir) != used_at || open_log_dir(root)?.is_held() {
            let root = root.display();
            return Err(Failure::Input(format!(
                "{root} changed during the copy: stop the broker and run this again"
            )));
        }
        let plans = Vec::from_iter(report.partitions.iter().filter_map(|one| one.outcome().ok().copied()));
        let cleaned = copy.clean(&self.cleaning, &plans, can_salvage(self.dir)?).map_err(Failure::of_log)?;

        report.after = self.load(staging.directory())?;
        for (one, cleaned) in report.partitions.iter_mut().zip(cleaned) {
            one.cleaned = Ok(cleaned);
            one.after = outcome_of(&report.after, &one.dir);
            let states = |load: &Option<Arc<ReplayedPartition>>| {
                load.as_ref().map(|load| load.stats().map(|stats| stats.by_state))
            };
            if states(&one.before) != states(&one.after) {
                let name = &one.dir.topic_partition;
                return Err(Failure::Input(format!("the copy of {name} does not load to the same states")));
            }
        }

        check_interrupt(&self.phases.cancel)?;
        // An `--out` that is a mount point is filled, not replaced, so it needs the input's owner too.
        let out = staging.publish()?;
        super::copy::copy_owner_and_sync(&out, root)?;
        report.out = Some(out);
        Ok(report)
    }

    /// Replays the selected partitions in `root`. Returns `None` unless the topic is the transaction log.
    fn load(&self, root: &Path) -> Result<Option<Loaded>, Failure> {
        let names = self.partitions.iter().map(|one| &one.topic_partition);
        let numbers: Vec<i32> =
            names.filter(|name| name.topic == TRANSACTION_STATE_TOPIC).map(|name| name.partition).collect();
        if numbers.is_empty() {
            return Ok(None);
        }
        let replay = redrive::replay(root)?
            .skip_refused()
            .partitions(numbers)
            .limits(self.cleaning.limits.clone())
            .threads(self.phases.threads)
            .memory_budget_by_threads(|threads| memory::map_budget(None, threads));
        let mut bar = Bar::new(TRANSACTION_STATE_TOPIC, self.phases.shows_progress);
        let loaded = replay.run_with(&mut bar, &self.phases.cancel)?;
        memory::restart_if_cause_of(loaded.refused().filter_map(|outcome| outcome.error()));
        Ok(Some(loaded))
    }
}

/// A partition's outcome in a load.
fn outcome_of(load: &Option<Loaded>, dir: &PartitionDir) -> Option<Arc<ReplayedPartition>> {
    let mut outcomes = load.as_ref()?.partitions.iter();
    outcomes.find(|outcome| outcome.topic_partition == dir.topic_partition).cloned()
}
