//! A complete transaction coordinator whose peers and clients are driven by the test.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use redrive::Error;
use redrive::batch::TransactionMarker;
use redrive::coordinator::{
    Clock, CoordinatorObserver, MarkerResponse, MarkerSender, Ownership, PartitionLeader, PartitionSet,
    ProducerIdAndEpoch, TransactionStateMachine, TransactionVersion,
};
use redrive::internals::{
    Election, Services, Shard, StateManagerSteps, SteppedCoordinator, TransactionCoordinatorConfig,
};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::EndedTransaction;
use redrive::testing::ManualClock;
use redrive::transaction_log::{TransactionMetadata, TransactionState, Value, partition_for};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::models::compaction::{ParsedBatch, ParsedRecord, parse};

use crate::harness::error_codes::NO_ERROR;
use crate::harness::topic::{Counter, Topic, reply, send_init};
use crate::harness::{Answer, COMMIT, IdleValues, NOW};

/// A WriteTxnMarkers request awaiting its response. Dropping it simulates an unreachable broker.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) broker: i32,
    pub(crate) transactions: Vec<EndedTransaction>,
    pub(crate) response: MarkerResponse,
}

impl Request {
    /// Returns the partition numbers of each transaction.
    pub(crate) fn partitions(&self) -> Vec<Vec<i32>> {
        let numbers = |one: &EndedTransaction| one.partitions.iter().map(|one| one.partition).collect();
        self.transactions.iter().map(numbers).collect()
    }

    /// Responds with an error code for each partition number.
    pub(crate) fn answer(self, code: impl Fn(i32) -> i16) {
        let codes = self.partitions().into_iter().map(|numbers| numbers.into_iter().map(&code).collect());
        self.response.answer(codes.collect());
    }

    /// Responds that every marker was written.
    pub(crate) fn written(self) {
        self.answer(|_| NO_ERROR);
    }
}

/// What a marker request has asked for.
pub(crate) struct Sent {
    pub(crate) broker: i32,
    /// The partition numbers of each transaction.
    pub(crate) partitions: Vec<Vec<i32>>,
    /// The marker of the first transaction.
    pub(crate) marker: TransactionMarker,
}

/// The other brokers and the cluster's metadata.
#[derive(Default)]
pub(crate) struct Cluster {
    /// Overrides of the default leader, broker 1.
    leaders: Mutex<BTreeMap<i32, PartitionLeader>>,
    ownership: Mutex<Option<Ownership>>,
    requests: Mutex<Vec<Request>>,
    /// Whether marker requests succeed at once instead of being queued.
    pub(crate) writes_markers_at_once: AtomicBool,
    /// Whether the transport says that it delivers the transaction version.
    pub(crate) delivers_version: AtomicBool,
    /// Whether sending a marker request panics.
    pub(crate) panics: AtomicBool,
    /// Whether replication is stalled, so that the high watermark does not advance.
    followers_lag: AtomicBool,
    /// Calls of the observer.
    pub(crate) events: Mutex<Vec<String>>,
}

impl Cluster {
    /// The services of a coordinator in this cluster.
    pub(crate) fn services(self: &Arc<Self>, clock: &Arc<ManualClock>) -> Services {
        Services {
            clock: Arc::clone(clock) as _,
            observer: Arc::clone(self) as _,
            ..Services::new(Arc::clone(self) as _, Arc::new(Counter::default()))
        }
    }

    /// Holds the high watermark, so that no new record is acknowledged.
    pub(crate) fn stall_replication(&self) {
        self.followers_lag.store(true, Ordering::Relaxed);
    }

    pub(crate) fn resume_replication(&self) {
        self.followers_lag.store(false, Ordering::Relaxed);
    }

    /// Returns the offset up to which the followers have the log.
    fn replicated(&self, log: &Log) -> Offset {
        match self.followers_lag.load(Ordering::Relaxed) {
            true => log.high_watermark(),
            false => log.log_end_offset(),
        }
    }

    /// Sets the leader of this partition number in every topic.
    pub(crate) fn set_leader(&self, partition: i32, leader: PartitionLeader) {
        self.leaders.lock().expect("no panic").insert(partition, leader);
    }

