//! The second step of a load. The first step has made a plan, with one job per partition. This step runs the scheduler
//! on the plan's threads.
//!
//! A partition's *outcome* is its map, or the reason for refusing it. A worker sends each outcome to the calling
//! thread. That thread collects the outcomes and reports the progress, so the caller's observer never runs on a worker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use crossbeam::channel::{self, Receiver, RecvTimeoutError};
use tracing::span::EnteredSpan;

use super::fallback::{Announced, Fallback};
use super::log_kind::{LogKind, OutcomeSummary};
use super::observer::{Observer, Progress};
use super::plan::Plan;
use super::scan::{Cancel, LoadContext, MapBudget, Mappings, ScanConfig, Totals};
use super::scheduler::{LoadScheduler, Published};
use super::settings::LiveBytesCount;
use super::transactions::batches::sizes::BatchSizes;
use super::transactions::loaded::replayed_partition::Identity;
use crate::format::error::Error;
use crate::runtime::pool::{for_each_on_threads, run_on_pool};
use crate::sys::cold::ColdSort;
use crate::sys::hash::IdHasher;

/// Counts the live bytes of an outcome after it is published. The function gets the memory mappings
/// through which the log was scanned. It gets `None` if the scan failed to start, or was repeated on a new listing.
type CountLiveBytes<O> = fn(&O, Option<&Mappings<'_>>, &Cancel);

/// What the caller does with the outcomes during the load.
pub(super) struct Callbacks<'a, O> {
    /// Gets the progress.
    pub(super) observer: &'a mut dyn Observer,
    /// Tells the observer of an outcome as soon as it is published.
    pub(super) announce: fn(&mut dyn Observer, &O),
    /// Runs for each outcome on the load's threads, after all are published and before the log is released.
    pub(super) count_live_bytes: Option<CountLiveBytes<O>>,
    /// The outcomes and the progress that the observer has seen, also in earlier attempts at this load.
    pub(super) already_reported: Announced,
}

/// The result of [`execute`].
pub(super) enum LoadAttempt<O> {
    Finished(Executed<O>),
    /// The attempt was stopped and its maps were dropped, because another may load more.
    Abandoned(Fallback),
}

/// The outcomes of a load.
pub(super) struct Executed<O> {
    /// The outcome of each job, by partition number.
    pub(super) outcomes: Vec<O>,
    /// The threads that could scan. This is 1 if the planned pool failed to start.
    pub(super) threads: usize,
    /// Time from the start of the load until the last outcome was published.
    pub(super) elapsed: Duration,
    pub(super) peak_map_bytes: u64,
}

/// Loads or refuses every partition of a plan. The tracing span `preparing` ends when the threads have work.
///
/// # Errors
/// [`Error::Cancelled`].
pub(super) fn execute<K: LogKind>(
    kind: &K,
    plan: &Plan<'_, K>,
    callbacks: &mut Callbacks<'_, K::Outcome>,
    cancel: &Cancel,
    preparing: EnteredSpan,
) -> Result<LoadAttempt<K::Outcome>, Error> {
    let workers = Workers::choose(plan, callbacks);
    // A standby coordinator keeps its map current by loading the new end of its open log again and again. A log line
    // for each of those short loads would flood the output.
    let logs_outcomes = plan.settings.open_logs.is_empty() || matches!(workers, Workers::Pool(_));

    match execute_on(workers, kind, plan, callbacks, cancel, logs_outcomes, Some(preparing)) {
        // A pool that failed to start has taken no job, so the plan can be run again.
        Err(error @ Error::Threads { .. }) => {
            tracing::warn!(%error, "loading on the calling thread");
            execute_on(Workers::without_pool(plan), kind, plan, callbacks, cancel, logs_outcomes, None)
        }
        executed => executed,
    }
}

/// The threads that run a load.
#[derive(Clone, Copy)]
enum Workers {
    /// A rayon pool of this many threads. The calling thread reports while they work.
    Pool(usize),
    /// This many plain threads, including the calling thread. There are several only if nothing needs a scan.
    Plain(usize),
}

impl Workers {
    fn choose<K: LogKind>(plan: &Plan<'_, K>, callbacks: &Callbacks<'_, K::Outcome>) -> Self {
        // Starting a pool takes longer than a short load. A one-thread load is expected to be short if it reads a log
        // that this process has open, or if checkpoints or an earlier load cover everything.
        let expects_little_to_scan = !plan.settings.open_logs.is_empty() || plan.is_covered;
        let is_short = plan.threads == 1 && expects_little_to_scan && callbacks.count_live_bytes.is_none();
        if is_short { Self::without_pool(plan) } else { Self::Pool(plan.threads) }
    }

