//! Where checkpoints are kept, and whether a load used one.

use std::path::{Path, PathBuf};

use crate::log::LogListing;
use crate::types::{Offset, TopicPartition};

/// Where index checkpoints are kept.
///
/// A load that finds a valid checkpoint replays only the records after it. A checkpoint is a cache: if it is missing,
/// corrupt or outdated, the whole log is replayed, and [`CheckpointStatus::rejected`] gives the reason.
///
/// ```
/// # use std::ops::ControlFlow;
/// # use redrive::replay::Checkpoints;
/// # let log_dir = "../tests/fixtures/txn-state-50";
/// # let cache = tempfile::tempdir()?;
/// let checkpoints = Checkpoints::In(cache.path().into());
/// for partition in redrive::replay(log_dir)?.durable_only(true).run()?.partitions {
///     partition.write_checkpoint(&checkpoints, &|_bytes| ControlFlow::Continue(()))?;
/// }
/// let loaded = redrive::replay(log_dir)?.checkpoints(checkpoints).run()?;
/// assert!(loaded.partitions[0].checkpoint().is_used);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Checkpoints {
    /// No checkpoints.
    #[default]
    Off,
    /// The file `redrive-checkpoint` in each partition directory. Kafka ignores it.
    Auto,
    /// Files named `TOPIC-N.checkpoint` in this directory.
    In(PathBuf),
}

impl Checkpoints {
    pub(crate) fn path(&self, log: &LogListing) -> Option<PathBuf> {
        self.path_of(&log.directory, &log.topic_partition)
    }

    pub(crate) fn path_of(&self, partition_directory: &Path, partition: &TopicPartition) -> Option<PathBuf> {
        match self {
            Self::Off => None,
            Self::Auto => Some(partition_directory.join("redrive-checkpoint")),
            Self::In(directory) => Some(directory.join(format!("{partition}.checkpoint"))),
        }
    }
}

/// Whether a partition was loaded from a checkpoint, and how far it has been checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointStatus {
    /// Whether a checkpoint was loaded and no mismatch has been found since. If not, the numbers are 0.
    pub is_used: bool,
    /// Why the whole log was replayed although checkpoints are on.
    pub rejected: Option<String>,
    /// The size of the checkpoint file.
    pub bytes: u64,
    /// The bytes of the log that it covers.
    pub covered_bytes: u64,
    /// The number of records that it covers.
    pub covered_records: u64,
    /// The offset after the last record that it covers.
    pub end_offset: Offset,
    /// Whether every byte of the log has been checked, by a replay or by
    /// [`verify_skipped`](crate::replay::ReplayedPartition::verify_skipped).
    pub is_verified: bool,
}
