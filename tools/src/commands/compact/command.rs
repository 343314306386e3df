use std::collections::HashSet;
use std::fs;
use std::iter;
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::replay::{Loaded, PartitionOutcome, memory_limit};
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;

use super::cleaning::{Cleaned, Cleaning};
use super::copy::Copy;
use super::report::{PartitionReport, Report};
use super::work::Work;
use super::{json, text};
use crate::failure::{Failure, Status};
use crate::input::load::{Format, cancel_on_interrupt, clean_up_on_interrupt, end_on_lost_pages};
use crate::input::partition::open_root;
use crate::input::values::LimitFlags;
use crate::output::console::{Console, Style};
use crate::output::staging::Target;
use crate::output::text::parse_size;
use crate::parallel::{parallel_map, threads_or_cores};
use crate::progress::Bar;

/// What the exit status of the command means.
pub const EXIT_STATUS: &str = "\
Exit status:
  0    the partitions are cleaned, or can be
  1    a partition cannot be cleaned: damage, records without a key; then no copy is made
  2    bad usage
  3    the directory could not be read, or the copy not written; or a running broker holds the directory
  130  interrupted: no copy is made";

/// Options of `redrive compact`.
#[derive(Clone, Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("mode").required(true).args(["dry_run", "out"])))]
pub struct CompactArgs {
    /// Log directory of a broker (an entry of log.dirs)
    #[arg(value_name = "LOG_DIR")]
    pub directory: PathBuf,

    /// Say what a cleaning would do, and write nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Put a cleaned copy of the partitions here: outside of LOG_DIR, where nothing is yet, or an empty directory
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// Topic to clean; every record must have a key
    #[arg(long, value_name = "NAME", default_value = TRANSACTION_STATE_TOPIC)]
    pub topic: String,

    /// Clean this partition only; may be repeated
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub partition: Vec<i32>,

    /// Form of the output: json is one document, ndjson one partition a line
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,

    /// Threads to work with, a partition each [default: available cores]
    #[arg(long, value_name = "N")]
    pub threads: Option<NonZero<usize>>,

    /// How long tombstones stay that no cleaning has seen before (delete.retention.ms of the topic)
    #[arg(long, value_name = "MS", default_value_t = 86_400_000, value_parser = clap::value_parser!(i64).range(0..))]
    pub delete_retention_ms: i64,

    /// Most memory for the keys of a partition, 24 bytes each (log.cleaner.dedupe.buffer.size); no more is taken than its
    /// records can need
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = parse_size)]
    pub dedupe_buffer_size: u64,
}

/// Runs the command.
///
/// # Errors
/// [`Failure::Usage`] for the folder of one partition, and a copy that would lie in the directory; [`Failure::Input`] where
/// there is something already in the place of the copy, and for a directory that a broker uses, where a copy is asked for;
/// [`Failure::Engine`] for what is not there or cannot be read or written; [`Failure::Damaged`]; [`Failure::Interrupted`];
/// [`Failure::Output`]. Partitions that cannot be cleaned are no failure, and show in the status.
pub fn run(args: &CompactArgs, console: &mut Console) -> Result<Status, Failure> {
    run_with(args, &LimitFlags::default(), console)
}

pub(crate) fn run_with(
    args: &CompactArgs,
    flags: &LimitFlags,
    console: &mut Console,
) -> Result<Status, Failure> {
    let dir = open_root(Arc::new(FileSystem), &args.directory)?;
    let target = args.out.as_deref().map(|out| find_target(out, &dir)).transpose()?;
    if dir.is_held() {
        end_on_lost_pages(console)?;
    }
    let run = Run {
        dir: &dir,
        partitions: args.choose(&dir)?,
        cleaning: Cleaning::new(
            &args.topic,
            args.delete_retention_ms,
            args.dedupe_buffer_size,
            flags.limits(),
        ),
        work: Work {
            threads: threads_or_cores(args.threads),
            cancel: if target.is_some() { clean_up_on_interrupt()? } else { cancel_on_interrupt()? },
            shows_progress: console.shows_progress,
        },
    };
    let used_at = last_use(&dir);
    let mut report = run.plan(console)?;
    if let Some(target) = target.filter(|_| report.refused() == 0) {
        run.copy(&mut report, target, used_at)?;
    }
    let status = if report.refused() == 0 { Status::Fine } else { Status::FoundWrong };
    let written = match args.format {
        Format::Text => text::write(&mut *console.out, &report, console.paint_out),
        Format::Json => json::write_document(&mut *console.out, &report),
        Format::Ndjson => json::write_lines(&mut *console.out, &report),
    };
    let status = console.finish(written, status)?;
    match report.out {
        None if args.out.is_some() => {
            console.say(Style::Bad, "no copy was made: every partition must be fit to be cleaned");
        }
        None if args.format == Format::Text => {
            console.say(Style::Dim, "this was a dry run: nothing was changed");
        }
        _ => {}
    }
    Ok(status)
}

/// Where the copy goes.
fn find_target(out: &Path, dir: &LogDir) -> Result<Target, Failure> {
    let root = dir.root().display();
    if lies_in(out, dir.root()) {
        return Err(Failure::Usage(format!(
            "{} lies in {root}: a copy has to be outside of it",
            out.display()
        )));
    }
    if dir.is_held() {
        return Err(Failure::Input(format!(
            "a running broker holds {root}: what changes cannot be copied as a whole; stop it first, or look at a \
             --dry-run"
        )));
    }
    Ok(Target::find(out)?)
}

