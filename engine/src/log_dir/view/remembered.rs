//! What a [`LogDir`](super::LogDir) keeps of the files that it has read, so that it need not read or parse them again.

use std::collections::HashMap;
use std::sync::OnceLock;

use crate::format::types::{Offset, TopicPartition};
use crate::sys::io::Entry;

/// What an examination has read of one partition.
#[derive(Debug, Default)]
pub(super) struct ExaminedFiles {
    pub(super) entries: OnceLock<Vec<Entry>>,
    pub(super) epochs: OnceLock<Vec<u8>>,
    pub(super) metadata: OnceLock<Vec<u8>>,
}

/// The checkpoint of high watermarks as it was last read. A running broker rewrites it, so each log reads it again. But it has a
/// line for every partition, so parsing it for each would take quadratic time.
#[derive(Debug, Default)]
pub(super) struct ParsedHighWatermarks {
    pub(super) bytes: Vec<u8>,
    pub(super) entries: HashMap<TopicPartition, Offset>,
}
