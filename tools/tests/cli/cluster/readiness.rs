//! Coordinators that cannot write, cannot be created, or appear later.

use std::io::{Read, Write};
use std::mem;
use std::net::TcpStream;

use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;

use super::mock::{Mock, Partition, State};
use super::protocol::{NO_LEADER, UNKNOWN_SERVER_ERROR};
use super::session::{Background, Session};
use crate::common::wait_for;

const GATE: &str = "probe @ --interval 10ms --stable-for 20ms --wait-for serving";

/// Broker 0 leads every partition.
fn start(min_isr: Option<&'static str>) -> (Mock, Session) {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().transaction_log[1].elect(0);
    mock.state().offsets_log[1].elect(0);
    mock.state().settings.extend(min_isr.map(|value| ("min.insync.replicas", value)));
    (mock, session)
}

fn samples(metrics: &str, name: &str) -> Vec<u32> {
    let lines = metrics.lines().filter(|line| line.starts_with(&format!("redrive_probe_{name}{{")));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

#[test]
fn the_gate_stays_closed_while_writes_fail_or_may_fail() {
    // All gates start before the first is checked, so that their waits overlap.
    let gates = [
        (Some("2"), "", "writes fail for 4 partitions"),
        (Some("2"), "--coordinator group", "writes fail for 2 partitions"),
        (Some("2"), "--transactional-id redrive-a", "writes fail for 1 id"),
        // Kafka lowers it to the replication factor, so the gate still opens in the end.
        (Some("3"), "", "than min.insync.replicas=3 are in sync"),
        (None, "", "writes may fail for 4 partitions"),
    ]
    .map(|(min_isr, options, message)| {
        let (mock, session) = start(min_isr);
        mock.state().lagging = Some(1);
        mock.state().has_named_ids = true;
        (session.spawn(&format!("{GATE} {options}")), message, mock, session)
    });

    for (mut gate, message, mock, _session) in gates {
        gate.wait_for(message);
        mock.state().lagging = None;
        gate.finish().expect(0);
    }
}

#[test]
fn a_crashed_follower_that_is_still_in_the_isr_does_not_count() {
    let (mock, session) = start(Some("2"));
    mock.state().down = Some(1);
    session.spawn(GATE).wait_for("writes fail for 4 partitions");
}

#[test]
fn a_small_isr_is_an_outage_only_below_a_known_minimum() {
    for (min_isr, available, in_doubt) in [(Some("2"), 0, 0), (Some("1"), 1, 0), (None, 1, 1)] {
        let (mock, session) = start(min_isr);
        mock.state().lagging = Some(1);
        let run = session.run("probe @ --duration 0s --format openmetrics").expect(0);
        assert_eq!(samples(run.text(), "available"), [available; 4]);
        assert_eq!(samples(run.text(), "writes_in_doubt"), [in_doubt; 4]);
        let profile = session.run("profile @ --runs 0").expect(0);
        assert_eq!(profile.stderr.contains("writes fail in 2 partitions"), available == 0);
    }
}

#[test]
fn before_kafka_3_7_a_minimum_above_the_replication_factor_is_an_outage() {
    // Kafka 3.7 is the first release with version 16 of Fetch.
    for (fetch_version, available) in [(15, 0), (16, 1)] {
        let (mock, session) = start(Some("3"));
        mock.state().settings.push(("message.format.version", "3.0-IV1"));
        mock.state().newest_version = Some((ApiKey::Fetch, fetch_version));
        let run = session.run("probe @ --duration 0s --format openmetrics").expect(0);
        assert_eq!(samples(run.text(), "available"), [available; 4]);
    }
}

#[test]
fn a_failed_check_of_the_replication_factor_keeps_the_gate_closed() {
    let (mock, session) = Mock::start();
    mock.state().configs_error = Some(UNKNOWN_SERVER_ERROR);
    session.spawn(GATE).wait_for("waiting: cannot check that the absent topic can be created");
}

#[test]
fn an_absent_topic_names_its_replication_factor() {
    let (mock, session) = Mock::start();
    let cause = "replication.factor (3 by default) exceeds the number of brokers (2 running)";
    session.says("offsets @", 3, &format!("offsets.topic.{cause}"));
    mock.state().transaction_log.clear();
    session.says("list @", 3, &format!("transaction.state.log.{cause}"));
}

#[test]
fn a_new_cluster_with_enough_brokers_is_told_how_to_get_its_topics() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log.clear();
    mock.state().settings =
        vec![("offsets.topic.replication.factor", "2"), ("transaction.state.log.replication.factor", "1")];

    let message = session.run(&format!("{GATE} --timeout 0s")).expect(3).stderr;
    assert!(message.contains("no client has needed them yet") && message.contains("--group ID"), "{message}");
    assert!(!message.contains("replication.factor"), "{message}");
    session.says("profile @", 3, "while a broker waits for producer ids");
}

#[test]
fn the_gate_stays_closed_if_a_topic_cannot_be_created() {
    let (mock, session) = Mock::start();
    mock.state().settings = vec![("offsets.topic.replication.factor", "2")];
    session.run(GATE).expect(0);

    mock.state().settings = vec![("offsets.topic.replication.factor", "3")];
    session.run(&format!("{GATE} --coordinator transaction")).expect(0);
    session.spawn(GATE).wait_for("waiting: Kafka cannot create __consumer_offsets");
}

/// Returns the process, and a function that waits for the values of a metric.
fn exporter(session: &Session) -> (Background, impl Fn(&str, &[u32])) {
    let mut probe = session.spawn("probe @ --metrics-listen 0");
    probe.wait_for("/metrics");
    let stderr = session.read("probe.err");
    let address = stderr.split_once("http://").unwrap().1.split_once('/').unwrap().0.to_owned();
    let scrape = move || {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    (probe, move |name: &str, values: &[u32]| wait_for(name, || samples(&scrape(), name) == values))
}

#[test]
fn an_exporter_outlasts_a_cluster_that_is_down_then_empty_then_leaderless() {
    let (mock, session) = Mock::start();
    mock.state().down = Some(0);
    let mut partitions = mem::take(&mut mock.state().transaction_log);
    let (mut probe, shows) = exporter(&session);
    shows("waiting", &[1]);

    mock.state().down = None;
    probe.wait_for("the cluster has no __transaction_state");

    partitions.iter_mut().for_each(|partition| partition.elect(NO_LEADER));
    mock.state().transaction_log = partitions;
    shows("available", &[0, 0]);
    shows("waiting", &[0]);
    mock.state().transaction_log[0].elect(0);
    shows("available", &[1, 0]);
    probe.stop(Signal::SIGTERM).expect(0);
}

/// Checks that a running exporter adds the two partitions of a coordinator's topic that is created after its start.
fn assert_found_later(topic: fn(&mut State) -> &mut Vec<Partition>) {
    let (mock, session) = Mock::with_both_coordinators();
    let mut later = mem::take(topic(&mut mock.state()));
    let (_probe, shows) = exporter(&session);
    shows("available", &[1, 1]);

    later[1].elect(NO_LEADER);
    *topic(&mut mock.state()) = later;
    shows("available", &[1, 1, 1, 0]);
    topic(&mut mock.state())[1].elect(0);
    shows("available", &[1, 1, 1, 1]);
}

#[test]
fn an_exporter_finds_a_later_transaction_coordinator() {
    assert_found_later(|state| &mut state.transaction_log);
}

#[test]
fn an_exporter_finds_a_later_group_coordinator() {
    assert_found_later(|state| &mut state.offsets_log);
}
