//! Verdicts on a live cluster that depend on its followers, its settings and the start of its logs.

use kafka_protocol::messages::ApiKey;
use redrive_tests::logs::BatchSpec;
use serde_json::json;

use super::mock::{Mock, Partition};
use super::protocol::{NO_ERROR, NOT_LEADER_OR_FOLLOWER, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_SERVER_ERROR};
use super::session::Session;
use crate::common::COMPLETE_COMMIT;
use crate::startup::records::commit;

const GATE: &str = "probe @ --wait-for in-sync --stable-for 0s --interval 10ms";

/// Both logs of `__consumer_offsets` begin at offset 500, with a commit of the group that belongs there.
fn without_start() -> (Mock, Session) {
    let (mock, session) = Mock::with_both_coordinators();
    for (partition, group) in mock.state().offsets_log.iter_mut().zip(["shipping", "billing"]) {
        let (key, value) = commit(group, 0, 30);
        partition.batches.push(BatchSpec::single(500, key, value));
        partition.start = 500;
        partition.end = 501;
    }
    (mock, session)
}

#[test]
fn the_window_is_that_of_the_follower_that_is_not_compacted() {
    let (mock, session) = Mock::start();
    let unknown = session.run("profile @ --max-window 30s").expect(0);
    unknown
        .says("The log is healthy.")
        .says("the sizes of other replicas (the user lacks DESCRIBE on the cluster)");

    mock.state().partition_bytes = Some(2000);
    mock.state().settings = vec![("cleanup.policy", "compact")];
    let healthy = session.run("profile @ --max-window 30s --format json").expect(0).json();
    assert_eq!((&healthy["findings"], &healthy["verdict"]["notChecked"]), (&json!([]), &json!([])));
    assert_eq!(healthy["kafka"]["seconds"], healthy["kafka"]["brokers"][0]["seconds"]);

    // Broker 1 is the follower of partition 0.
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

    session
        .run("profile @ --max-window 30s")
        .expect(1)
        .says("A replica is far larger than its leader")
        .says("broker 1 if it takes over from broker 0")
        .says("Stop no other broker");
    session.says(GATE, 0, "broker 1 would load 600.0 GB of __transaction_state-0, whose leader has 2.0 kB");
}

#[test]
fn offsets_that_only_a_coordinator_has_fail_the_profile_the_gate_and_an_export() {
    let (mock, session) = without_start();
    mock.state().in_memory = Some(vec!["shipping", "billing", "idle job"]);

    let evidence =
        "The next load loses what exists only in a coordinator's memory: 1 offset of 1 group (idle job).";
    let save = "--group='idle job' --reset-offsets --all-topics --to-current --execute";
    session.run("profile @ --max-window 30s").expect(1).says(evidence).says(save);
    let closed = "not ready: a restart or leader change can lose committed offsets";
    session.run(GATE).expect(1).says(evidence).says(save).says(closed);
    session.run("offsets @ --format csv").expect(1).says("may be incomplete").says(evidence);
    session.run("offsets @ --format csv --group billing").expect(0);
    // A stopped broker must still be started.
    session.run("probe @ --wait-for serving --stable-for 0s --interval 10ms").expect(0);
}

#[test]
fn a_log_without_its_start_passes_once_it_has_all_that_the_coordinators_hold() {
    let (mock, session) = without_start();
    for line in ["profile @", GATE, "offsets @"] {
        session
            .run(line)
            .expect(1)
            .says("may exist only in a coordinator's memory")
            .says("may not describe every group");
    }

    mock.state().in_memory = Some(vec!["shipping", "billing"]);
    let evidence = "Retention has deleted the start of partitions 0";
    for line in ["profile @", GATE] {
        session.run(line).expect(0).says(evidence).says("The log has all the committed offsets");
    }
    let export = session.run("offsets @ --format json").expect(0).json();
    assert_eq!(export["coverage"][0]["complete"], true);
}

#[test]
fn an_id_that_only_its_coordinator_has_fails_the_profile() {
    let (mock, session) = Mock::start();
    for partition in &mut mock.state().transaction_log {
        partition.batches.drain(..5);
        partition.start = 5;
    }
    // Of these ids, only the first has lost its record.
    mock.state().in_memory = Some(vec!["id-0-4", "id-0-5", "id-1-5"]);

    let run = session.run("profile @").expect(1);
    run.says("can lose transactional ids")
        .says("memory: 1 transactional id (id-0-4)")
        .says("commit a transaction or restart");
}

#[test]
fn a_policy_with_retention_is_named_although_nothing_is_lost_yet() {
    let (mock, session) = Mock::start();
    mock.state().settings = vec![("cleanup.policy", "compact,delete"), ("retention.ms", "86400000")];
    let fix = "--alter --topic __transaction_state --add-config cleanup.policy=compact";
    session.run("profile @").expect(0).says("Retention deletes live records").says(fix);

    let fetches = mock.requests(0, ApiKey::Fetch);
    session.says(
        GATE,
        0,
        "__transaction_state has cleanup.policy=compact,delete, so retention deletes live transactional ids",
    );
    assert_eq!(mock.requests(0, ApiKey::Fetch), fetches, "the gate copies no log that has its start");
}

