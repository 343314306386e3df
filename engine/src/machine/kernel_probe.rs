//! Probes that decide whether a test may be skipped.
//!
//! They ask the kernel directly and use none of the engine, so a regression cannot turn a failure into a skip. The unit
//! tests and the `redrive-tests` crate both compile this file.

#![allow(unreachable_pub, reason = "public in redrive-tests")]

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::{env, process, thread};

use io_uring::{IoUring, Probe};
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};

const FILE_BYTES: usize = 64 << 10;

/// Returns whether the kernel allows io_uring, and direct I/O in the temporary directory.
///
/// # Panics
/// If it does not and `REDRIVE_REQUIRE` lists `io_uring`.
pub fn has_uring() -> bool {
    probe("io_uring", |path| {
        // Linux 5.6 added this call together with the read operation that the engine uses.
        IoUring::new(2)?.submitter().register_probe(&mut Probe::new())?;
        File::options().read(true).custom_flags(OFlag::O_DIRECT.bits()).open(path).map(drop)
    })
}

/// Returns whether files in the temporary directory can be evicted from the page cache.
///
/// # Panics
/// If they cannot and `REDRIVE_REQUIRE` lists `cold`.
pub fn can_evict() -> bool {
    let device_bytes_read = || -> io::Result<Option<u64>> {
        let counters = fs::read_to_string("/proc/thread-self/io")?;
        Ok(counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()))
    };
    probe("cold", |path| {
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
    })
}

fn probe(name: &str, ask: impl FnOnce(&Path) -> io::Result<()>) -> bool {
    let path = env::temp_dir().join(format!("redrive-probe-{}-{:?}", process::id(), thread::current().id()));
    fs::write(&path, vec![7; FILE_BYTES]).expect("a writable temporary directory");
    let answer = ask(&path);
    fs::remove_file(&path).expect("the probe's file");
    let Err(error) = answer else { return true };
    let required = env::var("REDRIVE_REQUIRE").unwrap_or_default();
    assert!(!required.split(',').any(|item| item.trim() == name), "REDRIVE_REQUIRE lists {name}: {error}");
    // Unlike `eprintln!`, this is shown for a passing test.
    let _ = writeln!(io::stderr(), "skipped: the kernel probe `{name}` failed: {error}");
    false
}
