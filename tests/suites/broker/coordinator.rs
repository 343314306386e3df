//! A real broker loads a transaction log that redrive's coordinator wrote.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::num::NonZero;
use std::sync::Arc;

use crate::harness::{Run, STATE_PARTITIONS, say};
use crate::logs::{broker_epoch, now_ms, open_with, strays};
use crate::transactions::{Transaction, completed, differences, parse};
use redrive::coordinator::{
    InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, ProducerIdFile, TransactionFilter,
    TransactionVersion,
};
use redrive::internals::{
    Answer, CoordinatorRecord, Election, LogManager, PendingAnswer, Reply, Services, Shard,
    StateManagerSteps, SteppedCoordinator, TransactionCoordinatorConfig,
};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::{LedLog, MarkerError};
use redrive::testing::ManualClock;
use redrive::transaction_log::{
    TransactionMetadata, TransactionState, ValueVersion, encode_key, partition_for,
};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tests::harness::local_markers::LocalMarkers;

const STATE: &str = "__transaction_state";
const COUNT: NonZero<u32> = NonZero::new(STATE_PARTITIONS as u32).unwrap();
const DAY_MS: i64 = 86_400_000;
/// Longer than the default `transactional.id.expiration.ms`, which is a week.
const PAST_EXPIRY_MS: i64 = 8 * DAY_MS;
const V0: TransactionVersion = TransactionVersion::V0;
const V2: TransactionVersion = TransactionVersion::V2;
/// A partition without a leader. It gets no markers, so its transactions stay prepared.
const STUCK: (&str, i32) = ("wide", 11);

/// Redrive's coordinator, as the leader of every partition of a stopped broker's transaction log.
struct Fixture {
    coordinator: SteppedCoordinator,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(root: &LogManager, clock: Arc<ManualClock>) -> Self {
        let logs: BTreeMap<_, _> =
            root.logs().into_iter().map(|log| (log.topic_partition().clone(), log)).collect();
        let state_logs: Vec<_> =
            logs.values().filter(|log| log.topic_partition().topic == STATE).cloned().collect();
        assert_eq!(state_logs.len(), COUNT.get() as usize);

        let lead = move |partition: &TopicPartition| {
            if (&*partition.topic, partition.partition) == STUCK {
                return Err(MarkerError::NotLeaderOrFollower);
            }
            let log = logs.get(partition).ok_or(MarkerError::UnknownTopicOrPartition)?;
            Ok(LedLog { log: Arc::clone(log), leader_epoch: log.leader_epochs().latest_epoch().unwrap_or(0) })
        };

        let path = root.path().with_file_name("producer-ids");
        let ids = ProducerIdFile::open(Arc::new(FileSystem), &path, ProducerId(1_000_000)).expect("a file");
        let markers = LocalMarkers::new(1, Arc::clone(&clock) as _, lead);
        let services =
            Services { clock: Arc::clone(&clock) as _, ..Services::new(Arc::new(markers), Arc::new(ids)) };
        let config = TransactionCoordinatorConfig {
            partition_count: COUNT,
            ..TransactionCoordinatorConfig::default()
        };
        let coordinator = SteppedCoordinator::new(config, services, Log::log_end_offset);

        for log in state_logs {
            let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
            coordinator
                .become_leader(Election::new(log, epoch, COUNT).expect("a root"))
                .expect("an election");
        }
        while coordinator.load_next().is_some() {}
        coordinator.states().elections_known();
        assert_eq!(
            coordinator.states().served().len(),
            STATE_PARTITIONS,
            "{:?}",
            coordinator.states().refused()
        );
        Self { coordinator, clock }
    }

    /// Polls three times: the second poll writes the markers, and the third the final record.
    fn settle(&self) {
        for _ in 0..3 {
            self.coordinator.poll();
        }
    }

    /// Sends a request to the shard of `id`, and runs it to its end.
    fn ask(&self, id: &str, ask: impl FnOnce(&Shard, Reply)) -> Answer {
        let (reply, answer) = PendingAnswer::new();
        let shard = self.coordinator.shard("", Some(id.as_bytes()))?;
        ask(&shard, reply);
        self.settle();
        answer.answer().expect("a completed request")
    }

    fn now_ms(&self) -> i64 {
        redrive::coordinator::Clock::now_ms(&*self.clock)
    }

