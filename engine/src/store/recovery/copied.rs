//! Makes a copied directory durable.
//!
//! Recovery trusts the clean shutdown marker and the recovery points to say which files are synced. A copy has the same
//! marker and checkpoints, but `cp` and `tar` sync nothing. Files on which new commits depend could then be lost in a
//! power failure. So the first open of a copy syncs all of it.

use std::io::ErrorKind;
use std::path::Path;

use crate::format::error::Error;
use crate::log::segment::failed_syncs::note_if_failed_sync;
use crate::log_dir::{LogDir, PartitionDir, sync_parent};
use crate::runtime::checkpoint::StoreFileKind;
use crate::runtime::pool::map_on_threads;
use crate::sys::io::storage::list_names;
use crate::sys::io::{EntryKind, Storage};

/// Syncs a log directory and its partitions: the store's files in them, and the directories themselves.
pub(super) fn sync_all(dir: &LogDir, partitions: &[PartitionDir], threads: usize) -> Result<(), Error> {
    let storage = &**dir.storage();
    let sync_partition = |PartitionDir { path, .. }: &PartitionDir| {
        sync_contents(storage, path).map_err(|error| note_if_failed_sync(storage, path, None, error))
    };
    map_on_threads(partitions, threads, sync_partition).into_iter().collect::<Result<(), Error>>()?;
    sync_contents(storage, dir.root())?;
    // The copy may have created any of these directories.
    dir.root().ancestors().try_for_each(|directory| sync_parent(storage, directory))
}

fn sync_contents(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    for entry in list_names(storage, directory).map_err(Error::io("list", directory))? {
        // Skip files that are not the store's. Some must not be opened for writing, such as a running binary.
        let Some(kind) = entry.name.to_str().and_then(StoreFileKind::of) else { continue };
        // Skip the lock file, because closing any of its descriptors can release the lock. Skip the reserve file,
        // because it only occupies disk space.
        if matches!(kind, StoreFileKind::Lock | StoreFileKind::Reserve)
            || !matches!(entry.kind, EntryKind::File { .. })
        {
            continue;
        }

        let path = directory.join(entry.name);
        match storage.open_writable(&path) {
            Ok(file) if kind == StoreFileKind::Segment => {
                let note = |error| note_if_failed_sync(storage, directory, file.id(), error);
                file.sync_data().map_err(Error::sync(path)).map_err(note)?;
            }
            Ok(file) => file.sync_data().map_err(Error::sync(path))?,
            // The store does not write to this file, so skip it. It may have been left by another user, for example by
            // one who ran `redrive recover`.
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {}
            Err(error) => return Err(Error::io("open", path)(error)),
        }
    }
    storage.sync_directory(directory).map_err(Error::sync(directory))
}
