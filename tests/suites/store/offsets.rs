//! Committed offsets and group metadata, through the broker API.

use std::collections::BTreeMap;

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

use super::support::{DIR, Outcome, START_MS, eager, eventually, in_memory, init, on};

const NONE: i64 = -1;
const UNSTABLE: i64 = -2;

fn orders(partition: i32) -> TopicPartition {
    TopicPartition::new("orders", partition)
}

fn entry(partition: i32, offset: i64) -> [(TopicPartition, OffsetCommit); 1] {
    [(orders(partition), OffsetCommit::new(offset, START_MS))]
}

fn fetch(broker: &Broker, group: &str, partition: i32, require_stable: bool) -> Result<i64, StoreError> {
    Ok(match &block_on(broker.fetch_offsets(group, Some(&[orders(partition)]), require_stable))?[0].1 {
        FetchedOffset::Committed(commit) => commit.offset,
        FetchedOffset::None => NONE,
        FetchedOffset::Unstable => UNSTABLE,
    })
}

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
        eventually(|| {
            block_on(broker.describe_transaction(self.id)).is_ok_and(|it| !it.state().is_pending_completion())
        });
        Ok(())
    }
}

#[test]
fn only_the_first_commit_creates_the_topic() -> Outcome {
    let store = in_memory().open(DIR)?;
    let broker = store.broker();
    assert_eq!(fetch(&broker, "g", 0, true)?, NONE);
    block_on(broker.delete_topic_offsets("orders"))?;
    block_on(broker.wait_for_stable_offsets("g"))?;
    assert_eq!(store.topics().len(), 1);
    block_on(broker.commit_offsets("g", &entry(0, 7), None))?;
    let topic = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;
    assert_eq!((topic.partition_count(), &*topic.config().properties()["cleanup.policy"]), (1, "compact"));
    assert_eq!((fetch(&broker, "g", 0, true)?, fetch(&broker, "other", 0, true)?), (7, NONE));
    Ok(())
}

#[test]
fn a_transactional_commit_is_unstable_until_its_marker_and_loses_to_a_later_record() -> Outcome {
    for version in [V0, V2] {
        let broker = in_memory().open(DIR)?.broker();
        let mut committer = Committer::new(&broker, b"p", version)?;
        let both = || Ok::<_, StoreError>([fetch(&broker, "g", 0, false)?, fetch(&broker, "g", 0, true)?]);
        committer.send(&broker, "g", 0, 10)?;
        committer.send(&broker, "g", 1, 11)?;
        assert_eq!(both()?, [NONE, UNSTABLE]);
        assert_eq!(block_on(broker.fetch_offsets("g", None, true))?, []);
        block_on(broker.commit_offsets("g", &entry(0, 5), None))?;
        assert_eq!(both()?, [5, UNSTABLE]);

        let stale = committer.producer;
        block_on(broker.end_transaction(b"p", stale, true, version))?;
        block_on(broker.wait_for_stable_offsets("g"))?;
        assert_eq!((both()?, fetch(&broker, "g", 1, true)?), ([5, 5], 11));
        // A late request must not open a transaction that no coordinator will end.
        let late =
            block_on(broker.verify_offsets(b"p", stale, "g", version)).map_err(|error| error.error_code());
        assert_eq!(late.err(), Some(if version == V0 { 120 } else { 47 }));

        committer.producer = init(&broker, b"p")?;
        committer.send(&broker, "g", 0, 20)?;
        committer.end(&broker, false)?;
        assert_eq!(both()?, [5, 5]);
    }
    Ok(())
}

