//! `redrive find-hanging` on log directories, compared with Kafka's tools, and on inputs that are not enough to decide.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use redrive_tests::corpus::{self, MapEntry};
use redrive_tests::logs::{BatchSpec, TopicPartitions, TransactionValue};
use serde_json::{Value, json};

use crate::common::{Run, batches, data, hold, listing, redrive, value, write_log, write_topic};

/// The timestamp of every record in these tests.
const TIME: i64 = 1_700_000_000_000;
const MINUTE: i64 = 60_000;

fn find(roots: &[PathBuf], args: &[&str]) -> Run {
    let roots = roots.iter().map(|root| root.to_str().expect("text"));
    redrive(["find-hanging"].into_iter().chain(roots).chain(args.iter().copied()))
}

/// Partition, producer and first offset.
type Open = (String, i64, i64);

fn found(run: &Run, kind: &str) -> BTreeSet<Open> {
    let of_kind = |line: &Value| line["kind"] == kind;
    let number = |line: &Value, name: &str| line[name].as_i64().expect("a number");
    let open = |line: Value| {
        let name = format!("{}-{}", line["topic"].as_str().expect("a topic"), line["partition"]);
        assert_eq!(line["offset"], line["startOffset"]);
        (name, number(&line, "producerId"), number(&line, "startOffset"))
    };
    run.lines().into_iter().filter(of_kind).map(open).collect()
}

#[test]
fn a_hanging_transaction_matches_kafkas_finding() {
    let case = corpus::case("data-hanging");
    let printed = case.oracle_text("kafka-transactions.txt").expect("the tool's output");
    let line = printed.lines().skip_while(|line| !line.contains("find-hanging")).nth(2).expect("a finding");
    let fields: Vec<&str> = line.split_whitespace().collect();
    let run = find(&case.data_dirs, &["--format", "ndjson"]).expect(1);
    let [finding] = &run.lines()[..] else { panic!("{}", run.text()) };
    let names = [
        "topic",
        "partition",
        "producerId",
        "producerEpoch",
        "coordinatorEpoch",
        "startOffset",
        "lastTimestamp",
    ];
    for (name, field) in names.iter().zip(&fields) {
        assert_eq!(finding[name].to_string().trim_matches('"'), *field, "{name} of {line}");
    }
    assert_eq!(finding["kind"], "hanging-transaction");
    assert_eq!((&finding["lastStableOffset"], &finding["highWatermark"]), (&json!(33), &json!(83)));
    assert_eq!(
        (&finding["transactionalId"], &finding["transactionStatus"]),
        (&json!("late"), &json!("CompleteCommit"))
    );

    let text = find(&case.data_dirs, &[]).expect(1);
    for part in [
        "hang-0  last stable offset 33, 50 below the high watermark\n",
        "producer 8 epoch 0, open since offset 33, last record ",
        "transactional id late is CompleteCommit since 2026-11-30 19:31:53.920 UTC\n",
        "abort --topic hang --partition 0 --start-offset 33\n",
        "or, only if it has no other replica, which these inputs do not show, after a clean shutdown",
        "data hang-0 --producer-id 8 --dry-run\n",
        "  2 partitions · 2 open transactions · 1 hanging\n",
    ] {
        assert!(text.text().contains(part), "{part:?} in {}", text.text());
    }
    assert!(text.stderr.is_empty());
}

/// The transactions that the broker described as open, and that no coordinator has.
fn unexplained(described: &Value, map: &[MapEntry]) -> BTreeSet<Open> {
    let mut open = BTreeSet::new();
    for (partition, producers) in described.as_object().expect("partitions") {
        let (topic, number) = partition.rsplit_once('-').expect("a partition");
        let number: i32 = number.parse().expect("a number");
        for producer in producers.as_array().expect("producers") {
            let Some(start) = producer["currentTransactionStartOffset"].as_i64() else { continue };
            let id = producer["producerId"].as_i64().expect("an id");
            let is_explained = map.iter().any(|entry| {
                let holds = entry
                    .partitions
                    .iter()
                    .flatten()
                    .any(|(name, ids)| name == topic && ids.contains(&number));
                let is_open = ["Ongoing", "PrepareCommit", "PrepareAbort"].contains(&&entry.state[..]);
                entry.producer_id == id && is_open && holds
            });
            if !is_explained {
                open.insert((partition.clone(), id, start));
            }
        }
    }
    open
}

