//! Replaces a coordinator log of a stopped broker.
//!
//! A broker serves only partitions whose topic id the cluster knows, so the new segments go into its existing
//! directories. They are first *staged*: written with the suffix `.cleaned`, so that a starting broker would delete
//! them. Once they are synced and the old log is backed up:
//!
//! 1. The clean-shutdown marker is removed.
//! 2. Each partition's segments, snapshots and leader epochs are replaced.
//! 3. The topic's recovery points and high watermarks are updated, and its log start and cleaner offsets are dropped.
//! 4. The marker is restored, if there was one.
//!
//! A failure before step 1 is rolled back. A later one leaves the directory marked as unclean.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::internals::{OffsetCheckpoint, PartitionMetadata, SegmentFileName, SegmentFileState};
use redrive::io::Storage;
use redrive::log_dir::files::LeaderEpochCheckpoint;
use redrive::log_dir::files::layout::{
    CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOCK, LOG_STARTS, PARTITION_METADATA,
    RECOVERY_POINTS,
};
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::segment::SegmentFileKind;

use super::error::GenerateError;
use super::offsets::{OffsetsPlan, OffsetsSpec};
use super::out::{end_offsets, finish_partition};
use super::plan::LogLayout;
use super::run::{Observer, WrittenPartition, assign, summarize, write_all};
use super::sample;
use super::segments::{Destination, KINDS, write_file};
use super::spec::Spec;
use super::summary::Summary;
use super::workload::Workload;
use crate::input::log_dir::{open_log_dir, partitions_in};
use crate::input::preflight::preflight;
use crate::output::backup::back_up;
use crate::output::destination::sync;

/// Replaces all segments of `__transaction_state` in a stopped broker's log directory, holding the broker's lock.
///
/// The old log is kept in `BROKER_DIR.redrive-backup.N`, or in `__transaction_state-0/redrive-backup.N` if the parent
/// directory is read-only or on another file system. [`Observer::backed_up`] receives the path.
///
/// [`Spec::partitions`] must match the broker's partition count. Batches get their partition's latest leader epoch, and
/// new files get the owner and mode of the old ones. Other topics are unchanged.
///
/// # Errors
/// [`GenerateError::Held`] if the broker is running; [`GenerateError::Unfit`] if a partition is missing or a file is
/// malformed; [`GenerateError::HalfReplaced`]; [`GenerateError::Spec`]; [`GenerateError::Io`];
/// [`GenerateError::Engine`]; [`GenerateError::Cancelled`]. Except after `HalfReplaced`, only leftover `.cleaned` files
/// may have been deleted.
pub fn generate_into(
    spec: &Spec,
    broker_dir: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    replace(&sample::plan(spec)?, broker_dir, observer)
}

/// [`generate_into`] for `__consumer_offsets`.
///
/// # Errors
/// As [`generate_into`].
pub fn generate_offsets_into(
    spec: &OffsetsSpec,
    broker_dir: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    replace(&OffsetsPlan::new(spec)?, broker_dir, observer)
}

/// Takes the steps that the module's documentation lists.
fn replace(
    workload: &impl Workload,
    broker_dir: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    let layout = workload.layout();
    let dir = open_log_dir(broker_dir)?;
    let partitions = find_partitions(&dir, layout)?;

    let held_error = || GenerateError::Held { path: broker_dir.to_path_buf() };
    // `preflight` checks that the partitions can be changed safely. The storage that it returns preserves the owner and
    // mode of files.
    let is_dry_run = false;
    let storage = preflight(&dir, &partitions, is_dry_run).map_err(|error| match error {
        redrive::Error::HeldByBroker { .. } => held_error(),
        other => other.into(),
    })?;
    let _lock = storage.lock_file(&dir.root().join(LOCK)).map_err(|e| match e.kind() {
        io::ErrorKind::WouldBlock => held_error(),
        _ => GenerateError::io("lock", broker_dir)(e),
    })?;

    // Read and validate everything before the first write.
    let destinations = destinations(&storage, &partitions)?;
    let checkpoints = Checkpoints::read(dir.root())?;
    let old_files = partitions.iter().map(|path| Ok((path.to_path_buf(), log_files(path)?)));
    let old_files = old_files.collect::<Result<Vec<_>, GenerateError>>()?;

    let assignment = assign(workload, observer)?;
    let rollback = StagedFilesGuard(&destinations);
    let written = write_all(workload, &assignment, &destinations, observer)?;

    let root = dir.root();
    let root_files = [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS, CLEANER_OFFSETS, CLEAN_SHUTDOWN];
    let backup = back_up(root, &root_files.map(|name| root.join(name)), &old_files)?;
    tracing::info!(?backup, layout.topic, "backed up the log");
    observer.backed_up(&backup);

    // From here on, a failure must leave the staged files in place.
    std::mem::forget(rollback);
    exchange(&*storage, root, layout.topic, &destinations, &written, checkpoints).map_err(|source| {
        GenerateError::HalfReplaced { path: root.to_path_buf(), source: Box::new(source) }
    })?;
    Ok(summarize(written))
}

