//! Where a live record is in its log, which lets compaction keep it without reading its key.

use crate::format::types::Offset;

/// The position of a live record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LivePosition {
    /// Base offset of its segment.
    pub base_offset: Offset,
    /// Byte position of its batch in the segment.
    pub position: u32,
    /// Its zero-based index in the batch.
    pub index: u32,
}
