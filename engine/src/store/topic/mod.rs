//! Topics and their partitions: creation, deletion, appends outside transactions, reads and waits.

pub(super) mod additions;
pub(super) mod append;
pub(super) mod catalog;
mod clock;
mod deletion;
pub(super) mod moment;
pub(super) mod partition;
pub(crate) mod partitioner;
pub(super) mod record;
pub(super) mod records;
pub(super) mod recovered_commits;
mod topic;
pub(super) mod wait;

pub use topic::Topic;
