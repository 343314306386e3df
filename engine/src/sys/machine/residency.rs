//! Samples which pages of a file are in the page cache, so that a load can choose between mapping and direct I/O.
//!
//! No method works everywhere, so the first of these that has an answer is used:
//!
//! 1. `mincore` answers without changing the cache, but only to a caller that owns the file or may write it. And
//!    systemd's `SystemCallFilter=@system-service` kills a process that calls it. A process cannot ask what its filter
//!    allows, so a thread with any seccomp filter, such as Docker's, skips this method.
//! 2. A read that may not wait fails for a page that is not cached. Overlayfs and tmpfs refuse such reads.
//! 3. Touching a mapped page that is not cached counts as a major fault. That waits for the disk, so this method stops
//!    at the first such page, and cannot tell a cold file from a partly cached one.
#![expect(unsafe_code, reason = "these system calls have no safe form here")]

use std::collections::hash_map::RandomState;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, PipeReader, PipeWriter, Read};
use std::ops::Range;
use std::os::fd::AsRawFd;

use memmap2::{Advice, MmapOptions, MmapRaw};
use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{UsageWho, getrusage};

/// A page fault costs several times as much as the other methods' samples, so a file gets at most one for this many
/// bytes, besides `FAULTS_MIN`.
const BYTES_PER_FAULT: u64 = 1 << 20;
/// The two ends of a segment are often cached when the rest is not, so even a small one gets a sample between them.
const FAULTS_MIN: u64 = 3;

/// The sampled page cache residency of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cache {
    /// Every sampled page is cached.
    Warm,
    /// No sampled page is cached.
    Cold,
    /// Some are cached, or residency is unknown.
    #[default]
    Mixed,
}

impl Cache {
    /// `warm`, `cold` or `mixed`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warm => "warm",
            Self::Cold => "cold",
            Self::Mixed => "mixed",
        }
    }
}

/// Samples pages of the first `len` bytes of a file: one in each of `samples` equal ranges (at least two), including
/// the first and last page. An empty file is warm. The result is mixed if the file cannot be mapped, is shorter than
/// `len`, or the kernel hides its residency.
///
/// Where `mincore` is not used, the kernel may load sampled pages that were not cached.
///
/// Cost: up to three mappings, and up to four system calls per sample. It waits for at most one read from the disk.
pub(crate) fn residency(file: &File, len: u64, samples: usize) -> Cache {
    if len == 0 {
        return Cache::Warm;
    }
    let samples = samples.max(2) as u64;

    if !has_seccomp_filter()
        && let Ok(counts) = count_with_mincore(file, len, samples)
    {
        return counts.state();
    }
    if let Ok(counts) = count_with_reads(file, len, samples) {
        return counts.state();
    }
    match is_warm_by_faults(file, len, samples) {
        Ok(true) => Cache::Warm,
        Ok(false) | Err(_) => Cache::Mixed,
    }
}

/// The residency of every page of a file, for a benchmark. It never changes the cache, and the result is mixed only if
/// the file is partly cached. An empty file is warm.
///
/// It calls `mincore` under any seccomp filter, so systemd's filter kills the process.
///
/// # Errors
/// `PermissionDenied` if the kernel hides the residency, or the error of mapping the file.
pub fn exact_residency(file: &File) -> io::Result<Cache> {
    let every_page = u64::MAX;
    match file.metadata()?.len() {
        0 => Ok(Cache::Warm),
        len => Ok(count_with_mincore(file, len, every_page)?.state()),
    }
}

/// Whether the page that holds `position` is certainly not cached. Under a seccomp filter, asking loads the page.
pub(super) fn is_page_absent(file: &File, position: u64) -> io::Result<bool> {
    let page_start = position - position % page_bytes()? as u64;
    let page = MmapOptions::new().offset(page_start).len(1).map_raw_read_only(file)?;
    // A read that may not wait is no proof here, because it also fails for a cached page that would start read-ahead.
    if has_seccomp_filter() { is_absent_by_fault(&page) } else { Ok(count_cached(&page, 0..1)? == 0) }
}

/// Whether touching the first page of a mapping reads it from the disk.
fn is_absent_by_fault(page: &MmapRaw) -> io::Result<bool> {
    page.advise(Advice::Random)?;
    let mut probe = FaultProbe::new()?;
    // Waiting for a cached page that is locked also counts as a major fault, but it reads no block.
    let blocks_before = getrusage(UsageWho::RUSAGE_THREAD)?.block_reads();
    let fault = probe.touch(page.as_ptr())?;
    let has_read = getrusage(UsageWho::RUSAGE_THREAD)?.block_reads() > blocks_before;
    Ok(has_read && matches!(fault, Some(PageFault::Major)))
}

