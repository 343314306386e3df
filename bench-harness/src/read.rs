//! Read bandwidth, the upper bound for any loader.
//!
//! Warm segments are mapped, and their bytes are XORed ("summed") with the CPU's widest loads. Each block is read as
//! two interleaved halves, because a single stream leaves a few percent of memory bandwidth unused. Cold files are read
//! with direct I/O on several threads.

use std::fs::{File, OpenOptions};
use std::hint::black_box;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fearless_simd::prelude::*;
use fearless_simd::{Level, Simd, dispatch};
use memmap2::{Advice, MmapMut};
use nix::libc;
use redrive::internals::check_crcs;
use redrive::io::{FileSystem, Region, Storage};

use crate::error::BenchError;

/// The bytes that are summed at once, as two streams that each read one half.
const BLOCK_BYTES: usize = 4 << 20;
/// Passes over faulted-in memory. The best is used, since this is an upper bound.
const PASSES: usize = 3;
/// Bytes per buffered read, few enough to stay in a core's cache.
const BUFFERED_BYTES: usize = 256 << 10;
/// Bytes per direct read.
const DIRECT_BYTES: usize = 1 << 20;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Queue depths to try for direct I/O. The best is used.
const DEPTHS: [usize; 3] = [4, 8, 16];

/// Returns the seconds of a first read through a fresh mapping. No load can be faster, because it takes the same page
/// faults.
pub(crate) fn first(files: &[PathBuf], threads: NonZero<usize>) -> Result<f64, BenchError> {
    Ok(first_pass(files, threads)?.time.as_secs_f64())
}

/// Returns the seconds that it takes to map segments of `__transaction_state`, follow their batches and check each CRC.
/// No load that checks its input can be faster. Each segment goes to the next free thread.
pub(crate) fn checked(files: &[PathBuf], threads: NonZero<usize>) -> Result<f64, BenchError> {
    let started = Instant::now();
    let next = AtomicUsize::new(0);
    // As in a load, the time of unmapping does not count. So the mappings are kept until the time has been taken.
    let regions = Mutex::new(Vec::new());
    let work = || -> Result<u64, BenchError> {
        let mut bytes = 0;
        while let Some(path) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let region =
                FileSystem.open(path).and_then(|file| file.map()).map_err(BenchError::io("map", path))?;
            bytes += check_crcs(&region) as u64;
            regions.lock().expect("no holder panics").push(region);
        }
        Ok(bytes)
    };
    black_box(total_bytes_on_threads(threads.get(), work)?);
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the seconds of the [`first`] read and of the best later one.
pub(crate) fn first_and_best(files: &[PathBuf], threads: NonZero<usize>) -> Result<[f64; 2], BenchError> {
    let pass = first_pass(files, threads)?;
    let best = best_later_pass(&pass.blocks, threads);
    Ok([pass.time.as_secs_f64(), best.as_secs_f64()])
}

/// The result of the first read through a fresh mapping.
struct FirstPass {
    /// The mapped files, in blocks of at most `BLOCK_BYTES`.
    blocks: Vec<Region>,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test checks that it covers every byte"))]
    sum: u8,
    time: Duration,
}

/// Maps the files and sums them once.
fn first_pass(files: &[PathBuf], threads: NonZero<usize>) -> Result<FirstPass, BenchError> {
    let started = Instant::now();
    let mut blocks = Vec::new();
    for path in files {
        let region =
            FileSystem.open(path).and_then(|file| file.map()).map_err(BenchError::io("map", path))?;
        let mut at = 0;
        while at < region.len() {
            let end = region.len().min(at + BLOCK_BYTES);
            blocks.push(region.slice(at..end));
            at = end;
        }
    }
    let sum = black_box(sum_blocks(&blocks, threads));
    Ok(FirstPass { blocks, sum, time: started.elapsed() })
}

/// Sums the blocks again, now without page faults, and returns the best time.
fn best_later_pass(blocks: &[Region], threads: NonZero<usize>) -> Duration {
    let times = (0..PASSES).map(|_| {
        let started = Instant::now();
        black_box(sum_blocks(blocks, threads));
        started.elapsed()
    });
    times.min().unwrap_or_default()
}