    /// Sets the cluster's answer when the coordinator asks whether it still leads its partitions. The default confirms that.
    pub(crate) fn set_ownership(&self, ownership: Ownership) {
        *self.ownership.lock().expect("no panic") = Some(ownership);
    }

    /// Takes the queued requests, ordered by broker.
    pub(crate) fn requests(&self) -> Vec<Request> {
        let mut requests = std::mem::take(&mut *self.requests.lock().expect("no panic"));
        requests.sort_by_key(|request| request.broker);
        requests
    }

    /// Takes the only queued request.
    #[track_caller]
    pub(crate) fn request(&self) -> Request {
        let mut requests = self.requests();
        assert_eq!(requests.len(), 1, "requests");
        requests.remove(0)
    }
}

impl MarkerSender for Cluster {
    fn leader(&self, partition: &TopicPartition) -> PartitionLeader {
        let leaders = self.leaders.lock().expect("no panic");
        leaders.get(&partition.partition).copied().unwrap_or(PartitionLeader::Broker(1))
    }

    fn ownership(&self, _: i32, _: i32) -> Ownership {
        self.ownership.lock().expect("no panic").unwrap_or(Ownership::Confirmed)
    }

    fn delivers_transaction_version(&self) -> bool {
        self.delivers_version.load(Ordering::Relaxed)
    }

    fn send(&self, broker: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        assert!(!self.panics.load(Ordering::Relaxed), "injected panic");
        let request = Request { broker, transactions: transactions.to_vec(), response };
        match self.writes_markers_at_once.load(Ordering::Relaxed) {
            true => request.written(),
            false => self.requests.lock().expect("no panic").push(request),
        }
    }
}

impl CoordinatorObserver for Cluster {
    fn refused(&self, partition: i32, error: &Error) {
        self.events.lock().expect("no panic").push(format!("{partition} refused: {error}"));
    }

    fn maintenance_failed(&self, partition: i32, reason: &str) {
        self.events.lock().expect("no panic").push(format!("{partition} maintenance failed: {reason}"));
    }
}

/// The broker that runs the coordinator.
pub(crate) struct Broker {
    topic: Topic,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) coordinator: SteppedCoordinator,
}

impl Deref for Broker {
    type Target = Topic;

    fn deref(&self) -> &Topic {
        &self.topic
    }
}

impl Broker {
    /// Creates a broker that leads every partition in epoch 0.
    pub(crate) fn new(partition_count: u32) -> Self {
        let broker = Self::unelected(partition_count);
        (0..partition_count as i32).for_each(|partition| broker.elect(partition, 0));
        broker.coordinator.states().elections_known();
        broker
    }

    /// Creates a broker that leads no partition yet.
    pub(crate) fn unelected(partition_count: u32) -> Self {
        Self::unelected_with(partition_count, |services| services)
    }

    /// Like [`Self::unelected`], with some services replaced.
    pub(crate) fn unelected_with(partition_count: u32, change: impl FnOnce(Services) -> Services) -> Self {
        let topic = Topic::new(partition_count);
        let clock = Arc::new(ManualClock::new(NOW));
        let cluster = Arc::<Cluster>::default();
        let services = cluster.services(&clock);
        let config = TransactionCoordinatorConfig {
            partition_count: topic.partition_count(),
            ..TransactionCoordinatorConfig::default()
        };
        let followers = Arc::clone(&cluster);
        let coordinator =
            SteppedCoordinator::new(config, change(services), move |log| followers.replicated(log));
        Self { topic, clock, cluster, coordinator }
    }

    /// Reopens a log, as after a disk error.
    pub(crate) fn reopen(&mut self, partition: i32) {
        self.topic.reopen(partition);
    }

    pub(crate) fn elect(&self, partition: i32, epoch: i32) {
        self.elect_for(self.election(partition, epoch));
    }

    /// Becomes the leader and loads the partition.
    pub(crate) fn elect_for(&self, election: Election) {
        let partition = election.log.topic_partition().partition;
        assert!(self.coordinator.become_leader(election).expect("a partition of the topic"));
        assert_eq!(self.coordinator.load_next(), Some(partition));
    }

