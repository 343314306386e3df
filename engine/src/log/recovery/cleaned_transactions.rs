//! Transactions that are open in an old producer state, but have ended and been compacted away since.
//!
//! The cleaner removes a marker once no record of its transaction is left. Replay from the old state would then never
//! end the transaction, and it would hold back the last stable offset for good.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use crate::error::Error;
use crate::io::Storage;
use crate::log::state_files::{list_snapshots, read_snapshot, write_snapshot};
use crate::producer_state::{OngoingTransaction, ProducerEntry, ProducerStateManager};
use crate::segment::Frame;
use crate::segment::segment::Segment;
use crate::types::{Offset, ProducerId};

/// Drops the open transactions that have no records left and that the cleaner has passed. It stops at the first open
/// transaction, so these have ended. If retention deleted the records, the evidence is a gap before the producer's next
/// batch. Without one the transaction stays open, as in Kafka.
///
/// The log after the state's end offset may be unrecovered.
pub(crate) fn forget_cleaned(
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
) -> Result<(), Error> {
    let open: Vec<_> = producers.ongoing_transactions().map(Open::from).collect();
    for open in find_cleaned(&open, segments, producers.map_end_offset())? {
        producers.forget_transaction(open.producer_id);
    }
    Ok(())
}

/// Durably drops such transactions from the snapshots up to `offset`. Call it before a truncation to `offset`, which can
/// remove the gap that shows that they have ended.
///
/// Cost: reads those snapshots, and for each transaction that is open in them the batch headers up to its next batch.
pub(crate) fn forget_cleaned_in_snapshots(
    storage: &dyn Storage,
    directory: &Path,
    segments: &[Arc<Segment>],
    offset: Offset,
) -> Result<(), Error> {
    // A transaction that stays open in one snapshot does so in the later ones, and need not be searched for again.
    let mut staying = BTreeSet::new();
    for end in list_snapshots(storage, directory)?.into_iter().take_while(|end| *end <= offset) {
        // The rebuild of the producer state deals with an unusable snapshot.
        let Ok(mut snapshot) = read_snapshot(storage, directory, end)? else { continue };
        let open = snapshot.entries.iter().filter_map(Open::of_entry);
        let open: Vec<_> = open.filter(|open| !staying.contains(open)).collect();
        let cleaned = find_cleaned(&open, segments, end)?;
        staying.extend(open.into_iter().filter(|open| !cleaned.contains(open)));
        if cleaned.is_empty() {
            continue;
        }
        for entry in &mut snapshot.entries {
            if Open::of_entry(entry).is_some_and(|open| cleaned.contains(&open)) {
                entry.current_txn_first_offset = None;
            }
        }
        write_snapshot(storage, directory, end, &snapshot)?;
    }
    Ok(())
}

/// A transaction that a producer state lists as open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Open {
    producer_id: ProducerId,
    first_offset: Offset,
}

impl Open {
    fn of_entry(entry: &ProducerEntry) -> Option<Self> {
        Some(Self { producer_id: entry.producer_id, first_offset: entry.current_txn_first_offset? })
    }
}

impl From<OngoingTransaction> for Open {
    fn from(OngoingTransaction { producer_id, first_offset, .. }: OngoingTransaction) -> Self {
        Self { producer_id, first_offset }
    }
}

/// Returns those of the transactions that were open at `end` which have been compacted away since.
fn find_cleaned(open: &[Open], segments: &[Arc<Segment>], end: Offset) -> Result<BTreeSet<Open>, Error> {
    let mut cleaned = BTreeSet::new();
    let Some(start) = segments.first().map(|segment| segment.base_offset()) else { return Ok(cleaned) };
    let deleted = open.iter().filter(|open| open.first_offset < start).map(|open| open.producer_id);
    let may_lack_marker = compacted_before_next_batch(deleted.collect(), segments, end)?;
    for open in open {
        let may_be_cleaned = open.first_offset >= start || may_lack_marker.contains(&open.producer_id);
        if may_be_cleaned && !has_records(open, segments, end)? {
            cleaned.insert(*open);
        }
    }
    Ok(cleaned)
}

/// The segments from the one that holds `offset`.
pub(super) fn segments_from(segments: &[Arc<Segment>], offset: Offset) -> &[Arc<Segment>] {
    &segments[segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)..]
}

/// Whether a transaction has a batch below `end`, or a corrupt batch could hide one. Usually its first one is there.
fn has_records(open: &Open, segments: &[Arc<Segment>], end: Offset) -> Result<bool, Error> {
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
        is_found |= is_unreadable(visited)?;
    }
    Ok(is_found)
}

/// Returns the producers that have no batch between `from` and the first offset gap or partly compacted batch, if any.
fn compacted_before_next_batch(
    mut producers: HashSet<ProducerId>,
    segments: &[Arc<Segment>],
    from: Offset,
) -> Result<HashSet<ProducerId>, Error> {
    let mut next = from;
    let mut is_compacted = false;
    for segment in segments_from(segments, from) {
        if producers.is_empty() || is_compacted || segment.base_offset() > next {
            return Ok(producers);
        }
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
        // Recovery truncates the log there, so what follows is not evidence.
        if is_unreadable(visited)? || is_torn {
            break;
        }
    }
    Ok(if is_compacted { producers } else { HashSet::new() })
}

/// Whether a scan stopped at an unreadable batch. Only I/O errors are returned.
fn is_unreadable(visited: Result<(), Error>) -> Result<bool, Error> {
    match visited {
        Err(error @ Error::Io { .. }) => Err(error),
        visited => Ok(visited.is_err()),
    }
}
