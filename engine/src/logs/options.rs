//! The settings of [`Logs`](super::Logs), and the checks with which its directory is opened.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, thread};

use super::core::CoreSettings;
use super::policies;
use crate::compaction::{Cleaner, LogCleanerConfig};
use crate::format::error::{Error, MissingRecords};
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::{CleanupPolicy, Damage, LogConfig, Opener};
use crate::log_dir::files::layout::{HIGH_WATERMARKS, RECOVERY_POINTS};
use crate::log_dir::{
    Admission, Claim, DirectoryName, DirectoryState, LockedDirectory, LogDir, LogDirRecovery, LogManager,
    OpenOptions, OpenPlan, take_over,
};
use crate::runtime::durability::Durability;
use crate::runtime::scheduler::WallClock;
use crate::sys::clock::{Clock, SystemClock};
use crate::sys::io::{FileSystem, Storage};
use crate::sys::threshold::Threshold;

// The least times between two runs of a job.
const DEAD_DATA_INTERVAL_MS: u64 = 100;
const RETENTION_INTERVAL_MS: i64 = 1000;
const CHECKPOINT_INTERVAL_MS: i64 = 5000;
const PRODUCER_EXPIRATION_INTERVAL_MS: i64 = 300_000;
/// The least growth of a log that is worth a recovery checkpoint. It is the default of a store too.
const RECOVERY_CHECKPOINT_BYTES_MIN: Threshold<u64> = Threshold::new(1 << 20, &[1, 2000]);
/// Syncing 50 logs gains nothing from more threads.
const SYNC_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

/// The settings of [`Logs`](crate::Logs).
///
/// The directory stores each topic's *policy*: its `cleanup_policy`, `retention_ms`, `retention_bytes`, `delete_retention_ms`
/// and `min_compaction_lag_ms`. An open is refused if its general settings would remove more records than that. To change a
/// policy, [name the topic](Self::topic). Milder general settings apply, and are not stored.
///
/// ```
/// use redrive::log::{CleanupPolicy, LogConfig};
/// use redrive::{Logs, LogsOptions};
///
/// # let dir = tempfile::tempdir()?;
/// let compacted = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
/// let one_day = LogConfig { retention_ms: 86_400_000, ..LogConfig::default() };
/// let logs = Logs::open(&dir, LogsOptions::new(compacted).topic("clicks", one_day))?;
/// assert_eq!(logs.log("clicks", 0)?.config().retention_ms, 86_400_000);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct LogsOptions {
    config: LogConfig,
    topics: BTreeMap<String, LogConfig>,
    cleaner: LogCleanerConfig,
    pub(super) durability: Durability,
    /// `None` for the system's clock.
    clock: Option<Arc<dyn Clock>>,
    pub(super) is_manual: bool,
    pub(super) storage: Option<Arc<dyn Storage>>,
    pub(super) skips_refused: bool,
    adopts: bool,
}

impl fmt::Debug for LogsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { config, topics, cleaner, durability, .. } = self;
        f.debug_struct("LogsOptions")
            .field("config", config)
            .field("topics", topics)
            .field("cleaner", cleaner)
            .field("durability", durability)
            .finish_non_exhaustive()
    }
}

/// The same as [`LogsOptions::new`].
impl From<LogConfig> for LogsOptions {
    fn from(config: LogConfig) -> Self {
        Self::new(config)
    }
}

impl LogsOptions {
    /// Gives every topic these settings, except that `__transaction_state` and `__consumer_offsets` are always
    /// compacted, and have no retention.
    pub fn new(config: LogConfig) -> Self {
        Self {
            config,
            topics: BTreeMap::new(),
            cleaner: LogCleanerConfig::default(),
            durability: Durability::default(),
            clock: None,
            is_manual: false,
            storage: None,
            skips_refused: false,
            adopts: false,
        }
    }

    /// Gives one topic other settings, which replace its stored policy.
    #[must_use]
    pub fn topic(mut self, name: impl Into<String>, config: LogConfig) -> Self {
        self.topics.insert(name.into(), config);
        self
    }

