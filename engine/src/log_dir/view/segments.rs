//! Finds the segments of a partition, and where they end, without changing any file.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::SegmentInfo;
use crate::log::segment::index::OffsetIndexEntry;
use crate::log::segment::index::stored::count_while;
use crate::log::segment::{
    Access, Frame, Next, SegmentEnd, SegmentFileKind, SegmentFileName, SegmentFileState, SegmentReader,
    resolve_swaps,
};
use crate::sys::cold::{ColdCollect, ColdSort};
use crate::sys::io::Storage;

/// A regular file of a partition's directory with a segment file's name.
pub(crate) struct NamedFile {
    pub(crate) name: SegmentFileName,
    pub(crate) info: SegmentInfo,
}

impl NamedFile {
    pub(crate) fn new(name: SegmentFileName, path: PathBuf, len: u64) -> Self {
        Self { name, info: SegmentInfo { base_offset: name.offset, path, len, has_index: false } }
    }
}

const BUFFER_BYTES: usize = 32 << 10;
/// A larger index is probably preallocated.
const SPARSE_INDEX_BYTES_MIN: u64 = 4 << 20;

/// Returns the segments that a broker would have after startup, sorted by base offset. A `.log.swap` file from an
/// interrupted compaction replaces the segments that it covers. Only those files are read, to find their ends.
pub(crate) fn segments(storage: &dyn Storage, files: &[NamedFile]) -> Result<Vec<SegmentInfo>, Error> {
    let names: Vec<_> = files.iter().map(|file| file.name).collect();
    let (kept, _) = resolve_swaps(&names, |swap| {
        let Some(file) = files.iter().find(|file| file.name == swap) else { return Ok(swap.offset) };
        Ok(SegmentEnd::find(open(storage, &file.info)?, swap.offset)?.offset)
    })?;

    // A segment's `.log` file and its index belong together if both are `.swap` files, or neither is.
    let key = |name: SegmentFileName, kind| (name.offset, kind, name.state == SegmentFileState::Swap);
    let kept: BTreeSet<_> = kept.into_iter().map(|name| key(name, name.kind)).cold_collect();
    let keeps = |file: &NamedFile, kind| kept.contains(&key(file.name, kind));
    let logs = files.iter().filter(|file| file.name.is_part_of_log() && keeps(file, SegmentFileKind::Log));
    let mut segments: Vec<_> = logs
        .map(|log| SegmentInfo { has_index: keeps(log, SegmentFileKind::OffsetIndex), ..log.info.clone() })
        .collect();
    segments.cold_sort_by_key(|segment| segment.base_offset);
    Ok(segments)
}

/// Finds the end of a segment. It scans from the last index entry, or from the start if the index is missing or does
/// not match.
pub(crate) fn end_of(storage: &dyn Storage, segment: &SegmentInfo) -> Result<SegmentEnd, Error> {
    let entry = last_index_entry(storage, segment);
    let tail = open_at_entry(storage, segment, entry)?;
    let has_skipped = tail.position() > 0;
    let end = SegmentEnd::find(tail, segment.base_offset)?;

    // The batches from an entry's position on reach its offset, unless they are damaged. A power loss can zero the base
    // offset of such a batch and keep the rest, and the log would then seem to have lost its earlier batches.
    if has_skipped && entry.is_some_and(|(indexed, _)| end.offset <= indexed) {
        let from_start = SegmentEnd::find(open(storage, segment)?, segment.base_offset)?;
        if from_start.offset > end.offset {
            return Ok(from_start);
        }
    }
    Ok(end)
}

/// Whether a segment has records and shows no sign of compaction.
/// With `may_start_late`, a gap before the first batch does not count.
pub(crate) fn is_contiguous(
    storage: &dyn Storage,
    segment: &SegmentInfo,
    may_start_late: bool,
) -> Result<bool, Error> {
    let mut reader = open(storage, segment)?;
    let mut next = segment.base_offset;
    while let Next::Frame(at) = reader.next()? {
        let Frame::Batch(frame) = at.frame else { return Ok(false) };
        if may_start_late && next == segment.base_offset {
            next = frame.base_offset();
        }
        next = Offset(next.0.saturating_add(frame.records_count().into()));
        if next != frame.last_offset().next() {
            return Ok(false);
        }
    }
    Ok(next > segment.base_offset)
}

/// The largest timestamp of a segment, or `None` if it is empty, unreadable or corrupt. It reads and checks every batch.
pub(crate) fn intact_max_timestamp(storage: &dyn Storage, segment: &SegmentInfo) -> Option<i64> {
    let mut reader = open(storage, segment).ok()?;
    let mut next_offset = segment.base_offset;
    let mut largest = None;
    loop {
        let frame = match reader.next().ok()? {
            Next::Frame(at) => at.frame,
            Next::End => return largest,
            Next::Bad(_) => return None,
        };
        // The CRC does not cover the base offset.
        if frame.verify().is_err() || frame.base_offset() < next_offset {
            return None;
        }

        next_offset = frame.last_offset().next();
        largest = largest.max(Some(frame.max_timestamp()));
    }
}

/// Opens a segment at its last index entry, or at the start if the index is missing or does not match.
pub(crate) fn open_at_tail(storage: &dyn Storage, segment: &SegmentInfo) -> Result<SegmentReader, Error> {
    open_at_entry(storage, segment, last_index_entry(storage, segment))
}

/// Opens a segment at the position of an index entry, or at the start if there is none or it does not match.
fn open_at_entry(
    storage: &dyn Storage,
    segment: &SegmentInfo,
    entry: Option<(Offset, u64)>,
) -> Result<SegmentReader, Error> {
    let mut reader = open(storage, segment)?;
    if let Some((offset, position)) = entry {
        reader.skip_to(position);
        let offsets = segment.base_offset..=offset;
        let matches = matches!(reader.next()?, Next::Frame(at) if offsets.contains(&at.frame.last_offset()));
        reader.skip_to(if matches { position } else { 0 });
    }
    Ok(reader)
}

fn open(storage: &dyn Storage, segment: &SegmentInfo) -> Result<SegmentReader, Error> {
    let access = Access::Positioned { buffer_bytes: BUFFER_BYTES };
    SegmentReader::open(storage, &segment.path, segment.base_offset, segment.len, access)
}

/// The last index entry that points into the segment. A binary search skips the zeros of a preallocated index.
fn last_index_entry(storage: &dyn Storage, segment: &SegmentInfo) -> Option<(Offset, u64)> {
    let index = storage.open(&segment.path.with_extension("index")).ok()?;
    let len = index.size().ok()?;
    // Search only the part of a sparse file that has data. Each read in its hole would add a page of zeros to the page
    // cache.
    let data_end = if len > SPARSE_INDEX_BYTES_MIN { index.data_end().unwrap_or(len) } else { len };
    let entries = usize::try_from(len.min(data_end)).ok()? / OffsetIndexEntry::BYTES;

    // The last entry that `count_while` finds to pass this test is also the last such entry of the index.
    let mut found = None;
    let points_into_segment = |entry: &[u8; OffsetIndexEntry::BYTES]| {
        let entry = u64::from_be_bytes(*entry);
        let relative_offset = entry >> 32;
        let position = entry & u64::from(u32::MAX);
        let is_inside = (1..segment.len).contains(&position);
        if is_inside {
            found = Some((Offset(segment.base_offset.0.saturating_add_unsigned(relative_offset)), position));
        }
        is_inside
    };
    count_while(&*index, entries, points_into_segment).ok()?;
    found
}
