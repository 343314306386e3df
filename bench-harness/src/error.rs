//! Benchmark errors.

use std::io;
use std::path::{Path, PathBuf};

use redrive_tools::generate::GenerateError;

/// A failed measurement.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BenchError {
    /// An I/O operation failed.
    #[error("cannot {operation} {path}: {source}")]
    Io {
        /// The operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A scenario, result or log is invalid.
    #[error("{path}: {reason}")]
    Content {
        /// The input's path or name.
        path: String,
        /// The cause.
        reason: String,
    },
    /// The log could not be generated.
    #[error("cannot generate the scenario's log: {0}")]
    Generate(#[from] GenerateError),
    /// A load failed or returned a wrong result.
    #[error("{0}")]
    Load(String),
    /// A broker could not be measured.
    #[error("cannot measure the broker: {0}")]
    Broker(String),
}

impl BenchError {
    /// For `map_err`: adds what was being done.
    pub fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, path: path.to_path_buf(), source }
    }

    /// For `map_err` of a parser: adds the input's path or name.
    pub(crate) fn content<E: std::fmt::Display>(path: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |reason| Self::Content { path: path.into(), reason: reason.to_string() }
    }
}

/// The result of a scenario or of one of its steps.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
