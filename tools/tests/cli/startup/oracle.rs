//! Compares the predictions of `verify` with what Kafka did on the same directories.
//!
//! Kafka's answers are recorded in `fixtures/startup`, one line per mutation. In the ignored tests, a real broker confirms
//! them. With `REDRIVE_RECORD`, it adds those that the files lack instead.
//!
//! A coordinator's partition `loads` or `fails`. On a mutated node, a broker `serves` the same [`Answers`] as on the
//! healthy one, `differs` from them, or `exits`.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::{env, fs};

use redrive::offsets_log::partition_for;
use redrive_kafka::Kafka;
use redrive_tests::logs::Rng;
use serde_json::{Value, json};

use super::answers::Answers;
use super::mutations::Mutation;
use super::node::{Node, new_errors, segment};
use super::records::{draw_sequence, encode_word};
use super::workload::PARTITIONS;
use super::{broker, mutations, transactions};
use crate::common::write_file;

const SEQUENCES: usize = 400;
/// After this mutation, a disk has an unknown directory id. Kafka then `serves` after some starts and `differs` after others.
/// The recording has the worse answer, because `verify` must warn of it.
const SOMETIMES_SERVED: &str = "disk2/meta.properties is another node's";

/// Kafka's answers, by the name of the mutation.
struct Recording {
    path: PathBuf,
    recorded: BTreeMap<String, String>,
}

