//! Reads a table's keys for a transaction, and lets its commit find out whether they have changed since.
//!
//! A read returns the key's *version*: for each partition with a record of the key, an offset after that record. The
//! key has changed if it now has a record at or above that offset. Compaction and a rebuild of the index keep offsets,
//! so they cause no false conflict.
//!
//! The imported type `Version` is a version of a partition's index, not of a key, so this file calls it the index. The
//! *recent* records are a short list of those that the log has gained since that index was made.

use std::fmt;
use std::sync::Arc;

use super::partition::Version;
use super::state::{TablePartitions, TableState};
use crate::format::types::Offset;
use crate::replay::table::RecentRecords;
use crate::store::error::{Result, StoreError};
use crate::store::partition::moment::wait_for_whole_commits;
use crate::store::partition::partition::Partition;
use crate::sys::io::Region;

/// A table as a commit uses it. Unlike a [`Table`](crate::store::api::table::Table), it does not keep the store open.
pub(crate) struct TableReader(pub(crate) Arc<TableState>);

/// The records that a key had when it was read.
#[derive(Debug)]
pub(crate) struct KeyVersion {
    /// An entry for each *holder*: a partition that had a record of the key.
    holders: Vec<PartitionVersion>,
    /// The partition whose value the key had. `None` if it had no value.
    value_partition: Option<i32>,
}

#[derive(Debug)]
struct PartitionVersion {
    partition: i32,
    /// Whether the key's latest record there had a value.
    is_live: bool,
    /// An offset above that record, such that any later record of the key is at or above it.
    end: Offset,
}

/// The result of reading a key in all partitions.
struct KeyRead {
    value: Option<Region>,
    version: KeyVersion,
    /// Whether the key has a record that an earlier read has not seen. False if there was no earlier read.
    has_new_record: bool,
}

/// How a lookup finds the records that a partition's index does not have yet.
#[derive(Clone, Copy)]
enum NewRecords {
    /// It searches the list of recent records, if they are few enough for one.
    SearchRecent,
    /// It adds them to the index first.
    IndexFirst,
}

/// A key's latest record in one partition. It keeps the index, so that the value and the offsets belong to the same
/// moment.
struct FoundValue {
    index: Arc<Version>,
    /// The records that the log had gained since the index was made.
    recent: Option<Arc<RecentRecords>>,
    /// `None` for a tombstone.
    value: Option<Region>,
}

impl FoundValue {
    /// An offset above the record, such that any later record of the key is at or above it.
    fn end(&self, key: &[u8]) -> Result<Offset> {
        if let Some(recent) = &self.recent {
            return Ok(recent.end);
        }
        let snapshot = &self.index.snapshot;
        // To keep transactions whole, a snapshot can include records at or above its offset. If the key's record is
        // one of them, the snapshot's offset is not above it.
        if snapshot.has_records_from_its_offset()
            && let Some(record) = snapshot.latest_from(key, snapshot.offset())?
        {
            return Ok(record.offset().next());
        }
        Ok(snapshot.offset())
    }

    fn is_at_or_after(&self, key: &[u8], from: Offset) -> Result<bool> {
        let snapshot = &self.index.snapshot;
        if let Some(recent) = &self.recent
            && let Some(offset) = snapshot.recent_offset(recent, key)?
        {
            return Ok(offset >= from);
        }
        Ok(snapshot.latest_from(key, from)?.is_some())
    }
}

impl KeyVersion {
    /// Whether no other partition had a record of the key.
    pub(crate) fn is_only_in(&self, partition: i32) -> bool {
        self.holders.iter().all(|holder| holder.partition == partition)
    }

    /// Whether the read has seen the key's record at this offset, or a later record of the key in that partition.
    pub(crate) fn covers(&self, partition: i32, offset: Offset) -> bool {
        self.holders.iter().any(|holder| holder.partition == partition && offset < holder.end)
    }

    /// The partitions in which the key had a value. Tombstones are left out, because compaction may remove them, which
    /// is no change.
    fn live_holders(&self) -> impl Iterator<Item = &PartitionVersion> {
        self.holders.iter().filter(|holder| holder.is_live)
    }
}

impl TableReader {
    /// Returns the value of a key, and its version, once the commit of that value is visible in all its partitions.
    pub(crate) fn read(&self, key: &[u8]) -> Result<(Option<Region>, KeyVersion)> {
        let earlier = None;
        let KeyRead { value, version, .. } = self.read_since(key, earlier)?;
        let partitions = self.0.all_partitions()?;
        for holder in &version.holders {
            wait_for_whole_commits(&partitions.list[holder.partition as usize].partition)?;
        }
        Ok((value, version))
    }

