//! Finds the partitions of `__consumer_offsets` that a listing of all groups lacks.

use std::collections::BTreeSet;
use std::num::NonZero;

use redrive::inspect::Assignments;
use redrive::internals::ColdCollect;
use redrive::log_dir::{DirectoryName, LogDir, NoticeKind};
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, partition_for};

use super::rows::Selected;
use crate::input::load::shown_path;
use crate::output::row::ranges;

/// A directory's name can claim any partition number.
const PARTITIONS_MAX: i32 = 10_000;

/// Describes what is missing from whole log directories. `groups` are all that they have.
pub(super) fn gaps(dirs: &[LogDir], groups: &[Selected]) -> Vec<String> {
    let mut present = BTreeSet::new();
    let mut topic_id = None;
    for dir in dirs {
        for partition in
            dir.partitions().iter().filter(|one| one.topic_partition.topic == CONSUMER_OFFSETS_TOPIC)
        {
            present.insert(partition.topic_partition.partition);
            topic_id = topic_id.or_else(|| Assignments::topic_id(dir, partition));
        }
    }
    let mut gaps = inactive_replicas(dirs, &present);

    let recorded =
        dirs.iter().filter_map(|dir| Assignments::read(dir).ok()??.partition_count(topic_id?)).max();
    let seen = present.last().and_then(|last| NonZero::new(last.unsigned_abs() + 1));
    let Some(count) = recorded.max(seen) else { return gaps };
    let end = i32::try_from(count.get()).map_or(PARTITIONS_MAX, |count| count.min(PARTITIONS_MAX));
    let missing: BTreeSet<_> = (0..end).filter(|number| !present.contains(number)).cold_collect();
    if !missing.is_empty() {
        gaps.push(format!(
            "the groups in these partitions of {CONSUMER_OFFSETS_TOPIC} are missing: {}; add the directories of the \
             other brokers",
            ranges(&missing)
        ));
    }
    let is_misplaced = |one: &Selected| partition_for(one.group.id.as_bytes(), count) != one.log_partition;
    if recorded.is_none() && groups.iter().any(is_misplaced) {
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
