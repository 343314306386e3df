//! Reopening a log that a storage error has poisoned.

use std::io::ErrorKind;
use std::sync::Arc;

use redrive::internals::CoordinatorRecord;
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig, ReadUpTo};
use redrive::types::Offset;
use redrive::{Durability, Logs};
use redrive_tests::harness::handle::options;
use redrive_tests::harness::log::{NOW, lead, range};

use super::support::{ends, filled_logs, memory_storage, opened};
use crate::support::{AT_LEAST_ONE, stop_refusing};

#[test]
fn a_poisoned_log_is_reopened_with_its_records_and_durability() {
    let (memory, storage) = memory_storage();
    let logs = filled_logs(&storage, &[3, 5]);
    let old = logs.log("t", 0).unwrap();
    old.set_durability(Durability::EachAppend).unwrap();

    memory.refuse_from(memory.operations().len(), ErrorKind::StorageFull);
    let record = CoordinatorRecord { timestamp_ms: NOW, key: b"k", value: None };
    assert!(old.append_as_coordinator([record], 0, NOW).is_err());
    assert!(old.is_poisoned());
    assert!(logs.log("t", 0).is_err(), "the disk is still full");
    stop_refusing(&memory);

    let new = logs.log("t", 0).unwrap();
    lead(&new, &range(0, 0));
    assert_eq!(new.durability(), Durability::EachAppend);
    assert_eq!(new.durable_offset(), Offset(4));
    assert!(Arc::ptr_eq(&new, &logs.log("t", 0).unwrap()));
    assert!(old.roll(NOW).is_err());

    logs.logs.close().unwrap();
    let (manager, recovery) = opened(&storage);
    assert_eq!(ends(&manager), [4, 5]);
    assert!(recovery.was_clean);
}

#[test]
fn a_poisoned_log_is_reopened_while_a_reader_holds_its_bytes() {
    let temp = tempfile::tempdir().unwrap();
    let logs = Logs::open(&temp, options(Arc::new(FileSystem), LogConfig::default())).unwrap();
    let old = logs.log("t", 0).unwrap();
    lead(&old, &range(0, 0));
    let read = |log: &Log| log.read(Offset(0), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).unwrap().bytes;
    let borrowed = read(&old);

    // A directory with the next segment's name makes the roll fail.
    let obstacle = old.directory().join(format!("{:020}.log", 1));
    std::fs::create_dir(&obstacle).unwrap();
    assert!(old.roll(NOW).is_err());
    assert!(old.is_poisoned());
    std::fs::remove_dir(obstacle).unwrap();

    let new = logs.log("t", 0).unwrap();
    lead(&new, &range(0, 0));
    assert_eq!(new.log_end_offset(), Offset(2));
    assert_eq!(&borrowed[..], &read(&new)[..]);
}
