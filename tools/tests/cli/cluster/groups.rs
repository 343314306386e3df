//! `mirror`, `probe`, `profile` and `offsets` on the group coordinator of mock brokers.

use std::fs;

use kafka_protocol::messages::ApiKey::{Fetch, OffsetFetch};
use nix::sys::signal::Signal;
use redrive::Uuid;
use serde_json::{Value, json};

use super::mock::{Mock, Partition, Topic};
use super::protocol::{
    COORDINATOR_LOAD_IN_PROGRESS, GROUP_AUTHORIZATION_FAILED, NO_ERROR, NO_LEADER, NOT_COORDINATOR,
    TOPIC_AUTHORIZATION_FAILED,
};
use super::session::Session;
use crate::common::{COMPLETE_COMMIT, assert_contains, assert_lacks};
use crate::offsets_log::{ORDERS_ID, OffsetsLog};
use crate::profile_kafka::column;

/// Two groups have each committed the offsets 0 to 19 in transactions, so with the markers each log ends at 40.
/// Group `b` hashes to partition 0, which broker 0 leads, and `a` to partition 1.
fn start() -> (Mock, Session) {
    let (mock, session) = Mock::start();
    for (group, leader) in [("b", 0), ("a", 1)] {
        let mut log = OffsetsLog::with_topic_id(0);
        for offset in 0..20 {
            log.producer_id = Some(7);
            log.commit(group, 1, offset).end_transaction();
        }
        mock.state().offsets_log.push(Partition {
            leader,
            end: log.end,
            batches: log.segments.concat(),
            ..Partition::default()
        });
    }
    create_orders(&mock, ORDERS_ID);
    (mock, session)
}

/// Creates the topic `orders`, or creates it again.
fn create_orders(mock: &Mock, id: Uuid) {
    let topic = Topic { id: uuid::Uuid::from_bytes(id.0), partitions: vec![Partition::default()] };
    mock.state().topics.insert("orders".to_owned(), topic);
}

const GATE: &str = "probe @ --interval 10ms --stable-for 50ms --wait-for serving";

/// The topics that a default profile covers, and its warnings.
fn profiled(session: &Session) -> (Value, String) {
    let run = session.run("profile @ --runs 0 --max-window 30s --format json").expect(0);
    (json!([run.json()["topic"], run.json()["consumerOffsets"]["topic"]]), run.stderr)
}

#[test]
fn profile_and_probe_cover_both_logs_by_default_but_mirror_and_list_do_not() {
    let (mock, session) = start();
    assert_eq!(profiled(&session).0, json!(["__transaction_state", "__consumer_offsets"]));
    session.says(GATE, 0, "ready: every coordinator answers");

    for error in [COORDINATOR_LOAD_IN_PROGRESS, NOT_COORDINATOR] {
        mock.state().offsets_log[1].error = error;
        session.says(&format!("{GATE} --timeout 1s"), 1, "partition __consumer_offsets-1");
    }
    session.says(
        &format!("{GATE} --coordinator transaction"),
        0,
        "ready: every transaction coordinator answers",
    );

    for line in ["mirror @ --out copy", "list @"] {
        assert!(!session.run(line).expect(0).text().contains("__consumer_offsets"));
    }
}

#[test]
fn a_log_that_the_acls_deny_is_left_out_with_a_warning() {
    let (mock, session) = start();
    mock.state().offsets_log.iter_mut().for_each(|partition| partition.error = TOPIC_AUTHORIZATION_FAILED);
    let (topics, warnings) = profiled(&session);
    assert_eq!(topics, json!(["__transaction_state", null]));
    assert_contains(&warnings, "left out the group coordinator");
    assert_contains(&warnings, "add an ACL");
    session.says("offsets @", 3, "add an ACL on the topic");

    mock.state().offsets_log.iter_mut().for_each(|partition| partition.error = GROUP_AUTHORIZATION_FAILED);
    session.says(GATE, 0, "left out the group coordinator");
    assert_lacks(
        session.run("probe @ --duration 0s --format openmetrics").expect(0).text(),
        "__consumer_offsets",
    );
    session.says("probe @ --coordinator both", 3, "DESCRIBE ACL on these groups");
    session.says("probe @ --id-prefix other-", 3, "DESCRIBE ACL on these transactional ids");
}

