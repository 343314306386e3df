//! What is known of transactions while the batches of a log are gone through (Kafka's CleanedTransactionMetadata).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};

use crate::batch::{BatchFrame, ControlRecord, ControlRecordType, Decompressor, Limits};
use crate::error::Reason;
use crate::producer_state::AbortedTransaction;
use crate::types::{Offset, ProducerId};

/// First offset, marker, producer, last stable offset: in the order in which they are reached.
type Entry = Reverse<(Offset, Offset, ProducerId, Offset)>;

/// Transactions around the batch that was seen last. Every transaction in sight is decided.
#[derive(Clone, Debug, Default)]
pub(super) struct CleanedTransactions {
    /// Aborted ones whose first offset was not reached yet.
    ahead: BinaryHeap<Entry>,
    /// Aborted ones that were reached, and whether data of them is left.
    aborted: HashMap<ProducerId, (AbortedTransaction, bool)>,
    /// Producers of committed ones of which data is left.
    committed: HashSet<ProducerId>,
}

/// What a batch means for its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Data, committed or of no transaction.
    Data,
    /// Data of an aborted transaction: nobody needs it.
    AbortedData,
    /// A control batch that something depends on; with the entry of the transaction index that belongs to it.
    Marker(Option<AbortedTransaction>),
    /// A control batch of a transaction whose data is gone.
    MarkerOfNothing,
}

impl CleanedTransactions {
    /// Tells of the aborted transactions with data or a marker in what comes next. Some may have been told before.
    pub(super) fn add_aborted(&mut self, transactions: impl IntoIterator<Item = AbortedTransaction>) {
        let entry = |aborted: AbortedTransaction| {
            let AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset } = aborted;
            Reverse((first_offset, last_offset, producer_id, last_stable_offset))
        };
        self.ahead.extend(transactions.into_iter().map(entry));
    }

    /// Takes the next batch.
    ///
    /// # Errors
    /// What is wrong with a control batch, in words.
    pub(super) fn see(&mut self, frame: &BatchFrame<'_>) -> Result<Role, Reason> {
        self.reach(frame.last_offset());
        if frame.is_control() {
            return self.see_control(frame);
        }
        if !frame.is_transactional() {
            return Ok(Role::Data);
        }
        match self.aborted.get_mut(&frame.producer_id()) {
            Some((_, is_data_left)) => {
                *is_data_left = true;
                Ok(Role::AbortedData)
            }
            None => {
                self.committed.insert(frame.producer_id());
                Ok(Role::Data)
            }
        }
    }

    fn reach(&mut self, offset: Offset) {
        while let Some(&Reverse((first_offset, last_offset, producer_id, last_stable_offset))) =
            self.ahead.peek()
            && first_offset <= offset
        {
            self.ahead.pop();
            let aborted = AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset };
            self.aborted.entry(producer_id).or_insert((aborted, false));
        }
    }

    fn see_control(&mut self, frame: &BatchFrame<'_>) -> Result<Role, Reason> {
        let mut decompressor = Decompressor::new();
        let batch = frame.without_crc_check();
        let mut records = batch.records(&mut decompressor, &Limits::default()).map_err(Reason::records)?;
        let Some(record) = records.next() else {
            // Its record was removed before.
            return Ok(Role::MarkerOfNothing);
        };
        let record = record.map_err(|fault| Reason::Records(fault.to_string()))?;
        let control = ControlRecord::parse(&record).map_err(|fault| Reason::Records(fault.to_string()))?;
        let producer_id = frame.producer_id();
        Ok(match control.kind {
            ControlRecordType::Abort => match self.aborted.remove(&producer_id) {
                Some((aborted, true)) => Role::Marker(Some(aborted)),
                _ => Role::MarkerOfNothing,
            },
            ControlRecordType::Commit if self.committed.remove(&producer_id) => Role::Marker(None),
            ControlRecordType::Commit => Role::MarkerOfNothing,
            ControlRecordType::Kraft(_) | ControlRecordType::Unknown(_) => Role::Marker(None),
        })
    }
}
