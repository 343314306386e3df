//! The transaction indexes of a log, and their repair. See `support` for the log notation.

use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::LeaderRequest;
use redrive::log::validate::AppendOrigin;
use redrive::log_dir::LogDir;
use redrive::testing::Fault;
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::harness::log::{self as harness, NOW, every_batch, memory, places, request};
use redrive_tests::logs::BatchSpec;

use super::support::{
    By, COMMITTED, Case, Listed, OVERLAPPING_ABORTS, READ, Read, Watermark, aborted, all_batches, append,
    bounds, check, consumed, delivered, fetch, forget_counts, index_file, offsets, replicate, write_closed,
};
use crate::support::{
    ABORT, Abort, CLEAN_SHUTDOWN, HARMLESS_FAULT, IndexDamage, aborts, new_logs, recovered_bases, remove_all,
    shut_down,
};

/// See `index_repair` for the rebuilt file.
#[test]
fn aborted_records_stay_hidden_when_the_index_is_missing_or_corrupt() {
    let name = format!("{:020}.txnindex", 0);
    let committed = offsets("2-3");
    let with_counts = IndexDamage::ALL.map(|damage| (damage, true));
    for (damage, is_counted) in with_counts.into_iter().chain([(IndexDamage::Missing, false)]) {
        for dir in places() {
            write_closed(&dir, &every_batch(), "p1 0, A(p1)@1, n 2 | n 3");
            let right = dir.file(&name);
            assert_eq!(right, index_file(&[Abort { producer: 1, first: 0, marker: 1, stable: 2 }]));

            damage.apply(&dir, &name);
            if !is_counted {
                forget_counts(&dir);
            }
            let opened = dir.try_open(&every_batch(), &harness::state(CLEAN_SHUTDOWN));
            let (log, report) = match opened {
                Err(Error::Index { path, .. }) if damage == IndexDamage::UnknownVersion => {
                    assert!(path.ends_with(&name));
                    continue;
                }
                other => other.expect("a log"),
            };

            replicate(&log);
            if !is_counted {
                // Only a scan of the batches shows that an index is missing.
                let wrong = log.check_transaction_indexes(Offset(0)).expect("a check");
                assert_eq!(wrong.iter().map(|base| base.0).collect::<Vec<_>>(), [0]);
            } else {
                assert_eq!(report.segments.len(), 1, "{damage:?}: {report:?}");
                assert_eq!(dir.file(&name), right, "{damage:?}");
            }
            assert_eq!(consumed(&log, 0, COMMITTED).0, committed, "{damage:?}");
            assert!(log.check_transaction_indexes(Offset(0)).expect("a check").is_empty(), "{damage:?}");
        }
    }
}

const TWO_ABORTS: &str = "p1 0, A(p1)@1, p1 2, n 3, p2 4, A(p1)@5, C(p2)@6";
const TWO_ENTRIES: [Abort; 2] = [
    Abort { producer: 1, first: 0, marker: 1, stable: 2 },
    Abort { producer: 1, first: 2, marker: 5, stable: 4 },
];

/// An entry whose last stable offset is too high would end a search before a later transaction of the same append.
#[test]
fn several_transactions_of_a_producer_in_one_append_get_exact_entries() {
    check(Case {
        log: TWO_ABORTS,
        index: &TWO_ENTRIES,
        reads: &[Read {
            batches: Some(3),
            committed: "",
            next: 3,
            aborted: Some(&[Listed { producer: 1, first: 0 }, Listed { producer: 1, first: 2 }]),
            ..READ
        }],
        ..Case::default()
    });
}

#[test]
fn an_entry_with_too_high_a_stable_offset_is_tolerated_and_repaired() {
    // Kafka followers have written such entries. Here the first has the stable offset 4 instead of 2.
    let dir = memory().0;
    let log = dir.open(&every_batch());
    append(&log, TWO_ABORTS, By::Follower);
    shut_down(log);
    dir.put(
        format!("{:020}.txnindex", 0),
        &index_file(&[Abort { stable: 4, ..TWO_ENTRIES[0] }, TWO_ENTRIES[1]]),
    );

    let log = dir.open(&every_batch());
    replicate(&log);
    let bytes_max = all_batches(TWO_ABORTS).iter().take(3).map(|batch| batch.encode().len() as u32).sum();
    let fetch = fetch(&log, 0, bytes_max, COMMITTED);
    assert!(delivered(&fetch).0.is_empty());
    assert_eq!(aborted(&fetch), [Listed { producer: 1, first: 0 }, Listed { producer: 1, first: 2 }]);

    assert_eq!(log.check_transaction_indexes(Offset(0)).expect("a check"), [Offset(0)]);
    assert_eq!(aborts(&log), TWO_ENTRIES);
}

