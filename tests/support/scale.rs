//! Run sizes. Tests are short by default; `REDRIVE_DEEP=1` selects the long runs.

use std::ops::Range;
use std::{env, io};

use nix::sys::statvfs::statvfs;
use tempfile::TempDir;

/// Returns whether `REDRIVE_DEEP` asks for the long runs.
pub fn is_deep() -> bool {
    env::var_os("REDRIVE_DEEP").is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns `quick` by default and `deep` in a long run.
pub fn scaled<T>(quick: T, deep: T) -> T {
    if is_deep() { deep } else { quick }
}

/// Returns the number in an environment variable, if that is set.
pub fn setting(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

/// Returns the seeds of a random test. `REDRIVE_FIRST_SEED` and `REDRIVE_SEEDS` override the arguments.
pub fn seeds(first: u64, count: u64) -> Range<u64> {
    let first = setting("REDRIVE_FIRST_SEED").unwrap_or(first);
    first..first + setting("REDRIVE_SEEDS").unwrap_or(count)
}

/// Creates a temporary directory for a test that syncs or replaces many files. A short run uses tmpfs if it has 2 GiB
/// free. A long run uses the disk.
pub fn scratch_dir() -> io::Result<TempDir> {
    const TMPFS: &str = "/dev/shm";
    let has_space = statvfs(TMPFS).is_ok_and(|fs| fs.blocks_available() * fs.fragment_size() >= 2 << 30);
    if has_space
        && !is_deep()
        && let Ok(dir) = TempDir::new_in(TMPFS)
    {
        return Ok(dir);
    }
    TempDir::new()
}
