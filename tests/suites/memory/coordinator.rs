//! Bytes that an idle transactional id costs in a partition that is served.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use redrive::coordinator::{
    Election, IdleValues, Leadership, ProducerIds, Shard, StateManagerConfig, TransactionStateManager,
};
use redrive::internals::CoordinatorRecord;
use redrive::io::{FileSystem, Storage};
use redrive::log::{Log, LogConfig, LogState};
use redrive::replay::{IoChoice, Replay};
use redrive::transaction_log::{TransactionMetadata, TransactionState, ValueVersion, encode_key};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tests::isolation::ran_in_child;

use crate::ALLOCATOR;

struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

/// Appends a completed transaction for each of `ids` ids of 36 bytes.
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
            encode_key(format!("{id:036}").as_bytes(), &mut key).expect("a key");
            key
        });
        let keys: Vec<_> = keys.collect();
        let records = keys.iter().map(|key| CoordinatorRecord { timestamp_ms: 1, key, value: Some(&value) });
        log.append_coordinator_records(records, 0, 1).expect("an append");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

#[test]
fn an_idle_id_stays_within_its_memory_bound() {
    if ran_in_child() {
        return;
    }

    // Table sizes are powers of two, so try the highest and the lowest load factor.
    for ids in [57_000, 58_000, 110_000] {
        let dir = tempfile::tempdir().expect("a directory");
        let partition = TopicPartition::new("__transaction_state", 0);
        let storage = Arc::new(FileSystem) as Arc<dyn Storage>;
        let directory = dir.path().join("__transaction_state-0");
        let state = LogState::default();
        let log = Log::open(Arc::clone(&storage), &directory, partition, LogConfig::default(), &state);
        let log = Arc::new(log.expect("a log").0);
        write(&log, ids);

        // A partition that the state manager loads after an election.
        for io in [IoChoice::Auto, IoChoice::Pread] {
            let count = NonZero::<u32>::MIN;
            let producer_ids = Arc::new(Counter(AtomicI64::new(1)));
            let manager = TransactionStateManager::new(count, producer_ids, StateManagerConfig::default());

            let before = ALLOCATOR.current_usage();
            let election = Election::new(Arc::clone(&log), 0, count).expect("an election");
            manager.become_leader(Election { replay: election.replay.io(io), ..election }).expect("elected");
            let shard = manager.next_load(1).expect("a load").run().expect("loaded").expect("served");
            let bytes = ALLOCATOR.current_usage().saturating_sub(before) + shard.map_bytes();
            println!("{ids} ids after an election, {io:?}: {} bytes each", bytes / ids);
            assert!((8 * ids..=24 * ids).contains(&bytes), "{ids} ids, {io:?}: {bytes} bytes");
            assert!(shard.describe(format!("{:036}", ids / 2).as_bytes()).expect("the leader").is_some());
        }

        // A shard that is built from a replay. Each mode has its limit in bytes per id.
        for (idle_values, limit) in [(IdleValues::InLog, 32), (IdleValues::Decoded, 160)] {
            let loaded = Replay::open(Arc::clone(&storage), [dir.path() as &Path]).expect("a root");
            let loaded = Arc::clone(&loaded.run().expect("a load").partitions[0]);
            // The map is mapped memory, which the allocator does not count.
            let map = loaded.map().expect("loaded").bytes();

            let before = ALLOCATOR.current_usage();
            let producer_ids = Arc::new(Counter(AtomicI64::new(1)));
            let leadership = Leadership { idle_values, ..Leadership::new(0) };
            let shard = Shard::new(Arc::clone(&log), loaded, leadership, producer_ids, 1).expect("a shard");
            let allocated = ALLOCATOR.current_usage().saturating_sub(before);
            let bytes = match idle_values {
                IdleValues::InLog => allocated + map,
                // With the bytes of the ids themselves.
                IdleValues::Decoded => allocated - 36 * ids,
            };
            println!("{ids} ids, {idle_values:?}: {} bytes each", bytes / ids);
            assert!(bytes <= limit * ids && bytes >= 8 * ids, "{ids} ids, {idle_values:?}: {bytes} bytes");
            assert!(shard.describe(format!("{:036}", ids / 2).as_bytes()).expect("the leader").is_some());
        }
    }
}
