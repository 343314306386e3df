//! Generates a log into a new log directory, with the checkpoint and metadata files that a broker would have.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use redrive::internals::{CleanShutdown, OffsetCheckpoint, PartitionMetadata};
use redrive::io::FileSystem;
use redrive::log_dir::files::layout::{
    CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, PARTITION_METADATA,
    RECOVERY_POINTS,
};
use redrive::log_dir::files::{LeaderEpochCheckpoint, LeaderEpochEntry, Uuid};
use redrive::types::{Offset, TopicPartition};

use super::error::GenerateError;
use super::offsets::{OffsetsPlan, OffsetsSpec};
use super::plan::LogLayout;
use super::random::Random;
use super::run::{Observer, WrittenPartition, assign, summarize, write_all};
use super::sample;
use super::segments::{Destination, write_file, write_snapshots};
use super::spec::Spec;
use super::summary::Summary;
use super::workload::Workload;
use crate::output::staging::{Content, Target};

/// The number of the random stream from which the topic id is drawn.
const STREAM: u64 = u64::MAX - 1;

/// Creates a log directory as a broker leaves it after a clean shutdown, but without `meta.properties`.
///
/// `out` must be an empty directory, or a new one whose parent exists. It may be a mount point with `lost+found`. The files
/// are staged in a hidden directory, which is deleted on failure. The same [`Spec`] gives the same bytes.
///
/// Cost: a few seconds per GB on one thread, mostly I/O. Memory is about 50 bytes per id in the
/// partitions being written and 4 bytes per other id.
///
/// # Errors
/// [`GenerateError::Spec`], [`GenerateError::Occupied`], [`GenerateError::Io`], [`GenerateError::Engine`],
/// [`GenerateError::Cancelled`].
pub fn generate(spec: &Spec, out: &Path, observer: &mut dyn Observer) -> Result<Summary, GenerateError> {
    create(&sample::plan(spec)?, out, observer)
}

/// [`generate`] for `__consumer_offsets`. In the summary, `ids` are keys, markers count only as batches, and the states and
/// live bytes are 0.
///
/// # Errors
/// As [`generate`].
pub fn generate_offsets(
    spec: &OffsetsSpec,
    out: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    create(&OffsetsPlan::new(spec)?, out, observer)
}

fn create(
    workload: &impl Workload,
    out: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    let LogLayout { topic, seed, partitions, .. } = workload.layout();
    let target = Target::find(out, &[])?;
    let assignment = assign(workload, observer)?;
    let staging = target.stage("generating", Content::Synthetic)?;
    let root = staging.directory();

    let topic_id = topic_id(seed);
    let mut destinations = Vec::new();
    for partition in 0..partitions.get() {
        let directory = root.join(format!("{topic}-{partition}"));
        fs::create_dir(&directory).map_err(GenerateError::io("create", &directory))?;
        write_file(&FileSystem, &directory.join(PARTITION_METADATA), topic_id.encode())?;
        destinations.push(Destination {
            storage: Arc::new(FileSystem),
            directory,
            is_staged: false,
            leader_epoch: 0,
        });
    }

    let written = write_all(workload, &assignment, &destinations, observer)?;
    for (destination, written) in destinations.iter().zip(&written) {
        finish_partition(destination, written)?;
    }

    let ends = OffsetCheckpoint { entries: end_offsets(topic, &written).collect(), repeated: Vec::new() };
    for (name, checkpoint) in [
        (RECOVERY_POINTS, &ends),
        (HIGH_WATERMARKS, &ends),
        (LOG_STARTS, &OffsetCheckpoint::default()),
        (CLEANER_OFFSETS, &OffsetCheckpoint::default()),
    ] {
        write_file(&FileSystem, &root.join(name), checkpoint.encode())?;
    }
    let broker_epoch = 1;
    write_file(&FileSystem, &root.join(CLEAN_SHUTDOWN), CleanShutdown::encode(broker_epoch))?;
    staging.publish()?;
    Ok(summarize(written))
}

fn topic_id(seed: u64) -> PartitionMetadata {
    let mut random = Random::new(seed, STREAM);
    let bits = u128::from(random.next()) << 64 | u128::from(random.next());
    // Set the version and variant bits of a random UUID. That also rules out the zero UUID, which Kafka reserves.
    let with_version = (bits & !(0xf << 76)) | (4 << 76);
    let with_variant = (with_version & !(0x3 << 62)) | (2 << 62);
    PartitionMetadata { version: 0, topic_id: Uuid(with_variant.to_be_bytes()) }
}

/// Writes a partition's snapshots and leader epochs.
pub(super) fn finish_partition(
    destination: &Destination,
    written: &WrittenPartition,
) -> Result<(), GenerateError> {
    write_snapshots(destination, &written.bases, written.summary.log_end_offset, &written.producers)?;
    let entry = LeaderEpochEntry { epoch: destination.leader_epoch, start_offset: Offset(0) };
    let epochs = LeaderEpochCheckpoint { entries: vec![entry], dropped: 0 };
    write_file(&*destination.storage, &destination.directory.join(LEADER_EPOCHS), epochs.encode())
}

/// The log end offset of every partition.
pub(super) fn end_offsets(
    topic: &'static str,
    written: &[WrittenPartition],
) -> impl Iterator<Item = (TopicPartition, Offset)> {
    written.iter().map(move |written| {
        let summary = &written.summary;
        (TopicPartition::new(topic, summary.partition), Offset(summary.log_end_offset))
    })
}