    /// Whether a key has no new record, has lost no record with a value, and still takes its value from the same
    /// partition.
    pub(crate) fn is_unchanged(&self, key: &[u8], earlier: &KeyVersion) -> Result<bool> {
        self.read_again(key, earlier).map(|(_, is_unchanged)| is_unchanged)
    }

    /// Returns the value of a key, and whether the key [is unchanged](Self::is_unchanged).
    pub(crate) fn read_again(&self, key: &[u8], earlier: &KeyVersion) -> Result<(Option<Region>, bool)> {
        let KeyRead { value, version, has_new_record } = self.read_since(key, Some(earlier))?;
        let partition = |holder: &PartitionVersion| holder.partition;
        let has_same_holders =
            version.live_holders().map(partition).eq(earlier.live_holders().map(partition));
        let has_same_value_partition = version.value_partition == earlier.value_partition;
        Ok((value, !has_new_record && has_same_holders && has_same_value_partition))
    }

    /// The highest timestamp of a key's records in the other partitions.
    pub(crate) fn timestamp_outside(&self, key: &[u8], partition: i32) -> Result<Option<i64>> {
        let mut highest = None;
        let partitions = self.0.all_partitions()?;
        self.0.for_key(&partitions, key, |index| {
            if index.number != partition {
                let timestamp = index.snapshot.latest_alone(key)?.map(|record| record.consumed().timestamp);
                highest = highest.max(timestamp);
            }
            Ok(())
        })?;
        Ok(highest)
    }

    /// The topic's partitions. A deleted topic has none.
    pub(crate) fn partitions(&self) -> Vec<Partition> {
        self.0.topic.partitions.read().values().cloned().collect()
    }

    /// The partitions with records that the table cannot show yet, or with a deletion of records that is not durable.
    pub(crate) fn unsettled_partitions(&self) -> Result<Vec<Partition>> {
        Ok(self.0.partitions()?.unsettled())
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.0.topic.partitions.read().is_empty()
    }

    pub(crate) fn conflict(&self, key: &[u8]) -> StoreError {
        StoreError::Conflict { topic: self.0.topic.name.clone(), key: key.to_vec() }
    }

    /// Reads a key, and compares its records with those that an `earlier` read has seen.
    fn read_since(&self, key: &[u8], earlier: Option<&KeyVersion>) -> Result<KeyRead> {
        let partitions = self.0.all_partitions()?;
        let mut found = self.find(&partitions, key, NewRecords::SearchRecent)?;
        // If several partitions have the key, their records must be ranked to find the newest. That works only for
        // records in the index, so look again without the list of recent records.
        if found.len() > 1 && found.iter().any(|found| found.recent.is_some()) {
            found = self.find(&partitions, key, NewRecords::IndexFirst)?;
        }

        let mut holders = Vec::with_capacity(found.len());
        let mut has_new_record = false;
        for latest in &found {
            let partition = latest.index.number;
            let end = latest.end(key)?;
            holders.push(PartitionVersion { partition, is_live: latest.value.is_some(), end });
            // Any new record counts as a change, even a tombstone for a key without a value. That tombstone could be
            // newer than what the transaction writes to another partition, and so hide it.
            if let Some(earlier) = earlier {
                has_new_record |= match earlier.holders.iter().find(|holder| holder.partition == partition) {
                    Some(holder) => holder.end != end && latest.is_at_or_after(key, holder.end)?,
                    None => true,
                };
            }
        }

        let values = found.into_iter().map(|latest| (latest.index, latest.value));
        let live = partitions.ranking.live_value(key, values.collect())?;
        let value_partition = live.as_ref().map(|(partition, _)| *partition);
        let value = live.map(|(_, value)| value);
        Ok(KeyRead { value, version: KeyVersion { holders, value_partition }, has_new_record })
    }

    /// Looks a key up in each partition that may have it, in ascending order.
    fn find(
        &self,
        partitions: &TablePartitions,
        key: &[u8],
        new_records: NewRecords,
    ) -> Result<Vec<FoundValue>> {
        let mut found = Vec::new();
        partitions.for_key(key, |partition| {
            let with_recent = match new_records {
                NewRecords::SearchRecent => partition.version_with_recent(),
                NewRecords::IndexFirst => None,
            };
            let (index, recent) = match with_recent {
                Some((index, recent)) => (index, Some(recent)),
                None => (self.0.current(partition)?, None),
            };
            let latest = match &recent {
                Some(recent) => index.snapshot.lookup_with(recent, key)?,
                None => index.snapshot.lookup(key)?,
            };
            if let Some(value) = latest {
                found.push(FoundValue { index, recent, value });
            }
            Ok(())
        })?;
        Ok(found)
    }
}

impl fmt::Debug for TableReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table({})", self.0.topic.name)
    }
}
