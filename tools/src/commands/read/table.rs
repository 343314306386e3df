//! Loads the table of one partition, which is an index from each key to its latest record.
//!
//! In a mirror (a copy made by `redrive mirror`), the table is cached in a checkpoint file. The next load then scans
//! only the tail, which is the part of the log after the checkpoint.

use std::collections::HashMap;
use std::fs::{File, TryLockError};
use std::num::NonZero;
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::Log;
use redrive::log_dir::files::layout::META_PROPERTIES;
use redrive::producer_state::Isolation;
use redrive::replay::{TableCheckpoint, TableSettings, TableSnapshot};

use super::checks::check_transaction_indexes;
use crate::failure::Status;
use crate::input::manifest::read_manifests;
use crate::input::partition::OpenPartition;
use crate::output::console::{Console, Style};
use crate::process::memory;

/// Writing a checkpoint costs time for every key. It is therefore replaced only once the tail is larger than the bytes
/// that it covers, divided by this.
const TAIL_DIVISOR: u64 = 100;
/// Writing a checkpoint merges the index and encodes it. Both together need at most this many times the index's size.
const WRITE_MEMORY_FACTOR: u64 = 4;

/// Loads a table, and reports problems with the log that do not prevent that.
///
/// `may_cache` allows a mirror's checkpoint to be used and updated.
pub(super) fn load(
    partition: &OpenPartition,
    settings: &TableSettings,
    may_cache: bool,
    console: &mut Console,
) -> (Result<TableSnapshot, Error>, Status) {
    let log = &partition.copy.log;
    let checkpoint = may_cache.then(|| mirror_checkpoint(log, settings.isolation)).flatten();
    let resumed = checkpoint.as_ref().and_then(|checkpoint| resume(log, settings, checkpoint));

    // The run that wrote the checkpoint has already checked the transaction indexes up to the checkpoint's end.
    let unchecked = match resumed.as_ref().map(TableSnapshot::checkpoint) {
        Some(checkpoint) if checkpoint.is_used => checkpoint.end_offset,
        _ => log.log_start_offset(),
    };
    let status = match settings.isolation {
        Isolation::ReadCommitted => check_transaction_indexes(partition, unchecked, console),
        Isolation::ReadUncommitted => Status::Fine,
    };

    // If a transaction index was wrong, the resumed table may include aborted records, so it is loaded again in full.
    let table =
        resumed.filter(|_| status == Status::Fine).map_or_else(|| TableSnapshot::load(log, settings), Ok);
    if let (Ok(table), Some(checkpoint), Status::Fine) = (&table, &checkpoint, status) {
        update_checkpoint(table, checkpoint, console);
    }
    (table, status)
}

/// Returns the place of the checkpoint, unless the log is in a directory that redrive must not write to.
fn mirror_checkpoint(log: &Log, isolation: Isolation) -> Option<TableCheckpoint> {
    let directory = log.directory();
    let root = directory.parent()?;
    let is_mirrored = read_manifests(root).ok()?.contains_key(&log.topic_partition().topic);
    // With `meta.properties`, the mirror has become a broker's log directory, and must not be written to.
    if !is_mirrored || root.join(META_PROPERTIES).exists() {
        return None;
    }
    let name = match isolation {
        Isolation::ReadCommitted => "redrive-table-checkpoint",
        Isolation::ReadUncommitted => "redrive-table-checkpoint-uncommitted",
    };
    Some(TableCheckpoint { storage: Arc::new(FileSystem), path: directory.join(name) })
}

/// Loads the table from the checkpoint, if one exists. An error gives `None`, so that the caller does a full load after
/// its check of the transaction indexes, and reports any error from that.
fn resume(log: &Log, settings: &TableSettings, checkpoint: &TableCheckpoint) -> Option<TableSnapshot> {
    if !checkpoint.path.exists() {
        return None;
    }
    let mut settings = settings.clone();
    settings.checkpoint = Some(checkpoint.clone());
    let table = TableSnapshot::load(log, &settings).ok()?;
    if let Some(reason) = &table.checkpoint().rejected {
        tracing::info!(path = ?checkpoint.path, reason, "did not use a checkpoint");
    }
    Some(table)
}

/// Writes a new checkpoint, if the tail is long enough to be worth it.
fn update_checkpoint(table: &TableSnapshot, checkpoint: &TableCheckpoint, console: &mut Console) {
    if table.scanned_bytes() <= table.checkpoint().covered_bytes / TAIL_DIVISOR {
        return;
    }
    // If another process holds the lock, it is writing a checkpoint already. A second writer would use the same
    // temporary file.
    let lock = checkpoint.path.parent().and_then(|directory| File::open(directory).ok());
    if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock))) {
        return;
    }
    // A cache must not make the command run out of memory.
    let index_bytes = table.memory_bytes() + table.checkpoint().bytes;
    let obstacle = if index_bytes * WRITE_MEMORY_FACTOR > memory::share(NonZero::<usize>::MIN) {
        Some("a checkpoint needs more --memory".to_owned())
    } else {
        table.write_checkpoint(checkpoint).err().map(|error| error.to_string())
    };
    if let Some(obstacle) = obstacle {
        console.say(Style::Dim, format!("the next read will scan these records again: {obstacle}"));
    }
}

/// Whether the log has records that only `read_uncommitted` shows.
pub(super) fn has_uncommitted(log: &Log) -> bool {
    let view = log.view();
    let offsets = view.offsets();
    let has_aborted = view.segments().iter().any(|segment| {
        let aborted = segment.aborted_transactions_from(offsets.log_start_offset);
        aborted.is_ok_and(|mut aborted| aborted.next().is_some())
    });
    has_aborted || offsets.last_stable_offset < offsets.high_watermark
}

/// Whether a key has a record at or above the last stable offset that is not itself in an open transaction.
pub(super) fn is_held_back(log: &Log, key: &[u8]) -> Result<bool, Error> {
    let open: HashMap<_, _> =
        log.ongoing_transactions().iter().map(|one| (one.producer_id, one.first_offset)).collect();
    let mut records = log.records(log.offsets().last_stable_offset, Isolation::ReadUncommitted);
    while let Some(record) = records.next()? {
        if record.key == Some(key)
            && open.get(&record.batch.producer_id()).is_none_or(|first| record.offset < *first)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
