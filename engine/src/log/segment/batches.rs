//! Calls a visitor for each batch of an open segment, and prefetches the headers so that the loop does not wait for
//! memory.

use std::ops::ControlFlow;

use super::SegmentFileState;
use super::index::live::LiveOffsetIndex;
use super::segment::Segment;
use crate::format::batch::HEADER_LEN;
use crate::format::batch::cursor::{BatchCursor, FrameAt};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::machine::prefetch::{prefetch, prefetch_ahead};

/// Number of batch headers that are prefetched ahead of the cursor.
const PREFETCHED_HEADERS: usize = 24;
/// The offset index has no entry for most batches up to this size, so it cannot say where their headers are. For those
/// batches, the bytes that follow are prefetched instead.
const SMALL_BATCH_BYTES: u64 = 4096;
/// Prefetch distance for small batches.
const PREFETCH_BYTES: usize = 3072;

impl Segment {
    /// Calls `see` for each batch, starting at the first that ends at or after `from`, until it breaks or the
    /// segment ends. Lengths and offsets are checked, but not CRCs.
    ///
    /// Cost: only headers are read, with prefetching.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch; any error from `see`.
    pub fn visit_from(
        &self,
        from: Offset,
        mut see: impl FnMut(&FrameAt<'_>) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        // The entry is taken first, so that its batch is within the bytes.
        let start = self.index_entry(from)?;
        let bytes = self.bytes()?;
        let mut walk = self.walk_from(&bytes, start)?;
        walk.skip_to(from)?;

        let mut prefetch_after = header_prefetcher(Some(self.offset_index_end()?), &bytes, walk.position());
        while let Some(found) = walk.next()? {
            prefetch_after(&found);
            if see(&found)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Like [`visit_from`](Self::visit_from), but with the rules of Kafka's recovery: an incomplete batch ends the
    /// segment, and offsets may be in any order.
    ///
    /// # Errors
    /// Same as [`visit_from`](Self::visit_from).
    pub fn visit_before_torn_tail(
        &self,
        from: Offset,
        mut see: impl FnMut(&FrameAt<'_>) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let start = self.index_entry(from)?;
        let bytes = self.bytes()?;
        let mut cursor = BatchCursor::new(&bytes, self.checked_start(&bytes, start));
        let mut prefetch_after = header_prefetcher(Some(self.offset_index_end()?), &bytes, cursor.position());
        let mut has_started = false;
        while let Some(found) =
            cursor.next_before_torn_tail().map_err(|fault| self.frame_fault(cursor.position(), fault))?
        {
            prefetch_after(&found);
            has_started |= found.frame.last_offset() >= from;
            if has_started && see(&found)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// An upper bound for the offsets in `size` bytes at `position`, if the offset index has one. The index entry is
    /// checked against its batch, because a wrong entry could be too low.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn offset_after(&self, position: u64, size: u64) -> Result<Option<Offset>, Error> {
        // At the end of the segment, as for a consumer that has caught up, there is no later entry to search for.
        let end = self.offset_index_end()?;
        let last = end.len().checked_sub(1).and_then(|last| end.get(last));
        if last.is_none_or(|last| i64::from(last.position) < (position + size).cast_signed()) {
            return Ok(None);
        }

        let index = self.offset_index()?;
        let Some(offset) = index.upper_bound(position, size) else { return Ok(None) };
        let entry = index.lookup(offset);
        let entry_position = u64::try_from(entry.position).unwrap_or(0);
        let bytes = self.visible_bytes(entry)?;
        let batch = BatchCursor::new(&bytes, entry_position).next();
        let is_confirmed = matches!(batch, Ok(Some(batch)) if batch.frame.last_offset() == offset);
        Ok(is_confirmed.then_some(offset))
    }

    /// The state suffix of the segment's file names.
    pub fn state(&self) -> SegmentFileState {
        self.location().state
    }
}

/// Returns a function that prefetches later headers. Call that function with each batch, starting at `position`.
///
/// Each header gives the position of the next, so a plain loop stalls for 100 ns or more per large batch. The offset
/// index knows positions far ahead, and those headers are prefetched.
pub(super) fn header_prefetcher(
    index: Option<&LiveOffsetIndex>,
    bytes: &[u8],
    position: u64,
) -> impl FnMut(&FrameAt<'_>) {
    let first = index.map_or(0, |index| index.first_after(position));
    let mut entries_ahead = (first..).map_while(move |number| index?.get(number));
    let mut prefetch_header = move || {
        let at = entries_ahead.next().and_then(|entry| usize::try_from(entry.position).ok());
        if let Some([first, .., last]) = at.and_then(|at| bytes.get(at..at + HEADER_LEN)) {
            // A header may span two cache lines.
            prefetch(first);
            prefetch(last);
        }
    };

    (0..PREFETCHED_HEADERS).for_each(|_| prefetch_header());
    #[inline(always)]
    move |found: &FrameAt<'_>| {
        if found.size > SMALL_BATCH_BYTES {
            prefetch_header();
        } else {
            prefetch_ahead(bytes, found.position as usize + PREFETCH_BYTES);
        }
    }
}
