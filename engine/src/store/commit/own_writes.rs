//! Finds a transaction's buffered records by key, so that the transaction can read its own writes.
//!
//! The index is built at the first read of a topic, so a transaction that only writes does not pay for it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;

use super::buffer::{BufferedRecord, RecordLocation, Write};

/// A transaction's records, by the serial number of their partition.
pub(crate) type Writes = BTreeMap<usize, Write>;

/// The latest buffered record of each key in each partition of one topic. It copies no key.
#[derive(Debug, Default)]
pub(crate) struct OwnWrites {
    entries: HashTable<OwnRecord>,
    hasher: RandomState,
}

#[derive(Debug)]
struct OwnRecord {
    partition_serial: usize,
    location: RecordLocation,
}

impl OwnRecord {
    fn record<'a>(&self, writes: &'a Writes) -> BufferedRecord<'a> {
        writes[&self.partition_serial].record_at(self.location)
    }
}

impl OwnWrites {
    /// Indexes the records that are already buffered for a topic.
    pub(crate) fn new(writes: &Writes, topic_serial: usize) -> Self {
        let mut own = Self::default();
        for (serial, write) in
            writes.iter().filter(|(_, write)| write.partition.0.topic_serial == topic_serial)
        {
            write.locations().for_each(|location| own.add(writes, *serial, location));
        }
        own
    }

    /// Indexes a record, which replaces any earlier record of its key in its partition.
    pub(crate) fn add(&mut self, writes: &Writes, partition_serial: usize, location: RecordLocation) {
        let new = OwnRecord { partition_serial, location };
        let Some(key) = new.record(writes).key else { return };

        let hash = |entry: &OwnRecord| self.hasher.hash_one(entry.record(writes).key.unwrap_or_default());
        let is_replaced =
            |old: &OwnRecord| old.partition_serial == partition_serial && old.record(writes).key == Some(key);
        self.entries.entry(hash(&new), is_replaced, hash).insert(new);
    }

    /// The latest record of a key in each partition that has one.
    pub(crate) fn of_key<'a>(
        &'a self,
        writes: &'a Writes,
        key: &'a [u8],
    ) -> impl Iterator<Item = BufferedRecord<'a>> {
        let candidates = self.entries.iter_hash(self.hasher.hash_one(key));
        candidates.map(|entry| entry.record(writes)).filter(move |record| record.key == Some(key))
    }
}
