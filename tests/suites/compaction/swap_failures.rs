//! A failure at each step of a segment swap, followed by a retry, a restart or a power loss.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use redrive::compaction::Cleaner;
use redrive::durability::Durability;
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::testing::{CrashFault, CrashStorage, Operation};
use redrive_tests::harness::faults::{Case, Ending, KILL, POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{Fixture, NOW, bounds, every_batch, log_name, range, state};
use redrive_tests::logs::{BatchSpec, TransactionValue, encode_key};
use redrive_tests::scale::{is_deep, scaled};

use crate::harness::notation::{
    self, NotationWriter, append, clean, committed, compacted, records, seal, with_map_for,
};
use crate::harness::{UNCLEAN_SHUTDOWN, transaction_log, unthrottled};

const DIRECTORY: &str = "/log/t-0";

/// A log whose first segment loses only its first record.
const LOG: &str = "n a; n b; n c; n d; n e; n f; n g; n h; n i; n j; n k; n a | n z";
const LIVE: [i64; 12] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];

fn empty_directory(seed: u64) -> (CrashStorage, Fixture) {
    let storage = disk_with("/log", seed);
    let dir = Fixture::on(Arc::new(storage.clone()), DIRECTORY);
    (storage, dir)
}

/// The number of segments that replace the first segment of [`LOG`].
#[derive(Clone, Copy, PartialEq)]
enum Output {
    OneSegment,
    SeveralSegments,
}

/// Writes [`LOG`] durably. For several segments, its indexes are then made too small for one compacted segment.
fn prepared(seed: u64, output: Output) -> (CrashStorage, Fixture, Log) {
    let (storage, dir) = empty_directory(seed);
    let log = dir.open(&compacted());
    NotationWriter::default().append(&log, LOG);
    log.flush(log.log_end_offset()).expect("flushed");
    if output == Output::SeveralSegments {
        log.set_config(LogConfig { segment_index_bytes: 36, ..compacted() }).expect("valid settings");
    }
    (storage, dir, log)
}

fn pass(log: &Log) -> Result<usize, redrive::Error> {
    clean(log, &with_map_for(100), 0, NOW).map(|report| report.written)
}

/// The operations of a pass from its first rename on, each with its number, counted from the start of the pass.
fn swap_operations(output: Output) -> Vec<(usize, Operation)> {
    let (storage, _, log) = prepared(0, output);
    let start = storage.operations();
    let written = pass(&log).expect("a pass");
    assert!(
        if output == Output::SeveralSegments { written >= 3 } else { written == 1 },
        "{written} segments"
    );
    let trace = storage.trace().split_off(start).into_iter().enumerate();
    trace.skip_while(|(_, operation)| !matches!(operation, Operation::Rename { .. })).collect()
}

fn swap_steps(output: Output) -> Vec<usize> {
    swap_operations(output).into_iter().map(|(at, _)| at).collect()
}

/// The steps for a test of power losses. A short run takes only the syncs, before which the most renames are at stake.
fn power_loss_steps(output: Output) -> Vec<usize> {
    let is_wanted = |operation: &Operation| is_deep() || matches!(operation, Operation::SyncDirectory(_));
    swap_operations(output)
        .into_iter()
        .filter(|(_, operation)| is_wanted(operation))
        .map(|(at, _)| at)
        .collect()
}

#[track_caller]
fn assert_nothing_is_lost(dir: &Fixture) {
    let (log, _) = dir.open_unclean(&compacted());
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut found = committed(&log);

    // The superseded record may or may not be left.
    found.retain(|offset| *offset != 0);
    assert_eq!(found, LIVE);
}

#[test]
fn a_synced_append_completes_while_a_swap_syncs_the_directory() {
    let compacting = Arc::new(OnceLock::<Weak<Log>>::new());
    let hook_log = Arc::clone(&compacting);
    let storage = hooked(Arc::new(disk_with("/log", 0)), move |call, _| {
        let log = hook_log.get().and_then(Weak::upgrade).filter(|_| call == "sync_directory");
        let Some(log) = log else { return Ok(()) };
        let (appended, done) = mpsc::channel();
        std::thread::spawn(move || {
            NotationWriter::default().append(&log, "n y");
            appended.send(())
        });
        done.recv_timeout(Duration::from_secs(60)).expect("the append does not wait for the swap");
        Ok(())
    });
    let log = Arc::new(Fixture::on(storage, DIRECTORY).open(&compacted()));
    NotationWriter::default().append(&log, LOG);
    log.flush(log.log_end_offset()).expect("flushed");
    log.set_durability(Durability::EachAppend).expect("a mode");

    compacting.set(Arc::downgrade(&log)).expect("the first log");
    assert_eq!(pass(&log).expect("a pass"), 1);

    // The log had 13 records, and the swap has synced the directory four times.
    assert_eq!(log.durable_offset().0, 17);
}

