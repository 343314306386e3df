//! Detects lost segments from the other files in the log directory.
//!
//! | lost | evidence |
//! |---|---|
//! | the end of the log | a recovery point, high watermark, producer snapshot or leader epoch after the log end offset |
//! | any segment | a non-empty index that has no `.log` file and whose base offset no other segment covers |
//! | the end of a closed segment, or all of it | the last entry of one of its indexes is after its last batch |
//! | the first segments | a leader epoch that starts before the first segment, unless the partition may be tiered |
//! | a middle segment | an offset gap between two segments that compaction cannot explain |
//!
//! A gap alone proves nothing: compaction leaves gaps, and followers replicate them. It counts only in the
//! [dirty range](crate::compaction), and only with further evidence; see `Evidence::examine_gap`.
//!
//! The files of a [held](super::log_dir) directory may change during a check. A segment is *torn* if it ends in bytes
//! that are not a whole batch. `RecoveryPoint::as_broker` returns the recovery point as a broker reads it, which is 0
//! if the checkpoint is missing or unreadable.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::log_dir::{Lengths, LogDir, PartitionDir};
use super::own_lock::{LockedView, locked_view};
use super::segments::{end_of, is_contiguous};
use crate::cold::{ColdCollect, ColdSort};
use crate::error::{Error, MissingRecords};
use crate::io::storage::read_full_at;
use crate::io::{Entry, Storage};
use crate::log::{LeaderEpochEntry, LogListing, SegmentInfo, compacting_below};
use crate::log_dir::files::layout::{CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, RECOVERY_POINTS};
use crate::segment::index::{OffsetIndexEntry, TimeIndexEntry};
use crate::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::Offset;

/// A running broker updates related files one after another, so a loss must still show after each of these pauses.
const RECHECK_PAUSES_MS: [u64; 4] = [0, 10, 50, 200];
/// A compacted segment with fewer records may be contiguous by chance.
const CONTIGUOUS_RECORDS_MIN: u64 = 8;
/// A high watermark checkpoint must be this much newer than a log's last write to reflect the log's last truncation.
const CHECKPOINT_NEWER_MS_MIN: i64 = 5000;
/// An index counts as evidence only if this many entries at its end are in order.
const CHECKED_ENTRIES: u64 = 8;
/// A Unix time in the year 2248. Random bytes are almost never below it.
const TIMESTAMP_MS_MAX: i64 = 1 << 43;

impl LogDir {
    /// Returns a range of offsets that is absent from the partition although a checkpoint, an index, a producer
    /// snapshot or the leader epochs show that it existed. A bare copy of `.log` files has no such evidence. Corrupt
    /// batches and torn tails are not reported here.
    ///
    /// Cost: two listings, and the batches after the last index entry of each segment. Under a running broker, a
    /// suspected loss is rechecked for about 0.3 s.
    ///
    /// # Errors
    /// As [`listing`](Self::listing).
    pub fn missing_records(&self, partition: &PartitionDir) -> Result<Option<MissingRecords>, Error> {
        self.all_missing_records(partition).map(most_certain)
    }

    /// As [`missing_records`](Self::missing_records), with a range for each kind of evidence. A log can have lost both
    /// its first and its last segments, for example.
    ///
    /// # Errors
    /// As [`listing`](Self::listing).
    pub fn all_missing_records(&self, partition: &PartitionDir) -> Result<Vec<MissingRecords>, Error> {
        if let Some(locked) = locked_view(partition) {
            // The files cannot change under the manager's lock, so they need no second check.
            let evidence = Evidence::read(&locked.dir, partition, &locked.dir.list_names(&partition.path)?);
            return locked.dir.check_against(&Evidence { opening: Some(&locked), ..evidence });
        }

        let mut found = self.find_missing(partition);
        for pause_ms in RECHECK_PAUSES_MS {
            if found.as_ref().is_ok_and(Vec::is_empty) {
                break;
            }
            // A suspected loss or an error is always rechecked once. Waiting can help only if a broker is running.
            if pause_ms > 0 && !self.is_held() {
                break;
            }
            std::thread::sleep(Duration::from_millis(pause_ms));
            found = self.reread()?.find_missing(partition);
        }
        found
    }