#[test]
fn skipped_markers_leave_hanging_transactions() {
    let case = corpus::case("txn-state-markers-skipped");
    let described = case.oracle_json("after-broker-2-is-back/producers.json").expect("producers");
    let expected = unexplained(&described, &case.map().expect("a map"));
    assert!(expected.len() > 10 && expected.iter().all(|(partition, ..)| partition.starts_with("orders-")));
    let run = find(&case.data_dirs, &["--format", "ndjson"]).expect(1);
    assert_eq!(found(&run, "hanging-transaction"), expected);
    assert_eq!(run.lines().len(), expected.len(), "and nothing else");
    let document = find(&case.data_dirs, &["--format", "json", "--threads", "1"]).expect(1).json();
    assert_eq!(document["findings"], Value::Array(run.lines()));
    assert_eq!((&document["partitions"], &document["openTransactions"]), (&json!(5), &json!(28)));

    // The same filters as in Kafka's tool.
    let of = |name: &str| {
        expected.iter().filter(|(partition, ..)| partition == name).cloned().collect::<BTreeSet<_>>()
    };
    let run =
        find(&case.data_dirs, &["--format", "ndjson", "--topic", "orders", "--partition", "1"]).expect(1);
    assert_eq!(found(&run, "hanging-transaction"), of("orders-1"));
    find(&case.data_dirs, &["--topic", "local"]).expect(0);
    find(&case.data_dirs, &["--topic", "nothing"]).expect(3);

    // The second broker has no transaction log, so nothing is reported as hanging.
    let run = find(&case.data_dirs[1..], &["--format", "ndjson"]).expect(3);
    assert_eq!((found(&run, "undecided-transaction").len(), run.lines().len()), (23, 23));
}

#[test]
fn coordinated_transactions_are_not_reported() {
    let (mut cases, mut open) = (0, 0);
    for case in corpus::cases() {
        if ["data-hanging", "txn-state-markers-skipped"].contains(&&case.name[..]) || case.map().is_none() {
            continue;
        }
        let run = find(&case.data_dirs, &["--format", "json"]);
        if run.code == Some(3) {
            assert!(run.stderr.contains("nothing was checked"), "{}: {}", case.name, run.stderr);
            continue;
        }
        let document = run.expect(0).json();
        assert_eq!(document["findings"], json!([]), "{}", case.name);
        open += document["openTransactions"].as_u64().expect("a number");
        cases += 1;
    }
    assert!(cases >= 10 && open > 100, "{cases} cases, {open} open transactions");

    // They are reported with another cluster's transaction log.
    let dir = tempfile::tempdir().unwrap();
    let roots = corpus::case("data-mixed").copy_to(dir.path()).unwrap();
    fs::remove_dir_all(roots[0].join("__transaction_state-0")).unwrap();
    let other = corpus::case("data-hanging").data_dirs[0].join("__transaction_state-0");
    let run = find(&[roots[0].clone(), other], &["--format", "ndjson"]);
    assert!(run.code != Some(0) && run.lines().len() == 3, "{}", run.text());
}

/// A transaction as a coordinator knows it, with one partition.
pub(crate) fn transaction(status: i8, producer_id: i64, partition: Option<(&str, i32)>) -> TransactionValue {
    let topic = partition.map(|(topic, id)| TopicPartitions {
        topic: topic.as_bytes().to_vec(),
        partition_ids: vec![id],
        tags: Vec::new(),
    });
    let partitions = (status != 0).then(|| topic.into_iter().collect());
    TransactionValue { producer_id, partitions, ..value(status) }
}

/// Data that arrives after its marker, and so starts another transaction.
pub(crate) fn late_data(producer_id: i64) -> [BatchSpec; 3] {
    let mut late = data(2, producer_id, &["late"]);
    late.base_sequence = 1;
    [data(0, producer_id, &["a"]), BatchSpec::marker(1, producer_id, 0, false, 0), late]
}

