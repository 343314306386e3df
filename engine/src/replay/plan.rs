//! The first step of a load. This step decides which partitions to scan, in which order, and with which threads and I/O
//! mode.
//!
//! Each partition becomes a [`PartitionJob`] with its listed segments. Planning reads no batch, except to check a
//! checkpoint or to find the durable end of a log.
//!
//! A checkpoint or an earlier load may already have the state of the start of a log. That part is *covered*, and the
//! scan *resumes* after it.
//!
//! The entries of a directory are handled as follows:
//!
//! | entry | handling |
//! |---|---|
//! | `topic-N`, or a symlink of that name | a partition |
//! | any other directory, including `-delete`, `-stray`, `-future` and non-canonical names (`topic-007`) | reported and skipped |
//! | 20 digits followed by `.log` | a segment |
//! | `.deleted`, `.cleaned` and `.swap` files | resolved as a broker would at startup, without changing them |
//! | a symlinked segment | read if it points to a regular file in the same log directory |
//! | any other symlink, a pipe or a directory with a segment's name | the partition is refused |
//! | the same partition in two directories of one broker | the partition is refused |
//!
//! Zeros after the last batch count as preallocation if there was no clean shutdown, they are at or after the recovery
//! point, and either a broker is running or the file has at least 1 MiB.

use std::time::Instant;

use super::job::{Covered, LogOrigin, PartitionJob};
use super::log_kind::LogKind;
use super::scan::open_log::OpenLog;
use super::scan::{Cancel, IoChoice, IoUsed, io_mode, threads_that_pay};
use super::settings::{LoadSettings, Order};
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::{LogListing, SegmentInfo};
use crate::log_dir::{Cluster, LogDir, PartitionDir};
use crate::runtime::pool::map_on_threads;
use crate::sys::cold::ColdSort;
use crate::sys::io::{Cache, Storage};
use crate::sys::machine::cpu::CpuKind;

/// Everything that is decided before the scan.
pub(super) struct Plan<'a, K: LogKind> {
    pub(super) settings: &'a LoadSettings,
    pub(super) topic: &'a str,
    pub(super) directories: &'a [LogDir],
    /// In the order in which they are started.
    pub(super) jobs: Vec<PartitionJob<'a, K::Covered>>,
    pub(super) cpu: CpuKind,
    /// How much of the log is in the page cache, by a sample.
    pub(super) cache: Cache,
    pub(super) io: IoUsed,
    pub(super) threads: usize,
    /// Whether another process held the lock of a directory when the load began.
    pub(super) is_locked: bool,
    /// Whether checkpoints or an earlier load leave nothing to scan.
    pub(super) is_covered: bool,
    pub(super) started: Instant,
}

impl<'a, K: LogKind> Plan<'a, K> {
    pub(super) fn new(
        settings: &'a LoadSettings,
        topic: &'a str,
        cpu: CpuKind,
        directories: &'a [LogDir],
        started: Instant,
        cancel: &Cancel,
    ) -> Result<Self, Error> {
        // A running broker holds the lock of its directory. It may truncate a segment, and reading a mapping of that
        // segment would then raise SIGBUS. So refuse to map the logs of such a directory.
        let locked = directories.iter().find(|directory| directory.is_held() && !settings.is_own);
        if let (IoChoice::Mmap, Some(locked)) = (settings.io, locked) {
            return Err(Error::HeldByBroker { path: locked.root().to_path_buf() });
        }
        let is_locked = locked.is_some();

        let mut jobs = match &settings.open_logs[..] {
            [] => list_partitions::<K>(settings, topic, directories, cancel)?,
            logs => logs.iter().map(|log| list_open_log::<K>(settings, log, started, cancel)).collect(),
        };
        sort(&mut jobs, settings);
        let cache = sample_cache(&*settings.storage, &mut jobs);

        let bytes_to_scan: u64 = jobs.iter().map(PartitionJob::bytes_to_scan).sum();
        let is_covered = bytes_to_scan == 0 && jobs.iter().all(|job| job.covered.end().is_resumed());
        let threads = if is_covered { 1 } else { useful_threads(settings, bytes_to_scan, jobs.len()) };

        // Pinned files have no direct I/O, so those of any open log give the same choice.
        let storage: &dyn Storage = settings.open_logs.first().map_or(&*settings.storage, |log| &log.files);
        let paths = || {
            jobs.iter().flat_map(PartitionJob::segments_of_full_scan).map(|segment| segment.path.as_path())
        };
        let are_small = io_mode::are_small(paths().count(), bytes_to_scan);
        let io = match settings.io {
            IoChoice::Auto if are_small => IoUsed::Pread,
            choice => io_mode::choose(choice, cache, is_locked, storage, paths(), threads)?,
        };
        Ok(Self {
            settings,
            topic,
            directories,
            jobs,
            cpu,
            cache,
            io,
            threads,
            is_locked,
            is_covered,
            started,
        })
    }

    /// The size of all segments, including what is not scanned.
    pub(super) fn bytes(&self) -> u64 {
        self.jobs.iter().filter_map(|job| Some(job.listing.as_ref()?.bytes())).sum()
    }
}

