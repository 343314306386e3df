//! Appends transaction markers to a stopped broker's log.
//!
//! No existing batch is changed. The log is opened on an overlay, which keeps its writes in memory. The markers go into
//! a new segment there, whose files are then copied to disk so that the segment appears atomically:
//!
//! 1. Its files are written as `.cleaned`, which startup deletes, and synced.
//! 2. `.timeindex`, `.txnindex` and `.log` are renamed. Startup deletes indexes that have no `.log`, and rebuilds all
//!    indexes of a segment that has no `.index`, even after a clean shutdown.
//! 3. `.index` is renamed.
//!
//! An empty last segment is replaced, after its `.index` is deleted.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::batch::BatchFrame;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{AppendError, Log, LogOffsets, MarkerRequest, ReadUpTo, read_epochs};
use crate::log_dir::JournalRecovery;
use crate::log_dir::files::layout::CLEAN_SHUTDOWN;
use crate::log_dir::view::{LogCopy, LogDir, PartitionDir, RootOwner, lock_root, refuse_symlink};
use crate::sys::io::storage::{read_small, remove_if_there};
use crate::sys::io::{FileLock, Overlay, Storage};

/// A stopped broker's log, open for appending markers. It holds the directory lock until it is dropped.
#[derive(Debug)]
pub struct StoppedLog {
    log: Log,
    /// Changes that exist only in memory.
    changes: Overlay,
    storage: Arc<dyn Storage>,
    _lock: FileLock,
}

/// Markers that were added to a log.
#[derive(Clone, Debug)]
pub struct AddedMarkers {
    /// The offset of each marker, in order.
    pub marker_offsets: Vec<Offset>,
    /// The leader epoch of the markers, which is the log's latest.
    pub leader_epoch: i32,
    /// The log's offsets, assuming a single replica.
    pub offsets: LogOffsets,
    /// The `.log` file with the markers, or `None` if there were none.
    pub segment: Option<PathBuf>,
}

