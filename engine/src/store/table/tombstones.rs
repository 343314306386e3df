//! Finds the tombstones that compaction must keep, because they may hide a value in another partition.
//!
//! Compaction sees one partition at a time. If it removed such a tombstone, the key's old value in the other partition
//! would remain, and would appear in the table again.
//!
//! A key gets into a second partition if a writer chooses that, or through an [addition](crate::store::partition), after
//! which the partitioner sends some keys elsewhere. The topic records each partition's end offset at each addition.
//!
//! The search uses a *snapshot* of each partition, which gives the latest record of each key. The snapshots come from
//! an open table of the topic if there is one, and are otherwise loaded for this search alone.

use std::sync::Arc;

use super::options::TableOptions;
use super::partition::settings;
use super::state::TableState;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{KeptTombstones, Log};
use crate::replay::TableSnapshot;
use crate::store::error::Result;
use crate::store::partition::additions::Additions;
use crate::store::partition::catalog::TopicState;
use crate::store::partition::partition::Partition;

/// The tombstones that a compaction pass at `now_ms` must keep in the partition `number`. `tables` are the topic's open
/// tables.
pub(super) fn kept_tombstones(
    topic: &TopicState,
    tables: &[Arc<TableState>],
    number: i32,
    now_ms: i64,
) -> Result<KeptTombstones> {
    let mut partitions = topic.partitions.read().clone();
    let count = partitions.len();
    if count < 2 {
        return Ok(KeptTombstones::None);
    }

    let Some(own) = partitions.get(&number).cloned() else { return Ok(KeptTombstones::All) };
    let snapshot_of = |partition: &Partition| -> Result<TableSnapshot> {
        partition.0.context.check()?;
        if let Some(table) = tables.first() {
            return Ok(table.version(partition.topic_partition().partition)?.snapshot.clone());
        }
        let settings = settings(partition, count, &TableOptions::default().threads(1));
        Ok(TableSnapshot::start_following(partition.log(), &settings)?)
    };

    let snapshot = snapshot_of(&own)?;
    // A table's snapshot may still read the segments that the last pass has replaced. It then does not see the delete
    // horizons in the new segments, and so cannot tell which tombstones have expired.
    if snapshot.has_old_segments() {
        return Ok(KeptTombstones::All);
    }
    let mut expired = ExpiredTombstones::find(&snapshot, now_ms)?;
    // Most passes end here, without a look at the other partitions.
    if expired.is_empty() {
        return Ok(KeptTombstones::None);
    }

    // An open table has already read the additions. Without one, they are read from the partitions' directories.
    let additions = match tables.first() {
        Some(table) => table.partitions()?.ranking.additions.clone(),
        None => Additions::default().with(partitions.values())?,
    };
    partitions.remove(&number);

    // The search cannot see the records after another partition's open transaction. If there was an addition since
    // that transaction began, some of those records may be old values of keys that have since moved to this partition.
    // Any tombstone could hide one, so keep them all.
    let has_addition_after_open_transaction = |(other, partition): (&i32, &Partition)| {
        let offsets = partition.offsets();
        let additions_at_stable_offset = additions.count_before(*other, offsets.last_stable_offset);
        let additions_at_log_end = additions.count_before(*other, offsets.log_end_offset);
        additions_at_stable_offset < additions_at_log_end
    };
    if partitions.iter().any(has_addition_after_open_transaction) {
        return Ok(KeptTombstones::All);
    }

    for partition in partitions.values() {
        expired.check_against(&snapshot_of(partition)?)?;
    }
    if expired.needed() > 0 {
        tracing::debug!(partition = %own.topic_partition(), "kept tombstones for a table");
    }
    Ok(expired.kept())
}

/// The tombstones of one partition whose delete horizon has passed, and which of them another partition needs.
#[derive(Debug)]
pub struct ExpiredTombstones(Vec<Tombstone>);

#[derive(Debug)]
struct Tombstone {
    key: Vec<u8>,
    /// The base offset of its batch.
    batch: Offset,
    is_needed: bool,
}

impl ExpiredTombstones {
    /// Finds the tombstones that a pass at `now_ms` would remove.
    ///
    /// # Errors
    /// As [`TableSnapshot::get`].
    pub fn find(snapshot: &TableSnapshot, now_ms: i64) -> Result<Self, Error> {
        let mut expired = Vec::new();
        for tombstone in snapshot.tombstones()? {
            let tombstone = tombstone?;
            let batch = tombstone.consumed().batch;
            if batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= now_ms) {
                expired.push(Tombstone {
                    key: tombstone.key().to_vec(),
                    batch: batch.base_offset(),
                    is_needed: false,
                });
            }
        }
        Ok(Self(expired))
    }

    /// Whether none has expired.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of tombstones that must be kept.
    pub fn needed(&self) -> usize {
        self.0.iter().filter(|tombstone| tombstone.is_needed).count()
    }

    /// Marks the tombstones whose keys have a value in another partition.
    ///
    /// # Errors
    /// As [`TableSnapshot::get`].
    pub fn check_against(&mut self, other: &TableSnapshot) -> Result<(), Error> {
        for tombstone in self.0.iter_mut().filter(|tombstone| !tombstone.is_needed) {
            tombstone.is_needed = other.get(&tombstone.key)?.is_some();
        }
        Ok(())
    }

    /// Marks every tombstone, because another partition cannot be searched.
    pub fn assume_needed(&mut self) {
        self.0.iter_mut().for_each(|tombstone| tombstone.is_needed = true);
    }

    /// Makes the later passes over this partition's log, or over a copy of it, keep the marked tombstones.
    pub fn keep_in(&self, log: &Log) {
        *log.compaction.kept_tombstones.lock() = Some(self.kept());
    }

    /// Makes the later passes over a log keep every tombstone, because they could not be checked.
    pub fn keep_all_in(log: &Log) {
        *log.compaction.kept_tombstones.lock() = Some(KeptTombstones::All);
    }

    fn kept(&self) -> KeptTombstones {
        let needed = self.0.iter().filter(|tombstone| tombstone.is_needed);
        let mut batches = Vec::from_iter(needed.map(|tombstone| tombstone.batch));
        batches.sort_unstable();
        batches.dedup();
        KeptTombstones::In(batches.into())
    }
}
