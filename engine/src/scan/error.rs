//! The reason why a scan rejects a batch or record. The slow path adds the file and position to make an `Error` of it.

use crate::error::Reason;

/// Why a batch or record cannot be used.
pub(crate) enum ScanError {
    Corrupt(Reason),
    Unsupported(String),
}

impl<R: Into<Reason>> From<R> for ScanError {
    fn from(reason: R) -> Self {
        Self::Corrupt(reason.into())
    }
}

impl std::fmt::Display for ScanError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Corrupt(reason) => reason.fmt(f),
            Self::Unsupported(reason) => f.write_str(reason),
        }
    }
}
