//! The format of `redrive-id-offsets`, whose entries map an id's hash to an offset.
//!
//! The file grows by [updates](crate::runtime::checkpoint::Updatable). Each appends a run, and a new linked header that lists
//! all runs.
//!
//! ```text
//! first header   "RDRVIDOF" │ version u32 │ body length u32 │ CRC-32C of the body u32 │ hash key 2 × u64
//! linked header  log start offset i64 │ end offset i64 │ anchor │ number of runs u32 │ runs │ unfinished ids
//! run            entries u64 │ length of the root u32 │ the root of a block tree
//! unfinished id  offset i64 │ length u32 │ id
//! leaf           entries, by hash
//! entry          the top 48 bits of the id's SipHash-2-4 │ offset u48
//! ```
//!
//! The runs are in log order, and each has a hash at most once. A run's tree finds a block by its *summary*, the first
//! hash in the block.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;

use bytes::{Buf, BufMut};

use crate::format::types::Offset;
use crate::replay::scan::checkpoint::CoveredSegment;
use crate::runtime::checkpoint::{
    BLOCK_BYTES, BlockSource, Blocks, Checkpoint, HeaderBytes, Leaf, Mismatch, Summary, TRUNCATED, TreeBlock,
    TreeWriter, Updatable, count, linked_header,
};
use crate::sys::io::{Region, Storage};

/// The size of each field of an entry: the hash and the offset.
const FIELD_BYTES: usize = 6;
pub(super) const ENTRY_BYTES: usize = 2 * FIELD_BYTES;
/// An entry can hold the offsets below this.
pub(super) const OFFSET_LIMIT: Offset = Offset(1 << (8 * FIELD_BYTES));

/// The key of the ids' hashes. It is random, so that clients cannot choose ids that collide.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashKey([u64; 2]);

impl HashKey {
    pub(super) fn random() -> Self {
        Self([0, 1].map(|word| RandomState::new().hash_one(word)))
    }

    pub(super) fn hash(self, id: &[u8]) -> u64 {
        #[expect(deprecated, reason = "unlike DefaultHasher, it has a fixed algorithm and takes a key")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.0[0], self.0[1]);
        hasher.write(id);
        hasher.finish() >> (64 - 8 * FIELD_BYTES)
    }

    pub(super) fn encode_first_header(self) -> Vec<u8> {
        Checkpoint::IdOffsets.format().with_prefix(self.0.map(u64::to_be_bytes).as_flattened())
    }
}

/// An id's hash and the offset of its record. Entries sort by hash, and then in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IdOffset {
    pub(super) hash: u64,
    pub(super) offset: Offset,
}

impl IdOffset {
    fn parse(bytes: &[u8; ENTRY_BYTES]) -> Self {
        let mut bytes = &bytes[..];
        Self { hash: bytes.get_uint(FIELD_BYTES), offset: Offset(bytes.get_uint(FIELD_BYTES).cast_signed()) }
    }
}

/// A leaf of a run's tree: encoded entries, sorted by hash.
pub(super) struct IdOffsetLeaf(Region);

impl IdOffsetLeaf {
    pub(super) fn iter(&self) -> impl Iterator<Item = IdOffset> {
        self.0.as_chunks().0.iter().map(IdOffset::parse)
    }

    pub(super) fn find(&self, hash: u64) -> Option<Offset> {
        let entries = self.0.as_chunks().0;
        let number = entries.binary_search_by_key(&hash, |entry| IdOffset::parse(entry).hash).ok()?;
        Some(IdOffset::parse(&entries[number]).offset)
    }
}

impl Leaf for IdOffsetLeaf {
    type Summary = FirstHash;

    fn parse(bytes: Region) -> Option<Self> {
        bytes.len().is_multiple_of(ENTRY_BYTES).then_some(Self(bytes))
    }
}

/// The summary by which a tree finds a block: the lowest hash in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstHash(pub(super) u64);

impl Summary for FirstHash {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_uint(self.0, FIELD_BYTES);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        bytes.try_get_uint(FIELD_BYTES).ok().map(Self)
    }

    /// Later blocks have higher hashes, so adding one does not change the lowest.
    fn extend(&mut self, _: &Self) {}
}

/// The entries for a range of the log.
#[derive(Clone, Debug)]
pub(super) struct IdOffsetRun {
    /// The number of entries.
    pub(super) entries: u64,
    /// The encoded root of the run's tree.
    root: Vec<u8>,
}

