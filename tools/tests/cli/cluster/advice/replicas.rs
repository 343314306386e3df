//! Faults that show only when a replica takes over: a follower without its start, and a broker that is elected twice.

use std::fs::File;

use kafka_protocol::messages::ListGroupsRequest;
use redrive_kafka::Process;
use redrive_tools::text::now_ms;
use redrive_wire::{Producer, Protocol};

use super::faults::{CONFIGURE, GATE, client, commands, delete_start, eventually, start_with};
use super::{LIMIT, LIVE, Trial};
use crate::cluster::kafka::{commit_offsets, fetch_offsets};
use crate::cluster::protocol::NO_ERROR;
use crate::common::wait_for;
use crate::offsets_log::OffsetsLog;

const SERVING: &str = "probe @ --coordinator group --wait-for serving --stable-for 0s";

fn lines(settings: &[&str]) -> Vec<String> {
    settings.iter().map(ToString::to_string).collect()
}

/// Makes one of two brokers the group coordinator, by fencing the other for a moment.
fn elect(trial: &mut Trial, leader: i32) {
    trial.cluster.wait_in_sync().unwrap();
    let other = if leader == 1 { 2 } else { 1 };
    trial.cluster.fence(other, 1).unwrap();
    eventually("the election", || trial.cluster.leaders().unwrap() == [leader]);
    trial.session.run(&SERVING.replace("0s", "3s")).expect(0);
    trial.cluster.wait_in_sync().unwrap();
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn offsets_that_only_a_follower_has_lost_survive_a_failover_only_after_the_printed_steps() {
    // Only broker 1 runs retention. It is also the controller, so the other can be stopped.
    let settings = |id| lines(if id == 2 { &["log.initial.task.delay.ms=86400000"] } else { &[] });
    let mut trial = start_with(2, &OffsetsLog::at(now_ms()), settings);
    let offsets: Vec<i64> = (40..50).collect();
    for (group, follows_advice) in [("lost", false), ("saved", true)] {
        // Retention deletes the commit on the follower.
        elect(&mut trial, 2);
        commit_offsets(&trial.cluster, group, &offsets);
        trial.shell(&format!(
            "{CONFIGURE} __consumer_offsets --add-config cleanup.policy=delete,retention.ms=1"
        ));
        eventually("retention", || trial.session.run("profile @").code == Some(1));
        trial.shell(&format!("{CONFIGURE} __consumer_offsets --add-config cleanup.policy=compact"));

        // The leader still has the offsets, but both checks find the loss.
        let on_leader = trial.session.run(&format!("offsets @ --group {group} --format csv")).expect(0);
        assert_eq!(on_leader.text().lines().count(), 10);
        for line in ["profile @ --max-window 30s", GATE] {
            let run = trial.session.run(line).expect(1);
            println!("{}{}", run.text(), run.stderr);
            run.says("on broker 1.").says(&format!("10 offsets of 1 group ({group})"));
        }

        // Broker 1 takes over, with or without the printed steps before that.
        if follows_advice {
            for command in commands(&trial.profile()["findings"][0]["steps"]) {
                trial.shell(&command);
            }
            trial.session.run(GATE).expect(0);
            let export = format!("offsets @ --group {group} --as-of {} --format csv", now_ms());
            assert_eq!(trial.session.run(&export).expect(0).text(), on_leader.text());
            trial.cluster.broker(2).stop().unwrap();
        } else {
            elect(&mut trial, 1);
        }
        eventually("the load", || fetch_offsets(&trial.cluster, group).0 == NO_ERROR);
        let expected = if follows_advice { &offsets[..] } else { &[] };
        assert_eq!(fetch_offsets(&trial.cluster, group).1, expected);
    }

    trial
        .session
        .run("profile @")
        .expect(0)
        .says("Not checked: the log start offsets, ")
        .says("(on broker 2: not running)");
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_printed_steps_save_the_offsets_of_a_streams_group() {
    let settings = ["group.streams.min.session.timeout.ms=8000", "group.streams.session.timeout.ms=8000"];
    let mut trial = start_with(1, &OffsetsLog::at(now_ms()), |_| lines(&settings));
    for topic in ["input", "output"] {
        client(&trial).create_topic(topic, 1, 1, &[]).unwrap();
    }
    let mut producer = Producer::init(client(&trial), "feeder", Protocol::V2).unwrap();
    producer.send("input", &[0], b"word").unwrap();
    producer.end(true).unwrap();

    // A Streams application runs until it has committed, and leaves an empty group.
    let classes = trial.session.path("classes");
    let jars = trial.kafka.compile_word_count(&classes).unwrap();
    let mut java = trial.kafka.java(&[&classes, &jars]);
    java.args(["WordCount", "application.id=app", "group.protocol=streams", "commit.interval.ms=100"]);
    java.arg("dsl.store.suppliers.class=org.apache.kafka.streams.state.BuiltInDslStoreSuppliers$InMemoryDslStoreSuppliers");
    java.arg(format!("bootstrap.servers={}", trial.session.bootstrap));
    java.arg(format!("state.dir={}", trial.session.path("state").display()));
    let application =
        Process(java.stdout(File::create(trial.session.path("streams.log")).unwrap()).spawn().unwrap());
    eventually("commits in the input and the repartition topic", || {
        fetch_offsets(&trial.cluster, "app").1.len() == 2
    });
    drop(application);
    eventually("an empty group", || {
        trial.cluster.call(&ListGroupsRequest::default()).unwrap().groups[0].group_state.as_str() == "Empty"
    });
    let export = "offsets @ --group app --format csv";
    let before = trial.session.run(export).expect(0);

    // A live cluster names the group, and the steps for a directory must list it.
    for input in [LIVE, "broker-1/data"] {
        delete_start(&mut trial, "__consumer_offsets", "offsets @ --format json");
        trial.session.run(GATE).expect(1).says("2 offsets of 1 group (app)");
        trial.arguments = input.to_owned();
        for command in commands(&trial.profile()["findings"][0]["steps"]) {
            println!("$ {command}\n{}", trial.shell(&command));
        }
        assert_eq!(trial.session.run(export).expect(0).text(), before.text());
    }
}

/// Has the broker elected, and waits until it has scheduled its load.
fn elect_again(trial: &mut Trial) {
    let loads = |log: &str| log.matches("Scheduling loading of metadata from __consumer_offsets").count();
    let before = loads(&trial.cluster.broker(1).log().unwrap());
    trial.cluster.fence(1, 1).unwrap();
    trial
        .cluster
        .broker(1)
        .wait_for("the election", LIMIT, |log| (loads(log) > before).then_some(()))
        .unwrap();
}

/// Reproduces a bug of Kafka, so it fails once the tested release has the fix.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_broker_that_is_elected_twice_answers_before_its_load_and_both_commands_report_that() {
    let mut log = OffsetsLog::at(now_ms());
    for position in 0..1000 {
        log.commit(&format!("busy-{}", position % 200), 1000, position);
    }
    log.commit("last", 1, 42);

    // The loader notices a resignation only between two reads, so one read takes the whole log.
    let settings =
        ["offsets.load.buffer.size=80000000", "broker.heartbeat.interval.ms=300", "log.cleaner.enable=false"];
    let mut trial = start_with(1, &log, |_| lines(&settings));
    trial.session.run(SERVING).expect(0);

    // The broker can learn of its fencing and of its election at once, and then keeps its state.
    eventually("a wrong answer", || {
        elect_again(&mut trial);
        elect_again(&mut trial);
        let gate = trial.session.spawn(SERVING);
        let mut answer = (NO_ERROR, Vec::new());
        wait_for("an answer", || {
            answer = fetch_offsets(&trial.cluster, "last");
            answer.0 == NO_ERROR
        });

        let gate = gate.finish().expect(0);
        println!("first answer {answer:?}\n{}{}", gate.text(), gate.stderr);
        assert_eq!(fetch_offsets(&trial.cluster, "last"), (NO_ERROR, vec![42]), "the gate opened early");
        // An answer without offsets came before the load had ended.
        if answer.1.is_empty() {
            gate.says("the end of 1 window is uncertain");
        }
        answer.1.is_empty()
    });

    let ignored = |log: &str| log.contains("because context is in ACTIVE state").then_some(());
    trial.cluster.broker(1).wait_for("the ignored load", LIMIT, ignored).unwrap();
    let profile = trial.session.run("profile --broker-log broker-1/broker.log").expect(1);
    println!("{}", profile.text());
    profile.says("broker 1 served partition 0 of __consumer_offsets before the load had ended, for up to");
}
