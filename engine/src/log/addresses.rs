//! Byte addresses across all segments of a log.

use super::LogListing;
use crate::format::error::Error;

/// The maximum addressable log size: 1 TiB.
const LOG_BYTES_MAX: u64 = 1 << 40;

/// Maps addresses to segments. An address is a byte position in the concatenation of all segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// Address of the first byte of each segment, ascending.
    starts: Vec<u64>,
    /// For each block of `1 << BLOCK_BITS` bytes, the last segment that starts at or before its first byte.
    blocks: Vec<u32>,
}

/// Blocks of 4 MiB keep the table of blocks small, and few segments begin inside one block.
const BLOCK_BITS: u32 = 22;

impl Addresses {
    /// Computes the addresses of a listing's segments.
    ///
    /// # Errors
    /// [`Error::LogTooLong`].
    pub(crate) fn of(listing: &LogListing) -> Result<Self, Error> {
        let mut total_bytes = 0u64;
        let mut starts = Vec::with_capacity(listing.segments.len());
        for segment in &listing.segments {
            starts.push(total_bytes);
            total_bytes = total_bytes.saturating_add(segment.len);
        }
        if total_bytes > LOG_BYTES_MAX {
            let partition = listing.topic_partition.clone();
            return Err(Error::LogTooLong { partition, bytes: total_bytes, most: LOG_BYTES_MAX });
        }

        let segment_at =
            |address: u64| starts.partition_point(|start| *start <= address).saturating_sub(1) as u32;
        let last_block = total_bytes >> BLOCK_BITS;
        let blocks = (0..=last_block).map(|block| segment_at(block << BLOCK_BITS)).collect();
        Ok(Self { starts, blocks })
    }

    /// Address of the first byte of a segment.
    #[inline(always)]
    pub(crate) fn start(&self, segment: usize) -> u64 {
        self.starts.get(segment).copied().unwrap_or(0)
    }

    /// Number of the segment that holds an address, and the byte position there.
    #[inline(always)]
    pub(crate) fn locate(&self, address: u64) -> (usize, u64) {
        let mut segment = self.blocks.get((address >> BLOCK_BITS) as usize).copied().unwrap_or(0) as usize;
        let mut start = self.start(segment);
        // If several segments begin at the same address, all but the last are empty.
        while let Some(&next) = self.starts.get(segment + 1)
            && next <= address
        {
            segment += 1;
            start = next;
        }
        (segment, address.saturating_sub(start))
    }
}
