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

/// Whether a coordinator committed this transaction, as opposed to an earlier one of the same producer. `None` if
/// that depends on a part of the log that cannot be read.
pub(super) fn was_committed(
    name: &TopicPartition,
    open: &OngoingTransaction,
    coordinators: &Coordinators<'_>,
    log: Option<&Log>,
    limits: &Limits,
) -> Option<bool> {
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
        return Some(true);
    }

    let key = (open.producer_id, name.clone());
    let commit_ms = coordinators.partitions.values().find_map(|one| one.evidence.commits.get(&key));
    let Some(&commit_ms) = commit_ms else { return Some(false) };
    is_own_commit(log?, open, commit_ms, limits)
}

/// Whether the producer's commit at `commit_ms` was that of its open transaction. `None` if the log cannot be read.
///
/// A marker between that commit and this transaction's start shows that the commit was an earlier transaction's.
fn is_own_commit(log: &Log, open: &OngoingTransaction, commit_ms: i64, limits: &Limits) -> Option<bool> {
    let is_earlier_commit = has_marker(log, open, commit_ms, limits).ok()?;
    Some(!is_earlier_commit)
}

/// Whether the producer has a marker between `since_ms` and the start of its open transaction.
fn has_marker(log: &Log, open: &OngoingTransaction, since_ms: i64, limits: &Limits) -> Result<bool, Error> {
    let log = log.view();
    let Some(first) = log.find_by_timestamp(since_ms, ReadUpTo::LogEnd, limits)? else { return Ok(false) };
    let first_segment = log.segment_number(first.offset);

    let mut found = false;
    let mut is_done = false;
    for segment in &log.pinned_segments()[first_segment..] {
        segment.visit_from(first.offset, |at| {
            segment.check_crc(at)?;
            let Frame::Batch(batch) = &at.frame else { return Ok(ControlFlow::Continue(())) };
            found = batch.is_control()
                && batch.producer_id() == open.producer_id
                && batch.max_timestamp() >= since_ms;
            is_done = found || batch.base_offset() >= open.first_offset;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if is_done {
            break;
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_dir::test_log::{COMMIT, NOW_MS, TestLog};

    /// Under this version, only the log tells a producer's transactions apart.
    const TRANSACTION_VERSION: i16 = 0;

    fn is_open_transaction_committed(test: &TestLog) -> Option<bool> {
        let open = test.log.ongoing_transactions()[0];
        is_own_commit(&test.log, &open, NOW_MS, &Limits::default())
    }

    #[test]
    fn a_commit_with_a_marker_is_an_earlier_one_despite_a_corrupt_later_segment() {
        let mut test = TestLog::new(TRANSACTION_VERSION);
        test.append_transaction(COMMIT);
        test.append_data();
        test.append_corrupt_segment();

        assert_eq!(is_open_transaction_committed(&test), Some(false));
    }

    #[test]
    fn a_commit_without_a_marker_counts_despite_a_corrupt_later_segment() {
        let mut test = TestLog::new(TRANSACTION_VERSION);
        test.append_data();
        test.append_corrupt_segment();

        assert_eq!(is_open_transaction_committed(&test), Some(true));
    }

    #[test]
    fn corruption_before_the_marker_leaves_the_commit_unknown() {
        let mut test = TestLog::new(TRANSACTION_VERSION);
        test.append_data();
        test.append_corrupt_segment();
        test.append_marker(COMMIT, NOW_MS);
        test.append_data();

        assert_eq!(is_open_transaction_committed(&test), None);
    }
}
