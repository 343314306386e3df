//! `redrive verify`: a verdict claims only what the inputs show, and a remedy fits the writer and the replication.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use redrive::{Store, TopicConfig};
use redrive_tests::logs::BatchSpec;
use redrive_tests::scale::scratch_dir;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::{
    COMMIT, COMPLETE_ABORT, assert_contains, assert_lacks, batches, data, mark_clean_shutdown, redrive,
    write_file, write_log, write_topic,
};
use crate::find_hanging::{late_data, transaction};

const TIME: i64 = 1_700_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const ALL_CLEAR: &str = "  a broker will start with all its data\n";
/// The producer id of the only transactional id in these tests.
const KNOWN_PRODUCER: i64 = 7;
const UNKNOWN_PRODUCER: i64 = 8;
/// Whether a server has shut down cleanly.
const CLEAN: bool = true;
const MANIFEST: &str = r#"{"version":1,"clusterId":"one","topicId":"","partitions":[]}"#;
/// Each topic with the last byte of its id, and the id as text.
const TOPICS: [(&str, u8, &str); 2] =
    [("orders", 2, "AAAAAAAAAAAAAAAAAAAAAg"), ("__transaction_state", 3, "AAAAAAAAAAAAAAAAAAAAAw")];

/// A cleanly stopped broker with partition 0 of both topics, which are assigned to `replicas`.
fn broker(node: i32, replicas: &[i32], orders: &[BatchSpec], stopped_ms: i64) -> TempDir {
    let dir = scratch_dir().unwrap();
    let root = dir.path();
    write_topic(root, "orders-0", orders);
    write_log(root, 0, &batches(&[(b"a", Some(transaction(COMPLETE_ABORT, KNOWN_PRODUCER, None)))]));
    let mut records = Vec::new();
    for (name, last_byte, id) in TOPICS {
        write_file(root.join(format!("{name}-0/partition.metadata")), format!("version: 0\ntopic_id: {id}"));

        let id = u128::from(last_byte).to_be_bytes();
        let brokers = replicas.iter().flat_map(|id| id.to_be_bytes());
        // A TopicRecord, and the start of a PartitionRecord.
        records.push([&[1, 2, 0, name.len() as u8 + 1], name.as_bytes(), &id].concat());
        records.push(
            [&[1, 3, 0, 0, 0, 0, 0][..], &id, &[replicas.len() as u8 + 1], &Vec::from_iter(brokers)].concat(),
        );
    }

    let batch = |(value, offset)| BatchSpec {
        base_timestamp: stopped_ms,
        ..BatchSpec::single(offset, vec![], Some(value))
    };
    write_topic(root, "__cluster_metadata-0", &records.into_iter().zip(0..).map(batch).collect::<Vec<_>>());
    write_file(root.join("meta.properties"), format!("version=1\nnode.id={node}\ncluster.id=one\n"));
    mark_clean_shutdown(root);
    dir
}

/// A broker whose only transaction has its marker.
fn healthy(node: i32, replicas: &[i32]) -> TempDir {
    broker(node, replicas, &late_data(KNOWN_PRODUCER)[..2], TIME)
}

fn verify(dirs: &[&TempDir], format: &str) -> crate::common::Run {
    redrive(
        ["verify", "--format", format].into_iter().chain(dirs.iter().map(|dir| dir.path().to_str().unwrap())),
    )
}

/// The commands of all remedies, one per line.
fn commands(dirs: &[&TempDir]) -> String {
    let findings = verify(dirs, "ndjson").expect(1).lines();
    let steps = findings.iter().filter_map(|finding| finding["remedy"].as_array()).flatten();
    steps.filter_map(|step| step["command"].as_str()).collect::<Vec<_>>().join("\n")
}

/// Asserts that `verify` finds no error, but gives `reason` for not predicting the startup.
#[track_caller]
fn assert_unknown(dir: &TempDir, reason: &str) {
    let run = verify(&[dir], "text").expect(0);
    run.prints("  cannot tell whether");
    run.prints(reason);
    assert_eq!(verify(&[dir], "json").json()["startup"], "unknown");
}

