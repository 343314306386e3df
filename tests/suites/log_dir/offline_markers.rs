//! Appending markers to the logs of a stopped broker. After any failure the next startup finds all of the markers or
//! none, and the directory still counts as cleanly shut down.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::internals::{Sabotage, read_small, remove_if_there};
use redrive::io::{EntryKind, Storage};
use redrive::log::{AppendError, Log, LogConfig, LogOffsets, MarkerRequest};
use redrive::log_dir::{AddedMarkers, LogDir, LogDirRecovery, LogManager};
use redrive::producer_state::{AbortedTransaction, ProducerEntry};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::faults::{Case, Ending, Sweep};
use redrive_tests::harness::log::{
    self as harness, NOW, batches_from, lead, produced, producers, timed, transactional,
};
use redrive_tests::scale::scaled;

use crate::support::open_options;

const LOG_DIR: &str = "/d";
const PARTITION_DIR: &str = "/d/t-0";
const CLEAN: &str = "/d/.kafka_cleanshutdown";

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

/// Every simulated crash copies the preallocated indexes, so a short run uses small ones.
fn config() -> LogConfig {
    LogConfig { segment_index_bytes: scaled(4096, 10 << 20), ..LogConfig::default() }
}

fn open_manager(storage: &CrashStorage) -> Result<(LogManager, LogDirRecovery), Error> {
    let config = LogConfig { producer_id_expiration_ms: i64::from(i32::MAX), ..config() };
    LogManager::open(
        Arc::new(storage.clone()),
        Path::new(LOG_DIR),
        &open_options(1, NOW, &|_| config.clone()),
    )
}

/// A directory that was cleanly shut down. Two transactions are open in its log, whose last segment may be empty.
fn stopped(seed: u64, ends_empty: bool) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new(LOG_DIR)).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    let (manager, _) = open_manager(&storage).expect("a log directory");
    let log = manager.create(&partition(), None, config(), NOW).expect("a log");
    lead(&log, &timed(0, &[NOW, NOW]));
    lead(&log, &transactional(produced(0, 2, 7, 3, 0)));
    lead(&log, &transactional(produced(0, 1, 8, 0, 0)));
    lead(&log, &timed(0, &[NOW]));
    if ends_empty {
        assert!(log.roll(NOW).expect("a roll"));
    }
    drop(log);
    manager.close(5).expect("a close");
    storage
}

fn abort(producer_id: i64, producer_epoch: i16) -> MarkerRequest {
    let end = EndTransactionMarker { committed: false, coordinator_epoch: 4 };
    let marker = TransactionMarker { producer_id: ProducerId(producer_id), producer_epoch, end };
    MarkerRequest { marker, transaction_version: 0 }
}

fn add(storage: &CrashStorage, markers: &[MarkerRequest]) -> Result<AddedMarkers, AppendError> {
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(LOG_DIR))?;
    dir.open_stopped(&dir.partitions()[0])?.append_markers(markers, NOW + 9)
}

/// The partition's files, except redrive's own.
fn files(storage: &CrashStorage) -> BTreeMap<String, Vec<u8>> {
    let entries = storage.list(Path::new(PARTITION_DIR)).expect("a directory").into_iter();
    let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File { .. }));
    let names = files.map(|entry| entry.name.into_string().expect("ASCII"));
    let names = names.filter(|name| !name.starts_with("redrive-"));
    let read = |name: String| {
        let bytes = read_small(storage, &Path::new(PARTITION_DIR).join(&name), 1 << 30).expect("a file");
        (name, bytes)
    };
    names.map(read).collect()
}

/// The state that readers and producers can observe.
#[derive(Debug, PartialEq)]
struct Observed {
    offsets: LogOffsets,
    batches: Vec<Vec<u8>>,
    aborted: Vec<AbortedTransaction>,
    producers: Vec<ProducerEntry>,
}

fn find(log: &Log) -> Observed {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let lock = log.view();
    let aborted = lock.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("entries"));
    Observed {
        offsets: log.offsets(),
        batches: batches_from(log, log.log_start_offset().0),
        aborted: aborted.collect(),
        producers: producers(log),
    }
}

/// Opens the directory and returns its state. Fails if the shutdown was unclean or records were lost.
fn start(storage: &CrashStorage) -> Result<Observed, String> {
    let (manager, recovery) = open_manager(storage).map_err(|error| error.to_string())?;
    let Some(log) = manager.log(&partition()) else { return Err(format!("{:?}", manager.failed())) };
    let done = &recovery.partitions[&partition()];
    if recovery.was_clean && !done.lost_records() { Ok(find(&log)) } else { Err(format!("{done:?}")) }
}

