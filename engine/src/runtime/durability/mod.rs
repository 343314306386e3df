//! Durability modes, group commit, and tickets that report when an append is durable.
//!
//! | [`Durability`] | an append returns | survives a process crash | survives a power loss |
//! |---|---|---|---|
//! | `PageCache` | once it is written | yes | only after a [`flush`](crate::log::Log::flush), or if the kernel has written it back |
//! | `EachAppend` | once it is synced | yes | yes |
//! | `Group` | once it is written; its [`Ticket`] is done once it is synced | yes | yes, once the ticket is done |
//! | `OnFlush` | once it is written; only [`flush`](crate::log::Log::flush) and [`sync`](crate::log::Log::sync) sync it | yes | yes, once the ticket is done |
//!
//! A [`Ticket`] can be waited on, polled, awaited under any runtime, or given a callback. In `Group` mode the
//! handle syncs its logs in the background: one sync serves all waiters of a log, and different logs are synced
//! in parallel. With [write coalescing](crate::log::Log::set_write_coalescing), appends share a write too, and survive
//! a process crash only once their ticket is done.
//!
//! An append reaches the disk by one of these routes:
//!
//! | log | the batches | become durable by |
//! |---|---|---|
//! | with a journal: in a `Store` without replicas | wait in the journal's queue, until `Journal::flush` has written them to the journal and then to the segment | a sync of the journal |
//! | the same, for 64 KiB or more of records outside a small commit | bypass the journal after flushing it, and go to the segment with `pwrite` | a sync of the segment |
//! | without a journal | go to the segment with `pwrite`, or share one with `Log::set_write_coalescing` | a sync of the segment |
//!
//! Group commit requests those syncs. The journaled steps of a commit take no tickets, and flush the journal
//! themselves. A blocking large commit also syncs its segments itself, once for every 4 MiB.

mod durability;
mod group_commit;
mod joined;
mod ticket;

pub use durability::Durability;
pub use group_commit::GroupCommit;
pub use joined::JoinedTicket;
pub use ticket::{NotDurable, Ticket, WhyNotDurable};

pub(crate) use group_commit::{SyncTarget, Syncer};
pub(crate) use ticket::{Notification, Progress, Unpark};
