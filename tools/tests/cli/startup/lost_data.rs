//! Segments that were deleted or shortened to free a disk, and partitions that the cluster metadata no longer has.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use super::node::{Change, METADATA_LOG, Node, id, segment};
use super::records::commit;
use crate::common::{Run, assert_lacks, copy_of, hold, redrive, write_file};

const PARTITION: &str = "disk2/__consumer_offsets-1";
const LIVE_EXPORT: &str = "redrive offsets --bootstrap-server HOST:PORT --format csv > offsets.csv";
const COMMIT_AGAIN: &str = "--all-groups --reset-offsets --all-topics --to-current --execute";

fn file(base: i64, suffix: &str) -> String {
    format!("{PARTITION}/{base:020}.{suffix}")
}

/// A node whose `__consumer_offsets-1` has three compacted segments of two commits each, at offsets 0, 10 and 20.
fn node() -> Node {
    let node = Node::healthy();
    for base in [0, 10, 20] {
        let log = segment(base, &[commit("billing", base as i32, 1), commit("billing", base as i32 + 1, 1)]);
        // The time index points to the first batch, since both have the same time. The offset index points to the second.
        let max_timestamp = &log[35..43];
        node.write(&file(base, "timeindex"), [max_timestamp, &[0; 4]].concat());
        node.write(&file(base, "index"), [1, log.len() as i32 / 2].map(i32::to_be_bytes).concat());
        node.write(&file(base, "log"), log);
    }
    node.write("disk2/cleaner-offset-checkpoint", "0\n1\n__consumer_offsets 1 20\n");
    node
}

/// Keeps this many of a segment's two batches.
fn shorten(node: &Node, base: i64, batches: usize) {
    let log = node.read(&file(base, "log"));
    node.write(&file(base, "log"), &log[..log.len() / 2 * batches]);
}

fn remove(node: &Node, base: i64, suffixes: &[&str]) {
    suffixes.iter().for_each(|suffix| fs::remove_file(node.path(&file(base, suffix))).unwrap());
}

/// Makes a node look as under a running broker, until the result is dropped.
fn mark_running(node: &Node) -> File {
    fs::remove_file(node.path("disk2/.kafka_cleanshutdown")).unwrap();
    hold(&node.path("disk2"))
}

fn read(node: &Node) -> Run {
    redrive(["read".into(), node.path(PARTITION)])
}

#[test]
fn a_segment_that_is_shorter_than_its_index_fails_every_command_and_its_index_is_kept() {
    let cases: [(&str, Change); 6] = [
        ("the first is empty", |node| shorten(node, 0, 0)),
        ("the second lacks a batch", |node| shorten(node, 10, 1)),
        ("the last is empty", |node| shorten(node, 20, 0)),
        ("the last lacks a batch", |node| shorten(node, 20, 1)),
        ("only the offset index shows it", |node| {
            shorten(node, 10, 0);
            remove(node, 10, &["timeindex"]);
        }),
        ("only the time index shows it", |node| {
            shorten(node, 10, 0);
            node.write(&file(10, "index"), []);
        }),
    ];
    for (condition, damage) in cases {
        let node = node();
        damage(&node);
        for run in [node.run("offsets"), node.run("profile --runs 0"), read(&node)] {
            run.expect(1).says("are missing, according to");
        }
        let report = node.verify();
        assert_eq!(report["startup"], "loses-data", "{condition}");
        assert!(!report.to_string().contains("rm -f"), "{condition}: {report}");
    }
}

#[test]
fn an_uncompacted_segment_that_was_emptied_with_its_indexes_is_a_loss() {
    let (_dir, root) = copy_of("txn-state-expired-0-before");
    for suffix in ["log", "index", "timeindex"] {
        write_file(root.join(format!("__transaction_state-0/{:020}.{suffix}", 61)), []);
    }
    redrive(["list".into(), root]).expect(1).says("from offset 61 up to 122 are missing");
}

