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
use super::{broker, mutations};

const SEQUENCES: usize = 400;
/// Real damage that a broker's answers do not show, because it is only asked for whole logs and committed offsets: wrong
/// lookups, a lost epoch history, and lost metadata records about neither topic.
const UNSEEN_DAMAGE: [&str; 3] = [
    "index is ",
    "leader-epoch-checkpoint is empty",
    "__cluster_metadata-0/00000000000000000100.log is missing",
];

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
    let count = NonZero::new(SEQUENCES as u32).unwrap();
    let log = |(sequence, partition): (&String, i32)| {
        let mut ids = (0..).map(|number| format!("group-{number}"));
        let group = ids.find(|id| partition_for(id.as_bytes(), count) == partition).unwrap();
        segment(0, &Vec::from_iter(sequence.split(' ').map(|word| encode_word(word, &group))))
    };
    let node = Node::with_group_logs(&Vec::from_iter(sequences.iter().zip(0..).map(log)));
    (sequences.into_iter().collect(), node)
}

#[test]
fn a_group_log_has_an_error_exactly_if_kafka_failed_to_load_it() {
    let answers = Answers::read("group-logs.tsv");
    let (sequences, node) = group_logs();
    let report = node.verify();
    let partitions = report["partitions"].as_array().unwrap().iter();
    let partitions: Vec<_> = partitions.filter(|one| one["topic"] == "__consumer_offsets").collect();
    assert_eq!(partitions.len(), SEQUENCES);
    let mut wrong = Vec::new();
    for (sequence, partition) in sequences.iter().zip(partitions) {
        let findings = partition["findings"].as_array().unwrap();
        let predicted = if findings.iter().any(|one| one["severity"] == "error") { "fails" } else { "loads" };
        if predicted != answers.get(sequence) {
            wrong.push(format!(
                "{sequence}: Kafka {}, but {}",
                answers.get(sequence),
                partition["findings"][0]["message"]
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let failures = answers.recorded.values().filter(|answer| *answer == "fails").count();
    assert!((SEQUENCES / 4..SEQUENCES * 3 / 4).contains(&failures), "{failures} failures");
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
