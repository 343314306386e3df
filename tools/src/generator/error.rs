//! The ways in which generating a log can fail.

use std::io;
use std::path::PathBuf;

use crate::output::destination::OutputError;

/// A generator error. Nothing was changed unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GenerateError {
    /// The specification is invalid, or the output would do harm where it is.
    #[error("{0}")]
    Spec(String),
    /// The output exists and is not an empty directory.
    #[error("{} is not an empty directory: choose a new or empty one", path.display())]
    Occupied {
        /// The output as given.
        path: PathBuf,
    },
    /// A running broker holds the directory.
    #[error("a running broker holds {}: stop it first", path.display())]
    Held {
        /// The log directory.
        path: PathBuf,
    },
    /// The broker's transaction log cannot be replaced.
    #[error("cannot generate into {}: {reason}", path.display())]
    Unfit {
        /// A file or directory.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// An I/O error.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The broker's files were only partly replaced. Repeat the call or restore the backup before starting the broker.
    #[error("the files in {} were only partly replaced; run it again before starting the broker: {source}", path.display())]
    HalfReplaced {
        /// The log directory.
        path: PathBuf,
        /// The cause.
        source: Box<GenerateError>,
    },
    /// The engine could not read or write the log directory.
    #[error(transparent)]
    Engine(#[from] redrive::Error),
    /// The observer cancelled the run.
    #[error("cancelled")]
    Cancelled,
}

impl GenerateError {
    /// Returns a function for `map_err` that makes an [`Io`](Self::Io) error.
    pub(super) fn io(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { operation, path, source }
    }
}

impl From<OutputError> for GenerateError {
    fn from(error: OutputError) -> Self {
        match error {
            OutputError::InLogDirectory { .. } | OutputError::Shared { .. } => Self::Spec(error.to_string()),
            OutputError::Occupied { path } => Self::Occupied { path },
            OutputError::Io { operation, path, source } => Self::Io { operation, path, source },
        }
    }
}
