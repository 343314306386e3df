//! Random simulation of a complete coordinator, with two transactional ids and two data partitions. Markers are
//! delayed, lost, duplicated and reordered. Replication is partial, and a failover after any step may lose the
//! unacknowledged tail of the log. Consumers must see the outcomes that were acknowledged to the clients.
//!
//! A [`run`] takes random [`Action`]s, lets every transaction end, and then reads the data partitions. Each transaction
//! writes its own number to them, so the records that a consumer sees show which transactions have committed.
//!
//! For a long run: `REDRIVE_SEEDS=100000 cargo test --release -p redrive-tests --test coordinator simulation::`.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZero;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::{
    Clock, CoordinatorError, InitProducerIdRequest, MarkerResponse, MarkerSender, PartitionLeader,
    PartitionSet, ProducerIdAndEpoch, ProducerIds,
};
use redrive::error::error_code;
use redrive::internals::{
    Answer, Election, PendingAnswer, Services, SteppedCoordinator, TransactionCoordinatorConfig,
};
use redrive::log::{LeaderRequest, Log, LogConfig};
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::producer_state::Isolation;
use redrive::testing::{ManualClock, MemoryStorage};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, setting};

use crate::harness::error_codes::{KAFKA_STORAGE_ERROR, NO_ERROR};
use crate::harness::topic::open_log;
use crate::harness::{ABORT, COMMIT, TRANSACTION_TIMEOUT_MS, V2};

const IDS: [&str; 2] = ["a", "b"];
const PARTITIONS: i32 = 2;
const STEPS: usize = 250;
const ONE: NonZero<u32> = NonZero::<u32>::MIN;
const FIRST_PRODUCER_ID: i64 = 4000;
/// Longer than a transaction may be open.
const PAST_TIMEOUT_MS: i64 = 70_000;

#[derive(Clone, Copy)]
enum Action {
    RunClient,
    Poll,
    Replicate,
    DeliverMarkers,
    AdvanceClock,
    MaybeFailOver,
}

/// Each action and its weight.
const ACTIONS: [(Action, u64); 6] = [
    (Action::RunClient, 8),
    (Action::Poll, 4),
    (Action::Replicate, 3),
    (Action::DeliverMarkers, 3),
    (Action::AdvanceClock, 1),
    (Action::MaybeFailOver, 1),
];

/// A bug injected into the coordinator's environment, which an invariant must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Records count as replicated as soon as they are appended.
    EarlyAcknowledgement,
    /// Markers that are refused or lost count as written.
    LostMarkers,
    /// One partition gets the opposite marker.
    WrongMarker,
    /// Every marker is a commit marker.
    Commits,
    /// Producer ids are allocated twice.
    RepeatedProducerIds,
}

/// A violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Violation {
    /// A consumer sees a different outcome than the client.
    Outcome,
    /// A transaction is committed on one partition and not on another.
    PartialCommit,
    /// A prepared transaction does not complete although every broker is reachable.
    Stuck,
    /// Two clients have the same producer, or a later one has an older epoch.
    Epoch,
    /// A client got a response before its record was replicated.
    Early,
}

/// Allocates producer ids.
struct Counter {
    next: AtomicI64,
    repeats: bool,
}

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        Some(ProducerId(if self.repeats { FIRST_PRODUCER_ID } else { next }))
    }
}

/// The followers' replication progress.
struct Followers {
    replicated: AtomicI64,
    is_early: bool,
}

impl Followers {
    fn replicated(&self, log: &Log) -> Offset {
        if self.is_early { log.log_end_offset() } else { Offset(self.replicated.load(Ordering::Relaxed)) }
    }
}

/// A WriteTxnMarkers request on the network.
struct Packet {
    transactions: Vec<EndedTransaction>,
    /// `None` after the first delivery. The packet is then a duplicate, for which the coordinator does not wait.
    response: Option<MarkerResponse>,
}

/// Marker requests in flight.
#[derive(Default)]
struct Network(Mutex<Vec<Packet>>);

impl MarkerSender for Network {
    fn leader(&self, _: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Broker(1)
    }

    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let packet = Packet { transactions: transactions.to_vec(), response: Some(response) };
        self.0.lock().expect("no panic").push(packet);
    }
}

