//! The bytes of a partition's segments during its load, and the keys in them.

use std::io::ErrorKind;
use std::sync::OnceLock;

use super::buffer::ReadBuffer;
use super::context::Context;
use super::direct::Direct;
use super::io_mode::IoUsed;
use super::map_builder::Candidates;
use super::scan::{Scan, SegmentContext, Stop, Window};
use crate::batch::{FramePrefix, HEADER_LEN, read_varint, read_varlong};
use crate::error::Error;
use crate::io::{Region, Storage};
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::replay::index::{BatchHead, Keys};
use crate::segment::{Access, SegmentReader};
use crate::transaction_log::{Key, decode_utf8};

/// For an open file whose own buffer is not used, and so not allocated.
const UNBUFFERED: Access = Access::Positioned { buffer_bytes: 0 };

const STRIDE: u64 = 1 << 20;
/// The size of a positioned read, if a chunk can be read in pieces. The buffer then stays in the L2 cache.
const PIECE_BYTES: u64 = 226 << 10;
/// Bytes read past the end of a chunk, for the batch that crosses it.
const OVERLAP: u64 = 1 << 10;

/// A partition's segments, each mapped on first use.
#[derive(Debug)]
pub(crate) struct Mappings<'a> {
    storage: &'a dyn Storage,
    snapshot: &'a LogListing,
    addresses: &'a Addresses,
    /// Empty unless keys are compared in the log.
    kept: Vec<OnceLock<Region>>,
    /// The rest of the segment from every multiple of [`STRIDE`], to resolve most addresses without a search.
    strides: Vec<OnceLock<Region>>,
}

impl<'a> Mappings<'a> {
    pub(crate) fn new(
        storage: &'a dyn Storage,
        snapshot: &'a LogListing,
        addresses: &'a Addresses,
        are_kept: bool,
    ) -> Self {
        let kept = snapshot.segments.iter().filter(|_| are_kept).map(|_| OnceLock::new()).collect();
        let strides =
            vec![OnceLock::new(); if are_kept { snapshot.bytes().div_ceil(STRIDE) as usize } else { 0 }];
        Self { storage, snapshot, addresses, kept, strides }
    }

    /// Whether keys can be compared in the log.
    pub(crate) fn are_kept(&self) -> bool {
        !self.kept.is_empty()
    }

    /// Opens a segment and maps its listed length.
    pub(crate) fn open(&self, number: usize) -> Result<(SegmentReader, Region), Error> {
        let SegmentInfo { path, base_offset, len, .. } = &self.snapshot.segments[number];
        let open = |access| SegmentReader::open(self.storage, path, *base_offset, *len, access);
        let kept = self.kept.get(number);
        if let Some(region) = kept.and_then(OnceLock::get) {
            return Ok((open(UNBUFFERED)?, region.clone()));
        }
        let reader = open(Access::Mapped)?;
        let region = reader.mapped().unwrap_or_else(|| Region::from(Vec::new()));
        let region = kept.map_or_else(|| region.clone(), |kept| kept.get_or_init(|| region.clone()).clone());
        let start = self.addresses.start(number);
        for stride in start.div_ceil(STRIDE)..(start + region.len() as u64).div_ceil(STRIDE) {
            let Some(slot) = self.strides.get(stride as usize) else { break };
            slot.get_or_init(|| region.slice((stride * STRIDE - start) as usize..));
        }
        Ok((reader, region))
    }

    /// The log from an address to the end of its segment, if it is mapped.
    #[inline(always)]
    fn at(&self, address: u64) -> &[u8] {
        let (segment, position) = self.addresses.locate(address);
        let region = self.kept.get(segment).and_then(OnceLock::get);
        region.and_then(|region| region.get(position as usize..)).unwrap_or_default()
    }
}

impl Keys for Mappings<'_> {
    #[inline(always)]
    fn from(&self, address: u64) -> &[u8] {
        self.at(address)
    }

    #[inline(always)]
    fn head(&self, address: u64) -> Option<&BatchHead> {
        let stride = self.strides.get((address / STRIDE) as usize)?;
        let at = (address % STRIDE) as usize;
        match stride.get().and_then(|bytes| bytes.get(at..at + size_of::<BatchHead>())) {
            Some(head) => head.first_chunk(),
            None => self.at(address).first_chunk(),
        }
    }

    #[cold]
    fn is(&self, address: u64, id: &[u8]) -> bool {
        let Some((stored, len)) = only_id(self.at(address)) else { return false };
        stored.get(..len).is_some_and(|stored| stored == id || decode_utf8(stored).as_bytes() == id)
    }
}

/// The bytes from the id of the first record of a validated, uncompressed batch, and the id's length.
#[inline(always)]
pub(crate) fn only_id(batch: &[u8]) -> Option<(&[u8], usize)> {
    let mut rest = batch.get(HEADER_LEN..)?;
    read_varint(&mut rest)?;
    rest = rest.get(1..)?;
    read_varlong(&mut rest)?;
    read_varint(&mut rest)?;
    let key_len = read_varint(&mut rest)?;
    let key = rest.get(..usize::try_from(key_len).ok()?)?;
    match Key::parse(key) {
        Ok(Key::TransactionalId(id)) => Some((&rest[4..], id.len())),
        _ => None,
    }
}

