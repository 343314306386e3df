//! The public [`Producer`] and [`Transaction`].
//!
//! A transaction only buffers its records. Its commit hands them to the store's `commit` module, either on the caller's
//! thread or on the store's.
//!
//! A transaction can also commit a consumer's [positions](crate::store::offsets) along with its records.

use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use crate::coordinator::{ProducerIdAndEpoch, TransactionVersion};
use crate::format::batch::NewRecord;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::STRING_BYTES_MAX;
use crate::format::types::TopicPartition;
use crate::store::api::table::Table;
use crate::store::api::topic::Topic;
use crate::store::commit::buffer::{Partitioning, Placed, Write, size_bound};
use crate::store::commit::queue::CallMode;
use crate::store::commit::running::RunningCommit;
use crate::store::commit::{Buffered, id_requests};
use crate::store::context::holder::{self, Holder};
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::partition::deletion_gate::{CommitGate, Pass};
use crate::store::partition::partition::Partition;
use crate::store::partition::partitioner::partition_for;
use crate::store::partition::user_records;
use crate::store::task::{block_on, oneshot};

/// The holder of a transactional id, from [`Store::producer`](crate::store::Store::producer).
///
/// Clones share the id, and their commits run one at a time in call order. For throughput, use several ids: their
/// commits share syncs.
#[derive(Clone, Debug)]
pub struct Producer {
    pub(crate) engine: SharedEngine,
    pub(super) holder: Arc<Holder>,
}

/// Records that are committed atomically. Dropping it aborts.
///
/// The records stay in memory until the commit, up to `buffer.memory` (256 MiB). So sending does no I/O, and an open
/// transaction neither times out nor delays readers. If a new value depends on an old one, read that with
/// [`get`](Self::get).
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction {
    pub(crate) producer: Producer,
    pub(super) buffered: Buffered,
    /// The consumer offsets to commit. They are kept out of `buffered` until the commit, which drops those of deleted
    /// topics.
    positions: Vec<PositionRecord>,
}

/// A consumer group's new offset in one partition, as a record for `__consumer_offsets`.
#[derive(Debug)]
pub(crate) struct PositionRecord {
    /// The gate of the consumed topic, which orders this record against that topic's deletion.
    pub(crate) gate: Arc<CommitGate>,
    pub(crate) partition: Partition,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl PositionRecord {
    fn record(&self) -> NewRecord<'_> {
        NewRecord { key: Some(&self.key), value: Some(&self.value), ..NewRecord::default() }
    }
}

/// The offsets of a transaction's records, from [`Transaction::commit_with_offsets`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommittedOffsets(Vec<(TopicPartition, Range<i64>)>);

impl CommittedOffsets {
    /// The offsets of the records for one partition, in the order in which they were sent. Records of other producers
    /// may lie between them.
    pub fn get(&self, topic: &Topic, partition: i32) -> impl DoubleEndedIterator<Item = i64> {
        let order = |name: &TopicPartition| (&*name.topic, name.partition).cmp(&(topic.name(), partition));
        let first = self.0.partition_point(|(name, _)| order(name).is_lt());
        let end = self.0.partition_point(|(name, _)| order(name).is_le());
        self.0[first..end].iter().flat_map(|(_, offsets)| offsets.clone())
    }

    fn new(placed: Placed) -> Self {
        let named =
            placed.into_iter().map(|(partition, offsets)| (partition.topic_partition().clone(), offsets));
        let mut batches = Vec::from_iter(named);
        // Stable, so that the batches of a partition stay in order.
        batches.sort_by(|(one, _), (other, _)| one.cmp(other));
        Self(batches)
    }
}

impl Producer {
    pub(crate) async fn new(engine: SharedEngine, id: &str) -> Result<Self> {
        if !(1..=STRING_BYTES_MAX).contains(&id.len()) {
            return Err(StoreError::invalid_name(id, "a transactional id has 1 to 32767 bytes"));
        }
        if engine.context().settings.leadership.transaction_version != TransactionVersion::V2 {
            return Err(StoreError::InvalidConfig("a Producer needs transaction.version=2".to_owned()));
        }
        engine.context().check_process()?;

        let init = id_requests::init(&engine.requests, id.as_bytes(), ProducerIdAndEpoch::NONE);
        let holder = holder::take(&engine.context().holders, id.as_bytes(), init).await?;
        Ok(Self { engine, holder })
    }

