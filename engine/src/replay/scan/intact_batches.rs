//! Searches a damaged segment for [survivors](crate::segment).
//!
//! A survivor after the damage proves that the damage is not a torn tail. A lenient load, which skips damage, continues
//! at the survivor.

use crate::format::batch::{HEADER_LEN, LOG_OVERHEAD, layout};
use crate::format::error::Error;
use crate::log::segment::{SegmentReader, Survivor, crc_of_range, find_survivor, search_budget};
use crate::sys::io::storage::read_full_at;

/// Inspects a segment's corrupt ranges within a byte budget, which keeps the total cost linear in the segment size.
pub(crate) struct Inspection {
    /// The bytes that may still be checksummed.
    pub(crate) budget: u64,
    last_search: Option<LastSearch>,
}

/// The position at which the last search for a survivor started, and its result.
#[derive(Clone, Copy)]
struct LastSearch {
    from: u64,
    result: Survivor,
}

impl Inspection {
    /// An inspection of a segment of `len` bytes.
    pub(crate) fn new(len: u64) -> Self {
        Self { budget: search_budget(len), last_search: None }
    }

    /// Takes bytes off the budget. Returns `false` if there are not enough left.
    pub(crate) fn spend(&mut self, bytes: u64) -> bool {
        let left = self.budget.checked_sub(bytes);
        self.budget = left.unwrap_or(0);
        left.is_some()
    }

    /// The first valid batch at or after a position.
    pub(crate) fn survivor(
        &mut self,
        reader: &SegmentReader,
        from: u64,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<Survivor, Error> {
        // The last search has already answered this, if it went over `from` without finding a batch before it.
        if let Some(last) = self.last_search
            && last.from <= from
        {
            match last.result {
                Survivor::At(position) if from <= position => return Ok(last.result),
                Survivor::None => return Ok(last.result),
                Survivor::At(_) | Survivor::Undecided => {}
            }
        }

        let survivor = find_survivor(reader.file(), from, reader.len(), &mut self.budget, is_stopped)
            .map_err(Error::io("read", reader.path()))?;
        self.last_search = Some(LastSearch { from, result: survivor });
        Ok(survivor)
    }

    /// Checks whether the bytes at a position have a valid CRC when read as a batch with magic 2. Returns `None` if
    /// they do not, or if the budget is too small for the check.
    ///
    /// The CRC covers neither the magic byte nor the base offset. So if a rejected batch passes this check, it was
    /// written completely and damaged later, and is not a torn write.
    pub(crate) fn check_ignoring_magic(
        &mut self,
        reader: &SegmentReader,
        position: u64,
    ) -> Result<Option<CompleteBatch>, Error> {
        let read_error = |source| Error::Io { operation: "read", path: reader.path().to_path_buf(), source };
        let mut prefix = [0; layout::LAST_OFFSET_DELTA.end];
        let read = read_full_at(reader.file(), position, &mut prefix).map_err(read_error)?;
        if read != prefix.len() || position > reader.len() {
            return Ok(None);
        }

        let i32_at = |at: usize| i32::from_be_bytes(std::array::from_fn(|i| prefix[at + i]));
        let size = LOG_OVERHEAD as u64 + i32_at(layout::LENGTH.start).max(0) as u64;
        if size < HEADER_LEN as u64 || size > reader.len() - position {
            return Ok(None);
        }
        let has_budget = self.spend(size);
        if !has_budget {
            return Ok(None);
        }

        let crc_start = position + crate::format::batch::CRC_START as u64;
        let computed_crc = crc_of_range(reader.file(), crc_start, position + size).map_err(read_error)?;
        let stored_crc = i32_at(layout::CRC.start).cast_unsigned();
        let base_offset = i64::from_be_bytes(std::array::from_fn(|i| prefix[i]));
        let last_offset = base_offset.wrapping_add(i64::from(i32_at(layout::LAST_OFFSET_DELTA.start)));
        Ok((computed_crc == stored_crc).then_some(CompleteBatch { last_offset }))
    }
}

/// A batch with a valid CRC, which was therefore written completely.
pub(crate) struct CompleteBatch {
    pub(crate) last_offset: i64,
}
