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
#![expect(unsafe_code, reason = "these commands of fcntl have no safe form here")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::libc;

use super::sending::{evict_split_folio, folio_bytes_max, is_on_evicting_file_system};

/// The command that chooses the signal for a lease break.
pub(super) const F_SETSIG: libc::c_int = 10;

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
    if !is_sole_description(file)? {
        return Ok(None);
    }
    // The file has no mapping, so no page table needs a change.
    let is_between_folios = evict_split_folio(file, len, |_| {})?;
    let len = if is_between_folios { len } else { len - len % folio_bytes_max()? };
    file.set_len(len)?;
    Ok(Some(len))
}

/// Takes a write lease, and gives it up at once. Without a name, the file can gain a user only through `/proc`.
fn is_sole_description(file: &File) -> io::Result<bool> {
    // SAFETY: the descriptor is open, and these commands take and return only integers.
    let control =
        |command, argument: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    // An open during the lease sends a signal. The default, SIGIO, would end the process, whereas SIGURG is ignored.
    // The kernel forgets this choice with each lease.
    Errno::result(control(F_SETSIG, libc::SIGURG))?;
    match Errno::result(control(libc::F_SETLEASE, libc::F_WRLCK)) {
        Err(Errno::EAGAIN) => return Ok(false),
        leased => leased?,
    };
    Errno::result(control(libc::F_SETLEASE, libc::F_UNLCK))?;
    Ok(true)
}
