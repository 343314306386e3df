//! `redrive find-hanging` on log directories, compared with Kafka's tools, and on inputs that are not enough to decide.
//!
//! An open transaction is reported as one of three kinds:
//! - hanging: no coordinator is going to end it;
//! - late: a coordinator has it, but should have ended it by now;
//! - undecided: the inputs do not show whether it hangs.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use redrive_tests::corpus::{self, MapEntry};
use redrive_tests::files::copy_tree;
use redrive_tests::logs::{BatchSpec, TransactionValue};
use serde_json::{Value, json};

use crate::common::{
    ABORT, COMMIT, COMPLETE_ABORT, COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_COMMIT, Run, batches, copy_of,
    data, hold, listing, mark_clean_shutdown, redrive, topic_partitions, value, write_file, write_log,
    write_topic,
};

/// The timestamp of every record in these tests.
const TIME: i64 = 1_700_000_000_000;
const MINUTE: i64 = 60_000;

fn find(roots: &[PathBuf], args: &[&str]) -> Run {
    let roots = roots.iter().map(|root| root.to_str().expect("text"));
    redrive(["find-hanging"].into_iter().chain(roots).chain(args.iter().copied()))
}

/// An open transaction in a data partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Open {
    partition: String,
    producer_id: i64,
    start_offset: i64,
}

/// The transactions that a run in the NDJSON format reported as `kind`.
fn found(run: &Run, kind: &str) -> BTreeSet<Open> {
    let of_kind = |line: &Value| line["kind"] == kind;
    let number = |line: &Value, name: &str| line[name].as_i64().expect("a number");
    let open = |line: Value| {
        let name = format!("{}-{}", line["topic"].as_str().expect("a topic"), line["partition"]);
        assert_eq!(line["offset"], line["startOffset"]);
        Open {
            partition: name,
            producer_id: number(&line, "producerId"),
            start_offset: number(&line, "startOffset"),
        }
    };
    run.lines().into_iter().filter(of_kind).map(open).collect()
}

#[test]
fn a_hanging_transaction_matches_kafkas_finding() {
    let case = corpus::case("data-hanging");
    let printed = case.oracle_text("kafka-transactions.txt").expect("the tool's output");

    // The command line is followed by a heading and one row.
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
    assert_eq!(finding["lastStableOffset"], 33);
    assert_eq!(finding["highWatermark"], 83);
    assert_eq!(finding["transactionalId"], "late");
    assert_eq!(finding["transactionStatus"], "CompleteCommit");

    let text = find(&case.data_dirs, &[]).expect(1);
    text.prints("hang-0  last stable offset 33, 50 below the high watermark\n")
        .prints("producer 8 epoch 0, open since offset 33, last record ")
        .prints("transactional id late is CompleteCommit since 2026-11-30 19:31:53.920 UTC\n")
        .prints("abort --topic hang --partition 0 --start-offset 33\n")
        .prints("or, only if it has no other replica, which these inputs do not show, after a clean shutdown")
        .prints("data hang-0 --producer-id 8 --dry-run\n")
        .prints("  2 partitions · 2 open transactions · 1 hanging\n");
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
                open.insert(Open { partition: partition.clone(), producer_id: id, start_offset: start });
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
    assert!(expected.len() > 10 && expected.iter().all(|open| open.partition.starts_with("orders-")));

    let run = find(&case.data_dirs, &["--format", "ndjson"]).expect(1);
    assert_eq!(found(&run, "hanging-transaction"), expected);
    assert_eq!(run.lines().len(), expected.len(), "and nothing else");

    let document = find(&case.data_dirs, &["--format", "json", "--threads", "1"]).expect(1).json();
    assert_eq!(document["findings"], Value::Array(run.lines()));
    assert_eq!(document["partitions"], 5);
    assert_eq!(document["openTransactions"], 28);

    // The same filters as in Kafka's tool.
    let of =
        |name: &str| expected.iter().filter(|open| open.partition == name).cloned().collect::<BTreeSet<_>>();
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
    let mut cases = 0;
    let mut open = 0;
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
}

