//! Compares the producer state of each partition with the batches in its log.

use std::collections::BTreeMap;

use redrive::log::Log;
use redrive::types::ProducerId;
use redrive::{Store, StoreError};

use crate::lookups::{frames, stored_bytes};
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::world::World;

/// The default of `producer.id.expiration.ms`.
pub(crate) const EXPIRATION_MS: i64 = 86_400_000;

/// A producer's last batch in a log.
#[derive(Debug)]
pub(crate) struct LastBatch {
    pub(crate) epoch: i16,
    /// `None` for a marker.
    last_sequence: Option<i32>,
    pub(crate) timestamp: i64,
    /// Whether it is a marker that the cleaner has not emptied.
    pub(crate) has_marker: bool,
}

/// Each partition knows every unexpired producer in its log, with at least the epoch and sequence of its last batch.
pub(crate) fn check_producers(world: &World, store: &Store) -> Checked {
    for partition in store.broker().partitions() {
        let log = partition.log();
        // Read first, because markers may still arrive. They can only raise an epoch.
        let mut last_batches = last_batches(log).expect("a read without a fault");
        let mut state = log.producer_state().unwrap();
        if world.has_bug(Bug::ProducersExpireEarly) {
            state.remove_expired(i64::MAX);
        }

        last_batches.retain(|_, last| world.latest_ms() - last.timestamp < EXPIRATION_MS);
        for (producer_id, last) in last_batches {
            let known = state.entry(producer_id).map(|entry| entry.to_snapshot());
            let is_known = known.is_some_and(|known| {
                let sequence = known.last_batch.map(|batch| batch.last_sequence);
                (known.producer_epoch, sequence) >= (last.epoch, last.last_sequence)
            });
            Invariant::Producers.require(is_known, || {
                format!("{} has {last:?} of {producer_id:?}, but knows {known:?}", log.topic_partition())
            })?;
            world.count_event("compared producers", 1);
        }
    }
    Ok(())
}

pub(crate) fn last_batches(log: &Log) -> Result<BTreeMap<ProducerId, LastBatch>, StoreError> {
    let view = log.view();
    let mut found = BTreeMap::new();
    for frame in frames(&stored_bytes(&view)?) {
        if !frame.producer_id().is_some() || frame.base_offset() < view.offsets().log_start_offset {
            continue;
        }
        let last = LastBatch {
            epoch: frame.producer_epoch(),
            last_sequence: (!frame.is_control()).then(|| frame.last_sequence()),
            timestamp: frame.max_timestamp(),
            has_marker: frame.is_control() && frame.records_count() > 0,
        };
        found.insert(frame.producer_id(), last);
    }
    Ok(found)
}
