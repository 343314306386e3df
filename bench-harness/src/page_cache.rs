//! Warms or evicts files, and verifies their page cache state.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use redrive::io::{self, FileSystem, Storage};
use serde::{Deserialize, Serialize};

use crate::error::BenchError;
use crate::read;

/// Attempts to reach a state. A busy machine may evict pages while others are read.
const TRIES: usize = 3;

/// State of the page cache before a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Cache {
    /// All pages are cached
    Warm,
    /// No page is cached
    Cold,
}

/// All files in a directory and its subdirectories.
pub(crate) fn files_below(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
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
    Ok(checked)
}

/// Warms or evicts the files. Use [`check`] to verify the result.
///
/// # Errors
/// [`BenchError::Io`].
pub fn bring(files: &[PathBuf], cache: Cache) -> Result<(), BenchError> {
    for path in files {
        match cache {
            Cache::Warm => {
                read::through_cache(path).map_err(BenchError::io("read", path))?;
            }
            Cache::Cold => {
                let file = File::open(path).map_err(BenchError::io("open", path))?;
                // The kernel cannot drop dirty pages, so sync them first. Below, a length of 0 means the whole file.
                file.sync_data().map_err(BenchError::io("sync", path))?;
                posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
                    .map_err(|errno| BenchError::io("drop the cached pages of", path)(errno.into()))?;
            }
        }
    }
    Ok(())
}

/// Checks that every page of the files is in the given state.
///
/// Uses `mincore`, which touches no page and is accurate for files that the caller owns.
pub fn check(files: &[PathBuf], cache: Cache) -> Result<(), String> {
    let expected = match cache {
        Cache::Warm => io::Cache::Warm,
        Cache::Cold => io::Cache::Cold,
    };
    // `cached` looks at a given number of pages. This number makes it look at all of them.
    let pages_to_sample = usize::MAX;
    for path in files {
        let failed = |error| format!("cannot check the page cache of {}: {error}", path.display());
        let file = FileSystem.open(path).map_err(failed)?;
        let len = file.size().map_err(failed)?;
        let found = if len == 0 { expected } else { file.cached(len, pages_to_sample) };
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

    #[test]
    fn only_the_actual_page_cache_state_passes_the_check() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = [dir.path().join("a"), dir.path().join("b")];
        for file in &files {
            fs::write(file, vec![1; 300_000]).expect("written");
        }
        bring(&files, Cache::Warm).expect("read");
        assert_eq!(check(&files, Cache::Warm), Ok(()));
        assert!(check(&files, Cache::Cold).is_err());
        bring(&files, Cache::Cold).expect("dropped");
        // tmpfs cannot evict its pages.
        if check(&files, Cache::Cold).is_ok() {
            assert!(check(&files, Cache::Warm).is_err());
            bring(&files[..1], Cache::Warm).expect("read");
            assert!(check(&files, Cache::Warm).is_err() && check(&files, Cache::Cold).is_err());
        }
        assert!(check(&[dir.path().join("absent")], Cache::Warm).is_err());
    }
}
