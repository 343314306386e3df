//! The durability modes.

use super::group_commit::GroupCommit;

/// The guarantee that an append gives, and when the log is synced.
///
/// In all modes except [`PageCache`](Self::PageCache), reads and the high watermark cover only synced data, so a
/// record that a reader has seen cannot disappear.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Kafka's default: an append is complete once it is in the page cache, and durability comes from replication.
    #[default]
    PageCache,
    /// An append returns once it is durable (`flush.messages=1`). Appends by several threads at once share a sync.
    EachAppend,
    /// Group commit: a [`Syncer`](super::Syncer) syncs the log, and many appends share one sync.
    Group(GroupCommit),
    /// The log is synced only when the caller requests it.
    OnFlush,
}

impl Durability {
    /// Whether records become visible only once they are durable.
    pub fn is_synced(self) -> bool {
        self != Self::PageCache
    }
}
