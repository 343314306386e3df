//! The check for lost segments at an open: it refuses a log that has lost records, and no log that was only truncated.
//!
//! `manifest` has more tests of the exact rule.

use std::path::Path;
use std::sync::Arc;

use redrive::internals::{Crash, LogManager, RecoverOptions, crashed_copy, discard_manifest, recover_store};
use redrive::io::{FileSystem, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::{LogDir, MissingRecords};
use redrive::testing::CrashStorage;
use redrive::{Durability, Error, Offset, Store};
use redrive_tests::harness::faults::{IO_ERROR, KILL, POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::log::{NOW, bounds, lead_at, log_name, range, timed};
use redrive_tests::scale::scaled;
use tempfile::TempDir;

use super::support::{CLEAN, LOG_DIR, NO_BROKER_EPOCH, config, create, open, partition};
use crate::support::TIME_ENTRY_BYTES;

const RECORDS_PER_BATCH: i64 = 10;

fn file_system() -> Arc<dyn Storage> {
    Arc::new(FileSystem)
}

/// Writes a closed log of 80 records, in segments at 0, 20, 40 and 60. Batch number `n` has leader epoch `n`.
fn write_log(storage: &Arc<dyn Storage>, path: &Path) {
    let (manager, _) = open(storage, path).unwrap();
    let log = create(&manager, 0);
    for epoch in 0..8 {
        if [2, 4, 6].contains(&epoch) {
            log.roll(NOW).unwrap();
        }
        lead_at(&log, &range(0, RECORDS_PER_BATCH - 1), epoch, NOW).unwrap().unwrap();
    }
    log.update_high_watermark(Offset(80)).unwrap();
    manager.close(NO_BROKER_EPOCH).unwrap();
}

/// A disk with the log of [`write_log`].
pub(super) fn written(seed: u64) -> (CrashStorage, Arc<dyn Storage>) {
    let disk = disk_with(LOG_DIR, seed);
    let storage: Arc<dyn Storage> = Arc::new(disk.clone());
    write_log(&storage, Path::new(LOG_DIR));
    (disk, storage)
}

pub(super) fn remove_segment(storage: &dyn Storage, path: &Path, base_offset: i64) {
    let segment = path.join("t-0").join(log_name(base_offset));
    for extension in ["log", "index", "timeindex"] {
        storage.remove_file(&segment.with_extension(extension)).unwrap();
    }
}

/// Leaves the log as a broker or release 0.8.0 would.
fn remove_manifest(path: &Path) {
    discard_manifest(&FileSystem, &path.join("t-0")).unwrap();
}

/// A directory whose log lacks the offsets from 20 up to 40.
fn without_middle_segment() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_log(&file_system(), dir.path());
    remove_segment(&FileSystem, dir.path(), 20);
    dir
}

/// Opens a directory with the checks of `Logs`.
pub(super) fn open_checked(storage: &Arc<dyn Storage>, path: &Path) -> LogManager {
    recovered(storage, path, &config(&partition(0)), NOW).0
}

#[track_caller]
pub(super) fn assert_refused(manager: &LogManager, lost: std::ops::Range<i64>) {
    let Some(Error::MissingRecords(missing)) = manager.failed().get(&partition(0)) else {
        panic!("the loss was not reported: {:?}", manager.failed());
    };
    assert_eq!(missing.offsets, Offset(lost.start)..Offset(lost.end));
    assert!(manager.log(&partition(0)).is_none());
}

#[test]
fn a_missing_or_empty_directory_opens_with_the_check() {
    let dir = tempfile::tempdir().unwrap();
    // An empty directory with such a name could be taken for a partition.
    std::fs::create_dir(dir.path().join("logs-1")).unwrap();

    for name in ["missing", "logs-1"] {
        let manager = open_checked(&file_system(), &dir.path().join(name));
        assert!(manager.failed().is_empty());
        assert_eq!(create(&manager, 0).log_end_offset(), Offset(0));
    }
}

#[test]
fn a_lost_middle_segment_is_refused_at_every_open() {
    let dir = without_middle_segment();

    let first = open_checked(&file_system(), dir.path());
    assert_refused(&first, 20..40);
    first.close(NO_BROKER_EPOCH).unwrap();

    let after_close = open_checked(&file_system(), dir.path());
    assert_refused(&after_close, 20..40);
    drop(after_close);

    let after_crash = open_checked(&file_system(), dir.path());
    assert_refused(&after_crash, 20..40);
}

#[test]
fn files_that_retention_has_left_hide_no_lost_middle_segment() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&file_system(), dir.path());
    let manager = open_checked(&file_system(), dir.path());
    let log = manager.log(&partition(0)).unwrap();
    log.increment_log_start_offset(Offset(20)).unwrap();
    log.delete_segments_below_start(NOW).unwrap();
    drop(log);
    manager.close(NO_BROKER_EPOCH).unwrap();
    assert!(dir.path().join("t-0").join(log_name(0) + ".deleted").exists());

    remove_segment(&FileSystem, dir.path(), 40);

    assert_refused(&open_checked(&file_system(), dir.path()), 40..60);
}