fn append_commit(partition: &mut Partition, group: &str, position: i64, base_timestamp: i64) {
    let (key, value) = commit(group, 0, position);
    let batch = BatchSpec::single(partition.end, key, value);
    partition.batches.push(BatchSpec { base_timestamp, partition_leader_epoch: partition.epoch, ..batch });
    partition.end += 1;
}

#[test]
fn an_offset_before_a_followers_log_start_fails_the_checks_until_it_is_committed_again() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().in_memory = Some(vec!["shipping"]);
    append_commit(&mut mock.state().offsets_log[0], "shipping", 30, 1);
    mock.state().offsets_log[0].follower_start = 1;

    for line in ["profile @", GATE] {
        let evidence =
            ["__consumer_offsets-0, which begins at offset 1 on broker 1", "1 offset of 1 group (shipping)"];
        let run = session.run(line).expect(1);
        for part in evidence {
            run.says(part);
        }
    }

    append_commit(&mut mock.state().offsets_log[0], "shipping", 30, 2);
    session.run("profile @").expect(0);
    session.run(GATE).expect(0);
}

#[test]
fn the_loss_of_ids_on_a_follower_can_be_accepted_unless_their_transaction_is_open() {
    let (mock, session) = Mock::start();
    mock.state().settings = vec![("transactional.id.expiration.ms", "172800000")];
    mock.state().transaction_log.iter_mut().for_each(|partition| partition.follower_start = 5);

    for line in ["profile @", GATE] {
        mock.state().in_memory = Some(vec!["id-0-4", "id-1-5"]);
        let ways_out = ["1 transactional id (id-0-4)", "--accept-lost-ids PREFIX", "they expire, 2"];
        let run = session.run(line).expect(1);
        for part in ways_out {
            run.says(part);
        }

        session.run(&format!("{line} --accept-lost-ids other-")).expect(1);
        let accepting = format!("{line} --accept-lost-ids id-0");
        session.run(&accepting).expect(0).says("loses only the 1 transactional id that");

        mock.state().in_memory = Some(vec!["id-0-4", "id-0-open"]);
        session
            .run(&accepting)
            .expect(1)
            .says("1 transactional id (id-0-open)")
            .says("--accept-lost-ids id-0");
    }
}

#[test]
fn a_replica_that_does_not_tell_its_log_start_is_named_and_a_leaders_comes_from_the_mirror() {
    let (mock, session) = Mock::start();
    mock.state().log_start_errors = [NO_ERROR, TOPIC_AUTHORIZATION_FAILED];
    session.run("profile @").expect(0).says("the log start offsets (on broker 1: error 29");
    session.says(GATE, 0, "the log start offsets were not checked (on broker 1: error 29");

    let (mock, session) = without_start();
    mock.state().log_start_errors = [TOPIC_AUTHORIZATION_FAILED, TOPIC_AUTHORIZATION_FAILED];
    mock.state().in_memory = Some(vec!["idle"]);
    session.run("profile @").expect(1).says("1 offset of 1 group (idle)");
}

#[test]
fn a_setting_counts_although_only_the_follower_has_it() {
    // Each case has a setting, the leader's value, the follower's value, and the message.
    let cases = [
        ("retention.ms", "-1", "1000", "Retention deletes live records"),
        ("log.cleaner.threads", "1", "0", "log.cleaner.threads=0 on broker 1"),
        ("segment.bytes", "2000000", "1000", "Segments are too small"),
        (
            "transactional.id.expiration.ms",
            "9000",
            "10",
            "Broker 1 has transactional.id.expiration.ms=10 and broker 0",
        ),
        ("min.insync.replicas", "1", "2", "a leader change can stop writes to __transaction_state"),
    ];

    let (mock, session) = Mock::start();
    mock.state().transaction_log[1].elect(0);
    mock.state().settings = vec![("cleanup.policy", "compact,delete"), ("max.message.bytes", "1000000")];
    mock.state().settings.extend(cases.map(|(name, usual, ..)| (name, usual)));
    session.run("profile @").expect(0).says("The log is healthy.");

    for (name, _, value, expected) in cases {
        mock.state().own_settings = vec![(1, name, value)];
        session.run("profile @ --details --runs 0").expect(0).says(expected);
    }
}

