//! The reasons why a checkpoint cannot be used. None of them is fatal: the load then reads the log instead.

use std::io;

use crate::format::error::Error;
use crate::format::types::Offset;

/// Why a checkpoint cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("there is no checkpoint file")]
    Absent,
    #[error("the file cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("the file has format version {0}, which this release cannot read")]
    Version(u32),
    #[error("the file is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("the log start offset has moved from {0} to {1}")]
    LogStart(Offset, Offset),
    #[error("the segment at offset {0} {1}")]
    Segment(Offset, &'static str),
    #[error("{0}")]
    Unsuitable(&'static str),
    #[error(transparent)]
    Log(#[from] Error),
}

impl From<bytes::TryGetError> for Mismatch {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Corrupt("a field is truncated")
    }
}
