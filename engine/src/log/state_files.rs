//! The small files of a partition directory that a log writes: producer snapshots, leader epochs, and the marker of a
//! failed sync.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::epochs::LeaderEpochFileCache;
use super::leader_epoch_file::LeaderEpochCheckpoint;
use super::producer_state::{ProducerSnapshot, ProducerStateManager, encode_in_pieces};
use super::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{
    list_names, read_full_at, read_small, remove_if_there, replace_file, replace_file_with, temporary_path,
};
use crate::sys::io::{Entry, EntryKind, FileChanged, SYNC_FAILED, Storage, WritableFile};

const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";
/// Maximum size of a leader-epoch checkpoint: half a million epochs.
const LEADER_EPOCHS_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a producer snapshot: 46 million producers.
const SNAPSHOT_BYTES_MAX: usize = i32::MAX as usize;

pub(super) fn snapshot_path(directory: &Path, offset: Offset) -> PathBuf {
    let name = SegmentFileName { offset, kind: SegmentFileKind::Snapshot, state: SegmentFileState::Live }
        .to_string();
    directory.join(name)
}

/// Removes the [marker of a failed sync](crate::sys::io::failed_syncs) after the data has been rewritten.
pub(super) fn forget_failed_sync(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    let path = directory.join(SYNC_FAILED);
    remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
    Ok(())
}

/// Writes a snapshot atomically; durable when this returns.
pub(super) fn write_snapshot(
    storage: &dyn Storage,
    directory: &Path,
    offset: Offset,
    snapshot: &ProducerSnapshot,
) -> Result<(), Error> {
    let path = snapshot_path(directory, offset);
    let bytes = snapshot
        .encode()
        .map_err(|fault| Error::io("write", &path)(std::io::Error::new(ErrorKind::FileTooLarge, fault)))?;
    replace_file(storage, &path, &bytes).map_err(Error::replace(path))
}

/// Like [`write_snapshot`], but writes a producer state to the snapshot at its end offset, in bounded memory.
pub(super) fn write_producers(
    storage: &dyn Storage,
    directory: &Path,
    producers: &ProducerStateManager,
) -> Result<(), Error> {
    let producers = producers.fully_loaded()?;
    let path = snapshot_path(directory, producers.map_end_offset());
    let write = |file: &dyn WritableFile| {
        encode_in_pieces(producers.len(), producers.snapshot_entries(), |position, piece| {
            file.write_at(position, piece)?;
            // Start writing each piece to disk now, because one large burst at the end would delay the syncs of
            // commits.
            file.start_writeback();
            Ok(())
        })
    };
    replace_large_file(storage, &path, &write)
}

/// Replaces a file atomically. After a failure it removes the temporary file, which may have filled the disk.
pub(super) fn replace_large_file(
    storage: &dyn Storage,
    path: &Path,
    write: &dyn Fn(&dyn WritableFile) -> std::io::Result<()>,
) -> Result<(), Error> {
    let replaced = replace_file_with(storage, path, write).map_err(Error::replace(path));
    if replaced.is_err() {
        let _ = storage.remove_file(&temporary_path(path));
    }
    replaced
}

/// The CRC in a snapshot's header, which identifies its content, or `None` if that cannot be read.
pub(super) fn snapshot_crc(storage: &dyn Storage, directory: &Path, offset: Offset) -> Option<u32> {
    let file = storage.open(&snapshot_path(directory, offset)).ok()?;
    let mut crc = [0; 4];
    // The CRC follows the snapshot's 2-byte version.
    let read = read_full_at(&*file, 2, &mut crc).ok()?;
    (read == crc.len()).then_some(u32::from_be_bytes(crc))
}

/// Reads a snapshot. The outer error is a failed read. The inner error says why the file's content cannot be used.
pub(super) fn read_snapshot(
    storage: &dyn Storage,
    directory: &Path,
    offset: Offset,
) -> Result<Result<ProducerSnapshot, String>, Error> {
    let path = snapshot_path(directory, offset);
    match read_small(storage, &path, SNAPSHOT_BYTES_MAX) {
        Ok(bytes) => Ok(ProducerSnapshot::parse(&bytes).map_err(|fault| fault.to_string())),
        Err(e) if e.kind() == ErrorKind::FileTooLarge || FileChanged::caused(&e) => Ok(Err(e.to_string())),
        Err(e) => Err(Error::io("read", path)(e)),
    }
}

/// Removes a snapshot that may not exist.
pub(super) fn remove_snapshot(
    storage: &dyn Storage,
    directory: &Path,
    offset: Offset,
) -> Result<bool, Error> {
    let path = snapshot_path(directory, offset);
    remove_if_there(storage, &path).map_err(Error::io("remove", path))
}

/// Writes the leader epochs atomically; durable when this returns.
pub(super) fn write_epochs(
    storage: &dyn Storage,
    directory: &Path,
    epochs: &LeaderEpochFileCache,
) -> Result<(), Error> {
    let path = directory.join(LEADER_EPOCHS);
    replace_file(storage, &path, epochs.encode().as_bytes()).map_err(Error::replace(path))
}

/// The leader epochs of the file; none where there is no file.
///
/// # Errors
/// [`Error::Io`], and [`Error::Checkpoint`] for a malformed file.
pub(crate) fn read_epochs(storage: &dyn Storage, directory: &Path) -> Result<LeaderEpochFileCache, Error> {
    let path = directory.join(LEADER_EPOCHS);
    match read_small(storage, &path, LEADER_EPOCHS_BYTES_MAX) {
        Ok(bytes) => match LeaderEpochCheckpoint::parse(&bytes) {
            Ok(checkpoint) => Ok(LeaderEpochFileCache::from_checkpoint(checkpoint)),
            Err(fault) => Err(Error::Checkpoint { path, reason: fault.to_string() }),
        },
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(LeaderEpochFileCache::default()),
        Err(e) => Err(Error::io("read", path)(e)),
    }
}

/// Offsets of the snapshots in a directory, ascending.
pub(crate) fn list_snapshots(storage: &dyn Storage, directory: &Path) -> Result<Vec<Offset>, Error> {
    let entries = list_names(storage, directory).map_err(Error::io("list", directory))?;
    Ok(snapshots_among(&entries))
}

/// Like [`list_snapshots`], for a directory that is listed already.
pub(super) fn snapshots_among(entries: &[Entry]) -> Vec<Offset> {
    let mut offsets: Vec<Offset> = entries
        .iter()
        .filter(|entry| matches!(entry.kind, EntryKind::File { .. }))
        .filter_map(|entry| entry.name.to_str().and_then(SegmentFileName::parse))
        .filter(|name| name.kind == SegmentFileKind::Snapshot && name.state == SegmentFileState::Live)
        .map(|name| name.offset)
        .collect();
    offsets.cold_sort();
    offsets
}
