//! Whether a partition's keys are the ones that Kafka's default partitioner sends to it.
//!
//! If they are, a store can look up a key in only one partition. Finding that out takes a pass over all keys, so the
//! table's checkpoint stores the answer.

/// Whether a partition has only keys that the default partitioner sends to it, in a topic of `partition_count`
/// partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) partition_count: i32,
    /// Whether the partitioner puts all keys of this partition here. Lookups of keys that it puts elsewhere can then
    /// skip the partition.
    pub(crate) is_default: bool,
}
