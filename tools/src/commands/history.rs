//! The rows of `describe --history`.

use std::io;

use redrive::Error;
use redrive::batch::Limits;
use redrive::inspect::IdHistory;
use redrive::io::FileSystem;
use redrive::log::LogSnapshot;
use redrive::replay::{Cancel, PartitionOutcome};
use serde::Serialize;

use crate::output::json::path_text;
use crate::output::row::{Fields, Id};

/// One record of an id.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HistoryRow<'a> {
    /// Partition of the transaction log.
    pub(crate) partition: i32,
    /// Its offset.
    pub(crate) offset: i64,
    /// The segment file.
    pub(crate) path: String,
    /// Byte position of its batch in the file.
    pub(crate) position: u64,
    /// Unix time in ms.
    pub(crate) timestamp: i64,
    /// The id.
    #[serde(flatten)]
    pub(crate) id: Id<'a>,
    /// No value: the id was removed.
    pub(crate) tombstone: bool,
    /// Schema version of the value; none for a tombstone.
    pub(crate) value_version: Option<i16>,
    /// The value, if its version is known.
    #[serde(flatten)]
    pub(crate) fields: Option<Fields<'a>>,
}

/// Why a history ended before the end of the log.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) enum HistoryEnd {
    Engine(#[from] Error),
    Receiver(io::Error),
}

/// Reads the history of one id in one partition, as far as the load got.
pub(crate) struct Walk<'a> {
    history: IdHistory<'a>,
    partition: i32,
    id: &'a str,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(
        outcome: &'a PartitionOutcome,
        log: &'a LogSnapshot,
        id: &'a str,
        cancel: &Cancel,
    ) -> Self {
        let history = IdHistory::new(&FileSystem, log).until(outcome).cancel(cancel.clone());
        Self { history, partition: outcome.topic_partition.partition, id }
    }

    pub(crate) fn limits(self, limits: Limits) -> Self {
        Self { history: self.history.limits(limits), ..self }
    }

    pub(crate) fn run(
        &self,
        receive: &mut dyn FnMut(HistoryRow<'_>) -> io::Result<()>,
    ) -> Result<(), HistoryEnd> {
        self.history.for_each(self.id, |record| {
            let row = HistoryRow {
                partition: self.partition,
                offset: record.offset.0,
                path: path_text(record.path.as_os_str()),
                position: record.position,
                timestamp: record.timestamp,
                id: Id::new(record.id),
                tombstone: record.version.is_none(),
                value_version: record.version,
                fields: record.value.as_ref().map(Fields::new),
            };
            receive(row).map_err(HistoryEnd::Receiver)
        })
    }
}
