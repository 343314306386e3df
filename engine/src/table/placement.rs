//! Whether a partition's keys are the ones that Kafka's default partitioner sends to it.
//!
//! If they are, a store can look up a key in only one partition. Finding that out takes a pass over all keys, so the
//! table's checkpoint stores the answer.

/// Where the default partitioner puts the keys of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) partition_count: i32,
    /// Whether the partitioner puts all keys of this partition here. Lookups of keys that it puts elsewhere can then
    /// skip the partition.
    pub(crate) is_default: bool,
}
