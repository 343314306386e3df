//! Durability modes, group commit, and tickets that report when an append is durable.
//!
//! | [`Durability`] | an append returns | survives a process crash | survives a power loss |
//! |---|---|---|---|
//! | `PageCache` | once it is written | yes | only after a [`flush`](crate::log::Log::flush), or if the kernel has written it back |
//! | `EachAppend` | once it is synced | yes | yes |
//! | `Group` | once it is written; its [`Ticket`] is done once it is synced | yes | yes, once the ticket is done |
//! | `OnFlush` | once it is written; only [`flush`](crate::log::Log::flush) and [`sync`](crate::log::Log::sync) sync it | yes | yes, once the ticket is done |
//!
//! A [`Ticket`] can be waited on, polled, awaited under any runtime, or given a callback. In `Group` mode a
//! [`Syncer`] syncs the logs on its own threads: one sync serves all waiters of a log, and different logs are synced
//! in parallel. With [write coalescing](crate::log::Log::set_write_coalescing), appends share a write too, and survive
//! a process crash only once their ticket is done.

mod durability;
mod group_commit;
mod joined;
mod ticket;

pub use durability::Durability;
pub use group_commit::{GroupCommit, Syncer};
pub use joined::JoinedTicket;
pub use ticket::{NotDurable, Ticket, WhyNotDurable};

pub(crate) use group_commit::SyncTarget;
pub(crate) use ticket::{Notification, Progress, Unpark};
