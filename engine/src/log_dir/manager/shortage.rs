//! Explains an open that has failed on a full disk: whether space or inodes are lacking, and how much of them.
//!
//! The [reserve](super::reserve) covers only the usual recovery. It has one inode, and no room for a copy of a segment or for
//! the records that a power loss has left only in the journal.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::offset_checkpoints::read_checkpoint;
use super::reserve;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::journal::is_journal_file;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log_dir::files::directory_name::DirectoryName;
use crate::log_dir::files::layout::RECOVERY_POINTS;
use crate::sys::io::{Entry, EntryKind, SYNC_FAILED, Storage, failed_syncs};

/// The files that a partition may gain in an open: indexes, a snapshot, the manifest and its witness, and small state files.
const PARTITION_INODES: u64 = 8;
/// The checkpoints, the journal, the settings and their temporary files.
const DIRECTORY_INODES: u64 = 32;
/// The three indexes and the producer snapshot of a segment.
const SEGMENT_INODES: u64 = 4;
/// The least space that a file takes.
const BLOCK_BYTES: u64 = 4096;
/// Each 4 KiB of batches has 20 bytes of index entries by default.
const BYTES_PER_INDEX_BYTE: u64 = 128;

/// The cause of the error of an open that lacks space or inodes.
#[derive(Debug, thiserror::Error)]
#[error("{lack}; {remedy}, and open it again ({cause})")]
pub(crate) struct Shortage {
    lack: String,
    remedy: &'static str,
    cause: String,
}

impl Shortage {
    /// Whether `error` comes from [`explain`].
    pub(crate) fn is_cause_of(error: &Error) -> bool {
        matches!(error, Error::Io { source, .. } if source.get_ref().is_some_and(|cause| cause.is::<Self>()))
    }
}

/// An upper bound of what an open adds to a directory.
#[derive(Clone, Copy)]
struct Needs {
    bytes: u64,
    inodes: u64,
}

/// Returns the error for an open of `root` that has failed with `cause`, because the disk or quota is full. The open creates
/// up to `new_partitions`.
pub(crate) fn explain(storage: &dyn Storage, root: &Path, new_partitions: u64, cause: &Error) -> Error {
    describe(root, estimate(storage, root, new_partitions), cause)
}

/// Like [`explain`], for an open that creates no partition. It returns any other `error` as it is.
pub(crate) fn explain_if_full(storage: &dyn Storage, root: &Path, mut error: Error) -> Error {
    explain_each_if_full(storage, root, [&mut error]);
    error
}

/// Like [`explain_if_full`], but lists the directory only once for all `errors`.
pub(crate) fn explain_each_if_full<'e>(
    storage: &dyn Storage,
    root: &Path,
    errors: impl IntoIterator<Item = &'e mut Error>,
) {
    let new_partitions = 0;
    let needs = LazyCell::new(|| estimate(storage, root, new_partitions));
    for error in errors.into_iter().filter(|error| error.is_disk_full()) {
        *error = describe(root, *needs, error);
    }
}

fn describe(root: &Path, Needs { bytes, inodes }: Needs, cause: &Error) -> Error {
    let kib = bytes.div_ceil(1024);

    // The directory itself may not have fitted. A file system without a fixed number of inodes reports a total of 0.
    let disk = root.ancestors().find_map(|path| statvfs(path).ok());
    let lacks_inodes = disk.is_some_and(|disk| disk.files() > 0 && disk.files_available() < inodes);
    let has_space = disk.is_some_and(|disk| disk.blocks_available() * disk.fragment_size() >= bytes);

    let is_quota = cause.io_kind() == ErrorKind::QuotaExceeded;
    let lack = match (is_quota, lacks_inodes, has_space) {
        (true, ..) => format!("its quota is used up, and the open needs up to {kib} KiB and {inodes} inodes"),
        (_, true, true) => format!("its file system lacks inodes, and the open needs up to {inodes}"),
        (_, true, false) => {
            format!(
                "its file system lacks space and inodes, and the open needs up to {kib} KiB and {inodes} inodes"
            )
        }
        (_, false, false) => format!("its file system lacks space, and the open needs up to {kib} KiB"),
        // Space was freed meanwhile, or the file system counts some that it cannot give out.
        (_, false, true) => format!(
            "its file system lacks space, and the open needs up to {kib} KiB more than it has now, although it shows that much as free"
        ),
    };
    let remedy = if is_quota {
        "raise the quota, or remove files outside this directory"
    } else {
        "remove files outside this directory, enlarge the file system, or copy the directory to a larger one"
    };

    let kind = if is_quota { ErrorKind::QuotaExceeded } else { ErrorKind::StorageFull };
    Error::io("open", root)(io::Error::new(kind, Shortage { lack, remedy, cause: cause.to_string() }))
}

