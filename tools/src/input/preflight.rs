//! The checks that every command makes before it changes a log directory in place.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use redrive::Error;
use redrive::io::{FileCache, FileSystem, Overlay, PreservingFileSystem, Storage};
use redrive::log_dir::LogDir;

/// Checks that `partitions` can be changed without harming the broker, and returns the storage to write through. That
/// storage preserves the owner and mode of files. For a dry run, it keeps all changes in memory.
pub(crate) fn preflight(
    dir: &LogDir,
    partitions: &[&Path],
    is_dry_run: bool,
) -> Result<Arc<dyn Storage>, Error> {
    if dir.is_held() {
        return Err(Error::HeldByBroker { path: dir.root().to_path_buf() });
    }
    let is_empty = |path: &Path| fs::read_dir(path).is_ok_and(|mut files| files.next().is_none());
    if partitions.iter().copied().all(is_empty) {
        let reason = "no partition in it has any files; pass an entry of the broker's log.dirs";
        return Err(Error::NotALogDirectory { path: dir.root().to_path_buf(), reason });
    }
    if is_dry_run {
        return Ok(within_file_limit(Overlay::new(Arc::new(FileSystem))));
    }
    // Symlinked partitions are refused individually when they are opened.
    for path in partitions.iter().filter(|path| !path.is_symlink()) {
        check_owner(path).map_err(|source| Error::Io { operation: "write to", path: path.into(), source })?;
    }
    Ok(within_file_limit(PreservingFileSystem::default()))
}

/// Wraps a storage in a cache of open files, so that logs can have more segments than the process may keep open.
pub(crate) fn within_file_limit(storage: impl Storage + 'static) -> Arc<dyn Storage> {
    Arc::new(FileCache::new(Arc::new(storage), FileCache::default_limit()))
}

/// Fails unless this process can create files that belong to the partition's owner.
fn check_owner(partition: &Path) -> io::Result<()> {
    let owner = fs::metadata(partition)?.uid();
    // This `chown` to the current owner changes nothing. It tests for the privilege to give files to that owner.
    if owner == nix::unistd::geteuid().as_raw() || chown(partition, Some(owner), None).is_ok() {
        return Ok(());
    }
    let advice = format!("it belongs to the user with id {owner}: run this as that user");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, advice))
}
