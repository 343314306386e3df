//! The checkpoint of a partition of `__consumer_offsets`: its whole state at one offset.
//!
//! ```text
//! │ header │ the blocks of the groups' tree │ n × pending offset │
//!
//! header   "RDRVOFFS" │ version u32 │ body length u32 │ CRC-32C of the body u32 │ body
//! body     log start offset i64 │ end offset i64 │ live bytes u64 │ length of the groups u64
//!          CRC-32C of the pending offsets u32 │ segment │ the root of the tree
//! pending  producer id i64 │ group │ topic │ partition i32 │ log offset i64 │ value
//! ```
//!
//! Integers are big-endian, and the other fields are as in the [packed groups](super::packed). A load reads the header and the
//! pending offsets. Each block of the [tree](super::tree) is checked when it is first read.
//!
//! Version 1 has one run of packed groups in place of the blocks, and no root. Its CRC also covers the groups, so a load checks
//! the whole file.
//!
//! Unlike the other checkpoints it has values and no addresses, so compaction below its end does not outdate it. It only has
//! to be of this log's history. So it covers one segment, its *anchor*, which holds the last batch that it has applied.
//! Compaction may also have removed tombstones and markers after its end: the caller must check that no offset is missing there.

use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::packed::{PackedGroups, put_sized, take_sized};
use super::stored::{CommittedGroups, StoredOffset, StoredPending};
use super::tree::{EncodedGroups, GroupTree};
use crate::block_tree::{BlockSource, SMALL_TREE_BYTES};
use crate::error::Error;
use crate::io::StorageFile;
use crate::io::storage::replace_checkpoint;
use crate::log::{Log, LogVersion, LogView, SegmentInfo};
use crate::machine::crc::crc32c;
use crate::replay::checkpoint::{
    CoveredSegment, Format, HeaderBytes, Mismatch, TRUNCATED, UNPACED, checked, count, read,
};
use crate::replay::open_log::PinnedFiles;
use crate::segment::SegmentFileKind;
use crate::transaction_log::decode_utf8;
use crate::types::{Offset, ProducerId, TopicPartition};

const FILE: &str = "redrive-offsets-checkpoint";
const FORMAT: Format =
    Format { magic: *b"RDRVOFFS", version: 2, other_magic: "it does not start with RDRVOFFS" };
const FORMAT_V1: Format = Format { version: 1, ..FORMAT };

/// The identity of the segment in which a checkpoint ends, up to that end.
#[derive(Clone)]
pub(crate) struct Anchor {
    /// The log's version when the segment was read.
    version: LogVersion,
    covered: CoveredSegment,
}

impl Anchor {
    /// Reads the part of the segment that `earlier` does not cover. `None` if the log has lost the batch before `end`.
    pub(crate) fn new(log: &Log, end: Offset, earlier: Option<&Self>) -> Result<Option<Self>, Error> {
        let view = log.view();
        let Some((files, info)) = segment_up_to(log, &view, end)? else { return Ok(None) };
        let earlier =
            earlier.filter(|earlier| earlier.covered.base_offset == info.base_offset && earlier.is_in(&view));
        let covered = CoveredSegment::read_after(earlier.map(|it| &it.covered), &files, &info, UNPACED)?;
        Ok(Some(Self { version: view.version(), covered }))
    }

    /// Whether the segment has not been replaced.
    pub(crate) fn is_in(&self, view: &LogView) -> bool {
        let base_offset = self.covered.base_offset;
        view.version().change_since(&self.version, base_offset).keeps_segments_from(base_offset)
    }
}

/// The contents of the file. `G` is the form of the groups, in which they are read or written.
pub(crate) struct OffsetsCheckpoint<G> {
    pub(crate) log_start_offset: Offset,
    /// The offset after the last batch that was applied.
    pub(crate) end_offset: Offset,
    /// The size of the keys and values of the committed offsets.
    pub(crate) live_bytes: u64,
    pub(crate) anchor: Anchor,
    pub(crate) groups: G,
    pub(crate) pending: Vec<StoredPending>,
}

impl OffsetsCheckpoint<Arc<dyn CommittedGroups>> {
    /// Reads a log's checkpoint, unless `is_too_old` rejects its end offset. Also returns whether the file has the current version.
    pub(crate) fn read(log: &Log, is_too_old: &dyn Fn(Offset) -> bool) -> Result<(Self, bool), Mismatch> {
        let open = |format: &Format| format.open(&*log.storage(), &log.directory().join(FILE));
        let (has_tree, HeaderBytes { file, body, end }) = match open(&FORMAT) {
            Err(Mismatch::Version(1)) => (false, open(&FORMAT_V1)?),
            opened => (true, opened?),
        };
        let body = &mut &body[..];
        let log_start_offset = Offset(body.try_get_i64()?);
        let end_offset = Offset(body.try_get_i64()?);
        let live_bytes = count(body)?;
        let groups_len = count(body)?;
        let crc = body.try_get_u32()?;
        let covered = CoveredSegment::parse(body)?;

        if log_start_offset != log.log_start_offset() {
            return Err(Mismatch::LogStart(log_start_offset, log.log_start_offset()));
        }
        let view = log.view();
        let (files, info) = segment_up_to(log, &view, end_offset)?
            .filter(|(_, info)| info.len == covered.len)
            .ok_or(Mismatch::Segment(covered.base_offset, "was compacted or truncated"))?;
        if is_too_old(end_offset) {
            return Err(Mismatch::Unsuitable("a replay is faster than applying the records after it"));
        }
        CoveredSegment::check_all(&[covered], &files, &[info], UNPACED)?;
        let anchor = Anchor { version: view.version(), covered };

        let stored = StoredContents { file, start: end, groups_len, crc };
        let (groups, pending) = if has_tree { stored.open_tree(body)? } else { stored.read_version_1()? };
        Ok((Self { log_start_offset, end_offset, live_bytes, anchor, groups, pending }, has_tree))
    }
}