fn corrupt(root: &Path) {
    let [first, marker, _] = late_data(KNOWN_PRODUCER);
    write_topic(root, "orders-0", &[BatchSpec { crc_flip: 1, ..first }, marker]);
}

#[test]
fn the_all_clear_needs_a_clean_shutdown_and_matching_cluster_metadata() {
    let dir = healthy(1, &[1, 2]);
    assert!(verify(&[&dir], "text").expect(0).text().contains(ALL_CLEAR));
    fs::remove_file(dir.path().join(".kafka_cleanshutdown")).unwrap();
    verify(&[&dir], "text").expect(0).prints("all the data that reached the disk");

    write_file(dir.path().join("orders-0/leader-epoch-checkpoint"), "0\n2\n0 0\n1 9\n");
    assert_unknown(&dir, "the last records of orders-0 were lost");

    // Broker 3 is not a replica of either partition.
    assert_unknown(&healthy(3, &[1, 2]), "-stray (2 in total");

    // The partition has another topic id than in the metadata log.
    let dir = healthy(1, &[1]);
    write_file(
        dir.path().join("orders-0/partition.metadata"),
        "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAABA",
    );
    assert_unknown(&dir, "-stray (1 in total, such as orders-0)");

    fs::remove_dir_all(dir.path().join("orders-0")).unwrap();
    assert_unknown(&dir, "assigned to broker 1 are absent (1 in total, such as orders-0)");
    fs::remove_dir_all(dir.path().join("__cluster_metadata-0")).unwrap();
    assert_unknown(&dir, "without __cluster_metadata-0 of broker 1");
}

#[test]
fn a_directory_of_a_store_server_or_mirror_gets_no_all_clear() {
    let dir = healthy(1, &[1]);
    let store = Store::options().adopt().open(&dir).unwrap();
    store.topic("added", TopicConfig::partitions(1)).unwrap();
    store.close().unwrap();
    assert_unknown(&dir, "a redrive Store has written to");

    for (file, content, reason) in [
        ("redrive-raft-state", raft_state(1, CLEAN), "redrive-server has written to"),
        ("redrive-mirror.json", MANIFEST.into(), "is a mirror"),
    ] {
        let dir = healthy(1, &[1]);
        write_file(dir.path().join(file), content);
        assert_unknown(&dir, reason);
    }
}

#[test]
fn an_offline_abort_is_offered_only_for_a_known_single_replica() {
    let hanging = |replicas: &[i32]| broker(1, replicas, &late_data(KNOWN_PRODUCER), TIME + HOUR_MS);
    assert!(commands(&[&hanging(&[1])]).contains("redrive abort"));
    let unknown = hanging(&[1]);
    fs::remove_dir_all(unknown.path().join("__cluster_metadata-0")).unwrap();
    for dir in [hanging(&[1, 2]), unknown] {
        let commands = commands(&[&dir]);
        assert_contains(&commands, "kafka-transactions.sh");
        assert_lacks(&commands, "redrive abort");
    }
}

#[test]
fn a_recent_open_transaction_on_one_of_several_replicas_is_undecided() {
    let [one, two] = [1, 2].map(|node| broker(node, &[1, 2], &late_data(KNOWN_PRODUCER), TIME + 1000));
    assert_eq!(verify(&[&one], "json").expect(0).json()["undecidedTransactions"], 1);
    verify(&[&one, &two], "text").expect(1).prints("[hanging-transaction]");
}

#[test]
fn an_open_transaction_is_undecided_while_a_server_installs_a_snapshot() {
    let dir = broker(1, &[1], &late_data(KNOWN_PRODUCER), TIME);
    write_file(dir.path().join("redrive-raft-snapshot"), "");
    assert_eq!(verify(&[&dir], "json").expect(0).json()["undecidedTransactions"], 1);
    assert_eq!(find_hanging(&dir).expect(3).lines()[0]["kind"], "undecided-transaction");
}

/// A server's directory with an open transaction. The id of [`KNOWN_PRODUCER`] is in a final state.
fn server_node(state_file: &[u8], producer_id: i64) -> TempDir {
    let dir = scratch_dir().unwrap();
    write_topic(dir.path(), "orders-0", &late_data(producer_id));
    write_log(dir.path(), 0, &batches(&[(b"a", Some(transaction(COMPLETE_ABORT, KNOWN_PRODUCER, None)))]));
    mark_clean_shutdown(dir.path());
    write_file(dir.path().join("redrive-raft-state"), state_file);
    dir
}

