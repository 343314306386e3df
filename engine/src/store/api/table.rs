//! [`Table`], the public handle through which a topic is read as a map from keys to their latest values.

use std::fmt;
use std::sync::Arc;

use super::topic::Topic;
use crate::replay::TableRecord;
use crate::runtime::scheduler::Occasion;
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::TopicState;
use crate::store::partition::record::Record;
use crate::store::table::options::TableOptions;
use crate::store::table::reader::TableReader;
use crate::store::table::shared_keys::NewestOfKey;
use crate::store::table::snapshot::{PartitionSnapshot, TableIter, TopicSnapshot, to_record};
use crate::store::table::state::{Handle, TablePartitions};
use crate::sys::io::Region;

/// The latest committed value of each key of a topic, from [`Topic::table`].
///
/// Tombstones delete, aborted and open transactions never show, and records without a key are skipped. Keys are
/// compared as bytes. Only an index is in memory; the values stay in the log.
///
/// Every read first scans the records that have become visible since the last one, so it sees each commit that has
/// returned. Merges, and the new index after compaction or retention, are made in the background while the old index
/// serves.
///
/// Two calls can see different commits. To read several keys that must agree, take a [snapshot](Self::snapshot_all). To
/// write a value that depends on another, read that with [`Transaction::get`](crate::Transaction::get).
///
/// # Replicas
///
/// In a [replicated](crate::StoreOptions::replicated) store or one with a [marker transport](crate::StoreOptions::markers),
/// a commit can be acknowledged before it is visible. So in the partitions that the store leads, a read first waits until
/// the last stable offset has passed the records that were replicated at its start. That includes those of open
/// transactions, which may be committed already. [`get`](Self::get) and [`record`](Self::record) wait only for the records of
/// their key. After an election, every read also waits for the high watermark to catch up. A read fails with
/// [`Unstable`](StoreError::Unstable) after `request.timeout.ms`, or with [`NotLeader`](StoreError::NotLeader). A follower
/// does not wait, and may lag.
///
/// # Keys in several partitions
///
/// A key can be in two partitions, for example after partitions were added. It is still one key. Each partition has a
/// latest record for it, and the newest of those decides, even if that is a tombstone. A [`snapshot`](Self::snapshot)
/// shows one partition alone. To compare two records, the first of these rules that tells them apart applies:
///
/// 1. A record from after partitions were added is newer than a record from before, whatever the clock says. A record
///    that is appended during the addition may count as after. A replicated store skips this rule, because each replica
///    adds partitions at other offsets.
/// 2. The higher timestamp is newer. Once a compacted topic has gained partitions, the store never assigns a timestamp
///    below the topic's highest, even if the clock is set back.
/// 3. The record in the partition that [`Topic::partition_for`] gave at that time is newer, or else the record in the
///    higher partition.
///
/// Compaction keeps a batch's tombstones while another partition has a value for one of their keys. Without an open
/// table, each pass scans its partition to find out, and the other partitions too if a tombstone has expired.
/// Retention and [`Topic::delete_records`] keep no tombstones.
///
/// # Changes to the log
///
/// | event | the table |
/// |---|---|
/// | compaction | keeps serving, and builds one new index in the background after the pass |
/// | retention, `delete_records` | hides the deleted records at once, and builds a new index once a segment or half of the offsets are gone |
/// | a follower's truncation | loads that partition again, and reads wait for the load |
/// | added partitions | includes them |
/// | a follower role | shows the committed records below the high watermark, and pins the segments |
/// | a read-only or failed store | works, and writes no checkpoints |
/// | a backup | is not copied, and is loaded from the backup's log |
///
/// An open table maps each segment that it has read, whatever `redrive.max.open.files` is. Once the process has 7/8 of
/// `vm.max_map_count` mappings, a read that needs another fails with an error that names that setting.
///
/// # Errors
///
/// Every read can fail with [`UnknownPartition`](crate::StoreError::UnknownPartition) once the topic is deleted, with
/// [`Closed`](crate::StoreError::Closed), or with a storage error: [`Memory`](crate::Error::Memory) above the
/// [budget](TableOptions::memory_bytes_max), or one for an unreadable batch. It never returns an outdated value
/// instead. If the directory lacks one of the topic's partitions, only snapshots can be read, and other reads name that
/// partition. The store cannot know of partitions above the highest that it has, so their keys are absent.
#[derive(Clone)]
pub struct Table {
    /// Dropped first, so that its last checkpoint is written while the store is open.
    state: Handle,
    engine: SharedEngine,
}

/// The figures of [`Table::stats`], for all partitions together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableStats {
    /// The memory that counts against the [budget](TableOptions::memory_bytes_max).
    pub memory_bytes: u64,
    /// The committed records in the log that were skipped because they have no key.
    pub keyless_records: u64,
    /// The bytes of the log that were scanned since the table was opened. A load does not scan the bytes that a
    /// checkpoint covers.
    pub scanned_bytes: u64,
}

