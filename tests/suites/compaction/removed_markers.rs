//! Recovery from checkpoints and snapshots that are older than the removal of a transaction's marker.
//!
//! Such a snapshot lists the transaction as open, and the log no longer has the marker that ends it. If recovery reopened the
//! transaction, it would hold the last stable offset forever. Only the offsets that compaction has removed show that it
//! ended. Records that retention, a truncation or a torn write has removed must not count as such evidence.
//!
//! The last three tests restart cleanly, but with an old high watermark. That also makes the log replay from an older
//! snapshot, to find the unreplicated markers. Replay across compacted offsets must neither reopen a transaction nor
//! lose a producer's epoch or its recent batches.

use std::sync::Arc;

use redrive::internals::{LogManager, LogState, OpenOptions, open_like_kafka};
use redrive::log::{Log, LogConfig};
use redrive::producer_state::ProducerSnapshot;
use redrive::types::Offset;
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::log::{Fixture, NOW, lead, log_name, memory, produced, producers, state};
use redrive_tests::logs::{BatchSpec, RecordSpec};

use crate::harness::log_dir::partition;
use crate::harness::notation::{NotationWriter, clean, compacted, records, with_map_for, written};
use crate::harness::{CLEAN_SHUTDOWN, DELETE_RETENTION_MS};

/// Two segments that each have a [`large`] batch are not merged, so their snapshots stay.
fn config() -> LogConfig {
    LogConfig { segment_bytes: 300, ..compacted() }
}

fn large(key: &str) -> String {
    format!("n {}", key.repeat(100))
}

/// Where recovery starts after an unclean shutdown.
#[derive(Clone, Copy, Debug)]
enum Recovery {
    /// At the recovery point, as in Kafka.
    Ordinary,
    /// At the log's recovery checkpoint.
    Resumed,
}

const RECOVERIES: [Recovery; 2] = [Recovery::Ordinary, Recovery::Resumed];

/// When retention deletes the segment with the transaction's records.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Retention {
    BeforeCompaction,
    AfterCompaction,
}

const VARIANTS: [(Recovery, Retention); 4] = [
    (Recovery::Ordinary, Retention::AfterCompaction),
    (Recovery::Ordinary, Retention::BeforeCompaction),
    (Recovery::Resumed, Retention::AfterCompaction),
    (Recovery::Resumed, Retention::BeforeCompaction),
];

const NO_TRANSACTIONS: [i64; 0] = [];

fn open(dir: &Fixture, recovery: Recovery) -> (LogManager, Arc<Log>) {
    let threads = 1.try_into().expect("one");
    let options =
        OpenOptions { threads, config: &|_| config(), may_reset: false, now_ms: NOW, progress: None };
    let (manager, _) = match recovery {
        Recovery::Ordinary => {
            open_like_kafka(Arc::clone(&dir.storage), dir.log_dir(), &options).expect("opened")
        }
        Recovery::Resumed => recovered(&dir.storage, dir.log_dir(), &config(), NOW),
    };
    let log = manager.create(&partition(0), None, config(), NOW).expect("a log");
    (manager, log)
}

fn delete_first_segment(log: &Log) {
    log.increment_log_start_offset(Offset(1)).expect("an offset");
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
}

/// Writes producer 1's transaction at offset 0, large batches at 1 and 2, and `tail`. Checkpoints before the tail.
///
/// With the tail `| n c; A1 | n d |`, the log is:
///
/// ```text
/// offset   0      1     2     3    4    5
/// batch    p1 k | n a | n b | n c; A1 | n d |
///                           ^ the checkpoints, at offset 3
/// ```
fn write(recovery: Recovery, tail: &str) -> (Fixture, LogManager, Arc<Log>) {
    let dir = memory().0;
    let (manager, log) = open(&dir, recovery);
    let mut writer = NotationWriter::default();
    writer.append(&log, &format!("p1 {} | {} | {}", "k".repeat(100), large("a"), large("b")));
    log.flush(log.log_end_offset()).expect("flushed");
    manager.checkpoint().expect("written");
    assert!(log.checkpoint_recovery(0).expect("written"));
    writer.append(&log, tail);
    (dir, manager, log)
}

