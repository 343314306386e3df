//! Changes to one file or directory of a healthy [`Node`].

use std::fs;

use redrive_tests::logs::Codec;

use super::node::{
    Change, GROUPS, METADATA_LOG, Node, SNAPSHOT, id, metadata_batch, segment, snapshot, snapshot_footer,
    snapshot_header,
};
use super::records::{commit, messages};

pub(super) type Mutation = Box<dyn Fn(&Node)>;

const QUORUM_STATE: &str = "disk1/__cluster_metadata-0/quorum-state";
const METADATA_SEGMENT: &str = "disk1/__cluster_metadata-0/00000000000000000100.log";
const GROUP_SEGMENT: &str = "disk2/__consumer_offsets-1/00000000000000000000.log";
const INACTIVE: &str = "disk1/orders-7.5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a";

/// One of each kind of file.
const FILES: [&str; 17] = [
    "disk1/bootstrap.checkpoint",
    SNAPSHOT,
    QUORUM_STATE,
    METADATA_SEGMENT,
    "disk1/__cluster_metadata-0/partition.metadata",
    "disk1/__cluster_metadata-0/leader-epoch-checkpoint",
    "disk2/meta.properties",
    "disk2/.kafka_cleanshutdown",
    "disk2/recovery-point-offset-checkpoint",
    "disk2/replication-offset-checkpoint",
    "disk2/log-start-offset-checkpoint",
    "disk2/cleaner-offset-checkpoint",
    "disk2/orders-1/00000000000000000000.log",
    "disk2/orders-1/00000000000000000000.index",
    "disk2/orders-1/00000000000000000000.timeindex",
    "disk2/orders-1/partition.metadata",
    "disk2/orders-1/leader-epoch-checkpoint",
];

/// Valid files whose contents or places Kafka may reject.
const OTHERS: [(&str, Change); 23] = [
    ("nothing is changed", |_| {}),
    ("the metadata log is on both disks", |node| node.copy_dir(METADATA_LOG, "disk2/__cluster_metadata-0")),
    ("a partition is on both disks", |node| node.copy_dir("disk1/orders-0", "disk2/orders-0")),
    ("both disks have the same directory id", |node| {
        node.write("disk2/meta.properties", node.read("disk1/meta.properties"));
    }),
    ("a directory id is reserved", |node| {
        node.replace("disk2/meta.properties", &id("disk2").to_string(), "AAAAAAAAAAAAAAAAAAAAAQ");
    }),
    ("a disk is another node's", |node| node.replace("disk2/meta.properties", "node.id=1", "node.id=2")),
    ("a partition has another topic's id", |node| {
        node.replace(
            "disk2/orders-1/partition.metadata",
            &id("orders").to_string(),
            &id("other").to_string(),
        );
    }),
    ("the metadata log has a topic's id", |node| {
        node.write(
            &format!("{METADATA_LOG}/partition.metadata"),
            node.read("disk1/orders-0/partition.metadata"),
        );
    }),
    ("the quorum state has version 2", |node| node.replace(QUORUM_STATE, r#"version":0"#, r#"version":2"#)),
    ("the quorum state has no leader epoch", |node| node.replace(QUORUM_STATE, r#""leaderEpoch":1,"#, "")),
    ("the quorum state has an old epoch", |node| node.replace(QUORUM_STATE, r#"Epoch":1"#, r#"Epoch":0"#)),
    ("the snapshot ends before the log starts", |node| {
        fs::rename(node.path(SNAPSHOT), node.path(&SNAPSHOT.replace("100-", "099-"))).unwrap();
    }),
    ("an older snapshot is corrupt", |node| node.write(&SNAPSHOT.replace("100-", "050-"), "corrupt")),
    ("the snapshot ends after its first record", |node| {
        let feature_end = node.read("disk1/bootstrap.checkpoint").len() - snapshot_footer(0).len();
        node.write(SNAPSHOT, &node.read(SNAPSHOT)[..feature_end]);
    }),
    ("the snapshot has no header", |node| {
        node.write(SNAPSHOT, &node.read(SNAPSHOT)[snapshot_header().len()..])
    }),
    ("a record in the snapshot is not metadata", |node| node.write(SNAPSHOT, snapshot(&[b"text".to_vec()]))),
    ("a record in the metadata log is not metadata", |node| {
        node.write(METADATA_SEGMENT, metadata_batch(100, 0, None, b"text"));
    }),
    ("a stray replica is intact", |node| node.copy_dir("disk1/orders-0", &format!("{INACTIVE}-stray"))),
    ("a stray replica has malformed leader epochs", |node| write_malformed_replica(node, "stray")),
    ("a deleted replica has malformed leader epochs", |node| write_malformed_replica(node, "delete")),
    ("a commit is in message format 0 with gzip", |node| write_old_commit(node, 0, Codec::Gzip)),
    ("a commit is in message format 1 with snappy", |node| write_old_commit(node, 1, Codec::Snappy)),
    ("a group is in the wrong partition", |node| {
        let commits = GROUPS.map(|(group, offset)| commit(group, 0, offset));
        node.write("disk1/__consumer_offsets-0/00000000000000000000.log", segment(0, &commits));
        node.write(GROUP_SEGMENT, []);
    }),
];

fn write_malformed_replica(node: &Node, suffix: &str) {
    node.copy_dir("disk1/orders-0", &format!("{INACTIVE}-{suffix}"));
    node.write(&format!("{INACTIVE}-{suffix}/leader-epoch-checkpoint"), "0\n1\nmalformed\n");
}

fn write_old_commit(node: &Node, magic: u8, codec: Codec) {
    let (group, offset) = GROUPS[1];
    node.write(GROUP_SEGMENT, messages(magic, codec, &[commit(group, 0, 1), commit(group, 0, offset)]));
}

/// Every mutation with its name.
pub(super) fn all() -> Vec<(String, Mutation)> {
    let mut all: Vec<(String, Mutation)> = Vec::new();
    for (name, mutate) in OTHERS {
        all.push((name.to_owned(), Box::new(mutate)));
    }
    for file in FILES {
        let cut = move |node: &Node| {
            let bytes = node.read(file);
            // One byte more than half, so that it does not end between two batches.
            node.write(file, &bytes[..bytes.len() / 2 + 1]);
        };
        let zero = move |node: &Node| node.write(file, vec![0; node.read(file).len()]);
        all.push((
            format!("{file} is missing"),
            Box::new(move |node| fs::remove_file(node.path(file)).unwrap()),
        ));
        all.push((format!("{file} is empty"), Box::new(move |node| node.write(file, []))));
        all.push((format!("{file} is truncated"), Box::new(cut)));
        all.push((format!("{file} is zeroed"), Box::new(zero)));
    }
    all
}
