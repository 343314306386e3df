//! One served partition. Its state must equal a load of its log after any sequence of requests, acknowledgements,
//! truncations and failovers.
//!
//! The fixture drives a [`Shard`] without a coordinator. A request only queues its record; the test decides when that is
//! appended, replicated and acknowledged. Fixed cases come first, and then random histories of [`Action`]s.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use redrive::coordinator::{
    CoordinatorConfig, CoordinatorError, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch,
    ProducerIds, TransactionStateMachine,
};
use redrive::internals::{Leadership, Reply, Shard, Truncated};
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::replay::{Replay, ReplayedPartition};
use redrive::testing::MemoryStorage;
use redrive::transaction_log::{TransactionMetadata, TransactionState, Value, ValueVersion};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::models::compaction::parse;
use redrive_tests::scale::scaled;

use crate::harness::topic::open_log;
use crate::harness::{ABORT, Answer, COMMIT, NOW, TRANSACTION_TIMEOUT_MS, V2};

/// Allocates consecutive producer ids, and fails while the counter is negative.
struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed))).filter(|id| id.0 >= 0)
    }
}

/// One replica of a partition and the shard that serves it.
struct ShardFixture {
    memory: MemoryStorage,
    storage: Arc<dyn Storage>,
    log: Arc<Log>,
    /// An earlier load for the next coordinator to start from.
    earlier_load: Option<Arc<ReplayedPartition>>,
    producer_ids: Arc<Counter>,
    epoch: i32,
    /// The log end offset at the last election.
    elected_at: Offset,
    shard: Shard,
    /// The responses so far, each with the number of its request.
    answers: Arc<Mutex<Vec<(usize, Answer)>>>,
    requests: usize,
    now_ms: i64,
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 4000, segment_index_bytes: 1024, ..LogConfig::default() }
}

fn load(storage: &Arc<dyn Storage>) -> Arc<ReplayedPartition> {
    let loaded =
        Replay::open(Arc::clone(storage), ["/logs"]).expect("a log directory").run().expect("a load");
    assert!(loaded.is_complete(), "{:?}", loaded.partitions[0].error());
    Arc::clone(&loaded.partitions[0])
}

impl ShardFixture {
    fn new() -> Self {
        Self::with(config())
    }

    fn with(config: LogConfig) -> Self {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        let storage: Arc<dyn Storage> = Arc::new(memory.clone());
        let log = open_log(&memory, TopicPartition::new("__transaction_state", 0), config, NOW);
        let producer_ids = Arc::new(Counter(AtomicI64::new(4000)));
        let shard = serve(load(&storage), &log, 0, &producer_ids, NOW);
        Self {
            memory,
            storage,
            log,
            earlier_load: None,
            producer_ids,
            epoch: 0,
            elected_at: Offset(0),
            shard,
            answers: Arc::default(),
            requests: 0,
            now_ms: NOW,
        }
    }

    /// Returns a request number and a callback that records the response under it.
    fn reply(&mut self) -> (usize, Reply) {
        let number = self.requests;
        let answers = Arc::clone(&self.answers);
        self.requests += 1;
        (number, Box::new(move |answer| answers.lock().expect("no panic").push((number, answer))))
    }

    fn init(&mut self, id: &str) -> usize {
        let (number, reply) = self.reply();
        let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
        self.shard.init_producer_id(id.as_bytes(), &request, self.now_ms, reply);
        number
    }

    fn add(&mut self, id: &str, producer: ProducerIdAndEpoch, partition: i32) -> usize {
        let (number, reply) = self.reply();
        let partitions: PartitionSet = [("orders", partition)].into_iter().collect();
        self.shard.add_partitions(id.as_bytes(), producer, &partitions, V2, self.now_ms, reply);
        number
    }

    fn end(&mut self, id: &str, producer: ProducerIdAndEpoch, committed: bool) -> usize {
        let (number, reply) = self.reply();
        self.shard.end_transaction(id.as_bytes(), producer, committed, V2, self.now_ms, reply);
        number
    }

    fn answer(&self, number: usize) -> Option<Answer> {
        let answers = self.answers.lock().expect("no panic");
        answers.iter().find(|(request, _)| *request == number).map(|(_, answer)| *answer)
    }

    /// Appends, replicates and acknowledges the queued records.
    fn append_and_acknowledge(&self) {
        self.shard.append_waiting(self.now_ms);
        self.log.update_high_watermark(self.log.log_end_offset()).expect("an offset");
        self.shard.acknowledge(self.now_ms);
    }

