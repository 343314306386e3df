//! Committed offsets and group metadata, through the broker API.

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::ProducerIdAndEpoch;
use redrive::coordinator::TransactionVersion::{self, V0, V2};
use redrive::internals::CoordinatorRecord;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, ClassicGroup, OffsetCommit};
use redrive::store::{Broker, FetchedOffset, Store, StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;
use serde_json::Value;

use self::Answer::{Absent, Committed, Unstable};
use super::client::wait_for_completion;
use super::protocol::{
    COORDINATOR_NOT_AVAILABLE, INVALID_COMMIT_OFFSET_SIZE, INVALID_PRODUCER_EPOCH, OFFSET_COMMIT,
    TRANSACTION_ABORTABLE,
};
use super::support::{ABORT, COMMIT, DIR, Outcome, START_MS, eager, eventually, in_memory, init, on};

/// An OffsetFetch result, without the commit's metadata.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    Committed(i64),
    Absent,
    /// An open transaction has an offset for the partition.
    Unstable,
}

// The values of OffsetFetch's `require_stable`.
const STABLE_ONLY: bool = true;
const LAST_COMMITTED: bool = false;

/// The `has_members` argument of an expiry.
const NO_MEMBERS: bool = false;

fn orders(partition: i32) -> TopicPartition {
    TopicPartition::new("orders", partition)
}

/// The offsets of a request that commits one partition of `orders`.
fn entry(partition: i32, offset: i64) -> [(TopicPartition, OffsetCommit); 1] {
    [(orders(partition), OffsetCommit::new(offset, START_MS))]
}

fn fetch(broker: &Broker, group: &str, partition: i32, require_stable: bool) -> Result<Answer, StoreError> {
    let offsets = block_on(broker.fetch_offsets(group, Some(&[orders(partition)]), require_stable))?;
    let (_, fetched) = &offsets[0];
    Ok(match fetched {
        FetchedOffset::Committed(commit) => Committed(commit.offset),
        FetchedOffset::None => Absent,
        FetchedOffset::Unstable => Unstable,
    })
}

/// A client that commits offsets in transactions.
struct Committer {
    id: &'static [u8],
    producer: ProducerIdAndEpoch,
    version: TransactionVersion,
}

impl Committer {
    fn new(broker: &Broker, id: &'static [u8], version: TransactionVersion) -> Outcome<Self> {
        Ok(Self { id, producer: init(broker, id)?, version })
    }

    fn send(&self, broker: &Broker, group: &str, partition: i32, offset: i64) -> Result<(), StoreError> {
        block_on(async {
            // Transaction version 2 needs no AddOffsetsToTxn.
            if self.version != V2 {
                broker.add_offsets(self.id, self.producer, group, self.version).await?;
            }
            let transaction = broker.verify_offsets(self.id, self.producer, group, self.version).await?;
            broker.commit_offsets(group, &entry(partition, offset), Some(transaction)).await
        })
    }

    /// Also waits for the markers.
    fn end(&mut self, broker: &Broker, is_committed: bool) -> Outcome {
        let next = block_on(broker.end_transaction(self.id, self.producer, is_committed, self.version))?;
        if self.version == V2 {
            self.producer = next;
        }
        wait_for_completion(broker, self.id);
        Ok(())
    }
}

#[test]
fn only_the_first_commit_creates_the_topic() -> Outcome {
    let store = in_memory().open(DIR)?;
    let broker = store.broker();

    assert_eq!(fetch(&broker, "g", 0, STABLE_ONLY)?, Absent);
    block_on(broker.delete_topic_offsets("orders"))?;
    block_on(broker.wait_for_stable_offsets("g"))?;
    assert_eq!(store.topics().len(), 1, "only __transaction_state");

    block_on(broker.commit_offsets("g", &entry(0, 7), None))?;
    let topic = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;
    assert_eq!(topic.partition_count(), 1);
    assert_eq!(topic.config().properties()["cleanup.policy"], "compact");
    assert_eq!(fetch(&broker, "g", 0, STABLE_ONLY)?, Committed(7));
    assert_eq!(fetch(&broker, "other", 0, STABLE_ONLY)?, Absent);
    Ok(())
}

