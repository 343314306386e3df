//! The directories of a stopped broker.
//!
//! A broker only serves directories whose topic id its cluster knows, so the segments go into the directories that it made
//! itself. The new files are written beside the old ones as `.cleaned`, which every broker removes at its start. Only
//! when all of them are complete and on disk:
//!
//! 1. the mark of a clean stop is taken away;
//! 2. in every directory the old segments go, the new ones get their names, and what stands beside them is renewed;
//! 3. the checkpoints get the new ends: recovery point and high watermark; log start and cleaner forget the topic;
//! 4. the mark comes back, if it was there.
//!
//! Until step 1 everything can be undone, and is. What fails later leaves a root that counts as not stopped cleanly.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::io::{FileSystem, Storage};
use redrive::log_dir::checkpoint::{LeaderEpochCheckpoint, OffsetCheckpoint, PartitionMetadata};
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};

use super::backup::back_up;
use super::error::GenerateError;
use super::out::{
    CLEAN_SHUTDOWN, CLEANED, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS, TOPIC, end_offsets,
    finish_partition,
};
use super::plan::Plan;
use super::run::{Observer, Written, assign, summarize, write_all};
use super::segments::{Destination, KINDS, sync, write_file};
use super::spec::Spec;
use super::summary::Summary;
use crate::commands::preflight::preflight;

/// Replaces the transaction log of a stopped broker: all segments of `__transaction_state` in its log directory.
///
/// [`Spec::partitions`] must be the number of partitions that the broker has. Batches get the newest leader epoch of
/// their partition; new files belong to the owner of their directory. Other topics are not touched. The broker's lock is
/// held meanwhile.
///
/// # Errors
/// [`GenerateError::Held`] for the directory of a running broker; [`GenerateError::Unfit`] if the topic is not there,
/// not with all its partitions, or some file is not what it should be; [`GenerateError::HalfReplaced`] if the files
/// could not be exchanged; [`GenerateError::Spec`], [`GenerateError::Io`], [`GenerateError::Engine`],
/// [`GenerateError::Cancelled`]. After all but `HalfReplaced`, every file is as it was, except that
/// `.cleaned` files of an earlier crash may be gone.
pub fn generate_into(
    spec: &Spec,
    broker_dir: &Path,
    observer: &mut dyn Observer,
) -> Result<Summary, GenerateError> {
    let plan = Plan::new(spec)?;
    let dir = LogDir::open(Arc::new(FileSystem), broker_dir)?;
    let partitions = find_partitions(&dir, spec)?;
    let held = || GenerateError::Held { path: broker_dir.to_path_buf() };
    let storage = preflight(&dir, &partitions, false).map_err(|error| match error {
        redrive::Error::HeldByBroker { .. } => held(),
        other => other.into(),
    })?;
    let _lock = storage.lock_file(&dir.root().join(".lock")).map_err(|e| match e.kind() {
        io::ErrorKind::WouldBlock => held(),
        _ => GenerateError::io("lock", broker_dir)(e),
    })?;
    let places = places(&storage, &partitions)?;
    let checkpoints = Checkpoints::read(dir.root())?;
    let old_files = partitions.iter().map(|path| Ok((*path, log_files(path)?)));
    let old_files = old_files.collect::<Result<Vec<_>, GenerateError>>()?;
    let assignment = assign(&plan, observer)?;
    let staged = Staged(&places);
    let written = write_all(&plan, &assignment, &places, observer)?;
    let root = dir.root();
    let backup = back_up(root, &old_files)?;
    tracing::info!(?backup, "backed up the transaction log");
    observer.backed_up(&backup);
    // From here on undoing would make it worse.
    std::mem::forget(staged);
    exchange(&*storage, root, &places, &written, checkpoints).map_err(|source| {
        GenerateError::HalfReplaced { path: root.to_path_buf(), source: Box::new(source) }
    })?;
    Ok(summarize(written))
}

/// Partitions of `__transaction_state` in a log directory.
///
/// # Errors
/// [`GenerateError::Engine`].
pub(super) fn partitions_of(broker_dir: &Path) -> Result<usize, GenerateError> {
    let dir = LogDir::open(Arc::new(FileSystem), broker_dir)?;
    Ok(dir.partitions().iter().filter(|directory| directory.topic_partition.topic == TOPIC).count())
}

