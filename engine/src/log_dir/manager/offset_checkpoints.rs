//! The four checkpoint files of a log directory: recovery points, log start offsets, high watermarks and cleaner
//! offsets.
//!
//! The first three are written together at each checkpoint. The cleaner offsets are written whenever one changes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::owner::LogOwner;
use crate::log_dir::files::OffsetCheckpoint;
use crate::log_dir::files::layout::{
    CHECKPOINT_BYTES_MAX, CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use crate::runtime::pool::map_on_threads;
use crate::sys::cold::ColdCollect;
use crate::sys::io::storage::{read_small, replace_file, replace_file_unsynced};
use crate::sys::io::{FileLock, Storage};
use crate::sys::machine::sync::{AtomicBool, Mutex};

pub(super) type Entries = BTreeMap<TopicPartition, Offset>;

/// The entries of the three files that are written together.
#[derive(Clone, Debug)]
pub(super) struct CheckpointedOffsets {
    pub(super) recovery_points: Entries,
    pub(super) log_starts: Entries,
    pub(super) high_watermarks: Entries,
}

impl CheckpointedOffsets {
    /// Returns 0 for a missing or negative entry, so that the whole log is recovered.
    pub(super) fn recovery_point(&self, partition: &TopicPartition) -> Offset {
        self.recovery_points.get(partition).copied().unwrap_or(Offset(0)).max(Offset(0))
    }

    pub(super) fn log_start(&self, partition: &TopicPartition) -> Option<Offset> {
        self.log_starts.get(partition).copied().filter(|offset| offset.0 >= 0)
    }

    pub(super) fn high_watermark(&self, partition: &TopicPartition) -> Option<Offset> {
        self.high_watermarks.get(partition).copied().filter(|offset| offset.0 >= 0)
    }

    pub(super) fn files_mut(&mut self) -> [&mut Entries; 3] {
        [&mut self.recovery_points, &mut self.log_starts, &mut self.high_watermarks]
    }

    /// Removes a partition's entries, and returns whether it had any.
    pub(super) fn remove(&mut self, partition: &TopicPartition) -> bool {
        let mut had_entries = false;
        for entries in self.files_mut() {
            had_entries |= entries.remove(partition).is_some();
        }
        had_entries
    }
}

/// The checkpoints as last written. Every log holds a reference, which keeps the directory locked.
#[derive(Debug)]
pub(crate) struct OffsetCheckpoints {
    storage: Arc<dyn Storage>,
    path: PathBuf,
    /// Also held while the log start offsets and high watermarks are written.
    pub(super) recovery_points: Mutex<CheckpointFile>,
    /// Taken after `recovery_points`.
    high_watermarks: Mutex<CheckpointFile>,
    /// The first dirty offset of each partition, open or not.
    pub(super) cleaner_offsets: Mutex<CheckpointFile>,
    /// Whether a write has failed since the last [`write_offsets`](Self::write_offsets). A file may then have the right
    /// content without being durable, so the next call also rewrites the files that seem unchanged.
    has_failed_write: AtomicBool,
    pub(super) lock: FileLock,
}

#[derive(Debug, Default)]
pub(super) struct CheckpointFile {
    pub(super) entries: Entries,
    /// Whether the file may have other entries. It stays set after a failed write, so that a retry writes again.
    pub(super) is_outdated: bool,
}

impl OffsetCheckpoints {
    /// The caller has synced the directory, so the files in it are durable.
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        path: PathBuf,
        cleaner_offsets: CheckpointFile,
        lock: FileLock,
    ) -> Self {
        Self {
            storage,
            path,
            recovery_points: Mutex::default(),
            high_watermarks: Mutex::default(),
            cleaner_offsets: Mutex::new(cleaner_offsets),
            has_failed_write: AtomicBool::new(false),
            lock,
        }
    }

    /// Replaces the files of recovery points, log start offsets and high watermarks, except those that are unchanged.
    /// They share one sync of the directory. The caller must lock `self.recovery_points`, and pass it as
    /// `recovery_file`.
    pub(super) fn write_offsets(
        &self,
        recovery_file: &mut CheckpointFile,
        offsets: CheckpointedOffsets,
        threads: usize,
    ) -> Result<(), Error> {
        let rewrites_all = self.has_failed_write.swap(false, Ordering::AcqRel);
        let mut changed = Vec::new();
        for (name, entries) in [
            (RECOVERY_POINTS, &offsets.recovery_points),
            (LOG_STARTS, &offsets.log_starts),
            (HIGH_WATERMARKS, &offsets.high_watermarks),
        ] {
            let path = self.path.join(name);
            let bytes = encode(entries).into_bytes();
            let can_skip = !rewrites_all
                && read_small(&*self.storage, &path, bytes.len()).is_ok_and(|stored| stored == bytes);
            if !can_skip {
                changed.push((path, bytes));
            }
        }

        *recovery_file = CheckpointFile { entries: offsets.recovery_points, is_outdated: true };
        let mut high_watermarks = self.high_watermarks.lock();
        *high_watermarks = CheckpointFile { entries: offsets.high_watermarks, is_outdated: true };
        if !changed.is_empty() {
            self.replace_all(&changed, threads)
                .inspect_err(|_| self.has_failed_write.store(true, Ordering::Release))?;
        }
        recovery_file.is_outdated = false;
        high_watermarks.is_outdated = false;
        Ok(())
    }

    /// The durable entry of a partition, if that is known.
    pub(super) fn stored_high_watermark(&self, partition: &TopicPartition) -> Option<Offset> {
        let file = self.high_watermarks.lock();
        file.entries.get(partition).copied().filter(|_| !file.is_outdated)
    }

    /// Lowers or removes the entries that would raise a log start offset. The caller must lock `self.recovery_points`.
    pub(super) fn cap_at_stored_log_starts(&self, entries: &mut Entries) -> Result<(), Error> {
        let stored = read_checkpoint(&*self.storage, &self.path.join(LOG_STARTS))?;
        entries.retain(|partition, _| stored.contains_key(partition));
        for (partition, offset) in &stored {
            lower(entries, partition, *offset);
        }
        Ok(())
    }

    /// Replaces or removes one log start offset. The caller must lock `self.recovery_points`.
    pub(super) fn set_log_start(
        &self,
        partition: &TopicPartition,
        start: Option<Offset>,
    ) -> Result<(), Error> {
        let mut entries = read_checkpoint(&*self.storage, &self.path.join(LOG_STARTS))?;
        let old = match start {
            Some(start) => entries.insert(partition.clone(), start),
            None => entries.remove(partition),
        };
        let is_stored = old == start && !self.has_failed_write.load(Ordering::Acquire);
        if is_stored { Ok(()) } else { self.write(LOG_STARTS, &entries) }
    }

    fn replace_all(&self, files: &[(PathBuf, Vec<u8>)], threads: usize) -> Result<(), Error> {
        let replaced = map_on_threads(files, threads, |(path, bytes)| {
            replace_file_unsynced(&*self.storage, path, &|file| file.write_at(0, bytes))
                .map_err(Error::replace(path))
        });
        replaced.into_iter().collect::<Result<(), Error>>()?;
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))
    }

    /// Removes the cleaner offsets of deleted partitions, so that new partitions with those names do not inherit them.
    pub(crate) fn forget_cleaner_offsets(&self, partitions: &[TopicPartition]) -> Result<(), Error> {
        let mut file = self.cleaner_offsets.lock();
        for partition in partitions {
            file.is_outdated |= file.entries.remove(partition).is_some();
        }
        self.update(CLEANER_OFFSETS, &mut file)
    }

    /// Writes a file if it is outdated.
    pub(super) fn update(&self, name: &str, file: &mut CheckpointFile) -> Result<(), Error> {
        if file.is_outdated {
            self.write(name, &file.entries)?;
            file.is_outdated = false;
        }
        Ok(())
    }

    fn write(&self, name: &str, entries: &Entries) -> Result<(), Error> {
        let path = self.path.join(name);
        let replaced = replace_file(&*self.storage, &path, encode(entries).as_bytes());
        replaced
            .map_err(Error::replace(path))
            .inspect_err(|_| self.has_failed_write.store(true, Ordering::Release))
    }
}