/// The configured number of threads, or fewer if there is not enough work for them. A thread scans one
/// [chunk](crate::replay::scan) of `chunk_bytes` at a time, so more threads than chunks would have nothing to do.
fn useful_threads(settings: &LoadSettings, bytes_to_scan: u64, partitions: usize) -> usize {
    let whole_chunks = usize::try_from(bytes_to_scan / settings.chunk_bytes as u64).unwrap_or(usize::MAX);
    // Each partition can end with a partial chunk.
    let chunks = whole_chunks.saturating_add(partitions);
    if settings.are_threads_chosen {
        return settings.threads.get().min(chunks);
    }

    settings.threads.get().min(threads_that_pay(chunks))
}

/// The job for a log that this process has open. `K::resume` lets it skip what a checkpoint or an earlier load covers.
fn list_open_log<'a, K: LogKind>(
    settings: &LoadSettings,
    log: &'a OpenLog,
    started: Instant,
    cancel: &Cancel,
) -> PartitionJob<'a, K::Covered> {
    let LogListing { topic_partition, directory, .. } = log.whole();
    let partition = PartitionDir { topic_partition: topic_partition.clone(), path: directory.clone() };
    let mut job = PartitionJob::list(LogOrigin::Open(log), &partition, Vec::new(), started);
    K::resume(settings, &mut job, cancel);
    job
}

/// The jobs for the requested partitions of a topic, by partition number.
fn list_partitions<'a, K: LogKind>(
    settings: &LoadSettings,
    topic: &str,
    directories: &'a [LogDir],
    cancel: &Cancel,
) -> Result<Vec<PartitionJob<'a, K::Covered>>, Error> {
    let cluster = Cluster::new(directories)?;
    let requested = settings.partitions.as_ref();
    let is_wanted = |name: &&TopicPartition| {
        name.topic == topic && requested.is_none_or(|numbers| numbers.contains(&name.partition))
    };
    let found: Vec<_> = cluster.partitions().filter(is_wanted).collect();

    let mut missing = requested.cloned().unwrap_or_default();
    missing.retain(|number| !found.iter().any(|name| name.partition == *number));
    missing.cold_sort();
    if found.is_empty() || !missing.is_empty() {
        let paths = settings.paths.clone();
        return Err(Error::NoPartitions { topic: topic.to_owned(), partitions: missing, paths });
    }

    let list = |name| {
        let _span = tracing::trace_span!("list").entered();
        let begun = Instant::now();
        let chosen = cluster.authoritative(name);
        let origin = |log_dir| LogOrigin::Directory {
            log_dir,
            is_own: settings.is_own,
            durable_only: settings.durable_only,
            until: settings.until.get(&name.partition).copied(),
        };
        let mut job = match chosen {
            Ok(replica) => PartitionJob::list(origin(replica.dir), replica.partition, replica.notices, begun),
            Err(error) => {
                // No replica could be chosen. The job still needs a directory to name, so it gets that of the first.
                let (log_dir, partition) = cluster.replicas(name)[0];
                PartitionJob::refused(origin(log_dir), partition, error, begun)
            }
        };
        K::resume(settings, &mut job, cancel);
        job
    };
    Ok(map_on_threads(&found, settings.listing_threads(found.len()), |name| list(*name)))
}

/// Puts the jobs in the order in which they are to start. Ties go by partition number.
fn sort(jobs: &mut [PartitionJob<'_, impl Covered>], settings: &LoadSettings) {
    jobs.cold_sort_by_key(|job| {
        let number = job.topic_partition.partition;
        let rank = match (settings.order, &settings.partitions) {
            (Order::LargestFirst, _) => u64::MAX - job.bytes_to_scan(),
            (Order::SmallestFirst, _) => job.bytes_to_scan(),
            (Order::AsGiven, Some(given)) => {
                // The partition's position in the given list.
                given.iter().take_while(|other| **other != number).count() as u64
            }
            (Order::AsGiven, None) => 0,
        };
        (rank, number)
    });
}

/// Samples how much of the log is in the page cache. The time counts as part of opening the sampled partitions.
fn sample_cache(storage: &dyn Storage, jobs: &mut [PartitionJob<'_, impl Covered>]) -> Cache {
    // Each segment, with the index of its job.
    let mut files: Vec<(usize, SegmentInfo)> = Vec::new();
    for (job_index, job) in jobs.iter().enumerate() {
        files.extend(job.segments_of_full_scan().map(|segment| (job_index, segment.clone())));
    }

    let total_bytes: u64 = files.iter().map(|(_, segment)| segment.len).sum();
    let (sampled_files, pages_per_file) = io_mode::samples(files.len(), total_bytes);
    // The state that all files have had so far.
    let mut common_state = None;
    for (job_index, segment) in sampled_files.map(|file| &files[file]) {
        let begun = Instant::now();
        let cache = io_mode::residency(storage, &segment.path, segment.len, pages_per_file);
        jobs[*job_index].open += begun.elapsed();
        if cache == Cache::Mixed || common_state.is_some_and(|earlier| earlier != cache) {
            return Cache::Mixed;
        }
        common_state = Some(cache);
    }

    if let Some(cache) = common_state {
        return cache;
    }
    // No segment was sampled. The segments of a partition that resumes are never sampled, although it may have records
    // to read. With such a partition, the state of the cache is unknown. Without one, there is nothing to read.
    let any_resumes = jobs.iter().any(|job| job.covered.end().is_resumed());
    if any_resumes { Cache::Mixed } else { Cache::Warm }
}
