//! The group coordinator of real brokers: its windows after a crash, and the runbook's rescue.

use std::fs;
use std::io::Write;

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{GroupId, OffsetCommitRequest, OffsetFetchRequest, TopicName};
use kafka_protocol::protocol::Request;
use nix::sys::signal::Signal;
use redrive_kafka::{Cluster, Kafka, QUIET};
use redrive_tools::text::now_ms;
use redrive_wire::{Client, Connection, Producer, Protocol};

use super::{KILLED, LIMIT, PARTITIONS, assert_window_agrees};
use crate::cluster::protocol::{NO_ERROR, NOT_COORDINATOR, OFFSET_COMMIT_VERSION, OFFSET_FETCH_VERSION};
use crate::cluster::session::Session;
use crate::common::wait_for;
use crate::offsets_log::{OffsetsLog, key};

const TOPIC: &str = "__consumer_offsets";

/// Sends a request to each broker that is up.
fn ask_all<R: Request>(cluster: &Cluster, request: &R, version: i16) -> Vec<R::Response> {
    let ask = |address| Connection::connect(address, LIMIT)?.call_at(request, version);
    cluster.bootstrap().split(',').flat_map(ask).collect()
}

/// Commits the first partitions of `orders`, and waits for the coordinator if necessary.
pub(crate) fn commit_offsets(cluster: &Cluster, group: &str, offsets: &[i64]) {
    let partition = |(&offset, index)| {
        OffsetCommitRequestPartition::default().with_partition_index(index).with_committed_offset(offset)
    };
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName("orders".into()))
        .with_partitions(offsets.iter().zip(0..).map(partition).collect());
    let request = OffsetCommitRequest::default()
        .with_group_id(GroupId(group.to_owned().into()))
        .with_topics(vec![topic]);
    wait_for("a commit", || {
        ask_all(cluster, &request, OFFSET_COMMIT_VERSION)
            .iter()
            .any(|response| response.topics[0].partitions.iter().all(|it| it.error_code == NO_ERROR))
    });
}