/// The number of pages that were sampled, and how many of them are cached.
struct SampleCounts {
    cached: usize,
    sampled: usize,
}

impl SampleCounts {
    fn state(&self) -> Cache {
        match self.cached {
            0 => Cache::Cold,
            cached if cached == self.sampled => Cache::Warm,
            _ => Cache::Mixed,
        }
    }
}

/// Whether a seccomp filter restricts the system calls of this thread.
pub fn has_seccomp_filter() -> bool {
    // SAFETY: this operation takes no arguments, and only returns a number.
    unsafe { libc::prctl(libc::PR_GET_SECCOMP) > 0 }
}

/// Samples with reads that fail instead of waiting for the disk (`RWF_NOWAIT`). Some file systems refuse such reads.
fn count_with_reads(file: &File, len: u64, samples: u64) -> io::Result<SampleCounts> {
    let page_bytes = page_bytes()? as u64;
    let pages = sampled(len.div_ceil(page_bytes), samples);
    let mut cached = 0;
    // Readahead goes forwards, so in this order it cannot bring in a page that is still to be sampled.
    for page in pages.iter().rev() {
        let mut byte = 0_u8;
        let buffer = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
        let position = (page * page_bytes).cast_signed();
        // SAFETY: the descriptor is open, and the one buffer is a byte that outlives the call.
        let read =
            unsafe { libc::preadv2(file.as_raw_fd(), &raw const buffer, 1, position, libc::RWF_NOWAIT) };
        if read == 1 {
            cached += 1;
        } else if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        } else if Errno::last() != Errno::EAGAIN {
            // `EAGAIN` only means that the page is not cached.
            return Err(io::Error::last_os_error());
        }
    }
    Ok(SampleCounts { cached, sampled: pages.len() })
}

/// Whether the sampled pages can all be touched without a major fault.
fn is_warm_by_faults(file: &File, len: u64, samples: u64) -> io::Result<bool> {
    let mapping = map_at_least(file, len)?;
    // Without this advice, a miss would also read the pages around it.
    mapping.advise(Advice::Random)?;
    let page_bytes = page_bytes()?;
    let pages = sampled(len.div_ceil(page_bytes as u64), samples.min(FAULTS_MIN + len / BYTES_PER_FAULT));

    let mut probe = FaultProbe::new()?;
    let mut has_minor_fault = false;
    // In this order, a cold file gets only its last page loaded, which does not disturb the readahead of a scan.
    for &page in pages.iter().rev() {
        match probe.touch(mapping.as_ptr().wrapping_add(page as usize * page_bytes))? {
            Some(PageFault::Major) => return Ok(false),
            Some(PageFault::Minor) => has_minor_fault = true,
            None => {}
        }
    }

    // The first touch of a new mapping always faults. A sandbox that has not counted it would not count a miss either.
    if !has_minor_fault {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(true)
}

enum PageFault {
    /// The page was in memory.
    Minor,
    /// The page had to be read.
    Major,
}

/// Makes the kernel touch a page, by copying a byte of it into a pipe. If a broker has truncated the file, or the disk
/// fails, that is an error, where a read by this thread would raise SIGBUS.
struct FaultProbe {
    reader: PipeReader,
    writer: PipeWriter,
}

impl FaultProbe {
    fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let mut probe = Self { reader, writer };
        // The thread's counts include faults on the program's own code, which may not be cached. So run that code once
        // on a byte of the stack, before any count matters.
        let stack_byte = 0_u8;
        probe.touch(&raw const stack_byte)?;
        Ok(probe)
    }

    /// Returns the fault that touching `byte` has caused, if any. It is never inlined, so that the first call loads the
    /// code of all later calls.
    #[inline(never)]
    fn touch(&mut self, byte: *const u8) -> io::Result<Option<PageFault>> {
        let before = getrusage(UsageWho::RUSAGE_THREAD)?;
        // SAFETY: the descriptor is open. Only the kernel reads the byte, and it returns an error for a bad address.
        Errno::result(unsafe { libc::write(self.writer.as_raw_fd(), byte.cast(), 1) })?;
        let after = getrusage(UsageWho::RUSAGE_THREAD)?;
        self.reader.read_exact(&mut [0])?;

        if after.major_page_faults() > before.major_page_faults() {
            return Ok(Some(PageFault::Major));
        }
        Ok((after.minor_page_faults() > before.minor_page_faults()).then_some(PageFault::Minor))
    }
}

/// Maps a whole file, and fails if it is shorter than `len`.
fn map_at_least(file: &File, len: u64) -> io::Result<MmapRaw> {
    let mapping = MmapOptions::new().map_raw_read_only(file)?;
    if (mapping.len() as u64) < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(mapping)
}

