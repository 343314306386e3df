use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel::{self, RecvTimeoutError};
use rayon::ThreadPool;

use super::checkpoint::Checkpoints;
use super::job::{Job, Origin};
use super::observer::{Observer, Progress};
use super::offsets::{LoadedOffsets, OffsetsPartition};
use super::outcome::Outcome;
use super::query::OpenLog;
use super::replayed_partition::{Identity, Loaded, ReplayedPartition};
use super::scan::{Budget, Cancel, Context, IoChoice, ScanConfig, Totals, io_mode};
use super::scheduler::{Counting, Scheduler};
use super::threads::{map_on_threads, with_pool};
use crate::batch::Limits;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::io::{Cache, FileSystem, Storage};
use crate::log::{Log, LogListing, SegmentInfo};
use crate::log_dir::{Cluster, LogDir, PartitionDir};
use crate::machine::cpu::{CpuKind, CpuPath};
use crate::types::{Offset, TopicPartition};

/// The default chunk size. Kafka's `transaction.state.log.load.buffer.size` is 5 MiB.
const CHUNK_BYTES: usize = 1 << 20;
/// The minimum chunk size: a batch header.
const CHUNK_BYTES_MIN: usize = 61;

/// The order in which partitions are loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// Largest first, which balances the threads best.
    #[default]
    LargestFirst,
    /// Smallest first, which makes many partitions available early.
    SmallestFirst,
    /// In the order given to [`Replay::partitions`], or else by number.
    AsGiven,
}

/// A builder for a load: its log directories, partitions and settings.
///
/// ```no_run
/// let loaded = redrive::replay("/var/lib/kafka/data")?.run()?;
/// for refused in loaded.refused() {
///     eprintln!("{}: {}", refused.topic_partition, refused.error().unwrap());
/// }
/// if let Some(entry) = loaded.get("billing-118")? {
///     println!("{} is {} since offset {}", entry.id(), entry.state(), entry.offset());
/// }
/// for pending in loaded.pending_completion() {
///     let pending = pending?;
///     println!("{} must be completed: {:?}", pending.id(), pending.metadata()?.partitions);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Replay {
    storage: Arc<dyn Storage>,
    /// Each directory once.
    paths: Vec<PathBuf>,
    /// `None` for the topic of the kind of log that is loaded.
    topic: Option<String>,
    /// In the requested order.
    partitions: Option<Vec<i32>>,
    threads: NonZero<usize>,
    io: IoChoice,
    cpu: CpuPath,
    order: Order,
    identity: Identity,
    memory_budget: Option<u64>,
    lenient: bool,
    is_own: bool,
    limits: Limits,
    chunk_bytes: usize,
    /// `None` to count on first use.
    counts_live_bytes: Option<bool>,
    counts_states: bool,
    progress_interval: Duration,
    checkpoints: Checkpoints,
    durable_only: bool,
    /// End offsets by partition number.
    until: BTreeMap<i32, Offset>,
    /// Replaces `paths`.
    open_log: Option<Arc<OpenLog>>,
    earlier: Option<Arc<ReplayedPartition>>,
}

/// Opens a log directory (an entry of `log.dirs`) or a partition directory, to load its transaction state.
///
/// # Errors
/// [`Error::Io`], [`Error::NotALogDirectory`].
pub fn replay(path: impl AsRef<Path>) -> Result<Replay, Error> {
    Replay::open(Arc::new(FileSystem), [path])
}