/// The state of a client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Client {
    New,
    Ready(ProducerIdAndEpoch),
    /// `number` is the index in [`Simulation::transactions`].
    Open {
        producer: ProducerIdAndEpoch,
        number: usize,
    },
    /// EndTxn was sent.
    Ending {
        producer: ProducerIdAndEpoch,
        number: usize,
        committed: bool,
    },
}

/// The client's view of a transaction.
#[derive(Clone, Debug, Default)]
struct ClientTransaction {
    /// The data partitions that accepted its record.
    partitions: Vec<i32>,
    /// Whether the client asked for a commit, once it has sent EndTxn.
    requested: Option<bool>,
    /// The same, once the coordinator has answered.
    acknowledged: Option<bool>,
}

struct Simulation {
    rng: Rng,
    bug: Option<Bug>,
    /// The only partition of `__transaction_state`.
    transaction_log: Arc<Log>,
    data: Vec<Arc<Log>>,
    network: Arc<Network>,
    followers: Arc<Followers>,
    clock: Arc<ManualClock>,
    producer_ids: Arc<Counter>,
    epoch: i32,
    coordinator: SteppedCoordinator,
    clients: [Client; IDS.len()],
    /// Each client's request in flight.
    waiting: [Option<PendingAnswer>; IDS.len()],
    transactions: Vec<ClientTransaction>,
    /// The newest producer returned for each id.
    newest: [Option<ProducerIdAndEpoch>; IDS.len()],
}

impl Simulation {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let storage = MemoryStorage::new();
        storage.create_directory("/logs");
        let open =
            |topic, number| open_log(&storage, TopicPartition::new(topic, number), LogConfig::default(), 0);
        let transaction_log = open("__transaction_state", 0);
        let data = (0..PARTITIONS).map(|number| open("orders", number)).collect();

        let network = Arc::<Network>::default();
        let is_early = bug == Some(Bug::EarlyAcknowledgement);
        let followers = Arc::new(Followers { replicated: AtomicI64::new(0), is_early });
        let clock = Arc::new(ManualClock::new(1_000_000));
        let repeats = bug == Some(Bug::RepeatedProducerIds);
        let producer_ids = Arc::new(Counter { next: AtomicI64::new(FIRST_PRODUCER_ID), repeats });
        let coordinator = coordinator(&network, &followers, &clock, &producer_ids);