#[test]
fn a_lock_that_is_taken_after_the_listing_hides_no_loss() {
    let dir = without_middle_segment();
    let found = LogDir::open(file_system(), dir.path()).unwrap();
    let _lock = FileSystem.lock_file(&dir.path().join(".lock")).unwrap();

    let losses = found.all_missing_records(&found.partitions()[0]).unwrap();

    assert_eq!(losses.len(), 1);
    assert_eq!(losses[0].offsets, Offset(20)..Offset(40));
}

#[test]
fn a_store_refuses_a_lost_middle_segment_without_a_journal_until_the_loss_is_accepted_once() {
    for options in [Store::options(), Store::options().durability(Durability::PageCache)] {
        let dir = without_middle_segment();

        let error = options.clone().open(&dir).map(drop).unwrap_err().to_string();
        assert!(error.contains("records from offset 20 up to 40 are missing"), "{error}");

        options.clone().accept_data_loss().open(&dir).unwrap().close().unwrap();
        options.open(&dir).unwrap().close().unwrap();
    }
}

/// A follower of 0.7.0 could leave these files, if its leader had compacted the records of the gap away.
fn with_doubtful_gap() -> TempDir {
    let dir = without_middle_segment();
    remove_manifest(dir.path());
    std::fs::write(dir.path().join("cleaner-offset-checkpoint"), "0\n0\n").unwrap();
    dir
}

fn offsets_of(losses: &[MissingRecords]) -> Vec<(i64, i64)> {
    losses.iter().map(|loss| (loss.offsets.start.0, loss.offsets.end.0)).collect()
}

#[test]
fn without_a_manifest_a_store_opens_with_a_gap_and_reports_it() {
    for options in [Store::options(), Store::options().read_only(), Store::options().replicated()] {
        let dir = with_doubtful_gap();

        let store = options.open(&dir).unwrap();

        assert_eq!(offsets_of(&store.suspected_losses().unwrap()), [(20, 40)]);
        let partition = store.get_topic("t").unwrap().partition(0).unwrap();
        assert_eq!(bounds(partition.log()), [(0, 9), (10, 19), (40, 49), (50, 59), (60, 69), (70, 79)]);
        assert_eq!(partition.log().leader_epochs().epoch_for_offset(Offset(50)), Some(5));
    }
}

#[test]
fn without_a_manifest_a_gap_fails_a_reader_but_an_open_only_reports_it() {
    let dir = with_doubtful_gap();
    let found = LogDir::open(file_system(), dir.path()).unwrap();
    assert_eq!(offsets_of(&found.all_missing_records(&found.partitions()[0]).unwrap()), [(20, 40)]);

    let manager = open_checked(&file_system(), dir.path());

    assert!(manager.failed().is_empty(), "{:?}", manager.failed());
    assert_eq!(offsets_of(manager.suspected_losses()), [(20, 40)]);
}

#[test]
fn the_marker_of_an_earlier_release_explains_its_gap() {
    let dir = with_doubtful_gap();
    std::fs::write(dir.path().join("t-0/redrive-compacting-40"), "").unwrap();

    let manager = open_checked(&file_system(), dir.path());

    assert!(manager.failed().is_empty() && manager.suspected_losses().is_empty());
}

