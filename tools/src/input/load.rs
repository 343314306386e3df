//! Loading a coordinator's log: options, progress and warnings.
//!
//! A load replays each partition into a *map*, which leads from each id to its latest record in the segments. A
//! partition that fails to load is *refused*. A partition's *coverage* lists the offsets that the load did not see.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::builder::{PathBufValueParser, PossibleValuesParser, TypedValueParser};
use rayon::ThreadPool;
use redrive::Error;
use redrive::batch::Limits;
use redrive::io::Storage;
use redrive::log::retry_if_changed;
use redrive::log_dir::{Notice, NoticeKind, PinnedLog};
use redrive::replay::{
    Cancel, Checkpoints, CpuPath, Identity, IoChoice, Loaded, LoadedOffsets, Order, PartitionMap, Replay,
};
use redrive::types::TopicPartition;

use super::clock::Clock;
use super::coverage::{Coverage, Reason};
use super::inactive::warn_about_former_topic;
use super::segment::storage_for;
use super::values::{LimitFlags, parse_partition_number, parse_size, parse_time};
use super::view::LoadView;
use crate::failure::Failure;
use crate::output::console::{Console, Style};
use crate::output::text::{sanitize, size};
use crate::parallel::{pool, threads_or_cores};
use crate::process::memory;
use crate::process::signals::cancel_on_interrupt;
use crate::progress::Bar;

/// The warning for a directory whose files can change while they are read.
pub(crate) const RUNNING_BROKER: &str =
    "a running broker holds the directory: this is not a consistent snapshot";

/// The typical memory for one id's entry, once a command has copied it out of the map to sort it.
const ENTRY_BYTES: u64 = 200;
/// The maximum number of rejected checkpoints that are reported individually.
const REJECTIONS_MAX: usize = 3;

/// Options of the commands that load the transaction log.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Loading")]
pub(crate) struct LoadArgs {
    /// Topic to load; it must have the format of __transaction_state
    #[arg(long, value_name = "NAME", default_value = "__transaction_state", hide_short_help = true)]
    pub(crate) topic: String,

    /// Load only these partitions, such as 4 or 0-2,7
    #[arg(long, value_name = "N", value_parser = parse_partition_number)]
    pub(crate) partition: Vec<i32>,

    /// Number of threads [default: available cores; a small log is loaded on fewer]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<NonZero<usize>>,

    /// I/O mode
    #[arg(long, value_enum, default_value_t = IoArg::Auto, hide_short_help = true)]
    pub(crate) io: IoArg,

    /// Order in which partitions are loaded
    #[arg(long, value_enum, default_value_t = OrderArg::LargestFirst, hide_short_help = true)]
    pub(crate) order: OrderArg,

    /// How ids are compared
    ///
    /// Hashes need less memory during the load, because ids are not copied, and are about as fast. The probability
    /// of a collision among 10 million ids is about 1 in 10^11.
    #[arg(long, value_enum, default_value_t = IdentityArg::Exact, hide_short_help = true)]
    pub(crate) identity: IdentityArg,

    /// Memory limit, such as 512M or 8G
    ///
    /// The command stays within it plus 32 MiB, with fewer threads if necessary. A partition whose map does not fit is
    /// refused; if anything else does not, the exit status is 3. The default is the container's free memory, less a
    /// reserve.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, hide_short_help = true)]
    pub(crate) memory: Option<u64>,

    /// Skip corrupt ranges instead of refusing a partition
    ///
    /// The result may be wrong, because a skipped record may be the latest of its id.
    #[arg(long)]
    pub(crate) lenient: bool,

    /// Instruction set of the replay loop [default: auto]
    #[arg(long, value_name = "PATH")]
    #[arg(value_parser = PossibleValuesParser::new(CpuPath::ALL.map(CpuPath::name)).try_map(|name| parse_cpu(&name)))]
    pub(crate) cpu: Option<CpuPath>,

    /// Start from index checkpoints
    ///
    /// DIR is the output of `redrive checkpoint`; auto uses the files that an embedded store keeps beside its logs. A
    /// partition without a matching checkpoint is replayed in full. Nothing is written.
    #[arg(long, value_name = "off|auto|DIR", default_value = "off", hide_short_help = true)]
    #[arg(value_parser = PathBufValueParser::new().try_map(parse_checkpoints))]
    pub(crate) checkpoint: Checkpoints,

