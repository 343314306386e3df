//! Iteration over a log's records as a consumer sees them.

use super::fetch::FetchLimits;
use super::log::Log;
use super::view::LogView;
use crate::batch::{FrameError, Record, RecordsError};
use crate::error::{BrokerView, Corruption, Error, Reason};
use crate::io::Region;
use crate::producer_state::{
    CommittedRecords, ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation,
};
use crate::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::threshold::Threshold;
use crate::types::Offset;

/// The fetch size, which also bounds the memory for aborted transactions.
const FETCH_BYTES: Threshold<u32> = Threshold::new(4 << 20, &[1, 300, 2000]);

/// The records that a consumer would receive from a snapshot of a log, in offset order. Each is borrowed until the
/// next call.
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
    /// The last fetch, with its segment's base offset and its byte position.
    fetched: Option<(CommittedRecords<Region>, (Offset, u64))>,
}

impl Log {
    /// Iterates over the records that a consumer would receive now, from `start` or the log start offset, whichever
    /// is greater.
    pub fn records(&self, start: Offset, isolation: Isolation) -> LogRecords {
        self.view().into_records(start, isolation)
    }
}

impl LogView {
    /// Like [`Log::records`], on this snapshot.
    pub fn into_records(self, start: Offset, isolation: Isolation) -> LogRecords {
        let next_offset = start.max(self.offsets().log_start_offset);
        let options = ConsumeOptions { limits: self.limits.clone(), ..ConsumeOptions::default() };
        LogRecords { log: self, isolation, options, next_offset, fetched: None }
    }
}

impl LogRecords {
    /// Sets the options.
    pub fn options(mut self, options: ConsumeOptions) -> Self {
        self.options = options;
        self
    }

    /// The snapshot that is being read.
    pub fn log(&self) -> &LogView {
        &self.log
    }

    /// The offset that a consumer would ask for next.
    pub fn next_offset(&self) -> Offset {
        self.fetched.as_ref().map_or(self.next_offset, |(records, _)| records.next_offset())
    }

    /// The log end offset, if the start was beyond it. Such a reader gets no records, but has not caught up: its
    /// offset is from another log, or from records that were truncated.
    pub fn beyond_end(&self) -> Option<Offset> {
        let end = self.log.offsets().log_end_offset;
        (self.next_offset > end).then_some(end)
    }

    /// Returns the next record, or `None` at the limit of the isolation level.
    ///
    /// # Errors
    /// [`Error::Corrupt`] with the position of an unreadable batch; [`Error::Unsupported`]; [`Error::Io`];
    /// [`Error::Index`].
    #[expect(
        clippy::should_implement_trait,
        reason = "the record borrows from this, which Iterator cannot say"
    )]
    pub fn next(&mut self) -> Result<Option<ConsumedRecord<'_>>, Error> {
        self.next_region()?;
        let Some((records, position)) = &mut self.fetched else { return Ok(None) };
        let log = &self.log;
        let position = *position;
        records.next().map_err(|fault| corrupt(log, position, fault))
    }

    /// Passes the next records of one batch to `take`, at most `count_max`, with whether the batch is compressed. If it
    /// is not, they are in the bytes that [`next_region`](Self::next_region) has just returned.
    ///
    /// # Errors
    /// Same as [`next`](Self::next). The records before the malformed one were passed.
    #[inline]
    pub(crate) fn take_from_batch(
        &mut self,
        count_max: usize,
        take: impl FnMut(&Record<'_>, bool),
    ) -> Result<(), Error> {
        let Some((records, position)) = &mut self.fetched else { return Ok(()) };
        records.take_from_batch(count_max, take).map_err(|fault| corrupt(&self.log, *position, fault))
    }

    /// Returns the fetched bytes that hold the next record.
    #[inline(always)]
    pub(crate) fn next_region(&mut self) -> Result<Option<&Region>, Error> {
        loop {
            if let Some((records, position)) = &mut self.fetched {
                if records.has_next().map_err(|fault| corrupt(&self.log, *position, fault))? {
                    break;
                }
                self.next_offset = records.next_offset();
                self.fetched = None;
            }
            let limits = FetchLimits { bytes_max: FETCH_BYTES.get(), at_least_one: true };
            let fetch = self.log.fetch(self.next_offset, &limits, self.isolation)?;
            let Some(position) = fetch.position else { return Ok(None) };
            self.fetched = Some((fetch.records().options(self.options.clone()), position));
        }
        Ok(self.fetched.as_ref().map(|(records, _)| records.bytes()))
    }
}

fn corrupt(log: &LogView, (base_offset, position): (Offset, u64), fault: ConsumeError) -> Error {
    let name =
        SegmentFileName { offset: base_offset, kind: SegmentFileKind::Log, state: SegmentFileState::Live };
    let path = log.view.directory.join(name.to_string());
    let offset = fault.offset;
    let position = position + fault.position as u64;
    if let ConsumeErrorKind::Frame(FrameError::Magic { magic: magic @ (0 | 1) }) = fault.what {
        let reason = format!("message format {magic} is not supported for consuming records");
        return Error::Unsupported { path, offset, position, reason };
    }
    Corruption {
        path,
        offset,
        position,
        reason: match fault.what {
            ConsumeErrorKind::Frame(fault) => Reason::Frame(fault),
            ConsumeErrorKind::Crc(fault) => Reason::Crc(fault),
            ConsumeErrorKind::Record(fault) => Reason::Record(fault),
            ConsumeErrorKind::Records(RecordsError::Compression(fault)) => Reason::Compression(fault),
            other => Reason::Records(other.to_string()),
        },
        transactional_id: None,
        broker: BrokerView::Unknown,
    }
    .into_error()
}