/// Every write with its transaction, which is `None` while it is open and then whether it committed.
#[derive(Default)]
struct Model {
    writes: Vec<((&'static str, i32), i64, Option<usize>)>,
    transactions: Vec<Option<bool>>,
}

impl Model {
    fn fetch(&self, key: (&str, i32), require_stable: bool) -> i64 {
        let writes =
            self.writes.iter().rev().filter(|write| write.0 == key).take_while(|write| write.1 != NONE);
        let mut writes =
            writes.map(|write| (write.1, write.2.map_or(Some(true), |it| self.transactions[it])));
        if require_stable && writes.clone().any(|(_, outcome)| outcome.is_none()) {
            return UNSTABLE;
        }
        writes.find(|(_, outcome)| *outcome == Some(true)).map_or(NONE, |(offset, _)| offset)
    }
}

#[test]
fn random_requests_with_compaction_and_restarts_equal_the_model() -> Outcome {
    const GROUPS: [&str; 3] = ["a", "b", "\u{1f600}"];
    let mut seen = BTreeMap::new();
    for seed in 0..scaled(3, 100) {
        let (storage, mut rng, mut model) = (CrashStorage::new(seed), Rng::new(seed), Model::default());
        let open = || on(&storage).set("redrive.checkpoint.min.bytes", 1).keep_open_transactions().open(DIR);
        let mut store = open()?;
        let config =
            TopicConfig::consumer_offsets(2).set("segment.bytes", 1024).set("delete.retention.ms", 0);
        store.topic(CONSUMER_OFFSETS_TOPIC, config.set("min.cleanable.dirty.ratio", 0))?;
        let mut committers =
            [Committer::new(&store.broker(), b"p", V0)?, Committer::new(&store.broker(), b"q", V2)?];
        let mut ongoing = [None; 2];
        for step in 0..300 {
            let (broker, key, index) =
                (store.broker(), (*rng.pick(&GROUPS), rng.below(2) as i32), rng.below(2) as usize);
            match (rng.below(40), ongoing[index]) {
                (0, _) => store = store.close().and_then(|()| open())?,
                (1..=2, _) => {
                    block_on(async { broker.group_partition(key.0).await?.delete_group(key.0)?.await })?;
                    model.writes.extend([0, 1].map(|partition| ((key.0, partition), NONE, None)));
                }
                (3..=4, _) => {
                    let partition = block_on(broker.group_partition(key.0))?;
                    partition
                        .delete_offsets(Some(key.0), |name| name.partition == key.1)?
                        .map(block_on)
                        .transpose()?;
                    model.writes.push((key, NONE, None));
                }
                (5..=20, Some(transaction)) => {
                    let is_committed = !rng.once_in(3);
                    committers[index].end(&broker, is_committed)?;
                    (model.transactions[transaction], ongoing[index]) = (Some(is_committed), None);
                }
                (21..=32, _) => {
                    committers[index].send(&broker, key.0, key.1, step)?;
                    let transaction = *ongoing[index].get_or_insert(model.transactions.len());
                    model.transactions.resize(model.transactions.len().max(transaction + 1), None);
                    model.writes.push((key, step, Some(transaction)));
                }
                _ => {
                    block_on(broker.commit_offsets(key.0, &entry(key.1, step), None))?;
                    model.writes.push((key, step, None));
                }
            }
            for (group, partition, require_stable) in
                (0..12).map(|n| (GROUPS[n / 4], n as i32 % 2, n % 4 > 1))
            {
                let found = fetch(&store.broker(), group, partition, require_stable)?;
                assert_eq!(
                    found,
                    model.fetch((group, partition), require_stable),
                    "seed {seed}, step {step}"
                );
                *seen.entry(found.min(0)).or_insert(0) += 1;
            }
        }
    }
    assert!(seen.len() == 3 && seen.values().all(|count| *count > 200), "{seen:?}");
    Ok(())
}

#[test]
fn a_tombstone_that_is_compacted_away_before_the_next_read_still_deletes() -> Outcome {
    let store = in_memory().open(DIR)?;
    let config =
        TopicConfig::consumer_offsets(1).set("delete.retention.ms", 0).set("min.cleanable.dirty.ratio", 0);
    let (broker, topic) = (store.broker(), store.topic(CONSUMER_OFFSETS_TOPIC, config)?);
    block_on(broker.commit_offsets("g", &entry(0, 7), None))?;
    block_on(async { broker.group_partition("g").await?.delete_group("g")?.await })?;
    // Records of an unknown type keep the cleaner busy, without a request that would apply the tombstone.
    let (partition, mut filler) = (topic.partition(0)?, BatchBuilder::new(Offset(0)));
    let filler = filler
        .push(&NewRecord { timestamp: 1, key: Some(b"\0\x63"), value: Some(b""), headers: &[] })?
        .build()?;
    eventually(|| {
        partition.append(&mut filler.clone(), None).and_then(block_on).expect("an append");
        partition.log().roll(START_MS).expect("a roll");
        topic.read_committed(0, ..3).is_ok_and(|records| records.count() == 0)
    });
    assert_eq!(fetch(&broker, "g", 0, true)?, NONE);
    Ok(())
}

#[test]
fn a_new_leader_loads_only_what_its_log_has_and_ends_the_old_handles() -> Outcome {
    let store = in_memory().replicated().open(DIR)?;
    let broker = store.broker();
    assert!(matches!(block_on(broker.group_partition("g")), Err(StoreError::UnknownPartition(_))));
    let partition = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1))?.partition(0)?;
    assert!(matches!(fetch(&broker, "g", 0, true), Err(StoreError::NotLeader(_))));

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
    drop((old.store_group("g", &metadata)?, old.commit("g", &entry(0, 1), None)?));
    // The commit in flight protects the group.
    assert!(!old.expire("g", false, |_, _| true)?);
    partition.set_high_watermark(Offset(2))?;
    assert_eq!(fetch(&broker, "g", 0, true)?, 1);
    let lost = old.commit("g", &entry(0, 2), None)?;
    partition.become_follower()?;
    assert!(matches!(block_on(lost), Err(StoreError::NotLeader(_))));
    partition.truncate_to(Offset(2))?;

    partition.become_leader(2)?;
    assert!(matches!(old.commit("g", &entry(0, 3), None), Err(StoreError::NotLeader(_))));
    assert_eq!(fetch(&broker, "g", 0, true)?, 1);
    assert_eq!(
        block_on(block_on(broker.group_partition("g"))?.groups())?,
        [("g".to_owned(), Some(metadata))]
    );
    Ok(())
}

