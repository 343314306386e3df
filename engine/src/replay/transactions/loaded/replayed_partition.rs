//! The public results of loading `__transaction_state`: a [`ReplayedPartition`] for each partition, and [`Loaded`] for
//! all of them.
//!
//! `Stack::whole` gives one layer for the whole log, and replays the log if necessary.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::partition_map::PartitionMap;
use super::pending;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::segment::segment::Segment;
use crate::log_dir::Notice;
use crate::replay::omission::Omission;
use crate::replay::scan::checkpoint::{CheckpointStatus, Checkpoints};
use crate::replay::scan::stats::PartitionStats;
use crate::replay::scan::{IoUsed, Mappings};
use crate::replay::transactions::query::{LivePosition, LogAccess, TransactionEntry};
use crate::replay::transactions::resume::base_checkpoint;
use crate::sys::io::{Cache, Storage};
use crate::sys::machine::cpu::CpuPath;

/// The result of loading one partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReplayedPartition {
    /// The partition.
    pub topic_partition: TopicPartition,
    /// Its directory.
    pub directory: PathBuf,
    /// Ignored files in the directory, and notices about other replicas.
    pub notices: Vec<Notice>,
    /// The complete map, or the reason for refusing the partition.
    pub result: Result<(PartitionMap, PartitionStats), Error>,
    /// The live bytes, once they are counted.
    pub(in crate::replay) counted_live_bytes: OnceLock<CountedLiveBytes>,
    /// Whether `counted_live_bytes` is computed when it is first needed.
    pub(in crate::replay) counts_on_use: bool,
    /// Where checkpoints are written.
    pub(in crate::replay) storage: Arc<dyn Storage>,
}

/// The live bytes, and the time that counting them took. They are counted after the map was published.
#[derive(Debug)]
pub(in crate::replay) struct CountedLiveBytes {
    pub(in crate::replay) live_bytes: Result<u64, Error>,
    pub(in crate::replay) elapsed: Duration,
}

impl CountedLiveBytes {
    /// Counts the live bytes of a map. `mapped` has the load's mappings of the log, if they still exist.
    pub(in crate::replay) fn count(
        map: &PartitionMap,
        mapped: Option<&Mappings<'_>>,
        is_stopped: &dyn Fn() -> bool,
    ) -> Self {
        let begun = Instant::now();
        let stack = map.stack();
        // The summary has the live bytes if the load began with a checkpoint. If not, add up the newest records.
        let live_bytes = stack.summary(LogAccess::Positioned).and_then(|summary| match summary.live_bytes {
            Some(bytes) => Ok(bytes),
            None => stack.whole()?.live_bytes(mapped, is_stopped),
        });
        Self { live_bytes, elapsed: begun.elapsed() }
    }
}

impl ReplayedPartition {
    /// The count of the live bytes. Computes it now if that is done on first use.
    fn counted_live_bytes(&self) -> Option<&CountedLiveBytes> {
        match self.map() {
            Some(map) if self.counts_on_use => {
                let mappings = None;
                let is_stopped = || false;
                Some(
                    self.counted_live_bytes
                        .get_or_init(|| CountedLiveBytes::count(map, mappings, &is_stopped)),
                )
            }
            _ => self.counted_live_bytes.get(),
        }
    }

    /// The map, if the partition was loaded.
    pub fn map(&self) -> Option<&PartitionMap> {
        self.result.as_ref().ok().map(|(map, _)| map)
    }

    /// The statistics, if the partition was loaded.
    pub fn stats(&self) -> Option<&PartitionStats> {
        self.result.as_ref().ok().map(|(_, stats)| stats)
    }

    /// Total size of the newest records: the bytes that a perfect compaction would keep. The first call reads
    /// those records, and its result is kept. If a broker may compact the log before that, turn
    /// [`Replay::counts_live_bytes`](crate::replay::Replay::counts_live_bytes) on.
    ///
    /// `None` for a refused partition, or if the log could not be read again. With `counts_live_bytes(true)` it is also
    /// `None` until the whole load has ended. With `counts_live_bytes(false)` it is always `None`.
    pub fn live_bytes(&self) -> Option<u64> {
        self.counted_live_bytes().and_then(|counted| counted.live_bytes.as_ref().ok().copied())
    }

    /// The position of each id's newest record, including tombstones, in log order: the input of
    /// [`Cleaner::clean_by_positions`](crate::compaction::Cleaner::clean_by_positions). Cost: a table scan, a sort, 24
    /// bytes per id, and a read of the multi-record tombstone batches.
    ///
    /// # Errors
    /// [`Error::Config`] if the map may lack a live record, because ids were compared by hash or records were skipped;
    /// [`Error::Io`] or [`Error::Changed`] if a tombstone batch cannot be read again.
    #[doc(hidden)]
    pub fn live_positions(&self) -> Result<Vec<LivePosition>, Error> {
        let (map, _) = self.require_every_record_indexed()?;
        let stack = map.stack();
        let layer = stack.whole()?;
        if layer.is_by_hash() {
            return Err(
                self.live_records_unknown("ids were compared by their hashes; load with exact identity")
            );
        }
        layer.live_positions()
    }

