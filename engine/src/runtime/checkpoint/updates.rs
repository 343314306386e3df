//! Updates of a checkpoint file, which write only the blocks that have changed.
//!
//! An update appends the changed blocks and a new header. A *link* at a fixed position points to the newest header,
//! which is called the *linked header*.
//!
//! ```text
//! │ header │ link │ blocks │ blocks │ newer header │ blocks │ newest header │
//!
//! link   position of the newest header u64 │ its length u32 │ its CRC-32C u32
//! ```
//!
//! All positions count from the end of the first header. An update is appended and synced before the link is
//! overwritten, so a crash leaves the old link or the new one. A short write can tear the link, which then fails its
//! CRC like any other damage. No block is ever overwritten, so a reader of an earlier header is not disturbed.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::checkpoint::Checkpoint;
use super::tree::BlockSource;
use crate::format::error::Error;
use crate::runtime::throttle::Pacer;
use crate::sys::io::{Region, Storage, WritableFile};
use crate::sys::machine::crc::crc32c;
use crate::sys::threshold::Threshold;

/// The size of the link. The first block follows the link, so this is also that block's position.
pub(crate) const LINK_BYTES: u64 = 16;
/// A new file is written in pieces of about this size, between which it can be throttled or cancelled. The value in
/// brackets is an alternative for tests.
const WRITE_BYTES: Threshold<usize> = Threshold::new(256 << 10, &[300]);

/// Encodes the link to a header at `position`. A link to an empty header means that the first header is the newest.
pub(crate) fn link_to(position: u64, header: &[u8]) -> Vec<u8> {
    let mut link = Vec::new();
    link.put_u64(position);
    link.put_u32(header.len() as u32);
    link.put_u32(crc32c(header));
    link
}

/// The header that the link points to, or `None` if the link is empty, or if the link or that header is damaged.
pub(crate) fn linked_header(source: &BlockSource) -> io::Result<Option<Region>> {
    let Some(link) = source.read(0, LINK_BYTES as u32)? else { return Ok(None) };
    let mut link = &link[..];
    let position = link.get_u64();
    let len = link.get_u32();
    let crc = link.get_u32();
    Ok(source.read(position, len)?.filter(|header| !header.is_empty() && crc32c(header) == crc))
}

/// The lengths of a checkpoint file after the last write, which tell the next update where to append. The file has
/// only one writer, and is not kept open between updates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Updatable {
    /// The end of the first header.
    pub(crate) start: u64,
    /// The bytes after the first header, which is also the position of the next block.
    pub(crate) len: u64,
}

impl Updatable {
    /// Atomically replaces a file by a new one: `first_header`, the link, `blocks`, and then `header`, to which the
    /// link points. The blocks start at position [`LINK_BYTES`]. `pace` is called between writes, and may sleep or
    /// cancel the work.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Cancelled`], which leave the old file.
    pub(crate) fn replace(
        checkpoint: Checkpoint,
        storage: &dyn Storage,
        path: &Path,
        first_header: &[u8],
        blocks: &[&[u8]],
        header: &[u8],
        pace: Pacer<'_>,
    ) -> Result<Self, Error> {
        let header_position = LINK_BYTES + blocks.iter().map(|block| block.len() as u64).sum::<u64>();
        // The closure below can return only I/O errors, so it reports a cancellation through this flag.
        let is_cancelled = Cell::new(false);
        let replaced = checkpoint.replace_with(storage, path, &|file| {
            let mut buffer = [first_header, &link_to(header_position, header)].concat();
            let mut position = 0;
            for piece in blocks.iter().flat_map(|block| block.chunks(WRITE_BYTES.get())) {
                if buffer.len() >= WRITE_BYTES.get() {
                    if pace(buffer.len() as u64).is_break() {
                        is_cancelled.set(true);
                        return Err(ErrorKind::Interrupted.into());
                    }
                    file.write_at(position, &buffer)?;
                    position += buffer.len() as u64;
                    buffer.clear();
                }
                buffer.extend_from_slice(piece);
            }
            buffer.extend_from_slice(header);
            file.write_at(position, &buffer)
        });

        replaced.map_err(|error| if is_cancelled.get() { Error::Cancelled } else { error })?;
        Ok(Self { start: first_header.len() as u64, len: header_position + header.len() as u64 })
    }

    /// Opens the file for an update. Returns `None` if another program has deleted the file or changed its size. The
    /// caller must then write a whole new file.
    pub(crate) fn open(
        &self,
        storage: &dyn Storage,
        path: &Path,
    ) -> io::Result<Option<Arc<dyn WritableFile>>> {
        let file = match storage.open_writable(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        Ok((file.size()? == self.start + self.len).then_some(file))
    }

    /// Durably appends blocks and their header. After an error, the file has the old header, the new one or a torn
    /// link.
    pub(crate) fn append(&mut self, file: &dyn WritableFile, blocks: &[u8], header: &[u8]) -> io::Result<()> {
        let header_position = self.len + blocks.len() as u64;
        let appended = file
            .write_at(self.start + self.len, blocks)
            .and_then(|()| file.write_at(self.start + header_position, header))
            .and_then(|()| file.sync_data());
        if appended.is_err() {
            // Remove the partial update: on a full disk, it would take the space that appends need.
            let _ = file.set_len(self.start + self.len);
            return appended;
        }

        file.write_at(self.start, &link_to(header_position, header))?;
        file.sync_data()?;
        self.len = header_position + header.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::io::crash::{CrashFault, CrashStorage};

    #[test]
    fn an_update_that_fills_the_disk_releases_its_space() -> io::Result<()> {
        let disk = CrashStorage::new(0);
        let file = disk.create_file(Path::new("/checkpoint"))?;
        file.write_at(0, &[7; 40])?;
        let mut updatable = Updatable { start: 4, len: 36 };
        // The blocks fit, and their header does not.
        disk.set_fault(disk.operations() + 1, CrashFault::DiskFull);
        let error = updatable.append(&*file, &[1; 100], &[2; 10]).expect_err("a full disk");
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert_eq!(disk.content("/checkpoint"), Some(vec![7; 40]));
        assert_eq!(updatable.len, 36);
        Ok(())
    }
}