#[test]
fn short_segments_of_a_healthy_broker_and_malformed_indexes_are_no_loss() {
    let cases: [(&str, Change); 6] = [
        ("the cleaner has left gaps", |_| {}),
        ("an index is garbage", |node| node.write(&file(20, "timeindex"), [0x11; 12])),
        ("an index is out of order", |node| {
            node.write(&file(20, "index"), [9, 9000, 8, 8000].map(i32::to_be_bytes).concat());
        }),
        ("the cleaner has emptied a segment", |node| {
            ["log", "index", "timeindex"].iter().for_each(|suffix| node.write(&file(0, suffix), []));
        }),
        ("a swap has replaced the log, but not yet its indexes", |node| {
            shorten(node, 10, 1);
            node.write(&file(10, "index.swap"), []);
        }),
        ("a follower crashed after a truncation, which leaves entries in the indexes", |node| {
            shorten(node, 20, 1);
            drop(mark_running(node));
        }),
    ];
    for (condition, change) in cases {
        let node = node();
        change(&node);
        let run = node.run("offsets");
        assert_eq!(run.code, Some(0), "{condition}: {}", run.stderr);
    }
}

#[test]
fn files_that_were_deleted_under_a_running_broker_are_saved_from_the_cluster_and_not_blamed_on_retention() {
    for suffixes in [&["log"][..], &["log", "index", "timeindex"]] {
        let node = node();
        remove(&node, 0, suffixes);
        let _lock = mark_running(&node);
        for command in ["profile --runs 0 --details", "verify"] {
            let run = node.run(command).expect(1);
            run.says(LIVE_EXPORT).says("--reset-offsets --from-file offsets.csv --execute");
            assert_lacks(run.text(), "Retention");
            assert_lacks(run.text(), "profile --bootstrap-server");
        }
    }

    // Retention also moves the start of the first leader epoch, which a deletion by hand does not.
    let node = node();
    remove(&node, 0, &["log", "index", "timeindex"]);
    node.write(&format!("{PARTITION}/leader-epoch-checkpoint"), "0\n1\n1 10\n");
    let _lock = mark_running(&node);
    node.run("profile --runs 0").expect(1).says("Retention has deleted the start");
}

#[test]
fn one_loss_does_not_hide_another_from_the_steps() {
    let node = node();
    remove(&node, 0, &["log", "index", "timeindex"]);
    remove(&node, 20, &["log"]);
    let lock = mark_running(&node);
    let run = node.run("profile --runs 0 --details").expect(1);
    run.says(LIVE_EXPORT);
    assert!(!run.text().contains("Retention") && !run.text().contains(COMMIT_AGAIN), "{}", run.text());

    // The cluster cannot read a shortened file.
    shorten(&node, 10, 0);
    node.write(&file(15, "log"), segment(15, &[commit("billing", 15, 1)]));
    node.run("profile --runs 0 --details").expect(1).says(COMMIT_AGAIN);

    drop(lock);
    assert!(!node.run("profile --runs 0 --details").expect(1).text().contains("Retention"));
}

#[test]
fn offsets_in_a_file_that_was_shortened_under_a_running_broker_are_committed_again_from_memory() {
    // The file is empty, or ends inside its first batch.
    for bytes in [0, 70] {
        let node = node();
        node.write(&file(0, "log"), &node.read(&file(0, "log"))[..bytes]);
        let _lock = mark_running(&node);
        node.run("verify").expect(1).says(COMMIT_AGAIN).says("Repair the partition");
        let expected = if bytes == 0 { COMMIT_AGAIN } else { "verify" };
        node.run("profile --runs 0 --details").expect(1).says(expected);
    }
}

#[test]
fn a_stopped_brokers_deleted_segment_is_not_blamed_on_retention() {
    let node = node();
    remove(&node, 0, &["log"]);
    let run = node.run("profile --runs 0 --details").expect(1);
    run.says("Segment files are missing or too short in __consumer_offsets-1").says("redrive verify");
    assert!(!run.text().contains("Retention"), "{}", run.text());
}

