//! Replay of a real broker's transaction log, checked against its DescribeTransactions responses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::harness::{Broker, Run, STATE_PARTITIONS, say};
use crate::transactions::{Transaction, completed, differences, load_redrive, parse};
use redrive::replay::Loaded;
use redrive::transaction_log::TransactionState;
use redrive_tests::naive::{self, NaiveEntry, NaiveOptions};
use redrive_tools::generate::{Scenario, Spec, ValueVersions, Volume, generate_into};
use serde_json::Value;

/// Reads every partition of `__transaction_state` under a log directory into one list, ids in any order.
type Loader = fn(&Path) -> Vec<Transaction>;

/// The loaders that are checked against the real coordinator, by name.
const LOADERS: [(&str, Loader); 2] = [("redrive", load_redrive), ("the naive loader", load_naive)];

fn load_naive(log_dir: &Path) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    for (partition, id, entry) in naive_entries(log_dir) {
        let topics = entry.partitions.unwrap_or_default();
        transactions.push(Transaction {
            transactional_id: id,
            partition,
            state: entry.state.to_owned(),
            producer_id: entry.producer_id,
            producer_epoch: entry.producer_epoch,
            transaction_timeout_ms: entry.transaction_timeout_ms,
            transaction_start_time_ms: entry.start_timestamp_ms,
            topic_partitions: topics
                .into_iter()
                .flat_map(|(topic, ids)| ids.into_iter().map(move |id| (topic.clone(), id)))
                .collect(),
        });
    }
    transactions
}

fn naive_entries(log_dir: &Path) -> Vec<(i32, String, NaiveEntry)> {
    let partitions = naive::load_root(log_dir, "__transaction_state", &NaiveOptions::default());
    let partitions = partitions.expect("the log directory can be listed");
    let entries = partitions.into_iter().flat_map(|(partition, outcome)| {
        let map = outcome.unwrap_or_else(|error| panic!("partition {partition} was refused: {error}"));
        map.entries.into_iter().map(move |(id, entry)| (partition, id, entry))
    });
    entries.collect()
}

/// Covers committed, aborted, open, fenced and only initialised ids, with unusual names.
#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn a_load_after_a_clean_shutdown_equals_describe_transactions() {
    let run = Run::begin();
    let (log_dir, answers) = crate::shared::workload(&run);
    let described = parse(&answers.described);

    assert!(log_dir.join(".kafka_cleanshutdown").exists(), "the broker did not shut down cleanly");
    assert_scenario_is_rich(&described, &log_dir);
    assert_all_loaders_agree(&described, &log_dir);
}

/// Uses `transaction.version` 0, which writes value version 0. The idle broker is killed, so its indexes stay
/// preallocated.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_load_after_sigkill_equals_describe_transactions() {
    let run = Run::begin();
    let broker = run.kafka.start_with_old_transactions(run.dir.path(), &[]);
    let log_dir = broker.log_dir();
    let described = parse(&run.kafka.drive(&broker, "scenario"));
    broker.crash();

    assert!(!log_dir.join(".kafka_cleanshutdown").exists(), "the broker shut down cleanly");
    let old = naive_entries(&log_dir).iter().filter(|(_, _, entry)| entry.value_version == 0).count();
    assert_eq!(old, described.len(), "all values must have version 0");
    assert_scenario_is_rich(&described, &log_dir);
    assert_all_loaders_agree(&described, &log_dir);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_load_after_a_crash_under_load_equals_the_restarted_brokers() {
    let run = Run::begin();
    let broker = run.kafka.start(run.dir.path());
    let log_dir = broker.log_dir();
    run.kafka.crash_under_load(broker);
    // The restarted broker writes to these logs: what the crash left is loaded before.
    let left: Vec<_> = LOADERS.iter().map(|(name, load)| (name, load(&log_dir))).collect();

    let broker = run.kafka.start(run.dir.path());
    let described = parse(&run.kafka.drive(&broker, "describe"));
    broker.stop();

    assert!(left.iter().all(|(_, loaded)| loaded.len() == 8), "the storm has eight ids: {left:#?}");
    for (name, loaded) in left {
        let unfinished = loaded.iter().filter(|found| found.state.starts_with("Prepare")).count();
        say(&format!(
            "{name}: {unfinished} of {} transactions were left for the restart to complete",
            loaded.len()
        ));
        let completed: Vec<_> = loaded.into_iter().map(completed).collect();
        assert_eq!(differences(&described, &completed), [""; 0], "{name} on what the crash left");
    }
    assert_all_loaders_agree(&described, &log_dir);
}