impl IdOffsetRun {
    /// Encodes sorted entries, and returns the blocks, which must be stored at `position`.
    pub(super) fn encode(entries: &[IdOffset], position: u64) -> (Self, Vec<u8>) {
        let mut tree = TreeWriter::at(position);
        let mut leaf = Vec::new();
        for entries in entries.chunks(BLOCK_BYTES.get().div_ceil(ENTRY_BYTES)) {
            leaf.clear();
            for IdOffset { hash, offset } in entries {
                leaf.put_uint(*hash, FIELD_BYTES);
                leaf.put_uint(offset.0.cast_unsigned(), FIELD_BYTES);
            }
            tree.push(FirstHash(entries[0].hash), &leaf);
        }
        let tree = tree.finish();
        (Self { entries: entries.len() as u64, root: tree.root }, tree.blocks)
    }

    /// The blocks below the root of the run's tree.
    pub(super) fn blocks(&self) -> Result<Blocks<IdOffsetLeaf>, Mismatch> {
        TreeBlock::parse_root(&self.root).ok_or(TRUNCATED)
    }
}

/// A linked header, which describes the file as of one update.
#[derive(Clone, Debug, Default)]
pub(super) struct IdOffsetsHeader {
    pub(super) log_start_offset: Offset,
    /// The offset after the last covered batch.
    pub(super) end_offset: Offset,
    /// The identity of the segment with the last covered batch, which ties the file to its log.
    pub(super) anchor: CoveredSegment,
    pub(super) runs: Vec<IdOffsetRun>,
    /// The ids of unfinished transactions, with the offsets of their records. Malformed UTF-8 in an id is replaced.
    pub(super) unfinished: BTreeMap<Vec<u8>, Offset>,
}

impl IdOffsetsHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_i64(self.log_start_offset.0);
        body.put_i64(self.end_offset.0);
        self.anchor.encode(&mut body);
        body.put_u32(self.runs.len() as u32);
        for IdOffsetRun { entries, root } in &self.runs {
            body.put_u64(*entries);
            body.put_u32(root.len() as u32);
            body.put_slice(root);
        }
        for (id, offset) in &self.unfinished {
            body.put_i64(offset.0);
            body.put_u32(id.len() as u32);
            body.put_slice(id);
        }
        body
    }

    fn parse(mut body: &[u8]) -> Result<Self, Mismatch> {
        let body = &mut body;
        let mut header = Self {
            log_start_offset: Offset(body.try_get_i64()?),
            end_offset: Offset(body.try_get_i64()?),
            anchor: CoveredSegment::parse(body)?,
            ..Self::default()
        };
        for _ in 0..body.try_get_u32()? {
            header.runs.push(IdOffsetRun { entries: count(body)?, root: take_sized(body)? });
        }
        while !body.is_empty() {
            let offset = Offset(body.try_get_i64()?);
            header.unfinished.insert(take_sized(body)?, offset);
        }
        let has_batch = header.anchor.len > 0 && header.anchor.base_offset < header.end_offset;
        if has_batch { Ok(header) } else { Err(Mismatch::Corrupt("the header is inconsistent")) }
    }
}

/// Reads a length of 32 bits, and then that many bytes.
fn take_sized(body: &mut &[u8]) -> Result<Vec<u8>, Mismatch> {
    let len = body.try_get_u32()?;
    body.split_off(..len as usize).map(<[u8]>::to_vec).ok_or(TRUNCATED)
}

/// A file whose headers are intact. The caller must compare its anchor with the log.
pub(super) struct Opened {
    pub(super) key: HashKey,
    pub(super) header: IdOffsetsHeader,
    /// The lengths that tell the next update where to append.
    pub(super) file: Updatable,
    /// The reader of the trees' blocks.
    pub(super) source: BlockSource,
}

impl Opened {
    pub(super) fn new(storage: &dyn Storage, directory: &Path, log_start: Offset) -> Result<Self, Mismatch> {
        let HeaderBytes { file, body, end } =
            Checkpoint::IdOffsets.open(storage, &Checkpoint::IdOffsets.path_in(directory))?;
        let mut body = &body[..];
        let key = HashKey([body.try_get_u64()?, body.try_get_u64()?]);
        let source = BlockSource::of_file(file, end)?;
        let header = linked_header(&source)?.ok_or(Mismatch::Corrupt("the newest header is damaged"))?;
        let header = IdOffsetsHeader::parse(&header)?;
        if header.log_start_offset != log_start {
            return Err(Mismatch::LogStart(header.log_start_offset, log_start));
        }
        Ok(Self { key, header, file: Updatable { start: end, len: source.len() }, source })
    }
}
