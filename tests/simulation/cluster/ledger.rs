//! What the clients have sent and were told.

use std::collections::BTreeMap;

use redrive::{Offset, ProducerId, TopicPartition};

pub(super) const CLIENTS: usize = 3;
/// More than one, so that a log can start inside a batch.
pub(super) const RECORDS_PER_BATCH: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The client has not asked to commit.
    Uncommitted,
    /// It has asked, and has had no confirmation.
    Unknown,
    Committed,
}

#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) client: usize,
    pub(super) fate: Fate,
    /// The partition and base offset of each acknowledged batch.
    pub(super) batches: Vec<(TopicPartition, i64)>,
    pub(super) has_offset: bool,
}

/// The parts of a batch's header that compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchIdentity {
    pub(super) base_offset: Offset,
    pub(super) leader_epoch: i32,
    pub(super) producer_id: ProducerId,
    pub(super) producer_epoch: i16,
    pub(super) is_marker: bool,
    /// `None` in a compacted topic.
    pub(super) crc: Option<u32>,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// A transaction's index is its *serial number*: the value of its records, and the offset that it commits.
    pub(super) transactions: Vec<Transaction>,
    /// The highest committed offset that each client knows of.
    pub(super) committed_offsets: [Option<i64>; CLIENTS],
    /// The highest answer to ListOffsets, by partition and isolation level.
    pub(super) latest_offsets: BTreeMap<(TopicPartition, i8), i64>,
    /// The offset of the last acknowledged DeleteRecords.
    pub(super) deleted_below: Offset,
    /// The batch that any replica has had at each offset below its high watermark.
    pub(super) replicated: BTreeMap<TopicPartition, BTreeMap<i64, BatchIdentity>>,
}
