//! The public snapshots of a table, for one partition or for the whole topic, and the iterator over a table's records.

use std::collections::VecDeque;
use std::sync::Arc;

use super::hidden_keys::HiddenKeys;
use super::partition::Version;
use super::state::SnapshotContents;
use crate::replay::table::Placement;
use crate::replay::{TableRecord, TableRecords};
use crate::store::error::{Result, StoreError};
use crate::store::partition::partitioner::partition_for;
use crate::store::partition::record::{DecodedRecords, Record};
use crate::sys::io::Region;

/// One partition of a [`Table`](crate::store::api::table::Table) at one offset, from [`Table::snapshot`](crate::store::api::table::Table::snapshot).
///
/// It never changes, and stays valid after compaction, retention, deletion, closing and reopening. Until it is dropped,
/// it keeps the disk space of the partition's segments, and its index.
#[derive(Clone, Debug)]
pub struct PartitionSnapshot(pub(crate) Arc<Version>);

impl PartitionSnapshot {
    /// Returns the snapshot's offset. The snapshot has all committed records below it. If one of their transactions
    /// also has records at or above it, the snapshot has those too.
    ///
    /// To get every later change, continue at this offset with [`read_committed`](crate::Topic::read_committed). That
    /// repeats any records at or above the offset that the snapshot already has.
    pub fn offset(&self) -> i64 {
        self.0.snapshot.offset().0
    }

    /// Returns the latest value of a key in this partition.
    ///
    /// # Errors
    /// A storage error if its batch cannot be read.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Region>> {
        Ok(self.0.snapshot.get(key.as_ref())?)
    }

    /// Like [`get`](Self::get), with the record's offset, timestamp and headers.
    pub fn record(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        let latest = self.0.snapshot.latest_alone(key.as_ref())?;
        Ok(latest.as_ref().filter(|record| !record.is_tombstone()).map(to_record))
    }

    /// Returns the number of keys that have a value.
    ///
    /// # Errors
    /// Those of [`get`](Self::get).
    pub fn len(&self) -> Result<usize> {
        Ok(self.0.snapshot.len()?)
    }

    /// Returns whether no key has a value.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Iterates over the latest record of each key that has a value, in offset order.
    pub fn iter(&self) -> TableIter {
        let no_hidden_keys = Arc::default();
        TableIter::new(vec![Arc::clone(&self.0)], no_hidden_keys)
    }
}

/// A whole [`Table`](crate::store::api::table::Table) at one moment, from [`Table::snapshot_all`](crate::store::api::table::Table::snapshot_all).
///
/// Like a [`PartitionSnapshot`], it never changes, and keeps the disk space of its segments until it is dropped.
#[derive(Clone, Debug)]
pub struct TopicSnapshot(Arc<SnapshotContents>);

impl TopicSnapshot {
    /// Returns the latest value of a key.
    ///
    /// # Errors
    /// A storage error if its batch cannot be read.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Region>> {
        let key = key.as_ref();
        let mut found = Vec::new();
        for version in self.versions_for(key) {
            if let Some(value) = version.snapshot.lookup(key)? {
                found.push((Arc::clone(version), value));
            }
        }
        Ok(self.0.ranking.live_value(key, found)?.map(|(_, value)| value))
    }

    /// Like [`get`](Self::get), with the record's offset, timestamp and headers.
    pub fn record(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        let key = key.as_ref();
        let live = self.0.ranking.live_record(key, self.versions_for(key))?;
        Ok(live.map(|(_, record)| to_record(&record)))
    }

    /// Returns the number of keys that have a value.
    ///
    /// # Errors
    /// Those of [`get`](Self::get).
    pub fn len(&self) -> Result<usize> {
        self.0.len()
    }

    /// Returns whether no key has a value.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Iterates over the record of each key that has a value, by partition and then by offset.
    pub fn iter(&self) -> TableIter {
        TableIter::new(self.0.versions.clone(), Arc::clone(&self.0.shared_keys.hidden))
    }

    pub(crate) fn new(contents: SnapshotContents) -> Result<Self> {
        // Map the segments now, because the snapshot may outlive the store. The file cache may close their files, and
        // could not open them again if a later store had replaced them.
        contents.versions.iter().try_for_each(|version| version.snapshot.map_segments())?;
        Ok(Self(Arc::new(contents)))
    }

    /// The indexes of the partitions that may have a key: its default partition, and each partition that is not known
    /// to have only keys that the default partitioner sends there.
    fn versions_for(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Version>> {
        let partition_count = self.0.ranking.partition_count;
        let default = partition_for(key, partition_count);
        let has_only_own_keys = Some(Placement { partition_count, is_default: true });
        let may_have_key = move |version: &&Arc<Version>| {
            version.number == default || version.placement != has_only_own_keys
        };
        self.0.versions.iter().filter(may_have_key)
    }
}

/// An iterator over the latest record of each key that has a value. It ends after an error.
#[derive(Debug)]
pub struct TableIter {
    /// The partition that is being read.
    current: Option<TableRecords>,
    /// The number of that partition.
    number: i32,
    /// The indexes of the partitions that are yet to be read.
    later: VecDeque<Arc<Version>>,
    /// The keys that are in several partitions, of which only the newest record counts. `None` if there are none.
    hidden: Option<Arc<HiddenKeys>>,
    decoded: DecodedRecords,
    /// The error that follows the decoded records.
    error: Option<StoreError>,
}

impl TableIter {
    pub(crate) fn new(versions: Vec<Arc<Version>>, hidden: Arc<HiddenKeys>) -> Self {
        let has_hidden_keys = hidden.keys().next().is_some();
        let hidden = has_hidden_keys.then_some(hidden);
        Self {
            current: None,
            number: 0,
            later: versions.into(),
            hidden,
            decoded: DecodedRecords::default(),
            error: None,
        }
    }

    /// Decodes until a record is ready or the table has ended.
    fn fill(&mut self) {
        while self.decoded.is_empty() && (self.current.is_some() || !self.later.is_empty()) {
            if let Err(error) = self.decode() {
                self.error = Some(error);
                self.current = None;
                self.later.clear();
            }
        }
    }

    /// Decodes a run of records, or moves on to the next partition.
    fn decode(&mut self) -> Result<()> {
        if let Some(records) = &mut self.current {
            let count = records.take_run(DecodedRecords::READ_AHEAD_MAX.get(), &mut self.decoded)?;
            if count == 0 {
                self.current = None;
            }
        } else if let Some(version) = self.later.pop_front() {
            self.current = Some(version.snapshot.records()?);
            self.number = version.number;
        }
        Ok(())
    }
}

impl Iterator for TableIter {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.decoded.is_empty() {
                self.fill();
            }
            let Some(record) = self.decoded.pop() else { return self.error.take().map(Err) };
            let hidden = self.hidden.as_ref().and_then(|hidden| hidden.get(record.key().unwrap_or_default()));
            // Of a key that is in several partitions, only the record in the partition `except` counts.
            let is_visible = hidden.is_none_or(|hidden| hidden.except == Some(self.number));
            if is_visible {
                return Some(Ok(record));
            }
        }
    }
}

pub(crate) fn to_record(record: &TableRecord) -> Record {
    Record::new(&record.frame(), record.bytes(), record.span())
}
