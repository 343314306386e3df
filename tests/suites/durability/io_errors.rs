//! Failed writes and syncs in each durability mode, on a full disk, and before a crash. The `log` suite tests what a
//! poisoned log refuses, in `io_errors`.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::durability::{Durability, NotDurable, WhyNotDurable};
use redrive::internals::Sabotage;
use redrive::log::AppendError;
use redrive::testing::CrashFault;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, lead, lead_at, memory, producers, range, request, state,
};

use crate::support::TicketState::Waiting;
use crate::support::{
    CLEAN_SHUTDOWN, MODES, UNCLEAN_SHUTDOWN, after_power_losses, append, config, crash_storage, open,
    open_on_flush, seeded_crash_storage, ticket_state, with_sequence,
};

#[test]
fn a_failed_sync_fails_pending_tickets_and_poisons_the_log() {
    for mode in MODES {
        let (dir, storage) = memory();
        let (_logs, log) = dir.open_manually(&config(), mode);
        append(&log);
        log.sync().expect("synced");

        // The next write succeeds, and every operation after it fails.
        storage.refuse_from(storage.operations().len() + 1, ErrorKind::Other);
        let result = log.append_as_leader(&mut range(0, 0).encode(), &request(0, NOW));
        match (mode, result) {
            (Durability::EachAppend, result) => {
                assert!(matches!(result, Err(AppendError::Log(Error::Io { .. }))), "{result:?}");
            }
            (_, result) => {
                let appended = result.expect("written").expect("a batch");
                assert_eq!(ticket_state(&appended), Waiting);
                let failed = log.sync();
                assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");
                let Some(Err(NotDurable { reason: WhyNotDurable::SyncFailed(reason), .. })) =
                    appended.ticket.status()
                else {
                    panic!("{:?}", appended.ticket.status());
                };
                assert!(reason.contains(".log"), "{reason}");

                // The failure marker could not be written either.
                assert!(reason.contains("restart the machine"), "{reason}");
            }
        }

        assert!(log.is_poisoned());
        assert_eq!(bounds(&log), [(0, 0)], "unsynced records are hidden");
        let refused = lead_at(&log, &range(0, 0), 0, NOW).expect_err("poisoned");
        let AppendError::Log(Error::Poisoned { reason, .. }) = refused else { panic!("{refused}") };
        assert!(reason.contains("cannot sync"), "{reason}");
        assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    }
}

#[test]
fn reopening_after_a_failed_sync_rewrites_the_cached_data() {
    let write = || {
        let storage = crash_storage();
        let log = open_on_flush(&storage);
        append(&log);
        log.sync().expect("synced");
        append(&log);

        storage.set_fault(storage.operations(), CrashFault::Io);
        log.sync().expect_err("the sync fails");
        drop(log);
        assert!(storage.content("/log/t-0/redrive-sync-failed").is_some());

        // Without a reboot, the page cache has both records and the disk has one.
        let (log, recovery) = open(&storage, &state(CLEAN_SHUTDOWN));
        assert!(recovery.sync_had_failed, "despite the clean-shutdown flag");
        assert_eq!(log.durable_offset(), Offset(2));
        assert_eq!(log.log_end_offset(), Offset(2));
        assert!(storage.content("/log/t-0/redrive-sync-failed").is_none());
        drop(log);
        storage
    };
    after_power_losses(write, |log| assert_eq!(bounds(&log), [(0, 0), (1, 1)]));
}

/// This shows that the simulated storage is strict enough for the test above.
#[test]
fn without_the_failure_marker_a_record_can_be_lost_after_a_failed_sync() {
    let mut lost = 0;
    for seed in 0..8 {
        let write = || {
            let storage = seeded_crash_storage(seed);
            storage.sabotage(Sabotage::Forget("redrive-sync-failed"));
            let log = open_on_flush(&storage);
            append(&log);
            storage.set_fault(storage.operations(), CrashFault::Io);
            log.sync().expect_err("the sync fails");
            drop(log);
            storage.kill();

            let (log, recovery) = open(&storage, &state(UNCLEAN_SHUTDOWN));
            log.set_durability(Durability::OnFlush).expect("set");
            assert!(!recovery.sync_had_failed);
            assert_eq!(log.durable_offset(), Offset(1));
            drop(log);
            storage
        };
        after_power_losses(write, |log| lost += usize::from(log.log_end_offset() == Offset(0)));
    }
    assert!(lost > 0);
}

#[test]
fn a_short_write_changes_no_producer_state_and_the_retry_is_not_a_duplicate() {
    for seed in 0..64 {
        let storage = seeded_crash_storage(seed);
        let (log, _) = open(&storage, &state(CLEAN_SHUTDOWN));
        for sequence in 0..5 {
            lead(&log, &with_sequence(sequence));
        }
        log.flush(Offset(5)).expect("flushed");
        let before = producers(&log);

        storage.set_fault(storage.operations(), CrashFault::ShortWrite);
        assert!(lead_at(&log, &with_sequence(5), 0, NOW).is_err());
        assert_eq!(producers(&log), before);
        assert!(log.roll(NOW).is_err(), "a failed log takes no snapshot");
        assert!(log.close().is_err(), "a failed log takes no snapshot");

        drop(log);
        if seed % 2 == 0 {
            storage.power_loss(seed);
        } else {
            storage.kill();
        }

        let (log, _) = open(&storage, &state(UNCLEAN_SHUTDOWN));
        assert_eq!(producers(&log), before, "{seed}");
        let info = lead(&log, &with_sequence(5));
        assert_eq!(info.first_offset, Offset(5));
        assert!(!info.is_duplicate);
    }
}

