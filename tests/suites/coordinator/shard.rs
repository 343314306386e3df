//! A partition of the transaction log that is served: what it knows is what a load of its log finds, whatever was asked,
//! acknowledged, refused or taken over in between.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use redrive::coordinator::{
    CoordinatorConfig, CoordinatorError, IdleValues, InitProducerIdRequest, Leadership, PartitionSet,
    ProducerIdAndEpoch, ProducerIdFile, ProducerIds, Reply, Shard, Transaction, Truncated,
};
use redrive::io::{MemoryStorage, Storage};
use redrive::log::{Log, LogConfig, LogState};
use redrive::replay::{PartitionOutcome, Replay};
use redrive::transaction_log::{TransactionMetadata, TransactionState, Value, ValueVersion};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::models::compaction::parse;
use redrive_tests::scale::scaled;

use crate::harness::{Answer, NOW, V2};

/// Producer ids from memory; none while it is below zero.
struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed))).filter(|id| id.0 >= 0)
    }
}

/// One replica of a partition, and who serves it.
struct World {
    memory: MemoryStorage,
    storage: Arc<dyn Storage>,
    log: Arc<Log>,
    /// A load that the next coordinator goes on from.
    old: Option<Arc<PartitionOutcome>>,
    producer_ids: Arc<Counter>,
    idle_values: IdleValues,
    epoch: i32,
    elected_at: Offset,
    shard: Shard,
    answers: Arc<Mutex<Vec<(usize, Answer)>>>,
    asked: usize,
    now_ms: i64,
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 4000, segment_index_bytes: 1024, ..LogConfig::default() }
}

fn load(storage: &Arc<dyn Storage>) -> Arc<PartitionOutcome> {
    let loaded =
        Replay::open(Arc::clone(storage), ["/logs"]).expect("a log directory").run().expect("a load");
    assert!(loaded.is_complete(), "{:?}", loaded.partitions[0].error());
    Arc::clone(&loaded.partitions[0])
}

fn first(storage: &Arc<dyn Storage>, config: LogConfig) -> Arc<Log> {
    let (directory, partition) =
        (Path::new("/logs/__transaction_state-0"), TopicPartition::new("__transaction_state", 0));
    let state = LogState { now_ms: NOW, ..LogState::default() };
    Arc::new(Log::open(Arc::clone(storage), directory, partition, config, &state).expect("a log").0)
}

impl World {
    fn new() -> Self {
        Self::with(config())
    }

    fn with(config: LogConfig) -> Self {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        let storage: Arc<dyn Storage> = Arc::new(memory.clone());
        let log = first(&storage, config);
        let producer_ids = Arc::new(Counter(AtomicI64::new(4000)));
        let idle_values = IdleValues::InLog;
        let shard = serve(load(&storage), &log, 0, idle_values, &producer_ids, NOW);
        Self {
            memory,
            storage,
            log,
            old: None,
            producer_ids,
            idle_values,
            epoch: 0,
            elected_at: Offset(0),
            shard,
            answers: Arc::default(),
            asked: 0,
            now_ms: NOW,
        }
    }

    /// Who asks gets a number; his answer is noted.
    fn reply(&mut self) -> (usize, Reply) {
        let (number, answers) = (self.asked, Arc::clone(&self.answers));
        self.asked += 1;
        (number, Box::new(move |answer| answers.lock().expect("no panic").push((number, answer))))
    }

    fn init(&mut self, id: &str) -> usize {
        let (number, reply) = self.reply();
        let request = InitProducerIdRequest::new(60_000);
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
        answers.iter().find(|(asked, _)| *asked == number).map(|(_, answer)| *answer)
    }

    /// Appends what waits, and replicates it.
    fn append(&self) {
        self.shard.append_waiting(self.now_ms);
        self.log.update_high_watermark(self.log.log_end_offset()).expect("an offset");
        self.shard.acknowledge(self.now_ms);
    }

    /// Asks, and waits for the answer.
    fn get(&mut self, ask: impl FnOnce(&mut Self) -> usize) -> Answer {
        let number = ask(self);
        self.append();
        self.answer(number).expect("an answer")
    }

