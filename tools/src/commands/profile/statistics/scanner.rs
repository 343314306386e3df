//! Reads the loaded partitions again, in parallel, for the statistics that a load does not keep.
//!
//! A record is live if it is the latest of its key, and otherwise superseded. A scan has the statistics of the live
//! records in `latest`, and those of the superseded ones in `history`. A `PinnedLog` lists the segments of a partition.

use std::num::NonZero;
use std::time::Instant;

use redrive::batch::Limits;
use redrive::inspect::IdHistory;
use redrive::internals::{LogWalk, read_small};
use redrive::io::FileSystem;
use redrive::log::LogListing;
use redrive::log_dir::PinnedLog;
use redrive::log_dir::files::OffsetCheckpoint;
use redrive::replay::{
    IoUsed, LoadedOffsets, OffsetsPartition, PartitionMap, PartitionStats, ReplayedPartition,
};

use super::commit_pass;
use super::counters::Counters;
use super::history::Layout;
use super::latest::Context;
use super::scan::{STALLED_AFTER, Scan};
use super::transactions;
use crate::failure::Failure;
use crate::input::load::Load;
use crate::load_model::Work;
use crate::output::text::age;
use crate::parallel::parallel_map;

const CHECKPOINT_BYTES_MAX: usize = 64 << 20;

/// The inputs of the scans.
pub(crate) struct Scanner<'a> {
    pub(crate) context: Context<'a>,
    pub(crate) threads: NonZero<usize>,
    /// The memory for the counters of one thread.
    pub(crate) counter_bytes: u64,
    pub(crate) limits: Limits,
    /// The size of the brokers' segments, if the log is a mirror: a copy that was fetched from a cluster.
    pub(crate) mirrored_segment_bytes: Option<u64>,
}

type ReadResult = Result<(), Box<dyn std::error::Error>>;

