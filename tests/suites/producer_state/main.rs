//! The state that a partition keeps for its producers.

mod corpus;
mod expiration;
mod last_stable_offset;
mod markers;
mod random;
mod sequences;
mod snapshots;
mod support;
mod verification;
