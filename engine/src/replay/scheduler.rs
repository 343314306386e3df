//! Distributing the partitions of a load over its threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crossbeam::channel::Sender;
use parking_lot::Mutex;
use rayon::prelude::*;

use super::job::Job;
use super::outcome::Outcome;
use super::replayed_partition::{Decoded, ReplayedPartition};
use super::scan::{Context, MapBuilder, PartitionScan, Totals, Worker};
use super::stats::PartitionStats;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::log::retry_if_changed;
use crate::log_dir::PartitionDir;

/// A started partition, with its start time.
type Run<'a, O> = (PartitionScan<'a, <O as Outcome>::Builder>, Instant);

/// Which statistics a load's outcomes get.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counting {
    pub(super) states: bool,
    pub(super) live_bytes_on_use: bool,
}

/// The work queue of a load.
pub(super) struct Scheduler<'a, O: Outcome> {
    jobs: &'a [Job<'a>],
    runs: Vec<OnceLock<Option<Run<'a, O>>>>,
    next: AtomicUsize,
    pub(super) context: &'a Context<'a>,
    /// The context of each job.
    contexts: &'a [Context<'a>],
    pub(super) hasher: &'a Arc<IdHasher>,
    started: Instant,
    pub(super) counting: Counting,
    /// Outcomes with a map of transactional ids, and the numbers of their runs unless they were reloaded.
    published: Mutex<Vec<(Option<usize>, Arc<ReplayedPartition>)>>,
}

impl<'a, O: Outcome> Scheduler<'a, O> {
    pub(super) fn new(
        jobs: &'a [Job<'a>],
        context: &'a Context<'a>,
        contexts: &'a [Context<'a>],
        hasher: &'a Arc<IdHasher>,
        started: Instant,
        counting: Counting,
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
            counting,
            published: Mutex::default(),
        }
    }

    /// One thread's loop: loads unclaimed partitions, then helps with the others.
    pub(super) fn load(&self, outcomes: &Sender<O>) {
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

    fn start(
        &self,
        job: &'a Job<'a>,
        number: usize,
        worker: &mut Worker<'_, <O::Builder as MapBuilder>::Candidates>,
        outcomes: &Sender<O>,
    ) {
        if let Some((run, begun)) = self.opened(job, number, outcomes)
            && run.work(worker)
        {
            self.publish(job, run, *begun, outcomes);
        }
    }

    /// Opens a partition once. If that fails, the opening thread reports the refusal.
    fn opened(&self, job: &'a Job<'a>, number: usize, outcomes: &Sender<O>) -> Option<&Run<'a, O>> {
        let open = || {
            let _span = tracing::trace_span!("open", partition = job.topic_partition.partition).entered();
            let begun = Instant::now();
            job.start(&self.contexts[number])
                .map(|run| (run, begun))
                .map_err(|error| {
                    // The receiver may be gone.
                    let _ = outcomes.send(O::new(job, Err(error), self.counting));
                })
                .ok()
        };
        self.runs[number].get_or_init(open).as_ref()
    }

    /// Builds and publishes the map of a partition whose last chunk is done.
    fn publish(
        &self,
        job: &Job<'a>,
        run: &PartitionScan<'_, O::Builder>,
        begun: Instant,
        outcomes: &Sender<O>,
    ) {
        let _span = tracing::trace_span!("finish", partition = job.topic_partition.partition).entered();
        let mut result = self.finish(job, run, begun);
        // Corruption in a tail may only mean that the checkpoint is stale, and may not be the first in the log.
        let is_doubtful = |error: &Error| job.base.end.is_resumed() && matches!(error, Error::Corrupt(_));
        let reason = result.as_ref().err().filter(|error| job.is_outdated(error) || is_doubtful(error));
        let is_outdated = reason.is_some();
        if let Some(reason) = reason.map(Error::to_string) {
            result = retry_if_changed(|| self.reload(job, &reason, begun));
        }
        let outcome = O::new(job, result, self.counting);
        if let (_, Ok((keys, _))) = outcome.summary() {
            run.published(keys);
            let number = self.jobs.iter().position(|other| std::ptr::eq(other, job)).filter(|_| !is_outdated);
            self.published.lock().extend(outcome.transactions().map(|outcome| (number, outcome.clone())));
        }
        let _ = outcomes.send(outcome);
    }

    fn finish(
        &self,
        job: &Job<'_>,
        run: &PartitionScan<'_, O::Builder>,
        begun: Instant,
    ) -> Result<(O::Map, PartitionStats), Error> {
        let finishing = Instant::now();
        let finished = run.finish().and_then(|mut finished| {
            job.check_complete(run.snapshot(), &mut finished.stats, self.context.rules.lenient)?;
            Ok(finished)
        });
        let publishing = Instant::now();
        let built = finished.and_then(|finished| {
            let (map, mut stats) = O::map(finished, job, run.snapshot(), self)?;
            stats.wait = begun.saturating_duration_since(self.started);
            stats.elapsed = begun.elapsed();
            stats.phases.open += job.open;
            stats.phases.finish = publishing - finishing;
            stats.phases.publish = publishing.elapsed();
            Ok((map, stats))
        });
        built.inspect_err(|_| run.refused())
    }

    /// Lists a partition again and loads it on this thread.
    fn reload(&self, job: &Job<'_>, reason: &str, begun: Instant) -> Result<(O::Map, PartitionStats), Error> {
        tracing::info!(partition = %job.topic_partition, reason, "reloading the whole log");
        let partition =
            PartitionDir { topic_partition: job.topic_partition.clone(), path: job.directory.clone() };
        let rejected = job.base.checkpoint.as_ref().map(|_| reason.to_owned()).or(job.base.rejected.clone());
        let mut job = Job::list(job.origin, &partition, Ok(Vec::new()), Instant::now());
        job.base.rejected = rejected;
        // The first attempt has already counted as progress.
        let totals = Totals::default();
        let context = Context { totals: &totals, threads: 1, ..job.context(self.context) };
        let run = job.start(&context)?;
        run.work(&mut Worker::new(&context));
        self.finish(&job, &run, begun).inspect(|_| run.published(run.ids()))
    }

    /// Counts the live bytes of every published partition, on the current rayon pool.
    pub(super) fn count_live_bytes(&self) {
        self.published.lock().par_iter().for_each(|(number, outcome)| {
            let Some(map) = outcome.map() else { return };
            let mapped = number.and_then(|number| Some(self.runs[number].get()?.as_ref()?.0.mappings()));
            let _ = outcome.decoded.set(Decoded::count(map, mapped, || self.context.cancel.is_cancelled()));
        });
    }

    /// Ids of all maps so far.
    pub(super) fn ids(&self) -> u64 {
        self.runs.iter().filter_map(|run| Some(run.get()?.as_ref()?.0.ids() as u64)).sum()
    }
}
