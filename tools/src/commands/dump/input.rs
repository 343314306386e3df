//! File access for `dump`. Files are never mapped, because a running broker may truncate them.

use std::io;
use std::path::Path;

use redrive::batch::{FrameError, FramePrefix, PREFIX_LEN};
use redrive::internals::{SegmentReader, read_small};
use redrive::io::{FileSystem, Storage};

use super::event::ScanError;

/// The number of bytes that are read at once. For a larger batch, the buffer grows to the batch's size.
const WINDOW_BYTES: usize = 1 << 20;

/// The size limit for index, snapshot and checkpoint files, which are read whole. Kafka's indexes have 10 MiB.
const WHOLE_BYTES_MAX: usize = 256 << 20;

/// The position of the magic byte, which is the same in every message format.
pub(super) const MAGIC_AT: usize = 16;

/// Reads an index, snapshot or checkpoint file whole.
///
/// # Errors
/// [`ScanError::Unreadable`].
pub(super) fn read_whole(path: &Path) -> Result<Vec<u8>, ScanError> {
    read_small(&FileSystem, path, WHOLE_BYTES_MAX).map_err(|source| unreadable(path, source))
}

fn unreadable(path: &Path, source: io::Error) -> ScanError {
    ScanError::Unreadable { path: path.to_path_buf(), source }
}

/// A log file, read through a buffer of `WINDOW_BYTES`.
#[derive(Debug)]
pub(super) struct LogFile(SegmentReader);

/// The content at a byte position of a log.
#[derive(Debug)]
pub(super) enum Found<'a> {
    /// A whole batch, with its magic, which is 0 or higher. A magic above 2 is read like 2.
    Batch { bytes: &'a [u8], magic: i8 },
    /// A whole message with a negative magic and this offset field.
    NegativeMagic { offset: i64 },
    /// The end of the batches. `left` bytes remain, and `fault` says why they are not a whole batch.
    End { left: u64, fault: Option<FrameError> },
    /// Bytes that cannot be a batch.
    Bad(FrameError),
}

impl LogFile {
    /// # Errors
    /// [`ScanError::Unreadable`].
    pub(super) fn open(path: &Path) -> Result<Self, ScanError> {
        let file = FileSystem.open(path).map_err(|source| unreadable(path, source))?;
        let len = file.size().map_err(|source| unreadable(path, source))?;
        Ok(Self(SegmentReader::unbounded(file, path, len, WINDOW_BYTES)))
    }

    pub(super) fn len(&self) -> u64 {
        self.0.len()
    }

    /// The offset field of the first batch, or 0 if there is none. Every format begins with that field. In a compressed
    /// message before magic 2, it holds the offset of the last inner message.
    ///
    /// # Errors
    /// [`ScanError::Unreadable`].
    pub(super) fn first_offset(&mut self) -> Result<i64, ScanError> {
        Ok(match self.batch_at(0, u64::MAX)? {
            Found::Batch { bytes, .. } => bytes.first_chunk().map_or(0, |offset| i64::from_be_bytes(*offset)),
            Found::NegativeMagic { offset } => offset,
            Found::End { .. } | Found::Bad(_) => 0,
        })
    }

    /// Reads the batch at `position`, treating `end` as the end of the file.
    ///
    /// Checks follow the order of Kafka's FileLogInputStream: a short header ends the scan, a length that is too small
    /// is an error, and a batch that extends past the end ends the scan.
    pub(super) fn batch_at(&mut self, position: u64, end: u64) -> Result<Found<'_>, ScanError> {
        let left = end.min(self.0.len()).saturating_sub(position);
        if left <= PREFIX_LEN as u64 {
            let missing = PREFIX_LEN as u64 + 1 - left;
            let fault = (left > 0).then_some(FrameError::Incomplete { left, missing });
            return Ok(Found::End { left, fault });
        }

        let mut prefix = [0; PREFIX_LEN];
        prefix.copy_from_slice(self.0.bytes_at(position, PREFIX_LEN as u64)?);
        let magic = prefix[MAGIC_AT].cast_signed();
        // Kafka's tool accepts an unknown magic, so find the size as for the nearest known magic.
        prefix[MAGIC_AT] = magic.clamp(0, 2).cast_unsigned();

        match FramePrefix::parse(&prefix, left) {
            Ok(_) if magic < 0 => {
                let [o0, o1, o2, o3, o4, o5, o6, o7, ..] = prefix;
                Ok(Found::NegativeMagic { offset: i64::from_be_bytes([o0, o1, o2, o3, o4, o5, o6, o7]) })
            }
            Ok(FramePrefix { size, .. }) => {
                let bytes = self.0.bytes_at(position, size)?;
                Ok(Found::Batch { bytes, magic })
            }
            Err(fault @ FrameError::Incomplete { .. }) => Ok(Found::End { left, fault: Some(fault) }),
            Err(fault) => Ok(Found::Bad(fault)),
        }
    }
}
