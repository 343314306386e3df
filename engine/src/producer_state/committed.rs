//! Consumer-side filtering of fetched batches (Kafka's CompletedFetch). The broker sends whole batches, and the
//! consumer skips aborted ones and markers.

use std::collections::BTreeSet;
use std::ops::{Deref, Range};

use crate::batch::cursor::{BatchCursor, Frame};
use crate::batch::{
    BatchFrame, ControlError, ControlRecord, CrcMismatch, Decompressor, FrameError, HEADER_LEN, Limits,
    Record, RecordError, Records, RecordsCursor, RecordsError,
};
use crate::machine::prefetch::prefetch_ahead;
use crate::types::{Offset, ProducerId};

/// Prefetch distance in bytes.
const AHEAD: usize = 2048;

/// A consumer's isolation level (Kafka's IsolationLevel).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// All records below the high watermark, regardless of transaction outcome.
    #[default]
    ReadUncommitted,
    /// The records below the last stable offset, except those of aborted transactions.
    ReadCommitted,
}

impl Isolation {
    /// Kafka's name: `read_uncommitted` or `read_committed`.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadUncommitted => "read_uncommitted",
            Self::ReadCommitted => "read_committed",
        }
    }
}

/// Options for reading records. The defaults match a Kafka consumer.
#[derive(Clone, Debug)]
pub struct ConsumeOptions {
    /// Decompression limits.
    pub limits: Limits,
    /// Whether to check CRCs (`check.crcs`).
    pub check_crcs: bool,
    /// Whether to also return control records, which consumers never see. [`BatchFrame::is_control`] identifies them.
    pub control_records: bool,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self { limits: Limits::default(), check_crcs: true, control_records: false }
    }
}

/// A batch that cannot be consumed. All earlier records were returned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the batch at offset {offset} cannot be consumed: {what}")]
pub struct ConsumeError {
    /// Where its batch begins in the fetched bytes.
    pub position: usize,
    /// Base offset of the batch; the next offset where its header cannot be read.
    pub offset: Offset,
    /// The problem.
    pub what: ConsumeErrorKind,
}

/// The ways in which a batch cannot be consumed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeErrorKind {
    /// The bytes are not a format 2 batch.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Its checksum does not match.
    #[error(transparent)]
    Crc(#[from] CrcMismatch),
    /// Its records cannot be decompressed.
    #[error(transparent)]
    Records(#[from] RecordsError),
    /// One of its records cannot be read.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Its control record is malformed.
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// A record that a consumer gets, and its batch.
#[derive(Clone, Copy, Debug)]
pub struct ConsumedRecord<'r> {
    /// The record.
    pub record: Record<'r>,
    /// The header of its batch: producer, epochs, attributes.
    pub batch: BatchFrame<'r>,
}

impl<'r> Deref for ConsumedRecord<'r> {
    type Target = Record<'r>;

    fn deref(&self) -> &Record<'r> {
        &self.record
    }
}

/// The records that a consumer receives from one fetch, in offset order. Each is borrowed until the next call.
///
/// An aborted transaction is skipped from its first offset to its ABORT marker. Markers are skipped at both isolation
/// levels. Batches emptied by compaction still advance the position. An incomplete last batch is left for the next
/// fetch.
///
/// Cost: one CRC per batch, and no copy except for decompression. Memory: the largest decompressed batch and the list
/// of aborted transactions.
#[derive(Debug)]
pub struct CommittedRecords<B> {
    bytes: B,
    /// Where the next batch begins.
    at: usize,
    next_offset: Offset,
    isolation: Isolation,
    /// Those not reached yet, the next one last.
    aborted: Vec<(Offset, ProducerId)>,
    /// Producers whose transactional batches are skipped.
    skipped: BTreeSet<ProducerId>,
    batch: Option<Current>,
    /// Whether `batch` is known to be at the next record.
    is_ready: bool,
    decompressor: Decompressor,
    options: ConsumeOptions,
}

/// The batch whose records are being given.
#[derive(Clone, Debug)]
struct Current {
    bytes: Range<usize>,
    is_packed: bool,
    records: RecordsCursor,
    last_offset: Offset,
}

impl<B: AsRef<[u8]>> CommittedRecords<B> {
    /// Wraps the bytes of a fetch from `offset`. `aborted` may be in any order, and is used only for
    /// [`ReadCommitted`](Isolation::ReadCommitted).
    pub fn new(
        bytes: B,
        offset: Offset,
        isolation: Isolation,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) -> Self {
        let mut aborted: Vec<_> = match isolation {
            Isolation::ReadCommitted => {
                aborted.into_iter().map(|(producer, first)| (first, producer)).collect()
            }
            Isolation::ReadUncommitted => Vec::new(),
        };
        aborted.sort_unstable_by(|one, other| other.cmp(one));
        Self {
            bytes,
            at: 0,
            next_offset: offset,
            isolation,
            aborted,
            skipped: BTreeSet::new(),
            batch: None,
            is_ready: false,
            decompressor: Decompressor::new(),
            options: ConsumeOptions::default(),
        }
    }

    pub(crate) fn bytes(&self) -> &B {
        &self.bytes
    }

    /// Sets the options.
    pub fn options(mut self, options: ConsumeOptions) -> Self {
        self.options = options;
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
    #[inline]
    pub fn next(&mut self) -> Result<Option<ConsumedRecord<'_>>, ConsumeError> {
        if !self.has_next()? {
            return Ok(None);
        }
        self.is_ready = false;
        let Some(current) = &mut self.batch else { return Ok(None) };
        let batch = &self.bytes.as_ref()[current.bytes.clone()];
        let mut records = resume(current, batch, &self.decompressor);
        let Some(record) = records.next() else { return Ok(None) };
        let record = record.map_err(|fault| fault_at(current, fault))?;
        current.records = records.cursor();
        self.next_offset = record.offset.next();
        Ok(Some(ConsumedRecord { record, batch: BatchFrame::already_parsed(batch) }))
    }

