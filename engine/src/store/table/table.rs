//! The handle of a table.

use std::fmt;
use std::sync::Arc;

use super::options::TableOptions;
use super::partition::{Occasion, TablePartition};
use super::shared_keys::Newest;
use super::snapshot::{PartitionSnapshot, TableIter, to_record};
use super::state::TableState;
use crate::io::Region;
use crate::replay::TableRecord;
use crate::store::engine::Engine;
use crate::store::error::Result;
use crate::store::topic::Topic;
use crate::store::topic::record::Record;

/// The latest committed value of each key of a topic, from [`Topic::table`].
///
/// Tombstones delete, aborted and open transactions never show, and records without a key are skipped. Keys are compared
/// as bytes. Only an index is in memory; the values stay in the log.
///
/// Every read first scans the records that have become visible since the last one, so it sees each commit that has
/// returned. After compaction, retention, [`Topic::delete_records`] or a truncation, it loads that partition again.
///
/// # Keys in several partitions
///
/// A key can be in two partitions, for example after partitions were added. It is still one key, and of its latest record
/// in each partition, the one with the highest timestamp decides, even if that is a tombstone. A tie goes to
/// [`Topic::partition_for`], or else to the highest partition. Once the log has removed that record, the next one decides,
/// so delete a key in all its partitions. A [`snapshot`](Self::snapshot) shows one partition alone.
///
/// # Errors
///
/// Every read can fail with [`UnknownPartition`](crate::StoreError::UnknownPartition) once the topic is deleted, with
/// [`Closed`](crate::StoreError::Closed), or with a storage error: [`Memory`](crate::Error::Memory) above the
/// [budget](TableOptions::memory_bytes_max), or one for an unreadable batch. It never returns an outdated value instead.
/// If the directory lacks one of the topic's partitions, only snapshots can be read, and other reads name that partition.
#[derive(Clone)]
pub struct Table {
    /// Dropped first, so that its last checkpoint is written while the store is open.
    state: Arc<TableState>,
    engine: Arc<Engine>,
}

/// The figures of [`Table::stats`], for all partitions together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableStats {
    /// The memory that counts against the [budget](TableOptions::memory_bytes_max).
    pub memory_bytes: u64,
    /// The committed records in the log that were skipped because they have no key.
    pub keyless_records: u64,
    /// The bytes of the log that were scanned since the table was opened. A checkpoint spares those that it covers.
    pub scanned_bytes: u64,
}

impl Topic {
    /// Loads the latest committed value of each key. Keep the table: later calls share it, and it is freed with its last
    /// handle.
    ///
    /// Cost: a scan of the log after each partition's checkpoint, and 10 to 20 bytes of memory per key. Writers pay
    /// nothing.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let stock = store.topic("stock", redrive::TopicConfig::partitions(1).compacted())?;
    /// let table = stock.table()?;
    /// stock.append(0, "apples", "12")?;
    /// stock.append(0, "apples", "11")?;
    /// assert_eq!(table.get("apples")?.as_deref(), Some(&b"11"[..]));
    /// assert_eq!(table.len()?, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Those of a [read](Table#errors).
    pub fn table(&self) -> Result<Table> {
        self.table_with(TableOptions::default())
    }

    /// Like [`table`](Self::table), with options. Only calls with equal options share a table.
    pub fn table_with(&self, options: TableOptions) -> Result<Table> {
        let engine = Arc::clone(&self.engine);
        let state = engine.tables.open(engine.context(), &self.state, options);
        state.versions()?;
        let mut has_thread = engine.tables.has_thread.lock();
        // The logs of a store that has stopped no longer change.
        if !*has_thread && engine.context().check().is_ok() {
            let tables = Arc::clone(&engine.tables);
            engine.spawn("tables", move |requests| tables.run(&requests.catalog.context))?;
            *has_thread = true;
        }
        drop(has_thread);
        Ok(Table { state, engine })
    }
}

impl Table {
    /// Returns the latest value of a key. It refers to the mapped segment without copying, or to its decompressed batch,
    /// and stays valid whatever happens to the log.
    ///
    /// Cost: one lookup in each partition. If you know the partition, ask its [`snapshot`](Self::snapshot).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Region>> {
        self.value(key.as_ref())
    }

    /// Like [`get`](Self::get), with the record's offset, timestamp and headers.
    pub fn record(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self.newest(&self.state.all_partitions()?, key.as_ref())?.as_ref().map(to_record))
    }

    /// Returns the number of keys that have a value.
    ///
    /// Cost: with several partitions, the first call after a load reads every key, to find those that are in two. Later
    /// calls check only the keys of new records.
    pub fn len(&self) -> Result<usize> {
        let contents = self.state.contents()?;
        let mut live_count = 0;
        for version in &contents.versions {
            live_count += version.snapshot.len()?;
        }
        Ok(live_count - contents.hidden_count)
    }

    /// Returns whether no key has a value.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Iterates over the record of each key that has a value, by partition and then by offset. It reads a snapshot of
    /// each partition, so a concurrent commit may show in only some of them. Cost: also that of [`len`](Self::len).
    pub fn iter(&self) -> Result<TableIter> {
        let contents = self.state.contents()?;
        Ok(TableIter::new(contents.versions, contents.hidden))
    }

    /// Returns a partition as it is now, without copying it.
    pub fn snapshot(&self, partition: i32) -> Result<PartitionSnapshot> {
        self.state.version(partition).map(PartitionSnapshot)
    }

    /// Durably writes each changed partition's index to its directory, so that the next load scans only later records.
    /// The store also does this as the log grows, and when the table or the store is closed. It writes nothing if
    /// [checkpoints](TableOptions::checkpoints) are off.
    ///
    /// # Errors
    /// Those of a read; the error that stopped the store; a storage error, after which the older checkpoint is left.
    pub fn checkpoint(&self) -> Result<()> {
        let context = self.engine.context();
        self.state.versions()?;
        self.state.checkpoint(Occasion::Requested, || context.check().is_ok())?;
        context.check()
    }

    /// Returns the table's figures.
    pub fn stats(&self) -> Result<TableStats> {
        let mut stats = TableStats::default();
        for partition in self.state.partitions()?.iter() {
            stats.keyless_records += partition.current()?.snapshot.counts().keyless_records;
            stats.scanned_bytes += partition.scanned_bytes();
        }
        stats.memory_bytes = self.state.budget.used();
        Ok(stats)
    }

    fn value(&self, key: &[u8]) -> Result<Option<Region>> {
        let partitions = self.state.all_partitions()?;
        let mut only = None;
        for partition in partitions.iter() {
            let Some(value) = partition.with_current(|version| Ok(version.snapshot.lookup(key)?))? else {
                continue;
            };
            // Timestamps cost a search for the batch, so they are read only if there are two to compare.
            if only.replace(value).is_some() {
                return Ok(self.newest(&partitions, key)?.map(|record| record.value()));
            }
        }
        Ok(only.flatten())
    }

    fn newest(&self, partitions: &[Arc<TablePartition>], key: &[u8]) -> Result<Option<TableRecord>> {
        let mut newest = Newest::new(key, self.state.partition_count());
        for partition in partitions {
            if let Some(record) = partition.with_current(|version| Ok(version.snapshot.latest(key)?))? {
                newest.offer(partition.number(), record);
            }
        }
        Ok(newest.live().map(|(_, record)| record))
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table({})", self.state.topic.name)
    }
}
