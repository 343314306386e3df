//! Runs the `failover` example: three replicating processes, one of which is killed or paused during a commit. Their
//! directories are checked against the clients' results without using the engine.
//!
//! The normal run has one seed. A long one: `REDRIVE_FAILOVERS=50 cargo test -p redrive-tests --test crash failover::`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::num::NonZero;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::{LogRoot, OpenOptions};
use redrive_tests::logs::reseal;
use redrive_tests::naive::{NaiveOptions, load_partition, next_batch};

const BROKERS: usize = 3;
const ORDERS: usize = 3;
const PARTITIONS: [&str; ORDERS + 1] = ["orders-0", "orders-1", "orders-2", "__transaction_state-0"];

fn example(scenario: &str, seed: u64, folder: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_failover"));
    command.args([scenario, &seed.to_string()]).arg(folder);
    command
}

/// What a run has left.
#[derive(Clone)]
struct Left {
    /// The logs of each broker, in the order of the partitions.
    logs: Vec<Vec<Vec<u8>>>,
    /// The last state of each transactional id.
    states: BTreeMap<String, &'static str>,
    /// What clients were told, by what the records of the transaction say.
    told: BTreeMap<String, String>,
}

/// Runs a scenario; what it printed, and what it has left.
fn run(scenario: &str, seed: u64) -> (String, Left) {
    let folder = tempfile::tempdir().expect("a folder");
    let output = example(scenario, seed, folder.path()).output().expect("the example runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{scenario}, seed {seed}: {}\n{said}{errors}", output.status);
    let file = |broker: usize, partition: &str| {
        let path = folder.path().join(broker.to_string()).join(partition).join("00000000000000000000.log");
        fs::read(path).expect("a log")
    };
    let logs = |broker| PARTITIONS.iter().map(|partition| file(broker, partition)).collect();
    let coordinators = folder.path().join("0").join(PARTITIONS[ORDERS]);
    let states = load_partition(&coordinators, &NaiveOptions::default()).expect("a transaction log").entries;
    let outcomes = fs::read_to_string(folder.path().join("outcomes")).expect("outcomes");
    let outcome =
        |line: &str| line.rsplit_once(' ').map(|(record, told)| (record.to_owned(), told.to_owned()));
    let left = Left {
        logs: (0..BROKERS).map(logs).collect(),
        states: states.into_iter().map(|(id, entry)| (id, entry.state)).collect(),
        told: outcomes.lines().map(|line| outcome(line).expect("a line of words")).collect(),
    };
    (said, left)
}

/// What must never be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wrong {
    /// Replicas have other bytes.
    Differs,
    /// A transaction has no marker, or not its last record.
    Unfinished,
    /// A transaction is visible, but not once in each partition.
    Half,
    /// An aborted or unknown transaction is visible.
    Unwanted,
}

impl Left {
    /// The transactions that were acknowledged and are gone.
    fn check(&self) -> Result<BTreeSet<String>, (Wrong, String)> {
        if let Some(broker) = self.logs.iter().position(|logs| *logs != self.logs[0]) {
            return Err((Wrong::Differs, format!("broker {broker}")));
        }
        let is_finished = |state: &str| matches!(state, "Empty" | "CompleteCommit" | "CompleteAbort");
        if let Some((id, state)) = self.states.iter().find(|(_, state)| !is_finished(state)) {
            return Err((Wrong::Unfinished, format!("{id} is in {state}")));
        }
        let mut visible: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (partition, log) in self.logs[0][..ORDERS].iter().enumerate() {
            for record in committed(log)? {
                visible.entry(record).or_default().push(partition);
            }
        }
        for (record, partitions) in &visible {
            if *partitions != [0, 1, 2] {
                return Err((Wrong::Half, format!("{record} is in {partitions:?}")));
            }
            if self.told.get(record).is_none_or(|told| told == "aborted") {
                return Err((Wrong::Unwanted, record.clone()));
            }
        }
        let is_lost =
            |(record, told): &(&String, &String)| *told == "committed" && !visible.contains_key(*record);
        Ok(self.told.iter().filter(is_lost).map(|(record, _)| record.clone()).collect())
    }
}

/// The records of a log that a marker commits, or that need none.
fn committed(mut log: &[u8]) -> Result<Vec<String>, (Wrong, String)> {
    let (mut open, mut committed) = (BTreeMap::<i64, Vec<String>>::new(), Vec::new());
    while let Some(batch) = next_batch(log, log.len() as u64).expect("batches that are sound") {
        let payload = batch.decompress(1 << 20).expect("records");
        let records = batch.records(&payload).expect("records");
        let producer = batch.header.producer_id;
        if batch.header.is_control() {
            let records_of_it = open.remove(&producer).unwrap_or_default();
            // Version 0, then the type: 1 is COMMIT.
            if records[0].key == Some(&[0, 0, 0, 1]) {
                committed.extend(records_of_it);
            }
        } else {
            let value =
                |value: Option<&[u8]>| String::from_utf8(value.expect("a value").to_vec()).expect("text");
            let values = records.iter().map(|record| value(record.value));
            let is_transactional = batch.header.attributes & 0x10 != 0;
            if is_transactional { open.entry(producer).or_default() } else { &mut committed }.extend(values);
        }
        log = &log[batch.bytes.len()..];
    }
    match open.into_values().next() {
        Some(records) => Err((Wrong::Unfinished, format!("{records:?}"))),
        None => Ok(committed),
    }
}

fn seeds() -> std::ops::RangeInclusive<u64> {
    let count = std::env::var("REDRIVE_FAILOVERS").ok();
    1..=count.map_or(1, |count| count.parse().expect("a number"))
}

