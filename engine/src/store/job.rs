//! The background jobs of a store, and the policy with which the scheduler runs each.
//!
//! Jobs run in the lanes of the [scheduler](crate::scheduler). Each [`Lane`] has the name of its threads, so
//! `Lane::Commit` runs on `redrive-commit`.
//!
//! In the names of jobs, `Ids` stands for transactional ids, and `IdOffsets` for the
//! [id offsets](crate::replay::transactions::resume::id_offsets).
//!
//! A job also has one of three roles. A `Queue` job empties a queue of its own. A `Duty` keeps a promise to the user,
//! so its failure is reported. A `Cache` job only makes later work faster, so its failure is only logged.
//!
//! | lane | job | started by | work |
//! |---|---|---|---|
//! | `commit` | `Commit` | an async call, or a commit that finds a batch running | runs async commits and appends, and batches of commits |
//! | `sync` | `Sync` | an append or a roll | group commit, on up to `num.io.threads` threads |
//! | `journal` | `SwitchJournal` | a full journal file | switches files and syncs their logs |
//! | `serve` | `Serve`, `WakeRequests` | a request, a rising high watermark, a timeout | appends coordinator records, sends responses and markers |
//! | `load` | `LoadIds` | an election | loads `__transaction_state`, a partition on each core |
//! | `offsets` | `LoadOffsets` | an election | loads `__consumer_offsets`, a partition on each core |
//! | `follow` | `Follow`, `WatchDirectory` | any change of a log, within 100 ms | applies new records to ids, offsets and tables, and schedules the jobs below |
//! | `ids` | `RebuildIds` | compaction, truncation | loads the index of transactional ids again |
//! | `index` | `RebuildTables`, `MergeTables`, `CheckPlacement`, `CheckpointTables` | compaction, truncation, growth | the work that grows with a table |
//! | `standby` | `VerifyIds`, `CheckpointIds` | a load from a checkpoint, growth | throttled CRC checks and index checkpoints; replaces an index that started from the id offsets |
//! | `merge` | `RebuildOffsets`, `MergeOffsets`, `CheckpointOffsets` | a gap, growth | loads, and throttled merges and checkpoints, of the committed offsets |
//! | `clean` | `Compact` | appends, an expiring tombstone, a compaction lag | estimates dead data, rolls and compacts, on up to `log.cleaner.threads` threads |
//! | `abort` | `AbortTimedOut` | an open transaction's timeout | aborts it |
//! | `expire` | `ExpireIds` | a used id, the oldest id's expiration | expires and evicts ids |
//! | `maintain` | `Retention`, `DeleteSegments`, `ExpireProducers`, `CheckpointDirectory`, `WriteEpochs` | appends, `delete_records`, the oldest segment's or producer's age | deletes what is too old, and writes Kafka's checkpoint files |
//! | `flush` | `CheckpointLog`, `CheckpointLongestLogs` | growth | the checkpoints that bound a restart after a crash, and deferred producer snapshots |
//! | `runs` | `CheckpointIdOffsets` | growth | throttled steps and merges of the id offsets |
//! | `free` | `RemoveSegments`, `RemoveTopics`, `Free` | a deletion | removes files, and frees what readers have let go |
//! | `stop` | `Stop` | a failure that stops the store | ends all waits |
//! | `metrics` | `PublishMetrics` | the `metrics` feature, every 10 s | publishes metrics |

use std::sync::Arc;

use super::config::Settings;
use super::lane::Lane;
use crate::scheduler::Role::{Cache, Duty, Queue};
use crate::scheduler::{Policy, Role};
use crate::types::TopicPartition;

