//! Keeps the cost of freeing large leftover files out of a restart.
//!
//! Recovery unlinks the files that retention and compaction have left, and dropping their cached pages takes about half a
//! second per GiB. The kernel does that only once a file is closed, so the store holds them open until it is serving.

use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::interrupted::Interrupted;
use crate::log::segment::{SegmentFileName, SegmentFileState};
use crate::log_dir::LogDir;
use crate::sys::io::{Entry, EntryKind, StorageFile};
use crate::sys::threshold::Threshold;

const FILE_BYTES_MIN: Threshold<u64> = Threshold::new(4 << 20, &[0, 1, 100]);
/// The most files that are held open, because each takes a descriptor.
const FILES_MAX: usize = 32;
/// With less free disk space than this, no files are held, because recovery or the first commits may need their space.
const FREE_BYTES_MIN: Threshold<u128> = Threshold::new(4 << 30, &[0, 0]);

pub(crate) type Leftovers = Vec<Box<dyn StorageFile>>;

/// Opens the large files that recovery is going to unlink. Errors are ignored, because they only cost time.
///
/// It skips the partitions of `interrupted` changes, because NFS cannot remove a directory that has an open file.
pub(super) fn hold(dir: &LogDir, interrupted: &Interrupted) -> Leftovers {
    if free_bytes(dir.root()) < FREE_BYTES_MIN.get() {
        return Vec::new();
    }
    let storage = dir.storage();
    let remaining = dir.partitions().iter().filter(|partition| !interrupted.has(&partition.topic_partition));
    let paths = remaining.flat_map(|partition| {
        let entries = dir.list_log_lengths(partition).unwrap_or_default();
        let large = entries.iter().filter(|entry| is_large_leftover(entry));
        Vec::from_iter(large.map(|entry| partition.path.join(&entry.name)))
    });
    let held: Leftovers = paths.filter_map(|path| storage.open(&path).ok()).take(FILES_MAX).collect();
    if !held.is_empty() {
        tracing::debug!(files = held.len(), "holding leftover files until the store is serving");
    }
    held
}

fn is_large_leftover(entry: &Entry) -> bool {
    let state = || entry.name.to_str().and_then(SegmentFileName::parse).map(|name| name.state);
    matches!(entry.kind, EntryKind::File { len } if len >= FILE_BYTES_MIN.get())
        && matches!(state(), Some(SegmentFileState::Deleted | SegmentFileState::Cleaned))
}

/// The free space on a directory's disk. It is 0 for a directory that is not in the operating system's file system.
fn free_bytes(directory: &Path) -> u128 {
    statvfs(directory)
        .map_or(0, |disk| u128::from(disk.blocks_available()) * u128::from(disk.fragment_size()))
}
