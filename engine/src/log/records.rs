//! Iteration over a log's records as a consumer sees them.

use std::sync::Arc;

use super::log::Log;
use super::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use super::view::{LogView, ReadUpTo};
use crate::format::batch::{FrameError, RecordsError};
use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::types::{Offset, TopicPartition};
use crate::read_committed::{
    CommittedRecords, ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation, RecordSink,
};
use crate::sys::io::Region;
use crate::sys::threshold::Threshold;

/// Records are read in *steps*: ranges of offsets for which the aborted transactions are looked up together. The first
/// step has this many offsets, and each further step twice as many, so that a short read looks up little.
const STEP_OFFSETS_MIN: Threshold<i64> = Threshold::new(256, &[1, 5]);
/// The size of the largest step, which bounds the memory of a long read.
const STEP_OFFSETS_MAX: Threshold<i64> = Threshold::new(1 << 16, &[2]);

/// The records that a consumer would receive from a view of a log, in offset order. Each is borrowed until the
/// next call.
///
/// A read checks whole batches, so one record of a large or compressed batch costs as much as the batch. To help
/// readers that page through such batches, a log caches up to 16 checked batches. The cache holds at most 8 MiB, or a
/// single larger batch. An entry is freed when a reader finishes its batch, or when the log rolls.
///
/// ```no_run
/// # fn show(log: &redrive::log::Log) -> Result<(), redrive::Error> {
/// use redrive::{producer_state::Isolation, types::Offset};
/// let mut records = log.records(Offset(0), Isolation::ReadCommitted);
/// while let Some(record) = records.next()? {
///     println!("{}: {:?}", record.offset, record.value);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct LogRecords {
    log: LogView,
    isolation: Isolation,
    options: ConsumeOptions,
    next_offset: Offset,
    /// No batch that starts at or after this offset is read.
    end: Offset,
    /// The number of offsets in the next step.
    step: i64,
    /// The number of the segment that is being read, or that is next.
    segment: usize,
    /// The reader of that segment.
    reader: Option<CommittedRecords<Region>>,
    /// The log's partition, if every read must fail because the start is beyond the log end offset.
    out_of_range: Option<TopicPartition>,
}

impl Log {
    /// Iterates over the records that a consumer would receive now, from `start` or the log start offset, whichever
    /// is greater. If `start` is beyond the log end offset, [`next`](LogRecords::next) fails.
    pub fn records(&self, start: Offset, isolation: Isolation) -> LogRecords {
        let mut records = self.view().into_records(start, isolation);
        if start > records.log.offsets().log_end_offset {
            records.out_of_range = Some(self.topic_partition().clone());
        }
        records
    }
}

impl LogView {
    /// Like [`Log::records`], on this view. As in [`fetch`](Self::fetch), an offset beyond the view gives no records.
    pub fn into_records(self, start: Offset, isolation: Isolation) -> LogRecords {
        let next_offset = start.max(self.offsets().log_start_offset);
        let options = ConsumeOptions { limits: self.limits.clone(), ..ConsumeOptions::default() };
        let end = self.limit(ReadUpTo::of(isolation));
        let segment = self.segment_number(next_offset);
        let step = STEP_OFFSETS_MIN.get();
        LogRecords {
            log: self,
            isolation,
            options,
            next_offset,
            end,
            step,
            segment,
            reader: None,
            out_of_range: None,
        }
    }
}

impl LogRecords {
    /// Sets the options. Call it before the first record, because up to 64 records are decoded ahead.
    pub fn options(mut self, options: ConsumeOptions) -> Self {
        self.reader = self.reader.map(|reader| reader.options(options.clone()));
        self.options = options;
        self
    }

    /// The view that is being read.
    pub fn log(&self) -> &LogView {
        &self.log
    }

    /// The offset that a consumer would ask for next.
    pub fn next_offset(&self) -> Offset {
        self.reader.as_ref().map_or(self.next_offset, CommittedRecords::next_offset)
    }

