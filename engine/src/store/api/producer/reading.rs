//! The reads of a [`Transaction`], under optimistic concurrency control.
//!
//! A read takes no lock. It only notes what it saw, and the commit fails with a conflict if that has changed.

use std::sync::Arc;

use super::producer::Transaction;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::store::api::table::Table;
use crate::store::api::topic::Topic;
use crate::store::commit::Buffered;
use crate::store::commit::own_writes::OwnWrites;
use crate::store::commit::reads::TableReads;
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::partition::moment::wait_for_whole_commits;
use crate::store::partition::partitioner::partition_for;
use crate::sys::io::Region;

/// The memory that a read key needs besides its bytes: its slot in a map that may be half full, and two allocations.
const READ_OVERHEAD: usize = 192;

impl Transaction {
    /// Returns the value of a key, and has the commit fail with a [conflict](StoreError::is_conflict) if the key has
    /// changed by then. It sees this transaction's own records and tombstones. It takes no lock.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let seats = store.topic("seats", redrive::TopicConfig::partitions(1).compacted())?;
    /// let table = seats.table()?;
    /// let mut txn = store.producer("booking")?.begin()?;
    /// assert!(txn.get(&table, "12A")?.is_none());
    /// txn.put(&table, "12A", "alice")?;
    ///
    /// seats.append(0, "12A", "bob")?;
    /// assert!(txn.commit().is_err_and(|error| error.is_conflict()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Transactions that read this way are serializable, across partitions and topics. Each call returns the latest
    /// value, so only a successful commit shows that the values belong together: commit even if there is nothing to
    /// write. [`Producer::transact`](crate::Producer::transact) repeats a transaction after a conflict.
    ///
    /// A key can guard a scan of other data. After this call, every read sees the whole commit that wrote the key, also
    /// a read outside the transaction, unless an open transaction hides that commit. So if every writer of the data
    /// reads and writes the key, a successful commit shows that the scan is still current. To guarantee this, the call
    /// blocks while a commit is visible in only some of its partitions: usually for microseconds, at most for one sync.
    ///
    /// | after the read | conflict |
    /// |---|---|
    /// | any writer sends or deletes the key, even with the same value or in another partition | yes |
    /// | retention or [`Topic::delete_records`] removes its value, or its topic is deleted | yes |
    /// | the key has a record in or after a transaction that a [`Broker`](crate::Broker) client keeps open | yes |
    /// | other keys are written, a transaction aborts, the log is compacted or the index rebuilt | no |
    ///
    /// If the transaction reads a key from one partition and sends it to another, the record gets a timestamp that
    /// makes it the [newest](Table#keys-in-several-partitions). That needs the default `CreateTime`, and a record
    /// without a timestamp of its own. A key that is sent without being read is not checked. So if writers send one key
    /// to different partitions, read the key first. Without that read, the time of each `send` decides which record is
    /// the newest, not the order of the commits.
    ///
    /// A commit does not wait until retention is durable. After a crash, an expired key that it found absent can be
    /// back until retention runs again.
    ///
    /// # Cost
    /// - The key is looked up now and again in the commit. All appends of the store wait during the second lookup,
    ///   which includes the table's scan of new records, and a sync if an append to the topic is in flight. While a
    ///   client has a transaction open in the topic, it also includes a read of the log from that transaction on.
    /// - The commit waits for [`Topic::delete_records`], and for commits of 256 KiB or more, on its topics. Later
    ///   operations of those two kinds wait for the commit.
    /// - Each key counts against `buffer.memory`, with 192 bytes more.
    ///
    /// # Errors
    /// Those of a [table's read](Table#errors); [`StoreError::TooLarge`]; [`StoreError::InvalidName`] for an internal
    /// topic or a table of another store; [`StoreError::InvalidConfig`] in a
    /// [replicated](crate::StoreOptions::replicated) store or one with a [marker
    /// transport](crate::StoreOptions::markers), which cannot make the check. The transaction is still usable.
    pub fn get(&mut self, table: &Table, key: impl AsRef<[u8]>) -> Result<Option<Region>> {
        self.read(table, key.as_ref())
    }

