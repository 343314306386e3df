//! `Subject`, the interface through which the YCSB workloads use an engine, and redrive's two implementations of it.
//! One increments a value in an optimistic transaction, and the other under a lock.

use std::path::Path;
use std::sync::Mutex;

use redrive::{Producer, Store, Table, Topic, TopicConfig};

use crate::scenarios::engines::{Key, Record};
use crate::suite::Outcome;

pub(super) const THREADS_MAX: usize = 8;
const LOCKS: usize = 1024;

/// An engine with default options. Every write is durable when it returns.
pub(super) trait Subject: Sync {
    fn write(&self, thread: usize, records: &[Record]) -> Outcome;
    /// Returns a key's latest value. It is copied, so that a value in a mapped file is really read.
    fn read(&self, key: &Key) -> Outcome<Vec<u8>>;
    /// Replaces a value by the [incremented] one, and loses no concurrent increment.
    fn increment(&self, thread: usize, key: &Key) -> Outcome;
}

pub(super) const MISSING: &str = "a key has no value";

/// The counter in a value's first eight bytes.
pub(super) fn counter(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

pub(super) fn incremented(value: &[u8]) -> Vec<u8> {
    [&counter(value).wrapping_add(1).to_be_bytes(), &value[8..]].concat()
}

/// A store that increments with `Producer::transact`, which detects conflicts and retries.
pub(super) struct Redrive {
    table: Table,
    topic: Topic,
    /// A producer for each thread, because only the commits of different ids share a sync.
    producers: Vec<Producer>,
}

impl Redrive {
    pub(super) fn open(dir: &Path) -> Outcome<Self> {
        let store = Store::open(dir)?;
        let topic = store.topic("users", TopicConfig::partitions(1).compacted())?;
        let producers = (0..THREADS_MAX).map(|thread| store.producer(&format!("thread-{thread}")));
        Ok(Self { table: topic.table()?, topic, producers: producers.collect::<Result<_, _>>()? })
    }
}

impl Subject for Redrive {
    fn write(&self, thread: usize, records: &[Record]) -> Outcome {
        let mut txn = self.producers[thread].begin()?;
        records.iter().try_for_each(|(key, value)| txn.send(&self.topic, 0, key, value))?;
        Ok(txn.commit()?)
    }

    fn read(&self, key: &Key) -> Outcome<Vec<u8>> {
        Ok(self.table.get(key)?.ok_or(MISSING)?.to_vec())
    }

    fn increment(&self, thread: usize, key: &Key) -> Outcome {
        self.producers[thread].transact(|txn| {
            let value = txn.get(&self.table, key)?.ok_or(MISSING)?;
            Ok(txn.send(&self.topic, 0, key, incremented(&value))?)
        })
    }
}

/// A store that increments under the program's own locks. A key's lock is held from before the read until the commit
/// has returned.
pub(super) struct WithLocks {
    store: Redrive,
    locks: Vec<Mutex<()>>,
}

impl WithLocks {
    pub(super) fn open(dir: &Path) -> Outcome<Self> {
        Ok(Self { store: Redrive::open(dir)?, locks: (0..LOCKS).map(|_| Mutex::default()).collect() })
    }
}

impl Subject for WithLocks {
    fn write(&self, thread: usize, records: &[Record]) -> Outcome {
        self.store.write(thread, records)
    }

    fn read(&self, key: &Key) -> Outcome<Vec<u8>> {
        self.store.read(key)
    }

    fn increment(&self, thread: usize, key: &Key) -> Outcome {
        let lock = &self.locks[u128::from_be_bytes(*key) as usize % LOCKS];
        let _held = lock.lock().map_err(|_| "a thread has panicked")?;
        let value = self.store.table.get(key)?.ok_or(MISSING)?;
        self.write(thread, &[(*key, incremented(&value))])
    }
}
