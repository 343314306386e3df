//! The upkeep that only a store has: its checkpoints and deleted topics. [`upkeep`](crate::upkeep) has the rest, and defines a job's result.
//!
//! Crash recovery has to scan each log's [tail](crate::checkpoint), so the recovery checkpoints bound its work. *The
//! minimum* in the constants below is the setting `redrive.checkpoint.min.bytes`.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::context::Context;
use super::error::Result;
use super::job::Job;
use super::topic::catalog::{Catalog, Directory, Reserve};
use super::topic::partition::Partition;
use crate::cold::ColdSort;
use crate::error::Error;
use crate::log::Log;
use crate::scheduler::{Due, Occasion};
use crate::threshold::Threshold;
use crate::types::Offset;

/// A running store writes a recovery checkpoint only once the tail is this many times the minimum, because the
/// checkpoint delays commits by several syncs.
const RUNNING_TAIL_FACTOR: u64 = 4;
/// The tails of all logs may add up to this many times the minimum. Beyond that, the logs with the longest tails get an
/// *early* checkpoint.
const ALL_TAILS_FACTOR: Threshold<u64> = Threshold::new(16, &[1]);
/// A tail below the minimum divided by this gets no early checkpoint. Scanning it takes less time than opening its log.
const SHORT_TAIL_DIVISOR: u64 = 4;
/// The most early checkpoints that one run of `checkpoint_longest_logs` writes, which bounds the syncs that they add.
const EARLY_CHECKPOINTS_MAX: usize = 32;
/// Closing a store can expire transactional ids. It does so again only after a partition of `__transaction_state` has
/// gained at least this many records.
const EXPIRATION_RECORDS_MIN: Threshold<u64> = Threshold::new(1024, &[4]);
/// A close that expires ids may read the whole log. So between two such closes, the log must also gain one record for
/// every this many of its bytes.
const EXPIRATION_BYTES_PER_RECORD: u64 = 512;

/// Whether a close has to expire transactional ids. A store that is only ever open for a short time would never run the
/// background job for that.
///
/// Expiration is due if the log end offset has passed a multiple of `step` since the store was opened. With a step of
/// 1,024, a log that has grown from 1,000 to 1,030 is due, and one that has grown from 1,030 to 2,000 is not. This rule
/// spaces the expirations out without storing when the last one happened.
pub(crate) fn is_expiration_due(partition: &Partition) -> bool {
    let log = partition.log();
    let step =
        (log.size() / EXPIRATION_BYTES_PER_RECORD).next_power_of_two().max(EXPIRATION_RECORDS_MIN.get());
    let steps_to = |offset: Offset| offset.0.unsigned_abs() / step;
    partition.is_transaction_state() && steps_to(log.log_end_offset()) > steps_to(partition.opened_at())
}

/// Removes the deleted partitions and segments whose `file.delete.delay.ms` has passed at `now_ms`.
pub(crate) fn remove_deleted_topics(
    catalog: &Catalog,
    directory: &Directory,
    now_ms: i64,
) -> Result<Option<Due>, Error> {
    // The `-delete` directories may have been left by a broker, and are then not the store's to remove. They stay until
    // the user has configured every topic, or has deleted a topic through this store.
    // The settings file lists the configured topics, so equal counts mean that every topic is configured.
    let may_belong_to_broker =
        !directory.has_deleted && directory.file.topics.len() != catalog.topics.read().len();
    let freeing = &catalog.context.freeing;
    let root = &directory.root;
    let next_ms = if may_belong_to_broker {
        root.logs().iter().try_for_each(|log| log.unlink_deleted(now_ms, freeing).map(drop)).map(|()| None)
    } else {
        root.unlink_deleted(now_ms, freeing).map(|_| root.next_removal_ms())
    };
    catalog.context.scheduler.schedule(&Job::Free, Due::Now);
    Ok(next_ms?.map(Due::WallClock))
}

/// The growth of a log that justifies a recovery checkpoint.
fn recovery_bytes_min(context: &Context, occasion: Occasion) -> u64 {
    let factor = if occasion == Occasion::Closing { 1 } else { RUNNING_TAIL_FACTOR };
    context.settings.standby.checkpoint_bytes_min.saturating_mul(factor)
}

/// Whether [`checkpoint_log`] may have work. It does no I/O.
pub(crate) fn may_checkpoint_log(
    context: &Context,
    log: &Log,
    has_many_producers: bool,
    occasion: Occasion,
) -> bool {
    context.settings.has_checkpoints()
        && (has_many_producers || log.appended_size() >= recovery_bytes_min(context, occasion))
}

