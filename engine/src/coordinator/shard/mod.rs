//! Request handling for one loaded partition of `__transaction_state`.
//!
//! Start with `shard.rs`, which has the state and the request handlers, and `ids.rs`, which finds an id. A change then
//! passes through `append_queue.rs`, `append.rs` and, for a commit or abort, `completion.rs`.
//!
//! `marker_redrive.rs` resumes unfinished transactions after an election. `timeouts.rs` and `expiration.rs` are the
//! periodic tasks. `ordered.rs` is the shorter commit path of a `Store`.

mod append;
mod append_queue;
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
pub use completion::DecidedTransaction;
pub(super) use listing::Selection;
pub use listing::{ListedTransaction, TransactionFilter};
pub(crate) use ordered::OrderedTransaction;
pub(super) use prepared::PreparedTransactions;
pub use replies::{Answer, PendingAnswer, Reply};
pub use shard::{IdleValues, Leadership, Shard};