    /// Starts a transaction.
    ///
    /// # Errors
    /// The error that stopped the store or this producer.
    pub fn begin(&self) -> Result<Transaction> {
        self.engine.context().check()?;
        // Fail if the latest commit has ended with an error that stops the producer. One in flight is not awaited.
        let latest_outcome = self.holder.latest.lock().get();
        if let Some(Err(error)) = latest_outcome {
            return Err(error);
        }
        Ok(Transaction { producer: self.clone(), buffered: Buffered::default(), positions: Vec::new() })
    }
}

impl Transaction {
    /// Sets the value of a key in a table. It [sends](Self::send) a record to the [key's
    /// partition](Topic::partition_for) of the table's topic.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let stock = store.topic("stock", redrive::TopicConfig::partitions(4).compacted())?.table()?;
    /// let mut txn = store.producer("warehouse")?.begin()?;
    /// txn.put(&stock, "apples", "12")?;
    /// txn.remove(&stock, "pears")?;
    /// txn.commit()?;
    /// assert_eq!(stock.get("apples")?.as_deref(), Some(&b"12"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// If the topic gains partitions before the commit, that fails with a [conflict](StoreError::PartitionsAdded), unless
    /// the transaction has [read](Self::get) the key.
    ///
    /// # Errors
    /// Those of [`send`](Self::send).
    pub fn put(&mut self, table: &Table, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.send_to_table(table, key.as_ref(), Some(value.as_ref()))
    }

    /// Like [`put`](Self::put), for a tombstone, which removes the key from the table.
    pub fn remove(&mut self, table: &Table, key: impl AsRef<[u8]>) -> Result<()> {
        self.send_to_table(table, key.as_ref(), None)
    }

    fn send_to_table(&mut self, table: &Table, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        table.engine().context().check_process()?;
        let topic = Topic { engine: Arc::clone(table.engine()), state: Arc::clone(table.topic()) };
        let record = NewRecord { key: Some(key), value, ..NewRecord::default() };
        let partitions = topic.partition_count();
        let partition = topic.partition(partition_for(key, partitions))?;
        let serial = partition.0.serial;
        self.send_to(&topic, partition, &record)?;

        // The commit checks a key that was read in all partitions, so only an unread key depends on the count.
        let Buffered { writes, reads, .. } = &mut self.buffered;
        let table_reads = reads.as_ref().and_then(|reads| reads.tables.get(&topic.state.serial));
        if !table_reads.is_some_and(|table_reads| table_reads.keys.contains_key(key)) {
            let write = writes.get_mut(&serial).expect("the record was added");
            write.partitioning.get_or_insert(Partitioning { topic: topic.state, partitions });
        }
        Ok(())
    }

    /// Adds a record with the current time. The commit accepts every record that was added.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`], [`StoreError::TooLarge`], or [`StoreError::Rejected`] if the topic's settings
    /// forbid the record; [`StoreError::InvalidName`] for `__transaction_state`, and for a malformed offset or group in
    /// `__consumer_offsets`. The transaction is unchanged and still usable.
    pub fn send(
        &mut self,
        topic: &Topic,
        partition: i32,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        let key = Some(key.as_ref());
        let value = Some(value.as_ref());
        self.send_record(topic, partition, &NewRecord { key, value, ..NewRecord::default() })
    }

    /// Like [`send`](Self::send), for a tombstone, which makes compaction remove the key.
    pub fn delete(&mut self, topic: &Topic, partition: i32, key: impl AsRef<[u8]>) -> Result<()> {
        self.send_record(topic, partition, &NewRecord { key: Some(key.as_ref()), ..NewRecord::default() })
    }

    /// Like [`send`](Self::send), with headers, a null key or a timestamp. A timestamp of 0 or less means now.
    pub fn send_record(&mut self, topic: &Topic, partition: i32, record: &NewRecord<'_>) -> Result<()> {
        self.send_to(topic, topic.partition(partition)?, record)
    }

    fn send_to(&mut self, topic: &Topic, partition: Partition, record: &NewRecord<'_>) -> Result<()> {
        if !Arc::ptr_eq(&topic.engine, &self.producer.engine) {
            return Err(StoreError::invalid_name(
                topic.name(),
                "the topic and the producer belong to different stores",
            ));
        }
        if topic.name() == CONSUMER_OFFSETS_TOPIC {
            user_records::check_record(record.key, record.value)?;
        }
        self.push(partition, record)
    }

