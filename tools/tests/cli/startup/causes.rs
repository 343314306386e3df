//! The first cause that a command shows, and wrong files that Kafka serves all the same.

use std::fs;

use serde_json::{Value, json};

use super::mutations::directory;
use super::node::{METADATA_LOG, Node, new_errors};
use super::records::{commit, truncated_commit};
use crate::common::assert_contains;

const CLEAN_SHUTDOWN: [&str; 2] = ["disk1/.kafka_cleanshutdown", "disk2/.kafka_cleanshutdown"];
/// The size of the last batch in the real node's metadata segment at offset 85.
const LAST_BATCH_BYTES: usize = 87;
/// A position in the records of a segment's first batch, which its CRC covers.
const BYTE_IN_FIRST_BATCH: usize = 70;

fn append_zeros(node: &Node, file: &str) {
    node.write(file, [node.read(file), vec![0; 4096]].concat());
}

fn first_line(node: &Node) -> String {
    node.run("verify").text().lines().next().unwrap().to_owned()
}

fn findings_of(node: &Node, kind: &str) -> Vec<Value> {
    node.run("verify --format ndjson").lines().into_iter().filter(|finding| finding["kind"] == kind).collect()
}

/// Runs the command that `verify` prints for the only finding of a kind.
fn apply_remedy(node: &Node, kind: &str) {
    let [finding] = &findings_of(node, kind)[..] else { panic!("{}", node.run("verify").text()) };
    node.shell(finding["remedy"][0]["command"].as_str().unwrap());
}

#[test]
fn a_zero_tail_is_the_first_cause_before_and_after_the_startup_that_fails_on_it() {
    for partition in ["__transaction_state-0", "__consumer_offsets-1"] {
        let node = Node::real();
        let log = format!("{}/00000000000000000000.log", directory(partition));
        let intact = node.read(&log);
        append_zeros(&node, &log);
        let line = first_line(&node);
        assert!(line.contains(&log) && line.ends_with("[longer-than-data]"), "{line}");

        // The failed startup deletes the markers, and leaves the indexes that it has opened preallocated.
        CLEAN_SHUTDOWN.iter().for_each(|marker| fs::remove_file(node.path(marker)).unwrap());
        for other in ["__consumer_offsets-0", "__consumer_offsets-1", "__transaction_state-0"] {
            append_zeros(&node, &format!("{}/00000000000000000000.index", directory(other)));
        }
        assert_eq!(new_errors(&node.verify()), 0);
        let text = node.run("verify").text().to_owned();
        let line = text.lines().find(|line| line.starts_with("note")).unwrap();
        assert!(line.contains(&log) && line.ends_with("[torn-tail]"), "{text}");
        assert!(text.contains("1 more note [preallocated]"), "{text}");

        apply_remedy(&node, "torn-tail");
        assert_eq!(node.read(&log), intact);
    }
}

#[test]
fn errors_are_listed_by_their_effect_on_startup() {
    let node = Node::with_tail(&[truncated_commit()]);
    node.write("disk1/__consumer_offsets-0/notes.txt", "");
    node.write("disk1/orders-0/00000000000000000000.timeindex", [0; 12]);
    node.write("disk2/orders-1/leader-epoch-checkpoint", "malformed");

    let text = node.run("verify").expect(1).text().to_owned();
    let position = |kind| text.find(&format!("[{kind}]")).unwrap_or_else(|| panic!("no {kind} in {text}"));
    assert!(["checkpoint", "group-load", "padding", "foreign-name"].map(position).is_sorted(), "{text}");
}

#[test]
fn a_zeroed_quorum_state_is_listed_before_a_zeroed_checkpoint() {
    let node = Node::real();
    node.write("disk2/replication-offset-checkpoint", [0; 100]);
    node.write(&format!("{METADATA_LOG}/quorum-state"), [0; 100]);
    assert!(first_line(&node).ends_with("[quorum-state]"), "{}", first_line(&node));
    node.run("verify").prints("has zero bytes in place of its version [checkpoint]");
}

#[test]
fn the_misplaced_groups_of_a_partition_share_one_remedy() {
    // The two ids hash to the same partition.
    let node = Node::with_tail(&[commit("shipping", 3, 5), commit("shippini", 1, 7)]);
    let text = node.run("verify").expect(1).text().to_owned();
    let restore = "--group=shipping --group=shippini --reset-offsets --from-file offsets-1.csv";
    assert_eq!(text.matches(restore).count(), 1, "{text}");

    let export = findings_of(&node, "misplaced-group")[1]["remedy"][0]["command"].take();
    node.shell(export.as_str().unwrap());
    assert_eq!(node.read("offsets-1.csv"), b"shipping,orders,3,5\nshippini,orders,1,7\n");
}

#[test]
fn zeros_after_a_closed_segment_are_repaired_without_a_backup() {
    let node = Node::real();
    let segment = format!("{}/00000000000000000000", directory("orders-0"));
    append_zeros(&node, &format!("{segment}.log"));
    assert!(first_line(&node).ends_with("[bad-frame]"));
    apply_remedy(&node, "bad-frame");
    assert!(!node.path(&format!("{segment}.index")).exists());
}

#[test]
fn profile_shows_a_failing_load_before_any_cause_of_a_slow_one() {
    let mut tail = vec![commit("billing", 0, 31); 2000];
    tail.push(truncated_commit());
    let node = Node::with_tail(&tail);

    let text = node.run("profile --max-window 1ms").expect(1).text().to_owned();
    assert!(text.contains("1. A partition of __consumer_offsets is damaged or fails to load"), "{text}");
    assert!(text.contains(&format!("redrive verify {}", node.path("disk1").display())), "{text}");
}