#[test]
fn open_transactions_are_reported_with_another_clusters_transaction_log() {
    let dir = tempfile::tempdir().unwrap();
    let roots = corpus::case("data-mixed").copy_to(dir.path()).unwrap();
    fs::remove_dir_all(roots[0].join("__transaction_state-0")).unwrap();
    let other = corpus::case("data-hanging").data_dirs[0].join("__transaction_state-0");
    let run = find(&[roots[0].clone(), other], &["--format", "ndjson"]);
    assert!(run.code != Some(0) && run.lines().len() == 3, "{}", run.text());
}

/// A transaction as a coordinator knows it, with at most one partition.
pub(crate) fn transaction(status: i8, producer_id: i64, partition: Option<(&str, i32)>) -> TransactionValue {
    let topic = partition.map(|(topic, id)| topic_partitions(topic.as_bytes(), [id]));
    let partitions = (status != EMPTY).then(|| topic.into_iter().collect());
    TransactionValue { producer_id, partitions, ..value(status) }
}

/// Data that arrives after its marker, and so starts another transaction.
pub(crate) fn late_data(producer_id: i64) -> [BatchSpec; 3] {
    let mut late = data(2, producer_id, &["late"]);
    late.base_sequence = 1;
    [data(0, producer_id, &["a"]), BatchSpec::marker(1, producer_id, 0, ABORT, 0), late]
}

#[test]
fn late_data_hangs_on_user_and_internal_topics() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &late_data(7));
    write_topic(root.path(), "__consumer_offsets-3", &late_data(7));
    write_topic(root.path(), "orders-1", &[data(0, 8, &["b"])]);
    let ids = batches(&[
        (b"a", Some(transaction(COMPLETE_ABORT, 7, None))),
        (b"b", Some(transaction(ONGOING, 8, Some(("orders", 1))))),
    ]);
    write_log(root.path(), 0, &ids);

    let before = listing(root.path());
    let roots = [root.path().to_path_buf()];
    let run = find(&roots, &["--format", "ndjson"]).expect(1);
    let expected = ["__consumer_offsets-3", "orders-0"].map(|name| Open {
        partition: name.to_owned(),
        producer_id: 7,
        start_offset: 2,
    });
    assert_eq!(found(&run, "hanging-transaction"), expected.into());
    assert_eq!(run.lines().len(), 2);
    assert_eq!(before, listing(root.path()), "nothing is changed");

    // An open transaction explains only the partitions that it has, and only its own producer id.
    let reason = |value: TransactionValue| {
        write_log(
            root.path(),
            0,
            &batches(&[(b"x\x1b", Some(value)), (b"b", Some(transaction(ONGOING, 8, Some(("orders", 1)))))]),
        );
        let run = find(&roots, &["--format", "ndjson", "--topic", "orders"]).expect(1);
        let [finding] = &run.lines()[..] else { panic!("{}", run.text()) };
        assert!(!find(&roots, &[]).expect(1).text().contains('\x1b'));
        finding["reason"].as_str().expect("a reason").to_owned()
    };

    let since = r"transactional id x\u{1b} is Ongoing since 2023-11-14 22:13:20.000 UTC";
    assert_eq!(reason(transaction(ONGOING, 7, Some(("orders", 1)))), format!("{since}, but not in orders-0"));
    assert_eq!(
        reason(transaction(ONGOING, 70, Some(("orders", 0)))),
        "no transactional id has its producer id"
    );

    // The producer id that an id had before its rotation (tag 0) has no transaction any more.
    let rotated = TransactionValue {
        tags: vec![(0, 7_i64.to_be_bytes().to_vec())],
        ..transaction(1, 70, Some(("orders", 0)))
    };
    assert_eq!(reason(rotated), format!("{since}, with a new producer id"));
}

