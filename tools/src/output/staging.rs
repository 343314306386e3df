//! Creates a directory and its contents atomically.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// The directory could not be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StagingError {
    /// The path is occupied.
    #[error("{} is not an empty directory: choose a new or empty one", path.display())]
    Occupied {
        /// As given.
        path: PathBuf,
    },
    /// The operating system refused.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The failed operation, as a verb.
        operation: &'static str,
        /// On which file or directory.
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
                let mut entries = match fs::read_dir(&found) {
                    Ok(entries) => entries,
                    Err(e) if e.kind() == ErrorKind::NotADirectory => return Err(occupied()),
                    Err(e) => return Err(StagingError::io("list", out)(e)),
                };
                if entries.next().is_some() {
                    return Err(occupied());
                }
                // Renaming over a mount point would fail only at the end.
                let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
                if found.parent().is_some_and(|parent| device(parent) != device(&found)) {
                    return Err(StagingError::io("replace the mount point", out)(
                        ErrorKind::ResourceBusy.into(),
                    ));
                }
                found
            }
            // A dangling symlink counts as occupied.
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

    /// Creates a staging directory next to the target.
    pub(crate) fn stage(self, doing: &str) -> Result<Staging, StagingError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let directory = self.parent.join(format!(".{name}.{doing}-{}", std::process::id()));
        fs::create_dir(&directory).map_err(StagingError::io("create", &directory))?;
        Ok(Staging { directory, target: self, is_published: false })
    }
}

/// A directory that is deleted on drop unless it was published.
#[derive(Debug)]
pub(crate) struct Staging {
    directory: PathBuf,
    target: Target,
    is_published: bool,
}

impl Staging {
    /// The directory to work in.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Durably renames the directory to its target. Its contents must already be synced.
    pub(crate) fn publish(mut self) -> Result<PathBuf, StagingError> {
        let Target { path, parent } = self.target.clone();
        // Takes the place of an empty directory, and of nothing else.
        fs::rename(&self.directory, &path).map_err(StagingError::io("create", &path))?;
        self.is_published = true;
        let synced = File::open(&parent).and_then(|parent| parent.sync_all());
        synced.map_err(StagingError::io("sync", &parent))?;
        Ok(path)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.is_published {
            // The error that led here is the one to report.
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
    let mut entries = fs::read_dir(out).map_err(StagingError::io("list", out))?;
    match entries.next() {
        Some(_) => Err(StagingError::Occupied { path: out.to_path_buf() }.into()),
        None => Ok(()),
    }
}

/// Refuses an `--out` whose `canonical` path is in one of `inputs` or in a broker's log directory. A broker does not
/// start if that contains a directory other than a partition.
pub(crate) fn check_outside_log_directories(
    out: &Path,
    canonical: &Path,
    inputs: &[PathBuf],
) -> Result<(), Failure> {
    let is_log_directory =
        |dir: &&Path| inputs.iter().any(|input| input == dir) || dir.join("meta.properties").exists();
    canonical.ancestors().find(is_log_directory).map_or(Ok(()), |dir| {
        let (out, dir) = (out.display(), dir.display());
        Err(Failure::Usage(format!(
            "--out {out} is inside the log directory {dir}; choose a path outside it"
        )))
    })
}
