//! Calls that are repeated after a failed sync, or that run while another thread handles one.

use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use redrive::durability::Durability;
use redrive::io::Storage;
use redrive::log_dir::LogDir;
use redrive::testing::{CrashFault, CrashStorage, Operation};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::faults::{IO_ERROR, Sweep};
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{Fixture, NOW, bases, epochs, lead, range, state};
use redrive_tests::thread_probe::ThreadProbe;

use crate::support::TicketState::Failed;
use crate::support::{CLEAN_SHUTDOWN, UNCLEAN_SHUTDOWN, append, config, crash_storage, open, ticket_state};

#[test]
fn a_partition_that_is_created_again_after_a_failed_sync_survives_a_power_loss() {
    for seed in 0..16 {
        let storage = crash_storage();
        let dir = Fixture::on(Arc::new(storage.clone()), "/log/t-0");
        storage.set_fault(1, CrashFault::Io);
        dir.try_open(&config(), &state(CLEAN_SHUTDOWN)).expect_err("a failed sync");
        assert_eq!(storage.trace()[1], Operation::SyncDirectory("/log".into()));

        let log = dir.open(&config());
        log.set_durability(Durability::EachAppend).expect("a mode");
        append(&log);
        drop(log);
        storage.power_loss(seed);
        assert_eq!(open(&storage, &state(UNCLEAN_SHUTDOWN)).0.log_end_offset(), Offset(1), "seed {seed}");
    }
}

/// An epoch that starts below the first segment is evidence of a lost segment.
#[test]
fn a_full_truncation_that_fails_leaves_no_leader_epoch_below_the_first_segment() {
    Sweep::of(&[IO_ERROR]).until_unreached(|case| {
        let storage = crash_storage();
        let (log, _) = open(&storage, &state(CLEAN_SHUTDOWN));
        append(&log);

        case.inject(&storage);
        let result = log.truncate_fully_and_start_at(Offset(5), None, NOW);
        case.end(&storage);
        log.remove_deleted(i64::MAX).expect("removed");
        drop(log);

        let (log, _) = open(&storage, &state(UNCLEAN_SHUTDOWN));
        let first_base_offset = bases(&log)[0];
        let epoch_starts = Vec::from_iter(epochs(&log).iter().map(|entry| entry[1]));
        assert!(epoch_starts.iter().all(|start| *start >= first_base_offset));

        // A success alone does not end the sweep, in case the truncation tolerates an early fault.
        result.is_err() || case.at <= 20
    });
}

/// Such a truncation empties the log, so for a moment it ends below its start.
#[test]
fn a_log_opens_after_an_io_error_in_a_truncation_of_the_batch_that_holds_its_start() {
    let open_root = |storage: &CrashStorage| {
        let (root, _) = recovered(&(Arc::new(storage.clone()) as _), Path::new("/log"), &config(), NOW);
        assert!(root.failed().is_empty(), "{:?}", root.failed());
        root
    };
    let partition = TopicPartition::new("t", 0);

    for reopens in [false, true] {
        Sweep::of(&[IO_ERROR]).until_unreached(|case| {
            let storage = crash_storage();
            let root = open_root(&storage);
            let log = root.create(&partition, None, config(), NOW).expect("a log");

            // One batch has the offsets 0 to 4, and the log starts inside it.
            lead(&log, &range(0, 4));
            log.update_high_watermark(Offset(5)).expect("an offset");
            log.increment_log_start_offset(Offset(2)).expect("raised");
            root.checkpoint().expect("written");

            let fault = case.inject(&storage);
            let _ = log.truncate_to(Offset(4), NOW);
            if !fault.is_reached() {
                return false;
            }
            if reopens {
                root.create(&partition, None, config(), NOW).expect("reopened");
                root.checkpoint().expect("written");
            }

            drop((root, log));
            storage.kill();
            drop(open_root(&storage));
            let dir = LogDir::open(Arc::new(storage.clone()), Path::new("/log")).expect("a log directory");
            dir.check_complete(&dir.partitions()[0]).expect("a complete log");
            true
        });
    }
}

/// The second sync would report success, because the first marked the pages clean.
#[test]
fn a_sync_that_races_with_the_failed_sync_of_a_roll_completes_no_ticket() {
    let is_segment_sync = |operation: &Operation| match operation {
        Operation::SyncData(path) => path.ends_with("00000000000000000000.log"),
        _ => false,
    };
    let start = |storage: Arc<dyn Storage>| {
        let log = Fixture::on(storage, "/log/t-0").open(&config());
        log.set_durability(Durability::OnFlush).expect("a mode");
        let appended = append(&log);
        (log, appended)
    };

    // A run without a fault finds the operation with which a roll syncs the old segment.
    let undisturbed = crash_storage();
    start(Arc::new(undisturbed.clone())).0.roll(NOW).expect("a roll");
    let at = undisturbed.trace().iter().rposition(is_segment_sync).expect("a sync");

    let inner = crash_storage();
    inner.set_fault(at, CrashFault::Io);
    let (paused, is_paused) = mpsc::channel();
    let syncing = Mutex::new(Some(ThreadProbe::current()));

    // Pauses the thread that records the failed sync.
    let (log, appended) = start(hooked(Arc::new(inner), move |call, path| {
        let is_recording = call == "create_file" && path.ends_with("redrive-sync-failed");
        let syncing = syncing.lock().expect("a lock").take_if(|_| is_recording);
        if let Some(syncing) = syncing {
            paused.send(()).expect("a receiver");
            // A correct log makes the other thread wait for this one.
            syncing.wait_until_blocked();
        }
        Ok(())
    }));

    std::thread::scope(|scope| {
        scope.spawn(|| log.roll(NOW).expect_err("a failed sync"));
        is_paused.recv().expect("a failure");
        assert!(log.sync().is_err());
    });
    assert_eq!(ticket_state(&appended), Failed);
}
