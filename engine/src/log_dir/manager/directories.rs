//! Creates and removes directories, also on file systems that cannot rename them or remove them while files are open.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::manifest_file::discard_manifest;
use crate::log_dir::files::directory_name::deleted_name;
use crate::log_dir::files::layout::{check_level, has_log_files, is_partition_file};
use crate::log_dir::view::{LogDir, RootOwner};
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{list_names, remove_if_there};
use crate::sys::io::{Entry, EntryKind, Freeing, Storage};

/// Durably creates a directory in an existing one, unless it is there.
pub(crate) fn create_directory(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    let is_new = match storage.create_dir(path) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => return Err(Error::io("create", path)(error)),
    };
    // An existing but empty directory may be from an earlier call whose sync failed, so it is synced too.
    if !is_new && !list_names(storage, path).map_err(Error::io("list", path))?.is_empty() {
        return Ok(());
    }
    let resolved = storage.resolve(path).map_err(Error::io("open", path))?;
    match resolved.parent() {
        Some(parent) if is_new => storage.sync_directory(parent).map_err(Error::sync(parent)),
        _ => sync_parent(storage, &resolved),
    }
}

/// Creates a log directory unless it exists, and returns its canonical path. Refuses the parent of a log directory.
pub(super) fn create_log_directory(storage: &dyn Storage, path: &Path) -> Result<PathBuf, Error> {
    create_directory(storage, path)?;
    let path = storage.resolve(path).map_err(Error::io("open", path))?;
    let entries = list_names(storage, &path).map_err(Error::io("list", &path))?;
    check_level(storage, &path, &entries)?;
    Ok(path)
}

impl LogDir {
    /// **This takes no lock, recovers no log, and checks for no loss.** [`Logs::open`](crate::Logs::open) does all three.
    ///
    /// Opens a log directory that a [`LogManager`](crate::log_dir::LogManager) is about to open. Unlike
    /// [`open`](Self::open), it accepts an empty directory, and creates a missing one, whose parent must exist.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::NotALogDirectory`] for the parent of a log directory.
    pub fn open_or_create(storage: Arc<dyn Storage>, path: &Path) -> Result<Self, Error> {
        let root = create_log_directory(&*storage, path)?;
        Self::open_root(storage, &root, RootOwner::Detect)
    }
}

/// Fails if `path`, the directory for a new partition, already has another program's files. Deleting the partition
/// would later remove them. A directory that cannot be listed is left for the creation to report.
pub(crate) fn refuse_foreign_directory(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    let entries = list_names(storage, path).unwrap_or_default();
    // NFS leaves a `.nfs*` name for each file of a deleted partition that is still open.
    let is_own =
        |entry: &Entry| is_partition_file(&entry.name) || entry.name.as_encoded_bytes().starts_with(b".nfs");
    // A directory with a log's files is a partition, and the other files in it belong to that partition.
    if has_log_files(&entries) || entries.iter().all(is_own) {
        return Ok(());
    }
    let reason = format!(
        "{} has other files than a partition's; move it, or give the topic another name",
        path.display()
    );
    Err(Error::Config { reason })
}

/// Syncs the parent of `directory`, because another program may have created `directory` without a sync.
pub(crate) fn sync_parent(storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
    let Some(parent) = directory.parent() else { return Ok(()) };
    // If this process cannot sync the parent, an administrator has created the directory, for example as a mount
    // point. That is no error.
    let is_out_of_reach = |kind| {
        matches!(kind, ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem)
    };
    match storage.sync_directory(parent) {
        Err(error) if is_out_of_reach(error.kind()) => Ok(()),
        synced => synced.map_err(Error::sync(parent)),
    }
}

/// Removes a partition that is not open. Only a sync of `root` makes that durable.
pub(crate) fn discard_partition(
    storage: &dyn Storage,
    root: &Path,
    partition: &TopicPartition,
) -> Result<(), Error> {
    let path = root.join(partition.to_string());
    let renamed = root.join(deleted_name(partition));
    match storage.rename(&path, &renamed).map_err(Error::io("rename", &path)) {
        Ok(()) => {
            // Otherwise a power loss could undo the rename, but not the removal of the witness file.
            storage.sync_directory(root).map_err(Error::sync(root))?;
            remove_tree(storage, &renamed).map(drop)
        }
        Err(error) if is_immovable(&error) => remove_in_place(storage, &path),
        Err(error) => Err(error),
    }
}

/// Whether a rename failed because the directory is in a lower layer of overlayfs, or is a mount point.
pub(super) fn is_immovable(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if matches!(source.kind(), ErrorKind::CrossesDevices | ErrorKind::ResourceBusy))
}

/// Removes a partition under its own name. A mount point is only emptied.
pub(super) fn remove_in_place(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    discard_manifest(storage, path)?;
    // Remove the `.log` files durably before any other file. A store has put a witness file in the directory (see
    // `journal_recovery`), and its recovery completes the deletion only if that file exists. If a crash left segments
    // without the witness file, recovery would keep them.
    let mut entries = storage.list(path).map_err(Error::io("list", path))?;
    entries.cold_sort_by(|one, other| one.name.cmp(&other.name));
    for entry in entries {
        let file = path.join(&entry.name);
        if file.extension().is_some_and(|extension| extension == "log") {
            // The earlier removals must be durable, so that a power loss leaves the newest segments. Others could have a
            // hole, or end below the log start offset.
            storage.sync_directory(path).map_err(Error::sync(path))?;
            remove_if_there(storage, &file).map_err(Error::io("remove", &file))?;
        }
    }
    storage.sync_directory(path).map_err(Error::sync(path))?;

    let is_removed = remove_tree(storage, path)?;
    if is_removed {
        return Ok(());
    }
    tracing::warn!(?path, "the directory of a deleted partition is in use; remove it");
    storage.sync_directory(path).map_err(Error::sync(path))
}

/// Removes a directory with its contents. Returns `false` if it is still in use: NFS keeps a removed file that is open
/// under another name, which cannot be removed.
pub(crate) fn remove_tree(storage: &dyn Storage, directory: &Path) -> Result<bool, Error> {
    unlink_tree(storage, directory, None)
}

/// Like [`remove_tree`], but leaves the large files to `freeing`, if that is given.
pub(super) fn unlink_tree(
    storage: &dyn Storage,
    directory: &Path,
    freeing: Option<&Freeing>,
) -> Result<bool, Error> {
    let is_in_use = |kind| matches!(kind, ErrorKind::DirectoryNotEmpty | ErrorKind::ResourceBusy);
    let mut entries = storage.list(directory).map_err(Error::io("list", directory))?;
    // The oldest segments are removed first, as in retention, and the topic id after all of them.
    entries.cold_sort_by(|one, other| one.name.cmp(&other.name));
    for entry in entries {
        let path = directory.join(&entry.name);
        let removed = match (entry.kind, freeing) {
            (EntryKind::Directory, _) => {
                unlink_tree(storage, &path, freeing)?;
                continue;
            }
            // An index can be long too, but it is mostly a hole.
            (EntryKind::File { len }, Some(freeing)) if entry.name.to_string_lossy().contains(".log") => {
                freeing.remove(storage, &path, len)
            }
            _ => remove_if_there(storage, &path).map(drop),
        };
        if let Err(error) = removed
            && !is_in_use(error.kind())
        {
            return Err(Error::io("remove", path)(error));
        }
    }
    match storage.remove_dir(directory) {
        Ok(()) => Ok(true),
        Err(error) if is_in_use(error.kind()) => Ok(false),
        Err(error) => Err(Error::io("remove", directory)(error)),
    }
}
