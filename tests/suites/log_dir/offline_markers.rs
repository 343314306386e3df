//! Appending markers to the logs of a stopped broker. After any failure the next startup finds all of the markers or
//! none, and the directory still counts as cleanly shut down.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::internals::{LogDirRecovery, LogManager, Sabotage, open_like_kafka, remove_if_there};
use redrive::io::Storage;
use redrive::log::{AppendError, Log, LogConfig, LogOffsets, MarkerRequest};
use redrive::log_dir::{AddedMarkers, LogDir};
use redrive::producer_state::ProducerEntry;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::faults::{Case, Ending, Sweep};
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, batches_from, lead, producers, timed, transactional,
};
use redrive_tests::scale::scaled;

use crate::support::{Abort, LEADER_EPOCH_FIELD, aborts, from_producer, open_options, test_partition};

const LOG_DIR: &str = "/d";
const PARTITION_DIR: &str = "/d/t-0";
const CLEAN: &str = "/d/.kafka_cleanshutdown";

const BROKER_EPOCH: i64 = 5;
const MARKER_TIME: i64 = NOW + 9;

/// The last segment of the stopped log.
#[derive(Clone, Copy, PartialEq)]
enum LastSegment {
    /// The markers get a new segment after this one.
    Filled,
    /// The log has just rolled, so the markers' segment has the same name as this one.
    Empty,
}

/// Every simulated crash copies the preallocated indexes, so a short run uses small ones.
fn config() -> LogConfig {
    LogConfig { segment_index_bytes: scaled(4096, 10 << 20), ..LogConfig::default() }
}

fn open_manager(storage: &CrashStorage) -> Result<(LogManager, LogDirRecovery), Error> {
    let config = LogConfig { producer_id_expiration_ms: i64::from(i32::MAX), ..config() };
    open_like_kafka(Arc::new(storage.clone()), Path::new(LOG_DIR), &open_options(1, NOW, &|_| config.clone()))
}

/// A directory that was cleanly shut down. Its log ends at offset 6 and has two open transactions: that of producer 7
/// (epoch 3) from offset 2, and that of producer 8 (epoch 0) from offset 4.
fn stopped(seed: u64, last_segment: LastSegment) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new(LOG_DIR)).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    let (manager, _) = open_manager(&storage).expect("a log directory");
    let log = manager.create(&test_partition(), None, config(), NOW).expect("a log");

    lead(&log, &timed(0, &[NOW, NOW]));
    lead(&log, &transactional(from_producer(7).epoch(3).records(2).batch()));
    lead(&log, &transactional(from_producer(8).batch()));
    lead(&log, &timed(0, &[NOW]));
    if last_segment == LastSegment::Empty {
        assert!(log.roll(NOW).expect("a roll"));
    }

    drop(log);
    manager.close(BROKER_EPOCH).expect("a close");
    storage
}

fn abort(producer_id: i64, producer_epoch: i16) -> MarkerRequest {
    let end = EndTransactionMarker { committed: false, coordinator_epoch: 4 };
    let marker = TransactionMarker { producer_id: ProducerId(producer_id), producer_epoch, end };
    MarkerRequest { marker, transaction_version: 0 }
}

fn append_offline(storage: &CrashStorage, markers: &[MarkerRequest]) -> Result<AddedMarkers, AppendError> {
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(LOG_DIR))?;
    dir.open_stopped(&dir.partitions()[0])?.append_markers(markers, MARKER_TIME)
}

/// The partition's files, except redrive's own.
fn files(storage: &CrashStorage) -> BTreeMap<String, Vec<u8>> {
    let mut files = Fixture::on(Arc::new(storage.clone()), PARTITION_DIR).files();
    files.retain(|name, _| !name.starts_with("redrive-"));
    files
}

/// The state that readers and producers can observe.
#[derive(Debug, PartialEq)]
struct Observed {
    offsets: LogOffsets,
    batches: Vec<Vec<u8>>,
    aborted: Vec<Abort>,
    producers: Vec<ProducerEntry>,
}

fn observe(log: &Log) -> Observed {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    Observed {
        offsets: log.offsets(),
        batches: batches_from(log, log.log_start_offset().0),
        aborted: aborts(log),
        producers: producers(log),
    }
}

/// Opens the directory and returns its state. Fails if the shutdown was unclean or records were lost.
fn observe_next_startup(storage: &CrashStorage) -> Result<Observed, String> {
    let (manager, recovery) = open_manager(storage).map_err(|error| error.to_string())?;
    let Some(log) = manager.log(&test_partition()) else { return Err(format!("{:?}", manager.failed())) };
    let report = &recovery.partitions[&test_partition()];
    if recovery.was_clean && !report.lost_records() { Ok(observe(&log)) } else { Err(format!("{report:?}")) }
}

