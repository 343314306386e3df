//! [`CommittedRecords`], which decodes a run of records ahead, and returns them one at a time.

use std::ops::Range;
use std::sync::Arc;

use super::aborted::AbortFilter;
use super::consumed::{ConsumeError, ConsumeOptions, ConsumedRecord, Isolation};
use super::large_batches::LargeBatches;
use super::reader::{RecordSink, RunReader};
use crate::format::batch::{BatchFrame, OffsetOrder, RecordSpan};
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::Region;
use crate::sys::threshold::Threshold;

/// The most records in the first run. Each further run may have twice as many, so that few records are decoded in vain
/// for a caller that stops early.
const FIRST_RUN_LEN: usize = 1;
/// The most records in any run. They and their bytes usually fit in the L1 cache.
const RUN_LEN_MAX: Threshold<usize> = Threshold::new(64, &[2, 5]);
/// A run starts no batch beyond this many bytes for each record that it may have.
const RUN_BYTES_PER_RECORD: usize = 512;

/// The records that a consumer receives from one fetch, in offset order. Each is borrowed until the next call.
///
/// An aborted transaction is skipped from its first offset to its ABORT marker. Markers are skipped at both isolation
/// levels. Batches emptied by compaction still advance the position. An incomplete last batch is left for the next
/// fetch.
///
/// Cost: one CRC per batch, and no copy except for decompression. Memory: the largest decompressed batch and the list
/// of aborted transactions. After compressed batches, the thread keeps up to 1 MiB for its next fetch.
#[derive(Debug)]
pub struct CommittedRecords<B> {
    bytes: B,
    reader: RunReader,
    run: DecodedRun,
    /// The offset after the last returned record, and after any skipped batches that are known to follow it.
    next_offset: Offset,
}

/// The records that are decoded ahead.
#[derive(Debug, Default)]
struct DecodedRun {
    records: Vec<DecodedRecord>,
    /// The index of the next record to return.
    next: usize,
    /// The most records that this run could have.
    len_max: usize,
    /// The memory address of the bytes that are being decoded.
    bytes_address: usize,
}

#[derive(Debug)]
struct DecodedRecord {
    /// The position of the record's batch in the fetched bytes.
    batch: Range<usize>,
    span: RecordSpan,
}

impl<B: AsRef<[u8]>> CommittedRecords<B> {
    /// Wraps the bytes of a fetch from `offset`. `aborted` may be in any order, and is used only for
    /// [`ReadCommitted`](Isolation::ReadCommitted).
    #[inline]
    pub fn new(
        bytes: B,
        offset: Offset,
        isolation: Isolation,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) -> Self {
        let aborted = match isolation {
            Isolation::ReadCommitted => {
                // A batch starts with its base offset.
                let first_offset = bytes.as_ref().first_chunk().copied().map_or(0, i64::from_be_bytes);
                AbortFilter::new(aborted, Offset(first_offset))
            }
            Isolation::ReadUncommitted => AbortFilter::default(),
        };
        Self::with_reader(bytes, RunReader::new(offset, aborted))
    }

    #[inline]
    fn with_reader(bytes: B, reader: RunReader) -> Self {
        Self { bytes, next_offset: reader.next_offset(), reader, run: DecodedRun::default() }
    }

    /// Makes a batch whose offsets are out of order, or above `last`, an error. Kafka's consumer would accept it.
    #[inline]
    pub(crate) fn checking_order(mut self, last: Offset) -> Self {
        self.reader.fetch_last_offset = Some(last);
        self
    }

    /// Sets the options. Call it before the first record, because up to 64 records are decoded ahead.
    pub fn options(mut self, options: ConsumeOptions) -> Self {
        self.reader.options = options;
        self
    }

