//! `Store`, the entry point of the engine: opening and closing a log directory, and getting its topics and producers.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::broker::broker::Broker;
use super::producer::producer::Producer;
use super::read_only;
use super::topic::Topic;
use crate::format::error::MissingRecords;
use crate::log::create_owed_markers;
use crate::log_dir::files::Uuid;
use crate::store::config::options::StoreOptions;
use crate::store::config::{Settings, TopicConfig};
use crate::store::context::reserve;
use crate::store::engine::engine::{Engine, SharedEngine};
use crate::store::engine::maintenance;
use crate::store::engine::metrics::Metrics;
use crate::store::error::{Result, StoreError, ignore_read_only};
use crate::store::partition::catalog::{Directory, Reserve, TopicState};
use crate::store::partition::partition::Partition;
use crate::store::recovery::salvaging::refuse_unfinished;
use crate::store::task::block_on;
use crate::sys::lock_order::MappedOrderedGuard;
use crate::sys::machine::fork::ProcessBound;

/// A transactional log store in a Kafka log directory. The [crate documentation](crate) has an example.
///
/// It runs group commit, the transaction coordinator, compaction, retention, expiration and checkpoints in the
/// background, on threads that exist only while they have work. An idle store has one sleeping thread. Clones share the
/// store. It closes when its last handle is dropped, or with [`close`](Self::close).
///
/// A failed write or sync stops the store: writes and waits return that error until it is reopened, and reads keep
/// working. [`check`](Self::check) also reports failures that are retried.
///
/// The store also stops if its directory is removed, moved, emptied or replaced, and writes nothing to a directory that has
/// taken the path. It notices that within about 0.1 s of its next write, and at once in `check`, [`sync`](Self::sync)
/// and `close`. It stops as soon after a write to a partition whose active segment was removed or replaced.
///
/// # Host processes
///
/// Every call works from rayon tasks, tokio tasks and scoped threads. The store never starts rayon's global pool.
///
/// Open a store after a `fork`. In the child, every call on an inherited store that returns a `Result` fails with
/// [`StoreError::Forked`], except the reads of a read-only store. [`metrics`](Self::metrics) is empty there, and
/// dropping the handles changes no file. A call without a `Result`, such as [`topics`](Self::topics), can block if
/// another thread was changing a topic at the fork. The child keeps the inherited descriptors, so if the parent dies
/// without closing, the directory stays locked until the child exits or calls `exec`. The child may open a store of its
/// own only if the parent had none open at the fork. A raw `clone` system call is not detected.
///
/// As in Kafka, the directory's lock holds only within one kernel. It does not hold between two gVisor sandboxes on one
/// volume, or after an NFS lease has lapsed.
#[derive(Clone, Debug)]
pub struct Store(pub(crate) SharedEngine);

impl StoreOptions {
    /// Like [`Store::open`], with these options.
    ///
    /// # Errors
    /// Those of [`Store::open`].
    pub fn open(self, directory: impl AsRef<Path>) -> Result<Store> {
        let directory = directory.as_ref();
        refuse_unfinished(&*self.storage, directory)?;
        if self.is_read_only {
            return Ok(Store::new(read_only::open(directory, self)?));
        }
        // On a full disk, this deletes the file that reserves space for recovery, and tries once more.
        let new_partitions = Settings::parse(&self.properties)?.state_partitions.unwrap_or(1).unsigned_abs();
        let store = reserve::retry_open(&*self.storage, directory, new_partitions.into(), || {
            let store = Store::new(Engine::open(directory, self.clone())?);
            store.finish_deletions().map(|()| store)
        })?;
        store.0.catalog().directory()?.fill_reserve(store.0.context())?;

        // A server has yet to apply its Raft log.
        if !self.is_in_server {
            store.end_recovery()?;
        }
        Ok(store)
    }
}

