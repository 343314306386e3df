//! Loads the table of one partition, which is an index from each key to its latest record.
//!
//! In a mirror (a copy made by `redrive mirror`), the table is cached in a checkpoint file. The next load then scans
//! only the tail, which is the part of the log after the checkpoint.

use std::collections::HashMap;
use std::fs::{File, TryLockError};
use std::num::NonZero;
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{TableCheckpoint, TableSettings, TableSnapshot};
use redrive::io::FileSystem;
use redrive::log::Log;
use redrive::log_dir::files::layout::META_PROPERTIES;
use redrive::producer_state::Isolation;

use super::checks::check_transaction_indexes;
use crate::failure::Status;
use crate::input::manifest::read_manifests;
use crate::input::partition::OpenPartition;
use crate::output::console::{Console, Style};
use crate::process::memory;

/// Writing a checkpoint costs time for every key. A checkpoint is therefore replaced only once the tail is larger than
/// 1/100 of the log that the checkpoint covers.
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
    let checkpoint = if may_cache { mirror_checkpoint(log, settings.isolation) } else { None };
    let resumed = checkpoint.as_ref().and_then(|checkpoint| resume(log, settings, checkpoint));

    // The run that wrote the checkpoint has already checked the transaction indexes up to the checkpoint's end.
    let first_unchecked = match resumed.as_ref().map(TableSnapshot::checkpoint) {
        Some(checkpoint) if checkpoint.is_used => checkpoint.end_offset,
        _ => log.log_start_offset(),
    };
    let status = match settings.isolation {
        Isolation::ReadCommitted => check_transaction_indexes(partition, first_unchecked, console),
        Isolation::ReadUncommitted => Status::Fine,
    };

    // If a transaction index was wrong, the resumed table may include aborted records, so it is loaded again in full.
    let are_indexes_correct = status == Status::Fine;
    let table = match resumed.filter(|_| are_indexes_correct) {
        Some(table) => Ok(table),
        None => TableSnapshot::load(log, settings),
    };
    if are_indexes_correct && let (Ok(table), Some(checkpoint)) = (&table, &checkpoint) {
        update_checkpoint(table, checkpoint, console);
    }
    (table, status)
}

/// Returns the place of the checkpoint, unless the log is in a directory that redrive must not write to.
fn mirror_checkpoint(log: &Log, isolation: Isolation) -> Option<TableCheckpoint> {
    let directory = log.directory();
    let root = directory.parent()?;
    let is_mirrored = read_manifests(root).ok()?.contains_key(&log.topic_partition().topic);
    // With a broker's `meta.properties` or the guard, the mirror has got another owner, and must not be written to.
    if !is_mirrored || root.join(META_PROPERTIES).exists() {
        return None;
    }
    let name = match isolation {
        Isolation::ReadCommitted => "redrive-table-checkpoint",
        Isolation::ReadUncommitted => "redrive-table-checkpoint-uncommitted",
    };
    Some(TableCheckpoint { storage: Arc::new(FileSystem), path: directory.join(name) })
}

/// Loads the table from the checkpoint. Returns `None` if there is no checkpoint, or if the load fails. The error can
/// be dropped, because the caller then does a full load, which reports its own errors.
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
    let directory = checkpoint.path.parent().and_then(|directory| File::open(directory).ok());
    // If the lock is acquired, it is held until `directory` is closed at the end of this function.
    let lock_result = directory.as_ref().map(File::try_lock);
    if matches!(lock_result, Some(Err(TryLockError::WouldBlock))) {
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

/// Whether `read_committed` hides a record of `key`, or of any key, only because of another, earlier transaction. Such
/// a record is at or above the last stable offset, but is not itself part of an open transaction.
pub(super) fn is_held_back(log: &Log, key: Option<&[u8]>) -> Result<bool, Error> {
    let first_open_offsets: HashMap<_, _> =
        log.ongoing_transactions().iter().map(|one| (one.producer_id, one.first_offset)).collect();
    let mut records = log.records(log.offsets().last_stable_offset, Isolation::ReadUncommitted);
    while let Some(record) = records.next()? {
        if record.key.is_none() || (key.is_some() && record.key != key) {
            continue;
        }
        let first_open = first_open_offsets.get(&record.batch.producer_id());
        let is_in_open_transaction = first_open.is_some_and(|first| record.offset >= *first);
        if !is_in_open_transaction {
            return Ok(true);
        }
    }
    Ok(false)
}
