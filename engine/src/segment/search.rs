//! Finds the batch that holds an offset in an open segment, and reads from there.
//!
//! Each search looks up the nearest entry of the offset index, and then [walks](super::walk) over the batch headers
//! from that entry.

use std::sync::atomic::Ordering;

use super::end::SegmentEnd;
use super::segment::{BatchPosition, Segment, SegmentRead};
use crate::batch::cursor::{BatchCursor, FrameAt};
use crate::batch::{FrameError, OffsetOrder};
use crate::error::Error;
use crate::io::Region;
use crate::machine::prefetch::prefetch_ahead;
use crate::types::Offset;

/// Prefetch distance for the headers of a read.
const AHEAD_BYTES: usize = 2048;

impl Segment {
    /// Finds the first batch that ends at or after `target`. Cost: an index lookup and a header scan up to the next
    /// index entry.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch.
    pub fn find(&self, target: Offset) -> Result<Option<BatchPosition>, Error> {
        let start = self.index_entry(target)?;
        let bytes = self.bytes()?;
        let mut walk = self.walk_from(&bytes, start)?;
        let Some(found) = walk.skip_to(target)? else { return Ok(None) };
        let FrameAt { position, size, frame } = found;
        if frame.base_offset() < target {
            // The target is in this batch only if the batch's last offset is right, and no CRC is checked here.
            walk.check_last_offset(found)?;
        }
        Ok(Some(BatchPosition {
            position,
            size,
            base_offset: frame.base_offset(),
            last_offset: frame.last_offset(),
        }))
    }

    /// Like [`find`](Self::find), for a reader that checks each further batch itself. Returns the segment's bytes, the
    /// position of the batch (or the end, if there is none), and the offsets that the remaining batches may have.
    pub(crate) fn seek(&self, target: Offset) -> Result<(Region, usize, OffsetOrder), Error> {
        let start = self.index_entry(target)?;
        let bytes = self.visible_bytes(start)?;
        let mut walk = self.walk_from(&bytes, start)?;
        walk.skip_to(target)?;
        let position = walk.position() as usize;
        let order = walk.order();
        Ok((bytes, position, order))
    }

    /// The position after the batches that end below `limit`. `limit` must not exceed the log end offset, so appends
    /// cannot change the result. Consecutive reads usually have the same limit, so the last result is cached.
    pub(crate) fn position_of_limit(&self, limit: Offset) -> Result<u64, Error> {
        if limit <= self.base_offset() {
            return Ok(0);
        }
        let relative = limit.0.abs_diff(self.base_offset().0);
        // The cache has the relative limit in its upper 32 bits, and the position in its lower 32.
        let cached = self.read_limit.load(Ordering::Relaxed);
        if cached >> 32 == relative {
            return Ok(cached & u64::from(u32::MAX));
        }

        let start = self.index_entry(limit)?;
        let bytes = self.visible_bytes(start)?;
        let mut walk = self.walk_from(&bytes, start)?;
        if let Some(found) = walk.skip_to(limit)?
            && found.frame.base_offset() < limit
        {
            // The limit seems to be inside this batch, which is rare. The batch's last offset may be corrupt, and would
            // then hide this batch and all later ones. So check its CRC.
            self.check_crc(&found)?;
        }
        let position = walk.position();
        let fits_in_cache = relative >> 32 == 0;
        if fits_in_cache {
            self.read_limit.store(relative << 32 | position, Ordering::Relaxed);
        }
        Ok(position)
    }

    /// The position after the batches that end below `offset`. If a batch starts exactly at `offset`, it is not read,
    /// so a follower can truncate a corrupt batch.
    pub(super) fn position_of_truncation(&self, offset: Offset) -> Result<u64, Error> {
        if offset <= self.base_offset() {
            return Ok(0);
        }
        let last_kept = Offset(offset.0 - 1);
        let start = self.index_entry(last_kept)?;
        let bytes = self.bytes()?;
        let mut walk = self.walk_from(&bytes, start)?;
        let Some(found) = walk.skip_to(last_kept)? else { return Ok(walk.position()) };
        if found.frame.base_offset() <= last_kept {
            // The batch's length and last offset decide what is removed, so they must be intact.
            self.check_crc(&found)?;
        }
        let is_batch_kept = found.frame.last_offset() == last_kept;
        Ok(if is_batch_kept { found.position + found.size } else { found.position })
    }

