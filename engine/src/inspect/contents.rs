//! Examines a transaction that is open in a data partition: which records it has, and whether its coordinator has
//! committed it although the partition has no marker.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::coordinators::Coordinators;
use crate::batch::Limits;
use crate::error::Error;
use crate::log::{Log, ReadUpTo};
use crate::log_dir::EPOCH_FOR_EACH_TRANSACTION;
use crate::producer_state::OngoingTransaction;
use crate::read_committed::Isolation;
use crate::segment::Frame;
use crate::transaction_log::{TransactionState, decode_utf8};
use crate::types::{Offset, TopicPartition};

pub(super) const CONSUMER_OFFSETS: &str = "__consumer_offsets";
/// The most records that are read for one transaction, including those of other producers in between.
const READ_MAX: usize = 1_000_000;
const GROUPS_MAX: usize = 20;

/// Whether a coordinator committed this transaction, as opposed to an earlier one of the same producer.
pub(super) fn was_committed(
    name: &TopicPartition,
    open: &OngoingTransaction,
    coordinators: &Coordinators<'_>,
    log: Option<&Log>,
    limits: &Limits,
) -> bool {
    let key = (open.producer_id, name.clone());
    let commit_ms = coordinators.partitions.values().find_map(|one| one.evidence.commits.get(&key));

    // Under transaction version 2 the epoch identifies the transaction, even after compaction.
    // The coordinator bumps the epoch when a transaction ends, so the commit has the epoch after that of the records.
    let is_completed = coordinators.owner(open.producer_id).is_some_and(|owner| {
        let metadata = &owner.metadata;
        metadata.state == TransactionState::CompleteCommit
            && metadata.client_transaction_version >= EPOCH_FOR_EACH_TRANSACTION
            && metadata.producer_id == open.producer_id
            && Some(metadata.producer_epoch) == open.producer_epoch.checked_add(1)
    });

    if is_completed {
        return true;
    }

    // The producer has committed on this partition at `commit_ms`, but that may have been an earlier transaction. It
    // was if the log has that commit's marker before the open transaction starts. If the log cannot show such a marker,
    // the open transaction counts as committed, so that the user is warned before an abort.
    let Some(&commit_ms) = commit_ms else { return false };
    let is_earlier_commit = log.is_some_and(|log| has_marker(log, open, commit_ms, limits).unwrap_or(false));
    !is_earlier_commit
}

/// Whether the producer has a marker between `since_ms` and the start of its open transaction.
fn has_marker(log: &Log, open: &OngoingTransaction, since_ms: i64, limits: &Limits) -> Result<bool, Error> {
    let log = log.view();
    let mut found = false;
    let Some(first) = log.find_by_timestamp(since_ms, ReadUpTo::LogEnd, limits)? else { return Ok(false) };
    let next_segment = log.pinned_segments().partition_point(|segment| segment.base_offset() <= first.offset);
    let first_segment = next_segment.saturating_sub(1);

    for segment in &log.pinned_segments()[first_segment..] {
        segment.visit_from(first.offset, |at| {
            segment.check_crc(at)?;
            let Frame::Batch(batch) = &at.frame else { return Ok(ControlFlow::Continue(())) };
            found |= batch.is_control()
                && batch.producer_id() == open.producer_id
                && batch.max_timestamp() >= since_ms;
            let is_done = found || batch.base_offset() >= open.first_offset;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    }
    Ok(found)
}

/// Counts a transaction's records up to offset `last`, and collects the consumer groups whose offsets it commits.
/// Returns `None` if the log cannot be read, or the range is too long for `READ_MAX`.
pub(super) fn count_records(
    log: &Log,
    open: &OngoingTransaction,
    last: Offset,
    groups: &mut BTreeSet<String>,
) -> Option<u64> {
    let mut records = log.records(open.first_offset, Isolation::ReadUncommitted);
    let mut count = 0;
    for _ in 0..READ_MAX {
        let Some(record) = records.next().ok()?.filter(|record| record.offset <= last) else {
            return Some(count);
        };
        if record.batch.producer_id() != open.producer_id {
            continue;
        }
        count += 1;
        // An OffsetCommitKey starts with its version, 0 or 1, in two bytes. The group follows, after a two-byte length.
        if log.topic_partition().topic == CONSUMER_OFFSETS
            && groups.len() < GROUPS_MAX
            && let Some([0, 0 | 1, high, low, rest @ ..]) = record.key
            && let Some(group) = rest.get(..usize::from(u16::from_be_bytes([*high, *low])))
        {
            groups.insert(decode_utf8(group).into_owned());
        }
    }
    None
}
