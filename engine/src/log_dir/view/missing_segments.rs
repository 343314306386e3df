//! Detects lost segments from the other files in the log directory.
//!
//! | lost | evidence |
//! |---|---|
//! | the end of the log | a recovery point, high watermark, producer snapshot or leader epoch after the log end offset |
//! | any segment | a non-empty index that has no `.log` file and whose base offset no other segment covers |
//! | the first segments | a leader epoch that starts before the first segment, unless the partition may be tiered |
//! | a middle segment | the only offset gaps in the dirty range are between segments, or a snapshot at the first dirty offset |
//!
//! A gap alone proves nothing: compaction leaves gaps, and followers replicate them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::log_dir::{Lengths, LogDir, PartitionDir};
use super::segments::{end_of, is_contiguous};
use crate::cold::{ColdCollect, ColdSort};
use crate::error::{Error, MissingRecords};
use crate::io::storage::read_full_at;
use crate::io::{Entry, Storage};
use crate::log::{LeaderEpochEntry, LogListing, compacting_below};
use crate::log_dir::files::layout::{CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, RECOVERY_POINTS};
use crate::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::Offset;

/// A running broker updates related files one after another, so a loss must still show after each of these pauses.
const RECHECK_PAUSES_MS: [u64; 4] = [0, 10, 50, 200];
/// A compacted segment with fewer records may be contiguous by chance.
const CONTIGUOUS_RECORDS_MIN: u64 = 8;

impl LogDir {
    /// Returns a range of offsets that is absent from the partition although a checkpoint, an index, a producer snapshot
    /// or the leader epochs show that it existed. A bare copy of `.log` files has no such evidence. Corrupt batches and
    /// torn tails are not reported here.
    ///
    /// Cost: two listings, and the batches after the last index entry of each uncompacted segment. Under a running
    /// broker, a suspected loss is rechecked for about 0.3 s.
    ///
    /// # Errors
    /// As [`listing`](Self::listing).
    pub fn missing_records(&self, partition: &PartitionDir) -> Result<Option<MissingRecords>, Error> {
        let mut found = self.find_missing(partition);
        for pause in RECHECK_PAUSES_MS {
            if matches!(found, Ok(None)) || pause > 0 && !self.is_held() {
                break;
            }
            std::thread::sleep(Duration::from_millis(pause));
            found = self.reread()?.find_missing(partition);
        }
        found
    }

    /// Fails if [`missing_records`](Self::missing_records) finds a loss.
    ///
    /// # Errors
    /// [`Error::MissingRecords`], or as [`listing`](Self::listing).
    pub fn check_complete(&self, partition: &PartitionDir) -> Result<(), Error> {
        self.missing_records(partition)?
            .map_or(Ok(()), |missing| Err(Error::MissingRecords(Box::new(missing))))
    }

    /// As [`missing_records`](Self::missing_records) for a log that was just scanned up to `end`. It takes the listing from the
    /// scan's `pinned` storage, and reads the end of a segment only if `segment_ends` lacks it.
    pub(crate) fn missing_after_scan(
        &self,
        pinned: &dyn Storage,
        log: &LogListing,
        end: Offset,
        has_gaps: bool,
        segment_ends: &[Option<Offset>],
    ) -> Result<Option<MissingRecords>, Error> {
        let partition =
            PartitionDir { topic_partition: log.topic_partition.clone(), path: log.directory.clone() };
        let entries = pinned.list(&partition.path).map_err(Error::io("list", &partition.path))?;
        let evidence = Evidence { segment_ends, ..Evidence::read(self, &partition, &entries) };
        match evidence.check(log, Some(end), has_gaps) {
            Ok(None) => Ok(None),
            // The log may have changed since the scan.
            _ => self.missing_records(&partition),
        }
    }

    /// As [`missing_records`](Self::missing_records) for a closed log whose end has another explanation than a loss.
    pub(crate) fn missing_before_end(
        &self,
        partition: &PartitionDir,
    ) -> Result<Option<MissingRecords>, Error> {
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        let log = self.pin_with(partition, self.is_held(), Lengths::OfLogs)?.snapshot;
        evidence.check(&log, None, true)
    }

    fn find_missing(&self, partition: &PartitionDir) -> Result<Option<MissingRecords>, Error> {
        // Read first, so that concurrent appends cannot put the evidence ahead of the log.
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        let log = self.pin_with(partition, self.is_held(), Lengths::OfLogs)?.snapshot;
        let end = evidence.end_before(&log, log.segments.len())?;
        evidence.check(&log, end, true)
    }
}