/// The least time between two recovery checkpoints or writes of leader epochs.
pub(crate) const FLUSH_INTERVAL_MS: i64 = 1000;
/// One load can run while another waits for the disk.
const LOADS_MIN: usize = 2;
/// Each load in progress needs several times the memory of its result. Further cores work within the partitions.
const LOADS_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Runs async commits and appends, and batches of waiting commits.
    Commit,
    /// Group commit.
    Sync,
    /// Switches journal files and syncs their logs.
    SwitchJournal,
    /// Appends the coordinator's records, and sends responses and markers.
    Serve,
    /// Wakes the requests that wait for the coordinator, so that they try again or notice their timeouts. Also wakes
    /// the futures that sleep until a deadline.
    WakeRequests,
    /// Loads the partitions of `__transaction_state` that the store was elected for.
    LoadIds,
    AbortTimedOut,
    ExpireIds,
    /// Writes Kafka's files of recovery points, log start offsets and high watermarks.
    CheckpointDirectory,
    /// Runs [`checkpoint_longest_logs`](super::maintenance::checkpoint_longest_logs).
    CheckpointLongestLogs,
    /// Removes the directories of deleted topics.
    RemoveTopics,
    /// Frees the segments and indexes that readers no longer use, and the disk space of deleted files.
    Free,
    /// Checks that the store's directory is still in place, once for all the `Follow` jobs of a tick.
    WatchDirectory,
    /// Fails everything that still waits, once the store has stopped.
    Stop,
    #[cfg(feature = "metrics")]
    PublishMetrics,
    Partition(Work, Arc<TopicPartition>),
}

/// The jobs that each partition can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// Applies new records to the ids, offsets and tables that follow the log, and schedules the other work that is
    /// due.
    Follow,
    /// Loads the index of transactional ids again.
    RebuildIds,
    /// Checks the CRCs of the batches that a load has skipped, because a checkpoint covered them.
    VerifyIds,
    /// Writes a checkpoint of the index of transactional ids.
    CheckpointIds,
    /// Adds the new records to the file of id offsets, which shortens the load after a crash.
    CheckpointIdOffsets,
    /// Loads the committed offsets for a new leadership, which requests wait for.
    LoadOffsets,
    /// Loads the committed offsets again, after their state in memory could not be kept up to date with the log.
    RebuildOffsets,
    MergeOffsets,
    CheckpointOffsets,
    RebuildTables,
    MergeTables,
    /// Finds out whether the keys of the tables are where the default partitioner puts them.
    CheckPlacement,
    CheckpointTables,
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

impl Job {
    pub(crate) fn policy(&self, settings: &Settings) -> Policy {
        let coordinator = &settings.coordinator;
        match self {
            Self::Commit => policy("commit", Lane::Commit, Queue),
            Self::Sync => {
                Policy { threads: settings.sync_threads.get(), ..policy("sync", Lane::Sync, Queue) }
            }
            Self::SwitchJournal => policy("journal", Lane::Journal, Duty),
            Self::Serve => policy("serve", Lane::Serve, Duty),
            Self::WakeRequests => policy("waking requests", Lane::Serve, Duty),
            Self::LoadIds => load_policy(policy("load", Lane::Load, Queue), settings),
            Self::AbortTimedOut => {
                every(coordinator.abort_interval_ms, policy("timeouts", Lane::Abort, Duty))
            }
            Self::ExpireIds => {
                every(coordinator.remove_interval_ms, policy("id expiration", Lane::Expire, Duty))
            }
            Self::CheckpointDirectory => {
                every(settings.checkpoint_interval_ms, policy("checkpointing offsets", Lane::Maintain, Duty))
            }
            Self::CheckpointLongestLogs => flush_policy("checkpointing the longest logs", settings),
            Self::RemoveTopics => {
                every(settings.retention_interval_ms, policy("removing deleted topics", Lane::Free, Duty))
            }
            Self::Free => policy("free", Lane::Free, Duty),
            Self::WatchDirectory => policy("watching the directory", Lane::Follow, Duty),
            Self::Stop => policy("stop", Lane::Stop, Duty),
            #[cfg(feature = "metrics")]
            Self::PublishMetrics => policy("metrics", Lane::Metrics, Cache),
            Self::Partition(work, _) => work.policy(settings),
        }
    }

