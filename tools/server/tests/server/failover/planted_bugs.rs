//! The [checker](super::checker) must report each kind of violation that is planted in a correct history.

use redrive_tests::logs::reseal;

use super::checker::{History, Violation};
use super::cluster::{Cluster, MARKER_BYTES};
use super::workload::{Decision, Writer};

// The values of three of the history's five transactions.
const FIRST_COMMITTED: &str = "billing-0 000000";
const ABORTED: &str = "billing-0 000003";
const LAST_COMMITTED: &str = "billing-0 000004";

#[test]
fn the_checker_finds_planted_bugs() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(5);
    let history = History::collect(&mut cluster, [writer]);
    assert_eq!(history.check(), Ok(()));

    assert_wrong_logs_are_found(&history);
    assert_wrong_answers_to_clients_are_found(&history);
}

fn assert_wrong_logs_are_found(history: &History) {
    /// The byte of a marker's batch that tells COMMIT from ABORT.
    const MARKER_TYPE: usize = 69;

    let marker = last_marker_position(&history.logs[0][0]);
    let aborted_in_one_partition = plant_in_partition_0(history, |log| {
        log[marker + MARKER_TYPE] ^= 1;
        reseal(&mut log[marker..marker + MARKER_BYTES]);
    });
    assert_eq!(aborted_in_one_partition, Violation::NotExactlyOnce);

    let written_twice = plant_in_partition_0(history, |log| log.extend_from_within(..));
    assert_eq!(written_twice, Violation::NotExactlyOnce);

    let missing_marker = plant_in_partition_0(history, |log| log.truncate(marker));
    assert_eq!(missing_marker, Violation::Hanging);

    let never_completed = plant(history, |copy| copy.states.push("PrepareCommit"));
    assert_eq!(never_completed, Violation::Hanging);

    let one_short_replica = plant(history, |copy| copy.logs[2][1].truncate(1));
    assert_eq!(one_short_replica, Violation::ReplicasDiffer);
}

fn assert_wrong_answers_to_clients_are_found(history: &History) {
    let never_acknowledged = plant(history, |copy| copy.acknowledgements.clear());
    assert_eq!(never_acknowledged, Violation::UncommittedVisible);

    let acknowledge = |value: &str, decision| {
        plant(history, |copy| _ = copy.acknowledgements.insert(value.into(), decision))
    };
    assert_eq!(acknowledge(FIRST_COMMITTED, Decision::Abort), Violation::UncommittedVisible);
    assert_eq!(acknowledge(ABORTED, Decision::Commit), Violation::Lost(vec![ABORTED.into()]));

    let aborted_value_read = plant(history, |copy| copy.consumed[1].push(ABORTED.into()));
    assert_eq!(aborted_value_read, Violation::WrongRead);
}

/// Changes a copy of the history, and returns the violation that the checker finds in it.
fn plant(history: &History, change: impl FnOnce(&mut History)) -> Violation {
    let mut copy = history.clone();
    change(&mut copy);
    copy.check().unwrap_err()
}

/// Like [`plant`], with the same change in every replica of partition 0, so that the replicas stay equal.
fn plant_in_partition_0(history: &History, change: impl Fn(&mut Vec<u8>)) -> Violation {
    plant(history, |copy| {
        for logs in &mut copy.logs {
            change(&mut logs[0]);
        }
    })
}

/// The last marker follows the last value and the one byte of that record's header count.
fn last_marker_position(log: &[u8]) -> usize {
    let value = LAST_COMMITTED.as_bytes();
    let value_start = log.windows(value.len()).position(|bytes| bytes == value).unwrap();
    value_start + value.len() + 1
}