    /// Writes all markers, until there is nothing left to do.
    fn settle(&self) {
        self.append();
        loop {
            let decided = self.shard.take_decided(usize::MAX);
            for one in &decided {
                self.shard.markers_written(one, &one.partitions, self.now_ms);
            }
            self.append();
            if decided.is_empty() {
                return;
            }
        }
    }

    /// Another coordinator takes over.
    fn fail_over(&mut self) {
        self.epoch += 1;
        self.shard.resign();
        self.elected_at = self.log.log_end_offset();
        let loaded = self.old.clone().unwrap_or_else(|| load(&self.storage));
        self.shard = serve(loaded, &self.log, self.epoch, self.idle_values, &self.producer_ids, self.now_ms);
    }

    fn state(&self, id: &str) -> Option<TransactionState> {
        self.shard.describe(id.as_bytes()).expect("the leader").map(|transaction| transaction.state())
    }
}

fn serve(
    loaded: Arc<PartitionOutcome>,
    log: &Arc<Log>,
    epoch: i32,
    idle_values: IdleValues,
    producer_ids: &Arc<Counter>,
    now_ms: i64,
) -> Shard {
    let leadership =
        Leadership { epoch, transaction_version: V2, config: CoordinatorConfig::default(), idle_values };
    let producer_ids: Arc<dyn ProducerIds> = Arc::clone(producer_ids) as _;
    Shard::new(Arc::clone(log), loaded, leadership, producer_ids, now_ms).expect("a shard")
}

#[test]
fn a_transaction_from_its_producer_to_its_last_record() {
    let mut world = World::new();
    let producer = world.get(|world| world.init("a")).expect("a producer");
    assert_eq!(producer, ProducerIdAndEpoch::first(ProducerId(4000)));
    assert_eq!(world.get(|world| world.add("a", producer, 3)), Ok(ProducerIdAndEpoch::NONE));
    let next = world.get(|world| world.end("a", producer, true)).expect("the decision stands");
    assert_eq!(next, ProducerIdAndEpoch { producer_epoch: 1, ..producer });
    assert_eq!(world.state("a"), Some(TransactionState::PrepareCommit));
    assert_eq!(world.get(|world| world.add("a", next, 4)), Err(CoordinatorError::ConcurrentTransactions));

    let [decided] = &world.shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    assert_eq!((decided.marker.producer_epoch, decided.marker.end.committed), (1, true));
    assert_eq!(decided.partitions.iter().collect::<Vec<_>>(), [(&b"orders"[..], 3)]);
    let elsewhere: PartitionSet = [("orders", 4)].into_iter().collect();
    world.shard.markers_written(decided, &elsewhere, NOW);
    world.append();
    assert_eq!(world.state("a"), Some(TransactionState::PrepareCommit));
    world.shard.markers_written(decided, &decided.partitions, NOW);
    // A second answer of the same leader.
    world.shard.markers_written(decided, &decided.partitions, NOW);
    world.append();
    assert_eq!(world.state("a"), Some(TransactionState::CompleteCommit));
    assert_eq!(world.log.log_end_offset(), Offset(4));
    assert_eq!(world.get(|world| world.add("a", next, 4)), Ok(ProducerIdAndEpoch::NONE));
}

#[test]
fn nobody_hears_of_a_record_that_is_not_acknowledged() {
    let mut world = World::new();
    let number = world.init("a");
    assert_eq!(world.answer(number), None);
    world.shard.append_waiting(NOW);
    assert_eq!((world.answer(number), world.log.log_end_offset()), (None, Offset(1)));
    let epoch = |world: &World| {
        world.shard.describe(b"a").expect("the leader").expect("it is known").producer().producer_epoch
    };
    assert_eq!(epoch(&world), -1);
    world.log.update_high_watermark(Offset(1)).expect("an offset");
    world.shard.acknowledge(NOW);
    assert!(world.answer(number).is_some_and(|answer| answer.is_ok()));
    assert_eq!(epoch(&world), 0);
}