    /// Passes the next records of one batch to `take`, at most `count_max`, with whether the batch is compressed. It
    /// makes the checks of [`next`](Self::next), but finds the batch once for all of them.
    ///
    /// # Errors
    /// Same as [`next`](Self::next). The records before the malformed one were passed.
    #[inline]
    pub(crate) fn take_from_batch(
        &mut self,
        count_max: usize,
        mut take: impl FnMut(&Record<'_>, bool),
    ) -> Result<(), ConsumeError> {
        if !self.has_next()? {
            return Ok(());
        }
        self.is_ready = false;
        let Some(current) = &mut self.batch else { return Ok(()) };
        let batch = &self.bytes.as_ref()[current.bytes.clone()];
        let mut records = resume(current, batch, &self.decompressor);
        for _ in 0..count_max {
            let Some(record) = records.next() else { break };
            let record = record.map_err(|fault| fault_at(current, fault))?;
            // As in `advance`, a record whose offset does not increase is skipped.
            if record.offset >= self.next_offset {
                self.next_offset = record.offset.next();
                take(&record, current.is_packed);
            }
        }
        current.records = records.cursor();
        Ok(())
    }

    /// Skips filtered records, and returns whether another record follows.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    #[inline]
    pub fn has_next(&mut self) -> Result<bool, ConsumeError> {
        self.is_ready = self.is_ready || self.advance()?;
        Ok(self.is_ready)
    }

    fn advance(&mut self) -> Result<bool, ConsumeError> {
        loop {
            let Some(current) = &mut self.batch else {
                if self.next_batch()? {
                    continue;
                }
                return Ok(false);
            };
            let batch = &self.bytes.as_ref()[current.bytes.clone()];
            let mut records = resume(current, batch, &self.decompressor);
            match records.peek_offset() {
                // The fetch offset is inside the batch.
                Some(offset) if offset < self.next_offset => {
                    if let Some(Err(fault)) = records.next() {
                        return Err(fault_at(current, fault));
                    }
                    current.records = records.cursor();
                }
                None if records.is_at_end() => {
                    // Not the offset after the last record: that may have been compacted away.
                    self.next_offset = self.next_offset.max(current.last_offset.next());
                    self.batch = None;
                }
                _ => return Ok(true),
            }
        }
    }

    /// Takes the next batch in; whether there was one.
    fn next_batch(&mut self) -> Result<bool, ConsumeError> {
        let position = self.at;
        let next_offset = self.next_offset;
        prefetch_ahead(self.bytes.as_ref(), position + AHEAD);
        let unreadable =
            |fault: FrameError| ConsumeError { position, offset: next_offset, what: fault.into() };
        let found =
            BatchCursor::new(self.bytes.as_ref(), position as u64).next_whole().map_err(unreadable)?;
        let frame = match found.map(|found| found.frame) {
            Some(Frame::Batch(frame)) => frame,
            Some(Frame::Legacy(message)) => {
                // A corrupt magic byte must not pass for an old message format.
                message.verify().map_err(|crc| ConsumeError {
                    position,
                    offset: next_offset,
                    what: crc.into(),
                })?;
                return Err(unreadable(FrameError::Magic { magic: message.magic() }));
            }
            None => return Ok(false),
        };
        let fault = |what| ConsumeError { position, offset: frame.base_offset(), what };
        let batch = if self.options.check_crcs {
            frame.verify().map_err(|mismatch| fault(mismatch.into()))?
        } else {
            frame.without_crc_check()
        };
        let last_offset = frame.last_offset();
        let is_skipped = self.isolation == Isolation::ReadCommitted && frame.producer_id().0 >= 0 && {
            while let Some(&(first_offset, producer_id)) = self.aborted.last()
                && first_offset <= last_offset
            {
                self.aborted.pop();
                self.skipped.insert(producer_id);
            }
            frame.is_transactional() && self.skipped.contains(&frame.producer_id())
        };
        if is_skipped && frame.is_control() {
            let records = batch.records(&mut self.decompressor, &self.options.limits);
            let first = records.map_err(|unread| fault(unread.into()))?.next();
            let first = first.transpose().map_err(|unread| fault(unread.into()))?;
            // One whose record was compacted away ends nothing.
            let marker = first.as_ref().map(ControlRecord::parse).transpose();
            let marker = marker.map_err(|unread| fault(unread.into()))?.and_then(|record| record.marker);
            if marker.is_some_and(|marker| !marker.committed) {
                self.skipped.remove(&frame.producer_id());
            }
        }
        let bytes = position..position + frame.size();
        if frame.is_control() && !self.options.control_records || is_skipped && !frame.is_control() {
            self.next_offset = next_offset.max(last_offset.next());
        } else {
            let records = batch.records(&mut self.decompressor, &self.options.limits);
            let records = records.map_err(|unread| fault(unread.into()))?.cursor();
            self.batch =
                Some(Current { bytes: bytes.clone(), is_packed: frame.is_packed(), records, last_offset });
        }
        self.at = bytes.end;
        Ok(true)
    }
}

#[inline]
fn resume<'r>(current: &Current, batch: &'r [u8], decompressor: &'r Decompressor) -> Records<'r> {
    let records = if current.is_packed { decompressor.decompressed() } else { &batch[HEADER_LEN..] };
    current.records.resume(records)
}

fn fault_at(current: &Current, what: impl Into<ConsumeErrorKind>) -> ConsumeError {
    let offset = current.records.base_offset();
    ConsumeError { position: current.bytes.start, offset, what: what.into() }
}