    /// Sends a request and returns its response.
    fn round_trip(&mut self, ask: impl FnOnce(&mut Self) -> usize) -> Answer {
        let number = ask(self);
        self.append_and_acknowledge();
        self.answer(number).expect("an answer")
    }

    /// Initialises a producer and opens a transaction on partition 0.
    fn begin(&mut self, id: &str) -> ProducerIdAndEpoch {
        let producer = self.round_trip(|fixture| fixture.init(id)).expect("a producer");
        self.round_trip(|fixture| fixture.add(id, producer, 0)).expect("an accepted request");
        producer
    }

    /// Completes every prepared transaction.
    fn settle(&self) {
        self.append_and_acknowledge();
        loop {
            let decided = self.shard.take_decided(usize::MAX);
            for one in &decided {
                self.shard.markers_written(one, &one.partitions, self.now_ms);
            }
            self.append_and_acknowledge();
            if decided.is_empty() {
                return;
            }
        }
    }

    fn fail_over(&mut self) {
        self.epoch += 1;
        self.shard.resign();
        self.elected_at = self.log.log_end_offset();
        let loaded = self.earlier_load.clone().unwrap_or_else(|| load(&self.storage));
        self.shard = serve(loaded, &self.log, self.epoch, &self.producer_ids, self.now_ms);
    }

    fn state(&self, id: &str) -> Option<TransactionState> {
        self.shard.describe(id.as_bytes()).expect("the leader").map(|transaction| transaction.state())
    }
}

fn serve(
    loaded: Arc<ReplayedPartition>,
    log: &Arc<Log>,
    epoch: i32,
    producer_ids: &Arc<Counter>,
    now_ms: i64,
) -> Shard {
    let leadership = Leadership { epoch, transaction_version: V2, config: CoordinatorConfig::default() };
    let producer_ids: Arc<dyn ProducerIds> = Arc::clone(producer_ids) as _;
    Shard::new(Arc::clone(log), loaded, leadership, producer_ids, now_ms).expect("a shard")
}

#[test]
fn a_commit_passes_through_every_state_with_one_record_each() {
    let mut fixture = ShardFixture::new();
    let producer = fixture.round_trip(|fixture| fixture.init("a")).expect("a producer");
    assert_eq!(producer, ProducerIdAndEpoch::first(ProducerId(4000)));
    assert_eq!(fixture.round_trip(|fixture| fixture.add("a", producer, 3)), Ok(ProducerIdAndEpoch::NONE));
    let next = fixture.round_trip(|fixture| fixture.end("a", producer, COMMIT)).expect("a prepared commit");
    assert_eq!(next, ProducerIdAndEpoch { producer_epoch: 1, ..producer });
    assert_eq!(fixture.state("a"), Some(TransactionState::PrepareCommit));
    assert_eq!(
        fixture.round_trip(|fixture| fixture.add("a", next, 4)),
        Err(CoordinatorError::ConcurrentTransactions)
    );

    let [decided] = &fixture.shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    assert_eq!(decided.marker.producer_epoch, 1);
    assert!(decided.marker.end.committed);
    assert_eq!(decided.partitions.iter().collect::<Vec<_>>(), [(&b"orders"[..], 3)]);

    // A marker in a partition outside the transaction does not complete it.
    let elsewhere: PartitionSet = [("orders", 4)].into_iter().collect();
    fixture.shard.markers_written(decided, &elsewhere, NOW);
    fixture.append_and_acknowledge();
    assert_eq!(fixture.state("a"), Some(TransactionState::PrepareCommit));

    fixture.shard.markers_written(decided, &decided.partitions, NOW);
    // A duplicate response.
    fixture.shard.markers_written(decided, &decided.partitions, NOW);
    fixture.append_and_acknowledge();
    assert_eq!(fixture.state("a"), Some(TransactionState::CompleteCommit));
    assert_eq!(fixture.log.log_end_offset(), Offset(4));
    assert_eq!(fixture.round_trip(|fixture| fixture.add("a", next, 4)), Ok(ProducerIdAndEpoch::NONE));
}

#[test]
fn a_record_has_no_effect_until_it_is_acknowledged() {
    let mut fixture = ShardFixture::new();
    let number = fixture.init("a");
    assert_eq!(fixture.answer(number), None);

    fixture.shard.append_waiting(NOW);
    assert_eq!(fixture.answer(number), None);
    assert_eq!(fixture.log.log_end_offset(), Offset(1));
    let epoch = |fixture: &ShardFixture| {
        fixture.shard.describe(b"a").expect("the leader").expect("a known id").producer().producer_epoch
    };
    assert_eq!(epoch(&fixture), -1);

    fixture.log.update_high_watermark(Offset(1)).expect("an offset");
    fixture.shard.acknowledge(NOW);
    assert!(fixture.answer(number).is_some_and(|answer| answer.is_ok()));
    assert_eq!(epoch(&fixture), 0);
}

