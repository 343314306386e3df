//! Reads the loaded partitions again, in parallel, for the statistics that a load does not keep.
//!
//! A record is live if it is the latest of its key, and otherwise superseded. A scan has the statistics of the live
//! records in `latest`, and those of the superseded ones in `history`. A `PinnedLog` lists the segments of a partition.

use std::cmp::Reverse;
use std::num::NonZero;
use std::time::Instant;

use redrive::batch::Limits;
use redrive::internals::{ColdSort, LogWalk, OffsetCheckpoint, memory_headroom, read_small};
use redrive::io::FileSystem;
use redrive::log::LogListing;
use redrive::log_dir::PinnedLog;
use redrive::log_dir::files::layout::{CHECKPOINT_BYTES_MAX, CLEANER_OFFSETS};
use redrive::replay::{IoUsed, LoadedOffsets, OffsetMap, PartitionMap, PartitionStats};
use redrive::types::TopicPartition;

use super::chunks::{CHUNK_BYTES, ChunkedLog};
use super::commit_pass;
use super::counters::Counters;
use super::history::Layout;
use super::latest::Context;
use super::scan::{STALLED_AFTER, Scan};
use super::threads::{ScanThreads, counter_bytes};
use super::transactions;
use crate::failure::{Failure, check_interrupt};
use crate::input::load::Load;
use crate::load_model::Work;
use crate::output::text::age;
use crate::parallel::parallel_map;
use crate::process::memory::{bound_bytes, restart_if_cause_of};

/// The inputs of the scans.
pub(crate) struct Scanner<'a> {
    pub(crate) context: Context<'a>,
    pub(crate) threads: NonZero<usize>,
    pub(crate) limits: Limits,
    /// The size of the brokers' segments, if the log is a mirror: a copy that was fetched from a cluster.
    pub(crate) mirrored_segment_bytes: Option<u64>,
}

type ReadResult = Result<(), Box<dyn std::error::Error>>;

/// Notes the error that has ended the scan of the partition `name`, if there is one.
fn record_error(scan: &mut Scan, name: &TopicPartition, read: ReadResult) {
    let Err(error) = read else { return };
    scan.error = Some(format!("{name}: {error}"));
    scan.is_damaged = error.downcast_ref().is_some_and(redrive::Error::is_data_error);
}

/// A partition that was loaded into a map of type `M`.
struct ScanJob<'a, M> {
    name: &'a TopicPartition,
    map: &'a M,
    stats: &'a PartitionStats,
    log: Option<&'a PinnedLog>,
    /// See [`ChunkedLog::is_mapped`].
    is_mapped: bool,
    threads: NonZero<usize>,
}

impl<'a, M> ScanJob<'a, M> {
    /// `is_moving` says that a broker is running. It may truncate a segment, and reading a mapping beyond the new end
    /// would crash the process.
    fn new(
        name: &'a TopicPartition,
        (map, stats): &'a (M, PartitionStats),
        log: Option<&'a PinnedLog>,
        io: IoUsed,
        is_moving: bool,
    ) -> Self {
        let is_mapped = io == IoUsed::Mmap && !is_moving && !stats.skipped.any();
        Self { name, map, stats, log, is_mapped, threads: NonZero::<usize>::MIN }
    }
}

