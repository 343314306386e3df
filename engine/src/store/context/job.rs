//! The background jobs of a store, and the policy with which the scheduler runs each.
//!
//! Jobs run in the lanes of the [scheduler](crate::runtime::scheduler). A lane has the name of its threads, so `commit` runs on
//! `redrive-commit`. The [core](crate::logs::core) adds the jobs that every log needs, in lanes of their own.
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
//! | `blocking` | `Blocking` | a `Broker`'s future whose next step may sync | runs that [step](super::blocking) |
//! | `journal` | `SwitchJournal` | a full journal file | switches files and syncs their logs |
//! | `serve` | `Serve`, `WakeRequests` | a request, a rising high watermark, a timeout | appends coordinator records, sends responses and markers |
//! | `load` | `LoadIds` | an election | loads `__transaction_state`, a partition on each core |
//! | `offsets` | `LoadOffsets` | an election | loads `__consumer_offsets`, a partition on each core |
//! | `follow` | `Follow`, `WatchDirectory` | any change of a log, within 100 ms | applies new records to ids, offsets and tables, and schedules the jobs below and those of the core |
//! | `ids` | `RebuildIds` | compaction, truncation | loads the index of transactional ids again |
//! | `index` | `RebuildTables`, `MergeTables`, `CheckPlacement`, `CheckpointTables` | compaction, truncation, growth | the work that grows with a table |
//! | `standby` | `VerifyIds`, `CheckpointIds` | a load from a checkpoint, growth | throttled CRC checks and index checkpoints; replaces an index that started from the id offsets |
//! | `merge` | `RebuildOffsets`, `MergeOffsets`, `CheckpointOffsets` | a gap, growth | loads, and throttled merges and checkpoints, of the committed offsets |
//! | `abort` | `AbortTimedOut` | an open transaction's timeout | aborts it |
//! | `expire` | `ExpireIds` | a used id, the oldest id's expiration | expires and evicts ids |
//! | `runs` | `CheckpointIdOffsets` | growth | throttled steps and merges of the id offsets |
//! | `stop` | `Stop` | a failure that stops the store | ends all waits |
//! | `metrics` | `PublishMetrics` | the `metrics` feature, every 10 s | publishes metrics |

use std::sync::Arc;

use crate::format::types::TopicPartition;
use crate::logs::core::{CoreJob, CoreSettings};
use crate::runtime::scheduler::Policy;
use crate::runtime::scheduler::Role::{Cache, Duty, Queue};
use crate::store::config::Settings;

/// The number of [blocking queues](super::blocking), and so of the calls that can sync at once.
pub(crate) const BLOCKING_QUEUES: usize = 16;
/// One load can run while another waits for the disk.
const LOADS_MIN: usize = 2;
/// Each load in progress needs several times the memory of its result. Further cores work within the partitions.
const LOADS_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Runs async commits and appends, and batches of waiting commits.
    Commit,
    /// Runs the calls in one of the [blocking queues](super::blocking).
    Blocking(usize),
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
    /// Checks that the store's directory is still in place, once for all the `Follow` jobs of a tick.
    WatchDirectory,
    /// Fails everything that still waits, once the store has stopped.
    Stop,
    #[cfg(feature = "metrics")]
    PublishMetrics,
    Partition(Work, Arc<TopicPartition>),
    Core(CoreJob),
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
}

impl From<CoreJob> for Job {
    fn from(job: CoreJob) -> Self {
        Self::Core(job)
    }
}

impl Job {
    pub(crate) fn policy(&self, settings: &Settings, core: &CoreSettings) -> Policy {
        let coordinator = &settings.coordinator;
        match self {
            Self::Commit => Policy::new("commit", "commit", Queue),
            // Not a `Queue` job, because the calls of one queue must run one after another.
            Self::Blocking(_) => Policy::new("blocking calls", "blocking", Duty).on_threads(BLOCKING_QUEUES),
            Self::SwitchJournal => Policy::new("journal", "journal", Duty),
            Self::Serve => Policy::new("serve", "serve", Duty),
            Self::WakeRequests => Policy::new("waking requests", "serve", Duty),
            Self::LoadIds => Policy::new("load", "load", Queue).on_threads(load_threads(settings)),
            Self::AbortTimedOut => {
                Policy::new("timeouts", "abort", Duty).every(coordinator.abort_interval_ms)
            }
            Self::ExpireIds => {
                Policy::new("id expiration", "expire", Duty).every(coordinator.remove_interval_ms)
            }
            Self::WatchDirectory => Policy::new("watching the directory", "follow", Duty),
            Self::Stop => Policy::new("stop", "stop", Duty),
            #[cfg(feature = "metrics")]
            Self::PublishMetrics => Policy::new("metrics", "metrics", Cache),
            Self::Partition(work, _) => work.policy(settings, core),
            Self::Core(job) => core.policy(job),
        }
    }

    /// Whether a close needs the job, to finish the commits in flight.
    pub(crate) fn finishes_commits(&self) -> bool {
        matches!(self, Self::Commit | Self::Core(CoreJob::Sync))
    }

    /// Whether the job removes or replaces segments.
    pub(crate) fn frees_disk_space(&self) -> bool {
        matches!(self, Self::Core(job) if job.frees_disk_space())
    }

    pub(crate) fn is_of_topic(&self, topic: &str) -> bool {
        match self {
            Self::Partition(_, partition) => partition.topic == topic,
            Self::Core(job) => job.partition().is_some_and(|partition| partition.topic == topic),
            _ => false,
        }
    }
}

impl Work {
    fn policy(self, settings: &Settings, core: &CoreSettings) -> Policy {
        match self {
            Self::Follow => Policy::new("follow", "follow", Duty),
            Self::RebuildIds => Policy::new("rebuilding the index of ids", "ids", Duty),
            Self::VerifyIds => Policy::new("index maintenance", "standby", Duty),
            Self::CheckpointIds => Policy::new("index checkpoint", "standby", Cache),
            // The job is throttled, so it would delay the recovery checkpoints if it shared their lane.
            Self::CheckpointIdOffsets => Policy { lane: "runs", ..core.flush_policy("id offsets") },
            Self::LoadOffsets => Policy::new("offsets", "offsets", Duty).on_threads(load_threads(settings)),
            Self::RebuildOffsets => Policy::new("rebuilding committed offsets", "merge", Cache),
            Self::MergeOffsets => Policy::new("merging committed offsets", "merge", Cache),
            Self::CheckpointOffsets => Policy::new("offsets checkpoint", "merge", Cache),
            Self::RebuildTables => Policy::new("rebuilding tables", "index", Cache),
            Self::MergeTables => Policy::new("merging tables", "index", Cache),
            Self::CheckPlacement => Policy::new("checking the placement of keys", "index", Cache),
            Self::CheckpointTables => Policy::new("table checkpoint", "index", Cache),
        }
    }
}

/// Lets the partitions of an election load side by side.
fn load_threads(settings: &Settings) -> usize {
    settings.cores().get().clamp(LOADS_MIN, LOADS_MAX)
}
