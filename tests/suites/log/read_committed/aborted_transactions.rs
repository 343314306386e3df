//! Reads that skip aborted transactions. See `support` for the log notation.

use redrive::log::LogConfig;
use redrive::testing::MemoryStorage;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    self as harness, NOW, every_batch, lead, lead_marker, memory, places, range, transactional,
};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};

use super::support::{
    By, COMMITTED, Case, Listed, Open, P1_FROM_0, READ, Read, Restart, UNCOMMITTED, all_batches, append,
    check, consumed, delivered, fetch, offsets, replicate, replicated, restart, write_closed,
};
use crate::support::{ABORT, Abort};

#[test]
fn a_committed_transaction_is_delivered() {
    check(Case {
        log: "p1 0-1, p1 2, C(p1)@3",
        index: &[],
        reads: &[Read { committed: "0-2", next: 4, uncommitted: Some("0-2"), aborted: Some(&[]), ..READ }],
        ..Case::default()
    });
}

#[test]
fn only_committed_records_of_interleaved_producers_are_delivered() {
    check(Case {
        log: "p1 0-1, p2 2, C(p1)@3, p2 4, A(p2)@5, p1 6, p2 7, p1 8, A(p1)@9, C(p2)@10",
        index: &[
            Abort { producer: 2, first: 2, marker: 5, stable: 6 },
            Abort { producer: 1, first: 6, marker: 9, stable: 7 },
        ],
        stable_after: &[(1, 0), (2, 0), (3, 2), (5, 6), (6, 6), (7, 6), (9, 7), (10, 11)],
        reads: &[Read {
            committed: "0-1, 7",
            next: 11,
            uncommitted: Some("0-2, 4, 6-8"),
            aborted: Some(&[Listed { producer: 2, first: 2 }, Listed { producer: 1, first: 6 }]),
            ..READ
        }],
        ..Case::default()
    });
}

