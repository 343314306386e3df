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
//! It has values and no addresses, so it needs only an [`Anchor`] in the log.
//! Compaction may have removed tombstones and markers after its end: the caller must check that no offset is missing there.

use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::packed::{put_sized, take_sized};
use super::stored::{CommittedGroups, StoredOffset, StoredPending};
use super::tree::{EncodedGroups, GroupTree};
use crate::checkpoint::{
    BlockSource, Checkpoint, HeaderBytes, Mismatch, SMALL_TREE_BYTES, TRUNCATED, checked, count, read,
};
use crate::error::Error;
use crate::log::Log;
use crate::machine::crc::crc32c;
use crate::replay::checkpoint::{Anchor, CoveredSegment};
use crate::transaction_log::decode_utf8;
use crate::types::{Offset, ProducerId, TopicPartition};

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
    /// Reads a log's checkpoint, unless `is_too_old` rejects its end offset.
    pub(crate) fn read(log: &Log, is_too_old: &dyn Fn(Offset) -> bool) -> Result<Self, Mismatch> {
        let path = Checkpoint::Offsets.path_in(&log.directory());
        let HeaderBytes { file, body, end } = Checkpoint::Offsets.open(&*log.storage(), &path)?;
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
        if is_too_old(end_offset) {
            return Err(Mismatch::Unsuitable("a replay is faster than applying the records after it"));
        }
        let anchor = Anchor::check(log, end_offset, covered)?;

        let pending_len = file.size()?.checked_sub(end + groups_len).ok_or(TRUNCATED)?;
        let pending = parse_pending(checked(&read(&*file, end + groups_len, pending_len)?, crc)?)?;
        let source = BlockSource::File { file, start: end, len: groups_len };
        let mut groups = GroupTree::new(body, source, log.topic_partition().to_string()).ok_or(TRUNCATED)?;
        if groups_len <= SMALL_TREE_BYTES.get() {
            groups = groups.fully_loaded()?;
        }
        Ok(Self { log_start_offset, end_offset, live_bytes, anchor, groups: Arc::new(groups), pending })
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

        let path = Checkpoint::Offsets.path_in(&log.directory());
        Checkpoint::Offsets.replace(&*log.storage(), &path, &[&header, groups, &pending])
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
        Checkpoint::Offsets.format().with_prefix(&body)
    }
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
