//! Starting the writeback of a file's dirty pages.
#![expect(unsafe_code, reason = "sync_file_range has no safe form here")]

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::libc;

/// Starts to write back the dirty pages of a file, and does not wait. Failures are left to the sync that follows.
pub(crate) fn start(file: &File) {
    // On other systems the crate root reports one clear compile error. The `cfg` keeps this call from adding a second.
    #[cfg(target_os = "linux")]
    // SAFETY: the descriptor is open while the file is borrowed, and no memory is passed.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}
