//! A failed sync whose marker cannot be created either, and the syncs of a file cache around a reopen.
//!
//! Recovery replaces a segment's file if it knows that a sync has failed. The search of pairs shows that this keeps the
//! records through a power loss.

use std::fmt::Display;
use std::io;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize};

use nix::libc::{EIO, ENOSPC};
use redrive::io::{FileCache, FileId, Storage};
use redrive::log::LogConfig;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Error, Logs, LogsOptions, Store, StoreError, TopicConfig};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::log::{NOW, fill, lead_at, range};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const SEGMENT: &str = "/d/a-0/00000000000000000000.log";
const MARKER: &str = "/d/a-0/redrive-sync-failed";
const HEALTHY: i32 = 0;

#[derive(Default)]
struct Faults {
    /// The error of the segment's next sync.
    next_sync: AtomicI32,
    /// The error of each creation of the marker. Removing the reserve ends ENOSPC.
    marker: AtomicI32,
    fails_next_write: AtomicBool,
    segment_syncs: AtomicUsize,
}

#[derive(Clone, Default)]
struct Disk {
    files: CrashStorage,
    faults: Arc<Faults>,
}

impl Hooks for Disk {
    fn before(&self, call: &'static str, path: &Path) -> io::Result<()> {
        let faults = &self.faults;
        let errno = match (call, path.to_str().unwrap()) {
            ("sync_data", SEGMENT) => {
                faults.segment_syncs.fetch_add(1, SeqCst);
                faults.next_sync.swap(HEALTHY, SeqCst)
            }
            ("write_at", SEGMENT) if faults.fails_next_write.swap(false, SeqCst) => EIO,
            ("create_file", MARKER) => faults.marker.load(SeqCst),
            ("remove_file", "/d/redrive-reserve") => {
                let _ = faults.marker.compare_exchange(ENOSPC, HEALTHY, SeqCst, SeqCst);
                HEALTHY
            }
            _ => HEALTHY,
        };
        if errno == HEALTHY { Ok(()) } else { Err(io::Error::from_raw_os_error(errno)) }
    }
}

impl Disk {
    fn storage(&self) -> Arc<dyn Storage> {
        with_hooks(Arc::new(self.files.clone()), self.clone())
    }

    fn open_logs(&self, open_files: usize) -> Result<Logs, Error> {
        let cache = FileCache::new(self.storage(), NonZero::new(open_files).unwrap());
        let config = LogConfig { segment_index_bytes: 4096, retention_ms: -1, ..LogConfig::default() };
        Logs::open("/d", LogsOptions::new(config).storage(Arc::new(cache)))
    }

    fn open_store(&self) -> Result<Store, StoreError> {
        Store::options().set("log.index.size.max.bytes", 4096).storage(self.storage()).open("/d")
    }

    fn fail_sync_and_marker(&self, errno: i32) {
        self.faults.marker.store(errno, SeqCst);
        self.faults.next_sync.store(errno, SeqCst);
    }

    fn allow_marker(&self) {
        self.faults.marker.store(HEALTHY, SeqCst);
    }

    fn segment(&self) -> Option<FileId> {
        self.files.file_id(Path::new(SEGMENT)).unwrap()
    }
}

#[track_caller]
fn assert_advises_reboot<T>(result: Result<T, impl Display>) {
    let message = result.err().expect("an error").to_string();
    assert_eq!(message.matches("restart the machine").count(), 1, "{message}");
}

/// Makes a small cache close the files of the first log.
fn use_other_logs(logs: &Logs) -> Outcome {
    for partition in 0..20 {
        fill(&*logs.log("b", partition)?, 1);
    }
    Ok(())
}

