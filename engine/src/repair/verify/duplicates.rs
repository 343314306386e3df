//! Recognises a segment that was copied to a higher base offset, which Kafka accepts.
//!
//! Recovery checks only that each batch ends at or after the base offset (LogSegment.recover). A read uses the last
//! segment that begins at or before its offset (LocalLog.read). So if the base offset in the copy's file name is inside
//! the copy's first batch, both files load and each record is served once. But a truncation shortens only the copy, and
//! leaves the removed records in the original.

use crate::format::types::Offset;
use crate::log::SegmentInfo;
use crate::log::segment::{Frame, Next, SegmentReader};
use crate::repair::inspect::batches::ACCESS;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_full_at;

const CHUNK_BYTES: u64 = 64 << 10;

/// Whether `copy` is a duplicate: it begins with all bytes of `original`, and its base offset is inside its first
/// batch. It may be longer, because a broker may have appended to it. After a read error the result is false, and the
/// scan reports the error.
pub(super) fn is_duplicate(storage: &dyn Storage, original: &SegmentInfo, copy: &SegmentInfo) -> bool {
    original.len > 0
        && original.len <= copy.len
        && begins_below_base(storage, copy).unwrap_or(false)
        && has_prefix(storage, copy, original).unwrap_or(false)
        && last_offset_of_first_batch(storage, copy).is_some_and(|last| last >= copy.base_offset)
}

/// Whether the first batch begins below the segment's base offset. For a healthy segment, this is the only read that
/// `is_duplicate` makes.
fn begins_below_base(storage: &dyn Storage, segment: &SegmentInfo) -> Option<bool> {
    let mut first = [0; 8];
    read_full_at(&*storage.open(&segment.path).ok()?, 0, &mut first).ok()?;
    Some(Offset(i64::from_be_bytes(first)) < segment.base_offset)
}

fn has_prefix(storage: &dyn Storage, segment: &SegmentInfo, prefix: &SegmentInfo) -> Option<bool> {
    let segment_file = storage.open(&segment.path).ok()?;
    let prefix_file = storage.open(&prefix.path).ok()?;
    for position in (0..prefix.len).step_by(CHUNK_BYTES as usize) {
        let len = (prefix.len - position).min(CHUNK_BYTES) as usize;
        let mut expected = vec![0; len];
        let mut found = vec![0; len];
        let is_whole = read_full_at(&*prefix_file, position, &mut expected).ok()? == len
            && read_full_at(&*segment_file, position, &mut found).ok()? == len;
        if !is_whole || found != expected {
            return Some(false);
        }
    }
    Some(true)
}

fn last_offset_of_first_batch(storage: &dyn Storage, segment: &SegmentInfo) -> Option<Offset> {
    let mut reader =
        SegmentReader::open(storage, &segment.path, segment.base_offset, segment.len, ACCESS).ok()?;
    let Next::Frame(at) = reader.next().ok()? else { return None };
    let Frame::Batch(frame) = at.frame else { return None };
    Some(frame.last_offset())
}
