//! The simulated disk produces every crash outcome that its model allows, and no other.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use redrive::io::{Storage, WritableFile};
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::harness::faults::disk_with;
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

/// The distinct contents of a file over many power losses. `None` means that the file is missing.
fn outcomes(path: &str, change: impl Fn(&CrashStorage)) -> BTreeSet<Option<Vec<u8>>> {
    let outcome = |seed| {
        let storage = disk_with("/d", seed);
        change(&storage);
        storage.power_loss(seed);
        storage.content(path)
    };
    (0..300).map(outcome).collect()
}

fn create(storage: &CrashStorage, path: &str) -> std::sync::Arc<dyn WritableFile> {
    storage.create_file(Path::new(path)).expect("a file")
}

#[test]
fn a_synced_file_in_a_synced_directory_survives() {
    let found = outcomes("/d/a", |storage| {
        let file = create(storage, "/d/a");
        file.write_at(0, &[7; 5000]).expect("written");
        file.sync_data().expect("synced");
        storage.sync_directory(Path::new("/d")).expect("synced");
    });
    assert_eq!(found, BTreeSet::from([Some(vec![7; 5000])]));
}

#[test]
fn a_file_in_an_unsynced_directory_may_be_lost() {
    let found = outcomes("/d/a", |storage| {
        let file = create(storage, "/d/a");
        file.write_at(0, b"x").expect("written");
        file.sync_data().expect("synced");
    });
    assert_eq!(found, BTreeSet::from([None, Some(b"x".to_vec())]));
}

#[test]
fn unsynced_writes_may_leave_any_sectors_and_any_length() {
    let found = outcomes("/d/a", |storage| {
        let file = create(storage, "/d/a");
        storage.sync_directory(Path::new("/d")).expect("synced");
        file.write_at(0, &[1; 512]).expect("written");
        file.write_at(512, &[2; 512]).expect("written");
    });

    let bytes = |first: u8, second: u8| Some([[first; 512], [second; 512]].concat());
    let possible = [
        Some(Vec::new()),
        Some(vec![0; 512]),
        Some(vec![1; 512]),
        bytes(0, 0),
        bytes(1, 0),
        bytes(0, 2),
        bytes(1, 2),
    ];
    assert_eq!(found, BTreeSet::from(possible), "each of them, and nothing else");
}

#[test]
fn an_unsynced_overwrite_is_atomic_per_sector() {
    let found = outcomes("/d/a", |storage| {
        let file = create(storage, "/d/a");
        storage.sync_directory(Path::new("/d")).expect("synced");
        file.write_at(0, &[1; 1024]).expect("written");
        file.sync_data().expect("synced");
        file.write_at(0, &[2; 1024]).expect("written");
    });
    let bytes = |first: u8, second: u8| Some([[first; 512], [second; 512]].concat());
    assert_eq!(found, BTreeSet::from([bytes(1, 1), bytes(1, 2), bytes(2, 1), bytes(2, 2)]));
}

#[test]
fn any_subset_of_unsynced_renames_may_survive() {
    let mut found = BTreeSet::new();
    for seed in 0..300 {
        let storage = disk_with("/d", seed);
        for name in ["/d/a", "/d/b"] {
            create(&storage, name);
        }
        storage.sync_directory(Path::new("/d")).expect("synced");

        for (from, to) in [("/d/a", "/d/x"), ("/d/b", "/d/y")] {
            storage.rename(Path::new(from), Path::new(to)).expect("renamed");
        }
        storage.power_loss(seed);

        let names = storage.list(Path::new("/d")).expect("a directory");
        found.insert(
            names.into_iter().map(|entry| entry.name.into_string().expect("ASCII")).collect::<String>(),
        );
    }
    let names: BTreeSet<&str> = found.iter().map(String::as_str).collect();
    assert_eq!(names, BTreeSet::from(["ab", "bx", "ay", "xy"]));
}

#[test]
fn a_failed_sync_marks_pages_clean_without_persisting_them() {
    let mut found = BTreeSet::new();
    for seed in 0..100 {
        let storage = disk_with("/d", seed);
        let file = create(&storage, "/d/a");
        storage.sync_directory(Path::new("/d")).expect("synced");
        file.write_at(0, &[1; 100]).expect("written");

        storage.set_fault(storage.operations(), CrashFault::Io);
        file.sync_data().expect_err("refused");
        assert_eq!(storage.content("/d/a"), Some(vec![1; 100]), "reads still return the data");

        file.sync_data().expect("synced");
        storage.power_loss(seed);
        found.insert(storage.content("/d/a").expect("a file"));
    }
    assert!(found.contains(&Vec::new()), "the second sync persisted nothing");
}

#[test]
fn a_write_after_a_failed_sync_dirties_the_whole_page_again() {
    let found = outcomes("/d/a", |storage| {
        let file = create(storage, "/d/a");
        storage.sync_directory(Path::new("/d")).expect("synced");
        file.write_at(0, &[1; 100]).expect("written");
        storage.set_fault(storage.operations(), CrashFault::Io);
        file.sync_data().expect_err("refused");
        file.write_at(99, &[1]).expect("written");
        file.sync_data().expect("synced");
    });
    assert_eq!(found, BTreeSet::from([Some(vec![1; 100])]));
}

