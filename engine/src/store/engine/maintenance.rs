//! What a store adds to the upkeep of its [core](crate::logs::core): the core's work on the directory must not overlap a change
//! of a topic, and a short lifetime may have to expire ids.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::logs::core::CoreJob;
use crate::runtime::scheduler::Due;
use crate::store::error::Result;
use crate::store::partition::catalog::{Catalog, Directory, Reserve};
use crate::store::partition::partition::Partition;
use crate::sys::threshold::Threshold;

/// Growth makes an expiration of transactional ids due again only after a partition of `__transaction_state` has gained
/// at least this many records.
const EXPIRATION_RECORDS_MIN: Threshold<u64> = Threshold::new(1024, &[4]);
/// An expiration may read the whole log. So between two of them, the log must also gain one record for every this many
/// of its bytes.
const EXPIRATION_BYTES_PER_RECORD: u64 = 512;

/// Whether the log has grown so much that transactional ids must expire in this lifetime. A store that is only ever
/// open for a short time would never reach the first periodic expiration.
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
    let core = &catalog.context.core;
    if !may_belong_to_broker {
        return core.remove_partitions(now_ms);
    }
    let unlinked =
        directory.root.logs().iter().try_for_each(|log| log.unlink_deleted(now_ms, &core.freeing).map(drop));
    core.schedule(CoreJob::Free, Due::Now);
    unlinked.map(|()| None)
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
