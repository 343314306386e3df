//! Chooses how a load reads its segments: mapped, with positioned reads, or by direct I/O.
//!
//! Mappings are fastest for cached files and direct I/O for uncached ones, so the choice starts from a sample of the
//! page cache.

use std::io;
use std::path::Path;

use crate::format::error::Error;
use crate::sys::io::{Cache, Storage};
use crate::sys::machine::uring;

/// The requested I/O mode. An explicit mode that is unavailable is an error; there is no fallback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IoChoice {
    /// Samples the page cache. Uses mmap if every sample is cached. Uses io_uring if no sample is cached and every
    /// segment supports it. Uses positioned reads in all other cases. An empty log counts as cached.
    ///
    /// Positioned reads are also used if a broker has locked a directory, if there are many segments of under 64 KiB on
    /// average, or if the storage cannot report what is cached. Under a seccomp filter, such as Docker's, overlayfs
    /// reports only whether every sample is cached.
    ///
    /// As with [`Mmap`](Self::Mmap), files must not be truncated during the load. A broker is detected by its lock. If
    /// another process may write to the files, choose [`Pread`](Self::Pread).
    #[default]
    Auto,
    /// Memory-mapped, zero-copy reads: fastest for cached files. An unreadable sector or a concurrent truncation kills
    /// the process with SIGBUS, so use it for unchanging files on a healthy disk.
    Mmap,
    /// Positioned reads. Every I/O failure is returned as an error.
    Pread,
    /// Direct I/O (`O_DIRECT`) through io_uring, with four reads in flight per thread: fastest for uncached files, and
    /// leaves the page cache unchanged. Every I/O failure is returned as an error. Containers often forbid io_uring,
    /// and some file systems lack direct I/O.
    Uring,
}

/// The I/O mode that a load used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoUsed {
    /// Mapped files.
    Mmap,
    /// Positioned reads.
    Pread,
    /// Direct I/O through io_uring.
    Uring,
}

impl IoUsed {
    /// `mmap`, `pread` or `uring`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mmap => "mmap",
            Self::Pread => "pread",
            Self::Uring => "uring",
        }
    }
}

/// Maximum pages and files to sample.
const SAMPLES_MAX: usize = 256;
const FILES_MAX: usize = 64;
/// Sampling a file takes as long as scanning a small segment. So a small log gets only `FILES_MIN` sampled files, and a
/// larger one gets a file for every `BYTES_PER_SAMPLED_FILE`.
const FILES_MIN: usize = 6;
const BYTES_PER_SAMPLED_FILE: u64 = 1 << 20;
/// Mapping and unmapping a file, or opening it for direct I/O, costs about as much as copying this many of its bytes.
const MAPPING_COST_BYTES: u64 = 64 << 10;
/// With fewer segments than this, the cost of mapping them is too small to matter.
const MANY_SEGMENTS: usize = 64;

/// Returns the indexes of the files to sample, and the number of pages to sample in each. The files are evenly spread,
/// and include the first and the last. `bytes` is the total size of all files.
pub(crate) fn samples(files: usize, bytes: u64) -> (impl Iterator<Item = usize>, usize) {
    let affordable = usize::try_from(bytes / BYTES_PER_SAMPLED_FILE).unwrap_or(usize::MAX);
    let sampled_files = files.min(affordable.clamp(FILES_MIN, FILES_MAX));
    let file_index = move |nth: usize| nth * (files - 1) / (sampled_files - 1).max(1);
    let pages_per_file = SAMPLES_MAX / sampled_files.max(1);
    ((0..sampled_files).map(file_index), pages_per_file)
}

/// The page cache residency of the first `len` bytes of a file. An open error is left for the scan to report.
pub(crate) fn residency(storage: &dyn Storage, path: &Path, len: u64, samples: usize) -> Cache {
    storage.open(path).map_or(Cache::Mixed, |file| file.cached(len, samples))
}

/// Whether the segments, of `bytes` in total, are so many and so small that positioned reads beat mappings and direct
/// I/O.
pub(crate) fn are_small(segments: usize, bytes: u64) -> bool {
    segments >= MANY_SEGMENTS && bytes < segments as u64 * MAPPING_COST_BYTES
}

