//! Splits a segment whose offsets are too far above its base offset for the 31 bits of an index entry (Kafka's
//! LogLoader.splitOverflowedSegment).

use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::sys::io::Storage;
use crate::sys::io::storage::remove_if_there;

/// Bytes copied at once.
const COPY_BYTES: u64 = 1 << 20;

/// One of the segments that replace the original.
struct SplitPart {
    base_offset: Offset,
    /// The byte range of its batches in the original.
    range: Range<u64>,
}

/// Replaces a segment with parts whose relative offsets fit in 31 bits, and returns their base offsets. The parts are
/// renamed from `.cleaned` to `.swap` to `.log`, one at a time as in a compaction, so a crash leaves either the old or
/// the new files. They have no indexes yet.
///
/// # Errors
/// [`Error::Io`]; [`Error::Corrupt`] if a batch cannot be read, or one ends below the base offset.
pub(crate) fn split(
    storage: &Arc<dyn Storage>,
    directory: &Path,
    segment: &Segment,
) -> Result<Vec<Offset>, Error> {
    let parts = parts(segment)?;
    let path = |base_offset: Offset, state| {
        directory.join(SegmentFileName { offset: base_offset, kind: SegmentFileKind::Log, state }.to_string())
    };
    let sync = || storage.sync_directory(directory).map_err(Error::sync(directory));

    // Make earlier renames durable first. A power loss could otherwise bring back an earlier `.swap` name, and recovery
    // discards the `.swap` files that follow a `.cleaned` file.
    sync()?;
    let bytes = segment.bytes()?;
    for SplitPart { base_offset, range } in &parts {
        let cleaned = path(*base_offset, SegmentFileState::Cleaned);
        remove_if_there(&**storage, &cleaned).map_err(Error::io("remove", &cleaned))?;
        let file = storage.create_file(&cleaned).map_err(Error::io("create", &cleaned))?;
        let part = &bytes[range.start as usize..range.end as usize];
        for (number, piece) in part.chunks(COPY_BYTES as usize).enumerate() {
            file.write_at(number as u64 * COPY_BYTES, piece).map_err(Error::io("write to", &cleaned))?;
        }
        file.sync_data().map_err(Error::sync(&cleaned))?;
    }
    sync()?;

    let rename = |base_offset: Offset, from, to| {
        let from = path(base_offset, from);
        storage.rename(&from, &path(base_offset, to)).map_err(Error::io("rename", from))
    };
    // Rename from the last part to the first. Recovery discards the `.swap` files after a `.cleaned` file, so it
    // discards all parts until the first one is renamed.
    for part in parts.iter().rev() {
        rename(part.base_offset, SegmentFileState::Cleaned, SegmentFileState::Swap)?;
        sync()?;
    }

    segment.rename(SegmentFileState::Deleted)?;
    sync()?;

    for part in &parts {
        rename(part.base_offset, SegmentFileState::Swap, SegmentFileState::Live)?;
        sync()?;
    }
    segment.delete()?;
    Ok(parts.into_iter().map(|part| part.base_offset).collect())
}

/// Divides a segment's batches into parts. The first part keeps the segment's base offset if its batches fit.
fn parts(segment: &Segment) -> Result<Vec<SplitPart>, Error> {
    let mut parts: Vec<SplitPart> = Vec::new();
    segment.visit_before_torn_tail(Offset(0), |found| {
        let batch_base = found.frame.base_offset();
        let batch_last = found.frame.last_offset();
        let range = found.position..found.position + found.size;
        if batch_last < segment.base_offset() {
            // No part can begin below the base offset of the segment that is split.
            let path = segment.path(SegmentFileKind::Log);
            let position = found.position;
            let reason = Reason::OffsetGoesBack { expected: segment.base_offset(), found: batch_base };
            return Err(Error::Corrupt(Box::new(Corruption {
                path,
                offset: batch_base,
                position,
                reason,
                transactional_id: None,
                broker: BrokerView::RefusesToLoad,
            })));
        }

        let part_base = parts.last().map_or(segment.base_offset(), |part| part.base_offset);
        let fits = batch_last.0.checked_sub(part_base.0).is_some_and(|delta| delta <= i64::from(i32::MAX));
        if !fits {
            parts.push(SplitPart { base_offset: batch_base, range });
        } else if let Some(part) = parts.last_mut() {
            part.range.end = range.end;
        } else {
            parts.push(SplitPart { base_offset: part_base, range });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(parts)
}
