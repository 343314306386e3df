//! Gives compaction one view of the batches and records of every message format, and rebuilds a batch from its retained
//! records.

use std::ops::Range;

use crate::batch::legacy::{LegacyMessage, LegacyRecord};
use crate::batch::{
    BatchFrame, BuildError, Compression, Decompressor, Limits, Record, only_record, single_header,
};
use crate::error::{Error, Reason};
use crate::log::LogConfig;
use crate::segment::segment::Segment;
use crate::segment::{Frame, FrameAt};
use crate::types::Offset;

use super::filter::{rewrite, rewrite_legacy};
use super::transactions::{BatchRole, CleanedTransactions};

/// Prefetch distance in bytes.
pub(super) const AHEAD: usize = 2048;

/// A batch of any message format, and its position in its segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentBatch<'a> {
    segment: &'a Segment,
    position: u64,
    pub(super) frame: Frame<'a>,
}

impl<'a> SegmentBatch<'a> {
    /// Wraps a batch without verifying its CRC. The caller has verified it earlier, or does not depend on it.
    pub(super) fn checked(segment: &'a Segment, found: &FrameAt<'a>) -> Self {
        Self { segment, position: found.position, frame: found.frame }
    }

    /// The batch's byte range in its segment.
    pub(super) fn range(&self) -> Range<usize> {
        self.position as usize..(self.position + self.frame.size()) as usize
    }

    pub(super) fn last_offset(&self) -> Offset {
        self.frame.last_offset()
    }

    pub(super) fn is_control(&self) -> bool {
        matches!(&self.frame, Frame::Batch(frame) if frame.is_control())
    }

    /// Classifies the batch within its transaction.
    pub(super) fn role(&self, transactions: &mut CleanedTransactions) -> Result<BatchRole, Error> {
        match &self.frame {
            Frame::Batch(frame) => transactions.observe(frame).map_err(|reason| self.corrupt(reason)),
            // Legacy formats have no transactions.
            Frame::Legacy(_) => Ok(BatchRole::Data),
        }
    }

    pub(super) fn corrupt(&self, reason: Reason) -> Error {
        self.segment.corrupt(self.position, self.frame.base_offset(), reason)
    }
}

/// The record fields that compaction uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordFields<'a> {
    pub(super) offset: Offset,
    pub(super) timestamp: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
}

/// Fast path: verifies the single-record batch at the front of `bytes`, and returns its size and record. Returns `None`
/// for any other or invalid batch, which the caller must then read with `RecordReader`.
#[inline]
pub(super) fn read_single(bytes: &[u8]) -> Option<(usize, RecordFields<'_>)> {
    let (size, offset) = single_header(bytes)?;
    let (key, value) = only_record(&bytes[..size])?;
    let (frame, _) = BatchFrame::parse(bytes).ok()?;
    frame.verify().ok()?;
    let timestamp = if frame.is_log_append_time() { frame.max_timestamp() } else { frame.base_timestamp() };
    let part = |(at, len): (usize, usize)| &bytes[at..at + len];
    Some((
        size,
        RecordFields { offset: Offset(offset), timestamp, key: Some(part(key)), value: value.map(part) },
    ))
}

/// Reads records. It owns the buffer for decompressing them.
#[derive(Debug, Default)]
pub(super) struct RecordReader {
    decompressor: Decompressor,
    pub(super) limits: Limits,
}