#[test]
fn a_cluster_with_one_log_needs_no_option_and_refuses_a_request_for_both() {
    let (mock, session) = start();
    mock.state().transaction_log.clear();
    assert_eq!(profiled(&session).0, json!([null, "__consumer_offsets"]));
    session.says(GATE, 0, "ready: every group coordinator answers");
    for command in ["profile", "probe"] {
        session.says(&format!("{command} @ --coordinator both"), 3, "pass --coordinator group");
    }

    mock.state().offsets_log.clear();
    for command in ["profile", "probe", "offsets"] {
        session.says(&format!("{command} @"), 3, "has no __consumer_offsets, or hides it");
    }
}

#[test]
fn an_outage_that_outlasts_the_probe_is_reported_as_open() {
    let (mock, session) = start();
    mock.state().offsets_log[1].error = NOT_COORDINATOR;
    session.run("probe @ --duration 200ms").expect(0).prints("1 still open; the longest lasted at least");
}

#[test]
fn a_live_group_that_is_not_found_may_predate_added_partitions() {
    let (mock, session) = start();
    mock.state().offsets_log.swap(0, 1);
    session.says("offsets @ --group a", 1, "in case the partition count has changed");
}

#[test]
fn a_mirror_gains_the_second_log_and_then_updates_both() {
    let (mock, session) = start();
    let topics = |options: &str| {
        column(
            &session.run(&format!("mirror @ --out copy --format json {options}")).expect(0).json()["partitions"],
            "topic",
        )
    };

    assert_eq!(topics("--coordinator group"), json!(["__consumer_offsets", "__consumer_offsets"]));
    assert!(!session.path("copy/redrive-mirror.json").exists());
    session.run("verify copy").expect(0);
    assert_eq!(topics("--coordinator transaction").as_array().unwrap().len(), 4);

    // Both logs grow, and a run without options updates both.
    let mut log = OffsetsLog { end: 40, ..OffsetsLog::at(0) };
    log.commit("a", 1, 99);
    mock.state().offsets_log[1].batches.extend(log.segments.concat());
    mock.state().offsets_log[1].end = log.end;
    mock.state().transaction_log[0].append("new", Some(COMPLETE_COMMIT));
    topics("");
    assert_eq!(session.run("offsets copy --format csv").expect(0).text(), "a,orders,0,99\nb,orders,0,19\n");
    assert!(session.run("list copy").expect(0).text().ends_with("41 of 41 ids\n"));

    for input in ["copy", "@ --coordinator both"] {
        let found = session.run(&format!("profile {input} --runs 0 --format json")).expect(0).json();
        let groups = &found["consumerOffsets"];
        assert_eq!(
            (&found["ids"], &groups["groups"], &groups["clusterId"]),
            (&json!(41), &json!(2), &json!("mock"))
        );
        assert_eq!(column(&groups["kafka"]["brokers"], "broker"), json!([1, 0]));
    }

    mock.state().cluster_id = "other";
    session.says("mirror @ --out copy --coordinator group", 3, "was mirrored with cluster id mock");
}

#[test]
fn an_incomplete_mirror_of_the_offsets_is_refused() {
    let (mock, session) = start();
    mock.state().offsets_log[1].stops_at = Some(10);
    session.says(
        "mirror @ --out copy --coordinator group --timeout 100ms",
        3,
        "cannot copy __consumer_offsets-1",
    );
    for input in ["copy", "copy/__consumer_offsets-1"] {
        session.says(&format!("offsets {input}"), 3, "incomplete mirror");
    }
    session.run("offsets copy/__consumer_offsets-0").expect(0);
}

#[test]
fn the_first_format_of_the_manifest_resumes() {
    let (_mock, session) = start();
    session.run("mirror @ --out copy --coordinator group").expect(0);
    let fixture = redrive_tests::corpus::fixtures().join("redrive-mirror-v1.json");
    fs::copy(fixture, session.path("copy/redrive-mirror-offsets.json")).unwrap();
    let json = session.run("mirror @ --out copy --format json").expect(0).json();
    assert_eq!(column(&json["partitions"], "endOffset"), json!([40, 40]));
}

#[test]
fn a_live_query_for_one_group_fetches_only_its_partition() {
    let (mock, session) = start();
    mock.state().offsets_log[0].leader = NO_LEADER;
    assert_eq!(session.run("offsets @ --group a --format csv").expect(0).text(), "orders,0,19\n");
    assert_eq!((mock.requests(0, Fetch), mock.requests(1, OffsetFetch)), (0, 0));
    session.says("offsets @ --timeout 100ms", 3, "it has no leader");
    assert_eq!(fs::read_dir(session.path("")).unwrap().count(), 0);
}

