//! Marker re-drive on logs from real brokers that were killed with prepared transactions. The result must match the
//! brokers' own state after their restart.
//!
//! Everything in the corpus is compared except timestamps, the order of completion records, and duplicate markers with
//! their coordinator epochs. The brokers loaded each partition twice. In the first, stale epoch they resent some markers
//! and treated topics without a leader as deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::coordinator::{ProducerIdFile, TransactionFilter, TransactionVersion};
use redrive::internals::{
    Election, LogManager, OpenOptions, PendingAnswer, Services, StateManagerSteps, SteppedCoordinator,
    TransactionCoordinatorConfig, open_like_kafka,
};
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{LedLog, MarkerError};
use redrive::producer_state::Isolation;
use redrive::testing::ManualClock;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::corpus::{self, Case, MapEntry, TRANSACTION_STATE};
use redrive_tests::harness::answers::{consumed, fetched, lines, producers};
use redrive_tests::harness::local_markers::LocalMarkers;
use redrive_tests::naive::{self, NaiveOptions};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::COMMIT;

/// Later than every timestamp in the corpus.
const NOW: i64 = 1_796_070_000_000;
/// The brokers' coordinator epoch after their restart.
const EPOCH: i32 = 2;

/// Copies of a case's log directories, served by one coordinator.
struct Cluster {
    directory: TempDir,
    logs: Arc<BTreeMap<TopicPartition, Arc<Log>>>,
    clock: Arc<ManualClock>,
    coordinator: SteppedCoordinator,
    /// Whether the second broker, which leads `orders`, is unreachable.
    is_unreachable: Arc<AtomicBool>,
    /// Kept for their directory locks.
    _roots: Vec<LogManager>,
}

impl Cluster {
    /// `prepare` is given the logs before they are loaded.
    fn new(case: &Case, prepare: impl FnOnce(&BTreeMap<TopicPartition, Arc<Log>>)) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let config = LogConfig { producer_id_expiration_ms: i64::from(i32::MAX), ..LogConfig::default() };
        let options = OpenOptions {
            threads: NonZero::<usize>::MIN,
            config: &|_| config.clone(),
            may_reset: false,
            now_ms: NOW,
            progress: None,
        };

        let copies = case.copy_to(directory.path()).expect("copies");
        let open = |path| open_like_kafka(Arc::new(FileSystem), path, &options).expect("a log directory").0;
        let roots: Vec<_> = copies.iter().map(|path| open(path)).collect();
        assert!(roots.iter().all(|root| root.failed().is_empty()));

        let logs = roots.iter().flat_map(LogManager::logs).map(|log| (log.topic_partition().clone(), log));
        let logs = Arc::new(logs.collect::<BTreeMap<_, _>>());
        prepare(&logs);

        let clock = Arc::new(ManualClock::new(NOW));
        let is_unreachable = Arc::<AtomicBool>::default();
        let lead = {
            let logs = Arc::clone(&logs);
            let is_unreachable = Arc::clone(&is_unreachable);
            move |partition: &TopicPartition| {
                if partition.topic == "orders" && is_unreachable.load(Ordering::Relaxed) {
                    return Err(MarkerError::NotLeaderOrFollower);
                }
                let log = Arc::clone(logs.get(partition).ok_or(MarkerError::UnknownTopicOrPartition)?);
                let leader_epoch = log.leader_epochs().latest_epoch().expect("a leader epoch");
                Ok(LedLog { log, leader_epoch })
            }
        };

        let ids =
            ProducerIdFile::open(Arc::new(FileSystem), &directory.path().join("ids"), ProducerId(1_000));
        let markers = LocalMarkers::new(1, Arc::clone(&clock) as _, lead);
        let services = Services {
            clock: Arc::clone(&clock) as _,
            ..Services::new(Arc::new(markers), Arc::new(ids.expect("a file")))
        };

        let state_logs: Vec<_> = logs.values().filter(|log| is_transaction_log(log)).collect();
        let partition_count = NonZero::new(state_logs.len() as u32).expect("a transaction log");
        let config =
            TransactionCoordinatorConfig { partition_count, ..TransactionCoordinatorConfig::default() };
        let coordinator = SteppedCoordinator::new(config, services, Log::log_end_offset);

