//! Sequential reading of a `.log` file, by memory mapping or positioned reads. It needs no index and no open log, so
//! tools use it on files that a broker owns.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::batch::cursor::{BatchCursor, FrameAt};
use crate::format::batch::{FrameError, FramePrefix, HEADER_LEN};
use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::types::Offset;
use crate::sys::io::storage::read_full_at;
use crate::sys::io::{Region, Storage, StorageFile};

/// The I/O mode of a [`SegmentReader`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Memory mapping. It is zero-copy, but the file must not be truncated concurrently.
    Mapped,
    /// Positioned reads into a buffer, which grows for a larger batch.
    Positioned {
        /// Size in bytes of the buffer.
        buffer_bytes: usize,
    },
}

/// The result of [`SegmentReader::next`].
#[derive(Clone, Debug)]
pub enum Next<'a> {
    /// A batch. The reader has advanced past it.
    Frame(FrameAt<'a>),
    /// The last batch ended exactly at the end of the file.
    End,
    /// The bytes here are not a batch. The reader stays in place until [`SegmentReader::skip_to`].
    Bad(FrameError),
}

/// Reads the batches of one segment in order. It holds one descriptor, and one mapping or buffer.
#[derive(Debug)]
pub struct SegmentReader {
    source: ReaderFile,
    position: u64,
    window: ReadWindow,
}

/// The open file, with what an error needs to name it.
#[derive(Debug)]
struct ReaderFile {
    path: PathBuf,
    base_offset: Offset,
    file: Arc<dyn StorageFile>,
    len: u64,
}

/// The part of the file that is in memory.
#[derive(Debug)]
enum ReadWindow {
    Mapped(Region),
    Buffer(Buffer),
}

#[derive(Debug, Default)]
struct Buffer {
    /// The file position of the buffer's first byte.
    start: u64,
    /// Only the first `filled` bytes are valid. The vector never shrinks, so that each byte is zeroed only once.
    bytes: Vec<u8>,
    filled: usize,
    /// Bytes to read at once.
    read_bytes: usize,
}

impl SegmentReader {
    /// Opens a segment that had `len` bytes when it was listed. Later appends are ignored.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] if the file has become shorter, or is larger than any segment can be.
    pub fn open(
        storage: &dyn Storage,
        path: &Path,
        base_offset: Offset,
        len: u64,
        access: Access,
    ) -> Result<Self, Error> {
        let file = storage.open(path).map_err(Error::io("open", path))?;
        let source = ReaderFile { path: path.to_path_buf(), base_offset, file: file.into(), len };
        if len > i32::MAX as u64 {
            return Err(source.corrupt(0, Reason::SegmentTooLarge(len)));
        }

        // Check that the file still has `len` bytes. Its id usually includes the length that it had when it was opened,
        // so no system call is needed. If the file shrinks later, a read detects that.
        let len_at_open = source.file.id().and_then(|id| id.len_then());
        let is_known_to_be_long_enough = len_at_open.is_some_and(|found| found >= len);
        if !is_known_to_be_long_enough {
            source.check_not_shrunk(0)?;
        }

        let window = match access {
            // An empty file cannot be mapped.
            Access::Mapped if len > 0 => {
                let region = source.file.map_prefix(len).map_err(Error::io("map", path))?;
                if (region.len() as u64) < len {
                    return Err(
                        source.corrupt(0, Reason::Shrunk { expected: len, found: region.len() as u64 })
                    );
                }
                ReadWindow::Mapped(region)
            }
            Access::Mapped => ReadWindow::Mapped(Region::from(Vec::new())),
            Access::Positioned { buffer_bytes } => {
                ReadWindow::Buffer(Buffer { read_bytes: buffer_bytes.max(HEADER_LEN), ..Buffer::default() })
            }
        };
        Ok(Self { source, position: 0, window })
    }

    /// Uses positioned reads on an open file, which may be larger than a valid segment.
    pub fn unbounded(file: Box<dyn StorageFile>, path: &Path, len: u64, read_bytes: usize) -> Self {
        Self::of_open(file.into(), path.to_path_buf(), Offset(0), len, read_bytes)
    }

    /// Uses positioned reads on the first `len` bytes of a segment that is open already.
    pub(super) fn of_open(
        file: Arc<dyn StorageFile>,
        path: PathBuf,
        base_offset: Offset,
        len: u64,
        read_bytes: usize,
    ) -> Self {
        let source = ReaderFile { path, base_offset, file, len };
        Self { source, position: 0, window: ReadWindow::Buffer(Buffer { read_bytes, ..Buffer::default() }) }
    }

    /// The file.
    pub fn path(&self) -> &Path {
        &self.source.path
    }

    /// The open file, for random access.
    pub fn file(&self) -> &dyn StorageFile {
        &*self.source.file
    }

    /// The number of bytes that the reader covers.
    pub fn len(&self) -> u64 {
        self.source.len
    }

    /// Whether the segment has no bytes.
    pub fn is_empty(&self) -> bool {
        self.source.len == 0
    }

