//! `probe` and its gate after repeated elections, when a group coordinator's answer can precede its load.
//!
//! A broker that is elected, resigns and is elected again during one load can answer from an empty coordinator. That
//! takes three leader epochs, or two after a crash. The gate then distrusts the answer, and waits for a second load.
//! For a partition of more than one read of the loader (5 MiB), it also tries to compare the answer with the last commit.

use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;

use super::mock::{Mock, Partition};
use super::protocol::{COORDINATOR_LOAD_IN_PROGRESS, NO_ERROR, NO_LEADER};
use crate::offsets_log::OffsetsLog;

#[test]
fn only_a_group_window_with_several_elections_is_uncertain() {
    for (leaders, is_uncertain) in [(&[1][..], false), (&[NO_LEADER, 1], true), (&[1, 0, 1], true)] {
        let (mock, session) = Mock::with_both_coordinators();
        let wait_for_polls = || {
            for key in [ApiKey::OffsetFetch, ApiKey::DescribeTransactions].repeat(2) {
                mock.wait_for_requests(1, key);
            }
        };
        let mut probe = session.spawn("probe @ --interval 10ms --format json");
        probe.wait_for("probing");

        // Partition 0 of both topics loads during the elections.
        {
            let state = &mut *mock.state();
            for partition in [&mut state.transaction_log[0], &mut state.offsets_log[0]] {
                partition.error = COORDINATOR_LOAD_IN_PROGRESS;
                leaders.iter().for_each(|leader| partition.elect(*leader));
            }
        }
        mock.wait_for_requests(0, ApiKey::Metadata);
        wait_for_polls();

        mock.state().transaction_log[0].error = NO_ERROR;
        mock.state().offsets_log[0].error = NO_ERROR;
        wait_for_polls();

        let report = probe.stop(Signal::SIGINT).expect(0).json();
        for (topic, expected) in [("__transaction_state", false), ("__consumer_offsets", is_uncertain)] {
            let mut windows = report["windows"].as_array().unwrap().iter();
            let window = windows.find(|window| window["topic"] == topic && window["partition"] == 0).unwrap();
            assert_eq!(window["uncertain"], expected, "{report}");
        }
    }
}

#[test]
fn a_gate_that_starts_during_a_load_waits_longer_if_several_elections_followed_the_last_write() {
    // The current epoch is 7, so only the last case has three elections since the write.
    for (written_epoch, is_distrusted) in [(6, false), (5, false), (4, true)] {
        let (mock, session) = Mock::with_both_coordinators();
        mock.state().partition_bytes = Some(2000);
        mock.state().offsets_log[0].epoch = 7;
        mock.state().offsets_log[0].written_epoch = Some(written_epoch);
        mock.state().offsets_log[0].error = COORDINATOR_LOAD_IN_PROGRESS;

        let mut gate = session.spawn("probe @ --interval 10ms --stable-for 0s --wait-for serving");
        gate.wait_for("(COORDINATOR_LOAD_IN_PROGRESS)");
        mock.state().offsets_log[0].error = NO_ERROR;
        let run = gate.finish().expect(0);
        assert_eq!(run.stderr.contains("a possible second load"), is_distrusted, "{}", run.stderr);
        assert_eq!(run.text().contains("uncertain"), is_distrusted, "{}", run.text());
    }
}

#[test]
fn a_gate_that_has_missed_the_start_of_a_load_waits_according_to_its_size() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().partition_bytes = Some(600_000_000);
    mock.state().offsets_log[0].epoch = 7;
    mock.state().offsets_log[0].written_epoch = Some(4);
    mock.state().offsets_log[0].error = COORDINATOR_LOAD_IN_PROGRESS;

    let mut gate = session.spawn("probe @ --interval 10ms --stable-for 0s --wait-for serving");
    mock.wait_for_requests(0, ApiKey::OffsetFetch);
    mock.state().offsets_log[0].error = NO_ERROR;
    // The wait is 2 min, and counts down.
    gate.wait_for("the state must last 1 min ");
}

#[test]
fn an_idle_partition_beside_a_busy_one_is_in_doubt_only_if_it_is_large() {
    for (idle_bytes, is_distrusted) in [(300_000, false), (6_000_000, true)] {
        let (mock, session) = Mock::start();
        let written_in = |epoch| Partition {
            epoch: 20,
            written_epoch: Some(epoch),
            error: COORDINATOR_LOAD_IN_PROGRESS,
            ..Partition::default()
        };
        // Partition 0 is busy, and partition 1 has been idle for 17 epochs.
        mock.state().offsets_log = vec![written_in(19), written_in(3)];
        mock.state().partition_bytes = Some(700_000_000);
        mock.state().replica_bytes.insert((0, 1), idle_bytes);

        let gate = session.spawn("probe @ --interval 10ms --stable-for 0s --wait-for serving");
        mock.wait_for_requests(0, ApiKey::OffsetFetch);
        mock.state().offsets_log.iter_mut().for_each(|partition| partition.error = NO_ERROR);
        let run = gate.finish().expect(0);
        assert_eq!(run.stderr.contains("a possible second load"), is_distrusted, "{}", run.stderr);
        run.warns("a last commit could not be read");
    }
}

#[test]
fn a_gate_stays_closed_while_a_coordinator_lacks_the_last_commit_in_its_log() {
    let (mock, session) = Mock::start();
    let partition = |log: &OffsetsLog, error| Partition {
        batches: log.segments.concat(),
        end: log.end,
        error,
        ..Partition::default()
    };
    // The mock's coordinator answers with offset 30.
    let mut log = OffsetsLog::at(0);
    log.commit("billing", 1, 31);
    mock.state().offsets_log = vec![partition(&log, COORDINATOR_LOAD_IN_PROGRESS)];
    mock.state().in_memory = Some(vec!["billing"]);
    mock.state().partition_bytes = Some(10_000_000);

    let mut gate = session.spawn("probe @ --interval 10ms --stable-for 0s --wait-for serving");
    mock.wait_for_requests(0, ApiKey::OffsetFetch);
    mock.state().offsets_log[0].error = NO_ERROR;
    gate.wait_for("__consumer_offsets-0 answers without the last commit");
    gate.wait_for("(COORDINATOR_LOAD_IN_PROGRESS)");

    // A coordinator does not serve a commit of an open transaction.
    log.commit("billing", 1, 30);
    log.producer_id = Some(7);
    log.commit("billing", 1, 99);
    mock.state().offsets_log[0] = partition(&log, NO_ERROR);
    gate.finish().expect(0);
}

#[test]
fn a_gate_that_cannot_read_the_last_commit_waits_after_two_epochs() {
    for (written_epoch, is_distrusted) in [(6, false), (5, true)] {
        let (mock, session) = Mock::start();
        mock.state().offsets_log = vec![Partition {
            epoch: 7,
            written_epoch: Some(written_epoch),
            error: COORDINATOR_LOAD_IN_PROGRESS,
            ..Partition::default()
        }];
        mock.state().partition_bytes = Some(6_000_000);

        let gate = session.spawn("probe @ --interval 10ms --stable-for 0s --wait-for serving");
        mock.wait_for_requests(0, ApiKey::OffsetFetch);
        mock.state().offsets_log[0].error = NO_ERROR;
        let run = gate.finish().expect(0);
        assert_eq!(run.stderr.contains("a possible second load"), is_distrusted, "{}", run.stderr);
    }
}
