//! Faults that the leaders' records do not show: a follower that is not compacted, and the effects of retention and timeouts.

use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, TopicName};
use redrive_kafka::Kafka;
use redrive_tests::logs::BatchSpec;
use redrive_tools::text::now_ms;
use redrive_wire::{Client, Connection, Producer, Protocol};
use serde_json::Value;

use super::{LIMIT, Session, TIMERS, Trial};
use crate::cluster::kafka::{commit_offsets, fetch_offsets};
use crate::cluster::protocol::{NO_ERROR, PRODUCE_VERSION};
use crate::cluster::session::addresses;
use crate::offsets_log::{HOUR_MS, OffsetsLog};

pub(super) const GATE: &str = "probe @ --wait-for in-sync --stable-for 1s";
pub(super) const CONFIGURE: &str = "kafka-configs.sh --bootstrap-server HOST:PORT --alter --topic";

pub(super) fn client(trial: &Trial) -> Client {
    Client::new(&addresses(&trial.session.bootstrap))
}

/// Starts brokers with one partition of each coordinator, and ten of `orders`. Broker 3 runs no cleaner.
fn start(brokers: i32, offsets: &OffsetsLog) -> Trial {
    start_with(brokers, offsets, |id| vec![format!("log.cleaner.enable={}", id != 3)])
}

/// Like [`start`], with further settings for each node id.
pub(super) fn start_with(brokers: i32, offsets: &OffsetsLog, own: impl Fn(i32) -> Vec<String>) -> Trial {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    offsets.write(&session.path("log"), 0);

    let common = [
        "offsets.topic.num.partitions=1",
        "offsets.topic.segment.bytes=2000000",
        "transaction.state.log.num.partitions=1",
        "auto.leader.rebalance.enable=false",
        "log.initial.task.delay.ms=0",
        "log.retention.check.interval.ms=500",
    ];
    let settings = |id| TIMERS.iter().chain(&common).map(|line| line.to_string()).chain(own(id)).collect();
    let cluster = session.start_cluster(&kafka, ".", brokers as usize, settings);

    let arguments = "@ --coordinator group".to_owned();
    let trial = Trial { cluster, kafka, session, brokers, has_groups: true, arguments };
    client(&trial).create_topic("orders", 10, brokers as i16, &[]).unwrap();
    trial.cluster.create_transaction_log(None).unwrap();
    trial.cluster.create_offsets_log(Some(&trial.session.path("log"))).unwrap();
    trial
}

/// Polls slowly, because each attempt starts a process.
pub(super) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < LIMIT, "timed out waiting for {what}");
        thread::sleep(Duration::from_secs(1));
    }
}

/// The commands among the steps of a finding or remedy.
pub(super) fn commands(steps: &Value) -> Vec<String> {
    steps.as_array().unwrap().iter().filter_map(|step| Some(step["command"].as_str()?.to_owned())).collect()
}

fn append(trial: &Trial, topic: &'static str, base_timestamp: i64) {
    let batch = BatchSpec { base_timestamp, ..BatchSpec::single(0, b"key".to_vec(), None) };
    let partition = PartitionProduceData::default().with_records(Some(batch.encode().into()));
    let data =
        TopicProduceData::default().with_name(TopicName(topic.into())).with_partition_data(vec![partition]);
    let request = ProduceRequest::default().with_acks(1).with_timeout_ms(30_000).with_topic_data(vec![data]);
    eventually("an append", || {
        let mut connection = Connection::connect(&trial.session.bootstrap, LIMIT).unwrap();
        connection.call_at(&request, PRODUCE_VERSION).unwrap().responses[0].partition_responses[0].error_code
            == NO_ERROR
    });
}