/// Samples by asking `mincore` about a mapping of the file.
fn count_with_mincore(file: &File, len: u64, samples: u64) -> io::Result<SampleCounts> {
    const GIB: u64 = 1 << 30;
    // The kernel reports every page as cached to a caller that neither owns the file nor may write it. Capabilities and
    // user namespaces make that hard to predict, so first ask about a page that cannot be cached: one far past the end.
    let file_len = file.metadata()?.len();
    let past_end = (file_len + GIB).next_multiple_of(GIB);
    if count_cached(&MmapOptions::new().offset(past_end).len(1).map_raw_read_only(file)?, 0..1)? > 0 {
        let reason = "the kernel shows it only to a user who owns the file or may write it, and some sandboxes to none";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }

    let mapping = map_at_least(file, len)?;
    let page_count = len.div_ceil(page_bytes()? as u64);
    if samples >= page_count {
        let cached = count_cached(&mapping, 0..page_count as usize)?;
        return Ok(SampleCounts { cached, sampled: page_count as usize });
    }

    let pages = sampled(page_count, samples);
    let mut cached = 0;
    for &page in &pages {
        cached += count_cached(&mapping, page as usize..page as usize + 1)?;
    }
    Ok(SampleCounts { cached, sampled: pages.len() })
}

pub(super) fn page_bytes() -> io::Result<usize> {
    // SAFETY: it only returns a number.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).map_err(io::Error::other)
}