/// Gives each thread an equal share of the blocks to sum. The calling thread takes the first share.
fn sum_blocks(blocks: &[Region], threads: NonZero<usize>) -> u8 {
    let share = blocks.len().div_ceil(threads.get()).max(1);
    thread::scope(|scope| {
        let sum = |part: &[Region]| part.iter().fold(0, |sum, block| sum ^ sum_block(block));
        let workers: Vec<_> =
            blocks.chunks(share).skip(1).map(|part| scope.spawn(move || sum(part))).collect();
        let own = sum(blocks.chunks(share).next().unwrap_or_default());
        workers.into_iter().fold(own, |all, worker| all ^ worker.join().expect("a sum does not panic"))
    })
}

/// Exclusive or of all bytes, by the widest instructions of this CPU.
fn sum_block(bytes: &[u8]) -> u8 {
    dispatch!(Level::new(), simd => sum_by(simd, bytes))
}

#[inline(always)]
fn sum_by<S: Simd>(simd: S, bytes: &[u8]) -> u8 {
    simd.vectorize(
        #[inline(always)]
        || {
            let lane = S::u8s::LEN;
            // Each half is a whole number of vector pairs. The bytes left over are the tail.
            let half = bytes.len() / 2 / (2 * lane) * (2 * lane);
            let (left, rest) = bytes.split_at(half);
            let (right, tail) = rest.split_at(half);
            let zero = S::u8s::splat(simd, 0);
            let mut sums = [zero; 4];
            for (left, right) in left.chunks_exact(2 * lane).zip(right.chunks_exact(2 * lane)) {
                sums[0] ^= S::u8s::from_slice(simd, &left[..lane]);
                sums[1] ^= S::u8s::from_slice(simd, &right[..lane]);
                sums[2] ^= S::u8s::from_slice(simd, &left[lane..]);
                sums[3] ^= S::u8s::from_slice(simd, &right[lane..]);
            }
            let sum = sums[0] ^ sums[1] ^ sums[2] ^ sums[3];
            sum.as_slice().iter().chain(tail).fold(0, |sum, byte| sum ^ byte)
        },
    )
}

/// Reads the files through the page cache, each on the next free thread. Returns the number of bytes.
pub(crate) fn buffered(files: &[PathBuf], threads: NonZero<usize>) -> Result<u64, BenchError> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<u64, BenchError> {
        let mut buffer = vec![0_u8; BUFFERED_BYTES];
        let mut bytes = 0;
        while let Some(path) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let file = File::open(path).map_err(BenchError::io("open", path))?;
            let len = file.metadata().map_err(BenchError::io("read", path))?.len();
            for start in (0..len).step_by(BUFFERED_BYTES) {
                bytes += read_piece(&file, start, &mut buffer).map_err(BenchError::io("read", path))?;
            }
        }
        Ok(bytes)
    };
    total_bytes_on_threads(threads.get(), work)
}

/// The result of a cold read.
#[derive(Clone, Copy, Debug)]
pub struct ColdRead {
    /// Bytes read.
    pub bytes: u64,
    /// Best time.
    pub best: Duration,
}

/// Reads the files with direct I/O in 1 MiB blocks, at queue depths 4, 8 and 16.
///
/// # Errors
/// [`BenchError::Io`]; tmpfs may refuse direct I/O.
pub fn cold(files: &[PathBuf]) -> Result<ColdRead, BenchError> {
    let mut fastest: Option<ColdRead> = None;
    for depth in DEPTHS {
        let started = Instant::now();
        let bytes = direct(files, depth)?;
        let elapsed = started.elapsed();
        if fastest.is_none_or(|earlier| elapsed < earlier.best) {
            fastest = Some(ColdRead { bytes, best: elapsed });
        }
    }
    fastest.ok_or_else(|| BenchError::Load("there is nothing to read".to_owned()))
}

