//! Finds which partitions already have the markers of a prepared transaction.
//!
//! The log's producer state usually tells whether a marker exists. The log itself is searched to find its offset.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::PoisonError;

use crate::batch::{BatchFrame, ControlRecord, Decompressor, Limits, TransactionMarker};
use crate::error::Error;
use crate::log::{LogView, ReadUpTo};
use crate::log_dir::{LogCopy, WrittenMarker};
use crate::machine::sync::PoisoningMutex;
use crate::producer_state::{ProducerStateEntry, ProducerStateManager};
use crate::segment::Frame;
use crate::transaction_log::TransactionMetadata;
use crate::types::{Offset, ProducerId};

/// The first transaction version that bumps the producer epoch at the end of every transaction (KIP-890).
pub const EPOCH_FOR_EACH_TRANSACTION: i16 = 2;

/// The status of a transaction's marker in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The marker was written. `None` if compaction or retention has removed it since.
    Written(Option<WrittenMarker>),
    /// The marker is missing, and the transaction blocks `read_committed` consumers at this offset.
    Open(Offset),
    /// The marker is missing but blocks nothing, because the transaction wrote no data here.
    Missing,
    /// The producer never wrote here or has expired, so nothing is blocked.
    Unknown,
}

/// Looks up a log's markers through its producer state.
#[derive(Debug)]
pub struct Completions {
    log: LogView,
    producers: ProducerStateManager,
    scanned: PoisoningMutex<ScannedTail>,
}

/// The end of the log that lookups have scanned so far. It saves scanning the same batches for each producer.
#[derive(Debug, Default)]
struct ScannedTail {
    /// The first offset that was scanned, if any.
    start: Option<Offset>,
    /// Each producer's last control batch with its last timestamp, as [`marker_of`] decodes it.
    last_markers: HashMap<ProducerId, Option<WrittenMarker>>,
}

impl LogCopy {
    /// Returns a marker lookup for this log. Copies the producer state.
    pub fn completions(&self) -> Completions {
        Completions {
            log: self.log.view(),
            producers: self.log.producer_state(),
            scanned: PoisoningMutex::new(ScannedTail::default()),
        }
    }
}

impl Completions {
    /// Returns the marker status of a transaction in PrepareCommit or PrepareAbort, which must include this partition.
    ///
    /// Up to transaction version 1, a producer's transactions share one epoch. A marker then counts if it is not older
    /// than the transaction's start time, which compares the clocks of two brokers.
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

        let has_marker = producer.coordinator_epoch() >= 0;
        if !has_marker || producer.producer_epoch() < transaction.producer_epoch {
            return Ok(Completion::Missing);
        }

        // The producer's last marker belongs to this transaction if epochs identify transactions, or if it is recent
        // enough.
        let is_its_own = transaction.client_transaction_version >= EPOCH_FOR_EACH_TRANSACTION
            || producer.last_timestamp() >= transaction.start_timestamp_ms;
        if is_its_own {
            return Ok(Completion::Written(self.last_marker_of(&producer)?));
        }