#[test]
fn an_unreplicated_loaded_record_yields_neither_markers_nor_responses() {
    let mut fixture = ShardFixture::new();
    let producer = fixture.begin("a");
    let other = fixture.begin("b");

    let number = fixture.end("a", producer, COMMIT);
    fixture.shard.append_waiting(NOW);
    fixture.fail_over();
    assert_eq!(fixture.answer(number), Some(Err(CoordinatorError::NotCoordinator)));

    assert_eq!(fixture.state("a"), Some(TransactionState::PrepareCommit));
    assert_eq!(fixture.shard.take_decided(usize::MAX), []);

    // The partition is already in the transaction, but the loaded log is not fully replicated.
    let number = fixture.add("b", other, 0);
    assert_eq!(fixture.answer(number), None);

    fixture.append_and_acknowledge();
    assert_eq!(fixture.answer(number), Some(Ok(ProducerIdAndEpoch::NONE)));
    let decided = fixture.shard.take_decided(usize::MAX);
    assert_eq!(decided.len(), 1);
    assert_eq!(decided[0].marker.end.coordinator_epoch, 1);
}

#[test]
fn an_oversized_record_fails_only_its_own_request() {
    let mut fixture = ShardFixture::with(LogConfig { max_message_bytes: 300, ..config() });
    let large = "x".repeat(300);
    let numbers = [fixture.init("a"), fixture.init(&large), fixture.init("b")];
    fixture.append_and_acknowledge();

    let [a, refused, b] = numbers.map(|number| fixture.answer(number).expect("an answer"));
    assert!(a.is_ok());
    assert!(b.is_ok());
    assert_eq!(refused, Err(CoordinatorError::RecordTooLarge));
    assert_eq!(fixture.log.log_end_offset(), Offset(2));
}

#[test]
fn a_panicking_callback_does_not_block_other_responses() {
    let mut fixture = ShardFixture::new();
    let request = InitProducerIdRequest::new(1);
    fixture.shard.init_producer_id(b"a", &request, NOW, Box::new(|_| panic!("injected panic")));
    let number = fixture.init("b");
    assert!(catch_unwind(AssertUnwindSafe(|| fixture.append_and_acknowledge())).is_err());
    assert!(fixture.answer(number).is_some_and(|answer| answer.is_ok()));
    assert!(fixture.round_trip(|fixture| fixture.init("a")).is_ok());
}

#[test]
fn a_resigned_shard_appends_nothing_and_answers_every_request() {
    for _ in 0..200 {
        let mut fixture = ShardFixture::new();
        let producer = fixture.begin("a");
        fixture.round_trip(|fixture| fixture.end("a", producer, COMMIT)).expect("an accepted request");
        let decided = fixture.shard.take_decided(usize::MAX);
        for id in 0..20 {
            fixture.init(&format!("id-{id}"));
        }

        let shard = &fixture.shard;
        std::thread::scope(|scope| {
            scope.spawn(|| shard.append_waiting(NOW));
            shard.resign();
            let end = fixture.log.log_end_offset();
            shard.markers_written(&decided[0], &decided[0].partitions, NOW);
            assert_eq!(shard.abort_timed_out(i64::MAX), 0);
            shard.append_waiting(NOW);
            assert_eq!(fixture.log.log_end_offset(), end);
        });
        assert_eq!(fixture.answers.lock().expect("no panic").len(), fixture.requests);
    }
}

#[test]
fn a_failed_producer_id_allocation_is_retriable() {
    let mut fixture = ShardFixture::new();
    fixture.producer_ids.0.store(-2, Ordering::Relaxed);
    assert_eq!(
        fixture.round_trip(|fixture| fixture.init("a")),
        Err(CoordinatorError::CoordinatorLoadInProgress)
    );
    assert_eq!(fixture.state("a"), None);

    fixture.producer_ids.0.store(7, Ordering::Relaxed);
    assert!(fixture.round_trip(|fixture| fixture.init("a")).is_ok());
}

#[test]
fn a_loaded_open_transaction_is_aborted_after_its_timeout() {
    let mut fixture = ShardFixture::new();
    let producer = fixture.begin("a");
    fixture.fail_over();

    assert_eq!(fixture.shard.abort_timed_out(NOW + i64::from(TRANSACTION_TIMEOUT_MS)), 0);
    assert_eq!(fixture.shard.abort_timed_out(NOW + i64::from(TRANSACTION_TIMEOUT_MS) + 1), 1);
    fixture.settle();
    assert_eq!(fixture.state("a"), Some(TransactionState::CompleteAbort));
    assert_eq!(
        fixture.round_trip(|fixture| fixture.end("a", producer, COMMIT)),
        Err(CoordinatorError::ProducerFenced)
    );
}