fn encode(entries: &Entries) -> String {
    let entries = entries.iter().map(|(partition, offset)| (partition.clone(), *offset)).collect();
    OffsetCheckpoint { entries, repeated: Vec::new() }.encode()
}

impl LogOwner for OffsetCheckpoints {
    fn lower_recovery_point(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let mut file = self.recovery_points.lock();
        file.is_outdated |= lower(&mut file.entries, partition, offset);
        self.update(RECOVERY_POINTS, &mut file)
    }

    fn lower_high_watermark(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _writing = self.recovery_points.lock();
        let mut file = self.high_watermarks.lock();
        file.is_outdated |= lower(&mut file.entries, partition, offset);
        self.update(HIGH_WATERMARKS, &mut file)
    }

    fn lower_cleaner_offset(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let mut file = self.cleaner_offsets.lock();
        file.is_outdated |= lower(&mut file.entries, partition, offset);
        self.update(CLEANER_OFFSETS, &mut file)
    }

    fn lower_log_start(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _writing = self.recovery_points.lock();
        let mut entries = read_checkpoint(&*self.storage, &self.path.join(LOG_STARTS))?;
        lower(&mut entries, partition, offset);
        // Write even if the entry was low enough already, because the attempt that lowered it may have failed to sync.
        if entries.contains_key(partition) { self.write(LOG_STARTS, &entries) } else { Ok(()) }
    }

    fn store_log_start(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _writing = self.recovery_points.lock();
        self.set_log_start(partition, Some(offset))
    }

    fn stored_log_start(&self, partition: &TopicPartition) -> Result<Option<Offset>, Error> {
        let _writing = self.recovery_points.lock();
        let entries = read_checkpoint(&*self.storage, &self.path.join(LOG_STARTS))?;
        // The attempt that wrote the file may have failed to sync its name.
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        Ok(Some(entries.get(partition).copied().unwrap_or(Offset(0))))
    }
}

/// Lowers a partition's entry to at most `offset`, and returns whether it changed.
pub(super) fn lower(entries: &mut Entries, partition: &TopicPartition, offset: Offset) -> bool {
    match entries.get_mut(partition) {
        Some(entry) if *entry > offset => {
            *entry = offset;
            true
        }
        _ => false,
    }
}

pub(super) fn read_checkpoint(storage: &dyn Storage, path: &Path) -> Result<Entries, Error> {
    match read_small(storage, path, CHECKPOINT_BYTES_MAX) {
        Ok(bytes) => match OffsetCheckpoint::parse(&bytes) {
            Ok(checkpoint) => Ok(checkpoint.entries.into_iter().cold_collect()),
            Err(fault) => Err(Error::Checkpoint { path: path.to_path_buf(), reason: fault.to_string() }),
        },
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(e) => Err(Error::io("read", path)(e)),
    }
}