        let level = case.info["transactionVersionFeature"].as_str().and_then(|level| level.parse().ok());
        let transaction_version = level.and_then(TransactionVersion::from_level).expect("a level");
        for log in state_logs {
            let mut election =
                Election::new(Arc::clone(log), EPOCH, partition_count).expect("a log directory");
            election.leadership.transaction_version = transaction_version;
            coordinator.become_leader(election).expect("an election");
        }

        while coordinator.load_next().is_some() {}
        coordinator.states().elections_known();
        assert_eq!(coordinator.states().refused(), BTreeMap::new());
        Self { directory, logs, clock, coordinator, is_unreachable, _roots: roots }
    }

    /// Finishes all work that is due.
    fn settle(&self) {
        // Markers, their responses, then the completion records.
        for _ in 0..4 {
            self.coordinator.poll();
        }
        for log in self.logs.values() {
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }
    }

    /// Lists the ids in these states.
    fn ids(&self, states: &[&str]) -> Vec<String> {
        let states = states.iter().copied().map(str::to_owned).collect();
        let filter = TransactionFilter { states, ..TransactionFilter::default() };
        let listing = self.coordinator.list("", &filter).expect("a listing");
        let id = |id: &[u8]| String::from_utf8(id.to_vec()).expect("text");
        listing.transactions.iter().map(|row| id(&row.transactional_id)).collect()
    }

    fn decided(&self) -> Vec<String> {
        self.ids(&["PrepareCommit", "PrepareAbort"])
    }

    /// Returns the ListTransactions and DescribeTransactions responses in the format of `transactions.json`.
    fn described(&self) -> Vec<Value> {
        let listing = self.coordinator.list("", &TransactionFilter::default()).expect("a listing");
        let describe = |row: &redrive::coordinator::ListedTransaction| {
            let found = self.coordinator.describe("", &row.transactional_id).expect("a listed id");
            assert_eq!(row.state, found.state());
            assert_eq!(row.producer_id, found.producer().producer_id);
            let partitions = found.partitions().iter();
            let partitions = partitions.map(|(topic, id)| format!("{}-{id}", String::from_utf8_lossy(topic)));
            json!({
                "id": String::from_utf8_lossy(&row.transactional_id),
                "listState": row.state.name(),
                "state": found.state().name(),
                "producerId": found.producer().producer_id.0,
                "producerEpoch": found.producer().producer_epoch,
                "timeoutMs": found.transaction_timeout_ms(),
                "startMs": Some(found.start_timestamp_ms()).filter(|start| *start >= 0),
                "partitions": partitions.collect::<BTreeSet<_>>(),
            })
        };
        listing.transactions.iter().map(describe).collect()
    }

    /// The log end offset of each partition.
    fn ends(&self) -> BTreeMap<String, i64> {
        self.logs.iter().map(|(partition, log)| (partition.to_string(), log.log_end_offset().0)).collect()
    }

    /// Producers with an open transaction in a partition.
    fn open_producers(&self, topic: &str) -> BTreeSet<(String, i64)> {
        let logs = self.logs.iter().filter(|(partition, _)| partition.topic == topic);
        let of_log =
            |(partition, log): (&TopicPartition, &Arc<Log>)| open_in(&partition.to_string(), &producers(log));
        logs.flat_map(of_log).collect()
    }
}

fn is_transaction_log(log: &Log) -> bool {
    log.topic_partition().topic == TRANSACTION_STATE
}

fn open_in(partition: &str, producers: &[Value]) -> Vec<(String, i64)> {
    let open = producers.iter().filter(|producer| !producer["currentTransactionStartOffset"].is_null());
    open.map(|producer| (partition.to_owned(), producer["producerId"].as_i64().expect("an id"))).collect()
}

/// Returns a broker's recorded response, without its error and coordinator fields.
fn broker_response(case: &Case, name: &str) -> Vec<Value> {
    let answer = case.oracle_json(name).expect("an answer");
    let row = |row: &Value| {
        let mut row = row.as_object().expect("an object").clone();
        assert!(row.remove("error").is_none_or(|error| error == 0));
        row.remove("coordinator");
        Value::Object(row)
    };
    answer["transactions"].as_array().expect("a list").iter().map(row).collect()
}

