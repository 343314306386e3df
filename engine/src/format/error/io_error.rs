//! Converts errors to [`io::Error`], for callers whose traits require that type.

use std::io::{self, ErrorKind};

use super::error::Error;
use crate::format::batch::BuildError;

impl Error {
    /// The closest kind of [`io::Error`]. A failed system call keeps its own kind.
    pub(crate) fn io_kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } | Self::Threads { source, .. } => source.kind(),
            Self::Config { .. }
            | Self::NotALogDirectory { .. }
            | Self::ClusterMismatch { .. }
            | Self::InconsistentTopicId { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::NegativeOffset { .. } => ErrorKind::InvalidInput,
            Self::Refused { cause, .. } => cause.io_kind(),
            Self::NoPartitions { .. } => ErrorKind::NotFound,
            Self::IoUnavailable { .. } | Self::Unsupported { .. } => ErrorKind::Unsupported,
            Self::Memory { .. } => ErrorKind::OutOfMemory,
            Self::LogTooLong { .. } => ErrorKind::FileTooLarge,
            Self::HeldByBroker { .. } => ErrorKind::ResourceBusy,
            Self::NeedsRecovery { .. }
            | Self::Index { .. }
            | Self::Changed { .. }
            | Self::Corrupt(_)
            | Self::MissingRecords(_)
            | Self::Inconsistent { .. }
            | Self::EndsBelowLogStart { .. }
            | Self::Checkpoint { .. }
            | Self::DuplicatePartition { .. }
            | Self::NotRead { .. }
            | Self::Incomplete { .. }
            | Self::NotLoaded { .. } => ErrorKind::InvalidData,
            // A cancellation is not `Interrupted`, which callers take as a reason to retry at once.
            Self::Cancelled
            | Self::Background { .. }
            | Self::Poisoned { .. }
            | Self::Closed { .. }
            | Self::CleaningDiffers { .. }
            | Self::Panicked { .. } => ErrorKind::Other,
        }
    }
}

/// A failed system call keeps its kind, a wrong argument is `InvalidInput`, and damage is `InvalidData`.
/// `io::Error::downcast` returns the original.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.io_kind(), error)
    }
}

/// The kind is `InvalidInput`.
impl From<BuildError> for io::Error {
    fn from(error: BuildError) -> Self {
        Self::new(ErrorKind::InvalidInput, error)
    }
}
