//! The memory mappings of a partition's segments during its load.
//!
//! If the mappings are kept for the whole load, the partition's hash index need not copy keys: it can read the key of
//! an older record from the log.

use std::sync::OnceLock;

use crate::format::error::Error;
use crate::log::segment::{Access, SegmentReader};
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::sys::io::{Region, Storage};

/// Opens a segment reader without allocating its buffer, for callers that use only its file.
pub(super) const UNBUFFERED: Access = Access::Positioned { buffer_bytes: 0 };

/// The distance between the addresses in [`Mappings::strides`].
const STRIDE: u64 = 1 << 20;

/// A partition's segments, each mapped on first use.
#[derive(Debug)]
pub(crate) struct Mappings<'a> {
    storage: &'a dyn Storage,
    listing: &'a LogListing,
    addresses: &'a Addresses,
    /// The mapping of each segment. The list is empty if the mappings are not kept.
    kept: Vec<OnceLock<Region>>,
    /// For each multiple of [`STRIDE`], the bytes from that address to the end of its segment. This resolves most
    /// addresses without a search for their segment.
    strides: Vec<OnceLock<Region>>,
}

impl<'a> Mappings<'a> {
    pub(crate) fn new(
        storage: &'a dyn Storage,
        listing: &'a LogListing,
        addresses: &'a Addresses,
        are_kept: bool,
    ) -> Self {
        let kept_count = if are_kept { listing.segments.len() } else { 0 };
        let stride_count = if are_kept { listing.bytes().div_ceil(STRIDE) as usize } else { 0 };
        let kept = vec![OnceLock::new(); kept_count];
        let strides = vec![OnceLock::new(); stride_count];
        Self { storage, listing, addresses, kept, strides }
    }

    /// Whether keys can be compared in the log.
    pub(crate) fn are_kept(&self) -> bool {
        !self.kept.is_empty()
    }

    /// The segments that stay mapped.
    pub(crate) fn regions(&self) -> impl Iterator<Item = &Region> {
        self.kept.iter().filter_map(OnceLock::get)
    }

    /// Opens a segment and maps its listed length.
    pub(crate) fn open(&self, number: usize) -> Result<(SegmentReader, Region), Error> {
        let SegmentInfo { path, base_offset, len, .. } = &self.listing.segments[number];
        let open = |access| SegmentReader::open(self.storage, path, *base_offset, *len, access);
        let kept = self.kept.get(number);
        if let Some(region) = kept.and_then(OnceLock::get) {
            return Ok((open(UNBUFFERED)?, region.clone()));
        }

        let reader = open(Access::Mapped)?;
        let mapped = reader.mapped().unwrap_or_else(|| Region::from(Vec::new()));
        let region = match kept {
            // Store this mapping, or use the one that another thread has stored first.
            Some(slot) => slot.get_or_init(|| mapped.clone()).clone(),
            None => mapped,
        };

        // Fill the slot of each multiple of `STRIDE` that is an address in this segment.
        let start = self.addresses.start(number);
        for stride in start.div_ceil(STRIDE)..(start + region.len() as u64).div_ceil(STRIDE) {
            let Some(slot) = self.strides.get(stride as usize) else { break };
            slot.get_or_init(|| region.slice((stride * STRIDE - start) as usize..));
        }
        Ok((reader, region))
    }

    /// The bytes between an address and the end of its segment. Empty if that segment's mapping is not kept.
    #[inline(always)]
    pub(crate) fn at(&self, address: u64) -> &[u8] {
        let (segment, position) = self.addresses.locate(address);
        let region = self.kept.get(segment).and_then(OnceLock::get);
        region.and_then(|region| region.get(position as usize..)).unwrap_or_default()
    }

    /// The first `N` bytes of [`at`](Self::at), if there are that many.
    #[inline(always)]
    pub(crate) fn first_at<const N: usize>(&self, address: u64) -> Option<&[u8; N]> {
        let stride = self.strides.get((address / STRIDE) as usize)?;
        let at = (address % STRIDE) as usize;
        match stride.get().and_then(|bytes| bytes.get(at..at + N)) {
            Some(first) => first.first_chunk(),
            // The stride's slot is empty, or the bytes are not all in the segment in which the stride starts.
            None => self.at(address).first_chunk(),
        }
    }
}