// ---- random histories ----

fn metadata(value: &[u8]) -> TransactionMetadata {
    let Ok(Value::Known(fields)) = Value::parse(value) else { panic!("a value of another version") };
    fields.transaction().expect("a transaction").to_metadata()
}

/// Returns the newest value of each id among the records below `end`.
fn newest(fixture: &ShardFixture, end: Offset) -> BTreeMap<Vec<u8>, TransactionMetadata> {
    let mut newest = BTreeMap::new();
    for segment in fixture.log.view().segments() {
        let path = format!("/logs/__transaction_state-0/{:020}.log", segment.base_offset().0);
        let bytes = fixture.memory.content(path).expect("a segment");
        for record in parse(&bytes).into_iter().flat_map(|batch| batch.records) {
            // In a key, the id follows two bytes of version and two of length.
            let id = record.key.expect("a key")[4..].to_vec();
            if record.offset >= end.0 {
                return newest;
            }
            match record.value {
                Some(value) => newest.insert(id, metadata(&value)),
                None => newest.remove(&id),
            };
        }
    }
    newest
}

/// Coverage counters.
#[derive(Debug, Default)]
struct Counts {
    completed: usize,
    refused: usize,
    failovers: usize,
    truncations: usize,
    reloads: usize,
    removed: usize,
    evicted: usize,
}

const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Checks the served state against the log up to the high watermark, or the log end at the election if that is higher.
fn check(fixture: &ShardFixture, context: &str) {
    let end = fixture.log.high_watermark().max(fixture.elected_at);
    let newest = newest(fixture, end);
    for id in IDS {
        let served = fixture.shard.describe(id.as_bytes()).expect("the leader");
        // Ignore an id whose first record is still pending.
        let served = served.filter(|one| one.producer().producer_epoch >= 0);
        let mut logged = newest.get(id.as_bytes()).map(TransactionStateMachine::from);
        if let (Some(served), Some(logged)) = (&served, &mut logged)
            && logged.state().is_pending_completion()
        {
            // The served state omits partitions whose marker is written.
            assert!(logged.partitions().includes(served.partitions()), "{context}, {id}");
            let metadata = TransactionMetadata {
                partitions: served.to_metadata(ValueVersion::V1).partitions,
                ..logged.to_metadata(ValueVersion::V1)
            };
            *logged = TransactionStateMachine::from(&metadata);
        }
        let metadata = |one: TransactionStateMachine| one.to_metadata(ValueVersion::V1);
        assert_eq!(served.map(metadata), logged.map(metadata), "{context}, {id}");
    }
}

#[derive(Clone, Copy)]
enum Action {
    Init,
    Add,
    End,
    WriteMarkers,
    AdvanceClock,
    Expire,
    Renew,
    Truncate,
    LoadForNextCoordinator,
    FailOver,
}

/// Each action and its weight.
const ACTIONS: [(Action, u64); 10] = [
    (Action::Init, 5),
    (Action::Add, 7),
    (Action::End, 7),
    (Action::WriteMarkers, 4),
    (Action::AdvanceClock, 1),
    (Action::Expire, 1),
    (Action::Renew, 2),
    (Action::Truncate, 1),
    (Action::LoadForNextCoordinator, 1),
    (Action::FailOver, 1),
];

fn write_markers_in_two_parts(fixture: &ShardFixture, rng: &mut Rng) {
    for decided in fixture.shard.take_decided(usize::MAX) {
        let some: PartitionSet = decided.partitions.iter().filter(|_| !rng.once_in(4)).collect();
        fixture.shard.markers_written(&decided, &some, fixture.now_ms);

        // The remaining markers succeed on retry.
        fixture.shard.markers_written(&decided, &decided.partitions, fixture.now_ms);
    }
}

fn truncate_at_random(fixture: &mut ShardFixture, rng: &mut Rng, counts: &mut Counts) {
    let high_watermark = fixture.log.high_watermark().0;
    let end = fixture.log.log_end_offset().0;

    // Occasionally truncate acknowledged records.
    let lowest = if rng.once_in(10) { (high_watermark - 3).max(0) } else { high_watermark };
    let offset = Offset(lowest + rng.below((end - lowest) as u64 + 1) as i64);
    counts.truncations += usize::from(offset.0 < end);

    fixture.earlier_load = None;
    if fixture.shard.truncate_to(offset, fixture.now_ms).expect("a log") == Truncated::MustLoad {
        counts.reloads += 1;
        fixture.fail_over();
    }
}

