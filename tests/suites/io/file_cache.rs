//! Logs whose files are closed and reopened on demand.

use std::num::NonZero;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use redrive::durability::Durability;
use redrive::io::{FileCache, FileSystem, Storage};
use redrive::log::LogConfig;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::Offset;
use redrive_tests::harness::hooked::with_open_hook;
use redrive_tests::harness::log::{
    Fixture, NOW, batches_from, bounds, every_batch, fill, segments_of, singles,
};

fn cache(storage: Arc<dyn Storage>, limit: usize) -> Arc<FileCache> {
    Arc::new(FileCache::new(storage, NonZero::new(limit).expect("not 0")))
}

#[derive(Debug, PartialEq)]
struct Resources {
    descriptors: usize,
    mappings: usize,
}

/// The kernel's count of descriptors and mappings of files below `root`.
fn resources(root: &Path) -> Resources {
    let root = root.canonicalize().expect("a directory");
    let links =
        fs::read_dir("/proc/self/fd").expect("procfs").filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    let maps = fs::read_to_string("/proc/self/maps").expect("procfs");
    Resources {
        descriptors: links.filter(|path| path.starts_with(&root)).count(),
        mappings: maps.matches(&*root.to_string_lossy()).count(),
    }
}

#[test]
fn concurrent_logs_stay_within_the_limit() {
    let root = tempfile::tempdir().expect("a directory");
    let cache = cache(Arc::new(FileSystem), 3);
    let work = |number: usize| {
        let config = LogConfig { preallocate: number < 2, ..segments_of(3) };
        let log = Fixture::on(cache.clone(), root.path().join(format!("t-{number}"))).open(&config);
        for end in 1..=10 {
            fill(&log, 1);
            assert_eq!(bounds(&log), singles(0..end));
        }
        log.roll(NOW).expect("a roll");
        log.truncate_to(Offset(8), NOW).expect("a truncation");
        log.rename_directory(&root.path().join(format!("t-{number}-moved"))).expect("a rename");
        log
    };

    let logs = std::thread::scope(|scope| {
        [0, 1, 2, 3]
            .map(|number| scope.spawn(move || work(number)))
            .map(|thread| thread.join().expect("a log"))
    });

    logs.iter().for_each(|log| assert_eq!(bounds(log), singles(0..8)));
    assert_eq!(cache.open_files(), 3);
    assert_eq!(resources(root.path()), Resources { descriptors: 3, mappings: 3 });

    drop(logs);
    assert_eq!(cache.open_files(), 0);
    assert_eq!(resources(root.path()), Resources { descriptors: 0, mappings: 0 });
}

#[test]
fn pinned_segments_stay_readable_after_deletion_without_descriptors() {
    let root = tempfile::tempdir().expect("a directory");
    let cache = cache(Arc::new(FileSystem), 1);
    let log = Fixture::on(cache, root.path().join("t-0")).open(&segments_of(2));
    fill(&log, 10);
    let view = log.view();
    let expected = batches_from(&log, 0).concat();

    log.truncate_to(Offset(1), NOW).expect("a truncation");
    assert_eq!(log.remove_deleted(i64::MAX).expect("removed"), 4);
    log.roll(NOW).expect("a roll");
    fill(&log, 4);

    let mut found = Vec::new();
    for segment in view.segments() {
        found.extend_from_slice(&segment.bytes().expect("bytes"));
        assert!(segment.modified_ms().expect("a time") > 0);
    }
    assert_eq!(found, expected);
    assert_eq!(resources(root.path()).descriptors, 1);
}

#[test]
fn a_failed_sync_before_a_close_reaches_the_log_and_the_next_recovery() {
    for is_killed in [false, true] {
        let storage = CrashStorage::new(1);
        let cache = cache(Arc::new(storage.clone()), 1);
        let dir = Fixture::on(cache.clone(), "/t-0");
        let log = dir.open(&every_batch());
        fill(&log, 3);

        // The cache holds one file, so it syncs and closes the segment to create another.
        storage.set_fault(storage.operations(), CrashFault::Io);
        cache.create_file(Path::new("/other")).expect("unaffected by the failure");
        if !is_killed {
            assert!(log.sync().is_err());
            assert!(log.is_poisoned());
        }

        drop(log);
        storage.kill();
        assert!(dir.open_unclean(&every_batch()).1.sync_had_failed);
        storage.power_loss(1);
        assert_eq!(bounds(&dir.open_unclean(&every_batch()).0), singles(0..3));
    }
}

#[test]
fn a_file_that_another_program_replaced_is_not_written_to() {
    let storage = CrashStorage::new(1);
    let path = Path::new("/a");
    let cache = cache(Arc::new(storage.clone()), 1);
    let file = cache.create_file(path).expect("a file");
    cache.create_file(Path::new("/b")).expect("a file");

    storage.rename(Path::new("/b"), path).expect("a rename");
    assert!(file.write_at(0, b"x").expect_err("another file").to_string().contains("replaced"));
    assert_eq!(storage.content(path), Some(Vec::new()));
}

#[test]
fn changes_succeed_when_the_process_runs_out_of_descriptors() {
    static CACHE: OnceLock<Arc<FileCache>> = OnceLock::new();
    let limited = with_open_hook(Arc::new(CrashStorage::new(1)), || match CACHE.wait().open_files() {
        0..3 => Ok(()),
        _ => Err(io::Error::from_raw_os_error(nix::libc::EMFILE)),
    });

    let log = Fixture::on(CACHE.get_or_init(|| cache(limited, 1000)).clone(), "/t-0").open(&segments_of(2));
    log.set_durability(Durability::EachAppend).expect("a mode");
    fill(&log, 12);
    log.truncate_to(Offset(5), NOW).expect("a truncation");
    log.remove_deleted(i64::MAX).expect("removed");
    log.close().expect("a clean shutdown");
    assert_eq!(bounds(&log), singles(0..5));
}