    /// Adds a record to the buffer of its partition. An error leaves the transaction unchanged.
    fn push(&mut self, partition: Partition, record: &NewRecord<'_>) -> Result<()> {
        let context = self.producer.engine.context();
        let memory = self.memory_with(record);
        // `spare` is the unused capacity that this partition's buffer may allocate. It is divided among the partitions,
        // so that together they exceed the limit by only about a sixteenth.
        let spare = context.settings.transaction_bytes_max / 16 / (self.buffered.writes.len() + 1);
        let now_ms = self.time_for(&partition, record)?;

        let serial = partition.0.serial;
        let topic_serial = partition.0.topic_serial;
        let Buffered { writes, reads, .. } = &mut self.buffered;
        let place_in_buffer = match writes.entry(serial) {
            Entry::Occupied(write) => {
                write.get().check_size(record)?;
                memory.check(&partition)?;
                write.into_mut().push(record, now_ms, spare)?
            }
            Entry::Vacant(entry) => {
                partition.check_writable()?;
                let mut write = Write::new(partition);
                write.check_size(record)?;
                memory.check(&write.partition)?;
                let place_in_buffer = write.push(record, now_ms, spare)?;
                entry.insert(write);
                place_in_buffer
            }
        };

        // A transaction that has read the topic must be able to read this record back.
        if let Some(table_reads) = reads.as_mut().and_then(|reads| reads.tables.get_mut(&topic_serial)) {
            table_reads.own_writes.add(writes, serial, place_in_buffer);
        }
        self.buffered.bytes = memory.record_bytes;
        Ok(())
    }

    /// The time for a record without a timestamp. That is normally now. But if the transaction has read the key from
    /// another partition, the new record must be newer than the record there, and so may need a later time.
    fn time_for(&self, partition: &Partition, record: &NewRecord<'_>) -> Result<i64> {
        let now_ms = self.producer.engine.context().now_ms();
        let Buffered { writes, reads, .. } = &self.buffered;
        if let Some(reads) = reads
            && let Some(key) = record.key
            && record.timestamp <= 0
            && let Some(other_timestamp) = reads.timestamp_outside(writes, partition, key)?
        {
            return Ok(now_ms.max(other_timestamp.saturating_add(1)));
        }
        Ok(now_ms)
    }

    /// Drops the records and positions, so that a commit only checks the transaction's reads.
    pub(super) fn discard_writes(&mut self) {
        self.positions.clear();
        self.buffered.writes.clear();
        self.buffered.bytes = 0;
    }

    pub(crate) fn push_position(&mut self, position: PositionRecord) -> Result<()> {
        let record = position.record();
        position.partition.check_writable()?;
        Write::new(position.partition.clone()).check_size(&record)?;
        let memory = self.memory_with(&record);
        memory.check(&position.partition)?;

        self.buffered.bytes = memory.record_bytes;
        self.positions.push(position);
        Ok(())
    }

    /// The memory that the transaction would use once `record` is added.
    fn memory_with(&self, record: &NewRecord<'_>) -> BufferMemory {
        let size = size_bound(record);
        BufferMemory {
            record_bytes: self.buffered.bytes + size,
            total_bytes: self.buffered.total_bytes() + size,
            limit: self.producer.engine.context().settings.transaction_bytes_max,
        }
    }

    /// Moves the positions to the writes, except for those of deleted topics. Returns a `Pass` for each position that
    /// was moved. The deletion of its topic waits until that is dropped.
    pub(super) fn admit_positions(&mut self) -> Result<Vec<Pass>> {
        self.producer.engine.context().check_process()?;

        let mut passes = Vec::with_capacity(self.positions.len());
        for position in std::mem::take(&mut self.positions) {
            let record = position.record();
            // `push_position` has counted the record, and `push` is about to count it again.
            self.buffered.bytes -= size_bound(&record);
            if let Some(pass) = position.gate.enter() {
                passes.push(pass);
                self.push(position.partition.clone(), &record)?;
            }
        }
        Ok(passes)
    }