#[test]
fn late_data_hangs_on_user_and_internal_topics() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &late_data(7));
    write_topic(root.path(), "__consumer_offsets-3", &late_data(7));
    write_topic(root.path(), "orders-1", &[data(0, 8, &["b"])]);
    let ids = batches(&[
        (b"a", Some(transaction(5, 7, None))),
        (b"b", Some(transaction(1, 8, Some(("orders", 1))))),
    ]);
    write_log(root.path(), 0, &ids);
    let before = listing(root.path());
    let roots = [root.path().to_path_buf()];
    let run = find(&roots, &["--format", "ndjson"]).expect(1);
    let expected = [("__consumer_offsets-3".to_owned(), 7, 2), ("orders-0".to_owned(), 7, 2)];
    assert_eq!(found(&run, "hanging-transaction"), expected.into());
    assert_eq!(run.lines().len(), 2);
    assert_eq!(before, listing(root.path()), "nothing is changed");

    // An open transaction explains only the partitions that it has, and only its own producer id.
    let reason = |value: TransactionValue| {
        write_log(
            root.path(),
            0,
            &batches(&[(b"x\x1b", Some(value)), (b"b", Some(transaction(1, 8, Some(("orders", 1)))))]),
        );
        let run = find(&roots, &["--format", "ndjson", "--topic", "orders"]).expect(1);
        let [finding] = &run.lines()[..] else { panic!("{}", run.text()) };
        assert!(!find(&roots, &[]).expect(1).text().contains('\x1b'));
        finding["reason"].as_str().expect("a reason").to_owned()
    };
    let since = r"transactional id x\u{1b} is Ongoing since 2023-11-14 22:13:20.000 UTC";
    assert_eq!(reason(transaction(1, 7, Some(("orders", 1)))), format!("{since}, but not in orders-0"));
    assert_eq!(reason(transaction(1, 70, Some(("orders", 0)))), "no transactional id has its producer id");
    // The producer id that an id had before its rotation (tag 0) has no transaction any more.
    let rotated = TransactionValue {
        tags: vec![(0, 7_i64.to_be_bytes().to_vec())],
        ..transaction(1, 70, Some(("orders", 0)))
    };
    assert_eq!(reason(rotated), format!("{since}, with a new producer id"));
}

#[test]
fn a_decided_transaction_is_late_five_minutes_after_the_maximum_timeout() {
    let root = tempfile::tempdir().unwrap();
    let names: Vec<String> = (0..5).map(|number| format!("orders-{number}")).collect();
    // 15 and 20 minutes old, and one millisecond older; new, with a record without a timestamp; a two-phase commit.
    let ages = [Some(15 * MINUTE), Some(20 * MINUTE), Some(20 * MINUTE + 1), None, Some(60 * MINUTE)];
    let now = TIME + 100 * MINUTE;
    let mut ids = Vec::new();
    for ((number, name), age) in (0..).zip(&names).zip(ages) {
        let time = age.map_or(-1, |age| now - age);
        let batch = BatchSpec { base_timestamp: time, ..data(0, 10 + i64::from(number), &["a"]) };
        write_topic(root.path(), name, &[batch]);
        let mut value = transaction(2, 10 + i64::from(number), Some(("orders", number)));
        value.start_timestamp_ms = now - age.unwrap_or(0);
        value.transaction_timeout_ms = if number == 4 { i32::MAX } else { 86_400_000 };
        ids.push((name.as_bytes(), Some(value)));
    }
    write_log(root.path(), 0, &batches(&ids));
    let roots = [root.path().to_path_buf()];
    let now = now.to_string();
    let late = |args: &[&str]| {
        let run = find(&roots, &[&["--format", "ndjson"], args].concat());
        let late = found(&run, "late-transaction");
        assert_eq!((run.lines().len(), run.code), (late.len(), Some(i32::from(!late.is_empty()))));
        late.into_iter().map(|(partition, ..)| partition).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(late(&["--now", &now]), "orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "15m"]), "orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "600000"]), "orders-1 orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "1h"]), "");
    // By default, ages count from the last write to the transaction log, which is earlier.
    assert_eq!(late(&[]), "");
    let text = find(&roots, &["--now", &now]).expect(1);
    assert!(
        text.text().contains("last record 20 min ago") && text.text().contains("1 late"),
        "{}",
        text.text()
    );
    for args in
        [["--now", "today"], ["--max-transaction-timeout", "soon"], ["--threads", "0"], ["--partition", "x"]]
    {
        find(&roots, &args).expect(2);
    }
}