#[test]
fn offline_markers_match_those_that_a_running_log_appends() {
    for last_segment in [LastSegment::Filled, LastSegment::Empty] {
        let storage = stopped(0, last_segment);
        let running = stopped(1, last_segment);
        let before = files(&storage);
        let clean = storage.content(CLEAN);

        // The marker of an unknown producer is accepted too.
        let markers = [abort(7, 3), abort(99, 0)];
        let added = append_offline(&storage, &markers).expect("markers");

        let (manager, _) = open_manager(&running).expect("a log directory");
        let log = manager.log(&test_partition()).expect("a log");
        log.append_markers(&markers, 0, MARKER_TIME).expect("markers");
        assert_eq!(added.marker_offsets, [Offset(6), Offset(7)]);
        assert_eq!(added.leader_epoch, 0);
        assert_eq!(added.segment.as_deref(), Some(Path::new("/d/t-0/00000000000000000006.log")));

        // Existing files are unchanged, except those of an empty segment.
        let ends_empty = last_segment == LastSegment::Empty;
        let after = files(&storage);
        for (name, bytes) in &before {
            let is_of_segment = name.starts_with("00000000000000000006.") && !name.ends_with(".snapshot");
            assert!(is_of_segment && ends_empty || after.get(name) == Some(bytes), "{name}");
        }

        // The markers need a log file and three indexes. An empty segment lacked only the transaction index.
        let new: Vec<_> = after.keys().filter(|name| !before.contains_key(*name)).collect();
        assert_eq!(new.len(), if ends_empty { 1 } else { 4 }, "{new:?}");
        assert!(clean.is_some());
        assert_eq!(storage.content(CLEAN), clean);

        let expected = observe(&log);
        assert_eq!(added.offsets, expected.offsets);
        assert_eq!(expected.offsets.last_stable_offset, Offset(4), "the other transaction is open");

        // The markers are durable.
        storage.power_loss(3);
        let (manager, recovery) = open_manager(&storage).expect("a log directory");
        let report = &recovery.partitions[&test_partition()];
        assert!(report.segments.is_empty() && report.tidied.is_empty(), "nothing needs repair: {report:?}");
        assert_eq!(observe(&manager.log(&test_partition()).expect("a log")), expected);
    }
}

#[test]
fn a_call_with_a_rejected_marker_writes_nothing() {
    let storage = stopped(0, LastSegment::Filled);
    let files_before = files(&storage);
    let operations_before = storage.operations();

    let stale_epoch = 2;
    let added = append_offline(&storage, &[abort(99, 0), abort(7, stale_epoch)]);
    assert!(matches!(added, Err(AppendError::MarkerRejected { .. })), "{added:?}");
    assert_eq!(files(&storage), files_before);
    assert_eq!(storage.operations(), operations_before);
}

#[test]
fn a_log_that_needs_recovery_or_is_locked_is_refused() {
    let refused = |storage: &CrashStorage, part: &str| {
        let before = files(storage);
        let error = append_offline(storage, &[abort(7, 3)]).expect_err("refused");
        assert!(matches!(error, AppendError::Log(Error::NeedsRecovery { .. })), "{error}");
        assert!(error.to_string().contains(part), "{error}");
        assert_eq!(files(storage), before);
    };

    // The log ends with a partial batch.
    let storage = stopped(0, LastSegment::Filled);
    let log = storage.open_writable(Path::new("/d/t-0/00000000000000000000.log")).expect("a file");
    let torn = transactional(from_producer(7).epoch(3).sequence(2).at(6).batch()).encode();
    log.write_at(log.size().expect("a length"), &torn[..70]).expect("written");
    refused(&storage, "last batches");

    // An earlier run has recorded a failed sync.
    let storage = stopped(0, LastSegment::Filled);
    let note = Path::new("/d/t-0/redrive-sync-failed");
    storage.create_file(note).expect("a file");
    refused(&storage, "a sync had failed");
    storage.remove_file(note).expect("removed");

    // A broker holds the directory.
    let lock = storage.lock_file(Path::new("/d/.lock")).expect("free");
    let error = append_offline(&storage, &[abort(7, 3)]).expect_err("locked");
    assert!(matches!(error, AppendError::Log(Error::HeldByBroker { .. })), "{error}");
    drop(lock);

    remove_if_there(&storage, Path::new(CLEAN)).expect("removed");
    refused(&storage, "it was not cleanly shut down");
}

