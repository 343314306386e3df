//! A log's leader epochs through appends, retention, truncation and recovery.
//!
//! An epoch entry is written as `[epoch, start offset]`.

use redrive::Error;
use redrive::log::{Log, LogConfig, RecoveryReason};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, epochs, every_batch, fill, follow, lead_at, on_disk, places, range, segments_of, state,
};
use redrive_tests::vectors;

use crate::support::{CRASH, new_logs, shut_down};

#[test]
fn appending_a_legacy_message_clears_the_leader_epochs() {
    let legacy = vectors::named("recovery_cases", "legacy");
    let bytes = vectors::bytes(legacy, "hex").expect("messages");
    for (dir, log) in new_logs(&every_batch()) {
        follow(&log, &[range(0, 2)]);
        assert_eq!(epochs(&log), [[0, 0]]);

        log.append_as_follower(&bytes, 0, NOW).expect("an append").expect("messages");
        assert_eq!(log.log_end_offset(), Offset(5));
        assert!(epochs(&log).is_empty());
        assert_eq!(dir.file("leader-epoch-checkpoint"), b"0\n0\n");
    }
}

/// A log of one-record batches whose epochs began at these offsets.
fn with_epochs(dir: &Fixture, config: &LogConfig, given: &[[i64; 2]], end: i64) -> Log {
    let log = dir.open(config);
    let [_, start] = given[0];
    if start > 0 {
        log.truncate_fully_and_start_at(Offset(start), None, NOW).expect("restarted");
    }

    for at in start..end {
        let [epoch, _] = *given.iter().rfind(|[_, epoch_start]| *epoch_start <= at).expect("an epoch");
        lead_at(&log, &range(0, 0), epoch as i32, NOW).expect("an append");
    }
    assert_eq!(epochs(&log), given);
    log
}

#[test]
fn deleting_a_segment_removes_the_epochs_of_its_records() {
    // The deleted segment has the offsets 0 to 4.
    for (case, before, after) in [
        ("an epoch that ends in it is removed", &[[0, 0], [1, 5], [2, 10]], &[[1, 5], [2, 10]][..]),
        ("an epoch that continues starts later", &[[0, 0], [1, 7], [2, 10]], &[[0, 5], [1, 7], [2, 10]]),
    ] {
        for dir in places() {
            let log = with_epochs(&dir, &segments_of(5), before, 15);
            log.update_high_watermark(Offset(15)).expect("an offset");
            assert!(log.increment_log_start_offset(Offset(5)).expect("moved"));
            assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
            assert_eq!(epochs(&log), after, "{case}");

            shut_down(log);
            assert_eq!(epochs(&dir.open(&segments_of(5))), after, "{case}, after a restart");
        }
    }
}

#[test]
fn truncation_removes_later_epochs_from_the_cache_and_the_checkpoint() {
    for dir in places() {
        let log = with_epochs(&dir, &segments_of(7), &[[0, 0], [1, 10], [2, 16]], 20);
        for (target, left) in [(20, 3), (11, 2), (10, 1), (0, 0)] {
            log.truncate_to(Offset(target), NOW).expect("truncated");
            assert_eq!(epochs(&log).len(), left, "{target}");

            // The second line of the checkpoint is the number of entries.
            let file = String::from_utf8(dir.file("leader-epoch-checkpoint")).expect("text");
            assert_eq!(file.lines().nth(1), Some(&*left.to_string()), "{file}");
        }
    }
}

#[test]
fn deleting_all_segments_keeps_the_latest_epoch_at_the_log_end() {
    for dir in places() {
        let log = with_epochs(&dir, &segments_of(10), &[[0, 40], [1, 90]], 100);
        let end = log.log_end_offset();
        log.roll(NOW).expect("rolled");
        log.update_high_watermark(end).expect("an offset");
        log.increment_log_start_offset(end).expect("moved");
        assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 6);
        assert_eq!(epochs(&log), [[1, 100]]);
    }
}

#[test]
fn recovery_restores_epochs_that_the_checkpoint_lost() {
    for dir in places() {
        let log = with_epochs(&dir, &segments_of(4), &[[0, 0], [3, 4], [7, 9]], 12);
        shut_down(log);

        dir.put("leader-epoch-checkpoint", b"0\n1\n0 0\n");
        let (log, report) = dir.open_unclean(&segments_of(4));
        assert_eq!(epochs(&log), [[0, 0], [3, 4], [7, 9]]);
        assert!(report.epochs_changed);
        assert!(!report.lost_records());
        assert!(report.segments.iter().all(|segment| segment.why == RecoveryReason::Unclean));
    }
}

#[test]
fn an_empty_epoch_checkpoint_is_rebuilt_and_a_malformed_one_fails_the_open() {
    let name = "leader-epoch-checkpoint";

    // The file has a version, the number of entries, and a line for each entry.
    for (content, loads) in
        [("", true), ("0\n0\n", true), ("0\n3\n0 0\n", false), ("0\n1\n0", false), ("0\n1\nx 0\n", false)]
    {
        for (dir, log) in new_logs(&segments_of(4)) {
            for at in 0..10 {
                lead_at(&log, &range(0, 0), at / 5, NOW).expect("an append");
            }
            drop(log);

            dir.put(name, content.as_bytes());
            let before = dir.files();
            match dir.try_open(&segments_of(4), &state(CRASH)) {
                Ok((log, _)) => {
                    assert!(loads, "{content:?} was accepted");
                    assert_eq!(epochs(&log), [[0, 0], [1, 5]], "{content:?}");
                    assert_eq!(dir.file(name), b"0\n2\n0 0\n1 5\n");
                }
                Err(Error::Checkpoint { path, .. }) => {
                    assert!(!loads, "{content:?}");
                    assert!(path.ends_with(name), "{content:?}");
                    assert_eq!(dir.files(), before, "{content:?}");
                }
                Err(other) => panic!("{content:?}: {other}"),
            }
        }
    }
}

#[test]
fn an_assigned_epoch_without_records_is_the_latest() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    fill(&log, 2);
    assert_ne!(log.leader_epochs().latest_epoch(), Some(2));

    assert!(log.assign_leader_epoch(2).expect("assigned"));
    assert!(!log.assign_leader_epoch(2).expect("known"));
    let latest = log.leader_epochs();
    let latest = latest.entries().last().expect("an entry");
    assert_eq!(latest.epoch, 2);
    assert_eq!(latest.start_offset, Offset(2));

    assert!(log.assign_leader_epoch(-1).is_err());
    assert!(!log.is_poisoned());
}

#[test]
fn truncation_at_or_above_the_log_end_removes_an_epoch_without_records() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    fill(&log, 3);
    let before = log.leader_epochs();

    for target in [3, 9] {
        log.assign_leader_epoch(7).expect("assigned");
        assert_ne!(log.leader_epochs(), before);
        assert!(!log.truncate_to(Offset(target), NOW).expect("nothing removed"));
        assert_eq!(log.leader_epochs(), before);
        assert_eq!(log.log_end_offset(), Offset(3));
    }
}