    /// Sets the cleaner's threads, throttle and memory. With 0 threads, only [`Logs::compact`](crate::Logs::compact)
    /// compacts.
    #[must_use]
    pub fn cleaner(mut self, cleaner: LogCleanerConfig) -> Self {
        self.cleaner = cleaner;
        self
    }

    /// Sets when an append is synced. The default is group commit, in which a completed ticket survives a power loss. Kafka's mode
    /// is [`Durability::PageCache`], which leaves that to the replicas.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// Sets the clock for retention, compaction and the expiration of producers. While work is scheduled for a later time, the
    /// handle reads such a clock ten times a second, because it cannot know when the clock moves.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = Some(clock);
        self
    }

    /// Starts no thread, for a program that must own all of its threads. [`Logs::run_due_jobs`](crate::Logs::run_due_jobs)
    /// then does the upkeep, and waiting for a ticket or polling its future syncs the log.
    #[must_use]
    pub fn manual(mut self) -> Self {
        self.is_manual = true;
        self
    }

    /// Sets the storage. The default is the file system behind a [`FileCache`](crate::io::FileCache), which keeps the
    /// logs within half of the descriptor limit. Yours is used as it is.
    #[must_use]
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = Some(storage);
        self
    }

    /// Goes on with the healthy logs if others are [refused](crate::Logs::refused). By default, one refused log fails
    /// the open or the replay.
    #[must_use]
    pub fn skip_refused(mut self) -> Self {
        self.skips_refused = true;
        self
    }

    /// Takes over the directory of a stopped Kafka broker, and replaces the stored policy of every topic. Pass it only once,
    /// because **these settings then apply to all topics at once,** whatever their earlier ones were.
    ///
    /// Kafka's `meta.properties` is kept as `redrive-adopted-identity`, and Kafka no longer starts on the directory.
    #[must_use]
    pub fn adopt(mut self) -> Self {
        self.adopts = true;
        self
    }

    /// Rejects bad settings before the directory is touched.
    pub(super) fn check(&self) -> Result<(), Error> {
        for config in self.topics.values().chain([&self.config]) {
            config.check().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        }
        self.cleaner.check()?;
        Cleaner::new(&self.cleaner.cleaner).map(drop)
    }

    pub(super) fn core_settings(&self) -> CoreSettings {
        // A longer pause would overflow the monotonic clock.
        let backoff_ms = self.cleaner.backoff_ms.min(u32::MAX.into());
        CoreSettings {
            clock: self.clock_or_default(),
            clock_sleep_max: self.clock.is_none().then_some(WallClock::SYSTEM_SLEEP_MAX),
            is_manual: self.is_manual,
            cleaner: LogCleanerConfig { backoff_ms, ..self.cleaner.clone() },
            dead_data_interval_ms: DEAD_DATA_INTERVAL_MS,
            retention_interval_ms: RETENTION_INTERVAL_MS,
            producer_expiration_interval_ms: PRODUCER_EXPIRATION_INTERVAL_MS,
            checkpoint_interval_ms: CHECKPOINT_INTERVAL_MS,
            recovery_checkpoint_bytes_min: Some(RECOVERY_CHECKPOINT_BYTES_MIN.get()),
            sync_threads: SYNC_THREADS,
        }
    }

    fn clock_or_default(&self) -> Arc<dyn Clock> {
        self.clock.clone().unwrap_or_else(|| Arc::new(SystemClock))
    }

    /// The threads of a call that works in parallel, including the caller's.
    pub(super) fn threads(&self) -> NonZero<usize> {
        let cores = if self.is_manual { None } else { thread::available_parallelism().ok() };
        cores.unwrap_or(NonZero::<usize>::MIN)
    }

    pub(super) fn config_of(&self, topic: &str) -> LogConfig {
        let mut config = self.topics.get(topic).unwrap_or(&self.config).clone();
        if matches!(topic, TRANSACTION_STATE_TOPIC | CONSUMER_OFFSETS_TOPIC) {
            config.cleanup_policy = CleanupPolicy::COMPACT;
        }
        config
    }

    /// Fails unless `Logs` may open the locked directory with these settings. It only reads.
    fn claim(&self, dir: &LogDir) -> Result<Claim, Error> {
        let may_replace = |topic: &str| self.adopts || self.topics.contains_key(topic);
        Claim::of_logs(dir, self.adopts, |stored| {
            policies::at_open(dir, stored, &|topic| self.config_of(topic), &may_replace)
        })
    }

    /// Opens the directory with all checks. It adds each loss that it accepts to `losses`, which keep them for a second
    /// attempt.
    pub(super) fn open_root(
        &self,
        storage: &Arc<dyn Storage>,
        path: &Path,
        losses: &mut Vec<MissingRecords>,
    ) -> Result<(LogManager, LogDirRecovery), Error> {
        let options = OpenOptions {
            threads: self.threads(),
            config: &|name| self.config_of(&name.topic),
            may_reset: false,
            now_ms: self.clock_or_default().now_ms(),
            progress: None,
        };

        let locked = LockedDirectory::lock(Arc::clone(storage), path, Opener::Logs)?;
        let before_repair = locked.list()?;
        let claim = self.claim(&before_repair)?;
        take_over(&before_repair)?;

        let examined = locked.examine()?;
        let dir = &examined.found;
        let absent = lost_partitions(dir);
        let mut plan = OpenPlan { resumes: true, needs_all: !self.skips_refused, ..OpenPlan::default() };
        let admission = Admission::new(dir, Opener::Logs);
        plan.admit_all(dir.partitions(), options.threads.get(), |partition| admission.admit(partition));
        if plan.needs_all {
            if let Some(loss) = absent.first() {
                return Err(Error::MissingRecords(Box::new(loss.clone())));
            }
            plan.require_all()?;
        }

        let admitted = Vec::from_iter(plan.admitted.values().flat_map(|log| log.reports.clone()));
        // A recovery that fails may have removed the evidence of the admitted losses.
        let (root, recovery) =
            LogManager::recover(examined, &options, plan).inspect_err(|_| losses.extend(admitted))?;
        let found = [&absent, root.suspected_losses()].concat();
        losses.retain(|old| {
            !found
                .iter()
                .any(|new| new.directory == old.directory && new.offsets.contains(&old.offsets.start))
        });
        losses.extend(found);
        claim.record(&**storage, root.path())?;

        // A crash during `LogManager::delete` leaves the partition's checkpoint entries. Once its `-delete` directory is
        // removed, they would look like a lost partition.
        let deleted = deleted_partitions(&root);
        root.forget_deleted(|name| deleted.contains(name) && !root.failed().contains_key(name))?;

        // In these modes, readers see only durable records.
        if self.durability.is_synced() {
            root.sync_logs()?;
        }
        Ok((root, recovery))
    }
}