#[test]
fn missing_indexes_are_detected_and_rebuilt_and_later_aborts_are_indexed() {
    let committed = offsets("2, 5, 8");
    let all_entries = [
        Abort { producer: 1, first: 0, marker: 1, stable: 2 },
        Abort { producer: 2, first: 3, marker: 4, stable: 5 },
        Abort { producer: 3, first: 6, marker: 7, stable: 8 },
        Abort { producer: 4, first: 9, marker: 10, stable: 11 },
    ];

    // Each storage runs with the abort counts and without them.
    for (dir, is_counted) in places().into_iter().chain(places()).zip([true, true, false, false]) {
        write_closed(&dir, &every_batch(), "p1 0, A(p1)@1, n 2 | p2 3, A(p2)@4, n 5 | p3 6, A(p3)@7, n 8");

        remove_all(&dir, ".txnindex");
        if !is_counted {
            forget_counts(&dir);
        }

        let (log, report) = dir.open_as(&every_batch(), &harness::state(CLEAN_SHUTDOWN));
        replicate(&log);
        if is_counted {
            assert_eq!(recovered_bases(&report), [0, 3, 6]);
        } else {
            assert_ne!(consumed(&log, 0, COMMITTED).0, committed, "undetectable without a scan");
            let wrong = log.check_transaction_indexes(Offset(0)).expect("a check");
            assert_eq!(wrong, [0, 3, 6].map(Offset));
        }
        assert_eq!(consumed(&log, 0, COMMITTED).0, committed);
        assert!(log.check_transaction_indexes(Offset(0)).expect("a check").is_empty());

        append(&log, "p4 9, A(p4)@10, n 11", By::Follower);
        replicate(&log);
        for _ in 0..2 {
            assert_eq!(aborts(&log), all_entries);
            assert_eq!(consumed(&log, 0, COMMITTED).0, offsets("2, 5, 8, 11"));
            // After the roll the entries are read from the file.
            log.roll(NOW).expect("rolled");
        }

        shut_down(log);
        let last = format!("{:020}.txnindex", 6);
        assert_eq!(dir.file(&last), index_file(&all_entries[2..]));
    }
}

/// Includes indexes written by the cleaner, whose entries can refer to removed records.
#[test]
fn indexes_of_real_brokers_pass_the_check() {
    let mut logs = 0;
    let mut entries = 0;
    for case in corpus::cases() {
        let Some(dir) = case.data_dirs.first() else { continue };
        let dir = LogDir::open(Arc::new(FileSystem), dir).expect("a log directory");
        for partition in dir.partitions() {
            let Ok(copy) = dir.open_log(partition) else { continue };
            let count = aborts(&copy.log).len();
            let wrong = copy.log.check_transaction_indexes(Offset(0)).expect("a check");
            assert!(wrong.is_empty(), "{} {}: {wrong:?}", case.name, partition.topic_partition);
            logs += 1;
            entries += count;
        }
    }
    assert!(logs > 100 && entries > 500, "{logs} logs, {entries} entries");
}

#[test]
fn each_entry_records_the_last_stable_offset_at_its_marker() {
    check(Case {
        log: "p1 0, p2 1, p3 2, A(p1)@3, A(p3)@4, A(p2)@5",
        index: &[
            Abort { producer: 1, first: 0, marker: 3, stable: 1 },
            Abort { producer: 3, first: 2, marker: 4, stable: 1 },
            Abort { producer: 2, first: 1, marker: 5, stable: 6 },
        ],
        ..Case::default()
    });
}

