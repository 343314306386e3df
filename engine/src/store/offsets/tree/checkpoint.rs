//! The checkpoint of a partition of `__consumer_offsets`: its whole state at one offset, so that a restart need not
//! replay it.
//!
//! The file grows by [updates](crate::runtime::checkpoint::Updatable). Each appends the changed blocks of the tree and a new
//! linked header. The file is replaced once most of its blocks are outdated.
//!
//! ```text
//! first header   "RDRVOFFS" │ version u32 │ 0 u32 │ 0 u32
//! linked header  log start offset i64 │ end offset i64 │ live bytes u64 │ size of the tree's blocks u64
//!                segment │ the root of the tree │ n × pending offset
//! pending        producer id i64 │ group │ topic │ partition i32 │ log offset i64 │ value
//! ```
//!
//! Integers are big-endian, and the other fields are as in the [packed groups](super::packed). A load reads only the
//! headers. Each block of the [tree](super::tree) is checked when it is first read.
//!
//! The file has the values themselves, and no positions in the log. So compaction does not outdate it, and only the
//! segment of its last batch, its [`Anchor`], must be unchanged. But compaction may have removed tombstones and markers
//! after the checkpoint's end, so the caller must check that no offset is missing there.

use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::packed::{put_sized, take_sized};
use super::tree::{GroupBlock, GroupTree, TreeSource};
use crate::format::error::Error;
use crate::format::transaction_log::decode_utf8;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::Log;
use crate::replay::scan::checkpoint::{Anchor, CoveredSegment};
use crate::replay::{CommittedGroups, StoredOffset, StoredPending};
use crate::runtime::checkpoint::{
    BlockSource, Checkpoint, Damage, HeaderBytes, LINK_BYTES, Mismatch, PlacedTree, Placement,
    SMALL_TREE_BYTES, TRUNCATED, Updatable, count as take_count, linked_header,
};
use crate::runtime::throttle::{Pacer, UNPACED, pace_or_cancel};
use crate::sys::io::Region;
use crate::sys::threshold::Threshold;

/// An update may leave a file of up to this multiple of the size of its tree.
const FILE_FACTOR: Threshold<u64> = Threshold::new(2, &[20]);

/// The contents of the file.
pub(crate) struct OffsetsCheckpoint {
    pub(crate) log_start_offset: Offset,
    /// The offset after the last batch that was applied.
    pub(crate) end_offset: Offset,
    /// The size of the keys and values of the committed offsets.
    pub(crate) live_bytes: u64,
    pub(crate) anchor: Anchor,
    pub(crate) groups: GroupTree,
    /// The file that has the written blocks of `groups`. `None` if that is not known.
    pub(crate) file: Option<Updatable>,
    pub(crate) pending: Vec<StoredPending>,
}

/// The result of writing a checkpoint.
pub(crate) struct WrittenTree {
    /// The groups, with their blocks' new positions in the file.
    pub(crate) tree: GroupTree,
    pub(crate) file: Updatable,
    /// Whether all blocks or only the unwritten ones were written.
    pub(crate) placement: Placement,
}

impl OffsetsCheckpoint {
    /// Reads a log's checkpoint. `is_too_old` gets its end offset and the size of its tree, and can reject it.
    pub(crate) fn read(log: &Log, is_too_old: &dyn Fn(Offset, u64) -> bool) -> Result<Self, Mismatch> {
        let path = Checkpoint::Offsets.path_in(&log.directory());
        let HeaderBytes { file, end: first_header_end, .. } =
            Checkpoint::Offsets.open(&*log.storage(), &path)?;
        let blocks = BlockSource::of_file(file, first_header_end)?;
        let header = linked_header(&blocks)?.ok_or(Mismatch::Corrupt("the newest header is damaged"))?;
        let body = &mut &header[..];
        let log_start_offset = Offset(body.try_get_i64()?);
        let end_offset = Offset(body.try_get_i64()?);
        let live_bytes = take_count(body)?;
        let tree_bytes = take_count(body)?;
        let last_segment = CoveredSegment::parse(body)?;

        if log_start_offset != log.log_start_offset() {
            return Err(Mismatch::LogStart(log_start_offset, log.log_start_offset()));
        }
        if is_too_old(end_offset, tree_bytes) {
            return Err(Mismatch::Unsuitable("a replay is faster than applying the records after it"));
        }
        let anchor = Anchor::check(log, end_offset, last_segment)?;

        let root = take_sized(body).and_then(GroupBlock::parse_root).ok_or(TRUNCATED)?;
        let pending = parse_pending(body)?;
        let file = Some(Updatable { start: first_header_end, len: blocks.len() });
        let source =
            TreeSource { blocks, partition: log.topic_partition().to_string(), damage: Damage::default() };
        let mut groups = GroupTree {
            root,
            source: Some(Arc::new(source)),
            written_bytes: tree_bytes as usize,
            unwritten_bytes: 0,
        };
        if tree_bytes <= SMALL_TREE_BYTES.get() {
            groups = groups.fully_loaded(UNPACED)?;
        }
        Ok(Self { log_start_offset, end_offset, live_bytes, anchor, groups, file, pending })
    }