impl LogDir {
    /// **This does not check for lost segments, and does not recover after a crash.** For a directory of your own, use
    /// [`Logs::open`](crate::Logs::open).
    ///
    /// Opens one of the [`partitions`](Self::partitions) for appending markers. Creates only the lock file.
    ///
    /// Cost: as [`open_log`](Self::open_log).
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::NeedsRecovery`] after an unclean shutdown or for a torn tail;
    /// [`Error::NotRead`] for a symlinked partition; otherwise as [`open_log`](Self::open_log).
    pub fn open_stopped(&self, partition: &PartitionDir) -> Result<StoppedLog, Error> {
        let storage = Arc::clone(self.storage());
        refuse_symlink(&*storage, &partition.path)?;
        let lock = lock_root(&*storage, self.root())?;

        // A broker may have run since `self` was listed, so the directory is listed again under the lock.
        let current = Self::open_root(Arc::clone(&storage), self.root(), RootOwner::Detect)?;
        let needs_recovery = |path: &Path, reason: &str| Error::NeedsRecovery {
            path: path.to_path_buf(),
            reason: reason.to_owned(),
        };
        if !current.is_clean_shutdown() {
            let reason = format!("it was not cleanly shut down, and so has no {CLEAN_SHUTDOWN}");
            return Err(needs_recovery(self.root(), &reason));
        }
        let resumes = true;
        if !JournalRecovery::plan(&current, resumes)?.is_applied() {
            return Err(needs_recovery(self.root(), "its logs lack records that are in a store's journal"));
        }

        let changes = Overlay::new(Arc::clone(&storage));
        let LogCopy { log, recovery, .. } = current.open_log_over(&changes, partition)?;
        if recovery.sync_had_failed {
            return Err(needs_recovery(&partition.path, "a sync had failed before the log was closed"));
        }
        if recovery.lost_records() {
            return Err(needs_recovery(
                &partition.path,
                "its last batches cannot be read, or it ends before its log start offset",
            ));
        }
        Ok(StoppedLog { log, changes, storage, _lock: lock })
    }
}

impl StoppedLog {
    /// The log, for reading.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Appends the markers as [`Log::append_markers`] does, and syncs them. The clean-shutdown marker stays valid.
    ///
    /// # Errors
    /// [`AppendError`]. The files are then unchanged, also if only one marker was rejected. If the rollback fails too,
    /// startup finds all of the markers or none.
    pub fn append_markers(self, markers: &[MarkerRequest], now_ms: i64) -> Result<AddedMarkers, AppendError> {
        let Self { log, changes, storage, _lock } = self;
        log.roll(now_ms)?;
        let base_offset = log.log_end_offset();
        // A leader that has written nothing leaves an epoch that starts at the log end. The open has dropped it, but only
        // in memory, so the file assigns the markers' offsets to it.
        let stored_epoch = read_epochs(&*storage, &log.directory())?.epoch_for_offset(base_offset);
        let leader_epoch = match log.leader_epochs().latest_epoch().max(stored_epoch) {
            Some(epoch) => epoch,
            None => last_batch_epoch(&log)?,
        };
        let results = log.append_markers(markers, leader_epoch, now_ms)?.results;
        let marker_offsets = results.into_iter().collect::<Result<_, _>>()?;
        log.update_high_watermark(log.log_end_offset())?;

        let mut added = AddedMarkers { marker_offsets, leader_epoch, offsets: log.offsets(), segment: None };
        if log.log_end_offset() == base_offset {
            return Ok(added);
        }
        if log.segment_base_offsets().last() != Some(&base_offset) {
            let reason = format!("{} markers do not fit in one segment", markers.len());
            return Err(Error::Config { reason }.into());
        }

        log.close()?;
        let segment = NewSegment { storage: &*storage, directory: log.directory(), base_offset };
        segment.install(&changes)?;
        added.segment = Some(segment.path(SegmentFileKind::Log, SegmentFileState::Live));
        Ok(added)
    }
}

/// The leader epoch of the last batch, or 0. Used if `leader-epoch-checkpoint` is missing.
fn last_batch_epoch(log: &Log) -> Result<i32, Error> {
    let last = Offset(log.log_end_offset().0 - 1).max(log.log_start_offset());
    // With a limit of one byte, the read returns exactly one batch.
    let bytes_max = 1;
    let at_least_one_batch = true;
    let read = log.read(last, bytes_max, ReadUpTo::LogEnd, at_least_one_batch)?;
    let epoch = BatchFrame::parse(&read.bytes).map_or(0, |(frame, _)| frame.partition_leader_epoch());
    Ok(epoch.max(0))
}

/// A segment's files in rename order. Without the last one, startup recovers the segment.
const FILES: [SegmentFileKind; 4] = [
    SegmentFileKind::TimeIndex,
    SegmentFileKind::TransactionIndex,
    SegmentFileKind::Log,
    SegmentFileKind::OffsetIndex,
];
/// Size limit for one of those files.
const BYTES_MAX: usize = i32::MAX as usize;

/// The segment that becomes the active one.
struct NewSegment<'s> {
    storage: &'s dyn Storage,
    directory: PathBuf,
    base_offset: Offset,
}

impl NewSegment<'_> {
    fn path(&self, kind: SegmentFileKind, state: SegmentFileState) -> PathBuf {
        self.directory.join(SegmentFileName { offset: self.base_offset, kind, state }.to_string())
    }

    /// Copies the segment's files from the overlay to storage.
    fn install(&self, changes: &Overlay) -> Result<(), Error> {
        let is_new = match self.storage.open(&self.path(SegmentFileKind::Log, SegmentFileState::Live)) {
            Ok(_) => false,
            Err(e) if e.kind() == ErrorKind::NotFound => true,
            Err(e) => return Err(Error::io("look for a segment in", &self.directory)(e)),
        };
        let written = self.write(changes);
        let result = written.and_then(|kinds| self.rename_to_live(&kinds));
        if result.is_err() {
            self.undo(is_new);
        }
        result
    }

    /// Writes the files as `.cleaned`, and returns their kinds.
    fn write(&self, changes: &Overlay) -> Result<Vec<SegmentFileKind>, Error> {
        let mut kinds = Vec::with_capacity(FILES.len());
        for kind in FILES {
            let live = self.path(kind, SegmentFileState::Live);
            let bytes = match read_small(changes, &live, BYTES_MAX) {
                Ok(bytes) => bytes,
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                Err(e) => return Err(Error::io("read", live)(e)),
            };
            let path = self.path(kind, SegmentFileState::Cleaned);
            remove_if_there(self.storage, &path).map_err(Error::io("remove", &path))?;
            let file = self.storage.create_file(&path).map_err(Error::io("create", &path))?;
            if !bytes.is_empty() {
                file.write_at(0, &bytes).map_err(Error::io("write to", &path))?;
            }
            file.sync_data().map_err(Error::sync(&path))?;
            kinds.push(kind);
        }
        Ok(kinds)
    }

    /// Renames the files to their final names.
    fn rename_to_live(&self, kinds: &[SegmentFileKind]) -> Result<(), Error> {
        let index = self.path(SegmentFileKind::OffsetIndex, SegmentFileState::Live);
        let had_index = remove_if_there(self.storage, &index).map_err(Error::io("remove", &index))?;
        if had_index {
            self.sync_names()?;
        }
        for kind in kinds {
            // The other names must be durable before `.index` appears, because startup then trusts the segment.
            if *kind == SegmentFileKind::OffsetIndex {
                self.sync_names()?;
            }
            let from = self.path(*kind, SegmentFileState::Cleaned);
            let to = self.path(*kind, SegmentFileState::Live);
            self.storage.rename(&from, &to).map_err(Error::io("rename", from))?;
        }
        self.sync_names()
    }

    fn sync_names(&self) -> Result<(), Error> {
        self.storage.sync_directory(&self.directory).map_err(Error::sync(&self.directory))
    }

    /// Rolls back after a failure. `is_new` is false if the segment was to replace an empty one. In that case, the
    /// files that already have their final names are kept. Startup repairs the segment if it has no `.index`.
    fn undo(&self, is_new: bool) {
        let states: &[_] = match is_new {
            true => &[SegmentFileState::Live, SegmentFileState::Cleaned],
            false => &[SegmentFileState::Cleaned],
        };
        for state in states {
            for kind in FILES.into_iter().rev() {
                // Startup deletes any leftovers, or finds them complete.
                let _ = remove_if_there(self.storage, &self.path(kind, *state));
            }
        }
    }
}
