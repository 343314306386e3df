//! Validation of batches before an append.

mod coordinator_batches;
mod follower;
mod kafka_batches;
mod leader;
mod random;
mod support;
