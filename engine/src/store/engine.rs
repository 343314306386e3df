//! Starts and stops the parts of a store.

use std::fmt;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::broker::requests::Requests;
use super::broker::services::{high_watermarks, services};
use super::commit::queue::CommitQueue;
use super::config::file::ConfigFile;
use super::config::options::StoreOptions;
use super::config::{Settings, TopicConfig};
use super::context::Context;
use super::error::{Result, StoreError, ignore_read_only};
use super::recovery::{Leftovers, Phases, Recovered};
use super::table::Tables;
use super::task::{Executor, block_on, until};
use super::topic::catalog::{Catalog, Directory};
use super::{maintenance, recovery};
use crate::compaction::{Cleaner, LogCleaner};
use crate::coordinator::{ProducerIds, TransactionCoordinator};
use crate::durability::{Durability, Syncer};
use crate::error::{Error, panic_message};
use crate::log_dir::files::change_file;
use crate::log_dir::restore_witness;
use crate::machine::fork::ProcessBound;
use crate::machine::sync::{Mutex, OnceLock, RwLock};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::ProducerId;

/// The handles' reference to the engine. The child of a `fork` never drops the engine, and so leaves its parent's files alone.
pub(crate) type SharedEngine = Arc<ProcessBound<Engine>>;

/// Owned by the public handles only, so that dropping the last one closes the store.
pub(crate) struct Engine {
    pub(crate) path: PathBuf,
    pub(crate) requests: Requests,
    pub(crate) commits: Arc<CommitQueue>,
    pub(crate) producer_ids: Arc<dyn ProducerIds>,
    pub(crate) cleaner: Arc<LogCleaner>,
    pub(crate) tables: Arc<Tables>,
    /// Shared by the calls that roll, compact or trim logs on a caller's thread. A close waits for them.
    pub(crate) maintaining: RwLock<()>,
    threads: Mutex<Vec<JoinHandle<()>>>,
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
        let storage = Arc::clone(&options.storage);
        let path = std::path::absolute(path).map_err(Error::io("open", path))?;
        recovery::create_directory(&*storage, &path)?;
        let mut file = ConfigFile::read(&*storage, &path)?;
        let mut wanted = file.clone();
        wanted.properties.extend(options.properties.clone());
        let mut settings = Settings::parse(&wanted.properties)?;
        let Recovered { root, journal, next_producer_id, interrupted, leftovers } =
            recovery::open_root(&path, &options, &settings, &file, &mut phases)?;
        let root = Arc::new(root);
        let mut topics = recovery::find_topics(&root, &settings, &mut wanted)?;
        recovery::forget_deleted(&root, &topics, &wanted, &interrupted)?;
        let (count, is_new) = recovery::state_partitions(&mut topics, &settings, &wanted)?;
        settings.coordinator.partition_count =
            NonZero::new(count.unsigned_abs()).unwrap_or(NonZero::<u32>::MIN);

