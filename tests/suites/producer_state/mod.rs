//! The state that a partition keeps for its producers.

mod corpus;
mod random;
mod snapshots;
mod support;
