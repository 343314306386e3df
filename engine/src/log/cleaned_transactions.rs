//! Finds transactions that are open in an old producer state, but have ended and been compacted away since.
//!
//! The cleaner removes a marker once no record of its transaction is left. Replay from the old state would then never
//! end the transaction, and it would hold back the last stable offset for good.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::producer_state::{OngoingTransaction, ProducerEntry, ProducerStateManager};
use super::segment::Frame;
use super::segment::segment::Segment;
use super::state_files::{list_snapshots, read_snapshot, write_snapshot};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::Storage;

/// Drops the open transactions that have no records left because the cleaner has removed them. The cleaner compacts
/// nothing at or after the start of an open transaction, so these transactions must have ended.
///
/// A transaction that began before the first segment is a special case. Retention may have deleted its records while it
/// was still open, so their absence proves nothing. It is dropped only if its marker may have been compacted away, that
/// is, if the log has a sign of compaction before the producer's next batch. Otherwise it stays open, as in Kafka.
///
/// The batches after the end offset of `producers` need not have been recovered yet.
pub(crate) fn drop_compacted_transactions(
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
) -> Result<(), Error> {
    let open: Vec<_> = producers.ongoing_transactions().map(OpenInState::from).collect();
    for cleaned in find_cleaned(&open, segments, producers.map_end_offset())? {
        producers.forget_transaction(cleaned.producer_id);
    }
    Ok(())
}

/// Like [`drop_compacted_transactions`], but durably, in the snapshots up to `offset`. Call it before a truncation to
/// `offset`, which can remove the offset gap that shows that a transaction has ended.
///
/// Cost: reads those snapshots, and for each transaction that is open in them the batch headers up to its next batch.
pub(crate) fn drop_compacted_transactions_in_snapshots(
    storage: &dyn Storage,
    directory: &Path,
    segments: &[Arc<Segment>],
    offset: Offset,
) -> Result<(), Error> {
    // A transaction that stays open in one snapshot also stays open in later snapshots, so it is searched for only
    // once.
    let mut really_open = BTreeSet::new();
    for end in list_snapshots(storage, directory)?.into_iter().take_while(|end| *end <= offset) {
        // The rebuild of the producer state deals with an unusable snapshot.
        let Ok(mut snapshot) = read_snapshot(storage, directory, end)? else { continue };
        let listed = snapshot.entries.iter().filter_map(OpenInState::of_entry);
        let unchecked: Vec<_> = listed.filter(|open| !really_open.contains(open)).collect();
        let cleaned = find_cleaned(&unchecked, segments, end)?;
        really_open.extend(unchecked.into_iter().filter(|open| !cleaned.contains(open)));
        if cleaned.is_empty() {
            continue;
        }

        for entry in &mut snapshot.entries {
            if OpenInState::of_entry(entry).is_some_and(|open| cleaned.contains(&open)) {
                entry.current_txn_first_offset = None;
            }
        }
        write_snapshot(storage, directory, end, &snapshot)?;
    }
    Ok(())
}

/// A transaction that a producer state lists as open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OpenInState {
    producer_id: ProducerId,
    first_offset: Offset,
}

impl OpenInState {
    fn of_entry(entry: &ProducerEntry) -> Option<Self> {
        Some(Self { producer_id: entry.producer_id, first_offset: entry.current_txn_first_offset? })
    }
}

impl From<OngoingTransaction> for OpenInState {
    fn from(OngoingTransaction { producer_id, first_offset, .. }: OngoingTransaction) -> Self {
        Self { producer_id, first_offset }
    }
}

/// Of the `transactions` that were open at offset `end`, returns those that have been compacted away since.
fn find_cleaned(
    transactions: &[OpenInState],
    segments: &[Arc<Segment>],
    end: Offset,
) -> Result<BTreeSet<OpenInState>, Error> {
    let mut cleaned = BTreeSet::new();
    let Some(start) = segments.first().map(|segment| segment.base_offset()) else { return Ok(cleaned) };
    // A transaction that began before the first segment may have lost its records to retention, so their absence
    // alone does not show that it has ended.
    let before_start = transactions.iter().filter(|open| open.first_offset < start);
    let their_producers = before_start.map(|open| open.producer_id).collect();
    let may_lack_marker = compacted_before_next_batch(their_producers, segments, end)?;
    for open in transactions {
        let may_be_cleaned = open.first_offset >= start || may_lack_marker.contains(&open.producer_id);
        if may_be_cleaned && !has_records(open, segments, end)? {
            cleaned.insert(*open);
        }
    }
    Ok(cleaned)
}

/// The segment that holds `offset`, and all later segments.
pub(super) fn segments_from(segments: &[Arc<Segment>], offset: Offset) -> &[Arc<Segment>] {
    &segments[segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)..]
}

/// Whether the transaction still has a data batch below `end`. Also true if the search meets a corrupt batch, which
/// could hide one. The search starts at the transaction's first offset, so it usually ends at the first batch.
fn has_records(open: &OpenInState, segments: &[Arc<Segment>], end: Offset) -> Result<bool, Error> {
    let mut is_found = false;
    for segment in segments_from(segments, open.first_offset) {
        if is_found || segment.base_offset() >= end {
            break;
        }
        let visited = segment.visit_before_torn_tail(open.first_offset, |found| {
            is_found = matches!(&found.frame, Frame::Batch(frame) if frame.base_offset() < end
                && frame.producer_id() == open.producer_id
                && frame.is_transactional()
                && !frame.is_control());
            let is_done = is_found || found.frame.last_offset().next() >= end;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        });
        if is_unreadable(visited)? {
            return Ok(true);
        }
    }
    Ok(is_found)
}

/// Returns those of the `producers` whose next marker compaction may have removed.
///
/// It searches from `from` for the first sign of compaction: an offset gap, or a batch that lacks records. A producer
/// with a batch before that sign is ruled out. If there is no such sign, the result is empty.
fn compacted_before_next_batch(
    mut producers: HashSet<ProducerId>,
    segments: &[Arc<Segment>],
    from: Offset,
) -> Result<HashSet<ProducerId>, Error> {
    let mut next = from;
    let mut is_compacted = false;
    for segment in segments_from(segments, from) {
        if producers.is_empty() || is_compacted {
            return Ok(producers);
        }
        // An offset gap between two segments is a sign of compaction too.
        if segment.base_offset() > next {
            return Ok(producers);
        }

        // A segment is torn if bytes remain after the last batch that the scan could read. Each batch updates this
        // flag, so the initial value is for a scan that reads no batch at all.
        let mut is_torn = segment.base_offset() >= from && segment.size() > 0;
        let visited = segment.visit_before_torn_tail(from, |found| {
            is_torn = found.position + found.size < segment.size();
            if let Frame::Batch(frame) = &found.frame {
                is_compacted = frame.base_offset() > next || !frame.is_full();
                if !is_compacted {
                    producers.remove(&frame.producer_id());
                }
            }
            next = found.frame.last_offset().next();
            Ok(if is_compacted || producers.is_empty() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        });

        // Recovery will truncate the log at an unreadable batch, so later batches are no evidence.
        if is_unreadable(visited)? || is_torn {
            break;
        }
    }
    Ok(if is_compacted { producers } else { HashSet::new() })
}

/// Whether a scan has stopped at an unreadable batch, given its result. An I/O error is passed on instead.
fn is_unreadable(visited: Result<(), Error>) -> Result<bool, Error> {
    match visited {
        Err(error @ Error::Io { .. }) => Err(error),
        Err(_) => Ok(true),
        Ok(()) => Ok(false),
    }
}