/// Writes a log with [`write`], and removes the marker in its tail.
fn without_marker(tail: &str, recovery: Recovery, retention: Retention) -> (Fixture, LogManager, Arc<Log>) {
    let (dir, manager, log) = write(recovery, tail);
    if retention == Retention::BeforeCompaction {
        delete_first_segment(&log);
    }

    // The cleaner keeps the last batch of a producer that has not expired.
    log.remove_expired_producers(i64::MAX);
    // The passes remove the aborted transaction's records, set its marker's horizon, and remove the marker.
    for pass in 0..3 {
        clean(&log, &with_map_for(10), log.log_start_offset().0, NOW + pass * DELETE_RETENTION_MS)
            .expect("a pass");
    }
    (dir, manager, log)
}

/// The first offset of each open transaction, once the whole log is replicated.
fn open_transactions(log: &Log) -> Vec<i64> {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log.ongoing_transactions().iter().map(|open| open.first_offset.0).collect()
}

#[test]
fn a_transaction_whose_marker_was_removed_is_not_reopened_after_retention() {
    let c = large("c");
    let d = large("d");

    // The marker leaves a gap at the start of a segment, a gap at its end, or an empty batch.
    let tails = [
        (format!("| A1; {c} | {d} |"), vec![1, 2, 4, 5]),
        (format!("| {c}; A1 | {d} |"), vec![1, 2, 3, 5]),
        (format!("| {c}; A1 |"), vec![1, 2, 3]),
    ];
    for (tail, retained) in tails {
        for (recovery, retention) in VARIANTS {
            let context = format!("{retained:?}, {recovery:?}, {retention:?}");
            let (dir, manager, log) = without_marker(&tail, recovery, retention);
            assert_eq!(records(&log), retained, "{context}");
            drop((manager, log));

            let (manager, log) = open(&dir, recovery);
            assert_eq!(open_transactions(&log), NO_TRANSACTIONS, "{context}");

            // The next start loads a snapshot that this recovery wrote.
            log.increment_log_start_offset(Offset(2)).expect("an offset");
            log.delete_old_segments(NOW).expect("deleted");
            drop(log);
            manager.close(1).expect("closed");
            let (_manager, log) = open(&dir, recovery);
            assert_eq!(open_transactions(&log), NO_TRANSACTIONS, "{context}");
            assert_eq!(log.last_stable_offset(), log.log_end_offset(), "{context}");
        }
    }
}

/// The truncation removes the gap that shows that the cleaner has passed the transaction.
#[test]
fn a_transaction_whose_marker_was_removed_is_not_reopened_by_a_truncation() {
    let tail = format!("| {}; A1 | {} |", large("c"), large("d"));
    // The marker was at offset 4.
    for offset in [2, 3, 4, 5] {
        for (recovery, retention) in VARIANTS {
            let context = format!("truncated to {offset}, {recovery:?}, {retention:?}");
            let (dir, manager, log) = without_marker(&tail, recovery, retention);
            assert_eq!(records(&log), [1, 2, 3, 5], "{context}");

            assert!(log.truncate_to(Offset(offset), NOW).expect("truncated"));
            assert_eq!(open_transactions(&log), NO_TRANSACTIONS, "{context}");

            // Also without the segment that had the transaction's records.
            log.increment_log_start_offset(Offset(2)).expect("an offset");
            log.delete_old_segments(NOW).expect("deleted");
            drop((manager, log));

            let (_manager, log) = open(&dir, recovery);
            assert_eq!(open_transactions(&log), NO_TRANSACTIONS, "after a restart, {context}");
            assert_eq!(log.last_stable_offset(), log.log_end_offset(), "{context}");
        }
    }
}

/// A snapshot at the end of the remaining batches would otherwise refer to a later offset.
#[test]
fn a_truncation_leaves_no_producer_state_of_compacted_batches_after_the_last_one() {
    let log = memory().0.open(&compacted());
    // The batches are so large that the log takes a savepoint before the third one.
    for (sequence, key) in (0..).zip(*b"abb") {
        let records = vec![RecordSpec::new(0, vec![key], Some(vec![0; 600_000]))];
        lead(&log, &BatchSpec { records, ..produced(0, 1, 1, 0, sequence) });
    }
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(log.log_end_offset()).expect("raised");
    clean(&log, &with_map_for(10), 0, NOW).expect("a pass");
    assert_eq!(records(&log), [0, 2]);

    assert!(log.truncate_to(Offset(2), NOW).expect("truncated"));

    assert_eq!(producers(&log)[0].last_batch.expect("a batch").last_offset, Offset(0));
}

