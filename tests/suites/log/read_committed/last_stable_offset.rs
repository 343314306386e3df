//! The last stable offset as the limit of `read_committed` reads. See `support` for the log notation.

use redrive::batch::Limits;
use redrive::log::{FetchLimits, Log, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, every_batch, follow, lead, lead_marker, memory, places, range,
    segments_of, timed, transactional,
};
use redrive_tests::logs::BatchSpec;

use super::support::{
    By, COMMITTED, Case, Open, READ, Read, Restart, UNCOMMITTED, Watermark, all_batches, append, bounds,
    check, consumed, fetch, forget_counts, offsets, replicate, replicated, restart, write_closed,
};
use crate::support::{ABORT, AT_LEAST_ONE, Abort, CLEAN_SHUTDOWN, aborts, new_logs};

#[test]
fn without_transactions_the_last_stable_offset_is_the_high_watermark() {
    check(Case {
        log: "n 0-1, n 2",
        index: &[],
        watermarks: &[
            Watermark { at: 0, stable: 0, uncommitted: Some(""), committed: Some("") },
            Watermark { at: 2, stable: 2, uncommitted: Some("0-1"), committed: Some("0-1") },
            Watermark { at: 3, stable: 3, uncommitted: Some("0-2"), committed: Some("0-2") },
        ],
        ..Case::default()
    });
}

#[test]
fn the_oldest_undecided_transaction_sets_the_last_stable_offset() {
    check(Case {
        log: "p1 0-4, n 5-7, p2 8-9, p1 10-13, n 14-15, p1 16-25, C(p1)@26, A(p2)@27",
        index: &[Abort { producer: 2, first: 8, marker: 27, stable: 28 }],
        watermarks: &[
            Watermark { at: 26, stable: 0, uncommitted: None, committed: None },
            Watermark { at: 27, stable: 8, uncommitted: None, committed: None },
            Watermark { at: 28, stable: 28, uncommitted: None, committed: None },
        ],
        ..Case::default()
    });
}

