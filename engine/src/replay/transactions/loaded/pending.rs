//! Reads the *pending completions* of many partitions in parallel: the transactions in PrepareCommit or PrepareAbort,
//! whose markers a new coordinator must send.
//!
//! Each partition costs a scan of its table and reads of its log, which wait for the disk after a load by direct I/O.
//! On one thread, that part of a failover would not shrink with more cores.

use super::partition_map::{OwnedEntries, PartitionMap};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionState;
use crate::replay::scan::stats::PartitionStats;
use crate::replay::transactions::query::TransactionEntry;
use crate::runtime::pool::map_on_threads;

/// Fewer entries do not pay for a thread.
const ENTRIES_PER_THREAD: usize = if cfg!(test) { 2 } else { 256 };
/// The memory for the entries that are read ahead. Each partition has an equal share.
const AHEAD_BYTES: usize = if cfg!(test) { 4 << 10 } else { 32 << 20 };
/// A generous estimate of an entry's size. A partition whose entries would exceed its share by this estimate is not
/// read ahead.
const ENTRY_BYTES: usize = 512;

/// The pending completions of each partition in turn.
pub(super) fn read(
    partitions: Vec<&(PartitionMap, PartitionStats)>,
    threads: usize,
) -> impl Iterator<Item = OwnedEntries> {
    // The counts are 0 if a load from checkpoints has deferred them, and nothing is then read in parallel. That is
    // fine, because such a load has no large table to scan.
    let count = |stats: &PartitionStats| stats.by_state.pending_completion() as usize;
    let total: usize = partitions.iter().map(|(_, stats)| count(stats)).sum();
    let threads = threads.min(partitions.len()).min(total / ENTRIES_PER_THREAD);

    let ahead = if threads > 1 {
        let share = AHEAD_BYTES / partitions.len();
        map_on_threads(&partitions, threads, |(map, stats)| {
            if count(stats) <= share / ENTRY_BYTES { read_within(map, share) } else { None }
        })
    } else {
        Vec::new()
    };

    // The partitions that were not read ahead are read when the caller gets to them.
    let mut ahead = ahead.into_iter();
    partitions.into_iter().map(move |(map, _)| -> OwnedEntries {
        match ahead.next().flatten() {
            Some(entries) => Box::new(entries.into_iter()),
            None => map.entries(TransactionState::is_pending_completion),
        }
    })
}

/// Reads all pending completions of a map, or returns `None` if they take more than `bytes`. A partial result is not
/// kept for later, because its reader holds a file descriptor.
fn read_within(map: &PartitionMap, mut bytes: usize) -> Option<Vec<Result<TransactionEntry, Error>>> {
    let mut entries = Vec::new();
    for entry in map.pending_completion() {
        let record_bytes = entry.as_ref().map_or(0, |entry| entry.stored_bytes() as usize);
        bytes = bytes.checked_sub(size_of_val(&entry) + record_bytes)?;
        entries.push(entry);
    }
    Some(entries)
}