struct Evidence<'a> {
    dir: &'a LogDir,
    partition: &'a PartitionDir,
    /// Sorted by offset.
    files: Vec<SegmentFileName>,
    epochs: Vec<LeaderEpochEntry>,
    /// The end of a compaction pass that has not reached the cleaner checkpoint, or 0.
    compacting_below: Offset,
    /// The end offsets that a scan has found, by segment.
    segment_ends: &'a [Option<Offset>],
}

impl<'a> Evidence<'a> {
    fn read(dir: &'a LogDir, partition: &'a PartitionDir, entries: &[Entry]) -> Self {
        let mut files: Vec<_> =
            entries.iter().filter_map(|entry| SegmentFileName::parse(entry.name.to_str()?)).collect();
        files.cold_sort_by_key(|name| (name.offset, name.kind));
        let compacting_below = compacting_below(entries).unwrap_or_default();
        Self {
            dir,
            partition,
            files,
            epochs: dir.leader_epochs(partition),
            compacting_below,
            segment_ends: &[],
        }
    }

    fn check(
        &self,
        log: &LogListing,
        end: Option<Offset>,
        has_gaps: bool,
    ) -> Result<Option<MissingRecords>, Error> {
        let mut found: Vec<_> = end.and_then(|end| self.lost_end(log, end)).into_iter().collect();
        found.extend(self.orphan_index(log)?);
        // A scan sees no gap before an empty last segment.
        let first = match log.segments.last() {
            _ if has_gaps => 1,
            Some(last) if last.len == 0 => log.segments.len() - 1,
            _ => log.segments.len(),
        };
        found.extend(self.lost_middle(log, first.max(1))?);
        // This comes last, because Kafka's retention can leave the same evidence, which should not hide a real loss.
        found.extend(self.lost_start(log));
        Ok(found.into_iter().min_by_key(|missing| missing.may_be_unflushed))
    }

    fn lost_end(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        let flushed = log.recovery.recovery_point.as_broker();
        if flushed > end {
            return Some(self.missing(log, end..flushed, self.dir.root().join(RECOVERY_POINTS)));
        }
        // A running follower's checkpoint stays too high for several seconds after a truncation.
        let high_watermark =
            self.dir.high_watermarks.get(&log.topic_partition).filter(|_| !self.dir.is_held());
        let claims = [
            high_watermark.map(|offset| (offset, self.dir.root().join(HIGH_WATERMARKS))),
            self.live(SegmentFileKind::Snapshot).last().map(|name| (name.offset, self.path(name))),
            self.epochs.last().map(|last| (last.start_offset, self.path(LEADER_EPOCHS))),
        ];
        let (offset, evidence) = claims.into_iter().flatten().max()?;
        (offset > end).then(|| self.missing(log, end..offset, evidence))
    }

    fn orphan_index(&self, log: &LogListing) -> Result<Option<MissingRecords>, Error> {
        // A `.log` in any state explains an index: a segment's files are renamed one at a time.
        let logs = self.files.iter().filter(|name| name.kind == SegmentFileKind::Log);
        let logs: BTreeSet<Offset> = logs.map(|name| name.offset).cold_collect();
        let start = log.log_start_checkpoint.max(self.epochs.first().map(|first| first.start_offset));
        let indexes = self.live(SegmentFileKind::OffsetIndex).chain(self.live(SegmentFileKind::TimeIndex));
        for index in indexes.filter(|name| !logs.contains(&name.offset)) {
            let next = log.segments.partition_point(|segment| segment.base_offset <= index.offset);
            let next_base = log.segments.get(next).map(|segment| segment.base_offset);
            if next_base.is_some() && next_base <= start || !self.has_entries(&self.path(index)) {
                continue;
            }
            if next == 0 || self.end_before(log, next)?.is_some_and(|end| end <= index.offset) {
                let offsets = index.offset..next_base.unwrap_or(index.offset.next());
                return Ok(Some(self.missing(log, offsets, self.path(index))));
            }
        }
        Ok(None)
    }

    fn lost_start(&self, log: &LogListing) -> Option<MissingRecords> {
        let first = log.segments.first()?.base_offset;
        let start = self.epochs.first()?.start_offset.max(log.log_start_checkpoint.unwrap_or_default());
        // Kafka checkpoints the log start offset of every tiered partition. Compacted topics cannot be tiered.
        let may_be_tiered = log.topic_partition.topic != TRANSACTION_STATE_TOPIC
            && (log.log_start_checkpoint.is_some() || !self.dir.log_starts.is_readable());
        // Retention rewrites the leader epochs asynchronously.
        let is_deleting =
            self.files.iter().any(|name| name.state != SegmentFileState::Live && name.offset < first);
        (start < first && !may_be_tiered && !is_deleting)
            .then(|| self.missing(log, start..first, self.path(LEADER_EPOCHS)))
    }