#[test]
fn c02_t222_nothing_follows_from_a_loaded_record_that_may_be_lost() {
    let mut world = World::new();
    let producer = world.get(|world| world.init("a")).expect("a producer");
    let _ = world.get(|world| world.add("a", producer, 0));
    let other = world.get(|world| world.init("b")).expect("a producer");
    let _ = world.get(|world| world.add("b", other, 0));
    let number = world.end("a", producer, true);
    world.shard.append_waiting(NOW);
    world.fail_over();
    assert_eq!(world.answer(number), Some(Err(CoordinatorError::NotCoordinator)));

    assert_eq!(world.state("a"), Some(TransactionState::PrepareCommit));
    assert_eq!(world.shard.take_decided(usize::MAX), []);
    // That partition is there; but is it?
    let number = world.add("b", other, 0);
    assert_eq!(world.answer(number), None);
    world.append();
    assert_eq!(world.answer(number), Some(Ok(ProducerIdAndEpoch::NONE)));
    let decided = world.shard.take_decided(usize::MAX);
    assert_eq!((decided.len(), decided[0].marker.end.coordinator_epoch), (1, 1));
}

#[test]
fn a_record_that_is_too_large_is_no_fault_of_the_others() {
    let mut world = World::with(LogConfig { max_message_bytes: 300, ..config() });
    let large = "x".repeat(300);
    let numbers = [world.init("a"), world.init(&large), world.init("b")];
    world.append();
    let [a, refused, b] = numbers.map(|number| world.answer(number).expect("an answer"));
    assert!(a.is_ok() && b.is_ok());
    assert_eq!(refused, Err(CoordinatorError::RecordTooLarge));
    assert_eq!(world.log.log_end_offset(), Offset(2));
}

#[test]
fn an_answer_that_panics_keeps_nobody_else_from_his() {
    let mut world = World::new();
    let request = InitProducerIdRequest::new(1);
    world.shard.init_producer_id(b"a", &request, NOW, Box::new(|_| panic!("as planned")));
    let number = world.init("b");
    assert!(catch_unwind(AssertUnwindSafe(|| world.append())).is_err());
    assert!(world.answer(number).is_some_and(|answer| answer.is_ok()));
    assert!(world.get(|world| world.init("a")).is_ok());
}

#[test]
fn who_has_resigned_appends_nothing_and_answers_everybody() {
    for _ in 0..200 {
        let mut world = World::new();
        let producer = world.get(|world| world.init("a")).expect("a producer");
        let _ = world.get(|world| world.add("a", producer, 0));
        let _ = world.get(|world| world.end("a", producer, true));
        let decided = world.shard.take_decided(usize::MAX);
        for id in 0..20 {
            world.init(&format!("id-{id}"));
        }
        let (world, shard) = (&world, &world.shard);
        std::thread::scope(|scope| {
            scope.spawn(|| shard.append_waiting(NOW));
            shard.resign();
            let end = world.log.log_end_offset();
            shard.markers_written(&decided[0], &decided[0].partitions, NOW);
            assert_eq!(shard.abort_timed_out(i64::MAX), 0);
            shard.append_waiting(NOW);
            assert_eq!(world.log.log_end_offset(), end);
        });
        assert_eq!(world.answers.lock().expect("no panic").len(), world.asked);
    }
}

#[test]
fn without_producer_ids_clients_try_again() {
    let mut world = World::new();
    world.producer_ids.0.store(-2, Ordering::Relaxed);
    assert_eq!(world.get(|world| world.init("a")), Err(CoordinatorError::CoordinatorLoadInProgress));
    assert_eq!(world.state("a"), None);
    world.producer_ids.0.store(7, Ordering::Relaxed);
    assert!(world.get(|world| world.init("a")).is_ok());
}

