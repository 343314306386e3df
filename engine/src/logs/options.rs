//! The settings of [`Logs`](super::Logs), and the checks with which its directory is opened.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use crate::compaction::LogCleanerConfig;
use crate::coordinator::{Clock, SystemClock};
use crate::error::{Error, MissingRecords};
use crate::io::Storage;
use crate::log::{CleanupPolicy, Damage, LogConfig, Opener};
use crate::log_dir::files::layout::{HIGH_WATERMARKS, RECOVERY_POINTS};
use crate::log_dir::{
    Admission, DirectoryName, DirectoryState, LogDir, LogManager, OpenOptions, OpenPlan, belongs_to_store,
    take_over,
};
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::{Offset, TopicPartition};

/// The settings of [`Logs`](crate::Logs). They are not stored, so pass the same ones to each open.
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
#[derive(Clone, Debug)]
pub struct LogsOptions {
    config: LogConfig,
    topics: BTreeMap<String, LogConfig>,
    pub(super) cleaner: LogCleanerConfig,
    pub(super) storage: Option<Arc<dyn Storage>>,
    pub(super) skips_refused: bool,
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
            storage: None,
            skips_refused: false,
        }
    }

    /// Gives one topic other settings.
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

    pub(super) fn config_of(&self, topic: &str) -> LogConfig {
        let mut config = self.topics.get(topic).unwrap_or(&self.config).clone();
        if matches!(topic, TRANSACTION_STATE_TOPIC | CONSUMER_OFFSETS_TOPIC) {
            config.cleanup_policy = CleanupPolicy::COMPACT;
        }
        config
    }

    /// Opens the directory with all checks. It adds each loss that it accepts to `losses`, which keep them for a second
    /// attempt.
    pub(super) fn open_root(
        &self,
        storage: &Arc<dyn Storage>,
        path: &Path,
        losses: &mut Vec<MissingRecords>,
    ) -> Result<LogManager, Error> {
        for config in self.topics.values().chain([&self.config]) {
            config.check().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        }
        let options = OpenOptions {
            threads: cores(),
            config: &|name| self.config_of(&name.topic),
            may_reset: false,
            now_ms: SystemClock.now_ms(),
            progress: None,
        };

        let mut prepare = |dir: &LogDir| {
            if belongs_to_store(&**storage, dir.root())? {
                // Retention with other settings than the store's could delete its records.
                let reason = format!("{} belongs to a Store; open it with Store::open", dir.root().display());
                return Err(Error::Config { reason });
            }
            take_over(dir)
        };
        let mut absent = Vec::new();
        let mut admitted = Vec::new();
        let mut admit = |dir: &LogDir, plan: &mut OpenPlan| {
            absent = lost_partitions(dir);
            plan.needs_all = !self.skips_refused;
            let admission = Admission::new(dir, Opener::Logs);
            plan.admit_all(dir.partitions(), options.threads.get(), |partition| admission.admit(partition));
            admitted = plan.admitted.values().flat_map(|log| log.reports.clone()).collect();
            match absent.first() {
                _ if self.skips_refused => Ok(()),
                Some(loss) => Err(Error::MissingRecords(Box::new(loss.clone()))),
                None => plan.require_all(),
            }
        };
        let (root, _) = LogManager::open_with(
            Arc::clone(storage),
            path,
            &options,
            Opener::Logs,
            &mut prepare,
            &mut admit,
        )
        // Recovery may have removed the evidence of these.
        .inspect_err(|_| losses.append(&mut admitted))?;
        let found = [&absent, root.suspected_losses()].concat();
        losses.retain(|old| {
            !found
                .iter()
                .any(|new| new.directory == old.directory && new.offsets.contains(&old.offsets.start))
        });
        losses.extend(found);

        // A crash during `LogManager::delete` leaves the partition's checkpoint entries. Once its `-delete` directory is
        // removed, they would look like a lost partition.
        let deleted = deleted_partitions(&root);
        root.forget_deleted(|name| deleted.contains(name) && !root.failed().contains_key(name))?;
        Ok(root)
    }
}

pub(super) fn cores() -> NonZero<usize> {
    thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN)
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