#[test]
fn the_first_step_for_a_large_follower_is_a_restart_only_if_its_cleaner_is_off() {
    let cases = [
        ("log.cleaner.enable", "true", "replicaNotCompacted", "Wait for a compaction pass"),
        ("log.cleaner.enable", "false", "replicaNotCompacted", "restart only that broker"),
        ("min.cleanable.dirty.ratio", "0.9", "cleanerLagging", "min.cleanable.dirty.ratio=0.1"),
    ];
    for (name, value, cause, first_step) in cases {
        let (mock, session) = Mock::start();
        mock.state().partition_bytes = Some(2000);
        mock.state().replica_bytes.insert((1, 0), 800_000_000);
        mock.state().own_settings = vec![(1, name, value)];

        let finding = session.run("profile @ --runs 0 --format json").expect(0).json()["findings"][0].take();
        assert_eq!(finding["cause"], cause, "{name}={value}");
        assert!(finding["steps"][0].to_string().contains(first_step), "{finding}");
    }
}

#[test]
fn a_smaller_follower_is_charged_for_its_own_size_once_it_is_in_sync() {
    let (mock, session) = Mock::start();
    for _ in 0..180 {
        mock.state().transaction_log[0].append("id-0-0", Some(COMPLETE_COMMIT));
    }
    let leader_bytes = mock.state().transaction_log[0].bytes_from(0).len() as i64;
    mock.state().partition_bytes = Some(leader_bytes);
    mock.state().replica_bytes.insert((1, 0), leader_bytes / 4);

    for (lagging, expected) in [(None, leader_bytes / 4), (Some(1), leader_bytes)] {
        mock.state().lagging = lagging;
        let report = session.run("profile @ --partition 0 --runs 0 --format json").expect(0).json();
        let charged = report["kafka"]["takeovers"][0]["bytes"].as_i64().unwrap();
        assert!(charged.abs_diff(expected) <= 1, "{charged} instead of {expected}");
    }
}

#[test]
fn the_steps_for_offsets_cover_streams_groups_name_the_lost_metadata_and_end_with_both_coordinators() {
    let (mock, session) = without_start();
    session.run("profile @").expect(1).says("--all-groups --reset-offsets").says("kafka-streams-groups.sh");

    mock.state().in_memory = Some(vec!["idle", "idle-streams"]);
    let run = session.run("profile @").expect(1);
    run.says("--group=idle --describe")
        .says("--group=idle-streams --reset-offsets")
        .says("epochs and metadata");
    assert!(!run.text().contains("--coordinator"), "{}", run.text());
}

#[test]
fn earlier_offsets_of_a_repaired_log_are_complete_unless_it_was_loaded_since() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().in_memory = Some(vec!["shipping"]);
    mock.state().offsets_log[0].start = 500;
    mock.state().offsets_log[0].end = 500;
    append_commit(&mut mock.state().offsets_log[0], "shipping", 30, 1_700_000_000_000);
    append_commit(&mut mock.state().offsets_log[0], "shipping", 2, 1_700_000_002_000);

    let export = "offsets @ --group shipping --as-of 1700000001000 --format csv";
    // The commits have no topic id, and nothing else is in doubt.
    let run = session.run(export).expect(3);
    assert_eq!(run.text(), "orders,0,30\n");
    assert!(!run.stderr.contains("rows may be missing"), "{}", run.stderr);

    mock.state().offsets_log[0].elect(1);
    let run = session.run(export).expect(1);
    run.says("orders,0,30").says("an election since that time");
    assert!(!run.stderr.contains("profile"), "{}", run.stderr);
}

#[test]
fn a_gate_waits_for_a_replica_whose_log_start_fails_with_a_transient_error() {
    let (mock, session) = Mock::start();
    mock.state().log_start_errors = [NO_ERROR, UNKNOWN_SERVER_ERROR];
    let profile = session.run("profile @ --timeout 0s --runs 0 --format json").expect(0).json();
    assert_eq!(profile["verdict"]["level"], "warning");

    let mut gate = session.spawn(GATE);
    gate.wait_for("waiting: the log start offsets of __transaction_state were not checked on broker 1");
    mock.state().log_start_errors = [NO_ERROR, NO_ERROR];
    gate.finish().expect(0);
}

#[test]
fn a_broker_that_disowns_a_replica_is_asked_again_before_it_is_blamed() {
    let (mock, session) = Mock::start();
    mock.state().log_start_errors = [NO_ERROR, NOT_LEADER_OR_FOLLOWER];
    session.says(GATE, 0, "the log start offsets were not checked (on broker 1: the broker has not created");
    // One request as a replica and one as a consumer would be no retry.
    assert!(mock.requests(1, ApiKey::ListOffsets) > 2);
}

#[test]
fn a_log_start_is_read_from_a_broker_with_an_old_list_offsets_api() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().newest_version = Some((ApiKey::ListOffsets, 4));
    mock.state().in_memory = Some(vec!["shipping"]);
    append_commit(&mut mock.state().offsets_log[0], "shipping", 30, 1);
    mock.state().offsets_log[0].follower_start = 1;
    session.run(GATE).expect(1).says("__consumer_offsets-0, which begins at offset 1 on broker 1");
}