    /// Fails if [`missing_records`](Self::missing_records) finds a loss.
    ///
    /// A middle segment that was lost with its indexes leaves only an offset gap. That is not reported where compaction
    /// could have left it: beside a running broker, beside the files of a recent pass, or in a compacted range.
    ///
    /// # Errors
    /// [`Error::MissingRecords`], or as [`listing`](Self::listing).
    pub fn check_complete(&self, partition: &PartitionDir) -> Result<(), Error> {
        self.missing_records(partition)?
            .map_or(Ok(()), |missing| Err(Error::MissingRecords(Box::new(missing))))
    }

    /// As [`missing_records`](Self::missing_records) for a log that was just scanned up to `end`. It reuses the scan's
    /// results: `pinned` is the storage with the scan's listing, `has_gaps` says whether the scan saw an offset gap,
    /// and `segment_ends` has the end offsets of the segments that it read.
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
        let evidence = Evidence::read(self, &partition, &entries);
        match evidence.check(&SegmentEnds::new(self, log, segment_ends), Some(end), has_gaps) {
            Ok(found) if found.is_empty() => Ok(None),
            // The log may have changed since the scan.
            _ => self.missing_records(&partition),
        }
    }

    /// As [`missing_records`](Self::missing_records), but leaves the end of the log unchecked. It is for a caller that
    /// has already accounted for the end, so that an apparent loss there does not hide an earlier one.
    pub(crate) fn missing_before_end(
        &self,
        partition: &PartitionDir,
    ) -> Result<Option<MissingRecords>, Error> {
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        let log = self.pin_with(partition, self.is_held(), Lengths::OfLogs)?.snapshot;
        let unchecked_end = None;
        let may_have_gaps = true;
        evidence.check(&SegmentEnds::new(self, &log, &[]), unchecked_end, may_have_gaps).map(most_certain)
    }

    /// As [`missing_records`](Self::missing_records), but no offset gap counts as evidence. It is for a caller that
    /// holds the lock, and checks the size of the sealed segments itself.
    pub(crate) fn missing_apart_from_gaps(
        &self,
        partition: &PartitionDir,
    ) -> Result<Option<MissingRecords>, Error> {
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        self.check_against(&Evidence { compacting_below: Offset(i64::MAX), ..evidence }).map(most_certain)
    }

    /// The base offset of the last segment that follows an offset gap or a torn segment.
    pub(crate) fn last_gap_end(&self, log: &LogListing) -> Result<Option<Offset>, Error> {
        let ends = SegmentEnds::new(self, log, &[]);
        for (number, segment) in log.segments.iter().enumerate().skip(1).rev() {
            if ends.before(number)?.is_none_or(|end| end < segment.base_offset) {
                return Ok(Some(segment.base_offset));
            }
        }
        Ok(None)
    }

    fn find_missing(&self, partition: &PartitionDir) -> Result<Vec<MissingRecords>, Error> {
        // Read first, so that concurrent appends cannot put the evidence ahead of the log.
        let evidence = Evidence::read(self, partition, &self.list_names(&partition.path)?);
        self.check_against(&evidence)
    }

    fn check_against(&self, evidence: &Evidence<'_>) -> Result<Vec<MissingRecords>, Error> {
        let partition = evidence.partition;
        let log = self.pin_with(partition, self.is_held(), Lengths::OfLogs)?.snapshot;
        let ends = SegmentEnds::new(self, &log, &[]);
        let end = ends.before(log.segments.len())?;
        let may_have_gaps = true;
        evidence.check(&ends, end, may_have_gaps)
    }
}

/// The first loss that a power failure cannot explain, or else the first of all.
fn most_certain(found: Vec<MissingRecords>) -> Option<MissingRecords> {
    let certain = found.iter().position(|missing| !missing.may_be_unflushed);
    found.into_iter().nth(certain.unwrap_or(0))
}

