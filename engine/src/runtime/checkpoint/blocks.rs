//! The contents of a checkpoint, in blocks that are read and checked when they are first used. So opening a large
//! checkpoint reads only its header.
//!
//! ```text
//! │ header │ n × checksum u32 │ zeros up to a multiple of the block size │ contents, in n blocks │
//!
//! layout, in the header   length of the contents u64 │ log2 of the block size u8 │ digest u32
//! ```
//!
//! The digest is the CRC-32C of all the blocks' CRCs. Each stored checksum is its block's CRC XOR the digest, so a
//! block from another file does not match this header. The checksums need no check of their own: a wrong checksum makes
//! its block fail.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut};

use super::format::{TRUNCATED, checked, count};
use super::mismatch::Mismatch;
use crate::sys::io::{Region, StorageFile};
use crate::sys::machine::crc::crc32c;
use crate::sys::machine::mapping::prefetch_pages;
use crate::sys::threshold::Threshold;

/// Log2 of the size of a new file's blocks: one page. The values in brackets are alternatives for tests.
const BLOCK_BITS: Threshold<u8> = Threshold::new(12, &[6, 8]);
/// The block sizes that an existing file may have, as log2.
const VALID_BLOCK_BITS: Range<u8> = 6..21;
const CHECKSUM_LEN: usize = size_of::<u32>();
/// A long range is checked in pieces of this size. The next piece is prefetched while the current one is checked.
const PREFETCH_BYTES: usize = 2 << 20;

/// A set of block numbers that threads add to without a lock. It has one bit for each block.
#[derive(Debug)]
pub(crate) struct BlockSet(Vec<AtomicU64>);

impl BlockSet {
    /// An empty set for the numbers below `blocks`.
    pub(crate) fn new(blocks: usize) -> Self {
        Self((0..blocks.div_ceil(64)).map(|_| AtomicU64::new(0)).collect())
    }

    #[inline(always)]
    pub(crate) fn contains(&self, block: usize) -> bool {
        self.0[block / 64].load(Ordering::Relaxed) & (1 << (block % 64)) != 0
    }

    pub(crate) fn insert(&self, block: usize) {
        self.0[block / 64].fetch_or(1 << (block % 64), Ordering::Relaxed);
    }
}

/// The fields of a header that describe the contents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockLayout {
    /// The length of the contents in bytes.
    len: usize,
    /// Log2 of the block size.
    block_bits: u8,
    /// The CRC-32C of all the blocks' CRCs.
    digest: u32,
}

impl BlockLayout {
    pub(crate) fn encode(&self, body: &mut Vec<u8>) {
        body.put_u64(self.len as u64);
        body.put_u8(self.block_bits);
        body.put_u32(self.digest);
    }

    /// Takes a layout off the front of a header's body.
    pub(crate) fn parse(body: &mut &[u8]) -> Result<Self, Mismatch> {
        Ok(Self { len: count(body)? as usize, block_bits: block_bits(body)?, digest: body.try_get_u32()? })
    }

    fn block_bytes(&self) -> usize {
        1 << self.block_bits
    }

    fn blocks(&self) -> usize {
        self.len.div_ceil(self.block_bytes())
    }

    /// The position in the file at which the contents start, after the checksums and their padding.
    fn contents_at(&self, header_end: usize) -> usize {
        (header_end + self.blocks() * CHECKSUM_LEN).next_multiple_of(self.block_bytes())
    }
}

/// Takes the log2 of a block size off the front of a body.
pub(crate) fn block_bits(body: &mut &[u8]) -> Result<u8, Mismatch> {
    let bits = body.try_get_u8()?;
    if VALID_BLOCK_BITS.contains(&bits) {
        Ok(bits)
    } else {
        Err(Mismatch::Corrupt("a block size is invalid"))
    }
}

/// The checksums of contents that are about to be written.
pub(crate) struct BlockChecksums {
    pub(crate) layout: BlockLayout,
    crcs: Vec<u32>,
}

