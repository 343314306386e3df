//! The buffer into which a scan reads a part of a segment, when the file is neither mapped nor read by direct I/O.

use super::scan::{ScanWindow, WINDOW_SLACK};
use crate::sys::io::StorageFile;
use crate::sys::io::storage::read_full_at;
use crate::sys::machine::cpu::BLOCK;

/// A buffered range of a file, which grows at its end.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    /// The position in the file of the first buffered byte.
    pub(crate) start: u64,
    bytes: Vec<u8>,
    /// The unused bytes at the front of `bytes`. They make the data start at a cache line boundary, where the kernel
    /// copies fastest.
    padding: usize,
    /// The number of buffered bytes.
    filled: usize,
}

impl ReadBuffer {
    /// The buffered bytes.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[self.padding..][..self.filled]
    }

    /// Like [`fill`](Self::fill), and returns the bytes as a window to scan. `WINDOW_SLACK` spare bytes follow them, so
    /// that the scan's fast path can load past the last batch without making a copy.
    pub(crate) fn fill_window(
        &mut self,
        file: &dyn StorageFile,
        count: usize,
    ) -> std::io::Result<ScanWindow<'_>> {
        self.reserve(count + WINDOW_SLACK);
        self.fill(file, count)?;
        Ok(self.window())
    }

    /// The buffered bytes, followed by whatever spare bytes the buffer has.
    pub(crate) fn window(&self) -> ScanWindow<'_> {
        ScanWindow { bytes: &self.bytes[self.padding..], len: self.filled, at: self.start }
    }

    /// Makes space for `count` bytes, and keeps those that are buffered.
    fn reserve(&mut self, count: usize) {
        if self.bytes.len() < self.padding + count {
            // Add a margin, because successive requests differ by a few bytes and would each allocate again.
            let mut bytes = vec![0; BLOCK + count + count / 32];
            // The distance to the next cache line boundary. A cache line has `BLOCK` bytes.
            let padding = bytes.as_ptr().addr().wrapping_neg() % BLOCK;
            bytes[padding..][..self.filled].copy_from_slice(self.bytes());
            self.bytes = bytes;
            self.padding = padding;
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
        let kept = self.filled.min(count);
        let unfilled = &mut self.bytes[self.padding..][kept..count];
        let read = read_full_at(file, self.start + kept as u64, unfilled)?;
        self.filled = kept + read;
        Ok(())
    }
}