    /// Holds the map's segments open, unless they are *pinned* in this way already. The map knows records by their byte
    /// positions, which compaction changes. Queries of a pinned map go on reading the old files, whose disk space stays
    /// in use. `segments` are the log's; none may have been replaced since the load began.
    ///
    /// # Errors
    /// [`Error::Changed`] if they are not the loaded segments.
    pub(crate) fn pin(&self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        self.map().map_or(Ok(()), |map| map.stack().newest().records.pin(segments))
    }

    /// Whether a checkpoint was used, and whether the part of the log that it covers has been checked.
    pub fn checkpoint(&self) -> CheckpointStatus {
        self.map().map(|map| map.stack().status()).unwrap_or_default()
    }

    /// Whether the map was loaded from the checkpoint of id offsets, which only locates each id's newest record. It
    /// then answers lookups and queries for unfinished transactions directly, and replays the whole log for any other.
    pub(crate) fn is_provisional(&self) -> bool {
        self.map().is_some_and(|map| map.stack().is_provisional())
    }

    /// Whether the statistics count every record. They do not if the load began with the id offsets. A later replay of
    /// the whole log does not change that.
    pub(crate) fn counts_all_records(&self) -> bool {
        self.map().is_some_and(|map| !map.stack().began_with_id_offsets())
    }

    /// Atomically writes a checkpoint of the loaded records and returns its size: 9.5 bytes per id, plus copies of the
    /// records in non-final states. Load with [`Replay::durable_only`](crate::replay::Replay::durable_only), or a
    /// truncation may outdate it. The directory is not synced, so a power loss can leave the previous checkpoint.
    ///
    /// Cost: two reads of the log, and about 50 bytes of memory per id. `pace` gets the bytes read since its last call,
    /// and may sleep or cancel.
    ///
    /// # Errors
    /// [`Error::NotLoaded`]; [`Error::Config`] if the map may lack a record; [`Error::Io`], [`Error::Changed`],
    /// [`Error::Cancelled`].
    pub fn write_checkpoint(
        &self,
        checkpoints: &Checkpoints,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<u64, Error> {
        let (map, _) = self.loaded()?;
        base_checkpoint::write(map.stack().whole()?, &*self.storage, checkpoints, pace)
    }

    /// Checks the checksums of the checkpoint and of the segments that it let the load skip, concurrently with queries.
    /// Replays the log after a mismatch. `pace` is as in [`write_checkpoint`](Self::write_checkpoint).
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a full load would have refused the partition; all queries then fail too.
    /// [`Error::Io`], [`Error::Changed`], [`Error::Cancelled`].
    pub fn verify_skipped(&self, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<(), Error> {
        self.map().map_or(Ok(()), |map| map.stack().verify(pace))
    }

    /// The result, for callers that fail if the partition was refused.
    pub(crate) fn loaded(&self) -> Result<&(PartitionMap, PartitionStats), Error> {
        let partition = || self.topic_partition.clone();
        self.result
            .as_ref()
            .map_err(|error| Error::NotLoaded { partition: partition(), reason: error.to_string() })
    }

    /// The map and its statistics. Fails if the partition was refused, or if its log has any of these:
    ///
    /// - a record of an unknown version;
    /// - a control batch;
    /// - a torn tail;
    /// - a range that a lenient load skipped.
    ///
    /// [`Loaded::is_complete`] accepts the first three.
    pub(in crate::replay) fn require_every_record_indexed(
        &self,
    ) -> Result<(&PartitionMap, &PartitionStats), Error> {
        let (map, stats) = self.loaded()?;
        let has_ignored_records = stats.unknown_records + stats.control_batches > 0;
        if has_ignored_records || stats.skipped.any() || stats.tail.is_some() {
            return Err(
                self.live_records_unknown("the load skipped records or a torn tail; use the regular cleaner")
            );
        }
        Ok((map, stats))
    }

    /// The error for a map that cannot say which records are live.
    fn live_records_unknown(&self, reason: &str) -> Error {
        let partition = &self.topic_partition;
        Error::Config { reason: format!("cannot determine the live records of {partition}: {reason}") }
    }

    /// Time spent on [`live_bytes`](Self::live_bytes) after the map was published. Computes them first if necessary.
    pub fn decode_time(&self) -> Option<Duration> {
        self.counted_live_bytes().map(|counted| counted.elapsed)
    }

    /// The error from computing [`live_bytes`](Self::live_bytes), if any. Computes them first if necessary.
    pub fn decode_error(&self) -> Option<&Error> {
        self.counted_live_bytes().and_then(|counted| counted.live_bytes.as_ref().err())
    }

    /// Why the partition was refused, if it was.
    pub fn error(&self) -> Option<&Error> {
        self.result.as_ref().err()
    }
}

/// The result of a load: an outcome for every requested partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct Loaded {
    /// The topic.
    pub topic: String,
    /// Outcomes by partition number.
    pub partitions: Vec<Arc<ReplayedPartition>>,
    /// The records that are not in the segments. Empty without [`skip_refused`](crate::replay::Replay::skip_refused).
    pub omissions: Vec<Omission>,
    /// Notices about the log directories, such as ignored entries.
    pub notices: Vec<Notice>,
    /// Number of worker threads.
    pub threads: usize,
    /// The I/O mode.
    pub io: IoUsed,
    /// Sampled page cache residency before the load; [`Cache::Mixed`] if the storage cannot report it, or if
    /// checkpoints cover the whole log. The sample has at most 256 pages of 64 files.
    pub cache: Cache,
    /// How ids were compared.
    pub identity: Identity,
    /// The name of the CRC implementation.
    pub crc: &'static str,
    /// The CPU path that was used; never [`CpuPath::Auto`].
    pub cpu: CpuPath,
    /// Peak memory use of the maps in bytes, including growing tables and temporary copies of ids.
    pub peak_map_bytes: u64,
    /// A running broker has locked one of the directories, so the result is not a consistent snapshot.
    pub is_moving: bool,
    /// Whether the load skips corrupt ranges instead of refusing their partitions.
    pub lenient: bool,
    /// Time from opening the first directory until the last map was published and every id could be queried.
    pub elapsed: Duration,
    /// Time spent after that: releasing the log, and reading it again if a count of the live bytes needs that.
    pub decoding: Duration,
}

/// How ids are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Identity {
    /// By their text.
    #[default]
    Exact,
    /// By 78 bits of a hash with fresh keys for each load, and the table position. This saves the memory for copies of
    /// the ids during the load, and is about as fast. Two ids of a partition collide with a probability of about 2⁻⁸².
    Hash,
}

