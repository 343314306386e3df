//! Transactional producers.

use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::holder::{self, Holder, Next};
use super::requests;
use crate::batch::NewRecord;
use crate::coordinator::{ProducerIdAndEpoch, TransactionVersion};
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::store::commit::buffer::{Placed, Write, size_bound};
use crate::store::commit::gate::{CommitGate, Pass};
use crate::store::commit::queue::{Caller, CommitQueue};
use crate::store::commit::{self, Buffered, Outcome};
use crate::store::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::offsets::user_records;
use crate::store::task::{Promise, block_on, oneshot};
use crate::store::topic::Topic;
use crate::store::topic::partition::Partition;
use crate::transaction_log::STRING_BYTES_MAX;
use crate::types::TopicPartition;

/// The holder of a transactional id, from [`Store::producer`](crate::store::Store::producer).
///
/// Clones share the id, and their commits run one at a time in call order. For throughput, use several ids: their
/// commits share syncs.
#[derive(Clone, Debug)]
pub struct Producer {
    pub(crate) engine: SharedEngine,
    holder: Arc<Holder>,
}

/// Records that are committed atomically. Dropping it aborts.
///
/// The records stay in memory until the commit, up to `buffer.memory` (256 MiB). So sending does no I/O, and an open
/// transaction neither times out nor delays readers.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction {
    pub(crate) producer: Producer,
    buffered: Buffered,
    /// Kept apart until the commit, which leaves out those whose topic was deleted.
    positions: Vec<Position>,
}

/// A record for `__consumer_offsets`.
#[derive(Debug)]
pub(crate) struct Position {
    /// Of the topic that is read.
    pub(crate) gate: Arc<CommitGate>,
    pub(crate) partition: Partition,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl Position {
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
        let init = requests::init(&engine.requests, id.as_bytes(), ProducerIdAndEpoch::NONE);
        let holder = holder::take(&engine.context().holders, id.as_bytes(), init).await?;
        Ok(Self { engine, holder })
    }

    /// Starts a transaction.
    ///
    /// # Errors
    /// The error that stopped the store or this producer.
    pub fn begin(&self) -> Result<Transaction> {
        self.engine.context().check()?;
        self.holder.latest.lock().get().transpose()?;
        Ok(Transaction { producer: self.clone(), buffered: Buffered::default(), positions: Vec::new() })
    }
}

impl Transaction {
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
        let partition = topic.partition(partition)?;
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

    fn push(&mut self, partition: Partition, record: &NewRecord<'_>) -> Result<()> {
        let context = self.producer.engine.context();
        let bytes = self.bytes_with(&partition, record);
        // The buffers of all partitions together overshoot by about a sixteenth of the limit.
        let spare = context.settings.transaction_bytes_max / 16 / (self.buffered.writes.len() + 1);
        let now_ms = context.now_ms();
        match self.buffered.writes.entry(partition.0.serial) {
            Entry::Occupied(write) => {
                write.get().check_size(record)?;
                let bytes = bytes?;
                write.into_mut().push(record, now_ms, spare)?;
                self.buffered.bytes = bytes;
            }
            Entry::Vacant(entry) => {
                partition.check_writable()?;
                let mut write = Write::new(partition);
                write.check_size(record)?;
                let bytes = bytes?;
                write.push(record, now_ms, spare)?;
                entry.insert(write);
                self.buffered.bytes = bytes;
            }
        }
        Ok(())
    }

    pub(crate) fn push_position(&mut self, position: Position) -> Result<()> {
        let record = position.record();
        position.partition.check_writable()?;
        Write::new(position.partition.clone()).check_size(&record)?;
        self.buffered.bytes = self.bytes_with(&position.partition, &record)?;
        self.positions.push(position);
        Ok(())
    }

    /// The size with one more record, unless that exceeds the limit.
    fn bytes_with(&self, partition: &Partition, record: &NewRecord<'_>) -> Result<usize> {
        let bytes = self.buffered.bytes + size_bound(record);
        let limit = self.producer.engine.context().settings.transaction_bytes_max;
        if bytes > limit {
            let partition = partition.topic_partition().clone();
            return Err(StoreError::TooLarge { partition, bytes, limit, property: "buffer.memory" });
        }
        Ok(bytes)
    }