#[test]
fn a_transactional_commit_is_unstable_until_its_marker_and_loses_to_a_later_record() -> Outcome {
    for (version, late_error) in [(V0, TRANSACTION_ABORTABLE), (V2, INVALID_PRODUCER_EPOCH)] {
        let broker = in_memory().open(DIR)?.broker();
        let mut committer = Committer::new(&broker, b"p", version)?;
        let last_committed = || fetch(&broker, "g", 0, LAST_COMMITTED);
        let stable = || fetch(&broker, "g", 0, STABLE_ONLY);

        committer.send(&broker, "g", 0, 10)?;
        committer.send(&broker, "g", 1, 11)?;
        assert_eq!(last_committed()?, Absent);
        assert_eq!(stable()?, Unstable);
        assert_eq!(block_on(broker.fetch_offsets("g", None, STABLE_ONLY))?, []);

        // This plain commit is later in the log, so it wins even after the transaction has committed.
        block_on(broker.commit_offsets("g", &entry(0, 5), None))?;
        assert_eq!(last_committed()?, Committed(5));
        assert_eq!(stable()?, Unstable);

        let stale = committer.producer;
        block_on(broker.end_transaction(b"p", stale, COMMIT, version))?;
        block_on(broker.wait_for_stable_offsets("g"))?;
        assert_eq!(last_committed()?, Committed(5));
        assert_eq!(stable()?, Committed(5));
        assert_eq!(fetch(&broker, "g", 1, STABLE_ONLY)?, Committed(11));

        // A late request must not open a transaction that no coordinator will end.
        let late =
            block_on(broker.verify_offsets(b"p", stale, "g", version)).map_err(|error| error.error_code());
        assert_eq!(late.err(), Some(late_error));

        // An aborted offset changes nothing.
        committer.producer = init(&broker, b"p")?;
        committer.send(&broker, "g", 0, 20)?;
        committer.end(&broker, ABORT)?;
        assert_eq!(last_committed()?, Committed(5));
        assert_eq!(stable()?, Committed(5));
    }
    Ok(())
}

/// A group, and a partition of `orders`.
#[derive(Clone, Copy, PartialEq)]
struct Key {
    group: &'static str,
    partition: i32,
}

#[derive(Clone, Copy, PartialEq)]
enum Status {
    /// The write is in the open transaction of the committer with this index.
    Open(usize),
    Committed,
    Aborted,
}

struct Write {
    key: Key,
    offset: i64,
    status: Status,
}

/// The reference model: every offset that was written and not deleted, oldest first.
#[derive(Default)]
struct Model {
    writes: Vec<Write>,
}

impl Model {
    fn end_transaction(&mut self, committer: usize, is_committed: bool) {
        for write in self.writes.iter_mut().filter(|write| write.status == Status::Open(committer)) {
            write.status = if is_committed { Status::Committed } else { Status::Aborted };
        }
    }

    fn fetch(&self, key: Key, require_stable: bool) -> Answer {
        let writes = || self.writes.iter().filter(|write| write.key == key);
        if require_stable && writes().any(|write| matches!(write.status, Status::Open(_))) {
            return Unstable;
        }

        let newest = writes().rfind(|write| write.status == Status::Committed);
        newest.map_or(Absent, |write| Committed(write.offset))
    }
}

#[derive(Clone, Copy)]
enum Operation {
    Restart,
    DeleteGroup,
    DeleteOffset,
    /// Without an open transaction, this is a plain commit.
    EndTransaction,
    TransactionalCommit,
    PlainCommit,
}

const OPERATION_WEIGHTS: [(Operation, u64); 6] = [
    (Operation::Restart, 1),
    (Operation::DeleteGroup, 2),
    (Operation::DeleteOffset, 2),
    (Operation::EndTransaction, 16),
    (Operation::TransactionalCommit, 12),
    (Operation::PlainCommit, 7),
];

const GROUPS: [&str; 3] = ["a", "b", "\u{1f600}"];

/// Compares every key with the model, and returns the answers.
fn compare_with_model(broker: &Broker, model: &Model, context: &str) -> Outcome<Vec<Answer>> {
    let mut answers = Vec::new();
    for group in GROUPS {
        for require_stable in [LAST_COMMITTED, STABLE_ONLY] {
            for partition in 0..2 {
                let found = fetch(broker, group, partition, require_stable)?;
                assert_eq!(found, model.fetch(Key { group, partition }, require_stable), "{context}");
                answers.push(found);
            }
        }
    }
    Ok(answers)
}