    #[command(flatten)]
    pub(crate) limit: LimitFlags,
}

fn parse_checkpoints(path: PathBuf) -> Result<Checkpoints, &'static str> {
    match path.to_str().map(str::to_ascii_lowercase).as_deref() {
        Some("off") => Ok(Checkpoints::Off),
        Some("auto") => Ok(Checkpoints::Auto),
        _ if path.is_dir() => Ok(Checkpoints::In(path)),
        _ => Err("there is no such directory; create it with `redrive checkpoint LOG_DIR --out DIR`"),
    }
}

fn parse_cpu(name: &str) -> Result<CpuPath, String> {
    name.parse::<CpuPath>().ok().filter(|path| path.is_supported()).ok_or_else(|| {
        let supported: Vec<_> =
            CpuPath::ALL.into_iter().filter(|path| path.is_supported()).map(CpuPath::name).collect();
        format!("this CPU does not support it; choose one of {}", supported.join(", "))
    })
}

/// The option of the commands that show ages.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct AgeFlags {
    /// Count ages from this date, Unix time, or "now"
    ///
    /// The default is the current time for a live cluster or a running broker, and otherwise the last write to the transaction log.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) now: Option<i64>,
}

/// The I/O mode for reading segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum IoArg {
    /// mmap if the log is fully cached, uring if it is uncached and io_uring is available, otherwise pread;
    /// always pread under a running broker, and for many cached segments of under 64 KiB
    Auto,
    /// Map the files; a disk error or a truncated file ends the process, so this is refused under a running
    /// broker
    Mmap,
    /// Buffered reads
    Pread,
    /// Direct I/O through io_uring, with several reads in flight
    Uring,
}

/// The order in which partitions are loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OrderArg {
    /// Keeps all threads busy until the end
    LargestFirst,
    /// Makes many partitions available early
    SmallestFirst,
    /// The order of --partition, or else by number
    AsGiven,
}

/// How ids are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum IdentityArg {
    /// Compare the full ids
    Exact,
    /// Compare keyed hashes
    Hash,
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON document
    Json,
    /// One JSON object per line
    Ndjson,
}

/// A finished load and its inputs.
#[derive(Debug)]
pub(crate) struct Load {
    /// The opened directories.
    pub(crate) replay: Replay,
    /// The result.
    pub(crate) loaded: Loaded,
    /// Set by Ctrl-C, also after the load.
    pub(crate) cancel: Cancel,
}

impl LoadArgs {
    /// Opens the directories and configures a load.
    pub(crate) fn open(&self, paths: &[PathBuf], console: &mut Console) -> Result<Loader<'_>, Failure> {
        let cancel = cancel_on_interrupt()?;
        // If the paths are segment files outside a partition directory, they are read as this partition.
        let partition = TopicPartition::new(&self.topic, self.partition.first().copied().unwrap_or(0));
        let (storage, directories) = storage_for(paths, &partition, console)?;
        let threads = threads_or_cores(self.threads);
        let mut replay = Replay::open(Arc::clone(&storage), directories)?
            .skip_refused()
            .cpu(self.cpu.unwrap_or(CpuPath::Auto))
            .checkpoints(self.checkpoint.clone())
            .limits(self.limit.limits())
            .topic(&self.topic)
            .lenient(self.lenient)
            .counts_live_bytes(false)
            .io(match self.io {
                IoArg::Auto => IoChoice::Auto,
                IoArg::Mmap => IoChoice::Mmap,
                IoArg::Pread => IoChoice::Pread,
                IoArg::Uring => IoChoice::Uring,
            })
            .order(match self.order {
                OrderArg::LargestFirst => Order::LargestFirst,
                OrderArg::SmallestFirst => Order::SmallestFirst,
                OrderArg::AsGiven => Order::AsGiven,
            })
            .identity(match self.identity {
                IdentityArg::Exact => Identity::Exact,
                IdentityArg::Hash => Identity::Hash,
            })
            .threads_at_most(threads)
            .memory_budget_by_threads(|threads| memory::map_budget(self.memory, threads));
        if self.threads.is_some() {
            replay = replay.threads(threads);
        }
        if !self.partition.is_empty() {
            replay = replay.partitions(self.partition.iter().copied());
        }

