//! Committed offsets as a group coordinator keeps them: checked but not decoded.
//!
//! [`CommittedGroups`] lets the coordinator read them in the same way from a replayed map and from a checkpoint.

use super::cell::{HEAD_BYTES, Head};
use crate::format::offsets_log::OffsetCommit;
use crate::format::transaction_log::decode_utf8;
use crate::format::types::{Offset, ProducerId, TopicPartition};

/// The value of a record that was checked, and its offset in the log.
#[derive(Clone, Debug)]
pub(crate) struct StoredOffset {
    pub(crate) log_offset: Offset,
    pub(crate) value: Vec<u8>,
}

impl StoredOffset {
    pub(crate) fn with_name<'a>(&'a self, name: &'a TopicPartition) -> OffsetRef<'a> {
        OffsetRef {
            topic: name.topic.as_bytes(),
            partition: name.partition,
            log_offset: self.log_offset,
            value: SplitValue::new(&self.value),
        }
    }
}

/// An offset that waits for its producer's marker.
#[derive(Debug)]
pub(crate) struct StoredPending {
    pub(crate) producer_id: ProducerId,
    pub(crate) group: String,
    pub(crate) name: TopicPartition,
    pub(crate) offset: StoredOffset,
}

/// A value in two parts: its first 24 bytes, or [head](super::cell), and the rest, which the partitions of a topic
/// usually share.
#[derive(Clone, Copy)]
pub(crate) struct SplitValue<'a> {
    /// Padded with zeros after `head_len` bytes. Only a value of an old version is short enough to need padding.
    pub(crate) head: Head,
    pub(crate) head_len: u8,
    pub(crate) rest: &'a [u8],
}

impl<'a> SplitValue<'a> {
    pub(crate) fn new(value: &'a [u8]) -> Self {
        let (first, rest) = value.split_at(value.len().min(HEAD_BYTES));
        let mut head = [0; HEAD_BYTES];
        head[..first.len()].copy_from_slice(first);
        Self { head, head_len: first.len() as u8, rest }
    }
}

/// A committed offset of a group, read in place.
#[derive(Clone, Copy)]
pub(crate) struct OffsetRef<'a> {
    /// Valid UTF-8.
    pub(crate) topic: &'a [u8],
    pub(crate) partition: i32,
    pub(crate) log_offset: Offset,
    pub(crate) value: SplitValue<'a>,
}

impl OffsetRef<'_> {
    pub(crate) fn name(&self) -> TopicPartition {
        TopicPartition::new(decode_utf8(self.topic), self.partition)
    }

    pub(crate) fn value_len(&self) -> usize {
        usize::from(self.value.head_len) + self.value.rest.len()
    }

    pub(crate) fn decode(&self) -> Option<OffsetCommit> {
        let SplitValue { head, head_len, rest } = self.value;
        OffsetCommit::parse(&[head.get(..head_len.into())?, rest].concat()).ok()
    }
}

/// Offsets in the order of their topics and partitions.
pub(crate) type SortedOffsets<'a> = Box<dyn Iterator<Item = OffsetRef<'a>> + 'a>;

/// The part of the committed groups that a query needs in memory.
#[derive(Clone, Copy)]
pub(crate) enum Wanted<'a> {
    /// One offset of a group.
    Offset(&'a [u8], &'a TopicPartition),
    /// A group's metadata and offsets.
    Group(&'a [u8]),
    All,
}

/// The committed offsets and classic groups of a partition at one offset of its log. Group ids are valid UTF-8.
///
/// Parts of the groups may not have been read from their checkpoint yet. So a successful [`read`](Self::read) of a
/// part must precede any query of it.
pub(crate) trait CommittedGroups: Send + Sync {
    /// Brings a part into memory. Returns false if the checkpoint is damaged there.
    #[must_use]
    fn read(&self, _wanted: Wanted<'_>) -> bool {
        true
    }

    /// Whether any read has failed. The state must then be replaced by a replay.
    fn is_damaged(&self) -> bool {
        false
    }

    /// Whether a quick estimate shows that a group has at most this many offsets. It needs no [`read`](Self::read).
    fn has_at_most(&self, _group: &[u8], _offsets: usize) -> bool {
        false
    }

    /// The sorted ids of all groups. They may include groups whose records were all deleted.
    fn ids(&self) -> Vec<&[u8]>;

    /// The value of a classic group's record.
    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>>;

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>>;

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_>;

    /// The memory that the groups take once all of them are read, on the heap or mapped.
    fn bytes(&self) -> usize;
}