/// Writes a recovery checkpoint if one is due, which bounds the bytes that crash recovery has to scan.
pub(crate) fn checkpoint_log(context: &Context, log: &Log, occasion: Occasion) -> Result<(), Error> {
    let bytes_min = context.settings.standby.checkpoint_bytes_min;
    log.checkpoint_recovery_if_due(occasion, bytes_min, recovery_bytes_min(context, occasion)).map(drop)
}

/// The shortest tail for which [`checkpoint_longest_logs`] writes a checkpoint.
fn long_tail_bytes(context: &Context) -> u64 {
    context.settings.standby.checkpoint_bytes_min.div_ceil(SHORT_TAIL_DIVISOR)
}

/// Whether a log's growth may give [`checkpoint_longest_logs`] work. It does no I/O.
pub(crate) fn may_have_long_tail(context: &Context, log: &Log) -> bool {
    context.settings.has_checkpoints() && log.appended_size() >= long_tail_bytes(context)
}

/// Bounds the bytes that crash recovery has to scan in all logs together. It checkpoints the logs with the longest
/// tails until the sum of all tails is within the limit.
pub(crate) fn checkpoint_longest_logs(catalog: &Catalog) -> Result<Option<Due>, Error> {
    let context = &catalog.context;
    let bytes_min = long_tail_bytes(context);
    let allowed_bytes = context.settings.standby.checkpoint_bytes_min.saturating_mul(ALL_TAILS_FACTOR.get());
    let partitions = catalog.partitions();
    let mut tails = Vec::from_iter(partitions.iter().map(|one| (one.log().recovery_tail_bytes(), one.log())));
    let mut total_bytes: u64 = tails.iter().map(|(bytes, _)| bytes).sum();
    tails.retain(|(bytes, _)| *bytes >= bytes_min);
    tails.cold_sort_by_key(|(bytes, _)| Reverse(*bytes));

    let mut written = 0;
    // One log's failure must not keep the others from their checkpoints.
    let mut failure = None;
    for (bytes, log) in tails {
        if total_bytes <= allowed_bytes || written == EARLY_CHECKPOINTS_MAX || context.check().is_err() {
            break;
        }
        let cost_bytes = bytes_min;
        match log.checkpoint_recovery_if_due(Occasion::Running, bytes_min, cost_bytes) {
            Ok(is_written) => {
                if is_written {
                    written += 1;
                    total_bytes -= bytes;
                }
            }
            // Deleting a topic closes the compaction of its logs, so this log's topic was deleted.
            Err(_) if log.compaction.is_closed() => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }

    if let Some(error) = failure {
        return Err(error);
    }
    // If this run has stopped at its limit of checkpoints, run again at once.
    Ok((written == EARLY_CHECKPOINTS_MAX).then_some(Due::Now))
}

/// Writes Kafka's checkpoint files of the log directory. It writes nothing if no offset has changed.
pub(crate) fn checkpoint(catalog: &Catalog) -> Result<()> {
    let mut directory = catalog.directory()?;
    directory.root.checkpoint()?;

    // Retention may have freed the space that the reserve has lacked.
    if directory.reserve == Reserve::Short { directory.fill_reserve(&catalog.context) } else { Ok(()) }
}

/// Makes the log start offsets that followers have raised durable, all with one checkpoint.
pub(crate) fn save_log_starts(catalog: &Catalog) -> Result<()> {
    let directory = catalog.directory()?;
    let mut unsaved = Vec::new();
    for partition in catalog.partitions() {
        let count = partition.0.unsaved_starts.load(Ordering::Acquire);
        if count > 0 {
            // A checkpoint stores no start offset beyond the flushed part of the log.
            partition.check_write(partition.log().flush(partition.log().log_start_offset()))?;
            unsaved.push((partition, count));
        }
    }

    directory.root.checkpoint()?;
    for (partition, count) in unsaved {
        partition.0.unsaved_starts.fetch_sub(count, Ordering::AcqRel);
    }
    Ok(())
}

/// The logs that were appended to since the store was opened.
pub(crate) fn changed_logs(partitions: &[Partition]) -> Vec<Arc<Log>> {
    partitions
        .iter()
        .filter(|partition| partition.has_grown())
        .map(|partition| Arc::clone(partition.log()))
        .collect()
}
