//! `Logs`: its checks, its upkeep in the background, and the maps that it replays.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::compaction::LogCleanerConfig;
use redrive::internals::{Crash, crashed_copy};
use redrive::io::{FileSystem, Storage};
use redrive::log::{AppendError, CleanupPolicy, Log, LogConfig, MarkerRequest};
use redrive::replay::Loaded;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionMetadata};
use redrive::{
    Clock, Durability, Error, Isolation, Logs, LogsOptions, Offset, ProducerId, Store, SystemClock,
    TopicConfig,
};
use redrive_tests::harness::faults::{Ending, Sweep, disk_with};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{NOW, bases, log_name};
use redrive_tests::scale::scaled;

use crate::support::{DAY_MS, failing};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const PRODUCER: ProducerId = ProducerId(7);

fn compacted() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() }
}

pub(super) fn put(log: &Log, key: &str, value: &[u8]) -> Outcome {
    let now_ms = SystemClock.now_ms();
    let record = NewRecord { timestamp: now_ms, key: Some(key.as_bytes()), value: Some(value), headers: &[] };
    log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, now_ms)?;
    Ok(())
}

fn put_epoch(log: &Log, id: &str, epoch: i16) -> Outcome {
    let now_ms = SystemClock.now_ms();
    log.append_state(id, &TransactionMetadata::empty(PRODUCER, epoch, now_ms), 0, now_ms)?;
    Ok(())
}

fn epoch_of(loaded: &Loaded, id: &str) -> Option<i16> {
    Some(loaded.get(id).unwrap()?.metadata().unwrap().producer_epoch)
}

pub(super) fn values(log: &Log) -> Outcome<Vec<Vec<u8>>> {
    let mut values = Vec::new();
    let mut records = log.records(log.log_start_offset(), Isolation::ReadCommitted);
    while let Some(record) = records.next()? {
        values.push(record.value.ok_or("a tombstone")?.to_vec());
    }
    Ok(values)
}

fn deleted_segments(directory: &Path) -> usize {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().ends_with(".log.deleted")).count()
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "the background work has not happened");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_log_of_updates_is_compacted_and_its_old_files_are_removed_with_default_settings() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, compacted())?;
    let log = logs.log("stock", 0)?;

    for number in 0..200 {
        put(&log, "apples", &[number; 100_000])?;
    }
    log.sync_and_publish()?;

    wait_until(|| log.size() < 200_000 && deleted_segments(&log.directory()) == 0);
    assert_eq!(values(&log)?, [[199; 100_000]]);
    Ok(logs.close()?)
}

#[test]
fn rolled_segments_are_flushed_and_retention_deletes_them_but_never_those_of_a_coordinator() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, LogConfig { retention_bytes: 1, ..LogConfig::default() })?;
    let offsets = logs.log("__consumer_offsets", 0)?;
    let clicks = logs.log("clicks", 0)?;

    for log in [&offsets, &clicks] {
        put(log, "old", b"1")?;
        log.roll(SystemClock.now_ms())?;
        put(log, "new", b"2")?;
        log.sync_and_publish()?;
    }

    wait_until(|| bases(&clicks) == [1] && deleted_segments(&clicks.directory()) == 0);
    wait_until(|| offsets.recovery_point() == Offset(1));

    // A change of the settings alone starts the work too.
    clicks.set_config(LogConfig { retention_ms: 1, ..clicks.config() })?;
    wait_until(|| clicks.log_start_offset() == Offset(2));
    logs.close()?;
    assert_eq!(values(&offsets)?, [b"1", b"2"]);
    Ok(())
}

#[test]
fn a_map_keeps_its_entries_after_their_segments_were_compacted_and_removed() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, compacted())?;
    let states = [logs.log(TRANSACTION_STATE_TOPIC, 0)?, logs.log(TRANSACTION_STATE_TOPIC, 1)?];
    // Each segment is large enough to be freed in steps, which would shorten it.
    let ids = Vec::from_iter((0..600).map(|number| format!("{number:04000}")));
    let put_all =
        |epoch| ids.iter().zip(states.iter().cycle()).try_for_each(|(id, log)| put_epoch(log, id, epoch));
    put_all(1)?;
    let earlier = logs.replay()?;

    put_all(2)?;
    for log in &states {
        log.sync_and_publish()?;
        assert_eq!(logs.compact(log)?, Offset(600));
        wait_until(|| deleted_segments(&log.directory()) == 0);
    }
    let later = logs.replay()?;
    logs.close()?;

    for id in &ids {
        assert_eq!([epoch_of(&earlier, id), epoch_of(&later, id)], [Some(1), Some(2)]);
    }
    Ok(())
}

