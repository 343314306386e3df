//! The history of one transactional id, found by a sequential read of its partition's [batches](super::batches).

use std::path::Path;

use super::batches::{corrupt, each_batch, records_of};
use crate::format::batch::{BatchFrame, Decompressor, Limits, Record};
use crate::format::error::{Error, Reason};
use crate::format::state_record::{self, StateValue};
use crate::format::transaction_log::{Key, TransactionView, decode_utf8};
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::replay::{Cancel, ReplayedPartition, Tail};
use crate::sys::io::Storage;

/// Reads the records of a transactional id that compaction has not yet removed from a partition.
///
/// ```
/// # let log_dir = "../tests/fixtures/txn-state-50/__transaction_state-4".as_ref();
/// use redrive::{Error, internals::inspect::IdHistory, io::FileSystem, log_dir::LogDir};
///
/// let dir = LogDir::open(std::sync::Arc::new(FileSystem), log_dir)?;
/// let (log, _) = dir.listing(&dir.partitions()[0])?;
/// let mut states = Vec::new();
/// IdHistory::new(&FileSystem, &log).for_each("acct-03302", |record| {
///     states.extend(record.value.map(|value| value.state()));
///     Ok::<_, Error>(())
/// })?;
/// assert!(!states.is_empty());
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug)]
pub struct IdHistory<'a> {
    storage: &'a dyn Storage,
    log: &'a LogListing,
    /// Segment and byte position at which to stop.
    end: Option<(&'a Path, u64)>,
    limits: Limits,
    cancel: Cancel,
}

/// One record of a transactional id.
#[derive(Debug)]
#[non_exhaustive]
pub struct HistoryRecord<'a> {
    /// The segment file.
    pub path: &'a Path,
    /// Byte position of the batch in the file.
    pub position: u64,
    /// Offset of the record.
    pub offset: Offset,
    /// Unix time in ms.
    pub timestamp: i64,
    /// The id as stored in the key.
    pub id: &'a [u8],
    /// Schema version of the value; `None` for a tombstone.
    pub version: Option<i16>,
    /// The value, if its version is known.
    pub value: Option<TransactionView<'a>>,
}

impl<'a> IdHistory<'a> {
    /// Reads a `__transaction_state` partition from its log start offset.
    pub fn new(storage: &'a dyn Storage, log: &'a LogListing) -> Self {
        Self { storage, log, end: None, limits: Limits::default(), cancel: Cancel::new() }
    }

    /// Stops without an error where a load of the partition stopped: at a torn tail or at corruption.
    pub fn until(self, outcome: &'a ReplayedPartition) -> Self {
        let end = match &outcome.result {
            Ok((_, stats)) => stats.tail.as_ref().map(|tail| (&*tail.path, tail.position)),
            Err(Error::Corrupt(corruption)) => Some((&*corruption.path, corruption.position)),
            Err(Error::Unsupported { path, position, .. }) => Some((&**path, *position)),
            Err(_) => None,
        };
        Self { end, ..self }
    }

    /// Stops without an error at a torn tail.
    pub fn until_tail(self, tail: Option<&'a Tail>) -> Self {
        Self { end: tail.map(|tail| (&*tail.path, tail.position)), ..self }
    }

    /// Sets the decompression limits.
    pub fn limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Makes reads fail with [`Error::Cancelled`] once `cancel` is triggered.
    pub fn cancel(self, cancel: Cancel) -> Self {
        Self { cancel, ..self }
    }

    /// Visits the records of `id` in offset order. Reads the whole log, one batch at a time.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`], [`Error::Unsupported`], [`Error::Cancelled`], or the error of `visit`.
    pub fn for_each<E: From<Error>>(
        &self,
        id: &str,
        mut visit: impl FnMut(HistoryRecord<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_record(|record, path, position| {
            let &Record { offset, timestamp, .. } = record;
            let corrupt = |reason| corrupt(path, position, offset, reason);
            let id = match state_record::key(record).map_err(corrupt)? {
                Key::TransactionalId(stored) if decode_utf8(stored) == id => stored,
                _ => return Ok(()),
            };

            let (version, value) = match state_record::value(record).map_err(corrupt)? {
                StateValue::Tombstone => (None, None),
                StateValue::Unknown { version } => (Some(version), None),
                StateValue::Known { transaction, version, .. } => (Some(version), Some(transaction)),
            };
            visit(HistoryRecord { path, position, offset, timestamp, id, version, value })
        })
    }

    /// Visits the records of all ids, each with its segment and the byte position of its batch.
    ///
    /// # Errors
    /// The same as for [`for_each`](Self::for_each).
    pub fn each_record<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&Record<'_>, &Path, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_record_of(
            |batch| !batch.is_control(),
            |_, record, path, position| visit(record, path, position),
        )
    }

    /// Checks that every record has a key, which compaction needs.
    ///
    /// # Errors
    /// [`Error::Corrupt`] at the first record without a key, and the errors of [`for_each`](Self::for_each).
    pub fn check_keys(&self) -> Result<(), Error> {
        self.each_record(|&Record { offset, key, .. }, path, position| {
            key.map(drop).ok_or_else(|| corrupt(path, position, offset, Reason::NullKey(offset)))
        })
    }

    /// Like [`Self::each_record`], for the batches of any topic that `is_wanted` accepts. Also passes the batch.
    ///
    /// # Errors
    /// The same as for [`for_each`](Self::for_each).
    pub fn each_record_of<E: From<Error>>(
        &self,
        is_wanted: impl Fn(&BatchFrame<'_>) -> bool,
        mut visit: impl FnMut(&BatchFrame<'_>, &Record<'_>, &Path, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.log.log_start_offset();
        let mut decompressor = Decompressor::new();
        each_batch(self.storage, self.log, start, self.end, &self.limits, |frame, path, position| {
            if self.cancel.is_cancelled() {
                return Err(Error::Cancelled.into());
            }
            if !is_wanted(frame) {
                return Ok(());
            }

            let offset = frame.base_offset();
            let mut records = records_of(frame, &mut decompressor, &self.limits, path, position)?;
            records.try_for_each(|record| {
                let record = record.map_err(|fault| corrupt(path, position, offset, fault.into()))?;
                visit(frame, &record, path, position)
            })
        })
    }
}
