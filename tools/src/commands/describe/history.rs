//! The rows of `describe --history`.

use std::io;

use redrive::Error;
use redrive::inspect::HistoryRecord;
use serde::Serialize;

use crate::output::json::path_text;
use crate::output::row::{Fields, Id};

/// One record of an id.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HistoryRow<'a> {
    /// Partition of the transaction log.
    pub(super) partition: i32,
    /// Its offset.
    pub(super) offset: i64,
    /// The segment file, which a client of a live cluster cannot know.
    pub(super) path: Option<String>,
    /// Byte position of its batch in the file.
    pub(super) position: Option<u64>,
    /// Unix time in ms.
    pub(super) timestamp: i64,
    /// The id.
    #[serde(flatten)]
    pub(super) id: Id<'a>,
    /// No value: the id was removed.
    pub(super) tombstone: bool,
    /// Schema version of the value; none for a tombstone.
    pub(super) value_version: Option<i16>,
    /// The value, if its version is known.
    #[serde(flatten)]
    pub(super) fields: Option<Fields<'a>>,
}

/// Why a history ended before the end of the log.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) enum HistoryEnd {
    Engine(#[from] Error),
    Receiver(io::Error),
}

impl<'a> HistoryRow<'a> {
    pub(super) fn new(partition: i32, record: &HistoryRecord<'a>, is_live: bool) -> Self {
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
        }
    }
}
