//! Further signs that a listing of all groups lacks a partition of `__consumer_offsets`.

use std::collections::BTreeSet;
use std::num::NonZero;

use redrive::log_dir::{DirectoryName, LogDir, NoticeKind};
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, partition_for};

use super::rows::Selected;
use crate::input::coverage::TopicPartitions;
use crate::input::load::shown_path;

/// Describes what may be missing from whole log directories. `groups` are all that they have.
pub(super) fn hints(dirs: &[LogDir], partitions: &TopicPartitions, groups: &[Selected]) -> Vec<String> {
    let mut gaps = inactive_replicas(dirs, &partitions.present);
    let last = partitions.present.last().max(partitions.missing.last());
    let Some(count) = last.and_then(|last| NonZero::new(last.unsigned_abs() + 1)) else { return gaps };
    let is_misplaced = |one: &Selected| partition_for(one.group.id.as_bytes(), count) != one.log_partition;
    if partitions.count.is_none() && groups.iter().any(is_misplaced) {
        gaps.push(format!(
            "groups may be missing: the ids suggest that {CONSUMER_OFFSETS_TOPIC} has more partitions than the \
             {count} up to the last one here, or that its partition count has changed"
        ));
    }
    gaps
}

/// Names the `-stray`, `-future` and `-delete` directories of partitions that have no other replica in the input.
fn inactive_replicas(dirs: &[LogDir], present: &BTreeSet<i32>) -> Vec<String> {
    let mut gaps = Vec::new();
    for notice in dirs.iter().flat_map(LogDir::notices) {
        let is_inactive =
            matches!(notice.kind, NoticeKind::Stray | NoticeKind::Future | NoticeKind::DeleteMarked);
        let name = notice.path.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
        if let Some(DirectoryName { topic_partition, .. }) = name
            && is_inactive
            && topic_partition.topic == CONSUMER_OFFSETS_TOPIC
            && !present.contains(&topic_partition.partition)
        {
            gaps.push(format!("skipped {}: {}; name it to read it", shown_path(&notice.path), notice.kind));
        }
    }
    gaps
}