    /// Lets the coordinator append queued records, answer the requests whose records are replicated, and send markers.
    pub(crate) fn poll(&self) {
        self.coordinator.poll();
    }

    /// Advances the clock, then polls.
    pub(crate) fn poll_after(&self, ms: i64) {
        self.clock.advance(ms);
        self.poll();
    }

    /// Advances the clock, then looks for timed-out transactions and expired ids.
    pub(crate) fn maintain_after(&self, ms: i64) {
        self.clock.advance(ms);
        self.coordinator.run_maintenance();
    }

    /// Polls, and returns the response to a client's request.
    #[track_caller]
    pub(crate) fn answer(&self, request: Receiver<Answer>) -> Answer {
        self.poll();
        request.try_recv().expect("an answer")
    }

    /// Responds to the only queued marker request that all its markers were written, then polls.
    #[track_caller]
    pub(crate) fn write_markers(&self) -> Sent {
        let request = self.cluster.request();
        let marker = request.transactions[0].marker;
        let sent = Sent { broker: request.broker, partitions: request.partitions(), marker };
        request.written();
        self.poll();
        sent
    }

    pub(crate) fn shard(&self, id: &str) -> Arc<Shard> {
        self.coordinator.shard("", Some(id.as_bytes())).expect("a served partition")
    }

    /// Puts the values of these loaded ids where `idle_values` says.
    pub(crate) fn place(&self, ids: impl IntoIterator<Item = impl AsRef<str>>, idle_values: IdleValues) {
        if idle_values == IdleValues::Decoded {
            // Any request decodes its id.
            ids.into_iter().for_each(|id| _ = self.transaction(id.as_ref()));
        }
    }

    // ---- client requests ----

    /// Sends the InitProducerId of a new producer instance. A request that needs a record is answered in a later poll.
    pub(crate) fn init(&self, id: &str) -> Receiver<Answer> {
        self.init_again(id, ProducerIdAndEpoch::NONE)
    }

    /// Sends the InitProducerId of an instance that already has this producer.
    pub(crate) fn init_again(&self, id: &str, producer: ProducerIdAndEpoch) -> Receiver<Answer> {
        send_init(&self.shard(id), id, producer, self.clock.now_ms())
    }

    /// Sends AddPartitionsToTxn for these partitions of `orders`.
    pub(crate) fn add(
        &self,
        id: &str,
        producer: ProducerIdAndEpoch,
        partitions: &[i32],
        client: TransactionVersion,
    ) -> Receiver<Answer> {
        let (reply, answer) = reply();
        let partitions = orders(partitions);
        let now_ms = self.clock.now_ms();
        self.shard(id).add_partitions(id.as_bytes(), producer, &partitions, client, now_ms, reply);
        answer
    }

    /// Sends EndTxn.
    pub(crate) fn end(
        &self,
        id: &str,
        producer: ProducerIdAndEpoch,
        committed: bool,
        client: TransactionVersion,
    ) -> Receiver<Answer> {
        let (reply, answer) = reply();
        let now_ms = self.clock.now_ms();
        self.shard(id).end_transaction(id.as_bytes(), producer, committed, client, now_ms, reply);
        answer
    }

    /// Initialises a producer and opens a transaction on these partitions.
    pub(crate) fn begin(
        &self,
        id: &str,
        partitions: &[i32],
        client: TransactionVersion,
    ) -> ProducerIdAndEpoch {
        let producer = init_and_poll(self, id).expect("a producer");
        self.answer(self.add(id, producer, partitions, client)).expect("a transaction");
        producer
    }

    /// Opens a transaction and requests its commit, which the next poll appends.
    pub(crate) fn begin_and_commit(&self, id: &str, partitions: &[i32]) -> Receiver<Answer> {
        let producer = self.begin(id, partitions, TransactionVersion::V2);
        self.end(id, producer, COMMIT, TransactionVersion::V2)
    }

    /// Opens a transaction, and lets the coordinator prepare its commit and send the markers.
    pub(crate) fn decide(&self, id: &str, partitions: &[i32]) {
        drop(self.begin_and_commit(id, partitions));
        self.poll();
    }

    // ---- inspection ----

    pub(crate) fn transaction(&self, id: &str) -> Option<TransactionStateMachine> {
        self.shard(id).describe(id.as_bytes()).expect("the leader")
    }

