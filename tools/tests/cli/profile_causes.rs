//! `redrive profile`: the order of the causes, the evidence in broker logs, calibration, and the first screen.

use std::path::Path;

use redrive_tests::logs::{BatchSpec, encode_key};
use redrive_tests::scale::scratch_dir;
use serde_json::{Value, json};

use crate::common::{
    COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_COMMIT, assert_contains, batches, command, finish, states,
    value, write_file, write_log,
};
use crate::offsets_log::{HOUR_MS, OffsetsLog};
use crate::profile_kafka::{column, profile};
use crate::startup::node::{Node, SNAPSHOT, compact, metadata_record, segment, snapshot};
use crate::startup::records::{classic_group, commit, group_record};

/// 2026-11-30 12:00 UTC.
const NOON_MS: i64 = 1_796_040_000_000;
const DIED: &str = "ERROR [kafka-log-cleaner-thread-0]: Error due to";
const STARTED: &str = "INFO [kafka-log-cleaner-thread-0]: Starting";

/// Three closed segments and an active one, of a group that commits every 100 ms.
pub(crate) fn write_streams_log(dir: &Path) {
    write_frequent_commits(OffsetsLog::at(NOON_MS), dir);
}

/// Like [`write_streams_log`], after a transaction that has been open for an hour and blocks the cleaner.
pub(crate) fn write_blocked_streams_log(dir: &Path) {
    let mut log = OffsetsLog::at(NOON_MS - HOUR_MS);
    log.producer_id = Some(7);
    log.commit("other", 1, 1);
    log.producer_id = None;
    write_frequent_commits(log, dir);
}

fn write_frequent_commits(mut log: OffsetsLog, dir: &Path) {
    log.now_ms = NOON_MS;
    for _ in 0..3 {
        log.commit_often("etl", 200, 100).roll();
    }
    log.commit_often("etl", 200, 100).write(dir, 0);
}

fn group_report(dir: &Path, options: &str) -> Value {
    let args = format!(". --max-window=1ms --format=json {options}");
    profile(dir, args.trim_end()).expect(1).json()["consumerOffsets"].take()
}

/// Writes entries with their minutes after 11:00.
fn write_broker_log(path: &Path, entries: &[(u32, &str)]) {
    let line = |(minute, message): &(u32, &str)| format!("[2026-11-30 11:{minute:02}:00,000] {message}\n");
    write_file(path, entries.iter().map(line).collect::<String>());
}

#[test]
fn causes_are_ordered_by_their_predictions_and_savings_agree_with_those() {
    let dir = scratch_dir().unwrap();
    write_streams_log(dir.path());
    let report = group_report(dir.path(), "");
    assert_eq!(column(&report["findings"], "cause"), json!(["frequentCommits", "cleanerLagging"]));

    let window = report["kafka"]["seconds"].as_f64().unwrap();
    for finding in report["findings"].as_array().unwrap() {
        let [saving, predicted] =
            ["savingSeconds", "predictedSeconds"].map(|name| finding[name].as_f64().unwrap());
        assert!((saving + predicted - window).abs() < 1e-9, "{finding}");
    }
}

#[test]
fn a_hanging_transaction_is_the_only_cause_while_it_blocks_the_cleaner() {
    let dir = scratch_dir().unwrap();
    write_blocked_streams_log(dir.path());
    assert_eq!(column(&group_report(dir.path(), "")["findings"], "cause"), json!(["cleanerBlocked"]));
}

