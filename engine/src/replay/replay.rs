//! [`Replay`], the builder that configures a load and runs it.
//!
//! Most of this file is setters. `Replay::load`, at its end, has the three steps of every load: plan, execute and
//! report.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::completeness;
use super::execute::{Callbacks, LoadAttempt, execute};
use super::fallback::Announced;
use super::log_kind::LogKind;
use super::observer::Observer;
use super::offsets::{LoadedOffsets, OffsetMap, OffsetsLog};
use super::plan::Plan;
use super::report::Report;
use super::scan::checkpoint::Checkpoints;
use super::scan::open_log::OpenLog;
use super::scan::{CHUNK_BYTES_MIN, Cancel, IoChoice};
use super::settings::{LiveBytesCount, LoadSettings, Order};
use super::transaction_kind::{TransactionLog, count_live_bytes};
use super::transactions::loaded::replayed_partition::{Identity, Loaded, ReplayedPartition};
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogChange, LogVersion};
use crate::log_dir::LogDir;
use crate::sys::io::{FileSystem, Storage};
use crate::sys::machine::cpu::{CpuKind, CpuPath};

/// A builder for a load: its log directories, partitions and settings.
///
/// ```no_run
/// let loaded = redrive::replay("/var/lib/kafka/data")?.run()?;
/// if let Some(entry) = loaded.get("billing-118")? {
///     println!("{} is {} since offset {}", entry.id(), entry.state(), entry.offset());
/// }
/// for pending in loaded.pending_completion() {
///     let pending = pending?;
///     println!("{} must be completed: {:?}", pending.id(), pending.metadata()?.partitions);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Concurrent changes
///
/// A broker counts as running if it holds `.lock`. A load reads exactly the files that it listed, identified by device,
/// inode and birth time. If compaction replaces a segment, the load follows it to its `.deleted` name. If the file is
/// gone, the load restarts, and refuses the partition with [`Error::Changed`] after 13 attempts. A lookup in a loaded map
/// also returns that error once its segment is gone.
#[derive(Clone, Debug)]
pub struct Replay {
    settings: LoadSettings,
}

/// Opens a log directory (an entry of `log.dirs`) or a partition directory, to load its transaction state.
///
/// ```
/// # let log_dir = "../tests/fixtures/txn-state-50";
/// let loaded = redrive::replay(log_dir)?.run()?;
/// for map in loaded.maps() {
///     println!("{} ids", map.len()?);
/// }
/// # Ok::<(), redrive::Error>(())
/// ```
///
/// The result is whole, or [`Replay::run`] fails with [`Error::Refused`].
///
/// The directory must have a partition of `__transaction_state`, or [`Replay::run`] fails with [`Error::NoPartitions`]. In
/// a new directory, [create](crate::Logs::log) one first. It may be empty.
///
/// The directory may be open, in this process too. The load then reads the files without mapping them, and sets
/// [`Loaded::is_moving`]. It sees at least what was [synced](Log::sync). A map reads its entries from the segments, so
/// its lookups fail once compaction [has replaced them](Replay#concurrent-changes). Those of
/// [`Logs::replay`](crate::Logs::replay) do not.
///
/// # Errors
/// [`Error::Io`], [`Error::NotALogDirectory`].
pub fn replay(path: impl AsRef<Path>) -> Result<Replay, Error> {
    Replay::open(Arc::new(FileSystem), [path])
}

/// Loads an open partition of `__consumer_offsets` as it is now; with `until`, only the batches below that offset.
/// Appends and compaction may continue concurrently.
///
/// # Errors
/// The reason for refusing the partition, such as [`Error::Corrupt`].
pub fn load_offsets(log: &Log, until: Option<Offset>) -> Result<OffsetMap, Error> {
    let all_threads = 1.0;
    load_offsets_on(all_threads, log, until)
}

/// [`load_offsets`] on a [share](Replay::share_threads) of the threads.
pub(crate) fn load_offsets_on(share: f64, log: &Log, until: Option<Offset>) -> Result<OffsetMap, Error> {
    let no_directories: [PathBuf; 0] = [];
    let replay = Replay::open(log.storage(), no_directories)?.share_threads(share);
    let mut loaded = replay.of_log(log, until).run_offsets()?;
    let only_partition = loaded.partitions.pop().ok_or(Error::Cancelled)?;
    only_partition.result.map(|(map, _stats)| map)
}

