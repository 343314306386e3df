//! A table's partition at one offset, and iteration.

use std::collections::VecDeque;
use std::sync::Arc;

use super::partition::Version;
use super::shared_keys::HiddenKeys;
use crate::io::Region;
use crate::replay::{TableRecord, TableRecords};
use crate::store::error::Result;
use crate::store::topic::record::Record;

/// One partition of a [`Table`](super::Table) at one offset, from [`Table::snapshot`](super::Table::snapshot).
///
/// It never changes, and stays valid after compaction, retention, deletion, closing and reopening. Until it is dropped, it keeps
/// the disk space of the partition's segments, and its index.
#[derive(Clone, Debug)]
pub struct PartitionSnapshot(pub(super) Arc<Version>);

impl PartitionSnapshot {
    /// It has the committed records below this offset, and the rest of their transactions. To get every later change,
    /// continue there with [`read_committed`](crate::Topic::read_committed), which repeats that rest.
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
        TableIter::new(vec![Arc::clone(&self.0)], Arc::default())
    }
}

/// An iterator over the latest record of each key that has a value. It ends after an error.
#[derive(Debug)]
pub struct TableIter {
    /// The partition that is being read, with its number.
    current: Option<(i32, TableRecords)>,
    later: VecDeque<Arc<Version>>,
    hidden: Arc<HiddenKeys>,
}

impl TableIter {
    pub(super) fn new(versions: Vec<Arc<Version>>, hidden: Arc<HiddenKeys>) -> Self {
        Self { current: None, later: versions.into(), hidden }
    }

    fn read(&mut self) -> Result<Option<Record>> {
        loop {
            if let Some((number, records)) = &mut self.current {
                for record in records {
                    let record = to_record(&record?);
                    let hidden = self.hidden.get(record.key().unwrap_or_default());
                    if hidden.is_none_or(|hidden| hidden.except == Some(*number)) {
                        return Ok(Some(record));
                    }
                }
            }
            self.current = None;
            let Some(version) = self.later.pop_front() else { return Ok(None) };
            self.current = Some((version.number, version.snapshot.records()?));
        }
    }
}

impl Iterator for TableIter {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.read();
        if next.is_err() {
            self.current = None;
            self.later.clear();
        }
        next.transpose()
    }
}

pub(super) fn to_record(record: &TableRecord) -> Record {
    let consumed = record.consumed();
    if consumed.batch.is_packed() {
        Record::copied(&consumed)
    } else {
        Record::shared(&consumed, &Arc::new(record.bytes().clone()))
    }
}
