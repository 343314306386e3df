//! Copies the selected partitions to a new log directory, and compacts them there. The copy also gets the checkpoint
//! files that a broker needs to start on it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use redrive::Error;
use redrive::internals::{
    CleanShutdown, OffsetCheckpoint, OpenOptions, SegmentFileName, SegmentFileState, mark_compacted_copy,
    open_like_kafka, read_small, replace_file,
};
use redrive::io::FileSystem;
use redrive::log_dir::PartitionDir;
use redrive::log_dir::files::layout::{
    CHECKPOINT_BYTES_MAX, CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS,
    META_PROPERTIES, PARTITION_METADATA, RECOVERY_POINTS,
};

use super::cleaning::{Cleaned, Cleaning};
use super::work::{CompactionPhase, CompactionPhases};
use crate::failure::io_error;
use crate::input::log_dir::open_log_dir;
use crate::input::preflight::within_file_limit;
use crate::parallel::parallel_map;

/// Files that are copied unchanged.
const UNCHANGED_FILES: [&str; 2] = [META_PROPERTIES, CLEAN_SHUTDOWN];
/// Checkpoints from which the selected partitions' entries are copied.
const CHECKPOINTS: [&str; 3] = [RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS];
/// Bytes copied between cancellation checks.
const CHUNK_BYTES: u64 = 64 << 20;
const UNKNOWN_BROKER_EPOCH: i64 = -1;

/// The source and destination of a copy.
#[derive(Debug)]
pub(super) struct PartitionsCopy<'a> {
    /// The source log directory, as a canonical path.
    pub(super) from: &'a Path,
    /// An empty directory.
    pub(super) to: &'a Path,
    pub(super) partitions: &'a [PartitionDir],
    pub(super) phases: &'a CompactionPhases,
}

impl PartitionsCopy<'_> {
    /// Copies the partitions, and the files of the log directory that describe them.
    ///
    /// # Errors
    /// [`Error::NotRead`] for a link; [`Error::Checkpoint`]; [`Error::Io`]; [`Error::Cancelled`]
    pub(super) fn fill(&self, phase: &CompactionPhase<'_>) -> Result<(), Error> {
        let advance = |bytes| if phase.advance(bytes).is_break() { Err(Error::Cancelled) } else { Ok(()) };
        for name in UNCHANGED_FILES {
            self.copy_file(Path::new(name), &advance)?;
        }
        for name in CHECKPOINTS {
            self.copy_checkpoint(name)?;
        }

        let mut files = Vec::new();
        for partition in self.partitions {
            let directory = PathBuf::from(partition.topic_partition.to_string());
            let copy = self.to.join(&directory);
            fs::create_dir(&copy).map_err(io_error("create", &copy))?;
            for entry in fs::read_dir(&partition.path).map_err(io_error("list", &partition.path))? {
                let name = entry.map_err(io_error("list", &partition.path))?.file_name();
                if name.to_str().is_some_and(belongs_to_log) {
                    files.push(directory.join(name));
                }
            }
        }
        parallel_map(&files, self.phases.threads, |file| self.copy_file(file, &advance)).into_iter().collect()
    }

    /// The path of a file in the source, if the file exists. Links are refused, as they are for segments.
    fn find(&self, name: &Path) -> Result<Option<PathBuf>, Error> {
        let path = self.from.join(name);
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_file() => Ok(Some(path)),
            Ok(_) => Err(Error::NotRead { path, reason: "not a regular file".to_owned() }),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(io_error("stat", &path)(e)),
        }
    }

    /// Copies a file if it exists. It reports the bytes of each chunk to `advance`, which fails after Ctrl-C.
    fn copy_file(&self, name: &Path, advance: &dyn Fn(u64) -> Result<(), Error>) -> Result<(), Error> {
        let Some(from) = self.find(name)? else { return Ok(()) };
        let to = self.to.join(name);
        let mut source = File::open(&from).map_err(io_error("open", &from))?;
        let mut copy = File::create_new(&to).map_err(io_error("create", &to))?;
        loop {
            let copied =
                io::copy(&mut (&mut source).take(CHUNK_BYTES), &mut copy).map_err(io_error("copy", &from))?;
            advance(copied)?;
            if copied < CHUNK_BYTES {
                break;
            }
        }

        // Retention uses the modification time for records without timestamps.
        let modified = source.metadata().and_then(|file| file.modified());
        modified.and_then(|time| copy.set_modified(time)).map_err(io_error("copy the time of", &from))
    }

    fn copy_checkpoint(&self, name: &str) -> Result<(), Error> {
        let Some(from) = self.find(Path::new(name))? else { return Ok(()) };
        let bytes = read_small(&FileSystem, &from, CHECKPOINT_BYTES_MAX).map_err(io_error("read", &from))?;
        let mut checkpoint = OffsetCheckpoint::parse(&bytes)
            .map_err(|fault| Error::Checkpoint { path: from, reason: fault.to_string() })?;
        checkpoint
            .entries
            .retain(|(named, _)| self.partitions.iter().any(|copied| copied.topic_partition == *named));
        self.write_checkpoint(name, &checkpoint)
    }

    fn write_checkpoint(&self, name: &str, checkpoint: &OffsetCheckpoint) -> Result<(), Error> {
        let path = self.to.join(name);
        let written = replace_file(&FileSystem, &path, checkpoint.encode().as_bytes());
        written.map_err(|fault| io_error("write", &path)(fault.source))
    }

    /// Compacts the copy, closes it cleanly and syncs it. `is_from_store` is whether the source is a store's directory,
    /// whose journal will check the copies if they are swapped in.
    pub(super) fn clean(
        &self,
        cleaning: &Cleaning,
        plans: &[Cleaned],
        is_from_store: bool,
    ) -> Result<Vec<Cleaned>, Error> {
        assert_eq!(plans.len(), self.partitions.len(), "each partition has a plan");
        // Opening the copy removes its clean shutdown marker. Read the broker epoch first, to write it again at the
        // end.
        let marker = fs::read(self.to.join(CLEAN_SHUTDOWN)).ok();
        let broker_epoch = marker.and_then(|bytes| CleanShutdown::parse(&bytes).broker_epoch);
        let options = OpenOptions {
            threads: self.phases.threads,
            config: &|_| cleaning.config.clone(),
            may_reset: false,
            // At time 0, no producer has expired.
            now_ms: 0,
            progress: None,
        };
        let (root, _) = open_like_kafka(within_file_limit(FileSystem), self.to, &options)?;

        let phase = self.phases.start("compacting", plans.iter().map(|plan| plan.bytes_before).sum());
        let planned = Vec::from_iter(self.partitions.iter().zip(plans));
        let cleaned = parallel_map(&planned, self.phases.threads, |(partition, plan)| {
            let name = &partition.topic_partition;
            let log = root.log(name).ok_or_else(|| {
                let reason = root.failed().get(name).map(ToString::to_string).unwrap_or_default();
                Error::NotRead { path: self.to.join(name.to_string()), reason }
            })?;
            cleaning.clean(&log, plan, &phase)
        });
        drop(phase);
        let cleaned = cleaned.into_iter().collect::<Result<Vec<_>, Error>>()?;

        root.close(broker_epoch.unwrap_or(UNKNOWN_BROKER_EPOCH))?;
        let ends = self.partitions.iter().zip(&cleaned);
        let ends = ends.map(|(one, cleaned)| (one.topic_partition.clone(), cleaned.end_offset));
        self.write_checkpoint(
            CLEANER_OFFSETS,
            &OffsetCheckpoint { entries: ends.collect(), repeated: Vec::new() },
        )?;

        if is_from_store {
            self.mark_for_store(&cleaned)?;
        }

        // Sync only now, when compaction has deleted most of the copied bytes.
        copy_owners_and_sync_tree(self.to, self.from)?;
        Ok(cleaned)
    }

    /// Marks each copy as compacted, so that a store does not take its new size for a loss.
    fn mark_for_store(&self, cleaned: &[Cleaned]) -> Result<(), Error> {
        let dir = open_log_dir(self.to)?;
        for (source, cleaned) in self.partitions.iter().zip(cleaned) {
            let topic_partition = source.topic_partition.clone();
            let path = self.to.join(topic_partition.to_string());
            mark_compacted_copy(&dir, &PartitionDir { topic_partition, path }, cleaned.end_offset)?;
        }
        Ok(())
    }
}

