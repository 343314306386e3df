//! Probes for the kernel features that some tests need.
//!
//! They ask the kernel directly and use none of the engine, so a regression cannot look like a missing feature.
//! The unit tests and the `redrive-tests` crate both compile this file.

#![allow(unreachable_pub, reason = "public in redrive-tests")]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::{env, process, thread};

use io_uring::{IoUring, Probe};
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};

const FILE_BYTES: usize = 64 << 10;

/// Returns whether the kernel allows io_uring, and direct I/O in the temporary directory.
pub fn has_uring() -> bool {
    probe_uring().is_ok()
}

/// Fails the calling test unless [`has_uring`] holds.
pub fn require_uring() {
    probe_uring().expect("this test needs io_uring, and direct I/O in the temporary directory");
}

fn probe_uring() -> io::Result<()> {
    probe(|path| {
        // Linux 5.6 added this call together with the read operation that the engine uses.
        IoUring::new(2)?.submitter().register_probe(&mut Probe::new())?;
        File::options().read(true).custom_flags(OFlag::O_DIRECT.bits()).open(path).map(drop)
    })
}

/// Fails the calling test unless [`can_evict`] holds.
pub fn require_eviction() {
    assert!(can_evict(), "this test needs a temporary directory whose pages can be evicted");
}

/// Returns whether files in the temporary directory can be evicted from the page cache.
///
/// It evicts a file, reads it again, and checks that the thread's count of bytes read from a disk has risen.
pub fn can_evict() -> bool {
    let device_bytes_read = || -> io::Result<Option<u64>> {
        let counters = fs::read_to_string("/proc/thread-self/io")?;
        Ok(counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()))
    };
    let evicted = probe(|path| {
        let file = File::open(path)?;
        file.sync_all()?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        let before = device_bytes_read()?;
        file.read_exact_at(&mut vec![0; FILE_BYTES], 0)?;
        if device_bytes_read()? > before {
            Ok(())
        } else {
            Err(io::Error::other("the file stayed in memory"))
        }
    });
    evicted.is_ok()
}

/// Calls `ask` with a temporary file.
fn probe(ask: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let path = env::temp_dir().join(format!("redrive-probe-{}-{:?}", process::id(), thread::current().id()));
    fs::write(&path, vec![7; FILE_BYTES]).expect("a writable temporary directory");
    let answer = ask(&path);
    fs::remove_file(&path).expect("the probe's file");
    answer
}
