//! Deleting partitions.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::CoordinatorRecord;
use redrive::testing::Operation;
use redrive::types::Offset;
use redrive_tests::harness::log::NOW;
use redrive_tests::thread_probe::spawn_until_blocked;

use super::manifest::MANIFEST_WITNESS;
use super::support::{LOG_DIR, config, create, filled, memory_storage, opened, partition};
use crate::support::{
    BROKER_EPOCH, append_timestamps, create_log, empty_storage, open_manager, record_at, stop_refusing,
    test_partition,
};

#[test]
fn a_partition_whose_deletion_failed_is_still_synced_at_shutdown() {
    let storage = empty_storage();
    let manager = open_manager(Arc::new(storage.clone()), Path::new("/r"));
    let log = create_log(&manager);
    append_timestamps(&log, 0..10);

    storage.refuse_from(storage.operations().len(), ErrorKind::Other);
    manager.delete(&test_partition(), 0).expect_err("refused");
    stop_refusing(&storage);

    let before = storage.operations().len();
    manager.close(BROKER_EPOCH).expect("closed");
    let is_log = |path: &Path| path.starts_with("/r/t-0") && path.extension().is_some_and(|end| end == "log");
    let synced = storage.operations()[before..]
        .iter()
        .any(|operation| matches!(operation, Operation::SyncData(path) if is_log(path)));
    assert!(synced);
    assert!(storage.content("/r/.kafka_cleanshutdown").is_some());
    assert!(log.append_as_follower(&record_at(10, 1), 2, 1).is_err(), "closed");
}

#[test]
fn a_deleted_partition_is_removed_after_the_delay() {
    let (_, storage) = memory_storage();
    let manager = filled(&storage, &[3, 5]);
    let delay_ms = config(&partition(0)).file_delete_delay_ms;
    let directories = || {
        let names = storage.list(Path::new(LOG_DIR)).expect("a directory").into_iter();
        names.filter(|entry| entry.name.to_string_lossy().ends_with("-delete")).count()
    };

    assert!(manager.delete(&partition(0), NOW).expect("deleted"));
    assert!(!manager.delete(&partition(0), NOW).expect("none any more"));
    assert_eq!(manager.remove_deleted(NOW + delay_ms - 1).expect("nothing yet"), 0);
    assert_eq!(directories(), 1);
    assert_eq!(manager.remove_deleted(NOW + delay_ms).expect("removed"), 1);
    assert_eq!(directories(), 0);

    // The deletion delay restarts at startup.
    assert!(manager.delete(&partition(1), NOW - delay_ms).expect("deleted"));
    drop(manager);
    let (manager, _) = opened(&storage);
    assert!(manager.logs().is_empty());
    assert_eq!(manager.remove_deleted(NOW + delay_ms - 1).expect("nothing yet"), 0);
    assert_eq!(directories(), 1);
    assert_eq!(manager.remove_deleted(NOW + delay_ms).expect("removed"), 1);
    assert_eq!(directories(), 0);
}

#[test]
fn a_reader_of_a_deleted_partition_does_not_keep_the_directory_locked() {
    let (_, storage) = memory_storage();
    let manager = filled(&storage, &[3]);
    let log = manager.log(&partition(0)).expect("a log");
    assert!(manager.delete(&partition(0), NOW).expect("deleted"));
    manager.close(BROKER_EPOCH).expect("closed");
    assert!(opened(&storage).0.logs().is_empty());
    assert_eq!(log.log_end_offset(), Offset(3));
}

#[test]
fn deleted_partitions_and_segments_are_removed_despite_a_clock_set_back() {
    let (_, storage) = memory_storage();
    let manager = filled(&storage, &[3, 5]);
    let delay_ms = config(&partition(0)).file_delete_delay_ms;
    assert!(manager.delete(&partition(0), NOW).expect("deleted"));

    let log = manager.log(&partition(1)).expect("a log");
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(Offset(5)).expect("an offset");
    log.increment_log_start_offset(Offset(5)).expect("raised");
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);

    let left = || {
        let names =
            |directory| storage.list(directory).expect("a directory").into_iter().map(|entry| entry.name);
        let names = names(Path::new(LOG_DIR)).chain(names(&log.directory()));
        names.filter(|name| name.to_string_lossy().contains("delete") && name != MANIFEST_WITNESS).count()
    };

    let earlier = NOW - 10 * delay_ms;
    assert_eq!(manager.remove_deleted(earlier).expect("nothing yet"), 0);
    assert_eq!(left(), 4, "the partition directory, and the log file and two indexes of the segment");
    assert_eq!(manager.remove_deleted(earlier + delay_ms).expect("removed"), 1);
    assert_eq!(left(), 0);
}

#[test]
fn deleting_a_partition_cancels_its_compaction_and_waits() {
    let manager = filled(&memory_storage().1, &[]);
    let log = create(&manager, 0);
    let value = vec![0; 500_000];
    for key in [b"a", b"b", b"c"].repeat(8) {
        log.append_coordinator_records(
            [CoordinatorRecord { timestamp_ms: NOW, key, value: Some(&value) }],
            0,
            NOW,
        )
        .unwrap();
    }

    log.roll(NOW).unwrap();
    let end = log.update_high_watermark(log.log_end_offset()).unwrap();
    let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();

    // The cleaner calls `pace` during its pass. The first call starts a deletion, which must block until the pass has
    // stopped.
    std::thread::scope(|scope| {
        let deletion = std::cell::OnceCell::new();
        let pace = |_| {
            deletion
                .get_or_init(|| spawn_until_blocked(scope, || manager.delete(&partition(0), NOW).unwrap()));
            assert!(log.directory().ends_with("t-0"), "renamed during compaction");
            std::ops::ControlFlow::Continue(())
        };
        assert!(matches!(cleaner.clean(&log, range, NOW, &pace), Err(Error::Cancelled)));
        assert!(deletion.into_inner().unwrap().join().unwrap());
    });
}

#[test]
fn a_creation_that_is_retried_inherits_no_checkpoint_entry() {
    for name in ["cleaner-offset-checkpoint", "recovery-point-offset-checkpoint"] {
        let (memory, storage) = memory_storage();
        let path = Path::new(LOG_DIR).join(name);
        memory.write(&path, "0\n1\nt 0 30\n");
        let (manager, _) = opened(&storage);

        memory.refuse_from(memory.operations().len(), ErrorKind::Other);
        manager.create(&partition(0), None, config(&partition(0)), NOW).expect_err("refused");
        stop_refusing(&memory);

        create(&manager, 0);
        assert_eq!(memory.content(&path), Some(b"0\n0\n".to_vec()), "{name}");
    }
}
