//! Topics and their partitions: creation, deletion, appends outside transactions, reads and waits.
//!
//! Start with `topic`, the application's handle, and `partition`, which has one log's role and high watermark.
//! `partition_wait` has the waits for one partition, and `leader_writes` and `follower_writes` the writes of each role.
//! `catalog` creates and finds topics, and `deletion` removes them. `append`, `records` and `wait` implement the calls
//! of those names. `additions` and `clock` order a key's records after an *addition*, an occasion on which the topic
//! gained partitions. `moment` and `recovered_commits` give readers whole transactions. `pending_markers` recognizes a
//! coordinator's retries.

pub(super) mod additions;
pub(super) mod append;
pub(super) mod catalog;
mod clock;
mod deletion;
mod follower_writes;
mod hand_over;
pub(super) mod leader_writes;
pub(super) mod moment;
pub(super) mod partition;
mod partition_wait;
pub(crate) mod partitioner;
pub(super) mod pending_markers;
pub(super) mod record;
pub(super) mod records;
pub(super) mod recovered_commits;
mod topic;
pub(super) mod wait;
pub(super) mod wait_set;

pub use topic::Topic;
