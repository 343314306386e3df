//! A cursor over the batches of an open segment. Every reader uses it, so all of them detect the same corruption.
//!
//! Batches must fill the segment exactly, and their offsets must increase and stay within the segment's range (see
//! [`OffsetOrder`]). Anything else is [`Error::Corrupt`]. That includes a torn tail. Only recovery may meet one, so
//! recovery uses [`Segment::visit_before_torn_tail`] instead.
//!
//! These changes cannot be detected:
//!
//! - An offset moves within a gap that compaction or recovery has left, or a batch's leader epoch changes.
//! - Whole batches are missing, which looks like such a gap. A `Store` without replicas does notice that when it opens,
//!   by the sizes in its journal.
//! - Damage to the last batches of a closed log changes its log end offset. This is noticed only if a store's journal,
//!   or the recovery point of a clean shutdown, has the right offset.
//!
//! `Log::records`, `Fetch::records` and `Topic::read_committed` check the headers each time. `Fetch::records` has only
//! the fetched bytes, so it can miss a raised base offset in a batch that ends where the size limit ends them.
//!
//! The fetch itself checks each header only once while the log is open, and skips the headers that the process has
//! written, so its cost does not grow with its size. Its raw bytes can therefore have later damage to any header but the
//! first, as in Kafka. A remote consumer's CRC check catches most such damage, but three fields are outside the CRC. A
//! damaged length can look like an incomplete batch. A damaged base offset can make that consumer skip records or accept
//! aborted ones; a follower refuses it. A damaged leader epoch is not noticed.

use std::sync::atomic::Ordering;

use super::index::OffsetIndexEntry;
use super::index::live::LiveOffsetIndex;
use super::segment::Segment;
use crate::format::batch::cursor::{BatchCursor, Frame, FrameAt};
use crate::format::batch::{BatchFrame, OffsetError, OffsetOrder, check_before_next_batch};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::machine::prefetch::prefetch_ahead;

/// The distance between the entries of an index that is rebuilt in memory: Kafka's default.
const INDEX_INTERVAL_BYTES: u64 = 4096;
/// A search prefetches this far ahead. Each header gives the position of the next, so without prefetching the cache
/// misses could not overlap.
const SEARCH_AHEAD_BYTES: usize = 1024;

/// A position between two batches of a segment. Advancing it checks lengths and offsets, but no CRC.
#[derive(Clone, Debug)]
pub(crate) struct SegmentWalk<'a> {
    segment: &'a Segment,
    cursor: BatchCursor<'a>,
    /// The range for the remaining batches: `next` is the lowest offset that they may have, and `last` the highest.
    order: OffsetOrder,
}

impl<'a> SegmentWalk<'a> {
    /// Byte position of the next batch.
    pub(crate) fn position(&self) -> u64 {
        self.cursor.position()
    }