        let mut simulation = Self {
            rng: Rng::new(seed),
            bug,
            transaction_log,
            data,
            network,
            followers,
            clock,
            producer_ids,
            epoch: -1,
            coordinator,
            clients: [Client::New; IDS.len()],
            waiting: [None, None],
            transactions: Vec::new(),
            newest: [None; IDS.len()],
        };
        simulation.elect();
        simulation
    }

    /// Fails over to a new coordinator, which may lose unreplicated records.
    fn elect(&mut self) {
        let end = self.transaction_log.log_end_offset().0;
        let replicated = self.followers.replicated.load(Ordering::Relaxed).min(end);
        let left = replicated + self.rng.below((end - replicated) as u64 + 1) as i64;
        self.coordinator.shut_down();
        self.transaction_log.truncate_to(Offset(left), 0).expect("a truncation");

        self.epoch += 1;
        self.coordinator = coordinator(&self.network, &self.followers, &self.clock, &self.producer_ids);
        let election =
            Election::new(Arc::clone(&self.transaction_log), self.epoch, ONE).expect("a log directory");
        self.coordinator.become_leader(election).expect("an election");
        assert_eq!(self.coordinator.load_next(), Some(0));
        assert_eq!(self.coordinator.states().refused().len(), 0);
    }

    fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    fn step(&mut self) -> Result<(), Violation> {
        match self.rng.pick_weighted(&ACTIONS) {
            Action::RunClient => {
                let id = self.rng.below(IDS.len() as u64) as usize;
                self.run_client(id)?;
            }
            Action::Poll => {
                self.coordinator.poll();
            }
            Action::Replicate => self.replicate(),
            Action::DeliverMarkers => self.deliver(),
            Action::AdvanceClock => {
                self.clock.advance(200);
                if self.rng.once_in(15) {
                    self.clock.advance(PAST_TIMEOUT_MS);
                    self.coordinator.run_maintenance();
                }
            }
            Action::MaybeFailOver if self.rng.once_in(4) => self.elect(),
            Action::MaybeFailOver => {}
        }
        Ok(())
    }

    fn replicate(&mut self) {
        let end = self.transaction_log.log_end_offset().0;
        let before = self.followers.replicated.load(Ordering::Relaxed);
        let more = self.rng.below((end - before).max(0) as u64 + 1) as i64;
        self.followers.replicated.store(before + more, Ordering::Relaxed);
    }

    /// Delivers a random request. Its response may be lost, and the request may be delivered again.
    fn deliver(&mut self) {
        let mut packets = self.network.0.lock().expect("no panic");
        if packets.is_empty() {
            return;
        }
        let number = self.rng.below(packets.len() as u64) as usize;
        let transactions = packets[number].transactions.clone();
        let response = packets[number].response.take();
        let is_duplicate = response.is_none();
        if is_duplicate || self.rng.once_in(2) {
            packets.remove(number);
        }
        drop(packets);

        let is_request_lost = self.rng.once_in(6);
        let mut codes: Vec<Vec<i16>> = transactions.iter().map(|_| Vec::new()).collect();
        for (ended, codes) in transactions.iter().zip(&mut codes) {
            for partition in &ended.partitions {
                // A partition may be temporarily unavailable.
                codes.push(if is_request_lost || self.rng.once_in(8) {
                    KAFKA_STORAGE_ERROR
                } else {
                    self.write_marker(ended, partition)
                });
            }
        }
        if self.bug == Some(Bug::LostMarkers) {
            codes.iter_mut().for_each(|codes| codes.fill(NO_ERROR));
        }

        // The answer may be lost as well.
        if let Some(response) = response.filter(|_| !is_request_lost && !self.rng.once_in(6)) {
            response.answer(codes);
        }
    }

    fn write_marker(&self, ended: &EndedTransaction, partition: &TopicPartition) -> i16 {
        let mut ended = EndedTransaction { partitions: vec![partition.clone()], ..ended.clone() };
        ended.marker.end.committed |= self.bug == Some(Bug::Commits);
        ended.marker.end.committed ^= self.bug == Some(Bug::WrongMarker) && partition.partition == 1;

        let lead = |partition: &TopicPartition| {
            let log = Arc::clone(&self.data[partition.partition as usize]);
            Ok::<_, MarkerError>(LedLog { log, leader_epoch: 0 })
        };
        let results = end_transactions(&[ended], self.now_ms(), lead, |_, _| {});
        match &results[0].partitions[0] {
            Ok(_) => NO_ERROR,
            Err(error) => error_code(error.error_name()),
        }
    }

    /// Lets a client take its response, or send its next request.
    fn run_client(&mut self, id: usize) -> Result<(), Violation> {
        if let Some(answer) = self.waiting[id].take() {
            match answer.answer() {
                None => self.waiting[id] = Some(answer),
                Some(answer) => self.handle_answer(id, answer)?,
            }
            return Ok(());
        }

        if self.clients[id] != Client::New && self.rng.once_in(12) {
            // The client crashes and a new instance starts.
            self.clients[id] = Client::New;
        }

        let name = IDS[id].as_bytes();
        let now_ms = self.now_ms();
        let Ok(shard) = self.coordinator.shard("", Some(name)) else { return Ok(()) };
        let (reply, answer) = PendingAnswer::new();
        match self.clients[id] {
            Client::New => {
                let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
                shard.init_producer_id(name, &request, now_ms, reply);
            }
            Client::Ready(producer) => {
                let partitions: PartitionSet =
                    (0..PARTITIONS).map(|partition| ("orders", partition)).collect();
                shard.add_partitions(name, producer, &partitions, V2, now_ms, reply);
            }
            Client::Open { producer, number } => {
                let committed = *self.rng.pick(&[ABORT, COMMIT, COMMIT]);
                self.clients[id] = Client::Ending { producer, number, committed };
                self.transactions[number].requested = Some(committed);
                shard.end_transaction(name, producer, committed, V2, now_ms, reply);
            }
            Client::Ending { producer, committed, .. } => {
                shard.end_transaction(name, producer, committed, V2, now_ms, reply);
            }
        }
        self.waiting[id] = Some(answer);
        Ok(())
    }

    /// Moves a client on. After a retriable error it repeats its request, and after any other it starts afresh.
    fn handle_answer(&mut self, id: usize, answer: Answer) -> Result<(), Violation> {
        let producer = match answer {
            Ok(producer) => producer,
            Err(
                CoordinatorError::ConcurrentTransactions
                | CoordinatorError::CoordinatorLoadInProgress
                | CoordinatorError::CoordinatorNotAvailable
                | CoordinatorError::NotCoordinator,
            ) => return Ok(()),
            Err(_) => {
                self.clients[id] = Client::New;
                return Ok(());
            }
        };

        // Every acknowledged record must be replicated.
        let replicated = self.followers.replicated.load(Ordering::Relaxed);
        if self.transaction_log.high_watermark().0 > replicated.max(0) {
            return Err(Violation::Early);
        }

        self.clients[id] = match self.clients[id] {
            Client::New => {
                self.check_producer(id, producer)?;
                Client::Ready(producer)
            }
            Client::Ready(producer) => {
                let number = self.transactions.len();
                self.transactions.push(ClientTransaction::default());
                for partition in 0..PARTITIONS {
                    if self.write(producer, number, partition) {
                        self.transactions[number].partitions.push(partition);
                    }
                }
                Client::Open { producer, number }
            }
            Client::Open { .. } => unreachable!("an open client has no request in flight"),
            Client::Ending { number, committed, .. } => {
                self.transactions[number].acknowledged = Some(committed);
                self.check_producer(id, producer)?;
                Client::Ready(producer)
            }
        };
        Ok(())
    }

    /// Checks that epochs only increase and that ids do not share a producer id.
    fn check_producer(&mut self, id: usize, producer: ProducerIdAndEpoch) -> Result<(), Violation> {
        let is_not_newer = |newest: ProducerIdAndEpoch| {
            newest.producer_id == producer.producer_id && newest.producer_epoch >= producer.producer_epoch
        };
        let others = self.newest.iter().enumerate().filter(|(other, _)| *other != id);
        let is_shared =
            others.flat_map(|(_, newest)| newest).any(|other| other.producer_id == producer.producer_id);
        if self.newest[id].is_some_and(is_not_newer) || is_shared {
            return Err(Violation::Epoch);
        }
        self.newest[id] = Some(producer);
        Ok(())
    }

    /// Writes the transaction's number to a data partition, and returns whether it was accepted.
    fn write(&self, producer: ProducerIdAndEpoch, number: usize, partition: i32) -> bool {
        let value = number.to_string();
        let mut builder = BatchBuilder::new(Offset(0));
        builder.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
        let record = NewRecord { timestamp: 0, key: None, value: Some(value.as_bytes()), headers: &[] };
        builder.push(&record).expect("a record");
        let request = LeaderRequest::new(0, self.now_ms());

        // A fenced producer is refused.
        self.data[partition as usize]
            .append_as_leader(&mut builder.build().expect("a batch"), &request)
            .is_ok()
    }

    /// Stops the clients and the failovers, and runs until every transaction has ended or timed out. Markers can still be
    /// lost, so that takes several rounds.
    fn settle(&mut self) -> Result<(), Violation> {
        self.clock.advance(PAST_TIMEOUT_MS);
        for _ in 0..60 {
            self.clock.advance(10_000);
            self.coordinator.run_maintenance();
            self.coordinator.poll();
            self.followers.replicated.store(self.transaction_log.log_end_offset().0, Ordering::Relaxed);
            self.coordinator.poll();
            let count = self.network.0.lock().expect("no panic").len();
            (0..4 * count).for_each(|_| self.deliver());
            if self.is_settled() {
                return Ok(());
            }
        }
        Err(Violation::Stuck)
    }

    fn is_settled(&self) -> bool {
        let is_idle = |id: &&str| match self.coordinator.describe("", id.as_bytes()) {
            Ok(found) => found.pending_state().is_none() && found.state() != TransactionState::Ongoing,
            Err(error) => error == CoordinatorError::TransactionalIdNotFound,
        };
        IDS.iter().all(is_idle) && self.data.iter().all(|log| log.ongoing_transactions().is_empty())
    }

    /// Compares the records that a read_committed consumer sees with the clients' view of each transaction.
    fn check(&self) -> Result<(), Violation> {
        let mut found: BTreeMap<usize, Vec<i32>> = BTreeMap::new();
        for (partition, log) in (0..).zip(&self.data) {
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            let mut records = log.records(Offset(0), Isolation::ReadCommitted);
            while let Some(record) = records.next().expect("a record") {
                let value = std::str::from_utf8(record.value.expect("a value")).expect("a number");
                found.entry(value.parse().expect("a number")).or_default().push(partition);
            }
        }

        for (number, transaction) in self.transactions.iter().enumerate() {
            let visible = found.remove(&number).unwrap_or_default();
            if !visible.is_empty() && visible != transaction.partitions {
                return Err(Violation::PartialCommit);
            }

            let committed = !visible.is_empty();
            // A transaction without records looks the same after either outcome.
            let has_records = !transaction.partitions.is_empty();
            let contradicts_answer = has_records && transaction.acknowledged == Some(!committed);
            let is_unrequested_commit = committed && transaction.requested != Some(COMMIT);
            if contradicts_answer || is_unrequested_commit {
                return Err(Violation::Outcome);
            }
        }
        Ok(())
    }

    /// Hashes the state without its monotonic counters, to measure coverage.
    fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (id, client) in IDS.iter().zip(&self.clients) {
            std::mem::discriminant(client).hash(&mut hasher);
            if let Ok(found) = self.coordinator.describe("", id.as_bytes()) {
                (found.state(), found.pending_state(), found.partitions().iter().count()).hash(&mut hasher);
            }
        }
        self.waiting.each_ref().map(Option::is_some).hash(&mut hasher);
        let packets = self.network.0.lock().expect("no panic");
        (packets.len().min(4), packets.iter().filter(|packet| packet.response.is_some()).count())
            .hash(&mut hasher);
        let replicated = self.followers.replicated.load(Ordering::Relaxed);
        (self.transaction_log.log_end_offset().0 - replicated).min(4).hash(&mut hasher);
        self.data.iter().for_each(|log| log.ongoing_transactions().len().hash(&mut hasher));
        hasher.finish()
    }
}