        let syncer = Syncer::start(settings.sync_threads)?;
        let (executor, run_tasks) = Executor::new();
        file.update(&*storage, &path, |file| *file = wanted)?;
        if interrupted.is_recorded {
            // Only the positions of deleted topics are left, and they need a running store.
            change_file::write(&*storage, root.path(), &interrupted.deletions)?;
        }
        let directory = Directory {
            root,
            file,
            changes: interrupted.deletions,
            syncer: Arc::clone(&syncer),
            has_deleted: false,
            is_reserve_released: false,
        };
        let engine =
            Self::new(Context::new(options, settings, executor, journal), directory, next_producer_id)?;
        for (name, (config, logs)) in topics {
            engine.catalog().publish(&name, config, logs, &syncer)?;
        }
        if is_new {
            engine.catalog().configure(
                TRANSACTION_STATE_TOPIC,
                TopicConfig::partitions(count).compacted(),
                false,
            )?;
        }
        if let Some(journal) = &engine.context().journal {
            journal.start()?;
            let state = engine.catalog().state_partitions();
            state.first().map_or(Ok(()), |first| restore_witness(&*storage, &first.log().directory()))?;
            engine.spawn("journal", |requests| run_checkpoints(&requests.catalog.context))?;
        }
        // Only now: after an interrupted open, the segments must still match the old journal.
        engine.cleaner.add_root(Arc::clone(&engine.catalog().directory()?.root));
        engine.spawn("commit", move |_| run_tasks())?;
        engine.start(phases, leftovers)?;
        Ok(engine)
    }

    fn new(context: Context, directory: Directory, next_producer_id: ProducerId) -> Result<Self> {
        let context = Arc::new(context);
        let path = directory.root.path().to_owned();
        let directory = Mutex::new(Some(directory));
        let catalog = Arc::new(Catalog {
            context: Arc::clone(&context),
            topics: RwLock::default(),
            changing: Mutex::default(),
            directory,
        });
        let services = services(&catalog, &path, next_producer_id)?;
        let producer_ids = Arc::clone(&services.producer_ids);
        let clock = Arc::clone(&services.clock);
        let coordinator = Arc::new(TransactionCoordinator::with_high_watermarks(
            context.settings.coordinator,
            services,
            high_watermarks(Arc::clone(&catalog)),
        ));
        let _ = context.coordinator.set(Arc::downgrade(&coordinator));
        let config = context.settings.cleaner.clone();
        let delay = maintenance::STARTUP_DELAY.min(Duration::from_millis(config.backoff_ms));
        let now_ms = Box::new(move || clock.now_ms());
        let tables = Arc::<Tables>::default();
        let before_pass = Box::new(Arc::clone(&tables).before_pass(Arc::clone(&catalog)));
        let cleaner = LogCleaner::start_method(
            Vec::new(),
            config,
            now_ms,
            Cleaner::clean_indexed,
            Some(before_pass),
            delay,
        )?;
        let interval = Duration::from_millis(context.settings.dead_data_interval_ms);
        cleaner.watch_dead_data(interval);
        let requests = Requests {
            catalog,
            coordinator,
            offsets: Arc::default(),
            principal: "".into(),
            retry_timeout: context.request_timeout(),
        };
        Ok(Self {
            path,
            commits: Arc::new(CommitQueue::new(requests.clone())),
            requests,
            producer_ids,
            cleaner: Arc::new(cleaner),
            tables,
            maintaining: RwLock::default(),
            threads: Mutex::default(),
            closed: OnceLock::new(),
        })
    }

    fn start(&self, mut phases: Phases, leftovers: Leftovers) -> Result<()> {
        self.requests.coordinator.states().elections_known();
        let leftovers = Mutex::new(leftovers);
        self.spawn("maintain", move |requests| {
            maintenance::run(&requests.catalog, std::mem::take(&mut leftovers.lock()))
        })?;
        self.spawn("offsets", |requests| requests.offsets.run(&requests.catalog))?;
        self.spawn("serve", |requests| requests.coordinator.serve())?;
        self.spawn("standby", |requests| requests.coordinator.run_standby())?;
        // One worker can load while the other waits for tombstones to replicate.
        for _ in 0..2 {
            self.spawn("load", |requests| requests.coordinator.work())?;
        }
        phases.finish("start");
        if !self.context().options.keeps_open_transactions {
            recovery::finish_transactions(&self.requests)?;
        }
        phases.finish("transactions");
        let _ = self.context().open_phases.set(phases.finished);
        #[cfg(feature = "metrics")]
        {
            let cleaner = Arc::clone(&self.cleaner);
            let path = self.path.clone();
            self.spawn("metrics", move |requests| super::metrics::publish(requests, &cleaner, &path))?;
        }
        Ok(())
    }

    /// A panic stops the store, and `run` is called once more to release its waiters.
    pub(crate) fn spawn(&self, task: &'static str, run: impl Fn(&Requests) + Send + 'static) -> Result<()> {
        let requests = self.requests.clone();
        let body = move || {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&requests))) {
                requests
                    .catalog
                    .context
                    .stopped
                    .set(StoreError::Background { task, reason: panic_message(&*panic) });
                run(&requests);
            }
        };
        let thread = thread::Builder::new().name(format!("redrive-{task}")).spawn(body);
        self.threads.lock().push(thread.map_err(|source| Error::Threads { threads: 1, source })?);
        Ok(())
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.requests.catalog
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.catalog().context
    }

    pub(crate) fn check(&self) -> Result<()> {
        let context = self.context();
        self.catalog().partitions().iter().for_each(|partition| context.watch(partition.log()));
        context.check()?;
        if let Some((_, reason)) = self.requests.coordinator.states().refused().pop_first() {
            return Err(StoreError::Unavailable(reason));
        }
        let uncleanable = self.cleaner.metrics().uncleanable.pop_first();
        let compaction =
            uncleanable.map(|(partition, why)| ("compaction", format!("{partition}: {}", why.reason)));
        let standby =
            self.requests.coordinator.standby_status().into_values().find_map(|status| status.error);
        let standby = standby.map(|reason| ("index maintenance", reason));
        let failure = context.failures.lock().pop_first().or(compaction).or(standby);
        failure.map_or(Ok(()), |(task, reason)| Err(StoreError::Background { task, reason }))
    }

    pub(crate) fn close(&self) -> Result<()> {
        self.closed.get_or_init(|| self.shut_down()).clone()
    }

    fn shut_down(&self) -> Result<()> {
        let context = self.context();
        self.drain();
        let health = self.check();
        context.is_closing.store(true, Ordering::Release);
        context.stopped.set(StoreError::Closed);
        self.requests.coordinator.shut_down();
        context.executor.close();
        context.journal.iter().for_each(|journal| _ = journal.due.notify(1));
        self.cleaner.stop();
        // Waits for the maintenance on callers' threads.
        drop(self.maintaining.write());
        for thread in self.threads.lock().drain(..) {
            // A callback may have dropped the last handle.
            if thread.thread().id() != thread::current().id() {
                let _ = thread.join();
            }
        }
        if let Err(error) = self.tables.close(self.catalog(), health.is_ok()) {
            tracing::warn!(%error, "cannot checkpoint a table; its next load will be slower");
        }
        let directory = self.catalog().directory.lock().take().ok_or(StoreError::Closed)?;
        // A deleted partition was not closed cleanly, but a broker would load it as if it had been.
        if !context.options.is_read_only
            && let Err(error) = maintenance::remove_deleted_topics(self.catalog(), &directory, i64::MAX)
        {
            tracing::warn!(%error, "cannot remove the files of deleted topics");
        }
        let Directory { root, .. } = directory;
        // Waits for the appends in progress.
        drop(context.roles.write());
        if health.is_ok()
            && let Err(error) = self.write_checkpoints()
        {
            tracing::warn!(%error, "cannot write checkpoints; the next startup will be slower");
        }
        let logs = root.logs();
        // No clean shutdown may be marked while a log depends on the journal.
        let closed = context
            .journal
            .as_ref()
            .map_or(Ok(()), |journal| journal.close(context.settings.recovery_threads));
        let closed = closed.and_then(|()| Arc::into_inner(root).map_or(Ok(()), |root| root.close(-1)));
        // Handles may outlive the store, and must not keep the directory locked or the sync threads alive.
        for log in logs {
            if closed.is_err() {
                log.retire();
            }
            log.leave_syncer();
        }
        health.and(closed.map_err(StoreError::from))
    }

    fn write_checkpoints(&self) -> Result<()> {
        for partition in self.catalog().state_partitions() {
            partition.log().sync()?;
            partition.advance();
        }
        self.requests.coordinator.write_checkpoints()?;
        maintenance::checkpoint_logs(self.catalog(), true)
    }

    /// Waits for the commits in flight and, without replicas, for their final records.
    fn drain(&self) {
        let context = self.context();
        let started = Instant::now();
        let coordinator = &self.requests.coordinator;
        let is_local = !context.options.is_replicated && context.options.markers.is_none();
        while context.check().is_ok()
            && started.elapsed() < context.request_timeout()
            && (context.commits.load(Ordering::Acquire) > 0
                || is_local && coordinator.marker_channels().stats().in_flight > 0)
        {
            context.is_closing.store(true, Ordering::Release);
            thread::sleep(Duration::from_micros(200));
        }
        if is_local && context.check().is_ok() {
            coordinator
                .states()
                .served()
                .values()
                .for_each(|shard| _ = shard.append_waiting(context.now_ms()));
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

/// Checkpoints the journal whenever its file is full, until the store stops.
fn run_checkpoints(context: &Context) {
    let Some(journal) = &context.journal else { return };
    while context.check().is_ok() {
        let is_due = || (journal.is_due() || context.check().is_err()).then_some(());
        block_on(until(&journal.due, is_due));
        if context.check().is_ok() {
            let _ = context.stop_on(journal.checkpoint(false));
        }
    }
}

/// Rejects bad options before the directory is touched.
fn check_options(options: &StoreOptions) -> Result<()> {
    if options.durability == Durability::OnFlush && !options.is_replicated {
        let reason = "commits would never return with Durability::OnFlush; use Group or PageCache";
        return Err(StoreError::InvalidConfig(reason.to_owned()));
    }
    Settings::parse(&options.properties).map(drop)
}
