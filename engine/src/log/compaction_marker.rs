//! `redrive-compacting-N`: an empty file which says that the cleaner may have removed records below offset N.
//!
//! A compaction pass swaps in its segments first, and writes the cleaner checkpoint last. An interrupted pass can
//! therefore leave offset gaps above that checkpoint. Without this *marker*, those gaps would look like lost segments.
//! Brokers ignore the file.

use std::path::{Path, PathBuf};

use super::log::Log;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::{Entry, Storage};

const PREFIX: &str = "redrive-compacting-";

/// The offset of the marker among the entries of a partition directory.
pub(crate) fn compacting_below(entries: &[Entry]) -> Option<Offset> {
    let parse_offset = |entry: &Entry| {
        let digits = entry.name.to_str()?.strip_prefix(PREFIX)?;
        let offset = Offset(digits.parse().ok()?);
        // A name such as `redrive-compacting-007` is not a marker, because `marker_path` would not find it again.
        (offset.to_string() == digits).then_some(offset)
    };
    entries.iter().filter_map(parse_offset).max()
}

pub(crate) fn marker_path(directory: &Path, offset: Offset) -> PathBuf {
    directory.join(format!("{PREFIX}{offset}"))
}

/// Creates the marker for `end` in a partition directory, or renames a marker with a lower offset.
pub(crate) fn raise_marker(storage: &dyn Storage, directory: &Path, end: Offset) -> Result<(), Error> {
    let entries = storage.list(directory).map_err(Error::io("list", directory))?;
    let path = marker_path(directory, end);
    match compacting_below(&entries) {
        None => storage.create_file(&path).map(drop).map_err(Error::io("create", path)),
        Some(earlier) if earlier < end => {
            let earlier_path = marker_path(directory, earlier);
            storage.rename(&earlier_path, &path).map_err(Error::io("rename", earlier_path))
        }
        Some(_) => Ok(()),
    }
}

impl Log {
    /// Creates or raises the marker before a pass that ends at `end`. The pass syncs the directory before it replaces
    /// a segment, which makes the marker durable in time.
    pub(crate) fn mark_compacting(&self, end: Offset) -> Result<(), Error> {
        self.check_process()?;
        // This guard keeps the directory from being renamed.
        let _running = self.compaction.enter()?;
        self.check_writable(&self.lock())?;
        raise_marker(&*self.core.storage, &self.directory(), end)
    }

    /// Removes the marker if the cleaner checkpoint has reached it. `first_dirty` is the checkpoint's durable value.
    pub(crate) fn unmark_compacting(&self, first_dirty: Offset) -> Result<(), Error> {
        let Ok(_running) = self.compaction.enter() else { return Ok(()) };
        let storage = &*self.core.storage;
        let directory = self.directory();
        let entries = storage.list(&directory).map_err(Error::io("list", &directory))?;
        let Some(end) = compacting_below(&entries).filter(|end| *end <= first_dirty) else { return Ok(()) };
        let path = marker_path(&directory, end);
        storage.remove_file(&path).map_err(Error::io("remove", path))
    }
}
