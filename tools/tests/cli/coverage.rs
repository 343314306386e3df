//! Each command says which offsets it did not see, in its messages, its JSON and its exit status.

use std::fs;
use std::path::Path;

use redrive_tests::logs::BatchSpec;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{EMPTY, Run, redrive, states, write_file, write_log, write_topic};
use crate::read::offsets;
use crate::read_latest::{batch, run};

const LOG_STARTS: &str = "log-start-offset-checkpoint";

/// A coverage as `[complete, start, end, gaps]`, in which each gap is `[reason, start, end]`.
fn brief(coverage: &Value) -> Value {
    let gaps = coverage["gaps"].as_array().unwrap().iter();
    let gaps: Value = gaps.map(|gap| json!([gap["reason"], gap["startOffset"], gap["endOffset"]])).collect();
    json!([coverage["complete"], coverage["startOffset"], coverage["endOffset"], gaps])
}

/// Runs any command on a path. [`run`] runs only `read`.
fn run_command(command: &str, path: &Path) -> Run {
    redrive(command.split(' ').chain(path.to_str()))
}

/// `orders-0` has offsets 100 and 101, and its checkpoint and leader epochs start at the given offsets.
fn late_start(checkpoint: Option<i64>, first_epoch: i64) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let segment = write_topic(root.path(), "orders-0", &[batch(100, None, "local=1 gone")]);
    fs::rename(&segment, segment.with_file_name("00000000000000000100.log")).unwrap();
    write_file(segment.with_file_name("leader-epoch-checkpoint"), format!("0\n1\n0 {first_epoch}\n"));
    if let Some(start) = checkpoint {
        write_file(root.path().join(LOG_STARTS), format!("0\n1\norders 0 {start}\n"));
    }
    root
}

#[test]
fn remote_offsets_are_told_from_deleted_ones() {
    for (case, checkpoint, first_epoch, code, gaps) in [
        ("a tiered topic", Some(0), 0, 3, json!([["remote", 0, 100]])),
        ("one after retention", Some(40), 40, 3, json!([["deleted", 0, 40], ["remote", 40, 100]])),
        ("one that was copied without the checkpoint", None, 0, 3, json!([["remote", 0, 100]])),
        ("a local topic after retention", None, 100, 0, json!([["deleted", 0, 100]])),
        ("one whose checkpoint was old at a crash", Some(40), 100, 0, json!([["deleted", 0, 100]])),
    ] {
        let root = late_start(checkpoint, first_epoch);
        let has_remote_offsets = code == 3;
        for options in ["orders-0", "orders-0 --from 0", "orders-0 --latest", "orders-0 --latest --summary"] {
            let read = run(root.path(), &format!("{options} --format json")).expect(code);
            assert_eq!(
                brief(&read.json()["coverage"]),
                json!([code == 0, 100, 102, gaps]),
                "{case}: {options}"
            );
            assert_eq!(
                read.stderr.contains("to 99 are before the first local"),
                has_remote_offsets,
                "{case}: {options}"
            );
        }
        assert_eq!(
            run_command("verify", root.path()).text().contains("remote storage is not read"),
            has_remote_offsets,
            "{case}"
        );
    }
}

#[test]
fn an_answer_that_needs_no_remote_record_is_complete() {
    let root = late_start(Some(0), 0);
    run(root.path(), "orders-0 --from 100").expect(0);
    run(root.path(), "orders-0 --latest --key local").expect(0);
    assert!(run(root.path(), "orders-0 --latest --key gone").expect(1).stderr.ends_with("has no value\n"));

    let unknown = run(root.path(), "orders-0 --latest --key remote").expect(3);
    assert!(unknown.stderr.ends_with("in the part that could be read\n"), "{}", unknown.stderr);
    let producers = run_command("describe-producers --format json", &root.path().join("orders-0")).expect(0);
    assert_eq!(brief(&producers.json()["coverage"]), json!([true, 100, 102, []]));
}