/// How many of these pages of a mapping are cached.
fn count_cached(mapping: &MmapRaw, pages: Range<usize>) -> io::Result<usize> {
    let page_bytes = page_bytes()?;
    let mut states = vec![0_u8; pages.len()];
    let start = mapping.as_mut_ptr().wrapping_add(pages.start * page_bytes).cast();
    // SAFETY: `states` has one byte for each page that is asked for; no byte of the mapping is touched.
    if unsafe { libc::mincore(start, states.len() * page_bytes, states.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // The lowest bit of a page's state says that the page is cached.
    Ok(states.iter().filter(|state| *state & 1 == 1).count())
}

/// The pages to sample, in order and without duplicates.
fn sampled(pages: u64, samples: u64) -> Vec<u64> {
    let count = samples.min(pages);
    let random = RandomState::new();
    // Each sample has an equal range of the pages. Except at the two ends, it takes a random page of its range.
    let range_start = |sample: u64| (u128::from(pages) * u128::from(sample) / u128::from(count)) as u64;
    let page_of = |sample: u64| {
        if sample == 0 {
            0
        } else if sample == count - 1 {
            pages - 1
        } else {
            let start = range_start(sample);
            let end = range_start(sample + 1);
            start + random.hash_one(sample) % (end - start)
        }
    };
    (0..count).map(page_of).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;
    use std::process::Command;

    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

    use super::*;

    const BYTES: usize = 8 << 20;

    /// A file on disk, deleted on drop.
    struct SampledFile(PathBuf, File);

    impl SampledFile {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("redrive-residency-{name}-{}", std::process::id()));
            std::fs::write(&path, vec![7; BYTES]).expect("a writable directory");
            let file = File::open(&path).expect("the file");
            file.sync_all().expect("written");
            Self(path, file)
        }

        /// Evicts the file from the page cache and disables readahead.
        fn cool(&self) {
            crate::sys::machine::kernel_probe::require_eviction();
            for advice in [PosixFadviseAdvice::POSIX_FADV_DONTNEED, PosixFadviseAdvice::POSIX_FADV_RANDOM] {
                posix_fadvise(&self.1, 0, 0, advice).expect("advice");
            }
            assert_eq!(self.cached_pages(), 0);
        }

        fn cached_pages(&self) -> usize {
            count_with_mincore(&self.1, BYTES as u64, u64::MAX).expect("an answer").cached
        }

        fn sample_cache(&self, samples: usize) -> Cache {
            residency(&self.1, BYTES as u64, samples)
        }

        fn read(&self, position: u64, bytes: usize) {
            self.1.read_exact_at(&mut vec![0; bytes], position).expect("a readable file");
        }
    }

    impl Drop for SampledFile {
        fn drop(&mut self) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn sampling_leaves_a_cold_file_cold() {
        let file = SampledFile::new("cold");
        file.cool();
        for samples in [BYTES / 4096, 64, 0, BYTES / 4096] {
            assert_eq!(file.sample_cache(samples), Cache::Cold, "{samples} samples");
        }
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn a_file_that_was_read_is_warm() {
        let file = SampledFile::new("warm");
        file.cool();
        file.read(BYTES as u64 - 1, 1);
        assert_eq!(file.sample_cache(2), Cache::Mixed, "a page at one end");
        file.read(0, BYTES / 2);
        assert_eq!(file.sample_cache(64), Cache::Mixed);
        assert_eq!(residency(&file.1, BYTES as u64 / 2, 64), Cache::Warm);
        file.read(0, BYTES);
        assert_eq!(file.sample_cache(BYTES), Cache::Warm);
        assert_eq!(residency(&file.1, 2 * BYTES as u64, 64), Cache::Mixed, "shorter than it should be");
    }

    #[test]
    #[cfg_attr(miri, ignore = "no page cache there")]
    fn page_faults_show_that_a_mapped_file_is_warm() {
        let file = SampledFile::new("faults-warm");
        // Mapped pages are in the page cache even where reads and writes bypass it, as on ZFS.
        let _mapping = MmapOptions::new().populate().map_raw_read_only(&file.1).expect("a mapping");

        assert!(is_warm_by_faults(&file.1, BYTES as u64, 64).expect("an answer"));
        assert!(is_warm_by_faults(&file.1, BYTES as u64 + 1, 64).is_err(), "shorter than it should be");
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn page_faults_on_a_cold_program_do_not_hide_a_warm_file() {
        crate::sys::machine::kernel_probe::require_eviction();
        let program = SampledFile::new("program");
        // If this process wrote the copy, a child of another test could inherit the descriptor and prevent its start.
        let tests = std::env::current_exe().expect("this program");
        let copied = Command::new("cp").arg("-p").arg(tests).arg(&program.0).status().expect("cp");
        assert!(copied.success());
        program.1.sync_all().expect("written");
        posix_fadvise(&program.1, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).expect("advice");

        let run = Command::new(&program.0).arg("page_faults_show_that_a_mapped_file_is_warm").output();

        let report = String::from_utf8(run.expect("a child").stdout).expect("text");
        assert!(report.contains("ok. 1 passed"), "{report}");
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn page_faults_stop_at_the_first_page_that_is_not_cached() {
        let file = SampledFile::new("faults-cold");
        file.cool();
        assert!(!is_warm_by_faults(&file.1, BYTES as u64, 64).expect("an answer"));
        assert_eq!(file.cached_pages(), 1);

        file.read(0, 1);
        assert!(
            !is_warm_by_faults(&file.1, BYTES as u64, 64).expect("an answer"),
            "only both ends are cached"
        );
    }

    #[test]
    #[ignore = "needs a page cache that can be dropped; run by .ci/run external"]
    fn a_page_is_absent_only_until_it_is_read() {
        let file = SampledFile::new("absent");
        file.cool();
        let map_page =
            || MmapOptions::new().offset(1 << 20).len(1).map_raw_read_only(&file.1).expect("a page");

        assert!(is_page_absent(&file.1, 5).expect("an answer"));
        file.read(0, 1);
        assert!(!is_page_absent(&file.1, 5).expect("an answer"));

        assert!(is_absent_by_fault(&map_page()).expect("an answer"));
        assert!(!is_absent_by_fault(&map_page()).expect("an answer"), "the first fault has read it");
    }

    #[test]
    #[cfg_attr(miri, ignore = "no page cache there")]
    fn an_empty_file_is_warm_and_a_pipe_is_unclear() {
        let file = SampledFile::new("empty");
        assert_eq!(residency(&file.1, 0, 64), Cache::Warm);
        let (reader, _writer) = io::pipe().expect("a pipe");
        assert_eq!(residency(&File::from(std::os::fd::OwnedFd::from(reader)), 10, 64), Cache::Mixed);
    }

    /// A file-system user id drops root's file capabilities for one thread, and leaves the effective id 0.
    #[test]
    #[ignore = "needs root and a page cache that can be dropped; run by .ci/run external"]
    fn root_without_capabilities_gets_no_false_answer() {
        let file = SampledFile::new("capabilities");
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        file.cool();
        let look = move || {
            nix::unistd::setfsuid(65_534.into());
            let cache = file.sample_cache(64);
            nix::unistd::setfsuid(0.into());
            cache
        };
        assert_ne!(std::thread::spawn(look).join().unwrap(), Cache::Warm);
    }

    #[test]
    fn samples_are_spread_and_have_both_ends() {
        assert!(sampled(0, 64).is_empty());
        for pages in [1, 2, 3, 63, 64, 65, 100, 10_000, u64::MAX / 4096] {
            let sample = sampled(pages, 64);
            assert_eq!(sample.len() as u64, pages.min(64));
            assert_eq!((sample.first(), sample.last()), (Some(&0), Some(&(pages - 1))));
            let widest = pages / 64 * 2 + 2;
            assert!(
                sample.windows(2).all(|pair| pair[0] < pair[1] && pair[1] - pair[0] <= widest),
                "{sample:?}"
            );
        }
    }
}
