//! Searches a damaged segment for intact batches, called *survivors*.
//!
//! A survivor after the damage proves that it is not a torn tail, and it is where a lenient load continues.

use crate::batch::{HEADER_LEN, LOG_OVERHEAD};
use crate::error::Error;
use crate::io::storage::read_full_at;
use crate::segment::{SegmentReader, Survivor, crc_of_range, find_survivor, search_budget};

/// Positions in a batch header.
const LENGTH_AT: usize = 8;
const CRC_AT: usize = 17;
const LAST_OFFSET_DELTA_AT: usize = 23;

/// Inspects a segment's corrupt ranges within a byte budget, which keeps the total cost linear in the segment size.
pub(crate) struct Inspection {
    /// The bytes that may still be checksummed.
    pub(crate) budget: u64,
    /// The start and result of the last search.
    found: Option<(u64, Survivor)>,
}

impl Inspection {
    pub(crate) fn new(len: u64) -> Self {
        Self { budget: search_budget(len), found: None }
    }

    /// Takes bytes off the budget. Returns `false` if there are not enough left.
    pub(crate) fn spend(&mut self, bytes: u64) -> bool {
        let left = self.budget.checked_sub(bytes);
        self.budget = left.unwrap_or(0);
        left.is_some()
    }

    /// The first valid batch at or after a position. Reuses the last result if it applies.
    pub(crate) fn survivor(
        &mut self,
        reader: &SegmentReader,
        from: u64,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<Survivor, Error> {
        match self.found {
            Some((begun, Survivor::At(at))) if begun <= from && from <= at => return Ok(Survivor::At(at)),
            Some((begun, Survivor::None)) if begun <= from => return Ok(Survivor::None),
            _ => {}
        }

        let survivor = find_survivor(reader.file(), from, reader.len(), &mut self.budget, is_stopped)
            .map_err(Error::io("read", reader.path()))?;
        self.found = Some((from, survivor));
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
    ) -> Result<Option<Whole>, Error> {
        let io = |source| Error::Io { operation: "read", path: reader.path().to_path_buf(), source };
        let mut prefix = [0; LAST_OFFSET_DELTA_AT + 4];
        let read = read_full_at(reader.file(), position, &mut prefix).map_err(io)?;
        let Some(left) = reader.len().checked_sub(position).filter(|_| read == prefix.len()) else {
            return Ok(None);
        };

        let int = |at: usize| i32::from_be_bytes(std::array::from_fn(|i| prefix[at + i]));
        let size = LOG_OVERHEAD as u64 + int(LENGTH_AT).max(0) as u64;
        if size < HEADER_LEN as u64 || size > left || !self.spend(size) {
            return Ok(None);
        }

        let crc_start = position + crate::batch::CRC_START as u64;
        let computed = crc_of_range(reader.file(), crc_start, position + size).map_err(io)?;
        let base = i64::from_be_bytes(std::array::from_fn(|i| prefix[i]));
        let crc = int(CRC_AT).cast_unsigned();
        let delta = int(LAST_OFFSET_DELTA_AT);
        Ok((computed == crc).then_some(Whole { last_offset: base.wrapping_add(i64::from(delta)) }))
    }
}

/// A batch with a valid CRC.
pub(crate) struct Whole {
    pub(crate) last_offset: i64,
}
