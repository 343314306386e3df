//! Failed writes and syncs.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redrive::Error;
use redrive::io::{CrashFault, Fault, Sabotage};
use redrive::log::{AppendError, Log};
use redrive::sync::{Durability, NotDurable, Syncer, WhyNotDurable};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, bounds, lead, lead_at, memory, range, request, state};

use crate::support::{MODES, after_power_losses, append, config, crashing, crashing_by, done, open};

#[test]
fn a_sync_that_fails_ends_all_tickets_and_the_next_start_writes_everything_again() {
    for mode in MODES {
        let (place, storage) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(mode, Some(Arc::clone(&syncer))).expect("set");
        append(&log);
        log.sync().expect("synced");
        storage.refuse_from(storage.operations().len() + 1, ErrorKind::Other);
        let result = log.append_as_leader(&mut range(0, 0).encode(), &request(0, NOW));
        match (mode, result) {
            (Durability::EachAppend, result) => {
                assert!(matches!(result, Err(AppendError::Log(Error::Io { .. }))), "{result:?}");
            }
            (_, result) => {
                let appended = result.expect("written").expect("a batch");
                assert_eq!(done(&appended), None);
                let failed = log.sync();
                assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");
                let Some(Err(NotDurable { reason: WhyNotDurable::SyncFailed(reason), .. })) =
                    appended.ticket.status()
                else {
                    panic!("{:?}", appended.ticket.status());
                };
                assert!(reason.contains(".log"), "{reason}");
                // Not even the note could be written.
                assert!(reason.contains("restart the machine"), "{reason}");
            }
        }
        assert!(log.is_poisoned());
        assert_eq!(bounds(&log), [(0, 0)], "what was not synced is not seen");
        let refused = lead_at(&log, &range(0, 0), 0, NOW).expect_err("poisoned");
        let AppendError::Log(Error::Poisoned { reason, .. }) = refused else { panic!("{refused}") };
        assert!(reason.contains("cannot sync"), "{reason}");
        assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    }
}

#[test]
fn what_a_failed_sync_left_in_the_page_cache_is_written_again() {
    let storage = crashing();
    let log = open(&storage, &state(true)).0;
    log.set_durability(Durability::OnFlush, None).expect("set");
    append(&log);
    log.sync().expect("synced");
    append(&log);
    storage.set_fault(storage.operations(), CrashFault::Io);
    log.sync().expect_err("a sync that fails");
    drop(log);
    assert!(storage.content("/log/t-0/redrive-sync-failed").is_some());
    // In the same boot: the cache shows both records, the device has one.
    let (log, recovery) = open(&storage, &state(true));
    assert!(recovery.sync_had_failed, "although it was said to be closed");
    assert_eq!((log.durable_offset(), log.log_end_offset()), (Offset(2), Offset(2)));
    assert!(storage.content("/log/t-0/redrive-sync-failed").is_none());
    drop(log);
    after_power_losses(&storage, |log, _| assert_eq!(bounds(&log), [(0, 0), (1, 1)]));

    // The same without the note: the double is not too kind.
    let lost = AtomicUsize::new(0);
    for seed in 0..8 {
        let storage = crashing_by(seed);
        storage.sabotage(Sabotage::Forget("redrive-sync-failed"));
        let log = open(&storage, &state(true)).0;
        log.set_durability(Durability::OnFlush, None).expect("set");
        append(&log);
        storage.set_fault(storage.operations(), CrashFault::Io);
        log.sync().expect_err("a sync that fails");
        drop(log);
        storage.kill();
        let (log, recovery) = open(&storage, &state(false));
        log.set_durability(Durability::OnFlush, None).expect("set");
        assert_eq!((recovery.sync_had_failed, log.durable_offset()), (false, Offset(1)));
        drop(log);
        after_power_losses(&storage, |log, _| {
            lost.fetch_add(usize::from(log.log_end_offset() == Offset(0)), Ordering::Relaxed);
        });
    }
    assert!(lost.load(Ordering::Relaxed) > 0);
}

#[test]
fn a_fault_of_a_file_that_is_no_log() {
    let (place, storage) = memory();
    let log = place.open(&config());
    lead(&log, &range(0, 0));
    storage.inject(place.path("00000000000000000000.index"), Fault::Sync);
    log.flush(Offset(1)).expect_err("the index cannot be synced");
    assert!(log.is_poisoned());
    assert_eq!((log.recovery_point(), bounds(&log)), (Offset(0), vec![(0, 0)]));
}

/// What a caller can tell apart.
#[test]
fn errors_say_what_the_system_said() {
    for kind in [ErrorKind::ReadOnlyFilesystem, ErrorKind::StorageFull, ErrorKind::NotFound] {
        let (place, storage) = memory();
        let log = place.open(&config());
        lead(&log, &range(0, 0));
        storage.refuse_from(storage.operations().len(), kind);
        let failed = lead_at(&log, &range(0, 0), 0, NOW).expect_err("refused");
        let AppendError::Log(Error::Io { source, path, .. }) = &failed else { panic!("{failed}") };
        assert_eq!((source.kind(), path.extension().is_some()), (kind, true));
        assert_eq!(bounds(&log), [(0, 0)]);
    }
    // A directory that vanishes under an open log.
    let place = redrive_tests::harness::log::on_disk();
    let log = place.open(&config());
    log.set_durability(Durability::EachAppend, None).expect("set");
    lead(&log, &range(0, 0));
    std::fs::remove_dir_all(&place.directory).expect("removed");
    let gone = (0..10).find_map(|_| lead_at(&log, &range(0, 0), 0, NOW).err()).expect("a roll fails");
    let AppendError::Log(Error::Io { source, .. }) = &gone else { panic!("{gone}") };
    assert_eq!(source.kind(), ErrorKind::NotFound);
    assert!(log.is_poisoned() && !bounds(&log).is_empty(), "what is mapped can be read");
}

/// In a process of its own, as the limit holds for all of one.
#[test]
fn out_of_descriptors() {
    let place = redrive_tests::harness::log::on_disk();
    let program = std::env::current_exe().expect("this program");
    let script = "ulimit -n 24 && exec \"$0\" --exact io_errors::child_without_descriptors --nocapture";
    let mut child = std::process::Command::new("sh");
    child.arg("-c").arg(script).arg(program).env("REDRIVE_CHILD_DIR", &place.directory);
    let output = child.output().expect("a child");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("refused with EMFILE"), "{text}");
    // Nothing that was acknowledged is lost.
    let acknowledged = text.lines().filter(|line| *line == "appended").count();
    let (log, _) = place.open_unclean(&config());
    assert!(acknowledged > 0 && bounds(&log).len() == acknowledged, "{acknowledged}");
}

#[test]
fn child_without_descriptors() {
    let Some(directory) = std::env::var_os("REDRIVE_CHILD_DIR") else { return };
    let storage = Arc::new(redrive::io::FileSystem);
    let partition = TopicPartition::new("t", 0);
    let (log, _) =
        Log::open(storage, Path::new(&directory), partition, config(), &state(true)).expect("a log");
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
    panic!("there were descriptors enough");
}