    /// Commits, and returns when the records are durable and visible on all their partitions. Only an earlier
    /// transaction that a [`Broker`](crate::store::Broker) client keeps open can still hide them, as in Kafka.
    ///
    /// # Errors
    /// After a [conflict](StoreError::is_conflict), [`StoreError::Rejected`], [`StoreError::UnknownPartition`], a
    /// [fenced](StoreError::is_fenced) error or
    /// [`TransactionAbortable`](crate::CoordinatorError::TransactionAbortable), nothing was committed. After any other
    /// error the transaction is either committed or aborted as a whole; reopen the store to see which.
    pub fn commit(self) -> Result<()> {
        self.commit_on_this_thread().map(drop)
    }

    /// Like [`commit`](Self::commit), and returns the offsets that the records were given.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let orders = store.topic("orders", redrive::TopicConfig::partitions(1))?;
    /// let mut txn = store.producer("outbox")?.begin()?;
    /// txn.send(&orders, 0, "a", "1")?;
    /// txn.send(&orders, 0, "b", "2")?;
    /// assert!(txn.commit_with_offsets()?.get(&orders, 0).eq([0, 1]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn commit_with_offsets(self) -> Result<CommittedOffsets> {
        self.commit_on_this_thread().map(CommittedOffsets::new)
    }

    /// Like [`commit`](Self::commit), as a future. The commit starts now and continues if the future is dropped.
    pub fn commit_async(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let commit = self.commit_in_background();
        async move { commit.await.map(drop) }
    }

    /// Like [`commit_async`](Self::commit_async), and returns the offsets that the records were given.
    pub fn commit_with_offsets_async(
        self,
    ) -> impl Future<Output = Result<CommittedOffsets>> + Send + 'static {
        let commit = self.commit_in_background();
        async move { commit.await.map(CommittedOffsets::new) }
    }

    /// Discards the records, as dropping the transaction does.
    pub fn abort(self) {}

    /// Commits, and returns the partition and the offsets of each batch.
    fn commit_on_this_thread(mut self) -> Result<Placed> {
        let running = self.start()?;
        self.run_on_this_thread(running)
    }

    fn commit_in_background(mut self) -> impl Future<Output = Result<Placed>> + Send + 'static {
        let running = self.start();
        self.run_in_background(running)
    }

    fn start(&mut self) -> Result<RunningCommit> {
        let passes = self.admit_positions()?;
        let mut running = self.take_turn()?;
        running.passes = passes;
        Ok(running)
    }

    /// Takes the next place among the producer's commits.
    pub(super) fn take_turn(&self) -> Result<RunningCommit> {
        let Producer { engine, holder } = &self.producer;
        RunningCommit::new(Arc::clone(&engine.commits), Arc::clone(holder))
    }

    pub(super) fn run_on_this_thread(self, running: RunningCommit) -> Result<Placed> {
        let context = self.producer.engine.context();
        context.stop_on_panic(|| block_on(running.run(self.buffered, CallMode::Blocking)))
    }

    /// Starts the commit on the store's thread. If `running` is an error, the future only returns that error.
    pub(super) fn run_in_background(
        self,
        running: Result<RunningCommit>,
    ) -> impl Future<Output = Result<Placed>> + Send + 'static {
        let engine = self.producer.engine;
        let buffered = self.buffered;
        let (sender, receiver) = oneshot();
        let started = running.map(|running| {
            let commit = async move { sender.send(running.run(buffered, CallMode::Async).await) };
            engine.context().executor.spawn(commit)
        });

        async move {
            started?;
            // The task ends without a result only if the store has stopped.
            receiver
                .await
                .unwrap_or_else(|| Err(engine.context().stopped.get().unwrap_or(StoreError::Closed)))
        }
    }
}

/// A transaction's use of `buffer.memory`.
struct BufferMemory {
    /// The size of the buffered records.
    record_bytes: usize,
    /// The size that counts against the limit. It also includes the keys that the transaction has read.
    total_bytes: usize,
    limit: usize,
}

impl BufferMemory {
    /// Fails if the limit is exceeded. The error names `partition`.
    #[inline]
    fn check(&self, partition: &Partition) -> Result<()> {
        if self.total_bytes > self.limit {
            return Err(StoreError::TooLarge {
                partition: partition.topic_partition().clone(),
                bytes: self.total_bytes,
                limit: self.limit,
                property: "buffer.memory",
            });
        }
        Ok(())
    }
}