    fn init(&self, id: &str, transaction_timeout_ms: i32) -> ProducerIdAndEpoch {
        let request = InitProducerIdRequest::new(transaction_timeout_ms);
        let ask =
            |shard: &Shard, reply| shard.init_producer_id(id.as_bytes(), &request, self.now_ms(), reply);
        self.ask(id, ask).expect("a producer")
    }

    fn begin(
        &self,
        id: &str,
        producer: ProducerIdAndEpoch,
        partitions: &[(&str, i32)],
        client: TransactionVersion,
    ) {
        let partitions: PartitionSet = partitions.iter().copied().collect();
        let added = self.ask(id, |shard, reply| {
            shard.add_partitions(id.as_bytes(), producer, &partitions, client, self.now_ms(), reply);
        });
        added.expect("an open transaction");
    }

    fn end(
        &self,
        id: &str,
        producer: ProducerIdAndEpoch,
        committed: bool,
        client: TransactionVersion,
    ) -> ProducerIdAndEpoch {
        let ended = self.ask(id, |shard, reply| {
            shard.end_transaction(id.as_bytes(), producer, committed, client, self.now_ms(), reply);
        });
        ended.expect("a decision")
    }

    /// Describes every id.
    fn described(&self) -> Vec<Transaction> {
        let listing = self.coordinator.list("", &TransactionFilter::default()).expect("all are served");
        let describe = |row: &redrive::coordinator::ListedTransaction| {
            let id = &*row.transactional_id;
            let found = self.coordinator.describe("", id).expect("it is listed");
            let topics = found.partitions().iter();
            Transaction {
                transactional_id: String::from_utf8(id.to_vec()).expect("a text"),
                partition: partition_for(id, COUNT),
                state: found.state().to_string(),
                producer_id: found.producer().producer_id.0,
                producer_epoch: found.producer().producer_epoch,
                transaction_timeout_ms: found.transaction_timeout_ms(),
                transaction_start_time_ms: found.start_timestamp_ms(),
                topic_partitions: topics
                    .map(|(topic, number)| (String::from_utf8(topic.to_vec()).expect("a text"), number))
                    .collect(),
            }
        };
        listing.transactions.iter().map(describe).collect()
    }
}

/// Appends the state of the id `rotated`, whose producer has a single epoch left.
fn append_nearly_exhausted_id(root: &LogManager, now: i64) {
    let metadata = TransactionMetadata {
        producer_id: ProducerId(900_000),
        producer_epoch: i16::MAX - 2,
        transaction_timeout_ms: 60_000,
        state: TransactionState::CompleteCommit,
        partitions: Some(Vec::new()),
        last_update_timestamp_ms: now,
        start_timestamp_ms: now,
        previous_producer_id: ProducerId::NONE,
        next_producer_id: ProducerId::NONE,
        next_producer_epoch: -1,
        client_transaction_version: 2,
        unknown_tagged_fields: Vec::new(),
    };
    let mut key = Vec::new();
    let mut value = Vec::new();
    encode_key(b"rotated", &mut key).expect("a key");
    metadata.encode(ValueVersion::V1, &mut value).expect("a value");

    let log = root.log(&TopicPartition::new(STATE, partition_for(b"rotated", COUNT))).expect("a partition");
    let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
    let record = CoordinatorRecord { timestamp_ms: now, key: &key, value: Some(&value) };
    log.append_as_coordinator([record], epoch, now).expect("an append");
}

/// Initialises 60 ids, and lets all but one expire.
fn expire_old_ids(fixture: &Fixture) {
    for number in 0..60 {
        fixture.init(&format!("old-{number}"), 60_000);
    }
    fixture.clock.advance(PAST_EXPIRY_MS);
    // One id is used again before it expires.
    fixture.init("old-7", 61_000);
    fixture.coordinator.run_maintenance();
    fixture.settle();
}

/// Runs one to five transactions for each of 40 ids. Every fourth id then leaves one more open.
fn commit_and_abort(fixture: &Fixture) {
    for number in 0..40 {
        let id = format!("ended-{number}");
        let client = if number % 3 == 0 { V0 } else { V2 };
        let mut producer = fixture.init(&id, 60_000 + number);
        for transaction in 0..=number % 5 {
            let partitions = [("orders", transaction % 3), ("payments.eu_west-1", number % 2)];
            fixture.begin(&id, producer, &partitions, client);
            let is_commit = (number + transaction) % 4 != 0;
            let next = fixture.end(&id, producer, is_commit, client);
            // Only the newer clients get another epoch.
            producer = if client == V2 { next } else { producer };
        }
        if number % 4 == 3 {
            fixture.begin(&id, producer, &[("wide", 3), ("orders", 1)], client);
        }
    }
}