/// The end offsets of a log's segments. Each is read at most once.
struct SegmentEnds<'a> {
    storage: &'a dyn Storage,
    log: &'a LogListing,
    /// The end offset of each segment, once it has been read. The value is `None` for a torn segment.
    known: Vec<OnceCell<Option<Offset>>>,
}

impl<'a> SegmentEnds<'a> {
    /// `scanned` has the end offsets that a scan has already found, by segment.
    fn new(dir: &'a LogDir, log: &'a LogListing, scanned: &[Option<Offset>]) -> Self {
        let known = log.segments.iter().enumerate().map(|(number, segment)| {
            if let Some(Some(end)) = scanned.get(number) {
                OnceCell::from(Some(*end))
            } else if segment.len == 0 {
                OnceCell::from(Some(segment.base_offset))
            } else {
                OnceCell::new()
            }
        });
        Self { storage: &**dir.storage(), log, known: known.collect() }
    }

    /// The end offset of the first `count` segments, or `None` if the last of them is torn.
    fn before(&self, count: usize) -> Result<Option<Offset>, Error> {
        let Some(last) = count.checked_sub(1) else { return Ok(Some(self.log.log_start_offset())) };
        if let Some(end) = self.known[last].get() {
            return Ok(*end);
        }
        let end = end_of(self.storage, &self.log.segments[last])?;
        Ok(*self.known[last].get_or_init(|| (!end.is_torn()).then_some(end.offset)))
    }
}

/// What the boundary between two segments shows.
enum GapVerdict {
    /// There is no offset gap, or nothing shows that it is a loss.
    NoEvidence,
    /// A segment shows signs of compaction, so compaction may also explain this gap and all later ones.
    Compacted,
    Lost(MissingRecords),
}

/// The files that refer to a partition's records.
struct Evidence<'a> {
    dir: &'a LogDir,
    partition: &'a PartitionDir,
    /// Sorted by offset.
    files: Vec<SegmentFileName>,
    epochs: Vec<LeaderEpochEntry>,
    /// The end of a compaction pass that has not reached the cleaner checkpoint, or 0.
    compacting_below: Offset,
    /// The manager's view, if this is the check before it opens the partition.
    opening: Option<&'a LockedView>,
}

impl<'a> Evidence<'a> {
    fn read(dir: &'a LogDir, partition: &'a PartitionDir, entries: &[Entry]) -> Self {
        let mut files: Vec<_> =
            entries.iter().filter_map(|entry| SegmentFileName::parse(entry.name.to_str()?)).collect();
        files.cold_sort_by_key(|name| (name.offset, name.kind));
        let compacting_below = compacting_below(entries).unwrap_or_default();
        Self { dir, partition, files, epochs: dir.leader_epochs(partition), compacting_below, opening: None }
    }

    /// Looks for each kind of loss. `end` is the log end offset, or `None` to leave the end of the log unchecked.
    /// `may_have_gaps` is false if a scan has found no offset gap between two batches.
    fn check(
        &self,
        ends: &SegmentEnds<'_>,
        end: Option<Offset>,
        may_have_gaps: bool,
    ) -> Result<Vec<MissingRecords>, Error> {
        let log = ends.log;
        let mut found: Vec<_> = end.and_then(|end| self.lost_end(log, end)).into_iter().collect();
        found.extend(self.orphan_index(ends)?);
        found.extend(self.short_closed_segment(ends, may_have_gaps)?);
        found.extend(end.and_then(|end| self.short_last_segment(log, end)));

        // The number of the first segment that may follow a gap.
        let first = if may_have_gaps {
            0
        } else if log.segments.last().is_some_and(|last| last.len == 0) {
            // The scan cannot have seen a gap before an empty last segment, because no batch follows that gap.
            log.segments.len() - 1
        } else {
            log.segments.len()
        };
        found.extend(self.lost_middle(ends, first)?);

        // This comes last, because Kafka's retention can leave the same evidence, which should not hide a real loss.
        found.extend(self.lost_start(log));
        Ok(found)
    }