#[test]
fn expiry_spares_pending_partitions_and_deletes_the_group_with_its_last_offset() -> Outcome {
    let broker = in_memory().open(DIR)?.broker();
    let mut committer = Committer::new(&broker, b"p", V2)?;
    block_on(broker.commit_offsets("g", &[entry(0, 1), entry(1, 1), entry(2, 9)].concat(), None))?;
    committer.send(&broker, "g", 1, 2)?;
    let partition = block_on(broker.group_partition("g"))?;
    let all = || [0, 1, 2].map(|partition| fetch(&broker, "g", partition, false).ok());
    assert!(!partition.expire("g", false, |_, commit| commit.offset < 9)?);
    assert_eq!(all(), [NONE, 1, 9].map(Some));
    committer.end(&broker, true)?;
    assert!(partition.expire("g", false, |_, _| true)?);
    assert_eq!((all(), partition.offset_bytes()?), ([Some(NONE); 3], 0));
    assert_eq!(block_on(partition.groups())?, []);
    Ok(())
}

#[test]
fn a_commit_above_one_batch_is_refused_but_a_deletion_is_split() -> Outcome {
    let store = in_memory().open(DIR)?;
    store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1).set("max.message.bytes", 1000))?;
    let (broker, offsets) =
        (store.broker(), Vec::from_iter((0..100).flat_map(|partition| entry(partition, 1))));
    assert_eq!(
        block_on(broker.commit_offsets("g", &offsets, None)).map_err(|error| error.error_code_for(8, 9)),
        Err(28)
    );
    offsets.chunks(10).try_for_each(|chunk| block_on(broker.commit_offsets("g", chunk, None)))?;
    let other = (TopicPartition::new("other", 0), OffsetCommit::new(3, START_MS));
    block_on(broker.commit_offsets("g", std::slice::from_ref(&other), None))?;
    assert_eq!(block_on(broker.fetch_offsets("g", None, true))?.len(), 101);
    block_on(broker.delete_topic_offsets("orders"))?;
    assert_eq!(
        block_on(broker.fetch_offsets("g", None, true))?,
        [(other.0, FetchedOffset::Committed(other.1))]
    );
    Ok(())
}

#[test]
fn an_undecodable_record_fails_offset_requests_but_not_the_store() -> Outcome {
    let storage = CrashStorage::new(0);
    let check = |store: Store| -> Outcome {
        let error = fetch(&store.broker(), "g", 0, true).err().ok_or("the offsets were served")?;
        assert_eq!(error.error_code(), 15);
        assert!(error.to_string().contains("cannot read __consumer_offsets-0"), "{error}");
        Ok(store.close()?)
    };
    let store = on(&storage).open(DIR)?;
    block_on(store.broker().commit_offsets("g", &entry(0, 7), None))?;
    let (topic, mut batch) =
        (store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?, BatchBuilder::new(Offset(0)));
    assert!(matches!(topic.append(0, "key", "v"), Err(StoreError::InvalidName { .. })));
    // The store would refuse it, but an older release did not.
    let malformed = CoordinatorRecord { timestamp_ms: 1, key: b"\0\x01\0\x09short", value: Some(b"v") };
    topic.partition(0)?.log().append_coordinator_records([malformed], 0, 1)?;
    // This raises the high watermark over both records.
    batch.push(&NewRecord { timestamp: 1, key: Some(b"key"), ..NewRecord::default() })?;
    block_on(topic.partition(0)?.append(&mut batch.build()?, None)?)?;
    check(store)?;
    check(on(&storage).open(DIR)?)
}

#[test]
fn a_brokers_directory_gives_the_offsets_that_the_broker_reported() -> Outcome {
    for case in redrive_tests::corpus::offsets_cases() {
        let dir = tempfile::tempdir()?;
        let broker = eager().open(&case.copy_to(dir.path())?[0])?.broker();
        let fetch_all = |oracle, require_stable| -> Outcome<Vec<(Value, FetchedOffset)>> {
            let fetch = |line: &str| -> Outcome<_> {
                let row: Value = serde_json::from_str(line)?;
                let text = |field: &str| row[field].as_str().unwrap_or_default();
                let name = TopicPartition::new(text("topic"), row["partition"].as_i64().unwrap_or(-1) as i32);
                let mut fetched =
                    block_on(broker.fetch_offsets(text("group"), Some(&[name]), require_stable))?;
                Ok((row, fetched.remove(0).1))
            };
            let rows = case
                .oracle_text(oracle)
                .ok_or("no oracle")?
                .lines()
                .map(fetch)
                .collect::<Outcome<Vec<_>>>()?;
            assert!(!rows.is_empty());
            Ok(rows)
        };
        for (row, fetched) in fetch_all("offsets.jsonl", false)? {
            let FetchedOffset::Committed(found) = fetched else { panic!("{row} is missing") };
            assert!(
                row["offset"] == found.offset && row["leaderEpoch"] == found.leader_epoch,
                "{row}: {found:?}"
            );
            assert_eq!(row["metadata"], found.metadata);
        }
        for (row, fetched) in fetch_all("unstable.jsonl", true)? {
            assert_eq!(fetched, FetchedOffset::Unstable, "{row}");
        }
    }
    Ok(())
}
