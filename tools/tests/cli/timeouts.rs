//! What the commands conclude from a transaction's own timeout, and from an id's tombstone.

use std::path::Path;

use redrive_tests::logs::{BatchSpec, TransactionValue, encode_key};
use serde_json::{Value, json};

use crate::common::{
    EMPTY, ONGOING, PREPARE_ABORT, PREPARE_COMMIT, assert_lacks, batches, data, redrive_on, topic_partitions,
    value, write_log, write_topic,
};
use crate::offsets_log::{HOUR_MS, OffsetsLog};

/// 2023-11-14 22:13:20 UTC.
const START_MS: i64 = 1_700_000_000_000;
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// A record of producer 1000, some time after its transaction began.
fn state(status: i8, producer_epoch: i16, after_ms: i64, timeout_ms: i64) -> TransactionValue {
    TransactionValue {
        producer_epoch,
        transaction_timeout_ms: timeout_ms.try_into().unwrap(),
        start_timestamp_ms: START_MS,
        last_update_timestamp_ms: START_MS + after_ms,
        ..value(status)
    }
}

/// Writes the records of the transactional id `my sink`.
fn write_history(root: &Path, values: &[TransactionValue]) {
    let batch = |(value, offset): (&TransactionValue, i64)| BatchSpec {
        base_timestamp: value.last_update_timestamp_ms,
        ..BatchSpec::single(offset, encode_key(0, b"my sink"), Some(value.encode()))
    };
    write_log(root, 0, &values.iter().zip(0..).map(batch).collect::<Vec<_>>());
}

#[test]
fn a_transaction_is_late_by_its_own_timeout() {
    // The condition, the state, the timeout, the age, and the kind of finding.
    let cases = [
        ("it is young", ONGOING, MINUTE_MS, 30_000, None),
        ("its coordinator is about to abort it", ONGOING, MINUTE_MS, 2 * MINUTE_MS, None),
        ("its short timeout is long past", ONGOING, MINUTE_MS, 10 * MINUTE_MS, Some("late")),
        ("it is within a long timeout", ONGOING, DAY_MS, 3 * HOUR_MS, Some("long-running")),
        ("its long timeout is past", ONGOING, DAY_MS, DAY_MS + HOUR_MS, Some("late")),
        ("a two-phase commit has no timeout", ONGOING, i32::MAX.into(), 90 * DAY_MS, Some("long-running")),
        ("markers do not wait for a timeout", PREPARE_COMMIT, DAY_MS, 3 * HOUR_MS, Some("late")),
    ];

    for (condition, status, timeout_ms, age_ms, kind) in cases {
        let dir = tempfile::tempdir().unwrap();
        write_history(dir.path(), &[state(status, 0, 0, timeout_ms)]);
        write_topic(dir.path(), "orders-0", &[data(0, 1000, &["pending"])]);

        let now = (START_MS + age_ms).to_string();
        let found = redrive_on("find-hanging", dir.path(), &["--now", &now, "--format", "json"]);
        let report = found.expect((kind == Some("late")).into()).json();
        let list = if kind == Some("long-running") { "longRunning" } else { "findings" };
        assert_eq!(
            report[list][0]["kind"],
            json!(kind.map(|kind| format!("{kind}-transaction"))),
            "{condition}"
        );
        assert_eq!(report["findings"] == json!([]), kind != Some("late"), "{condition}");
    }
}

#[test]
fn a_long_transaction_is_shown_with_its_id_its_deadline_and_both_ways_to_end_it() {
    let dir = tempfile::tempdir().unwrap();
    let topics = ["__consumer_offsets", "orders"].map(|topic| topic_partitions(topic.as_bytes(), [0]));
    write_history(
        dir.path(),
        &[TransactionValue { partitions: Some(topics.into()), ..state(ONGOING, 0, 0, DAY_MS) }],
    );
    write_topic(dir.path(), "orders-0", &[data(0, 1000, &["pending"])]);
    let mut offsets = OffsetsLog::at(START_MS);
    offsets.producer_id = Some(1000);
    offsets.commit("app", 1, 5).write(dir.path(), 0);

    let now = (START_MS + 3 * HOUR_MS).to_string();
    let deadline = "ends at 2023-11-15 22:13:20.000 UTC, in 21";
    let terminate = "kafka-transactions.sh --bootstrap-server HOST:PORT forceTerminateTransaction --transactionalId='my sink'";
    let restore = "restore it before the timeout ends";
    let search = redrive_on("find-hanging", dir.path(), &["--now", &now]).expect(0);
    search
        .says("transactional id my sink is Ongoing")
        .says(deadline)
        .says(restore)
        .says(terminate)
        .says("none hanging");

    let report = redrive_on("find-hanging", dir.path(), &["--now", &now, "--format", "json"]).json();
    assert_eq!(report["longRunning"][0]["deadlineMs"], START_MS + DAY_MS);
    redrive_on("describe", dir.path(), &["my sink", "--now", &now]).expect(0).says(deadline);

    let profile = redrive_on("profile", dir.path(), &["--now", &now, "--details"]).expect(0);
    profile
        .says("blocks compaction")
        .says("Its transactional id is my sink")
        .says(deadline)
        .says(restore)
        .says(terminate);
    assert!(!profile.text().contains("--start-offset"), "{}", profile.text());
}