    /// Finds a file that refers to an offset after `end`, the log end offset.
    fn lost_end(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        let flushed = log.recovery.recovery_point.as_broker();
        if flushed > end {
            return Some(self.missing(log, end..flushed, self.dir.root().join(RECOVERY_POINTS)));
        }

        let high_watermark = self.dir.high_watermarks.get(&log.topic_partition);
        let high_watermark =
            high_watermark.filter(|offset| *offset > end && self.is_high_watermark_current(log, end));
        // Each of these files claims that the log has reached an offset. The highest claim is reported.
        let claims = [
            high_watermark.map(|offset| (offset, self.dir.root().join(HIGH_WATERMARKS))),
            self.live(SegmentFileKind::Snapshot).last().map(|name| (name.offset, self.path(name))),
            self.epochs.last().map(|last| (last.start_offset, self.path(LEADER_EPOCHS))),
        ];
        let (offset, evidence) = claims.into_iter().flatten().max()?;
        (offset > end).then(|| self.missing(log, end..offset, evidence))
    }

    /// Whether the checkpointed high watermark describes the log as it is now. A running follower's checkpoint stays
    /// too high for several seconds after a truncation.
    fn is_high_watermark_current(&self, log: &LogListing, end: Offset) -> bool {
        // A crash can preserve such a checkpoint, and a power failure can take records that were never flushed. Neither
        // may keep a log from opening. A loss after a clean shutdown still shows once a refused open has removed the
        // shutdown marker, because the recovery point is then the old log end offset.
        let relies_on_recovery_point = self.opening.is_some()
            && !log.recovery.clean_shutdown
            && self.dir.recovery_points.get(&log.topic_partition).is_some();
        if !self.dir.is_held() && !relies_on_recovery_point {
            return true;
        }

        // Only a broker is known to write its checkpoint at short intervals.
        let belongs_to_broker = self.dir.meta_properties().is_some();
        // A truncation renames the segments that it removes.
        let is_truncating =
            self.files.iter().any(|name| name.state != SegmentFileState::Live && name.offset >= end);
        if !belongs_to_broker || is_truncating {
            return false;
        }

        let Some(last) = log.segments.last() else { return true };
        let modified_ms = |path: &Path| self.dir.storage().open(path).and_then(|file| file.modified_ms());
        match (modified_ms(&self.dir.root().join(HIGH_WATERMARKS)), modified_ms(&last.path)) {
            (Ok(checkpoint_ms), Ok(log_ms)) => {
                checkpoint_ms.saturating_sub(log_ms) >= CHECKPOINT_NEWER_MS_MIN
            }
            _ => false,
        }
    }

    /// The offset below which records were deleted on purpose, if any file shows it.
    fn deleted_below(&self, log: &LogListing) -> Option<Offset> {
        log.log_start_checkpoint.max(self.epochs.first().map(|first| first.start_offset))
    }