impl BlockChecksums {
    pub(crate) fn of(contents: &[u8]) -> Self {
        let block_bits = BLOCK_BITS.get();
        let crcs = Vec::from_iter(contents.chunks(1 << block_bits).map(crc32c));
        let digest = crc32c(&Vec::from_iter(crcs.iter().flat_map(|crc| crc.to_be_bytes())));
        Self { layout: BlockLayout { len: contents.len(), block_bits, digest }, crcs }
    }

    /// Appends the checksums and their padding to a complete header. The contents follow directly in the file.
    pub(crate) fn append_to(&self, header: &mut Vec<u8>) {
        let contents_at = self.layout.contents_at(header.len());
        self.crcs.iter().for_each(|crc| header.put_u32(crc ^ self.layout.digest));
        header.resize(contents_at, 0);
    }
}

/// Mapped contents that give out only checked bytes. A read takes from the disk only the blocks that it touches.
#[derive(Debug)]
pub(crate) struct CheckedBlocks {
    contents: Region,
    /// `None` if the contents need no check.
    checks: Option<BlockChecks>,
}

#[derive(Debug)]
struct BlockChecks {
    layout: BlockLayout,
    /// The stored checksums, and the padding after them.
    checksums: Region,
    /// The blocks that have passed their check.
    passed: BlockSet,
}

impl CheckedBlocks {
    /// Maps the contents of a file whose header ends at `header_end`. It reads none of them.
    pub(crate) fn open(
        file: &dyn StorageFile,
        header_end: u64,
        layout: BlockLayout,
    ) -> Result<Self, Mismatch> {
        let whole_file = u64::MAX;
        let bytes = file.map_for_lookups(whole_file)?;
        let header_end = header_end as usize;
        let contents_at = layout.contents_at(header_end);
        if bytes.len() != contents_at + layout.len {
            return Err(TRUNCATED);
        }
        let checksums = bytes.slice(header_end..contents_at);
        let checks = BlockChecks { layout, checksums, passed: BlockSet::new(layout.blocks()) };
        Ok(Self { contents: bytes.slice(contents_at..), checks: Some(checks) })
    }

    /// Contents that were built in memory, or checked as a whole.
    pub(crate) fn already_checked(contents: Region) -> Self {
        Self { contents, checks: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.contents.len()
    }

    /// Returns a range of the contents, after checking its blocks. A range outside the contents is a mismatch too.
    #[inline]
    pub(crate) fn get(&self, range: Range<usize>) -> Result<&[u8], Mismatch> {
        let Some(bytes) = self.contents.get(range.clone()) else { return Err(TRUNCATED) };
        if let Some(checks) = &self.checks {
            let unchecked = checks.unchecked(range);
            if !unchecked.is_empty() {
                checks.check(&self.contents, unchecked)?;
            }
        }
        Ok(bytes)
    }

    /// Checks every byte after the header now.
    pub(crate) fn check_all(&self) -> Result<(), Mismatch> {
        let Some(checks) = &self.checks else { return Ok(()) };
        let padding = &checks.checksums[checks.layout.blocks() * CHECKSUM_LEN..];
        if padding.iter().any(|byte| *byte != 0) {
            return Err(Mismatch::Corrupt("the padding is not zero"));
        }
        self.pieces(0..self.len()).try_for_each(|piece| piece.map(drop))
    }

    /// Starts to read a range that has not been used yet, so that this overlaps with other reads.
    pub(crate) fn prefetch(&self, range: Range<usize>) {
        if let Some(checks) = &self.checks
            && let Some(bytes) = self.contents.get(range.clone())
            && !checks.unchecked(range).is_empty()
        {
            prefetch_pages(bytes);
        }
    }

    /// Returns a long range as consecutive pieces, each checked as by [`get`](Self::get). Blocks that were checked
    /// earlier are prefetched too, because they may have left the page cache since.
    pub(crate) fn pieces(&self, range: Range<usize>) -> impl Iterator<Item = Result<&[u8], Mismatch>> {
        range.clone().step_by(PREFETCH_BYTES).map(move |start| {
            let this_and_next_piece = start..range.end.min(start + 2 * PREFETCH_BYTES);
            prefetch_pages(self.contents.get(this_and_next_piece).unwrap_or_default());
            self.get(start..range.end.min(start + PREFETCH_BYTES))
        })
    }
}

impl BlockChecks {
    /// The numbers of the blocks that a byte range touches, without the leading blocks that have passed their check.
    #[inline(always)]
    fn unchecked(&self, range: Range<usize>) -> Range<usize> {
        let bits = self.layout.block_bits;
        let first_block = range.start >> bits;
        let end_block = (range.end + self.layout.block_bytes() - 1) >> bits;
        let mut blocks = first_block..end_block;
        while blocks.start < blocks.end && self.passed.contains(blocks.start) {
            blocks.start += 1;
        }
        blocks
    }

