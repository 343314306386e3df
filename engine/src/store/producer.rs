//! Transactional producers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::commit::{self, Outcome, Write, Writes};
use super::engine::Engine;
use super::error::{Result, StoreError};
use super::requests::Requests;
use super::task::{Promise, block_on};
use super::topic::Topic;
use crate::batch::{BatchBuilder, HEADER_LEN, NewRecord};
use crate::coordinator::{ProducerIdAndEpoch, TransactionVersion};
use crate::log::AppendError;
use crate::transaction_log::STRING_BYTES_MAX;
use crate::types::Offset;

/// The maximum encoded size of a record's attributes, deltas and lengths.
const RECORD_OVERHEAD: usize = 36;
/// The maximum encoded size of a header's two lengths.
const HEADER_OVERHEAD: usize = 10;

/// The holder of a transactional id, from [`Store::producer`](super::Store::producer).
///
/// Clones share the id, and their commits run one at a time in call order. For throughput, use several ids: their
/// commits share syncs.
#[derive(Clone, Debug)]
pub struct Producer {
    engine: Arc<Engine>,
    id: Arc<[u8]>,
    /// The outcome of the latest commit, which the next one waits for.
    latest: Arc<Mutex<Arc<Promise<Outcome>>>>,
}

/// Records that are committed atomically. Dropping it aborts.
///
/// The records stay in memory until the commit, up to `buffer.memory` (256 MiB). So sending does no I/O, and an open
/// transaction neither times out nor delays readers.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction {
    producer: Producer,
    writes: Writes,
    bytes: usize,
}

impl Producer {
    pub(super) async fn new(engine: Arc<Engine>, id: &str) -> Result<Self> {
        if !(1..=STRING_BYTES_MAX).contains(&id.len()) {
            return Err(StoreError::invalid_name(id, "a transactional id has 1 to 32767 bytes"));
        }
        if engine.context().settings.leadership.transaction_version != TransactionVersion::V2 {
            return Err(StoreError::InvalidConfig("a Producer needs transaction.version=2".to_owned()));
        }
        let producer = commit::init(&engine.requests, id.as_bytes(), ProducerIdAndEpoch::NONE).await?;
        let latest = Arc::new(Promise::new());
        latest.set(Outcome { result: Ok(()), next: Ok(producer) });
        Ok(Self { engine, id: id.as_bytes().into(), latest: Arc::new(Mutex::new(latest)) })
    }

    /// Starts a transaction.
    ///
    /// # Errors
    /// The error that stopped the store or this producer.
    pub fn begin(&self) -> Result<Transaction> {
        self.engine.context().check()?;
        self.latest.lock().get().map(|outcome| outcome.next).transpose()?;
        Ok(Transaction { producer: self.clone(), writes: Writes::new(), bytes: 0 })
    }
}

impl Transaction {
    /// Adds a record with the current time.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`] or [`StoreError::TooLarge`]. The transaction is unchanged and still usable.
    pub fn send(
        &mut self,
        topic: &Topic,
        partition: i32,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        let (key, value) = (Some(key.as_ref()), Some(value.as_ref()));
        self.send_record(topic, partition, &NewRecord { key, value, ..NewRecord::default() })
    }

    /// Like [`send`](Self::send), for a tombstone, which makes compaction remove the key.
    pub fn delete(&mut self, topic: &Topic, partition: i32, key: impl AsRef<[u8]>) -> Result<()> {
        self.send_record(topic, partition, &NewRecord { key: Some(key.as_ref()), ..NewRecord::default() })
    }

    /// Like [`send`](Self::send), with headers, a null key or a timestamp. A timestamp of 0 or less means now.
    pub fn send_record(&mut self, topic: &Topic, partition: i32, record: &NewRecord<'_>) -> Result<()> {
        let (partition, context) = (topic.partition(partition)?, self.producer.engine.context());
        let name = || partition.topic_partition().clone();
        if !Arc::ptr_eq(&topic.engine, &self.producer.engine) {
            return Err(StoreError::invalid_name(
                topic.name(),
                "the topic and the producer belong to different stores",
            ));
        }
        partition.check_writable()?;
        let (size, batch_max) = (size_bound(record), partition.0.batch_bytes_max.load(Ordering::Relaxed));
        for (bytes, limit, property) in [
            (HEADER_LEN + size, batch_max, "max.message.bytes and segment.bytes"),
            (self.bytes + size, context.settings.transaction_bytes_max, "buffer.memory"),
        ] {
            if bytes > limit {
                return Err(StoreError::TooLarge { partition: name(), bytes, limit, property });
            }
        }
        let entry = self.writes.entry(Arc::as_ptr(&partition.0).addr());
        let write = entry.or_insert(Write { partition, batches: Vec::new(), last_bytes: batch_max });
        if write.last_bytes + size > batch_max {
            write.batches.push((BatchBuilder::new(Offset(0)), 0));
            write.last_bytes = HEADER_LEN;
        }
        let timestamp = if record.timestamp > 0 { record.timestamp } else { context.now_ms() };
        let (batch, count) = write.batches.last_mut().expect("the first record starts a batch");
        batch.push(&NewRecord { timestamp, ..*record }).map_err(AppendError::from)?;
        *count += 1;
        write.last_bytes += size;
        self.bytes += size;
        Ok(())
    }

    /// Commits, and returns when the records are durable and visible on all their partitions. Only an earlier
    /// transaction that a [`Broker`](super::Broker) client keeps open can still hide them, as in Kafka.
    ///
    /// # Errors
    /// After [`StoreError::Rejected`] or a [fenced](StoreError::is_fenced) error, nothing was committed. After any
    /// other error the transaction is either committed or aborted as a whole; reopen the store to see which.
    pub fn commit(self) -> Result<()> {
        block_on(self.commit_async())
    }

    /// Like [`commit`](Self::commit), as a future. The commit starts now and continues if the future is dropped.
    pub fn commit_async(self) -> impl Future<Output = Result<()>> + Send + 'static {
        let Self { producer: Producer { engine, id, latest }, writes, .. } = self;
        let (context, outcome) = (engine.context(), Arc::new(Promise::new()));
        let previous = std::mem::replace(&mut *latest.lock(), Arc::clone(&outcome));
        context.commits.fetch_add(1, Ordering::AcqRel);
        let running = Running { requests: engine.requests.clone(), outcome: Arc::clone(&outcome) };
        if context.check_accepting().is_ok() {
            context.executor.spawn(async move {
                running.outcome.set(match previous.wait().await.next {
                    Ok(producer) => commit::commit(&running.requests, &id, producer, writes).await,
                    Err(error) => Outcome::fatal(error),
                });
                drop(running);
            });
        }
        async move {
            let _keeps_store_open = engine;
            outcome.wait().await.result
        }
    }

    /// Discards the records, as dropping the transaction does.
    pub fn abort(self) {}
}

/// A commit in flight. It fails if it is dropped without an outcome.
struct Running {
    requests: Requests,
    outcome: Arc<Promise<Outcome>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let context = &self.requests.catalog.context;
        self.outcome.set(Outcome::fatal(context.stopped.get().unwrap_or(StoreError::Closed)));
        context.commits.fetch_sub(1, Ordering::AcqRel);
    }
}

fn size_bound(record: &NewRecord<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers = record.headers.iter().map(|(name, value)| HEADER_OVERHEAD + name.len() + len(*value));
    RECORD_OVERHEAD + len(record.key) + len(record.value) + headers.sum::<usize>()
}
