//! Distributing the partitions of a load over its threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crossbeam::channel::Sender;
use parking_lot::Mutex;
use rayon::prelude::*;

use super::context::Context;
use super::job::Job;
use super::map::PartitionMap;
use super::observer::Totals;
use super::partition::Run;
use super::records::LogRecords;
use super::report::{Decoded, PartitionOutcome};
use super::source::Worker;
use super::stats::PartitionStats;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::log::retry_if_changed;
use crate::log_dir::PartitionDir;

type Outcomes = Sender<Arc<PartitionOutcome>>;

/// The work queue of a load.
pub(super) struct Scheduler<'a> {
    jobs: &'a [Job<'a>],
    /// The started partitions, with their start times.
    runs: Vec<OnceLock<Option<(Run<'a>, Instant)>>>,
    next: AtomicUsize,
    context: &'a Context<'a>,
    /// The context of each job.
    contexts: &'a [Context<'a>],
    hasher: &'a Arc<IdHasher>,
    started: Instant,
    /// Outcomes with a map, and the numbers of their runs unless they were reloaded.
    published: Mutex<Vec<(Option<usize>, Arc<PartitionOutcome>)>>,
}

impl<'a> Scheduler<'a> {
    pub(super) fn new(
        jobs: &'a [Job<'a>],
        context: &'a Context<'a>,
        contexts: &'a [Context<'a>],
        hasher: &'a Arc<IdHasher>,
        started: Instant,
    ) -> Self {
        let runs = jobs.iter().map(|_| OnceLock::new()).collect();
        Self {
            jobs,
            runs,
            next: AtomicUsize::new(0),
            context,
            contexts,
            hasher,
            started,
            published: Mutex::default(),
        }
    }

    /// One thread's loop: loads unclaimed partitions, then helps with the others.
    pub(super) fn load(&self, outcomes: &Outcomes) {
        let mut worker = Worker::new(self.context);
        loop {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let Some(job) = self.jobs.get(number) else { break };
            self.start(job, number, &mut worker, outcomes);
        }
        // The partition that started last has the most work left.
        for (number, job) in self.jobs.iter().enumerate().rev() {
            // This waits if another thread is still opening it.
            if let Some((run, begun)) = self.opened(job, number, outcomes)
                && run.has_chunks()
                && run.work(&mut worker)
            {
                self.publish(job, run, *begun, outcomes);
            }
        }
    }

    fn start(&self, job: &'a Job<'a>, number: usize, worker: &mut Worker<'_>, outcomes: &Outcomes) {
        if let Some((run, begun)) = self.opened(job, number, outcomes)
            && run.work(worker)
        {
            self.publish(job, run, *begun, outcomes);
        }
    }

    /// Opens a partition once. If that fails, the opening thread reports the refusal.
    fn opened(&self, job: &'a Job<'a>, number: usize, outcomes: &Outcomes) -> Option<&(Run<'a>, Instant)> {
        let open = || {
            let begun = Instant::now();
            job.start(&self.contexts[number])
                .map(|run| (run, begun))
                .map_err(|error| {
                    // The receiver may be gone.
                    let _ = outcomes.send(job.outcome(Err(error)));
                })
                .ok()
        };
        self.runs[number].get_or_init(open).as_ref()
    }

    /// Builds and publishes the map of a partition whose last chunk is done.
    fn publish(&self, job: &Job<'a>, run: &Run<'_>, begun: Instant, outcomes: &Outcomes) {
        let mut result = self.finish(job, run, begun);
        let is_outdated = result.as_ref().is_err_and(|error| job.is_outdated(error));
        if is_outdated {
            result = retry_if_changed(|| self.reload(job, begun));
        }
        let outcome = job.outcome(result);
        if let Some(map) = outcome.map() {
            run.published(map.len());
            let number = self.jobs.iter().position(|other| std::ptr::eq(other, job)).filter(|_| !is_outdated);
            self.published.lock().push((number, outcome.clone()));
        }
        let _ = outcomes.send(outcome);
    }

    fn finish(
        &self,
        job: &Job<'_>,
        run: &Run<'_>,
        begun: Instant,
    ) -> Result<(PartitionMap, PartitionStats), Error> {
        let finishing = Instant::now();
        let finished = run.finish().and_then(|mut finished| {
            job.check_complete(run.snapshot(), &mut finished.stats, self.context.rules.lenient)?;
            Ok(finished)
        });
        let publishing = Instant::now();
        finished.inspect_err(|_| run.refused()).map(|finished| {
            let records = LogRecords {
                storage: job.storage.clone(),
                snapshot: run.snapshot().clone(),
                base: 0,
                addresses: job.addresses.clone(),
                limits: self.context.rules.limits.clone(),
                held: OnceLock::new(),
            };
            let map = PartitionMap::new(finished.index, finished.side, self.hasher.clone(), records);
            let mut stats = finished.stats;
            stats.by_state = map.by_state();
            stats.map_bytes = map.bytes() as u64;
            stats.wait = begun.saturating_duration_since(self.started);
            stats.elapsed = begun.elapsed();
            stats.phases.open += job.open;
            stats.phases.finish = publishing - finishing;
            stats.phases.publish = publishing.elapsed();
            (map, stats)
        })
    }

    /// Lists a partition again and loads it on this thread.
    fn reload(&self, job: &Job<'_>, begun: Instant) -> Result<(PartitionMap, PartitionStats), Error> {
        tracing::info!(partition = %job.topic_partition, "the log changed during the load; reloading it");
        let partition =
            PartitionDir { topic_partition: job.topic_partition.clone(), path: job.directory.clone() };
        let job = Job::list((job.log_dir, &partition), Ok(Vec::new()), job.is_own, Instant::now());
        // The first attempt has already counted as progress.
        let totals = Totals::default();
        let context = Context { totals: &totals, threads: 1, ..job.context(self.context) };
        let run = job.start(&context)?;
        run.work(&mut Worker::new(&context));
        self.finish(&job, &run, begun).inspect(|(map, _)| run.published(map.len()))
    }

    /// Counts the live bytes of every published partition, on the current rayon pool.
    pub(super) fn count_live_bytes(&self) {
        self.published.lock().par_iter().for_each(|(number, outcome)| {
            let Some(map) = outcome.map() else { return };
            let mapped = number.and_then(|number| Some(self.runs[number].get()?.as_ref()?.0.mappings()));
            let begun = Instant::now();
            let live_bytes = map.live_bytes(mapped, || self.context.cancel.is_cancelled());
            let _ = outcome.decoded.set(Decoded { live_bytes, elapsed: begun.elapsed() });
        });
    }

    /// Ids of all maps so far.
    pub(super) fn ids(&self) -> u64 {
        self.runs.iter().filter_map(|run| Some(run.get()?.as_ref()?.0.ids() as u64)).sum()
    }
}
