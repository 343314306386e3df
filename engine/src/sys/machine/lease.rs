//! Asks the kernel whether a file is open elsewhere, by taking a lease on it (`F_SETLEASE`) and giving that up at once.
//!
//! A lease sees every process of this kernel, also those of other users and containers, which `/proc` hides.
#![expect(unsafe_code, reason = "these commands of fcntl have no safe form here")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::libc;
use nix::sys::statfs::fstatfs;
use nix::unistd::{Uid, setfsuid};

/// The command that chooses the signal for a lease break.
pub(super) const F_SETSIG: libc::c_int = 10;

/// The magic numbers of NFS, CIFS and SMB2. They refuse a lease on an unused file too, unless their server has delegated
/// that file.
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// The other users of a file that count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileUsers {
    /// Those that have it open for writing.
    Writers,
    /// Those that have it open at all.
    All,
}

/// Whether one of `users` has the file open, in this process or another. `file` must be open only for reading.
///
/// Returns `None` if the kernel cannot tell: the file system is remote or has no leases, or the caller is neither root nor
/// the file's owner.
pub fn is_open_elsewhere(file: &File, users: FileUsers) -> Option<bool> {
    let magic = i128::from(fstatfs(file).ok()?.filesystem_type().0);
    if NETWORK_FILE_SYSTEMS.contains(&(magic as u32)) {
        return None;
    }

    let mut granted = is_granted(file, users);
    if granted.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        // In a container, root lacks CAP_LEASE but may act as the owner. That affects only this thread.
        let previous = setfsuid(Uid::from_raw(file.metadata().ok()?.uid()));
        granted = is_granted(file, users);
        setfsuid(previous);
    }
    granted.ok().map(|is_granted| !is_granted)
}

/// Whether the kernel grants a lease that excludes `users`, which proves that the file has none.
pub(super) fn is_granted(file: &File, users: FileUsers) -> io::Result<bool> {
    let kind = match users {
        FileUsers::Writers => libc::F_RDLCK,
        FileUsers::All => libc::F_WRLCK,
    };
    // SAFETY: the descriptor is open, and these commands take and return only integers.
    let control =
        |command, argument: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    // An open during the lease sends a signal. The default, SIGIO, would end the process, whereas SIGURG is ignored.
    // The kernel forgets this choice with each lease.
    Errno::result(control(F_SETSIG, libc::SIGURG))?;
    match Errno::result(control(libc::F_SETLEASE, kind)) {
        Err(Errno::EAGAIN) => return Ok(false),
        leased => leased?,
    };
    Errno::result(control(libc::F_SETLEASE, libc::F_UNLCK))?;
    Ok(true)
}