    /// The choice for a short load, and for one whose pool cannot be started.
    fn without_pool<K: LogKind>(plan: &Plan<'_, K>) -> Self {
        if plan.is_covered {
            // With nothing to scan, loading a partition is about as much work as listing it.
            Self::Plain(plan.settings.listing_threads(plan.jobs.len()))
        } else {
            Self::Plain(1)
        }
    }

    /// The number of threads that can share a scan.
    fn scan_threads(self) -> usize {
        match self {
            Self::Pool(threads) => threads,
            Self::Plain(_) => 1,
        }
    }
}

/// Sets up the scheduler, runs it on `workers`, and collects the outcomes.
fn execute_on<K: LogKind>(
    workers: Workers,
    kind: &K,
    plan: &Plan<'_, K>,
    callbacks: &mut Callbacks<'_, K::Outcome>,
    cancel: &Cancel,
    logs_outcomes: bool,
    preparing: Option<EnteredSpan>,
) -> Result<LoadAttempt<K::Outcome>, Error> {
    let threads = workers.scan_threads();
    let settings = plan.settings;
    let bytes_total = plan.bytes();
    let budget = &MapBudget::new(settings.budget_on(threads));
    // The live bytes can be added up from the sizes of the batches, if there is memory to keep those sizes.
    let keeps_sizes =
        settings.live_bytes == LiveBytesCount::DuringLoad && BatchSizes::fit(bytes_total, budget);
    let context = LoadContext {
        storage: &*settings.storage,
        io: plan.io,
        config: ScanConfig {
            lenient: settings.lenient,
            limits: settings.limits.clone(),
            cpu: plan.cpu,
            keeps_sizes,
        },
        hasher: &Arc::new(IdHasher::new(settings.identity == Identity::Hash, plan.cpu)),
        threads,
        segments: plan.jobs.iter().map(|job| job.segments_of_full_scan().count()).sum(),
        bytes: bytes_total,
        chunk_bytes: settings.chunk_bytes,
        budget,
        cancel,
        is_abandoned: &AtomicBool::new(false),
        totals: &Totals::default(),
    };
    let job_contexts: Vec<_> = plan.jobs.iter().map(|job| job.context(&context)).collect();
    let scheduler = LoadScheduler::new(kind, &plan.jobs, &context, &job_contexts, plan.started);

    if settings.open_logs.is_empty() {
        let partitions = plan.jobs.len();
        tracing::info!(partitions, bytes = bytes_total, threads, io = plan.io.name(), cpu = %plan.cpu.path(), "loading");
    }

    let mut collector = Collector {
        plan,
        context: &context,
        scheduler: &scheduler,
        callbacks,
        bytes_total,
        logs_outcomes,
        published: Vec::with_capacity(plan.jobs.len()),
        elapsed: Duration::ZERO,
        fallback: None,
    };
    match workers {
        Workers::Pool(threads) => collector.run_with_pool(threads, preparing)?,
        Workers::Plain(threads) => collector.run_without_pool(threads)?,
    }
    if let Some(fallback) = collector.fallback {
        return Ok(LoadAttempt::Abandoned(fallback));
    }
    collector.count_live_bytes()?;

    let Collector { mut published, elapsed, .. } = collector;
    scheduler.release();
    debug_assert_eq!(published.len(), plan.jobs.len(), "each job has one outcome");
    published.cold_sort_by_key(|published| plan.jobs[published.job].topic_partition.partition);
    let outcomes = published.into_iter().map(|published| published.outcome).collect();
    Ok(LoadAttempt::Finished(Executed { outcomes, threads, elapsed, peak_map_bytes: context.budget.peak() }))
}

/// The calling thread's part of a load: it runs the workers, receives their outcomes and informs the observer.
struct Collector<'a, 's, 'c, K: LogKind> {
    plan: &'a Plan<'a, K>,
    context: &'a LoadContext<'a>,
    scheduler: &'a LoadScheduler<'s, K>,
    callbacks: &'a mut Callbacks<'c, K::Outcome>,
    bytes_total: u64,
    /// Whether to write a log line for each outcome.
    logs_outcomes: bool,
    published: Vec<Published<K::Outcome>>,
    /// When the last outcome arrived.
    elapsed: Duration,
    /// Set when this attempt is abandoned.
    fallback: Option<Fallback>,
}

