use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::entry::TransactionEntry;
use super::map::PartitionMap;
use super::stats::PartitionStats;
use crate::compaction::LivePosition;
use crate::error::Error;
use crate::io::Cache;
use crate::log_dir::Notice;
use crate::machine::cpu::CpuPath;
use crate::map::Index;
use crate::types::TopicPartition;

/// What became of one partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct PartitionOutcome {
    /// Which partition.
    pub topic_partition: TopicPartition,
    /// Its folder.
    pub directory: PathBuf,
    /// Names in the folder that were passed over.
    pub notices: Vec<Notice>,
    /// The map, complete; or why there is none.
    pub result: Result<(PartitionMap, PartitionStats), Error>,
    pub(super) decoded: OnceLock<Decoded>,
}

/// What is found out about a partition after its map was published.
#[derive(Debug)]
pub(super) struct Decoded {
    pub(super) live_bytes: Result<u64, Error>,
    pub(super) elapsed: Duration,
}

impl PartitionOutcome {
    /// The map, if the partition was loaded.
    pub fn map(&self) -> Option<&PartitionMap> {
        self.result.as_ref().ok().map(|(map, _)| map)
    }

    /// The counts, if the partition was loaded.
    pub fn stats(&self) -> Option<&PartitionStats> {
        self.result.as_ref().ok().map(|(_, stats)| stats)
    }

    /// Bytes of the newest records: what a perfect compaction would keep. Known when the load has ended, not yet when the
    /// map is published; `None` too for a refused partition, for a load that was told to leave it, and where the log
    /// could not be read again.
    pub fn live_bytes(&self) -> Option<u64> {
        self.decoded.get().and_then(|decoded| decoded.live_bytes.as_ref().ok().copied())
    }

    /// Where the newest record of each id lies, tombstones among them, in the order of the log: what
    /// [`Cleaner::clean_known`](crate::compaction::Cleaner::clean_known) goes by. Cost: a walk over the table and a sort;
    /// 16 bytes an id.
    ///
    /// # Errors
    /// [`Error::Config`] where the map does not know every record that must stay: ids were compared by hashes, or records
    /// were skipped; in words why.
    pub fn live_positions(&self) -> Result<Vec<LivePosition>, Error> {
        let (map, _) = self.complete()?;
        match map.index {
            Index::ByHash(_) => Err(self.unknown("ids were compared by their hashes")),
            _ => map.live_positions(),
        }
    }

    /// The map, if it was made of every record.
    pub(super) fn complete(&self) -> Result<(&PartitionMap, &PartitionStats), Error> {
        let Ok((map, stats)) = &self.result else { return Err(self.unknown("it was not loaded")) };
        if stats.unknown_records + stats.control_batches > 0 || stats.skipped.any() || stats.tail.is_some() {
            return Err(self.unknown("records of other kinds were passed over"));
        }
        Ok((map, stats))
    }

    fn unknown(&self, reason: &str) -> Error {
        let partition = &self.topic_partition;
        Error::Config { reason: format!("not every live record of {partition} is known: {reason}") }
    }

    /// Time that finding out [`live_bytes`](Self::live_bytes) took, after publication.
    pub fn decode_time(&self) -> Option<Duration> {
        self.decoded.get().map(|decoded| decoded.elapsed)
    }

    /// Why [`live_bytes`](Self::live_bytes) could not be found out, if that is so.
    pub fn decode_error(&self) -> Option<&Error> {
        self.decoded.get().and_then(|decoded| decoded.live_bytes.as_ref().err())
    }

    /// Why the partition was refused, if it was.
    pub fn error(&self) -> Option<&Error> {
        self.result.as_ref().err()
    }
}

/// How the bytes were reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoUsed {
    /// Mapped files.
    Mmap,
    /// Positioned reads.
    Pread,
    /// Reads past the page cache by io_uring.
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

/// The result of a load: an outcome for every partition that was asked for.
#[derive(Debug)]
#[non_exhaustive]
pub struct Loaded {
    /// The topic.
    pub topic: String,
    /// Outcomes by partition number.
    pub partitions: Vec<Arc<PartitionOutcome>>,
    /// What was passed over in the directories themselves.
    pub notices: Vec<Notice>,
    /// Threads that worked.
    pub threads: usize,
    /// How bytes were reached.
    pub io: IoUsed,
    /// How much of the log was in the page cache before it was read, by samples; [`Cache::Mixed`] also where the storage
    /// cannot tell.
    pub cache: Cache,
    /// What an id was compared by.
    pub identity: Identity,
    /// The way in which checksums were computed: a set of instructions, or the portable one.
    pub crc: &'static str,
    /// The CPU path that was used; never [`CpuPath::Auto`].
    pub cpu: CpuPath,
    /// Most bytes of memory that the maps took at once, with tables that were growing.
    pub peak_map_bytes: u64,
    /// A running broker holds one of the directories: the files changed while they were read, and the result is a
    /// picture of no single moment.
    pub is_moving: bool,
    /// Damaged places were skipped instead of refusing their partitions.
    pub lenient: bool,
    /// Time from opening the first folder until the last map was published: from then on any id can be answered.
    pub elapsed: Duration,
    /// Time from there to the end of the load, in which live bytes were counted.
    pub decoding: Duration,
}

/// What makes two ids the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Identity {
    /// Their text.
    #[default]
    Exact,
    /// 78 bits of a hash with keys that are fresh for each load, and their place in the table: two ids of a partition
    /// are taken for one with a probability of at most 2⁻⁸² for each pair. It spares the look at the older record.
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
    /// The entry of an id, wherever it lies. Cost: a look-up in each partition, since a copy may hold only some of
    /// the topic's partitions and the number of them is not written anywhere. An id that lies in several partitions,
    /// which no broker writes, gives the entry of the lowest.
    ///
    /// # Errors
    /// [`Error::Incomplete`] if the id was not found and a partition was refused; as [`PartitionMap::get`].
    pub fn get(&self, id: impl AsRef<[u8]>) -> Result<Option<TransactionEntry>, Error> {
        let id = id.as_ref();
        for map in self.maps() {
            if let Some(entry) = map.get(id)? {
                return Ok(Some(entry));
            }
        }
        let partitions: Vec<_> = self.refused().map(|outcome| outcome.topic_partition.clone()).collect();
        if partitions.is_empty() { Ok(None) } else { Err(Error::Incomplete { partitions }) }
    }

    /// Entries in PrepareCommit and PrepareAbort of all loaded partitions, in no order across partitions.
    ///
    /// Ends a partition after an error, as [`PartitionMap::iter`] does.
    pub fn pending_completion(&self) -> impl Iterator<Item = Result<TransactionEntry, Error>> + '_ {
        self.maps().flat_map(PartitionMap::pending_completion)
    }

    /// Partitions that were refused.
    pub fn refused(&self) -> impl Iterator<Item = &Arc<PartitionOutcome>> {
        self.partitions.iter().filter(|outcome| outcome.result.is_err())
    }

    /// Whether every partition was loaded, and nothing was skipped in it.
    pub fn is_complete(&self) -> bool {
        self.partitions.iter().all(|outcome| outcome.stats().is_some_and(|stats| !stats.skipped.any()))
    }

    /// The maps of the loaded partitions.
    pub fn maps(&self) -> impl Iterator<Item = &PartitionMap> {
        self.partitions.iter().filter_map(|outcome| outcome.map())
    }
}