#[test]
fn logs_advise_a_reboot_while_the_marker_is_owed_and_then_rewrite_the_segment() -> Outcome {
    for is_closed in [false, true] {
        let disk = Disk::default();
        let mut logs = disk.open_logs(1000)?;
        let log = logs.log("a", 0)?;
        fill(&log, 2);
        let untrusted = disk.segment();

        disk.fail_sync_and_marker(EIO);
        assert_advises_reboot(log.sync_and_publish());
        assert_advises_reboot(logs.check());
        assert_advises_reboot(logs.log("a", 0));
        if is_closed {
            assert_advises_reboot(logs.close());
            assert_advises_reboot(disk.open_logs(1000));
            disk.allow_marker();
            logs = disk.open_logs(1000)?;
        }

        disk.allow_marker();
        assert_eq!(logs.log("a", 0)?.durable_offset(), log.log_end_offset());
        assert_ne!(disk.segment(), untrusted);
        logs.close()?;
        assert_eq!(disk.files.content(MARKER), None);
    }
    Ok(())
}

#[test]
fn a_store_advises_a_reboot_while_the_marker_is_owed_and_then_rewrites_the_segment() -> Outcome {
    // If the store has already stopped, the sync that fails is that of its close.
    for has_stopped in [false, true] {
        let disk = Disk::default();
        let store = disk.open_store()?;
        let topic = store.topic("a", TopicConfig::partitions(1))?;
        topic.append(0, "key", "value")?;
        let untrusted = disk.segment();

        if has_stopped {
            let other = store.topic("b", TopicConfig::partitions(1))?;
            disk.files.set_fault(disk.files.operations(), CrashFault::IoFromHere);
            assert!(other.append(0, "key", "value").is_err());
            disk.files.clear_fault();
        }
        disk.fail_sync_and_marker(EIO);
        if !has_stopped {
            assert_advises_reboot(store.sync());
            assert_advises_reboot(store.check());
        }
        assert_advises_reboot(store.close());

        disk.allow_marker();
        let store = disk.open_store()?;
        assert_eq!(store.get_topic("a").ok_or("no topic")?.read_committed(0, ..)?.count(), 1);
        assert_ne!(disk.segment(), untrusted);
    }
    Ok(())
}

#[test]
fn a_check_reports_and_then_creates_the_marker_that_a_file_cache_owes() -> Outcome {
    let disk = Disk::default();
    let logs = disk.open_logs(3)?;
    fill(&*logs.log("a", 0)?, 2);

    disk.fail_sync_and_marker(EIO);
    use_other_logs(&logs)?;
    assert_advises_reboot(logs.check());

    disk.allow_marker();
    let _ = logs.check();
    assert!(disk.files.content(MARKER).is_some());
    Ok(())
}

#[test]
fn an_open_that_releases_the_reserve_remembers_the_failed_sync_of_its_first_attempt() -> Outcome {
    let disk = Disk::default();
    let logs = disk.open_logs(1000)?;
    fill(&*logs.log("a", 0)?, 2);
    disk.files.set_fault(disk.files.operations(), CrashFault::Stop);
    drop(logs);
    disk.files.kill();
    let untrusted = disk.segment();

    disk.fail_sync_and_marker(ENOSPC);
    let _logs = disk.open_logs(1000)?;
    assert_eq!(disk.faults.next_sync.load(SeqCst), HEALTHY, "no sync has failed");
    assert_ne!(disk.segment(), untrusted);
    Ok(())
}

/// The kernel may report a failure only once, so the old handle must not take it from the new log.
#[test]
fn a_file_cache_syncs_no_old_handle_after_a_reopen() -> Outcome {
    let disk = Disk::default();
    let logs = disk.open_logs(30)?;
    let old = logs.log("a", 0)?;
    fill(&old, 1);
    disk.faults.fails_next_write.store(true, SeqCst);
    assert!(lead_at(&old, &range(0, 0), 0, NOW).is_err());

    let _new = logs.log("a", 0)?;
    let syncs = disk.faults.segment_syncs.load(SeqCst);
    (0..5).try_for_each(|_| use_other_logs(&logs))?;
    assert_eq!(disk.faults.segment_syncs.load(SeqCst), syncs);
    Ok(())
}