#[test]
fn without_a_manifest_an_orphaned_index_refuses_every_open() {
    let dir = changed_log(|_| {});
    remove_manifest(dir.path());
    std::fs::remove_file(dir.path().join("t-0").join(log_name(20))).unwrap();

    for options in [Store::options(), Store::options().replicated()] {
        let error = options.open(&dir).map(drop).unwrap_err().to_string();
        assert!(error.contains("records from offset 20 up to 40 are missing"), "{error}");
    }
    assert_refused(&open_checked(&file_system(), dir.path()), 20..40);
}

/// After a crash, a lost start that was never flushed is accepted. The close then makes the log count as flushed.
#[test]
fn without_a_manifest_a_lost_start_that_one_open_accepts_does_not_refuse_the_next() {
    let dir = changed_log(|_| {});
    remove_segment(&FileSystem, dir.path(), 0);
    remove_manifest(dir.path());
    for name in [CLEAN, "recovery-point-offset-checkpoint"] {
        std::fs::remove_file(dir.path().join(name)).unwrap();
    }

    for _ in 0..2 {
        let store = Store::open(&dir).unwrap();
        assert_eq!(store.get_topic("t").unwrap().offsets(0).unwrap(), 20..80);
        store.close().unwrap();
        remove_manifest(dir.path());
    }
}

#[test]
fn a_salvage_without_a_journal_reports_a_lost_middle_segment() {
    let dir = without_middle_segment();
    let options = RecoverOptions { accepts_loss: true, ..RecoverOptions::default() };

    let (_, report) = recover_store(&file_system(), dir.path(), &options).unwrap();

    assert_eq!(report.logs[&partition(0)].lost_offsets.len(), 1);
    Store::open(&dir).unwrap().close().unwrap();
}

/// Fails each storage operation of `truncate` in turn. The log must then pass the check, and have the records below
/// `kept_below`. Every remaining batch must still have its leader epoch.
fn sweep_truncation(kept_below: i64, truncate: impl Fn(&Log) -> Result<(), Error>) {
    let path = Path::new(LOG_DIR);
    let seeds = scaled(1, 8);
    let disks = Vec::from_iter((0..seeds).map(|seed| written(seed).0));

    let mut faults = 0;
    Sweep::of(&[KILL, POWER_LOSS, IO_ERROR]).seeds(seeds).until_unreached(|case| {
        let disk = crashed_copy(&disks[case.seed as usize], Crash::Kill);
        let storage: Arc<dyn Storage> = Arc::new(disk.clone());
        let manager = open_checked(&storage, path);

        let fault = case.inject(&disk);
        let result = truncate(&manager.log(&partition(0)).unwrap());
        let is_reached = fault.is_reached();
        assert!(is_reached || result.is_ok(), "{result:?}");
        // If the disk still works, a periodic checkpoint must not bring the old offsets back.
        let _ = manager.checkpoint();
        drop(manager);
        case.end(&disk);

        // The second open sees what the recovery has left.
        for _ in 0..2 {
            let manager = open_checked(&storage, path);
            assert!(manager.failed().is_empty(), "{:?}", manager.failed());
            let log = manager.log(&partition(0)).unwrap();
            let batches = bounds(&log);
            let kept = batches.iter().filter(|(_, last)| *last < kept_below).count();
            assert_eq!(kept as i64 * RECORDS_PER_BATCH, kept_below);
            for (_, last) in batches {
                let epoch = log.leader_epochs().epoch_for_offset(Offset(last));
                assert_eq!(epoch, Some((last / RECORDS_PER_BATCH) as i32));
            }
            manager.close(NO_BROKER_EPOCH).unwrap();
        }

        faults += usize::from(is_reached);
        is_reached
    });
    assert!(faults >= 30, "only {faults} faults");
}

#[test]
fn a_log_passes_the_check_after_a_failure_at_any_operation_of_a_truncation() {
    // In the active segment, in a sealed one, at a segment's start, and of every record.
    for offset in [70, 30, 20, 0] {
        sweep_truncation(offset, |log| log.truncate_to(Offset(offset), NOW).map(drop));
    }
}

#[test]
fn a_log_passes_the_check_after_a_failure_at_any_operation_of_a_truncation_inside_a_batch() {
    sweep_truncation(30, |log| log.truncate_to(Offset(35), NOW).map(drop));
}