/// Returns the expected response directly after loading these records.
fn loaded(map: &[MapEntry]) -> Vec<Value> {
    let row = |entry: &MapEntry| {
        let topics = entry.partitions.iter().flatten();
        let partitions = topics.flat_map(|(topic, ids)| ids.iter().map(move |id| format!("{topic}-{id}")));
        json!({
            "id": entry.id, "listState": entry.state, "state": entry.state,
            "producerId": entry.producer_id, "producerEpoch": entry.producer_epoch,
            "timeoutMs": entry.timeout_ms, "startMs": Some(entry.start_ms).filter(|start| *start >= 0),
            "partitions": partitions.collect::<BTreeSet<_>>(),
        })
    };
    map.iter().map(row).collect()
}

/// Returns the entries in PrepareCommit and PrepareAbort, by id.
fn decided(map: &[MapEntry]) -> BTreeMap<&str, &MapEntry> {
    let decided = map.iter().filter(|entry| ["PrepareCommit", "PrepareAbort"].contains(&&*entry.state));
    decided.map(|entry| (&*entry.id, entry)).collect()
}

#[track_caller]
fn assert_rows<T: PartialEq + std::fmt::Debug>(found: &[T], expected: &[T], context: &str) {
    for (found, expected) in found.iter().zip(expected) {
        assert_eq!(found, expected, "{context}");
    }
    assert_eq!(found.len(), expected.len(), "{context}");
}

/// Compares every field of the records in the transaction log.
fn check_records(case: &Case, cluster: &Cluster, decided: &BTreeMap<&str, &MapEntry>) {
    let root = cluster.directory.path().join("data");
    let partitions =
        naive::load_root(&root, TRANSACTION_STATE, &NaiveOptions::default()).expect("a log directory");
    let partitions = partitions.into_iter().map(|(number, map)| (number, map.expect("a load"))).collect();
    let mut found = corpus::map_entries(&partitions);
    let mut expected = case.map_in("map-after-restart.jsonl").expect("a map");

    // The completion records have the broker's offsets, in another order. This clears their offsets and times, and returns
    // the offsets as a set.
    let take = |entries: &mut [MapEntry]| -> BTreeSet<(i32, i64)> {
        let last = entries.iter_mut().filter(|entry| decided.contains_key(&*entry.id));
        let taken = last.map(|entry| {
            entry.last_update_ms = 0;
            (entry.partition, std::mem::take(&mut entry.offset))
        });
        taken.collect()
    };

    for entry in &found {
        if let Some(prepared) = decided.get(&*entry.id) {
            assert_eq!(entry.last_update_ms, NOW.max(prepared.last_update_ms), "{}", entry.id);
        }
    }
    assert_eq!(take(&mut found), take(&mut expected), "{}", case.name);
    assert_rows(&found, &expected, &case.name);
}

/// Compares producers, offsets, fetches and consumed records. `ends` holds the log end offsets before the re-drive.
fn check_data(
    case: &Case,
    cluster: &Cluster,
    ends: &BTreeMap<String, i64>,
    decided: &BTreeMap<&str, &MapEntry>,
) {
    let mut markers = 0;
    for (partition, log) in cluster.logs.iter().filter(|(_, log)| !is_transaction_log(log)) {
        let has_partition = |entry: &MapEntry| {
            let topics = entry.partitions.as_ref().expect("partitions");
            topics.get(&partition.topic).is_some_and(|ids| ids.contains(&partition.partition))
        };
        let ended: BTreeSet<i64> =
            decided.values().filter(|entry| has_partition(entry)).map(|entry| entry.producer_id).collect();
        markers += ended.len();

        // One marker per prepared transaction. The broker duplicated some in its stale epoch.
        let expected_end = ends[&partition.to_string()] + ended.len() as i64;
        assert_eq!(log.log_end_offset().0, expected_end, "{} {partition}", case.name);

        check_producers(case, log, &ended);
        check_offsets(case, log);
        check_fetches(case, log);
        check_consumed(case, log);
    }
    assert_eq!(cluster.coordinator.markers().stats().written, markers as u64, "{}", case.name);
}