#[test]
fn offline_markers_match_those_that_a_running_log_appends() {
    for ends_empty in [false, true] {
        let [storage, running] = [0, 1].map(|seed| stopped(seed, ends_empty));
        let before = files(&storage);
        let clean = storage.content(CLEAN);
        let markers = [abort(7, 3), abort(7, 2), abort(99, 0)];
        let added = add(&storage, &markers).expect("markers");

        let (manager, _) = open_manager(&running).expect("a log directory");
        let log = manager.log(&partition()).expect("a log");
        let expected = log.append_markers(&markers, 0, NOW + 9).expect("markers");
        assert_eq!(format!("{:?}", added.results), format!("{:?}", expected.results));
        let offsets: Vec<_> = added.results.iter().map(|result| result.as_ref().ok()).collect();
        assert_eq!(offsets, [Some(&Offset(6)), None, Some(&Offset(7))]);
        assert_eq!(added.leader_epoch, 0);
        assert_eq!(added.segment.as_deref(), Some(Path::new("/d/t-0/00000000000000000006.log")));

        // Existing files are unchanged, except those of an empty segment.
        let after = files(&storage);
        for (name, bytes) in &before {
            let is_of_segment = name.starts_with("00000000000000000006.") && !name.ends_with(".snapshot");
            assert!(is_of_segment && ends_empty || after.get(name) == Some(bytes), "{name}");
        }
        let new: Vec<_> = after.keys().filter(|name| !before.contains_key(*name)).collect();
        assert_eq!(new.len(), if ends_empty { 1 } else { 4 }, "{new:?}");
        assert_eq!((storage.content(CLEAN), clean.is_some()), (clean, true));

        let expected = find(&log);
        assert_eq!(added.offsets, expected.offsets);
        assert_eq!(expected.offsets.last_stable_offset, Offset(4), "the other transaction is open");
        storage.power_loss(3);
        let (manager, recovery) = open_manager(&storage).expect("a log directory");
        let done = &recovery.partitions[&partition()];
        assert!(done.segments.is_empty() && done.tidied.is_empty(), "nothing needs repair: {done:?}");
        assert_eq!(find(&manager.log(&partition()).expect("a log")), expected);
    }
}

#[test]
fn refused_markers_write_nothing() {
    let storage = stopped(0, false);
    let before = (files(&storage), storage.operations());
    let added = add(&storage, &[abort(7, 2)]).expect("an answer");
    assert!(added.results[0].is_err() && added.segment.is_none());
    assert_eq!(added.offsets.last_stable_offset, Offset(2));
    assert_eq!((files(&storage), storage.operations()), before);
}

#[test]
fn a_log_that_needs_recovery_or_is_locked_is_refused() {
    let refused = |storage: &CrashStorage, part: &str| {
        let before = files(storage);
        let error = add(storage, &[abort(7, 3)]).expect_err("refused");
        assert!(matches!(error, AppendError::Log(Error::NeedsRecovery { .. })), "{error}");
        assert!(error.to_string().contains(part), "{error}");
        assert_eq!(files(storage), before);
    };
    let storage = stopped(0, false);
    let log = storage.open_writable(Path::new("/d/t-0/00000000000000000000.log")).expect("a file");
    let torn = transactional(produced(6, 1, 7, 3, 2)).encode();
    log.write_at(log.size().expect("a length"), &torn[..70]).expect("written");
    refused(&storage, "last batches");
    let storage = stopped(0, false);
    let note = Path::new("/d/t-0/redrive-sync-failed");
    storage.create_file(note).expect("a file");
    refused(&storage, "a sync had failed");
    storage.remove_file(note).expect("removed");
    let lock = storage.lock_file(Path::new("/d/.lock")).expect("free");
    let error = add(&storage, &[abort(7, 3)]).expect_err("locked");
    assert!(matches!(error, AppendError::Log(Error::HeldByBroker { .. })), "{error}");
    drop(lock);
    remove_if_there(&storage, Path::new(CLEAN)).expect("removed");
    refused(&storage, "it was not cleanly shut down");
}

/// Without a leader epoch checkpoint, the epoch is read from the batches.
#[test]
fn a_marker_has_the_leader_epoch_of_the_last_batch() {
    for has_file in [true, false] {
        let storage = stopped(0, false);
        let (manager, _) = open_manager(&storage).expect("a log directory");
        let log = manager.log(&partition()).expect("a log");
        harness::lead_at(&log, &timed(0, &[NOW]), 6, NOW).expect("an append");
        drop(log);
        manager.close(5).expect("a close");
        if !has_file {
            storage.remove_file(Path::new("/d/t-0/leader-epoch-checkpoint")).expect("removed");
        }
        assert_eq!(add(&storage, &[abort(7, 3)]).expect("a marker").leader_epoch, 6);
        let last = start(&storage).expect("a start").batches.pop().expect("a marker");
        assert_eq!(last[12..16], 6_i32.to_be_bytes());
    }
}

