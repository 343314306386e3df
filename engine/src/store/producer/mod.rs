//! Producers, their transactions, and the fencing between producers with the same transactional id.
//!
//! 1. `producer` has the public `Producer` and `Transaction`, and `reading` adds the transaction's reads.
//! 2. `running` orders the commits of one id. `holder` fences older producers, and `requests` talks to the coordinator.
//! 3. `transact` repeats a transaction after a conflict. `priority` and `liveness` keep it from starving.

pub(super) mod holder;
pub(super) mod liveness;
mod priority;
mod producer;
mod reading;
pub(super) mod requests;
mod running;
mod transact;

pub(super) use producer::PositionRecord;
pub use producer::{CommittedOffsets, Producer, Transaction};
