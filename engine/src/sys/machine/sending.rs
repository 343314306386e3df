//! Sends file bytes with `sendfile`, and keeps a truncation from changing them while they wait in a socket.
//!
//! `sendfile` gives the socket references to the page cache. The socket keeps them until the peer has acknowledged the
//! bytes, or on loopback until the peer has read them. That can be after the file is closed and the process has ended.
//!
//! Appending, renaming and unlinking change no such byte. A truncation removes the pages after the new end from the
//! cache, and leaves their content to the socket. But it zeroes the rest of the *folio* that holds the new end, and
//! later appends overwrite that rest. A folio is the page cache's unit: an aligned, power-of-two number of pages.
//!
//! So before sent bytes are truncated, that one folio must leave the cache. The kernel evicts only a folio to which
//! nothing else refers, so a successful eviction proves that no socket has it, whichever process has sent it. Nothing
//! needs to be stored, and no socket needs to be known.
#![expect(unsafe_code, reason = "sendfile has no safe form here")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;

use super::residency::{is_page_absent, page_bytes};

/// The bytes of one file that may be in a socket. The file's writable handles share it.
///
/// A sender raises `end` while it holds a lease on the bytes, and a writer reads it after it has found no lease. The
/// lease orders the two, so the atomics need no ordering of their own.
#[derive(Debug)]
pub(super) struct SentBytes {
    /// The end of the bytes that were offered for sending since the file was opened.
    end: AtomicU64,
    /// The end of the bytes that the file had when it was opened. An earlier handle or process may have sent them.
    inherited_end: AtomicU64,
    can_evict: OnceLock<bool>,
}

impl SentBytes {
    pub(super) fn new(file_len: u64) -> Self {
        Self { end: AtomicU64::new(0), inherited_end: file_len.into(), can_evict: OnceLock::new() }
    }

    /// Notes that the bytes below `end` may be sent. Returns false if this file must not be sent.
    pub(super) fn try_add(&self, file: &File, end: u64) -> bool {
        let may_send = self.can_evict(file);
        if may_send {
            self.end.fetch_max(end, Ordering::Relaxed);
        }
        may_send
    }

    /// Whether bytes at or after `position` were offered for sending since the file was opened.
    pub(super) fn has_offered_from(&self, position: u64) -> bool {
        position < self.end.load(Ordering::Relaxed)
    }

    /// Whether a truncation to `len` could change bytes in a socket. The answer is also true if the folio at `len` is
    /// dirty, or if another process has mapped it. `unmap` must remove a range from this process's page tables.
    ///
    /// Cost: none if no removed byte can have been sent, or if `len` is a multiple of the largest folio, which is 2 MiB
    /// with pages of 4 KiB. Otherwise up to 40 system calls, and the folio has to be read again.
    pub(super) fn blocks_truncation(&self, file: &File, len: u64, unmap: impl FnOnce(Range<u64>)) -> bool {
        let may_be_sent = self.has_offered_from(len) || len < self.inherited_end.load(Ordering::Relaxed);
        if !may_be_sent || !self.can_evict(file) {
            return false;
        }
        // After an error, nothing is proven.
        !evict_split_folio(file, len, unmap).unwrap_or(false)
    }

    /// Forgets the bytes that a truncation has removed.
    pub(super) fn truncate(&self, len: u64) {
        self.end.fetch_min(len, Ordering::Relaxed);
        self.inherited_end.fetch_min(len, Ordering::Relaxed);
    }

    /// Whether the file system is known to evict pages on request, which tmpfs, for example, cannot do. Files of other
    /// file systems are never sent, so their truncation needs no check.
    fn can_evict(&self, file: &File) -> bool {
        *self.can_evict.get_or_init(|| !cfg!(miri) && is_on_evicting_file_system(file))
    }
}

#[cfg(target_os = "linux")]
pub(super) fn is_on_evicting_file_system(file: &File) -> bool {
    use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs};

    let known = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC];
    fstatfs(file).is_ok_and(|mount| known.contains(&mount.filesystem_type()))
}

/// No folio is larger than the range that one page of 8-byte page table entries maps.
pub(super) fn folio_bytes_max() -> io::Result<u64> {
    let page_bytes = page_bytes()? as u64;
    Ok(page_bytes / 8 * page_bytes)
}

/// Tries to evict the folio that a truncation to `len` would split. Returns whether the cache now has no such folio.
pub(super) fn evict_split_folio(file: &File, len: u64, unmap: impl FnOnce(Range<u64>)) -> io::Result<bool> {
    let folio_bytes_max = folio_bytes_max()?;
    if len.is_multiple_of(folio_bytes_max) {
        return Ok(true);
    }

    // The kernel does not evict a page while it is in a page table.
    let block_start = len - len % folio_bytes_max;
    unmap(block_start..block_start + folio_bytes_max);

    // The kernel skips a folio that is only partly in the range, and does not tell a folio's size. So try each size,
    // from the smallest, which keeps the neighbours cached.
    let mut folio_bytes = page_bytes()? as u64;
    while folio_bytes <= folio_bytes_max {
        let start = len - len % folio_bytes;
        let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
        posix_fadvise(file, start.cast_signed(), folio_bytes.cast_signed(), advice)?;
        if is_page_absent(file, len)? {
            return Ok(true);
        }
        folio_bytes *= 2;
    }
    Ok(false)
}

/// Sends a prefix of a file's range with one `sendfile`, and returns its length.
pub(crate) fn send_file(
    socket: BorrowedFd<'_>,
    file: BorrowedFd<'_>,
    range: Range<u64>,
) -> io::Result<usize> {
    let mut position = range.start.cast_signed();
    let len = (range.end - range.start) as usize;
    // SAFETY: both descriptors are open, and the only memory that the kernel writes is `position`.
    let sent = unsafe { libc::sendfile(socket.as_raw_fd(), file.as_raw_fd(), &raw mut position, len) };
    match Errno::result(sent)? {
        0 if len > 0 => {
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, "another program has truncated the file"))
        }
        sent => Ok(sent.cast_unsigned()),
    }
}
