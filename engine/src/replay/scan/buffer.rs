//! A buffer for positioned reads.

use crate::io::StorageFile;
use crate::io::storage::read_full_at;

/// A buffered range of a file, which grows at its end.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    /// Byte position of the first byte.
    pub(crate) start: u64,
    bytes: Vec<u8>,
    filled: usize,
}

impl ReadBuffer {
    /// The buffered bytes.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    /// Empties the buffer and moves it to a position.
    pub(crate) fn begin(&mut self, start: u64) {
        (self.start, self.filled) = (start, 0);
    }

    /// Reads until the buffer has `count` bytes or the file ends.
    ///
    /// # Errors
    /// Any read error. An early end of file is not one.
    pub(crate) fn fill(&mut self, file: &dyn StorageFile, count: usize) -> std::io::Result<()> {
        if self.bytes.len() < count {
            self.bytes.resize(count, 0);
        }
        let from = self.filled.min(count);
        self.filled = from + read_full_at(file, self.start + from as u64, &mut self.bytes[from..count])?;
        Ok(())
    }
}