/// Runs a scenario in which nothing may be lost; what it printed.
fn check(scenario: &str, seed: u64) -> String {
    let (said, left) = run(scenario, seed);
    let lost = left.check().unwrap_or_else(|wrong| panic!("{scenario}, seed {seed}: {wrong:?}\n{said}"));
    assert!(lost.is_empty(), "{scenario}, seed {seed}: {lost:?}\n{said}");
    // Each client learned what became of each transaction, and had some before and after.
    assert!(left.told.values().all(|told| told != "unknown"), "{:?}\n{said}", left.told);
    assert!(left.told.len() >= 40, "{:?}", left.told);
    said
}

#[test]
fn a_coordinator_is_killed_between_each_two_steps() {
    let steps = [
        ("arrived", None),
        // The record is cut off where others go on without it.
        ("prepare-appended", Some("broker 0 cuts __transaction_state-0")),
        ("prepare-half-replicated", Some("broker 1 cuts __transaction_state-0")),
        ("prepare-replicated", None),
        ("some-markers", None),
        ("all-markers", None),
        ("complete-appended", Some("broker 0 cuts __transaction_state-0")),
        ("complete-replicated", None),
    ];
    for seed in seeds() {
        for (step, cut) in steps {
            let said = check(step, seed);
            assert!(said.contains(&format!("is killed; a commit was at {step}")), "{said}");
            assert!(cut.is_none_or(|cut| said.contains(cut)), "{said}");
            assert!(said.contains("no answer"), "clients noticed nothing: {said}");
        }
    }
}

#[test]
fn brokers_are_killed_whenever_and_whichever() {
    for seed in seeds() {
        let said = check("one-after-the-other", seed);
        assert_eq!(said.matches("is killed; what it led is led by").count(), 6, "{said}");
    }
}

#[test]
fn a_coordinator_that_stood_still_is_fenced() {
    for seed in seeds() {
        let said = check("paused", seed);
        assert!(said.contains("TRANSACTION_COORDINATOR_FENCED"), "{said}");
        // The record belongs to no transaction, so the check would fail if it were visible.
        assert!(said.contains("which nobody copies: REQUEST_TIMED_OUT"), "{said}");
        assert!(said.contains("broker 0 cuts orders-0"), "{said}");
    }
}

#[test]
fn a_commit_waits_until_enough_replicas_have_it() {
    for seed in seeds() {
        let said = check("too-few-replicas", seed);
        assert!(said.contains("COORDINATOR_NOT_AVAILABLE, CONCURRENT_TRANSACTIONS"), "{said}");
    }
}

#[test]
fn an_unclean_election_loses_whole_transactions_and_says_which() {
    for seed in seeds() {
        let (said, left) = run("unclean", seed);
        let lost = left.check().unwrap_or_else(|wrong| panic!("seed {seed}: {wrong:?}\n{said}"));
        assert!(!lost.is_empty(), "{said}");
        let told = said.lines().find_map(|line| line.split_once("each in all partitions: "));
        let told: BTreeSet<String> = told.expect("a list").1.split(", ").map(str::to_owned).collect();
        assert_eq!(told, lost, "{said}");
    }
}

#[test]
fn brokers_end_with_whoever_started_them() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut parent = example("paused", 1, folder.path()).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut line = String::new();
    let mut said = BufReader::new(parent.stdout.take().expect("a pipe"));
    said.read_line(&mut line).expect("text");
    parent.kill().expect("it lives until it is killed");
    parent.wait().expect("our child");
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &|_| LogConfig::default(),
        may_reset: false,
        now_ms: 0,
        progress: None,
    };
    // Broker 0 stood still just then.
    for broker in 0..BROKERS {
        let path = folder.path().join(broker.to_string());
        loop {
            match LogRoot::open(Arc::new(FileSystem), &path, &options) {
                Err(Error::HeldByBroker { .. }) => thread::sleep(Duration::from_millis(10)),
                other => break drop(other.expect("opened")),
            }
        }
    }
}

type Plant = fn(&mut Left);

/// Bytes of a marker, with which each log of orders ends.
const MARKER: usize = 78;
/// Where it says COMMIT or ABORT.
const OUTCOME: usize = 69;

#[test]
fn planted_bugs_are_found() {
    let (said, left) = run("some-markers", 1);
    assert_eq!(left.check(), Ok(BTreeSet::new()), "{said}");
    let plants: [(Wrong, Plant); 6] = [
        (Wrong::Differs, |left| left.logs[2][1].truncate(1)),
        (Wrong::Unfinished, |left| {
            for logs in &mut left.logs {
                let end = logs[1].len() - MARKER;
                logs[1].truncate(end);
            }
        }),
        (Wrong::Unfinished, |left| left.states.extend([("billing-0".to_owned(), "PrepareCommit")])),
        (Wrong::Half, |left| {
            for logs in &mut left.logs {
                let at = logs[0].len() - MARKER;
                logs[0][at + OUTCOME] ^= 1;
                reseal(&mut logs[0][at..]);
            }
        }),
        (Wrong::Unwanted, |left| {
            left.told.values_mut().for_each(|told| *told = "aborted".to_owned());
        }),
        (Wrong::Unwanted, |left| left.told.clear()),
    ];
    for (expected, plant) in plants {
        let mut other = left.clone();
        plant(&mut other);
        assert_eq!(other.check().map_err(|(wrong, _)| wrong), Err(expected));
    }
    let mut other = left;
    other.told.insert("billing-0 9999".to_owned(), "committed".to_owned());
    assert_eq!(other.check(), Ok(BTreeSet::from(["billing-0 9999".to_owned()])));
}