    /// Finds an index with entries whose `.log` file is missing, and whose base offset no other segment covers.
    fn orphan_index(&self, ends: &SegmentEnds<'_>) -> Result<Option<MissingRecords>, Error> {
        let log = ends.log;
        // A `.log` file counts even if it is named `.deleted` or `.swap`, because a segment's files are renamed one at
        // a time, and the index may still have its old name. But if no deletion was under way, and an index has both
        // names, the `.deleted` files are an older version of the segment, which compaction has replaced.
        let is_replaced = |log_file: &SegmentFileName| {
            let old_index = SegmentFileName { kind: SegmentFileKind::TimeIndex, ..*log_file };
            let new_index = SegmentFileName { state: SegmentFileState::Live, ..old_index };
            log_file.state == SegmentFileState::Deleted
                && self.files.contains(&old_index)
                && self.files.contains(&new_index)
                && !self.may_be_half_deleted(log, log_file.offset)
        };
        let log_files =
            self.files.iter().filter(|name| name.kind == SegmentFileKind::Log && !is_replaced(name));
        let base_offsets: BTreeSet<Offset> = log_files.map(|name| name.offset).cold_collect();
        let deleted_below = self.deleted_below(log);

        let indexes = self.live(SegmentFileKind::OffsetIndex).chain(self.live(SegmentFileKind::TimeIndex));
        for index in indexes.filter(|name| !base_offsets.contains(&name.offset)) {
            let next = log.segments.partition_point(|segment| segment.base_offset <= index.offset);
            let next_base = log.segments.get(next).map(|segment| segment.base_offset);
            let is_deleted_on_purpose = next_base.is_some() && next_base <= deleted_below;
            if is_deleted_on_purpose || !self.has_entries(&self.path(index)) {
                continue;
            }

            // The records are lost if no segment precedes the index, or the preceding one ends before them.
            if next == 0 || ends.before(next)?.is_some_and(|end| end <= index.offset) {
                let offsets = index.offset..next_base.unwrap_or(index.offset.next());
                return Ok(Some(self.missing(log, offsets, self.path(index))));
            }
        }
        Ok(None)
    }

    /// Whether a crash may have interrupted the deletion of the segment at `base_offset`. The `.log` file is renamed
    /// first, over that of an older version, which leaves the same names as its loss does.
    fn may_be_half_deleted(&self, log: &LogListing, base_offset: Offset) -> bool {
        if log.recovery.clean_shutdown {
            return false;
        }
        // An open removes the shutdown marker even if it refuses the log, so the next open must decide without it.
        let Some(opening) = self.opening else { return true };

        let earlier_count = log.segments.partition_point(|segment| segment.base_offset <= base_offset);
        // Without retention, only a raised log start deletes a first segment. Any leader epochs show that beforehand.
        let by_retention = earlier_count == 0 && (opening.has_retention || self.epochs.is_empty());
        let by_compaction = self.files.iter().any(|name| name.state == SegmentFileState::Swap);
        let by_truncation = match &log.segments[earlier_count..] {
            [] => true,
            // A full truncation creates its new segment first, and marks the gap before it.
            [new] if new.len == 0 => {
                new.base_offset <= self.compacting_below
                    || new.base_offset > log.recovery.recovery_point.as_broker()
            }
            _ => false,
        };
        by_retention || by_compaction || by_truncation
    }

    /// Finds a closed segment whose index has an entry in the gap before the next segment. The cleaner leaves such gaps
    /// too, and even empty segments, but it writes new indexes for them.
    fn short_closed_segment(
        &self,
        ends: &SegmentEnds<'_>,
        may_have_gaps: bool,
    ) -> Result<Option<MissingRecords>, Error> {
        let log = ends.log;
        let start = self.deleted_below(log).unwrap_or_default();
        for (number, pair) in log.segments.windows(2).enumerate() {
            let [segment, next] = pair else { unreachable!("a window has two segments") };
            // A scan sees no gap before its first batch or after its last, so it may miss one next to an empty segment.
            let needs_check = may_have_gaps || segment.len == 0 || next.len == 0;
            if !needs_check || next.base_offset <= start {
                continue;
            }
            if let Some(end) = ends.before(number + 1)?
                && let Some((_, index)) = self.indexed_beyond(segment, end.max(start)..next.base_offset)
            {
                return Ok(Some(self.missing(log, end..next.base_offset, index)));
            }
        }
        Ok(None)
    }

    /// Checks the last segment against its indexes. Until a clean shutdown trims them, they can have entries that a
    /// truncation has left behind.
    fn short_last_segment(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        // If the shutdown has recorded this very end, the index is wrong and not the log.
        let is_end_confirmed = end.0 > 0 && log.recovery.recovery_point.as_broker() == end;
        if !log.recovery.clean_shutdown || is_end_confirmed {
            return None;
        }
        let (offset, index) = self.indexed_beyond(log.segments.last()?, end..Offset(i64::MAX))?;
        Some(self.missing(log, end..offset.next(), index))
    }

