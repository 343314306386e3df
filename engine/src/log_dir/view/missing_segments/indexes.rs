//! Finds records that an offset index or a time index refers to, but that no segment has.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::evidence::{Evidence, SegmentEnds};
use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::segment::index::{OffsetIndexEntry, TimeIndexEntry};
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{LogListing, SegmentInfo};
use crate::log_dir::view::segments::intact_max_timestamp;
use crate::sys::cold::ColdCollect;
use crate::sys::io::storage::read_full_at;

/// An index counts as evidence only if this many entries at its end are in order.
const CHECKED_ENTRIES: u64 = 8;
/// A Unix time in the year 2248. Random bytes are almost never below it.
const TIMESTAMP_MS_MAX: i64 = 1 << 43;

impl Evidence<'_> {
    /// Finds an index with entries whose `.log` file is missing, and whose base offset no other segment covers.
    pub(super) fn orphan_index(&self, ends: &SegmentEnds<'_>) -> Result<Option<MissingRecords>, Error> {
        let log = ends.log;
        let log_files = self
            .files
            .iter()
            .filter(|name| name.kind == SegmentFileKind::Log && !self.is_older_version(log, name));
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

    /// The offset below which records were deleted on purpose, if any file shows it.
    fn deleted_below(&self, log: &LogListing) -> Option<Offset> {
        log.log_start_checkpoint.max(self.epochs.first().map(|first| first.start_offset))
    }

    /// Whether a `.log` file is a version that compaction has replaced. Any other `.log` file accounts for the indexes
    /// at its base offset, even with a suffix, because a segment's files are renamed one at a time.
    ///
    /// | after | `.log` | `.log.deleted` | `.timeindex` | `.timeindex.deleted` |
    /// |---|---|---|---|---|
    /// | an interrupted deletion | | yes | yes | |
    /// | a compaction | new | old | new | old |
    /// | a compaction and a loss | | old | new | old |
    /// | a compaction and an interrupted deletion | | new | new | old |
    ///
    /// The last two rows have the same names, so they count as a loss only after a clean shutdown.
    fn is_older_version(&self, log: &LogListing, log_file: &SegmentFileName) -> bool {
        let old_index = SegmentFileName { kind: SegmentFileKind::TimeIndex, ..*log_file };
        let new_index = SegmentFileName { state: SegmentFileState::Live, ..old_index };
        log_file.state == SegmentFileState::Deleted
            && self.files.contains(&old_index)
            && self.files.contains(&new_index)
            && log.recovery.clean_shutdown
    }

    /// Finds a closed segment whose index has an entry in the gap before the next segment. The cleaner leaves such gaps
    /// too, and even empty segments, but it writes new indexes for them.
    ///
    /// `may_have_gaps` is false if a scan has found no offset gap between two batches.
    pub(super) fn short_closed_segment(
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
    pub(super) fn short_last_segment(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        // If the shutdown has recorded this very end, the index is wrong and not the log.
        let is_end_confirmed = end.0 > 0 && log.recovery.recovery_point.as_broker() == end;
        if !log.recovery.clean_shutdown || is_end_confirmed {
            return None;
        }
        let (offset, index) = self.indexed_beyond(log.segments.last()?, end..Offset(i64::MAX))?;
        Some(self.missing(log, end..offset.next(), index))
    }

    /// Looks for an index of the segment whose last entry is one of the `absent` offsets, which follow the segment's
    /// last batch. Returns that offset and the index's path. If only the time index has such an entry, the whole
    /// segment is read, to tell a lost batch from a damaged entry.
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

        let [timestamp @ .., r0, r1, r2, r3] = time_entry?;
        let offset = if_absent([r0, r1, r2, r3])?;

        // An entry points to the first batch that reaches its timestamp. If the segment is intact and still has that
        // batch, the entry's offset is damaged, and shows no loss.
        let largest = intact_max_timestamp(&**self.dir.storage(), segment);
        let has_indexed_batch = largest == Some(i64::from_be_bytes(timestamp));
        (!has_indexed_batch).then_some((offset, time_index))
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

    /// Whether an index has a first entry. An unused index is empty or preallocated with zeros, and no entry is
    /// negative.
    fn has_entries(&self, index: &Path) -> bool {
        let mut entry = [0; 8];
        let read = self.dir.storage().open(index).and_then(|file| read_full_at(&*file, 0, &mut entry));
        read.is_ok_and(|read| read == entry.len()) && i64::from_be_bytes(entry) > 0
    }
}