impl RecordReader {
    /// Verifies a batch's CRC. Without this check, a rewrite would give corrupt records a valid CRC.
    pub(super) fn check<'a>(
        &self,
        segment: &'a Segment,
        found: &FrameAt<'a>,
    ) -> Result<SegmentBatch<'a>, Error> {
        let batch = SegmentBatch::checked(segment, found);
        let checked = match &found.frame {
            Frame::Batch(frame) => frame.verify().map(drop),
            Frame::Legacy(message) => message.verify(),
        };
        match checked {
            Ok(()) => Ok(batch),
            Err(mismatch) => Err(batch.corrupt(Reason::Crc(mismatch))),
        }
    }

    /// Returns the batch's record count.
    pub(super) fn count(&mut self, batch: &SegmentBatch<'_>) -> Result<usize, Error> {
        match &batch.frame {
            Frame::Batch(frame) => Ok(frame.records_count() as usize),
            Frame::Legacy(message) => Ok(self.legacy(batch, message)?.len()),
        }
    }

    /// Calls `visit` with each record.
    pub(super) fn each(
        &mut self,
        batch: &SegmentBatch<'_>,
        mut visit: impl FnMut(RecordFields<'_>),
    ) -> Result<(), Error> {
        match &batch.frame {
            Frame::Batch(frame) => self.with_records(batch, frame, |records| {
                for record in records {
                    let record = record.map_err(|fault| batch.corrupt(Reason::Record(fault)))?;
                    let Record { offset, timestamp, key, value, .. } = record;
                    visit(RecordFields { offset, timestamp, key, value });
                }
                Ok(())
            }),
            Frame::Legacy(message) => {
                let records = self.legacy(batch, message)?;
                for LegacyRecord { offset, timestamp, key, value, .. } in records {
                    visit(RecordFields { offset, timestamp, key, value });
                }
                Ok(())
            }
        }
    }

    /// Calls `read` with the records of a batch of magic 2.
    pub(super) fn with_records<T>(
        &mut self,
        batch: &SegmentBatch<'_>,
        frame: &BatchFrame<'_>,
        read: impl FnOnce(crate::batch::Records<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let records = frame.without_crc_check().records(&mut self.decompressor, &self.limits);
        read(records.map_err(|fault| batch.corrupt(Reason::records(fault)))?)
    }

    /// The records of a message of magic 0 or 1.
    pub(super) fn legacy<'b>(
        &'b mut self,
        batch: &SegmentBatch<'_>,
        message: &LegacyMessage<'b>,
    ) -> Result<Vec<LegacyRecord<'b>>, Error> {
        let records = message.records(&mut self.decompressor, &self.limits);
        records.map_err(|fault| batch.corrupt(Reason::legacy(fault)))
    }

    /// Rebuilds the batch with its retained records. `stays` says whether the record with a given index is retained.
    pub(super) fn rewrite(
        &mut self,
        batch: &SegmentBatch<'_>,
        frame: &BatchFrame<'_>,
        config: &LogConfig,
        delete_horizon_ms: Option<i64>,
        stays: impl Fn(usize) -> bool,
    ) -> Result<Vec<u8>, Error> {
        let compression = frame.compression().unwrap_or(Compression::None);
        let level = config.compression_level(compression);
        self.with_records(batch, frame, |records| {
            let mut fault = None;
            let kept = records.enumerate().filter(|(index, _)| stays(*index));
            // Stop at the first record that cannot be parsed, and keep its error in `fault`.
            let kept = kept.map_while(|(_, record)| record.map_err(|error| fault = Some(error)).ok());
            let built = rewrite(frame, compression, level, delete_horizon_ms, kept);
            match fault {
                Some(fault) => Err(batch.corrupt(Reason::Record(fault))),
                None => built.map_err(|fault| not_built(batch, &fault)),
            }
        })
    }

    /// Like `rewrite`, for magic 0 and 1. Returns the new bytes and the number of retained records, or `None` if all
    /// records are retained.
    pub(super) fn rewrite_legacy(
        &mut self,
        batch: &SegmentBatch<'_>,
        message: &LegacyMessage<'_>,
        stays: impl Fn(usize) -> bool,
    ) -> Result<Option<(Vec<u8>, usize)>, Error> {
        let mut records = self.legacy(batch, message)?;
        let count = records.len();
        let mut next_index = 0;
        records.retain(|_| {
            let index = next_index;
            next_index += 1;
            stays(index)
        });
        if records.len() == count {
            return Ok(None);
        }
        if records.is_empty() {
            return Ok(Some((Vec::new(), 0)));
        }
        let compression = message.compression().unwrap_or(Compression::None);
        let append_time_ms = message.is_log_append_time().then(|| message.timestamp());
        let built = rewrite_legacy(compression, append_time_ms, &records);
        Ok(Some((built.map_err(|fault| not_built(batch, &fault))?, records.len())))
    }
}

fn not_built(batch: &SegmentBatch<'_>, fault: &BuildError) -> Error {
    batch.corrupt(Reason::Records(fault.to_string()))
}

/// Encodes the batch's header without any records.
pub(super) fn header(batch: &SegmentBatch<'_>, frame: &BatchFrame<'_>) -> Result<Vec<u8>, Error> {
    let level = None;
    let delete_horizon_ms = None;
    rewrite(frame, Compression::None, level, delete_horizon_ms, []).map_err(|fault| not_built(batch, &fault))
}
