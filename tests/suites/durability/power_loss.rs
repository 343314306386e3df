//! Segments, snapshots and the clean-shutdown marker after a crash.

use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::durability::Durability;
use redrive::internals::{LogManager, LogState, Sabotage, recover_logs};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::faults::{KILL, POWER_LOSS, Sweep};
use redrive_tests::harness::handle::options;
use redrive_tests::harness::log::{NOW, bounds, fill, lead, producers, state};

use crate::support::{
    CLEAN_SHUTDOWN, UNCLEAN_SHUTDOWN, after_power_losses, append, config, crash_storage, open, open_on_flush,
    with_sequence,
};

#[test]
fn a_synced_segment_survives_power_loss_only_with_a_directory_sync() {
    // A rolled segment survives after its first sync.
    let write = || {
        let storage = crash_storage();
        let log = open_on_flush(&storage);
        append(&log);
        log.roll(NOW).expect("rolled");
        append(&log);
        log.sync().expect("synced");
        drop(log);
        storage
    };

    after_power_losses(write, |log| {
        assert_eq!(bounds(&log), [(0, 0), (1, 1)]);
        assert_eq!(log.segment_base_offsets(), [Offset(0), Offset(1)]);
    });

    // Without the directory sync it can be lost.
    let write = || {
        let storage = crash_storage();
        let (log, _) = open(&storage, &state(CLEAN_SHUTDOWN));
        storage.sabotage(Sabotage::NoDirectorySync);
        log.set_durability(Durability::OnFlush).expect("set");
        append(&log);
        log.sync().expect("synced");
        drop(log);
        storage
    };

    let mut lost = 0;
    after_power_losses(write, |log| lost += usize::from(log.log_end_offset() == Offset(0)));
    assert!(lost > 0);
}

fn open_root(storage: &CrashStorage) -> Result<LogManager, Error> {
    let options = options(Arc::new(storage.clone()), config()).manual();
    Ok(recover_logs(Path::new("/log"), &options)?.0)
}

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

#[test]
fn a_crash_at_any_point_of_startup_loses_no_synced_record() {
    for is_clean in [true, false] {
        Sweep::of(&[POWER_LOSS, KILL]).until_unreached(|case| {
            let storage = crash_storage();
            let root = open_root(&storage).expect("a root");
            let log = root.create(&partition(), None, config(), NOW).expect("a log");
            fill(&log, 7);
            log.sync().expect("synced");
            if is_clean {
                root.close(1).expect("closed");
            } else {
                drop(root);
            }
            drop(log);
            storage.kill();

            // The process stops during the next startup.
            case.inject(&storage);
            let opened = open_root(&storage);
            let has_finished = opened.is_ok();
            drop(opened);
            case.end(&storage);

            let root = open_root(&storage).expect("a root");
            let log = root.log(&partition()).expect("a log");
            assert_eq!(bounds(&log).len(), 7, "clean {is_clean}");
            assert!(log.recovery_point() <= Offset(7));
            !has_finished
        });
    }
}

#[test]
fn a_failed_startup_leaves_no_clean_shutdown_marker() {
    let storage = crash_storage();
    let root = open_root(&storage).expect("a root");
    let log = root.create(&partition(), None, config(), NOW).expect("a log");
    fill(&log, 3);
    drop((log, root));
    storage.kill();

    // The disk fails in the middle of the next startup.
    storage.set_fault(8, CrashFault::IoFromHere);
    drop(open_root(&storage));
    storage.clear_fault();
    assert!(storage.content("/log/.kafka_cleanshutdown").is_none());

    storage.kill();
    let root = open_root(&storage).expect("a root");
    assert_eq!(bounds(&root.log(&partition()).expect("a log")).len(), 3);
    drop(root);
    storage.kill();

    // A recovery point above the log end is lowered to the end.
    let (log, _) = open(&storage, &LogState { recovery_point: Offset(100), ..state(UNCLEAN_SHUTDOWN) });
    assert_eq!(log.recovery_point(), Offset(3));
    assert_eq!(log.log_end_offset(), Offset(3));
}

#[test]
fn producer_state_is_rebuilt_if_power_loss_corrupts_the_snapshots() {
    for seed in 0..64 {
        let storage = crash_storage();
        let (log, _) = open(&storage, &state(CLEAN_SHUTDOWN));
        for sequence in 0..5 {
            lead(&log, &with_sequence(sequence));
        }
        log.roll(NOW).expect("rolled");
        lead(&log, &with_sequence(5));
        log.sync().expect("synced");
        let before = producers(&log);
        drop(log);

        storage.sabotage(Sabotage::Rot(".snapshot"));
        storage.power_loss(seed);
        let (log, recovery) = open(&storage, &state(UNCLEAN_SHUTDOWN));
        assert_eq!(producers(&log), before, "{seed}: {:?}", recovery.producers);

        // A recovery point never moves past a snapshot that is not durable.
        log.flush(Offset(6)).expect("flushed");
        assert_eq!(log.recovery_point(), Offset(6));
    }
}