/// The I/O mode for reading the non-empty segments at `paths` on `threads` threads.
///
/// `cache` is the result of the samples. `is_locked` says that a broker has locked a directory, so its files may
/// change.
///
/// # Errors
/// [`Error::IoUnavailable`] if the requested mode is unavailable.
pub(crate) fn choose<'a>(
    choice: IoChoice,
    cache: Cache,
    is_locked: bool,
    storage: &dyn Storage,
    paths: impl Iterator<Item = &'a Path>,
    threads: usize,
) -> Result<IoUsed, Error> {
    match (choice, cache) {
        (IoChoice::Mmap, _) => Ok(IoUsed::Mmap),
        (IoChoice::Pread, _) => Ok(IoUsed::Pread),
        (IoChoice::Uring, _) => check_uring(storage, paths, threads).map(|()| IoUsed::Uring),
        (IoChoice::Auto, Cache::Warm) if !is_locked => Ok(IoUsed::Mmap),
        (IoChoice::Auto, Cache::Cold) if !is_locked && check_uring(storage, paths, threads).is_ok() => {
            Ok(IoUsed::Uring)
        }
        (IoChoice::Auto, _) => Ok(IoUsed::Pread),
    }
}

/// Checks that io_uring works and every segment supports direct I/O. Other open errors refuse their partition later.
fn check_uring<'a>(
    storage: &dyn Storage,
    paths: impl Iterator<Item = &'a Path>,
    threads: usize,
) -> Result<(), Error> {
    uring::probe(threads).map_err(|source| unavailable(None, source))?;
    for path in paths {
        if let Err(source) = storage.open_direct(path)
            && source.kind() == io::ErrorKind::Unsupported
        {
            return Err(unavailable(Some(path), source));
        }
    }
    Ok(())
}

/// The error for io_uring being unavailable, in general or for one file.
pub(crate) fn unavailable(path: Option<&Path>, source: io::Error) -> Error {
    Error::IoUnavailable { io: IoUsed::Uring.name(), path: path.map(Path::to_path_buf), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(miri, ignore = "no io_uring there")]
    fn a_cold_load_uses_io_uring_exactly_if_the_kernel_allows_it() {
        let chosen =
            choose(IoChoice::Auto, Cache::Cold, false, &crate::sys::io::FileSystem, std::iter::empty(), 1);
        if uring::probe(1).is_ok() {
            assert_eq!(chosen.expect("a choice"), IoUsed::Uring);
        } else {
            assert!(!crate::sys::machine::kernel_probe::has_uring(), "the kernel allows io_uring");
            assert_eq!(chosen.expect("a choice"), IoUsed::Pread);
        }
    }

    /// Each thread's ring needs a descriptor. A shortage is detected before the load.
    #[test]
    #[ignore = "needs io_uring; run by .ci/run external"]
    fn threads_without_a_ring_of_their_own_read_by_position() {
        const CHILD: &str = "REDRIVE_TEST_FEW_DESCRIPTORS";
        let chosen = |choice, threads| {
            choose(choice, Cache::Cold, false, &crate::sys::io::FileSystem, std::iter::empty(), threads)
        };
        if std::env::var_os(CHILD).is_some() {
            assert_eq!(chosen(IoChoice::Auto, 1).expect("a choice"), IoUsed::Uring);
            assert_eq!(chosen(IoChoice::Auto, 64).expect("a choice"), IoUsed::Pread);
            assert!(matches!(chosen(IoChoice::Uring, 64), Err(Error::IoUnavailable { .. })));
            return;
        }
        crate::sys::machine::kernel_probe::require_uring();
        let this = std::env::current_exe().expect("a path");
        let output = std::process::Command::new("sh")
            .args(["-c", r#"ulimit -n 40 && exec "$@""#, "sh"])
            .arg(this)
            .args([
                "--include-ignored",
                "--exact",
                "replay::scan::io_mode::tests::threads_without_a_ring_of_their_own_read_by_position",
            ])
            .env(CHILD, "1")
            .output()
            .expect("a shell");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
    }

    #[test]
    fn residency_samples_are_bounded_and_spread_over_all_files() {
        assert_eq!(samples(0, 0).0.count(), 0);
        for files in [1, 2, 3, 63, 64, 65, 1000, 100_000] {
            let (numbers, pages) = samples(files, 1 << 30);
            let numbers: Vec<usize> = numbers.collect();
            assert!(numbers.len() * pages <= 256 && pages >= 4, "{files} files");
            assert_eq!((numbers[0], numbers[numbers.len() - 1]), (0, files - 1));
            assert!(
                numbers.is_sorted_by(|one, next| one < next && next - one <= files / 32 + 1),
                "{numbers:?}"
            );
        }
        assert_eq!(samples(425, 5_500_000).0.count(), 6, "small files get fewer");
    }
}