impl Identity {
    /// `exact` or `hash`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Exact => "exact",
            Self::Hash => "hash",
        }
    }
}

impl Loaded {
    /// Looks up an id in every partition, since the files do not record the topic's partition count. If several
    /// partitions have the id, which no broker writes, the lowest-numbered one wins.
    ///
    /// # Errors
    /// [`Error::Incomplete`] if the id was not found, and a partition was refused or has an omission; the errors of
    /// [`PartitionMap::get`].
    pub fn get(&self, id: impl AsRef<[u8]>) -> Result<Option<TransactionEntry>, Error> {
        let id = id.as_ref();
        for map in self.maps() {
            if let Some(entry) = map.get(id)? {
                return Ok(Some(entry));
            }
        }
        let refused = self.refused().map(|outcome| &outcome.topic_partition);
        let omitted = self.omissions.iter().flat_map(|omission| &omission.partitions);
        let partitions: Vec<_> = refused.chain(omitted).cloned().collect();
        if partitions.is_empty() { Ok(None) } else { Err(Error::Incomplete { partitions }) }
    }

    /// Entries in PrepareCommit and PrepareAbort of all loaded partitions, in no order across partitions.
    ///
    /// Ends a partition after an error, as [`PartitionMap::iter`] does. If there are many entries, the call reads up to
    /// about 32 MiB of them ahead, on at most as many [`threads`](Self::threads) as the load had.
    pub fn pending_completion(&self) -> impl Iterator<Item = Result<TransactionEntry, Error>> + '_ {
        let loaded = self.partitions.iter().filter_map(|outcome| outcome.result.as_ref().ok());
        pending::read(loaded.collect(), self.threads).flatten()
    }

    /// Partitions that were refused. There are none without [`skip_refused`](crate::replay::Replay::skip_refused).
    pub fn refused(&self) -> impl Iterator<Item = &Arc<ReplayedPartition>> {
        self.partitions.iter().filter(|outcome| outcome.result.is_err())
    }

    /// Whether no partition was refused, and no record skipped or omitted. That always holds for a load that is neither
    /// [lenient](crate::replay::Replay::lenient) nor [partial](crate::replay::Replay::skip_refused).
    pub fn is_complete(&self) -> bool {
        self.omissions.is_empty()
            && self.partitions.iter().all(|outcome| outcome.stats().is_some_and(|stats| !stats.skipped.any()))
    }

    /// The maps of the loaded partitions.
    pub fn maps(&self) -> impl Iterator<Item = &PartitionMap> {
        self.partitions.iter().filter_map(|outcome| outcome.map())
    }
}
