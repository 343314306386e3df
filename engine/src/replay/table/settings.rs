//! The settings with which a table is loaded and kept current, and the location of its checkpoint.

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use crate::read_committed::Isolation;
use crate::replay::scan::{CHUNK_BYTES, IoChoice};
use crate::sys::io::Storage;
use crate::sys::machine::cpu::CpuPath;
use crate::sys::threshold::Threshold;

const DEFAULT_CHUNK_BYTES: Threshold<usize> = Threshold::new(CHUNK_BYTES, &[128, 700]);

/// The settings of a [`TableSnapshot`](super::TableSnapshot), and of all later snapshots that catch up from it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TableSettings {
    /// Which records count. Default [`Isolation::ReadCommitted`].
    pub isolation: Isolation,
    /// The most threads of a scan. A scan of less than two chunks runs on the caller's thread. Default: the cores
    /// available to the process.
    pub threads: NonZero<usize>,
    /// How a scan reads the log. The default, [`IoChoice::Auto`], maps it, and [`IoChoice::Uring`] is unavailable.
    /// Older keys and all values are read from the log's mappings in every mode.
    pub io: IoChoice,
    /// The CPU path. Default [`CpuPath::Auto`].
    pub cpu: CpuPath,
    /// The limit in bytes for the index, above which a load or catch-up fails with
    /// [`Error::Memory`](crate::Error::Memory). While the index grows or merges, the old and the new one both count,
    /// and so do copies of the keys from compressed batches. The cache, each thread's buffers, and the sorted entries
    /// of a merge, count or iteration are extra. Default: no limit.
    pub memory_budget: Option<u64>,
    /// The size in bytes of the cache of decompressed batches. It always holds the last batch. Default 16 MiB.
    pub cache_bytes: usize,
    /// The bytes of log that a thread takes at a time; at least 61. Default 1 MiB.
    pub chunk_bytes: usize,
    /// The checkpoint that a load starts from, if it matches the log. A load never writes it. Default: none.
    pub checkpoint: Option<TableCheckpoint>,
}

impl Default for TableSettings {
    fn default() -> Self {
        Self::with_threads(thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN))
    }
}

impl TableSettings {
    /// The defaults, without the cost of counting the cores.
    pub(crate) fn with_threads(threads: NonZero<usize>) -> Self {
        Self {
            isolation: Isolation::ReadCommitted,
            threads,
            io: IoChoice::Auto,
            cpu: CpuPath::Auto,
            memory_budget: None,
            cache_bytes: 16 << 20,
            chunk_bytes: DEFAULT_CHUNK_BYTES.get(),
            checkpoint: None,
        }
    }
}

/// Where a table's checkpoint is kept.
#[derive(Clone, Debug)]
pub struct TableCheckpoint {
    /// The storage of the file, which need not be that of the log.
    pub storage: Arc<dyn Storage>,
    /// The file. It is mapped while a snapshot uses it, so replace or delete it, but do not write to it.
    pub path: PathBuf,
}
