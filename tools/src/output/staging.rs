//! A new directory that gets its content in one step.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// Why there is no new directory. Its text is one sentence.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StagingError {
    /// There is something already.
    #[error("{} is not an empty directory, and nothing is overwritten", path.display())]
    Occupied {
        /// As given.
        path: PathBuf,
    },
    /// The operating system refused.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// What was tried, as a verb.
        operation: &'static str,
        /// On which file or folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl StagingError {
    fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { operation, path, source }
    }
}

/// Where a new directory goes, links followed: nothing is there, or an empty folder.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    path: PathBuf,
    parent: PathBuf,
}

impl Target {
    /// Looks at the place; the folder above it must be there.
    ///
    /// # Errors
    /// [`StagingError`]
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
                // What is mounted there cannot be replaced, and that would be found out last.
                let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
                if found.parent().is_some_and(|parent| device(parent) != device(&found)) {
                    return Err(StagingError::io("replace the mount point", out)(
                        ErrorKind::ResourceBusy.into(),
                    ));
                }
                found
            }
            // A link that leads nowhere is there, too.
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

    /// Makes a folder beside it to work in; its name says what is being done.
    ///
    /// # Errors
    /// [`StagingError::Io`]
    pub(crate) fn stage(self, doing: &str) -> Result<Staging, StagingError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let folder = self.parent.join(format!(".{name}.{doing}-{}", std::process::id()));
        fs::create_dir(&folder).map_err(StagingError::io("create", &folder))?;
        Ok(Staging { folder, target: self, is_published: false })
    }
}

/// A folder that goes away with its content, unless it was published.
#[derive(Debug)]
pub(crate) struct Staging {
    folder: PathBuf,
    target: Target,
    is_published: bool,
}

impl Staging {
    /// The folder to work in.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Gives the folder its name, and returns that once it is on the device. What is in it must be there already.
    ///
    /// # Errors
    /// [`StagingError::Io`]
    pub(crate) fn publish(mut self) -> Result<PathBuf, StagingError> {
        let Target { path, parent } = self.target.clone();
        // Takes the place of an empty directory, and of nothing else.
        fs::rename(&self.folder, &path).map_err(StagingError::io("create", &path))?;
        self.is_published = true;
        let synced = File::open(&parent).and_then(|parent| parent.sync_all());
        synced.map_err(StagingError::io("sync", &parent))?;
        Ok(path)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.is_published {
            // There is no better place to say that it could not be removed than the error that led here.
            let _ = fs::remove_dir_all(&self.folder);
        }
    }
}

impl From<StagingError> for Failure {
    fn from(error: StagingError) -> Self {
        Self::Input(error.to_string())
    }
}