#[test]
fn a_running_brokers_high_watermark_shows_a_lost_active_segment_unless_a_truncation_explains_it() {
    let node = node();
    remove(&node, 20, &["log", "index", "timeindex"]);
    node.write("disk2/replication-offset-checkpoint", "0\n1\n__consumer_offsets 1 22\n");
    let _lock = mark_running(&node);

    // The last segment has just been written, so it may have been truncated since the checkpoint.
    node.run("offsets").expect(0);

    let last = File::options().write(true).open(node.path(&file(10, "log"))).unwrap();
    last.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    node.run("offsets").expect(1).says("records from offset 12 up to 22 are missing");
    node.run("verify").expect(1).says(LIVE_EXPORT);

    // A file with this suffix shows that the broker itself has deleted the segment.
    node.write(&file(20, "log.deleted"), []);
    node.run("offsets").expect(0);
}

#[test]
fn a_topic_whose_files_were_deleted_under_a_running_broker_is_mirrored_first() {
    let node = node();
    fs::remove_file(node.path("disk2/orders-1/00000000000000000000.log")).unwrap();
    let _lock = mark_running(&node);
    node.run("verify").expect(1).says("redrive mirror --bootstrap-server HOST:PORT --topic orders");
}

#[test]
fn an_only_controller_without_its_metadata_log_is_predicted_to_lose_every_partition() {
    let node = Node::healthy();
    let verify = |roles: &str, voters: &str| {
        let root = node.root().display();
        let quorum = format!("process.roles={roles}\ncontroller.quorum.voters={voters}");
        node.write("server.properties", format!("{quorum}\nnode.id=1\nlog.dirs={root}/disk1,{root}/disk2"));
        redrive(["verify".into(), node.path("server.properties")])
    };
    verify("broker,controller", "1@a:9093").expect(0);

    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    let prediction =
        ["renames its 4 partitions to -stray", "[missing-metadata-log]", "do not start the node"];
    let run = verify("broker,controller", "1@a:9093").expect(1);
    for part in prediction {
        run.says(part);
    }
    // Other nodes have the metadata.
    verify("broker,controller", "1@a:9093,2@b:9093,3@c:9093").expect(0);
    verify("broker", "2@b:9093").expect(0);

    for disk in ["disk1", "disk2"] {
        node.write(&format!("{disk}/meta.properties"), "version=0\nbroker.id=1\n");
    }
    let run = verify("broker,controller", "1@a:9093").expect(1);
    for part in prediction {
        run.says(part);
    }
    assert!(!run.text().contains("keeps its topic ids"), "{}", run.text());
}

#[test]
fn stray_partitions_of_a_forgotten_topic_get_no_all_clear_and_are_pointed_to() {
    let node = Node::healthy();
    let stray = |name: &str| format!("{name}.{}-stray", "5a".repeat(16));
    for name in [PARTITION, "disk2/__transaction_state-0"] {
        node.copy_dir(PARTITION, &stray(name));
        node.write(
            &format!("{}/partition.metadata", stray(name)),
            format!("version: 0\ntopic_id: {}", id("forgotten")),
        );
    }
    assert_eq!(node.verify()["startup"], "unknown");
    node.run("verify").expect(0).says("renamed to -stray (2 in total, such as __consumer_offsets-1)");

    // Kafka has created __consumer_offsets again, but not yet __transaction_state.
    node.run("offsets --group billing").expect(0).says(&stray(PARTITION)).says("name it to read it");
    node.run("list").expect(3).says(&stray("disk2/__transaction_state-0")).says("name it to read it");
    let named = redrive(["offsets".into(), node.path(&stray(PARTITION))]).expect(0);
    assert!(named.text().contains("billing") && !named.stderr.contains("skipped"), "{}", named.stderr);
}