    /// Whether a close needs the job, to finish the commits in flight.
    pub(crate) fn finishes_commits(&self) -> bool {
        matches!(self, Self::Commit | Self::Sync)
    }

    /// Whether the job removes or replaces segments.
    pub(crate) fn frees_disk_space(&self) -> bool {
        matches!(
            self,
            Self::Partition(Work::Compact | Work::Retention | Work::DeleteSegments | Work::RemoveSegments, _)
        )
    }

    pub(crate) fn is_of_topic(&self, topic: &str) -> bool {
        matches!(self, Self::Partition(_, partition) if partition.topic == topic)
    }
}

impl Work {
    fn policy(self, settings: &Settings) -> Policy {
        match self {
            Self::Follow => policy("follow", Lane::Follow, Duty),
            Self::RebuildIds => policy("rebuilding the index of ids", Lane::Ids, Duty),
            Self::VerifyIds => policy("index maintenance", Lane::Standby, Duty),
            Self::CheckpointIds => policy("index checkpoint", Lane::Standby, Cache),
            // The job is throttled, so it would delay the recovery checkpoints if it shared their lane.
            Self::CheckpointIdOffsets => {
                Policy { lane: Lane::Runs.thread_name(), ..flush_policy("id offsets", settings) }
            }
            Self::LoadOffsets => load_policy(policy("offsets", Lane::Offsets, Duty), settings),
            Self::RebuildOffsets => policy("rebuilding committed offsets", Lane::Merge, Cache),
            Self::MergeOffsets => policy("merging committed offsets", Lane::Merge, Cache),
            Self::CheckpointOffsets => policy("offsets checkpoint", Lane::Merge, Cache),
            Self::RebuildTables => policy("rebuilding tables", Lane::Index, Cache),
            Self::MergeTables => policy("merging tables", Lane::Index, Cache),
            Self::CheckPlacement => policy("checking the placement of keys", Lane::Index, Cache),
            Self::CheckpointTables => policy("table checkpoint", Lane::Index, Cache),
            Self::Compact => {
                Policy { threads: settings.cleaner.threads.max(1), ..policy("compaction", Lane::Clean, Duty) }
            }
            Self::Retention => {
                every(settings.retention_interval_ms, policy("retention", Lane::Maintain, Duty))
            }
            Self::ExpireProducers => {
                every(settings.retention_interval_ms, policy("producer expiration", Lane::Maintain, Duty))
            }
            Self::DeleteSegments => policy("deleting segments below the log start", Lane::Maintain, Duty),
            Self::RemoveSegments => policy("removing deleted segments", Lane::Free, Duty),
            Self::CheckpointLog => flush_policy("recovery checkpoint", settings),
            Self::WriteEpochs => {
                every(FLUSH_INTERVAL_MS, policy("writing leader epochs", Lane::Maintain, Duty))
            }
        }
    }
}

fn policy(name: &'static str, lane: Lane, role: Role) -> Policy {
    Policy { name, lane: lane.thread_name(), threads: 1, role, interval_ms: None }
}

/// Lets the partitions of an election load side by side.
fn load_policy(policy: Policy, settings: &Settings) -> Policy {
    Policy { threads: settings.cores().get().clamp(LOADS_MIN, LOADS_MAX), ..policy }
}

/// The policy for the checkpoints that bound the work after a crash.
fn flush_policy(name: &'static str, settings: &Settings) -> Policy {
    every(FLUSH_INTERVAL_MS.min(settings.checkpoint_interval_ms), policy(name, Lane::Flush, Cache))
}

/// Limits a job to at most one run in each interval.
fn every(interval_ms: i64, policy: Policy) -> Policy {
    Policy { interval_ms: Some(interval_ms), ..policy }
}
