//! The side entries of an index.
//!
//! The index knows a record only by an address, normally that of its batch. Several records of one batch need different
//! addresses. So each gets the address of its batch plus its rank among the batch's ids: the three ids of a batch at
//! 1000 get 1000, 1001 and 1002. That sum is unique and still increases in log order. A side entry maps the sum back to
//! the batch and the record's index in it.
//!
//! A record is *superseded* once a later record of its id has been applied. The uncompressed batches of
//! tombstones that id expiry writes need no side entries, and only their addresses are kept here.

use std::collections::BTreeMap;

use super::entry::{NewestRecord, RecordKind};
use crate::sys::machine::sync::RwLock;

/// The last record of one id in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SideRecord {
    /// Index of the record in its batch.
    pub(crate) ordinal: u32,
    /// The transaction's state, or [`RecordKind::Tombstone`].
    pub(crate) kind: RecordKind,
}

#[derive(Debug)]
struct SideBatch {
    /// The last record of each id, by rank.
    records: Vec<SideRecord>,
    /// During the load, the id of each record that is not superseded.
    ids: Vec<Option<Box<[u8]>>>,
    /// Number of records that are not superseded.
    live: usize,
}

impl SideBatch {
    fn bytes(&self) -> usize {
        let ids: usize = self.ids.iter().flatten().map(|id| id.len()).sum();
        size_of::<Self>() + size_of_val(&*self.records) + size_of_val(&*self.ids) + ids
    }
}

/// The side entries of a partition.
#[derive(Debug, Default)]
pub(crate) struct Side(RwLock<SideBatches>);

#[derive(Debug, Default)]
struct SideBatches {
    /// A batch is removed when all its records are superseded.
    by_address: BTreeMap<u64, SideBatch>,
    /// Memory use of `by_address`.
    bytes: usize,
    /// Addresses of the batches whose records are [`RecordKind::BatchedTombstone`].
    tombstones: Vec<u64>,
}

impl Side {
    /// Adds a batch, before any of its records enters the index.
    pub(crate) fn add(&self, batch: u64, records: Vec<SideRecord>, ids: Vec<Box<[u8]>>) {
        let entry = SideBatch { live: records.len(), records, ids: ids.into_iter().map(Some).collect() };
        let mut batches = self.0.write();
        batches.bytes += entry.bytes();
        batches.by_address.insert(batch, entry);
    }

    /// Moves here the addresses of batches whose records are [`RecordKind::BatchedTombstone`].
    pub(crate) fn add_tombstone_batches(&self, batches: &mut Vec<u64>) {
        self.0.write().tombstones.append(batches);
    }

    /// For the address of a side record: the address of its batch, and the record.
    pub(crate) fn get(&self, address: u64) -> Option<(u64, SideRecord)> {
        let batches = self.0.read();
        let (batch, entry) = batches.by_address.range(..=address).next_back()?;
        Some((*batch, *entry.records.get((address - batch) as usize)?))
    }

    /// The address of an entry's batch, after the load.
    pub(crate) fn batch(&self, newest: NewestRecord) -> Option<u64> {
        match newest.kind() {
            RecordKind::Side => self.get(newest.address()).map(|(batch, _)| batch),
            RecordKind::BatchedTombstone => {
                let batches = &self.0.read().tombstones;
                batches[..batches.partition_point(|batch| *batch <= newest.address())].last().copied()
            }
            RecordKind::State(_) | RecordKind::Tombstone => Some(newest.address()),
        }
    }

    /// The kind of an entry, with `Side` resolved to a state or a tombstone.
    pub(crate) fn kind(&self, newest: NewestRecord) -> RecordKind {
        match newest.kind() {
            RecordKind::Side => {
                self.get(newest.address()).map_or(RecordKind::Tombstone, |(_, record)| record.kind)
            }
            kind => kind,
        }
    }

    /// Whether the record at an address has this id and is not superseded.
    #[cold]
    pub(super) fn is(&self, address: u64, id: &[u8]) -> bool {
        let batches = self.0.read();
        let found = batches.by_address.range(..=address).next_back();
        found.and_then(|(batch, entry)| entry.ids.get((address - batch) as usize)?.as_deref()) == Some(id)
    }

    /// Takes two records of one id, and frees the side entry of the older, if it has one. Repeating the call is
    /// harmless.
    #[inline(always)]
    pub(super) fn supersede(&self, one: NewestRecord, other: NewestRecord) {
        let older = one.min(other);
        if older.is_side() && one != other {
            self.release(older.address());
        }
    }

    #[cold]
    fn release(&self, address: u64) {
        let SideBatches { by_address, bytes, .. } = &mut *self.0.write();
        let Some((&batch, entry)) = by_address.range_mut(..=address).next_back() else { return };
        let Some(id) = entry.ids.get_mut((address - batch) as usize).and_then(Option::take) else { return };

        *bytes -= id.len();
        entry.live -= 1;
        if entry.live == 0 {
            *bytes -= entry.bytes();
            by_address.remove(&batch);
        }
    }

    /// Frees the copies of the ids after the load, and sorts the tombstone batches.
    pub(crate) fn drop_keys(&mut self) {
        let SideBatches { by_address, bytes, tombstones } = self.0.get_mut();
        tombstones.sort_unstable();
        by_address.values_mut().for_each(|entry| entry.ids = Vec::new());
        *bytes = by_address.values().map(SideBatch::bytes).sum();
    }

    /// Approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let batches = self.0.read();
        batches.bytes + size_of_val(&*batches.tombstones)
    }
}