/// Leaves five ids in PrepareCommit and five in PrepareAbort.
fn leave_prepared(fixture: &Fixture) {
    for number in 0..10 {
        let id = format!("stuck-{number}");
        let producer = fixture.init(&id, 60_000);
        fixture.begin(&id, producer, &[("orders", 0), STUCK], V2);
        fixture.end(&id, producer, number % 2 == 0, V2);
    }
}

/// For four ids, a second producer aborts what the first one left open.
fn fence_producers(fixture: &Fixture) {
    for number in 0..4 {
        let id = format!("fenced-{number}");
        let producer = fixture.init(&id, 60_000);
        fixture.begin(&id, producer, &[("orders", number % 3)], V2);

        let request = InitProducerIdRequest::new(62_000);
        let ask =
            |shard: &Shard, reply| shard.init_producer_id(id.as_bytes(), &request, fixture.now_ms(), reply);
        fixture.ask(&id, ask).expect_err("the transaction is being aborted");
        fixture.init(&id, 62_000);
    }
}

/// Uses the last epoch of `rotated`, which then gets a new producer id.
fn exhaust_epochs(fixture: &Fixture) {
    let used_up = fixture.init("rotated", 60_000);
    assert_eq!(used_up.producer_epoch, i16::MAX - 1);
    let rotated = fixture.init("rotated", 60_000);
    assert!(rotated.producer_id != used_up.producer_id && rotated.producer_epoch == 0, "{rotated:?}");
}

/// Covers all states, both protocol versions, fencing, epoch exhaustion and expired ids.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_describes_the_transactions_that_redrive_coordinated() {
    let run = Run::begin();
    let broker = run.kafka.start(run.dir.path());
    let log_dir = broker.log_dir();
    run.kafka.drive(&broker, "topics");
    broker.stop();
    let epoch_of_broker = broker_epoch(&log_dir);

    let now = now_ms();
    let config = |partition: &TopicPartition| match &*partition.topic {
        STATE => LogConfig {
            cleanup_policy: CleanupPolicy::COMPACT,
            segment_bytes: 16_384,
            ..LogConfig::default()
        },
        _ => LogConfig::default(),
    };
    let (root, _) = open_with(&log_dir, &config, now);
    append_nearly_exhausted_id(&root, now);

    // The first step brings the clock to the present.
    let fixture = Fixture::new(&root, Arc::new(ManualClock::new(now - PAST_EXPIRY_MS)));
    expire_old_ids(&fixture);
    commit_and_abort(&fixture);
    leave_prepared(&fixture);
    fence_producers(&fixture);
    exhaust_epochs(&fixture);

    let ours = fixture.described();
    let mut states = BTreeMap::<&str, usize>::new();
    for transaction in &ours {
        *states.entry(&transaction.state).or_default() += 1;
    }
    for (state, least) in [
        ("Empty", 5),
        ("Ongoing", 10),
        ("PrepareCommit", 5),
        ("PrepareAbort", 5),
        ("CompleteCommit", 10),
        ("CompleteAbort", 5),
    ] {
        assert!(states.get(state).is_some_and(|count| *count >= least), "{state}: {states:?}");
    }
    let old = ours.iter().filter(|one| one.transactional_id.starts_with("old-"));
    assert_eq!(old.count(), 1, "the others were removed");

    fixture.coordinator.shut_down();
    drop(fixture);
    root.close(epoch_of_broker).expect("a clean end");

    let broker = run.kafka.start(run.dir.path());
    let count = ours.len().to_string();
    let described =
        run.kafka.drive_with(&broker, "all", &[OsStr::new(&COUNT.to_string()), OsStr::new(&count)]);
    broker.stop();

    let completed: Vec<_> = ours.iter().cloned().map(completed).collect();
    assert_eq!(differences(&parse(&described), &completed), [""; 0]);
    assert_eq!(strays(&log_dir), [""; 0], "stray directories");
    say(&format!("a broker finds {count} ids as this coordinator left them: {states:?}"));
}
