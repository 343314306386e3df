//! The records that one thread has read from `__consumer_offsets` and not yet applied. Besides the update for each
//! record, there is an *event* for each transactional batch or marker. The events decide which transactional updates
//! are committed.

use super::repeats::{RepeatFilter, StemRun};
use super::shape::Shapes;
use super::transactions::{DataBatch, Ended, ProducerEvent};
use super::update::Update;
use crate::format::batch::BatchFrame;

/// The updates of a part of the log.
#[derive(Debug, Default)]
pub(crate) struct OffsetCandidates {
    pub(super) updates: Vec<Update>,
    /// The runs that the fast path has read, in log order. It stays empty unless `repeats` needs them.
    pub(super) runs: Vec<StemRun>,
    /// The updates of groups and members, which no transaction holds back.
    pub(super) group_updates: Vec<Update>,
    /// Copies of the keys and values that cannot be read in place from the scanned bytes.
    pub(super) copied: Vec<u8>,
    /// The transactional batches and markers, in log order.
    pub(super) events: Vec<ProducerEvent>,
    pub(super) group_records: u64,
    /// The layouts of recent records, with which the fast path validates new ones.
    pub(super) shapes: Shapes,
    pub(super) repeats: RepeatFilter,
    /// The held updates of the transactions whose marker was found when the last step was applied.
    pub(super) ended: Ended,
    /// Scratch space for the updates of each table.
    pub(super) by_table: Vec<Vec<Update>>,
}

/// Whether the offset commits in a batch wait for a marker. Like Kafka 4.x, this checks only for a producer id, and
/// ignores the transactional flag.
#[inline(always)]
pub(crate) fn awaits_marker(frame: &BatchFrame<'_>) -> bool {
    frame.producer_id().is_some()
}

impl OffsetCandidates {
    /// Call this after adding a batch's updates, which start at index `first`. If the batch must wait for a marker,
    /// this adds its event.
    #[inline(always)]
    pub(super) fn end_batch(&mut self, frame: &BatchFrame<'_>, first: usize) {
        if awaits_marker(frame) {
            self.events.push(ProducerEvent::Data(DataBatch {
                producer_id: frame.producer_id(),
                producer_epoch: frame.producer_epoch(),
                is_transactional: frame.is_transactional(),
                offset: frame.base_offset(),
                timestamp_ms: frame.max_timestamp(),
                updates: first..self.updates.len(),
            }));
        }
    }
}