#[test]
fn a_truncation_that_removes_a_marker_reopens_its_transaction() {
    for deletes in [false, true] {
        let (_dir, _manager, log) = write(Recovery::Ordinary, "| n c; A1 | n d |");
        if deletes {
            delete_first_segment(&log);
        }

        assert!(log.truncate_to(Offset(3), NOW).expect("truncated"));
        assert_eq!(open_transactions(&log), [0], "deletes {deletes}");
    }
}

#[test]
fn a_transaction_that_only_lost_its_records_to_retention_stays_open() {
    let tails = [
        // Nothing follows the checkpoints.
        "",
        // No offset is missing, so no marker was removed.
        "| n c | n d",
        // The transaction continues.
        "| n c; p1 k | n d",
        // A gap is evidence only before the producer's next batch. This one follows a record that the transaction still has.
        "| n c; p1 k | gap 5",
    ];
    for recovery in RECOVERIES {
        for tail in tails {
            let (dir, manager, log) = write(recovery, tail);
            delete_first_segment(&log);
            drop((manager, log));
            assert_eq!(open_transactions(&open(&dir, recovery).1), [0], "{tail}, {recovery:?}");
        }
    }
}

#[test]
fn a_torn_segment_is_not_taken_for_a_compacted_one() {
    for recovery in RECOVERIES {
        let (dir, manager, log) = write(recovery, "| n c; n d | n e");
        delete_first_segment(&log);
        drop((manager, log));

        dir.edit(log_name(3), |bytes| _ = bytes.pop());
        let (_manager, log) = open(&dir, recovery);
        assert_eq!(records(&log), [1, 2, 3], "{recovery:?}");
        assert_eq!(open_transactions(&log), [0], "{recovery:?}");
    }
}

#[test]
fn the_epoch_of_an_emptied_marker_survives_a_restart_with_an_old_high_watermark() {
    let text = format!("p1 k; C1 | {}; A1.5 | {} | p2 k; C2 |", large("a"), large("b"));
    let (dir, log) = written(&config(), &text);
    for pass in 0..3 {
        clean(&log, &with_map_for(10), 0, NOW + pass * DELETE_RETENTION_MS).expect("a pass");
    }
    log.close().expect("closed");
    drop(log);

    let (log, _) =
        dir.open_as(&config(), &LogState { high_watermark: Some(Offset(2)), ..state(CLEAN_SHUTDOWN) });
    let epochs = Vec::from_iter(producers(&log).iter().map(|entry| entry.producer_epoch));
    assert_eq!(epochs, [5, 0]);

    // The marker at offset 6 is still unreplicated.
    log.update_high_watermark(Offset(6)).expect("an offset");
    assert_eq!(log.last_stable_offset(), Offset(5));
}

/// Writes and closes a log with a gap at offsets 1 and 2, and then `tail` from offset 4.
fn closed_with_a_gap(tail: &str) -> Fixture {
    let (dir, log) = written(&compacted(), &format!("n a; gap 2; {tail}"));
    log.close().expect("closed");
    dir
}

fn open_with_high_watermark_0(dir: &Fixture) -> Log {
    dir.open_as(&compacted(), &LogState { high_watermark: Some(Offset(0)), ..state(CLEAN_SHUTDOWN) }).0
}

#[test]
fn a_retry_of_an_unreplicated_batch_after_a_gap_is_still_a_duplicate_after_a_restart() {
    let dir = closed_with_a_gap("i1 a; i1 b; i1 c | n d");
    let log = open_with_high_watermark_0(&dir);

    // Producer 1 sends its second batch again.
    let retry = lead(&log, &produced(0, 1, 1, 0, 1));
    assert_eq!(retry.first_offset, Offset(5));
    assert!(retry.is_duplicate);
}

/// Kafka writes such a snapshot when it replays a range from which the marker was removed.
#[test]
fn a_later_snapshot_that_lists_a_removed_transaction_does_not_reopen_it() {
    let dir = closed_with_a_gap("p1 a | n b");
    dir.edit("00000000000000000005.snapshot", |file| {
        let mut snapshot = ProducerSnapshot::parse(file).expect("a snapshot");
        snapshot.entries[0].current_txn_first_offset = Some(Offset(1));
        *file = snapshot.encode().expect("one entry");
    });
    assert_eq!(open_transactions(&open_with_high_watermark_0(&dir)), [4]);
}
