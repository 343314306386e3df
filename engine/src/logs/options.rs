//! The settings of [`Logs`](super::Logs), and the checks with which its directory is opened.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use crate::checkpoint::StoreFileKind;
use crate::compaction::LogCleanerConfig;
use crate::coordinator::{Clock, SystemClock};
use crate::error::{Error, MissingRecords};
use crate::io::{FileSystem, Storage};
use crate::log::{CleanupPolicy, Log, LogConfig, Opener};
use crate::log_dir::files::layout::{HIGH_WATERMARKS, RECOVERY_POINTS};
use crate::log_dir::{DirectoryName, DirectoryState, LogDir, LogManager, OpenOptions, PartitionDir};
use crate::machine::sync::Mutex;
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
    pub(super) storage: Arc<dyn Storage>,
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
            storage: Arc::new(FileSystem),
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

    /// Sets the storage. Default [`FileSystem`]. A [`FileCache`](crate::io::FileCache) bounds the open files.
    #[must_use]
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = storage;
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

    /// Opens the directory with all checks. Also returns the losses that did not refuse it.
    pub(super) fn open_root(&self, path: &Path) -> Result<(LogManager, Vec<MissingRecords>), Error> {
        for config in self.topics.values().chain([&self.config]) {
            config.check().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        }
        let found = LogDir::open_or_create(Arc::clone(&self.storage), path)?;
        if found.has_file(StoreFileKind::Settings.facts().name)? {
            // Retention with other settings than the store's could delete its records.
            let reason = format!("{} belongs to a Store; open it with Store::open", found.root().display());
            return Err(Error::Config { reason });
        }

        let mut losses = lost_partitions(&found);
        if !self.skips_refused && !losses.is_empty() {
            return Err(Error::MissingRecords(Box::new(losses.remove(0))));
        }

        let options = OpenOptions {
            threads: cores(),
            config: &|name| self.config_of(&name.topic),
            may_reset: false,
            now_ms: SystemClock.now_ms(),
            progress: None,
        };
        let storage = Arc::clone(&self.storage);
        let opener = Opener::Manager { resumes: false, keeps_flushed: true };
        let unflushed = Mutex::new(Vec::new());
        let check = |log: &PartitionDir| match found.check_complete(log) {
            // A power loss may take records that were never flushed, so this log can be healthy.
            Err(Error::MissingRecords(loss)) if loss.may_be_unflushed => {
                unflushed.lock().push(*loss);
                Ok(())
            }
            result => result,
        };
        let (root, _) = LogManager::open_as(opener, storage, path, &options, &check)?;

        // Recovery has replaced the evidence of these losses, so warn of them even if the open now fails.
        let mut unflushed = unflushed.into_inner();
        for loss in root.logs().iter().filter_map(|log| lost_end(&found, log)) {
            if !unflushed.iter().any(|known| known.directory == loss.directory) {
                unflushed.push(loss);
            }
        }
        for loss in &unflushed {
            tracing::warn!(directory = ?loss.directory, offsets = ?loss.offsets, "unflushed records are missing");
        }
        let root = if self.skips_refused { root } else { root.into_complete()? };

        // A crash during `LogManager::delete` leaves the partition's checkpoint entries. Once its `-delete` directory is
        // removed, they would look like a lost partition.
        let deleted = deleted_partitions(&found);
        root.forget_deleted(|name| deleted.contains(name) && !root.failed().contains_key(name))?;

        losses.extend(unflushed);
        losses.extend_from_slice(root.suspected_losses());
        Ok((root, losses))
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
        (end.0 > 0).then(|| {
            MissingRecords::new(directory, Offset(0)..end, dir.root().join(evidence), may_be_unflushed)
        })
    };
    dir.absent_recovery_points().into_iter().filter_map(loss).collect()
}

/// The published records that recovery has cut from a log, because they were damaged or gone. `before` is the directory as
/// it was before that recovery.
fn lost_end(before: &LogDir, log: &Log) -> Option<MissingRecords> {
    // A broker does not lower its checkpoint before it truncates a log.
    let is_from_broker = before.meta_properties().is_some();
    let published = before.high_watermarks.get(log.topic_partition()).filter(|_| !is_from_broker)?;
    let offsets = log.log_end_offset()..published;
    // The files do not tell whether the caller had synced them before it raised the high watermark.
    let may_be_unflushed = true;
    let evidence = before.root().join(HIGH_WATERMARKS);
    (!offsets.is_empty()).then(|| MissingRecords::new(log.directory(), offsets, evidence, may_be_unflushed))
}

/// The partitions that have a `-delete` directory.
fn deleted_partitions(dir: &LogDir) -> Vec<TopicPartition> {
    let names =
        dir.notices().iter().filter_map(|notice| DirectoryName::parse(notice.path.file_name()?.to_str()?));
    names.filter(|name| name.state == DirectoryState::Delete).map(|name| name.topic_partition).collect()
}