#[test]
fn a_loss_fails_each_open_unless_the_options_skip_refused_logs() -> Outcome {
    type Loss = fn(&Path) -> io::Result<()>;
    let remove_segment: Loss = |log| fs::remove_file(log.join(log_name(0)));
    let tear_segment: Loss = |log| fs::File::options().write(true).open(log.join(log_name(0)))?.set_len(70);
    let remove_directory: Loss = |log| fs::remove_dir_all(log);
    for (is_rolled, lose, refused) in [
        (true, remove_segment, 1),
        (false, remove_segment, 1),
        (false, tear_segment, 1),
        (true, remove_directory, 0),
    ] {
        let dir = tempfile::tempdir()?;
        let logs = Logs::open(&dir, compacted())?;
        put_epoch(&*logs.log(TRANSACTION_STATE_TOPIC, 1)?, "healthy", 0)?;
        let states = logs.log(TRANSACTION_STATE_TOPIC, 0)?;
        put_epoch(&states, "billing", 0)?;
        if is_rolled {
            states.roll(SystemClock.now_ms())?;
        }
        logs.close()?;
        lose(&states.directory())?;

        for _ in 0..2 {
            let error = Logs::open(&dir, compacted()).unwrap_err().to_string();
            assert!(error.contains("__transaction_state-0"), "{error}");
        }

        let logs = Logs::open(&dir, LogsOptions::new(compacted()).skip_refused())?;
        assert_eq!((logs.refused().len(), logs.suspected_losses().len()), (refused, 1 - refused));
        assert_eq!(logs.log(TRANSACTION_STATE_TOPIC, 1)?.log_end_offset(), Offset(1));
        assert!(matches!(logs.replay(), Err(Error::Incomplete { .. })));
    }
    Ok(())
}

/// Publishes records, waits for the checkpoint of their high watermark, and kills the process.
fn publish_and_crash(disk: &CrashStorage, logs: Logs, values: &[&[u8]]) -> Outcome {
    let log = logs.log("stock", 0)?;
    values.iter().try_for_each(|value| put(&log, "apples", value))?;
    log.sync_and_publish()?;

    let entry = format!("stock 0 {}\n", log.log_end_offset());
    let checkpoint = || disk.content("/logs/replication-offset-checkpoint").unwrap_or_default();
    wait_until(|| checkpoint().ends_with(entry.as_bytes()));

    disk.set_fault(disk.operations(), CrashFault::Stop);
    drop((log, logs));
    disk.kill();
    disk.clear_fault();
    Ok(())
}

#[test]
fn after_a_checkpoint_and_a_kill_damage_in_synced_records_is_refused_and_so_is_a_lost_directory() -> Outcome {
    for loses_directory in [false, true] {
        let disk = disk_with("/logs", 0);
        publish_and_crash(&disk, open_on(&disk)?, &[b"12", b"11"])?;
        let directory = Path::new("/logs/stock-0");

        if loses_directory {
            disk.rename(directory, Path::new("/elsewhere"))?;
            assert!(matches!(open_on(&disk), Err(Error::MissingRecords(_))));
        } else {
            disk.open_writable(&directory.join(log_name(0)))?.write_at(70, b"damage")?;
            assert!(matches!(open_on(&disk), Err(Error::Inconsistent { .. })));
        }
    }
    Ok(())
}

#[test]
fn after_a_pass_and_a_kill_a_key_has_its_new_value() -> Outcome {
    let disk = disk_with("/logs", 0);
    let logs = open_on(&disk)?;
    let log = logs.log("stock", 0)?;
    put(&log, "apples", b"12")?;
    put(&log, "apples", b"11")?;
    log.sync_and_publish()?;
    logs.compact(&log)?;

    let killed = crashed_copy(&disk, Crash::Kill);

    assert_eq!(values(&*open_on(&killed)?.log("stock", 0)?)?, [b"11"]);
    Ok(())
}