#[test]
fn a_read_from_inside_a_batch_skips_its_earlier_records() {
    check(Case {
        log: "n 0-9, n 10",
        index: &[],
        reads: &[
            Read { from: 5, committed: "5-10", next: 11, uncommitted: Some("5-10"), ..READ },
            Read { from: 9, batches: Some(1), committed: "9", next: 10, ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn consecutive_transactions_of_one_producer_are_filtered_separately() {
    const BOTH: &[Listed] = &[Listed { producer: 7, first: 0 }, Listed { producer: 7, first: 7 }];
    const SECOND: &[Listed] = &[Listed { producer: 7, first: 7 }];
    check(Case {
        log: "p7 0-2, A(p7)@3, p7 4-5, C(p7)@6, p7 7, A(p7)@8, p7 9",
        index: &[
            Abort { producer: 7, first: 0, marker: 3, stable: 4 },
            Abort { producer: 7, first: 7, marker: 8, stable: 9 },
        ],
        stable_after: &[(9, 9)],
        reads: &[
            Read {
                committed: "4-5",
                next: 9,
                uncommitted: Some("0-2, 4-5, 7, 9"),
                aborted: Some(BOTH),
                ..READ
            },
            Read { from: 4, committed: "4-5", next: 9, aborted: Some(SECOND), ..READ },
            Read { from: 1, committed: "4-5", next: 9, aborted: Some(BOTH), ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn abort_markers_without_data_hide_nothing() {
    check(Case {
        log: "A(p1)@0, n 1, A(p1)@2, p1 3-4, C(p1)@5",
        index: &[],
        stable_after: &[(0, 1), (1, 2), (2, 3), (4, 3), (5, 6)],
        reads: &[Read { from: 0, committed: "1, 3-4", next: 6, aborted: Some(&[]), ..READ }],
        ..Case::default()
    });
}

#[test]
fn a_repeated_abort_marker_adds_no_index_entry() {
    check(Case {
        log: "p1 0-1, A(p1)@2, A(p1)@3, p1 4-5, C(p1)@6",
        index: &[Abort { producer: 1, first: 0, marker: 2, stable: 3 }],
        reads: &[Read { from: 0, committed: "4-5", next: 7, aborted: Some(P1_FROM_0), ..READ }],
        ..Case::default()
    });
}

#[test]
fn an_aborted_transaction_is_filtered_when_its_marker_is_in_a_later_segment() {
    const LISTED: &[Listed] = &[Listed { producer: 5, first: 10 }];
    check(Case {
        log: "p5 10, n 11-49 | n 50-59, n 60-99, p5 100, n 101-109, n 110-112, n 113-119 | n 120-149, A(p5)@150",
        index: &[Abort { producer: 5, first: 10, marker: 150, stable: 151 }],
        reads: &[
            Read {
                from: 60,
                batches: Some(3),
                committed: "60-99, 101-109",
                next: 110,
                aborted: Some(LISTED),
                ..READ
            },
            Read { from: 60, committed: "60-99, 101-149", next: 151, aborted: Some(LISTED), ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn a_fetch_that_ends_before_the_abort_marker_lists_the_transaction() {
    check(Case {
        log: "p1 0-2, A(p1)@3",
        index: &[Abort { producer: 1, first: 0, marker: 3, stable: 4 }],
        reads: &[
            Read { batches: Some(1), committed: "", next: 3, aborted: Some(P1_FROM_0), ..READ },
            Read { from: 3, batches: Some(1), committed: "", next: 4, aborted: Some(P1_FROM_0), ..READ },
            Read { from: 4, batches: Some(1), committed: "", next: 4, aborted: Some(&[]), ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn aborted_transactions_at_the_start_of_a_segment_are_filtered_from_any_offset() {
    check(Case {
        log: "n 0, n 1 | p1 2, A(p1)@3, p2 4, A(p2)@5, n 6",
        index: &[
            Abort { producer: 1, first: 2, marker: 3, stable: 4 },
            Abort { producer: 2, first: 4, marker: 5, stable: 6 },
        ],
        reads: &[
            Read {
                from: 2,
                committed: "6",
                next: 7,
                aborted: Some(&[Listed { producer: 1, first: 2 }, Listed { producer: 2, first: 4 }]),
                ..READ
            },
            Read { from: 0, committed: "0-1, 6", next: 7, ..READ },
            Read { from: 1, committed: "1, 6", next: 7, ..READ },
            Read { from: 3, committed: "6", next: 7, ..READ },
            Read { from: 4, committed: "6", next: 7, ..READ },
            Read { from: 5, committed: "6", next: 7, ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn a_transaction_that_encloses_the_fetched_range_is_listed() {
    check(Case {
        log: "p1 0 | n 10..19 | A(p1)@20",
        index: &[Abort { producer: 1, first: 0, marker: 20, stable: 21 }],
        reads: &[
            Read { batches: Some(1), committed: "", next: 1, aborted: Some(P1_FROM_0), ..READ },
            Read { from: 0, committed: "10-19", next: 21, ..READ },
        ],
        ..Case::default()
    });
    check(Case {
        log: "p1 0, n 1..4, p2 5-6, A(p2)@7, n 8, A(p1)@9",
        index: &[
            Abort { producer: 2, first: 5, marker: 7, stable: 0 },
            Abort { producer: 1, first: 0, marker: 9, stable: 10 },
        ],
        reads: &[
            Read { batches: Some(4), committed: "1-3", next: 4, aborted: Some(P1_FROM_0), ..READ },
            Read { from: 0, committed: "1-4, 8", next: 10, ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn an_abort_between_two_commits_of_a_producer_hides_only_its_own_records() {
    const LISTED: &[Listed] = &[Listed { producer: 1, first: 3 }];
    check(Case {
        log: "p1 1, C(p1)@2, p1 3, A(p1)@4, p1 5, C(p1)@6",
        index: &[Abort { producer: 1, first: 3, marker: 4, stable: 5 }],
        reads: &[
            Read { from: 1, committed: "1, 5", next: 7, aborted: Some(LISTED), ..READ },
            Read { from: 2, committed: "5", next: 7, aborted: Some(LISTED), ..READ },
            Read { from: 3, committed: "5", next: 7, aborted: Some(LISTED), ..READ },
            Read { from: 4, committed: "5", next: 7, aborted: Some(LISTED), ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn aborted_batches_are_skipped_with_any_codec() {
    let text = "p1 0-49 ONE, A(p1)@50, p2 51-100 OTHER, C(p2)@101";
    for one in Codec::ALL {
        for other in Codec::ALL {
            let name = |codec: Codec| format!("{codec:?}").to_lowercase();
            let log = replicated(&text.replace("ONE", &name(one)).replace("OTHER", &name(other)));
            let expected = (offsets("51-100"), 102);
            assert_eq!(consumed(&log, 0, COMMITTED), expected, "{one:?}, {other:?}");

            // From the middle of either batch.
            for from in [25, 75] {
                let expected: Vec<i64> =
                    expected.0.iter().copied().filter(|offset| *offset >= from).collect();
                assert_eq!(consumed(&log, from, COMMITTED).0, expected, "{one:?}, {other:?}, from {from}");
            }
        }
    }
}

#[test]
fn uncommitted_reads_are_not_filtered() {
    check(Case {
        log: "p1 0, A(p1)@1, p2 2, n 3",
        index: &[Abort { producer: 1, first: 0, marker: 1, stable: 2 }],
        stable_after: &[(3, 2)],
        reads: &[Read {
            uncommitted: Some("0, 2-3"),
            committed: "",
            next: 2,
            aborted: Some(P1_FROM_0),
            ..READ
        }],
        open: Some(&[Open { producer: 2, epoch: 0, first: 2 }]),
        ..Case::default()
    });
    let log = replicated("p1 0, A(p1)@1, p2 2, n 3");
    assert!(fetch(&log, 0, 1 << 20, UNCOMMITTED).aborted_transactions.is_empty());
}

#[test]
fn bounded_fetches_make_progress_through_a_long_aborted_transaction() {
    const RECORDS: i64 = 500;
    let aborted = 200_000;
    let bytes_max = 65_536;
    let log = memory().0.open(&LogConfig::default());
    let value = Some(vec![b'v'; 88]);
    let records = (0..RECORDS as i32).map(|delta| RecordSpec::new(delta, b"key".to_vec(), value.clone()));
    let mut batch = transactional(BatchSpec {
        producer_id: 1,
        producer_epoch: 0,
        base_timestamp: NOW,
        records: records.collect(),
        ..BatchSpec::default()
    });

    while log.log_end_offset().0 < aborted {
        batch.base_sequence = log.log_end_offset().0 as i32;
        lead(&log, &batch);
    }
    lead_marker(&log, 1, 0, ABORT);
    lead(&log, &range(0, 0));
    replicate(&log);
    assert!(log.size() > 20_000_000, "{} bytes", log.size());

    let mut at = 0;
    let mut calls = 0;
    let mut found = Vec::new();
    while at < log.last_stable_offset().0 {
        let fetch = fetch(&log, at, bytes_max, COMMITTED);
        assert!(fetch.bytes.len() <= bytes_max as usize);
        assert!(fetch.aborted_transactions.len() <= 1);
        let mut records = fetch.records();
        while let Some(record) = records.next().expect("a record") {
            found.push(record.offset.0);
        }
        assert!(records.next_offset().0 > at, "no progress from {at}");
        at = records.next_offset().0;
        calls += 1;
    }

    assert_eq!(found, [200_001]);
    assert!(calls > 300, "{calls} calls");
}

#[test]
fn a_read_in_the_compacted_tail_of_a_batch_advances_past_it() {
    check(Case {
        log: "n 10-19 kept 10-12, n 20",
        index: &[],
        reads: &[
            Read { from: 13, committed: "20", next: 21, uncommitted: Some("20"), ..READ },
            Read { from: 13, batches: Some(1), committed: "", next: 20, ..READ },
            Read { from: 10, committed: "10-12, 20", next: 21, ..READ },
        ],
        ..Case::default()
    });
    check(Case {
        log: "n 10-19 kept 10-12",
        index: &[],
        stable_after: &[(19, 20)],
        reads: &[
            Read { from: 13, committed: "", next: 20, uncommitted: Some(""), ..READ },
            Read { from: 10, committed: "10-12", next: 20, uncommitted: Some("10-12"), ..READ },
        ],
        ..Case::default()
    });
}

#[test]
fn an_emptied_control_batch_is_skipped() {
    check(Case {
        log: "n 2, A(p4)@3 emptied, n 4",
        index: &[],
        stable_after: &[(4, 5)],
        reads: &[Read {
            from: 2,
            committed: "2, 4",
            next: 5,
            uncommitted: Some("2, 4"),
            aborted: Some(&[]),
            ..READ
        }],
        open: Some(&[]),
        ..Case::default()
    });
}

/// Consumers skip a producer until they see its ABORT marker, so the marker must outlive the records.
#[test]
fn committed_records_after_an_abort_are_delivered_from_any_log_start() {
    for (start, expected) in [(1, "3, 7"), (2, "3, 7"), (3, "3, 7"), (4, "7"), (5, "7"), (7, "7")] {
        for dir in places() {
            let mut log = dir.open(&every_batch());
            append(&log, "p1 0-1, A(p1)@2, p1 3, C(p1)@4, p1 5, A(p1)@6, n 7", By::Leader);
            replicate(&log);
            log.increment_log_start_offset(Offset(start)).expect("moved");

            for how in Restart::ALL {
                let found = consumed(&log, start, COMMITTED).0;
                assert_eq!(found, offsets(expected), "{start}, {how:?}");
                log = restart(&dir, log, &every_batch(), how, None);
            }
        }
    }
}

/// A partial truncation removes markers. Readers must not mistake their transactions for committed ones.
#[test]
fn a_failed_truncation_exposes_no_aborted_record() {
    let text = "p1 0, n 1 | n 2 | A(p1)@3, n 4";
    let count = |storage: &MemoryStorage| storage.operations().len();
    let mut refused = 0;
    for later in 0.. {
        let (dir, storage) = memory();
        let log = dir.open(&every_batch());
        append(&log, text, By::Leader);
        replicate(&log);

        storage.refuse_from(count(&storage) + later, std::io::ErrorKind::Other);
        let result = log.truncate_to(Offset(2), NOW);
        let (found, _) = consumed(&log, 0, COMMITTED);
        assert!(!found.contains(&0), "{found:?}, {later} changes were made: {result:?}");
        if result.is_ok() {
            break;
        }
        refused += 1;
    }
    assert!(refused > 5, "{refused} truncations failed");
}

/// A wrong offset index entry could end the search for aborted transactions too early.
#[test]
fn a_wrong_offset_index_hides_no_aborted_transaction() {
    let text = "n 0-9, p1 10-19, n 20-39, A(p1)@40 | n 41";
    let batches = all_batches(text);
    let sizes: Vec<u32> = batches.iter().map(|batch| batch.encode().len() as u32).collect();
    // The first entry is for the third batch.
    let config = LogConfig { index_interval_bytes: sizes[0], ..every_batch() };
    for dir in places() {
        write_closed(&dir, &config, text);

        // The entry has the last offset of the third batch, and its position.
        let name = harness::index_name(0);
        let right = [39i32.to_be_bytes(), ((sizes[0] + sizes[1]) as i32).to_be_bytes()].concat();
        assert_eq!(dir.file(&name)[..8], right);

        for wrong in 0..39i32 {
            dir.edit(&name, |bytes| bytes[..4].copy_from_slice(&wrong.to_be_bytes()));
            let log = dir.open(&config);
            replicate(&log);
            let (found, next) = delivered(&fetch(&log, 0, sizes[0] + sizes[1], COMMITTED));
            assert_eq!(found, offsets("0-9"), "an entry for offset {wrong}");
            assert_eq!(next, 20, "an entry for offset {wrong}");
        }
    }
}
