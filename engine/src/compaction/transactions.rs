//! Tracks the open transactions during a compaction scan (Kafka's CleanedTransactionMetadata). The scan needs to know
//! whether a batch's data was aborted, and whether a marker's transaction has any data left.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use crate::format::batch::{BatchFrame, ControlRecord, ControlRecordType, Decompressor, Limits};
use crate::format::error::Reason;
use crate::format::types::{Offset, ProducerId};
use crate::log::producer_state::AbortedTransaction;
use crate::sys::producer_hash::ProducerHash;

/// An aborted transaction's first offset, marker offset, producer id and last stable offset. `Reverse` makes the heap
/// yield the lowest first offset, which is the one that the scan reaches next.
type AbortedAhead = Reverse<(Offset, Offset, ProducerId, Offset)>;

/// The transactions open at the scan position. All of them end later in the log.
#[derive(Debug, Default)]
pub(super) struct CleanedTransactions {
    /// The aborted transactions whose first offset the scan has not reached yet.
    ahead: BinaryHeap<AbortedAhead>,
    /// Open aborted transactions, and the number of their batches.
    aborted: HashMap<ProducerId, (AbortedTransaction, u64), ProducerHash>,
    /// For each producer whose open transaction commits later in the log, the number of its batches so far.
    committed: HashMap<ProducerId, u64, ProducerHash>,
}

/// A batch's role in its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchRole {
    /// Committed or non-transactional data.
    Data,
    /// Aborted data, which is deleted.
    AbortedData,
    /// A control batch that is still needed. An abort marker has its transaction index entry, and any other has `None`.
    Marker(Option<AbortedTransaction>),
    /// A control batch of a transaction whose data is gone.
    MarkerWithoutData,
}

impl CleanedTransactions {
    /// Adds the aborted transactions that overlap the next range. Duplicates are allowed.
    pub(super) fn add_aborted(&mut self, transactions: impl IntoIterator<Item = AbortedTransaction>) {
        let entry = |aborted: AbortedTransaction| {
            let AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset } = aborted;
            Reverse((first_offset, last_offset, producer_id, last_stable_offset))
        };
        self.ahead.extend(transactions.into_iter().map(entry));
    }

    /// Classifies the next batch. Fails if a control batch cannot be read.
    pub(super) fn observe(&mut self, frame: &BatchFrame<'_>) -> Result<BatchRole, Reason> {
        self.open_aborted_up_to(frame.last_offset());
        if frame.is_control() {
            return self.observe_control(frame);
        }
        if !frame.is_transactional() {
            return Ok(BatchRole::Data);
        }
        match self.aborted.get_mut(&frame.producer_id()) {
            Some((_, batches)) => {
                *batches += 1;
                Ok(BatchRole::AbortedData)
            }
            None => {
                *self.committed.entry(frame.producer_id()).or_default() += 1;
                Ok(BatchRole::Data)
            }
        }
    }

    /// Stops counting the batch that was observed last, because this pass deletes it. Its marker can then be removed in
    /// the same pass, whereas Kafka waits for the next.
    pub(super) fn discount(&mut self, frame: &BatchFrame<'_>) {
        if frame.is_transactional() && !frame.is_control() {
            let aborted = self.aborted.get_mut(&frame.producer_id()).map(|(_, batches)| batches);
            let batches = aborted.or_else(|| self.committed.get_mut(&frame.producer_id()));
            *batches.expect("an observed batch is in an open transaction") -= 1;
        }
    }

    /// Opens the aborted transactions that start at or before `offset`.
    fn open_aborted_up_to(&mut self, offset: Offset) {
        while let Some(&Reverse((first_offset, last_offset, producer_id, last_stable_offset))) =
            self.ahead.peek()
            && first_offset <= offset
        {
            self.ahead.pop();
            let aborted = AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset };
            self.aborted.entry(producer_id).or_insert((aborted, 0));
        }
    }

    /// Classifies a control batch. A marker also closes its producer's transaction.
    fn observe_control(&mut self, frame: &BatchFrame<'_>) -> Result<BatchRole, Reason> {
        let mut decompressor = Decompressor::new();
        let batch = frame.without_crc_check();
        let mut records = batch.records(&mut decompressor, &Limits::default()).map_err(Reason::records)?;
        let Some(record) = records.next() else {
            // An earlier pass has removed the marker's record.
            return Ok(BatchRole::MarkerWithoutData);
        };
        let record = record.map_err(|fault| Reason::Records(fault.to_string()))?;
        let control = ControlRecord::parse(&record).map_err(|fault| Reason::Records(fault.to_string()))?;
        let producer_id = frame.producer_id();
        // A marker is needed only if at least one batch of its transaction was counted.
        Ok(match control.kind {
            ControlRecordType::Abort => match self.aborted.remove(&producer_id) {
                Some((aborted, batches)) if batches > 0 => BatchRole::Marker(Some(aborted)),
                _ => BatchRole::MarkerWithoutData,
            },
            ControlRecordType::Commit => match self.committed.remove(&producer_id) {
                Some(batches) if batches > 0 => BatchRole::Marker(None),
                _ => BatchRole::MarkerWithoutData,
            },
            ControlRecordType::Kraft(_) | ControlRecordType::Unknown(_) => BatchRole::Marker(None),
        })
    }
}