/// Picks up to 60 ids in each state, at most three of them from one partition.
fn sample_ids(loaded: &Loaded) -> BTreeMap<String, TransactionState> {
    let mut sample = BTreeMap::new();
    for state in &TransactionState::ALL {
        let entries = loaded.maps().flat_map(|map| map.in_states(std::slice::from_ref(state)).take(3));
        for entry in entries.take(60) {
            let entry = entry.expect("the log is still there");
            sample.insert(entry.id().into_owned(), *state);
        }
    }
    sample
}

/// Waits until the broker has logged these id counts, by partition.
///
/// A broker that starts may load a partition twice, and find nothing the first time, when it does not lead it yet. So
/// the last line about a partition counts, and the wait fails beyond an average of three lines for each.
fn await_id_counts(broker: &Broker, ours: &BTreeMap<i32, usize>) {
    let mut lines_seen = 0;
    let mut theirs = BTreeMap::<i32, usize>::new();
    while theirs != *ours {
        let lines = broker.await_lines("Finished loading", (lines_seen + 1).max(ours.len()));
        lines_seen = lines.len();
        theirs = lines.iter().filter_map(|line| finished_loading(line)).collect();
        assert!(lines_seen <= 3 * ours.len(), "the broker's own counts: {theirs:?}, ours {ours:?}");
    }
}

/// Compares the id count of every partition, and a sample of ids in each state.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep broker"]
fn a_broker_loads_a_generated_log_as_redrive_does() {
    const PARTITIONS: u32 = 50;
    const IDS: u64 = 100_000;

    let run = Run::begin();
    let settings = ["transaction.state.log.num.partitions=50"];
    let partitions = std::ffi::OsStr::new("50");
    let broker = run.kafka.start_with(run.dir.path(), &settings);
    let log_dir = broker.log_dir();
    run.kafka.drive_with(&broker, "topics", &[partitions]);
    broker.stop();

    let now_ms = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis() as i64;
    let mut spec = Spec::new(Scenario::UpdateHeavy, 4, now_ms);
    spec.volume = Volume::Ids(IDS);
    spec.transactions = std::num::NonZero::new(2).expect("two");
    spec.partitions = std::num::NonZero::new(PARTITIONS).expect("fifty");
    spec.value_versions = ValueVersions::Mixed;
    spec.gaps = 0.1;
    let written = generate_into(&spec, &log_dir, &mut ()).expect("a stopped broker's directory");

    let loaded = redrive::replay(&log_dir).expect("a log directory").run().expect("a load");
    assert!(loaded.is_complete());
    let ours: BTreeMap<i32, usize> = loaded
        .partitions
        .iter()
        .map(|outcome| (outcome.topic_partition.partition, outcome.map().expect("loaded").len().unwrap()))
        .collect();
    let expected = written.partitions.iter().map(|part| (part.partition, part.ids as usize)).collect();
    assert_eq!(ours, expected, "what was written");
    assert!(ours.len() == 50 && ours.values().sum::<usize>() > 95_000, "{ours:?}");

    // Of the eight states, Dead and PrepareEpochFence are never written.
    let sample = sample_ids(&loaded);
    let states: BTreeSet<_> = sample.values().collect();
    assert!(states.len() == 6 && sample.len() > 200, "{states:?}, {} ids", sample.len());
    let ids = run.dir.path().join("sample");
    fs::write(&ids, sample.keys().map(|id| format!("{id}\n")).collect::<String>()).expect("written");
    let expected: Vec<_> = load_redrive(&log_dir)
        .into_iter()
        .filter(|found| sample.contains_key(&found.transactional_id))
        .map(completed)
        .collect();

    let broker = run.kafka.start_with(run.dir.path(), &settings);
    await_id_counts(&broker, &ours);
    let described = run.kafka.drive_with(&broker, "sample", &[partitions, ids.as_os_str()]);
    broker.stop();

    assert_eq!(differences(&parse(&described), &expected), [""; 0], "a sample of {} ids", expected.len());
    let strays = fs::read_dir(&log_dir).expect("a log directory").filter_map(Result::ok);
    let strays = strays.filter(|entry| entry.file_name().to_string_lossy().ends_with("-stray")).count();
    assert_eq!(strays, 0, "stray directories");
    say(&format!(
        "{} ids in 50 partitions, and a sample of {}",
        ours.values().sum::<usize>(),
        expected.len()
    ));
}