    /// The transaction of an id that must exist.
    #[track_caller]
    pub(crate) fn known(&self, id: &str) -> TransactionStateMachine {
        self.transaction(id).expect("the id is known")
    }

    pub(crate) fn state(&self, id: &str) -> Option<TransactionState> {
        self.transaction(id).map(|transaction| transaction.state())
    }

    /// Returns the leader epoch and state of each record of an id, in log order. A tombstone has no state.
    pub(crate) fn records(&self, id: &str) -> Vec<(i32, Option<TransactionState>)> {
        let partition = partition_for(id.as_bytes(), self.partition_count());

        // In a key, the id follows two bytes of version and two of length.
        let is_of = |record: &ParsedRecord| record.key.as_ref().is_some_and(|key| key[4..] == *id.as_bytes());
        let state = |record: ParsedRecord| match Value::parse(&record.value?).expect("a value") {
            Value::Known(fields) => fields.state(),
            Value::Unknown { .. } => None,
        };
        let batches = self.batches(partition).into_iter();
        batches
            .flat_map(|batch| {
                let epoch = batch.header.partition_leader_epoch;
                batch.records.into_iter().filter(is_of).map(move |record| (epoch, state(record)))
            })
            .collect()
    }

    /// Returns the batches of a partition that has one segment.
    pub(crate) fn batches(&self, partition: i32) -> Vec<ParsedBatch> {
        let path = format!("/logs/__transaction_state-{partition}/{:020}.log", 0);
        parse(&self.memory.content(path).expect("a segment"))
    }
}

/// Returns these partitions of the topic `orders`.
pub(crate) fn orders(partitions: &[i32]) -> PartitionSet {
    partitions.iter().map(|partition| ("orders", *partition)).collect()
}

pub(crate) fn producer(id: i64, producer_epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { producer_id: ProducerId(id), producer_epoch }
}

/// Creates a broker that has loaded these records into its only partition, at this feature level.
pub(crate) fn serving(values: &[(&str, TransactionMetadata)], level: TransactionVersion) -> Broker {
    let broker = Broker::unelected(1);
    for (id, value) in values {
        broker.write_value(0, id, value, 0);
    }
    let mut election = broker.election(0, 0);
    election.leadership.transaction_version = level;
    broker.elect_for(election);
    broker
}

/// Sends InitProducerId and returns the response.
pub(crate) fn init_and_poll(broker: &Broker, id: &str) -> Answer {
    broker.answer(broker.init(id))
}

/// Sets `max.message.bytes`.
pub(crate) fn set_max_message_bytes(broker: &Broker, partition: usize, max_message_bytes: u32) {
    let log = &broker.logs[partition];
    log.set_config(LogConfig { max_message_bytes, ..log.config() }).expect("a valid setting");
}

/// An observer that reports each event and blocks its thread until released.
struct BlockingObserver {
    events: Mutex<Sender<String>>,
    resume: Mutex<Receiver<()>>,
}

impl BlockingObserver {
    fn notify(&self, event: String) {
        self.events.lock().expect("no panic").send(event).expect("a receiver");
        // Stops blocking once the sender is dropped.
        let _ = self.resume.lock().expect("no panic").recv();
    }
}

impl CoordinatorObserver for BlockingObserver {
    fn served(&self, partition: i32, _: i32) {
        self.notify(format!("{partition} served"));
    }

    fn refused(&self, partition: i32, _: &Error) {
        self.notify(format!("{partition} refused"));
    }

    fn maintenance_failed(&self, partition: i32, _: &str) {
        self.notify(format!("{partition} maintenance failed"));
    }
}

/// Returns an unelected broker, its observer's events, and the sender that releases the observer.
pub(crate) fn with_blocking_observer(partition_count: u32) -> (Broker, Receiver<String>, Sender<()>) {
    let (notify, events) = mpsc::channel();
    let (release, resume) = mpsc::channel();
    let observer = Arc::new(BlockingObserver { events: Mutex::new(notify), resume: Mutex::new(resume) });
    (Broker::unelected_with(partition_count, |services| Services { observer, ..services }), events, release)
}