    /// The rest of the segment, starting with the next batch.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.cursor.rest()
    }

    /// The offsets that the remaining batches may have.
    pub(crate) fn order(&self) -> OffsetOrder {
        self.order
    }

    /// Returns the next batch, or `None` at the end of the segment.
    #[inline(always)]
    pub(crate) fn next(&mut self) -> Result<Option<FrameAt<'a>>, Error> {
        let found = match self.cursor.next() {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(None),
            Err(fault) => return Err(self.segment.corrupt(self.position(), self.order.next, fault.into())),
        };
        let last_offset = found.frame.last_offset();
        if let Err(fault) = self.order.check(found.frame.base_offset(), last_offset, self.rest()) {
            return Err(self.misplaced(found, fault));
        }
        self.order.next = last_offset.next();
        Ok(Some(found))
    }

    /// Like [`next`](Self::next), with the fast path of [`skip_usual`](Self::skip_usual).
    #[inline(always)]
    pub(crate) fn next_usual_first(&mut self) -> Result<Option<FrameAt<'a>>, Error> {
        let mut usual = None;
        self.skip_usual(self.position() + 1, |found| usual = Some(*found));
        if usual.is_some() { Ok(usual) } else { self.next() }
    }

    /// The fast path of [`next`](Self::next): advances over the batches that start before `end`, and passes each to
    /// `see`. It stops early at a batch that is unusual or invalid, about which `next` must decide.
    #[inline(always)]
    pub(crate) fn skip_usual(&mut self, end: u64, mut see: impl FnMut(&FrameAt<'a>)) {
        // The loop works on copies, which stay in registers.
        let mut position = self.position();
        let mut rest = self.rest();
        let mut order = self.order;
        while position < end
            && let Some(frame) = BatchFrame::usual(rest)
            && order.check(frame.base_offset(), frame.last_offset(), &rest[frame.size()..]).is_ok()
        {
            let size = frame.size() as u64;
            see(&FrameAt { position, size, frame: Frame::Batch(frame) });
            position += size;
            rest = &rest[frame.size()..];
            // This cannot overflow, because a usual batch starts below 2^62.
            order.next = Offset(frame.last_offset().0 + 1);
        }
        self.jump_to(position, order.next);
    }

    /// Continues at a later batch, without any check. The batches before it must end below `next_offset`.
    pub(crate) fn jump_to(&mut self, position: u64, next_offset: Offset) {
        let distance = position.saturating_sub(self.position()).min(self.rest().len() as u64);
        self.cursor.skip(distance as usize);
        self.order.next = next_offset;
    }

    /// Advances over `bytes` of whole batches, whose offsets the caller has seen increase up to `end_offset`. Only the
    /// last batch is checked, against the batch after it.
    pub(crate) fn skip_run(&mut self, bytes: usize, end_offset: Offset) -> Result<(), Error> {
        let end = self.position() + bytes as u64;
        let last_offset = Offset(end_offset.0 - 1);
        let after = &self.rest()[bytes..];
        if last_offset <= self.order.last && check_before_next_batch(last_offset, after).is_ok() {
            self.cursor.skip(bytes);
            self.order.next = end_offset;
            return Ok(());
        }

        // Check each batch, to find the one to report.
        while self.position() < end {
            if self.next()?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Stops before the first batch that ends at or after `target`, and returns that batch.
    pub(super) fn skip_to(&mut self, target: Offset) -> Result<Option<FrameAt<'a>>, Error> {
        let mut previous = None;
        let found = loop {
            // At the log end, a prefetch would search the page tables in vain, which takes longer than the whole walk.
            if self.rest().len() > SEARCH_AHEAD_BYTES {
                prefetch_ahead(self.rest(), SEARCH_AHEAD_BYTES);
            }
            // Read the next batch with a copy of the walk, and advance only if that batch ends before the target.
            let mut ahead = self.clone();
            match ahead.next()? {
                Some(found) if found.frame.last_offset() < target => previous = Some(found),
                found => break found,
            }
            *self = ahead;
        };

        // The target may be in a gap between batches. A corrupt length or last offset delta in the previous batch could
        // fake such a gap, so check that batch's CRC then.
        let is_in_gap = match found {
            Some(found) => target < found.frame.base_offset(),
            None => target <= self.order.last,
        };
        if is_in_gap && let Some(previous) = previous {
            self.segment.check_crc(&previous)?;
        }
        Ok(found)
    }

    /// Checks that `next`, the batch at the walk's position, ends before the following batch begins. This detects a
    /// corrupt last offset for a caller that does not check the CRC.
    pub(super) fn check_last_offset(&self, next: FrameAt<'_>) -> Result<(), Error> {
        let after = &self.rest()[next.size as usize..];
        check_before_next_batch(next.frame.last_offset(), after).map_err(|fault| self.misplaced(next, fault))
    }

    /// The error for a batch whose offsets are out of order.
    #[cold]
    fn misplaced(&self, found: FrameAt<'_>, fault: OffsetError) -> Error {
        // A wrong CRC is the better explanation, because then no field can be trusted.
        let reason = match found.frame.verify() {
            Err(mismatch) => mismatch.into(),
            Ok(()) => fault.into(),
        };
        self.segment.corrupt(found.position, self.order.next, reason)
    }
}

impl Segment {
    /// Starts a walk over this segment's `bytes`. `position` must be 0, or a position that another walk has reached.
    pub(crate) fn walk_at<'a>(&'a self, bytes: &'a [u8], position: u64) -> SegmentWalk<'a> {
        // The caller took `bytes` before this load, so the bound covers every batch in them.
        let last = Offset(self.offset_max.load(Ordering::Acquire));
        let order = OffsetOrder { next: self.base_offset(), last };
        SegmentWalk { segment: self, cursor: BatchCursor::new(bytes, position), order }
    }

    /// Starts a walk over a sealed segment's `bytes`, at the first batch that ends at or after `target`.
    pub(crate) fn walk_to<'a>(&'a self, bytes: &'a [u8], target: Offset) -> Result<SegmentWalk<'a>, Error> {
        let mut walk = self.walk_from(bytes, self.index_entry(target)?)?;
        walk.skip_to(target)?;
        Ok(walk)
    }

    /// Starts a walk at or before the batch of an index entry.
    pub(super) fn walk_from<'a>(
        &'a self,
        bytes: &'a [u8],
        entry: OffsetIndexEntry,
    ) -> Result<SegmentWalk<'a>, Error> {
        let mut walk = self.walk_at(bytes, u64::try_from(entry.position).unwrap_or(0));
        if walk.position() == 0 {
            return Ok(walk);
        }

        if let Ok(Some(first)) = walk.cursor.clone().next()
            && first.frame.last_offset() == entry.offset
        {
            // The index entry confirms this batch's offsets, so the previous batch is not needed.
            walk.order.next = walk.order.next.max(first.frame.base_offset());
            return Ok(walk);
        }

        // The entry does not match its batch. One of the two is damaged, or an older broker has indexed the last offset
        // of a whole append. Start from an earlier batch, so that the walk checks this batch against its predecessors.
        let mut position = self.checked_start(bytes, entry);
        if position == walk.position() {
            // That is still the entry's own batch, so use the entry before it.
            position = self.checked_start(bytes, self.index_entry(Offset(entry.offset.0 - 1))?);
        }
        Ok(self.walk_at(bytes, position))
    }

    /// Checks the CRC of one of the segment's batches.
    pub(crate) fn check_crc(&self, found: &FrameAt<'_>) -> Result<(), Error> {
        found
            .frame
            .verify()
            .map_err(|fault| self.corrupt(found.position, found.frame.base_offset(), fault.into()))
    }

    /// The position from which to scan for the offset of an index entry.
    ///
    /// The entry's own position is used if a batch starts there, and the batch's base offset is not above the entry's
    /// offset. Any other entry is wrong, so the position then comes from an index that is rebuilt in memory. Kafka
    /// trusts the file instead, and misses the records that a wrong entry hides.
    pub(super) fn checked_start(&self, bytes: &[u8], entry: OffsetIndexEntry) -> u64 {
        let Ok(position @ 1..) = u64::try_from(entry.position) else { return 0 };
        if let Ok(Some(first)) = BatchCursor::new(bytes, position).next()
            && (self.base_offset()..=entry.offset).contains(&first.frame.base_offset())
        {
            return position;
        }
        let rebuilt = self.rebuilt_index.get_or_init(|| self.rebuild_offset_index(bytes));
        u64::try_from(rebuilt.lookup(entry.offset).position).unwrap_or(0)
    }

    /// Whether a lookup found a wrong offset index entry, so that an index rebuilt in memory is in use.
    pub fn is_index_wrong(&self) -> bool {
        self.rebuilt_index.get().is_some()
    }

    /// An index of the batches before the first corrupt one.
    fn rebuild_offset_index(&self, bytes: &[u8]) -> LiveOffsetIndex {
        // `push` ignores the capacity.
        let capacity_bytes = 0;
        let index = LiveOffsetIndex::new(self.base_offset(), capacity_bytes);
        let mut walk = self.walk_at(bytes, 0);
        let mut last_indexed = 0;
        while let Ok(Some(FrameAt { position, frame, .. })) = walk.next() {
            if let Ok(at) = i32::try_from(position)
                && position - last_indexed > INDEX_INTERVAL_BYTES
            {
                index.push(OffsetIndexEntry { offset: frame.last_offset(), position: at });
                last_indexed = position;
            }
        }
        index
    }
}
