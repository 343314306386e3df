//! Markers that are added to the logs of a broker that does not run: they are what an append makes of them, and whatever
//! fails or cuts it off, a start finds all of them or none, in a directory that is as cleanly shut down as before.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::io::{CrashFault, CrashStorage, EntryKind, Sabotage, Storage, read_small, remove_if_there};
use redrive::log::{AppendError, Log, LogConfig, LogOffsets, MarkerRequest};
use redrive::log_dir::{AddedMarkers, LogDir, LogRoot, OpenOptions, RootRecovery};
use redrive::producer_state::{AbortedTransaction, ProducerEntry};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::log::{
    self as harness, NOW, batches_from, lead, produced, producers, timed, transactional,
};
use redrive_tests::scale::scaled;

const ROOT: &str = "/d";
const FOLDER: &str = "/d/t-0";
const CLEAN: &str = "/d/.kafka_cleanshutdown";

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

/// Every simulated crash copies the preallocated indexes, so a short run uses small ones.
fn config() -> LogConfig {
    LogConfig { segment_index_bytes: scaled(4096, 10 << 20), ..LogConfig::default() }
}

fn open_root(storage: &CrashStorage) -> Result<(LogRoot, RootRecovery), Error> {
    let config = LogConfig { producer_id_expiration_ms: i64::from(i32::MAX), ..config() };
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &|_| config.clone(),
        may_reset: false,
        now_ms: NOW,
        progress: None,
    };
    LogRoot::open(Arc::new(storage.clone()), Path::new(ROOT), &options)
}

/// A directory that was cleanly shut down. Two transactions are open in its log, whose last segment may be empty.
fn stopped(seed: u64, ends_empty: bool) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new(ROOT)).expect("a folder");
    storage.sync_directory(Path::new("/")).expect("synced");
    let (root, _) = open_root(&storage).expect("a root");
    let log = root.create(&partition(), None, config(), NOW).expect("a log");
    lead(&log, &timed(0, &[NOW, NOW]));
    lead(&log, &transactional(produced(0, 2, 7, 3, 0)));
    lead(&log, &transactional(produced(0, 1, 8, 0, 0)));
    lead(&log, &timed(0, &[NOW]));
    if ends_empty {
        assert!(log.roll(NOW).expect("a roll"));
    }
    drop(log);
    root.close(5).expect("a close");
    storage
}

fn abort(producer_id: i64, producer_epoch: i16) -> MarkerRequest {
    let end = EndTransactionMarker { committed: false, coordinator_epoch: 4 };
    let marker = TransactionMarker { producer_id: ProducerId(producer_id), producer_epoch, end };
    MarkerRequest { marker, transaction_version: 0 }
}

fn add(storage: &CrashStorage, markers: &[MarkerRequest]) -> Result<AddedMarkers, AppendError> {
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(ROOT))?;
    dir.open_stopped(&dir.partitions()[0])?.append_markers(markers, NOW + 9)
}

/// Every file of the partition with its bytes, but for those that brokers do not know.
fn files(storage: &CrashStorage) -> BTreeMap<String, Vec<u8>> {
    let entries = storage.list(Path::new(FOLDER)).expect("a folder").into_iter();
    let files = entries.filter(|entry| matches!(entry.kind, EntryKind::File { .. }));
    let names = files.map(|entry| entry.name.into_string().expect("ASCII"));
    let names = names.filter(|name| !name.starts_with("redrive-"));
    let read = |name: String| {
        let bytes = read_small(storage, &Path::new(FOLDER).join(&name), 1 << 30).expect("a file");
        (name, bytes)
    };
    names.map(read).collect()
}

/// All that readers and producers go by.
#[derive(Debug, PartialEq)]
struct Found {
    offsets: LogOffsets,
    batches: Vec<Vec<u8>>,
    aborted: Vec<AbortedTransaction>,
    producers: Vec<ProducerEntry>,
}

fn find(log: &Log) -> Found {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let held = log.snapshot();
    let aborted = held.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("entries"));
    Found {
        offsets: log.offsets(),
        batches: batches_from(log, log.log_start_offset().0),
        aborted: aborted.collect(),
        producers: producers(log),
    }
}

