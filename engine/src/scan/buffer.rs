//! The buffer into which a scan reads a part of a segment, when the file is neither mapped nor read by direct I/O.

use super::scan::{ScanWindow, WINDOW_SLACK};
use crate::io::StorageFile;
use crate::io::storage::read_full_at;
use crate::machine::cpu::BLOCK;

/// A buffered range of a file, which grows at its end.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    /// The position in the file of the first buffered byte.
    pub(crate) start: u64,
    bytes: Vec<u8>,
    /// Where the data starts in `bytes`. It starts at a cache line boundary, where the kernel copies fastest.
    skip: usize,
    filled: usize,
}

impl ReadBuffer {
    /// The buffered bytes.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[self.skip..][..self.filled]
    }

    /// Like [`fill`](Self::fill), and returns the bytes as a window. Spare bytes follow them, so that the fast path can
    /// load past the last batch without making a copy.
    pub(crate) fn fill_window(
        &mut self,
        file: &dyn StorageFile,
        count: usize,
    ) -> std::io::Result<ScanWindow<'_>> {
        self.reserve(count + WINDOW_SLACK);
        self.fill(file, count)?;
        Ok(ScanWindow { bytes: &self.bytes[self.skip..], len: self.filled, at: self.start })
    }

    fn reserve(&mut self, count: usize) {
        if self.bytes.len() < self.skip + count {
            // Add a margin, because successive requests differ by a few bytes and would each allocate again.
            let mut bytes = vec![0; BLOCK + count + count / 32];
            // The distance to the next cache line boundary.
            let skip = bytes.as_ptr().addr().wrapping_neg() % BLOCK;
            bytes[skip..][..self.filled].copy_from_slice(self.bytes());
            self.bytes = bytes;
            self.skip = skip;
        }
    }

    /// Empties the buffer and moves it to a position.
    pub(crate) fn begin(&mut self, start: u64) {
        self.start = start;
        self.filled = 0;
    }

    /// Reads until the buffer has `count` bytes or the file ends.
    ///
    /// # Errors
    /// Any read error. An early end of file is not an error.
    pub(crate) fn fill(&mut self, file: &dyn StorageFile, count: usize) -> std::io::Result<()> {
        self.reserve(count);
        let from = self.filled.min(count);
        self.filled =
            from + read_full_at(file, self.start + from as u64, &mut self.bytes[self.skip..][from..count])?;
        Ok(())
    }
}