#[test]
fn a_decided_transaction_is_late_five_minutes_after_the_maximum_timeout() {
    const DAY_MS: i32 = 86_400_000;
    const TWO_PHASE_COMMIT_TIMEOUT_MS: i32 = i32::MAX;
    const NO_TIMESTAMP: i64 = -1;

    // Each partition has one transaction, with this age and timeout. The default maximum timeout is 15 minutes.
    let transactions = [
        ("orders-0", Some(15 * MINUTE), DAY_MS),
        ("orders-1", Some(20 * MINUTE), DAY_MS),
        ("orders-2", Some(20 * MINUTE + 1), DAY_MS),
        // A new transaction, whose record has no timestamp.
        ("orders-3", None, DAY_MS),
        ("orders-4", Some(60 * MINUTE), TWO_PHASE_COMMIT_TIMEOUT_MS),
    ];

    let root = tempfile::tempdir().unwrap();
    let now = TIME + 100 * MINUTE;
    let mut ids = Vec::new();
    for (number, (name, age, timeout_ms)) in (0..).zip(transactions) {
        let producer_id = 10 + i64::from(number);
        let time = age.map_or(NO_TIMESTAMP, |age| now - age);
        let batch = BatchSpec { base_timestamp: time, ..data(0, producer_id, &["a"]) };
        write_topic(root.path(), name, &[batch]);

        let value = TransactionValue {
            start_timestamp_ms: now - age.unwrap_or(0),
            transaction_timeout_ms: timeout_ms,
            ..transaction(PREPARE_COMMIT, producer_id, Some(("orders", number)))
        };
        ids.push((name.as_bytes(), Some(value)));
    }

    write_log(root.path(), 0, &batches(&ids));

    let roots = [root.path().to_path_buf()];
    let now = now.to_string();
    let late = |args: &[&str]| {
        let run = find(&roots, &[&["--format", "ndjson"], args].concat());
        let late = found(&run, "late-transaction");
        assert_eq!((run.lines().len(), run.code), (late.len(), Some(i32::from(!late.is_empty()))));
        late.into_iter().map(|open| open.partition).collect::<Vec<_>>().join(" ")
    };

    assert_eq!(late(&["--now", &now]), "orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "15m"]), "orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "600000"]), "orders-1 orders-2");
    assert_eq!(late(&["--now", &now, "--max-transaction-timeout", "1h"]), "");

    // By default, ages count from the last write to the transaction log, which is earlier.
    assert_eq!(late(&[]), "");
    let text = find(&roots, &["--now", &now]).expect(1);
    text.prints("last record 20 min ago");
    text.prints("1 late");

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
    let other = batches(&[(b"b", Some(transaction(COMPLETE_COMMIT, 8, None)))]);
    write_log(root.path(), 2, &other);
    undecided("is missing or was refused: 0,1").expect(3);

    // A partition that has the producer id is enough.
    write_log(root.path(), 2, &batches(&[(b"a", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    find(&roots, &[]).expect(1);

    // The ids' hashes imply 50 partitions, whichever directories are present.
    fs::remove_dir_all(root.path().join("__transaction_state-2")).unwrap();
    let part = corpus::plain_data_dir().join("__transaction_state-0");
    let copy = root.path().join("__transaction_state-0");
    copy_tree(&part, &copy).unwrap();
    undecided("is missing or was refused: 1-49").expect(3);
    fs::remove_dir_all(copy).unwrap();

    // A refused partition gives exit status 1, and also leaves the transaction undecided.
    let mut damaged = other.clone();
    damaged[0].crc_flip = 1;
    damaged.push(BatchSpec { base_offset: 1, ..other[0].clone() });
    write_log(root.path(), 0, &damaged);
    let run = undecided("no readable partition of __transaction_state").expect(1);
    run.warns("__transaction_state-0 was refused: ");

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
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    let roots = [root.path().to_path_buf()];
    let run = find(&roots, &["--format", "ndjson"]).expect(3);
    assert_eq!(found(&run, "undecided-transaction").len(), 1);
    run.prints("newer than the transaction log, which ends at 2023-11-14 22:13:20.000 UTC");

    // After a clean shutdown, one directory is consistent.
    mark_clean_shutdown(root.path());
    assert_eq!(found(&find(&roots, &["--format", "ndjson"]).expect(1), "hanging-transaction").len(), 1);

    // Two brokers may have stopped at different times.
    let other = tempfile::tempdir().unwrap();
    for name in ["__transaction_state-0", ".kafka_cleanshutdown"] {
        fs::rename(root.path().join(name), other.path().join(name)).unwrap();
    }
    fs::copy(other.path().join(".kafka_cleanshutdown"), root.path().join(".kafka_cleanshutdown")).unwrap();
    find(&[root.path().to_path_buf(), other.path().to_path_buf()], &[]).expect(3);

    // Back to one directory without a clean shutdown.
    fs::rename(other.path().join("__transaction_state-0"), root.path().join("__transaction_state-0"))
        .unwrap();
    fs::remove_file(root.path().join(".kafka_cleanshutdown")).unwrap();

    // An older transaction hangs, unless its epoch is newer.
    let batch = data(0, 7, &["a"]);
    write_file(&log, batch.encode());
    find(&roots, &[]).expect(1);
    write_file(&log, BatchSpec { producer_epoch: 1, ..batch }.encode());
    find(&roots, &[]).expect(3);
}

/// The marker may come after the corrupt batch.
#[test]
fn a_corrupt_data_log_leaves_its_transaction_undecided() {
    let root = tempfile::tempdir().unwrap();
    let mut log = late_data(7);
    log[1].crc_flip = 1;
    write_topic(root.path(), "orders-0", &log);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    let run = find(&[root.path().to_path_buf()], &["--format", "ndjson"]).expect(1);
    assert_eq!(
        found(&run, "undecided-transaction"),
        [Open { partition: "orders-0".to_owned(), producer_id: 7, start_offset: 0 }].into()
    );
    run.warns(" at offset 1, byte ");
}

#[test]
fn the_longest_readable_replica_is_checked() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let ended = [data(0, 7, &["a"]), BatchSpec::marker(1, 7, 0, COMMIT, 0)];
    write_topic(one.path(), "orders-0", &ended[..1]);
    write_topic(two.path(), "orders-0", &ended);
    for root in [&one, &two] {
        write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    }

    let roots = [one.path().to_path_buf(), two.path().to_path_buf(), one.path().join("orders-0")];
    let text = find(&roots, &[]).expect(0);
    assert!(text.text().ends_with("  1 partition · 0 open transactions · none hanging\n"), "{}", text.text());
    find(&roots[..1], &[]).expect(1);

    // A non-transactional batch inside the open transaction makes the first replica unreadable, so the other is used.
    let outside = BatchSpec { attributes: 0, base_sequence: 1, ..data(1, 7, &["b"]) };

    write_topic(one.path(), "orders-0", &[ended[0].clone(), outside]);
    find(&roots[..2], &[]).expect(0);
    let run = find(&roots[..1], &["--format", "json"]).expect(1);
    run.warns("orders-0 was refused: ");

    let refused = &run.json()["refused"][0];
    assert_eq!(refused["topic"], "orders");
    assert_eq!(refused["error"]["kind"], "corrupt");
}

#[test]
fn ages_under_a_running_broker_count_from_the_current_time() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &[data(0, 7, &["a"])]);
    write_log(root.path(), 0, &batches(&[(b"a", Some(transaction(ONGOING, 7, Some(("orders", 0)))))]));
    let roots = [root.path().to_path_buf()];
    find(&roots, &[]).expect(0);
    let _lock = hold(root.path());
    let run = find(&roots, &["--format", "json"]).expect(1);
    assert!(run.stderr.starts_with("redrive: a running broker holds the directory: "), "{}", run.stderr);

    let document = run.json();
    assert_eq!(document["moving"], true);
    assert_eq!(document["findings"][0]["kind"], "late-transaction");
}

