//! Finds which partitions already have the markers of a prepared transaction.
//!
//! The log's producer state usually tells whether a marker exists. The log itself is searched to find its offset.

use std::ops::ControlFlow;

use crate::format::batch::{BatchFrame, ControlRecord, Decompressor, Limits, TransactionMarker};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionMetadata;
use crate::format::types::{Offset, ProducerId};
use crate::log::producer_state::{ProducerStateEntry, ProducerStateManager};
use crate::log::segment::Frame;
use crate::log::{LogView, ReadUpTo};
use crate::log_dir::{LogCopy, WrittenMarker};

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
}

impl LogCopy {
    /// Returns a marker lookup for this log. Copies the producer state.
    ///
    /// # Errors
    /// As [`Log::producer_state`](crate::log::Log::producer_state).
    pub fn completions(&self) -> Result<Completions, Error> {
        Ok(Completions { log: self.log.view(), producers: self.log.producer_state()? })
    }
}

impl Completions {
    /// Returns the marker status of a transaction in PrepareCommit or PrepareAbort, which must include this partition.
    ///
    /// Up to transaction version 1, a producer's transactions share one epoch. A marker then counts if it is not older
    /// than the transaction's start time, which compares the clocks of two brokers. The limit of
    /// [`newest_marker`](Self::newest_marker) applies here too.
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
        // The previous transaction may have ended in the millisecond of this one's start, but not after its data.
        let marker = self.search(start_timestamp_ms, |frame| {
            is_written_since(frame, producer_id, producer_epoch, start_timestamp_ms)
                && follows_data_of(frame, &producer)
        })?;
        Ok(marker.map_or(Completion::Missing, |marker| Completion::Written(Some(marker))))
    }

    /// Searches the log for a marker of at least this epoch and time.
    ///
    /// Such a marker can exist even if the producer state has an older timestamp. A snapshot of Kafka 2.3 or older does
    /// not have the time of the marker, but that of the last data batch, which the client set.
    pub(crate) fn marker_since(
        &self,
        producer_id: ProducerId,
        epoch: i16,
        since_ms: i64,
    ) -> Result<Option<WrittenMarker>, Error> {
        self.search(since_ms, |frame| is_written_since(frame, producer_id, epoch, since_ms))
    }

    /// Returns the marker of the producer's last transaction, or `None` if one is open or the marker was removed.
    ///
    /// Of several markers with the same epoch and millisecond, and none of the producer's data between them, this
    /// returns the first. Below transaction version 2, a transaction without data in this partition therefore gets the
    /// marker of the previous one, if both ended in the same millisecond.
    ///
    /// Cost: a timestamp lookup, then a scan up to the marker, or to the end of the log if it was removed.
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
    /// the producer's last timestamp and current epoch, and follows its data. The timestamp alone is not enough,
    /// because several transactions can end in one millisecond.
    fn last_marker_of(&self, producer: &ProducerStateEntry<'_>) -> Result<Option<WrittenMarker>, Error> {
        let timestamp = producer.last_timestamp();
        self.search(timestamp, |frame| {
            frame.producer_id() == producer.producer_id()
                && frame.max_timestamp() == timestamp
                && frame.producer_epoch() == producer.producer_epoch()
                && follows_data_of(frame, producer)
        })
    }

    /// The first marker that `is_wanted` accepts, from the first record at or after `timestamp`.
    fn search(
        &self,
        timestamp: i64,
        is_wanted: impl Fn(&BatchFrame<'_>) -> bool,
    ) -> Result<Option<WrittenMarker>, Error> {
        let first = self.log.find_by_timestamp(timestamp, ReadUpTo::LogEnd, &self.log.limits)?;
        let Some(first) = first else { return Ok(None) };
        let segments = self.log.segments();
        let first_segment =
            segments.partition_point(|segment| segment.base_offset() <= first.offset).saturating_sub(1);

        let mut found = None;
        for segment in &segments[first_segment..] {
            segment.visit_from(first.offset, |at| {
                segment.check_crc(at)?;
                let Frame::Batch(frame) = &at.frame else { return Ok(ControlFlow::Continue(())) };
                if !frame.is_control() || !is_wanted(frame) {
                    return Ok(ControlFlow::Continue(()));
                }
                found = marker_of(frame);
                Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            if found.is_some() {
                break;
            }
        }
        Ok(found)
    }
}

/// Whether a batch has this producer id, and at least this epoch and time.
fn is_written_since(frame: &BatchFrame<'_>, producer_id: ProducerId, epoch: i16, since_ms: i64) -> bool {
    frame.producer_id() == producer_id && frame.producer_epoch() >= epoch && frame.max_timestamp() >= since_ms
}

/// Whether a batch follows all data of the producer's current epoch. A snapshot keeps the last data batch too.
///
/// A marker that bumps the epoch leaves no such data. The epoch then tells it from earlier markers.
fn follows_data_of(frame: &BatchFrame<'_>, producer: &ProducerStateEntry<'_>) -> bool {
    producer.last_batch().is_none_or(|data| frame.base_offset() > data.metadata.last_offset)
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
    use super::*;
    use crate::format::transaction_log::TransactionState;
    use crate::log_dir::test_log::{ABORT, COMMIT, NOW_MS, PRODUCER, TestLog};

    /// A transaction version under which a producer's transactions share an epoch.
    const SHARED_EPOCH: i16 = 0;

    fn completions(test: &TestLog) -> Completions {
        Completions { log: test.log.view(), producers: test.log.producer_state().unwrap() }
    }

    /// The coordinator's state of a transaction that started at `NOW_MS`, and that `written` commits.
    fn prepared(written: WrittenMarker, version: i16) -> TransactionMetadata {
        TransactionMetadata {
            producer_id: PRODUCER,
            producer_epoch: written.marker.producer_epoch,
            transaction_timeout_ms: 60_000,
            state: TransactionState::PrepareCommit,
            partitions: None,
            last_update_timestamp_ms: NOW_MS,
            start_timestamp_ms: NOW_MS,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            next_producer_epoch: -1,
            client_transaction_version: version,
            unknown_tagged_fields: Vec::new(),
        }
    }

    #[test]
    fn the_second_of_two_transactions_in_one_millisecond_gets_its_own_marker() {
        for version in [SHARED_EPOCH, EPOCH_FOR_EACH_TRANSACTION] {
            let mut test = TestLog::new(version);
            test.append_transaction(ABORT);
            test.log.roll(NOW_MS).unwrap();
            let own = test.append_transaction(COMMIT);

            let completions = completions(&test);
            assert_eq!(completions.newest_marker(PRODUCER).unwrap(), Some(own), "version {version}");
            assert_eq!(completions.of(&prepared(own, version)).unwrap(), Completion::Written(Some(own)));
        }
    }

    #[test]
    fn a_transaction_without_data_gets_its_own_marker_under_version_2() {
        let mut test = TestLog::new(EPOCH_FOR_EACH_TRANSACTION);
        test.append_transaction(ABORT);
        let own = test.append_marker(COMMIT, NOW_MS);

        assert_eq!(completions(&test).newest_marker(PRODUCER).unwrap(), Some(own));
    }

    #[test]
    fn a_transaction_that_is_newer_than_the_producer_state_gets_its_own_marker() {
        let mut test = TestLog::new(SHARED_EPOCH);
        test.append_transaction(ABORT);
        let own = test.append_transaction(COMMIT);
        // A retry under a clock that has gone back makes the producer state older than the transaction.
        test.append_marker(COMMIT, NOW_MS - 1);

        let completion = completions(&test).of(&prepared(own, SHARED_EPOCH)).unwrap();
        assert_eq!(completion, Completion::Written(Some(own)));
    }

    #[test]
    fn a_corrupt_batch_after_a_marker_does_not_hide_it() {
        for version in [SHARED_EPOCH, EPOCH_FOR_EACH_TRANSACTION] {
            let mut test = TestLog::new(version);
            let own = test.append_transaction(COMMIT);
            test.append_corrupt_segment();

            let completions = completions(&test);
            assert!(completions.search(NOW_MS, |_| false).is_err(), "a scan to the end must fail");
            assert_eq!(completions.newest_marker(PRODUCER).unwrap(), Some(own), "version {version}");
            assert_eq!(completions.of(&prepared(own, version)).unwrap(), Completion::Written(Some(own)));
        }
    }
}