#[test]
fn lost_first_segments_are_not_called_deleted() {
    let root = late_start(None, 0);
    write_file(root.path().join(LOG_STARTS), "0\n0\n");
    let read = run(root.path(), "orders-0 --format json").expect(1).json();
    assert_eq!(brief(&read["coverage"]), json!([false, 100, 102, [["lost", 0, 100]]]));
}

#[test]
fn a_whole_topic_names_each_partition_that_is_limited_at_either_end() {
    let root = late_start(None, 100);
    let log = [batch(0, None, "a=old"), batch(1, Some(7), "open=1"), batch(2, None, "a=new b=new")];
    write_topic(root.path(), "orders-1", &log);
    let read = |options: &str| {
        run(root.path(), &format!("--topic orders --latest --isolation read-committed {options}"))
    };

    let all = read("--format json").expect(3);
    assert_eq!(
        brief(&all.json()["partitions"][1]["coverage"]),
        json!([false, 0, 1, [["open-transaction", 1, 4]]])
    );

    all.warns("orders-0: the records before the log start offset, 100,")
        .warns("orders-1: an open transaction hides offsets 1 to 3");

    // `a` and `b` have values that wait for another producer's transaction.
    for (key, code) in [("a", 3), ("b", 3), ("open", 1), ("unknown", 1)] {
        run(root.path(), &format!("orders-1 --latest --isolation read-committed --key {key}")).expect(code);
    }

    // Nothing shows that the topic has only these partitions.
    read("--key unknown").expect(3);
}

#[test]
fn a_read_covers_only_the_offsets_that_it_reached() {
    let root = tempfile::tempdir().unwrap();
    let corrupt = BatchSpec { crc_flip: 1, ..batch(3, None, "d=1") };
    write_topic(root.path(), "orders-0", &[batch(0, None, "a=1 b=1 c=1"), corrupt]);
    let part = run(root.path(), "orders-0 --from 1 --max-records 1 --format json").expect(0).json();
    assert_eq!(brief(&part["coverage"]), json!([true, 1, 2, []]));

    let whole = run(root.path(), "orders-0 --format json").expect(1).json();
    assert_eq!(brief(&whole["coverage"]), json!([false, 0, 3, [["unreadable", 3, null]]]));
}

#[test]
fn a_loose_segment_does_not_show_that_a_key_has_no_value() {
    let root = tempfile::tempdir().unwrap();
    let segment = write_topic(root.path(), "copies", &[batch(0, None, "a=1")]);
    let found = run(&segment, "--latest --key a --format json").expect(0).json();
    assert_eq!(brief(&found["coverage"]), json!([false, 0, 1, [["not-given", null, null]]]));
    run(&segment, "--latest --key b").expect(3);
}

#[test]
fn every_load_of_the_transaction_log_has_the_same_coverage() {
    let root = tempfile::tempdir().unwrap();
    let mut log = states(&[("a", EMPTY), ("b", EMPTY), ("c", EMPTY)]);
    write_log(root.path(), 0, &log);
    log[1].crc_flip = 1;
    write_log(root.path(), 2, &log);
    for command in ["replay", "list", "describe --transactional-id z", "profile --runs 0"] {
        for (option, start, end) in [("", None, None), (" --lenient", Some(0), Some(3))] {
            let found =
                run_command(&format!("{command} --format json{option}"), root.path()).expect(1).json();
            assert_eq!(brief(&found["coverage"][0]), json!([true, 0, 3, []]), "{command}");
            assert_eq!(
                brief(&found["coverage"][1]),
                json!([false, start, end, [["unreadable", 1, null]]]),
                "{command}"
            );
        }
    }

    let list = run_command("list --format json", root.path());
    assert_eq!(list.json()["missingPartitions"], json!([1]));
    list.warns("of __transaction_state are missing: 1;");
}

