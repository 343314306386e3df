//! The public side of index checkpoints: where they are kept, and whether a load used one.
//!
//! An index checkpoint is a saved copy of a partition's map, which spares the next load from scanning the log that it
//! covers.

use std::path::{Path, PathBuf};

use crate::format::types::{Offset, TopicPartition};
use crate::log::LogListing;
use crate::runtime::checkpoint::Checkpoint;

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
/// assert!(loaded.is_complete());
/// assert!(loaded.partitions[0].checkpoint().is_used);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// A log with records of unknown versions gets no checkpoint, and a lenient load uses none.
///
/// # Costs
///
/// | query | cost |
/// |---|---|
/// | load | the header, one `stat` per segment, 4 KiB of the last covered segment, and a replay of the records after it (the tail) |
/// | one id | a 512-byte block, and the record in the log |
/// | open and prepared transactions | one sequential read of their copies in the checkpoint |
/// | counts by state | for each id in the tail, its block and its covered record, in log order; a full replay if the tail's ids exceed a twelfth of the records, or the memory budget at 128 bytes each |
/// | ids in final states | a full replay, once, since this reads most of the log anyway |
///
/// The counts are exact, because each id is compared with the key in the log. They are fastest if the covered records
/// are close together. A coordinator does not wait for them when it is elected.
///
/// # Validation
///
/// After any mismatch, including one that a query finds later, the reason is logged and the log is replayed.
///
/// | change | detected by |
/// |---|---|
/// | compaction, which can keep a segment's name, mtime and size | a different inode or birth time, and then the content checksum |
/// | truncation, with or without new appends | the lengths, the mtime of sealed segments, and the leader epoch and checksum of the last covered batches |
/// | deleted records or segments | the log start offset and the base offsets |
/// | a corrupt checkpoint | the checksum of each part, when it is used |
/// | a corrupt record | its CRC, key and state, in every lookup |
/// | other damage in the covered segments | [`verify_skipped`](crate::replay::ReplayedPartition::verify_skipped) |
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
            Self::Auto => Some(Checkpoint::Index.path_in(partition_directory)),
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