    /// The next fetch offset: after the last returned record, or after the last batch once the records are exhausted.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Returns the next record, or `None` after the last complete batch.
    ///
    /// # Errors
    /// [`ConsumeError`] for an unreadable batch. The iterator does not advance past it.
    #[expect(
        clippy::should_implement_trait,
        reason = "the record borrows from this, which Iterator cannot say"
    )]
    #[inline(always)]
    pub fn next(&mut self) -> Result<Option<ConsumedRecord<'_>>, ConsumeError> {
        if !self.has_next()? {
            return Ok(None);
        }
        let DecodedRecord { batch, span } = &self.run.records[self.run.next];
        self.run.next += 1;

        let batch = BatchFrame::already_parsed(&self.bytes.as_ref()[batch.clone()]);
        let record = span.record(&batch, self.reader.records_of(&batch));
        self.next_offset = record.offset.next();
        Ok(Some(ConsumedRecord { record, batch }))
    }

    /// Skips filtered records, and returns whether another record follows.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    #[inline(always)]
    pub fn has_next(&mut self) -> Result<bool, ConsumeError> {
        if self.run.next < self.run.records.len() {
            return Ok(true);
        }
        self.run.refill(&mut self.reader, self.bytes.as_ref(), &mut self.next_offset)
    }
}

// The reader of one segment of an open log.
impl CommittedRecords<Region> {
    /// Reads `offsets` from the bytes of a segment, starting with the batch at `at`. It is paused until
    /// [`resume`](Self::resume).
    pub(crate) fn in_segment(
        bytes: Region,
        at: usize,
        order: OffsetOrder,
        offsets: Range<Offset>,
        large_batches: Arc<LargeBatches>,
    ) -> Self {
        Self::with_reader(bytes, RunReader::in_segment(at, order, offsets, large_batches))
    }

    /// See [`RunReader::paused_at`].
    pub(crate) fn paused_at(&self) -> Option<Offset> {
        self.reader.paused_at(&self.bytes)
    }

    /// See [`RunReader::resume`].
    pub(crate) fn resume(
        &mut self,
        pause_offset: Offset,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) {
        self.reader.resume(pause_offset, aborted);
    }

    /// [`RunReader::take_run`], for a caller that keeps the records itself instead of calling [`next`](Self::next).
    pub(crate) fn take_run(
        &mut self,
        count_max: usize,
        bytes_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, ConsumeError> {
        debug_assert!(self.run.records.is_empty(), "the run would overtake records that were decoded ahead");
        sink.set_segment(&self.bytes);
        let taken = self.reader.take_run(&self.bytes, count_max, bytes_max, sink);
        self.next_offset = self.reader.next_offset();
        taken
    }
}

impl DecodedRun {
    /// Replaces the records with the next run, and returns whether it has any. Moves `next_offset` past the batches
    /// that were skipped before it. This is not generic, so the decoding loops are compiled only in this crate.
    fn refill(
        &mut self,
        reader: &mut RunReader,
        bytes: &[u8],
        next_offset: &mut Offset,
    ) -> Result<bool, ConsumeError> {
        *next_offset = reader.next_offset();
        self.records.clear();
        self.next = 0;
        self.len_max = (2 * self.len_max).clamp(FIRST_RUN_LEN, RUN_LEN_MAX.get());
        self.bytes_address = bytes.as_ptr().addr();

        let taken = reader.take_run(bytes, self.len_max, self.len_max * RUN_BYTES_PER_RECORD, self);
        if !self.records.is_empty() {
            // An error must wait until the records before it have been returned. The next run meets it again.
            return Ok(true);
        }
        *next_offset = reader.next_offset();
        taken.map(|_| false)
    }
}

impl RecordSink for DecodedRun {
    const BORROWS_DECOMPRESSED: bool = true;

    fn set_segment(&mut self, bytes: &Region) {
        self.bytes_address = bytes.as_ptr().addr();
    }

    #[inline(always)]
    fn push(&mut self, frame: &BatchFrame<'_>, _: &[u8], span: &RecordSpan) {
        let start = frame.bytes().as_ptr().addr() - self.bytes_address;
        self.records.push(DecodedRecord { batch: start..start + frame.size(), span: *span });
    }

    fn take_back(&mut self, count: usize) {
        self.records.truncate(self.records.len() - count);
    }
}