#[test]
fn a_pass_that_is_retried_after_an_io_error_in_the_swap_loses_nothing() {
    for output in [Output::OneSegment, Output::SeveralSegments] {
        let check = |case: Case| {
            let (storage, dir, log) = prepared(case.seed, output);
            case.inject(&storage);

            // The cleaner's thread goes on after either result, and so does the removal of deleted files.
            let _ = pass(&log);
            let _ = pass(&log);
            let _ = log.remove_deleted(i64::MAX);

            drop(log);
            case.end(&storage);
            assert_nothing_is_lost(&dir);
        };

        Sweep::of(&[(CrashFault::Io, Ending::Kill)]).at(swap_steps(output), check);
        Sweep::of(&[(CrashFault::Io, Ending::PowerLoss)]).seeds(scaled(1, 3)).at(swap_steps(output), check);
    }
}

/// The indexed pass of a `Store` falls back to a pass by key, which would merge the segments that it has just compacted.
#[test]
fn an_io_error_in_a_swap_of_the_transaction_log_loses_no_id() {
    /// Each letter is the id of one record, and four records fill a segment.
    const IDS: &[u8] = b"axxxbxxxcxxx";
    const NEWEST_OF_EACH_ID: [i64; 4] = [0, 4, 8, 11];
    let batch = |offset: usize| {
        let value = TransactionValue::default().encode();
        BatchSpec::single(offset as i64, encode_key(0, &IDS[offset..=offset]), Some(value))
    };
    let config = LogConfig { segment_bytes: 4 * batch(0).encode().len() as u32, ..compacted() };
    let open = |storage: &CrashStorage| transaction_log::recover(Arc::new(storage.clone()), &config);

    Sweep::of(&[(CrashFault::Io, Ending::Kill)]).until_unreached(|case| {
        let storage = disk_with("/logs", 0);
        let log = open(&storage);
        (0..IDS.len()).for_each(|offset| append(&log, &batch(offset)));
        seal(&log);
        log.flush(log.log_end_offset()).expect("flushed");

        let fault = case.inject(&storage);
        let mut cleaner = Cleaner::new(&with_map_for(100)).expect("a cleaner");
        let range = notation::range(&log, 0);
        let result = cleaner.clean_indexed(&log, range, NOW, &unthrottled);
        if !fault.is_reached() {
            assert_eq!(result.expect("a pass").written, 3);
            return false;
        }

        drop(log);
        case.end(&storage);
        let mut found = records(&open(&storage));
        found.retain(|offset| NEWEST_OF_EACH_ID.contains(offset));
        assert_eq!(found, NEWEST_OF_EACH_ID);
        true
    });
}

#[test]
fn a_power_loss_while_several_segments_replace_one_loses_nothing() {
    Sweep::of(&[POWER_LOSS]).seeds(48).at(power_loss_steps(Output::SeveralSegments), |case| {
        let (storage, dir, log) = prepared(case.seed, Output::SeveralSegments);
        case.inject(&storage);
        let _ = pass(&log);
        drop(log);
        case.end(&storage);
        assert_nothing_is_lost(&dir);
    });
}

/// After a kill, recovery sees renames that a power loss can still undo.
#[test]
fn a_power_loss_while_recovery_completes_a_swap_loses_nothing() {
    /// Enough for recovery to deal with all temporary files.
    const RECOVERY_STEPS: u64 = 16;
    for output in [Output::OneSegment, Output::SeveralSegments] {
        Sweep::of(&[KILL]).seeds(2 * RECOVERY_STEPS).at(power_loss_steps(output), |case| {
            let (storage, dir, log) = prepared(case.seed, output);
            case.inject(&storage);
            let _ = pass(&log);
            drop(log);
            case.end(&storage);

            storage.set_fault((case.seed % RECOVERY_STEPS) as usize, CrashFault::Stop);
            drop(dir.try_open(&compacted(), &state(UNCLEAN_SHUTDOWN)));
            Case { ending: Ending::PowerLoss, ..case }.end(&storage);
            assert_nothing_is_lost(&dir);
        });
    }
}

/// Recovery splits a segment whose offsets are too far apart, with the same renames as a swap.
#[test]
fn a_power_loss_while_recovery_splits_a_segment_loses_nothing() {
    const OFFSETS: [i64; 3] = [0, 3_000_000_000, 6_000_000_000];
    // The renames and their syncs.
    Sweep::of(&[POWER_LOSS]).seeds(96).at(scaled(16..20, 12..32), |case| {
        let (storage, dir) = empty_directory(case.seed);
        dir.put(log_name(0), &OFFSETS.map(|offset| range(offset, offset).encode()).concat());
        storage.open_writable(&dir.path(log_name(0))).and_then(|file| file.sync_data()).expect("synced");
        storage.sync_directory(Path::new("/log")).expect("synced");
        storage.sync_directory(Path::new(DIRECTORY)).expect("synced");

        case.inject(&storage);
        dir.try_open(&every_batch(), &state(UNCLEAN_SHUTDOWN)).expect_err("stopped");
        case.end(&storage);

        let (log, _) = dir.open_unclean(&every_batch());
        assert_eq!(bounds(&log), OFFSETS.map(|offset| (offset, offset)));
    });
}
