//! Distributes the partitions of a load over its threads.
//!
//! Each partition is one [job](super::job), whose [chunks](crate::replay::scan) any thread can take. Each thread first claims
//! whole partitions, one at a time, so that threads rarely share an index. When no partition is left to claim, the
//! thread helps to scan those that are still loading.
//!
//! The thread that completes a partition's last chunk sends the partition's [outcome](super::execute) to the thread
//! that started the load.
//!
//! These rules keep many cores busy:
//!
//! | subject | design |
//! |---|---|
//! | long logs | While enough is left for the other threads, each takes a whole segment. It then reads no offset index, and waits for no other chunk. |
//! | sparse indexes | A chunk of up to 4 MiB is scanned in one step, so that the next need not wait for it to be applied. Wider gaps between entries make a segment's scan mostly sequential. |
//! | elections | A store loads up to 16 partitions of each coordinator's topic at once, and divides the cores by their sizes. |
//! | decoding | `PartitionMap::par_iter` reads one partition's entries on a rayon pool. |

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crossbeam::channel::Sender;

use super::job::{Covered, PartitionJob};
use super::log_kind::LogKind;
use super::scan::stats::PartitionStats;
use super::scan::{
    Direct, Finished, LoadContext, MapBuilder, Mappings, PartitionScan, Totals, Worker, scan_partition,
};
use crate::format::error::Error;
use crate::log::{LogListing, retry_if_changed};
use crate::log_dir::PartitionDir;
use crate::runtime::pool::map_on_threads;
use crate::sys::machine::sync::Mutex;

/// Unmapping less than this does not pay for a thread.
const RELEASED_BYTES_MIN: usize = 16 << 20;

/// A loaded or refused partition.
pub(super) struct Published<O> {
    /// The index of the partition's job in the plan.
    pub(super) job: usize,
    pub(super) outcome: O,
    /// Whether the outcome is that of a second listing and scan.
    is_reloaded: bool,
}

/// A partition whose scan has begun.
struct Started<'a, B: MapBuilder> {
    scan: PartitionScan<'a, B>,
    log: &'a Arc<LogListing>,
    begun: Instant,
}

/// The work queue of a load.
pub(super) struct LoadScheduler<'a, K: LogKind> {
    kind: &'a K,
    jobs: &'a [PartitionJob<'a, K::Covered>],
    /// The scan of each job, set when it starts. It is `None` if the partition was refused before its scan.
    scans: Vec<OnceLock<Option<Started<'a, K::Builder>>>>,
    /// The first unclaimed job.
    next: AtomicUsize,
    context: &'a LoadContext<'a>,
    /// For each job, `context` with that job's storage and I/O mode.
    job_contexts: &'a [LoadContext<'a>],
    /// When the load began.
    started: Instant,
}

