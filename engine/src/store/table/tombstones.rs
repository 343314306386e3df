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
    // Without a table the search costs loads, so it is limited to the topics whose keys have had to move.
    if count < 2 || tables.is_empty() && Additions::default().with(partitions.values())?.is_empty() {
        return Ok(KeptTombstones::None);
    }
    let Some(own) = partitions.remove(&number) else { return Ok(KeptTombstones::All) };
    let load = |partition: &Partition| {
        let settings = settings(partition, count, &TableOptions::default().threads(1));
        TableSnapshot::start_following(partition.log(), &settings)
    };
    let of_table =
        |number| tables.iter().find_map(|table| Some(table.version(number).ok()?.snapshot.clone()));

    // Replaced segments lack the delete horizons that their pass has set.
    let snapshot = of_table(number).filter(|snapshot| !snapshot.has_old_segments());
    let mut expired = Vec::new();
    for tombstone in snapshot.map_or_else(|| load(&own), Ok)?.tombstones() {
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
    for (other, partition) in &partitions {
        let snapshot = of_table(*other).map_or_else(|| load(partition), Ok)?;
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
