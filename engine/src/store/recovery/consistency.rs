//! Finds data logs that are ahead of `__transaction_state`, and repairs them if the user accepts a loss. The check is
//! for a directory in which the store's journal cannot show that the logs agree, such as one restored from copies.
//!
//! A *stray* producer has an open transaction or an epoch in a data log that the coordinator does not know. Left alone,
//! such a transaction would hide all later records for ever, and such an epoch would fence every new producer of that
//! transactional id.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::format::batch::{EndTransactionMarker, TransactionMarker};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionState::{self, Ongoing};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, encode_key};
use crate::format::types::{ProducerId, TopicPartition};
use crate::log::append::CoordinatorRecord;
use crate::log::journal::OWN_IDS_FROM;
use crate::log::{Damage, Log, MarkerRequest, Opener};
use crate::log_dir::{LogDir, LogManager, PartitionDir};
use crate::replay::Replay;
use crate::store::error::Result;
use crate::sys::io::Storage;

/// The coordinator's view of a producer.
struct Known {
    transactional_id: Vec<u8>,
    partition: TopicPartition,
    epoch: i16,
    /// Whether deciding a transaction raises the epoch, as it does from transaction version 2.
    is_bumped: bool,
    state: TransactionState,
}

/// A producer whose records in a log the coordinator cannot account for.
struct Stray {
    producer_id: ProducerId,
    epoch: i16,
    coordinator_epoch: i32,
}

/// The highest epochs that any log has for a stray producer. A log would refuse a marker with a lower one.
#[derive(Default)]
struct HighestEpochs {
    producer: i16,
    coordinator: i32,
}

/// The data that [`repair`] has given up.
#[derive(Debug, Default)]
pub(crate) struct StrayLosses {
    /// Each aborted transaction, with the offsets from its first record to the end that its log had.
    pub(crate) aborted: Vec<(TopicPartition, Range<i64>)>,
    /// The partitions of `__transaction_state` that lack the latest records of an id, with the end that each had.
    pub(crate) outdated: BTreeMap<TopicPartition, i64>,
}

impl StrayLosses {
    pub(crate) fn is_empty(&self) -> bool {
        self.aborted.is_empty() && self.outdated.is_empty()
    }
}

/// Fails if a data log has a stray producer. If none has, returns a producer id above those of all transactional ids.
/// Logs that cannot be read are left for recovery to report.
pub(crate) fn check(dir: &LogDir, partitions: &[PartitionDir]) -> Result<ProducerId, Error> {
    let Ok(known) = known_producers(dir.storage(), dir.root()) else { return Ok(ProducerId(0)) };
    for partition in partitions.iter().filter(|one| one.topic_partition.topic != TRANSACTION_STATE_TOPIC) {
        if let Ok(copy) = dir.open_log(partition)
            && let Some(Stray { producer_id, epoch, .. }) = strays(&copy.log, &known)?.first()
        {
            let reason = format!(
                "it has a transaction of producer {} with epoch {epoch}, which {TRANSACTION_STATE_TOPIC} lacks",
                producer_id.0
            );
            return Err(Opener::Store.inconsistent(Damage::LostEnd, partition.path.clone(), &reason));
        }
    }
    Ok(ProducerId(known.keys().max().map_or(0, |highest| highest.0.saturating_add(1))))
}

/// Aborts the open transactions of stray producers, and deletes their transactional ids, which then get new producer
/// ids. Records what was given up in `losses`, and returns a producer id above all that are in use.
pub(crate) fn repair(
    storage: &Arc<dyn Storage>,
    root: &LogManager,
    now_ms: i64,
    losses: &mut StrayLosses,
) -> Result<ProducerId> {
    let known = known_producers(storage, root.path())?;
    let logs = root.logs();
    let mut found = Vec::new();
    for log in &logs {
        found.extend(strays(log, &known)?);
    }

    let mut stray_epochs = BTreeMap::<ProducerId, HighestEpochs>::new();
    for stray in found {
        let highest = stray_epochs.entry(stray.producer_id).or_default();
        highest.producer = highest.producer.max(stray.epoch);
        highest.coordinator = highest.coordinator.max(stray.coordinator_epoch);
    }

    let mut highest_id = known.keys().copied().max();
    let leader_epoch = |log: &Log| log.leader_epochs().latest_epoch().unwrap_or(0);
    for log in &logs {
        let highest_id_in_log = log.producer_state()?.snapshot_entries().map(|entry| entry.producer_id).max();
        highest_id = highest_id.max(highest_id_in_log);
        let markers = abort_markers(log, &stray_epochs, losses);
        log.append_markers(&markers, leader_epoch(log), now_ms)?;
        log.sync()?;
    }

    // A tombstone deletes the transactional id of each stray producer.
    for Known { transactional_id, partition, .. } in stray_epochs.keys().filter_map(|id| known.get(id)) {
        let mut key = Vec::new();
        if let Some(log) = root.log(partition)
            && encode_key(transactional_id, &mut key).is_ok()
        {
            losses.outdated.entry(partition.clone()).or_insert(log.log_end_offset().0);
            let tombstone = CoordinatorRecord { timestamp_ms: now_ms, key: &key, value: None };
            log.append_as_coordinator([tombstone], leader_epoch(&log), now_ms)?;
        }
    }

    logs.iter().try_for_each(|log| log.sync())?;
    Ok(ProducerId(highest_id.map_or(0, |highest| highest.0.saturating_add(1))))
}