/// What cannot be read counts as empty, because the caller already has an error to report.
fn estimate(storage: &dyn Storage, root: &Path, new_partitions: u64) -> Needs {
    let recovery_points = read_checkpoint(storage, &root.join(RECOVERY_POINTS)).unwrap_or_default();
    let mut partitions = new_partitions;
    let mut bytes = 0;
    let mut inodes = DIRECTORY_INODES;
    for entry in storage.list(root).unwrap_or_default() {
        let path = root.join(&entry.name);
        match (entry.kind, entry.name.to_str().and_then(DirectoryName::parse)) {
            // Any record in the journal may be missing from its segment.
            (EntryKind::File { len }, _) if is_journal_file(&path) => bytes += len,
            (EntryKind::Directory, Some(name)) => {
                let recovery_point = recovery_points.get(&name.topic_partition).copied().unwrap_or_default();
                let needs = recovery_needs(storage, &path, recovery_point);
                bytes += needs.bytes;
                inodes += needs.inodes;
                partitions += 1;
            }
            _ => {}
        }
    }

    // `Logs` takes no appends until the reserve fits again, beside what recovery has taken from it.
    bytes += 2 * reserve::recovery_margin(partitions);
    Needs { bytes, inodes: inodes + PARTITION_INODES * partitions }
}

/// What the recovery of the partition in `directory` may add, besides its small files and its last segment's inodes.
fn recovery_needs(storage: &dyn Storage, directory: &Path, recovery_point: Offset) -> Needs {
    let entries = storage.list(directory).unwrap_or_default();
    let files_of = |kind| {
        entries.iter().filter_map(move |entry: &Entry| {
            let EntryKind::File { len } = entry.kind else { return None };
            let name = SegmentFileName::parse(entry.name.to_str()?)?;
            (name.kind == kind).then_some((name.offset, len))
        })
    };
    let base_offsets = files_of(SegmentFileKind::Log).map(|(base, _)| base);
    let first_unclean = base_offsets.filter(|base| *base <= recovery_point).max().unwrap_or_default();
    let unclean = || files_of(SegmentFileKind::Log).filter(|(base, _)| *base >= first_unclean);

    // Recovery indexes the unclean segments again, and any other that lacks an index. Each gets a producer snapshot.
    let indexed = [SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex]
        .map(|kind| BTreeSet::from_iter(files_of(kind).map(|(base, _)| base)));
    let is_scanned =
        |base: &Offset| *base >= first_unclean || indexed.iter().any(|bases| !bases.contains(base));
    let scanned = || files_of(SegmentFileKind::Log).filter(|(base, _)| is_scanned(base));
    let segments = scanned().count() as u64;
    let index_bytes: u64 = scanned().map(|(_, len)| len / BYTES_PER_INDEX_BYTE).sum();
    let snapshot_bytes = files_of(SegmentFileKind::Snapshot).map(|(_, len)| len).max().unwrap_or(0);
    let inodes = SEGMENT_INODES * segments.saturating_sub(1);

    // After a failed sync, it also copies the unclean segments.
    let owes_marker = unclean().any(|(base, _)| {
        let name =
            SegmentFileName { offset: base, kind: SegmentFileKind::Log, state: SegmentFileState::Live };
        let segment = directory.join(name.to_string());
        failed_syncs::is_owed(directory, storage.file_id(&segment).ok().flatten().as_ref())
    });
    let has_failed_sync = owes_marker || entries.iter().any(|entry| entry.name == SYNC_FAILED);
    let copied_bytes = if has_failed_sync { unclean().map(|(_, len)| len).sum() } else { 0 };

    Needs { bytes: copied_bytes + index_bytes + snapshot_bytes * segments + BLOCK_BYTES * inodes, inodes }
}
