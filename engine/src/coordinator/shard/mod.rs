//! Request handling for one loaded partition of `__transaction_state`.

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