        warn_about_former_topic(&replay.directories()?, &self.topic, console);
        Ok(Loader { topic: &self.topic, storage, replay, limits: self.limit.limits(), cancel })
    }
}

/// A configured load.
#[derive(Clone, Debug)]
pub(crate) struct Loader<'a> {
    topic: &'a str,
    storage: Arc<dyn Storage>,
    pub(crate) replay: Replay,
    pub(crate) limits: Limits,
    pub(crate) cancel: Cancel,
}

impl Loader<'_> {
    /// Runs the load. It counts live bytes only if `replay` was told to, because that can cost a second pass over the log.
    pub(crate) fn run(&self, console: &Console) -> Result<Load, Failure> {
        let replay = self.replay.clone();
        let loaded = replay.run_with(&mut Bar::new(self.topic, console.shows_progress), &self.cancel)?;
        memory::restart_if_cause_of(loaded.refused().filter_map(|outcome| outcome.error()));
        Ok(Load { replay, loaded, cancel: self.cancel.clone() })
    }

    /// Runs the load of a log with the format of `__consumer_offsets`.
    pub(crate) fn run_offsets(&self, console: &Console) -> Result<LoadedOffsets, Failure> {
        let loaded =
            self.replay.run_offsets_with(&mut Bar::new(self.topic, console.shows_progress), &self.cancel)?;
        memory::restart_if_cause_of(loaded.refused().filter_map(|outcome| outcome.error()));
        Ok(loaded)
    }

    /// Returns the reference time for ages, given the value of `--now`.
    pub(crate) fn clock(&self, now: Option<i64>) -> Result<Clock, Failure> {
        let directories = self.replay.directories()?;
        Ok(Clock::of(&*self.storage, now, &directories, self.topic).unwrap_or_else(Clock::wall))
    }

    /// Like [`Self::clock`], but defaults to the current time if `uses_wall_clock`.
    pub(crate) fn current_clock(&self, now: Option<i64>, uses_wall_clock: bool) -> Result<Clock, Failure> {
        if uses_wall_clock && now.is_none() { Ok(Clock::wall()) } else { self.clock(now) }
    }
}

/// Warns that the files can change while they are read.
pub(crate) fn warn_about_running_broker(console: &mut Console) {
    console.say(Style::Warning, RUNNING_BROKER);
}

