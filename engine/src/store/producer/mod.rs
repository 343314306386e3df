//! Producers, their transactions, and the fencing between holders of one transactional id.

pub(super) mod holder;
mod priority;
mod producer;
mod reading;
pub(super) mod requests;
pub(super) mod roll_call;
mod running;
mod transact;

pub(super) use producer::Position;
pub use producer::{CommittedOffsets, Producer, Transaction};