    /// Updates or replaces a log's checkpoint. The caller must keep the log's directory from being moved or deleted.
    ///
    /// The log need not be durable first. If its last records are lost in a power failure, the anchor no longer
    /// matches, and a load rejects the file.
    ///
    /// # Errors
    /// [`Error::Io`]. [`Error::Cancelled`] if `pace` breaks or the groups turn out to be damaged, which leaves the file
    /// as it was.
    pub(crate) fn write(&self, log: &Log, pace: Pacer<'_>) -> Result<WrittenTree, Error> {
        let storage = log.storage();
        let path = Checkpoint::Offsets.path_in(&log.directory());

        // Append the unwritten blocks to the existing file, if that is possible and worthwhile.
        if let Some(mut file) = self.file.filter(|file| self.is_worth_updating(file))
            && let Some(handle) = file.open(&*storage, &path).map_err(Error::io("write", &path))?
        {
            let (groups, blocks) = placed(self.groups.clone(), Placement::Unwritten, file.len);
            let blocks = slices(&blocks).concat();
            pace_or_cancel(pace, blocks.len())?;
            file.append(&*handle, &blocks, &self.header(&groups)).map_err(Error::io("write", &path))?;
            tracing::debug!(target: "redrive::replay::offsets", partition = %log.topic_partition(), "updated the offsets checkpoint");
            return Ok(WrittenTree { tree: groups, file, placement: Placement::Unwritten });
        }

        // Write a new file with all blocks.
        let groups = self.groups.clone().fully_loaded(pace).map_err(|_| Error::Cancelled)?;
        let (groups, blocks) = placed(groups, Placement::All, LINK_BYTES);
        let first_header = Checkpoint::Offsets.format().with_prefix(&[]);
        let header = self.header(&groups);
        let file = Updatable::replace(
            Checkpoint::Offsets,
            &*storage,
            &path,
            &first_header,
            &slices(&blocks),
            &header,
            pace,
        )?;
        Ok(WrittenTree { tree: groups, file, placement: Placement::All })
    }

    /// Whether to append to the file instead of replacing it.
    fn is_worth_updating(&self, file: &Updatable) -> bool {
        // The first write after a load may let the file grow larger than usual. The reason is a process that crashes
        // repeatedly: replacing the file may take longer than that process lives. If each run began with a replacement,
        // no checkpoint would ever be completed, and each load would have more records to apply.
        let is_first_write =
            self.groups.source.as_ref().is_some_and(|source| source.blocks.len() == file.len);
        let factor = if is_first_write { FILE_FACTOR.get() + 1 } else { FILE_FACTOR.get() };

        // An update takes two syncs and a replacement only one, so a small tree is replaced.
        if self.groups.written_bytes as u64 <= SMALL_TREE_BYTES.get() {
            return false;
        }
        let updated_file_bytes = file.len + self.groups.unwritten_bytes as u64;
        updated_file_bytes <= factor * self.groups.bytes() as u64
    }

    fn header(&self, groups: &GroupTree) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_i64(self.log_start_offset.0);
        body.put_i64(self.end_offset.0);
        body.put_u64(self.live_bytes);
        body.put_u64(groups.bytes() as u64);
        self.anchor.covered.encode(&mut body);
        put_sized(&mut body, &GroupBlock::encode(&groups.root));
        self.pending.iter().for_each(|offset| put_pending(&mut body, offset));
        body
    }
}

/// Assigns file positions to the blocks that `placement` selects, beginning at `start`. Returns the tree with those
/// positions, and the blocks to write.
fn placed(groups: GroupTree, placement: Placement, start: u64) -> (GroupTree, Vec<Region>) {
    let PlacedTree { root, blocks, .. } = PlacedTree::new(&groups.root, placement, start);
    (GroupTree { root, written_bytes: groups.bytes(), unwritten_bytes: 0, ..groups }, blocks)
}

fn slices(blocks: &[Region]) -> Vec<&[u8]> {
    blocks.iter().map(|block| &block[..]).collect()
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