/// The state file of node 300 in a cluster of this size, without the fields before its last.
pub(crate) fn raft_state(nodes: u8, is_clean: bool) -> Vec<u8> {
    // 300 as a varint, and the number of nodes.
    let body = [0xac, 0x02, nodes, is_clean.into()];
    let header = [body.len() as u32, crc32c::crc32c(&body)].map(u32::to_be_bytes).concat();
    let header_crc = crc32c::crc32c_append(8, &header).to_be_bytes();
    [&b"RDRAFT\0\x02"[..], &header, &header_crc, &body].concat()
}

fn find_hanging(dir: &TempDir) -> crate::common::Run {
    redrive(["find-hanging", "--format", "ndjson", dir.path().to_str().unwrap()])
}

#[test]
fn a_transaction_without_an_id_is_undecided_on_one_node_of_a_server_cluster() {
    let dir = server_node(&raft_state(3, CLEAN), UNKNOWN_PRODUCER);
    assert_eq!(verify(&[&dir], "json").expect(0).json()["undecidedTransactions"], 1);

    // A state file that cannot be read may be that of a cluster.
    for state_file in [raft_state(3, CLEAN), Vec::new(), vec![0; 64]] {
        let finding = find_hanging(&server_node(&state_file, UNKNOWN_PRODUCER)).expect(3).lines().remove(0);
        assert_eq!(finding["kind"], "undecided-transaction");
        assert!(finding.to_string().contains("may still be catching up"), "{finding}");
    }
}

#[test]
fn an_offline_abort_is_neither_offered_nor_made_without_a_servers_intact_state_file() {
    // The number of nodes changes to 1, and the CRC no longer matches.
    let mut flipped = raft_state(3, CLEAN);
    *flipped.iter_mut().nth_back(1).unwrap() = 1;
    let missing = server_node(&[], KNOWN_PRODUCER);
    fs::rename(missing.path().join("redrive-raft-state"), missing.path().join("redrive-raft-log")).unwrap();
    for dir in [server_node(&[], KNOWN_PRODUCER), server_node(&flipped, KNOWN_PRODUCER), missing] {
        let advice = find_hanging(&dir).expect(3).lines()[0].to_string();
        assert!(!advice.contains("redrive abort"), "{advice}");

        let root = dir.path().to_str().unwrap();
        let abort = redrive(["abort", root, "orders-0", "--producer-id=7", "--in-place"]).expect(3);
        abort.warns("redrive-raft-state");
        assert_eq!(find_hanging(&dir).expect(3).lines()[0]["kind"], "undecided-transaction");
    }
}

#[test]
fn a_state_file_whose_lookup_fails_may_be_that_of_a_cluster() {
    let dir = server_node(&[], UNKNOWN_PRODUCER);
    let state_file = dir.path().join("redrive-raft-state");
    fs::remove_file(&state_file).unwrap();
    assert_eq!(find_hanging(&dir).expect(1).lines()[0]["kind"], "hanging-transaction");
    symlink(&state_file, &state_file).unwrap();
    assert_eq!(find_hanging(&dir).expect(3).lines()[0]["kind"], "undecided-transaction");
}

#[test]
fn a_marker_without_an_id_is_only_a_note_on_one_node_of_a_server_cluster() {
    for (nodes, producer_id, severity) in
        [(3, UNKNOWN_PRODUCER, "note"), (1, UNKNOWN_PRODUCER, "error"), (3, KNOWN_PRODUCER, "error")]
    {
        let dir = server_node(&raft_state(nodes, CLEAN), producer_id);
        // This epoch is above that of producer 7's id.
        let marker = BatchSpec::marker(1, producer_id, 9, COMMIT, 0);
        write_topic(dir.path(), "orders-0", &[data(0, producer_id, &["a"]), marker]);
        let root = dir.path().to_str().unwrap();
        let run = redrive(["verify", "--format=ndjson", "--transaction-partitions=1", root]);
        let findings = run.expect(if severity == "note" { 0 } else { 1 }).lines();
        let found = findings.iter().find(|finding| finding["kind"] == "marker-without-transaction");
        assert_eq!(found.unwrap()["severity"], severity, "{nodes} nodes, producer {producer_id}");
    }
}

