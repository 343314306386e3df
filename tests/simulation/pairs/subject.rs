//! The open directory under each kind of [`Owner`], and the handles of its logs.

use std::num::NonZero;
use std::sync::Arc;

use redrive::compaction::{CleanerConfig, LogCleanerConfig};
use redrive::io::{FileCache, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::{
    Logs, LogsOptions, Offset, Partition, Store, StoreError, StoreOptions, Topic, TopicConfig, TopicPartition,
};

use super::ledger::PARTITIONS;
use super::settings::{Feature, Owner, Setting};

pub(super) const DIRECTORY: &str = "/data";
pub(super) const TOPIC: &str = "t";
const SMALL_CACHE_FILES: NonZero<usize> = NonZero::new(4).unwrap();
/// The time after a change at which the jobs of `Logs` and of a store compact a log.
pub(super) const CLEANER_BACKOFF_MS: u64 = 200;

pub(super) enum Subject {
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
            Owner::Manual | Owner::Logs => {
                let options = LogsOptions::new(log_config(setting)).storage(storage);
                let options = match setting.owner {
                    // Only a step compacts, so that the ledger knows whether that has happened.
                    Owner::Manual => options.cleaner(cleaner_config(0)).manual(),
                    _ => options.cleaner(cleaner_config(setting.cleaner_threads())),
                };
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
            Self::Logs(logs) => Ok(logs.close()?),
            Self::Store(store) => store.close(),
        }
    }

    /// Returns the handle of a partition that exists, without changing anything.
    pub(super) fn handle(&self, partition: usize) -> Option<Handle> {
        let name = name_of(partition);
        let log = match self {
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
            Self::Logs(logs) => Ok(logs.delete(TOPIC, name.partition)?),
            Self::Store(store) => store.delete_topic(TOPIC).map(|()| true),
        }
    }

    pub(super) fn compact(&self, handle: &Handle) -> Result<(), StoreError> {
        match self {
            Self::Logs(logs) => Ok(logs.compact(&handle.log).map(drop)?),
            Self::Store(_) => handle.in_store.as_ref().expect("a store's log").0.compact(),
        }
    }

    pub(super) fn remove_deleted(&self, handle: &Handle) -> Result<(), StoreError> {
        let after_all_delays_ms = i64::MAX;
        match self {
            Self::Logs(_) => Ok(handle.log.remove_deleted(after_all_delays_ms).map(drop)?),
            Self::Store(store) => store.remove_deleted(),
        }
    }

    /// Runs the jobs that are due, if the subject has no threads for them.
    pub(super) fn run_due_jobs(&self) -> Result<(), StoreError> {
        let Self::Logs(logs) = self else { unreachable!("a step of the manual mode") };
        Ok(logs.run_due_jobs()?)
    }

    pub(super) fn sync_store(&self) -> Result<(), StoreError> {
        let Self::Store(store) = self else { unreachable!("a step of a store") };
        store.sync()
    }
}