#[test]
fn a_log_passes_the_check_after_a_failure_at_any_operation_of_a_full_truncation() {
    // At the log's start, inside it, at its end, and after it.
    for offset in [0, 30, 80, 200] {
        sweep_truncation(0, |log| log.truncate_fully_and_start_at(Offset(offset), None, NOW));
    }
}

#[test]
fn a_log_passes_the_check_after_a_failure_at_any_operation_of_a_truncation_near_its_raised_start() {
    // Below the first segment, and inside the batch that holds the log start offset.
    for offset in [10, 27] {
        sweep_truncation(0, |log| {
            log.increment_log_start_offset(Offset(25))?;
            log.delete_segments_below_start(NOW)?;
            log.truncate_to(Offset(offset), NOW).map(drop)
        });
    }
}

#[test]
fn a_log_that_is_closed_after_a_truncation_inside_a_batch_passes_the_check() {
    for starts_epoch in [false, true] {
        let (_, storage) = written(0);
        let path = Path::new(LOG_DIR);

        let manager = open_checked(&storage, path);
        let log = manager.log(&partition(0)).unwrap();
        log.truncate_to(Offset(35), NOW).unwrap();
        if starts_epoch {
            log.assign_leader_epoch(100).unwrap();
        }
        manager.close(NO_BROKER_EPOCH).unwrap();
        // Without a manifest, the leader epochs are evidence too.
        discard_manifest(&*storage, &path.join("t-0")).unwrap();

        let manager = open_checked(&storage, path);
        assert!(manager.failed().is_empty(), "{:?}", manager.failed());
        assert_eq!(bounds(&manager.log(&partition(0)).unwrap()), [(0, 9), (10, 19), (20, 29)]);
    }
}

#[test]
fn a_segment_that_is_lost_after_a_truncation_and_a_crash_is_still_refused() {
    let (_, storage) = written(0);
    let path = Path::new(LOG_DIR);

    let manager = open_checked(&storage, path);
    manager.log(&partition(0)).unwrap().truncate_to(Offset(50), NOW).unwrap();
    drop(manager);
    remove_segment(&*storage, path, 40);

    assert_refused(&open_checked(&storage, path), 40..50);
}

#[track_caller]
fn assert_opens_with_end(path: &Path, end: i64) {
    let manager = open_checked(&file_system(), path);
    assert!(manager.failed().is_empty(), "{:?}", manager.failed());
    assert_eq!(manager.log(&partition(0)).unwrap().log_end_offset(), Offset(end));
}

/// A closed directory with the log of [`write_log`], after `change`.
fn changed_log(change: impl FnOnce(&Log)) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_log(&file_system(), dir.path());
    // This open leaves the directory without an owner, so that any may take it.
    let (manager, _) = open(&file_system(), dir.path()).unwrap();
    change(&manager.log(&partition(0)).unwrap());
    manager.close(NO_BROKER_EPOCH).unwrap();
    dir
}

pub(super) fn append_batch(log: &Log) {
    let next_epoch = 8;
    lead_at(log, &range(0, RECORDS_PER_BATCH - 1), next_epoch, NOW).unwrap().unwrap();
}

/// A closed directory in which a segment lacks its `.log` file, but has the `.deleted` files of an older version.
fn without_replaced_log_file(base_offset: i64) -> TempDir {
    let dir = changed_log(|_| {});
    let segment = dir.path().join("t-0").join(log_name(base_offset));
    for extension in ["log", "index", "timeindex"] {
        let old_version = segment.with_extension(format!("{extension}.deleted"));
        std::fs::copy(segment.with_extension(extension), old_version).unwrap();
    }
    std::fs::remove_file(segment).unwrap();
    dir
}

#[test]
fn a_lost_compacted_segment_is_refused_again_after_an_exit_without_a_close() {
    let compact_only = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..config(&partition(0)) };

    for base_offset in [0, 20] {
        let dir = without_replaced_log_file(base_offset);

        for _ in 0..2 {
            let (manager, _) = recovered(&file_system(), dir.path(), &compact_only, NOW);
            assert_refused(&manager, base_offset..base_offset + 20);
        }
    }
}

