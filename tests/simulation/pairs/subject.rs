//! The open directory under each kind of [`Owner`], and the handles of its logs.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::compaction::{Cleaner, CleanerConfig, LogCleaner, LogCleanerConfig};
use redrive::io::{FileCache, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::{LogDir, LogManager, OpenOptions, PartitionDir};
use redrive::{
    Error, Logs, LogsOptions, Offset, Partition, Store, StoreError, StoreOptions, Topic, TopicConfig,
    TopicPartition,
};

use super::ledger::{NOW_MS, PARTITIONS};
use super::settings::{Feature, Owner, Setting};

pub(super) const DIRECTORY: &str = "/data";
pub(super) const TOPIC: &str = "t";
const NO_BROKER_EPOCH: i64 = -1;
const SMALL_CACHE_FILES: NonZero<usize> = NonZero::new(4).unwrap();
/// The time after a change at which the jobs of `Logs` and of a store compact a log.
pub(super) const CLEANER_BACKOFF_MS: u64 = 200;

pub(super) enum Subject {
    /// The cleaner has no threads.
    Manager(Arc<LogManager>, LogCleaner),
    Logs(Box<Logs>),
    Store(Store),
}

/// One log, from its open to its close, deletion or reopening. The handle is still used after those.
#[derive(Clone)]
pub(super) struct Handle {
    pub(super) log: Arc<Log>,
    /// `None` for a bare log.
    pub(super) in_store: Option<(Topic, Partition)>,
}

impl Handle {
    /// Raises the high watermark to `offset`, as far as it can go.
    pub(super) fn publish(&self, offset: i64, owner: Owner) -> Result<(), StoreError> {
        match &self.in_store {
            None => Ok(self.log.update_high_watermark(Offset(offset)).map(drop)?),
            Some((_, partition)) if owner == Owner::Replica => partition.set_high_watermark(Offset(offset)),
            Some(_) => Ok(()),
        }
    }
}

pub(super) fn name_of(partition: usize) -> TopicPartition {
    TopicPartition::new(TOPIC, partition as i32)
}

/// Sizes are small, so that a copy of the disk is cheap.
pub(super) fn log_config(setting: &Setting) -> LogConfig {
    LogConfig {
        segment_bytes: 12_000,
        segment_index_bytes: 240,
        index_interval_bytes: 300,
        preallocate: setting.has(Feature::Preallocates),
        cleanup_policy: CleanupPolicy::COMPACT,
        min_cleanable_dirty_ratio: 0.0,
        file_delete_delay_ms: 0,
        ..LogConfig::default()
    }
}

fn topic_config(setting: &Setting) -> TopicConfig {
    let config = log_config(setting);
    TopicConfig::partitions(PARTITIONS as i32)
        .compacted()
        .set("segment.bytes", config.segment_bytes)
        .set("segment.index.bytes", config.segment_index_bytes)
        .set("index.interval.bytes", config.index_interval_bytes)
        .set("preallocate", config.preallocate)
        .set("min.cleanable.dirty.ratio", config.min_cleanable_dirty_ratio)
        .set("file.delete.delay.ms", config.file_delete_delay_ms)
}

fn cleaner_config(threads: usize) -> LogCleanerConfig {
    let cleaner = CleanerConfig { dedupe_buffer_bytes: 4096, ..CleanerConfig::default() };
    LogCleanerConfig { threads, cleaner, backoff_ms: CLEANER_BACKOFF_MS, ..LogCleanerConfig::default() }
}

pub(super) fn store_options(setting: &Setting, storage: Arc<dyn Storage>) -> StoreOptions {
    let mut options = Store::options()
        .storage(storage)
        .durability(setting.durability)
        .set("transaction.state.log.num.partitions", 1)
        .set("log.index.size.max.bytes", 240)
        .set("log.cleaner.dedupe.buffer.size", 65_536)
        .set("log.cleaner.backoff.ms", CLEANER_BACKOFF_MS)
        .set("log.cleaner.threads", setting.cleaner_threads())
        .set("log.flush.offset.checkpoint.interval.ms", 100)
        .set("num.recovery.threads.per.data.dir", 1)
        .set("num.io.threads", 1)
        .set("redrive.journal.file.bytes", 8192);
    if setting.has(Feature::SmallCache) {
        options = options.set("redrive.max.open.files", SMALL_CACHE_FILES);
    }
    if setting.has(Feature::ManyProducers) {
        options = options.keep_active_producers(0).set("redrive.checkpoint.min.bytes", 1);
    }
    if setting.owner == Owner::Replica { options.replicated() } else { options }
}

/// Opens a manager with all the checks that its documentation recommends.
fn open_manager(setting: &Setting, storage: Arc<dyn Storage>) -> Result<Subject, StoreError> {
    let path = Path::new(DIRECTORY);
    let found = LogDir::open_or_create(Arc::clone(&storage), path)?;
    let check = |partition: &PartitionDir| match found.check_complete(partition) {
        // The ledger knows which of these were synced.
        Err(Error::MissingRecords(loss)) if loss.may_be_unflushed => Ok(()),
        checked => checked,
    };
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &|_| log_config(setting),
        may_reset: false,
        now_ms: NOW_MS,
        progress: None,
    };
    let resumes = setting.has(Feature::ManyProducers);
    let open = if resumes { LogManager::open_resuming } else { LogManager::open_checked };

    let (manager, _) = open(storage, path, &options, &check)?;
    if let Some(error) = manager.failed().values().next() {
        return Err(StoreError::Unavailable(error.to_string()));
    }
    let manager = Arc::new(manager);
    let cleaner = LogCleaner::start(vec![Arc::clone(&manager)], cleaner_config(0), || NOW_MS)?;
    Ok(Subject::Manager(manager, cleaner))
}