#[test]
fn what_is_open_for_too_long_is_aborted() {
    let mut world = World::new();
    let producer = world.get(|world| world.init("a")).expect("a producer");
    let _ = world.get(|world| world.add("a", producer, 0));
    world.fail_over();
    assert_eq!(world.shard.abort_timed_out(NOW + 60_000), 0);
    assert_eq!(world.shard.abort_timed_out(NOW + 60_001), 1);
    world.settle();
    assert_eq!(world.state("a"), Some(TransactionState::CompleteAbort));
    assert_eq!(world.get(|world| world.end("a", producer, true)), Err(CoordinatorError::ProducerFenced));
}

#[test]
fn no_producer_id_is_given_out_twice() {
    let memory = MemoryStorage::new();
    memory.create_directory("/d");
    let storage: Arc<dyn Storage> = Arc::new(memory.clone());
    let open = || ProducerIdFile::open(Arc::clone(&storage), Path::new("/d/producer-ids"), ProducerId(500));
    let take = |count: usize| {
        let ids = open().expect("a file");
        (0..count).map(|_| ids.next().expect("an id").0).collect::<Vec<_>>()
    };
    assert_eq!(take(3), [500, 501, 502]);
    assert_eq!(take(1001), (1500..2501).collect::<Vec<_>>());
    assert_eq!(take(1), [3500]);
    for wrong in ["", "-1\n", "x", "99999999999999999999\n"] {
        memory.write("/d/producer-ids", wrong.as_bytes().to_vec());
        assert!(open().is_err(), "{wrong:?}");
    }
}

// ---- at random ----

fn metadata(value: &[u8]) -> TransactionMetadata {
    let Ok(Value::Known(fields)) = Value::parse(value) else { panic!("a value of another version") };
    fields.transaction().expect("a transaction").to_metadata()
}

