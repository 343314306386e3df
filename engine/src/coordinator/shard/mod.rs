//! Request handling for one loaded partition of `__transaction_state`.

mod append;
mod append_queue;
mod completion;
mod expiration;
mod expired;
mod ids;
mod listing;
mod prepared;
mod replies;
mod state;
mod tail;

pub use append::Truncated;
pub use completion::DecidedTransaction;
pub(super) use listing::Selection;
pub use listing::{ListedTransaction, TransactionFilter};
pub(super) use prepared::PreparedTransactions;
pub use replies::{Answer, PendingAnswer, Reply};
pub use state::{IdleValues, Leadership, Shard};
