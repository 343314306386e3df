//! Cases about what the leader of a partition makes of markers. Steps and right results are data, in
//! `fixtures/cases/markers.json`, whose `about` says what the steps are. Whatever log a run leaves is opened again
//! after an unclean shutdown, and must be the same.

use std::sync::Arc;

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::log::{Log, LogConfig, MarkerRequest};
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, lead_at, memory, on_disk, produced, transactional,
};
use redrive_tests::harness::replay::Root;
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};
use redrive_tests::rows;
use redrive_tests::vectors::to_hex;
use serde_json::{Value, json};

/// Codes of Kafka's errors, as the rows have them.
const CODES: [(&str, i64); 5] = [
    ("UNKNOWN_TOPIC_OR_PARTITION", 3),
    ("NOT_LEADER_OR_FOLLOWER", 6),
    ("OUT_OF_ORDER_SEQUENCE_NUMBER", 45),
    ("INVALID_PRODUCER_EPOCH", 47),
    ("TRANSACTION_COORDINATOR_FENCED", 52),
];

/// Room for all markers in one segment.
fn config() -> LogConfig {
    LogConfig {
        segment_index_bytes: 1 << 16,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

fn code(error_name: &str) -> i64 {
    let code = CODES.iter().find(|(name, _)| *name == error_name);
    code.unwrap_or_else(|| panic!("no code for {error_name}")).1
}

/// A log, and what the data leaves out.
struct Partition {
    place: Fixture,
    log: Log,
    sequences: std::collections::BTreeMap<i64, i64>,
}

/// A member of a step, or what it is where it is left out.
fn or(step: &Value, member: &str, usual: i64) -> i64 {
    step.get(member).map_or(usual, rows::number)
}

fn marker(step: &Value, committed: bool) -> MarkerRequest {
    // Null stands for a request that has no such field.
    let version = step.get("version").filter(|version| !version.is_null()).map_or(0, rows::number);
    MarkerRequest {
        marker: TransactionMarker {
            producer_id: ProducerId(or(step, "pid", 7)),
            producer_epoch: or(step, "epoch", 0) as i16,
            end: EndTransactionMarker {
                committed,
                coordinator_epoch: or(step, "coordinatorEpoch", 0) as i32,
            },
        },
        transaction_version: version as i16,
    }
}

/// The marker that a coordinator owes for a record of its log: the record is loaded, as it would load it.
fn owed(step: &Value) -> MarkerRequest {
    let epoch = or(step, "epoch", 0) as i16;
    let mut tags = Vec::new();
    if let Some(next) = step.get("nextPid") {
        tags.push((1, rows::number(next).to_be_bytes().to_vec()));
    }
    if let Some(version) = step.get("clientVersion") {
        tags.push((2, (rows::number(version) as i16).to_be_bytes().to_vec()));
    }
    let status = match step["state"].as_str() {
        Some("PrepareCommit") => 2,
        Some("PrepareAbort") => 3,
        other => panic!("{other:?} owes no marker"),
    };
    let value = TransactionValue {
        producer_id: or(step, "pid", 7),
        producer_epoch: epoch,
        status,
        partitions: Some(Vec::new()),
        tags,
        ..TransactionValue::default()
    };
    let bytes = BatchSpec::single(0, encode_key(0, b"a"), Some(value.encode())).encode();
    let loaded = Root::of(&[SegmentFile { base_offset: 0, bytes }]).replay().run().expect("a load");
    let pending: Vec<_> = loaded.pending_completion().map(|entry| entry.expect("an entry")).collect();
    let [pending] = &pending[..] else { panic!("{} ids wait for their markers", pending.len()) };
    let metadata = pending.metadata().expect("a value");
    MarkerRequest {
        marker: TransactionMarker {
            producer_id: metadata.producer_id,
            producer_epoch: metadata.producer_epoch,
            end: EndTransactionMarker {
                committed: metadata.state == TransactionState::PrepareCommit,
                coordinator_epoch: 0,
            },
        },
        transaction_version: metadata.client_transaction_version,
    }
}

/// What a step that appends may have.
const MEMBERS: [&str; 12] = [
    "do",
    "pid",
    "epoch",
    "coordinatorEpoch",
    "version",
    "sequence",
    "records",
    "times",
    "then",
    "state",
    "nextPid",
    "clientVersion",
];

impl Partition {
    fn step(&mut self, step: &Value) {
        let answer = match step["do"].as_str().expect("what to do") {
            "data" => self.data(step),
            "abort" => self.append(marker(step, false), or(step, "times", 1)),
            "commit" => self.append(marker(step, true), or(step, "times", 1)),
            "stored" => self.append(owed(step), 1),
            "look" => return self.look(step),
            "file" => {
                let suffix = step["suffix"].as_str().expect("a suffix");
                let names = self.place.with_suffix(&format!(".{suffix}"));
                let bytes: Vec<u8> = names.iter().flat_map(|name| self.place.file(name)).collect();
                return assert_eq!(to_hex(&bytes), step["hex"].as_str().expect("hex"), "{step}");
            }
            "restart" => {
                self.log.close().expect("a close");
                self.log = self.place.open(&config());
                return;
            }
            other => panic!("{other}"),
        };
        assert_eq!(answer, or(step, "then", 0), "{step}");
        let mut members = step.as_object().expect("a step").keys();
        assert!(members.all(|member| MEMBERS.contains(&&member[..])), "{step}");
    }

    fn data(&mut self, step: &Value) -> i64 {
        let (pid, epoch) = (or(step, "pid", 7), or(step, "epoch", 0));
        let records = or(step, "records", 1);
        let next = self.sequences.entry(pid).or_default();
        let sequence = or(step, "sequence", *next);
        let batch = transactional(produced(0, records as usize, pid, epoch as i16, sequence as i32));
        match lead_at(&self.log, &batch, 0, NOW) {
            Ok(_) => {
                *next = sequence + records;
                0
            }
            Err(error) => code(error.error_name().expect("an answer to the client")),
        }
    }

    fn append(&self, marker: MarkerRequest, times: i64) -> i64 {
        let markers: Vec<_> = (0..times)
            .map(|more| {
                let producer_id = ProducerId(marker.marker.producer_id.0 + more);
                MarkerRequest { marker: TransactionMarker { producer_id, ..marker.marker }, ..marker }
            })
            .collect();
        let appended = self.log.append_markers(&markers, 0, NOW).expect("an append");
        let codes = appended.results.iter().map(|result| match result {
            Ok(_) => 0,
            Err(rejection) => code(rejection.error_name()),
        });
        codes.max().expect("a marker")
    }

    fn look(&self, step: &Value) {
        let end = self.log.log_end_offset();
        let replicated = step.get("highWatermark").map_or(end, |offset| Offset(rows::number(offset)));
        self.log.update_high_watermark(replicated).expect("an offset");
        let found = found(&self.log);
        for (member, expected) in step.as_object().expect("a step") {
            if !["do", "highWatermark"].contains(&&member[..]) {
                assert_eq!(found[member], *expected, "{member} of {step}");
            }
        }
    }
}

/// What a log holds, in the words of the data.
fn found(log: &Log) -> Value {
    let held = log.snapshot();
    let aborted = held.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("entries"));
    let aborted = aborted.map(|one| {
        json!([one.producer_id.0, one.first_offset.0, one.last_offset.0, one.last_stable_offset.0])
    });
    let open = log.ongoing_transactions();
    let producers = harness::producers(log).into_iter().map(|one| {
        json!({"pid": one.producer_id.0, "epoch": one.producer_epoch, "coordinatorEpoch": one.coordinator_epoch})
    });
    json!({
        "stable": log.last_stable_offset().0,
        "end": log.log_end_offset().0,
        "open": open.iter().map(|one| one.first_offset.0).collect::<Vec<_>>(),
        "aborted": aborted.collect::<Vec<_>>(),
        "producers": producers.collect::<Vec<_>>(),
    })
}

fn run(name: &str) {
    let runs = rows::row("markers.json", name);
    for steps in runs.as_array().expect("runs") {
        for place in [memory().0, on_disk()] {
            let log = place.open(&config());
            let mut partition = Partition { place, log, sequences: Default::default() };
            steps.as_array().expect("steps").iter().for_each(|step| partition.step(step));
            let Partition { place, log, .. } = partition;
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            let before = found(&log);
            drop(log);
            let (log, recovery) = place.open_unclean(&config());
            assert!(!recovery.lost_records(), "{name}: {recovery:?}");
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            assert_eq!(found(&log), before, "{name}, opened again");
        }
    }
}

#[test]
fn c02_t270_epochs_of_a_marker_of_old() {
    run("c02_t270");
}

#[test]
fn c02_t271_epochs_of_a_marker_since_they_are_raised() {
    run("c02_t271");
}

#[test]
fn c02_t272_a_marker_that_is_sent_again() {
    run("c02_t272");
}

#[test]
fn c02_t273_a_late_marker_does_not_end_the_next_transaction() {
    run("c02_t273");
}

#[test]
fn c02_t274_an_older_coordinator_is_fenced() {
    run("c02_t274");
}

#[test]
fn c02_t275_an_older_coordinator_is_fenced_after_a_reload() {
    run("c02_t275");
}

#[test]
fn c02_t276_a_marker_for_an_unknown_producer() {
    run("c02_t276");
}

#[test]
fn c02_t277_data_after_a_marker_that_raised_the_epoch() {
    run("c02_t277");
}

#[test]
fn c02_t278_a_marker_of_the_largest_epoch() {
    run("c02_t278");
}

#[test]
fn c02_t279_a_marker_without_a_version() {
    run("c02_t279");
}

#[test]
fn c02_t283_the_producers_epoch_is_looked_at_first() {
    run("c02_t283");
}

#[test]
fn fc_26_the_largest_epoch() {
    run("fc_26");
}

#[test]
fn fc_30_an_end_that_comes_after_the_next_transaction_began() {
    run("fc_30");
}

#[test]
fn fc_31_a_marker_again_at_the_same_epoch() {
    run("fc_31");
}

#[test]
fn fc_32_markers_without_a_transaction() {
    run("fc_32");
}

fn partition(name: &str) -> TopicPartition {
    let (topic, number) = name.rsplit_once('-').expect("a partition");
    TopicPartition::new(topic, number.parse().expect("a number"))
}

/// The answers to a marker for each of some partitions, which `lead` knows.
fn ask(row: &Value, lead: impl Fn(&TopicPartition) -> Result<LedLog, MarkerError>) {
    let asked = row["asked"].as_array().expect("partitions").iter();
    let partitions = asked.map(|name| partition(name.as_str().expect("a name"))).collect();
    let MarkerRequest { marker, transaction_version } = marker(&json!({}), false);
    let transaction = EndedTransaction { marker, transaction_version, partitions };
    let results = end_transactions(&[transaction], NOW, lead, |_, _| {});
    let [result] = &results[..] else { panic!("{} answers", results.len()) };
    let codes = result.partitions.iter().map(|one| one.as_ref().map_or_else(|e| code(e.error_name()), |_| 0));
    assert_eq!(codes.collect::<Vec<_>>(), rows::numbers(&row["answers"]), "{row}");
}

fn led() -> LedLog {
    LedLog { log: Arc::new(memory().0.open(&config())), leader_epoch: 0 }
}

#[test]
fn c02_t280_a_partition_that_is_not_here() {
    let row = rows::row("markers.json", "c02_t280");
    let hosted = row["hosted"].as_array().expect("partitions").clone();
    ask(&row, |partition| match hosted.contains(&json!(partition.to_string())) {
        true => Ok(led()),
        false => Err(MarkerError::UnknownTopicOrPartition),
    });
}

/// The leader of an offsets partition calls its group coordinator and maps the responses.
#[test]
fn c02_t281_a_group_coordinator_that_is_not_ready() {
    let row = rows::row("markers.json", "c02_t281");
    for answer in rows::numbers(&row["groupCoordinator"]) {
        ask(&row, |partition| match (&partition.topic[..], answer) {
            ("__consumer_offsets", 14..=16) => Err(MarkerError::GroupCoordinatorNotReady),
            _ => Ok(led()),
        });
    }
}

#[test]
fn c02_t282_nothing_to_end() {
    let nobody = |_: &TopicPartition| -> Result<LedLog, MarkerError> { panic!("nobody was to be asked") };
    assert!(end_transactions(&[], NOW, nobody, |_, _| {}).is_empty());
    let appended = memory().0.open(&config()).append_markers(&[], 0, NOW).expect("an answer");
    assert!(appended.results.is_empty() && appended.ticket.is_none());
}