/// Lets retention delete every record of a coordinator's topic, and then makes it compacted again.
/// `read` is a command whose JSON output has the range of that log.
pub(super) fn delete_start(trial: &mut Trial, topic: &str, read: &str) {
    let end = |trial: &Trial| trial.session.run(read).json()["coverage"][0]["endOffset"].take();
    let start = |trial: &Trial| trial.session.run(read).json()["coverage"][0]["startOffset"].take();
    trial.shell(&format!("{CONFIGURE} {topic} --add-config cleanup.policy=delete,retention.ms=1"));
    eventually("retention", || start(trial) == end(trial));
    trial.shell(&format!("{CONFIGURE} {topic} --add-config cleanup.policy=compact"));
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_follower_that_is_not_compacted_fails_the_check_until_its_broker_has_restarted() {
    let mut log = OffsetsLog::at(now_ms() - HOUR_MS / 2);
    log.commit_often("app", 60_000, 10).roll().commit("app", 10, 1);
    let mut trial = start(3, &log);

    // Broker 3, which runs no cleaner, must be a follower.
    if trial.cluster.leaders().unwrap() == [3] {
        trial.cluster.broker(3).stop().unwrap();
        trial.cluster.broker(3).restart().unwrap();
        trial.cluster.wait_in_sync().unwrap();
    }

    eventually("the leader's compaction", || {
        trial.commit();
        let takeovers = trial.profile()["kafka"]["takeovers"].take();
        takeovers[0]["bytes"].as_u64() > Some(20_000_000)
            && takeovers[1]["bytes"].as_u64().is_some_and(|bytes| bytes < 1_000_000)
    });

    // The leader would load quickly, so only the takeover by broker 3 exceeds the limit.
    let mut report = trial.profile();
    let finding = report["findings"][0].take();
    assert_eq!(
        (&finding["cause"], &report["kafka"]["takeovers"][0]["broker"]),
        (&"replicaNotCompacted".into(), &3.into())
    );
    assert!(report["kafka"]["brokers"][0]["seconds"].as_f64().unwrap() < 0.1, "{}", report["kafka"]);
    let check = "profile @ --max-window 200ms";
    println!("{}", trial.session.run(check).expect(1).text());
    trial.session.says(GATE, 0, "broker 3 would load");

    // The steps write new settings, with which broker 3 restarts.
    let log_dir = trial.cluster.broker(3).log_dir();
    for command in commands(&finding["steps"]) {
        trial.shell(&command.replace("LOG_DIR", log_dir.to_str().unwrap()));
    }
    let settings = trial.session.read("server.properties");
    let broker = trial.cluster.broker(3);
    broker.stop().unwrap();
    broker.command().args(settings.lines());
    broker.restart().unwrap();
    trial.cluster.wait_in_sync().unwrap();
    trial.assert_reaches(finding["predictedSeconds"].as_f64().unwrap());
    trial.session.run(check).expect(0);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn offsets_that_retention_has_deleted_survive_a_restart_only_after_the_printed_steps() {
    let mut trial = start(1, &OffsetsLog::at(now_ms()));
    let offsets: Vec<i64> = (40..50).collect();
    let groups: Vec<_> = (0..10).map(|number| format!("app {number}")).collect();
    for follows_advice in [false, true] {
        groups.iter().for_each(|group| commit_offsets(&trial.cluster, group, &offsets));

        delete_start(&mut trial, "__consumer_offsets", "offsets @ --format json");
        let evidence = "only in a coordinator's memory: 100 offsets of 10 groups";
        for line in ["profile @ --max-window 30s", GATE, "offsets @ --format csv"] {
            trial.session.run(line).expect(1).says(evidence);
        }
        trial.session.run("verify broker-1/data").expect(1).says("[coordinator-log-start]");

        if follows_advice {
            println!("{}", trial.session.run("profile @").text());
            // The last command is the check, which must pass.
            for command in commands(&trial.profile()["findings"][0]["steps"]) {
                trial.shell(&command);
            }
            assert_eq!(trial.session.read("offsets.txt").matches("orders").count(), 100);
            trial.session.run(GATE).expect(0);
        }

        trial.restart("", "");
        trial.session.run("probe @ --wait-for serving --stable-for 0s").expect(0);
        let expected = if follows_advice { offsets.clone() } else { Vec::new() };
        for group in &groups {
            assert_eq!(fetch_offsets(&trial.cluster, group), (NO_ERROR, expected.clone()), "{group}");
        }
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn an_id_that_retention_has_deleted_survives_a_restart_only_if_its_producer_commits_again() {
    let mut trial = start(1, &OffsetsLog::at(now_ms()));
    let [mut saved, _idle] =
        ["saved", "idle"].map(|id| Producer::init(client(&trial), id, Protocol::V1).unwrap());
    delete_start(&mut trial, "__transaction_state", "list @ --format json");

    let report = trial.session.run("profile @ --runs 0 --format json").expect(1).json();
    trial.shell(&commands(&report["findings"][0]["steps"])[0]);
    assert!(trial.session.read("transactional-ids.txt").contains("idle"));

    saved.send("orders", &[0], b"value").unwrap();
    saved.end(true).unwrap();
    trial.session.run("profile @").expect(1).says("memory: 1 transactional id (idle)");
    trial.session.run(&format!("{GATE} --accept-lost-ids idle")).expect(0);

    trial.restart("", "");
    trial.session.run(GATE).expect(0);
    let listed = trial.shell("kafka-transactions.sh --bootstrap-server HOST:PORT list");
    assert!(listed.contains("saved") && !listed.contains("idle"), "{listed}");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_printed_command_ends_a_transaction_that_is_within_its_timeout() {
    let mut trial = start(1, &OffsetsLog::at(now_ms()));
    let mut producer = Producer::init(client(&trial), "it's a sink", Protocol::V1).unwrap();
    producer.send("orders", &[0], b"value").unwrap();

    // Five minutes from now, the transaction is halfway through its timeout.
    let search = format!("find-hanging @ --now {} --format json", now_ms() + 300_000);
    let found = trial.session.run(&search).expect(0).json()["longRunning"][0].take();
    assert_eq!(
        (&found["transactionalId"], &found["transactionTimeoutMs"]),
        (&"it's a sink".into(), &600_000.into())
    );

    trial.shell(&commands(&found["remedy"])[0]);
    eventually("the abort", || trial.session.run(&search).json()["openTransactions"] == 0);
    producer.end(true).unwrap_err();
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_future_timestamp_stops_retention_by_time_but_not_the_noted_remedies() {
    let mut trial = start(1, &OffsetsLog::at(now_ms()));
    let settings = [
        ("retention.ms", "1"),
        ("segment.ms", "1"),
        ("message.timestamp.after.max.ms", "9223372036854775807"),
    ];

    // Two of the topics get timestamps in microseconds.
    for (topic, timestamp) in [("sized", now_ms() * 1000), ("deleted", now_ms() * 1000), ("usual", now_ms())]
    {
        client(&trial).create_topic(topic, 1, 1, &settings).unwrap();
        // The second record rolls the segment.
        append(&trial, topic, timestamp);
        append(&trial, topic, timestamp + 10);
    }

    let has_first_segment = |trial: &Trial, topic: &str| {
        trial.session.path(&format!("broker-1/data/{topic}-0/{:020}.log", 0)).exists()
    };
    eventually("retention", || !has_first_segment(&trial, "usual"));
    let mut noted = trial.session.run("verify broker-1/data --format ndjson").expect(0).lines();
    noted.retain(|finding| finding["kind"] == "future-timestamp");
    assert_eq!(noted.iter().map(|finding| &finding["topic"]).collect::<Vec<_>>(), ["deleted", "sized"]);

    trial.shell(&format!("{CONFIGURE} sized --add-config retention.bytes=0"));
    trial.shell(
        r#"echo '{"version":1,"partitions":[{"topic":"deleted","partition":0,"offset":1}]}' > records.json
           kafka-delete-records.sh --bootstrap-server HOST:PORT --offset-json-file records.json"#,
    );
    eventually("the deletions", || {
        !has_first_segment(&trial, "sized") && !has_first_segment(&trial, "deleted")
    });
}
