//! A small in-memory `__transaction_state` topic, and a state manager for it.

use std::num::NonZero;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{self, Receiver};

use redrive::coordinator::{
    CoordinatorConfig, CoordinatorError, InitProducerIdRequest, ProducerIdAndEpoch, ProducerIds,
    TransactionStateManager, TransactionVersion,
};
use redrive::internals::{
    CoordinatorRecord, Election, Leadership, LogState, PartitionLoad, Reply, Shard, StateManagerConfig,
    StateManagerSteps, recover_partition,
};
use redrive::log::{Log, LogConfig};
use redrive::replay::Replay;
use redrive::testing::MemoryStorage;
use redrive::transaction_log::{
    TopicPartitions, TransactionMetadata, TransactionState, ValueVersion, encode_key, partition_for,
};
use redrive::types::{ProducerId, TopicPartition};

use crate::harness::{Answer, LOADED_ID, NOW, SEGMENT, TRANSACTION_TIMEOUT_MS};

/// Allocates producer ids from 10 upwards.
pub(crate) struct Counter(AtomicI64);

impl Default for Counter {
    fn default() -> Self {
        Self(AtomicI64::new(10))
    }
}

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

/// The partitions of the topic, all on one broker.
pub(crate) struct Topic {
    pub(crate) memory: MemoryStorage,
    pub(crate) logs: Vec<Arc<Log>>,
}

/// A state manager with its topic.
pub(crate) struct ManagerFixture {
    topic: Topic,
    pub(crate) manager: TransactionStateManager,
}

impl Deref for ManagerFixture {
    type Target = Topic;

    fn deref(&self) -> &Topic {
        &self.topic
    }
}

/// Opens a log in `/logs`.
pub(crate) fn open_log(
    memory: &MemoryStorage,
    partition: TopicPartition,
    config: LogConfig,
    now_ms: i64,
) -> Arc<Log> {
    let directory = Path::new("/logs").join(partition.to_string());
    let state = LogState { now_ms, ..LogState::default() };
    let opened = recover_partition(Arc::new(memory.clone()), &directory, partition, config, &state);
    Arc::new(opened.expect("a log").0)
}

fn open(memory: &MemoryStorage, number: i32) -> Arc<Log> {
    open_log(memory, TopicPartition::new("__transaction_state", number), LogConfig::default(), NOW)
}

pub(crate) fn key_bytes(id: &str) -> Vec<u8> {
    let mut key = Vec::new();
    encode_key(id.as_bytes(), &mut key).expect("a key");
    key
}

pub(crate) fn value_bytes(value: &TransactionMetadata) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(ValueVersion::V1, &mut bytes).expect("a value");
    bytes
}

impl Topic {
    pub(crate) fn new(partition_count: u32) -> Self {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        let logs = (0..partition_count as i32).map(|number| open(&memory, number)).collect();
        Self { memory, logs }
    }

    pub(crate) fn partition_count(&self) -> NonZero<u32> {
        NonZero::new(self.logs.len() as u32).expect("partitions")
    }

    /// Reopens a log, as after a disk error.
    pub(crate) fn reopen(&mut self, partition: i32) {
        self.logs[partition as usize] = open(&self.memory, partition);
    }

    /// Returns the first id that hashes to a partition.
    pub(crate) fn id(&self, partition: i32) -> String {
        self.ids(partition).next().expect("some id has the hash")
    }

    /// Returns the endless sequence of ids that hash to a partition.
    pub(crate) fn ids(&self, partition: i32) -> impl Iterator<Item = String> + use<> {
        let count = self.partition_count();
        let ids = (0..).map(|number| format!("id-{number}"));
        ids.filter(move |id| partition_for(id.as_bytes(), count) == partition)
    }

    /// Appends and replicates a record for the partition's first id, in leader epoch 0.
    pub(crate) fn write(&self, partition: i32, state: TransactionState, partitions: &[i32]) {
        self.write_value(partition, &self.id(partition), &value(state, partitions), 0);
    }

    pub(crate) fn write_value(
        &self,
        partition: i32,
        id: &str,
        value: &TransactionMetadata,
        leader_epoch: i32,
    ) {
        let record =
            CoordinatorRecord { timestamp_ms: NOW, key: &key_bytes(id), value: Some(&value_bytes(value)) };
        let log = &self.logs[partition as usize];
        log.append_as_coordinator([record], leader_epoch, NOW).expect("an append");
        self.replicate(partition);
    }

    pub(crate) fn replicate(&self, partition: i32) {
        let log = &self.logs[partition as usize];
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    }

    /// Corrupts the first record of partition 0. Once that is superseded, only a full replay notices.
    pub(crate) fn damage_first_record(&self) {
        let mut bytes = self.memory.content(SEGMENT).expect("a segment");
        bytes[70] ^= 1;
        self.memory.write(SEGMENT, bytes);
    }

