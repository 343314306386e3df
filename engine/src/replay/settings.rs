//! The settings of a load, as [`Replay`](super::Replay) collects and documents them.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::scan::checkpoint::Checkpoints;
use super::scan::open_log::OpenLog;
use super::scan::{CHUNK_BYTES, IoChoice};
use super::transactions::loaded::replayed_partition::{Identity, ReplayedPartition};
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log_dir::LogDir;
use crate::sys::io::Storage;
use crate::sys::machine::cpu::CpuPath;

/// The order in which partitions are loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// Largest first, which balances the threads best.
    #[default]
    LargestFirst,
    /// Smallest first, which makes many partitions available early.
    SmallestFirst,
    /// In the order given to [`Replay::partitions`](super::Replay::partitions), or else by number.
    AsGiven,
}

/// When a partition's [live bytes](super::transactions) are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LiveBytesCount {
    OnFirstUse,
    DuringLoad,
    Never,
}

/// The options of one load. Most fields are documented on the `Replay` method that sets them.
#[derive(Clone, Debug)]
pub(super) struct LoadSettings {
    pub(super) storage: Arc<dyn Storage>,
    /// The log directories, without duplicates.
    pub(super) paths: Vec<PathBuf>,
    /// `None` for the topic of the kind of log that is loaded.
    pub(super) topic: Option<String>,
    /// In the requested order.
    pub(super) partitions: Option<Vec<i32>>,
    pub(super) threads: NonZero<usize>,
    /// Whether the caller has asked for `threads`. If not, it is a limit, and the load takes only as many as pay.
    pub(super) are_threads_chosen: bool,
    pub(super) io: IoChoice,
    pub(super) cpu: CpuPath,
    pub(super) order: Order,
    pub(super) identity: Identity,
    pub(super) memory_budget: Option<u64>,
    /// The budget if the load runs on one thread, for a caller that has subtracted the buffers of each thread.
    pub(super) one_thread_budget: Option<u64>,
    pub(super) lenient: bool,
    pub(super) skips_refused: bool,
    pub(super) finds_omissions: bool,
    /// Whether this process owns the logs, so that a locked directory does not mean that they may change.
    pub(super) is_own: bool,
    pub(super) limits: Limits,
    pub(super) chunk_bytes: usize,
    pub(super) live_bytes: LiveBytesCount,
    pub(super) counts_states: bool,
    pub(super) progress_interval: Duration,
    pub(super) checkpoints: Checkpoints,
    /// A load of an open log starts from the [id offsets](crate::replay::transactions::resume::id_offsets) only if this
    /// saves scanning at least this many bytes. `None` ignores that file.
    pub(super) id_offsets_saving_min: Option<u64>,
    pub(super) durable_only: bool,
    /// End offsets by partition number.
    pub(super) until: BTreeMap<i32, Offset>,
    /// Open logs to load instead of the directories in `paths`.
    pub(super) open_logs: Vec<Arc<OpenLog>>,
    /// An earlier load of the only open log, from which this one continues.
    pub(super) earlier: Option<Arc<ReplayedPartition>>,
}

impl LoadSettings {
    /// The defaults, without a directory.
    pub(super) fn new(storage: Arc<dyn Storage>) -> Self {
        Self {
            storage,
            paths: Vec::new(),
            topic: None,
            partitions: None,
            threads: thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN),
            are_threads_chosen: false,
            io: IoChoice::Auto,
            cpu: CpuPath::Auto,
            order: Order::default(),
            identity: Identity::default(),
            memory_budget: None,
            one_thread_budget: None,
            lenient: false,
            skips_refused: false,
            finds_omissions: true,
            is_own: false,
            limits: Limits::default(),
            chunk_bytes: CHUNK_BYTES,
            live_bytes: LiveBytesCount::OnFirstUse,
            counts_states: true,
            progress_interval: Duration::from_millis(100),
            checkpoints: Checkpoints::Off,
            id_offsets_saving_min: None,
            durable_only: false,
            until: BTreeMap::new(),
            open_logs: Vec::new(),
            earlier: None,
        }
    }

    /// The memory budget of a load on this many threads.
    pub(super) fn budget_on(&self, threads: usize) -> Option<u64> {
        self.one_thread_budget.filter(|_| threads == 1).or(self.memory_budget)
    }

    /// Lists the log directories.
    pub(super) fn directories(&self) -> Result<Vec<LogDir>, Error> {
        self.paths.iter().map(|path| LogDir::open(self.storage.clone(), path)).collect()
    }

    /// The number of threads for listing this many partitions. Listing dominates the load of many small partitions, but
    /// a thread is worth starting only if it gets at least eight partitions.
    pub(super) fn listing_threads(&self, partitions: usize) -> usize {
        self.threads.get().min(partitions / 8).max(1)
    }
}
