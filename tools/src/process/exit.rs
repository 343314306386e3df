//! Ending the process from any thread, without leaving unfinished directories.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;

/// A thread that has run out of memory may hold the lock for good.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A thread that is still working may create a file while its directory is being deleted.
const DELETE_ATTEMPTS: usize = 10;

static UNFINISHED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// While this exists, [`exit_now`] deletes a directory. Dropping it deletes nothing.
///
/// A drop never returns once the deletion has begun. So drop it before you publish the directory.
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
pub(super) fn exit_now(status: u8, message: &str) -> ! {
    // Held until the exit, so that no directory is published half deleted.
    let unfinished = UNFINISHED.try_lock_for(LOCK_TIMEOUT);
    for directory in unfinished.iter().flat_map(|directories| directories.iter()) {
        for _ in 0..DELETE_ATTEMPTS {
            if fs::remove_dir_all(directory).is_ok() {
                break;
            }
        }
    }
    if !message.is_empty() {
        // A stopped thread may hold the lock of `Stderr`. There is nowhere to report an error.
        let _ = nix::unistd::write(io::stderr(), message.as_bytes());
    }
    signal_hook::low_level::exit(status.into())
}
