//! The inputs and settings of an inspection, and the choice among replicas.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::{Cluster, LogDir, Notice, PartitionDir};
use crate::replay::Cancel;
use crate::runtime::pool::map_with_progress;
use crate::sys::io::Storage;

/// The delays before each retry of a partition under a running broker. The broker updates related files one at a time,
/// so a read can see them in an inconsistent state.
pub(crate) const RETRY_PAUSES: [Duration; 3] =
    [Duration::from_millis(20), Duration::from_millis(200), Duration::from_millis(1000)];

/// Answers questions about the log directories of one cluster. See the [module documentation](super) for an example.
pub struct Inspector {
    pub(crate) dirs: Vec<LogDir>,
    pub(crate) threads: NonZero<usize>,
    pub(crate) limits: Limits,
    pub(crate) cancel: Cancel,
    pub(crate) now_ms: i64,
    progress: Box<dyn Fn(usize, usize) + Send + Sync>,
}

/// The result of reading one replica.
pub(super) trait ReplicaRead: Send {
    fn log_end_offset(&self) -> Offset;

    /// Whether the read found no damage in the log.
    fn is_intact(&self) -> bool;
}

/// One result per partition, with notices about the replicas that were not used.
pub(super) type Reads<T> = (Vec<(TopicPartition, Result<T, Error>)>, Vec<Notice>);

impl Inspector {
    /// Opens log directories or partition directories, of any number of brokers.
    ///
    /// # Errors
    /// See [`LogDir::open`].
    pub fn open<P: AsRef<Path>>(
        storage: Arc<dyn Storage>,
        paths: impl IntoIterator<Item = P>,
    ) -> Result<Self, Error> {
        let dirs = paths.into_iter().map(|path| LogDir::open(Arc::clone(&storage), path.as_ref()));
        dirs.collect::<Result<_, _>>().map(Self::new)
    }

    /// Inspects directories that are already open.
    pub fn new(dirs: Vec<LogDir>) -> Self {
        let threads = thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
        Self {
            dirs,
            threads,
            limits: Limits::default(),
            cancel: Cancel::new(),
            now_ms: i64::MAX,
            progress: Box::new(|_, _| {}),
        }
    }

    /// Sets the maximum number of worker threads. Default: available cores.
    pub fn threads(self, threads: NonZero<usize>) -> Self {
        Self { threads, ..self }
    }

    /// Sets the decompression limits.
    pub fn limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Sets the current Unix time in ms, as [`Verify::now`](crate::repair::verify::Verify::now) does.
    pub fn now(self, now_ms: i64) -> Self {
        Self { now_ms, ..self }
    }

    /// Makes calls fail with [`Error::Cancelled`] once `cancel` is triggered.
    pub fn cancel(self, cancel: Cancel) -> Self {
        Self { cancel, ..self }
    }

    /// Reports the finished and total partitions of each phase, every 100 ms on the calling thread.
    pub fn progress(self, progress: impl Fn(usize, usize) + Send + Sync + 'static) -> Self {
        Self { progress: Box::new(progress), ..self }
    }

    /// The directories, in input order.
    pub fn directories(&self) -> &[LogDir] {
        &self.dirs
    }

    /// Whether a broker is running on any of the directories.
    pub fn is_live(&self) -> bool {
        self.dirs.iter().any(LogDir::is_held)
    }

    /// Reads the best replica of each selected partition, in parallel.
    pub(super) fn read_partitions<'a, T: ReplicaRead>(
        &'a self,
        select: impl Fn(&TopicPartition) -> bool,
        read: impl Fn(&'a LogDir, &'a PartitionDir) -> Result<T, Error> + Sync,
    ) -> Result<Reads<T>, Error> {
        let cluster = Cluster::new(&self.dirs)?;
        let names: Vec<_> = cluster.partitions().filter(|name| select(name)).collect();
        let progress = |done| (self.progress)(done, names.len());
        let reads = map_with_progress(&names, self.threads, progress, |&name| {
            let mut pauses = RETRY_PAUSES.iter();
            let mut notices = Vec::new();
            let is_live = cluster.replicas(name).iter().any(|(dir, _)| dir.is_held());
            while !self.cancel.is_cancelled() {
                let result = read_best(&cluster, name, &read, &mut notices);
                // Retry a failed or damaged read while delays are left, but only if a broker may have been writing.
                let needs_retry =
                    is_live && !is_intact(&result) && !matches!(result, Err(Error::Memory { .. }));
                match pauses.next() {
                    Some(pause) if needs_retry => thread::sleep(*pause),
                    _ => return Some(((name.clone(), result), notices)),
                }
            }
            None
        });

        let (reads, notices): (_, Vec<_>) = reads.into_iter().flatten().unzip();
        if self.cancel.is_cancelled() { Err(Error::Cancelled) } else { Ok((reads, notices.concat())) }
    }
}

impl fmt::Debug for Inspector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inspector").field("dirs", &self.dirs).finish_non_exhaustive()
    }
}

/// Whether a read succeeded and found no damage.
fn is_intact(result: &Result<impl ReplicaRead, Error>) -> bool {
    result.as_ref().is_ok_and(ReplicaRead::is_intact)
}

/// Reads the authoritative replica, which is the one with the highest leader epoch and then the longest log. If that
/// replica is damaged, reads an in-sync one instead.
///
/// Copies without distinct node ids, such as bare `.log` files, have no authoritative one. Then the longest is used.
fn read_best<'a, T: ReplicaRead>(
    cluster: &Cluster<'a>,
    name: &TopicPartition,
    read: impl Fn(&'a LogDir, &'a PartitionDir) -> Result<T, Error>,
    notices: &mut Vec<Notice>,
) -> Result<T, Error> {
    let replicas = cluster.replicas(name).iter();
    let chosen = match cluster.authoritative(name) {
        Err(duplicate @ Error::DuplicatePartition { .. }) => {
            // Among copies of equal length, prefer an intact one, and then the first. `max_by_key` returns the last of
            // equal elements, so the order is reversed.
            let reads = replicas.rev().map(|(dir, copy)| read(dir, copy));
            let rank = |copy: &T| (copy.log_end_offset(), copy.is_intact());
            // A copy that is unreadable or does not fit in memory may be the longest, so no other may stand in for it.
            let best = reads.max_by_key(|result| {
                (
                    matches!(result, Err(Error::Io { .. } | Error::Memory { .. })),
                    result.as_ref().ok().map(rank),
                )
            });
            return best.unwrap_or(Err(duplicate));
        }
        chosen => chosen?,
    };

    *notices = chosen.notices;
    let result = read(chosen.dir, chosen.partition);
    if is_intact(&result) {
        return result;
    }

    // Each replica that lags, diverges or is damaged has a notice. So those without one are in sync.
    let in_sync = replicas.filter(|(_, other)| {
        *other != chosen.partition && notices.iter().all(|notice| notice.path != other.path)
    });
    in_sync.map(|(dir, other)| read(dir, other)).find(is_intact).unwrap_or(result)
}