#[test]
fn a_log_of_interleaved_producers_has_one_entry_per_abort() {
    check(Case {
        log: "p1 0-4, n 5-7, p2 8-9, p1 10-13, p3 14-16, n 17-18, p1 19-28, A(p1)@29, p2 30-35, p4 36-38, n 39-48, p3 49-57, C(p3)@58, p4 59-66, p2 67-73, A(p2)@74, n 75-84, p4 85-88, C(p4)@89",
        index: &[
            Abort { producer: 1, first: 0, marker: 29, stable: 8 },
            Abort { producer: 2, first: 8, marker: 74, stable: 36 },
        ],
        watermarks: &[
            Watermark { at: 30, stable: 8, uncommitted: None, committed: None },
            Watermark { at: 75, stable: 36, uncommitted: None, committed: None },
            Watermark { at: 90, stable: 90, uncommitted: None, committed: None },
        ],
        reads: &[Read {
            committed: "5-7, 14-18, 36-57, 59-66, 75-88",
            next: 90,
            aborted: Some(&[Listed { producer: 1, first: 0 }, Listed { producer: 2, first: 8 }]),
            ..READ
        }],
        ..Case::default()
    });
}

#[test]
fn a_failed_index_write_keeps_the_transaction_unstable_until_recovery() {
    let (dir, storage) = memory();
    let log = dir.open(&every_batch());
    append(&log, "p1 0-1", By::Leader);

    let name = format!("{:020}.txnindex", 0);
    storage.inject(dir.path(&name), Fault::WriteAt(0));
    let marker = BatchSpec { base_timestamp: NOW, ..BatchSpec::marker(0, 1, 0, ABORT, 0) };
    let coordinator = LeaderRequest { origin: AppendOrigin::Coordinator, ..request(0, NOW) };
    let failed = log.append_as_leader(&mut marker.encode(), &coordinator).expect_err("no index");
    assert_eq!(failed.error_name(), Some("KAFKA_STORAGE_ERROR"));

    let end = 3;
    let stable = 0;
    replicate(&log);
    assert_eq!(log.log_end_offset().0, end);
    assert_eq!(log.last_stable_offset().0, stable);
    assert_eq!(consumed(&log, 0, COMMITTED), (vec![], stable));

    drop(log);
    storage.inject(dir.path(&name), HARMLESS_FAULT);
    let (log, _) = dir.open_unclean(&every_batch());
    replicate(&log);
    assert_eq!(aborts(&log), [Abort { producer: 1, first: 0, marker: 2, stable: 3 }]);
    assert_eq!(log.last_stable_offset().0, end);
    assert_eq!(consumed(&log, 0, COMMITTED), (vec![], end));
}

/// Producer 9's entry is in the next segment, so it is returned only if the search continues there.
#[test]
fn a_fetch_lists_the_aborted_transactions_that_overlap_its_range() {
    for (dir, log) in new_logs(&every_batch()) {
        append(&log, "n 0..99 | n 100", By::Follower);
        shut_down(log);

        dir.put(format!("{:020}.txnindex", 0), &index_file(&OVERLAPPING_ABORTS));
        dir.put(
            format!("{:020}.txnindex", 100),
            &index_file(&[Abort { producer: 9, first: 0, marker: 100, stable: 101 }]),
        );
        let log = dir.open(&every_batch());
        replicate(&log);

        let sizes: Vec<u32> =
            all_batches("n 0..99").iter().map(|batch| batch.encode().len() as u32).collect();

        // The search continues in the next segment if the fetch ends after 40, the highest stable offset in the first.
        for (from, end, producers, continues) in [
            (0, 100, &[0, 1, 2, 3][..], true),
            (0, 32, &[0, 1, 2], false),
            (0, 35, &[0, 1, 2, 3], false),
            (10, 35, &[0, 1, 2, 3], false),
            (11, 35, &[1, 2, 3], false),
            (20, 41, &[2, 3], true),
        ] {
            let bytes_max = sizes[from as usize..end as usize].iter().sum();
            let fetch = fetch(&log, from, bytes_max, COMMITTED);
            assert_eq!(bounds(&fetch.bytes).last(), Some(&(end - 1, end - 1)));

            let mut expected = producers.to_vec();
            expected.extend(continues.then_some(9));
            let found: Vec<i64> =
                fetch.aborted_transactions.iter().map(|entry| entry.producer_id.0).collect();
            assert_eq!(found, expected, "{from}..{end}");
        }
    }
}
