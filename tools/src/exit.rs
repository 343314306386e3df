//! Ends the process at once from any thread, after a signal or when memory runs out.
//!
//! No destructors run then, so unfinished output directories are registered here, and deleted before the exit.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};

/// How long the exit waits for a lock. A thread that has run out of memory may never release it.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A deletion is repeated, because a thread that is still working may create a file in the directory.
const DELETE_ATTEMPTS: usize = 10;

static UNFINISHED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Registers a directory for [`exit_now`] to delete. Dropping this value only unregisters the directory.
///
/// Drop it before publishing the directory. If an exit has already begun, the drop blocks until the process ends, so a
/// half-deleted directory is never published.
#[derive(Debug)]
pub(crate) struct DeleteOnExit(PathBuf);

impl DeleteOnExit {
    pub(crate) fn new(directory: &Path) -> Self {
        UNFINISHED.lock().push(directory.to_path_buf());
        Self(directory.to_path_buf())
    }
}

impl Drop for DeleteOnExit {
    fn drop(&mut self) {
        UNFINISHED.lock().retain(|directory| *directory != self.0);
    }
}

/// Deletes the unfinished directories, prints `message` as it is, and exits without running destructors.
pub(crate) fn exit_now(status: u8, message: &str) -> ! {
    let _unfinished = delete_unfinished();
    print_unlocked(message);
    signal_hook::low_level::exit(status.into())
}

/// Deletes the unfinished directories. Hold the returned lock until the process ends, so that none of them is published
/// half deleted.
pub(crate) fn delete_unfinished() -> Option<MutexGuard<'static, Vec<PathBuf>>> {
    let unfinished = UNFINISHED.try_lock_for(LOCK_TIMEOUT);
    for directory in unfinished.iter().flat_map(|directories| directories.iter()) {
        for _ in 0..DELETE_ATTEMPTS {
            if fs::remove_dir_all(directory).is_ok() {
                break;
            }
        }
    }
    unfinished
}

/// Writes to standard error without its lock, which a stopped thread may hold.
pub(crate) fn print_unlocked(message: &str) {
    if !message.is_empty() {
        // There is nowhere to report an error.
        let _ = nix::unistd::write(io::stderr(), message.as_bytes());
    }
}
