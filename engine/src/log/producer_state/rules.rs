//! Validates a batch against its producer's state, without changing anything (Kafka's ProducerAppendInfo).
//!
//! A data batch needs an epoch that is not fenced and the next sequence number. A marker needs a current producer epoch
//! and coordinator epoch. The origin of an append selects which of these checks apply.

use super::verification::VerificationStateEntry;
use super::{ProducerRejection, SequenceRule};
use crate::format::batch::{
    BatchFrame, ControlRecord, Decompressor, EndTransactionMarker, Limits, increment_sequence,
};
use crate::format::types::{Offset, ProducerId};

/// The source of an append, which selects the producer checks (Kafka's AppendOrigin).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerAppendOrigin {
    /// A producer: everything is checked.
    Client,
    /// A coordinator's records or markers: epochs and verification are checked, but not sequences.
    Coordinator,
    /// Replication or log loading: the leader has already validated the batch.
    Replication,
}

/// The producer state that validation needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownState {
    pub(super) producer_epoch: i16,
    pub(super) coordinator_epoch: i32,
    /// Last sequence of the latest batch in this epoch.
    pub(super) last_sequence: Option<i32>,
    pub(super) current_txn_first_offset: Option<Offset>,
}

/// The fields of a data batch that affect producer state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Data {
    pub(super) producer_epoch: i16,
    pub(super) base_sequence: i32,
    pub(super) last_sequence: i32,
    pub(super) base_offset: Offset,
    pub(super) last_offset: Offset,
    pub(super) timestamp: i64,
    pub(super) is_transactional: bool,
}

/// The fields of a marker that affect producer state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Marker {
    pub(super) producer_epoch: i16,
    pub(super) coordinator_epoch: i32,
    pub(super) offset: Offset,
    pub(super) timestamp: i64,
    pub(super) is_aborted: bool,
    /// Whether the batch has the transactional bit, as every marker of a coordinator has.
    pub(super) is_transactional: bool,
}

/// The part of a batch with a producer id that affects producer state.
#[derive(Clone, Copy, Debug)]
pub(super) enum BatchContent {
    Data(Data),
    Marker(Marker),
    /// A control batch whose marker was compacted away. The cleaner keeps this header because it may be the only
    /// batch with its producer's epoch. Kafka ignores it, and so lets a fenced producer write again after a rebuild.
    /// This crate deliberately differs, and applies the epoch.
    EmptyControl {
        producer_epoch: i16,
        timestamp: i64,
    },
}

impl KnownState {
    /// The state of an unknown producer.
    pub(super) const NOTHING: Self = Self {
        producer_epoch: -1,
        coordinator_epoch: -1,
        last_sequence: None,
        current_txn_first_offset: None,
    };

    /// The state after the batch is appended.
    pub(super) fn after(mut self, content: &BatchContent) -> Self {
        match content {
            BatchContent::Data(data) => {
                self.producer_epoch = data.producer_epoch;
                self.last_sequence = Some(data.last_sequence);
                if data.is_transactional {
                    self.current_txn_first_offset.get_or_insert(data.base_offset);
                }
            }
            BatchContent::Marker(marker) => {
                if self.producer_epoch != marker.producer_epoch {
                    self.last_sequence = None;
                }
                self.producer_epoch = marker.producer_epoch;
                self.coordinator_epoch = marker.coordinator_epoch;
                self.current_txn_first_offset = None;
            }
            BatchContent::EmptyControl { producer_epoch, .. } => {
                if *producer_epoch > self.producer_epoch {
                    self.producer_epoch = *producer_epoch;
                    self.last_sequence = None;
                }
            }
        }
        self
    }
}

impl Data {
    #[inline]
    pub(super) fn of(frame: &BatchFrame<'_>) -> Self {
        Self {
            producer_epoch: frame.producer_epoch(),
            base_sequence: frame.base_sequence(),
            last_sequence: frame.last_sequence(),
            base_offset: frame.base_offset(),
            last_offset: frame.last_offset(),
            timestamp: frame.max_timestamp(),
            is_transactional: frame.is_transactional(),
        }
    }
}

impl BatchContent {
    /// Reads the header and, for a control batch, decodes the first record.
    #[inline(always)]
    pub(super) fn of(frame: &BatchFrame<'_>) -> Result<Self, ProducerRejection> {
        if frame.is_control() { Self::of_control(frame) } else { Ok(Self::Data(Data::of(frame))) }
    }

    fn of_control(frame: &BatchFrame<'_>) -> Result<Self, ProducerRejection> {
        // The caller has verified the CRC or read the batch from its own log.
        let batch = frame.without_crc_check();
        let mut decompressor = Decompressor::new();
        let mut records = batch.records(&mut decompressor, &Limits::default())?;
        let Some(record) = records.next() else {
            return Ok(Self::EmptyControl {
                producer_epoch: frame.producer_epoch(),
                timestamp: frame.max_timestamp(),
            });
        };

        let record = record?;
        let control = ControlRecord::parse(&record)?;
        let Some(EndTransactionMarker { committed, coordinator_epoch }) = control.marker else {
            return Err(ProducerRejection::NotAMarker { kind: control.kind, offset: frame.base_offset() });
        };
        Ok(Self::Marker(Marker {
            producer_epoch: frame.producer_epoch(),
            coordinator_epoch,
            offset: frame.base_offset(),
            timestamp: record.timestamp,
            is_aborted: !committed,
            is_transactional: frame.is_transactional(),
        }))
    }
}

