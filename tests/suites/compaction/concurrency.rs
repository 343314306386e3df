//! Reads, appends, truncations and replays during a compaction pass.
//!
//! A pass calls its throttle once per MiB. Tests use that callback to act at a known point in the middle of a pass.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::internals::{CoordinatorRecord, LogState};
use redrive::log::{Fetch, FetchLimits, Log, LogConfig, LogRecords, LogView};
use redrive::producer_state::Isolation;
use redrive::replay::Replay;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{self as harness, Fixture, cleanable_from, memory};
use redrive_tests::harness::stop_flag::SetOnDrop;
use redrive_tests::logs::{Rng, TransactionValue, encode_key};
use redrive_tests::models::partition::Shown;
use redrive_tests::scale::scaled;
use redrive_tests::workload::{Operation, Workload, consumed};

use crate::harness::log_dir::TestLogDir;
use crate::harness::notation;
use crate::harness::notation::with_map_for;
use crate::harness::random_log::{WRITES, consume, random_config, random_workload, segments};
use crate::harness::{CLEAN_SHUTDOWN, unthrottled};

const COMMITTED: Isolation = Isolation::ReadCommitted;

/// A log of several MiB, because the throttle is called once per MiB.
fn large(seed: u64) -> (Fixture, Log, Workload) {
    let mut workload = random_workload(seed);
    let config = LogConfig {
        segment_bytes: 1 << 20,
        segment_index_bytes: 4096,
        ..random_config(&mut workload.generator.rng)
    };
    let (dir, _) = memory();
    let log = dir.open(&config);
    workload.generator.shape.padding = 150_000..=150_000;
    workload.run_some(&log, &WRITES, 60);
    workload.settle(&log);
    (dir, log, workload)
}

fn clean(log: &Log, now_ms: i64, throttle: &dyn Fn(u64) -> ControlFlow<()>) -> Result<CleaningReport, Error> {
    let start = log.log_start_offset().0;
    Cleaner::new(&with_map_for(1000))?.clean(log, cleanable_from(log, start), now_ms, throttle)
}

/// Returns the newest record of each key that is not deleted. Tombstones may be removed.
fn newest(consumed: &[Shown]) -> BTreeMap<&[u8], &Shown> {
    let mut newest = BTreeMap::new();
    for record @ (_, key, _) in consumed {
        let Some(key) = key else { continue };
        newest.insert(key.as_slice(), record);
    }
    newest.retain(|_, (_, _, value)| value.is_some());
    newest
}

fn fetch(log: &Log, from: i64) -> Fetch {
    let limits = FetchLimits { bytes_max: 1 << 20, at_least_one: true };
    log.fetch(Offset(from), &limits, COMMITTED).expect("a fetch")
}

/// The readers that were opened at one moment, and the data that they must keep.
struct OpenReaders {
    /// A consumer that has read the first of `expected_records`.
    records: LogRecords,
    expected_records: Vec<Shown>,
    fetched: Fetch,
    expected_bytes: Vec<u8>,
    view: LogView,
}

impl OpenReaders {
    fn new(log: &Log) -> Self {
        let mut records = log.records(Offset(0), COMMITTED);
        let first = records.next().expect("a record").map(|record| record.offset.0);
        let expected_records = consume(log, 0, COMMITTED);
        assert_eq!(expected_records.first().map(|(offset, ..)| *offset), first);

        let fetched = fetch(log, 0);
        Self { records, expected_records, expected_bytes: fetched.bytes.to_vec(), fetched, view: log.view() }
    }
}

#[test]
fn open_readers_fetches_and_snapshots_keep_their_data_during_a_pass() {
    for seed in 0..scaled(1, 3) {
        let (dir, log, workload) = large(seed);
        let all = consume(&log, 0, COMMITTED);
        let bytes = segments(&log);

        // Readers are opened before the pass, and at each call of its throttle.
        let readers = RefCell::new(Vec::new());
        let hold = |_| {
            readers.borrow_mut().push(OpenReaders::new(&log));
            ControlFlow::Continue(())
        };
        assert!(hold(0).is_continue());
        let report = clean(&log, workload.generator.now_ms, &hold).expect("a pass");
        assert!(report.replaced > 3, "{report:?}");

        // Delete the replaced files as well.
        log.remove_deleted(workload.generator.now_ms).expect("removed");
        assert_eq!(dir.with_suffix(".deleted"), Vec::<String>::new());

        let readers = readers.into_inner();
        assert!(readers.len() > 3, "{} throttle calls", readers.len());
        for (segment, (_, before)) in readers[0].view.segments().iter().zip(&bytes) {
            assert!(segment.bytes().expect("bytes")[..] == before[..]);
        }
        assert_eq!(readers[0].expected_records, all);
        for mut open in readers {
            assert_eq!(consumed(&mut open.records), open.expected_records[1..]);
            assert_eq!(open.fetched.bytes[..], open.expected_bytes);
        }
    }
}

