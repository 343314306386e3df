//! Transactions that are open in an old producer state, but have ended and been compacted away since.
//!
//! The cleaner removes a marker once no record of its transaction is left. Replay from the old state would then never
//! end the transaction, and it would hold back the last stable offset for good.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::error::Error;
use crate::producer_state::{OngoingTransaction, ProducerStateManager};
use crate::segment::Frame;
use crate::segment::segment::Segment;
use crate::types::{Offset, ProducerId};

/// Drops the open transactions that have no records left and that the cleaner has passed. It stops at the first open
/// transaction, so these have ended. If retention deleted the records, the evidence is a gap before the producer's next
/// batch. Without one the transaction stays open, as in Kafka.
///
/// The log after the state's end offset may be unrecovered.
pub(super) fn forget_cleaned(
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
) -> Result<(), Error> {
    let Some(start) = segments.first().map(|segment| segment.base_offset()) else { return Ok(()) };
    let end = producers.map_end_offset();
    let open: Vec<_> = producers.ongoing_transactions().collect();
    let deleted = open.iter().filter(|open| open.first_offset < start).map(|open| open.producer_id);
    let may_lack_marker = compacted_before_next_batch(deleted.collect(), segments, end)?;
    for open in &open {
        let may_be_cleaned = open.first_offset >= start || may_lack_marker.contains(&open.producer_id);
        if may_be_cleaned && !has_records(open, segments, end)? {
            producers.forget_transaction(open.producer_id);
        }
    }
    Ok(())
}

/// The segments from the one that holds `offset`.
fn segments_from(segments: &[Arc<Segment>], offset: Offset) -> &[Arc<Segment>] {
    &segments[segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)..]
}

/// Whether a transaction has a batch below `end`, or a corrupt batch could hide one. Usually its first one is there.
fn has_records(open: &OngoingTransaction, segments: &[Arc<Segment>], end: Offset) -> Result<bool, Error> {
    let mut is_found = false;
    for segment in segments_from(segments, open.first_offset) {
        if is_found || segment.base_offset() >= end {
            break;
        }
        let visited = segment.visit_from(open.first_offset, |found| {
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
    let (mut next, mut is_compacted) = (from, false);
    for segment in segments_from(segments, from) {
        if producers.is_empty() || is_compacted || segment.base_offset() > next {
            return Ok(producers);
        }
        let mut is_torn = segment.base_offset() >= from && segment.size() > 0;
        let visited = segment.visit_from(from, |found| {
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