/// Applies random operations to a store and to the model, and compares them after each. Returns all answers.
fn run_random_operations(seed: u64) -> Outcome<Vec<Answer>> {
    let storage = CrashStorage::new(seed);
    let open = || on(&storage).set("redrive.checkpoint.min.bytes", 1).keep_open_transactions().open(DIR);
    let mut store = open()?;
    let often_compacted = TopicConfig::consumer_offsets(2)
        .set("segment.bytes", 1024)
        .set("delete.retention.ms", 0)
        .set("min.cleanable.dirty.ratio", 0);
    store.topic(CONSUMER_OFFSETS_TOPIC, often_compacted)?;

    let mut committers =
        [Committer::new(&store.broker(), b"p", V0)?, Committer::new(&store.broker(), b"q", V2)?];
    let mut is_in_transaction = [false; 2];
    let mut rng = Rng::new(seed);
    let mut model = Model::default();
    let mut answers = Vec::new();
    for step in 0..300 {
        let broker = store.broker();
        let group = *rng.pick(&GROUPS);
        let key = Key { group, partition: rng.below(2) as i32 };
        let committer = rng.below(2) as usize;

        match rng.pick_weighted(&OPERATION_WEIGHTS) {
            Operation::Restart => {
                store.close()?;
                store = open()?;
            }
            Operation::DeleteGroup => {
                let partition = block_on(broker.group_partition(key.group))?;
                block_on(partition.delete_group(key.group)?)?;
                model.writes.retain(|write| write.key.group != key.group);
            }
            Operation::DeleteOffset => {
                let partition = block_on(broker.group_partition(key.group))?;
                let ack =
                    partition.delete_offsets(Some(key.group), |name| name.partition == key.partition)?;
                if let Some(ack) = ack {
                    block_on(ack)?;
                }
                model.writes.retain(|write| write.key != key);
            }
            Operation::EndTransaction if is_in_transaction[committer] => {
                let is_committed = !rng.once_in(3);
                committers[committer].end(&broker, is_committed)?;
                is_in_transaction[committer] = false;
                model.end_transaction(committer, is_committed);
            }
            Operation::TransactionalCommit => {
                committers[committer].send(&broker, key.group, key.partition, step)?;
                is_in_transaction[committer] = true;
                model.writes.push(Write { key, offset: step, status: Status::Open(committer) });
            }
            Operation::PlainCommit | Operation::EndTransaction => {
                block_on(broker.commit_offsets(key.group, &entry(key.partition, step), None))?;
                model.writes.push(Write { key, offset: step, status: Status::Committed });
            }
        }

        answers.extend(compare_with_model(&store.broker(), &model, &format!("seed {seed}, step {step}"))?);
    }
    Ok(answers)
}

#[test]
fn random_requests_with_compaction_and_restarts_equal_the_model() -> Outcome {
    let mut answers = Vec::new();
    for seed in 0..scaled(3, 100) {
        answers.extend(run_random_operations(seed)?);
    }

    // The comparison proves little unless each kind of answer is common.
    let committed = answers.iter().filter(|answer| matches!(answer, Committed(_))).count();
    let absent = answers.iter().filter(|answer| **answer == Absent).count();
    let unstable = answers.iter().filter(|answer| **answer == Unstable).count();
    assert!(committed > 200, "{committed}");
    assert!(absent > 200, "{absent}");
    assert!(unstable > 200, "{unstable}");
    Ok(())
}

