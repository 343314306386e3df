//! The keys and offsets that a transaction has read, which its commit [checks](super::check).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::own_writes::{OwnWrites, Writes};
use super::pending::{PendingCommit, PendingWrite, PendingWrites, TopicKey};
use crate::io::Region;
use crate::store::error::{Result, StoreError};
use crate::store::table::{KeyVersion, TableReader};
use crate::store::topic::partition::Partition;
use crate::types::Offset;

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// By the serial number of their topic.
    pub(crate) tables: BTreeMap<usize, TableReads>,
    /// The offsets from which partitions must have no records, by their serial number.
    pub(crate) ends: BTreeMap<usize, (Partition, Offset)>,
    /// Set if the commit must fail whatever it finds, as for a key that has changed between two reads.
    pub(crate) conflict: Option<StoreError>,
    /// An upper bound for the memory of the keys.
    pub(crate) bytes: usize,
    /// The size of the pending values that it keeps.
    pub(crate) pending_bytes: usize,
    /// The transaction's own commit, if its writes are pending for later transactions to read.
    pub(crate) announced: Option<Arc<PendingCommit>>,
}

#[derive(Debug)]
pub(crate) struct TableReads {
    pub(crate) table: TableReader,
    pub(crate) keys: BTreeMap<Box<[u8]>, Read>,
    pub(crate) own_writes: OwnWrites,
}

/// The source of a key's value.
#[derive(Debug)]
pub(crate) enum Read {
    Stored(KeyVersion),
    /// Only if no other partition has the key, so that the write will decide it.
    Pending(PendingWrite),
}

impl Reads {
    /// The serial numbers of the topics.
    pub(crate) fn topics(&self) -> impl Iterator<Item = usize> {
        let of_ends = self.ends.values().map(|(partition, _)| partition.0.topic_serial);
        self.tables.keys().copied().chain(of_ends)
    }

    /// The commits whose pending writes it has read.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Arc<PendingCommit>> {
        self.pending().map(|(_, _, write)| &write.commit)
    }

    /// Fails if it has read any pending write.
    pub(crate) fn check_nothing_pending(&self) -> Result<()> {
        self.pending().next().map_or(Ok(()), |(table, key, _)| Err(table.conflict(key)))
    }

    /// Fails if the commit would conflict with a pending one, which saves it the wait for that one's sync.
    pub(crate) fn check_against_pending(&self, pending: &PendingWrites) -> Result<()> {
        for (topic, TableReads { table, keys, .. }) in &self.tables {
            for (key, read) in keys {
                let latest = pending.get(*topic, key);
                let is_outdated = match read {
                    // If another partition has the key, a retry could not read the pending write either, so the batch decides.
                    Read::Stored(version) => {
                        latest.is_some_and(|latest| version.is_only_in(latest.partition))
                    }
                    Read::Pending(PendingWrite { commit, .. }) => {
                        commit.has_failed()
                            || latest.is_some_and(|latest| !Arc::ptr_eq(&latest.commit, commit))
                    }
                };
                if is_outdated {
                    return Err(table.conflict(key));
                }
            }
        }
        Ok(())
    }

    /// Copies the records for the tables that it has read, as the pending writes of `commit`.
    pub(crate) fn copy_writes(
        &self,
        writes: &Writes,
        commit: &Arc<PendingCommit>,
    ) -> Vec<(TopicKey, PendingWrite)> {
        let mut copies = Vec::new();
        for write in writes.values() {
            let topic = write.partition.0.topic_serial;
            if !self.tables.contains_key(&topic) {
                continue;
            }
            for record in write.positions().map(|position| write.record_at(position)) {
                let Some(key) = record.key else { continue };
                let copy = PendingWrite {
                    commit: Arc::clone(commit),
                    partition: record.partition,
                    value: record.value.map(|value| Region::from(value.to_vec())),
                };
                copies.push(((topic, key.into()), copy));
            }
        }
        copies
    }

    /// Notes a record that is about to be sent. Returns the highest timestamp that the transaction knows of its key in the other
    /// partitions, which the record must exceed to replace those.
    pub(crate) fn before_write(
        &mut self,
        writes: &Writes,
        partition: &Partition,
        key: &[u8],
    ) -> Result<Option<i64>> {
        let Some(TableReads { table, keys, own_writes }) = self.tables.get(&partition.0.topic_serial) else {
            return Ok(None);
        };
        let number = partition.topic_partition().partition;
        let stored = match keys.get(key) {
            Some(Read::Stored(version)) if !version.is_only_in(number) => {
                table.timestamp_outside(key, number)?
            }
            Some(Read::Pending(write)) if write.partition != number => {
                // Only the value of a pending write is checked, so its timestamp is unknown until a retry finds it in the table.
                self.conflict.get_or_insert_with(|| table.conflict(key));
                None
            }
            _ => None,
        };
        let own = own_writes.of_key(writes, key).filter(|record| record.partition != number);
        Ok(own.map(|record| record.timestamp).max().max(stored))
    }

    fn pending(&self) -> impl Iterator<Item = (&TableReader, &[u8], &PendingWrite)> {
        self.tables.values().flat_map(|TableReads { table, keys, .. }| {
            keys.iter().filter_map(move |(key, read)| match read {
                Read::Stored(_) => None,
                Read::Pending(write) => Some((table, &**key, write)),
            })
        })
    }
}
