//! Compares the predictions of `verify` with what Kafka did on the same directories.
//!
//! Kafka's answers are recorded in `fixtures/startup`, one line per mutation. With `REDRIVE_DEEP`, a real broker confirms
//! them. With `REDRIVE_RECORD` too, it adds those that the files lack instead.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::{env, fs};

use redrive::offsets_log::partition_for;
use redrive_kafka::Kafka;
use redrive_tests::logs::Rng;
use redrive_tests::scale::is_deep;
use serde_json::json;

use super::node::{Node, segment};
use super::records::{draw_sequence, encode_word};
use super::{broker, mutations, transactions};

const SEQUENCES: usize = 400;
/// Real damage that a broker's answers do not show, because it is only asked for whole logs and committed offsets: wrong
/// lookups, a lost epoch history, and lost metadata records about neither topic.
const UNSEEN_DAMAGE: [&str; 3] = [
    "index is ",
    "leader-epoch-checkpoint is empty",
    "__cluster_metadata-0/00000000000000000100.log is missing",
];

/// Malformed values that Kafka loads, because it ignores the declared length of a tagged field that it knows.
const OVERLONG_TAGS: [&str; 4] =
    ["tag 0 of 9 bytes", "tag 1 of 9 bytes", "tag 2 of 8 bytes", "tag 2 of 9 bytes"];

/// Kafka's answers, by the name of the mutation.
struct Answers {
    path: PathBuf,
    recorded: BTreeMap<String, String>,
}

impl Answers {
    fn read(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/startup").join(name);
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().map(|line| line.split_once('\t').expect("an answer and a name"));
        Self { recorded: lines.map(|(answer, name)| (name.to_owned(), answer.to_owned())).collect(), path }
    }

    fn get(&self, name: &str) -> &str {
        self.recorded.get(name).unwrap_or_else(|| panic!("no answer is recorded for: {name}"))
    }

    /// Checks a real broker's answer against the recorded one, or records it.
    fn confirm(&mut self, name: &str, answer: &str) {
        if !is_recording() {
            return assert_eq!(answer, self.get(name), "{name}");
        }
        self.recorded.insert(name.to_owned(), answer.to_owned());
        let lines = self.recorded.iter().map(|(name, answer)| format!("{answer}\t{name}\n"));
        fs::write(&self.path, lines.collect::<String>()).unwrap();
    }
}

fn is_recording() -> bool {
    env::var_os("REDRIVE_RECORD").is_some()
}

/// Distinct sequences, and a node with a partition of `__consumer_offsets` for each.
fn group_logs() -> (Vec<String>, Node) {
    let mut rng = Rng::new(1);
    let mut sequences = BTreeSet::new();
    while sequences.len() < SEQUENCES {
        sequences.insert(draw_sequence(&mut rng));
    }
    let log = |(sequence, partition): (&String, i32)| {
        let group = id_in(partition, SEQUENCES);
        segment(0, &Vec::from_iter(sequence.split(' ').map(|word| encode_word(word, &group))))
    };
    let node = Node::with_group_logs(&Vec::from_iter(sequences.iter().zip(0..).map(log)));
    (sequences.into_iter().collect(), node)
}

/// The names of the variants, and a node with a partition of `__transaction_state` for each.
fn transaction_logs() -> (Vec<String>, Node) {
    let (names, variants): (Vec<_>, Vec<_>) = transactions::all().into_iter().unzip();
    let records =
        variants.iter().zip(0..).map(|(variant, partition)| variant(&id_in(partition, names.len())));
    let node = Node::with_transaction_logs(&Vec::from_iter(records.map(|record| segment(0, &[record]))));
    (names, node)
}

/// An id that belongs in a partition. Both coordinators use the same hash.
fn id_in(partition: i32, partitions: usize) -> String {
    let count = NonZero::new(partitions as u32).unwrap();
    let mut ids = (0..).map(|number| format!("id-{number}"));
    ids.find(|id| partition_for(id.as_bytes(), count) == partition).unwrap()
}