/// Reads the files with direct I/O on `depth` threads, and returns the number of bytes.
fn direct(files: &[PathBuf], depth: usize) -> Result<u64, BenchError> {
    let open = |path: &PathBuf| -> io::Result<(File, u64)> {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    };

    // A piece is the work of one read: the number of a file, and the position in it at which the read starts.
    let mut pieces: Vec<(usize, u64)> = Vec::new();
    let mut opened = Vec::new();
    for (number, path) in files.iter().enumerate() {
        let (file, bytes) = open(path).map_err(BenchError::io("open", path))?;
        let starts = (0..bytes).step_by(DIRECT_BYTES);
        pieces.extend(starts.map(|start| (number, start)));
        opened.push(file);
    }

    let next = AtomicUsize::new(0);
    let work = || -> Result<u64, BenchError> {
        let mut memory = MmapMut::map_anon(HUGE_PAGE_BYTES)
            .map_err(|error| BenchError::Load(format!("no buffer: {error}")))?;
        // If the kernel has a huge page, each read is one contiguous transfer.
        let _ = memory.advise(Advice::HugePage);
        let buffer = &mut memory[..DIRECT_BYTES];

        let mut bytes = 0;
        while let Some(&(number, start)) = pieces.get(next.fetch_add(1, Ordering::Relaxed)) {
            bytes +=
                read_piece(&opened[number], start, buffer).map_err(BenchError::io("read", &files[number]))?;
        }
        Ok(bytes)
    };
    total_bytes_on_threads(depth, work)
}

/// Runs `work` on each of `threads` threads, and adds up the numbers of bytes that they return.
fn total_bytes_on_threads(
    threads: usize,
    work: impl Fn() -> Result<u64, BenchError> + Copy + Send,
) -> Result<u64, BenchError> {
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("a read does not panic")).sum()
    })
}

/// Reads one piece and returns its length. A single read is enough, because only the last piece of a file is short.
fn read_piece(file: &File, start: u64, buffer: &mut [u8]) -> io::Result<u64> {
    loop {
        match file.read_at(buffer, start) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            read => return Ok(read? as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(bytes: usize) -> Vec<u8> {
        let mut state = 7_u64;
        let step = |_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        };
        (0..bytes).map(step).collect()
    }

    /// A byte that is left out changes the sum with a probability of 255 in 256, and each is left out once.
    #[test]
    fn changing_any_byte_changes_the_sum() {
        for bytes in [0, 1, 63, 64, 65, 127, 128, 255, 256, 257, 511, 513, 1000, 4096, 4099] {
            let mut block = noise(bytes);
            let expected = block.iter().fold(0, |sum, byte| sum ^ byte);
            assert_eq!(sum_block(&block), expected, "{bytes} bytes");
            for at in 0..bytes {
                block[at] ^= 0x5A;
                assert_eq!(sum_block(&block), expected ^ 0x5A, "byte {at} of {bytes}");
                block[at] ^= 0x5A;
            }
        }
    }

    #[test]
    fn mapped_and_buffered_reads_cover_whole_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let content = noise(BLOCK_BYTES + 12_345);
        let files = [dir.path().join("a"), dir.path().join("b"), dir.path().join("empty")];
        std::fs::write(&files[0], &content).expect("written");
        std::fs::write(&files[1], &content[..5000]).expect("written");
        std::fs::write(&files[2], []).expect("written");
        let expected = content.iter().chain(&content[..5000]).fold(0, |sum, byte| sum ^ byte);
        for threads in [1, 2, 3, 50] {
            let threads = NonZero::new(threads).expect("not zero");
            assert_eq!(first_pass(&files, threads).expect("read").sum, expected, "{threads} threads");
            assert_eq!(buffered(&files, threads).expect("read"), content.len() as u64 + 5000);
        }
    }

    #[test]
    #[ignore = "needs direct I/O in the temporary directory; run by .ci/run external"]
    fn a_cold_read_counts_every_byte() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = [4_206_649, 5000, 0].map(|len| {
            let path = dir.path().join(len.to_string());
            std::fs::write(&path, noise(len)).expect("written");
            path
        });
        assert_eq!(cold(&files).expect("read").bytes, 4_211_649);
    }
}