/// The part of a file after its header.
struct StoredContents {
    file: Box<dyn StorageFile>,
    start: u64,
    groups_len: u64,
    crc: u32,
}

type Contents = (Arc<dyn CommittedGroups>, Vec<StoredPending>);

impl StoredContents {
    fn open_tree(self, root: &[u8]) -> Result<Contents, Mismatch> {
        let Self { file, start, groups_len, crc } = self;
        let pending_len = file.size()?.checked_sub(start + groups_len).ok_or(TRUNCATED)?;
        let pending = parse_pending(checked(&read(&*file, start + groups_len, pending_len)?, crc)?)?;
        let source = BlockSource::File { file, start, len: groups_len };
        let mut groups = GroupTree::new(root, source).ok_or(TRUNCATED)?;
        if groups_len <= SMALL_TREE_BYTES.get() {
            groups = groups.fully_loaded()?;
        }
        Ok((Arc::new(groups), pending))
    }

    fn read_version_1(self) -> Result<Contents, Mismatch> {
        let bytes = self.file.map()?;
        let start = self.start as usize;
        let groups_len = self.groups_len as usize;
        let contents = checked(bytes.get(start..).ok_or(TRUNCATED)?, self.crc)?;
        let pending = parse_pending(contents.get(groups_len..).ok_or(TRUNCATED)?)?;
        let groups = PackedGroups::new(bytes.slice(start..start + groups_len)).ok_or(TRUNCATED)?;
        Ok((Arc::new(groups), pending))
    }
}

impl OffsetsCheckpoint<EncodedGroups> {
    /// Replaces a log's checkpoint. The caller keeps the directory in place.
    ///
    /// The log need not be durable: if a power loss takes its last records, the anchor no longer matches.
    pub(crate) fn write(&self, log: &Log) -> Result<(), Error> {
        let groups = &self.groups.blocks[..];
        let mut pending = Vec::new();
        self.pending.iter().for_each(|offset| put_pending(&mut pending, offset));
        let header = self.header(crc32c(&pending));

        let storage = log.storage();
        let path = log.directory().join(FILE);
        replace_checkpoint(&*storage, &path, &[&header, groups, &pending]).map_err(Error::io("write", &path))
    }

    fn header(&self, crc: u32) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_i64(self.log_start_offset.0);
        body.put_i64(self.end_offset.0);
        body.put_u64(self.live_bytes);
        body.put_u64(self.groups.blocks.len() as u64);
        body.put_u32(crc);
        self.anchor.covered.encode(&mut body);
        body.put_slice(&self.groups.root);
        FORMAT.with_prefix(&body)
    }
}

/// The segment with a batch that ends just before `end`, without the batches after that one.
fn segment_up_to(
    log: &Log,
    view: &LogView,
    end: Offset,
) -> Result<Option<(PinnedFiles, SegmentInfo)>, Error> {
    let Some(segment) = view.pinned_segments().iter().rfind(|segment| segment.base_offset() < end) else {
        return Ok(None);
    };
    let last = Offset(end.0 - 1);
    let Some(batch) = segment.find(last)?.filter(|batch| batch.last_offset == last) else { return Ok(None) };
    let info = SegmentInfo {
        base_offset: segment.base_offset(),
        path: segment.path(SegmentFileKind::Log),
        len: batch.position + batch.size,
        has_index: true,
    };
    Ok(Some((PinnedFiles { storage: log.storage(), segments: vec![Arc::clone(segment)] }, info)))
}

fn put_pending(out: &mut Vec<u8>, pending: &StoredPending) {
    out.put_i64(pending.producer_id.0);
    put_sized(out, pending.group.as_bytes());
    put_sized(out, pending.name.topic.as_bytes());
    out.put_i32(pending.name.partition);
    out.put_i64(pending.offset.log_offset.0);
    put_sized(out, &pending.offset.value);
}

fn parse_pending(mut bytes: &[u8]) -> Result<Vec<StoredPending>, Mismatch> {
    let mut pending = Vec::new();
    while !bytes.is_empty() {
        pending.push(take_pending(&mut bytes).ok_or(TRUNCATED)?);
    }
    Ok(pending)
}

fn take_pending(bytes: &mut &[u8]) -> Option<StoredPending> {
    Some(StoredPending {
        producer_id: ProducerId(bytes.try_get_i64().ok()?),
        group: decode_utf8(take_sized(bytes)?).into_owned(),
        name: TopicPartition::new(decode_utf8(take_sized(bytes)?), bytes.try_get_i32().ok()?),
        offset: StoredOffset {
            log_offset: Offset(bytes.try_get_i64().ok()?),
            value: take_sized(bytes)?.to_vec(),
        },
    })
}