/// Whether a starting broker or store uses this file of a partition. A `.cleaned` file counts, because its presence
/// invalidates `.swap` files.
fn belongs_to_log(name: &str) -> bool {
    let is_segment_file =
        SegmentFileName::parse(name).is_some_and(|name| name.state != SegmentFileState::Deleted);
    let is_store_file =
        name.starts_with("redrive-") && !name.ends_with(".tmp") && !name.starts_with("redrive-backup.");
    is_segment_file || matches!(name, PARTITION_METADATA | LEADER_EPOCHS) || is_store_file
}

/// Syncs a directory tree, and gives each file in it the owner and mode of its counterpart in `original`. A new file takes
/// those of its directory. The broker can then use the copy even if the user root has made it. The directory `path` itself
/// keeps its mode.
fn copy_owners_and_sync_tree(path: &Path, original: &Path) -> Result<(), Error> {
    if path.is_dir() {
        for entry in fs::read_dir(path).map_err(io_error("list", path))? {
            let name = entry.map_err(io_error("list", path))?.file_name();
            let counterpart = original.join(&name);
            let model = if counterpart.exists() { counterpart.as_path() } else { original };
            let copy = path.join(name);
            copy_mode(&copy, model)?;
            copy_owners_and_sync_tree(&copy, model)?;
        }
    }
    copy_owner_and_sync(path, original)
}

fn copy_mode(path: &Path, original: &Path) -> Result<(), Error> {
    let model = fs::metadata(original).map_err(io_error("stat", original))?;
    // The owner always gets access, and a file is never executable.
    let mode = if path.is_dir() { model.mode() | 0o700 } else { (model.mode() & 0o666) | 0o600 };
    // Best effort, as in `cp -p`: not every file system has modes.
    let _ = fs::set_permissions(path, fs::Permissions::from_mode(mode));
    Ok(())
}

/// Gives one file or directory the owner of the `original`, and syncs it.
pub(super) fn copy_owner_and_sync(path: &Path, original: &Path) -> Result<(), Error> {
    let model = fs::metadata(original).map_err(io_error("stat", original))?;
    let file = File::open(path).map_err(io_error("open", path))?;
    // Best effort, as in `cp -p`: only root can give files away.
    let _ = fchown(&file, Some(model.uid()), Some(model.gid()));
    file.sync_all().map_err(io_error("sync", path))
}
