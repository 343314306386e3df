//! Gives compaction one view of the batches and records of every message format, and rebuilds a batch from its retained
//! records.

use std::iter::successors;
use std::ops::Range;

use crate::format::batch::legacy::{LegacyMessage, LegacyRecord};
use crate::format::batch::{
    BatchBuilder, BatchFrame, BuildError, Compression, Compressor, Decompressor, HEADER_LEN, Limits, Record,
    Records, only_record, record_span, single_header,
};
use crate::format::error::{Error, Reason};
use crate::format::types::{Offset, TopicPartition};
use crate::log::LogConfig;
use crate::log::segment::segment::Segment;
use crate::log::segment::{Frame, FrameAt};

use super::filter::{BatchVerdict, rewrite, rewrite_legacy};
use super::transactions::{BatchRole, CleanedTransactions};

/// Prefetch distance in bytes.
pub(super) const AHEAD: usize = 4096;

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

    /// Whether this is a transactional or control batch, whose fate depends on other batches.
    pub(super) fn is_in_transaction(&self) -> bool {
        matches!(&self.frame, Frame::Batch(frame) if frame.is_control() || frame.is_transactional())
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordFields<'a> {
    pub(super) offset: Offset,
    pub(super) timestamp: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
}

impl<'a> From<Record<'a>> for RecordFields<'a> {
    fn from(Record { offset, timestamp, key, value, .. }: Record<'a>) -> Self {
        Self { offset, timestamp, key, value }
    }
}

impl<'a> From<LegacyRecord<'a>> for RecordFields<'a> {
    fn from(LegacyRecord { offset, timestamp, key, value, .. }: LegacyRecord<'a>) -> Self {
        Self { offset, timestamp, key, value }
    }
}

/// Fast path: verifies the single-record batch at the front of `bytes`, and returns its size and offset. Returns `None`
/// for a tombstone, and for any other or invalid batch, which the caller must then read with `RecordReader`.
#[inline]
pub(super) fn single_with_value(bytes: &[u8]) -> Option<(usize, Offset)> {
    let (size, offset) = single_header(bytes)?;
    let (_key, value) = only_record(&bytes[..size])?;
    let (frame, _) = BatchFrame::parse(bytes).ok()?;
    (value.is_some() && frame.verify().is_ok()).then_some((size, Offset(offset)))
}

/// What the output gets for a batch.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Keep,
    Drop,
    /// A new batch, as a range of the buffer that it was written to.
    Replace(Range<usize>),
}

/// Whether a batch is the last that a [`RecordReader`] has read, so that the reader has it decompressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decompressed {
    Yes,
    No,
}

/// Reads and rewrites records. It owns the buffers and the codecs' state for that.
#[derive(Debug)]
pub(super) struct RecordReader {
    pub(super) limits: Limits,
    /// The partition, if each rewritten batch is read again and compared with the retained records.
    pub(super) checked: Option<TopicPartition>,
    decompressor: Decompressor,
    /// For that comparison.
    check_decompressor: Decompressor,
    compressor: Compressor,
    builder: BatchBuilder,
}

impl Default for RecordReader {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            checked: None,
            decompressor: Decompressor::default(),
            check_decompressor: Decompressor::default(),
            compressor: Compressor::default(),
            builder: BatchBuilder::new(Offset(0)),
        }
    }
}

impl RecordReader {
    /// A reader with the same settings and buffers of its own, and perhaps a lower limit.
    pub(super) fn for_other_thread(&self, decompressed_bytes_max: usize) -> Self {
        let bytes_max = decompressed_bytes_max.min(self.limits.decompressed_bytes_max);
        let limits = self.limits.clone().with_decompressed_bytes_max(bytes_max);
        Self { limits, checked: self.checked.clone(), ..Self::default() }
    }