    pub(crate) fn election(&self, partition: i32, epoch: i32) -> Election {
        let leadership = Leadership {
            epoch,
            transaction_version: TransactionVersion::V2,
            config: CoordinatorConfig::default(),
        };
        Election {
            log: Arc::clone(&self.logs[partition as usize]),
            leadership,
            partition_count: self.partition_count(),
            replay: Replay::open(Arc::new(self.memory.clone()), ["/logs"]).expect("a log directory"),
        }
    }
}

impl ManagerFixture {
    /// Creates a manager for two partitions.
    pub(crate) fn new() -> Self {
        Self::with(2, StateManagerConfig::default())
    }

    pub(crate) fn with(partition_count: u32, config: StateManagerConfig) -> Self {
        let topic = Topic::new(partition_count);
        let count = topic.partition_count();
        let manager =
            TransactionStateManager::without_coordinator(count, Arc::new(Counter::default()), config);
        Self { topic, manager }
    }

    /// Reopens a log, as after a disk error.
    pub(crate) fn reopen(&mut self, partition: i32) {
        self.topic.reopen(partition);
    }

    /// Returns whether the election takes effect.
    pub(crate) fn elect(&self, partition: i32, epoch: i32) -> bool {
        self.manager.become_leader(self.election(partition, epoch)).expect("a partition of the topic")
    }

    /// Elects the broker and takes the queued load without running it.
    pub(crate) fn start_load(&self, partition: i32, epoch: i32) -> PartitionLoad<'_> {
        assert!(self.elect(partition, epoch));
        let load = self.manager.next_load(NOW).expect("a partition waits");
        assert_eq!(load.partition(), partition);
        load
    }

    pub(crate) fn load(&self, partition: i32, epoch: i32) -> Arc<Shard> {
        self.start_load(partition, epoch).run().expect("a load").expect("a served partition")
    }

    /// Returns the error that a request for this partition gets, or `None` if the partition is served.
    pub(crate) fn error(&self, partition: i32) -> Option<CoordinatorError> {
        self.manager.shard(Some(self.id(partition).as_bytes())).err()
    }

    /// Returns the state of the partition's first id.
    pub(crate) fn state(&self, shard: &Shard, partition: i32) -> Option<TransactionState> {
        let found = shard.describe(self.id(partition).as_bytes()).expect("the leader");
        found.map(|transaction| transaction.state())
    }
}

/// Returns a request's callback, and the receiver of its response.
pub(crate) fn reply() -> (Reply, Receiver<Answer>) {
    let (sender, receiver) = mpsc::channel();
    (Box::new(move |answer| sender.send(answer).unwrap_or_default()), receiver)
}

/// Sends InitProducerId with the client's previous producer.
pub(crate) fn send_init(
    shard: &Shard,
    id: &str,
    producer: ProducerIdAndEpoch,
    now_ms: i64,
) -> Receiver<Answer> {
    let request = InitProducerIdRequest { producer, ..InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS) };
    let (reply, answer) = reply();
    shard.init_producer_id(id.as_bytes(), &request, now_ms, reply);
    answer
}

/// Sends the InitProducerId of a new producer instance at [`NOW`].
pub(crate) fn init(shard: &Shard, id: &str) -> Receiver<Answer> {
    send_init(shard, id, ProducerIdAndEpoch::NONE, NOW)
}

/// Returns a record value of the producer [`LOADED_ID`] in epoch 1, with these partitions of `orders`.
pub(crate) fn value(state: TransactionState, partitions: &[i32]) -> TransactionMetadata {
    let topics = TopicPartitions {
        topic: b"orders".to_vec(),
        partition_ids: partitions.to_vec(),
        unknown_tagged_fields: Vec::new(),
    };
    let topics = if partitions.is_empty() { Vec::new() } else { vec![topics] };
    TransactionMetadata {
        producer_id: ProducerId(LOADED_ID),
        producer_epoch: 1,
        transaction_timeout_ms: TRANSACTION_TIMEOUT_MS,
        state,
        partitions: (state != TransactionState::Empty).then_some(topics),
        last_update_timestamp_ms: NOW,
        start_timestamp_ms: NOW,
        previous_producer_id: ProducerId::NONE,
        next_producer_id: ProducerId::NONE,
        next_producer_epoch: -1,
        client_transaction_version: 2,
        unknown_tagged_fields: Vec::new(),
    }
}

/// Appends, replicates and acknowledges a shard's queued records.
pub(crate) fn append_and_acknowledge(fixture: &ManagerFixture, shard: &Shard, partition: i32) {
    shard.append_waiting(NOW);
    fixture.replicate(partition);
    shard.acknowledge(NOW);
}
