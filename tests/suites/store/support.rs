//! Helpers for the `Store` tests.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Waker};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::{InitProducerIdRequest, ProducerIdAndEpoch, TransactionVersion};
use redrive::internals::verify::Verify;
use redrive::internals::{LogState, recover_partition};
use redrive::log::{LeaderRequest, LogConfig};
use redrive::store::{
    Broker, Partition, Producer, Store, StoreError, StoreOptions, Topic, TopicConfig, block_on,
};
use redrive::testing::{CrashStorage, ManualClock};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::client::transactional_batch;
pub(super) use redrive_tests::thread_probe::{eventually, spawn_until_blocked};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The store's directory on a simulated disk.
pub(super) const DIR: &str = "/data/store";
pub(super) const STATE: &str = "__transaction_state";
/// The time at which each [`clock`] starts.
pub(super) const START_MS: i64 = 1_900_000_000_000;
pub(super) const DAY_MS: i64 = 86_400_000;

// The two ways to end a client's transaction.
pub(super) const COMMIT: bool = true;
pub(super) const ABORT: bool = false;

/// As a high watermark, this acknowledges all that the log has.
pub(super) const LOG_END: Offset = Offset(i64::MAX);

/// A value of this size makes a *large commit*, whose records bypass the journal and are appended over time.
pub(super) const LARGE_COMMIT_BYTES: usize = 300_000;

/// A clock that stands still until the test advances it.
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

/// The [`eager`] options on a simulated disk.
pub(super) fn on(storage: &CrashStorage) -> StoreOptions {
    eager().storage(Arc::new(storage.clone()))
}

/// Like [`on`], but no periodic task writes, because the clock stands still.
pub(super) fn quiet(storage: &CrashStorage) -> StoreOptions {
    on(storage).clock(clock())
}

/// The [`eager`] options on a new simulated disk.
pub(super) fn in_memory() -> StoreOptions {
    on(&CrashStorage::new(0))
}

/// Opens a store with the topic `orders`, which has two partitions.
pub(super) fn with_orders(options: StoreOptions) -> Outcome<(Store, Topic)> {
    let store = options.open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(2))?;
    Ok((store, orders))
}

/// Commits a value to every partition.
pub(super) fn commit(producer: &Producer, topic: &Topic, value: &str) -> Result<(), StoreError> {
    let mut txn = producer.begin()?;
    for partition in 0..topic.partition_count() {
        txn.send(topic, partition, "key", value)?;
    }
    txn.commit()
}

/// A key or value as text. A null one is empty.
pub(super) fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

/// The committed values of a partition, in the order of their offsets.
pub(super) fn values(topic: &Topic, partition: i32) -> Vec<String> {
    let records = topic.read_committed(partition, ..).expect("a partition");
    records.map(|record| text(record.expect("a record").value())).collect()
}

/// The [`values`] of a topic that must exist already.
pub(super) fn values_of(store: &Store, name: &str, partition: i32) -> Outcome<Vec<String>> {
    let topic = store.get_topic(name).ok_or_else(|| format!("no topic {name}"))?;
    Ok(values(&topic, partition))
}

/// Waits until `attempt` gives a value.
pub(super) fn eventually_some<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut found = None;
    eventually(|| {
        found = attempt();
        found.is_some()
    });
    found.expect("a value")
}

/// The files that this process has open.
pub(super) fn open_files() -> Vec<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").expect("procfs").flatten();
    descriptors.filter_map(|descriptor| descriptor.path().read_link().ok()).collect()
}

/// Flips bits of one byte of a real file in place, so that an open store sees the change through its mapping.
pub(super) fn flip_in_file(path: &Path, position: usize, bits: u8) -> Outcome {
    let file = fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, position as u64)?;
    Ok(file.write_all_at(&[byte[0] ^ bits], position as u64)?)
}

/// Runs a future until it has to wait.
pub(super) fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Sends InitProducerId for a transactional id, with a transaction timeout of a minute. It works in any store.
pub(super) fn init(broker: &Broker, id: &[u8]) -> Result<ProducerIdAndEpoch, StoreError> {
    let broker = broker.with_abortable_transactions();
    block_on(broker.init_producer_id(Some(id), &InitProducerIdRequest::new(60_000)))
}

/// A batch of one record without a key or a producer.
pub(super) fn plain_batch(value: &str) -> Outcome<Vec<u8>> {
    let record = NewRecord { timestamp: START_MS, value: Some(value.as_bytes()), ..NewRecord::default() };
    Ok(BatchBuilder::new(Offset(0)).push(&record)?.build()?)
}

/// A transaction's first batch.
pub(super) fn batch(producer: ProducerIdAndEpoch, key: &str, value: &str) -> Vec<u8> {
    transactional_batch(producer, 0, 1, &[key], value)
}

/// Opens one log as a broker or an older release does, and appends a record if there is a value.
/// Neither of them reads the journal or the record of topic changes.
pub(super) fn open_elsewhere(storage: &CrashStorage, topic: &str, value: Option<&str>) -> Outcome {
    let name = TopicPartition::new(topic, 0);
    let config = LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
    let path = Path::new(DIR).join(name.to_string());
    let (log, _) = recover_partition(Arc::new(storage.clone()), &path, name, config, &LogState::default())?;

    if let Some(value) = value {
        let mut batch = BatchBuilder::new(Offset(0));
        batch.push(&NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() })?;
        log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(0, 0))?;
    }
    Ok(log.close()?)
}

/// Appends a batch to the transaction of a broker's client, and waits for its acknowledgement.
pub(super) fn append_as_client(
    broker: &Broker,
    partition: &Partition,
    batch: &mut [u8],
    id: &[u8],
    version: TransactionVersion,
) -> Result<(), StoreError> {
    let ack = block_on(broker.append(partition, batch, Some((id, version))))?;
    block_on(ack)?;
    Ok(())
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
