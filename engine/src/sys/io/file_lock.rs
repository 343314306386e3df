//! The lock on a log directory's `.lock` file.
//!
//! A broker takes a Java `FileChannel` lock, which is a POSIX record lock. This file takes an open file description
//! lock, which conflicts with the broker's. Unlike a POSIX record lock, it is not released when the process closes
//! another descriptor of the file.
//!
//! A lock on a file excludes nothing once the file is removed. So the holder also locks one byte of the parent
//! directory, chosen by the file's name. A directory can have only shared locks, so each holder first takes its own
//! lock and then checks that there is no other. Brokers do not see the directory lock.
//!
//! Until it has recovered the directory, the holder also locks the byte of a second name, [`recovery_name`]. No file has
//! that name. It takes that byte first, so a reader that finds the file locked and the byte free has found a running owner.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

use crate::sys::machine::crc::crc32c;
use crate::sys::machine::fork::Process;

/// The held locks, which are released explicitly on drop. Closing the files would not be enough: a child process that
/// another thread is spawning shares the locks until it execs.
#[derive(Debug)]
pub(super) struct LockedFile {
    file: File,
    /// The parent directory, unless it cannot be opened or locked.
    directory: Option<File>,
    path: PathBuf,
    process: Process,
}

impl LockedFile {
    /// Creates the file if necessary. Fails with `WouldBlock` if it is locked.
    pub(super) fn lock(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        Self::lock_open(file, path)
    }

    /// Like [`lock`](Self::lock), for a file that is already open for writing.
    pub(super) fn lock_open(file: File, path: &Path) -> io::Result<Self> {
        // A process that cannot get the lock must not make the running holder seem to recover.
        if is_file_locked(&file)? || is_name_locked(path) {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let locks_name =
            |directory: &File, path: &Path| set_lock(directory, byte_of_name(path, libc::F_RDLCK)).is_ok();
        let directory = open_parent(path).filter(|directory| locks_name(directory, &recovery_name(path)));
        let locked = Self { file, directory, path: path.to_owned(), process: Process::current() };

        set_lock(&locked.file, whole_file(libc::F_WRLCK)).map_err(|errno| match errno {
            Errno::EACCES | Errno::EAGAIN => io::ErrorKind::WouldBlock.into(),
            other => explain(other),
        })?;
        if let Some(directory) = &locked.directory
            && locks_name(directory, path)
            && has_holder(directory, path)
        {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(locked)
    }

    /// Releases the lock on the [`recovery_name`].
    pub(super) fn end_recovery(&self) {
        if let Some(directory) = &self.directory {
            // If this fails, readers go on refusing the directory, which is the safe side.
            let _ = set_lock(directory, byte_of_name(&recovery_name(&self.path), libc::F_UNLCK));
        }
    }
}

/// The name that is locked while the holder of the lock on `path` may still have records to restore.
pub(crate) fn recovery_name(path: &Path) -> PathBuf {
    path.with_added_extension("recovering")
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        // A child shares the locks, and would release them for its parent.
        if self.process.is_forked() {
            return;
        }
        // Unlock the name first, so that the next holder of the file does not find it locked. If a call fails, closing the
        // file still releases its lock.
        if let Some(directory) = &self.directory {
            let _ = set_lock(directory, byte_of_name(&self.path, libc::F_UNLCK));
        }
        let _ = set_lock(&self.file, whole_file(libc::F_UNLCK));
        // This comes last, or an open that has failed would seem to be running.
        self.end_recovery();
    }
}

/// Whether a broker or a [`LockedFile`] holds the open file. It takes no lock, and so cannot block a broker that is
/// starting.
pub(super) fn is_file_locked(file: &File) -> io::Result<bool> {
    conflicts(file, whole_file(libc::F_RDLCK)).map_err(explain)
}

/// Names the missing feature, if that is why a call on a lock has failed.
fn explain(errno: Errno) -> io::Error {
    match errno {
        // The arguments are always valid, so `EINVAL` means that the kernel does not know the command.
        Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP => io::Error::new(
            io::ErrorKind::Unsupported,
            format!(
                "this kernel, sandbox or file system has no open file description locks (F_OFD_SETLK: {}); use Linux 3.15 \
                 or later, or a newer sandbox, and a local file system",
                errno.desc()
            ),
        ),
        other => other.into(),
    }
}

/// Whether a [`LockedFile`] holds a path, even if its file was removed or replaced since.
pub(super) fn is_name_locked(path: &Path) -> bool {
    open_parent(path).is_some_and(|directory| has_holder(&directory, path))
}

/// Whether another handle of `directory` has locked the byte that stands for the name of `path`. An error counts as no.
fn has_holder(directory: &File, path: &Path) -> bool {
    conflicts(directory, byte_of_name(path, libc::F_WRLCK)) == Ok(true)
}

fn open_parent(path: &Path) -> Option<File> {
    File::open(path.with_file_name(".")).ok()
}

// The `cfg` attributes below avoid further compile errors on other systems, where the crate root already gives one
// clear error.

fn set_lock(file: &File, lock: libc::flock) -> nix::Result<()> {
    #[cfg(target_os = "linux")]
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock))?;
    Ok(())
}

/// Whether another holder's lock would prevent `lock`. It only asks the kernel, and takes no lock.
fn conflicts(file: &File, mut lock: libc::flock) -> nix::Result<bool> {
    #[cfg(target_os = "linux")]
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
}

fn whole_file(kind: impl Into<libc::c_int>) -> libc::flock {
    let l_type = kind.into() as libc::c_short;
    libc::flock { l_type, l_whence: libc::SEEK_SET as libc::c_short, l_start: 0, l_len: 0, l_pid: 0 }
}

/// A lock on the byte of a directory that stands for one of its names.
fn byte_of_name(path: &Path, kind: impl Into<libc::c_int>) -> libc::flock {
    let name = path.file_name().unwrap_or_default();
    libc::flock { l_start: crc32c(name.as_encoded_bytes()).into(), l_len: 1, ..whole_file(kind) }
}