#[test]
fn a_setting_in_the_metadata_log_that_holds_back_the_cleaner_is_the_first_cause() {
    // The record type of a ConfigRecord, and its resource types. A broker without a name is the cluster's default.
    const CONFIG_RECORD: u8 = 4;
    const TOPIC: u8 = 2;
    const BROKER: u8 = 4;

    const OFFSETS_TOPIC: (u8, &str) = (TOPIC, "__consumer_offsets");
    const RATE: &str = "log.cleaner.io.max.bytes.per.second";
    const LAG: &str = "min.compaction.lag.ms";

    let node = Node::with_group_logs(&[]);
    write_streams_log(&node.path("disk1"));
    let setting = |(kind, resource): (u8, &str), name, value: Option<&str>| {
        metadata_record(
            CONFIG_RECORD,
            &[&[kind], &compact(resource), &compact(name), &value.map_or(vec![0], compact)],
        )
    };

    let week = setting(OFFSETS_TOPIC, LAG, Some("604800000"));
    let throttle = setting((BROKER, ""), RATE, Some("1"));
    let unrestricted = ("Groups commit very often", "--describe");

    // The settings, with the title of the first cause and a part of its command.
    let cases = [
        (
            vec![setting(OFFSETS_TOPIC, "cleanup.policy", Some("delete"))],
            ("The topic is not compacted", "cleanup.policy=compact"),
        ),
        (vec![week.clone()], ("The topic's settings delay compaction", "min.compaction.lag.ms=0")),
        (vec![throttle.clone()], ("The log cleaner is throttled too much", "per.second=52428800")),
        // The setting was deleted, is harmless, is another topic's or broker's, or is overridden for this broker.
        (vec![week, setting(OFFSETS_TOPIC, LAG, None)], unrestricted),
        (vec![setting(OFFSETS_TOPIC, LAG, Some("60000"))], unrestricted),
        (vec![setting((TOPIC, "orders"), "cleanup.policy", Some("delete"))], unrestricted),
        (vec![setting((BROKER, "2"), RATE, Some("1"))], unrestricted),
        (vec![throttle, setting((BROKER, "1"), RATE, Some("1E8"))], unrestricted),
    ];
    for (number, (records, (title, remedy))) in cases.into_iter().enumerate() {
        node.write(SNAPSHOT, snapshot(&records));
        let first = group_report(&node.path("disk1"), "")["findings"][0].take();
        assert_eq!(first["title"], title, "case {number}");
        assert!(first["steps"][0]["command"].as_str().unwrap().contains(remedy), "{first}");
    }
}

#[test]
fn a_cleaner_fault_in_the_broker_log_is_the_cause_until_that_broker_restarts() {
    let dir = scratch_dir().unwrap();
    write_streams_log(dir.path());
    let given_up = |partition| {
        format!(
            "WARN [kafka-log-cleaner-thread-0]: Unexpected exception thrown when cleaning log Log(). Marking its partition ({partition}) as uncleanable"
        )
    };

    let [own, other] = ["__consumer_offsets-0", "orders-0"].map(given_up);

    // The log entries, and the title of the first cause.
    let cases: [(&[(u32, &str)], &str); 4] = [
        (&[(1, STARTED), (2, DIED)], "The log cleaner has died"),
        (&[(1, &own)], "The log cleaner has given up on some partitions"),
        (&[(1, DIED), (2, &own), (3, "INFO Loading logs from log dirs /data")], "Groups commit very often"),
        (&[(1, &other)], "Groups commit very often"),
    ];
    for (entries, title) in cases {
        write_broker_log(&dir.path().join("server.log"), entries);
        assert_eq!(
            group_report(dir.path(), "--broker-log=server.log")["findings"][0]["title"],
            title,
            "{entries:?}"
        );
    }

    // Another broker's start revives nothing.
    let [one, two] = [1, 2].map(|id| format!("INFO [GroupCoordinator id={id}] Starting up."));
    write_broker_log(&dir.path().join("1.log"), &[(1, &one), (2, DIED)]);
    write_broker_log(&dir.path().join("2.log"), &[(3, STARTED), (4, &two)]);
    let findings = group_report(dir.path(), "--broker-log=1.log --broker-log=2.log")["findings"].take();
    assert_eq!(column(&findings, "cause"), json!(["cleanerStalled"]));
    assert!(findings[0]["steps"][0]["command"].as_str().unwrap().contains("server.log* log-cleaner.log*"));
}

#[test]
fn a_log_that_kafka_cannot_load_is_not_healthy() {
    let node = Node::with_tail(&[classic_group("billing", "consumer", &[]), group_record(3, "billing")]);
    let verdict = node.run("profile --runs 0 --format json").expect(1).json()["verdict"].take();
    assert_eq!(verdict["headline"], "Kafka 4.x cannot load __consumer_offsets-1");
    assert_contains(verdict["detail"].as_str().unwrap(), "at offset 2, group \"billing\" is a classic group");
}

