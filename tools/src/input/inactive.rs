//! Warns about the `-stray`, `-future` and `-delete` directories that a command skips, if they may have the records
//! that the user wants. These are called inactive replicas here.
//!
//! A broker renames a partition to `-stray` if the cluster metadata does not assign it. After the loss of that
//! metadata, these directories have all the data, and the partitions of the same name are new and empty.

use std::collections::BTreeSet;

use redrive::internals::inspect::Assignments;
use redrive::internals::{DirectoryName, DirectoryState};
use redrive::log_dir::{LogDir, PartitionDir};

use super::log_dir::partitions_in;
use crate::output::console::{Console, Style};

/// A partition directory that is not part of its topic.
pub(crate) struct InactiveReplica<'a> {
    pub(crate) dir: &'a LogDir,
    pub(crate) partition: PartitionDir,
    pub(crate) state: DirectoryState,
    /// Why it is skipped.
    reason: String,
}

/// Returns the inactive replicas of a log directory, or none if only one of its partitions was opened. They are found
/// through the directory's notices, which name the entries that were skipped.
pub(crate) fn inactive_replicas(dir: &LogDir) -> impl Iterator<Item = InactiveReplica<'_>> {
    dir.notices().iter().filter(|_| !dir.is_single_partition()).filter_map(move |notice| {
        let DirectoryName { topic_partition, state } =
            DirectoryName::parse(notice.path.file_name()?.to_str()?)?;
        let partition = PartitionDir { topic_partition, path: notice.path.clone() };
        (state != DirectoryState::Live).then(|| InactiveReplica {
            dir,
            partition,
            state,
            reason: notice.kind.to_string(),
        })
    })
}

/// Warns about the stray partitions of an earlier topic of this name. Any answer about the topic may lack their
/// records.
pub(crate) fn warn_about_former_topic(dirs: &[LogDir], topic: &str, console: &mut Console) {
    let (former, _) = split_by_topic_id(dirs, topic);
    warn(&former, console);
}

/// Warns about the inactive replicas of partitions that are not `present`, except those of an earlier topic of this
/// name.
pub(crate) fn warn_about_absent_partitions(
    dirs: &[LogDir],
    topic: &str,
    present: &BTreeSet<i32>,
    console: &mut Console,
) {
    let (_, mut others) = split_by_topic_id(dirs, topic);
    others.retain(|replica| !present.contains(&replica.partition.topic_partition.partition));
    warn(&others, console);
}

/// Returns the stray replicas whose topic id no active partition has, and the topic's other inactive replicas.
fn split_by_topic_id<'a>(
    dirs: &'a [LogDir],
    topic: &str,
) -> (Vec<InactiveReplica<'a>>, Vec<InactiveReplica<'a>>) {
    let is_current = |topic_id| {
        dirs.iter().any(|dir| {
            partitions_in(dir, topic).any(|partition| Assignments::topic_id(dir, partition) == Some(topic_id))
        })
    };
    let replicas = dirs
        .iter()
        .flat_map(inactive_replicas)
        .filter(|replica| replica.partition.topic_partition.topic == topic);
    replicas.partition(|replica| {
        if replica.state != DirectoryState::Stray {
            return false;
        }
        let has_current_id = Assignments::topic_id(replica.dir, &replica.partition).is_some_and(is_current);
        !has_current_id
    })
}

fn warn(replicas: &[InactiveReplica<'_>], console: &mut Console) {
    let Some(first) = replicas.first() else { return };
    let path = first.partition.path.display();
    let text = match replicas.len() - 1 {
        0 => format!("skipped {path}: {}; name it to read it", first.reason),
        more => format!("skipped {path} and {more} more like it: {}; name them to read them", first.reason),
    };
    console.say(Style::Warning, text);
}