impl Store {
    /// Opens or creates a log directory. Before returning, it recovers the logs, completes the decided transactions
    /// and aborts the others.
    ///
    /// It refuses a Kafka broker's directory and a replica's, unless the options [adopt](StoreOptions::adopt) it. It writes a
    /// `meta.properties` that keeps Kafka from starting on the directory.
    ///
    /// A topic that no store has configured, such as a broker's, keeps all its records until [`topic`](Self::topic)
    /// sets a policy.
    ///
    /// A partition that has lost flushed segments is refused. A replicated store accepts the loss of a log's end, which it
    /// fetches again.
    ///
    /// # Errors
    /// [`StoreError::Locked`]; [`StoreError::InvalidConfig`]; [`StoreError::Storage`] or [`StoreError::Unavailable`]
    /// if any partition is unreadable. If acknowledged data is missing or the files are from different moments, the
    /// storage error is [`Inconsistent`](crate::Error::Inconsistent) or
    /// [`MissingRecords`](crate::Error::MissingRecords), and nothing was changed unless only crash recovery
    /// found the loss; see [`accept_data_loss`](StoreOptions::accept_data_loss).
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        Self::options().open(directory)
    }

    /// Lets other processes read the directory as a running one.
    #[doc(hidden)]
    pub fn end_recovery(&self) -> Result<()> {
        self.0.catalog().directory().map(|directory| directory.root.end_recovery())
    }

    /// Returns the default options.
    pub fn options() -> StoreOptions {
        StoreOptions::default()
    }

    /// Returns a topic, after durably creating it or applying `config` to it. Stored properties that `config` does
    /// not mention are kept, and the partition count can only grow. The change is atomic. A call that changes nothing
    /// does no I/O.
    ///
    /// If a crash interrupts the change, a broker, an older release or the CLI may see only some of the topic's
    /// partitions until the next [`open`](Self::open). If such a program opens a partition that has records, the store
    /// keeps the topic, without its properties.
    ///
    /// # Errors
    /// [`StoreError::InvalidName`]; [`StoreError::InvalidConfig`]; a storage error, which stops the store. After
    /// reopening, the change has happened wholly or not at all.
    pub fn topic(&self, name: &str, config: TopicConfig) -> Result<Topic> {
        let must_be_new = false;
        Ok(self.handle(&self.0.catalog().configure(name, config, must_be_new)?))
    }

    /// Creates a topic that does not exist yet.
    ///
    /// # Errors
    /// [`StoreError::TopicExists`], or those of [`topic`](Self::topic).
    pub fn create_topic(&self, name: &str, config: TopicConfig) -> Result<Topic> {
        let must_be_new = true;
        Ok(self.handle(&self.0.catalog().configure(name, config, must_be_new)?))
    }

    /// Returns an existing topic without changing it.
    pub fn get_topic(&self, name: &str) -> Option<Topic> {
        self.0.catalog().topic(name).map(|state| self.handle(&state))
    }

    /// Returns the topic with an id. Cost: linear in the number of topics.
    pub fn topic_by_id(&self, id: Uuid) -> Option<Topic> {
        self.0.catalog().topic_by_id(id).map(|state| self.handle(&state))
    }

    /// Returns all topics by name, including `__transaction_state`.
    pub fn topics(&self) -> Vec<Topic> {
        self.0.catalog().topics.read().values().map(|state| self.handle(state)).collect()
    }

    /// Returns a producer for a transactional id of 1 to 32,767 bytes, and fences the id's older producers.
    ///
    /// # Errors
    /// [`StoreError::InvalidName`]; a storage error.
    pub fn producer(&self, transactional_id: &str) -> Result<Producer> {
        block_on(self.producer_async(transactional_id))
    }

    /// Like [`producer`](Self::producer), as a future.
    pub async fn producer_async(&self, transactional_id: &str) -> Result<Producer> {
        Producer::new(Arc::clone(&self.0), transactional_id).await
    }

    /// Returns the [store properties](StoreOptions::set) that were set, now or in an earlier run.
    ///
    /// # Errors
    /// [`StoreError::Closed`]
    pub fn properties(&self) -> Result<BTreeMap<String, String>> {
        Ok(self.0.catalog().directory()?.file.properties.clone())
    }

    /// Returns the interface for broker authors.
    pub fn broker(&self) -> Broker {
        Broker::new(Arc::clone(&self.0))
    }

    /// Returns the current metrics. Cost: visits every partition, unfinished transaction and recently used id, and
    /// may read the tail of the transaction log. In the first second after a crash, it may replay all of that log to
    /// count the ids.
    pub fn metrics(&self) -> Metrics {
        if self.0.context().process.is_forked() {
            return Metrics::default();
        }
        Metrics::collect(&self.0.requests, &self.0.context().core.cleaner)
    }

    /// The losses that the open has accepted, such as the end of a replica's log; see
    /// [`Logs::suspected_losses`](crate::Logs::suspected_losses).
    ///
    /// # Errors
    /// [`StoreError::Closed`]
    pub fn suspected_losses(&self) -> Result<Vec<MissingRecords>> {
        self.0.context().check_process()?;
        Ok(self.0.catalog().directory()?.root.suspected_losses().to_vec())
    }

    /// Syncs every log, so that none depends on the journal, and checkpoints the high watermarks. The default
    /// durability does not need this.
    ///
    /// # Errors
    /// A storage error.
    pub fn sync(&self) -> Result<()> {
        let context = self.0.context();
        context.check_process()?;
        context.watch_directory();
        context.check()?;

        if let Some(journal) = &context.journal {
            let is_forced = true;
            context.stop_on(journal.checkpoint(is_forced))?;
        }
        let partitions = self.0.catalog().partitions();
        partitions.iter().for_each(|partition| partition.log().start_writeback());
        for partition in &partitions {
            let synced = partition.check_write(partition.log().sync());
            // Its topic may have been deleted since the list was taken.
            if !partition.is_deleted() {
                synced?;
            }
        }
        maintenance::checkpoint(self.0.catalog())
    }

    /// Deletes `redrive-reserve`, the file with which the store sets disk space aside for recovery. This is for a
    /// caller that needs space on a full disk for its own files, such as a replication log. The file is not written
    /// again until [`restore_reserve`](Self::restore_reserve) or the next open.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::ReadOnly`] or a storage error.
    pub fn release_reserve(&self) -> Result<()> {
        let mut directory = self.writable_directory()?;
        directory.reserve = Reserve::Released;
        Ok(reserve::release(&*self.0.context().options.storage, directory.root.path()).map(drop)?)
    }

    /// Writes `redrive-reserve` again, as far as the disk allows.
    ///
    /// # Errors
    /// [`StoreError::Closed`] or [`StoreError::ReadOnly`]. Any failure to write other than a full disk stops the store.
    pub fn restore_reserve(&self) -> Result<()> {
        let mut directory = self.writable_directory()?;
        directory.reserve = Reserve::Short;
        directory.fill_reserve(self.0.context())
    }

    /// Frees the space of deleted topics and segments now, instead of after `file.delete.delay.ms`. It also erases
    /// the journal's copies of earlier records, so that no file keeps a record that compaction or retention has removed.
    ///
    /// Cost: it syncs the logs that have changed. While commits arrive, it pauses between the steps of freeing.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::ReadOnly`] or a storage error.
    pub fn remove_deleted(&self) -> Result<()> {
        let after_all_delays_ms = i64::MAX;
        let context = self.0.context();
        let unlinked =
            self.writable_directory()?.root.unlink_deleted(after_all_delays_ms, &context.core.freeing);
        context.core.free_now();
        unlinked?;
        match &context.journal {
            // A store that has failed needs its journal for the next recovery.
            Some(journal) if context.check().is_ok() => context.stop_on(journal.erase()),
            _ => Ok(()),
        }
    }

    /// Checks the store's health.
    ///
    /// # Errors
    /// The error that stopped the store; [`StoreError::Unavailable`]; or [`StoreError::Background`] for a task that
    /// failed and will be retried, such as compaction.
    pub fn check(&self) -> Result<()> {
        self.0.context().check_process()?;
        let health = ignore_read_only(self.0.check());
        create_owed_markers(self.0.catalog().partitions().iter().map(Partition::log))?;
        health
    }

    /// Waits until the store fails or is closed, and returns the reason.
    pub async fn failed(&self) -> StoreError {
        if let Err(forked) = self.0.context().check_process() {
            return forked;
        }
        self.0.context().stopped.wait().await
    }

    /// Finishes the commits in flight, stops the threads, marks a clean shutdown and unlocks the directory, even if
    /// other handles exist. Later calls return the same result.
    ///
    /// # Errors
    /// Those of [`check`](Self::check), or a storage error. The store is closed anyway.
    pub fn close(&self) -> Result<()> {
        if self.0.context().process.is_forked() {
            return self.0.context().check_process();
        }
        ignore_read_only(self.0.close())
    }

    fn new(engine: Engine) -> Self {
        Self(Arc::new(ProcessBound::new(engine)))
    }

    /// Locks the directory for a change. It also works in a store that has failed, as on a full disk.
    fn writable_directory(&self) -> Result<MappedOrderedGuard<'_, Directory>> {
        if self.0.context().options.is_read_only {
            return Err(StoreError::ReadOnly);
        }
        self.0.catalog().directory()
    }

    fn handle(&self, state: &Arc<TopicState>) -> Topic {
        Topic { engine: Arc::clone(&self.0), state: Arc::clone(state) }
    }
}
