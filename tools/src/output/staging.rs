//! Creates the output directory of a command, which must be new or empty. A freshly formatted volume counts as empty.
//!
//! A command writes into a hidden *staging* directory, and *publishes* it when it is complete. So a failed or
//! interrupted run leaves no partial output.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::destination::{
    OutputError, PRIVATE, check_not_shared, check_parent_outside_logs, create_private_directory,
    make_private, sync,
};
use crate::exit::DeleteOnExit;
use crate::restart;

/// Created by `mkfs.ext4`, and readable only by root.
const LOST_AND_FOUND: &str = "lost+found";

/// Whether other users may read an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// It has a log's records.
    Private,
    /// It is made up, so the umask decides.
    Synthetic,
}

/// The canonical output path, which is absent or an empty directory.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    path: PathBuf,
    parent: PathBuf,
}

impl Target {
    /// Validates the path. Its parent must exist. `inputs` are the log directories that the command reads.
    pub(crate) fn find(out: &Path, inputs: &[&Path]) -> Result<Self, OutputError> {
        check_parent_outside_logs(out, inputs)?;
        let occupied = || OutputError::Occupied { path: out.to_path_buf() };
        let path = match fs::canonicalize(out) {
            Ok(found) => {
                check_empty(out)?;
                check_not_shared(out)?;
                found
            }
            // The path does not exist. The second test leaves a dangling symlink to the next arm, as an error.
            Err(e) if e.kind() == ErrorKind::NotFound && fs::symlink_metadata(out).is_err() => {
                let parent = out.parent().filter(|parent| !parent.as_os_str().is_empty());
                let parent = parent.unwrap_or(Path::new("."));
                let name = out.file_name().ok_or_else(occupied)?;
                fs::canonicalize(parent).map_err(OutputError::io("open", parent))?.join(name)
            }
            Err(e) => return Err(OutputError::io("open", out)(e)),
        };
        match path.parent() {
            Some(parent) => Ok(Self { parent: parent.to_path_buf(), path }),
            // The root of the file system.
            None => Err(occupied()),
        }
    }

    /// Creates a staging directory next to the target, or inside the target if that cannot be replaced by a rename.
    /// `doing` becomes part of its name, as in `.sample.generating-1234`.
    pub(crate) fn stage(self, doing: &str, content: Content) -> Result<Staging, OutputError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let name = format!(".{name}.{doing}-{}", std::process::id());
        let inside = self.path.join(&name);
        let beside = self.parent.join(&name);
        let target_exists = self.path.exists();
        let mut directory = if target_exists { inside.clone() } else { beside.clone() };
        // The staging directory may replace the target, so it must not be open to more users.
        let target_mode = fs::metadata(&self.path).map_or(0o777, |target| target.mode() & 0o777);
        let mode = if content == Content::Private { PRIVATE } else { target_mode | PRIVATE };
        DirBuilder::new().mode(mode).create(&directory).map_err(OutputError::io("create", &directory))?;

        // A rename can replace an existing target only if it is empty, so not if it has `lost+found`.
        let is_empty_target = target_exists && fs::symlink_metadata(self.path.join(LOST_AND_FOUND)).is_err();
        if is_empty_target {
            // Moving the staging directory out of the target tests whether a rename can publish it later. The move
            // fails for a mount point, or if the parent is not writable. The directory then stays inside the target.
            let moved = fs::rename(&inside, &beside);
            if moved.is_ok() {
                directory = beside;
            }
        }

        let on_exit = Some(DeleteOnExit::new(&directory));
        let staging = Staging { directory, target: self, is_published: false, on_exit };
        if content == Content::Private && staging.directory == inside {
            make_private(&staging.target.path)?;
        }
        Ok(staging)
    }
}

/// Refuses a file, and a directory that has anything but `lost+found`.
fn check_empty(out: &Path) -> Result<(), OutputError> {
    let is_lost_and_found = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            entry.file_name() == LOST_AND_FOUND && entry.file_type().is_ok_and(|kind| kind.is_dir())
        })
    };
    let is_empty = match fs::read_dir(out) {
        Ok(mut entries) => entries.all(is_lost_and_found),
        Err(e) if e.kind() == ErrorKind::NotADirectory => false,
        Err(e) => return Err(OutputError::io("list", out)(e)),
    };
    if is_empty { Ok(()) } else { Err(OutputError::Occupied { path: out.to_path_buf() }) }
}

/// A directory that is deleted on drop, or at an early exit, unless it was published.
#[derive(Debug)]
pub(crate) struct Staging {
    directory: PathBuf,
    target: Target,
    is_published: bool,
    on_exit: Option<DeleteOnExit>,
}

impl Staging {
    /// The directory to work in.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Moves the staged contents to the target, durably. The contents must already be synced. The move is atomic,
    /// unless they were staged inside the target.
    pub(crate) fn publish(mut self) -> Result<PathBuf, OutputError> {
        let Target { path, parent } = self.target.clone();
        let is_inside = self.directory.starts_with(&path);
        restart::forbid();
        // Unregister the directory first, so that an exit cannot delete it while it is being moved.
        drop(self.on_exit.take());

        // A rename replaces only an empty directory. The target is not empty if the staging directory is inside it.
        let moved =
            if is_inside { move_entries(&self.directory, &path) } else { fs::rename(&self.directory, &path) };
        moved.map_err(OutputError::io("create", &path))?;
        self.is_published = true;

        let changed = if is_inside { &path } else { &parent };
        sync(changed)?;
        Ok(path)
    }
}

/// Moves all entries of a directory and removes it, or moves none. Overwrites nothing.
fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    let mut names =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    // Move files before directories. If the process is killed, the checkpoint files then show which partitions are
    // missing.
    names.sort_by_cached_key(|name| from.join(name).is_dir());
    for (number, name) in names.iter().enumerate() {
        let moved = match fs::symlink_metadata(to.join(name)) {
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
            Err(_) => fs::rename(from.join(name), to.join(name)),
        };
        if moved.is_err() {
            // Move the earlier entries back.
            for name in &names[..number] {
                let _ = fs::rename(to.join(name), from.join(name));
            }
            return moved;
        }
    }
    fs::remove_dir(from)
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.is_published {
            // An error is ignored, so that the command reports the error that made it give up.
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

/// Prepares a private `--out` directory that is filled in place. It must be new or empty.
pub(crate) fn create_empty_directory(out: &Path) -> Result<(), OutputError> {
    create_private_directory(&check_parent_outside_logs(out, &[])?)?;
    check_empty(out)?;
    make_private(out)
}
