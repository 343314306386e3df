//! Durability modes, group commit, and tickets that report when an append is durable.
//!
//! | [`Durability`] | an append returns | survives a process crash | survives a power loss |
//! |---|---|---|---|
//! | `PageCache` | once it is written | yes | what the kernel had written back, or a [`flush`](crate::log::Log::flush) |
//! | `EachAppend` | once it is synced | yes | yes |
//! | `Group` | once it is written; its [`Ticket`] is done once it is synced | yes | yes, once the ticket is done |
//! | `OnFlush` | the same; synced by [`flush`](crate::log::Log::flush) and [`sync`](crate::log::Log::sync) only | yes | yes, once the ticket is done |
//!
//! A [`Ticket`] can be waited on, polled, awaited under any runtime, or given a callback. In `Group` mode a
//! [`Syncer`] syncs the logs on its own threads: one sync serves all waiters of a log, and different logs are synced
//! in parallel. With [write coalescing](crate::log::Log::set_write_coalescing), appends share a write too, and survive
//! a process crash only once their ticket is done.

mod joined;
mod syncer;
mod ticket;

pub use joined::JoinedTicket;
pub use syncer::Syncer;
pub use ticket::{NotDurable, Ticket, WhyNotDurable};

pub(crate) use syncer::SyncTarget;
pub(crate) use ticket::{Notification, Progress};

use std::time::Duration;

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
    /// Group commit: a [`Syncer`] syncs the log, and many appends share one sync.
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

/// The thresholds for [`Durability::Group`]. A sync starts when any of them is reached and a [`Syncer`] thread is
/// free. Appends that arrive during a sync share the next one, so the default, which requests a sync immediately,
/// suits almost every workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupCommit {
    /// Number of unsynced appends. 0 counts as 1.
    pub appends: u32,
    /// Number of unsynced bytes.
    pub bytes: u64,
    /// Time since the first unsynced append.
    pub interval: Duration,
}

impl Default for GroupCommit {
    fn default() -> Self {
        Self { appends: 1, bytes: u64::MAX, interval: Duration::ZERO }
    }
}

impl GroupCommit {
    /// Whether a sync is due after so many appends of so many bytes.
    pub(crate) fn is_reached(&self, appends: u32, bytes: u64) -> bool {
        appends >= self.appends || bytes >= self.bytes || self.interval.is_zero()
    }
}
