//! Records the [failed syncs](crate::sys::io::failed_syncs) of segments. That happens at the sync itself, so that no caller can
//! forget it, and the error can carry the advice to reboot.

use std::path::Path;
use std::sync::Arc;

use super::SegmentFileState;
use super::segment::Segment;
use crate::format::error::Error;
use crate::sys::io::{FileId, Storage, failed_syncs};

/// Records `error` if it is a failed sync in the partition `directory`. Returns it, with a remedy if it could not be recorded.
/// `segment` identifies a `.log` file of that partition, if the caller has one open.
pub(crate) fn note_if_failed_sync(
    storage: &dyn Storage,
    directory: &Path,
    segment: Option<FileId>,
    error: Error,
) -> Error {
    if !error.is_failed_sync() || error.is_transient() {
        return error;
    }
    match (failed_syncs::record(storage, directory, segment), error) {
        (Err(marker_error), Error::Io { operation, path, source }) => {
            Error::Io { operation, path, source: failed_syncs::with_advice(source, marker_error) }
        }
        (_, error) => error,
    }
}

/// Creates the marker of the log that has these `segments`, if an earlier attempt has failed.
pub(crate) fn create_owed_marker(
    storage: &dyn Storage,
    directory: &Path,
    segments: &[Arc<Segment>],
) -> Result<(), Error> {
    let mut files = segments.iter().map(|segment| segment.file_id());
    failed_syncs::create_if_owed(storage, directory, &mut files).map_err(|source| Error::Io {
        operation: "write to",
        path: directory.to_owned(),
        source,
    })
}

impl Segment {
    /// The identity of the `.log` file.
    pub(crate) fn file_id(&self) -> Option<FileId> {
        self.log.id()
    }

    pub(super) fn note_if_failed_sync(&self, error: Error) -> Error {
        let location = self.location();
        // Recovery trusts no other segment. A compaction pass discards its output after a failure.
        if location.state != SegmentFileState::Live {
            return error;
        }
        note_if_failed_sync(&*self.storage, &location.directory, self.file_id(), error)
    }

    /// Syncs what was written through this segment's handles, before another log opens its files. A
    /// [`FileCache`](crate::io::FileCache) would otherwise sync them whenever it closes them. The new log would not learn of
    /// a failure there, and its own sync would seem to succeed.
    pub(crate) fn sync_before_handover(&self) -> Result<(), Error> {
        // Every file is tried, because none may keep unsynced writes.
        let mut synced = self.sync_written();
        let indexes = self.files.lock().open_and_unsynced(&self.location());
        for index in indexes {
            synced = synced.and(index.sync().map_err(|error| self.note_if_failed_sync(error)));
        }
        synced
    }
}
