//! Uses all five parts on one directory, new or not: `cargo run --example log [DIRECTORY]`

use std::{error::Error, num::NonZero, path::Path, sync::Arc, time::Duration};

use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::compaction::{LogCleaner, LogCleanerConfig};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, LeaderRequest, Log, LogConfig, MarkerRequest};
use redrive::log_dir::{LogDir, LogManager, OpenOptions};
use redrive::transaction_log::{
    TRANSACTION_STATE_TOPIC, TransactionMetadata, TransactionState, ValueVersion, encode_key,
};
use redrive::{Clock, FetchLimits, Isolation, Offset, ProducerId, SystemClock, TopicPartition};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const LEADER_EPOCH: i32 = 0;
const NO_BROKER_EPOCH: i64 = -1;
const PRODUCER: ProducerId = ProducerId(7);

fn main() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let path = std::env::args_os().nth(1).unwrap_or(temporary.path().into());
    println!("committed values: {:?}", run(path.as_ref())?);
    Ok(())
}

/// Commits one value and aborts another. Returns the values that a consumer sees before the cleaner has run.
pub(crate) fn run(path: &Path) -> Result<Vec<String>> {
    let now_ms = SystemClock.now_ms();
    let compacted = LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        min_cleanable_dirty_ratio: 0.0, // Compact at every start, however little is new.
        ..LogConfig::default()
    };

    // Open the directory, and refuse a log that has lost segments.
    let config = &|_: &TopicPartition| compacted.clone();
    let options =
        OpenOptions { threads: NonZero::<usize>::MIN, config, may_reset: false, now_ms, progress: None };
    let found = LogDir::open_or_create(Arc::new(FileSystem), path)?;
    let (manager, _) =
        LogManager::open_checked(Arc::new(FileSystem), path, &options, &|log| found.check_complete(log))?;
    if let Some(error) = manager.failed().values().next() {
        return Err(error.to_string().into());
    }
    let create = |topic| manager.create(&TopicPartition::new(topic, 0), None, compacted.clone(), now_ms);
    let states = create(TRANSACTION_STATE_TOPIC)?; // A replay needs this topic.
    let stock = create("stock")?;

    // Replay the coordinator's state, and give the producer its next epoch. `get` fails if the partition was refused.
    let epoch = match redrive::replay(path)?.run()?.get("billing")? {
        Some(entry) => entry.metadata()?.producer_epoch + 1,
        None => 0,
    };
    store_epoch(&states, epoch, now_ms)?;
    if !stock.ongoing_transactions().is_empty() {
        end_transaction(&stock, epoch, false, now_ms)?; // A crash has left it open.
    }

    // Append two transactions. With replicas, the high watermark would wait for them.
    for (sequence, committed) in [(0, true), (1, false)] {
        let value = format!("epoch {epoch}, sequence {sequence}");
        let record = NewRecord {
            timestamp: now_ms,
            key: Some(b"apples"),
            value: Some(value.as_bytes()),
            headers: &[],
        };
        let mut batch = BatchBuilder::new(Offset(0));
        append(&stock, batch.producer(PRODUCER, epoch, sequence).transactional().push(&record)?, now_ms)?;
        end_transaction(&stock, epoch, committed, now_ms)?;
    }
    stock.sync()?;
    stock.update_high_watermark(stock.log_end_offset())?;
    let values = read_committed(&stock)?;

    // Compact in the background. The cleaner skips the active segment, so start a new one.
    stock.roll(now_ms)?;
    let manager = Arc::new(manager);
    let cleaner =
        LogCleaner::start(vec![Arc::clone(&manager)], LogCleanerConfig::default(), || SystemClock.now_ms())?;
    while manager.cleaner_offset(stock.topic_partition()) < Some(stock.log_end_offset()) {
        if let Some(failure) = cleaner.metrics().uncleanable.values().next() {
            return Err(format!("compaction failed: {failure:?}").into());
        }
        std::thread::sleep(Duration::from_millis(10));
    }

    // `close` needs the manager itself, and `stop` drops the cleaner's reference to it.
    cleaner.stop();
    Arc::into_inner(manager).ok_or("the manager is still shared")?.close(NO_BROKER_EPOCH)?;
    Ok(values)
}

fn append(log: &Log, batch: &BatchBuilder, now_ms: i64) -> Result<()> {
    let request = LeaderRequest::new(LEADER_EPOCH, now_ms);
    log.append_as_leader(&mut batch.build()?, &request)?.ok_or("no whole batch")?;
    Ok(())
}

fn end_transaction(log: &Log, producer_epoch: i16, committed: bool, now_ms: i64) -> Result<()> {
    let end = EndTransactionMarker { committed, coordinator_epoch: 0 };
    let marker = TransactionMarker { producer_id: PRODUCER, producer_epoch, end };
    let markers = [MarkerRequest { marker, transaction_version: 0 }];
    for result in log.append_markers(&markers, LEADER_EPOCH, now_ms)?.results {
        result?; // A rejected marker leaves its transaction open.
    }
    Ok(())
}

fn read_committed(log: &Log) -> Result<Vec<String>> {
    let mut values = Vec::new();
    let mut next = log.log_start_offset();
    loop {
        // The bytes are a part of one mapped segment. `records` skips the aborted records and the markers.
        let fetched = log.fetch(next, &FetchLimits::default(), Isolation::ReadCommitted)?;
        if fetched.bytes.is_empty() {
            return Ok(values);
        }
        let mut records = fetched.records();
        while let Some(record) = records.next()? {
            values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
        }
        next = records.next_offset();
    }
}

/// Writes the record of InitProducerId. A real coordinator also records each step of a transaction.
fn store_epoch(states: &Log, producer_epoch: i16, now_ms: i64) -> Result<()> {
    let metadata = TransactionMetadata {
        producer_id: PRODUCER,
        producer_epoch,
        transaction_timeout_ms: 60_000,
        state: TransactionState::Empty,
        partitions: None,
        last_update_timestamp_ms: now_ms,
        start_timestamp_ms: -1,
        previous_producer_id: ProducerId(-1),
        next_producer_id: ProducerId(-1),
        next_producer_epoch: -1,
        client_transaction_version: 0,
        unknown_tagged_fields: Vec::new(),
    };
    let mut key = Vec::new();
    encode_key(b"billing", &mut key)?;
    let mut value = Vec::new();
    metadata.encode(ValueVersion::V0, &mut value)?;

    let record = NewRecord { timestamp: now_ms, key: Some(&key), value: Some(&value), headers: &[] };
    append(states, BatchBuilder::new(Offset(0)).push(&record)?, now_ms)?;
    states.sync()?;
    states.update_high_watermark(states.log_end_offset())?;
    Ok(())
}
