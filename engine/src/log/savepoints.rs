//! *Savepoints* are recent copies of the producer state, kept in memory. A truncation rebuilds the state from one, and
//! so replays a few batches instead of the whole active segment.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::producer_state::ProducerStateManager;
use crate::log::segment::Frame;
use crate::log::segment::segment::Segment;
use crate::sys::threshold::Threshold;

/// Minimum bytes of log between two savepoints.
const INTERVAL_BYTES: Threshold<usize> = Threshold::new(1 << 20, &[100, 500]);
/// The interval grows with the state, so that copying it stays a small part of the cost of appending.
const INTERVAL_BYTES_PER_PRODUCER: Threshold<usize> = Threshold::new(16 << 10, &[1, 20, 50]);
/// The number of savepoints kept. The newest may be just before the log end, but the other is a whole interval older.
const KEPT: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Savepoints {
    /// By ascending end offset.
    states: VecDeque<ProducerStateManager>,
    /// The bytes appended since the newest savepoint.
    bytes_since: usize,
}

impl Savepoints {
    /// Takes a savepoint if one is due. Call it with the producer state before each append.
    #[inline]
    pub(super) fn before_append(&mut self, producers: &ProducerStateManager, bytes: usize) {
        let interval = INTERVAL_BYTES.get().max(producers.len() * INTERVAL_BYTES_PER_PRODUCER.get());
        if self.bytes_since >= interval {
            self.push(producers.clone());
        }
        self.bytes_since += bytes;
    }

    /// Drops the savepoints after `offset`. If the batches to be removed from the `active` segment have no producer,
    /// the current state is also the state at `offset`, and may become a new savepoint.
    pub(super) fn before_truncation(
        &mut self,
        producers: &ProducerStateManager,
        active: &Segment,
        offset: Offset,
    ) {
        self.states.retain(|state| state.map_end_offset() <= offset);
        let is_worthwhile = active.base_offset() < offset && active.size() >= INTERVAL_BYTES.get() as u64;
        if !is_worthwhile {
            return;
        }
        // The batches to be removed may be corrupt. An error only means that no savepoint is taken.
        let Ok(removes_producer_batches) = has_producers(active, offset) else { return };
        if !removes_producer_batches {
            let mut state = producers.clone();
            state.set_map_end_offset(offset);
            self.push(state);
        }
    }

    pub(super) fn push(&mut self, state: ProducerStateManager) {
        if self.states.len() == KEPT {
            self.states.pop_front();
        }
        self.states.push_back(state);
        self.bytes_since = 0;
    }

    pub(super) fn newest(&self) -> Option<&ProducerStateManager> {
        self.states.back()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ProducerStateManager> {
        self.states.iter_mut()
    }

    pub(super) fn clear(&mut self) {
        self.states.clear();
    }
}

/// Whether any batch at or after `from` has a producer id.
fn has_producers(segment: &Segment, from: Offset) -> Result<bool, Error> {
    let mut is_found = false;
    segment.visit_from(from, |found| {
        is_found = matches!(found.frame, Frame::Batch(frame) if frame.producer_id().is_some());
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_found)
}