    /// Looks for an index of the segment whose last entry is one of the `absent` offsets, which follow the segment's
    /// last batch. Returns that offset and the index's path.
    fn indexed_beyond(&self, segment: &SegmentInfo, absent: Range<Offset>) -> Option<(Offset, PathBuf)> {
        // Compaction replaces the files of a segment one at a time. While it has a `.swap` file, its indexes may belong
        // to the other version of the segment.
        let is_swapped = |name: &SegmentFileName| {
            name.offset == segment.base_offset && name.state == SegmentFileState::Swap
        };
        if absent.is_empty() || self.files.iter().any(is_swapped) {
            return None;
        }
        // Converts an index's relative offset to an absolute one, and keeps it only if it is absent from the log.
        let if_absent = |relative: [u8; 4]| {
            let offset = Offset(segment.base_offset.0.saturating_add(i32::from_be_bytes(relative).into()));
            absent.contains(&offset).then_some(offset)
        };

        // A time index entry is a timestamp and a relative offset. Even a small segment gets one when it is closed.
        // Indexes have no checksum, so an implausible timestamp is the best sign of garbage. If the time index is
        // garbage, neither index counts as evidence.
        let time_index = segment.path.with_extension("timeindex");
        let time_entry = self.last_entry::<{ TimeIndexEntry::BYTES }>(&time_index);
        let time_entry = time_entry.filter(|&[timestamp @ .., _, _, _, _]| {
            (0..TIMESTAMP_MS_MAX).contains(&i64::from_be_bytes(timestamp))
        });
        if time_entry.is_none() && !self.is_blank(&time_index) {
            return None;
        }

        // An offset index entry is a relative offset and a byte position. It must point after the end of the segment.
        let index = segment.path.with_extension("index");
        if let Some([relative @ .., p0, p1, p2, p3]) = self.last_entry::<{ OffsetIndexEntry::BYTES }>(&index)
        {
            let position = i32::from_be_bytes([p0, p1, p2, p3]);
            let is_after_end = u64::try_from(position).is_ok_and(|position| position >= segment.len);
            if is_after_end && let Some(offset) = if_absent(relative) {
                return Some((offset, index));
            }
        }

        let [.., r0, r1, r2, r3] = time_entry?;
        let offset = if_absent([r0, r1, r2, r3])?;
        Some((offset, time_index))
    }

    /// Whether a time index is absent, empty or filled with zeros.
    fn is_blank(&self, time_index: &Path) -> bool {
        let Ok(file) = self.dir.storage().open(time_index) else { return true };
        let mut entry = [0_u8; TimeIndexEntry::BYTES];
        read_full_at(&*file, 0, &mut entry).is_ok() && entry == [0; TimeIndexEntry::BYTES]
    }

    /// The last entry of an index, or `None` if the file is unreadable, empty, malformed or still preallocated with
    /// zeros.
    fn last_entry<const BYTES: usize>(&self, index: &Path) -> Option<[u8; BYTES]> {
        let file = self.dir.storage().open(index).ok()?;
        let size = file.size().ok().filter(|size| size.is_multiple_of(BYTES as u64))?;
        let mut tail = vec![0_u8; size.min(CHECKED_ENTRIES * BYTES as u64) as usize];
        let tail_start = size - tail.len() as u64;
        if read_full_at(&*file, tail_start, &mut tail).ok()? < tail.len() {
            return None;
        }

        // Both fields of an entry are big-endian and never negative, so their bytes compare as the numbers do.
        let (entries, _) = tail.as_chunks::<BYTES>();
        let second_field = BYTES - size_of::<i32>();
        let is_rising = entries.is_sorted_by(|a, b| a < b && a[second_field..] <= b[second_field..]);
        entries.last().copied().filter(|entry| is_rising && *entry != [0; BYTES])
    }

