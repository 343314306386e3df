//! Replay of `__transaction_state`: from log directories to a map of every transactional id's newest state.
//!
//! Partitions load in parallel on the load's own thread pool, and each is published as soon as it is ready. Idle
//! threads then help with the remaining partitions.
//!
//! A partition is loaded completely or refused. A wrong CRC, an undecodable key or value, or a decreasing offset
//! refuses it with the location and cause; the others still load. Only a torn [`Tail`] is tolerated, and it is
//! reported.
//!
//! Unlike Kafka's `TransactionStateManager.loadTransactionMetadata`, replay checks CRCs, skips control batches, never
//! serves a failed scan, and uses several threads.
//!
//! # Source files
//!
//! ```text
//! load, job, scheduler, context          settings, listing, and the distribution of partitions over threads
//! partition, budget                      one partition in speculative chunks, within the memory budget
//! io_mode, source, buffer, direct        the bytes of a chunk: mmap, pread or io_uring
//! scan, fast_path                        bytes → candidates (hash, address, state) for the index in crate::map
//! slow_path, damage, inspection, fault   handling of corruption, from the first problem on
//! report, stats, observer                results and progress
//! map, layer, records, entry, sorted     queries, which read values back from the log
//! stack, checkpoints, start, open_log    loads that continue from a checkpoint or an earlier load
//! follow, generation                     compaction that keeps the map valid
//! ```

mod budget;
mod buffer;
mod checkpoints;
mod context;
mod damage;
mod direct;
mod entry;
mod fast_path;
mod fault;
mod follow;
mod generation;
mod inspection;
mod io_mode;
mod job;
mod layer;
mod load;
mod map;
mod observer;
mod open_log;
mod partition;
mod progress;
mod records;
mod report;
mod scan;
mod scheduler;
mod slow_path;
mod sorted;
mod source;
mod stack;
mod start;
mod stats;
#[cfg(test)]
mod tests;

pub use crate::machine::cpu::{CpuPath, ParseCpuPathError};
#[doc(hidden)]
pub use crate::machine::memory::memory_limit;
pub use checkpoints::{CheckpointStatus, Checkpoints};
pub(crate) use entry::canonical;
pub use entry::{EntryRef, TransactionEntry};
pub use io_mode::{IoChoice, IoUsed};
pub use load::{Order, Replay, replay};
pub use map::PartitionMap;
pub use observer::{Observer, Progress};
pub use progress::Cancel;
pub use report::{Identity, Loaded, PartitionOutcome};
pub use sorted::SortedEntries;
pub use stats::{
    PartitionStats, Phases, Skipped, SkippedPlace, StateCounts, Tail, UnknownKind, UnknownRecord,
};
