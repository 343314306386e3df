//! Findings between partitions, which are of no single file.

use std::fmt;
use std::path::PathBuf;

use redrive::inspect::verify::Severity;
use redrive::types::{Offset, TopicPartition};
use serde_json::{Map, Value};

use crate::output::row::Id;

/// Something that the transaction log and the data do not agree in.
#[derive(Clone, Debug)]
pub(super) struct RuleFinding {
    /// A stable kebab-case word.
    pub(super) kind: &'static str,
    pub(super) severity: Severity,
    /// Folder of the partition, or of all.
    pub(super) path: PathBuf,
    pub(super) topic_partition: Option<TopicPartition>,
    pub(super) offset: Option<Offset>,
    /// A sentence without its end.
    pub(super) message: String,
    /// What belongs to the kind.
    pub(super) fields: Map<String, Value>,
}

/// The place, then the reason, in one sentence.
impl fmt::Display for RuleFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        if let Some(offset) = self.offset {
            write!(f, " at offset {offset}")?;
        }
        write!(f, ": {}", self.message)
    }
}

/// The members of an object, and an id as everywhere.
pub(super) fn fields(value: Value, id: Option<&[u8]>) -> Map<String, Value> {
    let id = id.and_then(|id| serde_json::to_value(Id::new(id)).ok());
    let objects = [Some(value), id].into_iter().flatten();
    objects
        .filter_map(|value| if let Value::Object(fields) = value { Some(fields) } else { None })
        .flatten()
        .collect()
}