#[test]
fn a_full_disk_leaves_the_log_readable_and_the_append_absent() {
    for mode in [Durability::PageCache, Durability::EachAppend, Durability::OnFlush] {
        for seed in 0..32 {
            let storage = seeded_crash_storage(seed);
            let (log, _) = open(&storage, &state(CLEAN_SHUTDOWN));
            log.set_durability(mode).expect("set");
            append(&log);
            log.sync().expect("synced");

            storage.set_fault(storage.operations(), CrashFault::DiskFull);
            // Some of several batches fit.
            let bytes: Vec<u8> = (1..4).flat_map(|offset| range(offset, offset).encode()).collect();
            let full = log.append_as_follower(&bytes, 1, NOW).expect_err("the disk is full");
            let AppendError::Log(Error::Io { source, .. }) = &full else { panic!("{full}") };
            assert_eq!(source.kind(), ErrorKind::StorageFull);
            assert_eq!(bounds(&log), [(0, 0)]);
            assert!(log.is_poisoned());

            // Earlier appends can still become durable.
            log.sync().expect("synced");

            drop(log);
            storage.clear_fault();
            let (log, recovery) = open(&storage, &state(UNCLEAN_SHUTDOWN));
            assert_eq!(bounds(&log), [(0, 0)]);
            assert!(!recovery.lost_records());
        }
    }
}

#[test]
fn io_errors_keep_the_kind_that_the_system_reported() {
    for kind in [ErrorKind::ReadOnlyFilesystem, ErrorKind::StorageFull, ErrorKind::NotFound] {
        let (dir, storage) = memory();
        let log = dir.open(&config());
        lead(&log, &range(0, 0));

        storage.refuse_from(storage.operations().len(), kind);
        let failed = lead_at(&log, &range(0, 0), 0, NOW).expect_err("refused");
        let AppendError::Log(Error::Io { source, path, .. }) = &failed else { panic!("{failed}") };
        assert_eq!(source.kind(), kind);
        assert!(path.extension().is_some());
        assert_eq!(bounds(&log), [(0, 0)]);
    }
}

#[test]
fn a_directory_that_vanishes_poisons_its_log_and_leaves_it_readable() {
    let dir = redrive_tests::harness::log::on_disk();
    let log = dir.open(&config());
    log.set_durability(Durability::EachAppend).expect("set");
    lead(&log, &range(0, 0));

    std::fs::remove_dir_all(&dir.directory).expect("removed");
    let gone = (0..10).find_map(|_| lead_at(&log, &range(0, 0), 0, NOW).err()).expect("a roll fails");
    let AppendError::Log(Error::Io { source, .. }) = &gone else { panic!("{gone}") };
    assert_eq!(source.kind(), ErrorKind::NotFound);
    assert!(log.is_poisoned());
    assert!(!bounds(&log).is_empty(), "mapped segments stay readable");
}

/// Runs in a child process, because the limit applies to the whole process.
#[test]
fn running_out_of_descriptors_refuses_the_append_and_loses_nothing() {
    if let Some(directory) = std::env::var_os("REDRIVE_CHILD_DIR") {
        return append_until_refused(Path::new(&directory));
    }
    let dir = redrive_tests::harness::log::on_disk();
    let program = std::env::current_exe().expect("this program");
    let script = "ulimit -n 24 && exec \"$0\" --exact \"$1\" --nocapture";
    let mut child = std::process::Command::new("sh");
    child.arg("-c").arg(script).arg(program).arg(std::thread::current().name().expect("the test's name"));
    child.env("REDRIVE_CHILD_DIR", &dir.directory);
    let output = child.output().expect("a child");

    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("refused with EMFILE"), "{text}");

    // Nothing that was acknowledged is lost.
    let acknowledged = text.lines().filter(|line| *line == "appended").count();
    let (log, _) = dir.open_unclean(&config());
    assert!(acknowledged > 0);
    assert_eq!(bounds(&log).len(), acknowledged);
}

/// The child process of the test above.
fn append_until_refused(directory: &Path) {
    let log = Fixture::on(Arc::new(redrive::io::FileSystem), directory).open(&config());

    // Each segment keeps its files open.
    for _ in 0..200 {
        match lead_at(&log, &range(0, 0), 0, NOW) {
            Ok(_) => println!("appended"),
            Err(AppendError::Log(Error::Io { source, .. })) => {
                assert_eq!(source.raw_os_error(), Some(nix::libc::EMFILE), "{source}");
                assert!(!log.is_poisoned(), "nothing was written");
                println!("refused with EMFILE");
                return;
            }
            Err(other) => panic!("{other}"),
        }
    }
    panic!("the descriptor limit was never reached");
}
