//! The floors' writes: appends to a plain file, and markers.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

use super::checksum::Checksum;

const ALLOCATION_BYTES: u64 = 1 << 20;

/// A file that gets its disk space ahead of the appends, as a segment does. That makes each write faster on ext4.
pub(crate) struct PlainFile {
    pub(crate) file: File,
    len: u64,
}

impl PlainFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::create_new(path)?, len: 0 })
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = self.len + bytes.len() as u64;
        if end / ALLOCATION_BYTES > self.len / ALLOCATION_BYTES {
            let ahead = bytes.len() as u64 + 2 * ALLOCATION_BYTES;
            // This is only a hint, which some file systems refuse.
            let _ = fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, self.len as i64, ahead as i64);
        }
        self.file.write_all_at(bytes, self.len)?;
        self.len = end;
        Ok(())
    }

    /// Fills `buffer` with the last bytes of the file.
    pub(crate) fn read_tail(&self, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, self.len - buffer.len() as u64)
    }
}

/// Appends a copy of the batch `template` to `out`, with another base offset and producer id, and their CRC.
#[inline]
pub(crate) fn push_batch(out: &mut Vec<u8>, template: &[u8], offset: i64, producer_id: i64) {
    let start = out.len();
    out.extend_from_slice(template);
    let batch = &mut out[start..];
    batch[..8].copy_from_slice(&offset.to_be_bytes());
    batch[43..51].copy_from_slice(&producer_id.to_be_bytes());

    let crc = Checksum::with(
        #[inline(always)]
        |checksum| checksum.of(&batch[21..]),
    );
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
}