/// A missing id may be in a partition that could not be read.
#[test]
fn an_incomplete_transaction_log_leaves_transactions_undecided() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &late_data(7));
    let roots = [root.path().to_path_buf()];
    let undecided = |part: &str| {
        let run = find(&roots, &["--format", "ndjson", "--now", &TIME.to_string()]);
        let findings = run.lines();
        assert_eq!(findings.len(), 1, "{}", run.text());
        assert_eq!(findings[0]["kind"], "undecided-transaction");
        assert!(findings[0]["reason"].as_str().is_some_and(|reason| reason.contains(part)), "{}", run.text());
        run
    };
    undecided("no readable partition of __transaction_state").expect(3);
    let other = batches(&[(b"b", Some(transaction(4, 8, None)))]);
    write_log(root.path(), 2, &other);
    undecided("is missing or was refused: 0,1").expect(3);
    // A partition that has the producer id is enough.
    write_log(root.path(), 2, &batches(&[(b"a", Some(transaction(4, 7, None)))]));
    find(&roots, &[]).expect(1);

    // The ids' hashes imply 50 partitions, whichever directories are present.
    fs::remove_dir_all(root.path().join("__transaction_state-2")).unwrap();
    let part = corpus::plain_data_dir().join("__transaction_state-0");
    let copy = root.path().join("__transaction_state-0");
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(part).unwrap().flatten() {
        fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
    }
    undecided("is missing or was refused: 1-49").expect(3);
    fs::remove_dir_all(copy).unwrap();

    // A refused partition gives exit status 1, and also leaves the transaction undecided.
    let mut damaged = other.clone();
    damaged[0].crc_flip = 1;
    damaged.push(BatchSpec { base_offset: 1, ..other[0].clone() });
    write_log(root.path(), 0, &damaged);
    let run = undecided("no readable partition of __transaction_state").expect(1);
    assert!(run.stderr.contains("__transaction_state-0 was refused: "), "{}", run.stderr);
    // Another broker may have a better copy of it.
    let second = tempfile::tempdir().unwrap();
    write_log(second.path(), 0, &other);
    let roots = [root.path().to_path_buf(), second.path().to_path_buf()];
    let run = find(&roots, &["--format", "ndjson"]).expect(1);
    assert_eq!(found(&run, "hanging-transaction").len(), 1, "{}", run.text());
    assert!(run.stderr.is_empty(), "{}", run.stderr);
}

/// Copies of a running cluster are not a consistent snapshot: a transaction may have started after the log was copied.
#[test]
fn a_transaction_newer_than_the_transaction_log_is_undecided() {
    let root = tempfile::tempdir().unwrap();
    let late = BatchSpec { base_timestamp: TIME + 1, ..data(0, 7, &["a"]) };
    let log = write_topic(root.path(), "orders-0", &[late]);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(4, 7, None)))]));
    let roots = [root.path().to_path_buf()];
    let run = find(&roots, &["--format", "ndjson"]).expect(3);
    assert_eq!(found(&run, "undecided-transaction").len(), 1);
    assert!(run.text().contains("newer than the transaction log, which ends at 2023-11-14 22:13:20.000 UTC"));
    // After a clean shutdown, one directory is consistent.
    fs::write(root.path().join(".kafka_cleanshutdown"), "{\"version\":0,\"brokerEpoch\":1}").unwrap();
    assert_eq!(found(&find(&roots, &["--format", "ndjson"]).expect(1), "hanging-transaction").len(), 1);
    // Two brokers may have stopped at different times.
    let other = tempfile::tempdir().unwrap();
    for name in ["__transaction_state-0", ".kafka_cleanshutdown"] {
        fs::rename(root.path().join(name), other.path().join(name)).unwrap();
    }
    fs::copy(other.path().join(".kafka_cleanshutdown"), root.path().join(".kafka_cleanshutdown")).unwrap();
    find(&[root.path().to_path_buf(), other.path().to_path_buf()], &[]).expect(3);
    fs::rename(other.path().join("__transaction_state-0"), root.path().join("__transaction_state-0"))
        .unwrap();
    fs::remove_file(root.path().join(".kafka_cleanshutdown")).unwrap();
    // An older transaction hangs, unless its epoch is newer.
    let batch = data(0, 7, &["a"]);
    fs::write(&log, batch.encode()).unwrap();
    find(&roots, &[]).expect(1);
    fs::write(&log, BatchSpec { producer_epoch: 1, ..batch }.encode()).unwrap();
    find(&roots, &[]).expect(3);
}

