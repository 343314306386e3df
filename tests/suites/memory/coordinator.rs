//! Bytes that an idle transactional id costs in a partition that is served.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use redrive::coordinator::{ProducerIds, TransactionStateManager};
use redrive::internals::{
    CoordinatorRecord, Election, Leadership, LogState, Shard, StateManagerConfig, StateManagerSteps,
    recover_partition,
};
use redrive::io::{FileSystem, Storage};
use redrive::log::{Log, LogConfig};
use redrive::replay::{IoChoice, Replay};
use redrive::transaction_log::{TransactionMetadata, TransactionState, ValueVersion, encode_key};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tests::isolation::ran_in_child;

use crate::ALLOCATOR;

const ID_BYTES: usize = 36;

// Table sizes are powers of two, so the cost of an id depends on the load factor. A hash map doubles when it is more
// than 7/8 full, and the key index of a replay when it is more than 13/16 full.
const IDS_OF_FULLEST_HASH_MAP: usize = 57_000;
const IDS_OF_EMPTIEST_HASH_MAP: usize = 58_000;
const IDS_OF_EMPTIEST_KEY_INDEX: usize = 110_000;
const ID_COUNTS: [usize; 3] = [IDS_OF_FULLEST_HASH_MAP, IDS_OF_EMPTIEST_HASH_MAP, IDS_OF_EMPTIEST_KEY_INDEX];

struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

fn transactional_id(number: usize) -> String {
    format!("{number:0ID_BYTES$}")
}

/// Appends a completed transaction for each of `ids` ids.
fn write(log: &Log, ids: usize) {
    let metadata = TransactionMetadata {
        producer_id: ProducerId(4000),
        producer_epoch: 7,
        transaction_timeout_ms: 60_000,
        state: TransactionState::CompleteCommit,
        partitions: Some(Vec::new()),
        last_update_timestamp_ms: 1,
        start_timestamp_ms: 1,
        previous_producer_id: ProducerId(4000),
        next_producer_id: ProducerId::NONE,
        next_producer_epoch: -1,
        client_transaction_version: 2,
        unknown_tagged_fields: Vec::new(),
    };
    let mut value = Vec::new();
    metadata.encode(ValueVersion::V1, &mut value).expect("a value");

    for first in (0..ids).step_by(1000) {
        let keys = (first..ids.min(first + 1000)).map(|id| {
            let mut key = Vec::new();
            encode_key(transactional_id(id).as_bytes(), &mut key).expect("a key");
            key
        });
        let keys: Vec<_> = keys.collect();
        let records = keys.iter().map(|key| CoordinatorRecord { timestamp_ms: 1, key, value: Some(&value) });
        log.append_as_coordinator(records, 0, 1).expect("an append");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

fn log_with_ids(root: &Path, ids: usize) -> Arc<Log> {
    let partition = TopicPartition::new("__transaction_state", 0);
    let storage = Arc::new(FileSystem) as Arc<dyn Storage>;
    let directory = root.join("__transaction_state-0");
    let state = LogState::default();
    let log = recover_partition(storage, &directory, partition, LogConfig::default(), &state);
    let log = Arc::new(log.expect("a log").0);
    write(&log, ids);
    log
}

#[test]
fn an_idle_id_stays_within_its_memory_bound_after_an_election() {
    if ran_in_child() {
        return;
    }

    for ids in ID_COUNTS {
        let dir = tempfile::tempdir().expect("a directory");
        let log = log_with_ids(dir.path(), ids);

        for io in [IoChoice::Auto, IoChoice::Pread] {
            let count = NonZero::<u32>::MIN;
            let producer_ids = Arc::new(Counter(AtomicI64::new(1)));
            let manager = TransactionStateManager::without_coordinator(
                count,
                producer_ids,
                StateManagerConfig::default(),
            );

            let before = ALLOCATOR.current_usage();
            let election = Election::new(Arc::clone(&log), 0, count).expect("an election");
            manager.become_leader(Election { replay: election.replay.io(io), ..election }).expect("elected");
            let shard = manager.next_load(1).expect("a load").run().expect("loaded").expect("served");
            let bytes = ALLOCATOR.current_usage().saturating_sub(before) + shard.map_bytes();
            println!("{ids} ids after an election, {io:?}: {} bytes each", bytes / ids);
            assert!((8 * ids..=24 * ids).contains(&bytes), "{ids} ids, {io:?}: {bytes} bytes");
            assert!(shard.describe(transactional_id(ids / 2).as_bytes()).expect("the leader").is_some());
        }
    }
}

#[test]
fn an_idle_id_stays_within_its_memory_bound_in_a_shard_built_from_a_replay() {
    if ran_in_child() {
        return;
    }

    for ids in ID_COUNTS {
        let dir = tempfile::tempdir().expect("a directory");
        let log = log_with_ids(dir.path(), ids);

        let loaded = Replay::open(Arc::new(FileSystem), [dir.path()]).expect("a root");
        let loaded = Arc::clone(&loaded.run().expect("a load").partitions[0]);
        // The map is mapped memory, which the allocator does not count.
        let map = loaded.map().expect("loaded").bytes();

        let before = ALLOCATOR.current_usage();
        let producer_ids = Arc::new(Counter(AtomicI64::new(1)));
        let leadership = Leadership::new(0);
        let shard = Shard::new(Arc::clone(&log), loaded, leadership, producer_ids, 1).expect("a shard");
        let bytes = ALLOCATOR.current_usage().saturating_sub(before) + map;
        println!("{ids} ids: {} bytes each", bytes / ids);
        assert!((8 * ids..=32 * ids).contains(&bytes), "{ids} ids: {bytes} bytes");
        assert!(shard.describe(transactional_id(ids / 2).as_bytes()).expect("the leader").is_some());
    }
}