/// Leaves some records queued and some unreplicated, so that later actions meet both.
fn append_and_replicate_at_random(fixture: &ShardFixture, rng: &mut Rng) {
    if rng.once_in(2) {
        fixture.shard.append_waiting(fixture.now_ms);
    }
    if rng.once_in(2) {
        let high_watermark = fixture.log.high_watermark().0;
        let end = fixture.log.log_end_offset().0;
        let offset = high_watermark + rng.below((end - high_watermark) as u64 + 1) as i64;
        fixture.log.update_high_watermark(Offset(offset)).expect("an offset");
    }
    fixture.shard.acknowledge(fixture.now_ms);
}

/// Runs one random request, timer, truncation or failover, then replicates part of the log.
fn step(
    fixture: &mut ShardFixture,
    rng: &mut Rng,
    producers: &mut BTreeMap<&str, ProducerIdAndEpoch>,
    counts: &mut Counts,
) {
    let id = *rng.pick(&IDS);
    let producer = producers.get(id).copied().unwrap_or(ProducerIdAndEpoch::first(ProducerId(1)));
    let mut request = None;
    match rng.pick_weighted(&ACTIONS) {
        Action::Init => request = Some(fixture.init(id)),
        Action::Add => {
            let partition = rng.below(3) as i32;
            request = Some(fixture.add(id, producer, partition));
        }
        Action::End => request = Some(fixture.end(id, producer, *rng.pick(&[COMMIT, ABORT]))),
        Action::WriteMarkers => write_markers_in_two_parts(fixture, rng),
        Action::AdvanceClock => {
            // Less than the transaction timeout, more than it, or more than the expiration time.
            fixture.now_ms += *rng.pick(&[20_000, 1_000_000, 700_000_000]);
            fixture.shard.abort_timed_out(fixture.now_ms);
        }
        Action::Expire => counts.removed += fixture.shard.remove_expired(fixture.now_ms).expect("a log"),
        Action::Renew => {
            let before = fixture.shard.decoded();
            if fixture.shard.renew(&load(&fixture.storage), fixture.now_ms) {
                counts.evicted += before - fixture.shard.decoded();
            }
        }
        Action::Truncate => truncate_at_random(fixture, rng, counts),
        Action::LoadForNextCoordinator => fixture.earlier_load = Some(load(&fixture.storage)),
        Action::FailOver => {
            fixture.fail_over();
            counts.failovers += 1;
        }
    }

    append_and_replicate_at_random(fixture, rng);

    // A client learns its new producer only if it is answered in this step. Otherwise its next requests are outdated.
    match request.and_then(|number| fixture.answer(number)) {
        Some(Ok(answer)) if answer != ProducerIdAndEpoch::NONE => {
            producers.insert(id, answer);
        }
        Some(Err(_)) => counts.refused += 1,
        _ => {}
    }
}

#[test]
fn the_served_state_equals_the_log_after_any_history() {
    let mut counts = Counts::default();
    for seed in 0..scaled(12, 60) {
        let mut rng = Rng::new(seed);
        let mut fixture = ShardFixture::new();
        let mut producers = BTreeMap::new();

        for number in 0..300 {
            step(&mut fixture, &mut rng, &mut producers, &mut counts);
            check(&fixture, &format!("seed {seed}, step {number}"));
        }

        fixture.settle();
        for (id, metadata) in newest(&fixture, fixture.log.log_end_offset()) {
            let served = fixture.shard.describe(&id).expect("the leader").expect("a known id");
            assert_eq!(served.to_metadata(ValueVersion::V1), metadata, "seed {seed}");
            assert_eq!(served.pending_state(), None, "seed {seed}");
            counts.completed += 1;
        }
        assert_eq!(
            fixture.answers.lock().expect("no panic").len(),
            fixture.requests,
            "one response per request"
        );
    }

    // Guards against histories that do nothing.
    let Counts { completed, refused, failovers, truncations, reloads, removed, evicted } = counts;
    assert!(completed > scaled(20, 100), "{counts:?}");
    assert!(refused > scaled(200, 1000), "{counts:?}");
    assert!(failovers > scaled(20, 100), "{counts:?}");
    assert!(truncations > scaled(10, 50), "{counts:?}");
    assert!(reloads > scaled(0, 5), "{counts:?}");
    assert!(removed > scaled(3, 20), "{counts:?}");
    assert!(evicted > scaled(3, 20), "{counts:?}");
}
