//! Types shared by all modules: offsets, producer ids and topic partitions.
//!
//! A log offset counts records and has its own type, so that it cannot be confused with a byte position,
//! which is a plain `u64`.

use std::fmt;

/// Kafka's value for a missing timestamp, such as the start time of an id that has not started a transaction.
pub(crate) const NO_TIMESTAMP: i64 = -1;
/// The broker epoch in a store's clean shutdown marker. A store is not registered as a broker, so it has none.
pub(crate) const NO_BROKER_EPOCH: i64 = -1;

/// A log offset: the number of a record in its partition. Valid offsets are 0 … 2^63 − 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Offset(pub i64);

impl Offset {
    /// The offset after this one, saturating at 2^63 − 1.
    #[inline]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A producer id assigned by a coordinator, or −1 for none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ProducerId(pub i64);

impl ProducerId {
    /// The "no producer id" sentinel, the same in every format.
    pub const NONE: Self = Self(-1);

    /// Whether this is a real producer id (Kafka's `hasProducerId`: above −1).
    pub const fn is_some(self) -> bool {
        self.0 > -1
    }
}

impl fmt::Display for ProducerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A topic name and partition number, displayed as `topic-partition`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// Topic name.
    pub topic: String,
    /// Partition number, from 0.
    pub partition: i32,
}

impl TopicPartition {
    /// Partition `partition` of `topic`.
    pub fn new(topic: impl Into<String>, partition: i32) -> Self {
        Self { topic: topic.into(), partition }
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}
