//! Producers, their transactions, and the fencing between producers with the same transactional id.
//!
//! 1. `producer` has the public `Producer` and `Transaction`, and `reading` adds the transaction's reads.
//! 2. `running` orders the commits of one id. `holder` fences older producers, and `requests` talks to the coordinator.
//! 3. `transact` repeats a transaction after a conflict. `priority` and `roll_call` keep it from starving.

pub(super) mod holder;
mod priority;
mod producer;
mod reading;
pub(super) mod requests;
pub(super) mod roll_call;
mod running;
mod transact;

pub(super) use producer::PositionRecord;
pub use producer::{CommittedOffsets, Producer, Transaction};
