//! Verdicts on a live cluster that depend on its followers, its settings and the start of its logs.

use kafka_protocol::messages::ApiKey;
use redrive_tests::logs::BatchSpec;
use serde_json::json;

use super::mock::Mock;
use super::session::Session;
use crate::retention::assert_says;
use crate::startup::records::commit;

const GATE: &str = "probe @ --wait-for in-sync --stable-for 0s --interval 10ms";

/// Both logs of `__consumer_offsets` begin at offset 500, with a commit of the group that belongs there.
fn without_start() -> (Mock, Session) {
    let (mock, session) = Mock::with_both_coordinators();
    for (partition, group) in mock.state().offsets.iter_mut().zip(["shipping", "billing"]) {
        let (key, value) = commit(group, 0, 30);
        partition.batches.push(BatchSpec::single(500, key, value));
        (partition.start, partition.end) = (500, 501);
    }
    (mock, session)
}

#[test]
fn the_window_is_that_of_the_follower_that_is_not_compacted() {
    let (mock, session) = Mock::start();
    let unknown = session.run("profile @ --max-window 30s").expect(0);
    assert_says(
        &unknown,
        &["The log is healthy.", "the sizes of other replicas (the user lacks DESCRIBE on the cluster)"],
    );

    mock.state().partition_bytes = Some(2000);
    mock.state().settings = vec![("cleanup.policy", "compact")];
    let healthy = session.run("profile @ --max-window 30s --format json").expect(0).json();
    assert_eq!((&healthy["findings"], &healthy["verdict"]["notChecked"]), (&json!([]), &json!([])));
    assert_eq!(healthy["kafka"]["seconds"], healthy["kafka"]["brokers"][0]["seconds"]);

    // A cleaner that has not had its turn yet is no fault, but the load is longer.
    mock.state().replica_bytes.insert((1, 0), 150_000_000);
    let dirty = session.run("profile @ --max-window 1s --format json").expect(1).json();
    assert_ne!(dirty["findings"][0]["cause"], "replicaNotCompacted");

    mock.state().replica_bytes.insert((1, 0), 600_000_000_000);
    let report = session.run("profile @ --max-window 30s --format json").expect(1).json();
    let takeover = &report["kafka"]["takeovers"][0];
    assert_eq!(
        [&takeover["broker"], &takeover["leader"], &takeover["partitions"]],
        [&json!(1), &json!(0), &json!([0])]
    );
    assert!(takeover["seconds"].as_f64() > Some(3600.0) && takeover["seconds"] == report["kafka"]["seconds"]);
    assert_eq!(report["findings"][0]["predictedSeconds"], healthy["kafka"]["seconds"]);
    assert_says(
        &session.run("profile @ --max-window 30s").expect(1),
        &[
            "A replica is far larger than its leader",
            "broker 1 if it takes over from broker 0",
            "Stop no other broker",
        ],
    );
    session.says(GATE, 0, "broker 1 would load 600.0 GB of __transaction_state-0, whose leader has 2.0 kB");
}

#[test]
fn offsets_that_only_a_coordinator_has_fail_the_profile_the_gate_and_an_export() {
    let (mock, session) = without_start();
    mock.state().held = Some(vec!["shipping", "billing", "idle job"]);
    let evidence =
        "The next load loses what exists only in a coordinator's memory: 1 offset of 1 group (idle job).";
    let save = "--group='idle job' --reset-offsets --all-topics --to-current --execute";
    assert_says(&session.run("profile @ --max-window 30s").expect(1), &[evidence, save]);
    let closed = "not ready: a restart or leader change can lose committed offsets";
    assert_says(&session.run(GATE).expect(1), &[evidence, save, closed]);
    assert_says(&session.run("offsets @ --format csv").expect(1), &["may be incomplete", evidence]);
    session.run("offsets @ --format csv --group billing").expect(0);
    // A stopped broker must still be started.
    session.run("probe @ --wait-for serving --stable-for 0s --interval 10ms").expect(0);
}

#[test]
fn a_log_without_its_start_passes_once_it_has_all_that_the_coordinators_hold() {
    let (mock, session) = without_start();
    for line in ["profile @", GATE, "offsets @"] {
        assert_says(
            &session.run(line).expect(1),
            &["may exist only in a coordinator's memory", "may not describe every group"],
        );
    }
    mock.state().held = Some(vec!["shipping", "billing"]);
    let evidence = "Retention has deleted the start of partitions 0";
    for line in ["profile @", GATE] {
        assert_says(&session.run(line).expect(0), &[evidence, "The log has all the committed offsets"]);
    }
    let export = session.run("offsets @ --format json").expect(0).json();
    assert_eq!(export["coverage"][0]["complete"], true);
}

#[test]
fn an_id_that_only_its_coordinator_has_fails_the_profile() {
    let (mock, session) = Mock::start();
    for partition in &mut mock.state().partitions {
        partition.batches.drain(..5);
        partition.start = 5;
    }
    mock.state().held = Some(vec!["id-0-4", "id-0-5", "id-1-5"]);
    let run = session.run("profile @").expect(1);
    assert_says(
        &run,
        &[
            "can lose transactional ids",
            "memory: 1 transactional id (id-0-4)",
            "commit a transaction or restart",
        ],
    );
}

#[test]
fn a_policy_with_retention_is_named_although_nothing_is_lost_yet() {
    let (mock, session) = Mock::start();
    mock.state().settings = vec![("cleanup.policy", "compact,delete"), ("retention.ms", "86400000")];
    let fix = "--alter --topic __transaction_state --add-config cleanup.policy=compact";
    assert_says(&session.run("profile @").expect(0), &["Retention deletes live records", fix]);
    let fetches = mock.requests(0, ApiKey::Fetch);
    session.says(
        GATE,
        0,
        "__transaction_state has cleanup.policy=compact,delete, so retention deletes live transactional ids",
    );
    assert_eq!(mock.requests(0, ApiKey::Fetch), fetches, "the gate copies no log that has its start");
}