/// Takes the steps of [`Logs::open`](crate::Logs::open) up to the start of its jobs, so that a test can see what recovery has done.
///
/// # Errors
/// As that call.
pub fn recover_logs(path: &Path, options: &LogsOptions) -> Result<(LogManager, LogDirRecovery), Error> {
    let storage = options.storage.clone().unwrap_or_else(|| Arc::new(FileSystem));
    options.open_root(&storage, path, &mut Vec::new())
}

/// The partitions that have had flushed or published records, and whose whole directory is gone.
fn lost_partitions(dir: &LogDir) -> Vec<MissingRecords> {
    let loss = |(name, flushed): (TopicPartition, Offset)| {
        let published = dir.high_watermarks.get(&name).unwrap_or_default();
        let (end, evidence) =
            if published > flushed { (published, HIGH_WATERMARKS) } else { (flushed, RECOVERY_POINTS) };
        let directory = dir.root().join(name.to_string());
        // The name of a log's directory is synced when it is created.
        let may_be_unflushed = false;
        let loss =
            MissingRecords::new(directory, Offset(0)..end, dir.root().join(evidence), may_be_unflushed);
        (end.0 > 0).then(|| Opener::Logs.advise(Damage::NoDirectory, loss))
    };
    dir.absent_recovery_points().into_iter().filter_map(loss).collect()
}

/// The partitions that have a `-delete` directory.
fn deleted_partitions(dir: &LogManager) -> Vec<TopicPartition> {
    let names =
        dir.notices().iter().filter_map(|notice| DirectoryName::parse(notice.path.file_name()?.to_str()?));
    names.filter(|name| name.state == DirectoryState::Delete).map(|name| name.topic_partition).collect()
}