    /// The byte position of the next batch.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The mapped bytes of the segment; `None` if it is read by position.
    pub fn mapped(&self) -> Option<Region> {
        match &self.window {
            // A broker may have appended to the file since it was listed.
            ReadWindow::Mapped(region) => Some(region.slice(..self.source.len as usize)),
            ReadWindow::Buffer(_) => None,
        }
    }

    /// The error for a segment that has shrunk to `found` bytes.
    pub(crate) fn shrunk(&self, found: u64) -> Error {
        self.source.corrupt(self.position, Reason::Shrunk { expected: self.source.len, found })
    }

    /// Seeks to a byte position, at most the end.
    pub fn skip_to(&mut self, position: u64) {
        self.position = position.min(self.source.len);
    }

    /// Returns up to `count` raw bytes at `position`, fewer at the end of the segment, without moving the reader.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub fn bytes_at(&mut self, position: u64, count: u64) -> Result<&[u8], Error> {
        let position = position.min(self.source.len);
        self.window.bytes(&self.source, position, count.min(self.source.len - position))
    }

    /// The next batch. Costs no copy over a mapping, and one copy by positioned reads.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::Corrupt`] if the file shrinks. Invalid bytes are reported as [`Next::Bad`].
    #[expect(
        clippy::should_implement_trait,
        reason = "the batch borrows the reader, which Iterator cannot say"
    )]
    #[inline]
    pub fn next(&mut self) -> Result<Next<'_>, Error> {
        let position = self.position;
        let left = self.source.len - position;
        if left == 0 {
            return Ok(Next::End);
        }
        let header = self.window.bytes(&self.source, position, (HEADER_LEN as u64).min(left))?;
        let FramePrefix { size, .. } = match FramePrefix::parse(header, left) {
            Ok(prefix) => prefix,
            Err(fault) => return Ok(Next::Bad(fault)),
        };
        let bytes = self.window.bytes(&self.source, position, size)?;
        match BatchCursor::new(bytes, 0).next() {
            Ok(found) => {
                self.position += size;
                // The cursor has seen only this batch, so give the result its position in the file.
                Ok(found.map_or(Next::End, |found| Next::Frame(FrameAt { position, ..found })))
            }
            Err(fault) => Ok(Next::Bad(fault)),
        }
    }

    /// Checks that the file was not truncated while it was read. Call it after the last batch.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the file has shrunk; [`Error::Io`].
    pub fn check_not_shrunk(&self) -> Result<(), Error> {
        self.source.check_not_shrunk(self.position)
    }
}

impl ReaderFile {
    /// Fails if the file has fewer than `len` bytes. `position` is used only in the error.
    fn check_not_shrunk(&self, position: u64) -> Result<(), Error> {
        let found = self.file.size().map_err(Error::io("get the size of", &self.path))?;
        if found < self.len {
            return Err(self.corrupt(position, Reason::Shrunk { expected: self.len, found }));
        }
        Ok(())
    }

    fn corrupt(&self, position: u64, reason: Reason) -> Error {
        corrupt(self.path.clone(), position, self.base_offset, reason)
    }
}

/// The error for a corrupt batch or segment file. It includes what a broker would do with the file, if that is known.
pub(crate) fn corrupt(path: PathBuf, position: u64, offset: Offset, reason: Reason) -> Error {
    let broker = match reason {
        Reason::SegmentTooLarge(_) => BrokerView::RefusesToLoad,
        _ => BrokerView::Unknown,
    };
    Corruption { path, offset, position, reason, transactional_id: None, broker }.into_error()
}

impl ReadWindow {
    /// Returns `count` bytes of the file from `position` on. The range must be within the file's length.
    #[inline]
    fn bytes(&mut self, source: &ReaderFile, position: u64, count: u64) -> Result<&[u8], Error> {
        match self {
            Self::Mapped(region) => Ok(&region[position as usize..(position + count) as usize]),
            Self::Buffer(buffer) => {
                if position < buffer.start || position + count > buffer.start + buffer.filled as u64 {
                    buffer.refill(source, position, count)?;
                }
                let from = (position - buffer.start) as usize;
                Ok(&buffer.bytes[from..from + count as usize])
            }
        }
    }
}

impl Buffer {
    /// Makes the buffer begin at `position` and hold at least `count` bytes from there.
    fn refill(&mut self, source: &ReaderFile, position: u64, count: u64) -> Result<(), Error> {
        // Keep the bytes that are already buffered, by moving them to the front.
        let kept = match position.checked_sub(self.start) {
            Some(skip) if skip < self.filled as u64 => {
                self.bytes.copy_within(skip as usize..self.filled, 0);
                self.filled - skip as usize
            }
            _ => 0,
        };
        self.start = position;
        self.filled = kept;

        let want = (self.read_bytes as u64).max(count).min(source.len - position) as usize;
        if self.bytes.len() < want {
            self.bytes.resize(want, 0);
        }
        self.filled += read_full_at(&*source.file, position + kept as u64, &mut self.bytes[kept..want])
            .map_err(Error::io("read", &source.path))?;
        if self.filled < want {
            let found = position + self.filled as u64;
            return Err(source.corrupt(position, Reason::Shrunk { expected: source.len, found }));
        }
        Ok(())
    }
}
