//! The report that opening a log returns: which files were repaired or removed, and whether records were lost.

use crate::format::types::Offset;
use crate::log::producer_replay::ProducerReport;
use crate::log::segment::{NeedsRecovery, SegmentFileKind, Truncation};

/// A report of the recovery that opening a log needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRecovery {
    /// The names of leftover or redundant files that were removed or renamed.
    pub tidied: Vec<String>,
    /// Segments that were recovered, in order.
    pub segments: Vec<SegmentRecovery>,
    /// Base offsets of the segments that were deleted because an earlier one was truncated.
    pub dropped: Vec<Offset>,
    /// Whether the log ended below its log start, and was emptied.
    pub was_reset: bool,
    /// How the producer state was rebuilt.
    pub producers: ProducerReport,
    /// Whether leader epochs were changed.
    pub epochs_changed: bool,
    /// Whether a sync failed when the log was last open. If so, everything from the recovery point on was rewritten,
    /// because the page cache may have held data that never reached the disk.
    pub sync_had_failed: bool,
}

/// One recovered segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentRecovery {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The reason for the recovery.
    pub why: RecoveryReason,
    /// Batches that were kept.
    pub batches: u64,
    /// A truncation made by recovery.
    pub cut: Option<Truncation>,
    /// Whether the segment was truncated but later ones were kept, leaving an offset gap.
    pub leaves_gap: bool,
}

/// The reason why a segment was recovered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryReason {
    /// It may hold unflushed data.
    #[error("it may hold unflushed data after an unclean shutdown")]
    Unclean,
    /// An index file is missing or cannot be used.
    #[error(transparent)]
    Files(#[from] NeedsRecovery),
    /// Its time index is missing, without which a broker finds no timestamps in it.
    #[error("the time index is missing")]
    NoTimeIndex,
    /// Its last batch is incomplete despite a clean shutdown.
    #[error("its last batch is incomplete despite a clean shutdown")]
    TornTail,
    /// Its offset index refers to batches that do not exist.
    #[error("its offset index does not match its batches")]
    WrongIndex,
    /// It was split from a segment whose relative offsets overflowed.
    #[error("it was split from a segment whose relative offsets overflowed")]
    Split,
    /// An index file has entries that the batches contradict, or lacks its last entry.
    #[error("its {} file does not match its batches", .0.suffix())]
    IndexMismatch(SegmentFileKind),
    /// Its offsets reach into the next segment.
    #[error("it overlaps the next segment")]
    Overlap,
}

impl LogRecovery {
    /// Whether records were lost, or may have been.
    pub fn lost_records(&self) -> bool {
        self.was_reset
            || !self.dropped.is_empty()
            || self.segments.iter().any(|segment| segment.cut.is_some())
    }
}
