//! The manifest: every open finds a lost segment by it, and it never refuses a healthy log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::{LogState, recover_partition};
use redrive::io::Storage;
use redrive::log::Log;
use redrive::testing::CrashStorage;
use redrive::{Durability, Error, Offset};
use redrive_tests::harness::faults::{IO_ERROR, KILL, POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::log::{NOW, bounds, log_name};
use redrive_tests::scale::scaled;

use super::checked_open::{append_batch, assert_refused, open_checked, remove_segment, written};
use super::support::{LOG_DIR, config, create, opened, partition};
use crate::support::compact;

const MANIFEST: &str = "redrive-manifest";
pub(super) const MANIFEST_WITNESS: &str = "09223372036854775805.index.deleted";

fn path(name: &str) -> PathBuf {
    Path::new(LOG_DIR).join("t-0").join(name)
}

fn replace(storage: &dyn Storage, name: &str, bytes: &[u8]) {
    storage.remove_file(&path(name)).unwrap();
    storage.create_file(&path(name)).unwrap().write_at(0, bytes).unwrap();
}

/// Leaves the first of the two batches of a segment, and none of its indexes' entries.
fn halve(disk: &CrashStorage, base_offset: i64) {
    let name = log_name(base_offset);
    let bytes = disk.content(path(&name)).unwrap();
    replace(disk, &name, &bytes[..bytes.len() / 2]);
    for index in [".index", ".timeindex"] {
        replace(disk, &name.replace(".log", index), &[]);
    }
}

fn delete_below(log: &Log, offset: i64) -> Result<(), Error> {
    log.increment_log_start_offset(Offset(offset))?;
    log.delete_segments_below_start(NOW).map(drop)
}

#[track_caller]
fn assert_opens_with(storage: &Arc<dyn Storage>, start: i64, end: i64) {
    let manager = open_checked(storage, Path::new(LOG_DIR));
    assert!(manager.failed().is_empty(), "{:?}", manager.failed());
    let log = manager.log(&partition(0)).unwrap();
    assert_eq!((log.log_start_offset(), log.log_end_offset()), (Offset(start), Offset(end)));
}

#[test]
fn a_plain_open_refuses_a_log_that_has_lost_any_segment_or_the_end_of_one() {
    for base_offset in [0, 20, 40, 60] {
        let (_, storage) = written(0);
        remove_segment(&*storage, Path::new(LOG_DIR), base_offset);
        assert_refused(&opened(&storage).0, base_offset..base_offset + 20);

        let (disk, storage) = written(0);
        halve(&disk, base_offset);
        assert_refused(&opened(&storage).0, base_offset + 10..base_offset + 20);
    }
}

#[test]
fn a_segment_that_a_pass_has_lengthened_is_refused_once_it_has_its_old_size() {
    Sweep::of(&[KILL]).until_unreached(|case| {
        let disk = disk_with(LOG_DIR, 0);
        let storage: Arc<dyn Storage> = Arc::new(disk.clone());
        let (manager, _) = opened(&storage);
        let log = create(&manager, 0);
        let tombstone = NewRecord { timestamp: NOW, key: Some(b"apples"), value: None, headers: &[] };
        log.append_batch(BatchBuilder::new(Offset(0)).push(&tombstone).unwrap(), 0, NOW).unwrap();
        log.sync_and_publish().unwrap();
        log.roll(NOW).unwrap();
        let old_size = log.size() as usize;

        // The pass adds a delete horizon. If it is killed, the next open may complete its swap.
        let fault = case.inject(&disk);
        let _ = compact(&log);
        let is_reached = fault.is_reached();
        drop((log, manager));
        case.end(&disk);
        if is_reached {
            opened(&storage).0.close(-1).unwrap();
        }

        let bytes = disk.content(path(&log_name(0))).unwrap();
        assert!(is_reached || bytes.len() > old_size);
        if bytes.len() > old_size {
            replace(&disk, &log_name(0), &bytes[..old_size]);
            assert_refused(&opened(&storage).0, 0..1);
        }
        is_reached
    });
}

/// `redrive abort` adds such a segment.
#[test]
fn a_segment_after_the_recorded_active_one_does_not_hide_the_loss_of_that_one() {
    let (disk, storage) = written(0);
    disk.create_file(&path(&log_name(80))).unwrap();
    storage.remove_file(&path(&log_name(60))).unwrap();

    let manager = open_checked(&storage, Path::new(LOG_DIR));

    assert_eq!(manager.failed().len() + manager.suspected_losses().len(), 1);
}

#[test]
fn a_refused_log_opens_once_its_manifest_is_deleted() {
    let (_, storage) = written(0);
    remove_segment(&*storage, Path::new(LOG_DIR), 20);
    storage.remove_file(&path(MANIFEST)).unwrap();

    assert_eq!(bounds(&opened(&storage).0.log(&partition(0)).unwrap()).len(), 6);

    remove_segment(&*storage, Path::new(LOG_DIR), 40);
    assert_refused(&opened(&storage).0, 40..60);
}

#[test]
fn a_log_without_a_sealed_segment_has_no_manifest() {
    let disk = disk_with(LOG_DIR, 0);
    let (manager, _) = opened(&(Arc::new(disk.clone()) as _));
    append_batch(&create(&manager, 0));
    manager.close(-1).unwrap();

    assert_eq!([MANIFEST, MANIFEST_WITNESS].map(|name| disk.content(path(name))), [None, None]);
}

#[test]
fn a_log_that_another_program_has_changed_opens_and_is_recorded_again() {
    let (_, storage) = written(0);
    // Like a broker, this removes the `.deleted` files and knows no manifest.
    let state = LogState { high_watermark: Some(Offset(80)), ..LogState::default() };
    let (log, _) =
        recover_partition(Arc::clone(&storage), &path(""), partition(0), config(&partition(0)), &state)
            .unwrap();
    delete_below(&log, 20).unwrap();
    log.close().unwrap();
    drop(log);

    assert_opens_with(&storage, 20, 80);

    remove_segment(&*storage, Path::new(LOG_DIR), 20);
    assert_refused(&opened(&storage).0, 20..40);
}

#[test]
fn an_older_or_damaged_manifest_or_witness_refuses_no_healthy_log() {
    for name in [MANIFEST, MANIFEST_WITNESS] {
        let older = written(0).0.content(path(name)).unwrap();
        for damage in 0..=older.len() {
            let (disk, storage) = written(0);
            let (manager, _) = opened(&storage);
            delete_below(&manager.log(&partition(0)).unwrap(), 40).unwrap();
            manager.close(-1).unwrap();

            let mut bytes = disk.content(path(name)).unwrap();
            match bytes.get_mut(damage) {
                Some(byte) => *byte ^= 1,
                None => bytes.clone_from(&older),
            }
            replace(&disk, name, &bytes);

            assert_opens_with(&storage, 40, 80);
        }
    }
}

#[test]
fn a_segment_that_is_shortened_after_a_crash_is_refused_if_it_was_synced_and_otherwise_ends_the_log() {
    for durability in [Durability::EachAppend, Durability::PageCache] {
        let (disk, storage) = written(0);
        let (manager, _) = opened(&storage);
        let log = manager.log(&partition(0)).unwrap();
        log.set_durability(durability).unwrap();
        for _ in 0..2 {
            log.roll(NOW).unwrap();
            append_batch(&log);
            append_batch(&log);
        }
        drop((log, manager));

        halve(&disk, 80);

        let (manager, recovery) = opened(&storage);
        if durability == Durability::EachAppend {
            assert_refused(&manager, 90..100);
        } else {
            assert_eq!(manager.log(&partition(0)).unwrap().log_end_offset(), Offset(90));
            assert_eq!(recovery.partitions[&partition(0)].dropped, [Offset(100)]);
        }
    }
}

#[test]
fn after_a_failure_at_any_operation_of_a_change_the_log_opens_and_a_lost_segment_is_still_refused() {
    type Change = fn(&Log) -> Result<(), Error>;
    let changes: [Change; 3] = [
        |log| log.roll(NOW).map(drop),
        |log| delete_below(log, 20),
        |log| log.truncate_to(Offset(50), NOW).map(drop),
    ];
    for (change, loses_segment) in changes.into_iter().flat_map(|change| [(change, false), (change, true)]) {
        Sweep::of(&[KILL, POWER_LOSS, IO_ERROR]).seeds(scaled(1, 8)).until_unreached(|case| {
            let (disk, storage) = written(case.seed);
            let (manager, _) = opened(&storage);
            let fault = case.inject(&disk);
            let _ = change(&manager.log(&partition(0)).unwrap());
            let is_reached = fault.is_reached();
            drop(manager);
            case.end(&disk);

            if loses_segment {
                remove_segment(&*storage, Path::new(LOG_DIR), 20);
                assert_refused(&opened(&storage).0, 20..40);
            } else {
                let manager = open_checked(&storage, Path::new(LOG_DIR));
                assert!(manager.failed().is_empty(), "{:?}", manager.failed());
            }
            is_reached
        });
    }
}

#[test]
fn a_lost_segment_is_still_refused_after_a_kill_in_a_truncation_and_then_a_roll_and_a_power_loss() {
    Sweep::of(&[KILL]).seeds(8).until_unreached(|case| {
        let (disk, storage) = written(case.seed);
        let (manager, _) = opened(&storage);
        let fault = case.inject(&disk);
        let _ = manager.log(&partition(0)).unwrap().truncate_to(Offset(50), NOW);
        let is_reached = fault.is_reached();
        drop(manager);
        case.end(&disk);

        let (manager, _) = opened(&storage);
        manager.log(&partition(0)).unwrap().roll(NOW).unwrap();
        manager.close(-1).unwrap();
        disk.power_loss(case.seed);

        remove_segment(&*storage, Path::new(LOG_DIR), 20);
        assert_refused(&opened(&storage).0, 20..40);
        is_reached
    });
}

#[test]
fn the_manifest_has_the_bytes_of_its_first_version() {
    let (disk, _) = written(0);
    let fixture = redrive_tests::corpus::fixtures().join("manifest-v1.bin");

    assert_eq!(disk.content(path(MANIFEST)).unwrap(), std::fs::read(fixture).unwrap());
}