/// Checks that `verify` has an error for exactly those partitions of a topic that Kafka failed to load.
fn assert_loads_predicted(answers: &Answers, topic: &str, names: &[String], node: &Node) {
    let report = node.verify();
    let partitions = report["partitions"].as_array().unwrap().iter();
    let partitions: Vec<_> = partitions.filter(|one| one["topic"] == topic).collect();
    assert_eq!(partitions.len(), names.len());
    let mut wrong = Vec::new();
    for (name, partition) in names.iter().zip(partitions) {
        let findings = partition["findings"].as_array().unwrap();
        let predicted = if findings.iter().any(|one| one["severity"] == "error") { "fails" } else { "loads" };
        let expected = if OVERLONG_TAGS.contains(&name.as_str()) { "fails" } else { answers.get(name) };
        if predicted != expected {
            let message = &partition["findings"][0]["message"];
            wrong.push(format!("{name}: Kafka {}, but {message}", answers.get(name)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let failures = answers.recorded.values().filter(|answer| *answer == "fails").count();
    assert!((names.len() / 5..names.len() * 4 / 5).contains(&failures), "{failures} failures");
}

#[test]
fn a_group_log_has_an_error_exactly_if_kafka_failed_to_load_it() {
    let (sequences, node) = group_logs();
    assert_loads_predicted(&Answers::read("group-logs.tsv"), "__consumer_offsets", &sequences, &node);
}

#[test]
fn a_transaction_log_has_an_error_exactly_if_kafka_failed_to_load_it() {
    let (names, node) = transaction_logs();
    assert_loads_predicted(&Answers::read("transaction-logs.tsv"), "__transaction_state", &names, &node);
}

#[test]
fn a_mutated_node_gets_no_false_all_clear_and_no_false_error() {
    let answers = Answers::read("nodes.tsv");
    let mut wrong = Vec::new();
    for (name, mutate) in mutations::all() {
        let node = Node::healthy();
        mutate(&node);
        let run = node.run("verify --format json");
        // Disks of different clusters are refused.
        let report = if run.stdout.is_empty() { json!({ "startup": "unknown" }) } else { run.json() };
        let predicted = report["startup"].as_str().unwrap();
        let is_right = match answers.get(&name) {
            "serves" if UNSEEN_DAMAGE.iter().any(|damage| name.contains(damage)) => predicted != "fails",
            "serves" => report["errors"] == 0,
            "loses-data" => predicted != "ok",
            _ => ["fails", "unknown"].contains(&predicted),
        };
        if !is_right {
            wrong.push(format!("{name}: Kafka {}, but {predicted} was predicted", answers.get(&name)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn kafka_gives_the_recorded_answers_for_group_logs() {
    let Some(kafka) = is_deep().then(Kafka::for_test).flatten() else { return };
    let mut answers = Answers::read("group-logs.tsv");
    let (sequences, node) = group_logs();
    for (sequence, answer) in sequences.iter().zip(broker::observe_loads(&kafka, &node, SEQUENCES)) {
        answers.confirm(sequence, answer);
    }
}

#[test]
fn kafka_gives_the_recorded_answers_for_transaction_logs() {
    let Some(kafka) = is_deep().then(Kafka::for_test).flatten() else { return };
    let mut answers = Answers::read("transaction-logs.tsv");
    let (names, node) = transaction_logs();
    let ids = Vec::from_iter((0..names.len()).map(|partition| id_in(partition as i32, names.len())));
    for (name, answer) in names.iter().zip(broker::observe_transaction_loads(&kafka, &node, &ids)) {
        answers.confirm(name, answer);
    }
}

#[test]
fn kafka_gives_the_recorded_answers_for_mutated_nodes() {
    let Some(kafka) = is_deep().then(Kafka::for_test).flatten() else { return };
    kafka.archive_classes().unwrap();
    let mut answers = Answers::read("nodes.tsv");
    for (name, mutate) in mutations::all() {
        if is_recording() && answers.recorded.contains_key(&name) {
            continue;
        }
        let node = Node::healthy();
        mutate(&node);
        answers.confirm(&name, broker::observe_node(&kafka, &node));
    }
}
