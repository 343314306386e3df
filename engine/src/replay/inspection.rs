//! Searching a damaged segment for valid batches.

use crate::batch::{HEADER_LEN, LOG_OVERHEAD};
use crate::error::Error;
use crate::io::read_full_at;
use crate::segment::{SegmentReader, Survivor, crc_of_range, find_survivor, search_budget};

/// Looks at the bytes of one segment aside from the walk, within a budget of bytes that keeps the cost of any amount of
/// damage a multiple of the segment's size.
pub(super) struct Inspection {
    pub(super) budget: u64,
    /// The last search: where it began, and its answer.
    found: Option<(u64, Survivor)>,
}

impl Inspection {
    pub(super) fn new(len: u64) -> Self {
        Self { budget: search_budget(len), found: None }
    }

    /// Takes bytes off the budget; false if there are not enough left.
    pub(super) fn spend(&mut self, bytes: u64) -> bool {
        let left = self.budget.checked_sub(bytes);
        self.budget = left.unwrap_or(0);
        left.is_some()
    }

    /// The first whole batch behind a position. Asked again for a position before its answer, costs nothing.
    pub(super) fn survivor(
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

    /// The bytes at a position as a batch of magic 2, whatever its magic byte and base offset say: both lie outside the
    /// CRC, so a batch whose CRC is right was damaged in place and not torn. `None` if the CRC is not right, or the
    /// budget does not suffice to tell.
    pub(super) fn whole_but_for_magic(
        &mut self,
        reader: &SegmentReader,
        position: u64,
    ) -> Result<Option<Whole>, Error> {
        let io = |source| Error::Io { operation: "read", path: reader.path().to_path_buf(), source };
        let mut prefix = [0; 27];
        let read = read_full_at(reader.file(), position, &mut prefix).map_err(io)?;
        let Some(left) = reader.len().checked_sub(position).filter(|_| read == prefix.len()) else {
            return Ok(None);
        };
        let int = |at: usize| i32::from_be_bytes(std::array::from_fn(|i| prefix[at + i]));
        let size = LOG_OVERHEAD as u64 + int(8).max(0) as u64;
        if size < HEADER_LEN as u64 || size > left || !self.spend(size) {
            return Ok(None);
        }
        let crc_start = position + crate::batch::CRC_START as u64;
        let computed = crc_of_range(reader.file(), crc_start, position + size).map_err(io)?;
        let base = i64::from_be_bytes(std::array::from_fn(|i| prefix[i]));
        let (crc, delta) = (int(17).cast_unsigned(), int(23));
        Ok((computed == crc).then_some(Whole { last_offset: base.wrapping_add(i64::from(delta)) }))
    }
}

/// A batch whose CRC is right.
pub(super) struct Whole {
    pub(super) last_offset: i64,
}