/// The number of a topic's partitions in a log directory.
///
/// # Errors
/// [`GenerateError::Engine`].
pub(crate) fn partitions_of(broker_dir: &Path, topic: &str) -> Result<usize, GenerateError> {
    let dir = open_log_dir(broker_dir)?;
    Ok(partitions_in(&dir, topic).count())
}

/// The size of a partition's `.log` files.
pub(crate) fn log_bytes(partition: &Path) -> Result<u64, GenerateError> {
    let logs = segment_files(partition)?.into_iter().filter(|(name, _)| name.kind == SegmentFileKind::Log);
    Ok(logs.filter_map(|(_, path)| fs::metadata(path).ok()).map(|file| file.len()).sum())
}

/// The directories of the topic, in the order of their partitions. Fails unless it has exactly the planned partitions.
fn find_partitions(dir: &LogDir, layout: LogLayout) -> Result<Vec<&Path>, GenerateError> {
    let topic = layout.topic;
    let directories: Vec<&PartitionDir> = partitions_in(dir, topic).collect();
    if directories.is_empty() {
        let action =
            if topic == CONSUMER_OFFSETS_TOPIC { "commit one offset" } else { "run one transaction" };
        return Err(unfit(
            dir.root(),
            format!("it has no partition of {topic}; {action} so that the broker creates the topic"),
        ));
    }
    let wanted = layout.partitions.get();
    let numbers = directories.iter().map(|directory| directory.topic_partition.partition.unsigned_abs());
    if !numbers.eq(0..wanted) {
        let reason = format!(
            "it holds {} partitions of {topic}, but needs exactly those from 0 to {}",
            directories.len(),
            wanted - 1
        );
        return Err(unfit(dir.root(), reason));
    }
    Ok(directories.iter().map(|directory| directory.path.as_path()).collect())
}

fn unfit(path: &Path, reason: String) -> GenerateError {
    GenerateError::Unfit { path: path.to_path_buf(), reason }
}

/// The files of a partition that belong in its backup.
fn log_files(partition: &Path) -> Result<Vec<PathBuf>, GenerateError> {
    let files =
        segment_files(partition)?.into_iter().filter(|(name, _)| name.state != SegmentFileState::Deleted);
    Ok(files
        .map(|(_, path)| path)
        .chain([PARTITION_METADATA, LEADER_EPOCHS].map(|name| partition.join(name)))
        .collect())
}

/// Checks that all partitions belong to one topic id, and finds the latest leader epoch of each.
fn destinations(storage: &Arc<dyn Storage>, partitions: &[&Path]) -> Result<Vec<Destination>, GenerateError> {
    let mut topic_id = None;
    let mut destinations = Vec::new();
    for path in partitions {
        if path.is_symlink() {
            return Err(unfit(
                path,
                "it is a symlink; replace it with the directory or a bind mount".to_owned(),
            ));
        }

        let read = |name: &str| read_if_there(&path.join(name));
        let Some(identity) = read(PARTITION_METADATA)? else {
            return Err(unfit(
                path,
                "it has no partition.metadata, so a broker would treat it as a stray partition".to_owned(),
            ));
        };
        let identity = PartitionMetadata::parse(&identity)
            .map_err(|fault| unfit(path, format!("its partition.metadata cannot be read: {fault}")))?;
        let first_topic_id = *topic_id.get_or_insert(identity.topic_id);
        if identity.topic_id != first_topic_id {
            return Err(unfit(path, "its topic id differs from that of partition 0".to_owned()));
        }

        let epochs = LeaderEpochCheckpoint::parse(&read(LEADER_EPOCHS)?.unwrap_or_default())
            .map_err(|fault| unfit(path, format!("its {LEADER_EPOCHS} cannot be read: {fault}")))?;
        destinations.push(Destination {
            directory: path.to_path_buf(),
            storage: Arc::clone(storage),
            is_staged: true,
            leader_epoch: epochs.entries.last().map_or(0, |entry| entry.epoch),
        });
    }
    Ok(destinations)
}

fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, GenerateError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(GenerateError::io("read", path)(e)),
    }
}

/// Deletes the staged files when dropped.
struct StagedFilesGuard<'a>(&'a [Destination]);

impl Drop for StagedFilesGuard<'_> {
    fn drop(&mut self) {
        for destination in self.0 {
            // Errors are ignored, because the broker deletes any `.cleaned` files that remain.
            for (name, path) in segment_files(&destination.directory).into_iter().flatten() {
                if name.state == SegmentFileState::Cleaned {
                    let _ = fs::remove_file(path);
                }
            }
        }
    }
}

/// Segment files of a directory, of any kind and state.
fn segment_files(directory: &Path) -> Result<Vec<(SegmentFileName, PathBuf)>, GenerateError> {
    let failed = |e| GenerateError::io("list", directory)(e);
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if let Some(name) = entry.file_name().to_str().and_then(SegmentFileName::parse) {
            files.push((name, entry.path()));
        }
    }
    Ok(files)
}

/// The log directory's offset checkpoints and clean-shutdown marker, as they were before the replacement.
struct Checkpoints {
    /// Each offset checkpoint with its file name.
    files: Vec<(&'static str, OffsetCheckpoint)>,
    clean_shutdown: Option<Vec<u8>>,
}

impl Checkpoints {
    fn read(root: &Path) -> Result<Self, GenerateError> {
        let mut files = Vec::new();
        for name in [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS, CLEANER_OFFSETS] {
            let path = root.join(name);
            let bytes = read_if_there(&path)?.unwrap_or_default();
            let checkpoint = OffsetCheckpoint::parse(&bytes).map_err(|fault| GenerateError::Unfit {
                path,
                reason: format!("it cannot be read: {fault}"),
            })?;
            files.push((name, checkpoint));
        }
        Ok(Self { files, clean_shutdown: read_if_there(&root.join(CLEAN_SHUTDOWN))? })
    }
}

/// Replaces the old log with the staged files, in the four steps that the module's documentation lists.
fn exchange(
    storage: &dyn Storage,
    root: &Path,
    topic: &'static str,
    destinations: &[Destination],
    written: &[WrittenPartition],
    checkpoints: Checkpoints,
) -> Result<(), GenerateError> {
    let marker = root.join(CLEAN_SHUTDOWN);
    if checkpoints.clean_shutdown.is_some() {
        fs::remove_file(&marker).map_err(GenerateError::io("remove", &marker))?;
        sync(root)?;
    }

    for (destination, written) in destinations.iter().zip(written) {
        exchange_segments(destination, written)?;
        finish_partition(destination, written)?;
    }

    for (name, mut checkpoint) in checkpoints.files {
        checkpoint.entries.retain(|(partition, _)| partition.topic != topic);
        if matches!(name, RECOVERY_POINTS | HIGH_WATERMARKS) {
            checkpoint.entries.extend(end_offsets(topic, written));
        }
        write_file(storage, &root.join(name), checkpoint.encode())?;
    }
    if let Some(content) = checkpoints.clean_shutdown {
        write_file(storage, &marker, content)?;
    }
    Ok(())
}

/// Deletes the old segment files and renames the staged ones.
fn exchange_segments(destination: &Destination, written: &WrittenPartition) -> Result<(), GenerateError> {
    for (name, path) in segment_files(&destination.directory)? {
        let is_new = name.state == SegmentFileState::Cleaned
            && matches!(
                name.kind,
                SegmentFileKind::Log | SegmentFileKind::OffsetIndex | SegmentFileKind::TimeIndex
            )
            && written.bases.binary_search(&name.offset.0).is_ok();
        if !is_new {
            fs::remove_file(&path).map_err(GenerateError::io("remove", path))?;
        }
    }

    for &base in &written.bases {
        for kind in KINDS {
            let staged = destination.path(base, kind);
            // Drop the suffix `.cleaned`.
            let path = staged.with_extension("");
            fs::rename(&staged, &path).map_err(GenerateError::io("create", path))?;
        }
    }
    Ok(())
}
