//! Examines a transaction that is open in a data partition: which records it has, and whether its coordinator has
//! committed it although the partition has no marker.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::coordinators::Coordinators;
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::transaction_log::{TransactionState, decode_utf8};
use crate::format::types::{Offset, TopicPartition};
use crate::log::producer_state::OngoingTransaction;
use crate::log::segment::Frame;
use crate::log::{Log, ReadUpTo};
use crate::log_dir::EPOCH_FOR_EACH_TRANSACTION;
use crate::read_committed::Isolation;

pub(super) const CONSUMER_OFFSETS: &str = "__consumer_offsets";
/// The most records that are read for one transaction, including those of other producers in between.
const READ_MAX: usize = 1_000_000;
const GROUPS_MAX: usize = 20;

/// Whether a coordinator committed this transaction, as opposed to an earlier one of the same producer. `None` if
/// that depends on a part of the log that is deleted or cannot be read.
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

/// The result of a search for the marker of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkerSearch {
    Found,
    /// The log has every offset that the marker could have.
    NeverWritten,
    /// Retention, DeleteRecords or compaction has removed offsets that the marker could have had.
    MaybeDeleted,
}

/// Whether the producer's commit at `commit_ms` was that of its open transaction. `None` if the log does not show it.
///
/// A marker between that commit and this transaction's start shows that the commit was an earlier transaction's.
fn is_own_commit(log: &Log, open: &OngoingTransaction, commit_ms: i64, limits: &Limits) -> Option<bool> {
    match find_marker(log, open, commit_ms, limits).ok()? {
        MarkerSearch::Found => Some(false),
        MarkerSearch::NeverWritten => Some(true),
        // The records' timestamps cannot decide it, because their producer chooses them.
        MarkerSearch::MaybeDeleted => None,
    }
}

/// Searches for a marker of the producer between `since_ms` and the start of its open transaction.
fn find_marker(
    log: &Log,
    open: &OngoingTransaction,
    since_ms: i64,
    limits: &Limits,
) -> Result<MarkerSearch, Error> {
    let log = log.view();
    let first_newer = log.find_by_timestamp(since_ms, ReadUpTo::LogEnd, limits)?;
    let earliest = first_newer.map_or(open.first_offset, |first| first.offset.min(open.first_offset));
    // The search starts one segment earlier, because a removed marker may have been at the end of that one.
    // The lookup has skipped the records below the log start offset, so a segment with those need not be older.
    let was_searched =
        |number: &usize| log.segments()[*number].base_offset() >= log.offsets().log_start_offset;
    let older_segment = log.segment_number(earliest).checked_sub(1).filter(was_searched);
    let segments = &log.segments()[older_segment.unwrap_or(0)..];

    // `is_intact` says that no offset is missing since a point that precedes the commit. Such a point is offset 0, an
    // older segment, or an older marker. A single older record is none, because its producer chooses its timestamp.
    let mut next = segments[0].base_offset();
    let mut is_intact = older_segment.is_some() || next == Offset(0);
    let mut is_found = false;
    for segment in segments {
        if is_found || next >= open.first_offset {
            break;
        }
        segment.visit_from(segment.base_offset(), |at| {
            segment.check_crc(at)?;
            if let Frame::Batch(batch) = &at.frame {
                is_intact &= batch.base_offset() <= next;
                if batch.is_control() && batch.base_offset() < open.first_offset {
                    let is_older = batch.max_timestamp() < since_ms;
                    is_intact |= is_older;
                    is_found = !is_older && batch.producer_id() == open.producer_id;
                }
            }
            next = at.frame.last_offset().next();
            let is_done = is_found || next >= open.first_offset;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    }
    Ok(match (is_found, is_intact) {
        (true, _) => MarkerSearch::Found,
        (false, true) => MarkerSearch::NeverWritten,
        (false, false) => MarkerSearch::MaybeDeleted,
    })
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
