//! A store with one table, for the tests of transactions that read.

use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use redrive::TransactionVersion::V2;
use redrive::testing::CrashStorage;
use redrive::{
    Producer, ProducerIdAndEpoch, Result, Store, StoreError, StoreOptions, Table, Topic, TopicConfig,
    Transaction, block_on,
};

use super::hooked::hooked;
use super::support::{
    DIR, LARGE_COMMIT_BYTES, Outcome, append_as_client, batch, eventually, in_memory, init, text,
};

pub(super) struct Shop {
    pub(super) store: Store,
    /// Compacted, with two partitions.
    pub(super) stock: Topic,
    pub(super) table: Table,
    producers: AtomicUsize,
}

/// The partition of a key, by its first letter: `x`, `b` and `d` are in partition 0, and `y`, `a` and `c` in partition 1.
pub(super) fn partition(key: &str) -> i32 {
    i32::from(key.as_bytes()[0] % 2)
}

#[track_caller]
pub(super) fn assert_conflict<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    match result {
        Err(StoreError::Conflict { topic, key }) => {
            assert_eq!(topic, "stock");
            assert_eq!(text(Some(&key)), expected);
        }
        other => panic!("no conflict on {expected}: {other:?}"),
    }
}

impl Shop {
    /// `x` is 10 and `y` is 20.
    pub(super) fn new() -> Outcome<Self> {
        Self::with(in_memory())
    }

    pub(super) fn with(options: StoreOptions) -> Outcome<Self> {
        let store = options.open(DIR)?;
        let stock = store.topic("stock", TopicConfig::partitions(2).compacted())?;
        let shop = Self { table: stock.table()?, store, stock, producers: AtomicUsize::new(0) };
        shop.set(&[("x", "10"), ("y", "20")])?;
        Ok(shop)
    }

    /// A producer with a new transactional id.
    pub(super) fn producer(&self) -> Result<Producer> {
        self.store.producer(&format!("clerk-{}", self.producers.fetch_add(1, SeqCst)))
    }

    pub(super) fn begin(&self) -> Result<Transaction> {
        self.producer()?.begin()
    }

    /// Reads a key in a transaction. A key without a value gives the empty string.
    pub(super) fn get(&self, txn: &mut Transaction, key: &str) -> Result<String> {
        Ok(text(txn.get(&self.table, key)?.as_deref()))
    }

    pub(super) fn put(&self, txn: &mut Transaction, key: &str, value: &str) -> Result<()> {
        txn.send(&self.stock, partition(key), key, value)
    }

    /// Adds to the number of a key, and returns the sum.
    pub(super) fn add(&self, txn: &mut Transaction, key: &str, amount: i64) -> Result<i64> {
        let sum = self.get(txn, key)?.parse().unwrap_or(0) + amount;
        self.put(txn, key, &sum.to_string()).map(|()| sum)
    }

    /// Makes a transaction a large one.
    pub(super) fn pad(&self, txn: &mut Transaction) -> Result<()> {
        self.put(txn, "padding", &"-".repeat(LARGE_COMMIT_BYTES))
    }

    /// Commits without reading.
    pub(super) fn set(&self, records: &[(&str, &str)]) -> Result<()> {
        let mut txn = self.begin()?;
        for (key, value) in records {
            self.put(&mut txn, key, value)?;
        }
        txn.commit()
    }

    /// The committed values of `x` and `y`.
    pub(super) fn values(&self) -> [String; 2] {
        ["x", "y"].map(|key| text(self.table.get(key).expect("a table").as_deref()))
    }

    /// Writes a record in a transaction of a broker's client, which stays open.
    pub(super) fn open_as_client(&self, key: &str, value: &str) -> Result<ProducerIdAndEpoch> {
        let broker = self.store.broker();
        let producer = init(&broker, b"client")?;
        let partition = self.stock.partition(partition(key))?;
        append_as_client(&broker, &partition, &mut batch(producer, key, value), b"client", V2)?;
        Ok(producer)
    }

    /// Ends that transaction, and waits for its marker.
    pub(super) fn end_as_client(&self, producer: ProducerIdAndEpoch, commits: bool) -> Result<()> {
        block_on(self.store.broker().end_transaction(b"client", producer, commits, V2))?;
        for number in 0..2 {
            let partition = self.stock.partition(number)?;
            let end = partition.offsets().log_end_offset;
            eventually(|| partition.offsets().last_stable_offset >= end);
        }
        Ok(())
    }
}

/// Holds or fails the syncs of the journal.
#[derive(Default)]
pub(super) struct JournalSyncs {
    count: AtomicUsize,
    /// Syncs wait for this lock, and then fail if it has an error.
    pub(super) gate: Mutex<Option<io::ErrorKind>>,
}

impl JournalSyncs {
    pub(super) fn shop() -> Outcome<(Shop, Arc<Self>)> {
        let syncs = Arc::new(Self::default());
        let shared = Arc::clone(&syncs);
        let options = hooked(&CrashStorage::new(0), move |call, path| {
            if !call.starts_with("sync") || !path.to_string_lossy().contains("redrive-journal") {
                return Ok(());
            }
            shared.count.fetch_add(1, SeqCst);
            shared.gate.lock().expect("a gate").map_or(Ok(()), |kind| Err(kind.into()))
        });

        // The cleaner would roll segments, which syncs the journal too.
        Ok((Shop::with(options.set("log.cleaner.threads", 0))?, syncs))
    }

    /// Starts a call, and waits until a sync has begun.
    pub(super) fn after_next<T>(&self, start: impl FnOnce() -> T) -> T {
        let before = self.count.load(SeqCst);
        let started = start();
        eventually(|| self.count.load(SeqCst) > before);
        started
    }
}
