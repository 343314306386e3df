//! A file lease for tests, as an NFS or Samba server takes on the files that it exports.
#![expect(unsafe_code, reason = "these commands of fcntl have no safe form here")]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;

use nix::libc;

use super::lease::F_SETSIG;

/// Calls `work` while a read lease is held on a file. The lease is released once an open of the file is waiting for it.
pub(crate) fn with_read_lease<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> T {
    let file = File::open(path).expect("the file");
    // SAFETY: the descriptor is open, and these commands take and return only integers.
    let control =
        |command, argument: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    // The default signal for a lease break, SIGIO, would end the process. SIGURG is ignored.
    assert_eq!(control(F_SETSIG, libc::SIGURG), 0);
    assert_eq!(control(libc::F_SETLEASE, libc::F_RDLCK), 0, "the file system has no leases");
    thread::scope(|scope| {
        let working = scope.spawn(work);
        while control(libc::F_GETLEASE, 0) == libc::F_RDLCK && !working.is_finished() {
            thread::yield_now();
        }
        control(libc::F_SETLEASE, libc::F_UNLCK);
        working.join().expect("no panic")
    })
}