impl Load {
    /// Reports refused partitions, skipped records, torn tails and replica differences on standard error. Returns the view
    /// whose coverage it reported.
    pub(crate) fn report(&self, console: &mut Console) -> LoadView<'_> {
        let view = LoadView::from(&self.loaded);
        warn_about_load(&view, console);
        self.checkpoint_notes().iter().for_each(|note| console.say(Style::Dim, note));
        view
    }

    /// Describes the use of checkpoints, if they are on: a summary, and the first few rejections.
    pub(crate) fn checkpoint_notes(&self) -> Vec<String> {
        let mut used = 0;
        let mut unchecked_bytes = 0;
        let mut rejections = Vec::new();
        for outcome in &self.loaded.partitions {
            let name = &outcome.topic_partition;
            let status = outcome.checkpoint();
            if status.is_used {
                used += 1;
            }
            if !status.is_verified {
                unchecked_bytes += status.covered_bytes;
            }
            if let Some(reason) = status.rejected {
                rejections.push(format!("did not use a checkpoint for {name}: {reason}"));
            }
        }
        let total = used + rejections.len();
        if total == 0 {
            return Vec::new();
        }

        let checked = match unchecked_bytes {
            0 => "the whole log was checked".to_owned(),
            bytes => format!("skipped {} of log without checking its CRCs", size(bytes)),
        };
        let mut notes = vec![format!("used {used} of {total} checkpoints; {checked}")];
        notes.extend(rejections.into_iter().take(REJECTIONS_MAX));
        notes
    }

    /// Returns the number and map of each loaded partition.
    pub(crate) fn numbered_maps(&self) -> Vec<(i32, &PartitionMap)> {
        let outcomes = self.loaded.partitions.iter();
        outcomes.filter_map(|outcome| Some((outcome.topic_partition.partition, outcome.map()?))).collect()
    }

    /// Calls `read` with a partition's map, whose entries refer to records in the segments. If a broker's cleaner has
    /// deleted those segments since the load, the partition is loaded again and `read` is repeated. That is likely if
    /// the command's output is consumed slowly.
    pub(crate) fn read_map<T>(
        &self,
        (partition, map): (i32, &PartitionMap),
        read: impl Fn(&PartitionMap) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match read(map) {
            Err(Error::Changed { .. }) => retry_if_changed(|| {
                let replay = self.replay.clone().partitions([partition]).threads(NonZero::<usize>::MIN);
                let reloaded = replay.run_with(&mut (), &self.cancel)?;
                // If the new load refuses the partition, the old map is read again, which returns the same error.
                let current_map = reloaded.maps().next().unwrap_or(map);
                read(current_map)
            }),
            result => result,
        }
    }

    /// Lists the segments of each partition again for a second pass, in the order of the load's partitions. Gives
    /// `None` for a partition that can no longer be listed.
    pub(crate) fn pin_logs(&self) -> Result<Vec<Option<PinnedLog>>, Failure> {
        Ok(LoadView::from(&self.loaded).pin_logs(&self.replay.directories()?))
    }

    /// The number of ids in each loaded partition.
    pub(crate) fn id_counts(&self) -> impl Iterator<Item = u64> {
        let stats = self.loaded.partitions.iter().filter_map(|outcome| outcome.stats());
        stats.map(|stats| stats.by_state.total() as u64)
    }

    /// Starts a pool with as many threads as the load used, or with fewer if the memory is too small for each of them
    /// to copy a partition's entries.
    pub(crate) fn pool(&self) -> Result<ThreadPool, Error> {
        let ids_max = self.id_counts().max().unwrap_or(0);
        let threads = threads_or_cores(NonZero::new(self.loaded.threads));
        pool(memory::threads_holding(ids_max * ENTRY_BYTES, threads))
    }
}

/// Like [`warn_about_partitions`], and also warns if a broker is running.
pub(crate) fn warn_about_load(load: &LoadView<'_>, console: &mut Console) {
    warn_about_partitions(load, console);
    if load.is_moving {
        warn_about_running_broker(console);
    }
}

/// Reports the gaps in each partition's coverage, and replica differences, on standard error.
pub(crate) fn warn_about_partitions(load: &LoadView<'_>, console: &mut Console) {
    warn_about_replicas(load.partitions.iter().flat_map(|outcome| outcome.notices), console);
    Coverage::report_all(load.coverage(), |reason| reason != Reason::Deleted, console);
}

/// Whether a notice reports a replica with wrong data, as opposed to one that only lags.
pub(crate) fn is_bad_replica(notice: &Notice) -> bool {
    matches!(notice.kind, NoticeKind::ReplicaDiverges { .. } | NoticeKind::ReplicaDamaged(_))
}

/// Reports each divergent or damaged replica. Lag is normal, so it gets one line in total.
pub(crate) fn warn_about_replicas<'a>(notices: impl IntoIterator<Item = &'a Notice>, console: &mut Console) {
    let mut lagging = Vec::new();
    for notice in notices {
        if is_bad_replica(notice) {
            console.say(Style::Warning, format!("{}: {}", notice.path.display(), notice.kind));
        } else if matches!(notice.kind, NoticeKind::ReplicaLags { .. }) {
            lagging.push(notice);
        }
    }
    if let Some(first) = lagging.first() {
        let total =
            if lagging.len() == 1 { String::new() } else { format!(" ({} replicas lag)", lagging.len()) };
        console.say(Style::Dim, format!("{}: {}{total}", first.path.display(), first.kind));
    }
}

/// Formats a path safely for a terminal.
pub(crate) fn shown_path(path: &Path) -> String {
    sanitize(&path.display().to_string())
}