#[test]
fn appends_during_passes_keep_the_newest_record_of_each_key() {
    for seed in 0..scaled(1, 3) {
        let (dir, log, mut workload) = large(seed);
        let is_over = AtomicBool::new(false);
        let passes = AtomicUsize::new(0);
        let now_ms = workload.generator.now_ms;
        workload.generator.shape.padding = 3000..=3000;

        std::thread::scope(|scope| {
            // Either thread stops the other when it ends or fails.
            let _stop_writer = SetOnDrop(&is_over);
            scope.spawn(|| {
                let _stop_cleaner = SetOnDrop(&is_over);
                for round in 0.. {
                    let is_enough = round >= 30 && passes.load(Ordering::Acquire) >= 2;
                    if is_enough || is_over.load(Ordering::Acquire) {
                        break;
                    }
                    workload.run_some(&log, &WRITES, 10);
                    workload.settle(&log);
                }
            });

            while !is_over.load(Ordering::Acquire) {
                clean(&log, now_ms, &unthrottled).expect("a pass");
                passes.fetch_add(1, Ordering::AcqRel);
            }
        });

        // The reference is a log with the same batches that is never compacted.
        let uncleaned = memory().0.open(&log.config());
        for batch in &workload.model.uncompacted {
            uncleaned
                .append_as_follower(batch.bytes(), i32::MAX, now_ms)
                .expect("an append")
                .expect("a batch");
        }
        uncleaned.update_high_watermark(uncleaned.log_end_offset()).expect("an offset");
        let all = consume(&uncleaned, 0, COMMITTED);

        let check = |log: &Log| {
            let retained = consume(log, 0, COMMITTED);
            assert!(retained.len() < all.len() && retained.iter().all(|record| all.contains(record)));
            assert!(newest(&retained) == newest(&all), "the newest record of each key stays");
            assert_eq!(log.log_end_offset(), uncleaned.log_end_offset());
        };
        check(&log);

        log.close().expect("closed");
        let config = log.config();
        drop(log);
        let from =
            LogState { high_watermark: Some(uncleaned.log_end_offset()), ..harness::state(CLEAN_SHUTDOWN) };
        check(&dir.open_as(&config, &from).0);
    }
}

/// Each pass is interrupted by a truncation and new appends. `moment` is the call of the throttle at which that happens.
#[test]
fn a_truncation_into_the_range_cancels_the_pass_and_loses_nothing() {
    let mut cancelled = 0;
    let mut completed = 0;
    for seed in 0..scaled(2, 4) {
        for moment in (0..).step_by(scaled(5, 1)) {
            let (_dir, log, workload) = large(seed);
            let now_ms = workload.generator.now_ms;
            let workload = RefCell::new(workload);
            let calls = Cell::new(0);
            let after_truncation = RefCell::new(Vec::new());
            let uncleanable = cleanable_from(&log, 0).first_uncleanable_offset.0;

            // One truncation in nine is above the range of the pass.
            let to = Rng::new(seed << 8 | moment).below(uncleanable as u64 * 9 / 8) as i64;
            let result = clean(&log, now_ms, &|_| {
                if calls.replace(calls.get() + 1) == moment {
                    let mut workload = workload.borrow_mut();
                    workload.run(&log, &Operation::Truncate(to));
                    workload.run_some(&log, &WRITES, 5);
                    workload.settle(&log);
                    *after_truncation.borrow_mut() = consume(&log, 0, COMMITTED);
                }
                ControlFlow::Continue(())
            });

            // The sweep ends with the first pass that finishes before its moment.
            if calls.get() <= moment {
                assert!(moment > 3, "{moment} moments");
                break;
            }

            let context = format!(
                "seed {seed}, moment {moment}, truncated to {to}, uncleanable from {uncleanable}: {result:?}"
            );
            match &result {
                Ok(_) => completed += 1,
                Err(Error::Cancelled) => cancelled += 1,
                Err(error) => panic!("{context}: {error}"),
            }
            assert!(to >= uncleanable || result.is_err(), "{context}");

            let after_truncation = after_truncation.into_inner();
            let after_pass = consume(&log, 0, COMMITTED);
            let old = BTreeSet::from_iter(&after_truncation);
            let new = BTreeSet::from_iter(&after_pass);
            assert!(new.is_subset(&old), "{context}");
            assert_eq!(
                newest(&after_pass).keys().collect::<Vec<_>>(),
                newest(&after_truncation).keys().collect::<Vec<_>>(),
                "{context}"
            );
            assert!(newest(&after_pass) == newest(&after_truncation), "{context}");

            clean(&log, now_ms, &unthrottled).expect("another pass");
            assert!(newest(&consume(&log, 0, COMMITTED)) == newest(&after_truncation), "{context}");
        }
    }
    assert!(cancelled > scaled(2, 10), "{cancelled} cancelled, {completed} completed");
    assert!(completed > 0, "{cancelled} cancelled, {completed} completed");
}