#[test]
fn a_kill_keeps_written_data_and_invalidates_handles_and_locks() {
    let storage = disk_with("/d", 3);
    let file = create(&storage, "/d/a");
    file.write_at(0, b"abc").expect("written");
    let lock = storage.lock_file(Path::new("/d/lock")).expect("a lock");
    storage.lock_file(Path::new("/d/lock")).expect_err("locked");

    storage.kill();
    file.write_at(3, b"d").expect_err("a stale handle");
    file.set_len(0).expect_err("a stale handle");
    file.sync_data().expect_err("a stale handle");
    assert_eq!(storage.content("/d/a"), Some(b"abc".to_vec()));

    let other = storage.lock_file(Path::new("/d/lock")).expect("a lock");
    drop(lock);
    storage.lock_file(Path::new("/d/lock")).expect_err("dropping a stale lock releases nothing");
    drop(other);
}

#[test]
fn an_io_error_fails_one_operation() {
    let disk = disk_with("/d", 0);
    disk.set_fault(0, CrashFault::Io);
    assert!(disk.create_file(Path::new("/d/a")).is_err());
    create(&disk, "/d/a");
}

#[test]
fn a_read_only_file_system_fails_every_later_change() {
    let disk = disk_with("/d", 0);
    disk.set_fault(0, CrashFault::ReadOnly);
    for name in ["/d/a", "/d/b"] {
        let error = disk.create_file(Path::new(name)).expect_err("read-only");
        assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
    }
    disk.clear_fault();
    create(&disk, "/d/a");
}

#[test]
fn a_full_disk_fails_writes_and_file_creation_but_allows_syncs_and_truncation() {
    for seed in 0..50 {
        let full = disk_with("/d", seed);
        let file = create(&full, "/d/a");
        full.set_fault(full.operations(), CrashFault::DiskFull);
        let error = file.write_at(0, &[1; 3]).expect_err("full");
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert_eq!(file.written(), 0);
        assert_eq!(full.create_file(Path::new("/d/b")).expect_err("full").kind(), ErrorKind::StorageFull);
        file.sync_data().expect("synced");
        file.set_len(0).expect("shorter");
        full.clear_fault();
        file.write_at(0, &[1; 3]).expect("written");
    }
}

#[test]
fn after_a_stop_every_operation_fails() {
    let stopped = disk_with("/d", 0);
    let file = create(&stopped, "/d/a");
    stopped.set_fault(stopped.operations(), CrashFault::Stop);
    assert!(file.set_len(5).is_err());
    assert!(file.write_at(0, b"x").is_err());
    assert!(file.sync_data().is_err());
    assert!(stopped.content("/d/a").is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0)));
}

#[derive(Clone, Copy)]
enum Change {
    Sync,
    SetLen,
    Write,
}

#[test]
fn a_power_loss_keeps_synced_files_and_leaves_only_written_bytes_or_zeros_in_others() {
    for seed in 0..scaled(30, 200) {
        let rng = &mut Rng::new(seed);
        let storage = disk_with("/d", seed);
        let names = ["/d/a", "/d/b", "/d/c"];
        let files = names.map(|name| create(&storage, name));
        storage.sync_directory(Path::new("/d")).expect("synced");

        // The values that were ever written, by file and position.
        let mut history: BTreeMap<(usize, u64), BTreeSet<u8>> = BTreeMap::new();
        // The content of each file that has not changed since its last sync.
        let mut synced: [Option<Vec<u8>>; 3] = [const { Some(Vec::new()) }; 3];

        for _ in 0..30 {
            let number = rng.below(3) as usize;
            match rng.pick(&[Change::Sync, Change::SetLen, Change::Write, Change::Write]) {
                Change::Sync => {
                    files[number].sync_data().expect("synced");
                    synced[number] = storage.content(names[number]);
                }
                Change::SetLen => {
                    files[number].set_len(rng.below(6000)).expect("another length");
                    synced[number] = None;
                }
                Change::Write => {
                    let position = rng.below(5000);
                    let len = 1 + rng.below(2000);
                    let byte = 1 + rng.below(250) as u8;
                    files[number].write_at(position, &vec![byte; len as usize]).expect("written");
                    for at in position..position + len {
                        history.entry((number, at)).or_default().insert(byte);
                    }
                    synced[number] = None;
                }
            }
        }

        storage.power_loss(seed);
        for (number, name) in names.iter().enumerate() {
            let found = storage.content(name).expect("a file");
            if let Some(synced) = &synced[number] {
                assert_eq!(&found, synced, "seed {seed}, {name}");
            }
            for (at, byte) in found.iter().enumerate() {
                let is_known = history.get(&(number, at as u64)).is_some_and(|known| known.contains(byte));
                assert!(*byte == 0 || is_known, "seed {seed}, {name} at {at}: {byte}");
            }
        }
    }
}
