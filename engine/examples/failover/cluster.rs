//! What the controller tells the brokers: who leads which partition.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZero;

use redrive::types::TopicPartition;

use crate::wire::{Fault, Words};

/// Each has all partitions.
pub(crate) const BROKERS: i32 = 3;
/// Partitions with the data of transactions; every transaction here writes to all of them.
pub(crate) const ORDERS: i32 = 3;
/// Partitions of `__transaction_state`.
pub(crate) const COORDINATORS: NonZero<u32> = NonZero::<u32>::MIN;
/// `min.insync.replicas`
pub(crate) const REPLICAS_MIN: usize = 2;

/// Who leads a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// −1 if no broker is eligible.
    pub(crate) leader: i32,
    pub(crate) epoch: i32,
    /// The replicas that have all that was acknowledged, the leader among them: one of them may lead next.
    pub(crate) in_sync: Vec<i32>,
}

/// Of all partitions.
pub(crate) type Metadata = BTreeMap<TopicPartition, Leadership>;

pub(crate) fn orders(partition: i32) -> TopicPartition {
    TopicPartition::new("orders", partition)
}

/// The one partition that all transactional ids belong to.
pub(crate) fn coordinators() -> TopicPartition {
    TopicPartition::new("__transaction_state", 0)
}

pub(crate) fn partitions() -> impl Iterator<Item = TopicPartition> {
    (0..ORDERS).map(orders).chain([coordinators()])
}

/// A line for each partition.
pub(crate) fn encode(metadata: &Metadata) -> Vec<u8> {
    let mut text = String::new();
    for (TopicPartition { topic, partition }, Leadership { leader, epoch, in_sync }) in metadata {
        // Writing to a string cannot fail.
        let _ = write!(text, "{topic} {partition} {leader} {epoch}");
        in_sync.iter().for_each(|broker| _ = write!(text, " {broker}"));
        text.push('\n');
    }
    text.into_bytes()
}

pub(crate) fn decode(text: &[u8]) -> Result<Metadata, Fault> {
    let entry = |line: &str| {
        let mut words = Words(line.split_whitespace());
        let partition = TopicPartition::new(words.word()?, words.number()?);
        let (leader, epoch) = (words.number()?, words.number()?);
        let in_sync = words.0.map(str::parse).collect::<Result<_, _>>()?;
        Ok((partition, Leadership { leader, epoch, in_sync }))
    };
    std::str::from_utf8(text)?.lines().map(entry).collect()
}