/// The log may be truncated and rewritten between selection and compaction. Unreplicated records must not supersede
/// anything.
#[test]
fn a_range_chosen_before_a_truncation_cancels_the_pass() {
    for (case, before, truncated_to, after, high_watermark, records) in [
        ("the range has unreplicated records", "n a | n b | n c |", 0, "n a | n a | n d |", 1, 0..3),
        ("the range ends inside a rewritten segment", "n a | n b |", 1, "n b; n b; n a |", 3, 0..4),
    ] {
        let log = memory().0.open(&notation::compacted());
        let mut writer = notation::NotationWriter::default();
        writer.append(&log, before);
        let range = cleanable_from(&log, 0);

        log.truncate_to(Offset(truncated_to), 0).expect("a truncation");
        writer.append(&log, after);
        log.update_high_watermark(Offset(high_watermark)).expect("an offset");

        let mut cleaner = Cleaner::new(&with_map_for(10)).expect("a cleaner");
        let result = cleaner.clean(&log, range, 0, &unthrottled);
        assert!(matches!(result, Err(Error::Cancelled)), "{case}: {result:?}");
        assert_eq!(notation::records(&log), Vec::<i64>::from_iter(records), "{case}");
    }
}

#[test]
fn the_check_before_a_replacement_is_throttled_too() {
    #[derive(Debug)]
    struct PassBytes {
        throttled: u64,
        output: u64,
    }

    // Only segments that are replaced are checked, so the seed must give a log in which all are.
    let pass = |seed, checks_all| {
        let (_dir, log, workload) = large(seed);
        let reported = Cell::new(0);
        let throttle = |bytes| {
            reported.set(reported.get() + bytes);
            ControlFlow::Continue(())
        };
        let mut cleaner =
            Cleaner::new(&CleanerConfig { checks_all, ..with_map_for(1000) }).expect("a cleaner");
        let report = cleaner
            .clean(&log, cleanable_from(&log, 0), workload.generator.now_ms, &throttle)
            .expect("a pass");
        (report.replaced == report.segments)
            .then(|| PassBytes { throttled: reported.get(), output: report.bytes_after })
    };

    let (unchecked, checked) =
        (1..20).find_map(|seed| Some((pass(seed, false)?, pass(seed, true)?))).expect("a seed");

    // The check reads the output. A final part of less than 1 MiB is not reported.
    assert!(
        checked.throttled + (1 << 20) > unchecked.throttled + checked.output,
        "{checked:?} {unchecked:?}"
    );
}

/// A replay opens segments by name, and a pass may remove one after the listing.
#[test]
fn a_replay_during_passes_is_complete_or_refused() {
    let root = TestLogDir::new();
    let partition = TopicPartition::new(TRANSACTION_STATE_TOPIC, 0);
    let config = LogConfig { segment_bytes: 3000, file_delete_delay_ms: 0, ..notation::compacted() };
    let log = root.root.create(&partition, None, config, 0).expect("a log");
    let ids: Vec<Vec<u8>> = (0..40).map(|id| encode_key(0, format!("id-{id}").as_bytes())).collect();
    let value = |id| TransactionValue { producer_id: id, ..TransactionValue::default() }.encode();
    let values: Vec<Vec<u8>> = (0..40).map(value).collect();

    let append = || {
        for (key, value) in ids.iter().zip(&values) {
            let record = CoordinatorRecord { timestamp_ms: 0, key, value: Some(value) };
            log.append_as_coordinator([record], 0, 0).expect("an append");
        }
        log.roll(0).expect("a roll");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    };
    append();

    // Returns whether the load was complete.
    let load = || {
        let replay = Replay::open(root.files.storage(), ["/r"]).expect("a log directory");
        let loaded = replay.run().expect("a load");
        let outcome = &loaded.partitions[0];
        if outcome.error().is_some() {
            return false;
        }
        let by_state = outcome.stats().expect("a load").by_state;
        assert_eq!(by_state.iter().map(|(_, count)| count).sum::<u64>(), 40);
        true
    };

    std::thread::scope(|scope| {
        let loads = scope.spawn(|| {
            let mut complete = 0;
            while complete < 300 {
                complete += usize::from(load());
            }
        });
        while !loads.is_finished() {
            append();
            clean(&log, 0, &unthrottled).expect("a pass");
            log.remove_deleted(i64::MAX).expect("removed");
        }
    });
}