#[test]
fn a_load_of_the_group_coordinator_is_a_window_of_its_topic_alone() {
    let (mock, session) = start();
    session.says("probe @ --coordinator group --id-prefix other-", 3, "DESCRIBE ACL on these groups");
    let mut probe = session.spawn("probe @ --coordinator both --interval 10ms --out report --max-window 5ms");
    probe.wait_for("probing 4 partitions");

    for error in [NOT_COORDINATOR, COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR] {
        mock.state().offsets_log[1].error = error;
        mock.wait_for_requests(1, OffsetFetch);
    }
    probe.wait_for("partition __consumer_offsets-1 unavailable");
    probe.stop(Signal::SIGINT).expect(1);

    let report: Value = serde_json::from_str(&session.read("report/probe.json")).unwrap();
    let mut windows = report["windows"].as_array().unwrap().clone();
    // A loaded machine can add windows without a response.
    windows.retain(|window| window["phases"].to_string().contains("COORDINATOR"));
    assert_eq!(
        (column(&json!(windows), "topic"), &windows[0]["partition"]),
        (json!(["__consumer_offsets"]), &json!(1))
    );
    let metric = r#"redrive_probe_available{cluster_id="mock",topic="__consumer_offsets",partition="1"} 1"#;
    assert!(session.read("report/probe.prom").contains(metric));
}

#[test]
fn a_silent_group_coordinator_opens_no_window_of_the_other() {
    let (mock, session) = start();
    let mut probe = session.spawn("probe @ --coordinator both --interval 10ms --format json");
    probe.wait_for("probing 4 partitions");

    mock.state().delay_ms = Some((OffsetFetch, 1500));
    mock.wait_for_requests(1, OffsetFetch);
    let report = probe.stop(Signal::SIGINT).expect(0).json();
    let longest_ms = |partition: usize| report["partitions"][partition]["longestMs"].as_u64().unwrap();
    // The report lists the transaction log first, so entries 1 and 3 are the two coordinators on broker 1.
    assert!(longest_ms(1) < 1400 && longest_ms(3) >= 1400, "{report}");
}

#[test]
fn a_mirror_has_earlier_offsets_but_none_from_after_its_last_update() {
    let (_mock, session) = start();
    assert_eq!(session.run("offsets @ --group a --as-of 1m --format csv").expect(0).text(), "orders,0,19\n");
    session.run("mirror @ --coordinator group --out saved").expect(0);
    session.run("offsets saved --group a --as-of 1m").expect(0);
    session.says("offsets saved --group a --as-of 2999-01-01", 1, "mirror into a new directory");
}

#[test]
fn a_mirror_shows_that_an_offset_has_outlived_its_topic() {
    let (mock, session) = start();
    let export = "offsets saved --group a --format csv";
    session.run("mirror @ --coordinator group --out saved").expect(0);
    session.run(export).expect(0);

    create_orders(&mock, Uuid([2; 16]));
    session.run("mirror @ --out saved").expect(0);
    session.says(export, 1, "belong to an earlier topic");

    mock.state().topics.clear();
    session.run("mirror @ --out saved").expect(0);
    session.says(export, 3, "not checked");
}

#[test]
fn a_mirror_cannot_show_that_the_cleaner_has_not_read_a_deletion() {
    let (mock, session) = start();
    let mut log = OffsetsLog::at(1000);
    log.commit("a", 1, 7).commit("other", 1, 1).commit("other", 1, 2);
    log.now_ms = 5000;
    log.delete("a", 1);
    // The cleaner has removed the commit that the tombstone deletes.
    log.segments[0].remove(0);
    mock.state().offsets_log[1] =
        Partition { leader: 1, end: log.end, batches: log.segments.concat(), ..Partition::default() };

    session.says("offsets @ --as-of 4000", 1, "such as that of group a in orders-0");
}

#[test]
fn a_bound_with_room_for_one_thread_still_copies_from_every_leader() {
    let (_mock, session) = start();
    let offsets = session.run("offsets @ --format csv --memory 1M").expect(0);
    assert_eq!(offsets.text(), "a,orders,0,19\nb,orders,0,19\n");
}

#[test]
fn a_live_offset_is_checked_against_the_range_of_its_leader() {
    let (mock, session) = start();
    let line = "offsets @ --group a --check-range";
    mock.state().topics.clear();
    session.says(line, 3, "orders-0: the cluster has no such partition");
    for (start, end, code, message) in [
        (19, 19, 0, ""),
        (20, 30, 1, "before the log start offset, 20"),
        (0, 18, 1, "after the log end offset, 18"),
    ] {
        let partition = Partition { leader: 1, start, end, ..Partition::default() };
        mock.state().topics.entry("orders".to_owned()).or_default().partitions = vec![partition];
        session.says(line, code, message);
    }
}
