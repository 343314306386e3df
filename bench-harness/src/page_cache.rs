//! Warms or evicts files, and verifies their page cache state.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use clap::ValueEnum;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::{Deserialize, Serialize};

use crate::error::BenchError;
use crate::read;

/// Bytes that `fincore` counts a page as.
const PAGE_BYTES: u64 = 4096;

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

/// Warms or evicts the files and verifies the result. The inner error describes a mismatch.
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
                // Pages that are not on disk yet could not be dropped.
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
/// Uses `fincore` from util-linux. Its `mincore` call touches no page and is accurate for files that the caller owns.
pub fn check(files: &[PathBuf], cache: Cache) -> Result<(), String> {
    let (mut present, mut all) = (0, 0);
    // A command line has a limited length.
    for files in files.chunks(1000) {
        let pages = resident(files)?;
        (present, all) = (present + pages.0, all + pages.1);
    }
    match cache {
        Cache::Warm if present == all => Ok(()),
        Cache::Cold if present == 0 => Ok(()),
        Cache::Warm => Err(format!("{} of {all} pages were not in the cache", all - present)),
        Cache::Cold => Err(format!("{present} of {all} pages were in the cache")),
    }
}

/// Pages in the cache, and all pages.
fn resident(files: &[PathBuf]) -> Result<(u64, u64), String> {
    let output = Command::new("fincore")
        .args(["--bytes", "--noheadings", "--output", "PAGES,SIZE"])
        .args(files)
        .output()
        .map_err(|e| format!("cannot check the page cache with fincore: {e}; install util-linux"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = 0;
    let (mut present, mut all) = (0, 0);
    for line in text.lines() {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [pages, bytes] = numbers[..] else { return Err(format!("unexpected fincore output {line:?}")) };
        lines += 1;
        present += pages;
        all += bytes.div_ceil(PAGE_BYTES);
    }
    if !output.status.success() || lines != files.len() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!("fincore checked only {lines} of {} files: {}", files.len(), said.trim()));
    }
    Ok((present, all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_actual_page_cache_state_passes_the_check() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = [dir.path().join("a"), dir.path().join("b")];
        for file in &files {
            std::fs::write(file, vec![1; 300_000]).expect("written");
        }
        if resident(&files).is_err() {
            // Without fincore, no state can be verified.
            assert!(check(&files, Cache::Warm).is_err() && check(&files, Cache::Cold).is_err());
            return;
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
