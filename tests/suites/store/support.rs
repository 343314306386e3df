//! Helpers for the `Store` tests.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::{InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, TransactionVersion};
use redrive::inspect::verify::Verify;
use redrive::store::{Broker, Producer, Store, StoreError, StoreOptions, Topic, TopicConfig, block_on};
use redrive::testing::{CrashStorage, ManualClock};
use redrive::types::Offset;
use redrive::{Clock, SystemClock};
pub(super) use redrive_tests::thread_probe::{eventually, spawn_until_blocked};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

pub(super) const DIR: &str = "/data/store";
pub(super) const STATE: &str = "__transaction_state";
pub(super) const START_MS: i64 = 1_900_000_000_000;
pub(super) const DAY_MS: i64 = 86_400_000;

pub(super) fn clock() -> Arc<ManualClock> {
    Arc::new(ManualClock::new(START_MS))
}

/// For a test that advances its clock by days between transactions. A marker in flight would otherwise time out, and its backoff
/// would never end on a clock that then stands still.
pub(super) fn with_clock_jumps(options: StoreOptions, clock: &Arc<ManualClock>) -> StoreOptions {
    options.clock(clock.clone()).set("request.timeout.ms", i32::MAX)
}

/// Few threads, and background tasks that run as often as they can.
pub(super) fn eager() -> StoreOptions {
    Store::options()
        .set("num.io.threads", 2)
        .set("log.index.size.max.bytes", 1024)
        .set("num.recovery.threads.per.data.dir", 1)
        .set("log.cleaner.dedupe.buffer.size", 1 << 16)
        .set("log.cleaner.backoff.ms", 2)
        .set("log.retention.check.interval.ms", 5)
}

pub(super) fn on(storage: &CrashStorage) -> StoreOptions {
    eager().storage(Arc::new(storage.clone()))
}

pub(super) fn in_memory() -> StoreOptions {
    on(&CrashStorage::new(0))
}

pub(super) fn with_orders(options: StoreOptions) -> Outcome<(Store, Topic)> {
    let store = options.open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(2))?;
    Ok((store, orders))
}

/// Commits a value to every partition.
pub(super) fn commit(producer: &Producer, topic: &Topic, value: &str) -> Result<(), StoreError> {
    let mut txn = producer.begin()?;
    (0..topic.partition_count()).try_for_each(|partition| txn.send(topic, partition, "key", value))?;
    txn.commit()
}

pub(super) fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

pub(super) fn values(topic: &Topic, partition: i32) -> Vec<String> {
    let records = topic.read_committed(partition, ..).expect("a partition");
    records.map(|record| text(record.expect("a record").value())).collect()
}

pub(super) fn init(broker: &Broker, id: &[u8]) -> Result<ProducerIdAndEpoch, StoreError> {
    block_on(broker.init_producer_id(Some(id), &InitProducerIdRequest::new(60_000)))
}

/// A transaction's first batch.
pub(super) fn batch(producer: ProducerIdAndEpoch, key: &str, value: &str) -> Vec<u8> {
    batch_of_keys(producer, &[key], value)
}

/// The same with a record for each key.
pub(super) fn batch_of_keys(producer: ProducerIdAndEpoch, keys: &[&str], value: &str) -> Vec<u8> {
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
    for key in keys {
        let record = NewRecord {
            timestamp: 1,
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            headers: &[],
        };
        batch.push(&record).expect("a record");
    }
    batch.build().expect("a batch")
}

/// Fails with the findings if `verify` reports an error.
pub(super) fn assert_verifies(storage: &CrashStorage, path: &str) -> Outcome {
    let report =
        Verify::open(Arc::new(storage.clone()), [path])?.run(&AtomicBool::new(false), &mut |_| {})?;
    match report.errors() {
        0 => Ok(()),
        _ => Err(format!("{path}: {:?}", Vec::from_iter(report.all_findings())).into()),
    }
}

/// Writes a transaction to partition 0 as a broker's client does, whose batches a store does not divide.
pub(super) fn client_transaction(
    store: &Store,
    topic: &Topic,
    batches: &[Vec<String>],
    value: &str,
    commits: bool,
) -> Outcome {
    let broker = store.broker();
    let producer = init(&broker, b"client")?;
    let version = TransactionVersion::V2;
    block_on(broker.add_partitions(
        b"client",
        producer,
        &PartitionSet::from_iter([(topic.name(), 0)]),
        version,
    ))?;
    let partition = topic.partition(0)?;
    let timestamp = SystemClock.now_ms();
    let mut sequence = 0;
    for keys in batches {
        let mut batch = BatchBuilder::new(Offset(0));
        batch.producer(producer.producer_id, producer.producer_epoch, sequence).transactional();
        for key in keys {
            batch.push(&NewRecord {
                timestamp,
                key: Some(key.as_bytes()),
                value: Some(value.as_bytes()),
                headers: &[],
            })?;
            sequence += 1;
        }
        block_on(block_on(broker.append(&partition, &mut batch.build()?, Some((b"client", version))))?)?;
    }
    block_on(broker.end_transaction(b"client", producer, commits, version))?;
    eventually(|| partition.offsets().last_stable_offset == partition.offsets().log_end_offset);
    Ok(())
}
