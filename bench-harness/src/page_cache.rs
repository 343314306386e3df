//! Warms or evicts files, and verifies their page cache state.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use redrive::internals::exact_residency;
use redrive::io;

use crate::data::files_below;
use crate::error::BenchError;
use crate::logs::ONE_THREAD;
use crate::read;

/// Attempts to reach a state. A busy machine may evict pages while others are read.
const TRIES: usize = 3;

/// The reason that [`bring_and_check`] gives if no file in the directory can ever be cold.
pub(crate) const NO_EVICTION: &str =
    "the file system keeps its files in memory, as tmpfs does; put --data on a disk";

/// State of the page cache before a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cache {
    /// All pages are cached
    Warm,
    /// No page is cached
    Cold,
}

/// The size of the writes that create a file. It limits the size of the file's *folios*: runs of pages that the page
/// cache manages as one unit. Small folios are slower to map.
#[derive(Clone, Copy)]
pub(crate) enum Writes {
    /// Like a broker's appends.
    Small,
    Large,
}

impl Writes {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Small => "small appends",
            Self::Large => "large writes",
        }
    }

    fn bytes(self) -> usize {
        match self {
            Self::Small => 4 << 10,
            Self::Large => 8 << 20,
        }
    }
}

/// Writes the files again, so that they are cached as such writes leave them. An eviction undoes this for good,
/// because a later read brings large folios back.
pub(crate) fn rewrite(files: &[PathBuf], writes: Writes) -> Result<(), BenchError> {
    files.iter().try_for_each(|path| rewrite_file(path, writes).map_err(BenchError::io("rewrite", path)))
}

fn rewrite_file(path: &Path, writes: Writes) -> std::io::Result<()> {
    let bytes = fs::read(path)?;
    // The truncation drops the old folios.
    let mut file = File::create(path)?;
    for chunk in bytes.chunks(writes.bytes()) {
        file.write_all(chunk)?;
    }
    // Sync now, so that no later writeback disturbs a measurement.
    file.sync_data()
}

/// Evicts the files of an engine that is running in this process, including the pages that redrive has mapped. Dirty
/// pages stay cached, as do files that are renamed or removed during the call.
pub(crate) fn evict_in_use(dir: &Path) -> std::io::Result<()> {
    for path in files_below(dir).unwrap_or_default() {
        if let Ok(file) = File::open(path) {
            redrive::internals::evict_file(&file)?;
        }
    }
    Ok(())
}

/// Warms or evicts the files, and verifies the result. The inner result is an error, with the reason, if the page cache
/// did not reach that state.
///
/// # Errors
/// [`BenchError::Io`].
pub fn bring_and_check(files: &[PathBuf], cache: Cache) -> Result<Result<(), String>, BenchError> {
    let mut checked = check(files, cache);
    for _ in 0..TRIES {
        if checked.is_ok() {
            break;
        }
        bring(files, cache)?;
        checked = check(files, cache);
    }

    if checked.is_err()
        && cache == Cache::Cold
        && let Some(directory) = files.first().and_then(|file| file.parent())
        && keeps_files_in_memory(directory).unwrap_or(false)
    {
        return Ok(Err(NO_EVICTION.to_owned()));
    }
    Ok(checked)
}

/// Whether even a new file, which nothing else uses, stays cached after its eviction.
fn keeps_files_in_memory(directory: &Path) -> std::io::Result<bool> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&[1; 64 << 10])?;
    evict(&file)?;
    Ok(exact_residency(&file)? == io::Cache::Warm)
}

fn evict(file: &File) -> std::io::Result<()> {
    // The kernel cannot drop dirty pages, so sync them first. Below, a length of 0 means the whole file.
    file.sync_data()?;
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Warms or evicts the files. Use [`check`] to verify the result.
///
/// # Errors
/// [`BenchError::Io`].
pub fn bring(files: &[PathBuf], cache: Cache) -> Result<(), BenchError> {
    for path in files {
        match cache {
            Cache::Warm => {
                let file = std::slice::from_ref(path);
                read::buffered(file, ONE_THREAD)?;
                // On ZFS, only a mapping fills the page cache.
                if check(file, Cache::Warm).is_err() {
                    read::first(file, ONE_THREAD)?;
                }
            }
            Cache::Cold => {
                let file = File::open(path).map_err(BenchError::io("open", path))?;
                evict(&file).map_err(BenchError::io("drop the cached pages of", path))?;
            }
        }
    }
    Ok(())
}

/// Checks that every page of the files is in the given state.
///
/// Uses `mincore`, which touches no page and is accurate for files that the caller owns. Unlike a load, it does so
/// also under a seccomp filter, because every other method loads the pages that it asks about.
pub fn check(files: &[PathBuf], cache: Cache) -> Result<(), String> {
    let expected = match cache {
        Cache::Warm => io::Cache::Warm,
        Cache::Cold => io::Cache::Cold,
    };
    for path in files {
        let failed = |error| format!("cannot check the page cache of {}: {error}", path.display());
        let file = File::open(path).map_err(failed)?;
        let is_empty = file.metadata().map_err(failed)?.len() == 0;
        let found = if is_empty { expected } else { exact_residency(&file).map_err(failed)? };
        if found != expected {
            return Err(format!(
                "the page cache of {} was {}, not {}",
                path.display(),
                found.name(),
                expected.name()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_files(dir: &Path) -> [PathBuf; 2] {
        ["a", "b"].map(|name| {
            let path = dir.join(name);
            fs::write(&path, vec![1; 300_000]).expect("written");
            path
        })
    }

    #[test]
    fn warmed_files_pass_only_the_check_for_a_warm_cache() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = two_files(dir.path());
        bring(&files, Cache::Warm).expect("read");

        assert_eq!(check(&files, Cache::Warm), Ok(()));
        assert!(check(&files, Cache::Cold).is_err());
        assert!(check(&[dir.path().join("absent")], Cache::Warm).is_err());
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn evicted_files_stay_cold_however_often_they_are_checked() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = two_files(dir.path());
        assert_eq!(bring_and_check(&files, Cache::Cold).expect("dropped"), Ok(()));
        assert!(check(&files, Cache::Warm).is_err());
        assert_eq!(check(&files, Cache::Cold), Ok(()));

        bring(&files[..1], Cache::Warm).expect("read");
        assert!(check(&files, Cache::Warm).is_err() && check(&files, Cache::Cold).is_err());
    }
}