#[test]
fn a_segment_copied_to_an_offset_inside_its_first_batch_is_a_note_without_an_all_clear() {
    let node = Node::real();
    let original = format!("{METADATA_LOG}/00000000000000000085.log");
    let copy = format!("{METADATA_LOG}/00000000000000000086.log");
    let bytes = node.read(&original);
    node.write(&copy, &bytes);
    let report = node.verify();
    assert_eq!(json!([report["startup"], new_errors(&report)]), json!(["needs-repair", 0]), "{report}");

    // A copy that lacks a batch of the original is an error.
    node.write(&copy, &bytes[..bytes.len() - LAST_BATCH_BYTES]);
    assert!(findings_of(&node, "duplicate-segment").is_empty() && new_errors(&node.verify()) != 0);

    // A broker appends to the copy, and the remedy keeps those batches.
    node.write(&original, &bytes[..bytes.len() - LAST_BATCH_BYTES]);
    node.write(&copy, &bytes);
    apply_remedy(&node, "duplicate-segment");
    assert_eq!(node.read(&original), bytes);
    assert_eq!(node.verify()["startup"], "ok");
}

#[test]
fn a_wrong_older_snapshot_is_an_error_only_if_startup_can_read_it() {
    let node = Node::real();
    let partition = directory("orders-0");
    let snapshot = |offset: i64| format!("{partition}/{offset:020}.snapshot");
    node.write(&snapshot(10), node.read(&snapshot(22)));
    let report = node.verify();
    assert_eq!(json!([report["startup"], new_errors(&report)]), json!(["needs-repair", 0]), "{report}");

    // Without the latest snapshot, startup reads the wrong one.
    fs::remove_file(node.path(&snapshot(22))).unwrap();
    assert_ne!(new_errors(&node.verify()), 0);
}

#[test]
fn an_end_in_a_compaction_gap_is_uncertain_unless_the_replica_is_the_only_one() {
    let node = Node::healthy();
    // The log ends at offset 10, but a snapshot and the recovery point are at 15.
    let empty_snapshot = Node::real().read(&format!("{METADATA_LOG}/00000000000000000085.snapshot"));
    node.write("disk2/orders-1/00000000000000000015.snapshot", empty_snapshot);
    node.write("disk2/recovery-point-offset-checkpoint", "0\n1\norders 1 15\n");
    assert_eq!(node.run("verify --format json").expect(1).json()["startup"], "loses-data");

    // Without the metadata, nothing shows that this is the only replica.
    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    let report = node.run("verify --format json").expect(3).json();
    assert_eq!(json!([report["startup"], new_errors(&report)]), json!(["unknown", 0]));
    assert_eq!(findings_of(&node, "uncertain-end").len(), 1);
}

#[test]
fn no_remedy_of_a_note_recovers_a_log_that_has_a_corrupt_batch() {
    let node = Node::real();
    CLEAN_SHUTDOWN.iter().for_each(|marker| fs::remove_file(node.path(marker)).unwrap());
    append_zeros(&node, "disk1/__consumer_offsets-0/00000000000000000000.log");
    let corrupt = "disk1/orders-0/00000000000000000000.log";
    let mut bytes = node.read(corrupt);
    bytes[BYTE_IN_FIRST_BATCH] ^= 1;
    node.write(corrupt, bytes);

    assert_eq!(findings_of(&node, "torn-tail").len(), 1);
    let text = node.run("verify").expect(1).text().to_owned();
    assert!(!text.contains("--in-place"), "{text}");
}

#[test]
fn no_remedy_keeps_a_duplicate_segment_that_has_a_corrupt_batch() {
    // The corrupt batch is only in the copy.
    let node = Node::real();
    let original = format!("{METADATA_LOG}/00000000000000000085.log");
    let mut bytes = node.read(&original);
    node.write(&original, &bytes[..bytes.len() - LAST_BATCH_BYTES]);
    *bytes.last_mut().unwrap() ^= 1;
    bytes.extend(node.read(&original));
    node.write(&format!("{METADATA_LOG}/00000000000000000086.log"), bytes);

    assert_eq!(findings_of(&node, "duplicate-segment").len(), 1);
    let text = node.run("verify").text().to_owned();
    assert!(!text.contains("keep one file"), "{text}");
}

#[test]
fn the_remedy_for_a_duplicate_partition_names_the_copy_that_ends_earlier() {
    let node = Node::real();
    let segment = "orders-0/00000000000000000000.log";
    fs::create_dir(node.path("disk2/orders-0")).unwrap();
    node.write(&format!("disk2/{segment}"), node.read(&format!("disk1/{segment}")));

    let remedy = findings_of(&node, "duplicate-partition")[0]["remedy"].to_string();
    assert!(remedy.contains("disk2/orders-0: it ends at offset 10, and the other at 22"), "{remedy}");
}

#[test]
fn the_remedy_for_the_only_replica_of_corrupt_offsets_exports_them_for_the_repair() {
    let node = Node::real();
    let log = "disk1/__consumer_offsets-0/00000000000000000000.log";
    let mut bytes = node.read(log);
    bytes[BYTE_IN_FIRST_BATCH] ^= 1;
    node.write(log, bytes);

    let remedy = findings_of(&node, "crc")[0]["remedy"].to_string();
    assert_contains(&remedy, "--lenient > offsets.csv");
    assert_contains(&remedy, "Repair the partition");
}