impl Replay {
    /// Opens log directories of one cluster. A directory that is named twice is opened once. If several brokers have a
    /// partition, its [authoritative replica](crate::log_dir::Cluster::authoritative) is loaded.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::NotALogDirectory`]: one bad directory fails the call.
    pub fn open<P: AsRef<Path>>(
        storage: Arc<dyn Storage>,
        paths: impl IntoIterator<Item = P>,
    ) -> Result<Self, Error> {
        let mut settings = LoadSettings::new(storage);
        let mut seen = BTreeSet::new();
        for path in paths {
            let path = path.as_ref();
            let resolved = settings.storage.resolve(path).map_err(Error::io("open", path))?;
            if seen.insert(resolved) {
                // Report a bad directory now. Its contents are listed again when the load starts.
                LogDir::open(settings.storage.clone(), path)?;
                settings.paths.push(path.to_path_buf());
            }
        }
        Ok(Self { settings })
    }

    /// Loads another topic of the same format. Default `__transaction_state`, or `__consumer_offsets` for
    /// [`run_offsets`](Self::run_offsets).
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.settings.topic = Some(topic.into());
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
        self.settings.partitions = Some(given);
        self
    }

    /// Sets the number of threads. Each takes its own partitions, then helps with the remaining ones. Default: the
    /// cores available to the process, but at most about the square root of the log's size in MiB.
    pub fn threads(mut self, threads: NonZero<usize>) -> Self {
        self.settings.threads = threads;
        self.settings.are_threads_chosen = true;
        self
    }

    /// Limits the threads, and lets the load take fewer if more would not pay.
    #[doc(hidden)]
    pub fn threads_at_most(mut self, threads: NonZero<usize>) -> Self {
        self.settings.threads = threads;
        self.settings.are_threads_chosen = false;
        self
    }

    /// The most threads that a load may take.
    #[doc(hidden)]
    pub fn threads_max(&self) -> NonZero<usize> {
        self.settings.threads
    }

    /// Leaves this load a share of its threads, between 0 and 1, because other loads run beside it. It keeps at least one.
    pub(crate) fn share_threads(mut self, share: f64) -> Self {
        let threads = (self.settings.threads.get() as f64 * share).ceil() as usize;
        self.settings.threads = NonZero::new(threads).unwrap_or(NonZero::<usize>::MIN);
        self
    }

    /// Sets the I/O mode. Default [`IoChoice::Auto`].
    pub fn io(mut self, io: IoChoice) -> Self {
        self.settings.io = io;
        self
    }

    /// Sets the CPU path. The load fails with [`Error::Config`] if the CPU does not support it. Default
    /// [`CpuPath::Auto`].
    pub fn cpu(mut self, cpu: CpuPath) -> Self {
        self.settings.cpu = cpu;
        self
    }

    /// Declares that this process owns the logs and does not append during the load, so they can be mapped although the
    /// directory is locked. A [`Log`] never shortens a file that has readers.
    pub(crate) fn own(mut self) -> Self {
        self.settings.is_own = true;
        self.segments_only()
    }

    /// Like [`skip_refused`](Self::skip_refused), but does not look for [omissions](super::Omission). It is for a caller
    /// that has recovered the directory, or examines it by itself.
    pub(crate) fn segments_only(mut self) -> Self {
        self.settings.finds_omissions = false;
        self.skip_refused()
    }

    /// Loads an open log as it is now, instead of listing directories; with `until`, only the batches below that
    /// offset. Pins its segments, and turns off the optional counts of the live bytes and of the ids by state.
    pub(crate) fn of_log(mut self, log: &Log, until: Option<Offset>) -> Self {
        self.settings.open_logs = vec![Arc::new(OpenLog::new(log, until))];
        self.settings.paths = Vec::new();
        self.own().counts_live_bytes(false).counts_states(false)
    }

    /// Loads several open logs as they are now, and pins their segments.
    pub(crate) fn of_logs(mut self, logs: &[Arc<Log>]) -> Self {
        self.settings.open_logs = logs.iter().map(|log| Arc::new(OpenLog::new(log, None))).collect();
        self.settings.paths = Vec::new();
        self.own()
    }

    /// Lets the load of an [open log](Self::of_log) start from its
    /// [id offsets](crate::replay::transactions::resume::id_offsets). It does so only if that saves scanning at least
    /// `saved_bytes`. The result is then [provisional](ReplayedPartition::is_provisional).
    pub(crate) fn id_offsets_if_saving(mut self, saved_bytes: Option<u64>) -> Self {
        self.settings.id_offsets_saving_min = saved_bytes;
        self
    }

    /// With [`of_log`](Self::of_log): reuses the map of an earlier load, and replays only what was appended since
    /// (amortized). `version` is the log's version when that load started. If the log has since had any change other
    /// than appends, this has no effect.
    pub(crate) fn after(mut self, earlier: Arc<ReplayedPartition>, version: &LogVersion) -> Self {
        let [open_log] = &self.settings.open_logs[..] else { panic!("an earlier load has one open log") };
        // Whether the log was only appended to does not depend on the offset, so any will do.
        let any_offset = Offset(0);
        if open_log.version.change_since(version, any_offset) == LogChange::Appended {
            self.settings.earlier = Some(earlier);
        }
        self
    }

    /// Sets where to look for checkpoints. Default [`Checkpoints::Off`]. A load never writes one. The records after a
    /// checkpoint are read with `pread` in every I/O mode. If the mode is [`IoChoice::Auto`] or [`IoChoice::Mmap`],
    /// [counting](Self::counts_states) may map the cached segments that the checkpoint covers.
    pub fn checkpoints(mut self, checkpoints: Checkpoints) -> Self {
        self.settings.checkpoints = checkpoints;
        self
    }

    /// Sets whether a load from a checkpoint counts the ids by state before it publishes a map, which costs a lookup
    /// for each id after the checkpoint. If not, the map counts them on first use, and
    /// [`PartitionStats::by_state`](super::PartitionStats::by_state) is zero. Default true.
    pub fn counts_states(mut self, counts: bool) -> Self {
        self.settings.counts_states = counts;
        self
    }

    /// Loads only the records below the high watermark and the recovery point, as far as the directory records them.
    /// Default false.
    pub fn durable_only(mut self, durable_only: bool) -> Self {
        self.settings.durable_only = durable_only;
        self
    }

    /// Loads only the batches below an offset, for each of these partition numbers. That gives an earlier state, as far
    /// as compaction has kept its records. Such a partition is not checked for lost segments: see
    /// [`LogDir::check_complete`]. Default: every partition is loaded to its end.
    pub fn until(mut self, ends: impl IntoIterator<Item = (i32, Offset)>) -> Self {
        self.settings.until = ends.into_iter().collect();
        self
    }

    /// Returns a partial result instead of [`Error::Refused`], so that a broker can serve its healthy partitions.
    /// [`Loaded::is_complete`] is then false, and [`Loaded::refused`] and [`Loaded::omissions`] say what is lacking.
    ///
    /// [`Loaded::maps`] and [`Loaded::pending_completion`] leave out the refused partitions. A partition that lacks its
    /// newest records is loaded as its segments have it, so its entries may be outdated.
    ///
    /// ```no_run
    /// let loaded = redrive::replay("/var/lib/kafka/data")?.skip_refused().run()?;
    /// for refused in loaded.refused() {
    ///     eprintln!("{}: {}", refused.topic_partition, refused.error().unwrap());
    /// }
    /// for omission in &loaded.omissions {
    ///     eprintln!("{}", omission.cause);
    /// }
    /// # Ok::<(), redrive::Error>(())
    /// ```
    pub fn skip_refused(mut self) -> Self {
        self.settings.skips_refused = true;
        self
    }

    /// Skips and counts corrupt data instead of refusing the partition. Ids may then be missing, stale or undeleted,
    /// since a skipped record may have been the newest of its id.
    ///
    /// The search for the next batch may accept a valid-looking batch inside a corrupt batch's value. It checksums at
    /// most 16 times the segment size plus 64 MiB, and then skips the rest of the segment. A log with missing segments
    /// is loaded too.
    pub fn lenient(mut self, lenient: bool) -> Self {
        self.settings.lenient = lenient;
        self
    }

    /// Sets the decompression limits. Default [`Limits::default`].
    pub fn limits(mut self, limits: Limits) -> Self {
        self.settings.limits = limits;
        self
    }

    /// Sets the order of partitions. Default [`Order::LargestFirst`].
    pub fn order(mut self, order: Order) -> Self {
        self.settings.order = order;
        self
    }

    /// Sets how ids are compared. Default [`Identity::Exact`].
    pub fn identity(mut self, identity: Identity) -> Self {
        self.settings.identity = identity;
        self
    }

    /// Limits the memory of all maps together, in bytes. While a table grows, the old and the new one both count. A
    /// partition that needs more is refused with [`Error::Memory`]. Default: no limit.
    ///
    /// Several threads need more memory than one. If they exceed the budget, the load starts again on one thread, so the
    /// number of threads never causes a refusal. [`Loaded::threads`] is then 1.
    ///
    /// Each thread's buffers are extra: a few MiB or one decompressed batch, whichever is larger, and up to 1/64 of the
    /// budget for reusable key storage.
    pub fn memory_budget(mut self, bytes: Option<u64>) -> Self {
        self.settings.memory_budget = bytes;
        self.settings.one_thread_budget = None;
        self
    }

    /// Like [`memory_budget`](Self::memory_budget), for a caller whose limit also covers the threads' buffers. `budget`
    /// returns what is left for the maps on a number of threads. Set the threads first.
    #[doc(hidden)]
    pub fn memory_budget_by_threads(mut self, budget: impl Fn(NonZero<usize>) -> Option<u64>) -> Self {
        self.settings.memory_budget = budget(self.settings.threads);
        self.settings.one_thread_budget =
            self.settings.memory_budget.and_then(|_| budget(NonZero::<usize>::MIN));
        self
    }

    /// Sets when [`ReplayedPartition::live_bytes`] is computed. With `true` it is part of the load and uses all its
    /// threads. With `false` it is never computed. By default it is computed on first use, which takes longer than
    /// doing so during the load.
    ///
    /// With `true`, the load keeps the size of each batch in about two bytes, outside the
    /// [memory budget](Self::memory_budget). It adds up the sizes of the live batches before it publishes a map. In
    /// the following cases it instead reads the live records again, after all maps are published:
    ///
    /// - the sizes could exceed an eighth of the budget;
    /// - there are more than eight batches for each id;
    /// - a live batch is compressed or very large, or has several records.
    pub fn counts_live_bytes(mut self, counts: bool) -> Self {
        self.settings.live_bytes = if counts { LiveBytesCount::DuringLoad } else { LiveBytesCount::Never };
        self
    }

    /// Sets the bytes that a thread scans between table updates; at least 61, the size of a batch header. A positioned
    /// read is about one chunk, but at most 226 KiB for the transaction log, and grows for a larger batch. An io_uring
    /// read is four times as large, from 4 KiB to 1 MiB. Default 1 MiB.
    pub fn chunk_bytes(mut self, bytes: usize) -> Self {
        self.settings.chunk_bytes = bytes.max(CHUNK_BYTES_MIN);
        self
    }

    /// Sets the interval of [`Observer::progress`] calls, at least 1 ms. Default 100 ms.
    pub fn progress_interval(mut self, interval: Duration) -> Self {
        self.settings.progress_interval = interval.max(Duration::from_millis(1));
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
    /// A published map takes 10 to 20 bytes per id, deleted ids included. A compressed or multi-record batch with a
    /// live record adds about 56 bytes, and 8 per id. An uncompressed batch of tombstones adds only 8.
    ///
    /// A partition needs more memory while it loads without mmap, or if it has more than 256 segments. Its table is
    /// then twice as large, and with [`Identity::Exact`] it also keeps a copy of each id. If the budget is ample, each
    /// copied id takes up to 18 bytes in addition to its copy.
    ///
    /// The larger table and the copies are faster if most records update an id that is already known. So a mapped
    /// partition with such records uses them too, within three limits: 128 MiB, 2²⁰ ids, and an eighth of each thread's
    /// share of the free [`memory_budget`](Self::memory_budget).
    ///
    /// Each thread uses about 10 MiB, or enough for the largest batch, and at most two descriptors (four with
    /// io_uring). Each partition keeps at most 256 mappings until the load ends.
    ///
    /// # Errors
    /// [`Error::Refused`] if a partition is refused or has an [omission](super::Omission), unless the load
    /// [skips those](Self::skip_refused). A broker's share of a topic is no omission. [`Error::NoPartitions`],
    /// [`Error::ClusterMismatch`], [`Error::HeldByBroker`], [`Error::IoUnavailable`], [`Error::Config`],
    /// [`Error::Cancelled`], and the errors of [`open`](Self::open).
    pub fn run_with(&self, observer: &mut dyn Observer, cancel: &Cancel) -> Result<Loaded, Error> {
        let LoadSettings { counts_states, live_bytes, .. } = self.settings;
        let counts_live_bytes_on_use = live_bytes == LiveBytesCount::OnFirstUse;
        let kind = TransactionLog {
            counts_states,
            counts_live_bytes_on_use,
            replay_budget: self.settings.budget_on(1),
        };
        let callbacks = Callbacks {
            observer,
            announce: |observer, outcome| observer.partition(outcome),
            count_live_bytes: if live_bytes == LiveBytesCount::DuringLoad {
                Some(count_live_bytes)
            } else {
                None
            },
            already_reported: Announced::default(),
        };
        self.load(&kind, callbacks, cancel).map(Report::into_loaded)
    }

    /// Loads the committed offsets and groups in `__consumer_offsets`, as Kafka 4.x does.
    ///
    /// A key's offset comes from its latest record that is either not transactional or committed, unless a tombstone
    /// follows that record. The position of the commit marker does not count. A tombstone also removes the key from
    /// open transactions.
    ///
    /// ```no_run
    /// let loaded = redrive::replay("/var/lib/kafka/data")?.run_offsets()?;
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
    /// A map holds each key and its newest value, deleted keys included. A 40-byte key takes about 46 bytes in a topic
    /// of ten partitions, and 145 to 210 if the group reads only one. The settings for checkpoints, identity and
    /// counting do not apply.
    ///
    /// # Errors
    /// As [`run_with`](Self::run_with).
    pub fn run_offsets_with(
        &self,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<LoadedOffsets, Error> {
        let replay = self.clone().checkpoints(Checkpoints::Off).identity(Identity::Exact);
        let callbacks = Callbacks {
            observer,
            announce: |_, _| {},
            count_live_bytes: None,
            already_reported: Announced::default(),
        };
        replay.load(&OffsetsLog, callbacks, cancel).map(Report::into_loaded_offsets)
    }

    /// Loads one kind of log: plans the load, executes the plan, and reports the result.
    fn load<K: LogKind>(
        &self,
        kind: &K,
        mut callbacks: Callbacks<'_, K::Outcome>,
        cancel: &Cancel,
    ) -> Result<Report<K::Outcome>, Error> {
        let started = Instant::now();
        let topic = self.settings.topic.as_deref().unwrap_or(K::TOPIC);
        let cpu = CpuKind::select(self.settings.cpu).map_err(|reason| Error::Config { reason })?;

        let mut settings = Cow::Borrowed(&self.settings);
        loop {
            // `bench` simulates more cores from the trace spans of a load. This span ends when the threads have work.
            let preparing = tracing::trace_span!("prepare").entered();
            // A broker may have been started or stopped since the directories were opened.
            let directories = settings.directories()?;

            let plan = Plan::new(&settings, topic, cpu, &directories, started, cancel)?;
            // Look for omissions first, so that the observer gets no map that lacks its newest records.
            let mut omissions = if settings.finds_omissions { completeness::find(&plan) } else { Vec::new() };
            if !settings.skips_refused {
                completeness::refuse(std::mem::take(&mut omissions))?;
            }

            let fallback = match execute(kind, &plan, &mut callbacks, cancel, preparing)? {
                LoadAttempt::Finished(executed) => {
                    let report = Report::new(&plan, executed, omissions)?;
                    return if settings.skips_refused { Ok(report) } else { report.require_all::<K>() };
                }
                LoadAttempt::Abandoned(fallback) => fallback,
            };
            drop(plan);
            fallback.change(settings.to_mut());
        }
    }

    /// Lists the log directories again.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn directories(&self) -> Result<Vec<LogDir>, Error> {
        self.settings.directories()
    }
}
