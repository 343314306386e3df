//! The checksums that a table's checkpoint stores for each *block* of its log, usually 4 KiB. With them, a lookup can
//! check one record without reading the rest of its batch.
//!
//! ```text
//! │ n × CRC-32C of a block u32 │ n × position of the batch that holds the block's first byte u32 │
//! ```
//!
//! The blocks of each covered segment are counted from its first byte, so they match its pages. Its last block may be
//! shorter. The two arrays are separate because a lookup of a value needs only the first.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use crate::replay::scan::checkpoint::CoveredSegment;
use crate::runtime::checkpoint::{CheckedBlocks, Mismatch, TRUNCATED};
use crate::sys::io::Region;
use crate::sys::machine::crc::crc32c;

const ENTRY_LEN: usize = size_of::<u32>();

/// Both arrays, in a checkpoint or in memory.
#[derive(Debug)]
pub(super) struct LogBlocks {
    contents: Arc<CheckedBlocks>,
    /// The position of the first array, the CRCs, in `contents`.
    crcs_at: usize,
    /// The position of the second array, the batch positions, in `contents`.
    batches_at: usize,
    /// Log2 of the block size.
    pub(super) bits: u8,
    segments: Vec<SegmentExtent>,
}

/// The blocks of one segment.
#[derive(Clone, Copy, Debug)]
struct SegmentExtent {
    /// The index of its first block among the blocks of all segments.
    first_block: usize,
    /// The number of its bytes that are covered.
    len: u64,
}

/// One block of a segment.
pub(super) struct LogBlock {
    /// Its index among the blocks of all segments.
    number: usize,
    pub(super) positions: Range<usize>,
}

impl LogBlocks {
    /// Takes the arrays from `contents`, in which they must fill the bytes from `crcs_at` to the end.
    pub(super) fn new(
        contents: Arc<CheckedBlocks>,
        crcs_at: usize,
        bits: u8,
        covered: &[CoveredSegment],
    ) -> Result<Self, Mismatch> {
        let mut segments = Vec::new();
        let mut blocks = 0;
        for segment in covered {
            segments.push(SegmentExtent { first_block: blocks, len: segment.len });
            blocks += segment.len.div_ceil(1 << bits) as usize;
        }
        let batches_at = crcs_at + blocks * ENTRY_LEN;
        if batches_at + blocks * ENTRY_LEN != contents.len() {
            return Err(TRUNCATED);
        }
        Ok(Self { contents, crcs_at, batches_at, bits, segments })
    }

    /// The block of a byte position in a segment, if that is covered.
    pub(super) fn block_at(&self, segment: usize, position: u64) -> Option<LogBlock> {
        let SegmentExtent { first_block, len } = *self.segments.get(segment)?;
        if position >= len {
            return None;
        }
        let block = position >> self.bits;
        let end = ((block + 1) << self.bits).min(len);
        Some(LogBlock {
            number: first_block + block as usize,
            positions: (block << self.bits) as usize..end as usize,
        })
    }

    /// Whether a block has these bytes.
    pub(super) fn matches(&self, block: &LogBlock, bytes: &[u8]) -> Result<bool, Mismatch> {
        let entry = entry_bytes(self.crcs_at, block.number..block.number + 1);
        // Request the checksum first, so that the disk reads it and the block at the same time.
        self.contents.prefetch(entry.clone());
        let crc = crc32c(bytes);
        Ok(self.contents.get(entry)?.get_u32() == crc)
    }

    /// The position of the batch that holds a block's first byte.
    pub(super) fn first_batch(&self, block: &LogBlock) -> Result<u64, Mismatch> {
        let entry = entry_bytes(self.batches_at, block.number..block.number + 1);
        Ok(self.contents.get(entry)?.get_u32().into())
    }

    /// A copy of one segment's entries, to which the next checkpoint adds the new batches.
    pub(super) fn of_segment(&self, segment: usize) -> Result<SegmentBlocks, Mismatch> {
        let SegmentExtent { first_block, len } = self.segments[segment];
        let numbers = first_block..first_block + len.div_ceil(1 << self.bits) as usize;
        let copy = |array_at: usize| {
            let mut values = Vec::with_capacity(numbers.len());
            for piece in self.contents.pieces(entry_bytes(array_at, numbers.clone())) {
                let (entries, _) = piece?.as_chunks();
                values.extend(entries.iter().map(|entry| u32::from_be_bytes(*entry)));
            }
            Ok::<_, Mismatch>(values)
        };
        Ok(SegmentBlocks { bits: self.bits, len, crcs: copy(self.crcs_at)?, batches: copy(self.batches_at)? })
    }
}

/// The byte range of the entries for some blocks, in the array that starts at `array_at`.
fn entry_bytes(array_at: usize, numbers: Range<usize>) -> Range<usize> {
    array_at + numbers.start * ENTRY_LEN..array_at + numbers.end * ENTRY_LEN
}

/// The entries of one segment, while its batches are added.
pub(super) struct SegmentBlocks {
    bits: u8,
    len: u64,
    crcs: Vec<u32>,
    batches: Vec<u32>,
}

impl SegmentBlocks {
    pub(super) fn new(bits: u8) -> Self {
        Self { bits, len: 0, crcs: Vec::new(), batches: Vec::new() }
    }

    /// Adds the next batch.
    pub(super) fn push(&mut self, batch: &[u8]) {
        let position = u32::try_from(self.len).expect("a segment has less than 2 GiB");
        // The start of the batch fills up the last block, and extends its CRC. The rest begins new blocks.
        let free = (self.len.next_multiple_of(1 << self.bits) - self.len) as usize;
        let (in_last_block, rest) = batch.split_at(free.min(batch.len()));
        if let Some(crc) = self.crcs.last_mut() {
            *crc = crc32c::crc32c_append(*crc, in_last_block);
        }
        for block in rest.chunks(1 << self.bits) {
            self.crcs.push(crc32c(block));
            self.batches.push(position);
        }
        self.len += batch.len() as u64;
    }

    /// Encodes the two arrays of a checkpoint: the CRCs of all segments, and then their batch positions.
    pub(super) fn encode(segments: &[Self]) -> Region {
        let crcs = segments.iter().flat_map(|segment| &segment.crcs);
        let batches = segments.iter().flat_map(|segment| &segment.batches);
        let mut encoded = Vec::with_capacity(2 * ENTRY_LEN * crcs.clone().count());
        crcs.chain(batches).for_each(|value| encoded.put_u32(*value));
        Region::from(encoded)
    }
}
