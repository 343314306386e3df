//! Replication errors.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::StoreError;

pub(super) type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The flags, a request, or the contents of the directory are not acceptable.
    #[error("{0}")]
    Invalid(String),
    #[error("no leader is available; check that a majority of the nodes is running")]
    NoLeader,
    #[error("replication stopped: {0}")]
    Stopped(String),
    #[error("{path:?}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The cause of a [`StoreError::DiskFull`], whose own advice is for a program that embeds the store.
    #[error("the disk is full: {0}")]
    DiskFull(Arc<redrive::Error>),
    #[error(transparent)]
    Store(StoreError),
    #[error(transparent)]
    Log(#[from] redrive::Error),
}

impl Error {
    pub(super) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        |source| Self::File { path: path.to_owned(), source }
    }

    pub(super) fn stopped(reason: impl ToString) -> Self {
        Self::Stopped(reason.to_string())
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::DiskFull(cause) => Self::DiskFull(cause),
            error => Self::Store(error),
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error.to_string())
    }
}