    /// Finds a leader epoch that starts before the first segment, unless tiering or a running deletion explains it.
    fn lost_start(&self, log: &LogListing) -> Option<MissingRecords> {
        let first = log.segments.first()?.base_offset;
        let start = self.epochs.first()?.start_offset.max(log.log_start_checkpoint.unwrap_or_default());
        // A tiered partition's first segments may be in remote storage. Kafka checkpoints the log start offset of every
        // tiered partition, so a partition that the checkpoint lacks is not tiered. Nor is a compacted topic.
        let may_be_tiered = log.topic_partition.topic != TRANSACTION_STATE_TOPIC
            && (log.log_start_checkpoint.is_some() || !self.dir.log_starts.is_readable());
        // Retention rewrites the leader epochs asynchronously, so they may lag while renamed segments are still there.
        // Only a `.log` file counts, because recovery moves the first epoch only past a deleted `.log` file.
        let is_deleting = self.files.iter().any(|name| {
            name.kind == SegmentFileKind::Log && name.state != SegmentFileState::Live && name.offset < first
        });
        (start < first && !may_be_tiered && !is_deleting)
            .then(|| self.missing(log, start..first, self.path(LEADER_EPOCHS)))
    }

    /// Finds a lost segment in the middle of the log, by checking for an offset gap before each segment, starting at
    /// segment number `first`. Only the dirty range counts, because compaction explains any gap below it.
    fn lost_middle(&self, ends: &SegmentEnds<'_>, first: usize) -> Result<Option<MissingRecords>, Error> {
        // During a compaction pass, the cleaner checkpoint does not tell where the dirty range starts.
        let log = ends.log;
        let is_from_pass = |name: &SegmentFileName| {
            !matches!(name.state, SegmentFileState::Live | SegmentFileState::Deleted)
        };
        if self.dir.is_held() || self.files.iter().any(is_from_pass) {
            return Ok(None);
        }

        let first_dirty = self.dir.cleaner_offsets.get(&log.topic_partition).unwrap_or_default();
        let deleted_logs = self
            .files
            .iter()
            .filter(|name| name.kind == SegmentFileKind::Log && name.state == SegmentFileState::Deleted);
        let deleted: BTreeSet<Offset> = deleted_logs.map(|name| name.offset).cold_collect();
        // An older version of a sealed segment shows that a pass has come this far.
        let last_replaced = log.segments.windows(2).rfind(|pair| deleted.contains(&pair[0].base_offset));
        let replaced_below = last_replaced.map(|pair| pair[1].base_offset).unwrap_or_default();
        let explained_below =
            first_dirty.max(self.compacting_below).max(replaced_below).max(log.log_start_offset());
        let snapshots: Vec<_> = self.live(SegmentFileKind::Snapshot).collect();

        // Segment 0 has no segment before it.
        for (number, segment) in log.segments.iter().enumerate().skip(first.max(1)) {
            if segment.base_offset <= explained_below {
                continue;
            }
            match self.examine_gap(ends, number, first_dirty, &snapshots)? {
                GapVerdict::NoEvidence => {}
                GapVerdict::Compacted => return Ok(None),
                // Any other deleted segment explains only the gap that it is in.
                GapVerdict::Lost(missing) if deleted.iter().any(|base| missing.offsets.contains(base)) => {}
                GapVerdict::Lost(missing) => return Ok(Some(missing)),
            }
        }
        Ok(None)
    }