#[test]
fn a_transaction_hangs_on_a_single_server_or_if_the_node_has_its_id() {
    for (nodes, producer_id) in [(1, UNKNOWN_PRODUCER), (3, KNOWN_PRODUCER)] {
        let dir = server_node(&raft_state(nodes, CLEAN), producer_id);
        assert_eq!(find_hanging(&dir).expect(1).lines()[0]["kind"], "hanging-transaction");
    }
    let dir = server_node(&raft_state(3, CLEAN), KNOWN_PRODUCER);
    verify(&[&dir], "text").expect(1).prints("[hanging-transaction]");
}

#[test]
fn an_offline_abort_is_neither_offered_nor_made_on_a_node_of_a_server_cluster() {
    for (nodes, is_allowed) in [(1, true), (3, false)] {
        let dir = server_node(&raft_state(nodes, CLEAN), KNOWN_PRODUCER);
        let advice = find_hanging(&dir).expect(1).lines()[0].to_string();
        assert_eq!(advice.contains("redrive abort"), is_allowed, "{advice}");
        let root = dir.path().to_str().unwrap();
        let abort = redrive(["abort", root, "orders-0", "--producer-id=7", "--dry-run", "--format=json"]);
        let answer = abort.expect(if is_allowed { 0 } else { 1 }).json().to_string();
        assert_eq!(answer.contains("other-replica"), !is_allowed, "{answer}");
    }
}

#[test]
fn a_corrupt_replica_is_fetched_again_only_if_another_may_be_intact() {
    let [one, two, only] = [healthy(1, &[1, 2]), healthy(2, &[1, 2]), healthy(1, &[1])];
    corrupt(one.path());
    corrupt(only.path());
    let is_refetched = |dirs: &[&TempDir]| commands(dirs).lines().any(|command| command.starts_with("mv "));
    assert!(is_refetched(&[&one]) && is_refetched(&[&one, &two]));
    corrupt(two.path());
    assert!(!is_refetched(&[&one, &two]) && !is_refetched(&[&only]));
    assert!(commands(&[&only]).contains("redrive dump --print-data-log"));

    write_file(one.path().join("redrive-mirror.json"), MANIFEST);
    assert!(commands(&[&one]).starts_with("redrive mirror"));
}

#[test]
fn the_uncommitted_tail_of_a_former_leader_is_only_a_note() {
    let plain = |offset| BatchSpec::single(offset, b"k".to_vec(), Some(b"x".to_vec()));

    let old = broker(1, &[1, 2], &[plain(0), plain(1)], TIME);
    let new = broker(2, &[1, 2], &[plain(0)], TIME);
    write_file(old.path().join("orders-0/leader-epoch-checkpoint"), "0\n1\n0 0\n");
    write_file(new.path().join("orders-0/leader-epoch-checkpoint"), "0\n2\n0 0\n1 1\n");

    // The replicas diverge at offset 1. That is an error only below the high watermark.
    for (high_watermark, severity) in [(1, "note"), (2, "error")] {
        write_file(
            old.path().join("replication-offset-checkpoint"),
            format!("0\n1\norders 0 {high_watermark}\n"),
        );
        let mut findings = verify(&[&old, &new], "ndjson").lines().into_iter();
        let finding = findings.find(|finding| finding["kind"] == "replica-diverges").unwrap_or(Value::Null);
        assert_eq!(finding["severity"], severity);
    }
}

#[test]
fn replicas_of_a_recreated_topic_get_no_advice_to_delete_either() {
    let [one, two] = [1, 2].map(|node| healthy(node, &[1, 2]));
    write_file(
        one.path().join("orders-0/partition.metadata"),
        "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAABA",
    );
    assert_eq!(
        commands(&[&one, &two]),
        "kafka-topics.sh --bootstrap-server HOST:PORT --describe --topic orders"
    );
}