    /// Reads from the first batch that ends at or after `start`, or returns `None` if there is no such batch.
    ///
    /// The result has at most `bytes_max` bytes, or the whole first batch if that is larger and `at_least_one` is set.
    /// It ends at `position_max` at the latest, and is empty if `position_max` is `None`. It also ends before a corrupt
    /// header, which the next read reports.
    ///
    /// Cost: a check of every header. Nothing is copied, and only the segment's first read makes system calls.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch.
    pub fn read(
        &self,
        start: Offset,
        bytes_max: u32,
        position_max: Option<u64>,
        at_least_one: bool,
    ) -> Result<Option<SegmentRead>, Error> {
        let entry = self.index_entry(start)?;
        let bytes = self.visible_bytes(entry)?;
        let mut walk = self.walk_from(&bytes, entry)?;
        let Some(first) = walk.skip_to(start)? else { return Ok(None) };

        let mut size_limit = u64::from(bytes_max);
        if at_least_one {
            size_limit = size_limit.max(first.size);
        }
        let empty = SegmentRead {
            bytes: Region::from(Vec::new()),
            offset: first.frame.base_offset(),
            position: first.position,
            is_first_batch_incomplete: false,
        };
        let position_limit = match position_max {
            Some(position) if size_limit > 0 => position,
            _ => return Ok(Some(empty)),
        };

        // Check the header of each batch in the result, and end the result before the first corrupt one.
        let mut end = position_limit.min(bytes.len() as u64).min(first.position + size_limit);
        while walk.position() < end {
            let position = walk.position();
            prefetch_ahead(walk.rest(), AHEAD_BYTES);
            let batch = walk.next();
            if batch.is_err() {
                end = position;
            }
        }

        let range = first.position as usize..end.max(first.position) as usize;
        Ok(Some(SegmentRead {
            bytes: bytes.slice(range),
            is_first_batch_incomplete: size_limit < first.size,
            ..empty
        }))
    }

    /// The offset after the last batch, or the base offset. Cost: a scan of the batches after the last index entry.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch, except an incomplete last one.
    pub fn next_offset(&self) -> Result<Offset, Error> {
        let (next_offset, _position) = self.end()?;
        Ok(next_offset)
    }

    /// Like [`next_offset`](Self::next_offset), with the byte position after the last complete batch.
    ///
    /// # Errors
    /// Same as [`next_offset`](Self::next_offset).
    pub fn end(&self) -> Result<(Offset, u64), Error> {
        let last = self.index_entry(self.offset_index_end()?.last_offset())?;
        let bytes = self.bytes()?;
        let end = self.end_before_torn_tail(&bytes, self.checked_start(&bytes, last))?;
        Ok((end.next_offset, end.position))
    }

    /// The offset after the segment's highest offset, found by a scan from the first byte that uses no index.
    pub(crate) fn end_by_walk(&self) -> Result<Offset, Error> {
        Ok(self.end_before_torn_tail(&self.bytes()?, 0)?.offset)
    }

    /// Finds the end by a scan from `position`. An incomplete last batch is tolerated, and any other unreadable batch
    /// is an error.
    fn end_before_torn_tail(&self, bytes: &[u8], position: u64) -> Result<SegmentEnd, Error> {
        let end = SegmentEnd::find(BatchCursor::new(bytes, position), self.base_offset())?;
        match end.fault {
            None | Some(FrameError::Incomplete { .. }) => Ok(end),
            Some(fault) => Err(self.frame_fault(end.position, fault)),
        }
    }
}
