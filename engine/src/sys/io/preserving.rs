//! A file system whose new files get the owner and mode of the files around them.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::libc;
use parking_lot::Mutex;

use super::file_lock::LockedFile;
use super::file_system::into_writable;
use super::{DirectFile, Entry, FileLock, FileSystem, Storage, StorageFile, WritableFile, forward};

/// The user id of root.
const ROOT: u32 = 0;

/// A [`FileSystem`] for changing another user's log directory, typically as root. New files would normally belong to
/// the caller, and a broker cannot start if it cannot write to its files.
///
/// A new file gets the owner, group and mode of the file that it replaces, or else of the largest file in its
/// directory. A new directory gets those of its parent. Each directory is scanned once, before its first change.
#[derive(Debug, Default)]
pub struct PreservingFileSystem {
    directories: Mutex<HashMap<PathBuf, ScannedDirectory>>,
}

#[derive(Debug)]
struct ScannedDirectory {
    files: BTreeMap<OsString, FileOwnership>,
    /// The ownership for a new file that replaces none.
    default: FileOwnership,
}

#[derive(Clone, Copy, Debug)]
struct FileOwnership {
    user: u32,
    group: u32,
    mode: u32,
}

impl FileOwnership {
    fn of(metadata: &Metadata) -> Self {
        Self { user: metadata.uid(), group: metadata.gid(), mode: metadata.mode() & 0o7777 }
    }

    /// Gives a file this mode, owner and group.
    fn apply(self, file: &File) -> io::Result<()> {
        let current = Self::of(&file.metadata()?);
        if current.mode != self.mode {
            file.set_permissions(Permissions::from_mode(self.mode))?;
        }
        let result = fchown(file, Some(self.user), Some(self.group));
        // The caller has just created the file, so the caller is its current owner. Only root may give a file away, or
        // assign a group of which it is not a member. So a failure is expected unless root is changing the owner.
        let is_root_changing_owner = current.user == ROOT && self.user != ROOT;
        if is_root_changing_owner { result } else { Ok(()) }
    }
}

impl ScannedDirectory {
    fn scan(path: &Path) -> io::Result<Self> {
        let directory = FileOwnership::of(&fs::metadata(path)?);
        // A new file is never executable, and its owner can always read and write it.
        let for_file = |found: FileOwnership| FileOwnership { mode: (found.mode & 0o666) | 0o600, ..found };
        let mut files = BTreeMap::new();
        let mut default = for_file(directory);
        let mut largest_len = 0;
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            // A root-owned file in a user's directory is an earlier mistake, so its ownership is not copied.
            let is_mistake = metadata.uid() == ROOT && directory.user != ROOT;
            if metadata.is_file() && !is_mistake {
                let found = for_file(FileOwnership::of(&metadata));
                files.insert(entry.file_name(), found);
                if metadata.len() >= largest_len {
                    largest_len = metadata.len();
                    default = found;
                }
            }
        }
        Ok(Self { files, default })
    }
}

impl PreservingFileSystem {
    fn ownership_for(&self, path: &Path) -> io::Result<FileOwnership> {
        let mut directories = self.directories.lock();
        let parent = parent(path);
        if !directories.contains_key(parent) {
            directories.insert(parent.to_path_buf(), ScannedDirectory::scan(parent)?);
        }
        let directory = &directories[parent];
        // A replacement is first written under the final name plus a suffix, so look for the name without it first.
        let mut names = [path.file_stem(), path.file_name()].into_iter().flatten();
        Ok(*names.find_map(|name| directory.files.get(name)).unwrap_or(&directory.default))
    }

    fn create_empty(&self, path: &Path) -> io::Result<File> {
        let ownership = self.ownership_for(path)?;
        let file = File::create_new(path)?;
        ownership.apply(&file).inspect_err(|_| drop(fs::remove_file(path)))?;
        Ok(file)
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Gives a new directory the ownership of its parent. The parent's owner may have replaced it with a link, whose target must
/// not be given away.
fn inherit_ownership(path: &Path) -> io::Result<()> {
    let directory =
        File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)?;
    FileOwnership::of(&fs::metadata(parent(path))?).apply(&directory)
}

impl Storage for PreservingFileSystem {
    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        // The path is not opened again, because the directory's owner may have replaced the file with a link.
        into_writable(self.create_empty(path)?)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        FileSystem.create_dir(path)?;
        inherit_ownership(path)
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        let file = match self.create_empty(path) {
            // This must not create the file, because the path may be a link to any place.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                File::options().read(true).write(true).open(path)?
            }
            created => created?,
        };
        LockedFile::lock_open(file, path).map(FileLock::new)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        // Records the ownership, in case the file is recreated.
        self.ownership_for(path)?;
        FileSystem.remove_file(path)
    }

    // `copy_start` must not be forwarded. Its default calls `create_file`, which gives the copy its owner.
    forward! {
        to FileSystem;
        fn list(&self, directory: &Path) -> io::Result<Vec<Entry>>;
        fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
        fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn open_direct(&self, path: &Path) -> io::Result<DirectFile>;
        fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn restrict_access(&self, path: &Path, model: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
        fn sync_directory(&self, path: &Path) -> io::Result<()>;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(miri, ignore = "uses the file system")]
    fn a_link_in_place_of_a_new_directory_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        let link = dir.path().join("orders-0");
        std::os::unix::fs::symlink(&target, &link).unwrap();

        assert!(inherit_ownership(&link).is_err());
    }

    #[test]
    #[cfg_attr(miri, ignore = "uses the file system")]
    fn locking_a_dangling_link_does_not_create_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        let link = dir.path().join(".lock");
        std::os::unix::fs::symlink(&target, &link).unwrap();

        assert!(PreservingFileSystem::default().lock_file(&link).is_err());
        assert!(!target.exists());
    }
}
