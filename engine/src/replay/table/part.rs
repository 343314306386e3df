//! Maps the bytes of one part, and finds a batch in them.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::format::batch::cursor::{BatchCursor, Frame, FrameAt};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::segment::SegmentFileKind;
use crate::log::segment::segment::Segment;
use crate::sys::io::Region;
use crate::sys::machine::mapping::{Pattern, prefetch_pages};

/// A lookup prefetches a range of more than this many bytes. For fewer, the system call would slow down a warm lookup
/// too much.
const PREFETCH_FROM_BYTES: usize = 16 << 10;

/// The covered bytes of one segment. They start at its first byte, and end with a whole batch.
#[derive(Debug)]
pub(super) struct SegmentPart {
    pub(super) segment: Arc<Segment>,
    /// The number of parts before it.
    pub(super) number: usize,
    pub(super) len: u64,
    /// The address of its first byte.
    pub(super) address: u64,
    /// The ordinal of its base offset.
    pub(super) ordinal: u64,
    /// Its bytes for each [`Pattern`], mapped on first use.
    pub(super) mapped: [OnceLock<Region>; 2],
}

/// What a search for a batch looks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    /// A byte position in the segment.
    Position(u64),
    Offset(Offset),
}

impl SegmentPart {
    #[inline(always)]
    pub(super) fn bytes(&self, pattern: Pattern) -> Result<&Region, Error> {
        match self.mapped[pattern as usize].get() {
            Some(bytes) => Ok(bytes),
            None => self.map(pattern),
        }
    }

    #[cold]
    fn map(&self, pattern: Pattern) -> Result<&Region, Error> {
        let bytes = match pattern {
            Pattern::Scan => self.segment.first_bytes(self.len)?,
            Pattern::Lookup => self.segment.first_bytes_for_lookups(self.len)?,
        };
        Ok(self.mapped[pattern as usize].get_or_init(|| bytes))
    }

    #[inline(always)]
    pub(super) fn ordinal_of(&self, offset: Offset) -> u64 {
        self.ordinal + offset.0.abs_diff(self.segment.base_offset().0)
    }

    #[inline(always)]
    pub(super) fn offset_of(&self, ordinal: u64) -> Offset {
        Offset(self.segment.base_offset().0.wrapping_add_unsigned(ordinal - self.ordinal))
    }

    /// Finds the batch that holds a target, and checks its CRC. `near` is the position of a batch shortly before the
    /// target. Without it, the search starts from the offset index.
    pub(super) fn find_batch(
        &self,
        target: Target,
        near: Option<u64>,
        pattern: Pattern,
    ) -> Result<FrameAt<'_>, Error> {
        let from = near.or_else(|| self.indexed_position(target)).unwrap_or(0);
        // The offset index is only a hint, so after any error search again from the start.
        self.find_batch_from(from, target, pattern)
            .or_else(|_| self.find_batch_from(0, target, Pattern::Scan))
    }

    /// The position of a batch at or before the target, according to the offset index.
    fn indexed_position(&self, target: Target) -> Option<u64> {
        let index = self.segment.offset_index().ok()?;
        let entry = match target {
            Target::Position(position) => {
                index.first_after(position).checked_sub(1).and_then(|at| index.get(at))
            }
            Target::Offset(offset) => Some(index.lookup(offset)),
        };
        u64::try_from(entry?.position).ok()
    }

    fn find_batch_from(&self, from: u64, target: Target, pattern: Pattern) -> Result<FrameAt<'_>, Error> {
        let found = self.walk_to(from, target, pattern)?;
        let position = found.position;
        let offset = found.frame.base_offset();
        prefetch_if_long(&self.bytes(pattern)?[position as usize..][..found.size as usize], pattern);
        found.frame.verify().map_err(|fault| self.segment.corrupt(position, offset, fault.into()))?;
        // If the batch starts after the target, the target is not in the log. This test is skipped for an offset in an
        // old message format, because a compressed message there does not state its first offset.
        let is_past_target = match target {
            Target::Position(target) => target < position,
            Target::Offset(target) => target < offset && matches!(found.frame, Frame::Batch(_)),
        };
        if is_past_target { Err(self.changed(position)) } else { Ok(found) }
    }

    /// Walks over the batches that start at or after `from`, and returns the first that ends after the target. It reads
    /// only headers, and checks no CRC.
    pub(super) fn walk_to(&self, from: u64, target: Target, pattern: Pattern) -> Result<FrameAt<'_>, Error> {
        let mut cursor = BatchCursor::new(self.bytes(pattern)?, from.min(self.len));
        loop {
            let position = cursor.position();
            let found = cursor.next().map_err(|fault| self.corrupt(position, fault.into()))?;
            let found = found.ok_or_else(|| self.changed(position))?;
            let reaches_target = match target {
                Target::Position(position) => position < found.position + found.size,
                Target::Offset(offset) => offset <= found.frame.last_offset(),
            };
            if reaches_target {
                return Ok(found);
            }
        }
    }

    /// Checks the CRCs of the batches that overlap some byte positions, and returns the positions of those batches.
    pub(super) fn check_batches(&self, positions: Range<u64>, pattern: Pattern) -> Result<Range<u64>, Error> {
        let mut checked = positions.start..positions.start;
        let mut near = None;
        while checked.end < positions.end.min(self.len) {
            let found = self.find_batch(Target::Position(checked.end), near, pattern)?;
            checked = checked.start.min(found.position)..found.position + found.size;
            near = Some(checked.end);
        }
        Ok(checked)
    }

    fn corrupt(&self, position: u64, reason: Reason) -> Error {
        self.segment.corrupt(position, self.segment.base_offset(), reason)
    }

    /// The error for a location that names no record.
    #[cold]
    pub(super) fn changed(&self, position: u64) -> Error {
        let reason = "a record that the table has indexed is not there".to_owned();
        Error::Changed { path: self.segment.path(SegmentFileKind::Log), position, reason }
    }
}

/// Prefetches a long range of bytes that a lookup is about to read. The mapping for lookups has no read-ahead, so
/// without this each page would be a separate read from disk.
pub(super) fn prefetch_if_long(bytes: &[u8], pattern: Pattern) {
    if pattern == Pattern::Lookup && bytes.len() > PREFETCH_FROM_BYTES {
        prefetch_pages(bytes);
    }
}