/// What the next start finds, or what is wrong with it: it has to find a clean directory, and to cut nothing.
fn start(storage: &CrashStorage) -> Result<Found, String> {
    let (root, recovery) = open_root(storage).map_err(|error| error.to_string())?;
    let Some(log) = root.log(&partition()) else { return Err(format!("{:?}", root.failed())) };
    let done = &recovery.partitions[&partition()];
    if recovery.was_clean && !done.lost_records() { Ok(find(&log)) } else { Err(format!("{done:?}")) }
}

#[test]
fn added_markers_are_those_that_a_running_log_appends() {
    for ends_empty in [false, true] {
        let [storage, twin] = [0, 1].map(|seed| stopped(seed, ends_empty));
        let before = files(&storage);
        let clean = storage.content(CLEAN);
        let markers = [abort(7, 3), abort(7, 2), abort(99, 0)];
        let added = add(&storage, &markers).expect("markers");

        let (root, _) = open_root(&twin).expect("a root");
        let log = root.log(&partition()).expect("a log");
        let expected = log.append_markers(&markers, 0, NOW + 9).expect("markers");
        assert_eq!(format!("{:?}", added.results), format!("{:?}", expected.results));
        let offsets: Vec<_> = added.results.iter().map(|result| result.as_ref().ok()).collect();
        assert_eq!(offsets, [Some(&Offset(6)), None, Some(&Offset(7))]);
        assert_eq!(added.leader_epoch, 0);
        assert_eq!(added.segment.as_deref(), Some(Path::new("/d/t-0/00000000000000000006.log")));

        // Whatever there was is there, but for the files of an empty segment.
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
        let (root, recovery) = open_root(&storage).expect("a root");
        let done = &recovery.partitions[&partition()];
        assert!(done.segments.is_empty() && done.tidied.is_empty(), "nothing is to be put right: {done:?}");
        assert_eq!(find(&root.log(&partition()).expect("a log")), expected);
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
fn what_is_to_be_recovered_is_refused() {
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
    let held = storage.lock_file(Path::new("/d/.lock")).expect("free");
    let error = add(&storage, &[abort(7, 3)]).expect_err("held");
    assert!(matches!(error, AppendError::Log(Error::HeldByBroker { .. })), "{error}");
    drop(held);
    remove_if_there(&storage, Path::new(CLEAN)).expect("removed");
    refused(&storage, "it was not cleanly shut down");
}

/// Without its file of leader epochs a log has those of its batches.
#[test]
fn a_marker_has_the_leader_epoch_of_the_last_batch() {
    for has_file in [true, false] {
        let storage = stopped(0, false);
        let (root, _) = open_root(&storage).expect("a root");
        let log = root.log(&partition()).expect("a log");
        harness::lead_at(&log, &timed(0, &[NOW]), 6, NOW).expect("an append");
        drop(log);
        root.close(5).expect("a close");
        if !has_file {
            storage.remove_file(Path::new("/d/t-0/leader-epoch-checkpoint")).expect("removed");
        }
        assert_eq!(add(&storage, &[abort(7, 3)]).expect("a marker").leader_epoch, 6);
        let last = start(&storage).expect("a start").batches.pop().expect("a marker");
        assert_eq!(last[12..16], 6_i32.to_be_bytes());
    }
}

/// How a fault ends.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    PowerLoss,
    Kill,
    /// The next start finds what the failure left.
    Nothing,
}

const FAULTS: [(CrashFault, Ending); 9] = [
    (CrashFault::Stop, Ending::PowerLoss),
    (CrashFault::Stop, Ending::Kill),
    (CrashFault::Io, Ending::Nothing),
    (CrashFault::Io, Ending::PowerLoss),
    (CrashFault::ShortWrite, Ending::Nothing),
    (CrashFault::DiskFull, Ending::Nothing),
    (CrashFault::IoFromHere, Ending::Kill),
    (CrashFault::IoFromHere, Ending::PowerLoss),
    (CrashFault::ReadOnly, Ending::Kill),
];

/// What was found over all faults.
#[derive(Debug, Default)]
struct Tally {
    faults: usize,
    /// Starts that found the log without the marker, and with it.
    without: usize,
    with: usize,
}

/// Lets each change fail in each way; says what a start found that is neither the log as it was nor the log with the marker,
/// or is not what was said.
fn fail_everywhere(ends_empty: bool, sabotage: Option<Sabotage>) -> (Tally, Vec<String>) {
    let [old, new] = [false, true].map(|is_added| {
        let storage = stopped(0, ends_empty);
        if is_added {
            add(&storage, &[abort(7, 3)]).expect("a marker");
        }
        start(&storage)
    });
    let (mut tally, mut wrong) = (Tally::default(), Vec::new());
    for (number, (fault, ending)) in (0_u64..).zip(FAULTS) {
        for at in 0.. {
            let seed = number << 32 | at as u64;
            let storage = stopped(seed, ends_empty);
            let before = files(&storage);
            let first = storage.operations();
            storage.set_fault(first + at, fault);
            if let Some(sabotage) = sabotage {
                storage.sabotage(sabotage);
            }
            let result = add(&storage, &[abort(7, 3)]);
            let is_through = storage.operations() <= first + at;
            storage.clear_fault();
            let what = format!("{fault:?} at {at}, then {ending:?}: {result:?}");
            let is_lasting =
                matches!(fault, CrashFault::IoFromHere | CrashFault::ReadOnly | CrashFault::Stop);
            if result.is_err() && !is_lasting && !ends_empty && files(&storage) != before {
                wrong.push(format!("{what}: files were changed"));
            }
            match ending {
                Ending::PowerLoss => storage.power_loss(seed),
                Ending::Kill => storage.kill(),
                Ending::Nothing => {}
            }
            match start(&storage) {
                found if found == new => tally.with += 1,
                found if found == old && result.is_err() => tally.without += 1,
                other => wrong.push(format!("{what}: {other:?}")),
            }
            if is_through {
                break;
            }
            tally.faults += 1;
        }
    }
    (tally, wrong)
}

#[test]
fn a_start_finds_the_marker_or_the_log_as_it_was() {
    for ends_empty in [false, true] {
        let (tally, wrong) = fail_everywhere(ends_empty, None);
        assert_eq!(wrong, [""; 0]);
        assert!(tally.faults > 100 && tally.with > 20 && tally.without > 60, "{tally:?}");
    }
    // Without one of the syncs that is found out.
    for sabotage in [Sabotage::NoSync, Sabotage::NoDirectorySync] {
        let (_, wrong) = fail_everywhere(false, Some(sabotage));
        assert!(!wrong.is_empty(), "{sabotage:?}");
    }
}

/// Retention does not wait for transactions. What is left of these is that their producers have them open.
#[test]
fn a_transaction_whose_data_is_gone_is_ended() {
    let storage = stopped(0, true);
    let open_root = || open_root(&storage).expect("a root").0;
    let (root, start) = (open_root(), Offset(6));
    let log = root.log(&partition()).expect("a log");
    lead(&log, &timed(0, &[NOW]));
    log.update_high_watermark(Offset(7)).expect("an offset");
    assert!(log.increment_log_start_offset(start).expect("an offset"));
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
    drop(log);
    root.close(5).expect("a close");
    for (producer, epoch, open, stable) in [(7, 3, 1, start), (8, 0, 0, Offset(9))] {
        let added = add(&storage, &[abort(producer, epoch)]).expect("a marker");
        assert_eq!(added.offsets.last_stable_offset, stable);
        let root = open_root();
        assert_eq!(root.log(&partition()).expect("a log").ongoing_transactions().len(), open);
        root.close(5).expect("a close");
    }
}

/// Somebody else's files stay away from the log.
#[test]
fn a_folder_that_is_gone_is_an_error() {
    let storage = stopped(0, false);
    let dir = LogDir::open(Arc::new(storage.clone()), Path::new(ROOT)).expect("a directory");
    storage.rename(Path::new(FOLDER), Path::new("/d/t-1")).expect("renamed");
    let error = dir.open_stopped(&dir.partitions()[0]).expect_err("gone");
    assert!(matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound), "{error}");
}
