//! Lets a closed store accept a partition that `redrive compact` has rewritten, and that the user has swapped in.
//!
//! The store's journal has the total size of each log's sealed segments. Another size usually means that a segment is
//! lost, or is from another moment. Compaction changes the size too, and normally shows itself by a new active segment.
//! But if the active segment was empty, there is no new one.
//!
//! So a compacted copy gets two other signs:
//!
//! - It has the *compaction marker*, an empty file which says that records below some offset may have been removed.
//! - Each of its sealed segments ends exactly where the next one begins, which shows that none is lost.

use crate::format::batch::BatchBuilder;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::manifest_file::discard_manifest;
use crate::log::{LogListing, SegmentInfo, compacting_below, raise_marker};
use crate::log_dir::view::{LogDir, PartitionDir, end_of};
use crate::sys::io::Storage;
use crate::sys::io::storage::list_names;

/// Gives both signs to a closed partition that was compacted below `compacted_end`. The caller syncs the files.
///
/// # Errors
/// Those of [`LogDir::listing`].
pub fn mark_compacted_copy(
    dir: &LogDir,
    partition: &PartitionDir,
    compacted_end: Offset,
) -> Result<(), Error> {
    let storage = &**dir.storage();
    let (listing, _) = dir.listing(partition)?;
    // The sizes are going to change. The store records them when it opens the copy.
    discard_manifest(storage, &partition.path)?;

    let epochs = dir.leader_epochs(partition);
    for pair in listing.segments.windows(2) {
        let [segment, next] = pair else { unreachable!("a window has two segments") };
        if ends_at(storage, segment, next.base_offset)? {
            continue;
        }

        // Compaction has removed the segment's last batches. An empty batch takes the last of their offsets, as it
        // does at the end of each pass of Kafka's cleaner.
        let last_offset = Offset(next.base_offset.0 - 1);
        let mut empty = BatchBuilder::new(last_offset);
        empty.last_offset(last_offset);
        if let Some(entry) = epochs.iter().rfind(|entry| entry.start_offset <= last_offset) {
            empty.leader_epoch(entry.epoch);
        }
        let batch = empty.build().expect("a batch without records exceeds no limit");
        let file = storage.open_writable(&segment.path).map_err(Error::io("open", &segment.path))?;
        file.write_at(segment.len, &batch).map_err(Error::io("write", &segment.path))?;
    }

    raise_marker(storage, &partition.path, compacted_end)
}

/// Whether a log has both signs. `sealed_count` is the index of its active segment.
pub(super) fn is_compacted_copy(
    storage: &dyn Storage,
    listing: &LogListing,
    sealed_count: usize,
) -> Result<bool, Error> {
    let entries = list_names(storage, &listing.directory).map_err(Error::io("list", &listing.directory))?;
    if compacting_below(&entries).is_none() {
        return Ok(false);
    }

    for pair in listing.segments[..=sealed_count].windows(2) {
        if !ends_at(storage, &pair[0], pair[1].base_offset)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a segment's last batch is complete, and is followed by the offset `next`.
fn ends_at(storage: &dyn Storage, segment: &SegmentInfo, next: Offset) -> Result<bool, Error> {
    let end = end_of(storage, segment)?;
    Ok(!end.is_torn() && end.offset == next)
}
