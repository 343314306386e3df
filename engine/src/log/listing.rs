//! A listing of a partition's segments and checkpoints, for readers that do not open the log.

use std::path::PathBuf;
use std::time::Duration;

use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};

/// A segment as it was when the partition directory was listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Base offset, from the name.
    pub base_offset: Offset,
    /// The `.log` file; still called `.log.swap` if a replacement was not finished.
    pub path: PathBuf,
    /// Its length in bytes.
    pub len: u64,
    /// Whether its `.index` exists; a broker recovers a segment without one.
    pub has_index: bool,
}

/// A partition's entry in the recovery point checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecoveryPoint {
    /// There is no such file.
    #[default]
    Absent,
    /// Everything below this offset was flushed; 0 for a partition that the file does not name.
    At(Offset),
    /// The file is unreadable. A broker uses 0.
    Unreadable,
}

impl RecoveryPoint {
    /// The offset from which a broker recovers.
    pub fn as_broker(self) -> Offset {
        match self {
            Self::At(offset) => offset,
            Self::Absent | Self::Unreadable => Offset(0),
        }
    }
}

/// How the log was last shut down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryState {
    /// Whether the log directory has a clean shutdown marker. If so, a torn tail is not tolerated.
    pub clean_shutdown: bool,
    /// The recovery point.
    pub recovery_point: RecoveryPoint,
}

/// The segments of a partition when it was listed. To read them while the log may change, use
/// [`LogDir::pin`](crate::log_dir::LogDir::pin).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogListing {
    /// The partition.
    pub topic_partition: TopicPartition,
    /// The partition directory.
    pub directory: PathBuf,
    /// Segments by ascending base offset; empty for a directory without any.
    pub segments: Vec<SegmentInfo>,
    /// Log start offset of the checkpoint file, if it names the partition.
    pub log_start_checkpoint: Option<Offset>,
    /// How the log was closed.
    pub recovery: RecoveryState,
}

impl LogListing {
    /// Smallest offset that a reader may ask for: the checkpoint, or the first base offset where that is larger.
    pub fn log_start_offset(&self) -> Offset {
        let first = self.segments.first().map_or(Offset(0), |segment| segment.base_offset);
        self.log_start_checkpoint.map_or(first, |start| start.max(first))
    }

    /// The total size of the segments in bytes.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.len).sum()
    }
}

/// Repeats `read` while it fails with [`Error::Changed`]: up to 13 attempts, with pauses of 0.4 s in total. Each attempt must
/// list the log again.
///
/// # Errors
/// The error of the last attempt.
pub fn retry_if_changed<T>(mut read: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    for pause_ms in [0, 1, 2, 4, 8, 16, 32, 64, 64, 64, 64, 64] {
        match read() {
            Err(Error::Changed { path, .. }) => {
                tracing::debug!(?path, "the log changed while it was read; retrying")
            }
            result => return result,
        }
        std::thread::sleep(Duration::from_millis(pause_ms));
    }
    read()
}
