//! The largest and the busiest ids of every partition, read from the log after the load.

use redrive::Error;
use redrive::batch::Limits;
use redrive::inspect::IdHistory;
use redrive::log_dir::PinnedLog;
use redrive::replay::{Cancel, PartitionMap, TransactionEntry};
use redrive::transaction_log::{Key, decode_utf8};
use serde::Serialize;

use super::counters::Counters;
use crate::failure::Failure;
use crate::input::load::Load;
use crate::output::row::Id;

/// The length of each ranking.
pub(super) const IDS_MAX: usize = 10;

/// An id whose newest record is large.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LargestId {
    /// Partition of the transaction log.
    pub(super) partition: i32,
    /// Offset of the record.
    offset: i64,
    #[serde(flatten)]
    pub(super) id: Id<'static>,
    pub(super) transaction_status: &'static str,
    /// Bytes in the log, with the record's share of its batch.
    pub(super) bytes: u32,
}

/// An id with many records.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BusiestId {
    /// Partition of the transaction log.
    pub(super) partition: i32,
    /// As Kafka reads it.
    pub(super) transactional_id: String,
    /// Records in the log, tombstones among them; may be too small by `records_error`.
    pub(super) records: u64,
    /// 0 where records are counted exactly.
    pub(super) records_error: u64,
}

/// The rankings of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct PartitionIds {
    /// Largest first.
    pub(super) largest: Vec<LargestId>,
    /// Busiest first; none if the log could not be walked to its end.
    pub(super) busiest: Vec<BusiestId>,
    /// The error that left a ranking incomplete.
    pub(super) error: Option<String>,
}

/// Ranks the ids of every partition, in the order of the load. Read errors go to [`PartitionIds::error`].
///
/// Cost: reads every log once, and the newest records once more.
///
/// # Errors
/// [`Failure::Interrupted`].
pub(super) fn find(
    load: &Load,
    logs: &[Option<PinnedLog>],
    limits: &Limits,
) -> Result<Vec<PartitionIds>, Failure> {
    let mut found = Vec::with_capacity(logs.len());
    for (outcome, log) in load.loaded.partitions.iter().zip(logs) {
        let mut ids = PartitionIds::default();
        if let Some(map) = outcome.map() {
            let name = &outcome.topic_partition;
            let partition = name.partition;
            let largest = largest(map, partition, &load.cancel);
            let busiest = match log {
                Some(log) => {
                    let history = IdHistory::new(&*log.storage, &log.snapshot).until(outcome);
                    busiest(&history.limits(limits.clone()).cancel(load.cancel.clone()))
                        .map_err(|error| error.to_string())
                }
                None => Err("its segments can no longer be listed".to_owned()),
            };
            load.check_interrupt()?;
            match largest {
                Ok(largest) => ids.largest = largest,
                Err(error) => ids.error = Some(format!("{name}: {error}")),
            }
            match busiest {
                Ok(counters) => ids.busiest = named(counters, partition),
                Err(reason) => ids.error = Some(format!("{name}: {reason}")),
            }
        }
        found.push(ids);
    }
    Ok(found)
}

fn named(counters: Counters, partition: i32) -> Vec<BusiestId> {
    let records_error = counters.error();
    let id = |(id, records): (Box<str>, u64)| BusiestId {
        partition,
        transactional_id: id.into(),
        records,
        records_error,
    };
    counters.top(IDS_MAX).into_iter().map(id).collect()
}

/// The ids with the largest newest records, largest first, equal ones by offset.
fn largest(map: &PartitionMap, partition: i32, cancel: &Cancel) -> Result<Vec<LargestId>, Error> {
    let mut largest: Vec<TransactionEntry> = Vec::with_capacity(IDS_MAX + 1);
    for entry in map.iter() {
        if cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let entry = entry?;
        let at = largest.partition_point(|other| other.stored_bytes() >= entry.stored_bytes());
        if at < IDS_MAX {
            largest.insert(at, entry);
            largest.truncate(IDS_MAX);
        }
    }
    let id = |entry: &TransactionEntry| {
        let Id { transactional_id, transactional_id_base64 } = Id::new(entry.stored_id());
        LargestId {
            partition,
            offset: entry.offset().0,
            id: Id { transactional_id: transactional_id.into_owned().into(), transactional_id_base64 },
            transaction_status: entry.state().name(),
            bytes: entry.stored_bytes(),
        }
    };
    Ok(largest.iter().map(id).collect())
}

/// Counts the records of every id. Fails on a corrupt batch even after a lenient load, since the counts would be wrong.
fn busiest(history: &IdHistory<'_>) -> Result<Counters, Error> {
    let mut counters = Counters::new();
    history.each_record(|record, _, _| {
        if let Some(Ok(Key::TransactionalId(id))) = record.key.map(Key::parse) {
            counters.add(&decode_utf8(id));
        }
        Ok::<_, Error>(())
    })?;
    Ok(counters)
}
