//! The state that a partition keeps for its producers.
//!
//! Read [`support`] first: it has the partition that most tests drive, and the batches that they vary.

mod corpus;
mod expiration;
mod last_stable_offset;
mod markers;
mod random;
mod sequences;
mod snapshots;
mod support;
mod verification;
