//! The jobs that every directory of logs needs, and the policy with which the [scheduler](crate::runtime::scheduler) runs each.
//!
//! | lane | job | started by | work |
//! |---|---|---|---|
//! | `sync` | `Sync` | an append or a roll | group commit, and the flush of rolled segments |
//! | `clean` | `Compact` | appends, an expiring tombstone, a compaction lag | estimates dead data, rolls and compacts, on up to `log.cleaner.threads` threads |
//! | `maintain` | `Retention`, `DeleteSegments`, `ExpireProducers`, `CheckpointDirectory`, `WriteEpochs` | appends, a new log start offset, the oldest segment's or producer's age | deletes what is too old, and writes Kafka's checkpoint files |
//! | `flush` | `CheckpointLog`, `CheckpointLongestLogs` | growth | the checkpoints that bound a restart after a crash, and deferred producer snapshots |
//! | `free` | `RemoveSegments`, `RemovePartitions`, `Free` | a deletion | removes files, and frees what readers have let go |

use std::sync::Arc;

use crate::format::types::TopicPartition;
use crate::runtime::scheduler::{Due, Failure, Job};

/// The result of a job: when it should run again, if at all.
pub(crate) type JobResult = Result<Option<Due>, Failure>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CoreJob {
    /// Group commit.
    Sync,
    /// Writes Kafka's files of recovery points, log start offsets and high watermarks.
    CheckpointDirectory,
    /// Bounds the bytes that crash recovery has to scan in all logs together.
    CheckpointLongestLogs,
    /// Removes the directories of deleted partitions.
    RemovePartitions,
    /// Frees the segments and indexes that readers no longer use, and the disk space of deleted files.
    Free,
    Partition(LogWork, Arc<TopicPartition>),
}

/// The jobs that each log can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LogWork {
    /// Estimates dead data, rolls and compacts.
    Compact,
    /// Deletes the segments that exceed the limits of size and age.
    Retention,
    /// Deletes the segments below the log start offset.
    DeleteSegments,
    /// Removes the files of deleted segments.
    RemoveSegments,
    ExpireProducers,
    /// Writes a recovery checkpoint, and a deferred producer snapshot.
    CheckpointLog,
    WriteEpochs,
}

impl CoreJob {
    /// Whether the job removes or replaces segments.
    pub(crate) fn frees_disk_space(&self) -> bool {
        use LogWork::{Compact, DeleteSegments, RemoveSegments, Retention};
        matches!(self, Self::Partition(Compact | Retention | DeleteSegments | RemoveSegments, _))
    }

    /// The partition that the job is for, if it is for one.
    pub(crate) fn partition(&self) -> Option<&TopicPartition> {
        match self {
            Self::Partition(_, name) => Some(name),
            _ => None,
        }
    }
}

/// The jobs of an owner, which include those of its core.
pub(crate) trait OwnerJob: Job + From<CoreJob> {}

impl<J: Job + From<CoreJob>> OwnerJob for J {}