/// Returns an abort marker for each open transaction of a stray producer in `log`, and adds its offsets to `losses`.
fn abort_markers(
    log: &Log,
    stray_epochs: &BTreeMap<ProducerId, HighestEpochs>,
    losses: &mut StrayLosses,
) -> Vec<MarkerRequest> {
    let mut markers = Vec::new();
    for open in log.ongoing_transactions() {
        let Some(highest) = stray_epochs.get(&open.producer_id) else { continue };
        let coordinator_epoch = highest.coordinator.max(open.coordinator_epoch);
        let end = EndTransactionMarker { committed: false, coordinator_epoch };
        let producer_epoch = highest.producer.max(open.producer_epoch).saturating_add(1);
        let marker = TransactionMarker { producer_id: open.producer_id, producer_epoch, end };

        tracing::warn!(partition = %log.topic_partition(), offset = %open.first_offset, "aborting a transaction that the coordinator has lost");
        losses.aborted.push((log.topic_partition().clone(), open.first_offset.0..log.log_end_offset().0));
        markers.push(MarkerRequest { marker, transaction_version: 2 });
    }
    markers
}

/// The stray producers in one log. Only the store's own producer ids count, because a lower id may belong to the
/// coordinator on another broker.
fn strays(log: &Log, known: &HashMap<ProducerId, Known>) -> Result<Vec<Stray>, Error> {
    let producers = log.producer_state()?;
    let strays = producers.snapshot_entries().filter(|entry| {
        let is_open = entry.current_txn_first_offset.is_some();
        is_ahead_of_coordinator(entry.producer_epoch, is_open, known.get(&entry.producer_id))
            && entry.producer_id.0 >= OWN_IDS_FROM
    });
    let strays = strays.map(|entry| Stray {
        producer_id: entry.producer_id,
        epoch: entry.producer_epoch,
        coordinator_epoch: entry.coordinator_epoch,
    });
    Ok(strays.collect())
}

/// Whether the coordinator cannot account for a producer's state in one log. `log_epoch` is the producer's epoch in
/// that log, and `is_open` says whether it has an open transaction there.
fn is_ahead_of_coordinator(log_epoch: i16, is_open: bool, known: Option<&Known>) -> bool {
    // A producer that the coordinator does not know must have no open transaction.
    let Some(known) = known else { return is_open };
    let log_epoch = i32::from(log_epoch);
    let known_epoch = i32::from(known.epoch);

    if known.state == Ongoing {
        // If the transaction has ended in this log, `redrive abort` may have ended it with the next epoch.
        let epoch_max = if is_open { known_epoch } else { known_epoch + 1 };
        log_epoch > epoch_max
    } else if known.state.is_pending_completion() {
        // The transaction is decided. If the decision has raised the epoch, its open records have the epoch before.
        let epoch_max = if is_open && known.is_bumped { known_epoch - 1 } else { known_epoch };
        log_epoch > epoch_max
    } else {
        // The coordinator has no transaction, so the log must have neither an open one nor a later epoch.
        is_open || log_epoch > known_epoch
    }
}

/// Loads `__transaction_state`, and returns the coordinator's view of each producer.
fn known_producers(storage: &Arc<dyn Storage>, root: &Path) -> Result<HashMap<ProducerId, Known>, Error> {
    let loaded = Replay::open(Arc::clone(storage), [root])?.segments_only().run()?;
    let mut known = HashMap::new();
    for partition in &loaded.partitions {
        let (transactions, _stats) = partition.loaded()?;
        for entry in transactions.iter() {
            let entry = entry?;
            let metadata = entry.decode(root)?;
            let value = Known {
                transactional_id: entry.stored_id().to_vec(),
                partition: partition.topic_partition.clone(),
                epoch: metadata.producer_epoch,
                is_bumped: metadata.client_transaction_version >= 2,
                state: metadata.state,
            };
            known.insert(metadata.producer_id, value);
        }
    }
    Ok(known)
}
