//! Ending transactions in the directory of a broker that does not run.
//!
//! No batch that is there is touched, nor any file with one. The markers get a segment of their own at the log end, which is
//! there as a whole or not at all, wherever it is cut off:
//!
//! 1. Its files are written as `.cleaned`, which every start removes, and brought to the device.
//! 2. `.timeindex`, `.txnindex` and `.log` get their names. A start removes indexes that have no `.log`; of a segment
//!    without an `.index` it makes all indexes anew, also after a clean stop.
//! 3. `.index` gets its name.
//!
//! Where the last segment of the log is empty, the new one has its name, and takes its place after its `.index` is gone.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::copy::LogCopy;
use super::directory::{LogDir, PartitionDir, lock_root, refuse_symlink};
use super::layout::CLEAN_SHUTDOWN;
use crate::batch::BatchFrame;
use crate::error::Error;
use crate::io::{FileLock, Overlay, Storage, read_small, remove_if_there};
use crate::log::{AppendError, Log, LogOffsets, MarkerRequest, ReadUpTo};
use crate::producer_state::ProducerRejection;
use crate::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::types::Offset;

/// The log of a partition whose broker does not run, open for markers to be added. Until it is dropped no broker can begin
/// to use its directory.
#[derive(Debug)]
pub struct StoppedLog {
    log: Log,
    /// What is in memory only.
    changes: Overlay,
    storage: Arc<dyn Storage>,
    _lock: FileLock,
}

/// Markers that were added to a log.
#[derive(Clone, Debug)]
pub struct AddedMarkers {
    /// For each marker, in order, its offset or why it was refused.
    pub results: Vec<Result<Offset, ProducerRejection>>,
    /// The leader epoch that they have: the last one of the log.
    pub leader_epoch: i32,
    /// The log's offsets, as they are for the leader of a partition without other replicas.
    pub offsets: LogOffsets,
    /// The `.log` file that they lie in; `None` where all were refused.
    pub segment: Option<PathBuf>,
}

