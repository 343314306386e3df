//! Producers, their transactions, and the fencing between holders of one transactional id.

pub(super) mod holder;
mod producer;
pub(super) mod requests;

pub(super) use producer::Position;
pub use producer::{CommittedOffsets, Producer, Transaction};
