//! The keys and offsets that a transaction has read, which its commit [checks](super::check).

use std::collections::BTreeMap;

use super::own_writes::{OwnWrites, Writes};
use crate::format::types::Offset;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::store::table::{KeyVersion, TableReader};

/// Everything that one transaction has read.
#[derive(Debug, Default)]
pub(crate) struct TransactionReads {
    /// The keys that were read from each table, by the serial number of its topic.
    pub(crate) tables: BTreeMap<usize, TableReads>,
    /// The partitions that the transaction expects to have no records at or after an offset, each with that offset. The
    /// key is the partition's serial number.
    pub(crate) ends: BTreeMap<usize, (Partition, Offset)>,
    /// Set if the commit is already certain to fail, for example because a key has changed between two reads.
    pub(crate) conflict: Option<StoreError>,
    /// An upper bound for the memory of the keys.
    pub(crate) bytes: usize,
}

/// The reads from one table, with the version of each key that the transaction saw.
#[derive(Debug)]
pub(crate) struct TableReads {
    pub(crate) table: TableReader,
    pub(crate) keys: BTreeMap<Box<[u8]>, KeyVersion>,
    pub(crate) own_writes: OwnWrites,
}

impl TransactionReads {
    /// The serial numbers of the topics that were read.
    pub(crate) fn topics(&self) -> impl Iterator<Item = usize> {
        let of_ends = self.ends.values().map(|(partition, _)| partition.0.topic_serial);
        self.tables.keys().copied().chain(of_ends)
    }

    /// The partitions in which a new record can cause a conflict.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = Partition> {
        let of_ends = self.ends.values().map(|(partition, _)| partition.clone());
        self.tables.values().flat_map(|reads| reads.table.partitions()).chain(of_ends)
    }

    /// The highest timestamp that the transaction has seen for `key` outside `partition`. If a key is in several
    /// partitions, its newest record wins, so a record for `partition` must exceed this timestamp.
    pub(crate) fn timestamp_outside(
        &self,
        writes: &Writes,
        partition: &Partition,
        key: &[u8],
    ) -> Result<Option<i64>> {
        let Some(TableReads { table, keys, own_writes }) = self.tables.get(&partition.0.topic_serial) else {
            return Ok(None);
        };

        let number = partition.topic_partition().partition;
        let stored = match keys.get(key) {
            Some(version) if !version.is_only_in(number) => table.timestamp_outside(key, number)?,
            _ => None,
        };
        let own_records = own_writes.of_key(writes, key).filter(|record| record.partition != number);
        let own = own_records.map(|record| record.timestamp).max();
        // Take the higher of the two. `None` compares lowest.
        Ok(own.max(stored))
    }
}