    /// Decides whether a segment was lost directly before segment `number`. `snapshots` are the partition's producer
    /// snapshots, sorted by offset. Each roll takes one at the base offset of the new segment.
    ///
    /// An offset gap is a loss in either of two cases:
    ///
    /// 1. It starts at the first dirty offset, and a snapshot there shows that a segment had that base offset.
    /// 2. The segments before and after it show no sign of compaction. This also needs the cleaner checkpoint, or else
    ///    a snapshot at the start of the gap.
    fn examine_gap(
        &self,
        ends: &SegmentEnds<'_>,
        number: usize,
        first_dirty: Offset,
        snapshots: &[SegmentFileName],
    ) -> Result<GapVerdict, Error> {
        let log = ends.log;
        let has_checkpoint = self.dir.cleaner_offsets.is_readable();
        let next_base = log.segments[number].base_offset;
        let previous_number = self.segment_before_gap(log, number);
        let previous_base = log.segments[previous_number].base_offset;

        // Both cases need the checkpoint or a snapshot. Without either, do not read the end of the previous segment.
        let inner_snapshots = snapshots_between(snapshots, previous_base, next_base);
        if !has_checkpoint && inner_snapshots.is_empty() {
            return Ok(GapVerdict::NoEvidence);
        }

        let Some(previous_end) = ends.before(previous_number + 1)? else { return Ok(GapVerdict::NoEvidence) };
        if previous_end >= next_base {
            return Ok(GapVerdict::NoEvidence);
        }
        let gap = previous_end.max(first_dirty)..next_base;

        // Case 1. The cleaner deletes the snapshot of each segment that it merges into an earlier one.
        let lacks_first_dirty_segment =
            gap.start == first_dirty && first_dirty > log.segments[number - 1].base_offset;
        if lacks_first_dirty_segment
            && let Some(snapshot) = snapshots.iter().find(|name| name.offset == first_dirty)
        {
            return Ok(GapVerdict::Lost(self.missing(log, gap, self.path(snapshot))));
        }

        // Case 2.
        let evidence = if has_checkpoint {
            self.dir.root().join(CLEANER_OFFSETS)
        } else if let Some(snapshot) = inner_snapshots.iter().find(|name| name.offset == previous_end) {
            self.path(snapshot)
        } else {
            return Ok(GapVerdict::NoEvidence);
        };

        let has_enough_records = previous_base.0.abs_diff(previous_end.0) >= CONTIGUOUS_RECORDS_MIN;
        let lacks_several_offsets = gap.start.next() < gap.end;
        if !has_enough_records || !lacks_several_offsets {
            return Ok(GapVerdict::NoEvidence);
        }
        // A follower starts a segment with the gap from its leader's compaction. That is no excuse for a gap between two
        // segments, if a snapshot shows that another segment has started there.
        let may_start_late = has_checkpoint && inner_snapshots.iter().any(|name| name.offset == previous_end);
        for segment in log.segments[previous_number..].iter().filter(|segment| segment.len > 0) {
            if !is_contiguous(&**self.dir.storage(), segment, may_start_late)? {
                return Ok(GapVerdict::Compacted);
            }
        }
        Ok(GapVerdict::Lost(self.missing(log, gap, evidence)))
    }

    /// The number of the segment after which a gap before segment `number` would start.
    fn segment_before_gap(&self, log: &LogListing, number: usize) -> usize {
        // An empty segment may have lost its records, and is then part of the gap. But the cleaner empties segments
        // too. So empty segments are skipped only if compaction can be recognised: by the cleaner checkpoint, or in the
        // transaction log, where compaction almost always leaves gaps within the other segments.
        let skips_empty =
            self.dir.cleaner_offsets.is_readable() || log.topic_partition.topic == TRANSACTION_STATE_TOPIC;
        if !skips_empty {
            return number - 1;
        }
        log.segments[..number].iter().rposition(|segment| segment.len > 0).unwrap_or(number - 1)
    }

    /// Whether an index has a first entry. An unused index is empty or preallocated with zeros, and no entry is
    /// negative.
    fn has_entries(&self, index: &Path) -> bool {
        let mut entry = [0; 8];
        let read = self.dir.storage().open(index).and_then(|file| read_full_at(&*file, 0, &mut entry));
        read.is_ok_and(|read| read == entry.len()) && i64::from_be_bytes(entry) > 0
    }

    /// The files of this kind that have no suffix such as `.deleted` or `.swap`.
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

/// Those of the sorted `snapshots` whose offsets are above `after` and below `before`.
fn snapshots_between(snapshots: &[SegmentFileName], after: Offset, before: Offset) -> &[SegmentFileName] {
    let end = snapshots.partition_point(|name| name.offset < before);
    let start = snapshots.partition_point(|name| name.offset <= after).min(end);
    &snapshots[start..end]
}