/// A worker's buffers, reused from chunk to chunk.
#[derive(Debug)]
pub(crate) struct Worker<'a, C> {
    pub(crate) scan: Scan<'a, C>,
    pub(crate) buffer: ReadBuffer,
    pub(crate) direct: Direct,
}

impl<'a, C: Candidates> Worker<'a, C> {
    pub(crate) fn new(context: &'a Context<'a>) -> Self {
        let scan = Scan::new(&context.rules, context.hasher);
        let direct = Direct::new(context.chunk_bytes);
        Self { scan, buffer: ReadBuffer::default(), direct }
    }

    /// Drops the pending reads and whatever else belongs to the current partition.
    pub(crate) fn leave(&mut self) {
        self.scan.found.leave();
        self.direct.leave();
    }
}

/// Where the bytes of a scan are.
#[derive(Debug)]
pub(crate) enum Bytes {
    /// A mapped segment.
    Mapped(Region),
    /// The worker's buffer.
    ReadBuffer,
    /// The worker's block.
    Direct,
}

impl Bytes {
    pub(crate) fn bytes<'w>(&'w self, buffer: &'w ReadBuffer, direct: &'w Direct) -> &'w [u8] {
        match self {
            Self::Mapped(region) => region,
            Self::ReadBuffer => buffer.bytes(),
            Self::Direct => direct.bytes(),
        }
    }
}

/// The bytes of one segment, as a worker gets them.
#[derive(Debug)]
pub(crate) struct Source<'a> {
    chunk_bytes: usize,
    reader: SegmentReader,
    region: Option<Region>,
    /// Whether the worker reads by direct I/O.
    is_direct: bool,
    segment: &'a SegmentInfo,
}

impl<'a> Source<'a> {
    pub(crate) fn open<C: Candidates>(
        context: &Context<'_>,
        mappings: &Mappings<'_>,
        snapshot: &'a LogListing,
        number: usize,
        worker: &mut Worker<'_, C>,
    ) -> Result<Self, Error> {
        let segment = &snapshot.segments[number];
        let SegmentInfo { path, base_offset, len, .. } = segment;
        let (reader, region) = if context.io == IoUsed::Mmap {
            let (reader, region) = mappings.open(number)?;
            (reader, Some(region))
        } else {
            (SegmentReader::open(context.storage, path, *base_offset, *len, UNBUFFERED)?, None)
        };
        let is_direct = context.io == IoUsed::Uring && *len > 0;
        if is_direct {
            worker.direct.begin(context.storage, number, segment)?;
        }
        let chunk_bytes =
            context.chunk_bytes.min(if context.threads == 1 { C::STEP_BYTES } else { usize::MAX });
        Ok(Self { chunk_bytes, reader, region, is_direct, segment })
    }

    /// Scans from a byte position until a batch starts at or after `until`, or for one chunk. Returns the window, where
    /// the scan stopped, and why.
    pub(crate) fn scan<C: Candidates>(
        &mut self,
        segment: &SegmentContext<'_>,
        worker: &mut Worker<'_, C>,
        from: u64,
        until: u64,
    ) -> Result<(Bytes, u64, Stop), Error> {
        let Worker { scan, buffer, direct, .. } = worker;
        scan.clear();
        // A chunk ends at an index entry, a little after its nominal size. Scanning that rest separately would make the next
        // chunk wait until this one is applied.
        let step = self.chunk_bytes as u64;
        let until = if until.saturating_sub(from) <= step.saturating_add(step / 4) {
            until.max(from)
        } else {
            from + step
        };
        if let Some(region) = &self.region {
            let (end, stop) = scan.run(segment, Window::exact(region, 0), from as usize, until as usize);
            return Ok((Bytes::Mapped(region.clone()), end as u64, stop));
        }
        if self.is_direct {
            let scanned =
                direct.scan(scan, segment, from, until).map_err(|fault| match fault.source.kind() {
                    ErrorKind::UnexpectedEof => self.reader.shrunk(fault.position),
                    _ => Error::io("read", &self.segment.path)(fault.source),
                });
            return scanned.map(|(end, stop)| (Bytes::Direct, end, stop));
        }
        let mut end = from;
        let piece_bytes = if C::NEEDS_WINDOW { u64::MAX } else { PIECE_BYTES };
        // Where the buffer must reach to hold the next batch, if that is known.
        let mut needed = 0;
        loop {
            let filled = (until + OVERLAP.min(step / 4))
                .min(segment.len)
                .min(end.saturating_add(piece_bytes))
                .max(needed)
                .max(end);
            // The fast path may read a few bytes before a batch.
            let start = end.saturating_sub(16) & !63;
            buffer.begin(start);
            let window = buffer.fill_window(self.reader.file(), (filled - start) as usize);
            let window = window.map_err(Error::io("read", &self.segment.path))?;
            if start + (window.len as u64) < filled {
                return Err(self.reader.shrunk(start + window.len as u64));
            }
            let at = (end - start) as usize;
            let boundary = (until.min(filled) - start) as usize;
            let (stopped, stop) = scan.run(segment, window, at, boundary);
            end = start + stopped as u64;
            match stop {
                // A batch larger than the buffer.
                Stop::NeedsBytes if stopped == at => {
                    let left = segment.len - end;
                    let prefix = FramePrefix::parse(&buffer.bytes()[at..], left);
                    needed = (end + prefix.map_or(left.min(HEADER_LEN as u64), |prefix| prefix.size))
                        .max(filled + 1);
                    if needed > segment.len {
                        return Ok((Bytes::ReadBuffer, end, Stop::Problem));
                    }
                }
                // The batch at the end of the buffer begins the next one.
                Stop::NeedsBytes if C::NEEDS_WINDOW => return Ok((Bytes::ReadBuffer, end, Stop::Full)),
                Stop::NeedsBytes => {}
                Stop::Boundary if end < until => {}
                _ => return Ok((Bytes::ReadBuffer, end, stop)),
            }
        }
    }