        let TransactionMetadata { producer_id, producer_epoch, start_timestamp_ms, .. } = *transaction;
        // Take the last match, because the previous transaction may have ended in the millisecond of this one's start.
        let mut marker = None;
        self.visit_markers_since(producer_id, producer_epoch, start_timestamp_ms, |found| {
            marker = Some(found);
            ControlFlow::Continue(())
        })?;
        Ok(marker.map_or(Completion::Missing, |marker| Completion::Written(Some(marker))))
    }

    /// Whether the log has a marker of at least this epoch and time.
    pub(crate) fn has_marker_since(
        &self,
        producer_id: ProducerId,
        epoch: i16,
        since_ms: i64,
    ) -> Result<bool, Error> {
        let mut is_found = false;
        self.visit_markers_since(producer_id, epoch, since_ms, |_| {
            is_found = true;
            ControlFlow::Break(())
        })?;
        Ok(is_found)
    }

    /// Visits a producer's markers of at least this epoch and time, in offset order.
    ///
    /// Such a marker can exist even if the producer state has an older timestamp. A snapshot of Kafka 2.3 or older does
    /// not have the time of the marker, but that of the last data batch, which the client set.
    fn visit_markers_since(
        &self,
        producer_id: ProducerId,
        epoch: i16,
        since_ms: i64,
        mut see: impl FnMut(WrittenMarker) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let Some(start) = self.first_offset_since(since_ms)? else { return Ok(()) };
        self.visit_batches(start, |frame| {
            let is_wanted = frame.is_control()
                && frame.producer_id() == producer_id
                && frame.producer_epoch() >= epoch
                && frame.max_timestamp() >= since_ms;
            if is_wanted && let Some(marker) = marker_of(frame) {
                return see(marker);
            }
            ControlFlow::Continue(())
        })
    }

    /// Returns the marker of the producer's last transaction, or `None` if one is open or the marker was removed.
    ///
    /// Cost: a timestamp lookup, then a scan from that time to the end of the log. Later calls reuse the scan.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`] or [`Error::Unsupported`] if a scanned batch is unreadable.
    pub fn newest_marker(&self, producer_id: ProducerId) -> Result<Option<WrittenMarker>, Error> {
        match self.producers.entry(producer_id) {
            Some(producer) if producer.current_txn_first_offset().is_none() => self.last_marker_of(&producer),
            _ => Ok(None),
        }
    }

    /// Finds the marker of a producer that has no open transaction. The marker is the producer's last batch, so it has
    /// the producer's last timestamp.
    ///
    /// Earlier markers can have that timestamp too, and a log's timestamps need not rise. So only a scan to the end of
    /// the log shows which marker is the last.
    fn last_marker_of(&self, producer: &ProducerStateEntry<'_>) -> Result<Option<WrittenMarker>, Error> {
        let Some(start) = self.first_offset_since(producer.last_timestamp())? else { return Ok(None) };
        let mut scanned = self.scanned.lock().unwrap_or_else(PoisonError::into_inner);
        if scanned.start.is_none_or(|scanned_start| start < scanned_start) {
            self.extend_scan(&mut scanned, start)?;
        }
        Ok(scanned.last_markers.get(&producer.producer_id()).copied().flatten())
    }

    /// Extends `scanned` back to `start`. After an error, it is unchanged.
    fn extend_scan(&self, scanned: &mut ScannedTail, start: Offset) -> Result<(), Error> {
        let mut found = HashMap::new();
        self.visit_batches(start, |frame| {
            if scanned.start.is_some_and(|scanned_start| frame.base_offset() >= scanned_start) {
                return ControlFlow::Break(());
            }
            if frame.is_control()
                && let Some(producer) = self.producers.entry(frame.producer_id())
                && frame.max_timestamp() == producer.last_timestamp()
            {
                found.insert(frame.producer_id(), marker_of(frame));
            }
            ControlFlow::Continue(())
        })?;

        // The markers of previous scans are later in the log, so they stay.
        for (producer_id, marker) in found {
            scanned.last_markers.entry(producer_id).or_insert(marker);
        }
        scanned.start = Some(start);
        Ok(())
    }

    /// The offset of the first record at or after `timestamp`.
    fn first_offset_since(&self, timestamp: i64) -> Result<Option<Offset>, Error> {
        let first = self.log.find_by_timestamp(timestamp, ReadUpTo::LogEnd, &self.log.limits)?;
        Ok(first.map(|first| first.offset))
    }

    /// Visits the batches from `start` on, until `see` breaks.
    fn visit_batches(
        &self,
        start: Offset,
        mut see: impl FnMut(&BatchFrame<'_>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let segments = self.log.pinned_segments();
        let first_segment =
            segments.partition_point(|segment| segment.base_offset() <= start).saturating_sub(1);

        let mut flow = ControlFlow::Continue(());
        for segment in &segments[first_segment..] {
            segment.visit_from(start, |at| {
                segment.check_crc(at)?;
                if let Frame::Batch(frame) = &at.frame {
                    flow = see(frame);
                }
                Ok(flow)
            })?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Decodes a control batch. `None` if it is corrupt or was emptied by compaction.
pub(crate) fn marker_of(frame: &BatchFrame<'_>) -> Option<WrittenMarker> {
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().ok()?;
    let record = batch.records(&mut decompressor, &Limits::default()).ok()?.next()?.ok()?;
    let end = ControlRecord::parse(&record).ok()?.marker?;
    let producer_id = frame.producer_id();
    let producer_epoch = frame.producer_epoch();
    let marker = TransactionMarker { producer_id, producer_epoch, end };
    Some(WrittenMarker { marker, offset: record.offset })
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::batch::EndTransactionMarker;
    use crate::io::memory::MemoryStorage;
    use crate::log::{Log, LogConfig, LogState, MarkerRequest};
    use crate::transaction_log::TransactionState;
    use crate::types::TopicPartition;

    const NOW_MS: i64 = 1_700_000_000_000;
    const PRODUCER: ProducerId = ProducerId(1);
    const OTHER_PRODUCER: ProducerId = ProducerId(2);
    const COMMIT: EndTransactionMarker = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
    const ABORT: EndTransactionMarker = EndTransactionMarker { committed: false, coordinator_epoch: 0 };

    fn empty_log() -> Log {
        let storage = Arc::new(MemoryStorage::new());
        storage.create_directory("/logs");
        let directory = Path::new("/logs/orders-0");
        let partition = TopicPartition::new("orders", 0);
        Log::open(storage, directory, partition, LogConfig::default(), &LogState::default()).unwrap().0
    }

    fn append(log: &Log, producer_id: ProducerId, end: EndTransactionMarker, now_ms: i64) -> WrittenMarker {
        let marker = TransactionMarker { producer_id, producer_epoch: 0, end };
        let request = MarkerRequest { marker, transaction_version: 0 };
        let leader_epoch = 0;
        let offset = log.append_markers(&[request], leader_epoch, now_ms).unwrap().results.remove(0).unwrap();
        WrittenMarker { marker, offset }
    }

    fn completions(log: &Log) -> Completions {
        Completions {
            log: log.view(),
            producers: log.producer_state(),
            scanned: PoisoningMutex::new(ScannedTail::default()),
        }
    }

    #[test]
    fn the_newest_of_two_markers_in_one_millisecond_is_the_second() {
        let log = empty_log();
        append(&log, PRODUCER, ABORT, NOW_MS);
        let second = append(&log, PRODUCER, COMMIT, NOW_MS);

        assert_eq!(completions(&log).newest_marker(PRODUCER).unwrap(), Some(second));
    }

    #[test]
    fn the_newest_marker_is_found_after_a_later_timestamp_and_a_roll_in_any_order_of_lookups() {
        let log = empty_log();
        append(&log, PRODUCER, COMMIT, NOW_MS);
        let other = append(&log, OTHER_PRODUCER, COMMIT, NOW_MS + 1);
        log.roll(NOW_MS).unwrap();
        let newest = append(&log, PRODUCER, ABORT, NOW_MS);

        for lookups in [[newest, other], [other, newest]] {
            let completions = completions(&log);
            for expected in lookups {
                assert_eq!(completions.newest_marker(expected.marker.producer_id).unwrap(), Some(expected));
            }
        }
    }

    #[test]
    fn a_transaction_that_starts_in_the_millisecond_of_the_previous_marker_gets_its_own() {
        let log = empty_log();
        append(&log, PRODUCER, ABORT, NOW_MS);
        let own = append(&log, PRODUCER, COMMIT, NOW_MS);
        let transaction = TransactionMetadata {
            producer_id: PRODUCER,
            producer_epoch: 0,
            transaction_timeout_ms: 60_000,
            state: TransactionState::PrepareCommit,
            partitions: None,
            last_update_timestamp_ms: NOW_MS,
            start_timestamp_ms: NOW_MS,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            next_producer_epoch: -1,
            client_transaction_version: 0,
            unknown_tagged_fields: Vec::new(),
        };
        let before_retry = completions(&log).of(&transaction).unwrap();

        // After a retry under a clock that has gone back, the producer state is older than the transaction.
        append(&log, PRODUCER, COMMIT, NOW_MS - 1);
        let after_retry = completions(&log).of(&transaction).unwrap();

        assert_eq!([before_retry, after_retry], [Completion::Written(Some(own)); 2]);
    }
}