    /// Returns the next record, or `None` at the limit of the isolation level.
    ///
    /// # Errors
    /// [`Error::Corrupt`] with the position of an unreadable batch; [`Error::Unsupported`]; [`Error::Io`];
    /// [`Error::Index`]; [`Error::OffsetOutOfRange`] for a start beyond the log end offset.
    #[expect(
        clippy::should_implement_trait,
        reason = "the record borrows from this, which Iterator cannot say"
    )]
    pub fn next(&mut self) -> Result<Option<ConsumedRecord<'_>>, Error> {
        while !self.has_next_in_step()? {
            if !self.next_step()? {
                return Ok(None);
            }
        }
        let Some(reader) = &mut self.reader else { return Ok(None) };
        reader.next().map_err(|fault| corrupt(&self.log, self.segment, fault))
    }

    #[inline]
    fn has_next_in_step(&mut self) -> Result<bool, Error> {
        let Some(reader) = &mut self.reader else { return Ok(false) };
        reader.has_next().map_err(|fault| corrupt(&self.log, self.segment, fault))
    }

    /// Reads no batch that starts at or after `end`.
    pub(crate) fn stop_at(&mut self, end: Offset) {
        self.end = self.end.min(end);
    }

    /// Passes the next run of records to `sink`, and returns their number, which is 0 only at the end. It is
    /// [`CommittedRecords::take_run`], continued over all segments.
    pub(crate) fn take_run(
        &mut self,
        count_max: usize,
        bytes_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, Error> {
        loop {
            if let Some(reader) = &mut self.reader {
                let taken = reader.take_run(count_max, bytes_max, sink);
                let count = taken.map_err(|fault| corrupt(&self.log, self.segment, fault))?;
                if count > 0 {
                    return Ok(count);
                }
            }
            if !self.next_step()? {
                return Ok(0);
            }
        }
    }

    /// Moves on to the next range of offsets, in this segment or a later one. Returns false at the end.
    fn next_step(&mut self) -> Result<bool, Error> {
        if let Some(partition) = &self.out_of_range {
            let offsets = self.log.offsets();
            return Err(Error::OffsetOutOfRange {
                partition: partition.clone(),
                offset: self.next_offset,
                log_start: offsets.log_start_offset,
                log_end: offsets.log_end_offset,
            });
        }

        loop {
            if let Some(reader) = &mut self.reader {
                // The segment's reader pauses at the end of each step. If it has more to read, give it the next step.
                if let Some(start) = reader.paused_at().filter(|start| *start < self.end) {
                    let until = Offset(start.0.saturating_add(self.step)).min(self.end);
                    let aborted = match self.isolation {
                        Isolation::ReadCommitted => self.log.aborted_between(start, until)?,
                        Isolation::ReadUncommitted => Vec::new(),
                    };
                    reader.resume(
                        until,
                        aborted.iter().map(|aborted| (aborted.producer_id, aborted.first_offset)),
                    );
                    self.step = (2 * self.step).min(STEP_OFFSETS_MAX.get());
                    return Ok(true);
                }

                // The reader has finished its segment.
                self.next_offset = reader.next_offset();
                self.reader = None;
                self.segment += 1;
            }

            // The new reader starts paused, so the next round of the loop gives it its first step.
            let Some(segment) = self.log.segments().get(self.segment) else { return Ok(false) };
            if self.next_offset.max(segment.base_offset()) >= self.end {
                return Ok(false);
            }
            let (bytes, position, order) = segment.seek(self.next_offset)?;
            let offsets = self.next_offset..self.log.limit(ReadUpTo::of(self.isolation));
            let large_batches = Arc::clone(&self.log.view.large_batches);
            let reader = CommittedRecords::in_segment(bytes, position, order, offsets, large_batches);
            self.reader = Some(reader.options(self.options.clone()));
        }
    }
}

/// Turns a failure to read the segment with this number into an error that names the file.
fn corrupt(log: &LogView, segment: usize, fault: ConsumeError) -> Error {
    let base_offset = log.segments()[segment].base_offset();
    let name =
        SegmentFileName { offset: base_offset, kind: SegmentFileKind::Log, state: SegmentFileState::Live };
    let path = log.view.directory.join(name.to_string());
    let offset = fault.offset;
    let position = fault.position as u64;
    if let ConsumeErrorKind::Frame(FrameError::Magic { magic: magic @ (0 | 1) }) = fault.what {
        let reason = format!("message format {magic} is not supported for consuming records");
        return Error::unsupported(path, offset, position, reason);
    }
    Corruption {
        path,
        offset,
        position,
        reason: match fault.what {
            ConsumeErrorKind::Frame(fault) => Reason::Frame(fault),
            ConsumeErrorKind::Crc(fault) => Reason::Crc(fault),
            ConsumeErrorKind::Offset(fault) => fault.into(),
            ConsumeErrorKind::Record(fault) => Reason::Record(fault),
            ConsumeErrorKind::Records(RecordsError::Compression(fault)) => Reason::Compression(fault),
            other => Reason::Records(other.to_string()),
        },
        transactional_id: None,
        broker: BrokerView::Unknown,
    }
    .into_error()
}
