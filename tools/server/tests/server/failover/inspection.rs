//! The verdicts of the inspector on the directories of a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::internals::inspect::{Inspector, UndecidedReason, Verdict};
use redrive::internals::is_replicated_by_servers;
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive_kafka::Kafka;
use redrive_tests::logs::{BatchSpec, SegmentFile, TRANSACTIONAL, write_partition};
use redrive_tests::scale::scratch_dir;

use super::cluster::{Cluster, NODES, TOPIC, client, others};
use super::workload::Writer;
use crate::harness::TestServer;

#[test]
fn a_transaction_without_an_id_hangs_only_if_all_nodes_are_inspected() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(1);
    writer.until_complete();
    cluster.until_in_sync();
    for node in NODES {
        cluster.stop(node);
    }

    // Node 0 gets an open transaction of a producer that no coordinator knows.
    let batch = BatchSpec {
        attributes: TRANSACTIONAL,
        producer_id: 7,
        producer_epoch: 0,
        base_sequence: 0,
        ..BatchSpec::single(0, b"key".to_vec(), None)
    };
    let segment = SegmentFile { base_offset: 0, bytes: batch.encode() };
    write_partition(&cluster.dir(0).join("planted-0"), &[segment]).unwrap();

    // Each verdict comes with whether the inspected nodes may still be catching up.
    let verdicts = |paths: &[PathBuf]| -> Vec<_> {
        let inspector = Inspector::open(Arc::new(FileSystem), paths).unwrap();
        let open = inspector.open_transactions(|_| true).unwrap();
        open.transactions.into_iter().map(|open| (open.verdict, open.may_be_catching_up)).collect()
    };

    let dirs = NODES.map(|node| cluster.dir(node));
    let undecided = [(Verdict::Undecided(UndecidedReason::IncompleteLog), true)];
    assert_eq!(verdicts(&dirs[..1]), undecided);
    assert_eq!(verdicts(&dirs[..2]), undecided);
    assert_eq!(verdicts(&[dirs[0].clone(), dirs[1].clone(), dirs[2].join("orders-0")]), undecided);
    assert_eq!(verdicts(&dirs), [(Verdict::Hanging, false)]);
}

#[test]
fn the_number_of_nodes_is_read_from_both_versions_of_the_state_file() {
    let is_replicated = |root: &Path| {
        let dir = LogDir::open(Arc::new(FileSystem), root).unwrap();
        is_replicated_by_servers(&dir).unwrap()
    };

    for version in ["raft-v1", "raft-v2"] {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(version);
        let root = scratch_dir().unwrap();
        write_partition(&root.path().join("orders-0"), &[]).unwrap();
        fs::copy(fixture.join("redrive-raft-state"), root.path().join("redrive-raft-state")).unwrap();
        assert!(is_replicated(root.path()), "{version}");
    }

    let single_node = TestServer::start(&[]).stop();
    assert!(!is_replicated(single_node.path()));
}

/// `find-hanging` and `abort` advise this tool on a cluster.
#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn an_abort_by_kafkas_tool_reaches_every_node() {
    let kafka = Kafka::for_test();
    let mut cluster = Cluster::running(&[]);
    Writer::new(&cluster, 0).send();

    let follower = cluster.addresses[others(cluster.leader())[0]];
    let arguments =
        format!("--bootstrap-server {follower} abort --topic {TOPIC} --partition 0 --start-offset 0");
    kafka.tool("TransactionsCommand", &arguments.split(' ').collect::<Vec<_>>()).unwrap();

    // A consumer can read the next transaction only if the first has ended.
    let mut later = Writer::new(&cluster, 1);
    later.run(1);
    later.until_complete();
    assert_eq!(client(&cluster.addresses).read_committed(TOPIC, 0).unwrap(), ["billing-1 000000"]);

    cluster.until_in_sync();
    for node in NODES {
        cluster.stop(node);
    }
    for node in NODES {
        let inspector = Inspector::open(Arc::new(FileSystem), &[cluster.dir(node)]).unwrap();
        let open = inspector.open_transactions(|name| name.topic == TOPIC && name.partition == 0).unwrap();
        assert!(open.transactions.is_empty(), "node {node}: {open:?}");
    }
}
