//! The inputs to opening a log that come from its caller.

use crate::format::types::Offset;

/// A partition's entries in the log directory's checkpoint files, and the current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// Whether the log directory was cleanly shut down.
    pub clean_shutdown: bool,
    /// The recovery point: 0 if none is known.
    pub recovery_point: Offset,
    /// The log start, if the checkpoint names the partition.
    pub log_start_offset: Option<Offset>,
    /// The high watermark, if the checkpoint names the partition.
    pub high_watermark: Option<Offset>,
    /// Whether a log that ends below its log start offset may be emptied, as a broker always does.
    pub may_reset: bool,
    /// The current Unix time in ms.
    pub now_ms: i64,
}
