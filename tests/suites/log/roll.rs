//! When a log rolls to a new segment, and the files that a roll leaves.

use redrive::Error;
use redrive::log::LogConfig;
use redrive::testing::Fault;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    self as harness, NOW, bases, bounds, every_batch, fill, follow, lead, lead_at, log_name, memory, on_disk,
    places, range, snapshots, timed,
};
use redrive_tests::logs::BatchSpec;

use crate::support::{NO_TIMESTAMP, new_logs};

const HOUR: i64 = 3_600_000;

fn hourly() -> LogConfig {
    LogConfig { segment_ms: HOUR, message_timestamp_after_max_ms: i64::MAX, ..every_batch() }
}

/// A record without a timestamp.
fn timeless() -> BatchSpec {
    timed(0, &[NO_TIMESTAMP])
}

#[test]
fn the_first_batch_decides_whether_a_segment_ages_by_timestamps_or_by_the_clock() {
    let late = NOW + HOUR + 1;
    // Each append has the record's timestamp and the time of the clock.
    for (case, appends, segments) in [
        ("an empty segment does not roll", &[(NO_TIMESTAMP, late)][..], 1),
        (
            "a clock segment.ms after the start does not roll",
            &[(NO_TIMESTAMP, NOW), (NO_TIMESTAMP, NOW + HOUR)],
            1,
        ),
        ("a later clock rolls", &[(NO_TIMESTAMP, NOW), (NO_TIMESTAMP, NOW + HOUR), (NO_TIMESTAMP, late)], 2),
        (
            "a timestamp does not roll a segment whose first batch has none",
            &[(NO_TIMESTAMP, late), (NO_TIMESTAMP, late), (NOW + 3 * HOUR, late)],
            2,
        ),
        ("the clock does not roll a segment with timestamps", &[(NOW, NOW), (NOW, late)], 1),
        ("a timestamp segment.ms after the first does not roll", &[(NOW, NOW), (NOW + HOUR, NOW)], 1),
        ("a later timestamp rolls", &[(NOW, NOW), (NOW + HOUR, NOW), (late, NOW)], 2),
    ] {
        for (_dir, log) in new_logs(&hourly()) {
            for &(timestamp, now) in appends {
                lead_at(&log, &timed(0, &[timestamp]), 0, now).expect("an append");
            }
            assert_eq!(log.segments_count(), segments, "{case}");
        }
    }
}

#[test]
fn an_empty_append_does_not_roll() {
    for (_dir, log) in new_logs(&hourly()) {
        lead(&log, &timeless());

        let request = harness::request(0, NOW + 3 * HOUR);
        assert!(log.append_as_leader(&mut [], &request).expect("nothing to do").is_none());
        assert!(log.append_as_follower(&[], 0, NOW + 3 * HOUR).expect("nothing to do").is_none());
        let none = log.append_as_coordinator([], 0, NOW + 3 * HOUR).expect("nothing to do");
        assert!(none.is_none());
        assert_eq!(log.segments_count(), 1);
        assert_eq!(log.log_end_offset(), Offset(1));
    }
}

#[test]
fn jitter_rolls_some_segments_early() {
    let mut rolled = 0;
    for _ in 0..64 {
        let log = memory().0.open(&LogConfig { segment_jitter_ms: HOUR / 2, ..hourly() });
        lead_at(&log, &timeless(), 0, NOW).expect("an append");
        lead_at(&log, &timeless(), 0, NOW + HOUR / 2).expect("an append");
        assert_eq!(log.segments_count(), 1, "no jitter is that large");

        lead_at(&log, &timeless(), 0, NOW + HOUR * 3 / 4).expect("an append");
        rolled += log.segments_count() - 1;
        if log.segments_count() == 1 {
            lead_at(&log, &timeless(), 0, NOW + HOUR + 1).expect("an append");
            assert_eq!(log.segments_count(), 2);
        }
    }

    // Each rolls with probability 1/2, so this fails with probability 2^-63.
    assert!((1..64).contains(&rolled), "{rolled} of 64");
}

#[test]
fn an_offset_too_far_from_the_base_offset_rolls() {
    for (_dir, log) in new_logs(&every_batch()) {
        for at in [0, 2_147_483_647, 2_147_483_648] {
            follow(&log, &[range(at, at)]);
        }
        assert_eq!(bases(&log), [0, 2_147_483_648]);
    }
}

#[test]
fn each_roll_writes_a_producer_snapshot() {
    let expected = [1, 2, 3];
    for (dir, log) in new_logs(&every_batch()) {
        for _ in 0..3 {
            fill(&log, 1);
            log.roll(NOW).expect("rolled");
        }
        assert_eq!(snapshots(&dir), expected);

        log.flush(Offset(i64::MAX)).expect("flushed");
        assert_eq!(snapshots(&dir), expected);
        assert_eq!(log.recovery_point(), log.log_end_offset());
    }
}

#[test]
fn a_failed_snapshot_sync_poisons_the_log_and_keeps_the_recovery_point() {
    let (dir, storage) = memory();
    let log = dir.open(&every_batch());
    fill(&log, 2);
    log.flush(Offset(1)).expect("flushed");
    let point = log.recovery_point();

    fill(&log, 1);
    storage.inject(dir.path(format!("{:020}.snapshot.tmp", 3)), Fault::Sync);
    assert!(matches!(log.roll(NOW), Err(Error::Io { .. })));
    assert_eq!(log.recovery_point(), point);
    assert!(snapshots(&dir).is_empty());

    let later = log.flush(Offset(3));
    assert!(matches!(later, Err(Error::Poisoned { .. })), "{later:?}");
    assert_eq!(log.recovery_point(), point);
}

#[test]
fn a_roll_trims_a_preallocated_segment() {
    for dir in places() {
        let config = LogConfig { preallocate: true, segment_bytes: 4096, ..every_batch() };
        let log = dir.open(&config);
        fill(&log, 2);
        let used = log.size();
        assert_eq!(dir.file(log_name(0)).len(), 4096);

        log.roll(NOW).expect("rolled");
        assert_eq!(dir.file(log_name(0)).len() as u64, used);
        assert_eq!(dir.file(log_name(2)).len(), 4096);
        assert_eq!(log.size(), used);

        fill(&log, 1);
        drop(log);
        // Recovery must not read the preallocated zeros as batches.
        let (log, report) = dir.open_unclean(&config);
        assert_eq!(log.log_end_offset(), Offset(3), "{report:?}");
        assert_eq!(bounds(&log), [(0, 0), (1, 1), (2, 2)]);
    }
}

#[test]
fn an_explicit_roll_of_an_empty_segment_does_nothing() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    assert!(!log.roll(NOW).expect("nothing to roll"));
    assert_eq!(log.segments_count(), 1);
    assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(0));
    assert_eq!(log.roll(NOW).ok(), Some(true));
    assert_eq!(log.segments_count(), 2);
}