    /// Checks that the file was not truncated during the scan.
    pub(crate) fn check_not_shrunk(&self) -> Result<(), Error> {
        self.reader.check_not_shrunk()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, NewRecord};
    use crate::hash::IdHasher;
    use crate::io::memory::MemoryStorage;
    use crate::log::RecoveryState;
    use crate::machine::cpu::CpuKind;
    use crate::machine::lines::Lines;
    use crate::replay::index::{ApplyContext, CandidateList, Extent, Index, Mark, Newest, Side};
    use crate::transaction_log::encode_key;
    use crate::types::{Offset, TopicPartition};

    /// Whether the index finds the ids at `address` and in `batch` equal when their hashes collide.
    fn is_same_id(cpu: CpuKind, keys: &Mappings<'_>, address: u64, batch: &[u8]) -> bool {
        let (window, len) = only_id(batch).unwrap();
        let mut list = CandidateList::default();
        for address in [address, 1 << 30] {
            list.push(window, len, 0, Newest::new(address, Mark::Tombstone)).unwrap();
        }
        let mut index = Index::new(0, Lines::zeroed).unwrap();
        let hasher = &IdHasher::new(false, cpu);
        let side = &Side::default();
        let extent = &mut Extent::default();
        let with = ApplyContext { hasher, long_ids: &list.long_ids, keys, side, extent };
        assert_eq!(index.apply_exclusive(list.candidates(), with), 2);
        index.len() == 1
    }

    /// Ids that are alike in all but one byte or in their length, in batches whose lengths take one byte or two.
    #[test]
    fn keys_are_equal_only_if_their_ids_are() {
        let mut ids: Vec<Vec<u8>> = [0, 1, 20, 58, 59, 60, 61, 90].map(|len| vec![b'x'; len]).to_vec();
        ids.extend([20usize, 60, 90].map(|len| [vec![b'x'; len - 1], vec![b'y']].concat()));
        ids.push(b"yxxxxxxxxxxxxxxxxxxx".to_vec());
        let mut batches = Vec::new();
        for id in &ids {
            for value in [None, Some(&[0; 10][..]), Some(&[0; 200])] {
                // With a horizon the record's time is relative to that, and takes two bytes.
                for horizon in [None, Some(5)] {
                    let mut key = Vec::new();
                    encode_key(id, &mut key).unwrap();
                    let mut builder = BatchBuilder::new(Offset(0));
                    horizon.into_iter().for_each(|horizon| {
                        builder.delete_horizon(horizon);
                    });
                    builder
                        .push(&NewRecord { timestamp: 700, key: Some(&key), value, headers: &[] })
                        .unwrap();
                    batches.push((id, builder.build().unwrap()));
                }
            }
        }
        let storage = MemoryStorage::new();
        let bytes: Vec<u8> = batches.iter().flat_map(|(_, batch)| batch.clone()).chain([0; 64]).collect();
        let path = std::path::PathBuf::from("/t-0/00000000000000000000.log");
        let len = bytes.len() as u64;
        storage.write(&path, bytes);
        let snapshot = LogListing {
            topic_partition: TopicPartition { topic: "t".to_owned(), partition: 0 },
            directory: "/t-0".into(),
            segments: vec![SegmentInfo { base_offset: Offset(0), path, len, has_index: false }],
            log_start_checkpoint: None,
            recovery: RecoveryState::default(),
        };
        let addresses = Addresses::of(&snapshot).unwrap();
        let mappings = Mappings::new(&storage, &snapshot, &addresses, true);
        mappings.open(0).unwrap();
        let step = if cfg!(miri) { 11 } else { 1 };
        for cpu in CpuKind::all() {
            let mut address = 0;
            for (older, older_batch) in &batches {
                for (id, batch) in batches.iter().step_by(step) {
                    let is = is_same_id(cpu, &mappings, address, batch);
                    assert_eq!(is, older == id, "{} and {} bytes", older.len(), id.len());
                    assert_eq!(mappings.is(address, id), older == id);
                }
                address += older_batch.len() as u64;
            }
        }
    }
}