    /// Has the commit fail with a [conflict](StoreError::is_conflict) if a partition has a committed record at or after
    /// `offset` by then. This is the check of [`get`](Self::get) for a log without a table, as in event sourcing.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let events = store.topic("events", redrive::TopicConfig::partitions(1))?;
    /// let mut history = events.read_committed(0, ..)?;
    /// assert_eq!(history.by_ref().count(), 0);
    ///
    /// let mut txn = store.producer("accounts")?.begin()?;
    /// txn.expect_no_records_from(&events, 0, history.next_offset())?;
    /// txn.send(&events, 0, "account-7", "opened")?;
    /// txn.commit()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Markers, aborted records and the transaction's own records do not count. These do conflict: a record in a
    /// transaction that a [`Broker`](crate::Broker) client keeps open, the deletion of the topic, and any offset from
    /// `offset` on that retention or compaction has removed, because it may have had a record. So pass
    /// [`Records::next_offset`](crate::store::Records::next_offset), which is beyond the last markers. Like `get`, the
    /// call can guard a scan, and may block briefly.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`]; [`StoreError::InvalidConfig`] for a negative offset;
    /// [`StoreError::OffsetBeyondEnd`] for an offset that the log has not reached; the refusals of [`get`](Self::get).
    pub fn expect_no_records_from(&mut self, topic: &Topic, partition: i32, offset: i64) -> Result<()> {
        self.check_readable(&topic.engine, topic.name())?;
        let partition = topic.partition(partition)?;
        if offset < 0 {
            return Err(StoreError::InvalidConfig(format!("offset {offset} is negative; use 0 or more")));
        }

        let end = partition.log().log_end_offset().0;
        if offset > end {
            let partition = partition.topic_partition().clone();
            return Err(StoreError::OffsetBeyondEnd { partition, offset, end });
        }

        // A commit's markers become visible one partition after the other. If the caller has seen a commit in this
        // partition, wait until it is visible in the others too.
        wait_for_whole_commits(&partition)?;
        // Of several expectations for one partition, the lowest offset is the strictest.
        let offset = Offset(offset);
        // `ends` maps a partition's serial number to the partition and its expected end.
        let ends = &mut self.buffered.reads.get_or_insert_default().ends;
        let (_, expected_end) = ends.entry(partition.0.serial).or_insert((partition, offset));
        *expected_end = offset.min(*expected_end);
        Ok(())
    }

    fn read(&mut self, table: &Table, key: &[u8]) -> Result<Option<Region>> {
        let topic = table.topic();
        self.check_readable(table.engine(), &topic.name)?;

        let engine = &self.producer.engine;
        let total_bytes = self.buffered.total_bytes();
        let Buffered { writes, reads, .. } = &mut self.buffered;
        let reads = &mut **reads.get_or_insert_default();
        // For each table, the transaction keeps a reader, the version of each key that it has read, and an index of the
        // records that it has sent itself.
        let TableReads { table, keys, own_writes } = reads.tables.entry(topic.serial).or_insert_with(|| {
            let own_writes = OwnWrites::new(writes, topic.serial);
            TableReads { table: table.reader(), keys: Default::default(), own_writes }
        });
        let default_partition = || partition_for(key, topic.config.read().partitions);

        // The transaction's own record comes first. If it has sent the key to several partitions, choose the record
        // that the table will show: by timestamp, then the key's default partition, then the higher partition.
        let own_record = own_writes.of_key(writes, key).max_by(|one, other| {
            let partition_rank = |partition| {
                let is_default = partition == default_partition();
                (is_default, partition)
            };
            let by_time = one.timestamp.cmp(&other.timestamp);
            by_time.then_with(|| partition_rank(one.partition).cmp(&partition_rank(other.partition)))
        });
        if let Some(own_record) = own_record {
            return Ok(own_record.value.map(|value| Region::from(value.to_vec())));
        }

        // A key that was read before keeps its first version. If the key has changed since, the commit must fail.
        if let Some(version) = keys.get(key) {
            let (value, is_unchanged) = table.read_again(key, version)?;
            if !is_unchanged {
                reads.conflict.get_or_insert_with(|| table.conflict(key));
            }
            return Ok(value);
        }

        let read_bytes = READ_OVERHEAD + key.len();
        let bytes = total_bytes + read_bytes;
        let limit = engine.context().settings.transaction_bytes_max;
        if bytes > limit {
            let partition = TopicPartition::new(&*topic.name, default_partition());
            return Err(StoreError::TooLarge { partition, bytes, limit, property: "buffer.memory" });
        }

        let (value, version) = table.read(key)?;
        keys.insert(key.into(), version);
        reads.bytes += read_bytes;
        Ok(value)
    }

    fn check_readable(&self, engine: &SharedEngine, topic: &str) -> Result<()> {
        let context = self.producer.engine.context();
        context.check_process()?;
        if !Arc::ptr_eq(engine, &self.producer.engine) {
            return Err(StoreError::invalid_name(
                topic,
                "the topic and the producer belong to different stores",
            ));
        }
        if topic == TRANSACTION_STATE_TOPIC {
            return Err(StoreError::invalid_name(
                topic,
                "every commit changes this topic; read it outside a transaction",
            ));
        }
        if topic == CONSUMER_OFFSETS_TOPIC {
            return Err(StoreError::invalid_name(
                topic,
                "commits do not check positions; read them with Store::position",
            ));
        }
        if !context.orders_commits() {
            return Err(StoreError::InvalidConfig(
                "a store with replicas or a marker transport cannot detect conflicts; \
                 read outside the transaction, and hold your own lock until the commit returns"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}