/// Whether a path, which need not be there, lies in a log directory or in one of the folders there, whatever links and
/// mounts lead to it.
fn lies_in(path: &Path, root: &Path) -> bool {
    let identity = |path: &Path| {
        let found = fs::metadata(path).ok().filter(fs::Metadata::is_dir)?;
        Some((found.dev(), found.ino()))
    };
    let below = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let folders: HashSet<_> =
        iter::once(root.to_path_buf()).chain(below).filter_map(|folder| identity(&folder)).collect();
    let path = path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    let there = path.ancestors().find_map(|above| above.canonicalize().ok());
    there.is_some_and(|there| there.ancestors().filter_map(identity).any(|folder| folders.contains(&folder)))
}

/// When files of the root were made or replaced last, as every broker does that uses it.
fn last_use(dir: &LogDir) -> Option<SystemTime> {
    fs::metadata(dir.root()).and_then(|root| root.modified()).ok()
}

impl CompactArgs {
    /// The partitions that are meant.
    fn choose(&self, dir: &LogDir) -> Result<Vec<PartitionDir>, Failure> {
        let of_topic = dir.partitions().iter().filter(|one| one.topic_partition.topic == self.topic);
        let mut chosen: Vec<_> = of_topic.cloned().collect();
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

/// A run of the command, once it is known what of.
struct Run<'a> {
    dir: &'a LogDir,
    partitions: Vec<PartitionDir>,
    cleaning: Cleaning,
    work: Work,
}

impl Run<'_> {
    /// Finds out what would be done to each partition.
    fn plan(&self, console: &mut Console) -> Result<Report, Failure> {
        let sizes = self.partitions.iter().filter_map(|one| Some(self.dir.snapshot(one).ok()?.0.bytes()));
        let step = self.work.step("looking", sizes.sum());
        let plans = parallel_map(&self.partitions, self.work.threads, |one| {
            self.cleaning.plan(self.dir, one, &step)
        })?;
        drop(step);
        if self.work.cancel.is_cancelled() {
            return Err(Failure::Interrupted);
        }
        // Not before: now the page cache has what it can hold, as it will when the copy is loaded.
        let before = self.load(self.dir.root())?;
        let mut report = Report {
            root: self.dir.root().to_path_buf(),
            out: None,
            partitions: Vec::with_capacity(plans.len()),
            before,
            after: None,
        };
        for (dir, plan) in self.partitions.iter().zip(plans) {
            let cleaned = plan.map(|(cleaned, torn)| {
                // Of a running broker it is what is being written.
                let torn = torn.iter().filter(|_| !self.dir.is_held());
                torn.for_each(|sentence| console.say(Style::Warning, sentence));
                cleaned
            });
            let before = outcome_of(&report.before, dir);
            report.partitions.push(PartitionReport { dir: dir.clone(), cleaned, before, after: None });
        }
        Ok(report)
    }

    /// Makes the copy, as it was planned; it is there as a whole or not at all.
    fn copy(&self, report: &mut Report, target: Target, used_at: Option<SystemTime>) -> Result<(), Failure> {
        let plans = report.partitions.iter().filter_map(|one| Some((one.dir.clone(), *one.outcome().ok()?)));
        let plans: Vec<(PartitionDir, Cleaned)> = plans.collect();
        let staging = target.stage("compacting")?;
        let copy = Copy { from: self.dir.root(), to: staging.folder(), partitions: &plans, work: &self.work };
        copy.fill().map_err(Failure::of_log)?;
        let root = self.dir.root();
        if last_use(self.dir) != used_at || LogDir::open(Arc::new(FileSystem), root)?.is_held() {
            let root = root.display();
            return Err(Failure::Input(format!("{root} was used meanwhile, as by a broker: run this again")));
        }
        let cleaned = copy.clean(&self.cleaning).map_err(Failure::of_log)?;
        report.after = self.load(staging.folder())?;
        for (one, cleaned) in report.partitions.iter_mut().zip(cleaned) {
            one.cleaned = Ok(cleaned);
            one.after = outcome_of(&report.after, &one.dir);
            let states = |load: &Option<Arc<PartitionOutcome>>| {
                load.as_ref().map(|load| load.stats().map(|stats| stats.by_state))
            };
            if states(&one.before) != states(&one.after) {
                let name = &one.dir.topic_partition;
                return Err(Failure::Input(format!("the copy of {name} does not load to the same states")));
            }
        }
        if self.work.cancel.is_cancelled() {
            return Err(Failure::Interrupted);
        }
        report.out = Some(staging.publish()?);
        Ok(())
    }

    /// Loads partitions, if they are of the transaction log.
    fn load(&self, root: &Path) -> Result<Option<Loaded>, Failure> {
        let of_log = self.partitions.iter().map(|one| &one.topic_partition);
        let of_log = of_log.filter(|name| name.topic == TRANSACTION_STATE_TOPIC);
        let numbers: Vec<i32> = of_log.map(|name| name.partition).collect();
        if numbers.is_empty() {
            return Ok(None);
        }
        let replay = redrive::replay(root)?
            .partitions(numbers)
            .limits(self.cleaning.limits.clone())
            .threads(self.work.threads)
            .memory_budget(memory_limit());
        let mut bar = Bar::new(TRANSACTION_STATE_TOPIC, self.work.shows_progress);
        Ok(Some(replay.run_with(&mut bar, &self.work.cancel)?))
    }
}

/// What became of a partition in a load, if there was one.
fn outcome_of(load: &Option<Loaded>, dir: &PartitionDir) -> Option<Arc<PartitionOutcome>> {
    let mut outcomes = load.as_ref()?.partitions.iter();
    outcomes.find(|outcome| outcome.topic_partition == dir.topic_partition).cloned()
}