impl<'a, K: LogKind> LoadScheduler<'a, K> {
    pub(super) fn new(
        kind: &'a K,
        jobs: &'a [PartitionJob<'a, K::Covered>],
        context: &'a LoadContext<'a>,
        job_contexts: &'a [LoadContext<'a>],
        started: Instant,
    ) -> Self {
        let scans = jobs.iter().map(|_| OnceLock::new()).collect();
        Self { kind, jobs, scans, next: AtomicUsize::new(0), context, job_contexts, started }
    }

    /// One thread's loop: loads unclaimed partitions, then helps with the others. All threads together send one outcome
    /// for each job. Sending fails only if the load was abandoned, so that error is ignored.
    pub(super) fn load(&self, outcomes: &Sender<Published<K::Outcome>>) {
        let mut worker = Worker::new(self.context);
        self.load_unclaimed(&mut worker, outcomes);
        self.help_with_unfinished(&mut worker, outcomes);
    }

    /// Claims and scans one partition after another, until all are claimed.
    fn load_unclaimed(
        &self,
        worker: &mut Worker<'_, <K::Builder as MapBuilder>::Candidates>,
        outcomes: &Sender<Published<K::Outcome>>,
    ) {
        let mut claimed_early = None;
        while let Some(job) = claimed_early.take().or_else(|| self.claim()) {
            let Some(started) = self.start_once(job, outcomes) else { continue };

            // With io_uring, the scan calls this closure when it has no more reads to submit. The closure claims the
            // next partition early, so that its first reads overlap the end of this scan.
            let queue_next = &mut |direct: &mut Direct| {
                if claimed_early.is_none() {
                    claimed_early = self.claim();
                    if let Some(next_job) = claimed_early {
                        self.queue_first_segment(next_job, direct);
                    }
                }
            };
            let completed_last_chunk = started.scan.work_before(worker, queue_next);
            if completed_last_chunk {
                let _ = outcomes.send(self.finish(job, started));
            }
        }
    }

    /// Scans chunks of the partitions that other threads have claimed. It begins with the partition that started last,
    /// which has the most work left.
    fn help_with_unfinished(
        &self,
        worker: &mut Worker<'_, <K::Builder as MapBuilder>::Candidates>,
        outcomes: &Sender<Published<K::Outcome>>,
    ) {
        for job in (0..self.jobs.len()).rev() {
            let Some(started) = self.start_once(job, outcomes) else { continue };
            if !started.scan.has_chunks() {
                continue;
            }
            let completed_last_chunk = started.scan.work(worker);
            if completed_last_chunk {
                let _ = outcomes.send(self.finish(job, started));
            }
        }
    }

    fn claim(&self) -> Option<usize> {
        let job = self.next.fetch_add(1, Ordering::Relaxed);
        (job < self.jobs.len()).then_some(job)
    }

    fn queue_first_segment(&self, job: usize, direct: &mut Direct) {
        if let Some(segment) = self.jobs[job].segments_of_full_scan().next() {
            direct.queue(self.job_contexts[job].storage, segment);
        }
    }

    /// Starts a partition's scan, or waits for the thread that is starting it. If the start fails, that thread sends
    /// the refusal, and all callers get `None`.
    fn start_once(
        &self,
        job: usize,
        outcomes: &Sender<Published<K::Outcome>>,
    ) -> Option<&Started<'a, K::Builder>> {
        let start = || match self.start(job) {
            Ok(started) => Some(started),
            Err(error) => {
                let outcome = self.kind.outcome(&self.jobs[job], Err(error));
                let _ = outcomes.send(Published { job, outcome, is_reloaded: false });
                None
            }
        };
        self.scans[job].get_or_init(start).as_ref()
    }

    fn start(&self, number: usize) -> Result<Started<'a, K::Builder>, Error> {
        let job = &self.jobs[number];
        let context = &self.job_contexts[number];
        let _span = tracing::trace_span!("open", partition = job.topic_partition.partition).entered();
        let begun = Instant::now();
        let range = job.take_range(context)?;
        Ok(Started { scan: PartitionScan::new(range, &(), context)?, log: range.listing, begun })
    }

    /// The outcome of a partition whose last chunk is done.
    fn finish(&self, number: usize, started: &Started<'a, K::Builder>) -> Published<K::Outcome> {
        let job = &self.jobs[number];
        let Started { scan, log, begun } = started;
        let _span = tracing::trace_span!("finish", partition = job.topic_partition.partition).entered();
        let mut result = scan.finish(|finished| self.build_map(job, log, finished, *begun));

        // Two kinds of failure cause a reload of the whole log:
        // - The log was compacted or truncated during the scan, so the job's listing is outdated.
        // - A scan that resumed from a checkpoint found corruption. The log may be intact, and the checkpoint stale. Or
        //   the skipped part of the log may have an earlier corruption, which is the one to report.
        let is_corrupt_after_resume =
            |error: &Error| job.covered.end().is_resumed() && matches!(error, Error::Corrupt(_));
        let reason_to_reload = match &result {
            Err(error) if job.is_outdated(error) || is_corrupt_after_resume(error) => Some(error.to_string()),
            _ => None,
        };
        if let Some(reason) = &reason_to_reload {
            result = retry_if_changed(|| self.reload(job, reason, *begun));
        }

        let outcome = self.kind.outcome(job, result);
        if let Ok((keys, _)) = K::summary(&outcome).result {
            scan.set_keys(keys);
        }
        Published { job: number, outcome, is_reloaded: reason_to_reload.is_some() }
    }

    /// Lists a partition again and loads all of it on this thread.
    fn reload(
        &self,
        job: &PartitionJob<'_, K::Covered>,
        reason: &str,
        begun: Instant,
    ) -> Result<(K::Map, PartitionStats), Error> {
        tracing::info!(partition = %job.topic_partition, reason, "reloading the whole log");
        let partition =
            PartitionDir { topic_partition: job.topic_partition.clone(), path: job.directory.clone() };
        let nothing_covered = job.covered.rejected(reason);
        let no_notices = Vec::new();
        let mut job = PartitionJob::list(job.origin, &partition, no_notices, Instant::now());
        job.covered = nothing_covered;

        // Use separate totals, because the first attempt has already counted towards the load's progress.
        let totals = Totals::default();
        let context = LoadContext { totals: &totals, threads: 1, ..job.context(self.context) };
        let range = job.take_range(&context)?;
        scan_partition::<K::Builder, _>(range, &(), &context, |finished| {
            self.build_map(&job, range.listing, finished, begun)
        })
    }

    /// Checks that no segment is missing, makes the map ready for queries, and fills in the statistics' timings.
    fn build_map(
        &self,
        job: &PartitionJob<'_, K::Covered>,
        log: &Arc<LogListing>,
        mut finished: Finished<<K::Builder as MapBuilder>::Built>,
        begun: Instant,
    ) -> Result<(K::Map, PartitionStats), Error> {
        let checking = Instant::now();
        job.check_complete(log, &mut finished.stats, &finished.segment_ends, self.context.config.lenient)?;
        let publishing = Instant::now();
        let (map, mut stats) = self.kind.map(finished, job, log, self.context)?;

        stats.wait = begun.saturating_duration_since(self.started);
        stats.elapsed = begun.elapsed();
        stats.phases.open += job.open;
        stats.phases.finish += publishing - checking;
        stats.phases.publish = publishing.elapsed();
        Ok((map, stats))
    }

    /// The mapped log that an outcome was loaded from, unless it was reloaded.
    pub(super) fn mappings(&self, published: &Published<K::Outcome>) -> Option<&Mappings<'a>> {
        let started = self.scans[published.job].get()?.as_ref()?;
        (!published.is_reloaded).then(|| started.scan.mappings())
    }

    /// Unmaps the log on all threads. A broker's appends leave it in small page cache folios, which are slow to unmap.
    pub(super) fn release(self) {
        let started = self.scans.iter().filter_map(|scan| scan.get()?.as_ref());
        let regions = Vec::from_iter(started.flat_map(|started| started.scan.mappings().regions()).cloned());
        let bytes: usize = regions.iter().map(|region| region.len()).sum();
        let threads = self.context.threads.min(regions.len()).min(bytes / RELEASED_BYTES_MIN);

        // Drop the scans first, so that `regions` has the last reference to each mapping.
        drop(self);
        // The threads get only shared references. The mutex lets a thread take a mapping out, and so unmap it.
        let regions = Vec::from_iter(regions.into_iter().map(|region| Mutex::new(Some(region))));
        map_on_threads(&regions, threads, |region| drop(region.lock().take()));
    }

    /// The number of keys in all maps so far.
    pub(super) fn keys(&self) -> u64 {
        let started = self.scans.iter().filter_map(|scan| scan.get()?.as_ref());
        started.map(|started| started.scan.keys() as u64).sum()
    }
}
