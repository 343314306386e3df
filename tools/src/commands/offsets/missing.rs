//! Detects that the input may lack the last partitions of `__consumer_offsets`, when the partition count is unknown.
//!
//! A group's partition is the hash of its id modulo that count. So assume that the highest known partition is the last,
//! which gives a count, and compute each group's partition from it. If a group is stored in another partition, the
//! assumed count is wrong, and is probably too low.

use std::num::NonZero;

use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, partition_for};

use super::rows::Selected;
use crate::input::coverage::TopicPartitions;

/// Returns a warning if some group is misplaced in that way. `groups` must be all groups of the log directories.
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