/// Compares DescribeProducers. The producers in `ended` have got a marker, whose epoch and time differ from the broker's.
/// So those two fields are checked on their own, and taken out of the rows.
fn check_producers(case: &Case, log: &Log, ended: &BTreeSet<i64>) {
    let name = log.topic_partition().to_string();
    let context = format!("{} {name}", case.name);
    let is_ended =
        |producer: &&mut Value| producer["producerId"].as_i64().is_some_and(|id| ended.contains(&id));

    let mut found = producers(log);
    for producer in found.iter_mut().filter(is_ended) {
        assert_eq!(producer["coordinatorEpoch"].take(), EPOCH, "{context}");
        assert_eq!(producer["lastTimestamp"].take(), NOW, "{context}");
    }

    let described = case.oracle_json("after-restart/producers.json").expect("producers");
    let mut expected = described[&name].as_array().expect("producers").clone();
    for producer in expected.iter_mut().filter(is_ended) {
        let epoch = producer["coordinatorEpoch"].take().as_i64().expect("a coordinator epoch");
        assert!((0..=i64::from(EPOCH)).contains(&epoch), "{context}");
        producer["lastTimestamp"] = Value::Null;
    }

    assert_rows(&found, &expected, &context);
}

/// Compares ListOffsets.
fn check_offsets(case: &Case, log: &Log) {
    let name = log.topic_partition().to_string();
    let context = format!("{} {name}", case.name);
    let offsets = case.oracle_json("after-restart/offsets.json").expect("offsets");
    let expected = |member: &str| offsets[&name][member].as_i64().map(Offset);

    assert_eq!(Some(log.log_start_offset()), expected("earliest"), "{context}");
    assert_eq!(Some(log.last_stable_offset()), expected("latest_read_committed"), "{context}");
}

/// Repeats the broker's recorded `read_committed` fetches.
fn check_fetches(case: &Case, log: &Log) {
    let name = log.topic_partition();
    let context = format!("{} {name}", case.name);
    let aborted = |answer: &Value| -> BTreeSet<String> {
        answer["abortedTransactions"].as_array().expect("a list").iter().map(Value::to_string).collect()
    };

    for bytes_max in [16_384, 1 << 20] {
        let file = format!("after-restart/fetch/{name}.read_committed.{bytes_max}.jsonl");
        for expected in lines(case, &file).expect("answers") {
            let found = fetched(log, &expected);
            assert_eq!(aborted(&found), aborted(&expected), "{context}");
            for member in ["lastStableOffset", "logStartOffset", "bytes"] {
                assert_eq!(found[member], expected[member], "{member} of {context}");
            }
        }
    }
}

/// Compares the records that a consumer gets at each isolation level.
fn check_consumed(case: &Case, log: &Log) {
    for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted] {
        let file = format!("after-restart/consumed/{}.{}.jsonl", log.topic_partition(), isolation.name());
        let expected = lines(case, &file).unwrap_or_default();
        let (found, _) = consumed(log, isolation);
        assert_rows(&found, &expected, &format!("{} {file}", case.name));
    }
}

/// Loads a case with `count` prepared transactions and completes them.
fn check(name: &str, count: usize) {
    let case = corpus::case(name);
    let map = case.map().expect("a map");
    let decided = decided(&map);
    assert_eq!(decided.len(), count);

    let cluster = Cluster::new(&case, |_| {});
    assert_rows(&cluster.described(), &loaded(&map), name);
    assert_eq!(cluster.decided(), decided.keys().copied().collect::<Vec<_>>());

    let ends = cluster.ends();
    cluster.settle();
    assert_eq!(cluster.decided(), [""; 0]);
    assert_rows(&cluster.described(), &broker_response(&case, "transactions-after-restart.json"), name);
    check_records(&case, &cluster, &decided);
    check_data(&case, &cluster, &ends, &decided);
}

#[test]
fn prepared_transactions_of_a_killed_broker_complete_as_in_kafka() {
    check("txn-state-prepared", 30);
}