#[test]
fn a_kill_while_retention_renames_a_compacted_segment_is_no_loss() {
    let dir = without_replaced_log_file(0);
    remove_manifest(dir.path());
    std::fs::remove_file(dir.path().join(CLEAN)).unwrap();

    assert_opens_with_end(dir.path(), 80);
}

#[test]
fn files_that_a_truncation_has_left_hide_no_lost_middle_segment() {
    for rolls_past_them in [false, true] {
        let dir = changed_log(|log| {
            log.truncate_to(Offset(50), NOW).unwrap();
            if rolls_past_them {
                append_batch(log);
                append_batch(log);
                log.roll(NOW).unwrap();
            }
        });
        assert!(dir.path().join("t-0").join(log_name(60) + ".deleted").exists());

        remove_segment(&FileSystem, dir.path(), 20);

        assert_refused(&open_checked(&file_system(), dir.path()), 20..40);
    }
}

#[test]
fn a_high_watermark_from_before_a_truncation_and_a_kill_is_no_loss() {
    // Version 0.7.0 lowered the stored high watermark only at the next checkpoint.
    let dir = changed_log(|log| assert!(log.truncate_to(Offset(50), NOW).unwrap()));
    remove_manifest(dir.path());
    std::fs::write(dir.path().join("replication-offset-checkpoint"), "0\n1\nt 0 80\n").unwrap();
    std::fs::remove_file(dir.path().join(CLEAN)).unwrap();

    assert_opens_with_end(dir.path(), 50);
}

#[test]
fn a_high_watermark_without_a_recovery_point_shows_a_loss_at_every_open() {
    let dir = changed_log(|_| {});
    remove_manifest(dir.path());
    std::fs::write(dir.path().join("replication-offset-checkpoint"), "0\n1\nt 0 100\n").unwrap();
    std::fs::remove_file(dir.path().join("recovery-point-offset-checkpoint")).unwrap();

    assert_refused(&open_checked(&file_system(), dir.path()), 80..100);
    // That open has removed the clean shutdown marker, so a power loss may now explain the files.
    assert_eq!(offsets_of(open_checked(&file_system(), dir.path()).suspected_losses()), [(80, 100)]);
}

#[test]
fn a_roll_after_a_truncation_inside_a_batch_leaves_a_gap_that_is_no_loss() {
    let dir = changed_log(|log| {
        log.truncate_to(Offset(35), NOW).unwrap();
        log.roll(NOW).unwrap();
        append_batch(log);
    });
    std::fs::write(dir.path().join("cleaner-offset-checkpoint"), "0\n0\n").unwrap();

    // The first open removes the `.deleted` files.
    for _ in 0..2 {
        assert_opens_with_end(dir.path(), 45);
    }
    let found = LogDir::open(file_system(), dir.path()).unwrap();
    found.check_complete(&found.partitions()[0]).unwrap();
}

#[test]
fn a_log_passes_the_check_after_a_failure_at_any_operation_of_a_roll_after_a_truncation_inside_a_batch() {
    sweep_truncation(30, |log| {
        log.truncate_to(Offset(35), NOW)?;
        log.roll(NOW).map(drop)
    });
}

#[test]
fn an_accepted_gap_hides_no_later_loss_above_it() {
    let dir = changed_log(|log| {
        log.roll(NOW).unwrap();
        append_batch(log);
    });
    remove_segment(&FileSystem, dir.path(), 20);
    let options = Store::options().durability(Durability::PageCache);
    options.accept_data_loss().open(&dir).unwrap().close().unwrap();

    remove_segment(&FileSystem, dir.path(), 60);

    let found = LogDir::open(file_system(), dir.path()).unwrap();
    let log = found.partitions().iter().find(|log| log.topic_partition == partition(0)).unwrap();
    let lost = found.missing_records(log).unwrap().map(|missing| missing.offsets);
    assert_eq!(lost, Some(Offset(60)..Offset(80)));
}

#[test]
fn a_refused_log_opens_once_its_segment_is_restored() {
    let dir = without_middle_segment();
    assert_refused(&open_checked(&file_system(), dir.path()), 20..40);

    let replica = changed_log(|_| {});
    let segment = Path::new("t-0").join(log_name(20));
    std::fs::copy(replica.path().join(&segment), dir.path().join(&segment)).unwrap();

    let manager = open_checked(&file_system(), dir.path());
    assert_eq!(bounds(&manager.log(&partition(0)).unwrap()).len(), 8);
}