#[test]
fn the_metadata_log_tells_kafka_4_0_from_3_9() {
    let node = Node::with_group_logs(&[segment(0, &[commit("billing", 0, 1)])]);
    let version =
        || node.run("profile --runs 0 --format json").json()["consumerOffsets"]["kafkaVersion"].take();
    assert_eq!(version(), "3.9");

    // A FeatureLevelRecord (type 12) sets `metadata.version` to 22, the first level of Kafka 4.0.
    let feature = [&[1, 12, 0, 17][..], b"metadata.version", &[0, 22, 0]].concat();
    node.write(SNAPSHOT, snapshot(&[feature]));
    assert_eq!(version(), "4.4");
}

#[test]
fn the_example_of_an_id_explosion_has_written_to_a_topic() {
    let dir = scratch_dir().unwrap();
    let ids: Vec<_> = (0..1500).map(|number| format!("sink-0-{number}")).collect();
    let mut records: Vec<_> = ids.iter().map(|id| (id.as_bytes(), Some(value(EMPTY)))).collect();
    records.extend(
        [ONGOING, PREPARE_COMMIT, COMPLETE_COMMIT].map(|status| (&b"sink-0-700"[..], Some(value(status)))),
    );
    write_log(dir.path(), 0, &batches(&records));
    let found = profile(dir.path(), ". --max-window=1ms --format=json").expect(1).json();
    let command = found["findings"][0]["steps"][0]["command"].as_str().unwrap();
    assert!(command.ends_with("--transactional-id sink-0-700 --history"), "{command}");
}

/// The calibration factor for 2,000 records of two ids, after a load at 11:30 that took `load_ms`.
fn factor(load_ms: u32, first_offset: i64, written_ms: i64) -> Value {
    let dir = scratch_dir().unwrap();
    let record = |number: i64| BatchSpec {
        base_timestamp: written_ms,
        ..BatchSpec::single(
            first_offset + number,
            encode_key(0, &[b'a' + number as u8 % 2]),
            Some(value(COMPLETE_COMMIT).encode()),
        )
    };

    write_log(dir.path(), 0, &Vec::from_iter((0..2000).map(record)));
    let finished = format!(
        "INFO [Transaction State Manager 1]: Finished loading 2 transaction metadata from __transaction_state-0 in {load_ms} milliseconds."
    );
    write_broker_log(&dir.path().join("server.log"), &[(30, &finished)]);
    let args = format!(". --broker-log=server.log --format=json --now={NOON_MS}");
    profile(dir.path(), &args).expect(0).json()["kafka"]["calibration"]["factor"].take()
}

#[test]
fn a_load_calibrates_only_if_the_log_cannot_have_been_very_different() {
    let before = NOON_MS - HOUR_MS;
    assert!(factor(600, 0, before).is_f64(), "the log is unchanged");
    assert!(factor(600, 50_000, before).is_null(), "compaction may explain the time");
    assert!(factor(90_000, 0, before).is_null(), "no hardware explains the time");
    assert!(factor(600, 0, NOON_MS).is_null(), "the records are newer than the load");
}

#[test]
fn the_default_output_fits_one_screen_and_has_the_first_cause_and_its_command() {
    let blocked = scratch_dir().unwrap();
    write_blocked_streams_log(blocked.path());
    write_log(blocked.path(), 0, &states(&[("a", COMPLETE_COMMIT)]));
    let many_ids = redrive_tests::corpus::fixtures().join("txn-state-50");
    for (dir, cause, first_command) in [
        (
            blocked.path(),
            "1. An open transaction blocks compaction",
            "redrive find-hanging --bootstrap-server",
        ),
        (&many_ids, "1. Applications create too many", "redrive describe . --transactional-id"),
    ] {
        let run = finish(command().current_dir(dir).args(["profile", ".", "--max-window=1ms"])).expect(1);
        let text = run.text();

        // The screen has 24 rows of 80 columns.
        let rows: usize = text.lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum();
        assert!(rows <= 24, "{text}");
        for part in ["load window", cause, "takes effect", first_command, "--details"] {
            assert!(text.contains(part), "no {part} in {text}");
        }
    }
}
