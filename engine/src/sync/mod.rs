//! When what was appended is on the device, and how those who wait for that are told.
//!
//! | [`Durability`] | an append returns | survives the death of the process | survives a power loss |
//! |---|---|---|---|
//! | `PageCache` | once it is written | yes | what the kernel had written back, or a [`flush`](crate::log::Log::flush) |
//! | `EachAppend` | once it is synced | yes | yes |
//! | `Group` | once it is written; its [`Ticket`] is done once it is synced | yes | yes, once the ticket is done |
//! | `OnFlush` | the same; synced by [`flush`](crate::log::Log::flush) and [`sync`](crate::log::Log::sync) only | yes | yes, once the ticket is done |
//!
//! A [`Ticket`] can be waited on, polled, awaited under any runtime, or given a callback. In `Group` a [`Syncer`] brings
//! logs to the device, with as many threads as it is given: one sync serves everybody who waits for a log, and syncs of
//! several logs run side by side.

mod joined;
mod syncer;
mod ticket;

pub use joined::JoinedTicket;
pub use syncer::Syncer;
pub use ticket::{NotDurable, Ticket, WhyNotDurable};

pub(crate) use syncer::SyncTarget;
pub(crate) use ticket::{Notification, Progress};

use std::time::Duration;

/// What an append to a log promises, and when the log is brought to the device.
///
/// In all modes but [`PageCache`](Self::PageCache) readers see, and the high watermark covers, only what is synced: a
/// record that somebody has seen does not disappear.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Kafka's default: an append is done once it is in the page cache, and Kafka relies on replicas for the rest.
    #[default]
    PageCache,
    /// An append returns once it is on the device (`flush.messages=1`). Appends by several threads at once share a sync.
    EachAppend,
    /// A [`Syncer`] brings the log to the device, and many appends share a sync.
    Group(GroupCommit),
    /// The log is brought to the device when its owner says so.
    OnFlush,
}

impl Durability {
    /// Whether records count only once they are on the device.
    pub fn is_synced(self) -> bool {
        self != Self::PageCache
    }
}

/// When a log of [`Durability::Group`] is to be brought to the device: as soon as one of these is reached, or later if
/// all threads of the [`Syncer`] are busy. What is appended while a sync is under way waits for the next one, which is
/// what makes groups; so the default, which asks for a sync at once, is the best for nearly everybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupCommit {
    /// Appends that wait. 0 counts as 1.
    pub appends: u32,
    /// Bytes that wait.
    pub bytes: u64,
    /// Time since the first append that waits.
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
