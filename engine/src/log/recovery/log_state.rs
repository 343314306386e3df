//! The inputs to opening a log that come from its caller: the checkpointed offsets, and which kind of caller it is.

use crate::journal::LogEnd;
use crate::types::Offset;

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

/// The caller that opens a log.
///
/// With `resumes`, recovery starts its scan at the log's recovery checkpoint instead of at the start of a segment. The
/// caller must then have synced the log directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Opener {
    /// A caller of `Log::open`. Its writes bypass any store's journal. It therefore deletes the store's witness file,
    /// whose presence would tell the store that no other program has written to the log.
    Standalone,
    /// A `LogManager`, which has applied and removed any journal.
    Manager {
        resumes: bool,
        /// Whether it refuses a log that recovery would truncate below its recovery point.
        keeps_flushed: bool,
    },
    /// The `LogManager` of a store. It keeps the witness file, and may close a log with a few batches after the last
    /// snapshot.
    Store {
        resumes: bool,
        /// Whether it must not leave a hole, which a follower would never fetch again.
        is_replica: bool,
        /// The end of the batches that recovery must leave as they are.
        acknowledged: Option<LogEnd>,
        /// The offset at which a replica has lost records. Recovery deletes the later segments, so that the replica
        /// fetches everything from there on again.
        accepted_loss: Option<Offset>,
    },
}

impl Opener {
    /// Sets what a store has found out about the log, if this opener is a store.
    pub(crate) fn knowing(self, acknowledged: Option<LogEnd>, accepted_loss: Option<Offset>) -> Self {
        match self {
            Self::Store { resumes, is_replica, .. } => {
                Self::Store { resumes, is_replica, acknowledged, accepted_loss }
            }
            other => other,
        }
    }
}