#[test]
fn a_history_says_who_began_each_abort() {
    // Tag 2 is the client's transaction version. With version 2 every abort bumps the epoch; before it, only an abort
    // by the coordinator does.
    let version_2 = |value| TransactionValue { tags: vec![(2, vec![0, 2])], ..value };
    let ongoing = state(ONGOING, 0, 0, MINUTE_MS);
    let abort = |epoch, after_ms| state(PREPARE_ABORT, epoch, after_ms, MINUTE_MS);

    // The history, its `abortCause`, and a part of the text.
    let cases = [
        (vec![ongoing.clone(), abort(1, 64_000)], json!("timeout"), "(aborted after its timeout had passed"),
        (vec![ongoing.clone(), abort(1, 20_000)], json!("new-producer"), "by a new producer with this id)"),
        (vec![ongoing.clone(), abort(0, 64_000)], json!("producer"), "(aborted by its own producer"),
        (
            vec![ongoing.clone(), version_2(abort(1, 64_000))],
            json!("timeout"),
            "(aborted after its timeout had passed",
        ),
        (vec![ongoing, version_2(abort(1, 20_000))], json!("producer-or-new-producer"), "(aborted in time"),
        // Compaction has removed the Ongoing record.
        (vec![abort(1, 20_000)], Value::Null, "orders-0,3 "),
    ];

    for (mut values, cause, text) in cases {
        let dir = tempfile::tempdir().unwrap();
        // The timeout of the next producer does not count.
        values.push(state(EMPTY, 2, HOUR_MS, 1000));
        write_history(dir.path(), &values);

        let rows = redrive_on("describe", dir.path(), &["my sink", "--history", "--format", "ndjson"])
            .expect(0)
            .lines();
        assert_eq!(rows[values.len() - 2]["abortCause"], cause);
        redrive_on("describe", dir.path(), &["my sink", "--history"]).says(text);
    }
}

#[test]
fn an_expired_id_is_told_from_one_that_never_existed() {
    let dir = tempfile::tempdir().unwrap();
    let key = encode_key(0, b"nightly");
    let tombstone =
        BatchSpec { base_timestamp: START_MS + 7 * DAY_MS, ..BatchSpec::single(1, key.clone(), None) };
    let others = [BatchSpec::single(2, encode_key(0, b"other"), Some(value(EMPTY).encode()))];
    write_log(
        dir.path(),
        0,
        &[&[BatchSpec::single(0, key, Some(value(EMPTY).encode())), tombstone][..], &others].concat(),
    );

    let expiry = "expired at 2023-11-21 22:13:20.000 UTC, after 7";
    redrive_on("describe", dir.path(), &["nightly"])
        .expect(1)
        .says(expiry)
        .says("InvalidPidMappingException");
    redrive_on("describe", dir.path(), &["nightly", "--history"]).expect(0).says(expiry);
    redrive_on("describe", dir.path(), &["typo"])
        .expect(1)
        .says("no transactional id typo: it never existed");

    let report =
        redrive_on("describe", dir.path(), &["nightly", "typo", "--format", "json"]).expect(1).json();
    let expired = json!([{
        "transactionalId": "nightly", "partition": 0, "offset": 1,
        "timestamp": START_MS + 7 * DAY_MS, "lastUsedTimestamp": START_MS,
    }]);
    assert_eq!(report["expired"], expired);
    assert_eq!(report["missing"].as_array().unwrap().len(), 2);
}

#[test]
fn an_id_is_not_called_expired_if_a_batch_with_a_bad_crc_has_created_it_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = batches(&[
        (b"nightly", Some(value(EMPTY))),
        (b"nightly", None),
        (b"nightly", Some(value(EMPTY))),
        (b"other", Some(value(EMPTY))),
    ]);
    log[2].crc_flip = 1;
    write_log(dir.path(), 0, &log);

    let refused = redrive_on("describe", dir.path(), &["nightly"]).expect(1);
    refused.says("was refused");
    // A lenient load ends the id's history at the damage, after the tombstone.
    let lenient = redrive_on("describe", dir.path(), &["nightly", "--lenient"]).expect(1);
    for run in [refused, lenient] {
        run.says("there is no transactional id nightly");
        assert_lacks(&run.stderr, "expired");
    }
}

#[test]
fn a_transaction_in_many_partitions_is_counted_and_explained_once() {
    let dir = tempfile::tempdir().unwrap();
    let orders = topic_partitions(b"orders", 0..12);
    for number in 0..12 {
        write_topic(dir.path(), &format!("orders-{number}"), &[data(0, 1000, &["pending"])]);
    }

    let now = (START_MS + HOUR_MS).to_string();
    write_history(
        dir.path(),
        &[TransactionValue { partitions: Some(vec![orders]), ..state(ONGOING, 0, 0, DAY_MS) }],
    );

    let running = redrive_on("find-hanging", dir.path(), &["--now", &now]).expect(0);
    running
        .says("orders, partitions 0-11")
        .says("open in 12 partitions")
        .says("· 1 open transaction ·")
        .says("Kafka 4.1");
    assert_eq!(running.text().matches("forceTerminateTransaction").count(), 1);
    redrive_on("verify", dir.path(), &[]).says(" 1 open transaction checked");

    let report = redrive_on("find-hanging", dir.path(), &["--now", &now, "--format", "json"]).json();
    assert_eq!([&report["openTransactions"], &report["distinctTransactions"]], [12, 1]);
    assert_eq!(report["longRunning"].as_array().unwrap().len(), 12);

    // Each partition needs its own marker.
    write_history(dir.path(), &[state(EMPTY, 1, 2000 * DAY_MS, DAY_MS)]);
    let hanging = redrive_on("find-hanging", dir.path(), &[]).expect(1);
    hanging.says("· 1 open transaction · 1 hanging");
    assert_eq!(
        ["to unblock consumers", "abort --topic orders"].map(|text| hanging.text().matches(text).count()),
        [1, 12]
    );
}
