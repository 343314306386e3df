//! A further sign that a listing of all groups lacks a partition of `__consumer_offsets`: where its groups are placed.

use std::num::NonZero;

use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, partition_for};

use super::rows::Selected;
use crate::input::coverage::TopicPartitions;

/// Describes what may be missing from whole log directories. `groups` are all that they have.
pub(super) fn hint(partitions: &TopicPartitions, groups: &[Selected]) -> Option<String> {
    let last = partitions.present.last().max(partitions.missing.last())?;
    let count = NonZero::new(last.unsigned_abs() + 1)?;
    let is_misplaced = |one: &Selected| partition_for(one.group.id.as_bytes(), count) != one.log_partition;
    (partitions.count.is_none() && groups.iter().any(is_misplaced)).then(|| {
        format!(
            "groups may be missing: the ids suggest that {CONSUMER_OFFSETS_TOPIC} has more partitions than the \
             {count} up to the last one here, or that its partition count has changed"
        )
    })
}
