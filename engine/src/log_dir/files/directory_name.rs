//! The names of partition directories. A suffix such as `-delete` marks a directory that a broker does not serve.

use crate::format::types::TopicPartition;

/// The role of a partition directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// The partition's log.
    Live,
    /// `-delete`: scheduled for deletion.
    Delete,
    /// `-future`: a replica that is being moved here.
    Future,
    /// `-stray`: a replica that should not be here.
    Stray,
}

/// A parsed partition directory name (LocalLog.parseTopicPartitionName).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryName {
    /// The topic and partition. In a `-delete` or `-stray` name, the topic may be truncated.
    pub topic_partition: TopicPartition,
    /// From the suffix.
    pub state: DirectoryState,
}

/// Longest topic name.
const TOPIC_LEN_MAX: usize = 249;

impl DirectoryName {
    /// Parses a directory name, or returns `None` if it is not a partition's.
    ///
    /// Rejects names that Kafka accepts but never writes: the number must match `0|[1-9][0-9]*`, and the topic must be
    /// legal.
    pub fn parse(name: &str) -> Option<Self> {
        let (base, state) = split_suffix(name)?;
        let (topic, digits) = base.rsplit_once('-')?;
        let has_leading_zero = digits != "0" && digits.starts_with('0');
        if has_leading_zero || !digits.bytes().all(|byte| byte.is_ascii_digit()) || !is_topic(topic) {
            return None;
        }
        Some(Self { topic_partition: TopicPartition::new(topic, digits.parse().ok()?), state })
    }

    /// Whether a partition can have a directory of its name.
    pub(crate) fn is_legal(partition: &TopicPartition) -> bool {
        Self::parse(&partition.to_string()).is_some_and(|parsed| {
            parsed.state == DirectoryState::Live && parsed.topic_partition == *partition
        })
    }
}

/// Returns the `topic-number` part of a name, and the state that its suffix shows. A name is either just that part, or
/// has a unique id and a suffix, as in `orders-0.1f2e-delete`. Returns `None` for a suffix without an id.
fn split_suffix(name: &str) -> Option<(&str, DirectoryState)> {
    let suffixes = [
        ("-delete", DirectoryState::Delete),
        ("-future", DirectoryState::Future),
        ("-stray", DirectoryState::Stray),
    ];
    for (suffix, state) in suffixes {
        if let Some(rest) = name.strip_suffix(suffix) {
            let (base, unique_id) = rest.rsplit_once('.')?;
            return (!unique_id.is_empty()).then_some((base, state));
        }
    }
    Some((name, DirectoryState::Live))
}

/// Maximum length of a directory name.
pub(crate) const NAME_LEN_MAX: usize = 255;

/// Returns a unique `-delete` name (LocalLog.logDeleteDirName), truncating the topic if necessary.
pub(crate) fn deleted_name(partition: &TopicPartition) -> String {
    use std::hash::BuildHasher as _;
    // Each `RandomState` has new random keys, so each half is a random number.
    let half = |number: u8| std::hash::RandomState::new().hash_one(number);
    let unique = format!("{:016x}{:016x}", half(0), half(1));
    let suffix = format!("-{}.{unique}-delete", partition.partition);
    // A topic's name is ASCII.
    let topic: String = partition.topic.chars().take(NAME_LEN_MAX.saturating_sub(suffix.len())).collect();
    format!("{topic}{suffix}")
}

/// Whether a topic may have this name (Topic.validate).
fn is_topic(name: &str) -> bool {
    (1..=TOPIC_LEN_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_only_resemble_partitions_are_rejected() {
        for name in ["", "-", "a-", "-0", "a", "a-00", "a-+1", "a b-1", "..-1", "é-1", "a-0.-delete"] {
            assert_eq!(DirectoryName::parse(name), None, "{name}");
        }
        assert_eq!(DirectoryName::parse(&format!("{}-0", "t".repeat(250))), None);
        assert!(DirectoryName::parse(&format!("{}-2147483647", "t".repeat(249))).is_some());
    }
}
