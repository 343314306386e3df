//! The two disks of a stopped KRaft node, on which Kafka 4.4 starts and serves everything: written here, or copied from a
//! real broker's.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use redrive::log_dir::files::Uuid;
use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, CONTROL, RecordSpec, unsigned_varint};
use redrive_tests::scale::scratch_dir;
use serde_json::Value;
use tempfile::TempDir;

use super::records::{Record, commit};
use crate::common::{Run, finish, redrive, write_file};

pub(crate) const METADATA_LOG: &str = "disk1/__cluster_metadata-0";
/// The metadata log starts where this ends.
pub(crate) const SNAPSHOT: &str = "disk1/__cluster_metadata-0/00000000000000000100-0000000001.checkpoint";
/// With two partitions, these groups belong in 0 and 1. In the real node, each has committed this offset for `orders-0`.
pub(crate) const GROUPS: [(&str, i64); 2] = [("shipping", 11), ("billing", 30)];

const OFFSETS: &str = "__consumer_offsets";
const TRANSACTIONS: &str = "__transaction_state";
const TIME_MS: i64 = 1_700_000_000_000;
/// Only the metadata log's preallocated indexes are larger, and checking their 20 MB of zeros would dominate each test. This
/// is a whole number of entries of both.
const COPIED_BYTES_MAX: u64 = 48_000;
/// `metadata.version` 3.9-IV0.
const METADATA_VERSION: i16 = 21;

// The types of metadata records.
const TOPIC_RECORD: u8 = 2;
const PARTITION_RECORD: u8 = 3;
const FEATURE_LEVEL_RECORD: u8 = 12;
const NO_OP_RECORD: u8 = 20;

// The keys of control records: a version and a type.
const SNAPSHOT_HEADER_KEY: &[u8] = &[0, 0, 0, 3];
const SNAPSHOT_FOOTER_KEY: &[u8] = &[0, 0, 0, 4];

/// Changes a node's files.
pub(crate) type Change = fn(&Node);

/// Node 1. Partition 0 of each topic is on `disk1` with the metadata log, and the others are on `disk2`.
pub(crate) struct Node(TempDir);

impl Node {
    pub(super) fn empty() -> Self {
        Self(scratch_dir().unwrap())
    }

    /// A copy of the node on which a broker ran the [workload](super::workload).
    pub(super) fn real() -> Self {
        let node = Self::empty();
        node.restore("");
        node
    }

    /// Undoes the changes in a directory of a [real](Self::real) node.
    pub(super) fn restore(&self, directory: &str) {
        fs::remove_dir_all(self.path(directory)).unwrap();
        copy_tree(&corpus::nodes().join("node").join(directory), &self.path(directory));
    }

    /// Has `orders` and `__consumer_offsets`, with two partitions each.
    pub(crate) fn healthy() -> Self {
        Self::with_tail(&[])
    }

    /// Like [`Self::healthy`], with further records in `__consumer_offsets-1`.
    pub(crate) fn with_tail(tail: &[Record]) -> Self {
        let [first, second] = [commit("shipping", 0, 1), commit("billing", 0, 3)];
        Self::with_group_logs(&[segment(0, &[first]), segment(0, &[&[second], tail].concat())])
    }

    /// Has a partition of `__consumer_offsets` for each segment.
    pub(crate) fn with_group_logs(segments: &[Vec<u8>]) -> Self {
        Self::with_logs(OFFSETS, segments)
    }

    /// Has a partition of `__transaction_state` for each segment, and no `__consumer_offsets`.
    pub(crate) fn with_transaction_logs(segments: &[Vec<u8>]) -> Self {
        Self::with_logs(TRANSACTIONS, segments)
    }

    fn with_logs(topic: &str, segments: &[Vec<u8>]) -> Self {
        let node = Self::empty();
        node.write_disk("disk1");
        node.write_disk("disk2");
        node.write_metadata(topic, segments.len());
        let disk = |partition: usize| if partition == 0 { "disk1" } else { "disk2" };
        for (partition, log) in segments.iter().enumerate() {
            node.write_partition(&format!("{}/{topic}-{partition}", disk(partition)), id(topic), 0, log);
        }
        for partition in 0..2 {
            node.write_orders(disk(partition), partition);
        }
        node
    }