/// The marker may come after the corrupt batch.
#[test]
fn a_corrupt_data_log_leaves_its_transaction_undecided() {
    let root = tempfile::tempdir().unwrap();
    let mut log = late_data(7);
    log[1].crc_flip = 1;
    write_topic(root.path(), "orders-0", &log);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(4, 7, None)))]));
    let run = find(&[root.path().to_path_buf()], &["--format", "ndjson"]).expect(1);
    assert_eq!(found(&run, "undecided-transaction"), [("orders-0".to_owned(), 7, 0)].into());
    assert!(run.stderr.contains(" at offset 1, byte "), "{}", run.stderr);
}

#[test]
fn the_longest_readable_replica_is_checked() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ended = [data(0, 7, &["a"]), BatchSpec::marker(1, 7, 0, true, 0)];
    write_topic(one.path(), "orders-0", &ended[..1]);
    write_topic(two.path(), "orders-0", &ended);
    for root in [&one, &two] {
        write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(4, 7, None)))]));
    }
    let roots = [one.path().to_path_buf(), two.path().to_path_buf(), one.path().join("orders-0")];
    let text = find(&roots, &[]).expect(0);
    assert!(text.text().ends_with("  1 partition · 0 open transactions · none hanging\n"), "{}", text.text());
    find(&roots[..1], &[]).expect(1);
    // An unreadable copy is replaced by another.
    let outside = BatchSpec { attributes: 0, base_sequence: 1, ..data(1, 7, &["b"]) };
    write_topic(one.path(), "orders-0", &[ended[0].clone(), outside]);
    find(&roots[..2], &[]).expect(0);
    let run = find(&roots[..1], &["--format", "json"]).expect(1);
    assert!(run.stderr.contains("orders-0 was refused: "), "{}", run.stderr);
    let refused = &run.json()["refused"][0];
    assert_eq!((&refused["topic"], &refused["error"]["kind"]), (&json!("orders"), &json!("corrupt")));
}

#[test]
fn ages_under_a_running_broker_count_from_the_current_time() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(1, 7, Some(("orders", 0)))))]));
    let roots = [root.path().to_path_buf()];
    find(&roots, &[]).expect(0);
    let _lock = hold(root.path());
    let run = find(&roots, &["--format", "json"]).expect(1);
    assert!(run.stderr.starts_with("redrive: a running broker holds the directory: "), "{}", run.stderr);
    let document = run.json();
    assert_eq!(
        (&document["moving"], &document["findings"][0]["kind"]),
        (&json!(true), &json!("late-transaction"))
    );
}

#[test]
fn a_journal_that_the_logs_do_not_match_leaves_a_transaction_undecided() {
    let dir = tempfile::tempdir().unwrap();
    let roots = [dir.path().to_owned()];
    write_log(&roots[0], 0, &batches(&[(b"billing", Some(transaction(4, 7, None)))]));
    write_topic(&roots[0], "orders-0", &late_data(7));
    let hanging = found(&find(&roots, &["--format", "ndjson"]).expect(1), "hanging-transaction");
    assert_eq!(hanging.len(), 1);

    let journal = "redrive-journal-0";
    fs::copy(corpus::fixtures().join("journal-v1").join(journal), roots[0].join(journal)).unwrap();
    assert_eq!(found(&find(&roots, &["--format", "ndjson"]).expect(3), "undecided-transaction"), hanging);
}