impl LogDir {
    /// Opens the log of one of the [`partitions`](Self::partitions) to add markers to it. Nothing is written by this but the
    /// lock file, if there is none.
    ///
    /// Cost: as [`open_log`](Self::open_log).
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::NeedsRecovery`] where the directory was not cleanly shut down, or the log does not
    /// end with a whole batch; else as [`open_log`](Self::open_log).
    pub fn open_stopped(&self, partition: &PartitionDir) -> Result<StoppedLog, Error> {
        let storage = Arc::clone(self.storage());
        refuse_symlink(&*storage, &partition.path)?;
        let lock = lock_root(&*storage, self.root())?;
        // A broker may have run since this directory was looked at.
        let now = Self::open_root_for_writing(Arc::clone(&storage), self.root())?;
        let needs_recovery = |path: &Path, reason: &str| Error::NeedsRecovery {
            path: path.to_path_buf(),
            reason: reason.to_owned(),
        };
        if !now.is_clean_shutdown() {
            let reason = format!("it was not cleanly shut down, and so has no {CLEAN_SHUTDOWN}");
            return Err(needs_recovery(self.root(), &reason));
        }
        let changes = Overlay::new(Arc::clone(&storage));
        let LogCopy { log, recovery, .. } = now.open_log_over(&changes, partition)?;
        if recovery.sync_had_failed {
            return Err(needs_recovery(&partition.path, "a sync had failed before the log was closed"));
        }
        if recovery.lost_records() {
            return Err(needs_recovery(
                &partition.path,
                "its last batches cannot be read, or end below its start",
            ));
        }
        Ok(StoppedLog { log, changes, storage, _lock: lock })
    }
}

impl StoppedLog {
    /// The log as it is.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Adds markers, those that the rules allow (see [`Log::append_markers`]). They are on the device when this returns, and
    /// the directory is as cleanly shut down as before.
    ///
    /// # Errors
    /// [`AppendError`]. Then none was added, and the files are as they were, unless the storage fails again while that is
    /// seen to: a start finds all of the markers then, or none.
    pub fn append_markers(self, markers: &[MarkerRequest], now_ms: i64) -> Result<AddedMarkers, AppendError> {
        let Self { log, changes, storage, _lock } = self;
        log.roll(now_ms)?;
        let base_offset = log.log_end_offset();
        let leader_epoch = match log.leader_epochs().latest_epoch() {
            Some(epoch) => epoch,
            None => last_batch_epoch(&log)?,
        };
        let results = log.append_markers(markers, leader_epoch, now_ms)?.results;
        log.update_high_watermark(log.log_end_offset())?;
        let mut added = AddedMarkers { results, leader_epoch, offsets: log.offsets(), segment: None };
        if log.log_end_offset() == base_offset {
            return Ok(added);
        }
        if log.segment_base_offsets().last() != Some(&base_offset) {
            let reason = format!("{} markers are more than one segment holds", markers.len());
            return Err(Error::Config { reason }.into());
        }
        log.close()?;
        let segment = NewSegment { storage: &*storage, folder: log.directory(), base_offset };
        segment.take_over(&changes)?;
        added.segment = Some(segment.path(SegmentFileKind::Log, SegmentFileState::Live));
        Ok(added)
    }
}

/// The leader epoch of the last batch, 0 where there is none: for a log whose file of epochs is gone.
fn last_batch_epoch(log: &Log) -> Result<i32, Error> {
    let last = Offset(log.log_end_offset().0 - 1).max(log.log_start_offset());
    let read = log.read(last, 1, ReadUpTo::LogEnd, true)?;
    let epoch = BatchFrame::parse(&read.bytes).map_or(0, |(frame, _)| frame.partition_leader_epoch());
    Ok(epoch.max(0))
}

/// The files of a segment, in the order in which they get their names. Without the last one it is not taken for sound.
const FILES: [SegmentFileKind; 4] = [
    SegmentFileKind::TimeIndex,
    SegmentFileKind::TransactionIndex,
    SegmentFileKind::Log,
    SegmentFileKind::OffsetIndex,
];
/// Most bytes of such a file: far more than the markers of a segment take.
const BYTES_MAX: usize = i32::MAX as usize;

/// A segment that comes to be the last one of a log.
struct NewSegment<'s> {
    storage: &'s dyn Storage,
    folder: PathBuf,
    base_offset: Offset,
}

impl NewSegment<'_> {
    fn path(&self, kind: SegmentFileKind, state: SegmentFileState) -> PathBuf {
        self.folder.join(SegmentFileName { offset: self.base_offset, kind, state }.to_string())
    }

    /// Makes the files that the segment has in an overlay.
    fn take_over(&self, changes: &Overlay) -> Result<(), Error> {
        let is_new = match self.storage.open(&self.path(SegmentFileKind::Log, SegmentFileState::Live)) {
            Ok(_) => false,
            Err(e) if e.kind() == ErrorKind::NotFound => true,
            Err(e) => return Err(Error::io("look for a segment in", &self.folder)(e)),
        };
        let written = self.write(changes);
        let result = written.and_then(|kinds| self.name(&kinds));
        if result.is_err() {
            self.undo(is_new);
        }
        result
    }

    /// Writes the files as `.cleaned`; says which there are.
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

    /// Gives the files their names.
    fn name(&self, kinds: &[SegmentFileKind]) -> Result<(), Error> {
        let index = self.path(SegmentFileKind::OffsetIndex, SegmentFileState::Live);
        if remove_if_there(self.storage, &index).map_err(Error::io("remove", &index))? {
            self.sync_names()?;
        }
        for kind in kinds {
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
        self.storage.sync_directory(&self.folder).map_err(Error::sync(&self.folder))
    }

    /// After a failure. Where an empty segment was to be replaced, what has a name stays: without an `.index` the next start
    /// puts it right.
    fn undo(&self, is_new: bool) {
        let states: &[_] = match is_new {
            true => &[SegmentFileState::Live, SegmentFileState::Cleaned],
            false => &[SegmentFileState::Cleaned],
        };
        for state in states {
            for kind in FILES.into_iter().rev() {
                // What cannot be removed is removed by the next start, or found to be whole.
                let _ = remove_if_there(self.storage, &self.path(kind, *state));
            }
        }
    }
}
