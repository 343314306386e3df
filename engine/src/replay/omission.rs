//! [`Omission`], the part of a load's result that names the records which it lacks.

use crate::format::error::Error;
use crate::format::types::TopicPartition;

/// Records that a load lacks although it has refused no partition for them. Their partition is absent, or they may be
/// only in a crashed store's journal or a crashed server's Raft log.
#[derive(Debug)]
#[non_exhaustive]
pub struct Omission {
    /// The partitions that may lack records.
    pub partitions: Vec<TopicPartition>,
    /// The reason and its remedy.
    pub cause: Error,
}

impl Omission {
    pub(super) fn of(partition: TopicPartition, cause: Error) -> Self {
        Self { partitions: vec![partition], cause }
    }
}
