//! Has a real broker write the nodes in `tests/fixtures/nodes.tar.zst`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{FindCoordinatorRequest, GroupId, OffsetCommitRequest, TopicName};
use redrive_kafka::{Broker, Kafka, output, wait_for};
use redrive_tests::logs::Rng;
use redrive_wire::{Client, Connection, Producer, Protocol};

use super::broker::launch;
use super::node::{GROUPS, METADATA_LOG, Node};
use crate::cluster::protocol::{FIND_COORDINATOR_VERSION, NO_ERROR, OFFSET_COMMIT_VERSION};

/// The partitions of `orders`.
pub(super) const PARTITIONS: i32 = 24;
/// No partition has more records.
pub(super) const RECORDS_MAX: i64 = 40;
/// No batch is larger.
pub(super) const BATCH_BYTES_MAX: i32 = 300;
/// The last of these ids has an open transaction in every partition.
pub(super) const TRANSACTIONAL_IDS: [&str; 3] = ["checkout", "refunds", "unfinished"];

/// Kafka looks for old metadata segments once a minute.
const LIMIT: Duration = Duration::from_secs(180);
const COMMON: [&str; 2] = ["transaction.state.log.num.partitions=2", "metadata.max.idle.interval.ms=0"];
/// These replace the first segment of the metadata log by a snapshot.
const SHORT_METADATA_LOG: [&str; 3] = [
    "metadata.log.segment.ms=500",
    "metadata.log.max.record.bytes.between.snapshots=1",
    "metadata.max.retention.ms=1",
];

/// Runs a broker twice, so that each partition has two leader epochs.
fn write_node(kafka: &Kafka, seed: u64) -> Node {
    let node = Node::empty();
    let mut rng = Rng::new(seed);
    let mut broker = launch(kafka, &node, &[&COMMON[..], &SHORT_METADATA_LOG].concat()).unwrap();
    let small = [("internal.segment.bytes", "1500"), ("index.interval.bytes", "200")];
    client(&broker).create_topic("orders", PARTITIONS, 1, &small).unwrap();
    run_transactions(&broker, TRANSACTIONAL_IDS[0], &mut rng);
    GROUPS.iter().for_each(|(group, _)| commit(&broker, group, 1));

    let first_segment = node.path(METADATA_LOG).join("00000000000000000000.log");
    wait_for("metadata retention", LIMIT, || Ok((!first_segment.exists()).then_some(()))).unwrap();
    broker.stop().unwrap();

    let mut broker = launch(kafka, &node, &COMMON).unwrap();
    run_transactions(&broker, TRANSACTIONAL_IDS[1], &mut rng);
    GROUPS.iter().for_each(|(group, offset)| commit(&broker, group, *offset));
    let mut unfinished = Producer::init(client(&broker), TRANSACTIONAL_IDS[2], Protocol::V2).unwrap();
    send(&mut unfinished, &mut rng, 1);

    // A client notices when the end of the metadata log is lost.
    client(&broker).create_topic("latest", 1, 1, &[]).unwrap();
    let mut last = Producer::init(client(&broker), TRANSACTIONAL_IDS[0], Protocol::V2).unwrap();
    last.send("latest", &[0], b"value").unwrap();
    last.end(true).unwrap();
    // Initialising waits for the markers.
    Producer::init(client(&broker), TRANSACTIONAL_IDS[0], Protocol::V2).unwrap();
    broker.stop().unwrap();
    node
}

fn client(broker: &Broker) -> Client {
    Client::new(&[SocketAddr::from(([127, 0, 0, 1], broker.port()))])
}

/// Commits and aborts in turn.
fn run_transactions(broker: &Broker, id: &str, rng: &mut Rng) {
    let mut producer = Producer::init(client(broker), id, Protocol::V2).unwrap();
    for number in 0..4 {
        let records_max = 1 + rng.below(3);
        send(&mut producer, rng, records_max);
        producer.end(number % 2 == 0).unwrap();
    }
}

/// Gives each partition records of its own sizes and timestamps, so that no file fits another partition.
fn send(producer: &mut Producer, rng: &mut Rng, records_max: u64) {
    for partition in 0..PARTITIONS {
        for _ in 0..=rng.below(records_max) {
            producer.send("orders", &[partition], &vec![b'v'; 50 + rng.below(150) as usize]).unwrap();
            thread::sleep(Duration::from_millis(2));
        }
    }
}

fn commit(broker: &Broker, group: &'static str, offset: i64) {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName("orders".into()))
        .with_partitions(vec![partition]);
    let request =
        OffsetCommitRequest::default().with_group_id(GroupId(group.into())).with_topics(vec![topic]);

    let mut connection = Connection::connect(broker.address(), LIMIT).unwrap();
    let committed = wait_for("a commit", LIMIT, || {
        // This creates `__consumer_offsets`.
        connection
            .call_at(&FindCoordinatorRequest::default().with_key(group.into()), FIND_COORDINATOR_VERSION)
            .unwrap();
        let response = connection.call_at(&request, OFFSET_COMMIT_VERSION).unwrap();
        Ok((response.topics[0].partitions[0].error_code == NO_ERROR).then_some(()))
    });
    committed.unwrap();
}

/// To replace the nodes, delete the archive and `nodes.tsv`'s lines, and record: first this test, then the answers.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn kafka_writes_nodes_that_get_a_plain_yes() {
    let kafka = Kafka::for_test();
    let staging = Node::empty();
    thread::scope(|scope| {
        for (name, seed) in [("node", 1), ("other", 2)] {
            let kafka = &kafka;
            let target = staging.path(name);
            scope.spawn(move || {
                let node = write_node(kafka, seed);
                assert_eq!(node.verify()["startup"], "ok", "{}", node.run("verify").text());
                fs::create_dir(&target).unwrap();
                for disk in ["disk1", "disk2"] {
                    fs::rename(node.path(disk), target.join(disk)).unwrap();
                }
            });
        }
    });

    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/nodes.tar.zst");
    if env::var_os("REDRIVE_RECORD").is_some() && !archive.exists() {
        let mut tar = Command::new("tar");
        tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-I", "zstd -19", "-cf"]);
        output(tar.arg(archive).arg("-C").arg(staging.root()).arg(".")).unwrap();
    }
}
