//! The rule for completing or undoing an interrupted segment replacement (Kafka's LogLoader).
//!
//! Compaction writes a new segment as `.cleaned` files, renames those to `.swap` when they are complete, and then
//! replaces the old segments. After a crash:
//!
//! 1. A `.cleaned` file invalidates every `.swap` file at or after its base offset.
//! 2. The remaining `.log.swap` files cover a range of offsets, and replace every live file in that range. A *live*
//!    file is one without such a suffix.

use super::name::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::format::error::Error;
use crate::format::types::Offset;

/// Splits a partition's files into those that make up the log, live or `.swap`, and those that startup deletes.
/// `end_of` returns the end offset of a `.log.swap` file.
pub(crate) fn resolve_swaps(
    files: &[SegmentFileName],
    mut end_of: impl FnMut(SegmentFileName) -> Result<Offset, Error>,
) -> Result<(Vec<SegmentFileName>, Vec<SegmentFileName>), Error> {
    // Rule 1.
    let first_cleaned =
        files.iter().filter(|name| name.state == SegmentFileState::Cleaned).map(|name| name.offset).min();
    let is_valid_swap = |name: &SegmentFileName| {
        name.state == SegmentFileState::Swap && first_cleaned.is_none_or(|cleaned| name.offset < cleaned)
    };

    // Rule 2. `covered` starts as an empty range, and grows to span all valid swap files.
    let mut covered = Offset(i64::MAX)..Offset(0);
    for swap in files.iter().filter(|name| is_valid_swap(name) && name.kind == SegmentFileKind::Log) {
        // An empty swap file still replaces the segment with its name.
        let end = end_of(*swap)?.max(swap.offset.next());
        covered = covered.start.min(swap.offset)..covered.end.max(end);
    }

    Ok(files.iter().partition(|name| {
        let is_remaining_live_file = name.state == SegmentFileState::Live && !covered.contains(&name.offset);
        is_valid_swap(name) || is_remaining_live_file
    }))
}