impl<K: LogKind> Collector<'_, '_, '_, K> {
    /// Runs the scheduler on every thread of a pool, and reports while it runs.
    fn run_with_pool(&mut self, threads: usize, mut preparing: Option<EnteredSpan>) -> Result<(), Error> {
        let scheduler = self.scheduler;
        let is_abandoned = self.context.is_abandoned;
        // The channel closes when the last worker is done.
        let (sender, receiver) = channel::unbounded();
        let load = move || {
            // Each thread must run exactly one scheduler loop. While a thread helps to grow a hash table, it also runs
            // the pool's pending tasks. If one of those were a second scheduler loop, the thread would be stuck in it.
            // Two things prevent that. The loops are broadcast, so no thread can steal another thread's loop. And the
            // barrier holds every loop back until all threads have started theirs, so no loop is still pending.
            let all_running = Barrier::new(threads);
            rayon::broadcast(|_| {
                all_running.wait();
                scheduler.load(&sender);
            });
        };

        // `load` runs on the pool, while the closure below runs on this thread.
        run_on_pool(threads, Box::new(load), &mut || {
            // If the observer panics, the workers stop early.
            let _abandon = SetOnDrop(is_abandoned);
            drop(preparing.take());
            self.receive_until_closed(&receiver);
        })?;

        self.check_not_cancelled()?;
        self.report_progress();
        Ok(())
    }

    /// Runs the `count_live_bytes` callback, if there is one, for every outcome.
    fn count_live_bytes(&self) -> Result<(), Error> {
        if let Some(count_live_bytes) = self.callbacks.count_live_bytes {
            let scheduler = self.scheduler;
            let published = &self.published;
            let cancel = self.context.cancel;
            for_each_on_threads(published.len(), self.context.threads, &|number| {
                let published = &published[number];
                count_live_bytes(&published.outcome, scheduler.mappings(published), cancel);
            });
            self.check_not_cancelled()?;
        }
        Ok(())
    }

    /// Runs the scheduler on `threads` plain threads, including this one, and reports afterwards.
    fn run_without_pool(&mut self, threads: usize) -> Result<(), Error> {
        let scheduler = self.scheduler;
        let (sender, receiver) = channel::unbounded();
        for_each_on_threads(threads, threads, &|_| scheduler.load(&sender));

        receiver.try_iter().for_each(|published| self.receive(published));
        self.check_not_cancelled()?;
        self.report_progress();
        Ok(())
    }

    /// Receives outcomes until all workers are done, and reports the progress at its interval.
    fn receive_until_closed(&mut self, receiver: &Receiver<Published<K::Outcome>>) {
        let interval = self.plan.settings.progress_interval;
        let mut reported = Instant::now();
        loop {
            match receiver.recv_timeout(interval.saturating_sub(reported.elapsed())) {
                Ok(published) => self.receive(published),
                Err(RecvTimeoutError::Timeout) => {
                    self.report_progress();
                    reported = Instant::now();
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn receive(&mut self, published: Published<K::Outcome>) {
        self.elapsed = self.plan.started.elapsed();
        let summary = K::summary(&published.outcome);
        if self.fallback.is_none()
            && let Err(error) = summary.result
            && let Some(fallback) =
                Fallback::after(error, self.plan.settings, self.context.threads, self.plan.io)
        {
            tracing::info!(partition = %summary.partition, %error, ?fallback, "starting the load again");
            self.fallback = Some(fallback);
            self.callbacks.already_reported.is_repeated = true;
            self.context.is_abandoned.store(true, Ordering::Relaxed);
        }

        // After a cancellation or a fallback, partitions are refused only because of it. Do not report those refusals.
        let is_stopped = self.context.cancel.is_cancelled() || self.fallback.is_some();
        if !is_stopped
            && self.callbacks.already_reported.is_news(summary.partition.partition, summary.result.is_ok())
        {
            if self.logs_outcomes {
                log_outcome(summary);
            }
            (self.callbacks.announce)(self.callbacks.observer, &published.outcome);
        }
        self.published.push(published);
    }

    fn report_progress(&mut self) {
        // An abandoned attempt counts the bytes that it has not read as done.
        if self.fallback.is_some() {
            return;
        }
        let totals = self.context.totals;
        let progress = self.callbacks.already_reported.advance(Progress {
            bytes: totals.bytes.load(Ordering::Relaxed),
            bytes_total: self.bytes_total,
            records: totals.records.load(Ordering::Relaxed),
            ids: self.scheduler.keys(),
            partitions: self.published.len(),
            partitions_total: self.plan.jobs.len(),
            elapsed: self.plan.started.elapsed(),
            cache: self.plan.cache,
        });
        self.callbacks.observer.progress(&progress);
    }

    fn check_not_cancelled(&self) -> Result<(), Error> {
        if self.context.cancel.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }
}

fn log_outcome(summary: OutcomeSummary<'_>) {
    let partition = summary.partition;
    match summary.result {
        Ok((ids, stats)) => tracing::info!(%partition, ids, stats.records, ?stats.elapsed, "loaded"),
        Err(error) => tracing::warn!(%partition, %error, "refused"),
    }
}

/// Sets a flag on drop.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
