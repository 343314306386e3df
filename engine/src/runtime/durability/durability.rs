//! The durability modes of a log, which decide when an append is synced and when its records become visible.

use super::group_commit::GroupCommit;

/// The guarantee that an append gives, and when the log is synced.
///
/// In all modes except [`PageCache`](Self::PageCache), reads and the high watermark cover only synced data, so a
/// record that a reader has seen cannot disappear.
///
/// - A process crash loses no completed append in any mode, except an append with a pending ticket under
///   [write coalescing](crate::log::Log::set_write_coalescing) or in a [`Store`](crate::Store)'s journal.
/// - After a power loss, the log is a prefix of what was appended, in whole, unchanged batches. In `PageCache`, a segment
///   can survive while the tail of the previous one is lost. The open then ends the log at that loss, or reports the gap.
/// - An append whose write fails is invisible, both to readers and after a restart.
/// - A failed append may be present, wholly or in part, if the failure came after the write (in the sync, the transaction index, or
///   a later segment of the same append), or if the process died during it. Retrying is safe for idempotent producers and for markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Kafka's default: an append is complete once it is in the page cache, and durability comes from replication.
    PageCache,
    /// An append returns once it is durable (`flush.messages=1`). Appends by several threads at once share a sync.
    EachAppend,
    /// Group commit: the handle syncs the log in the background, and many appends share one sync.
    Group(GroupCommit),
    /// The log is synced only when the caller requests it.
    OnFlush,
}

impl Default for Durability {
    /// Group commit, as in [`Logs`](crate::Logs) and a [`Store`](crate::Store).
    fn default() -> Self {
        Self::Group(GroupCommit::default())
    }
}

impl Durability {
    /// Whether records become visible only once they are durable.
    pub fn is_synced(self) -> bool {
        self != Self::PageCache
    }
}
