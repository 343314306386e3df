//! Producer state that is rebuilt while the log start offset is above its checkpoint.

use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::io::Storage;
use redrive::log::Log;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::Offset;
use redrive_tests::harness::handle::{CHECKPOINT_INTERVAL_MS, ManualLogs, options};
use redrive_tests::harness::log::{NOW, every_batch, lead_marker, log_name};

use super::support::{By, COMMITTED, append, consumed, replicate};
use crate::support::{ABORT, Abort, aborts};

/// The transaction that begins below the log start.
const ABORTED: Abort = Abort { producer: 1, first: 0, marker: 7, stable: 8 };

/// Writes and flushes a log, and raises its start in memory only. A crash would bring back the records below it.
fn starting_at(disk: &CrashStorage, log_start: i64, text: &str) -> (ManualLogs, Arc<Log>) {
    let logs = ManualLogs::open("/d", options(Arc::new(disk.clone()), every_batch())).expect("opened");
    let log = logs.log("topic", 0).expect("a log");

    append(&log, text, By::Leader);
    replicate(&log);
    log.flush(log.log_end_offset()).expect("flushed");
    log.increment_log_start_offset(Offset(log_start)).expect("an offset");
    (logs, log)
}

fn poison(disk: &CrashStorage, log: &Log) {
    disk.set_fault(disk.operations(), CrashFault::Io);
    assert!(log.roll(NOW).is_err());
    assert!(log.is_poisoned());
}

#[test]
fn reopening_a_log_keeps_the_aborted_records_that_a_crash_would_bring_back_in_the_index() {
    for log_start in 1..=8 {
        let disk = CrashStorage::new(0);
        let text = "p1 0-1, p2 2 | C(p2)@3 | n 4, p1 5-6, A(p1)@7, n 8";
        let (logs, log) = starting_at(&disk, log_start, text);
        poison(&disk, &log);

        let log = logs.log("topic", 0).expect("reopened");
        assert_eq!(log.log_start_offset(), Offset(log_start));
        assert_eq!(aborts(&log), [ABORTED], "log start {log_start}");
    }
}

#[test]
fn a_truncation_keeps_an_open_transaction_whose_records_a_crash_would_bring_back() {
    for log_start in 1..=6 {
        let (_logs, log) = starting_at(&CrashStorage::new(0), log_start, "p1 0-1, p2 2 | C(p2)@3, n 4..7");
        assert!(log.truncate_to(Offset(7), NOW).expect("truncated"));
        lead_marker(&log, 1, 0, ABORT);
        assert_eq!(aborts(&log), [ABORTED], "log start {log_start}");
    }
}

#[test]
fn a_truncation_forgets_a_transaction_below_the_checkpointed_log_start() {
    let (logs, log) = starting_at(&CrashStorage::new(0), 4, "p1 0-1, n 2 | n 3..7");
    logs.run_after(CHECKPOINT_INTERVAL_MS);
    assert!(log.truncate_to(Offset(7), NOW).expect("truncated"));
    assert_eq!(consumed(&log, 4, COMMITTED).0, [4, 5, 6]);
}

#[test]
fn a_reopened_log_that_ends_below_its_start_is_refused() {
    let disk = CrashStorage::new(0);
    let (logs, log) = starting_at(&disk, 4, "n 0..7");
    poison(&disk, &log);
    let segment = log.directory().join(log_name(0));
    disk.remove_file(&segment).and_then(|()| disk.create_file(&segment)).expect("an empty segment");

    let reopened = logs.log("topic", 0);
    assert!(matches!(reopened, Err(Error::MissingRecords(loss)) if loss.offsets.start == Offset(0)));
}

#[test]
fn a_malformed_checkpoint_fails_a_truncation_before_it_removes_anything() {
    let disk = CrashStorage::new(0);
    let (logs, log) = starting_at(&disk, 4, "n 0..7");
    logs.run_after(CHECKPOINT_INTERVAL_MS);
    let checkpoint = disk.open_writable(Path::new("/d/log-start-offset-checkpoint")).expect("a file");
    checkpoint.write_at(0, b"?").expect("written");

    assert!(matches!(log.truncate_to(Offset(6), NOW), Err(Error::Checkpoint { .. })));
    assert_eq!(consumed(&log, 4, COMMITTED).0, [4, 5, 6, 7]);
}
