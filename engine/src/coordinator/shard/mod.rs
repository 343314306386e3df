//! A *shard* handles the requests for one loaded partition of `__transaction_state`, under one leader epoch.
//!
//! Most ids are idle, and exist only in the *loaded map*: the index that the partition's replay built, which points at
//! their latest records. An id that a request uses is *decoded* into a numbered *slot* in memory, which from then on
//! overrides the map. A reload or the [standby](super::standby) supplies newer maps. When one has caught up with an
//! idle id, the id is *evicted* from its slot.
//!
//! Each decoded id has a [state machine](crate::coordinator::state_machine), which says when the id is pending. A
//! transaction is *decided* once its PrepareCommit or PrepareAbort record is acknowledged.
//!
//! Start with `shard.rs`, which has the state and the request handlers, and `ids.rs`, which finds an id. A change then
//! passes through `append_queue.rs`, `append.rs` and, for a commit or abort, `completion.rs`.
//!
//! `marker_redrive.rs` resumes unfinished transactions after an election. `timeouts.rs` and `expiration.rs` are the
//! periodic tasks. `ordered.rs` is the shorter commit path of a `Store`, and `arrival.rs` refuses its outdated requests.

mod append;
mod append_queue;
mod arrival;
mod catch_up;
mod completion;
mod expiration;
mod expired;
mod ids;
mod last_epochs;
mod listing;
mod marker_redrive;
mod ordered;
mod prepared;
mod replies;
mod shard;
mod timeouts;

pub use append::Truncated;
pub(crate) use arrival::{Arrival, Boundary, PinnedIds};
pub use completion::DecidedTransaction;
pub(super) use listing::Selection;
pub use listing::{ListedTransaction, TransactionFilter};
pub(super) use marker_redrive::TakeOvers;
pub(crate) use ordered::OrderedTransaction;
pub(super) use prepared::PreparedTransactions;
pub use replies::{Answer, PendingAnswer, Reply};
pub(crate) use shard::Change;
pub use shard::{Leadership, Shard};
