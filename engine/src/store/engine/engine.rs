//! Starts and stops the parts of a store.
//!
//! `Engine::open` recovers the log directory, builds the [core](crate::logs::core) and the coordinator, and starts the background jobs.
//! `shut_down` waits for the commits in flight, gives some jobs a last run, and closes the files.
//!
//! The [`Catalog`] has the topics, and the `root` is the manager of the logs in the store's directory.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::maintenance;
use super::upkeep::{Upkeep, release_waiters};
use crate::coordinator::{ProducerIds, TransactionCoordinator};
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::ProducerId;
use crate::logs::core::CoreJob;
use crate::runtime::durability::Durability;
use crate::runtime::scheduler::Occasion;
use crate::store::commit::queue::CommitQueue;
use crate::store::config::options::StoreOptions;
use crate::store::config::{Settings, TopicConfig};
use crate::store::context::context::Context;
use crate::store::context::directory_guard::DirectoryGuard;
use crate::store::context::job::{Job, Work};
use crate::store::coordinator::requests::Requests;
use crate::store::coordinator::services::{LocalProducerIds, owner, services};
use crate::store::error::{Result, StoreError, ignore_read_only};
use crate::store::partition::catalog::{Catalog, Directory, Reserve};
use crate::store::partition::partition::Partition;
use crate::store::recovery;
use crate::store::recovery::{Leftovers, Phases, Purpose, Recovered, new_journal};
use crate::store::table::Tables;
use crate::sys::io::Storage;
use crate::sys::lock_order::{OrderedMutex, OrderedRwLock};
use crate::sys::machine::fork::ProcessBound;
use crate::sys::machine::sync::{OnceLock, RwLock};

/// The handles' reference to the engine. The child of a `fork` never drops the engine, and so leaves its parent's files
/// alone.
pub(crate) type SharedEngine = Arc<ProcessBound<Engine>>;

