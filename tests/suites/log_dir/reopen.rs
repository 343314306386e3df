//! Reopening a log that a storage error has poisoned.

use std::io::ErrorKind;
use std::sync::Arc;

use redrive::durability::Durability;
use redrive::internals::CoordinatorRecord;
use redrive::io::FileSystem;
use redrive::log::{Log, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, lead, range};

use super::support::{create, ends, filled, memory_storage, open, opened, partition};
use crate::support::{AT_LEAST_ONE, BROKER_EPOCH, stop_refusing};

#[test]
fn a_poisoned_log_is_reopened_with_its_records_and_durability() {
    let (memory, storage) = memory_storage();
    let manager = filled(&storage, &[3, 5]);
    let old = create(&manager, 0);
    old.set_durability(Durability::EachAppend, None).unwrap();

    memory.refuse_from(memory.operations().len(), ErrorKind::StorageFull);
    let record = CoordinatorRecord { timestamp_ms: NOW, key: b"k", value: None };
    assert!(old.append_coordinator_records([record], 0, NOW).is_err());
    assert!(old.is_poisoned());
    assert!(manager.reopen(&partition(0), NOW).is_err(), "the disk is still full");
    stop_refusing(&memory);

    let new = manager.reopen(&partition(0), NOW).unwrap().unwrap();
    lead(&new, &range(0, 0));
    assert_eq!(new.durability(), Durability::EachAppend);
    assert_eq!(new.durable_offset(), Offset(4));
    assert!(Arc::ptr_eq(&new, &create(&manager, 0)));
    assert!(old.roll(NOW).is_err());
    assert!(manager.reopen(&partition(2), NOW).unwrap().is_none());

    manager.close(BROKER_EPOCH).unwrap();
    let (manager, recovery) = opened(&storage);
    assert_eq!(ends(&manager), [4, 5]);
    assert!(recovery.was_clean);
}

#[test]
fn create_reopens_a_poisoned_log_while_a_reader_holds_its_bytes() {
    let temp = tempfile::tempdir().unwrap();
    let (manager, _) = open(&(Arc::new(FileSystem) as _), temp.path()).unwrap();
    let old = create(&manager, 0);
    lead(&old, &range(0, 0));
    let read = |log: &Log| log.read(Offset(0), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).unwrap().bytes;
    let borrowed = read(&old);

    // A directory with the next segment's name makes the roll fail.
    let obstacle = old.directory().join(format!("{:020}.log", 1));
    std::fs::create_dir(&obstacle).unwrap();
    assert!(old.roll(NOW).is_err());
    assert!(old.is_poisoned());
    std::fs::remove_dir(obstacle).unwrap();

    let new = create(&manager, 0);
    lead(&new, &range(0, 0));
    assert_eq!(ends(&manager), [2]);
    assert_eq!(&borrowed[..], &read(&new)[..]);
}