impl Scanner<'_> {
    pub(crate) fn transactions(&self, load: &Load, logs: &[Option<PinnedLog>]) -> Result<Vec<Scan>, Failure> {
        let loaded = &load.loaded;
        let jobs = loaded.partitions.iter().zip(logs).filter_map(|(outcome, log)| {
            let result = outcome.result.as_ref().ok()?;
            Some(ScanJob::new(&outcome.topic_partition, result, log.as_ref(), loaded.io, loaded.is_moving))
        });

        let counter_bytes = counter_bytes(bound_bytes(), load.id_counts().sum());
        let memory = |job: &ScanJob<'_, PartitionMap>| {
            let superseded = job.stats.records.saturating_sub(job.stats.by_state.total() as u64);
            2 * job.stats.map_bytes + Counters::bytes_max(superseded).min(counter_bytes)
        };
        self.each(jobs.collect(), memory, |job| self.scan_transactions(load, job, counter_bytes))
    }

    pub(crate) fn offsets(
        &self,
        loaded: &LoadedOffsets,
        logs: &[Option<PinnedLog>],
    ) -> Result<Vec<Scan>, Failure> {
        let jobs = loaded.partitions.iter().zip(logs).filter_map(|(outcome, log)| {
            let result = outcome.result.as_ref().ok()?;
            Some(ScanJob::new(&outcome.topic_partition, result, log.as_ref(), loaded.io, loaded.is_moving))
        });
        self.each(jobs.collect(), |job| 3 * job.stats.map_bytes, |job| self.scan_offsets(job))
    }

    /// Scans the partitions, and returns the results in their order. `memory` estimates the bytes that the totals of a
    /// partition need. Read errors go to [`Scan::error`].
    fn each<M: Sync>(
        &self,
        mut jobs: Vec<ScanJob<'_, M>>,
        memory: impl Fn(&ScanJob<'_, M>) -> u64,
        scan: impl Fn(&ScanJob<'_, M>) -> Scan + Sync,
    ) -> Result<Vec<Scan>, Failure> {
        let partition_bytes = jobs.iter().map(memory).max().unwrap_or(0);
        let plan = ScanThreads::new(self.threads, partition_bytes, memory_headroom());
        let total_bytes = jobs.iter().map(|job| job.stats.bytes).sum();
        for job in &mut jobs {
            job.threads = plan.of_partition(job.stats.bytes, total_bytes);
        }

        let mut largest_first = Vec::from_iter(0..jobs.len());
        largest_first.cold_sort_by_key(|index| Reverse(jobs[*index].stats.bytes));
        let mut scans =
            parallel_map(&largest_first, plan.partitions_at_once, |index| (*index, scan(&jobs[*index])));
        check_interrupt(self.context.cancel)?;
        restart_if_cause_of(scans.iter().flat_map(|(_, scan)| &scan.error));

        scans.cold_sort_by_key(|(index, _)| *index);
        Ok(scans.into_iter().map(|(_, scan)| scan).collect())
    }

    fn scan_transactions(&self, load: &Load, job: &ScanJob<'_, PartitionMap>, counter_bytes: u64) -> Scan {
        let &ScanJob { name, stats, .. } = job;
        let started = Instant::now();
        let mut scan = Scan { partition: name.partition, ..Scan::default() };

        // One pass is not possible if a lenient load has skipped corrupt data.
        let has_skipped_data = stats.skipped.any();
        let is_read = !has_skipped_data && self.read_in_one_pass(&mut scan, job, counter_bytes);
        let read =
            if is_read { Ok(()) } else { self.read_in_two_passes(&mut scan, load, job, counter_bytes) };

        record_error(&mut scan, name, read);
        scan.decode = started.elapsed();
        let counted = scan.latest.work + scan.history.cleanable + scan.history.active;
        scan.work = Work {
            records: stats.records,
            bytes: stats.bytes,
            ids: stats.by_state.total() as u64,
            ..counted
        };
        scan
    }

    /// Reads all statistics in one pass. Returns false if the files have changed since the load, or cannot be read. The
    /// caller then falls back to two passes, which also report the error.
    fn read_in_one_pass(&self, scan: &mut Scan, job: &ScanJob<'_, PartitionMap>, counter_bytes: u64) -> bool {
        let io = if job.is_mapped { IoUsed::Mmap } else { IoUsed::Pread };
        let walk = LogWalk::new(job.map, io, self.context.cancel);
        let starts_with_loaded_files = job.log.is_some_and(|log| walk.is_start_of(&log.snapshot));
        if !starts_with_loaded_files {
            return false;
        }
        let read = self.read_history(scan, job, |scan, log| {
            let counters = Counters::new(counter_bytes);
            (scan.latest, scan.history) =
                transactions::read_all(scan.partition, &walk, log, counters, &self.context)?;
            scan.live_bytes = Some(Ok(scan.latest.work.bytes));
            Ok(())
        });
        read.is_ok()
    }

    /// Reads the live records through the loaded map, and then the superseded records from the files.
    fn read_in_two_passes(
        &self,
        scan: &mut Scan,
        load: &Load,
        job: &ScanJob<'_, PartitionMap>,
        counter_bytes: u64,
    ) -> ReadResult {
        let partition = scan.partition;
        let read = load
            .read_map((partition, job.map), |map| transactions::read_latest(partition, map, &self.context));
        if let Err(error) = &read {
            scan.live_bytes = Some(Err(error.to_string()));
        }
        let (latest, live) = read?;
        scan.live_bytes = Some(Ok(latest.work.bytes));
        scan.latest = latest;
        self.read_history(scan, job, |scan, log| {
            let counters = Counters::new(counter_bytes);
            scan.history = transactions::read_history(partition, log, counters, &mut scan.latest, live)?;
            Ok(())
        })
    }

    fn scan_offsets(&self, job: &ScanJob<'_, OffsetMap>) -> Scan {
        let &ScanJob { name, map, stats, .. } = job;
        let started = Instant::now();
        let mut scan = Scan { partition: name.partition, ..Scan::default() };

        let is_validated = !stats.skipped.any();
        let read = self.read_history(&mut scan, job, |scan, log| {
            Ok(commit_pass::read(scan, map, log, &self.context, is_validated)?)
        });
        record_error(&mut scan, name, read);
        scan.live_bytes = match &scan.error {
            Some(error) => Some(Err(error.clone())),
            None => Some(Ok(scan.latest.work.bytes)),
        };
        scan.decode = started.elapsed();

        scan.work = Work {
            records: stats.records + stats.control_batches,
            bytes: stats.bytes,
            batches: stats.batches,
            transactional_records: map.counts().transactional_records,
            markers: stats.control_batches,
            collections: scan.commits.collections,
            ..scan.latest.work
        };
        scan
    }

    /// Runs a pass over the records, and checks whether the cleaner has stalled.
    fn read_history<M>(
        &self,
        scan: &mut Scan,
        job: &ScanJob<'_, M>,
        pass: impl FnOnce(&mut Scan, &ChunkedLog<'_>) -> ReadResult,
    ) -> ReadResult {
        let PinnedLog { snapshot, storage, .. } = job.log.ok_or("its segments can no longer be listed")?;
        // A mirror has its own segment boundaries, so the broker's active segment is unknown, and is taken to be full.
        let is_mirror = self.mirrored_segment_bytes.is_some();
        let last_segment_bytes = snapshot.segments.last().map_or(0, |last| last.len);
        scan.active_bytes = if is_mirror { None } else { Some(last_segment_bytes) };
        let active_bytes = self.mirrored_segment_bytes.unwrap_or(last_segment_bytes);
        let closed_bytes = snapshot.bytes().saturating_sub(active_bytes);

        let log = ChunkedLog {
            storage: &**storage,
            listing: snapshot,
            layout: &Layout::new(&snapshot.segments, closed_bytes),
            stats: job.stats,
            is_mapped: job.is_mapped,
            limits: &self.limits,
            cancel: self.context.cancel,
            threads: job.threads,
            chunk_bytes_max: CHUNK_BYTES,
        };
        pass(scan, &log)?;

        // The time at which compaction became due depends on the broker's segment rolls, which a mirror does not show.
        if !is_mirror && scan.history.cleanable.records > 0 {
            let overdue = due_since(snapshot, scan).and_then(|ms| age(ms, self.context.now_ms));
            scan.stalled = overdue.filter(|overdue| *overdue >= STALLED_AFTER);
        }
        Ok(())
    }
}

/// Returns the time at which compaction became due. That is the segment roll at which the uncompacted closed segments
/// first exceeded the compacted ones, which is the default `min.cleanable.dirty.ratio` of 0.5.
fn due_since(log: &LogListing, Scan { history, commits, .. }: &Scan) -> Option<i64> {
    let checkpoint = log.directory.with_file_name(CLEANER_OFFSETS);
    let checkpoint = read_small(&FileSystem, &checkpoint, CHECKPOINT_BYTES_MAX).ok();
    let cleaned =
        checkpoint.and_then(|bytes| OffsetCheckpoint::parse(&bytes).ok()?.get(&log.topic_partition));
    // The cleaner has reached the offset in its checkpoint, and also the last gap, because only compaction leaves gaps.
    let first_dirty = history.last_gap.max(cleaned.map_or(0, |offset| offset.0));

    let mut clean = 0;
    let mut dirty = 0;
    // A hanging transaction keeps the cleaner from the segments that start at `blocked_segment`.
    let cleanable = log.segments.iter().take(commits.blocked_segment.unwrap_or(usize::MAX));
    // A segment was rolled at the time of the next segment's first record.
    for (segment, rolled_ms) in cleanable.zip(history.first_ms.iter().skip(1)) {
        if segment.base_offset.0 < first_dirty {
            clean += segment.len;
        } else {
            dirty += segment.len;
        }
        if dirty > clean && rolled_ms.is_some_and(|ms| ms >= 0) {
            return *rolled_ms;
        }
    }
    None
}
