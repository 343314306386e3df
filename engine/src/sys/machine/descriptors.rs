//! Grows the process's table of file descriptors in one step, before many files are opened on several threads.

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::fcntl::{FcntlArg, fcntl};

/// Makes the kernel grow the table for about `count` more descriptors. It keeps none open. Errors are ignored, because
/// they only cost time.
///
/// The table doubles whenever it is full. In a process with several threads, each doubling waits for an RCU grace
/// period of 10 to 20 ms, and so does every thread that opens a file in that time.
pub(crate) fn reserve_descriptors(count: usize) {
    // Closing a descriptor releases the process's POSIX locks on its file, so use a file that no program locks.
    let Ok(lowest) = File::open("/dev/null") else { return };
    // Duplicating to a high number makes the kernel grow the table up to that number.
    let highest = lowest.as_raw_fd().saturating_add(count.try_into().unwrap_or(i32::MAX));
    if let Ok(duplicate) = fcntl(&lowest, FcntlArg::F_DUPFD_CLOEXEC(highest)) {
        let _ = nix::unistd::close(duplicate);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg_attr(miri, ignore = "reads /proc")]
    fn a_reservation_grows_the_table() {
        super::reserve_descriptors(600);
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let size = status.split_whitespace().skip_while(|word| *word != "FDSize:").nth(1).unwrap();
        assert!(size.parse::<u32>().unwrap() > 600, "{size}");
    }
}
