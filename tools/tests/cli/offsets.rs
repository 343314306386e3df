//! `redrive offsets` on directories.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use redrive_tests::corpus::offsets_cases;
use serde_json::{Value, json};

use crate::common::{Run, assert_lacks, redrive_on, write_identity};
use crate::offsets_log::{HOUR_MS, OffsetsLog, key};

fn offsets(dir: &Path, args: &[&str]) -> Run {
    redrive_on("offsets", dir, args)
}

/// Reduces each row to the given fields.
fn select(rows: Vec<Value>, fields: &[&str]) -> Vec<Value> {
    rows.iter().map(|row| fields.iter().map(|&name| (name.to_owned(), row[name].clone())).collect()).collect()
}

#[test]
fn offsets_pending_commits_and_groups_equal_the_brokers_answers() {
    for case in offsets_cases().into_iter().map(|case| case.oracle.with_file_name("")) {
        let oracle = |name: &str| -> Vec<Value> {
            let text = fs::read_to_string(case.join("oracle").join(name)).unwrap();
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
        };
        let rows = |args: &[&str]| {
            offsets(&case.join("data"), &[args, &["--format=ndjson"]].concat()).expect(0).lines()
        };
        let fields = ["group", "topic", "partition", "offset", "leaderEpoch", "metadata"];
        assert_eq!(select(rows(&[]), &fields), oracle("offsets.jsonl"));

        let pending = rows(&["--pending"]);
        assert!(pending.iter().all(|row| row["producerId"].as_i64().unwrap() >= 0));
        assert_eq!(select(pending, &fields[..3]), oracle("unstable.jsonl"));

        let groups = rows(&["--list-groups"]);
        let listed = oracle("groups.jsonl");
        // Kafka 3.x omits the simple groups that have no offsets left.
        let is_omitted =
            |row: &Value| case.ends_with("offsets-3.9") && row["offsets"] == 0 && row["pending"] == 0;
        let is_listed = |row: &Value| listed.iter().any(|other| other["group"] == row["group"]);
        let groups = groups.into_iter().filter(|row| is_listed(row) || !is_omitted(row));
        assert_eq!(select(groups.collect(), &["group", "type"]), listed);

        let mut expected = oracle("offsets.jsonl");
        expected.retain(|row| {
            ["app-0", "app-2"].contains(&row["group"].as_str().unwrap()) && row["topic"] == "orders"
        });
        assert!(expected.len() > 4);
        assert_eq!(select(rows(&["--group=app-2", "--group=app-0", "--topic=orders"]), &fields), expected);

        let document = offsets(&case.join("data"), &["--format=json"]).expect(0).json();
        assert_eq!(document["offsets"], json!(rows(&[])));
        assert_eq!(document["refused"], json!([]));
    }
}

#[test]
fn csv_names_the_group_unless_exactly_one_is_selected() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = OffsetsLog::at(0);
    log.commit("billing", 2, 7).commit("a,\"b", 1, 9);
    log.producer_id = Some(5);
    log.commit("billing", 1, 8).write(dir.path(), 0);

    // The open transaction may replace an exported offset.
    let run = offsets(dir.path(), &["--format=csv"]).expect(3);
    assert_eq!(run.text(), "\"a,\"\"b\",orders,0,9\nbilling,orders,0,7\nbilling,orders,1,7\n");
    run.warns("left out 1 commit of open transactions");
    assert_eq!(
        offsets(dir.path(), &["--format=csv", "--group=billing"]).expect(3).text(),
        "orders,0,7\norders,1,7\n"
    );
    offsets(dir.path(), &["--format=csv", "--pending"]).expect(2);
    let table = offsets(dir.path(), &["--pending"]).expect(0);
    let row: Vec<_> = table.text().lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row, ["billing", "orders", "0", "8", "none", "1970-01-01", "00:00:00.000", "5"]);
}

#[test]
fn control_characters_stay_text_and_never_split_a_csv_row() {
    let dir = tempfile::tempdir().unwrap();
    OffsetsLog::at(0).commit("a\nb\x1b[2J", 1, 7).commit(r"CORP\app", 1, 8).write(dir.path(), 0);
    offsets(dir.path(), &[]).expect(0).prints("a\\u{a}b\\u{1b}[2J");

    for (option, expected) in
        [("--list-groups", "CORP\\app\n"), ("--format=csv", "\"CORP\\app\",orders,0,8\n")]
    {
        let run = offsets(dir.path(), &[option]).expect(1);
        assert_eq!(run.text(), expected);
        run.warns("left out group a");
    }
    assert_eq!(
        offsets(dir.path(), &["--format=csv", "--group=a\nb\x1b[2J"]).expect(0).text(),
        "orders,0,7\n"
    );
}