#[test]
fn a_key_in_several_partitions_is_pointed_out_unless_all_have_deleted_it() {
    let root = tempfile::tempdir().unwrap();

    // The records of partitions 0, 1 and 2. A key without a value is a tombstone.
    for (number, records) in
        ["reset moved=1 gone own=1 own=2", "gone moved=2", "reset=1 moved"].into_iter().enumerate()
    {
        write_topic(root.path(), &format!("orders-{number}"), &[batch(0, None, records)]);
    }

    let read = |options: &str| run(root.path(), &format!("--topic orders --latest {options}")).expect(0);
    let place = |partition, tombstone| json!({ "partition": partition, "timestamp": 1_700_000_000_000_i64, "tombstone": tombstone });
    let moved = json!({ "key": "bW92ZWQ=", "records": [place(0, false), place(1, false), place(2, true)] });
    let reset = json!({ "key": "cmVzZXQ=", "records": [place(0, true), place(2, false)] });
    let expected = json!({ "count": 2, "complete": true, "examples": [moved, reset] });
    assert_eq!(read("--format json").json()["sharedKeys"], expected);
    assert_eq!(
        read("--key moved --max-records 1 --format json").json()["sharedKeys"]["examples"],
        json!([moved])
    );

    let lookup = read("--key reset --format ndjson");
    assert_eq!(offsets(&lookup), [0]);
    lookup.warns("the key \"reset\" has a tombstone in partition 0 (");
    assert!(!read("--key own").stderr.contains("several partitions"));
}

#[test]
fn offsets_that_a_mirror_missed_put_only_earlier_values_in_doubt() {
    let root = tempfile::tempdir().unwrap();
    write_topic(root.path(), "orders-0", &[batch(0, None, "early=1"), batch(3, None, "late=1")]);
    let missed = json!({ "fromOffset": 1, "toOffset": 3, "cause": "between-runs" });
    let state = json!({ "partition": 0, "leader": 1, "endOffset": 4, "complete": true, "asOfMs": 1, "missed": missed });
    let orders = json!({ "version": 1, "clusterId": "c", "topicId": "t", "partitions": [state] });
    let manifest = json!({ "version": 1, "topics": { "orders": orders } });
    write_file(root.path().join("redrive-mirror-topics.json"), manifest.to_string());

    let look_up = |key: &str| {
        run(root.path(), &format!("orders-0 --latest --isolation read-uncommitted --format json --key {key}"))
    };
    let early = look_up("early").expect(0);
    assert_eq!(brief(&early.json()["coverage"]), json!([false, 0, 4, [["missed-by-mirror", 1, 3]]]));
    early.warns("a deleted key may remain");
    assert_eq!(brief(&look_up("late").expect(0).json()["coverage"]), json!([true, 0, 4, []]));
    look_up("absent").expect(1);

    // A gap that arose during a copy makes the earlier value unreliable.
    let likely = manifest.to_string().replace("between-runs", "during-copy");
    write_file(root.path().join("redrive-mirror-topics.json"), likely);
    look_up("early").expect(3);
    look_up("late").expect(0);
}

#[test]
fn a_topic_that_was_tiered_since_the_last_checkpoint_has_remote_offsets() {
    let root = late_start(None, 0);
    write_file(root.path().join(LOG_STARTS), "0\n0\n");
    write_file(root.path().join("orders-0/00000000000000000000.log.deleted"), "");
    let read = run(root.path(), "orders-0 --latest --format json").expect(3).json();
    assert_eq!(brief(&read["coverage"]), json!([false, 100, 102, [["remote", 0, 100]]]));
}

#[test]
fn a_bare_copy_of_later_segments_does_not_show_that_earlier_ones_were_deleted() {
    let root = late_start(None, 0);
    fs::remove_file(root.path().join("orders-0/leader-epoch-checkpoint")).unwrap();
    let read = run(root.path(), "orders-0 --latest --format json").expect(3).json();
    assert_eq!(brief(&read["coverage"]), json!([false, 100, 102, [["unknown-start", null, 100]]]));
    run_command("find-hanging", root.path()).expect(3).prints("1 partition not fully checked");
    run(root.path(), "orders-0 --latest --key other").expect(3);
}
