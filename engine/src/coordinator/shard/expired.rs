//! Tracks the expiring ids that a shard has not decoded, and knows only from its loaded map.
//!
//! Such an id is identified by the offset of its latest record, and a whole batch of tombstones changes state at once.
//! Expiration therefore needs only 8 bytes per id, and holds the shard's lock only briefly.
//!
//! The ids of a batch are pending from `begin` until `end`, which acknowledges the batch or rolls it back. A request
//! may decode one of them during that time, and the batch then remembers its slot.

use std::collections::BTreeMap;

use crate::coordinator::state_machine::Expiry;
use crate::format::types::Offset;

/// Identifies a batch.
#[derive(Clone, Copy)]
pub(super) struct BatchKey {
    /// An index into `ExpiredRecords::levels`.
    level: usize,
    /// The batch's lowest record offset, which is its key within the level.
    first: Offset,
}

/// The ids of one batch of tombstones.
struct ExpiredBatch {
    /// The offsets of their latest records, ascending.
    records: Vec<Offset>,
    /// The offset of the last tombstone, once it is acknowledged.
    tombstone: Option<Offset>,
    /// The slots of the ids that requests decoded while the batch was in flight.
    decoded: Vec<(usize, Expiry)>,
}

/// The batches of tombstones that the loaded map does not include yet.
#[derive(Default)]
pub(super) struct ExpiredRecords {
    /// The batches, by lowest record offset. The offset ranges of two batches may overlap, so they are spread over
    /// *levels*, within each of which no ranges overlap. One search per level then finds a record. Ids expire roughly
    /// in log order, so there are few levels.
    levels: Vec<BTreeMap<Offset, ExpiredBatch>>,
    /// The number of ids whose tombstone is in flight.
    pub(super) pending: usize,
    /// The number of ids whose tombstone is acknowledged.
    pub(super) deleted: usize,
}

impl ExpiredRecords {
    /// Returns the batch that expires the id whose latest record is at this offset.
    pub(super) fn find(&self, record: Offset) -> Option<BatchKey> {
        self.levels.iter().enumerate().find_map(|(level, batches)| {
            let (first, batch) = batches.range(..=record).next_back()?;
            batch.records.binary_search(&record).is_ok().then_some(BatchKey { level, first: *first })
        })
    }

    /// Whether any batch has a record at or after this offset.
    pub(super) fn has_record_at_or_after(&self, record: Offset) -> bool {
        let mut last_batches = self.levels.iter().filter_map(BTreeMap::last_key_value);
        last_batches.any(|(_, batch)| batch.records.last().is_some_and(|last| *last >= record))
    }

    /// Whether the id whose latest record is at this offset has an acknowledged tombstone.
    pub(super) fn is_deleted(&self, record: Offset) -> bool {
        self.find(record).is_some_and(|key| self.levels[key.level][&key.first].tombstone.is_some())
    }

    /// Adds a pending batch, unless it is empty. `records` must be ascending.
    pub(super) fn begin(&mut self, records: Vec<Offset>) -> Option<BatchKey> {
        let first = *records.first()?;
        let last = *records.last()?;

        // Within a level, only the last batch that starts at or before `last` can overlap the new one.
        let overlaps = |batches: &BTreeMap<Offset, ExpiredBatch>| {
            let Some((_, nearest)) = batches.range(..=last).next_back() else { return false };
            nearest.records.last().is_some_and(|nearest_last| *nearest_last >= first)
        };
        let level = match self.levels.iter().position(|batches| !overlaps(batches)) {
            Some(level) => level,
            None => {
                self.levels.push(BTreeMap::new());
                self.levels.len() - 1
            }
        };

        self.pending += records.len();
        self.levels[level].insert(first, ExpiredBatch { records, tombstone: None, decoded: Vec::new() });
        Some(BatchKey { level, first })
    }

    /// Notes that an id of a pending batch was decoded.
    pub(super) fn attach(&mut self, BatchKey { level, first }: BatchKey, slot: usize, expiry: Expiry) {
        self.levels[level].entry(first).and_modify(|batch| batch.decoded.push((slot, expiry)));
    }

    /// Acknowledges a pending batch, or rolls it back if there is no `tombstone`. Returns its decoded ids.
    pub(super) fn end(
        &mut self,
        BatchKey { level, first }: BatchKey,
        tombstone: Option<Offset>,
    ) -> Vec<(usize, Expiry)> {
        let Some(batch) = self.levels[level].get_mut(&first) else { return Vec::new() };
        let decoded = std::mem::take(&mut batch.decoded);
        self.pending -= batch.records.len();
        batch.tombstone = tombstone;
        match tombstone {
            Some(_) => self.deleted += batch.records.len(),
            None => drop(self.levels[level].remove(&first)),
        }
        decoded
    }

    /// Forgets the batches whose tombstones are below `end`, which a newer map covers.
    pub(super) fn prune(&mut self, end: Offset) {
        for batches in &mut self.levels {
            batches.retain(|_, batch| {
                let is_covered = batch.tombstone.is_some_and(|offset| offset < end);
                if is_covered {
                    self.deleted -= batch.records.len();
                }
                !is_covered
            });
        }

        // The keys of the remaining batches contain their level's index, so only trailing levels can be dropped.
        while self.levels.last().is_some_and(BTreeMap::is_empty) {
            self.levels.pop();
        }
    }
}