#[test]
fn a_journal_that_the_logs_do_not_match_leaves_a_transaction_undecided() {
    let dir = tempfile::tempdir().unwrap();
    let roots = [dir.path().to_owned()];
    write_log(&roots[0], 0, &batches(&[(b"billing", Some(transaction(COMPLETE_COMMIT, 7, None)))]));
    write_topic(&roots[0], "orders-0", &late_data(7));
    let hanging = found(&find(&roots, &["--format", "ndjson"]).expect(1), "hanging-transaction");
    assert_eq!(hanging.len(), 1);

    let journal = "redrive-journal-0";
    fs::copy(corpus::fixtures().join("journal-v1").join(journal), roots[0].join(journal)).unwrap();
    assert_eq!(found(&find(&roots, &["--format", "ndjson"]).expect(3), "undecided-transaction"), hanging);
}

#[test]
fn the_printed_abort_command_runs_for_a_topic_with_a_leading_hyphen() {
    let (_dir, root) = copy_of("data-hanging");
    fs::rename(root.join("hang-0"), root.join("-orders-0")).unwrap();
    let run = find(&[root], &["--topic=-orders"]).expect(1);
    let (_, printed) = run.text().split_once("redrive abort ").unwrap();
    redrive(["abort"].into_iter().chain(printed.lines().next().unwrap().split(' '))).expect(0);
}
