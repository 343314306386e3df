//! Creates the output directory of a command, which must be new or empty. A freshly formatted volume counts as empty.
//!
//! A command writes into a hidden *staging* directory, and *publishes* it when it is complete. So a failed or
//! interrupted run leaves no partial output.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::exit::DeleteOnExit;
use crate::failure::Failure;
use crate::restart;

/// Created by `mkfs.ext4`, and readable only by root.
const LOST_AND_FOUND: &str = "lost+found";

/// The directory could not be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StagingError {
    /// The path is occupied.
    #[error("{} is not an empty directory: choose a new or empty one", path.display())]
    Occupied {
        /// The path as the user gave it.
        path: PathBuf,
    },
    /// The operating system refused.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system error.
        source: io::Error,
    },
}

impl StagingError {
    fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { operation, path, source }
    }
}

/// The canonical output path, which is absent or an empty directory.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    path: PathBuf,
    parent: PathBuf,
}

impl Target {
    /// Validates the path. Its parent must exist.
    pub(crate) fn find(out: &Path) -> Result<Self, StagingError> {
        let occupied = || StagingError::Occupied { path: out.to_path_buf() };
        let path = match fs::canonicalize(out) {
            Ok(found) => {
                check_empty(out)?;
                found
            }
            // The path does not exist. The second test leaves a dangling symlink to the next arm, as an error.
            Err(e) if e.kind() == ErrorKind::NotFound && fs::symlink_metadata(out).is_err() => {
                let parent = out.parent().filter(|parent| !parent.as_os_str().is_empty());
                let parent = parent.unwrap_or(Path::new("."));
                let name = out.file_name().ok_or_else(occupied)?;
                fs::canonicalize(parent).map_err(StagingError::io("open", parent))?.join(name)
            }
            Err(e) => return Err(StagingError::io("open", out)(e)),
        };
        match path.parent() {
            Some(parent) => Ok(Self { parent: parent.to_path_buf(), path }),
            // The root of the file system.
            None => Err(occupied()),
        }
    }

    /// Creates a staging directory next to the target, or inside the target if that cannot be replaced by a rename.
    /// `doing` becomes part of its name, as in `.sample.generating-1234`.
    pub(crate) fn stage(self, doing: &str) -> Result<Staging, StagingError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let name = format!(".{name}.{doing}-{}", std::process::id());
        let inside = self.path.join(&name);
        let beside = self.parent.join(&name);
        let target_exists = self.path.exists();
        let mut directory = if target_exists { inside.clone() } else { beside.clone() };
        fs::create_dir(&directory).map_err(StagingError::io("create", &directory))?;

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
        Ok(Staging { directory, target: self, is_published: false, on_exit })
    }
}

/// Refuses a file, and a directory that has anything but `lost+found`.
fn check_empty(out: &Path) -> Result<(), StagingError> {
    let is_lost_and_found = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            entry.file_name() == LOST_AND_FOUND && entry.file_type().is_ok_and(|kind| kind.is_dir())
        })
    };
    let is_empty = match fs::read_dir(out) {
        Ok(mut entries) => entries.all(is_lost_and_found),
        Err(e) if e.kind() == ErrorKind::NotADirectory => false,
        Err(e) => return Err(StagingError::io("list", out)(e)),
    };
    if is_empty { Ok(()) } else { Err(StagingError::Occupied { path: out.to_path_buf() }) }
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
    pub(crate) fn publish(mut self) -> Result<PathBuf, StagingError> {
        let Target { path, parent } = self.target.clone();
        let is_inside = self.directory.starts_with(&path);
        restart::forbid();
        // Unregister the directory first, so that an exit cannot delete it while it is being moved.
        drop(self.on_exit.take());

        // A rename replaces only an empty directory. The target is not empty if the staging directory is inside it.
        let moved =
            if is_inside { move_entries(&self.directory, &path) } else { fs::rename(&self.directory, &path) };
        moved.map_err(StagingError::io("create", &path))?;
        self.is_published = true;

        let changed = if is_inside { &path } else { &parent };
        File::open(changed)
            .and_then(|changed| changed.sync_all())
            .map_err(StagingError::io("sync", changed))?;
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

impl From<StagingError> for Failure {
    fn from(error: StagingError) -> Self {
        Self::Input(error.to_string())
    }
}

/// Prepares an `--out` directory that is filled in place. It must be new or empty, and outside a broker's log directory.
pub(crate) fn create_empty_directory(out: &Path) -> Result<(), Failure> {
    let absolute = std::path::absolute(out).map_err(StagingError::io("open", out))?;
    let existing = absolute.ancestors().find_map(|path| fs::canonicalize(path).ok()).unwrap_or_default();
    check_outside_log_directories(out, &existing, &[])?;
    fs::create_dir_all(out).map_err(StagingError::io("create", out))?;
    Ok(check_empty(out)?)
}

/// Refuses an `--out` whose `canonical` path is in one of `inputs` or in a broker's log directory. A broker does not
/// start if its log directory contains a directory that is not a partition.
pub(crate) fn check_outside_log_directories(
    out: &Path,
    canonical: &Path,
    inputs: &[PathBuf],
) -> Result<(), Failure> {
    let is_log_directory =
        |dir: &&Path| inputs.iter().any(|input| input == dir) || dir.join("meta.properties").exists();
    let Some(dir) = canonical.ancestors().find(is_log_directory) else { return Ok(()) };
    let out = out.display();
    let dir = dir.display();
    Err(Failure::Usage(format!("--out {out} is inside the log directory {dir}; choose a path outside it")))
}
