//! The reason why a scan rejects a batch or record. The slow path adds the file and position to make an `Error` of it.

use crate::format::error::Reason;

/// Why a batch or record cannot be used.
pub(crate) enum ScanError {
    Corrupt(Reason),
    /// A limit, or a codec that this build lacks.
    Unsupported(String),
    /// A record version that Kafka cannot load either.
    UnknownVersion(String),
}

impl ScanError {
    /// As [`Error::is_data_error`](crate::Error::is_data_error).
    pub(crate) fn is_data_error(&self) -> bool {
        !matches!(self, Self::Unsupported(_))
    }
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
            Self::Unsupported(reason) | Self::UnknownVersion(reason) => f.write_str(reason),
        }
    }
}