/// Partition and ids of a line in which a broker says that it has loaded a partition.
fn finished_loading(line: &str) -> Option<(i32, usize)> {
    let (before, after) = line.split_once(" transaction metadata from __transaction_state-")?;
    let ids = before.rsplit(' ').next()?.parse().ok()?;
    Some((after.split(' ').next()?.parse().ok()?, ids))
}

/// Guards against a workload that covers too little.
fn assert_scenario_is_rich(described: &[Transaction], log_dir: &Path) {
    let count = |state: &str| described.iter().filter(|id| id.state == state).count();
    for (state, floor) in [("Empty", 5), ("Ongoing", 10), ("CompleteCommit", 10), ("CompleteAbort", 8)] {
        assert!(count(state) >= floor, "{state}: {} ids, at least {floor} expected", count(state));
    }

    let partitions: BTreeSet<_> = described.iter().map(|id| id.partition).collect();
    assert_eq!(partitions.len(), STATE_PARTITIONS, "every partition holds ids: {partitions:?}");

    let segments: usize = (0..STATE_PARTITIONS)
        .map(|partition| log_dir.join(format!("__transaction_state-{partition}")))
        .flat_map(|dir| fs::read_dir(dir).expect("a partition's directory"))
        .filter(|entry| {
            entry.as_ref().is_ok_and(|entry| entry.path().extension().is_some_and(|e| e == "log"))
        })
        .count();
    assert!(segments >= 2 * STATE_PARTITIONS, "only {segments} segments: the logs must roll");
}

fn assert_all_loaders_agree(described: &[Transaction], log_dir: &Path) {
    for (name, load) in LOADERS {
        let loaded = load(log_dir);
        assert_eq!(differences(described, &loaded), [""; 0], "{name} against DescribeTransactions");
        say(&format!("{name} agrees with the coordinator on all {} ids", loaded.len()));
    }
}

/// A line of the output of `HistogramReader.java`.
#[derive(Debug)]
struct Interval {
    tag: String,
    start_ms: i64,
    end_ms: i64,
    count: usize,
    values: Vec<f64>,
}

