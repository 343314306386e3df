//! Consumer fetches: isolation levels and aborted transactions.

use std::ops::Deref;

use super::log::Log;
use super::producer_state::AbortedTransaction;
use super::view::{LogRead, LogView, ReadUpTo};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::read_committed::{CommittedRecords, Isolation};
use crate::sys::io::Region;

/// Size limits for a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchLimits {
    /// Maximum size in bytes (`max.partition.fetch.bytes`). Default 1 MiB.
    pub bytes_max: u32,
    /// Whether to return the whole first batch even if it is larger, so that the consumer makes progress. Default
    /// true.
    pub at_least_one: bool,
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self { bytes_max: 1 << 20, at_least_one: true }
    }
}

/// The result of a fetch: batches as stored, including aborted ones and markers, and the information needed to filter
/// them.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The bytes, and the offsets that bounded the log.
    pub read: LogRead,
    /// The requested offset.
    pub fetch_offset: Offset,
    /// The requested isolation level.
    pub isolation: Isolation,
    /// The aborted transactions with data in the fetched bytes, in marker order, and possibly a few more. Empty for
    /// [`ReadUncommitted`](Isolation::ReadUncommitted).
    pub aborted_transactions: Vec<AbortedTransaction>,
    /// The highest offset that the fetched batches can have.
    last_offset_max: Offset,
}

impl Deref for Fetch {
    type Target = LogRead;

    fn deref(&self) -> &LogRead {
        &self.read
    }
}

impl Fetch {
    /// The records that a consumer would receive. It checks each batch's CRC, and that the offsets rise.
    #[inline]
    pub fn records(&self) -> CommittedRecords<Region> {
        let aborted =
            self.aborted_transactions.iter().map(|aborted| (aborted.producer_id, aborted.first_offset));
        CommittedRecords::new(self.read.bytes.clone(), self.fetch_offset, self.isolation, aborted)
            .checking_order(self.last_offset_max)
    }
}

impl Log {
    /// Fetches from one segment, starting at the first batch that ends at or after `offset`. Stops at the high
    /// watermark, or at the last stable offset for `ReadCommitted`.
    ///
    /// To simply iterate over the records of all segments, use [`Log::records`].
    ///
    /// The bytes are a [`Region`] of the mapped segment, not a copy. **An append does not raise the high watermark,** so
    /// a fetch is empty until you call [`sync_and_publish`](Self::sync_and_publish), or with replicas
    /// [`update_high_watermark`](Self::update_high_watermark).
    ///
    /// ```
    /// use redrive::{FetchLimits, Isolation, NewRecord, Offset, batch::BatchBuilder, log::LeaderRequest};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let logs = redrive::Logs::open(&dir, redrive::log::LogConfig::default())?;
    /// # let log = logs.log("orders", 0)?;
    /// # let leader_epoch = 0;
    /// # let now_ms = 1_700_000_000_000;
    /// let record = NewRecord { timestamp: now_ms, value: Some(b"12 apples"), ..NewRecord::default() };
    /// let mut batch = BatchBuilder::new(Offset(0)).push(&record)?.build()?;
    /// log.append_as_leader(&mut batch, &LeaderRequest::new(leader_epoch, now_ms))?.ok_or("no whole batch")?;
    /// log.sync_and_publish()?;
    ///
    /// let fetched = log.fetch(Offset(0), &FetchLimits::default(), Isolation::ReadUncommitted)?;
    /// assert_eq!(fetched.bytes[..], batch[..]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// With [`Isolation::ReadCommitted`], the bytes still include aborted batches and markers, as in Kafka.
    /// [`Fetch::records`] skips them. Continue at its `next_offset`, because a fetch can have no visible record:
    ///
    /// ```
    /// use redrive::{FetchLimits, Isolation, Offset};
    ///
    /// # use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
    /// # use redrive::log::{LeaderRequest, MarkerRequest};
    /// # use redrive::ProducerId;
    /// # let dir = tempfile::tempdir()?;
    /// # let logs = redrive::Logs::open(&dir, redrive::log::LogConfig::default())?;
    /// # let log = logs.log("orders", 0)?;
    /// # let leader_epoch = 0;
    /// # let now_ms = 1_700_000_000_000;
    /// # let record = NewRecord { timestamp: now_ms, value: Some(b"12 apples"), ..NewRecord::default() };
    /// # let mut batch = BatchBuilder::new(Offset(0)).producer(ProducerId(7), 0, 0).transactional().push(&record)?.build()?;
    /// # log.append_as_leader(&mut batch, &LeaderRequest::new(leader_epoch, now_ms))?.ok_or("no whole batch")?;
    /// # let end = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
    /// # let marker = TransactionMarker { producer_id: ProducerId(7), producer_epoch: 1, end };
    /// # log.append_markers(&[MarkerRequest { marker, transaction_version: 2 }], leader_epoch, now_ms)?;
    /// # log.roll(now_ms)?;
    /// # let mut batch = BatchBuilder::new(Offset(0)).push(&record)?.build()?;
    /// # log.append_as_leader(&mut batch, &LeaderRequest::new(leader_epoch, now_ms))?.ok_or("no whole batch")?;
    /// # log.update_high_watermark(log.log_end_offset())?;
    /// // The log has an aborted record, its marker, and a visible record in the next segment.
    /// let mut visible = Vec::new();
    /// let mut next = log.log_start_offset();
    /// while next < log.last_stable_offset() {
    ///     let fetched = log.fetch(next, &FetchLimits::default(), Isolation::ReadCommitted)?;
    ///     if fetched.bytes.is_empty() {
    ///         break; // Compaction has removed the rest.
    ///     }
    ///     let mut records = fetched.records();
    ///     while let Some(record) = records.next()? {
    ///         visible.push(record.offset);
    ///     }
    ///     next = records.next_offset();
    /// }
    /// assert_eq!(visible, [Offset(2)]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Cost: that of [`read`](Self::read). `ReadCommitted` also searches the transaction indexes of this segment and
    /// later ones, until an entry shows that all fetched transactions were decided. During a long transaction, that
    /// search skips the unrelated aborts in blocks.
    ///
    /// # Errors
    /// Like [`read`](Self::read); [`Error::Index`] for a transaction index that cannot be read.
    pub fn fetch(&self, offset: Offset, limits: &FetchLimits, isolation: Isolation) -> Result<Fetch, Error> {
        let view = self.view();
        let offsets = view.offsets();
        if offset < offsets.log_start_offset || offset > offsets.log_end_offset {
            return Err(self.out_of_range(offset));
        }
        view.fetch(offset, limits, isolation)
    }
}

