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

    /// Drops the savepoints after `data_end`, where a truncation will leave the batches ending. A later one may know of batches
    /// that compaction has removed, and a snapshot of that state would reach beyond the log.
    ///
    /// If the rest of the `active` segment has no producer, the current state is also the state at `data_end`, and may become
    /// a new savepoint.
    pub(super) fn before_truncation(
        &mut self,
        producers: &ProducerStateManager,
        active: &Segment,
        data_end: Offset,
    ) {
        self.states.retain(|state| state.map_end_offset() <= data_end);
        let is_worthwhile = active.base_offset() < data_end && active.size() >= INTERVAL_BYTES.get() as u64;
        if !is_worthwhile {
            return;
        }
        // The batches to be removed may be corrupt. An error only means that no savepoint is taken.
        let Ok(unchanged_up_to) = end_without_producers(active, data_end) else { return };
        if unchanged_up_to >= producers.map_end_offset() {
            let mut state = producers.clone();
            state.set_map_end_offset(data_end);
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

/// The end of the batches from `from` on that have no producer id. It stops at an offset gap, whose batches may have had one.
fn end_without_producers(segment: &Segment, from: Offset) -> Result<Offset, Error> {
    let mut end = from;
    segment.visit_from(from, |found| match found.frame {
        Frame::Batch(frame) if !frame.producer_id().is_some() && frame.base_offset() <= end => {
            end = frame.last_offset().next();
            Ok(ControlFlow::Continue(()))
        }
        _ => Ok(ControlFlow::Break(())),
    })?;
    Ok(end)
}