#[test]
fn an_undecodable_record_refuses_its_partition_unless_lenient() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = OffsetsLog::at(0);

    // The record in the middle has a value of the unknown version 99.
    log.commit("billing", 1, 7).append([(key("other", 0), Some(vec![0, 99]))]).commit("billing", 1, 8);
    log.write(dir.path(), 0);
    OffsetsLog::at(0).commit("healthy", 1, 3).write(dir.path(), 1);

    let run = offsets(dir.path(), &["--format=csv"]).expect(1);
    assert_eq!(run.text(), "healthy,orders,0,3\n");
    run.warns("__consumer_offsets-0 was refused");
    run.warns("--lenient");

    let run = offsets(dir.path(), &["--format=csv", "--group=billing", "--lenient"]).expect(1);
    assert_eq!(run.text(), "orders,0,8\n");
    run.warns("1 single record,");
}

#[test]
fn an_absent_or_repeated_group_exits_with_1() {
    let dir = tempfile::tempdir().unwrap();
    OffsetsLog::at(0).commit("billing", 1, 7).write(dir.path(), 0);
    offsets(dir.path(), &["--group=biling"]).expect(1).warns("found no group biling");
    OffsetsLog::at(0).commit("billing", 1, 9).write(dir.path(), 1);
    offsets(dir.path(), &[]).expect(1).warns("billing is in partitions 0 and 1");
    assert_eq!(
        offsets(dir.path(), &["--partition=1", "--format=csv"]).expect(0).text(),
        "billing,orders,0,9\n"
    );
}

#[test]
fn a_reset_file_has_no_negative_offset_and_is_never_silently_partial() {
    let dir = tempfile::tempdir().unwrap();
    OffsetsLog::at(0).commit("billing", 2, 7).commit("billing", 1, -1).join("empty").write(dir.path(), 0);
    let run = offsets(dir.path(), &["--format=csv", "--group=billing"]).expect(0);
    assert!(run.text() == "orders,1,7\n" && run.stderr.contains("left out 1 offset"), "{}", run.stderr);

    let run = offsets(dir.path(), &["--format=csv", "--topic=orders,paymnets"]).expect(1);
    run.warns("no offset in topic paymnets");
    assert_lacks(&run.stderr, "topic orders");
    offsets(dir.path(), &["--format=csv", "--group=empty"]).expect(1).warns("no offset to export");
}

#[test]
fn of_two_replicas_the_longer_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = OffsetsLog::at(0);
    log.commit("billing", 1, 7).write(&dir.path().join("a"), 0);
    log.commit("billing", 1, 8).write(&dir.path().join("b"), 0);
    for (name, node) in [("a", 1), ("b", 2)] {
        write_identity(&dir.path().join(name), node);
    }
    assert_eq!(offsets(dir.path(), &["--format=csv"]).expect(0).text(), "billing,orders,0,8\n");
}

#[test]
fn idle_groups_have_no_member_no_open_transaction_and_no_recent_commit() {
    const START_MS: i64 = 1_796_000_000_000;
    let dir = tempfile::tempdir().unwrap();
    let mut log = OffsetsLog::at(START_MS);
    for group in ["gone", "joined", "left", "open", "recent"] {
        log.commit(group, 2, 1);
    }
    log.join("joined");
    log.now_ms += 30 * HOUR_MS;
    log.leave("left").commit("recent", 1, 2);
    log.producer_id = Some(5);
    log.commit("open", 1, 2).write(dir.path(), 0);

    let idle = |hours: i64| {
        let run = offsets(
            dir.path(),
            &["--idle=1d", "--list-groups", &format!("--now={}", START_MS + hours * HOUR_MS)],
        )
        .expect(0);
        run.text().lines().map(str::to_owned).collect::<BTreeSet<_>>()
    };

    // `gone` was last active at hour 0, and `left` and `recent` at hour 30.
    assert_eq!(idle(23), BTreeSet::new());
    assert_eq!(idle(31), ["gone".to_owned()].into());
    assert_eq!(idle(54), ["gone", "left", "recent"].map(str::to_owned).into());
}
