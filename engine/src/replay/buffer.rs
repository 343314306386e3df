//! A buffer for positioned reads.

use crate::io::{StorageFile, read_full_at};

/// A buffer of a file in memory, which grows at its end.
#[derive(Debug, Default)]
pub(super) struct ReadBuffer {
    /// Byte position of the first byte.
    pub(super) start: u64,
    bytes: Vec<u8>,
    filled: usize,
}

impl ReadBuffer {
    /// What is there.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    /// Begins anew at a position.
    pub(super) fn begin(&mut self, start: u64) {
        (self.start, self.filled) = (start, 0);
    }

    /// Reads on until there are at least `count` bytes, of which the file should have as many.
    ///
    /// # Errors
    /// What the file says. Fewer bytes than asked for are no error here.
    pub(super) fn fill(&mut self, file: &dyn StorageFile, count: usize) -> std::io::Result<()> {
        if self.bytes.len() < count {
            self.bytes.resize(count, 0);
        }
        let from = self.filled.min(count);
        self.filled = from + read_full_at(file, self.start + from as u64, &mut self.bytes[from..count])?;
        Ok(())
    }
}