impl Interval {
    fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        let [tag, start, end, count, values @ ..] = &words[..] else { panic!("no interval: {line}") };
        Self {
            tag: (*tag).to_owned(),
            start_ms: start.parse().expect("a time"),
            end_ms: end.parse().expect("a time"),
            count: count.parse().expect("a count"),
            values: values.iter().map(|value| value.parse().expect("a value")).collect(),
        }
    }
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn javas_reader_opens_the_histograms_of_a_profile() {
    let run = Run::begin();
    let log_dir = redrive_tests::corpus::fixtures().join("txn-state-50");
    let out = run.dir.path().join("profile");
    let arguments = ["redrive", "profile", "--quiet", "--runs", "2"];
    let arguments = arguments.iter().map(Into::into);
    let status = redrive_tools::run(arguments.chain([log_dir.into(), "--out".into(), out.clone().into()]));
    assert_eq!(status, std::process::ExitCode::SUCCESS);

    let profile = fs::read_to_string(out.join("profile.json")).expect("a profile");
    let profile: Value = serde_json::from_str(&profile).expect("JSON");
    let runs = as_array(&profile["runs"]);
    let partitions = as_array(&profile["partitions"]);
    // The first load, two more with all threads, and two with one thread.
    assert_eq!(runs.len(), 5);
    assert_eq!(partitions.len(), 50);

    // Each run has two intervals: how long its partitions waited, and how long they took to load.
    let text = run.kafka.read_histograms(&out.join("load.hlog"));
    let intervals: Vec<Interval> = text.lines().map(Interval::parse).collect();
    assert_eq!(intervals.len(), 2 * runs.len(), "{text}");
    for (interval, number) in intervals.iter().zip(0..) {
        let load = &runs[number / 2];
        assert_eq!(interval.tag, ["wait", "load"][number % 2]);
        // The log has milliseconds since its first line.
        assert!(interval.start_ms.abs_diff(number_of(&load["begunMs"])) <= 1, "{interval:?}, {load}");
        let seconds = load["seconds"].as_f64().expect("a duration");
        assert!(
            ((interval.end_ms - interval.start_ms) as f64 - seconds * 1000.0).abs() <= 2.0,
            "{interval:?}, {load}"
        );
        assert_eq!(interval.count, partitions.len(), "a value for each partition");
    }

    // The profile's times by partition are those of the first run. A histogram keeps three significant digits.
    for (interval, field) in intervals.iter().zip(["waitSeconds", "seconds"]) {
        let mut micros: Vec<f64> = partitions
            .iter()
            .map(|partition| (partition[field].as_f64().expect("a duration") * 1e6).floor())
            .collect();
        micros.sort_by(f64::total_cmp);
        assert_eq!(interval.values.len(), micros.len());
        for (found, micros) in interval.values.iter().zip(&micros) {
            assert!((found - micros).abs() <= 1.0 + micros / 1000.0, "{field}: {found}, {micros}");
        }
    }
}

fn as_array(value: &Value) -> &[Value] {
    value.as_array().expect("an array")
}

fn number_of(value: &Value) -> i64 {
    value.as_i64().expect("a number")
}

#[test]
fn the_comparison_detects_a_change_of_any_field() {
    let described = parse(concat!(
        r#"{"transactionalId":"a","partition":3,"coordinatorId":1,"state":"Ongoing","producerId":4000,"#,
        r#""producerEpoch":2,"transactionTimeoutMs":60000,"transactionStartTimeMs":1700000000000,"#,
        r#""topicPartitions":[["orders",0],["orders",1]]}"#
    ));
    let a = described[0].clone();
    assert_eq!(differences(&described, &described), [""; 0]);

    let planted = [
        vec![],
        vec![a.clone(), Transaction { transactional_id: "b".to_owned(), ..a.clone() }],
        vec![a.clone(), Transaction { partition: 4, ..a.clone() }],
        vec![Transaction { partition: 4, ..a.clone() }],
        vec![Transaction { state: "Empty".to_owned(), ..a.clone() }],
        vec![Transaction { producer_id: 4001, ..a.clone() }],
        vec![Transaction { producer_epoch: 3, ..a.clone() }],
        vec![Transaction { transaction_timeout_ms: 60001, ..a.clone() }],
        vec![Transaction { transaction_start_time_ms: -1, ..a.clone() }],
        vec![Transaction { topic_partitions: BTreeSet::from([("orders".to_owned(), 0)]), ..a }],
    ];
    for loaded in planted {
        assert_eq!(differences(&described, &loaded).len(), 1, "not seen: {loaded:?}");
    }
}