#[test]
fn a_tombstone_that_is_compacted_away_before_the_next_read_still_deletes() -> Outcome {
    let store = in_memory().open(DIR)?;
    let config =
        TopicConfig::consumer_offsets(1).set("delete.retention.ms", 0).set("min.cleanable.dirty.ratio", 0);
    let broker = store.broker();
    let topic = store.topic(CONSUMER_OFFSETS_TOPIC, config)?;

    block_on(broker.commit_offsets("g", &entry(0, 7), None))?;
    block_on(async { broker.group_partition("g").await?.delete_group("g")?.await })?;

    // Records of an unknown type keep the cleaner busy, without a request that would apply the tombstone.
    let partition = topic.partition(0)?;
    let unknown = NewRecord { timestamp: 1, key: Some(b"\0\x63"), value: Some(b""), headers: &[] };
    let filler = BatchBuilder::new(Offset(0)).push(&unknown)?.build()?;
    eventually(|| {
        partition.append(&mut filler.clone(), None).and_then(block_on).expect("an append");
        partition.log().roll(START_MS).expect("a roll");
        topic.read_committed(0, ..3).is_ok_and(|records| records.count() == 0)
    });

    assert_eq!(fetch(&broker, "g", 0, STABLE_ONLY)?, Absent);
    Ok(())
}

#[test]
fn a_new_leader_loads_only_what_its_log_has_and_ends_the_old_handles() -> Outcome {
    let store = in_memory().replicated().open(DIR)?;
    let broker = store.broker();
    assert!(matches!(block_on(broker.group_partition("g")), Err(StoreError::UnknownPartition(_))));
    let partition = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1))?.partition(0)?;
    assert!(matches!(fetch(&broker, "g", 0, STABLE_ONLY), Err(StoreError::NotLeader(_))));

    partition.become_leader(1)?;
    let old = block_on(broker.group_partition("g"))?;
    let metadata = ClassicGroup {
        protocol_type: "consumer".to_owned(),
        generation: 4,
        protocol: None,
        leader: None,
        state_timestamp_ms: START_MS,
        members: Vec::new(),
    };
    drop(old.store_group("g", &metadata)?);
    drop(old.commit("g", &entry(0, 1), None)?);

    // The commit in flight protects the group.
    assert!(!old.expire("g", NO_MEMBERS, |_, _| true)?);
    partition.set_high_watermark(Offset(2))?;
    assert_eq!(fetch(&broker, "g", 0, STABLE_ONLY)?, Committed(1));

    // The next commit is never replicated, and is truncated after the leadership has ended.
    let lost = old.commit("g", &entry(0, 2), None)?;
    partition.become_follower()?;
    assert!(matches!(block_on(lost), Err(StoreError::NotLeader(_))));
    partition.truncate_to(Offset(2))?;

    partition.become_leader(2)?;
    assert!(matches!(old.commit("g", &entry(0, 3), None), Err(StoreError::NotLeader(_))));
    assert_eq!(fetch(&broker, "g", 0, STABLE_ONLY)?, Committed(1));
    let new = block_on(broker.group_partition("g"))?;
    assert_eq!(block_on(new.groups())?, [("g".to_owned(), Some(metadata))]);
    Ok(())
}

#[test]
fn expiry_spares_pending_partitions_and_deletes_the_group_with_its_last_offset() -> Outcome {
    let broker = in_memory().open(DIR)?.broker();
    let mut committer = Committer::new(&broker, b"p", V2)?;
    block_on(broker.commit_offsets("g", &[entry(0, 1), entry(1, 1), entry(2, 9)].concat(), None))?;
    committer.send(&broker, "g", 1, 2)?;

    let partition = block_on(broker.group_partition("g"))?;
    let all = || [0, 1, 2].map(|partition| fetch(&broker, "g", partition, LAST_COMMITTED).ok());

    // Partitions 0 and 1 are due, but partition 1 has an offset in the open transaction.
    assert!(!partition.expire("g", NO_MEMBERS, |_, commit| commit.offset < 9)?);
    assert_eq!(all(), [Absent, Committed(1), Committed(9)].map(Some));

    committer.end(&broker, COMMIT)?;
    assert!(partition.expire("g", NO_MEMBERS, |_, _| true)?);
    assert_eq!(all(), [Some(Absent); 3]);
    assert_eq!(partition.offset_bytes()?, 0);
    assert_eq!(block_on(partition.groups())?, []);
    Ok(())
}