/// The parts of an open store. Only the public handles own it, so that dropping the last handle closes the store.
pub(crate) struct Engine {
    pub(crate) path: PathBuf,
    /// The storage to which backups are written. It is the one in the store's options, except in a read-only store,
    /// whose options have a storage that keeps all writes in memory.
    pub(crate) disk: Arc<dyn Storage>,
    pub(crate) requests: Requests,
    pub(crate) commits: Arc<CommitQueue>,
    pub(crate) producer_ids: Arc<dyn ProducerIds>,
    /// The same, unless the user supplies the ids.
    pub(crate) local_ids: Option<Arc<LocalProducerIds>>,
    pub(crate) tables: Arc<Tables>,
    /// Shared by the calls that roll, compact or trim logs on a caller's thread. A close waits for them.
    pub(crate) maintaining: RwLock<()>,
    /// The result of the first close, which later calls return too.
    closed: OnceLock<Result<()>>,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl Engine {
    pub(crate) fn open(path: &Path, options: StoreOptions) -> Result<Self> {
        let mut phases = Phases::start();
        check_options(&options)?;
        let path = std::path::absolute(path).map_err(Error::io("open", path))?;
        recovery::create_directory(&*options.storage, &path)?;
        let guard = Arc::new(DirectoryGuard::new(Arc::clone(&options.storage)));
        let options = options.storage(guard.clone());
        let Recovered {
            file,
            settings,
            root,
            topics,
            files,
            journal,
            next_producer_id,
            deletions,
            leftovers,
            ..
        } = recovery::open_root(&path, &options, Purpose::Run, &mut phases)?;
        guard.guard(root.path());

        let root = Arc::new(root);
        let context = Context::new(options, settings, Arc::clone(&guard), Arc::clone(&root), files, journal)?;
        let directory =
            Directory { root, file, changes: deletions, has_deleted: false, reserve: Reserve::Kept };
        let engine = Self::new(context, directory, next_producer_id)?;

        for (name, (config, logs)) in topics.logs {
            engine.catalog().publish(&name, config, logs)?;
        }
        if let Some(count) = topics.new_state_partitions {
            let config = TopicConfig::partitions(count).compacted();
            let must_be_new = false;
            engine.catalog().configure(TRANSACTION_STATE_TOPIC, config, must_be_new)?;
        }

        if let Some(journal) = &engine.context().journal {
            let directory = engine.catalog().directory()?;
            new_journal::start(journal, &directory.root, &directory.file)?;
        } else {
            // Every store has this partition, and never deletes it.
            guard.anchor_at(&engine.path.join(format!("{TRANSACTION_STATE_TOPIC}-0")));
        }
        // Start the jobs only after the new journal, because they change segments. If this open is interrupted before
        // the new journal has started, the segments must still match the old journal.
        engine.start(phases, leftovers)?;
        Ok(engine)
    }

    fn new(context: Context, directory: Directory, next_producer_id: ProducerId) -> Result<Self> {
        let context = Arc::new(context);
        let path = directory.root.path().to_owned();
        let directory = OrderedMutex::new(Some(directory));
        let catalog = Arc::new(Catalog {
            context: Arc::clone(&context),
            topics: OrderedRwLock::default(),
            changing: OrderedMutex::default(),
            deleted: OrderedMutex::default(),
            directory,
        });

        let weak_catalog = Arc::downgrade(&catalog);
        let save = move || maintenance::save_log_starts(&*weak_catalog.upgrade().ok_or(StoreError::Closed)?);
        let _ = context.save_log_starts.set(Box::new(save));

        let (services, local_ids) = services(&catalog, &path, next_producer_id)?;
        let producer_ids = Arc::clone(&services.producer_ids);
        let owner = owner(Arc::clone(&catalog));
        let coordinator =
            Arc::new(TransactionCoordinator::new(context.settings.coordinator, services, owner));
        let _ = context.coordinator.set(Arc::downgrade(&coordinator));

        let requests = Requests {
            catalog,
            coordinator,
            offsets: Arc::default(),
            principal: "".into(),
            is_authorized: false,
            may_be_abandoned: false,
            arrived: None,
            local_ids: None,
            retry_timeout: context.request_timeout(),
        };
        Ok(Self {
            path,
            disk: Arc::clone(&context.options.storage),
            commits: Arc::new(CommitQueue::new(requests.clone())),
            requests,
            producer_ids,
            local_ids,
            tables: Arc::default(),
            maintaining: RwLock::default(),
            closed: OnceLock::new(),
        })
    }

    /// Starts the background jobs, and ends the transactions that the last run has left unfinished. `leftovers` are
    /// open handles of large files that recovery has unlinked.
    fn start(&self, mut phases: Phases, leftovers: Leftovers) -> Result<()> {
        let context = self.context();
        let core = &context.core;
        let was_clean = self.catalog().directory()?.root.was_clean();

        // After a crash, do overdue compaction and retention during the open. A store that serves as a broker needs no
        // such catch-up, because it runs long enough for its background jobs.
        let needs_catch_up = !was_clean && !context.options.is_broker() && !context.options.is_read_only;
        if needs_catch_up {
            core.cleaner.expect_after_crash();
        }

        self.requests.coordinator.states().elections_known();
        let upkeep = Upkeep {
            requests: self.requests.clone(),
            tables: Arc::clone(&self.tables),
            #[cfg(feature = "metrics")]
            path: self.path.clone(),
        };
        core.start(Arc::new(upkeep), self.tables.before_pass(&self.requests.catalog))?;

        if !leftovers.is_empty() {
            // Closing these files frees their disk space, which is slow.
            core.free_after_startup(Arc::new(leftovers));
        }
        if !context.options.is_read_only {
            core.schedule(CoreJob::RemovePartitions, core.next_tick());
        }
        phases.finish("start");

        if !context.options.keeps_open_transactions {
            // Load the transactional ids on this thread, which would otherwise only wait for that load.
            context.scheduler.run_here(&Job::LoadIds, Occasion::Running);
            recovery::finish_transactions(&self.requests)?;
        }
        phases.finish("transactions");
        let _ = context.open_phases.set(phases.finished);

        if needs_catch_up {
            self.catch_up_after_crash();
        }
        // Delay the metrics after a crash, because counting the transactional ids may then replay their log.
        #[cfg(feature = "metrics")]
        {
            use crate::logs::core::STARTUP_DELAY;
            use crate::runtime::scheduler::Due;
            let due = if needs_catch_up { Due::At(core.opened + STARTUP_DELAY) } else { Due::Now };
            context.scheduler.schedule(&Job::PublishMetrics, due);
        }
        Ok(())
    }

    /// Bounds the disk use of a program that always exits without a close.
    fn catch_up_after_crash(&self) {
        let core = &self.context().core;
        // Expire transactional ids first. A compaction pass can drop only the ids that already have their tombstones.
        let is_overdue = |partition: &Partition| core.cleaner.is_overdue(partition.log());
        if self.catalog().state_partitions().iter().any(is_overdue) {
            core.scheduler.run_here(&Job::ExpireIds, Occasion::Closing);
        }
        core.catch_up_after_crash();
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.requests.catalog
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.catalog().context
    }

    /// The store's health. Fails if the store has stopped, or if the coordinator or a background task has failed.
    pub(crate) fn check(&self) -> Result<()> {
        let context = self.context();
        // These calls stop the store if its directory is gone or a log is poisoned.
        context.watch_directory();
        self.catalog().partitions().iter().for_each(|partition| context.stop_if_poisoned(partition.log()));
        context.check()?;
        // The journal also stores values such as log start offsets. Such a write can fail without poisoning any log.
        if let Some(journal) = &context.journal {
            context.stop_on(journal.check())?;
        }
        if let Some((_, reason)) = self.requests.coordinator.states().refused().pop_first() {
            return Err(StoreError::Unavailable(reason));
        }
        self.check_background_work()
    }

    /// Fails if a job has failed, a log cannot be compacted, or a log of `__transaction_state` was found corrupt.
    fn check_background_work(&self) -> Result<()> {
        let state_logs = self.requests.coordinator.states().all_followed();
        let corruption = state_logs.iter().find_map(|state_log| state_log.corruption());
        let index_failure = corruption.map(|reason| ("index maintenance", reason));

        match self.context().core.failure().or(index_failure) {
            Some((task, reason)) => Err(StoreError::Background { task, reason }),
            None => Ok(()),
        }
    }

    pub(crate) fn close(&self) -> Result<()> {
        self.closed.get_or_init(|| self.shut_down()).clone()
    }

    fn shut_down(&self) -> Result<()> {
        let context = self.context();
        context.watch_directory();
        self.wait_for_commits();
        context.is_closing.store(true, Ordering::Release);
        // No commit is left to wait for the disk, so deleted files are now freed at once.
        context.core.freeing.close();

        if context.check().is_ok() {
            self.reclaim_disk_space();
        }
        let health = self.check();
        let refused = self.requests.coordinator.states().refused();

        self.stop_jobs();
        // The store keeps the first reason for which it has stopped. If that is this close, it has not failed before,
        // and may still write checkpoints.
        let may_write = matches!(context.check(), Err(StoreError::Closed));
        let partitions_to_checkpoint = if may_write { self.catalog().partitions() } else { Vec::new() };
        self.tables.close(self.catalog(), may_write);
        self.checkpoint_consumer_offsets(&partitions_to_checkpoint);
        self.requests.offsets.stop(context);

        let directory = self.catalog().directory.lock().take().expect("only a close takes the directory");
        self.remove_deleted_topics(&directory);
        drop(directory);

        // Taking the lock waits for the appends in progress.
        drop(context.roles.write());
        self.checkpoint_ids_and_logs(&partitions_to_checkpoint, &refused);
        context.core.close(context.journal.as_deref(), health)
    }

    fn checkpoint_consumer_offsets(&self, partitions: &[Partition]) {
        for partition in partitions {
            if partition.topic_partition().topic == CONSUMER_OFFSETS_TOPIC {
                self.run_last(partition, Work::CheckpointOffsets);
            }
        }
    }

    /// Removes the files of all deleted topics, without waiting for their delay. Their partitions were not closed
    /// cleanly, but after this shutdown a broker would load them as if they had been.
    fn remove_deleted_topics(&self, directory: &Directory) {
        if self.context().options.is_read_only {
            return;
        }
        let after_all_delays_ms = i64::MAX;
        if let Err(error) = maintenance::remove_deleted_topics(self.catalog(), directory, after_all_delays_ms)
        {
            tracing::warn!(%error, "cannot remove the files of deleted topics");
        }
    }

    /// Writes the checkpoints that shorten the next open: the indexes of transactional ids, and the logs' recovery
    /// checkpoints. `refused` has the partitions of `__transaction_state` whose load or log has failed.
    fn checkpoint_ids_and_logs(&self, partitions: &[Partition], refused: &BTreeMap<i32, String>) {
        for partition in partitions {
            if partition.is_transaction_state()
                && !refused.contains_key(&partition.topic_partition().partition)
            {
                self.run_last(partition, Work::CheckpointIds);
            }
            self.context().core.checkpoint_before_close(partition.log());
        }
    }

    /// Gives the jobs that free disk space a last run, for the logs that have grown. The store must still be running.
    fn reclaim_disk_space(&self) {
        let core = &self.context().core;
        core.quiesce(Job::frees_disk_space);

        // A store that serves as a broker runs long enough to leave id expiration and compaction to its jobs.
        let is_broker = self.context().options.is_broker();
        let partitions = self.catalog().partitions();
        if !is_broker && partitions.iter().any(maintenance::is_expiration_due) {
            core.scheduler.retire(|job| job.frees_disk_space() || *job == Job::ExpireIds);
            core.scheduler.wait_for_retired();
            core.scheduler.run_here(&Job::ExpireIds, Occasion::Closing);
        }

        let changed = maintenance::changed_logs(&partitions);
        let to_compact = (!is_broker).then(|| changed.clone());
        core.reclaim_disk_space(&changed, to_compact);
    }

    /// Stops the store, ends all waits, and waits for the work that is running. Only group commit continues.
    fn stop_jobs(&self) {
        let context = self.context();
        context.scheduler.retire(|job| !job.finishes_commits());
        context.stopped.set(StoreError::Closed);
        release_waiters(&self.requests);
        context.core.cleaner.stop();
        // Waits for the maintenance on callers' threads.
        drop(self.maintaining.write());
        context.blocking.close();
        context.executor.close();
        context.scheduler.wait_for_retired();
    }

    /// Runs one of a partition's jobs for the last time, on this thread.
    fn run_last(&self, partition: &Partition, work: Work) {
        self.context().scheduler.run_here(&partition.job(work), Occasion::Closing);
    }

    /// Waits for the commits in flight, for at most the request timeout. If the store writes its own markers and has no
    /// replicas, this also waits for those markers, and appends the coordinator's records that follow them.
    fn wait_for_commits(&self) {
        let context = self.context();
        let started = Instant::now();
        let coordinator = &self.requests.coordinator;
        let is_local = !context.options.is_replicated && context.options.markers.is_none();
        let may_wait = || context.check().is_ok() && started.elapsed() < context.request_timeout();
        let has_commits = || context.commits.load(Ordering::Acquire) > 0;
        let has_local_markers = || is_local && coordinator.markers().stats().in_flight > 0;

        while may_wait() && (has_commits() || has_local_markers()) {
            // Refuse new transactions, so that the wait can end.
            context.is_closing.store(true, Ordering::Release);
            thread::sleep(Duration::from_micros(200));
        }
        if is_local && context.check().is_ok() {
            coordinator.append_queued(context.now_ms());
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.closed.get().is_none()
            && let Err(error) = ignore_read_only(self.shut_down())
        {
            tracing::error!(path = ?self.path, %error, "the store closed with an error");
        }
    }
}

/// Rejects bad options before the directory is touched.
fn check_options(options: &StoreOptions) -> Result<()> {
    if options.durability == Durability::OnFlush && !options.is_replicated {
        let reason = "commits would never return with Durability::OnFlush; use Group or PageCache";
        return Err(StoreError::InvalidConfig(reason.to_owned()));
    }
    if options.verifications.is_some() && (options.markers.is_none() || options.producer_ids.is_none()) {
        let reason = "a store with StoreOptions::verifications is one of several brokers; set markers and producer_ids too";
        return Err(StoreError::InvalidConfig(reason.to_owned()));
    }
    Settings::parse(&options.properties).map(drop)
}