/// Checks a data batch's epoch, sequence and transactional flag. The caller has already checked for
/// duplicates and verification.
pub(super) fn check_data(
    producer_id: ProducerId,
    data: &Data,
    known: &KnownState,
    verification: Option<&VerificationStateEntry>,
    origin: ProducerAppendOrigin,
) -> Result<(), ProducerRejection> {
    let offset = data.base_offset;
    if origin != ProducerAppendOrigin::Replication {
        check_epoch(producer_id, data.producer_epoch, known, offset)?;
    }
    if origin == ProducerAppendOrigin::Client {
        check_sequence(producer_id, data, known, verification)?;
    }
    match known.current_txn_first_offset {
        Some(first_offset) if !data.is_transactional => {
            Err(ProducerRejection::NotTransactional { producer_id, first_offset, offset })
        }
        _ => Ok(()),
    }
}

/// Rejects a fenced epoch.
pub(super) fn check_epoch(
    producer_id: ProducerId,
    producer_epoch: i16,
    known: &KnownState,
    offset: Offset,
) -> Result<(), ProducerRejection> {
    let known_epoch = known.producer_epoch;
    if producer_epoch < known_epoch {
        return Err(ProducerRejection::InvalidProducerEpoch {
            producer_id,
            producer_epoch,
            known_epoch,
            offset,
        });
    }
    Ok(())
}

/// Checks a client batch's base sequence. `verification` exists while the leader confirms the producer's next
/// transaction with the coordinator (KIP-890).
fn check_sequence(
    producer_id: ProducerId,
    data: &Data,
    known: &KnownState,
    verification: Option<&VerificationStateEntry>,
) -> Result<(), ProducerRejection> {
    let base_sequence = data.base_sequence;
    let out_of_order = |rule, bound| {
        let offset = data.base_offset;
        Err(ProducerRejection::OutOfOrderSequence { producer_id, base_sequence, bound, rule, offset })
    };

    if let Some(entry) = verification {
        if entry.supports_epoch_bump && base_sequence != 0 && known.last_sequence.is_none() {
            return out_of_order(SequenceRule::FirstOfVerified, 0);
        }
        if base_sequence > entry.lowest_sequence {
            return out_of_order(SequenceRule::AboveVerified, entry.lowest_sequence);
        }
    }

    // An unknown producer may start at any sequence, because its state may have expired (KIP-360). The exception is a
    // partition that never held a record, where nothing can have expired. A later sequence there has overtaken the
    // producer's first batch, and accepting it would make the log reject that first batch (KAFKA-15591).
    let is_unknown_producer = known.producer_epoch == -1;
    if is_unknown_producer {
        let is_overtaking = data.base_offset == Offset(0) && base_sequence != 0;
        return if is_overtaking { out_of_order(SequenceRule::FirstOfPartition, 0) } else { Ok(()) };
    }

    if data.producer_epoch != known.producer_epoch {
        return if base_sequence == 0 { Ok(()) } else { out_of_order(SequenceRule::FirstOfEpoch, 0) };
    }
    let expected = known.last_sequence.map_or(0, |last| increment_sequence(last, 1));
    if base_sequence == expected { Ok(()) } else { out_of_order(SequenceRule::Next, expected) }
}

/// Checks the epochs of a marker on the leader (KIP-1228). `transaction_version` is the producer's.
#[inline]
pub(super) fn check_marker(
    producer_id: ProducerId,
    marker: &Marker,
    known: &KnownState,
    transaction_version: i16,
) -> Result<(), ProducerRejection> {
    if !(0..=2).contains(&transaction_version) {
        return Err(ProducerRejection::TransactionVersion(transaction_version));
    }

    let producer_epoch = marker.producer_epoch;
    let known_epoch = known.producer_epoch;
    // Under version 2, a marker bumps the producer's epoch, so it must be above the known epoch. It may be equal only
    // if the marker is a retry, which finds no open transaction, or if the epoch is at its maximum.
    let may_be_equal =
        transaction_version < 2 || known.current_txn_first_offset.is_none() || producer_epoch == i16::MAX;
    let offset = marker.offset;
    let is_fenced = producer_epoch < known_epoch || (producer_epoch == known_epoch && !may_be_equal);
    if is_fenced {
        return Err(ProducerRejection::InvalidProducerEpoch {
            producer_id,
            producer_epoch,
            known_epoch,
            offset,
        });
    }

    let coordinator_epoch = marker.coordinator_epoch;
    if coordinator_epoch < known.coordinator_epoch {
        return Err(ProducerRejection::TransactionCoordinatorFenced {
            producer_id,
            coordinator_epoch,
            known_epoch: known.coordinator_epoch,
            offset,
        });
    }
    Ok(())
}
