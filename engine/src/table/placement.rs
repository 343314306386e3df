//! A fact about the keys of a table that its checkpoint stores for the owner.

/// Where the default partitioner puts the keys of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) partition_count: i32,
    /// Whether it puts all of them into this partition. Lookups of other keys can then skip it.
    pub(crate) is_default: bool,
}
