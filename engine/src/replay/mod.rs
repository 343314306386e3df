//! Replay of `__transaction_state`: from log directories to a map of every transactional id's newest state.
//!
//! Partitions load in parallel on the load's own thread pool, and each is published as soon as it is ready. Idle
//! threads then help with the remaining partitions.
//!
//! A partition is loaded completely or refused. A wrong CRC, an undecodable key or value, or a decreasing offset
//! refuses it with the location and cause. Only a torn [`Tail`] is tolerated, and it is reported. A refused partition or
//! an [`Omission`] fails the whole load, unless the caller asks for a [partial result](Replay::skip_refused).
//!
//! Unlike Kafka's `TransactionStateManager.loadTransactionMetadata`, replay checks CRCs, skips control batches, never
//! serves a failed scan, and uses several threads.
//!
//! A *load* replays the partitions of a coordinator's log, and builds for each a *map* of the newest record of every
//! key. A map is *published* when it is handed to the caller.
//!
//! [`Replay`] *plans* a load by listing the partitions, *executes* the plan on its threads, and *reports* the result.
//! The *scan* of each partition fills an *index* from ids to record addresses, and a *query* of its [`PartitionMap`]
//! reads the values back from the log. An *incremental* load scans only what follows a *checkpoint* or an earlier load.
//!
//! [`Replay::run_offsets`] scans `__consumer_offsets` in the same way, into an [`OffsetMap`].

// Read `replay`, `plan` with its `job`s, `execute` with its `scheduler`, and `report`, in that order. `completeness` finds
// the omissions. They serve both logs through `log_kind`, which `transaction_kind` and `offsets` implement.
//
// Below them are `key_index`, the hash table, and `scan`, which reads a partition on many threads. `transactions`,
// `offsets` and `table` each build one kind of map from those two. This layer may use `log_dir` and those below it.
mod completeness;
mod execute;
mod fallback;
mod job;
mod key_index;
mod log_kind;
mod observer;
mod offsets;
mod omission;
mod open_log_load;
mod plan;
mod replay;
mod report;
pub(crate) mod scan;
mod scheduler;
mod settings;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod transaction_base;
mod transaction_kind;
pub(crate) mod transactions;

pub use crate::sys::machine::cpu::{CpuPath, ParseCpuPathError};
pub use observer::{Observer, Progress};
pub(crate) use offsets::{
    CommittedGroups, GroupedMap, HEAD_BYTES, OffsetRef, SortedOffsets, SplitValue, StoredOffset,
    StoredPending, Wanted, awaits_marker, check_offsets_record, replaces_group,
};
pub use offsets::{
    CommittedOffset, Group, LoadedOffsets, OffsetCounts, OffsetMap, OffsetsPartition, OpenTransaction,
    PendingOffset,
};
pub use omission::Omission;
pub(crate) use open_log_load::{OpenLogLoad, has_only_grown};
pub(crate) use replay::load_offsets_on;
pub use replay::{Replay, load_offsets, replay};
pub use scan::checkpoint::{CheckpointStatus, Checkpoints};
pub use scan::stats::{
    PartitionStats, Phases, Skipped, SkippedRange, StateCounts, Tail, UnknownKind, UnknownRecord,
};
pub use scan::{Cancel, IoChoice, IoUsed};
pub use settings::Order;
pub(crate) use table::{TableCheckpoint, TableRecord, TableRecords, TableSettings, TableSnapshot};
pub use transactions::loaded::partition_map::PartitionMap;
pub use transactions::loaded::replayed_partition::{Identity, Loaded, ReplayedPartition};
pub(crate) use transactions::query::canonical;
pub use transactions::query::{EntryRef, SortedEntries, TransactionEntry};
pub(crate) use transactions::resume::id_offsets::{IdOffsetsWriter, remove_id_offsets};