impl LogView {
    /// Like [`Log::fetch`], on this view.
    ///
    /// # Errors
    /// The same errors as the corresponding method of [`Log`], except that an offset outside the log returns no data.
    pub fn fetch(&self, offset: Offset, limits: &FetchLimits, isolation: Isolation) -> Result<Fetch, Error> {
        let read = self.read(offset, limits.bytes_max, ReadUpTo::of(isolation), limits.at_least_one)?;
        let aborted_transactions = match (isolation, read.position) {
            (Isolation::ReadCommitted, Some((base_offset, position))) => {
                self.aborted_transactions(offset, base_offset, position, read.bytes.len() as u64)?
            }
            _ => Vec::new(),
        };

        // The batches end below the limit of the isolation level, and below the next segment.
        let mut end = self.limit(ReadUpTo::of(isolation));
        if let Some((base_offset, _)) = read.position
            && let Some(next) = self.segments().get(self.segment_number(base_offset) + 1)
        {
            end = end.min(next.base_offset());
        }
        let last_offset_max = Offset(end.0 - 1);
        Ok(Fetch { read, fetch_offset: offset, isolation, aborted_transactions, last_offset_max })
    }

    /// The aborted transactions that have data at or above `start` in a fetched range (`collectAbortedTransactions`).
    /// The range is `bytes` long, and begins at `position` in the segment with this `base_offset`.
    fn aborted_transactions(
        &self,
        start: Offset,
        base_offset: Offset,
        position: u64,
        bytes: u64,
    ) -> Result<Vec<AbortedTransaction>, Error> {
        let segments = self.segments();
        let first = segments.partition_point(|segment| segment.base_offset() < base_offset);
        let Some((segment, later)) = segments.get(first..).and_then(|rest| rest.split_first()) else {
            return Ok(Vec::new());
        };

        // A consumer that has caught up usually finds no abort after its offset, and then needs no upper bound.
        if later.is_empty() && segment.last_aborted()?.is_none_or(|last| last.last_offset < start) {
            return Ok(Vec::new());
        }

        // `end` is an upper bound for the offsets in the fetched range. A bound that is too high only lists more
        // transactions, but one that is too low would expose aborted records.
        let end = match (segment.offset_after(position, bytes)?, later.first()) {
            (Some(end), _) => end,
            (None, Some(next)) => next.base_offset(),
            (None, None) => self.offsets.log_end_offset,
        };
        self.aborted_between(start, end)
    }

    /// The aborted transactions with a marker at or above `start`, and a first offset below `end`; a few of them may
    /// have no data in between.
    pub(crate) fn aborted_between(
        &self,
        start: Offset,
        end: Offset,
    ) -> Result<Vec<AbortedTransaction>, Error> {
        let mut found = Vec::new();
        for segment in self.view.with_aborts_from(start) {
            if segment.collect_aborted(start, end, &mut found)?.is_break() {
                break;
            }
        }
        Ok(found)
    }
}