/// Outcomes over all faults.
#[derive(Debug, Default)]
struct Tally {
    faults: usize,
    /// Startups that found the log without the marker, and with it.
    without: usize,
    with: usize,
}

/// Injects each fault at each storage operation. Also returns the cases where the next startup found neither the old
/// log nor the log with the marker, or lost an acknowledged marker.
fn fail_everywhere(ends_empty: bool, sabotage: Option<Sabotage>) -> (Tally, Vec<String>) {
    let [old, new] = [false, true].map(|is_added| {
        let storage = stopped(0, ends_empty);
        if is_added {
            let added = add(&storage, &[abort(7, 3)]).expect("a marker");
            assert!(added.results[0].is_ok());
        }
        start(&storage)
    });
    let (mut tally, mut wrong) = (Tally::default(), Vec::new());
    // The command has exited by the next startup, so nothing can continue.
    Sweep::of_all_failures().except(|_, ending| ending == Ending::Continue).until_unreached(|case| {
        let storage = stopped((case.number as u64) << 32 | case.at as u64, ends_empty);
        let before = files(&storage);
        let fault = case.inject(&storage);
        if let Some(sabotage) = sabotage {
            storage.sabotage(sabotage);
        }
        let result = add(&storage, &[abort(7, 3)]);
        let is_reached = fault.is_reached();
        storage.clear_fault();
        let what = format!("{case:?}: {result:?}");
        let is_lasting =
            matches!(case.fault, CrashFault::IoFromHere | CrashFault::ReadOnly | CrashFault::Stop);
        if result.is_err() && !is_lasting && !ends_empty && files(&storage) != before {
            wrong.push(format!("{what}: files were changed"));
        }
        // Each kind of fault loses other unsynced data.
        Case { seed: case.number as u64, ..case }.end(&storage);
        match start(&storage) {
            found if found == new => tally.with += 1,
            found if found == old && result.is_err() => tally.without += 1,
            other => wrong.push(format!("{what}: {other:?}")),
        }
        tally.faults += usize::from(is_reached);
        is_reached
    });
    (tally, wrong)
}

#[test]
fn after_any_fault_the_log_has_the_marker_or_is_unchanged() {
    for ends_empty in [false, true] {
        let (tally, wrong) = fail_everywhere(ends_empty, None);
        assert_eq!(wrong, [""; 0]);
        assert!(tally.faults > 100 && tally.with > 20 && tally.without > 60, "{tally:?}");
    }
    // The check detects a missing sync.
    for sabotage in [Sabotage::NoSync, Sabotage::NoDirectorySync] {
        let (_, wrong) = fail_everywhere(false, Some(sabotage));
        assert!(!wrong.is_empty(), "{sabotage:?}");
    }
}

/// Retention does not wait for transactions, so only the producer state records that these are open.
#[test]
fn a_transaction_whose_data_was_deleted_can_be_aborted() {
    let storage = stopped(0, true);
    let open_manager = || open_manager(&storage).expect("a log directory").0;
    let (manager, start) = (open_manager(), Offset(6));
    let log = manager.log(&partition()).expect("a log");
    lead(&log, &timed(0, &[NOW]));
    log.update_high_watermark(Offset(7)).expect("an offset");
    assert!(log.increment_log_start_offset(start).expect("an offset"));
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
    drop(log);
    manager.close(5).expect("a close");
    for (producer, epoch, open, stable) in [(7, 3, 1, start), (8, 0, 0, Offset(9))] {
        let added = add(&storage, &[abort(producer, epoch)]).expect("a marker");
        assert_eq!(added.offsets.last_stable_offset, stable);
        let manager = open_manager();
        assert_eq!(manager.log(&partition()).expect("a log").ongoing_transactions().len(), open);
        manager.close(5).expect("a close");
    }
}

#[test]
fn a_partition_directory_renamed_after_listing_is_not_found() {
    let storage = stopped(0, false);
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(LOG_DIR)).expect("a directory");
    storage.rename(Path::new(PARTITION_DIR), Path::new("/d/t-1")).expect("renamed");
    let error = dir.open_stopped(&dir.partitions()[0]).expect_err("gone");
    assert!(matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound), "{error}");
}