    /// Checks the boundary before each segment, starting at segment number `first`.
    fn lost_middle(&self, log: &LogListing, first: usize) -> Result<Option<MissingRecords>, Error> {
        // The cleaner checkpoint is stale during a compaction pass.
        let is_current =
            !self.dir.is_held() && self.files.iter().all(|name| name.state == SegmentFileState::Live);
        let has_checkpoint = self.dir.cleaner_offsets.is_readable();
        let first_dirty = self.dir.cleaner_offsets.get(&log.topic_partition).unwrap_or_default();
        let snapshots: Vec<_> = self.live(SegmentFileKind::Snapshot).collect();
        for (number, next) in log.segments.iter().enumerate().skip(first) {
            if !is_current || next.base_offset <= first_dirty.max(log.log_start_offset()) {
                continue;
            }
            if next.base_offset <= self.compacting_below {
                continue;
            }
            // Without a cleaner checkpoint, only the snapshot that was taken when the lost segment began is evidence.
            let previous = &log.segments[number - 1];
            let later = snapshots.partition_point(|name| name.offset < next.base_offset);
            let inner = &snapshots
                [snapshots.partition_point(|name| name.offset <= previous.base_offset).min(later)..later];
            if !has_checkpoint && inner.is_empty() {
                continue;
            }
            let Some(end) = self.end_before(log, number)?.filter(|end| *end < next.base_offset) else {
                continue;
            };
            let gap = end.max(first_dirty)..next.base_offset;
            // The cleaner deletes the snapshot of each segment that it merges into an earlier one.
            let is_orphan = gap.start == first_dirty && first_dirty > previous.base_offset;
            if let Some(snapshot) = snapshots.iter().find(|name| is_orphan && name.offset == first_dirty) {
                return Ok(Some(self.missing(log, gap, self.path(snapshot))));
            }
            let evidence = match inner.iter().find(|name| name.offset == end) {
                _ if has_checkpoint => self.dir.root().join(CLEANER_OFFSETS),
                Some(snapshot) => self.path(snapshot),
                None => continue,
            };
            if previous.base_offset.0.abs_diff(end.0) >= CONTIGUOUS_RECORDS_MIN && gap.start.next() < gap.end
            {
                for segment in log.segments[number - 1..].iter().filter(|segment| segment.len > 0) {
                    if !is_contiguous(&**self.dir.storage(), segment)? {
                        return Ok(None);
                    }
                }
                return Ok(Some(self.missing(log, gap, evidence)));
            }
        }
        Ok(None)
    }

    /// The end offset of the first `count` segments, or `None` if the last of them is torn.
    fn end_before(&self, log: &LogListing, count: usize) -> Result<Option<Offset>, Error> {
        let Some(last) = log.segments[..count].last() else { return Ok(Some(log.log_start_offset())) };
        if let Some(Some(end)) = self.segment_ends.get(count - 1) {
            return Ok(Some(*end));
        }
        let end = end_of(&**self.dir.storage(), last)?;
        Ok((!end.is_torn()).then_some(end.offset))
    }

    /// An unused index is empty or preallocated with zeros, and no entry is negative.
    fn has_entries(&self, index: &Path) -> bool {
        let mut entry = [0; 8];
        let read = self.dir.storage().open(index).and_then(|file| read_full_at(&*file, 0, &mut entry));
        read.is_ok_and(|read| read == entry.len()) && i64::from_be_bytes(entry) > 0
    }

    fn live(&self, kind: SegmentFileKind) -> impl Iterator<Item = SegmentFileName> {
        self.files
            .iter()
            .copied()
            .filter(move |name| name.kind == kind && name.state == SegmentFileState::Live)
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.partition.path.join(name.to_string())
    }

    fn missing(&self, log: &LogListing, offsets: Range<Offset>, evidence: PathBuf) -> MissingRecords {
        let may_be_unflushed =
            !log.recovery.clean_shutdown && offsets.start >= log.recovery.recovery_point.as_broker();
        MissingRecords { directory: log.directory.clone(), offsets, evidence, may_be_unflushed }
    }
}
