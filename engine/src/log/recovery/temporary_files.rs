//! Completes or undoes interrupted segment replacements and deletions, as Kafka's LogLoader does.
//!
//! Compaction renames a new segment from `.cleaned` to `.swap` to its live name, and an old one to `.deleted`. At
//! startup, `.cleaned` and `.deleted` files are removed, as are the `.swap` files at or after a `.cleaned` file. The
//! other `.swap` files replace the live segments that they cover.

use std::path::Path;
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::SegmentFileState::{Cleaned, Deleted, Live, Swap};
use crate::log::segment::segment::Segment;
use crate::log::segment::{SegmentFileKind, SegmentFileName, resolve_swaps};
use crate::log::state_files::{read_epochs, write_epochs};
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{list_names, remove_if_there};
use crate::sys::io::{Entry, EntryKind, Storage};

/// The changes that `tidy_up` has made.
pub(crate) struct Tidied {
    /// The files that were deleted or renamed.
    pub(crate) names: Vec<String>,
    pub(crate) epochs_changed: bool,
}

/// Deletes obsolete files, and gives `.swap` files their live names. Safe to interrupt and repeat.
///
/// The directory has these `entries`. `witnesses` are the files to leave although they look obsolete. If the log `may_be_tiered`, the leader epochs of
/// deleted segments are kept, because their records may still be in remote storage.
///
/// # Errors
/// [`Error::Io`]; [`Error::Corrupt`] for an unreadable `.log.swap` file.
pub(crate) fn tidy_up(
    storage: &Arc<dyn Storage>,
    directory: &Path,
    entries: &[Entry],
    may_be_tiered: bool,
    witnesses: &[&str],
) -> Result<Tidied, Error> {
    let mut tidied = Vec::new();
    let files =
        segment_files(entries.iter().filter(|entry| !witnesses.iter().any(|witness| entry.name == *witness)));

    if files.iter().any(|name| name.state != Live) {
        // The temporary names decide which files are deleted below, so they must be durable first. The previous
        // process may have been killed before it synced them, or its sync may have failed.
        sync(&**storage, directory)?;
    }

    let epochs_changed =
        if may_be_tiered { false } else { drop_deleted_epochs(&**storage, directory, &files)? };
    let (kept, obsolete) = resolve_swaps(&files, |swap| {
        Segment::open(Arc::clone(storage), directory, swap.offset, swap.state)?.end_by_walk()
    })?;
    let mut swaps: Vec<SegmentFileName> = kept.into_iter().filter(|name| name.state == Swap).collect();

    for state in [Deleted, Swap, Cleaned, Live] {
        for name in obsolete.iter().filter(|name| name.state == state) {
            let path = directory.join(name.to_string());
            remove_if_there(&**storage, &path).map_err(Error::io("remove", path))?;
            tidied.push(name.to_string());
        }
        // A deletion must be durable before the name that justifies it disappears.
        let needs_sync = match state {
            // These `.swap` files are obsolete because of a `.cleaned` file, which is deleted next.
            Swap => obsolete.iter().any(|name| name.state == Cleaned),
            // These live files are obsolete because of a `.swap` file, which is renamed next.
            Live => !swaps.is_empty(),
            _ => false,
        };
        if needs_sync {
            sync(&**storage, directory)?;
        }
    }

    // Rename the `.log` files first, so that an interruption never leaves a new index without its log.
    swaps.cold_sort_by_key(|name| {
        let round = if name.kind == SegmentFileKind::Log { 1 } else { 2 };
        (round, name.offset)
    });
    for swap in &swaps {
        let live = SegmentFileName { state: Live, ..*swap };
        let from = directory.join(swap.to_string());
        storage.rename(&from, &directory.join(live.to_string())).map_err(Error::io("rename", from))?;
        tidied.push(swap.to_string());
        if swap.kind == SegmentFileKind::Log {
            // The renames must become durable in order. If a crash left this segment live between two `.swap` files,
            // the next recovery would delete it as one that they cover.
            sync(&**storage, directory)?;
        }
    }

    if !tidied.is_empty() {
        sync(&**storage, directory)?;
    }
    Ok(Tidied { names: tidied, epochs_changed })
}

/// Removes the leader epochs of the first segments if those are being deleted, and returns whether the epochs have
/// changed. Once the `.deleted` files are gone, epochs before the first segment would look like data loss.
fn drop_deleted_epochs(
    storage: &dyn Storage,
    directory: &Path,
    files: &[SegmentFileName],
) -> Result<bool, Error> {
    let logs = || files.iter().filter(|name| name.kind == SegmentFileKind::Log);
    let first_kept = logs().filter(|name| name.state != Deleted).map(|name| name.offset).min();
    let Some(first_kept) = first_kept else { return Ok(false) };
    let has_deleted_prefix = logs().any(|name| name.offset < first_kept);
    if !has_deleted_prefix {
        return Ok(false);
    }

    let mut epochs = read_epochs(storage, directory)?;
    let has_changed = epochs.truncate_from_start(first_kept);
    if has_changed {
        write_epochs(storage, directory, &epochs)?;
    }
    Ok(has_changed)
}

/// Deletes the `.cleaned` files of a failed compaction pass, except those in `needed`. If one stayed, recovery would
/// discard the `.swap` files of a later pass, even when the segments that they replace are already deleted.
pub(crate) fn remove_left_over(
    storage: &dyn Storage,
    directory: &Path,
    needed: &[Offset],
) -> Result<(), Error> {
    let entries = list_names(storage, directory).map_err(Error::io("list", directory))?;
    let mut files = segment_files(entries.iter());
    files.retain(|name| name.state == Cleaned && !needed.contains(&name.offset));
    files.iter().try_for_each(|name| {
        let path = directory.join(name.to_string());
        remove_if_there(storage, &path).map(drop).map_err(Error::io("remove", path))
    })
}

fn sync(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    storage.sync_directory(directory).map_err(Error::sync(directory))
}

fn segment_files<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<SegmentFileName> {
    let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File { .. }));
    files.filter_map(|entry| entry.name.to_str().and_then(SegmentFileName::parse)).collect()
}