#[test]
fn prepared_transactions_in_value_version_0_complete_as_in_kafka() {
    check("txn-state-prepared-v0", 16);
}

#[test]
fn prepared_rotations_of_exhausted_producer_ids_complete_as_in_kafka() {
    check("txn-state-rotation", 10);
}

/// Checks that a case without prepared transactions appends nothing.
fn check_idle(case: &Case) -> Cluster {
    let cluster = Cluster::new(case, |_| {});
    let ends = cluster.ends();
    assert_eq!(cluster.decided(), [""; 0]);
    assert_rows(&cluster.described(), &broker_response(case, "transactions.json"), &case.name);
    cluster.settle();
    assert_eq!(cluster.ends(), ends, "{}", case.name);
    cluster
}

/// The broker treated leaderless partitions as deleted and completed their transactions, which left them hanging.
/// Started from just before that point, this coordinator waits for the leader.
#[test]
fn markers_wait_for_a_leader_where_a_broker_skipped_them() {
    let case = corpus::case("txn-state-markers-skipped");
    let hanging = check_idle(&case).open_producers("orders");

    // The transaction log ends with one premature completion record for each transaction that was prepared.
    let before = &case.info["statesWhileTheLeaderWasStillKnown"];
    let count = ["PrepareCommit", "PrepareAbort"].map(|state| before[state].as_u64().expect("a number"));
    let count = count.iter().sum::<u64>() as i64;

    let cluster = Cluster::new(&case, |logs| {
        let log = &logs[&TopicPartition::new(TRANSACTION_STATE, 0)];
        let end = log.log_end_offset().0 - count;
        assert!(
            log.truncate_to(Offset(end), NOW).expect("a log"),
            "the premature completion records are removed"
        );
    });
    let decided = cluster.decided();
    assert_eq!(decided.len() as i64, count);

    cluster.is_unreachable.store(true, Ordering::Relaxed);
    for _ in 0..100 {
        cluster.settle();
        cluster.clock.advance(5_000);
    }
    assert_eq!(cluster.decided(), decided);
    assert_eq!(cluster.open_producers("orders"), hanging);

    cluster.is_unreachable.store(false, Ordering::Relaxed);
    cluster.settle();
    assert_rows(&cluster.described(), &broker_response(&case, "transactions.json"), &case.name);

    // Only the transactions that their clients never ended are still open.
    let map = case.map().expect("a map");
    let ongoing = map.iter().filter(|entry| entry.state == "Ongoing");
    let ongoing = ongoing.flat_map(|entry| {
        let partitions = entry.partitions.iter().flat_map(|topics| topics.get("orders")).flatten();
        partitions.map(|id| (format!("orders-{id}"), entry.producer_id))
    });
    let ongoing: BTreeSet<_> = ongoing.collect();
    assert_eq!(cluster.open_producers("orders"), ongoing);
    assert!(hanging.is_superset(&ongoing), "{hanging:?}");
    assert!(hanging.len() > ongoing.len() + 10, "{hanging:?}");
}

#[test]
fn two_phase_transactions_stay_open_until_their_clients_end_them() {
    let case = corpus::case("txn-state-2pc");
    let cluster = check_idle(&case);
    let ongoing = cluster.ids(&["Ongoing"]);
    assert_eq!(ongoing.len(), 5);

    cluster.clock.advance(2 * i64::from(i32::MAX));
    cluster.coordinator.run_maintenance();
    cluster.settle();
    assert_eq!(cluster.ids(&["Ongoing"]), ongoing);

    for id in &ongoing {
        let id = id.as_bytes();
        let producer = cluster.coordinator.describe("", id).expect("an open transaction").producer();
        let (reply, answer) = PendingAnswer::new();
        let shard = cluster.coordinator.shard("", Some(id)).expect("a served partition");
        shard.end_transaction(id, producer, COMMIT, TransactionVersion::V2, NOW, reply);
        cluster.settle();
        assert!(answer.answer().is_some_and(|answer| answer.is_ok()));
    }

    assert_eq!(cluster.ids(&["CompleteCommit"]), ongoing);
    assert!(cluster.open_producers("orders").is_empty());
}