#[test]
fn a_poisoned_log_that_has_lost_flushed_records_stays_poisoned_and_one_that_has_lost_others_says_so_once()
-> Outcome {
    for (lost, is_flushed) in [
        ("stock-0", true),
        ("stock-0/00000000000000000000.log", true),
        ("stock-0/00000000000000000000.log", false),
    ] {
        let disk = disk_with("/logs", 0);
        let logs = open_on(&disk)?;
        let log = logs.log("stock", 0)?;
        put(&log, "apples", b"12")?;
        log.update_high_watermark(Offset(1))?;
        is_flushed.then(|| log.flush(Offset(1))).transpose()?;
        disk.set_fault(disk.operations(), CrashFault::IoFromHere);
        assert!(put(&log, "apples", b"11").is_err());
        disk.clear_fault();
        disk.rename(&Path::new("/logs").join(lost), Path::new("/elsewhere"))?;

        assert!(logs.log("stock", 0).is_err(), "{lost}");
        assert_eq!([logs.log("stock", 0).is_err(), logs.check().is_err()], [is_flushed; 2], "{lost}");
    }
    Ok(())
}

#[test]
fn records_are_kept_for_ever_by_default() -> Outcome {
    let logs =
        Logs::open("/logs", LogsOptions::new(LogConfig::default()).storage(Arc::new(disk_with("/logs", 0))))?;
    let log = logs.log("orders", 0)?;
    put(&log, "order-1", b"12")?;
    log.sync_and_publish()?;

    log.delete_old_segments(SystemClock.now_ms() + 10_000 * DAY_MS)?;

    assert_eq!(values(&log)?, [b"12"]);
    Ok(())
}

#[test]
fn a_record_without_a_timestamp_gets_the_time_of_its_append() -> Outcome {
    let cases: [(&[i64], &[i64]); 5] = [
        (&[0, 0], &[NOW, NOW]),
        (&[0, 5], &[NOW, 5]),
        (&[5, 0, 7], &[5, NOW, 7]),
        (&[5, 7], &[5, 7]),
        (&[-1, 0], &[-1, NOW]),
    ];
    let logs = open_on(&disk_with("/logs", 0))?;
    for (partition, (given, expected)) in (0..).zip(cases) {
        let log = logs.log("stock", partition)?;
        let mut batch = BatchBuilder::new(Offset(0));
        for &timestamp in given {
            batch.push(&NewRecord { timestamp, key: Some(b"apples"), value: Some(b"12"), headers: &[] })?;
        }
        let appended = log.append_batch(&batch, 0, NOW)?;
        log.sync_and_publish()?;

        let mut found = Vec::new();
        let mut records = log.records(Offset(0), Isolation::ReadCommitted);
        while let Some(record) = records.next()? {
            assert_eq!((record.key, record.value), (Some(&b"apples"[..]), Some(&b"12"[..])));
            found.push(record.timestamp);
        }
        assert_eq!(found, expected);
        assert_eq!(Some(&appended.max_timestamp), expected.iter().max());
    }
    Ok(())
}

#[test]
fn a_segment_whose_stored_timestamps_are_all_0_is_as_old_as_its_file() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, LogConfig { retention_ms: 7 * DAY_MS, ..LogConfig::default() })?;
    let log = logs.log("clicks", 0)?;
    log.append_batch(BatchBuilder::new(Offset(0)).push(&NewRecord::default())?, 0, 0)?;
    log.sync_and_publish()?;

    let eight_days_ms = 8 * DAY_MS;
    assert_eq!(log.delete_old_segments(SystemClock.now_ms())?.count(), 0);
    assert_eq!(log.delete_old_segments(SystemClock.now_ms() + eight_days_ms)?.count(), 1);
    Ok(())
}

#[test]
fn a_log_is_compacted_although_each_lifetime_crashes_before_a_pass_ends() -> Outcome {
    let disk = disk_with("/logs", 0);
    let slow = LogCleanerConfig { io_max_bytes_per_second: 1.0, ..LogCleanerConfig::default() };
    let options = LogsOptions::new(compacted()).cleaner(slow).storage(Arc::new(disk.clone()));
    let value = vec![7; 1_000_000];
    for _ in 0..4 {
        publish_and_crash(&disk, Logs::open("/logs", options.clone())?, &[value.as_slice(); 20])?;
    }

    let size = Logs::open("/logs", options)?.log("stock", 0)?.size();

    assert!(size < 50_000_000, "{size}");
    Ok(())
}

#[test]
fn the_callback_of_a_ticket_that_a_deletion_fails_may_use_the_handle() -> Outcome {
    let logs = Arc::new(open_on(&disk_with("/logs", 0))?);
    let log = logs.log("stock", 0)?;
    log.set_durability(Durability::OnFlush)?;
    let record = NewRecord { key: Some(b"apples"), ..NewRecord::default() };
    let appended = log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, 0)?;
    let (sender, receiver) = mpsc::channel();
    let handle = Arc::clone(&logs);
    appended.ticket.on_done(move |result| {
        // Another thread cannot enter a reentrant lock that this one holds.
        let others = std::thread::spawn(move || handle.delete("other", 0).map(|_| handle.all().len()));
        let _ = sender.send((result.is_err(), others.join().unwrap().unwrap()));
    });

    std::thread::spawn(move || logs.delete("stock", 0));

    assert_eq!(receiver.recv_timeout(Duration::from_secs(60))?, (true, 0));
    Ok(())
}

