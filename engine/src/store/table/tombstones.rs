//! Finds the tombstones that compaction must keep, because they may hide a value in another partition.
//!
//! Compaction sees one partition at a time, so that value stays, and would show again without the tombstone.

use std::sync::Arc;

use super::options::TableOptions;
use super::partition::settings;
use super::state::TableState;
use crate::log::KeptTombstones;
use crate::replay::TableSnapshot;
use crate::store::error::Result;
use crate::store::topic::additions::Additions;
use crate::store::topic::catalog::TopicState;
use crate::store::topic::partition::Partition;

/// The tombstones to keep in a pass at `now_ms`. `tables` are the topic's open tables.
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
    let additions = match tables.first() {
        Some(table) => table.partitions()?.ranking.additions.clone(),
        None => Additions::default().with(partitions.values())?,
    };
    // Without a table the search costs loads, so it is limited to the topics whose keys have had to move.
    if tables.is_empty() && additions.is_empty() {
        return Ok(KeptTombstones::None);
    }
    let Some(own) = partitions.remove(&number) else { return Ok(KeptTombstones::All) };
    // An open transaction hides the values after it, and their keys may have moved since.
    let hides_older_values = |(other, partition): (&i32, &Partition)| {
        let offsets = partition.offsets();
        additions.count_before(*other, offsets.last_stable_offset)
            < additions.count_before(*other, offsets.log_end_offset)
    };
    if partitions.iter().any(hides_older_values) {
        return Ok(KeptTombstones::All);
    }
    let snapshot_of = |partition: &Partition| -> Result<TableSnapshot> {
        partition.0.context.check()?;
        if let Some(table) = tables.first() {
            return Ok(table.version(partition.topic_partition().partition)?.snapshot.clone());
        }
        let settings = settings(partition, count, &TableOptions::default().threads(1));
        Ok(TableSnapshot::start_following(partition.log(), &settings)?)
    };

    let snapshot = snapshot_of(&own)?;
    // Replaced segments lack the delete horizons that their pass has set.
    if snapshot.has_old_segments() {
        return Ok(KeptTombstones::All);
    }
    let mut expired = Vec::new();
    for tombstone in snapshot.tombstones() {
        let tombstone = tombstone?;
        let batch = tombstone.consumed().batch;
        if batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= now_ms) {
            expired.push((tombstone.key().to_vec(), batch.base_offset()));
        }
    }
    if expired.is_empty() {
        return Ok(KeptTombstones::None);
    }

    let mut kept = Vec::new();
    for partition in partitions.values() {
        let snapshot = snapshot_of(partition)?;
        for (key, base_offset) in &expired {
            if kept.last() != Some(base_offset) && snapshot.get(key)?.is_some() {
                kept.push(*base_offset);
            }
        }
    }
    if !kept.is_empty() {
        tracing::debug!(partition = %own.topic_partition(), "kept tombstones for a table");
    }
    kept.sort_unstable();
    Ok(KeptTombstones::In(kept.into()))
}