impl Topic {
    /// Loads the latest committed value of each key. Keep the table: later calls share it, and it is freed with its
    /// last handle.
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
        self.engine.context().check_process()?;
        let engine = Arc::clone(&self.engine);
        let state = engine.tables.open(engine.context(), &self.state, options);
        // Load the index of every partition now.
        state.versions()?;
        Ok(Table { state: Handle::new(state), engine })
    }
}

impl Table {
    /// Returns the latest value of a key. It refers to the mapped segment without copying, or to its decompressed
    /// batch, and stays valid whatever happens to the log. So it keeps the disk space of a replaced segment, which
    /// [`Metrics::pinned_bytes`](crate::store::Metrics::pinned_bytes) shows; copy a value that you keep for long.
    ///
    /// Cost: a lookup in the key's default partition, [`Topic::partition_for`], and one in each partition that has any
    /// key outside its default partition. After a load it looks in all partitions, until their keys have been checked
    /// in the background. A lookup reads a bucket in each layer of the index, and checks the CRC of the record's pages or batch.
    /// If the batch is compressed and not cached, it decompresses the whole batch. Each other partition costs a few
    /// nanoseconds, to see that it has not changed.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Region>> {
        self.value(key.as_ref())
    }

    /// Like [`get`](Self::get), with the record's offset, timestamp and headers.
    pub fn record(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        self.state.wait_for_acknowledged(Some(key.as_ref()), None)?;
        let partitions = self.state.all_partitions()?;
        Ok(self.newest(&partitions, key.as_ref())?.as_ref().map(to_record))
    }

    /// Returns the number of keys that have a value, at one moment as for [`iter`](Self::iter).
    ///
    /// Cost: with several partitions, the first call after a load may read every key twice, to find the keys that are
    /// in two partitions, and keeps a copy of those. Later calls check the keys of new records. The first call after
    /// the log has lost records checks the shared keys again, and may read the whole index.
    pub fn len(&self) -> Result<usize> {
        self.state.contents()?.len()
    }

    /// Returns whether no key has a value.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Iterates over the record of each key that has a value, by partition and then by offset. It reads a
    /// [snapshot of the whole table](Self::snapshot_all). If the store cannot provide one, as with replicas, it reads a
    /// snapshot of each partition, so a concurrent commit may show in only some of them.
    pub fn iter(&self) -> Result<TableIter> {
        let contents = self.state.contents()?;
        contents.versions.iter().try_for_each(|version| version.snapshot.detach_for_iteration())?;
        Ok(TableIter::new(contents.versions, Arc::clone(&contents.shared_keys.hidden)))
    }

    /// Returns all partitions at one moment, without copying them. It has each transaction wholly or not at all.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let stock = store.topic("stock", redrive::TopicConfig::partitions(2).compacted())?;
    /// stock.append(stock.partition_for("apples"), "apples", "12")?;
    /// let before = stock.table()?.snapshot_all()?;
    /// stock.append(stock.partition_for("pears"), "pears", "3")?;
    /// assert!(before.get("apples")?.is_some() && before.get("pears")?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// An open transaction hides the later commits in its partition. If such a commit may be visible in another
    /// partition, the snapshot includes all hidden commits, although [`get`](Self::get) does not show them yet.
    ///
    /// Cost: the same as [`len`](Self::len), and it maps all segments. If commits keep becoming visible during the
    /// call, it stops the store's appends for one sync. With
    /// [`keep_open_transactions`](crate::StoreOptions::keep_open_transactions), the topic may have an open transaction
    /// from before the restart. The first call then waits until the coordinator has loaded, and has completed the
    /// decided commits.
    ///
    /// # Errors
    /// Those of a [read](Table#errors); [`StoreError::InvalidConfig`] for several partitions in a
    /// [replicated](crate::StoreOptions::replicated) store or one with a
    /// [marker transport](crate::StoreOptions::markers), where each partition gets its markers by itself. The error
    /// that stopped the store, if it may have left a commit in only some partitions. An error of the coordinator, or
    /// [`StoreError::ReadOnly`], if the commits from before the restart cannot be completed.
    pub fn snapshot_all(&self) -> Result<TopicSnapshot> {
        self.state.wait_for_recovered_commits()?;
        let contents = self.state.contents()?;
        if contents.versions.len() > 1 && !self.state.knows_whole_transactions() {
            return Err(StoreError::InvalidConfig(format!(
                "a store with replicas or a marker transport cannot show whole transactions across the partitions of topic {}; \
                 use Table::snapshot for one partition",
                self.state.topic.name
            )));
        }
        TopicSnapshot::new(contents)
    }

    /// Returns a partition as it is now, without copying it. This maps all segments of the partition.
    pub fn snapshot(&self, partition: i32) -> Result<PartitionSnapshot> {
        self.state.wait_for_acknowledged(None, Some(partition))?;
        let version = self.state.version(partition)?;
        // Map the segments now, because the snapshot may outlive the store. The file cache may close their files, and
        // could not open them again if a later store had replaced them.
        version.snapshot.map_segments()?;
        Ok(PartitionSnapshot(version))
    }

    /// Durably writes each changed partition's index to its directory, so that the next load scans only later records.
    /// It writes nothing if [checkpoints](TableOptions::checkpoints) are off.
    ///
    /// The store also writes checkpoints by itself, but only once the log has grown by `redrive.checkpoint.min.bytes`
    /// since the last one. It does so after a full load or a new index, and when the table or the store is closed. At
    /// other times, the log must also have grown by 16 times the size of the index, or by twice that size if the last
    /// checkpoint is 10 s old. Only this call returns a failure to write a checkpoint. The store logs its own failures,
    /// and tries again.
    ///
    /// # Errors
    /// Those of a read; the error that stopped the store; a storage error, after which the older checkpoint is left.
    pub fn checkpoint(&self) -> Result<()> {
        let context = self.engine.context();
        // Bring the index of every partition up to date.
        self.state.versions()?;
        self.state.checkpoint(Occasion::Requested, || context.check().is_ok())?;
        context.check()
    }

    /// Returns the table's figures. Cost: a load of each partition that has records without a key, if it has lost any
    /// records since its index was built.
    pub fn stats(&self) -> Result<TableStats> {
        let mut stats = TableStats::default();
        for partition in &self.state.partitions()?.list {
            // Records without a key are not in the index, so only a new scan can tell how many of them the log has
            // lost.
            partition.rebuild_if(|snapshot| {
                snapshot.counts().keyless_records > 0
                    && (snapshot.deleted_offsets() > 0 || snapshot.has_old_segments())
            });
            stats.keyless_records += self.state.current(partition)?.snapshot.counts().keyless_records;
            stats.scanned_bytes += partition.progress.lock().scanned_bytes;
        }
        stats.memory_bytes = self.state.budget.used();
        Ok(stats)
    }

    pub(crate) fn engine(&self) -> &SharedEngine {
        &self.engine
    }

    pub(crate) fn topic(&self) -> &Arc<TopicState> {
        &self.state.topic
    }

    pub(crate) fn reader(&self) -> TableReader {
        TableReader(self.state.shared())
    }

    fn value(&self, key: &[u8]) -> Result<Option<Region>> {
        self.state.wait_for_acknowledged(Some(key), None)?;
        let partitions = self.state.all_partitions()?;
        let mut value = None;
        let mut partitions_with_key = 0;
        partitions.for_key(key, |partition| {
            if let Some(found) = self.state.lookup(partition, key)? {
                value = found;
                partitions_with_key += 1;
            }
            Ok(())
        })?;

        // Ranking a record costs another search for its batch, so that is done only if several partitions have the key.
        if partitions_with_key > 1 {
            return Ok(self.newest(&partitions, key)?.map(|record| record.value()));
        }
        Ok(value)
    }

    fn newest(&self, partitions: &TablePartitions, key: &[u8]) -> Result<Option<TableRecord>> {
        let mut newest = NewestOfKey::new(key, &partitions.ranking);
        self.state.for_key(partitions, key, |version| {
            if let Some(record) = version.snapshot.latest_alone(key)? {
                newest.offer(version.number, record);
            }
            Ok(())
        })?;
        Ok(newest.live().map(|(_, record)| record))
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table({})", self.state.topic.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Store, TopicConfig};
    use crate::sys::io::crash::CrashStorage;

    #[test]
    #[cfg_attr(miri, ignore = "a whole store")]
    fn a_get_repeats_a_failed_catch_up_so_that_upkeep_resumes() -> Result<()> {
        let options = Store::options().set("log.index.size.max.bytes", 1024);
        let store = options.storage(Arc::new(CrashStorage::new(0))).open("/data/store")?;
        let stock = store.topic("stock", TopicConfig::partitions(1))?;
        stock.append(0, "apples", "12")?;
        let table = stock.table()?;
        let partition = Arc::clone(&table.state.partitions()?.list[0]);
        // From here on, the background leaves the partition alone.
        let progress = partition.progress.lock();
        partition.set_failed(true);
        drop(progress);

        // The list of recent records could serve this one.
        stock.append(0, "apples", "11")?;
        assert_eq!(table.get("apples")?.as_deref(), Some(&b"11"[..]));
        assert!(!partition.has_failed());
        Ok(())
    }
}