#[test]
fn a_commit_above_one_batch_is_refused_but_a_deletion_is_split() -> Outcome {
    const OFFSET_COMMIT_V9: i16 = 9;
    let store = in_memory().open(DIR)?;
    store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1).set("max.message.bytes", 1000))?;
    let broker = store.broker();
    let offsets = Vec::from_iter((0..100).flat_map(|partition| entry(partition, 1)));

    let error = block_on(broker.commit_offsets("g", &offsets, None)).expect_err("the batch is too large");
    assert_eq!(error.error_code_for(OFFSET_COMMIT, OFFSET_COMMIT_V9), INVALID_COMMIT_OFFSET_SIZE);

    for chunk in offsets.chunks(10) {
        block_on(broker.commit_offsets("g", chunk, None))?;
    }
    let other_partition = TopicPartition::new("other", 0);
    let other_commit = OffsetCommit::new(3, START_MS);
    block_on(broker.commit_offsets("g", &[(other_partition.clone(), other_commit.clone())], None))?;
    assert_eq!(block_on(broker.fetch_offsets("g", None, STABLE_ONLY))?.len(), 101);

    block_on(broker.delete_topic_offsets("orders"))?;
    assert_eq!(
        block_on(broker.fetch_offsets("g", None, STABLE_ONLY))?,
        [(other_partition, FetchedOffset::Committed(other_commit))]
    );
    Ok(())
}

#[test]
fn an_undecodable_record_fails_offset_requests_but_not_the_store() -> Outcome {
    let storage = CrashStorage::new(0);
    let check = |store: Store| -> Outcome {
        let error = fetch(&store.broker(), "g", 0, STABLE_ONLY).err().ok_or("the offsets were served")?;
        assert_eq!(error.error_code(), COORDINATOR_NOT_AVAILABLE);
        assert!(error.to_string().contains("cannot read __consumer_offsets-0"), "{error}");
        Ok(store.close()?)
    };

    let store = on(&storage).open(DIR)?;
    block_on(store.broker().commit_offsets("g", &entry(0, 7), None))?;
    let topic = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;
    assert!(matches!(topic.append(0, "key", "v"), Err(StoreError::InvalidName { .. })));

    // The store would refuse this record, but an older release did not.
    let malformed = CoordinatorRecord { timestamp_ms: 1, key: b"\0\x01\0\x09short", value: Some(b"v") };
    topic.partition(0)?.log().append_as_coordinator([malformed], 0, 1)?;
    // This raises the high watermark over both records.
    let mut batch = BatchBuilder::new(Offset(0));
    batch.push(&NewRecord { timestamp: 1, key: Some(b"key"), ..NewRecord::default() })?;
    block_on(topic.partition(0)?.append(&mut batch.build()?, None)?)?;

    check(store)?;
    check(on(&storage).open(DIR)?)
}

/// Fetches the offset that a row of a broker's recorded answers names.
fn fetch_row(broker: &Broker, row: &Value, require_stable: bool) -> Outcome<FetchedOffset> {
    let group = row["group"].as_str().ok_or("no group")?;
    let topic = row["topic"].as_str().ok_or("no topic")?;
    let partition = row["partition"].as_i64().ok_or("no partition")?;

    let wanted = [TopicPartition::new(topic, partition as i32)];
    let (_, fetched) = block_on(broker.fetch_offsets(group, Some(&wanted), require_stable))?.remove(0);
    Ok(fetched)
}

#[test]
fn a_brokers_directory_gives_the_offsets_that_the_broker_reported() -> Outcome {
    for case in redrive_tests::corpus::offsets_cases() {
        let dir = tempfile::tempdir()?;
        let broker = eager().adopt().open(&case.copy_to(dir.path())?[0])?.broker();
        let recorded_rows = |file| -> Outcome<Vec<Value>> {
            let text = case.oracle_text(file).ok_or("no oracle")?;
            let rows: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
            assert!(!rows.is_empty());
            Ok(rows)
        };

        for row in recorded_rows("offsets.jsonl")? {
            let fetched = fetch_row(&broker, &row, LAST_COMMITTED)?;
            let FetchedOffset::Committed(found) = fetched else { panic!("{row} is missing") };
            assert_eq!(row["offset"], found.offset, "{row}");
            assert_eq!(row["leaderEpoch"], found.leader_epoch, "{row}");
            assert_eq!(row["metadata"], found.metadata);
        }

        for row in recorded_rows("unstable.jsonl")? {
            assert_eq!(fetch_row(&broker, &row, STABLE_ONLY)?, FetchedOffset::Unstable, "{row}");
        }
    }
    Ok(())
}
