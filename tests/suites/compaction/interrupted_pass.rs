//! A pass that ends between two swaps leaves offset gaps above the cleaner checkpoint.
//!
//! Such gaps must not look like lost segments. So a pass first creates a *pass file*, `redrive-compacting-N`, which says
//! that the cleaner may have removed records below offset N. The engine's `log::compaction_marker` manages it.

use std::path::Path;
use std::sync::Arc;

use redrive::Logs;
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::log_dir::LogDir;
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::harness::handle::{CHECKPOINT_INTERVAL_MS, ManualLogs, options, recovered};
use redrive_tests::harness::log::{Fixture, NOW};

use crate::harness::log_dir::CHECKPOINT;
use crate::harness::notation::{NotationWriter, compacted};

const ROOT: &str = "/d";
/// An operation of a pass at which it has created its pass file, and is far from complete.
const EARLY_OPERATION: usize = 7;
/// The number of records in each segment before compaction.
const SEGMENT_RECORDS: i64 = 12;

/// Each segment is a group of its own.
fn config() -> LogConfig {
    LogConfig { segment_bytes: 1000, ..compacted() }
}

fn open(storage: &CrashStorage) -> ManualLogs {
    ManualLogs::open(ROOT, options(Arc::new(storage.clone()), config())).expect("opened")
}

/// Writes `segments` of [`SEGMENT_RECORDS`] records. Compaction removes the last three of each, so the rest looks like an
/// uncompacted segment that is followed by a lost one.
fn write(logs: &ManualLogs, segments: std::ops::Range<usize>) {
    let log = logs.log("t", 0).expect("a log");
    for segment in segments {
        let unique: String =
            (0..SEGMENT_RECORDS - 3).map(|number| format!("n k{segment}{number}; ")).collect();
        NotationWriter::default().append(&log, &format!("{unique}n hot; n hot; n hot |"));
    }
    log.flush(log.log_end_offset()).expect("flushed");
    logs.run_after(CHECKPOINT_INTERVAL_MS);
}

fn prepared() -> (CrashStorage, ManualLogs) {
    let storage = CrashStorage::new(0);
    let logs = open(&storage);
    let checkpoint = storage.create_file(&Path::new(ROOT).join(CHECKPOINT)).expect("a file");
    checkpoint.write_at(0, b"0\n0\n").expect("written");
    write(&logs, 0..3);
    (storage, logs)
}

/// Returns whether the pass succeeded.
fn pass(logs: &Logs) -> bool {
    logs.compact(&logs.all()[0]).is_ok()
}

fn missing_offsets(storage: &CrashStorage) -> Option<(i64, i64)> {
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(ROOT)).expect("a log directory");
    let missing = dir.missing_records(&dir.partitions()[0]).expect("a check")?;
    Some((missing.offsets.start.0, missing.offsets.end.0))
}

fn names(storage: &CrashStorage) -> Vec<String> {
    Fixture::on(Arc::new(storage.clone()), "/d/t-0").names()
}

#[test]
fn a_pass_that_is_interrupted_at_any_operation_does_not_look_like_a_lost_segment() {
    for at in 0.. {
        let (storage, logs) = prepared();
        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let is_complete = pass(&logs);
        drop(logs);
        storage.kill();

        // Startup removes the temporary files, which would explain the gaps.
        drop(recovered(&(Arc::new(storage.clone()) as _), Path::new(ROOT), &config(), NOW));
        assert_eq!(missing_offsets(&storage), None, "operation {at}");
        if is_complete {
            assert!(at > 40, "{at} operations");
            break;
        }
    }
}

#[test]
fn a_segment_that_is_lost_after_an_interrupted_pass_is_reported() {
    let (storage, logs) = prepared();
    storage.set_fault(storage.operations() + EARLY_OPERATION, CrashFault::Io);
    assert!(!pass(&logs));
    write(&logs, 3..6);
    drop(logs);

    // The fifth segment, which the pass never had in its range, is lost.
    let lost_base = 4 * SEGMENT_RECORDS;
    for name in names(&storage).iter().filter(|name| name.starts_with(&format!("{lost_base:020}"))) {
        storage.remove_file(&Path::new("/d/t-0").join(name)).expect("removed");
    }
    assert_eq!(missing_offsets(&storage), Some((lost_base, lost_base + SEGMENT_RECORDS)));
}

#[test]
fn a_complete_pass_removes_the_pass_files_of_earlier_passes() {
    let pass_files = |storage: &CrashStorage| -> Vec<String> {
        names(storage).into_iter().filter(|name| name.starts_with("redrive-compacting")).collect()
    };

    let (storage, logs) = prepared();
    let interrupt_a_pass = || {
        storage.set_fault(storage.operations() + EARLY_OPERATION, CrashFault::Io);
        assert!(!pass(&logs));
    };

    interrupt_a_pass();
    assert_eq!(pass_files(&storage), [format!("redrive-compacting-{}", 3 * SEGMENT_RECORDS)]);

    // The next pass covers a fourth segment, and its file replaces the first.
    write(&logs, 3..4);
    interrupt_a_pass();
    assert_eq!(pass_files(&storage), [format!("redrive-compacting-{}", 4 * SEGMENT_RECORDS)]);

    assert!(pass(&logs));
    assert_eq!(pass_files(&storage), [""; 0]);
}