fn coordinator(
    network: &Arc<Network>,
    followers: &Arc<Followers>,
    clock: &Arc<ManualClock>,
    producer_ids: &Arc<Counter>,
) -> SteppedCoordinator {
    let services = Services {
        clock: Arc::clone(clock) as _,
        ..Services::new(Arc::clone(network) as _, Arc::clone(producer_ids) as _)
    };
    let config =
        TransactionCoordinatorConfig { partition_count: ONE, ..TransactionCoordinatorConfig::default() };
    let followers = Arc::clone(followers);
    SteppedCoordinator::new(config, services, move |log| followers.replicated(log))
}

/// Returns the number of acknowledged transactions, and adds the digest after each step to `states`.
fn run(seed: u64, bug: Option<Bug>, states: &mut HashSet<u64>) -> Result<usize, Violation> {
    let mut simulation = Simulation::new(seed, bug);
    for _ in 0..STEPS {
        simulation.step()?;
        states.insert(simulation.digest());
    }
    simulation.settle()?;
    simulation.check()?;
    Ok(simulation.transactions.iter().filter(|transaction| transaction.acknowledged.is_some()).count())
}

#[test]
fn consumers_see_the_acknowledged_outcome_of_every_transaction() {
    let mut states = HashSet::new();
    let mut ended = 0;
    let count = setting("REDRIVE_SEEDS").unwrap_or(scaled(80, 1000));
    for seed in 0..count {
        match run(seed, None, &mut states) {
            Ok(acknowledged) => ended += acknowledged,
            Err(violation) => panic!("seed {seed}: {violation:?}"),
        }
    }

    println!("{count} runs, {ended} transactions acknowledged, {} states", states.len());
    assert!(ended as u64 > count, "{ended} transactions, {} states", states.len());
    assert!(states.len() > scaled(400, 2000), "{ended} transactions, {} states", states.len());
}

#[test]
fn each_invariant_catches_an_injected_bug() {
    let bugs = [
        (Bug::EarlyAcknowledgement, Violation::Early),
        (Bug::LostMarkers, Violation::Stuck),
        (Bug::WrongMarker, Violation::PartialCommit),
        (Bug::Commits, Violation::Outcome),
        (Bug::RepeatedProducerIds, Violation::Epoch),
    ];
    for (bug, expected) in bugs {
        let mut found = HashSet::new();
        for seed in 0..200 {
            found.extend(run(seed, Some(bug), &mut HashSet::new()).err());
            if found.contains(&expected) {
                break;
            }
        }
        assert!(found.contains(&expected), "{bug:?}: {found:?}");
    }
}