    /// Adds the positions whose topics still exist to the writes. Their deletion waits until the result is dropped.
    fn admit_positions(&mut self) -> Result<Vec<Pass>> {
        self.producer.engine.context().check_process()?;
        let mut passes = Vec::with_capacity(self.positions.len());
        for position in std::mem::take(&mut self.positions) {
            let record = position.record();
            // It was counted when it was set, and `push` counts it again.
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
    /// After [`StoreError::Rejected`], [`StoreError::UnknownPartition`], a [fenced](StoreError::is_fenced) error or
    /// [`TransactionAbortable`](crate::CoordinatorError::TransactionAbortable), nothing was committed. After any other
    /// error the transaction is either committed or aborted as a whole; reopen the store to see which.
    pub fn commit(self) -> Result<()> {
        self.commit_here().map(drop)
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
        self.commit_here().map(CommittedOffsets::new)
    }

    /// Like [`commit`](Self::commit), as a future. The commit starts now and continues if the future is dropped.
    pub fn commit_async(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let commit = self.spawn();
        async move { commit.await.map(drop) }
    }

    /// Like [`commit_async`](Self::commit_async), and returns the offsets that the records were given.
    pub fn commit_with_offsets_async(
        self,
    ) -> impl Future<Output = Result<CommittedOffsets>> + Send + 'static {
        let commit = self.spawn();
        async move { commit.await.map(CommittedOffsets::new) }
    }

    /// Discards the records, as dropping the transaction does.
    pub fn abort(self) {}

    fn commit_here(mut self) -> Result<Placed> {
        let passes = self.admit_positions()?;
        let Producer { engine, holder } = self.producer;
        let running = Running::new(Arc::clone(&engine.commits), holder, passes)?;
        engine.context().stop_on_panic(|| block_on(running.run(self.buffered, Caller::Blocking)))
    }

    fn spawn(mut self) -> impl Future<Output = Result<Placed>> + Send + 'static {
        let passes = self.admit_positions();
        let Producer { engine, holder } = self.producer;
        let buffered = self.buffered;
        let (sender, receiver) = oneshot();
        let running = passes.and_then(|passes| Running::new(Arc::clone(&engine.commits), holder, passes));
        let started = running.map(|running| {
            let commit = async move { sender.send(running.run(buffered, Caller::Async).await) };
            engine.context().executor.spawn(commit)
        });
        async move {
            started?;
            receiver
                .await
                .unwrap_or_else(|| Err(engine.context().stopped.get().unwrap_or(StoreError::Closed)))
        }
    }
}

/// A commit in flight, which the id's next commit and a closing store wait for. It stops the producer if it is dropped
/// without an outcome.
struct Running {
    queue: Arc<CommitQueue>,
    holder: Arc<Holder>,
    previous: Next,
    next: Next,
    passes: Vec<Pass>,
}

impl Running {
    fn new(queue: Arc<CommitQueue>, holder: Arc<Holder>, passes: Vec<Pass>) -> Result<Self> {
        let next = Arc::new(Promise::new());
        let previous = std::mem::replace(&mut *holder.latest.lock(), Arc::clone(&next));
        // Counted before the check, so that a close either waits for this commit or refuses it.
        queue.requests.catalog.context.commits.fetch_add(1, Ordering::AcqRel);
        let running = Self { queue, holder, previous, next, passes };
        running.queue.requests.catalog.context.check_accepting()?;
        Ok(running)
    }

    async fn run(mut self, buffered: Buffered, caller: Caller) -> Result<Placed> {
        let passes = std::mem::take(&mut self.passes);
        let outcome = match self.previous.wait().await {
            Ok(producer) => {
                commit::commit(&self.queue, &self.holder, producer, buffered, passes, caller).await
            }
            Err(error) => Err(error),
        };
        let Outcome { result, next } = outcome.unwrap_or_else(Outcome::fatal);
        self.next.set(next);
        result
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let context = &self.queue.requests.catalog.context;
        // Without effect if `run` has set it.
        self.next.set(Err(context.stopped.get().unwrap_or(StoreError::Closed)));
        context.commits.fetch_sub(1, Ordering::AcqRel);
    }
}