impl Subject {
    pub(super) fn open(
        setting: &Setting,
        mut storage: Arc<dyn Storage>,
        adopts: bool,
    ) -> Result<Self, StoreError> {
        if setting.has(Feature::SmallCache) && !setting.is_store() {
            storage = Arc::new(FileCache::new(storage, SMALL_CACHE_FILES));
        }
        match setting.owner {
            Owner::Manager => open_manager(setting, storage),
            Owner::Logs => {
                let cleaner = cleaner_config(setting.cleaner_threads());
                let options = LogsOptions::new(log_config(setting)).storage(storage).cleaner(cleaner);
                let options = options.durability(setting.durability);
                let options = if adopts { options.adopt() } else { options };
                Ok(Self::Logs(Box::new(Logs::open(DIRECTORY, options)?)))
            }
            Owner::Store | Owner::Replica => {
                let options = store_options(setting, storage);
                let options = if adopts { options.adopt() } else { options };
                options.open(DIRECTORY).map(Self::Store)
            }
        }
    }

    pub(super) fn close(self) -> Result<(), StoreError> {
        match self {
            Self::Manager(manager, cleaner) => {
                cleaner.stop();
                let manager = Arc::into_inner(manager).expect("a cleaner that has stopped");
                Ok(manager.close(NO_BROKER_EPOCH)?)
            }
            Self::Logs(logs) => Ok(logs.close()?),
            Self::Store(store) => store.close(),
        }
    }

    /// Returns the handle of a partition that exists, without changing anything.
    pub(super) fn handle(&self, partition: usize) -> Option<Handle> {
        let name = name_of(partition);
        let log = match self {
            Self::Manager(manager, _) => manager.log(&name)?,
            Self::Logs(logs) => logs.all().into_iter().find(|log| *log.topic_partition() == name)?,
            Self::Store(store) => {
                let topic = store.get_topic(TOPIC)?;
                let partition = topic.partition(name.partition).ok()?;
                return Some(Handle { log: Arc::clone(partition.log()), in_store: Some((topic, partition)) });
            }
        };
        Some(Handle { log, in_store: None })
    }

    pub(super) fn create(&self, setting: &Setting, partition: usize) -> Result<(), StoreError> {
        let name = name_of(partition);
        match self {
            Self::Manager(manager, _) => drop(manager.create(&name, None, log_config(setting), NOW_MS)?),
            Self::Logs(logs) => drop(logs.log(TOPIC, name.partition)?),
            Self::Store(store) => drop(store.topic(TOPIC, topic_config(setting))?),
        }
        Ok(())
    }

    pub(super) fn create_topic(&self) -> Result<(), StoreError> {
        let Self::Logs(logs) = self else { unreachable!("a step of Logs") };
        Ok(logs.log("new", 0).map(drop)?)
    }

    /// Returns whether there was anything to delete.
    pub(super) fn delete(&self, partition: usize) -> Result<bool, StoreError> {
        let name = name_of(partition);
        match self {
            Self::Manager(manager, _) => Ok(manager.delete(&name, NOW_MS)?),
            Self::Logs(logs) => Ok(logs.delete(TOPIC, name.partition)?),
            Self::Store(store) => store.delete_topic(TOPIC).map(|()| true),
        }
    }

    pub(super) fn compact(&self, setting: &Setting, handle: &Handle) -> Result<(), StoreError> {
        match self {
            Self::Manager(_, cleaner) => {
                let threads = NonZero::new(setting.cleaner_threads()).expect("a thread");
                let mut pass = Cleaner::new(&cleaner_config(0).cleaner)?.with_threads(threads);
                Ok(cleaner.clean_next(&mut pass).map_or(Ok(()), |(_, report)| report.map(drop))?)
            }
            Self::Logs(logs) => Ok(logs.compact(&handle.log).map(drop)?),
            Self::Store(_) => handle.in_store.as_ref().expect("a store's log").0.compact(),
        }
    }

    pub(super) fn remove_deleted(&self, handle: &Handle) -> Result<(), StoreError> {
        let after_all_delays_ms = i64::MAX;
        match self {
            Self::Manager(manager, _) => Ok(manager.remove_deleted(after_all_delays_ms).map(drop)?),
            Self::Logs(_) => Ok(handle.log.remove_deleted(after_all_delays_ms).map(drop)?),
            Self::Store(store) => store.remove_deleted(),
        }
    }

    /// `Logs` leaves this to its jobs.
    pub(super) fn checkpoint(&self) -> Result<(), StoreError> {
        match self {
            Self::Manager(manager, _) => Ok(manager.checkpoint()?),
            Self::Logs(_) => Ok(()),
            Self::Store(store) => store.sync(),
        }
    }
}