/// Without a leader epoch checkpoint, the epoch is read from the batches.
#[test]
fn a_marker_has_the_leader_epoch_of_the_last_batch() {
    const LEADER_EPOCH: i32 = 6;
    for has_file in [true, false] {
        let storage = stopped(0, LastSegment::Filled);
        let (manager, _) = open_manager(&storage).expect("a log directory");
        let log = manager.log(&test_partition()).expect("a log");
        harness::lead_at(&log, &timed(0, &[NOW]), LEADER_EPOCH, NOW).expect("an append");
        drop(log);
        manager.close(BROKER_EPOCH).expect("a close");
        if !has_file {
            storage.remove_file(Path::new("/d/t-0/leader-epoch-checkpoint")).expect("removed");
        }

        assert_eq!(append_offline(&storage, &[abort(7, 3)]).expect("a marker").leader_epoch, LEADER_EPOCH);
        let last = observe_next_startup(&storage).expect("a start").batches.pop().expect("a marker");
        assert_eq!(last[LEADER_EPOCH_FIELD], LEADER_EPOCH.to_be_bytes());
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
fn fail_everywhere(last_segment: LastSegment, sabotage: Option<Sabotage>) -> (Tally, Vec<String>) {
    let without_marker = observe_next_startup(&stopped(0, last_segment));
    let with_marker = {
        let storage = stopped(0, last_segment);
        append_offline(&storage, &[abort(7, 3)]).expect("a marker");
        observe_next_startup(&storage)
    };

    let mut tally = Tally::default();
    let mut wrong = Vec::new();
    // The command has exited by the next startup, so nothing can continue.
    Sweep::of_all_failures().except(|_, ending| ending == Ending::Continue).until_unreached(|case| {
        let seed = (case.number as u64) << 32 | case.at as u64;
        let storage = stopped(seed, last_segment);
        let before = files(&storage);

        let fault = case.inject(&storage);
        if let Some(sabotage) = sabotage {
            storage.sabotage(sabotage);
        }
        let result = append_offline(&storage, &[abort(7, 3)]);
        let is_reached = fault.is_reached();
        storage.clear_fault();
        let what = format!("{case:?}: {result:?}");

        // A failed append must remove its new segment, unless the fault also prevents that.
        let is_lasting =
            matches!(case.fault, CrashFault::IoFromHere | CrashFault::ReadOnly | CrashFault::Stop);
        if result.is_err() && !is_lasting && last_segment == LastSegment::Filled && files(&storage) != before
        {
            wrong.push(format!("{what}: files were changed"));
        }

        // Each kind of fault loses other unsynced data.
        Case { seed: case.number as u64, ..case }.end(&storage);
        match observe_next_startup(&storage) {
            found if found == with_marker => tally.with += 1,
            found if found == without_marker && result.is_err() => tally.without += 1,
            other => wrong.push(format!("{what}: {other:?}")),
        }

        tally.faults += usize::from(is_reached);
        is_reached
    });
    (tally, wrong)
}

#[test]
fn after_any_fault_the_log_has_the_marker_or_is_unchanged() {
    for last_segment in [LastSegment::Filled, LastSegment::Empty] {
        let (tally, wrong) = fail_everywhere(last_segment, None);
        assert_eq!(wrong, [""; 0]);
        assert!(tally.faults > 100 && tally.with > 20 && tally.without > 60, "{tally:?}");
    }
}

#[test]
fn the_fault_sweep_detects_a_missing_sync() {
    for sabotage in [Sabotage::NoSync, Sabotage::NoDirectorySync] {
        let (_, wrong) = fail_everywhere(LastSegment::Filled, Some(sabotage));
        assert!(!wrong.is_empty(), "{sabotage:?}");
    }
}

/// Retention does not wait for transactions, so only the producer state records that these are open.
#[test]
fn a_transaction_whose_data_was_deleted_can_be_aborted() {
    let storage = stopped(0, LastSegment::Empty);
    let open_manager = || open_manager(&storage).expect("a log directory").0;

    // Delete the first segment, which has the data of both transactions.
    let start = Offset(6);
    let manager = open_manager();
    let log = manager.log(&test_partition()).expect("a log");
    lead(&log, &timed(0, &[NOW]));
    log.update_high_watermark(Offset(7)).expect("an offset");
    assert!(log.increment_log_start_offset(start).expect("an offset"));
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
    drop(log);
    manager.close(BROKER_EPOCH).expect("a close");

    // The last stable offset stays at the log start until both markers, at offsets 7 and 8, are written.
    for (marker, still_open, stable) in [(abort(7, 3), 1, start), (abort(8, 0), 0, Offset(9))] {
        let added = append_offline(&storage, &[marker]).expect("a marker");
        assert_eq!(added.offsets.last_stable_offset, stable);
        let manager = open_manager();
        assert_eq!(manager.log(&test_partition()).expect("a log").ongoing_transactions().len(), still_open);
        manager.close(BROKER_EPOCH).expect("a close");
    }
}

#[test]
fn a_partition_directory_renamed_after_listing_is_not_found() {
    let storage = stopped(0, LastSegment::Filled);
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(LOG_DIR)).expect("a directory");
    storage.rename(Path::new(PARTITION_DIR), Path::new("/d/t-1")).expect("renamed");

    let error = dir.open_stopped(&dir.partitions()[0]).expect_err("gone");
    assert!(matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound), "{error}");
}