    /// The error for a failed check of a [`checked`](Self::checked) pass.
    pub(super) fn differs(&self, reason: &str) -> Error {
        let partition = self.checked.clone().expect("only a checked pass makes checks");
        Error::CleaningDiffers { partition, reason: reason.to_owned() }
    }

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
    #[inline]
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
            Frame::Batch(frame) => {
                self.decompress(batch, frame)?;
                for record in Records::resume(frame, self.record_bytes(frame), 0) {
                    visit(record.map_err(|fault| batch.corrupt(Reason::Record(fault)))?.into());
                }
            }
            Frame::Legacy(message) => {
                self.legacy(batch, message)?.into_iter().for_each(|record| visit(record.into()));
            }
        }
        Ok(())
    }

    /// Prepares [`record_bytes`](Self::record_bytes) for a batch of magic 2.
    #[inline]
    pub(super) fn decompress(
        &mut self,
        batch: &SegmentBatch<'_>,
        frame: &BatchFrame<'_>,
    ) -> Result<(), Error> {
        let records = frame.without_crc_check().records(&mut self.decompressor, &self.limits);
        records.map(drop).map_err(|fault| batch.corrupt(Reason::records(fault)))
    }

    /// The encoded records of a batch. If it is compressed, it must be the last that was decompressed.
    #[inline]
    pub(super) fn record_bytes<'b>(&'b self, frame: &BatchFrame<'b>) -> &'b [u8] {
        record_bytes(&self.decompressor, frame)
    }

    /// The records of a message of magic 0 or 1.
    fn legacy<'b>(
        &'b mut self,
        batch: &SegmentBatch<'_>,
        message: &LegacyMessage<'b>,
    ) -> Result<Vec<LegacyRecord<'b>>, Error> {
        let records = message.records(&mut self.decompressor, &self.limits);
        records.map_err(|fault| batch.corrupt(Reason::legacy(fault)))
    }

    /// Carries out a verdict about a batch of magic 2. Returns the outcome and the number of records retained, and
    /// appends any new batch to `out`. `stays` says whether the record with a given index is retained.
    #[inline]
    pub(super) fn filter(
        &mut self,
        verdict: BatchVerdict,
        batch: &SegmentBatch<'_>,
        stays: impl Fn(usize) -> bool,
        decompressed: Decompressed,
        config: &LogConfig,
        out: &mut Vec<u8>,
    ) -> Result<(Outcome, usize), Error> {
        let Frame::Batch(frame) = &batch.frame else { unreachable!("a verdict is about a batch of magic 2") };
        let count = frame.records_count() as usize;
        let start = out.len();
        let retained = match verdict {
            BatchVerdict::Keep => return Ok((Outcome::Keep, count)),
            BatchVerdict::Drop => return Ok((Outcome::Drop, 0)),
            BatchVerdict::Empty => {
                rewrite(&mut self.builder, frame, None, [])
                    .and_then(|()| self.builder.build_into(&mut self.compressor, out))
                    .map_err(|fault| not_built(batch, &fault))?;
                0
            }
            BatchVerdict::Rewrite { delete_horizon_ms } => {
                if decompressed == Decompressed::No {
                    self.decompress(batch, frame)?;
                }
                self.rewrite(batch, frame, config, delete_horizon_ms, &stays, out)?;
                let retained = (0..count).filter(|index| stays(*index)).count();
                assert_eq!(self.builder.records_count(), retained, "a batch that was scanned can be parsed");
                retained
            }
        };
        Ok((Outcome::Replace(start..out.len()), retained))
    }

    /// Appends the batch to `out` with only its retained records. The batch must have been decompressed.
    fn rewrite(
        &mut self,
        batch: &SegmentBatch<'_>,
        frame: &BatchFrame<'_>,
        config: &LogConfig,
        delete_horizon_ms: Option<i64>,
        stays: &impl Fn(usize) -> bool,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        // The pass has parsed all of these records before.
        let bytes = record_bytes(&self.decompressor, frame);
        let span_at = |start| if start < bytes.len() { record_span(bytes, start) } else { None };
        let spans = successors(span_at(0), |previous| span_at(previous.end));
        let kept =
            spans.enumerate().filter(|(index, _)| stays(*index)).map(|(_, span)| span.record(frame, bytes));
        let added = rewrite(&mut self.builder, frame, delete_horizon_ms, kept.clone());

        let start = out.len();
        let level = config.compression_level(frame.compression().unwrap_or(Compression::None));
        added
            .and_then(|()| self.builder.compression_level(level).build_into(&mut self.compressor, out))
            .map_err(|fault| not_built(batch, &fault))?;

        let Some(partition) = &self.checked else { return Ok(()) };
        let expected = kept.map(RecordFields::from);
        check_rewritten(partition, batch, &out[start..], expected, &mut self.check_decompressor)
    }

    /// Like [`filter`](Self::filter), for magic 0 and 1.
    pub(super) fn filter_legacy(
        &mut self,
        batch: &SegmentBatch<'_>,
        message: &LegacyMessage<'_>,
        stays: impl Fn(usize) -> bool,
        out: &mut Vec<u8>,
    ) -> Result<(Outcome, usize), Error> {
        let records = message.records(&mut self.decompressor, &self.limits);
        let records = records.map_err(|fault| batch.corrupt(Reason::legacy(fault)))?;
        let count = records.len();
        let numbered = records.into_iter().enumerate();
        let kept: Vec<_> = numbered.filter_map(|(index, record)| stays(index).then_some(record)).collect();
        let retained = kept.len();
        if retained == count {
            return Ok((Outcome::Keep, count));
        }
        if retained == 0 {
            return Ok((Outcome::Drop, 0));
        }

        let compression = message.compression().unwrap_or(Compression::None);
        let append_time_ms = message.is_log_append_time().then(|| message.timestamp());
        let new =
            rewrite_legacy(compression, append_time_ms, &kept).map_err(|fault| not_built(batch, &fault))?;
        if let Some(partition) = &self.checked {
            let expected = kept.into_iter().map(RecordFields::from);
            check_rewritten(partition, batch, &new, expected, &mut self.check_decompressor)?;
        }
        let start = out.len();
        out.extend_from_slice(&new);
        Ok((Outcome::Replace(start..out.len()), retained))
    }
}

#[inline]
fn record_bytes<'b>(decompressor: &'b Decompressor, frame: &BatchFrame<'b>) -> &'b [u8] {
    if frame.needs_decompression() { decompressor.decompressed() } else { &frame.bytes()[HEADER_LEN..] }
}

fn not_built(batch: &SegmentBatch<'_>, fault: &BuildError) -> Error {
    batch.corrupt(Reason::Records(fault.to_string()))
}

/// Checks that the batch `new`, which replaces `old`, has exactly the `expected` records.
fn check_rewritten<'r>(
    partition: &TopicPartition,
    old: &SegmentBatch<'_>,
    new: &[u8],
    mut expected: impl Iterator<Item = RecordFields<'r>>,
    decompressor: &mut Decompressor,
) -> Result<(), Error> {
    // A delete horizon can make the records larger than the log's limit, and these bytes are our own.
    let limits = Limits::default().with_decompressed_bytes_max(usize::MAX);
    let records = BatchFrame::new(new)
        .ok()
        .and_then(|frame| frame.without_crc_check().records(decompressor, &limits).ok());
    if let Some(mut records) = records
        && records.all(|found| found.is_ok_and(|found| expected.next() == Some(found.into())))
        && expected.next().is_none()
    {
        return Ok(());
    }
    let reason =
        format!("the rewritten batch at offset {} differs from its retained records", old.last_offset());
    Err(Error::CleaningDiffers { partition: partition.clone(), reason })
}