/// The error code and offsets that a group's coordinator reports, or another broker if none of them is the coordinator.
pub(crate) fn fetch_offsets(cluster: &Cluster, group: &str) -> (i16, Vec<i64>) {
    let group =
        OffsetFetchRequestGroup::default().with_group_id(GroupId(group.to_owned().into())).with_topics(None);
    let responses =
        ask_all(cluster, &OffsetFetchRequest::default().with_groups(vec![group]), OFFSET_FETCH_VERSION);
    let found =
        responses.iter().map(|response| &response.groups[0]).min_by_key(|found| found.error_code).unwrap();
    let mut partitions: Vec<_> = found.topics.iter().flat_map(|topic| &topic.partitions).collect();
    partitions.sort_by_key(|partition| partition.partition_index);
    (found.error_code, partitions.iter().map(|partition| partition.committed_offset).collect())
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_probes_windows_agree_with_the_logs_of_three_brokers() {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    let partitions = [
        format!("offsets.topic.num.partitions={PARTITIONS}"),
        "transaction.state.log.num.partitions=3".to_owned(),
    ];
    let settings = |_| QUIET.map(str::to_owned).into_iter().chain(partitions.clone()).collect();
    let mut cluster = session.start_cluster(&kafka, "brokers", 3, settings);
    session.says("probe @ --coordinator group", 3, "the cluster has no __consumer_offsets");

    for partition in 0..PARTITIONS as i32 {
        OffsetsLog::at(now_ms())
            .commit_often(&format!("app-{partition}"), 40_000, 0)
            .write(&session.path("log"), partition);
    }
    cluster.create_transaction_log(None).unwrap();
    cluster.create_offsets_log(Some(&session.path("log"))).unwrap();
    session.run("probe @ --coordinator both --wait-for in-sync --stable-for 1s").expect(0);
    let planted = session.run("offsets log --format ndjson").expect(0);
    assert_eq!(session.run("offsets @ --format ndjson").expect(0).text(), planted.text());

    // The killed broker leads two of the six partitions.
    let before = cluster.leaders().unwrap();
    let moved: Vec<_> = (0..PARTITIONS).filter(|&partition| before[partition] == KILLED).collect();
    let mut probe = session.spawn("probe @ --coordinator both --interval 20ms --out report");
    probe.wait_for("probing");
    cluster.broker(KILLED).kill();
    for partition in &moved {
        wait_for("the window", || {
            let has_moved =
                |line: &str| line.contains(&format!("{TOPIC}-{partition} ")) && line.contains("DISCONNECTED");
            session.read("probe.out").lines().any(has_moved)
        });
    }
    print!("{}", probe.stop(Signal::SIGINT).expect(0).text());
    assert_eq!(moved.len(), 2);
    moved.iter().for_each(|&partition| assert_window_agrees(&mut cluster, &session, TOPIC, partition));

    // Each logged load has read 40,000 commits of ten offsets.
    let logs = [1, 2].map(|id| format!("--broker-log {}", cluster.broker(id).log_file().display())).join(" ");
    let found = session
        .run(&format!("profile {logs} --coordinator both --max-window 2m --format json"))
        .expect(0)
        .json();
    let windows = found["consumerOffsets"]["observedWindows"].as_array().unwrap().iter();
    let loads: Vec<_> = windows.flat_map(|window| window["partitions"].as_array().unwrap()).collect();
    assert!(loads.len() >= PARTITIONS && loads.iter().all(|load| load["records"] == 400_000), "{found}");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_runbook_rescues_a_group_whose_coordinator_cannot_load() {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    // Of two partitions, billing hashes to 1 and billing-2 to 0.
    let settings = |_| {
        vec!["offsets.topic.num.partitions=2".to_owned(), "transaction.state.log.num.partitions=1".to_owned()]
    };
    let mut cluster = session.start_cluster(&kafka, "brokers", 1, settings);

    let mut client = Client::new(&[session.bootstrap.parse().unwrap()]);
    client.create_topic("orders", 2, 1, &[]).unwrap();
    let mut producer = Producer::init(client, "writer", Protocol::V1).unwrap();
    for _ in 0..9 {
        producer.send("orders", &[0, 1], b"value").unwrap();
    }
    producer.end(true).unwrap();
    cluster.create_offsets_log(None).unwrap();
    commit_offsets(&cluster, "billing", &[1, 2]);
    commit_offsets(&cluster, "billing", &[4, 7]);

    // A value of an unknown version, as after a downgrade.
    let broker = cluster.broker(1);
    broker.stop().unwrap();
    let mut log = OffsetsLog { end: 4, ..OffsetsLog::at(now_ms()) };
    let batch = log.append([(key("other", 0), Some(vec![0, 99]))]).segments[0][0].encode();
    let segment = broker.log_dir().join(format!("{TOPIC}-1/{:020}.log", 0));
    fs::File::options().append(true).open(segment).unwrap().write_all(&batch).unwrap();
    broker.restart().unwrap();

    broker
        .wait_for("the failed load", LIMIT, |log| log.contains("Failed to load metadata from").then_some(()))
        .unwrap();
    fs::copy(broker.log_file(), session.path("server.log")).unwrap();
    assert_eq!(fetch_offsets(&cluster, "billing"), (NOT_COORDINATOR, Vec::new()));
    let found = session.run("profile --broker-log server.log --format json").expect(0).json();
    assert!(found["verdict"]["detail"].as_str().unwrap().contains("partition 1 failed to load"), "{found}");

    move_group_to_new_id(&kafka, &session);
    assert_eq!(fetch_offsets(&cluster, "billing-2"), (NO_ERROR, vec![4, 7]));
    assert_eq!(fetch_offsets(&cluster, "billing").0, NOT_COORDINATOR);
}

/// Runs the commands in that section of the runbook, and checks their exit status.
fn move_group_to_new_id(kafka: &Kafka, session: &Session) {
    let runbook =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/runbook.md")).unwrap();
    let section =
        runbook.split("\n##").find(|section| section.starts_with("# Move a group to a new id")).unwrap();

    for line in section.split("```text\n").skip(1).flat_map(|rest| rest.split("```").next().unwrap().lines())
    {
        println!("$ {line}");
        let (line, code) =
            line.split_once("  # exits ").map_or((line, 0), |(line, code)| (line, code.parse().unwrap()));
        let line = line.replace("$BROKERS", &session.bootstrap);

        if let Some(args) = line.strip_prefix("kafka-consumer-groups.sh ") {
            let args = args.replace("billing.csv", session.path("billing.csv").to_str().unwrap());
            print!(
                "{}",
                kafka
                    .tool("consumer.group.ConsumerGroupCommand", &args.split(' ').collect::<Vec<_>>())
                    .unwrap()
            );
            continue;
        }

        let (args, file) = line.split_once(" > ").unwrap_or((&line, "printed"));
        let run = session.run(args.strip_prefix("redrive ").unwrap()).expect(code);
        print!("{}{}", run.text(), run.stderr);
        session.write(file, run.stdout);
    }
}
