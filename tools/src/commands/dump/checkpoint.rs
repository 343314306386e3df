//! Scans the small text files of a log directory for `dump`: offset checkpoints, leader epochs, and the files with the
//! ids of a topic or a broker. `kafka-dump-log` ignores these files.

use std::path::Path;

use redrive::internals::{CleanShutdown, GUARD, OffsetCheckpoint, PartitionMetadata};
use redrive::log_dir::files::layout::{
    CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, META_PROPERTIES,
    PARTITION_METADATA, RECOVERY_POINTS,
};
use redrive::log_dir::files::{LeaderEpochCheckpoint, MetaProperties};

use super::event::{DumpEvent, ScanError, Sink, file_problem};
use super::input::read_whole;

/// The files that are known by their whole name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckpointFile {
    Offsets,
    LeaderEpochs,
    PartitionMetadata,
    MetaProperties,
    CleanShutdown,
}

impl CheckpointFile {
    /// The kind of file with this name.
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            RECOVERY_POINTS | LOG_STARTS | HIGH_WATERMARKS | CLEANER_OFFSETS => Self::Offsets,
            LEADER_EPOCHS => Self::LeaderEpochs,
            PARTITION_METADATA => Self::PartitionMetadata,
            META_PROPERTIES => Self::MetaProperties,
            CLEAN_SHUTDOWN => Self::CleanShutdown,
            _ => return None,
        })
    }

    /// The `fileKind` in the output.
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Offsets => "offsetCheckpoint",
            Self::LeaderEpochs => "leaderEpochCheckpoint",
            Self::PartitionMetadata => "partitionMetadata",
            Self::MetaProperties => "metaProperties",
            Self::CleanShutdown => "cleanShutdown",
        }
    }
}

/// Parses the file at `path`, and reports its entries to `sink`.
///
/// # Errors
/// [`ScanError`].
pub(super) fn walk(file: CheckpointFile, path: &Path, sink: &mut dyn Sink) -> Result<(), ScanError> {
    let bytes = read_whole(path)?;

    match file {
        CheckpointFile::Offsets => {
            let checkpoint = OffsetCheckpoint::parse(&bytes).map_err(ScanError::damaged_file)?;
            for (partition, offset) in checkpoint.entries {
                let fields = &[
                    ("topic", partition.topic.into()),
                    ("partition", partition.partition.into()),
                    ("offset", offset.0.into()),
                ];
                sink.event(DumpEvent::Item("offset", fields))?;
            }
            for partition in checkpoint.repeated {
                file_problem(format!("{partition} is listed more than once; the last offset is used"), sink)?;
            }
        }
        CheckpointFile::LeaderEpochs => {
            let checkpoint = LeaderEpochCheckpoint::parse(&bytes).map_err(ScanError::damaged_file)?;
            for entry in &checkpoint.entries {
                let fields = &[("epoch", entry.epoch.into()), ("startOffset", entry.start_offset.0.into())];
                sink.event(DumpEvent::Item("leaderEpoch", fields))?;
            }
            if checkpoint.dropped > 0 {
                file_problem(format!("{} lines are out of order and ignored", checkpoint.dropped), sink)?;
            }
        }
        CheckpointFile::PartitionMetadata => {
            let metadata = PartitionMetadata::parse(&bytes).map_err(ScanError::damaged_file)?;
            let fields =
                &[("version", metadata.version.into()), ("topicId", metadata.topic_id.to_string().into())];
            sink.event(DumpEvent::Item("partitionMetadata", fields))?;
        }
        // The file that keeps Kafka out of a directory of redrive has no identity.
        CheckpointFile::MetaProperties if bytes == GUARD.as_bytes() => {}
        CheckpointFile::MetaProperties => {
            let properties = MetaProperties::parse(&bytes).map_err(ScanError::damaged_file)?;
            let node_id = if properties.version == 0 { "brokerId" } else { "nodeId" };
            let fields = &[
                ("version", properties.version.into()),
                (node_id, properties.node_id.into()),
                ("clusterId", properties.cluster_id.into()),
                ("directoryId", properties.directory_id.map(|id| id.to_string()).into()),
            ];
            sink.event(DumpEvent::Item("metaProperties", fields))?;
        }
        CheckpointFile::CleanShutdown => {
            let epoch = CleanShutdown::parse(&bytes).broker_epoch;
            sink.event(DumpEvent::Item("cleanShutdown", &[("brokerEpoch", epoch.into())]))?;
        }
    }
    Ok(())
}
