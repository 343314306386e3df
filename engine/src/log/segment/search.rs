//! Finds the batch that holds an offset in an open segment, and reads from there.
//!
//! Each search looks up the nearest entry of the offset index, and then [walks](super::walk) over the batch headers
//! from that entry. A search for the offset after a [recent append](super::append_ends) needs neither step.

use std::sync::atomic::Ordering;

use super::batches::header_prefetcher;
use super::checked_headers::CheckedRange;
use super::end::SegmentEnd;
use super::index::OffsetIndexEntry;
use super::segment::{BatchPosition, Segment, SegmentRead};
use super::walk::SegmentWalk;
use crate::format::batch::cursor::{BatchCursor, FrameAt};
use crate::format::batch::{FrameError, OffsetOrder};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::Region;

/// The place from which a reader walks to the batch that holds an offset.
#[derive(Clone, Copy, Debug)]
enum SearchStart {
    /// The end of the append that precedes the offset.
    AppendEnd { position: u64, next_offset: Offset },
    /// The nearest entry of the offset index, which may be wrong.
    Entry(OffsetIndexEntry),
}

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
        let (start, bytes) = self.search_start(target)?;
        let mut walk = self.start_walk(&bytes, start)?;
        walk.skip_to(target)?;
        let position = walk.position() as usize;
        let order = walk.order();
        Ok((bytes, position, order))
    }

    /// Where a reader's search for `target` starts, and the bytes that the reader may see.
    fn search_start(&self, target: Offset) -> Result<(SearchStart, Region), Error> {
        // The batches may still wait in memory. `visible_bytes` decides whether to write them.
        if let Some(position) = self.append_end(target).filter(|position| *position < self.written_size()) {
            let entry = OffsetIndexEntry { offset: target, position: position as i32 };
            return Ok((
                SearchStart::AppendEnd { position, next_offset: target },
                self.visible_bytes(entry)?,
            ));
        }
        let entry = self.index_entry(target)?;
        Ok((SearchStart::Entry(entry), self.visible_bytes(entry)?))
    }

    fn start_walk<'a>(&'a self, bytes: &'a [u8], start: SearchStart) -> Result<SegmentWalk<'a>, Error> {
        match start {
            SearchStart::AppendEnd { position, next_offset } => {
                let mut walk = self.walk_at(bytes, 0);
                walk.jump_to(position, next_offset);
                Ok(walk)
            }
            SearchStart::Entry(entry) => self.walk_from(bytes, entry),
        }
    }

    /// The position after the batches that end below `offset`, if a recent append has ended there.
    fn append_end(&self, offset: Offset) -> Option<u64> {
        let relative = u64::try_from(offset.0.checked_sub(self.base_offset().0)?).ok()?;
        self.append_ends.position_of(relative)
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
        // Callers read up to the result, so it must be in the file. The search below first writes what waits in memory.
        if let Some(position) = self.append_end(limit).filter(|position| *position <= self.written_size()) {
            return Ok(position);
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
    /// Cost: a search, and a check of each header that this process has neither written nor checked before. Nothing is
    /// copied, and only the segment's first read makes system calls.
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
        let (search_start, bytes) = self.search_start(start)?;
        let mut walk = self.start_walk(&bytes, search_start)?;
        let Some(first) = walk.skip_to(start)? else { return Ok(None) };

        let mut size_limit = u64::from(bytes_max);
        if at_least_one {
            size_limit = size_limit.max(first.size);
        }
        let FrameAt { position, size, frame } = first;
        let offset = frame.base_offset();
        let result = |bytes, is_first_batch_incomplete| {
            Some(SegmentRead { bytes, offset, position, is_first_batch_incomplete })
        };
        let position_limit = match position_max {
            Some(limit) if size_limit > 0 => limit,
            _ => return Ok(result(Region::from(Vec::new()), false)),
        };

        // The search has checked the first header. End the result before the first corrupt header after it.
        let mut end = position_limit.min(bytes.len() as u64).min(position + size_limit);
        let unchecked_end = end.min(self.checked_headers.written_from);
        if position + size < unchecked_end {
            end = self.find_corrupt_header(&bytes, walk, unchecked_end).unwrap_or(end);
        }

        let range = position as usize..end.max(position) as usize;
        Ok(result(bytes.into_slice(range), size_limit < size))
    }

    /// The position of the first corrupt header from that of `walk` up to `end`. Skips the headers that were checked
    /// before, and remembers those that it checks.
    fn find_corrupt_header(&self, bytes: &[u8], mut walk: SegmentWalk<'_>, end: u64) -> Option<u64> {
        while walk.position() < end {
            let position = walk.position();
            match self.checked_headers.range_from(position) {
                Some(known) if known.bytes.contains(&position) => {
                    // A damaged length can lead into the range, and the range's first header has not been checked against
                    // the batch before it. So jump only from a valid header.
                    if walk.next_usual_first().is_err() {
                        return Some(position);
                    }
                    if walk.position() < known.bytes.end {
                        walk.jump_to(known.bytes.end, known.next_offset);
                    }
                }
                next_known => {
                    let unknown_end = next_known.map_or(end, |known| end.min(known.bytes.start));
                    if let Some(corrupt) = self.check_headers(bytes, &mut walk, unknown_end) {
                        return Some(corrupt);
                    }
                }
            }
        }
        None
    }

    /// Advances `walk` over the batches that start before `end`, or returns the position of a corrupt header among them.
    /// Remembers the batches if they form a [`CheckedRange`].
    fn check_headers(&self, bytes: &[u8], walk: &mut SegmentWalk<'_>, end: u64) -> Option<u64> {
        let start = walk.position();
        // Loading the index only to prefetch with it would take longer than the walk.
        let mut prefetch_after = header_prefetcher(self.offset_index.get(), bytes, start);

        loop {
            walk.skip_usual(end, &mut prefetch_after);
            let position = walk.position();
            if position >= end {
                break;
            }
            if !matches!(walk.next(), Ok(Some(_))) {
                return Some(position);
            }
        }

        let is_last_batch_confirmed = walk.clone().next_usual_first().is_ok();
        if is_last_batch_confirmed {
            let next_offset = walk.order().next;
            self.checked_headers.insert(CheckedRange { bytes: start..walk.position(), next_offset });
        }
        None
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