impl Scanner<'_> {
    pub(crate) fn transactions(&self, load: &Load, logs: &[Option<PinnedLog>]) -> Result<Vec<Scan>, Failure> {
        self.each(&load.loaded.partitions, logs, |outcome, log| self.scan_transactions(load, outcome, log))
    }

    pub(crate) fn offsets(
        &self,
        loaded: &LoadedOffsets,
        logs: &[Option<PinnedLog>],
    ) -> Result<Vec<Scan>, Failure> {
        self.each(&loaded.partitions, logs, |outcome, log| self.scan_offsets(outcome, log))
    }

    /// Scans the partitions that were not refused, in the order of the load. Read errors go to [`Scan::error`].
    fn each<T: Sync>(
        &self,
        partitions: &[T],
        logs: &[Option<PinnedLog>],
        scan: impl Fn(&T, Option<&PinnedLog>) -> Option<Scan> + Sync,
    ) -> Result<Vec<Scan>, Failure> {
        let partitions: Vec<_> = partitions.iter().zip(logs).collect();
        let scans = parallel_map(&partitions, self.threads, |(outcome, log)| scan(outcome, log.as_ref()))?;
        if self.context.cancel.is_cancelled() {
            Err(Failure::Interrupted)
        } else {
            Ok(scans.into_iter().flatten().collect())
        }
    }

    fn scan_transactions(
        &self,
        load: &Load,
        outcome: &ReplayedPartition,
        log: Option<&PinnedLog>,
    ) -> Option<Scan> {
        let (map, stats) = outcome.result.as_ref().ok()?;
        let name = &outcome.topic_partition;
        let started = Instant::now();
        let mut scan = Scan { partition: name.partition, ..Scan::default() };

        // `is_moving` says that a broker is running. It may truncate a segment, and reading a mapping beyond the new
        // end would crash the process.
        let io = if load.loaded.is_moving { IoUsed::Pread } else { load.loaded.io };
        let walk = LogWalk::new(map, io, self.context.cancel);
        // One pass is not possible if a lenient load has skipped corrupt data.
        let has_skipped_data = stats.skipped.any();
        let is_read = !has_skipped_data && self.read_in_one_pass(&mut scan, &walk, log, stats);
        let read = if is_read { Ok(()) } else { self.read_in_two_passes(&mut scan, load, map, log, stats) };

        scan.error = read.err().map(|error| format!("{name}: {error}"));
        scan.decode = started.elapsed();
        let counted = scan.latest.work + scan.history.cleanable + scan.history.active;
        scan.work = Work { records: stats.records, bytes: stats.bytes, ids: map.len() as u64, ..counted };
        Some(scan)
    }

    /// Reads all statistics in one pass. Returns false if the files have changed since the load, or cannot be read. The
    /// caller then falls back to two passes, which also report the error.
    fn read_in_one_pass(
        &self,
        scan: &mut Scan,
        walk: &LogWalk<'_>,
        log: Option<&PinnedLog>,
        stats: &PartitionStats,
    ) -> bool {
        let starts_with_loaded_files = log.is_some_and(|log| walk.is_start_of(&log.snapshot));
        if !starts_with_loaded_files {
            return false;
        }
        let read = self.read_history(scan, log, stats, |scan, _, layout| {
            let counters = Counters::new(self.counter_bytes);
            (scan.latest, scan.history) =
                transactions::read_all(scan.partition, walk, layout, counters, &self.context)?;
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
        map: &PartitionMap,
        log: Option<&PinnedLog>,
        stats: &PartitionStats,
    ) -> ReadResult {
        let partition = scan.partition;
        let read =
            load.read_map((partition, map), |map| transactions::read_latest(partition, map, &self.context));
        if let Err(error) = &read {
            scan.live_bytes = Some(Err(error.to_string()));
        }
        let (latest, live) = read?;
        scan.live_bytes = Some(Ok(latest.work.bytes));
        scan.latest = latest;
        self.read_history(scan, log, stats, |scan, records, layout| {
            let counters = Counters::new(self.counter_bytes);
            scan.history =
                transactions::read_history(partition, records, layout, counters, &mut scan.latest, live)?;
            Ok(())
        })
    }

    fn scan_offsets(&self, outcome: &OffsetsPartition, log: Option<&PinnedLog>) -> Option<Scan> {
        let (map, stats) = outcome.result.as_ref().ok()?;
        let started = Instant::now();
        let mut scan = Scan { partition: outcome.topic_partition.partition, ..Scan::default() };

        let is_validated = !stats.skipped.any();
        let read = self.read_history(&mut scan, log, stats, |scan, records, layout| {
            Ok(commit_pass::read(scan, map, records, layout, &self.context, is_validated)?)
        });
        scan.error = read.err().map(|error| format!("{}: {error}", outcome.topic_partition));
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
        Some(scan)
    }

    /// Runs a pass over the records, and checks whether the cleaner has stalled.
    fn read_history(
        &self,
        scan: &mut Scan,
        log: Option<&PinnedLog>,
        stats: &PartitionStats,
        pass: impl FnOnce(&mut Scan, &IdHistory<'_>, &Layout<'_>) -> ReadResult,
    ) -> ReadResult {
        let PinnedLog { snapshot, storage, .. } = log.ok_or("its segments can no longer be listed")?;
        // A mirror has its own segment boundaries, so the broker's active segment is unknown, and is taken to be full.
        let is_mirror = self.mirrored_segment_bytes.is_some();
        let last_segment_bytes = snapshot.segments.last().map_or(0, |last| last.len);
        scan.active_bytes = if is_mirror { None } else { Some(last_segment_bytes) };
        let active_bytes = self.mirrored_segment_bytes.unwrap_or(last_segment_bytes);
        let closed_bytes = snapshot.bytes().saturating_sub(active_bytes);
        let layout = Layout { segments: &snapshot.segments, closed_bytes, end: stats.log_end_offset };

        let records =
            IdHistory::new(&**storage, snapshot).until_tail(stats.tail.as_ref()).limits(self.limits.clone());
        pass(scan, &records.cancel(self.context.cancel.clone()), &layout)?;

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
    let checkpoint = log.directory.with_file_name("cleaner-offset-checkpoint");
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