impl Replay {
    /// Opens log directories of one cluster. A directory that is named twice is opened once. If several brokers have a
    /// partition, its [authoritative replica](Cluster::authoritative) is loaded.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::NotALogDirectory`]: one bad directory fails the call.
    pub fn open<P: AsRef<Path>>(
        storage: Arc<dyn Storage>,
        paths: impl IntoIterator<Item = P>,
    ) -> Result<Self, Error> {
        let mut opened = Self {
            storage,
            paths: Vec::new(),
            topic: None,
            partitions: None,
            threads: thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN),
            io: IoChoice::Auto,
            cpu: CpuPath::Auto,
            order: Order::default(),
            identity: Identity::default(),
            memory_budget: None,
            lenient: false,
            is_own: false,
            limits: Limits::default(),
            chunk_bytes: CHUNK_BYTES,
            counts_live_bytes: None,
            counts_states: true,
            progress_interval: Duration::from_millis(100),
            checkpoints: Checkpoints::Off,
            durable_only: false,
            until: BTreeMap::new(),
            open_log: None,
            earlier: None,
        };
        let mut seen = BTreeSet::new();
        for path in paths {
            let path = path.as_ref();
            let resolved = opened.storage.resolve(path).map_err(Error::io("open", path))?;
            if seen.insert(resolved) {
                // Report a bad directory now. Its contents are listed again when the load starts.
                LogDir::open(opened.storage.clone(), path)?;
                opened.paths.push(path.to_path_buf());
            }
        }
        Ok(opened)
    }

    /// Loads another topic of the same format. Default `__transaction_state`, or `__consumer_offsets` for
    /// [`run_offsets`](Self::run_offsets).
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Loads only these partitions, which must all exist. Default: every partition found.
    pub fn partitions(mut self, partitions: impl IntoIterator<Item = i32>) -> Self {
        let mut given = Vec::new();
        for partition in partitions {
            if !given.contains(&partition) {
                given.push(partition);
            }
        }
        self.partitions = Some(given);
        self
    }

    /// Sets the number of threads. Each takes its own partitions, then helps with the remaining ones. Default: the
    /// cores available to the process.
    pub fn threads(mut self, threads: NonZero<usize>) -> Self {
        self.threads = threads;
        self
    }

    /// Sets the I/O mode. Default [`IoChoice::Auto`].
    pub fn io(mut self, io: IoChoice) -> Self {
        self.io = io;
        self
    }

    /// Sets the CPU path. The load fails with [`Error::Config`] if the CPU does not support it. Default
    /// [`CpuPath::Auto`].
    pub fn cpu(mut self, cpu: CpuPath) -> Self {
        self.cpu = cpu;
        self
    }

    /// Declares that this process owns the logs and does not append during the load, so they can be mapped although the
    /// directory is locked. A [`Log`](crate::log::Log) never shortens a file that has readers.
    pub(crate) fn own(mut self) -> Self {
        self.is_own = true;
        self
    }

    /// Loads an open log as it is now, instead of listing directories; with `until`, only the batches below that offset.
    /// Pins its segments, and defers all counts.
    pub(crate) fn of_log(mut self, log: &Log, until: Option<Offset>) -> Self {
        (self.open_log, self.paths) = (Some(Arc::new(OpenLog::new(log, until))), Vec::new());
        self.own().counts_live_bytes(false).counts_states(false)
    }

    /// With [`of_log`](Self::of_log): shares the layers of an earlier load, and replays only what was appended since
    /// (amortized). The log must not have been truncated. If its segments were replaced, this has no effect.
    pub(crate) fn after(mut self, earlier: Arc<ReplayedPartition>) -> Self {
        self.earlier = Some(earlier);
        self
    }

    /// Sets where to look for checkpoints. Default [`Checkpoints::Off`]. A load never writes one. The records after a
    /// checkpoint are read with `pread` in every I/O mode.
    pub fn checkpoints(mut self, checkpoints: Checkpoints) -> Self {
        self.checkpoints = checkpoints;
        self
    }

    /// Sets whether a load from a checkpoint counts the ids by state before it publishes a map, which costs a lookup
    /// for each id after the checkpoint. If not, the map counts them on first use, and [`PartitionStats::by_state`](super::PartitionStats::by_state) is zero. Default true.
    pub fn counts_states(mut self, counts: bool) -> Self {
        self.counts_states = counts;
        self
    }

    /// Loads only the records below the high watermark and the recovery point, as far as the directory records them.
    /// Default false.
    pub fn durable_only(mut self, durable_only: bool) -> Self {
        self.durable_only = durable_only;
        self
    }

    /// Loads only the batches below an offset, for each of these partition numbers. That gives an earlier state, as far
    /// as compaction has kept its records. Such a partition is not checked for lost segments: see
    /// [`LogDir::check_complete`]. Default: none.
    pub fn until(mut self, ends: impl IntoIterator<Item = (i32, Offset)>) -> Self {
        self.until = ends.into_iter().collect();
        self
    }

    /// Skips and counts corrupt data instead of refusing the partition. Ids may then be missing, stale or undeleted,
    /// since a skipped record may have been the newest of its id.
    pub fn lenient(mut self, lenient: bool) -> Self {
        self.lenient = lenient;
        self
    }

    /// Sets the decompression limits. Default [`Limits::default`].
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the order of partitions. Default [`Order::LargestFirst`].
    pub fn order(mut self, order: Order) -> Self {
        self.order = order;
        self
    }

    /// Sets how ids are compared. Default [`Identity::Exact`].
    pub fn identity(mut self, identity: Identity) -> Self {
        self.identity = identity;
        self
    }

    /// Limits the memory of all maps together, in bytes. While a table grows, the old and the new one both count. A
    /// partition that needs more is refused with [`Error::Memory`]. Default: no limit.
    ///
    /// Each thread's buffers are extra: a few MiB or one decompressed batch, whichever is larger, and up to 1/64 of the
    /// budget for reusable key storage.
    pub fn memory_budget(mut self, bytes: Option<u64>) -> Self {
        self.memory_budget = bytes;
        self
    }

    /// Sets whether [`ReplayedPartition::live_bytes`] is computed as part of the load, on all its threads and after all
    /// maps are published, or never. By default it is computed on first use, which is slower if it is needed.
    pub fn counts_live_bytes(mut self, counts: bool) -> Self {
        self.counts_live_bytes = Some(counts);
        self
    }

    /// Sets the bytes that a thread scans between table updates; at least 61. A positioned read has about that size, but at most
    /// 226 KiB for the transaction log, and grows for a larger batch. An io_uring read is four times as large, from 4 KiB to
    /// 1 MiB. Default 1 MiB.
    pub fn chunk_bytes(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes.max(CHUNK_BYTES_MIN);
        self
    }

    /// Sets the interval of [`Observer::progress`] calls, at least 1 ms. Default 100 ms.
    pub fn progress_interval(mut self, interval: Duration) -> Self {
        self.progress_interval = interval.max(Duration::from_millis(1));
        self
    }

    /// Runs the load.
    ///
    /// # Errors
    /// As [`run_with`](Self::run_with).
    pub fn run(&self) -> Result<Loaded, Error> {
        self.run_with(&mut (), &Cancel::new())
    }

    /// Runs the load with an observer and a cancellation flag.
    ///
    /// A published map takes 10 to 20 bytes per id, deleted ids included. A compressed or multi-record batch with a live
    /// record adds about 56 bytes, and 8 per id; an uncompressed batch of tombstones only 8.
    ///
    /// While a partition loads without mmap, or has more than 256 segments, its table is twice as large, and with
    /// [`Identity::Exact`] each id is also copied. Without a [`memory_budget`](Self::memory_budget), so is a mapped partition
    /// whose records are mostly updates, as long as the copies keep it below 128 MiB.
    ///
    /// Each thread uses about 10 MiB, or enough for the largest batch, and at most two descriptors (four with
    /// io_uring). Each partition keeps at most 256 mappings until the load ends.
    ///
    /// # Errors
    /// [`Error::NoPartitions`], [`Error::ClusterMismatch`], [`Error::HeldByBroker`], [`Error::IoUnavailable`],
    /// [`Error::Config`], [`Error::Threads`], [`Error::Cancelled`], and those of [`open`](Self::open). A refused
    /// partition does not fail the load: see [`Loaded::refused`].
    pub fn run_with(&self, observer: &mut dyn Observer, cancel: &Cancel) -> Result<Loaded, Error> {
        let (loaded, partitions) = self.load(observer, cancel)?;
        Ok(Loaded { partitions, ..loaded })
    }

    /// Loads the committed offsets and groups in `__consumer_offsets`, as Kafka 4.x does.
    ///
    /// ```no_run
    /// let loaded = redrive::replay("/var/lib/kafka/data")?.run_offsets()?;
    /// assert!(loaded.is_complete());
    /// for group in loaded.maps().flat_map(|map| map.groups()) {
    ///     for committed in &group.offsets {
    ///         println!("{} {}-{}: {}", group.id, committed.topic, committed.partition, committed.commit.offset);
    ///     }
    /// }
    /// # Ok::<(), redrive::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`run_with`](Self::run_with).
    pub fn run_offsets(&self) -> Result<LoadedOffsets, Error> {
        self.run_offsets_with(&mut (), &Cancel::new())
    }

    /// [`run_offsets`](Self::run_offsets) with a cancellation flag, and an observer that is told only the progress.
    ///
    /// A map holds each key and its newest value: about 150 bytes for a 40-byte key, deleted keys included. The settings
    /// for checkpoints, identity and counting do not apply.
    ///
    /// # Errors
    /// As [`run_with`](Self::run_with).
    pub fn run_offsets_with(
        &self,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<LoadedOffsets, Error> {
        let settings = self.clone().checkpoints(Checkpoints::Off).identity(Identity::Exact);
        let (loaded, partitions) = settings.load::<OffsetsPartition>(observer, cancel)?;
        let Loaded {
            topic,
            notices,
            threads,
            io,
            cache,
            cpu,
            peak_map_bytes,
            is_moving,
            lenient,
            elapsed,
            ..
        } = loaded;
        Ok(LoadedOffsets {
            topic,
            partitions,
            notices,
            threads,
            io,
            cache,
            cpu,
            peak_map_bytes,
            is_moving,
            lenient,
            elapsed,
        })
    }

    /// Loads one kind of log. The outcomes are returned separately from the rest of the result.
    fn load<O: Outcome>(
        &self,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<(Loaded, Vec<O>), Error> {
        let started = Instant::now();
        let topic = self.topic.as_deref().unwrap_or(O::TOPIC);
        // `bench` simulates more cores from the trace spans of a load.
        let mut preparing = Some(tracing::trace_span!("prepare").entered());
        let cpu = CpuKind::select(self.cpu).map_err(|reason| Error::Config { reason })?;
        // A broker may have been started or stopped since the directories were opened.
        let directories = self.directories()?;
        let locked = directories.iter().find(|directory| directory.is_held() && !self.is_own);
        if let (IoChoice::Mmap, Some(locked)) = (self.io, locked) {
            return Err(Error::HeldByBroker { path: locked.root().to_path_buf() });
        }
        let mut jobs = match &self.open_log {
            Some(log) => {
                let LogListing { topic_partition, directory, .. } = log.whole();
                let partition =
                    PartitionDir { topic_partition: topic_partition.clone(), path: directory.clone() };
                vec![self.resume(Job::list(Origin::Open(log), &partition, Ok(Vec::new()), started), cancel)]
            }
            None => self.jobs(topic, &directories, cancel)?,
        };
        let cache = self.cache(&mut jobs);
        let bytes_total = jobs.iter().filter_map(|job| Some(job.snapshot.as_ref()?.bytes())).sum();
        // At most one thread per chunk.
        let replayed = jobs.iter().map(Job::bytes).sum::<u64>();
        let chunks = usize::try_from(replayed / self.chunk_bytes as u64).unwrap_or(usize::MAX);
        let is_covered = replayed == 0 && jobs.iter().all(|job| job.base.end.is_resumed());
        let threads = if is_covered { 1 } else { self.threads.get().min(chunks.saturating_add(jobs.len())) };
        let storage: &dyn Storage = self.open_log.as_ref().map_or(&*self.storage, |log| &log.files);
        let paths = jobs.iter().flat_map(Job::segments).map(|segment| segment.path.as_path());
        let io = io_mode::choose(self.io, cache, locked.is_some(), storage, paths, threads)?;
        let is_abandoned = AtomicBool::new(false);
        let totals = Totals::default();
        let budget = Budget::new(self.memory_budget);
        let hasher = Arc::new(IdHasher::new(self.identity == Identity::Hash, cpu));
        let rules = ScanConfig { lenient: self.lenient, limits: self.limits.clone(), cpu };
        let context = Context {
            storage: &*self.storage,
            io,
            rules,
            hasher: &hasher,
            threads,
            segments: jobs.iter().map(|job| job.segments().count()).sum(),
            chunk_bytes: self.chunk_bytes,
            budget: &budget,
            cancel,
            is_abandoned: &is_abandoned,
            totals: &totals,
        };
        let contexts: Vec<_> = jobs.iter().map(|job| job.context(&context)).collect();
        let counting =
            Counting { states: self.counts_states, live_bytes_on_use: self.counts_live_bytes.is_none() };
        let scheduler = Scheduler::<O>::new(&jobs, &context, &contexts, &hasher, started, counting);
        if self.open_log.is_none() {
            tracing::info!(partitions = jobs.len(), bytes = bytes_total, threads, io = io.name(), cpu = %cpu.path(), "loading");
        }
        let progress = |done: usize| Progress {
            bytes: totals.bytes.load(Ordering::Relaxed),
            bytes_total,
            records: totals.records.load(Ordering::Relaxed),
            ids: scheduler.ids(),
            partitions: done,
            partitions_total: jobs.len(),
            elapsed: started.elapsed(),
            cache,
        };
        let mut partitions: Vec<O> = Vec::with_capacity(jobs.len());
        let mut elapsed = Duration::ZERO;
        let run = |workers: &ThreadPool| {
            workers.in_place_scope(|scope| {
                // If the observer panics, the workers stop early.
                let _abandon = SetOnDrop(&is_abandoned);
                // The channel closes when the last worker is done.
                let (outcomes, published) = channel::unbounded();
                let scheduler = &scheduler;
                // A thread that helps with a table must not start a second loop. A broadcast cannot be stolen, and the barrier
                // lets each thread take its own before there is anything to help with.
                let all_running = Barrier::new(threads);
                scope.spawn_broadcast(move |_, _| {
                    all_running.wait();
                    scheduler.load(&outcomes);
                });
                preparing.take();
                let mut reported = Instant::now();
                loop {
                    match published.recv_timeout(self.progress_interval.saturating_sub(reported.elapsed())) {
                        Ok(outcome) => {
                            elapsed = started.elapsed();
                            if !cancel.is_cancelled() {
                                log_outcome(&outcome);
                                outcome.transactions().inspect(|outcome| observer.partition(outcome));
                            }
                            partitions.push(outcome);
                        }
                        Err(RecvTimeoutError::Timeout) => {
                            observer.progress(&progress(partitions.len()));
                            reported = Instant::now();
                        }
                        Err(RecvTimeoutError::Disconnected) => break,
                    }
                }
            });
            if cancel.is_cancelled() {
                return Err(Error::Cancelled);
            }
            observer.progress(&progress(partitions.len()));
            if self.counts_live_bytes == Some(true) {
                workers.install(|| scheduler.count_live_bytes());
                if cancel.is_cancelled() {
                    return Err(Error::Cancelled);
                }
            }
            Ok(())
        };
        // Starting a pool takes longer than a short tail.
        if threads == 1 && (self.open_log.is_some() || is_covered) && self.counts_live_bytes != Some(true) {
            let (outcomes, published) = channel::unbounded();
            let loops = if is_covered { self.listing_threads(jobs.len()) } else { 1 };
            map_on_threads(&vec![(); loops], loops, |()| scheduler.load(&outcomes));
            if cancel.is_cancelled() {
                return Err(Error::Cancelled);
            }
            elapsed = started.elapsed();
            partitions.extend(published.try_iter());
            partitions.iter().filter(|_| self.open_log.is_none()).for_each(log_outcome);
            partitions.iter().filter_map(O::transactions).for_each(|outcome| observer.partition(outcome));
            observer.progress(&progress(partitions.len()));
        } else {
            with_pool(threads, run)??;
        }
        drop(scheduler);
        partitions.sort_by(|a, b| a.summary().0.cmp(b.summary().0));
        let mut is_moving = locked.is_some();
        for directory in directories.iter().filter(|_| !self.is_own) {
            is_moving = is_moving || directory.is_held_now()?;
        }
        let loaded = Loaded {
            topic: topic.to_owned(),
            partitions: Vec::new(),
            notices: directories.iter().flat_map(LogDir::notices).cloned().collect(),
            threads,
            io,
            cache,
            identity: self.identity,
            crc: cpu.crc_name(),
            cpu: cpu.path(),
            peak_map_bytes: budget.peak(),
            is_moving,
            lenient: self.lenient,
            elapsed,
            decoding: started.elapsed().saturating_sub(elapsed),
        };
        Ok((loaded, partitions))
    }

    /// Lists the log directories again.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn directories(&self) -> Result<Vec<LogDir>, Error> {
        self.paths.iter().map(|path| LogDir::open(self.storage.clone(), path)).collect()
    }

    /// Samples page cache residency, and charges the time to the sampled partitions.
    fn cache(&self, jobs: &mut [Job<'_>]) -> Cache {
        let files: Vec<(usize, SegmentInfo)> = jobs
            .iter()
            .enumerate()
            .flat_map(|(number, job)| job.segments().map(move |segment| (number, segment.clone())))
            .collect();
        let (numbers, samples) = io_mode::samples(files.len());
        let mut found = None;
        for (number, segment) in numbers.map(|number| &files[number]) {
            let begun = Instant::now();
            let cache = io_mode::residency(&*self.storage, &segment.path, segment.len, samples);
            jobs[*number].open += begun.elapsed();
            if cache == Cache::Mixed || found.is_some_and(|found| found != cache) {
                return Cache::Mixed;
            }
            found = Some(cache);
        }
        found.unwrap_or(if jobs.iter().any(|job| job.base.end.is_resumed()) {
            Cache::Mixed
        } else {
            Cache::Warm
        })
    }

    /// Lets a job skip what an earlier load or a checkpoint covers.
    fn resume<'a>(&self, mut job: Job<'a>, cancel: &Cancel) -> Job<'a> {
        if !self.earlier.as_ref().and_then(|earlier| earlier.map()).is_some_and(|map| job.resume_after(map)) {
            let pace =
                |_| if cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            let may_map = matches!(self.io, IoChoice::Auto | IoChoice::Mmap);
            job.resume_checkpoint(&self.checkpoints, may_map, self.lenient, &pace);
        }
        job
    }

    /// Listing dominates the load of many small partitions, but a few do not pay for a thread.
    fn listing_threads(&self, partitions: usize) -> usize {
        self.threads.get().min(partitions / 8).max(1)
    }

    /// The partitions to load, in order.
    fn jobs<'a>(
        &self,
        wanted: &str,
        directories: &'a [LogDir],
        cancel: &Cancel,
    ) -> Result<Vec<Job<'a>>, Error> {
        let cluster = Cluster::new(directories)?;
        let is_wanted = |TopicPartition { topic, partition }: &&TopicPartition| {
            topic == wanted && self.partitions.as_ref().is_none_or(|some| some.contains(partition))
        };
        let found: Vec<_> = cluster.partitions().filter(is_wanted).collect();
        let is_there = |number: &i32| found.iter().any(|partition| partition.partition == *number);
        let mut missing: Vec<i32> =
            self.partitions.iter().flatten().filter(|number| !is_there(number)).copied().collect();
        missing.sort_unstable();
        if found.is_empty() || !missing.is_empty() {
            return Err(Error::NoPartitions {
                topic: wanted.to_owned(),
                partitions: missing,
                paths: self.paths.clone(),
            });
        }
        let list = |name| {
            let _span = tracing::trace_span!("list").entered();
            let begun = Instant::now();
            let ((log_dir, partition), notices) = match cluster.authoritative(name) {
                Ok(replica) => ((replica.dir, replica.partition), Ok(replica.notices)),
                Err(error) => (cluster.replicas(name)[0], Err(error)),
            };
            let until = self.until.get(&name.partition).copied();
            let origin =
                Origin::Directory { log_dir, is_own: self.is_own, durable_only: self.durable_only, until };
            self.resume(Job::list(origin, partition, notices, begun), cancel)
        };
        let mut jobs = map_on_threads(&found, self.listing_threads(found.len()), |name| list(*name));
        match (self.order, &self.partitions) {
            (Order::LargestFirst, _) => jobs.sort_by_key(|job| std::cmp::Reverse(job.bytes())),
            (Order::SmallestFirst, _) => jobs.sort_by_key(Job::bytes),
            (Order::AsGiven, Some(given)) => jobs
                .sort_by_key(|job| given.iter().position(|number| *number == job.topic_partition.partition)),
            (Order::AsGiven, None) => {}
        }
        Ok(jobs)
    }
}

fn log_outcome(outcome: &impl Outcome) {
    match outcome.summary() {
        (partition, Ok((ids, stats))) => {
            tracing::info!(%partition, ids, stats.records, ?stats.elapsed, "loaded")
        }
        (partition, Err(error)) => tracing::warn!(%partition, %error, "refused"),
    }
}

/// Sets a flag on drop.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