/// The directories of the topic, by partition.
fn find_partitions<'a>(dir: &'a LogDir, spec: &Spec) -> Result<Vec<&'a Path>, GenerateError> {
    let directories: Vec<&PartitionDir> =
        dir.partitions().iter().filter(|directory| directory.topic_partition.topic == TOPIC).collect();
    if directories.is_empty() {
        return Err(unfit(
            dir.root(),
            format!(
                "it has no partition of {TOPIC}; run one transaction so that the broker creates the topic"
            ),
        ));
    }
    let wanted = spec.partitions.get();
    let numbers = directories.iter().map(|directory| directory.topic_partition.partition.unsigned_abs());
    if !numbers.eq(0..wanted) {
        let reason = format!(
            "it holds {} partitions of {TOPIC}, but needs exactly those from 0 to {}",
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
        .chain(["partition.metadata", LEADER_EPOCHS].map(|name| partition.join(name)))
        .collect())
}

fn places(storage: &Arc<dyn Storage>, partitions: &[&Path]) -> Result<Vec<Destination>, GenerateError> {
    let mut topic_id = None;
    let mut places = Vec::new();
    for path in partitions {
        if path.is_symlink() {
            return Err(unfit(
                path,
                "it is a symlink; replace it with the directory or a bind mount".to_owned(),
            ));
        }
        let read = |name: &str| read_if_there(&path.join(name));
        let Some(identity) = read("partition.metadata")? else {
            return Err(unfit(
                path,
                "it has no partition.metadata, so a broker would treat it as a stray partition".to_owned(),
            ));
        };
        let identity = PartitionMetadata::parse(&identity)
            .map_err(|fault| unfit(path, format!("its partition.metadata cannot be read: {fault}")))?;
        if *topic_id.get_or_insert(identity.topic_id) != identity.topic_id {
            return Err(unfit(path, "its topic id differs from that of partition 0".to_owned()));
        }
        let epochs = LeaderEpochCheckpoint::parse(&read(LEADER_EPOCHS)?.unwrap_or_default())
            .map_err(|fault| unfit(path, format!("its {LEADER_EPOCHS} cannot be read: {fault}")))?;
        places.push(Destination {
            directory: path.to_path_buf(),
            storage: Arc::clone(storage),
            is_staged: true,
            leader_epoch: epochs.entries.last().map_or(0, |entry| entry.epoch),
        });
    }
    Ok(places)
}

fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, GenerateError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(GenerateError::io("read", path)(e)),
    }
}

/// Removes the files of a work that does not come to its end.
struct Staged<'a>(&'a [Destination]);

impl Drop for Staged<'_> {
    fn drop(&mut self) {
        for place in self.0 {
            // What cannot be removed is removed by the broker.
            for path in segment_files(&place.directory).into_iter().flatten() {
                if path.0.state == SegmentFileState::Cleaned {
                    let _ = fs::remove_file(path.1);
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

/// The checkpoint files of the root, as they were.
struct Checkpoints {
    /// By name.
    files: Vec<(&'static str, OffsetCheckpoint)>,
    clean_shutdown: Option<Vec<u8>>,
}

impl Checkpoints {
    fn read(root: &Path) -> Result<Self, GenerateError> {
        let mut files = Vec::new();
        for name in [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS, CLEANED] {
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

/// Puts the new files in the place of the old ones.
fn exchange(
    storage: &dyn Storage,
    root: &Path,
    places: &[Destination],
    written: &[Written],
    checkpoints: Checkpoints,
) -> Result<(), GenerateError> {
    let mark = root.join(CLEAN_SHUTDOWN);
    if checkpoints.clean_shutdown.is_some() {
        fs::remove_file(&mark).map_err(GenerateError::io("remove", &mark))?;
        sync(root)?;
    }
    for (place, written) in places.iter().zip(written) {
        exchange_segments(place, written)?;
        finish_partition(place, written)?;
    }
    for (name, mut checkpoint) in checkpoints.files {
        checkpoint.entries.retain(|(partition, _)| partition.topic != TOPIC);
        if matches!(name, RECOVERY_POINTS | HIGH_WATERMARKS) {
            checkpoint.entries.extend(end_offsets(written));
        }
        write_file(storage, &root.join(name), checkpoint.encode())?;
    }
    if let Some(content) = checkpoints.clean_shutdown {
        write_file(storage, &mark, content)?;
    }
    Ok(())
}

/// Removes the old segments, with all that a cleaner or a crash has left, and names the new ones.
fn exchange_segments(place: &Destination, written: &Written) -> Result<(), GenerateError> {
    for (name, path) in segment_files(&place.directory)? {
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
            let path = place.path(base, kind).with_extension("");
            fs::rename(place.path(base, kind), &path).map_err(GenerateError::io("create", path))?;
        }
    }
    Ok(())
}
