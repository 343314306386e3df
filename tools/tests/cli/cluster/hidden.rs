//! A cluster that hides its internal topics.

use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;
use serde_json::json;

use super::mock::Mock;
use super::protocol::{
    COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR, NO_LEADER, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::session::Session;
use crate::common::assert_contains;

/// Both hash to partition 1, which broker 1 leads.
const NAMES: &str = "--group redrive-a --transactional-id redrive-c";

fn start(error: i16) -> (Mock, Session) {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().topic_error = error;
    (mock, session)
}

#[test]
fn commands_that_need_a_hidden_topic_say_what_still_works() {
    for error in [UNKNOWN_TOPIC_OR_PARTITION, TOPIC_AUTHORIZATION_FAILED] {
        let (_mock, session) = start(error);
        for line in [
            "list @",
            "describe @ a",
            "offsets @",
            "profile @",
            "find-hanging @",
            "mirror @ --out m",
            "probe @",
        ] {
            session.says(line, 3, "hides its internal topics, `redrive probe` still works with --group");
        }
    }
}

#[test]
fn a_failover_of_named_ids_is_recorded_by_name() {
    let (mock, session) = start(UNKNOWN_TOPIC_OR_PARTITION);
    let mut probe = session.spawn(&format!("probe @ {NAMES} --interval 10ms --out out"));
    probe.wait_for("probing 2 ids");

    mock.state().offsets_log[1].error = COORDINATOR_LOAD_IN_PROGRESS;
    mock.state().offsets_log[1].elect(0);
    mock.wait_for_requests(0, ApiKey::OffsetFetch);
    mock.state().offsets_log[1].error = NO_ERROR;
    probe.wait_for("group redrive-a unavailable for");
    probe.stop(Signal::SIGHUP).expect(0).prints("on 1 of 2 ids");

    let report: serde_json::Value = serde_json::from_str(&session.read("out/probe.json")).unwrap();
    let window = &report["windows"][0];
    let found = json!([window["name"], window["partition"], window["fromBroker"], window["toBroker"]]);
    assert_eq!(found, json!(["redrive-a", null, 1, 0]));
    let metrics = session.read("out/probe.prom");
    assert_contains(&metrics, "redrive_probe_windows_total{cluster_id=\"mock\",group=\"redrive-a\"} 1\n");
    assert_contains(
        &metrics,
        "redrive_probe_windows_total{cluster_id=\"mock\",transactional_id=\"redrive-c\"} 0\n",
    );
}

#[test]
fn a_gate_on_named_ids_waits_for_their_coordinators_and_claims_no_more() {
    let (mock, session) = start(UNKNOWN_TOPIC_OR_PARTITION);
    mock.state().transaction_log[1].elect(NO_LEADER);
    let gate = format!("probe @ {NAMES} --interval 10ms --stable-for 20ms --wait-for");
    let mut waiting = session.spawn(&format!("{gate} serving"));
    waiting
        .wait_for("no coordinator for 1 id, such as transactional id redrive-c (COORDINATOR_NOT_AVAILABLE)");

    mock.state().transaction_log[1].elect(0);
    let stderr = waiting.finish().expect(0).stderr;
    assert!(stderr.contains("other ids were not checked") && !stderr.contains("failback"), "{stderr}");
    assert!(stderr.contains("writes were not checked"), "{stderr}");

    session.says(&format!("{gate} in-sync"), 2, "use --wait-for serving");
    session.says("probe @ --group secret", 3, "coordinator of group secret: add a DESCRIBE ACL");
}
