//! Iteration over the batches of an open segment.

use std::ops::ControlFlow;

use super::SegmentFileState;
use super::segment::Segment;
use crate::batch::HEADER_LEN;
use crate::batch::cursor::{BatchCursor, FrameAt};
use crate::error::Error;
use crate::machine::prefetch::{prefetch, prefetch_ahead};
use crate::types::Offset;

/// Number of batch headers that are prefetched ahead of the cursor.
const PREFETCHED_HEADERS: usize = 24;
/// Batches up to this size are too dense for the offset index, so the bytes that follow are prefetched instead.
const SMALL_BATCH_BYTES: u64 = 4096;
/// Prefetch distance for small batches.
const PREFETCH_BYTES: usize = 1536;

impl Segment {
    /// Calls `see` for each batch, starting at the first that ends at or after `from`, until it breaks or the
    /// complete batches run out. CRCs are not checked.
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
        self.visit_runs_from(from, |found, _| Ok(see(found)?.map_continue(|()| 0)))
    }

    /// Like [`visit_from`](Self::visit_from), for callers with a fast path. `see` also gets the bytes after its
    /// batch, and returns how many it consumed, which must be whole batches.
    pub(crate) fn visit_runs_from(
        &self,
        from: Offset,
        see: impl FnMut(&FrameAt<'_>, &[u8]) -> Result<ControlFlow<(), usize>, Error>,
    ) -> Result<(), Error> {
        self.find(from)?.map_or(Ok(()), |first| self.visit_at(first.position, see))
    }

    /// Like [`visit_runs_from`](Self::visit_runs_from), starting at a byte position.
    ///
    /// Each header gives the position of the next, so a plain loop stalls for 100 ns or more per large batch. The offset
    /// index knows positions far ahead, and those headers are prefetched.
    pub(super) fn visit_at(
        &self,
        position: u64,
        mut see: impl FnMut(&FrameAt<'_>, &[u8]) -> Result<ControlFlow<(), usize>, Error>,
    ) -> Result<(), Error> {
        let region = self.bytes()?;
        let index = self.offset_index_end()?;
        let bytes = &region[..];
        let mut ahead = (index.first_after(position)..).map_while(|entry| index.get(entry));
        let mut prefetch_header = || {
            let at = ahead.next().and_then(|entry| usize::try_from(entry.position).ok());
            if let Some([first, .., last]) = at.and_then(|at| bytes.get(at..at + HEADER_LEN)) {
                // A header may span two cache lines.
                prefetch(first);
                prefetch(last);
            }
        };
        (0..PREFETCHED_HEADERS).for_each(|_| prefetch_header());
        let mut cursor = BatchCursor::new(bytes, position);
        while let Some(found) = self.next_batch(&mut cursor)? {
            if found.size > SMALL_BATCH_BYTES {
                prefetch_header();
            } else {
                prefetch_ahead(bytes, found.position as usize + PREFETCH_BYTES);
            }
            let ControlFlow::Continue(consumed) = see(&found, cursor.rest())? else { break };
            cursor = BatchCursor::new(bytes, cursor.position() + consumed as u64);
        }
        Ok(())
    }

    /// An upper bound for the offsets in `size` bytes at `position`, if the offset index has one. The entry is
    /// checked against its batch, because a wrong one could be too low.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn offset_after(&self, position: u64, size: u64) -> Result<Option<Offset>, Error> {
        let index = self.offset_index()?;
        let Some(offset) = index.upper_bound(position, size) else { return Ok(None) };
        let start = index.lookup(offset);
        let at = u64::try_from(start.position).unwrap_or(0);
        let bytes = self.visible_bytes(start)?;
        let found = BatchCursor::new(&bytes, at).next();
        Ok(matches!(found, Ok(Some(found)) if found.frame.last_offset() == offset).then_some(offset))
    }

    /// The state suffix of the segment's file names.
    pub fn state(&self) -> SegmentFileState {
        self.location().state
    }
}