    pub(crate) fn root(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    pub(crate) fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        write_file(self.path(name), bytes);
    }

    /// Replaces text that a file must contain.
    pub(crate) fn replace(&self, name: &str, old: &str, new: &str) {
        let text = String::from_utf8(self.read(name)).unwrap();
        assert!(text.contains(old), "{name} lacks {old}");
        self.write(name, text.replace(old, new));
    }

    pub(crate) fn copy_dir(&self, from: &str, to: &str) {
        copy_tree(&self.path(from), &self.path(to));
    }

    /// Runs a command, whose words are separated by spaces, on both disks.
    pub(crate) fn run(&self, command: &str) -> Run {
        let disks = ["disk1", "disk2"].map(|disk| self.path(disk));
        redrive(command.split(' ').map(PathBuf::from).chain(disks))
    }

    /// Runs a printed command in the node's root, where `redrive` is the program under test.
    pub(super) fn shell(&self, command: &str) {
        let script = format!("redrive() {{ \"$0\" \"$@\"; }}; {command}");
        finish(
            Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_redrive")]).current_dir(self.root()),
        );
    }

    pub(crate) fn verify(&self) -> Value {
        self.run("verify --format json").json()
    }

    fn write_disk(&self, disk: &str) {
        let identity =
            format!("version=1\nnode.id=1\ncluster.id={}\ndirectory.id={}\n", id("cluster"), id(disk));
        self.write(&format!("{disk}/meta.properties"), identity);
        self.write(&format!("{disk}/.kafka_cleanshutdown"), r#"{"version":0,"brokerEpoch":-1}"#);
    }

    fn write_partition(&self, name: &str, topic_id: Uuid, base: i64, log: &[u8]) {
        self.write(&format!("{name}/{base:020}.log"), log);
        self.write(&format!("{name}/{base:020}.index"), []);
        self.write(&format!("{name}/{base:020}.timeindex"), []);
        self.write(&format!("{name}/partition.metadata"), format!("version: 0\ntopic_id: {topic_id}"));
        self.write(&format!("{name}/leader-epoch-checkpoint"), format!("0\n1\n1 {base}\n"));
    }

    fn write_orders(&self, disk: &str, partition: usize) {
        let name = format!("{disk}/orders-{partition}");
        let log = orders();
        self.write_partition(&name, id("orders"), 0, &log);

        // Both indexes have one entry. The ten batches have the same size and time.
        let sixth_batch = [5, log.len() as i32 / 2].map(i32::to_be_bytes).concat();
        self.write(&format!("{name}/{:020}.index", 0), sixth_batch);
        self.write(&format!("{name}/{:020}.timeindex", 0), [&TIME_MS.to_be_bytes()[..], &[0; 4]].concat());

        for (file, offset) in [("recovery-point", 10), ("replication", 10), ("log-start", 0), ("cleaner", 0)]
        {
            self.write(
                &format!("{disk}/{file}-offset-checkpoint"),
                format!("0\n1\norders {partition} {offset}\n"),
            );
        }
    }

    fn write_metadata(&self, internal_topic: &str, internal_partitions: usize) {
        let feature = metadata_record(
            FEATURE_LEVEL_RECORD,
            &[&compact("metadata.version"), &METADATA_VERSION.to_be_bytes()],
        );
        self.write("disk1/bootstrap.checkpoint", snapshot(std::slice::from_ref(&feature)));

        let mut state = vec![feature];
        for (topic, partitions) in [(internal_topic, internal_partitions), ("orders", 2)] {
            state.push(metadata_record(TOPIC_RECORD, &[&compact(topic), &id(topic).0]));
            state.extend((0..partitions as i32).map(|partition| partition_record(topic, partition)));
        }
        self.write(SNAPSHOT, snapshot(&state));

        // The log has one record after the snapshot. Kafka reserves the topic id 1 for it.
        let no_op = metadata_batch(100, 0, None, &metadata_record(NO_OP_RECORD, &[]));
        self.write_partition(METADATA_LOG, Uuid(1_u128.to_be_bytes()), 100, &no_op);
        let election = r#"{"clusterId":"","leaderId":1,"leaderEpoch":1,"votedId":-1,"appliedOffset":0,"currentVoters":[{"voterId":1}],"data_version":0}"#;
        self.write(&format!("{METADATA_LOG}/quorum-state"), election);
    }
}

/// The number of errors in a report on the real node, without the one that it always has: `billing` has committed an
/// offset after the end of `orders-0`.
pub(super) fn new_errors(report: &Value) -> u64 {
    let findings =
        report["partitions"].as_array().into_iter().flatten().flat_map(|one| one["findings"].as_array());
    let is_known =
        |finding: &&Value| finding["severity"] == "error" && finding["kind"] == "commit-beyond-log";
    report["errors"].as_u64().unwrap_or(u64::MAX) - findings.flatten().filter(is_known).count() as u64
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            let mut source = File::open(entry.path()).unwrap().take(COPIED_BYTES_MAX);
            io::copy(&mut source, &mut File::create(target).unwrap()).unwrap();
        }
    }
}

