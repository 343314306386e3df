//! How far transactions have got that a coordinator is completing: which partitions have their markers.

use std::ops::ControlFlow;

use super::{LogCopy, WrittenMarker};
use crate::batch::{BatchFrame, ControlRecord, Decompressor, Limits, TransactionMarker};
use crate::error::Error;
use crate::log::{HeldLog, ReadUpTo};
use crate::producer_state::{ProducerStateEntry, ProducerStateManager};
use crate::segment::Frame;
use crate::transaction_log::TransactionMetadata;
use crate::types::{Offset, ProducerId};

/// The transaction version from which on every transaction of a producer ends with an epoch of its own (KIP-890).
pub const EPOCH_FOR_EACH_TRANSACTION: i16 = 2;

/// What a partition has of the end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The marker is there. `None` where its place cannot be told: a cleaner emptied it, or it was deleted with its segment.
    Written(Option<WrittenMarker>),
    /// The marker is missing: the producer has a transaction open since this offset, and consumers of committed records wait
    /// there.
    Open(Offset),
    /// The marker is missing, and nothing waits for it: no data of the transaction came here.
    Missing,
    /// The producer is not known here, so nothing waits: nothing of it ever came, or it has expired since.
    Unknown,
}

/// Which markers a log has, by what it remembers of its producers.
#[derive(Debug)]
pub struct Completions {
    log: HeldLog,
    producers: ProducerStateManager,
}

impl LogCopy {
    /// What the log has of the ends of transactions. Cost: a copy of what it remembers of its producers.
    pub fn completions(&self) -> Completions {
        Completions { log: self.log.snapshot(), producers: self.log.producer_state() }
    }
}

impl Completions {
    /// How far a transaction in PrepareCommit or PrepareAbort has got here; the partition must be one of its own.
    ///
    /// Up to transaction version 1 all transactions of a producer have the same epoch. Then a marker counts if it is not
    /// older than the start of the transaction, by the clocks of the two brokers that wrote them.
    ///
    /// # Errors
    /// As [`newest_marker`](Self::newest_marker).
    pub fn of(&self, transaction: &TransactionMetadata) -> Result<Completion, Error> {
        let Some(producer) = self.producers.entry(transaction.producer_id) else {
            return Ok(Completion::Unknown);
        };
        if let Some(first_offset) = producer.current_txn_first_offset() {
            return Ok(Completion::Open(first_offset));
        }
        let is_its_own = transaction.client_transaction_version >= EPOCH_FOR_EACH_TRANSACTION
            || producer.last_timestamp() >= transaction.start_timestamp_ms;
        let has_marker = producer.coordinator_epoch() >= 0;
        if !has_marker || producer.producer_epoch() < transaction.producer_epoch || !is_its_own {
            return Ok(Completion::Missing);
        }
        Ok(Completion::Written(self.find(&producer)?))
    }

    /// The marker that a producer's last transaction ended with; `None` if one is open, or the marker cannot be told any more.
    ///
    /// Cost: a search by time, then a look at the headers from there on.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`] and [`Error::Unsupported`] where a batch on the way cannot be read.
    pub fn newest_marker(&self, producer_id: ProducerId) -> Result<Option<WrittenMarker>, Error> {
        let ended = self.producers.entry(producer_id);
        let ended = ended.filter(|producer| producer.current_txn_first_offset().is_none());
        ended.map_or(Ok(None), |producer| self.find(&producer))
    }

    /// A marker is the last that a producer has done, so its time is the producer's.
    fn find(&self, producer: &ProducerStateEntry<'_>) -> Result<Option<WrittenMarker>, Error> {
        let timestamp = producer.last_timestamp();
        let first = self.log.find_by_timestamp(timestamp, ReadUpTo::LogEnd, &self.log.limits)?;
        let Some(first) = first else { return Ok(None) };
        let segments = self.log.segments();
        let holds_first = segments.partition_point(|segment| segment.base_offset() <= first.offset);
        let mut found = None;
        for segment in &segments[holds_first.saturating_sub(1)..] {
            segment.visit_from(first.offset, |at| {
                let Frame::Batch(frame) = &at.frame else { return Ok(ControlFlow::Continue(())) };
                let is_it = frame.is_control()
                    && frame.producer_id() == producer.producer_id()
                    && frame.max_timestamp() == timestamp;
                if !is_it {
                    return Ok(ControlFlow::Continue(()));
                }
                found = marker_of(frame);
                Ok(ControlFlow::Break(()))
            })?;
            if found.is_some() {
                break;
            }
        }
        Ok(found)
    }
}

/// The marker in a control batch; none in one that a cleaner has emptied, or that is damaged.
fn marker_of(frame: &BatchFrame<'_>) -> Option<WrittenMarker> {
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().ok()?;
    let record = batch.records(&mut decompressor, &Limits::default()).ok()?.next()?.ok()?;
    let end = ControlRecord::parse(&record).ok()?.marker?;
    let (producer_id, producer_epoch) = (frame.producer_id(), frame.producer_epoch());
    let marker = TransactionMarker { producer_id, producer_epoch, end };
    Some(WrittenMarker { marker, offset: record.offset })
}