impl Recording {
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
        let answer = if name == SOMETIMES_SERVED && answer == "serves" { "differs" } else { answer };
        if !is_recording() {
            return assert_eq!(answer, self.get(name), "{name}");
        }
        self.recorded.insert(name.to_owned(), answer.to_owned());
        let lines = self.recorded.iter().map(|(name, answer)| format!("{answer}\t{name}\n"));
        write_file(&self.path, lines.collect::<String>());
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
fn assert_loads_predicted(answers: &Recording, topic: &str, names: &[String], node: &Node) {
    let report = node.verify();
    let partitions = report["partitions"].as_array().unwrap().iter();
    let partitions: Vec<_> = partitions.filter(|one| one["topic"] == topic).collect();
    assert_eq!(partitions.len(), names.len());

    let mut wrong = Vec::new();
    for (name, partition) in names.iter().zip(partitions) {
        let findings = partition["findings"].as_array().unwrap();
        let predicted = if findings.iter().any(|one| one["severity"] == "error") { "fails" } else { "loads" };
        if predicted != answers.get(name) {
            let message = &partition["findings"][0]["message"];
            wrong.push(format!("{name}: Kafka {}, but {message}", answers.get(name)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // Both answers must be common, or the comparison would show little.
    let failures = answers.recorded.values().filter(|answer| *answer == "fails").count();
    assert!((names.len() / 5..names.len() * 4 / 5).contains(&failures), "{failures} failures");
}

#[test]
fn a_group_log_has_an_error_exactly_if_kafka_failed_to_load_it() {
    let (sequences, node) = group_logs();
    assert_loads_predicted(&Recording::read("group-logs.tsv"), "__consumer_offsets", &sequences, &node);
}

#[test]
fn a_transaction_log_has_an_error_exactly_if_kafka_failed_to_load_it() {
    let (names, node) = transaction_logs();
    assert_loads_predicted(&Recording::read("transaction-logs.tsv"), "__transaction_state", &names, &node);
}

/// The report of `verify` on a node with one mutation. To save a copy, a mutation of one partition is applied to
/// `healthy` and then undone.
fn predict(mutation: &Mutation, healthy: &Node) -> Value {
    let verify = |node: &Node| {
        (mutation.apply)(node);
        let run = node.run("verify --format json");
        // Disks of different clusters are refused.
        if run.stdout.is_empty() { json!({ "startup": "unknown" }) } else { run.json() }
    };
    let Some(partition) = mutation.partition else { return verify(&Node::real()) };
    let report = verify(healthy);
    healthy.restore(&mutations::directory(&format!("orders-{partition}")));
    report
}

#[test]
fn every_seventh_mutated_node_gets_no_false_all_clear_and_no_false_error() {
    assert_mutations_predicted(7);
}

#[test]
#[ignore = "is slow; run by .ci/deep verdicts"]
fn every_mutated_node_gets_no_false_all_clear_and_no_false_error() {
    assert_mutations_predicted(1);
}

/// Compares `verify` with Kafka's recorded answer for one in `step` mutations.
fn assert_mutations_predicted(step: usize) {
    let answers = Recording::read("nodes.tsv");
    let healthy = Node::real();
    assert_eq!(healthy.verify()["startup"], "ok");

    let mutations = mutations::all();
    let mut wrong = Vec::new();
    for mutation in mutations.iter().step_by(step) {
        let report = predict(mutation, &healthy);
        let predicted = report["startup"].as_str().unwrap();
        let answer = answers.get(&mutation.name);
        let is_right = match answer {
            "serves" => new_errors(&report) == 0,
            "differs" => predicted != "ok",
            _ => ["fails", "unknown"].contains(&predicted),
        };
        if !is_right {
            let errors = &report["errors"];
            wrong.push(format!("{}: Kafka {answer}, but {predicted} with {errors} errors", mutation.name));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    assert!(mutations.len() >= 300);
    for answer in ["serves", "differs", "exits"] {
        let count = mutations.iter().filter(|mutation| answers.get(&mutation.name) == answer).count();
        assert!(count >= 30, "Kafka {answer} after only {count} mutations");
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_gives_the_recorded_answers_for_group_logs() {
    let kafka = Kafka::for_test();
    let mut answers = Recording::read("group-logs.tsv");
    let (sequences, node) = group_logs();
    for (sequence, answer) in sequences.iter().zip(broker::observe_loads(&kafka, &node, SEQUENCES)) {
        answers.confirm(sequence, answer);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_gives_the_recorded_answers_for_transaction_logs() {
    let kafka = Kafka::for_test();
    let mut answers = Recording::read("transaction-logs.tsv");
    let (names, node) = transaction_logs();
    let ids = Vec::from_iter((0..names.len()).map(|partition| id_in(partition as i32, names.len())));
    for (name, answer) in names.iter().zip(broker::observe_transaction_loads(&kafka, &node, &ids)) {
        answers.confirm(name, answer);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_gives_the_recorded_answers_for_mutated_nodes() {
    let kafka = Kafka::for_test();
    kafka.archive_classes().unwrap();
    let mut recording = Recording::read("nodes.tsv");
    let healthy = broker::observe_node(&kafka, &Node::real()).expect("the broker starts");
    healthy.assert_complete();
    let mut mutations = mutations::all();
    if is_recording() {
        mutations.retain(|mutation| !recording.recorded.contains_key(&mutation.name));
    }

    let mut rounds = plan_rounds(&mutations);
    while let Some(mut round) = rounds.pop() {
        let node = Node::real();
        round.iter().for_each(|mutation| (mutation.apply)(&node));
        let found = broker::observe_node(&kafka, &node);

        if let [mutation] = round[..] {
            recording.confirm(&mutation.name, found.map_or("exits", |found| outcome(found == healthy)));
        } else if let Some(found) = found.filter(|found| is_contained(&round, found, &healthy)) {
            for mutation in round {
                let partition = mutation.partition.expect("only such mutations share a start");
                recording.confirm(&mutation.name, outcome(found.of(partition) == healthy.of(partition)));
            }
        } else {
            // Some mutation had an effect outside its partition, and bisection finds it.
            let half = round.split_off(round.len() / 2);
            rounds.extend([round, half]);
        }
    }
}

/// Groups the mutations into rounds, each of which starts one broker. Mutations of different partitions share a round
/// if each is expected to affect only its own partition.
fn plan_rounds(mutations: &[Mutation]) -> Vec<Vec<&Mutation>> {
    let unchanged = Node::real();
    let (mut shared, alone): (Vec<_>, Vec<_>) = mutations.iter().partition(|mutation| {
        mutation.partition.is_some() && predict(mutation, &unchanged)["startup"] != "fails"
    });

    let mut rounds = Vec::from_iter(alone.into_iter().map(|mutation| vec![mutation]));
    while !shared.is_empty() {
        let mut taken = BTreeSet::new();
        rounds.push(shared.extract_if(.., |mutation| taken.insert(mutation.partition)).collect());
    }
    rounds
}

/// Whether the mutations changed nothing outside their own partitions.
fn is_contained(round: &[&Mutation], found: &Answers, healthy: &Answers) -> bool {
    let is_intact = |partition: &i32| round.iter().all(|mutation| mutation.partition != Some(*partition));
    let mut intact = (0..PARTITIONS).filter(is_intact);
    found.node == healthy.node && intact.all(|partition| found.of(partition) == healthy.of(partition))
}

fn outcome(is_as_healthy: bool) -> &'static str {
    if is_as_healthy { "serves" } else { "differs" }
}