/// The log of each partition of `orders`.
fn orders() -> Vec<u8> {
    segment(0, &vec![(b"key".to_vec(), Some(b"value".to_vec())); 10])
}

/// A batch for each record.
pub(crate) fn segment(base: i64, records: &[Record]) -> Vec<u8> {
    let batch = |((key, value), offset): (&Record, i64)| {
        BatchSpec { partition_leader_epoch: 1, ..BatchSpec::single(offset, key.clone(), value.clone()) }
            .encode()
    };
    records.iter().zip(base..).flat_map(batch).collect()
}

/// The id of a topic, cluster or disk, made from its name.
pub(crate) fn id(name: &str) -> Uuid {
    Uuid(format!("{name:.<16.16}").as_bytes().try_into().unwrap())
}

/// Encodes a compact string of Kafka's protocol.
pub(crate) fn compact(text: &str) -> Vec<u8> {
    [&unsigned_varint(text.len() as u32 + 1), text.as_bytes()].concat()
}

/// Frame version 1, the type, version 0, the fields, and no tagged fields.
pub(crate) fn metadata_record(record_type: u8, fields: &[&[u8]]) -> Vec<u8> {
    [&[1, record_type, 0][..], &fields.concat(), &[0]].concat()
}

fn partition_record(topic: &str, partition: i32) -> Vec<u8> {
    // A compact array starts with its length plus 1. Node 1 is both the replica list and the ISR.
    let only_node_1: &[u8] = &[2, 0, 0, 0, 1];
    let no_reassignment: &[u8] = &[1, 1];
    let leader_and_epochs = [1, 1, 0].map(i32::to_be_bytes).concat();
    let number = partition.to_be_bytes();
    metadata_record(
        PARTITION_RECORD,
        &[&number, &id(topic).0, only_node_1, only_node_1, no_reassignment, &leader_and_epochs],
    )
}

pub(crate) fn metadata_batch(offset: i64, attributes: i16, key: Option<&[u8]>, value: &[u8]) -> Vec<u8> {
    let record = RecordSpec { key: key.map(Vec::from), value: Some(value.into()), ..RecordSpec::default() };
    let records = vec![record];
    BatchSpec { base_offset: offset, partition_leader_epoch: 1, attributes, records, ..BatchSpec::default() }
        .encode()
}

pub(crate) fn snapshot_header() -> Vec<u8> {
    metadata_batch(
        0,
        CONTROL,
        Some(SNAPSHOT_HEADER_KEY),
        &[&[0, 0][..], &TIME_MS.to_be_bytes(), &[0]].concat(),
    )
}

pub(crate) fn snapshot_footer(offset: i64) -> Vec<u8> {
    metadata_batch(offset, CONTROL, Some(SNAPSHOT_FOOTER_KEY), &[0; 3])
}

pub(crate) fn snapshot(records: &[Vec<u8>]) -> Vec<u8> {
    let body = records.iter().zip(1..).flat_map(|(value, offset)| metadata_batch(offset, 0, None, value));
    [snapshot_header(), body.collect(), snapshot_footer(records.len() as i64 + 1)].concat()
}