#[test]
fn no_read_returns_a_batch_at_or_above_its_limit() {
    let text = "p1 0-4, n 5-7, p2 8-9, p1 10-13, p3 14-16, n 17-18, p1 19-28, A(p1)@29, p2 30-35, p4 36-38, n 39-48, p3 49-57, C(p3)@58, p4 59-66, p2 67-73, A(p2)@74, n 75-84, p4 85-88, C(p4)@89";
    for (_dir, log) in new_logs(&every_batch()) {
        append(&log, text, By::Follower);
        log.update_high_watermark(Offset(75)).expect("an offset");

        let offsets = log.offsets();
        let limits = [
            (ReadUpTo::LogEnd, offsets.log_end_offset),
            (ReadUpTo::HighWatermark, offsets.high_watermark),
            (ReadUpTo::LastStable, offsets.last_stable_offset),
        ];
        assert_eq!(limits.map(|(_, limit)| limit.0), [90, 75, 36]);

        for (up_to, limit) in limits {
            for from in 0..=limit.0 {
                for bytes_max in [1, 200, 1 << 20] {
                    let read = log.read(Offset(from), bytes_max, up_to, AT_LEAST_ONE).expect("a read");
                    assert_eq!(read.bytes.is_empty(), from == limit.0, "from {from} up to {limit}");
                    let found = bounds(&read.bytes);
                    assert!(
                        found.iter().all(|(_, last)| *last < limit.0),
                        "{found:?} from {from} up to {limit}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_last_stable_offset_is_never_below_the_log_start() {
    for (_dir, log) in new_logs(&segments_of(3)) {
        append(&log, "p1 0, n 1..13", By::Follower);
        replicate(&log);
        assert_eq!(log.last_stable_offset(), Offset(0));

        for (log_start, stable) in [(5, 5), (8, 8)] {
            log.increment_log_start_offset(Offset(log_start)).expect("moved");
            assert_eq!(log.last_stable_offset(), Offset(stable));
        }

        assert!(log.delete_old_segments(NOW).expect("deleted").count() > 0);
        assert_eq!(log.last_stable_offset(), Offset(8));
    }
}

#[test]
fn a_truncated_transaction_no_longer_holds_back_the_last_stable_offset() {
    for (_dir, log) in new_logs(&every_batch()) {
        append(&log, "n 0, p1 1, p2 2, n 3", By::Leader);

        for (end, stable) in [(2, 1), (1, 1)] {
            log.truncate_to(Offset(end), NOW).expect("truncated");
            replicate(&log);
            assert_eq!(log.last_stable_offset(), Offset(stable));
        }
        assert!(log.ongoing_transactions().is_empty());
    }
}

#[test]
fn an_aborted_transaction_is_stable_after_any_restart() {
    for how in Restart::ALL {
        for (dir, log) in new_logs(&every_batch()) {
            append(&log, "p1 0, A(p1)@1", By::Leader);
            let log = restart(&dir, log, &every_batch(), how, None);
            replicate(&log);
            assert_eq!(log.last_stable_offset(), Offset(2));
            assert_eq!(log.producer_state().unwrap().first_unstable_offset(), None);
        }
    }
}

#[test]
fn consumer_lag_is_measured_to_the_last_stable_offset() {
    let log = replicated("n 0..9, p1 10, n 11..19");
    let fetch = fetch(&log, 4, 1, COMMITTED);
    let offsets = fetch.offsets;
    assert_eq!(offsets.last_stable_offset.0, 10);
    assert_eq!(offsets.high_watermark.0, 20);
    assert_eq!(offsets.last_stable_offset.0 - fetch.fetch_offset.0, 6);
    assert_eq!(
        consumed(&log, fetch.fetch_offset.0, COMMITTED).1,
        offsets.last_stable_offset.0,
        "a consumer reaches the last stable offset, so its lag is 0"
    );
}

#[test]
fn each_isolation_level_reads_up_to_its_own_limit() {
    check(Case {
        log: "n 0, p1 1, C(p1)@2, p2 3, A(p2)@4, p3 5, C(p3)@6, n 7, p4 8, n 9, n 10",
        index: &[Abort { producer: 2, first: 3, marker: 4, stable: 5 }],
        watermarks: &[
            Watermark { at: 0, stable: 0, uncommitted: Some(""), committed: Some("") },
            Watermark { at: 6, stable: 5, uncommitted: Some("0-1, 3, 5"), committed: Some("0-1") },
            Watermark { at: 7, stable: 7, uncommitted: Some("0-1, 3, 5"), committed: Some("0-1, 5") },
            Watermark {
                at: 10,
                stable: 8,
                uncommitted: Some("0-1, 3, 5, 7-9"),
                committed: Some("0-1, 5, 7"),
            },
        ],
        open: Some(&[Open { producer: 4, epoch: 0, first: 8 }]),
        ..Case::default()
    });
}

/// The log lists the transaction as open; it cannot know that the coordinator has ended it.
#[test]
fn data_written_after_its_marker_opens_a_hanging_transaction() {
    check(Case {
        log: "p7 0, A(p7)@1, p7 2",
        index: &[Abort { producer: 7, first: 0, marker: 1, stable: 2 }],
        stable_after: &[(2, 2)],
        open: Some(&[Open { producer: 7, epoch: 0, first: 2 }]),
        ..Case::default()
    });
}

#[test]
fn committed_reads_end_at_the_last_stable_offset() {
    check(Case {
        log: "n 0-4, p1 5, n 6-9",
        index: &[],
        stable_after: &[(9, 5)],
        reads: &[
            Read { from: 0, committed: "0-4", next: 5, uncommitted: Some("0-9"), ..READ },
            Read { from: 7, committed: "", next: 7, uncommitted: Some("7-9"), ..READ },
        ],
        open: Some(&[Open { producer: 1, epoch: 0, first: 5 }]),
        ..Case::default()
    });
}

/// See `concurrent` for a high watermark that moves during reads.
#[test]
fn a_transaction_and_later_records_are_hidden_until_its_marker_is_replicated() {
    check(Case {
        log: "p1 0, C(p1)@1, n 2",
        index: &[],
        watermarks: &[
            Watermark { at: 0, stable: 0, uncommitted: Some(""), committed: Some("") },
            Watermark { at: 1, stable: 0, uncommitted: Some("0"), committed: Some("") },
            Watermark { at: 2, stable: 2, uncommitted: Some("0"), committed: Some("0") },
            Watermark { at: 3, stable: 3, uncommitted: Some("0, 2"), committed: Some("0, 2") },
        ],
        ..Case::default()
    });
}

#[test]
fn timestamp_lookups_end_at_the_last_stable_offset() {
    for (_dir, log) in new_logs(&every_batch()) {
        for (offset, time) in (0..).zip([10, 20, 100]) {
            let batch = timed(offset, &[time]);
            let producer = BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence: 0, ..batch.clone() };
            follow(&log, &[if offset == 1 { transactional(producer) } else { batch }]);
        }
        replicate(&log);

        for (time, committed, uncommitted) in [(100, None, 2), (20, None, 1), (10, Some(0), 0)] {
            for (up_to, expected) in
                [(ReadUpTo::LastStable, committed), (ReadUpTo::HighWatermark, Some(uncommitted))]
            {
                let found = log.find_by_timestamp(time, up_to, &Limits::default()).expect("a search");
                assert_eq!(found.map(|found| found.offset.0), expected, "{up_to:?}, {time}");
            }
        }
    }
}

#[test]
fn a_partly_truncated_transaction_stays_open_until_all_of_it_is_truncated() {
    for (_dir, log) in new_logs(&every_batch()) {
        append(&log, "p1 0-2, p1 3-4", By::Leader);
        log.update_high_watermark(Offset(3)).expect("an offset");

        for (target, stable, end) in [(3, 0, 3), (0, 0, 0)] {
            assert!(log.truncate_to(Offset(target), NOW).expect("truncated"));
            let offsets = log.offsets();
            assert_eq!(offsets.last_stable_offset.0, stable);
            assert_eq!(offsets.log_end_offset.0, end);
        }
        assert!(log.ongoing_transactions().is_empty());

        assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(0));
        assert_eq!(log.last_stable_offset(), Offset(0));
        replicate(&log);
        assert_eq!(log.last_stable_offset().0, 1);
    }
}

/// A log start offset in the middle of the records 0 to 9.
const LOG_START: i64 = 5;

/// Writes and replicates `text`, and then moves the log start offset to [`LOG_START`].
fn with_moved_start(dir: &Fixture, text: &str) -> Log {
    let log = dir.open(&every_batch());
    append(&log, text, By::Leader);
    replicate(&log);
    assert!(log.increment_log_start_offset(Offset(LOG_START)).expect("moved"));
    log
}

/// A new replica that has fetched from [`LOG_START`].
fn replica_of(leader: &Log) -> Log {
    let read = leader.read(Offset(LOG_START), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
    let replica = memory().0.open(&every_batch());
    replica.truncate_fully_and_start_at(Offset(LOG_START), None, NOW).expect("emptied");
    replica.append_as_follower(&read.bytes, 0, NOW).expect("an append").expect("a batch");
    replicate(&replica);
    replica
}

#[test]
fn an_abort_hides_a_transaction_that_began_below_the_log_start() {
    let stable_while_open = LOG_START;
    let stable_after_abort = 11;

    // One batch that contains the log start offset, or one batch per record.
    for text in ["p1 0-9", "p1 0..9"] {
        for dir in places() {
            let log = with_moved_start(&dir, text);
            assert_eq!(log.last_stable_offset().0, stable_while_open);

            lead_marker(&log, 1, 0, ABORT);
            replicate(&log);
            assert_eq!(log.last_stable_offset().0, stable_after_abort);
            assert_eq!(aborts(&log), [Abort { producer: 1, first: 0, marker: 10, stable: 11 }]);
            for from in LOG_START..stable_after_abort {
                assert_eq!(consumed(&log, from, COMMITTED), (vec![], stable_after_abort));
            }
        }
    }
}

#[test]
fn a_replica_gets_the_whole_batch_at_the_log_start_and_serves_the_same_records() {
    for dir in places() {
        let leader = with_moved_start(&dir, "n 0-9");
        let replica = replica_of(&leader);
        assert_eq!(replica.log_start_offset(), Offset(0));
        assert_eq!(replica.log_end_offset(), Offset(10));

        for log in [leader, replica] {
            for isolation in [COMMITTED, UNCOMMITTED] {
                assert_eq!(consumed(&log, LOG_START, isolation), (offsets("5-9"), 10));
            }
        }
    }
}

#[test]
fn a_fetch_from_a_view_below_the_log_start_is_empty_instead_of_failing() {
    for dir in places() {
        let leader = with_moved_start(&dir, "n 0-9");
        let replica = replica_of(&leader);
        replica.increment_log_start_offset(Offset(LOG_START)).expect("moved");

        for log in [leader, replica] {
            let below = log
                .view()
                .fetch(Offset(LOG_START - 1), &FetchLimits::default(), UNCOMMITTED)
                .expect("a fetch");
            assert!(below.bytes.is_empty());
        }
    }
}

#[test]
fn an_open_transaction_holds_back_the_last_stable_offset_after_any_restart() {
    let stable_while_open = 0;
    let stable_after_abort = 11;
    for how in Restart::ALL {
        for dir in places() {
            let log = dir.open(&every_batch());
            append(&log, "p1 0, n 1..9", By::Leader);
            replicate(&log);

            let log = restart(&dir, log, &every_batch(), how, None);
            assert_eq!(log.last_stable_offset().0, stable_while_open);
            assert_eq!(log.producer_state().unwrap().first_undecided_offset(), Some(Offset(0)));
            assert_eq!(consumed(&log, 0, COMMITTED), (vec![], 0));

            lead_marker(&log, 1, 0, ABORT);
            replicate(&log);
            assert_eq!(log.last_stable_offset().0, stable_after_abort, "{how:?}");
            assert_eq!(aborts(&log), [Abort { producer: 1, first: 0, marker: 10, stable: 11 }], "{how:?}");
            let committed = offsets("1-9");
            assert_eq!(consumed(&log, 0, COMMITTED), (committed, stable_after_abort), "{how:?}");
        }
    }
}

#[test]
fn an_unreplicated_marker_stays_undecided_after_truncation_and_restart() {
    let text = "p1 0-1, C(p1)@2, p2 3, A(p2)@4 | n 5, n 6";
    let end = 6;
    for (high_watermark, stable) in [(1, 0), (2, 0), (3, 3), (4, 3), (5, 5)] {
        for (dir, log) in new_logs(&every_batch()) {
            append(&log, text, By::Leader);
            log.update_high_watermark(Offset(high_watermark)).expect("an offset");
            assert_eq!(log.last_stable_offset().0, stable, "{high_watermark}");

            assert!(log.truncate_to(Offset(end), NOW).expect("truncated"));
            assert_eq!(log.last_stable_offset().0, stable, "{high_watermark}, truncated");

            let mut log = log;
            for how in Restart::ALL {
                log = restart(&dir, log, &every_batch(), how, None);
                assert_eq!(log.last_stable_offset().0, stable, "{high_watermark}, {how:?}");
            }
        }
    }
}

/// Compaction removed an expired producer's aborted transaction and its marker, but an old snapshot lists it as open.
#[test]
fn a_transaction_removed_by_compaction_is_not_open() {
    for dir in places() {
        write_closed(&dir, &every_batch(), "p1 0 | n 1, A(p1)@2 | n 3");

        // Only the snapshot from before the marker remains.
        assert_eq!(harness::snapshots(&dir), [1, 3, 4]);
        for newer in [3, 4] {
            dir.remove(format!("{newer:020}.snapshot"));
        }

        // The first two segments become what the cleaner would leave.
        dir.remove(format!("{:020}.txnindex", 1));
        forget_counts(&dir);
        dir.put(harness::log_name(0), b"");
        dir.put(harness::log_name(1), &all_batches("n 1")[0].encode());
        for base in [0, 1] {
            dir.put(harness::index_name(base), b"");
        }

        let (log, report) = dir.open_as(&every_batch(), &harness::state(CLEAN_SHUTDOWN));
        assert_eq!(report.producers.snapshot, Some(Offset(1)));
        replicate(&log);
        assert!(log.ongoing_transactions().is_empty());
        assert_eq!(log.last_stable_offset(), Offset(4));
        assert_eq!(consumed(&log, 0, COMMITTED), (vec![1, 3], 4));
    }
}
