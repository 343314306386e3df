//! Fetching as consumers do: what they may see, and which transactions in it were aborted.

use std::ops::Deref;

use super::partition::Log;
use super::read::{HeldLog, LogRead, ReadUpTo};
use crate::error::Error;
use crate::io::Region;
use crate::producer_state::{AbortedTransaction, CommittedRecords, Isolation};
use crate::types::Offset;

/// How much a fetch may return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchLimits {
    /// Most bytes (`max.partition.fetch.bytes`). Default 1 MiB.
    pub bytes_max: u32,
    /// Whether the first batch comes whole even if it is larger, so that a reader gets on. Default true.
    pub at_least_one: bool,
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self { bytes_max: 1 << 20, at_least_one: true }
    }
}

/// What a fetch gives: whole batches as they lie in the log, aborted ones and markers among them, and what a consumer
/// needs to leave those out.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The bytes, and the offsets that bounded the log.
    pub read: LogRead,
    /// The offset that was asked for.
    pub fetch_offset: Offset,
    /// Which records were asked for.
    pub isolation: Isolation,
    /// Transactions with data in the bytes that were aborted, in the order of their markers; a few more may be among them.
    /// Empty in [`ReadUncommitted`](Isolation::ReadUncommitted).
    pub aborted_transactions: Vec<AbortedTransaction>,
}

impl Deref for Fetch {
    type Target = LogRead;

    fn deref(&self) -> &LogRead {
        &self.read
    }
}

impl Fetch {
    /// The records that a consumer gets of it.
    pub fn records(&self) -> CommittedRecords<Region> {
        let aborted =
            self.aborted_transactions.iter().map(|aborted| (aborted.producer_id, aborted.first_offset));
        CommittedRecords::new(self.read.bytes.clone(), self.fetch_offset, self.isolation, aborted)
    }
}

impl Log {
    /// Reads as a consumer does, from the batch that holds `offset`, or the first one above it, bytes of one segment: below
    /// the high watermark, or below the last stable offset.
    ///
    /// Cost: as [`read`](Self::read), and for `ReadCommitted` a search in the transaction index of this segment, and of
    /// later ones until one says that everything before was decided.
    ///
    /// # Errors
    /// As [`read`](Self::read); [`Error::Index`] for a transaction index that cannot be read.
    pub fn fetch(&self, offset: Offset, limits: &FetchLimits, isolation: Isolation) -> Result<Fetch, Error> {
        let held = self.snapshot();
        let offsets = held.offsets();
        if offset < offsets.log_start_offset || offset > offsets.log_end_offset {
            return Err(self.out_of_range(offset));
        }
        held.fetch(offset, limits, isolation)
    }
}

impl HeldLog {
    /// As [`Log::fetch`], of this moment.
    ///
    /// # Errors
    /// As there. An offset outside the log fetches nothing.
    pub fn fetch(&self, offset: Offset, limits: &FetchLimits, isolation: Isolation) -> Result<Fetch, Error> {
        let up_to = match isolation {
            Isolation::ReadUncommitted => ReadUpTo::HighWatermark,
            Isolation::ReadCommitted => ReadUpTo::LastStable,
        };
        let read = self.read(offset, limits.bytes_max, up_to, limits.at_least_one)?;
        let aborted_transactions = match (isolation, read.position) {
            (Isolation::ReadCommitted, Some((base_offset, position))) => {
                self.aborted_transactions(offset, base_offset, position, read.bytes.len() as u64)?
            }
            _ => Vec::new(),
        };
        Ok(Fetch { read, fetch_offset: offset, isolation, aborted_transactions })
    }

    /// The aborted transactions with data at or above `start` in so many bytes of a segment (`collectAbortedTransactions`).
    fn aborted_transactions(
        &self,
        start: Offset,
        base_offset: Offset,
        position: u64,
        bytes: u64,
    ) -> Result<Vec<AbortedTransaction>, Error> {
        let segments = self.segments();
        let first = segments.partition_point(|segment| segment.base_offset() < base_offset);
        let Some((segment, later)) = segments.get(first..).and_then(<[_]>::split_first) else {
            return Ok(Vec::new());
        };
        // Too large is harmless; too small would let through what was aborted.
        let end = match (segment.offset_after(position, bytes)?, later.first()) {
            (Some(end), _) => end,
            (None, Some(next)) => next.base_offset(),
            (None, None) => self.offsets.log_end_offset,
        };
        self.aborted_between(start, end)
    }

    /// The aborted transactions with a marker at or above `start`, and a first offset below `end`; a few of them may have no
    /// data in between.
    pub(crate) fn aborted_between(
        &self,
        start: Offset,
        end: Offset,
    ) -> Result<Vec<AbortedTransaction>, Error> {
        let segments = self.segments();
        let first = segments.partition_point(|segment| segment.base_offset() <= start).saturating_sub(1);
        let mut found = Vec::new();
        for segment in &segments[first..] {
            for mut aborted in segment.aborted_transactions_from(start)? {
                // Brokers that followed may have written more, by transactions that began later (H-3).
                aborted.last_stable_offset = aborted.last_stable_offset.min(aborted.last_offset.next());
                if aborted.first_offset < end {
                    found.push(aborted);
                }
                // Whatever began below the end was decided by then.
                if aborted.last_stable_offset >= end {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }
}