    /// Verifies the checksums of these blocks, unless they have passed already, and records each block that passes.
    #[cold]
    fn check(&self, contents: &[u8], blocks: Range<usize>) -> Result<(), Mismatch> {
        let bytes_of = |blocks: Range<usize>| {
            let position = |block: usize| (block << self.layout.block_bits).min(contents.len());
            &contents[position(blocks.start)..position(blocks.end)]
        };
        if blocks.len() > 1 {
            // Without a prefetch, each page fault would be a separate disk request.
            prefetch_pages(bytes_of(blocks.clone()));
        }
        for block in blocks.filter(|block| !self.passed.contains(*block)) {
            let stored = (&self.checksums[block * CHECKSUM_LEN..]).get_u32();
            checked(bytes_of(block..block + 1), stored ^ self.layout.digest)?;
            self.passed.insert(block);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::sys::io::Storage;
    use crate::sys::io::memory::MemoryStorage;

    const HEADER: &[u8] = b"header";

    /// Two whole blocks and 100 bytes, which start at byte 4096 of the file.
    fn file(fill: u8) -> (Vec<u8>, BlockLayout) {
        let contents = vec![fill; 8292];
        let checksums = BlockChecksums::of(&contents);
        let mut file = HEADER.to_vec();
        checksums.append_to(&mut file);
        file.extend(contents);
        (file, checksums.layout)
    }

    fn open(file: &[u8], layout: BlockLayout) -> Result<CheckedBlocks, Mismatch> {
        let storage = MemoryStorage::new();
        let path = Path::new("/log/checkpoint");
        storage.write(path, file);
        CheckedBlocks::open(&*storage.open(path).unwrap(), HEADER.len() as u64, layout)
    }

    #[test]
    fn damage_in_a_block_or_its_checksum_fails_only_the_ranges_that_touch_that_block() {
        let (intact, layout) = file(7);
        for damaged_at in [8192, 12_287, HEADER.len() + 4] {
            let mut file = intact.clone();
            file[damaged_at] ^= 1;
            let blocks = open(&file, layout).unwrap();
            assert_eq!(blocks.get(0..4096).unwrap(), [7; 4096]);
            assert_eq!(blocks.get(8192..8292).unwrap(), [7; 100]);
            for range in [4095..4097, 4096..4097, 8191..8193, 0..8292] {
                assert!(blocks.get(range.clone()).is_err(), "{range:?} with byte {damaged_at} damaged");
            }
            assert!(blocks.pieces(0..8292).any(|piece| piece.is_err()));
        }
    }

    #[test]
    fn blocks_and_checksums_of_another_file_do_not_match_the_header() {
        let (other, _) = file(8);
        assert!(open(&other, file(7).1).unwrap().get(0..1).is_err());
    }

    #[test]
    fn a_wrong_file_length_or_a_range_past_the_end_is_a_mismatch() {
        let (file, layout) = file(7);
        assert!(open(&file[..file.len() - 1], layout).is_err());
        assert!(open(&file, layout).unwrap().get(8000..8293).is_err());
    }
}