#[test]
fn a_partition_whose_deletion_in_place_has_failed_is_no_loss_once_its_remains_are_removed() -> Outcome {
    let disk = disk_with("/logs", 0);
    let directory = Path::new("/logs/stock-0");
    let overlay = hooked(Arc::new(disk.clone()), move |call, path| match call {
        "rename" if path == directory => Err(ErrorKind::CrossesDevices.into()),
        "remove_dir" => Err(io::Error::other("a bad sector")),
        _ => Ok(()),
    });
    let logs = Logs::open("/logs", LogsOptions::new(compacted()).storage(overlay))?;
    let log = logs.log("stock", 0)?;
    put(&log, "apples", b"12")?;
    log.flush(log.log_end_offset())?;

    assert!(logs.delete("stock", 0).is_err());
    let _ = logs.close();
    assert_eq!(disk.content(Path::new("/logs/.kafka_cleanshutdown")), None);
    disk.remove_dir(directory)?;

    assert!(open_on(&disk)?.all().is_empty());
    Ok(())
}

#[test]
fn a_partition_whose_deletion_has_failed_at_a_checkpoint_is_still_compacted() -> Outcome {
    let disk = disk_with("/logs", 0);
    let logs = open_on(&disk)?;
    put(&*logs.log("stock", 0)?, "apples", b"12")?;
    logs.close()?;

    let (storage, is_full) = failing(Arc::new(disk), ErrorKind::StorageFull, |call, _| call == "rename");
    let logs = Logs::open("/logs", LogsOptions::new(compacted()).storage(storage))?;
    let log = logs.log("stock", 0)?;

    is_full.store(true, Ordering::Relaxed);
    let error = logs.delete("stock", 0).unwrap_err();
    assert!(error.to_string().contains("checkpoint"), "{error}");
    is_full.store(false, Ordering::Relaxed);

    put(&log, "apples", b"13")?;
    log.sync_and_publish()?;
    assert_eq!(logs.compact(&log)?, Offset(2));
    Ok(())
}

#[test]
fn a_corrupt_record_fails_a_replay_unless_the_options_skip_refused_logs() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, compacted())?;
    put(&*logs.log(TRANSACTION_STATE_TOPIC, 0)?, "\0\0 not a key", b"12")?;

    assert!(matches!(logs.replay(), Err(Error::Corrupt(_))));

    logs.close()?;
    let logs = Logs::open(&dir, LogsOptions::new(compacted()).skip_refused())?;
    assert_eq!(logs.replay()?.refused().count(), 1);
    Ok(())
}

#[test]
fn the_directory_of_a_store_is_refused_once_that_has_stored_a_topic() -> Outcome {
    let dir = tempfile::tempdir()?;
    Store::open(&dir)?.close()?;
    Logs::open(&dir, LogConfig::default())?.close()?;
    Store::open(&dir)?.topic("orders", TopicConfig::partitions(1))?;

    let error = Logs::open(&dir, LogConfig::default()).unwrap_err();

    assert!(error.to_string().contains("belongs to a Store"), "{error}");
    Ok(())
}

#[test]
fn a_job_that_fails_is_reported_by_check_and_close() -> Outcome {
    let dir = tempfile::tempdir()?;
    let is_removal = |call: &str, path: &str| call.starts_with("remove") && path.ends_with(".log.deleted");
    let (storage, is_failing) = failing(Arc::new(FileSystem), ErrorKind::PermissionDenied, is_removal);
    let logs = Logs::open(&dir, LogsOptions::new(compacted()).storage(storage))?;
    let log = logs.log("stock", 0)?;
    put(&log, "apples", b"12")?;
    put(&log, "apples", b"11")?;
    log.sync_and_publish()?;
    logs.check()?;

    is_failing.store(true, Ordering::Release);
    logs.compact(&log)?;

    wait_until(|| matches!(logs.check(), Err(Error::Background { task: "removing deleted segments", .. })));
    assert!(logs.close().is_err());
    Ok(())
}

