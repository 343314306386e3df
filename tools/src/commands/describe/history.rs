//! The rows of `describe --history`, each of which is one record of a transactional id.
//!
//! Two things are inferred from the sequence of records: who caused an abort, and whether the id has expired.

use std::io;
use std::time::Duration;

use redrive::Error;
use redrive::internals::inspect::HistoryRecord;
use redrive::transaction_log::TransactionState::{self, Ongoing, PrepareAbort};
use serde::Serialize;

use crate::output::json::path_text;
use crate::output::row::{Fields, Id};
use crate::output::text::{age, duration, utc};

/// One record of an id.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HistoryRow<'a> {
    /// Partition of the transaction log.
    pub(super) partition: i32,
    /// The record's offset.
    pub(super) offset: i64,
    /// The segment file, which a client of a live cluster cannot know.
    pub(super) path: Option<String>,
    /// The byte position of the record's batch in the file.
    pub(super) position: Option<u64>,
    /// Unix time in ms.
    pub(super) timestamp: i64,
    /// The id.
    #[serde(flatten)]
    pub(super) id: Id<'a>,
    /// Whether the record has no value, which removes the id.
    pub(super) tombstone: bool,
    /// Schema version of the value; none for a tombstone.
    pub(super) value_version: Option<i16>,
    /// The value, if its version is known.
    #[serde(flatten)]
    pub(super) fields: Option<Fields<'a>>,
    /// Who began the abort, for a PrepareAbort record whose history shows that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) abort_cause: Option<AbortCause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum AbortCause {
    /// The transaction had been open for longer than its timeout. Kafka looks for timeouts only periodically, so a
    /// producer may still have begun the abort.
    Timeout,
    /// The coordinator fenced the producer before its timeout, which only InitProducerId does.
    NewProducer,
    /// The transaction's own producer asked for the abort.
    Producer,
    /// Either the transaction's own producer or a new one. Under transaction version 2, both cause the same record.
    ProducerOrNewProducer,
}

impl AbortCause {
    /// Infers the cause of a PrepareAbort record. `previous` is the producer id and epoch of the id's previous record,
    /// if that was Ongoing.
    fn of(abort: &Fields<'_>, previous: Option<(i64, i16)>) -> Option<Self> {
        let has_same_epoch = previous == Some((abort.producer_id, abort.producer_epoch));
        // Every abort by the coordinator raises the epoch, so an unchanged epoch means that the producer asked for it.
        if has_same_epoch {
            return Some(Self::Producer);
        }
        if open_ms(abort).is_some_and(|ms| ms > abort.transaction_timeout_ms.into()) {
            return Some(Self::Timeout);
        }
        if abort.client_transaction_version >= 2 {
            return Some(Self::ProducerOrNewProducer);
        }
        // Before transaction version 2, a raised epoch within the timeout means that a new producer fenced this one.
        // Only the previous record shows that the epoch was raised, and compaction may have removed that record.
        previous.is_some().then_some(Self::NewProducer)
    }

    pub(super) fn describe(self, abort: &Fields<'_>) -> String {
        let time = |ms: i64| duration(Duration::from_millis(ms.try_into().unwrap_or(0)));
        let open = time(open_ms(abort).unwrap_or(0));
        let timeout = time(abort.transaction_timeout_ms.into());
        match self {
            Self::Timeout => format!(
                "aborted after its timeout had passed: open for {open}, with a transaction.timeout.ms of {timeout}"
            ),
            Self::NewProducer => format!("fenced after {open} by a new producer with this id"),
            Self::Producer => format!("aborted by its own producer after {open}"),
            Self::ProducerOrNewProducer => {
                format!(
                    "aborted in time, after {open}: by a new producer if the id becomes Empty next, or else by its own"
                )
            }
        }
    }
}

/// How long the transaction had been open at this record.
fn open_ms(fields: &Fields<'_>) -> Option<i64> {
    let start_ms = fields.transaction_start_timestamp_ms;
    (start_ms >= 0).then(|| fields.transaction_last_update_timestamp_ms.saturating_sub(start_ms))
}

/// Makes the rows of one id in one partition, in log order.
#[derive(Default)]
pub(super) struct Rows {
    /// The producer id and epoch of the previous record, if that was Ongoing.
    previous_ongoing: Option<(i64, i16)>,
}

impl Rows {
    /// Makes the row of the next record. `is_live` says that the log is a temporary copy from a live cluster, so the
    /// row gets no path or position.
    pub(super) fn next<'a>(
        &mut self,
        partition: i32,
        record: &HistoryRecord<'a>,
        is_live: bool,
    ) -> HistoryRow<'a> {
        let mut row = HistoryRow::new(partition, record, is_live);
        let fields_if_in = |state: TransactionState| {
            row.fields.as_ref().filter(|fields| fields.transaction_status == state.name())
        };
        let abort_cause =
            fields_if_in(PrepareAbort).and_then(|abort| AbortCause::of(abort, self.previous_ongoing));
        self.previous_ongoing =
            fields_if_in(Ongoing).map(|fields| (fields.producer_id, fields.producer_epoch));
        row.abort_cause = abort_cause;
        row
    }
}

/// The tombstone that ends an id's history. A coordinator writes one only when the id expires.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Expiry {
    transactional_id: String,
    partition: i32,
    offset: i64,
    /// Unix time in ms.
    timestamp: i64,
    /// The time of the id's last record before the tombstone, unless compaction has removed that record.
    last_used_timestamp: Option<i64>,
}

/// Finds the [`Expiry`] in the rows of one id.
#[derive(Default)]
pub(super) struct ExpirySearch {
    last_used_ms: Option<i64>,
    pub(super) found: Option<Expiry>,
}

impl ExpirySearch {
    /// Takes the id's next row. Only a tombstone that is the last row counts.
    pub(super) fn see(&mut self, row: &HistoryRow<'_>) {
        if !row.tombstone {
            self.last_used_ms = Some(row.timestamp);
        }
        self.found = row.tombstone.then(|| Expiry {
            transactional_id: row.id.transactional_id.to_string(),
            partition: row.partition,
            offset: row.offset,
            timestamp: row.timestamp,
            last_used_timestamp: self.last_used_ms,
        });
    }
}

impl Expiry {
    pub(super) fn is_of(&self, id: &str) -> bool {
        self.transactional_id == id
    }

    /// Describes the expiry as the end of a sentence about the id, such as "expired at …".
    pub(super) fn describe(&self) -> String {
        let idle = self.last_used_timestamp.and_then(|ms| age(ms, self.timestamp));
        let idle = idle.map(|idle| format!(", after {} without use", duration(idle))).unwrap_or_default();
        format!("expired at {} UTC{idle}", utc(self.timestamp))
    }
}

/// Why a history ended before the end of the log.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) enum HistoryEnd {
    /// The log could not be read further.
    Engine(#[from] Error),
    /// The callback that receives the rows has failed.
    Receiver(io::Error),
}

impl<'a> HistoryRow<'a> {
    fn new(partition: i32, record: &HistoryRecord<'a>, is_live: bool) -> Self {
        Self {
            partition,
            offset: record.offset.0,
            path: (!is_live).then(|| path_text(record.path.as_os_str())),
            position: (!is_live).then_some(record.position),
            timestamp: record.timestamp,
            id: Id::new(record.id),
            tombstone: record.version.is_none(),
            value_version: record.version,
            fields: record.value.as_ref().map(Fields::new),
            abort_cause: None,
        }
    }
}
