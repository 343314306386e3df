//! Repair of two adjacent segments whose offset ranges overlap, as an interrupted copy or a restored backup can leave.
//!
//! | later segment | repair |
//! |---|---|
//! | is empty, or has only batches that the earlier one also has | it is deleted |
//! | has a name that is too low, but no overlapping batch | it is renamed |
//! | anything else | the earlier one is copied to `redrive-overlap-B-N`, then truncated |
//!
//! In the last case the later segment wins, because a broker would read those offsets from it. In the name of the copy,
//! B is the base offset of the earlier segment and N its length. Brokers ignore the copy.

use std::path::{Path, PathBuf};

use crate::format::batch::cursor::{BatchCursor, FrameAt};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::sys::io::Storage;
use crate::sys::io::storage::{exists, remove_if_there};

pub(crate) enum OverlapRepair {
    /// The later segment was deleted or renamed. Its index files remain.
    Done,
    /// The earlier segment was backed up, and the caller must truncate it.
    Truncate,
}

/// Repairs an overlap. `end` is the end offset of `earlier`.
pub(crate) fn repair(
    storage: &dyn Storage,
    directory: &Path,
    earlier: &Segment,
    end: Offset,
    later: &Segment,
) -> Result<OverlapRepair, Error> {
    let earlier_bytes = earlier.bytes()?;
    let later_bytes = later.bytes()?;
    let path = later.path(SegmentFileKind::Log);
    let right_path = path_after_overlap(storage, directory, &later_bytes, end);

    let mut repair = OverlapRepair::Done;
    if contains_batches(&earlier_bytes, &later_bytes) {
        tracing::warn!(?path, "deleting a segment that the previous segment contains");
        storage.remove_file(&path).map_err(Error::io("remove", path))?;
    } else if let Some(to) = right_path {
        tracing::warn!(?path, ?to, "renaming a segment whose base offset is inside the previous segment");
        storage.rename(&path, &to).map_err(Error::io("rename", path))?;
    } else {
        let path = earlier.path(SegmentFileKind::Log);
        let backup = directory.join(format!("redrive-overlap-{}-{}", earlier.base_offset(), earlier.size()));
        tracing::warn!(?path, ?backup, "truncating a segment that overlaps the next segment");
        remove_if_there(storage, &backup).map_err(Error::io("remove", &backup))?;
        let copy = storage.copy_start(&path, &backup, earlier.size()).map_err(Error::io("back up", path))?;
        copy.sync_data().map_err(Error::sync(backup))?;
        repair = OverlapRepair::Truncate;
    }
    storage.sync_directory(directory).map_err(Error::sync(directory))?;
    Ok(repair)
}

/// The path that names the later segment after its first batch. Returns `None` if that batch starts below
/// `earlier_end`, so that a rename would not remove the overlap, or if the name is taken.
fn path_after_overlap(
    storage: &dyn Storage,
    directory: &Path,
    later_bytes: &[u8],
    earlier_end: Offset,
) -> Option<PathBuf> {
    let offset = batches(later_bytes).next()?.frame.base_offset();
    if offset < earlier_end {
        return None;
    }
    let name = SegmentFileName { offset, kind: SegmentFileKind::Log, state: SegmentFileState::Live };
    let path = directory.join(name.to_string());
    // A rename would replace an existing file, so an error must not count as absence.
    let is_taken = exists(storage, &path).unwrap_or(true);
    if is_taken { None } else { Some(path) }
}

/// Whether `part` consists of batches that are also in `whole`, in the same order.
fn contains_batches(whole: &[u8], part: &[u8]) -> bool {
    let mut rest = part;
    for found in batches(whole) {
        let batch = &whole[found.position as usize..][..found.size as usize];
        rest = rest.strip_prefix(batch).unwrap_or(rest);
    }
    rest.is_empty()
}

/// The batches in `bytes`, up to the first unreadable one.
fn batches(bytes: &[u8]) -> impl Iterator<Item = FrameAt<'_>> {
    let mut cursor = BatchCursor::new(bytes, 0);
    std::iter::from_fn(move || cursor.next().ok()?)
}
