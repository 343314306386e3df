//! Shortens a deleted file, but only with the kernel's proof that nothing can notice.
//!
//! | user of the file | proof that there is none |
//! |---|---|
//! | a hard link | the link count is 0, and cannot rise again |
//! | a descriptor or a mapping, in any process | the kernel grants a write lease only to the file's sole open file description |
//! | a socket or a pipe | it keeps its pages, because the truncation [splits no folio](super::sending) |
//!
//! The lease is taken on a description of its own. A forked child shares the older ones, and so do this process's
//! mappings, so a lease on one of those would prove nothing.
//!
//! Only ext4, XFS and Btrfs are trusted. On overlayfs, for example, a mapping does not prevent a lease.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use super::lease::{self, FileUsers};
use super::sending::{evict_split_folio, folio_bytes_max, is_on_evicting_file_system};

/// Opens a file again for writing, if it has no name left and its file system is trusted.
pub(crate) fn reopen(file: &File) -> Option<File> {
    let deleted = file.metadata().ok()?;
    if cfg!(miri) || deleted.nlink() > 0 || !is_on_evicting_file_system(file) {
        return None;
    }
    let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
    let reopened = OpenOptions::new().read(true).write(true).open(path).ok()?;
    // Whatever is mounted at `/proc`, no other file may be shortened.
    let found = reopened.metadata().ok()?;
    ((found.dev(), found.ino()) == (deleted.dev(), deleted.ino())).then_some(reopened)
}

/// Shortens a [reopened](reopen) file to at most `len` bytes, and returns its new length. Returns `None`, and changes
/// nothing, while the file is open or mapped elsewhere.
///
/// # Errors
/// Any I/O error. That includes a refused lease: leases can be disabled, and need the file's owner.
pub(crate) fn shorten(file: &File, len: u64) -> io::Result<Option<u64>> {
    // Without a name, the file can gain a user only through `/proc`, so the lease need not be held.
    if !lease::is_granted(file, FileUsers::All)? {
        return Ok(None);
    }
    // The file has no mapping, so no page table needs a change.
    let is_between_folios = evict_split_folio(file, len, |_| {})?;
    let len = if is_between_folios { len } else { len - len % folio_bytes_max()? };
    file.set_len(len)?;
    Ok(Some(len))
}