/// The newest value of each id in the log, of records below an offset.
fn newest(world: &World, end: Offset) -> BTreeMap<Vec<u8>, TransactionMetadata> {
    let mut newest = BTreeMap::new();
    for segment in world.log.snapshot().segments() {
        let path = format!("/logs/__transaction_state-0/{:020}.log", segment.base_offset().0);
        let bytes = world.memory.content(path).expect("a segment");
        for record in parse(&bytes).into_iter().flat_map(|batch| batch.records) {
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

/// How often something happened.
#[derive(Debug, Default)]
struct Counts {
    completed: usize,
    refused: usize,
    taken_over: usize,
    cut: usize,
    loaded_again: usize,
    removed: usize,
    left: usize,
}

const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// What is served is what the log says up to the high watermark; or up to where it was taken over, if that is higher.
fn check(world: &World, what: &str) {
    let end = world.log.high_watermark().max(world.elected_at);
    let newest = newest(world, end);
    for id in IDS {
        let served = world.shard.describe(id.as_bytes()).expect("the leader");
        // One whose first record is not there yet.
        let served = served.filter(|one| one.producer().producer_epoch >= 0);
        let mut found = newest.get(id.as_bytes()).map(Transaction::from);
        if let (Some(served), Some(found)) = (&served, &mut found)
            && found.state().is_pending_completion()
        {
            // Those whose marker is written are missing.
            assert!(found.partitions().includes(served.partitions()), "{what}, {id}");
            let metadata = TransactionMetadata {
                partitions: served.to_metadata(ValueVersion::V1).partitions,
                ..found.to_metadata(ValueVersion::V1)
            };
            *found = Transaction::from(&metadata);
        }
        let metadata = |one: Transaction| one.to_metadata(ValueVersion::V1);
        assert_eq!(served.map(metadata), found.map(metadata), "{what}, {id}");
    }
}

/// What a client does, or time, or the followers.
fn step(
    world: &mut World,
    rng: &mut Rng,
    producers: &mut BTreeMap<&str, ProducerIdAndEpoch>,
    counts: &mut Counts,
) {
    let id = *rng.pick(&IDS);
    let producer = producers.get(id).copied().unwrap_or(ProducerIdAndEpoch::first(ProducerId(1)));
    let number = match rng.below(30) {
        0..=4 => Some(world.init(id)),
        5..=11 => {
            let partition = rng.below(3) as i32;
            Some(world.add(id, producer, partition))
        }
        12..=18 => {
            let committed = rng.once_in(2);
            Some(world.end(id, producer, committed))
        }
        19..=22 => {
            for decided in world.shard.take_decided(usize::MAX) {
                let some: PartitionSet = decided.partitions.iter().filter(|_| !rng.once_in(4)).collect();
                world.shard.markers_written(&decided, &some, world.now_ms);
                // The rest is sent again.
                world.shard.markers_written(&decided, &decided.partitions, world.now_ms);
            }
            None
        }
        23 => {
            world.now_ms += *rng.pick(&[20_000, 1_000_000, 700_000_000]);
            world.shard.abort_timed_out(world.now_ms);
            None
        }
        24 => {
            counts.removed += world.shard.remove_expired(world.now_ms).expect("a log");
            None
        }
        25 | 26 => {
            let before = world.shard.decoded();
            if world.shard.renew(&load(&world.storage), world.now_ms) {
                counts.left += before - world.shard.decoded();
            }
            None
        }
        27 => {
            let (high_watermark, end) = (world.log.high_watermark().0, world.log.log_end_offset().0);
            // Rarely below what was acknowledged.
            let lowest = if rng.once_in(10) { high_watermark - 3 } else { high_watermark };
            let offset = Offset(lowest.max(0) + rng.below((end - lowest.max(0)) as u64 + 1) as i64);
            counts.cut += usize::from(offset.0 < end);
            world.old = None;
            if world.shard.truncate_to(offset, world.now_ms).expect("a log") == Truncated::MustLoad {
                counts.loaded_again += 1;
                world.fail_over();
            }
            None
        }
        28 => {
            world.old = Some(load(&world.storage));
            None
        }
        _ => {
            world.fail_over();
            counts.taken_over += 1;
            None
        }
    };
    if rng.once_in(2) {
        world.shard.append_waiting(world.now_ms);
    }
    if rng.once_in(2) {
        let (high_watermark, end) = (world.log.high_watermark().0, world.log.log_end_offset().0);
        let offset = high_watermark + rng.below((end - high_watermark) as u64 + 1) as i64;
        world.log.update_high_watermark(Offset(offset)).expect("an offset");
    }
    world.shard.acknowledge(world.now_ms);
    match number.and_then(|number| world.answer(number)) {
        Some(Ok(answer)) if answer != ProducerIdAndEpoch::NONE => {
            producers.insert(id, answer);
        }
        Some(Err(_)) => counts.refused += 1,
        _ => {}
    }
}

#[test]
fn what_is_served_is_what_a_load_finds() {
    for idle_values in [IdleValues::InLog, IdleValues::Decoded] {
        let mut counts = Counts::default();
        for seed in 0..scaled(12, 60) {
            let mut rng = Rng::new(seed);
            let mut world = World { idle_values, ..World::new() };
            world.fail_over();
            let mut producers = BTreeMap::new();
            for number in 0..300 {
                step(&mut world, &mut rng, &mut producers, &mut counts);
                check(&world, &format!("{idle_values:?}, seed {seed}, step {number}"));
            }
            world.settle();
            for (id, metadata) in newest(&world, world.log.log_end_offset()) {
                let served = world.shard.describe(&id).expect("the leader").expect("it is known");
                assert_eq!(served.to_metadata(ValueVersion::V1), metadata, "{idle_values:?}, seed {seed}");
                assert_eq!(served.pending_state(), None, "{idle_values:?}, seed {seed}");
                counts.completed += 1;
            }
            assert_eq!(
                world.answers.lock().expect("no panic").len(),
                world.asked,
                "everybody was answered, once"
            );
        }
        let Counts { completed, refused, taken_over, cut, loaded_again, removed, left } = counts;
        let floors = [
            completed > scaled(20, 100),
            refused > scaled(200, 1000),
            taken_over > scaled(20, 100),
            cut > scaled(10, 50),
            loaded_again > scaled(0, 5),
            removed > scaled(3, 20),
        ];
        assert!(floors.iter().all(|reached| *reached), "{counts:?}");
        assert_eq!(left > scaled(3, 20), idle_values == IdleValues::InLog, "{counts:?}");
    }
}
