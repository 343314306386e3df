//! A log whose checkpoints and syncs are its caller's task.

use std::sync::{Arc, Mutex};

use redrive::internals::LogOwner;
use redrive::{Error, Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, every_batch, fill, memory, on_disk, segments_of};

#[derive(Debug, Default)]
struct RecordingOwner(Mutex<Vec<(&'static str, Offset)>>);

impl LogOwner for RecordingOwner {
    fn lower_recovery_point(&self, _: &TopicPartition, offset: Offset) -> Result<(), Error> {
        self.0.lock().unwrap().push(("recovery point", offset));
        Ok(())
    }

    fn lower_cleaner_offset(&self, _: &TopicPartition, offset: Offset) -> Result<(), Error> {
        self.0.lock().unwrap().push(("cleaner offset", offset));
        Ok(())
    }
}

#[test]
fn a_truncation_lowers_the_checkpoints_of_the_owner() {
    let log = memory().0.open(&segments_of(4));
    fill(&log, 10);
    let owner = Arc::new(RecordingOwner::default());
    log.set_owner(owner.clone());

    log.truncate_to(Offset(6), NOW).unwrap();

    assert_eq!(*owner.0.lock().unwrap(), [("recovery point", Offset(6)), ("cleaner offset", Offset(4))]);
}

#[test]
fn records_count_as_durable_after_a_sync_and_not_after_a_writeback() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    fill(&log, 3);

    log.start_writeback();
    assert_eq!(log.durable_offset(), Offset(0));

    log.sync().unwrap();
    assert_eq!(log.durable_offset(), Offset(3));
}