#[test]
fn compact_stops_at_an_open_transaction_and_says_so() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, compacted())?;
    let log = logs.log("stock", 0)?;
    let now_ms = SystemClock.now_ms();
    let record = NewRecord { timestamp: now_ms, key: Some(b"apples"), value: Some(b"12"), headers: &[] };
    log.append_batch(
        BatchBuilder::new(Offset(0)).producer(PRODUCER, 1, 0).transactional().push(&record)?,
        0,
        now_ms,
    )?;

    let fenced = log.append_markers(&[MarkerRequest::new(PRODUCER, 0, true)], 0, now_ms);
    assert!(
        matches!(&fenced, Err(error) if error.error_name() == Some("INVALID_PRODUCER_EPOCH")),
        "{fenced:?}"
    );
    log.sync_and_publish()?;
    assert_eq!(logs.compact(&log)?, Offset(0));

    log.append_markers(&[MarkerRequest::new(PRODUCER, 1, true)], 0, now_ms)?;
    log.sync_and_publish()?;
    assert_eq!(logs.compact(&log)?, Offset(2));
    assert_eq!(values(&log)?, [b"12"]);
    Ok(())
}

#[test]
fn a_state_that_needs_version_1_is_stored_whole_and_an_id_that_is_too_long_is_refused() -> Outcome {
    let dir = tempfile::tempdir()?;
    let logs = Logs::open(&dir, compacted())?;
    let log = logs.log(TRANSACTION_STATE_TOPIC, 0)?;
    let state =
        TransactionMetadata { client_transaction_version: 2, ..TransactionMetadata::empty(PRODUCER, 3, 9) };

    log.append_state("billing", &state, 0, 9)?;

    assert_eq!(logs.replay()?.get("billing")?.ok_or("no entry")?.metadata()?, state);
    assert!(matches!(log.append_state([b'a'; 40_000], &state, 0, 9), Err(AppendError::Id(_))));
    Ok(())
}

pub(super) fn open_on(disk: &CrashStorage) -> Result<Logs, Error> {
    // The simulated disk has no sparse files, and would fill 20 MB of indexes for each segment.
    let small = LogConfig { segment_index_bytes: 1024, ..compacted() };
    let clicks = LogConfig { cleanup_policy: CleanupPolicy::DELETE, retention_bytes: 1, ..small.clone() };
    Logs::open("/logs", LogsOptions::new(small).topic("clicks", clicks).storage(Arc::new(disk.clone())))
}

/// Uses each call and job of the handle. `published` follows the epoch that the id durably has.
fn lifetime(disk: &CrashStorage, published: &mut Option<i16>) -> Outcome {
    let logs = open_on(disk)?;
    let states = logs.log(TRANSACTION_STATE_TOPIC, 0)?;
    for epoch in 0..3 {
        put_epoch(&states, "billing", epoch)?;
        states.sync_and_publish()?;
        *published = Some(epoch);
        if epoch == 1 {
            logs.compact(&states)?;
        }
    }

    for topic in ["clicks", "deleted"] {
        let log = logs.log(topic, 0)?;
        put(&log, "old", b"1")?;
        log.roll(SystemClock.now_ms())?;
        put(&log, "new", b"2")?;
        log.sync_and_publish()?;
        log.flush(log.log_end_offset())?;
    }
    // A pass writes the checkpoints, so the partition has entries there when it is deleted.
    logs.compact(&logs.log("deleted", 0)?)?;
    logs.delete("deleted", 0)?;
    Ok(logs.close()?)
}

#[test]
fn a_fault_at_any_step_of_a_lifetime_loses_no_published_state_and_refuses_no_log() {
    let sweep = Sweep::of_all_failures().except(|_, ending| ending == Ending::Continue);
    sweep.one_in(scaled(7, 1), 0).until_unreached(|case| {
        let disk = disk_with("/logs", case.seed);
        let fault = case.inject(&disk);
        let mut published = None;
        let result = lifetime(&disk, &mut published);
        let is_reached = fault.is_reached();
        assert!(is_reached || result.is_ok(), "{result:?}");
        case.end(&disk);

        // The first close removes what a deletion has left, and the second open must not miss that partition.
        for _ in 0..2 {
            let logs = open_on(&disk).unwrap();
            logs.log(TRANSACTION_STATE_TOPIC, 0).unwrap();
            assert!(epoch_of(&logs.replay().unwrap(), "billing") >= published);
            assert!(logs.suspected_losses().iter().all(|loss| loss.may_be_unflushed));
            logs.close().unwrap();
        }
        is_reached
    });
}