/// The log of [`write_log`] without a manifest, with an offset gap from 32 up to 39 that is no loss. The segment at 20 ends with the
/// batches at 30 and 31, and the second of them has its largest timestamp.
fn with_gap_after_rising_timestamps() -> TempDir {
    let dir = changed_log(|log| {
        let next_epoch = 8;
        log.truncate_to(Offset(30), NOW).unwrap();
        for timestamp in [NOW + 1, NOW + 2] {
            lead_at(log, &timed(0, &[timestamp]), next_epoch, NOW).unwrap().unwrap();
        }

        append_batch(log);
        log.truncate_to(Offset(39), NOW).unwrap();
        log.roll(NOW).unwrap();
        append_batch(log);
    });
    remove_manifest(dir.path());
    dir
}

#[test]
fn a_time_index_whose_damaged_offset_points_into_a_gap_is_rebuilt() {
    let dir = with_gap_after_rising_timestamps();
    let time_index = dir.path().join("t-0").join(log_name(20)).with_extension("timeindex");
    let intact = std::fs::read(&time_index).unwrap();

    let mut damaged = intact.clone();
    let relative_offset = damaged.last_mut().unwrap();
    assert_eq!(*relative_offset, 31 - 20);
    *relative_offset = 35 - 20;
    std::fs::write(&time_index, damaged).unwrap();

    assert_opens_with_end(dir.path(), 49);
    // The earlier entries may differ, because the original has one from the roll that the truncation has undone.
    let rebuilt = std::fs::read(&time_index).unwrap();
    assert_eq!(rebuilt.last_chunk::<TIME_ENTRY_BYTES>(), intact.last_chunk());
}

#[test]
fn a_lost_batch_that_only_the_time_index_shows_is_refused() {
    let dir = with_gap_after_rising_timestamps();
    let segment = dir.path().join("t-0").join(log_name(20));

    let bytes = std::fs::read(&segment).unwrap();
    let last_batch_bytes = timed(0, &[NOW]).encode().len();
    std::fs::write(&segment, &bytes[..bytes.len() - last_batch_bytes]).unwrap();
    std::fs::write(segment.with_extension("index"), "").unwrap();

    assert_refused(&open_checked(&file_system(), dir.path()), 31..39);
}

#[test]
fn a_batch_whose_damaged_offset_goes_back_is_not_blamed_on_the_time_index() {
    let dir = with_gap_after_rising_timestamps();
    let segment = dir.path().join("t-0").join(log_name(20));

    let mut bytes = std::fs::read(&segment).unwrap();
    let last_batch = bytes.len() - timed(0, &[NOW]).encode().len();
    let lowered_base_offset = 30_i64.to_be_bytes();
    bytes[last_batch..][..lowered_base_offset.len()].copy_from_slice(&lowered_base_offset);
    std::fs::write(&segment, bytes).unwrap();

    assert_refused(&open_checked(&file_system(), dir.path()), 31..39);
}

#[test]
fn an_indexed_batch_whose_offset_a_power_loss_has_zeroed_is_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    let (manager, _) = open(&file_system(), dir.path()).unwrap();
    let log = create(&manager, 0);
    (0..2).for_each(|_| append_batch(&log));
    manager.close(NO_BROKER_EPOCH).unwrap();
    let segment = dir.path().join("t-0").join(log_name(0));
    let synced_len = std::fs::read(&segment).unwrap().len();

    // The flush writes the fourth batch's index entry. No checkpoint follows it.
    let (manager, _) = open(&file_system(), dir.path()).unwrap();
    let log = manager.log(&partition(0)).unwrap();
    append_batch(&log);
    let last_batch = std::fs::read(&segment).unwrap().len();
    append_batch(&log);
    log.flush(log.log_end_offset()).unwrap();
    drop((log, manager));

    // The sectors that were lost end after that batch's base offset, which no CRC covers.
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[synced_len..last_batch + size_of::<i64>()].fill(0);
    std::fs::write(&segment, bytes).unwrap();

    assert_opens_with_end(dir.path(), 20);
}
