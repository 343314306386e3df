//! What goes on while a log is cleaned: readers that hold it, appends, truncations.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::log::{CoordinatorRecord, Fetch, FetchLimits, Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::replay::Replay;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{self as harness, Fixture, memory};
use redrive_tests::logs::{Rng, TransactionValue, encode_key};
use redrive_tests::scale::scaled;

use crate::harness::log_dir::Root;
use crate::harness::notation;
use crate::harness::random_log::{Shown, Writer, random_config, range_from, room_for, segments, view};

const COMMITTED: Isolation = Isolation::ReadCommitted;

/// A log of several MiB, because the throttle is called once per MiB.
fn large(seed: u64) -> (Fixture, Log, Writer) {
    let mut writer = Writer::new(seed);
    let config =
        LogConfig { segment_bytes: 1 << 20, segment_index_bytes: 4096, ..random_config(&mut writer.rng) };
    let place = memory().0;
    let log = place.open(&config);
    writer.padding = 150_000;
    writer.write(&log, 60);
    writer.settle(&log);
    (place, log, writer)
}

fn clean(log: &Log, now_ms: i64, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<CleaningReport, Error> {
    let start = log.log_start_offset().0;
    Cleaner::new(&room_for(1000))?.clean(log, range_from(log, start), now_ms, pace)
}

/// The newest record of each key that has a value. The last one of a key that has none may go.
fn newest(shown: &[Shown]) -> BTreeMap<&[u8], &Shown> {
    let mut newest = BTreeMap::new();
    for record in shown {
        let Some(key) = &record.1 else { continue };
        newest.insert(key.as_slice(), record);
    }
    newest.retain(|_, record| record.2.is_some());
    newest
}

fn fetch(log: &Log, from: i64) -> Fetch {
    let limits = FetchLimits { bytes_max: 1 << 20, at_least_one: true };
    log.fetch(Offset(from), &limits, COMMITTED).expect("a fetch")
}

fn rest(records: &mut redrive::log::LogRecords) -> Vec<Shown> {
    let mut shown = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        shown.push((record.offset.0, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)));
    }
    shown
}

#[test]
fn readers_go_on_with_what_they_hold() {
    for seed in 0..scaled(1, 3) {
        let (place, log, writer) = large(seed);
        let (all, bytes) = (view(&log, 0, COMMITTED), segments(&log));
        let held = RefCell::new(Vec::new());
        let hold = |_| {
            let mut records = log.records(Offset(0), COMMITTED);
            let first = records.next().expect("a record").map(|record| record.offset.0);
            let expected = view(&log, 0, COMMITTED);
            assert_eq!(expected.first().map(|record| record.0), first);
            let fetched = fetch(&log, 0);
            held.borrow_mut().push((records, expected, fetched.bytes.to_vec(), fetched, log.snapshot()));
            ControlFlow::Continue(())
        };
        assert!(hold(0).is_continue());
        let report = clean(&log, writer.now_ms, &hold).expect("a cleaning");
        assert!(report.replaced > 3, "{report:?}");
        // Their files are removed as well.
        log.remove_deleted(writer.now_ms).expect("removed");
        assert_eq!(place.with_suffix(".deleted"), Vec::<String>::new());
        let held = held.into_inner();
        assert!(held.len() > 3, "{} asked", held.len());
        let of_first: Vec<_> =
            held[0].4.segments().iter().map(|segment| segment.bytes().expect("bytes")).collect();
        assert!(of_first.iter().zip(&bytes).all(|(held, (_, before))| **held == **before));
        assert_eq!(held[0].1, all);
        for (mut records, expected, copy, fetched, _) in held {
            assert_eq!(rest(&mut records), expected[1..]);
            assert_eq!(fetched.bytes[..], copy);
        }
    }
}

#[test]
fn appends_go_on() {
    for seed in 0..scaled(1, 3) {
        let (place, log, mut writer) = large(seed);
        let (is_over, rounds, now_ms) = (AtomicBool::new(false), AtomicUsize::new(0), writer.now_ms);
        writer.padding = 3000;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut written = 0;
                while written < 30 || rounds.load(Ordering::Acquire) < 2 {
                    writer.write(&log, 10);
                    writer.settle(&log);
                    written += 1;
                }
                is_over.store(true, Ordering::Release);
            });
            while !is_over.load(Ordering::Acquire) {
                clean(&log, now_ms, &|_| ControlFlow::Continue(())).expect("a cleaning");
                rounds.fetch_add(1, Ordering::AcqRel);
            }
        });
        let uncleaned = memory().0.open(&log.config());
        for batch in &writer.sent {
            uncleaned.append_as_follower(batch, i32::MAX, now_ms).expect("an append").expect("a batch");
        }
        uncleaned.update_high_watermark(uncleaned.log_end_offset()).expect("an offset");
        let all = view(&uncleaned, 0, COMMITTED);
        let check = |log: &Log| {
            let left = view(log, 0, COMMITTED);
            assert!(left.len() < all.len() && left.iter().all(|record| all.contains(record)));
            assert!(newest(&left) == newest(&all), "the newest record of each key stays");
            assert_eq!(log.log_end_offset(), uncleaned.log_end_offset());
        };
        check(&log);
        log.close().expect("closed");
        let config = log.config();
        drop(log);
        let from = LogState { high_watermark: Some(uncleaned.log_end_offset()), ..harness::state(true) };
        check(&place.open_as(&config, &from).0);
    }
}

/// Truncates and appends during a pass, at each call of the throttle.
#[test]
fn a_truncation_ends_a_cleaning_and_nothing_is_lost() {
    let (mut cancelled, mut went_through) = (0, 0);
    for seed in 0..scaled(2, 4) {
        for moment in (0..).step_by(scaled(5, 1)) {
            let (_place, log, writer) = large(seed);
            let (now_ms, writer) = (writer.now_ms, RefCell::new(writer));
            let (asked, after) = (Cell::new(0), RefCell::new(Vec::new()));
            let uncleanable = range_from(&log, 0).first_uncleanable_offset.0;
            let to = Rng::new(seed << 8 | moment).below(uncleanable as u64 * 9 / 8) as i64;
            let result = clean(&log, now_ms, &|_| {
                if asked.replace(asked.get() + 1) == moment {
                    log.truncate_to(Offset(to), now_ms).expect("a truncation");
                    let mut writer = writer.borrow_mut();
                    writer.write(&log, 5);
                    writer.settle(&log);
                    *after.borrow_mut() = view(&log, 0, COMMITTED);
                }
                ControlFlow::Continue(())
            });
            if asked.get() <= moment {
                assert!(moment > 3, "{moment} moments");
                break;
            }
            let place = format!(
                "seed {seed}, moment {moment}, cut at {to}, {uncleanable} was not cleaned: {result:?}"
            );
            match &result {
                Ok(_) => went_through += 1,
                Err(Error::Cancelled) => cancelled += 1,
                Err(error) => panic!("{place}: {error}"),
            }
            assert!(to >= uncleanable || result.is_err(), "{place}");
            let (after, now) = (after.into_inner(), view(&log, 0, COMMITTED));
            let (old, new): (BTreeSet<_>, BTreeSet<_>) = (after.iter().collect(), now.iter().collect());
            assert!(new.is_subset(&old), "{place}");
            assert_eq!(
                newest(&now).keys().collect::<Vec<_>>(),
                newest(&after).keys().collect::<Vec<_>>(),
                "{place}"
            );
            assert!(newest(&now) == newest(&after), "{place}");
            clean(&log, now_ms, &|_| ControlFlow::Continue(())).expect("another cleaning");
            assert!(newest(&view(&log, 0, COMMITTED)) == newest(&after), "{place}");
        }
    }
    assert!(
        cancelled > scaled(2, 10) && went_through > 0,
        "{cancelled} cancelled, {went_through} went through"
    );
}

/// The log may be truncated and rewritten between selection and compaction. Unreplicated records must not supersede
/// anything.
#[test]
fn a_range_from_before_a_truncation_is_not_cleaned() {
    let log = memory().0.open(&notation::compacted());
    let mut writing = notation::Writing::default();
    writing.append(&log, "n a | n b | n c |");
    let range = range_from(&log, 0);
    log.truncate_to(Offset(0), 0).expect("a truncation");
    writing.append(&log, "n a | n a | n d |");
    log.update_high_watermark(Offset(1)).expect("an offset");
    let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
    let result = cleaner.clean(&log, range, 0, &|_| ControlFlow::Continue(()));
    assert!(matches!(result, Err(Error::Cancelled)), "{result:?}");
    assert_eq!(notation::records(&log), [0, 1, 2]);
}

/// The same, with the cleanable range now ending in the middle of a segment.
#[test]
fn a_range_that_ends_within_a_segment_is_not_cleaned() {
    let log = memory().0.open(&notation::compacted());
    let mut writing = notation::Writing::default();
    writing.append(&log, "n a | n b |");
    let range = range_from(&log, 0);
    log.truncate_to(Offset(1), 0).expect("a truncation");
    writing.append(&log, "n b; n b; n a |");
    log.update_high_watermark(Offset(3)).expect("an offset");
    let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
    let result = cleaner.clean(&log, range, 0, &|_| ControlFlow::Continue(()));
    assert!(matches!(result, Err(Error::Cancelled)), "{result:?}");
    assert_eq!(notation::records(&log), [0, 1, 2, 3]);
}

/// The throttle also counts the second scan, which reads as many bytes again.
#[test]
fn the_check_before_a_replacement_keeps_the_pace() {
    let [unchecked, checked] = [false, true].map(|checks_all| {
        let (_place, log, writer) = large(0);
        let told = Cell::new(0);
        let pace = |bytes| {
            told.set(told.get() + bytes);
            ControlFlow::Continue(())
        };
        let mut cleaner = Cleaner::new(&CleanerConfig { checks_all, ..room_for(1000) }).expect("a cleaner");
        let report = cleaner.clean(&log, range_from(&log, 0), writer.now_ms, &pace).expect("a cleaning");
        assert_eq!(report.replaced, report.segments, "{report:?}");
        (told.get(), report.bytes_before + report.bytes_after)
    });
    // What is less than a MiB at the end is not told.
    assert!(checked.0 + (1 << 20) > unchecked.0 + checked.1, "{checked:?} {unchecked:?}");
}

/// A replay finds its files by name, and these change all the while: it may find that one is gone, and refuse the partition, but
/// never miss an id.
#[test]
fn replays_are_right_during_cleanings() {
    let root = Root::new("/r");
    let partition = TopicPartition::new(TRANSACTION_STATE_TOPIC, 0);
    let config = LogConfig { segment_bytes: 3000, file_delete_delay_ms: 0, ..notation::compacted() };
    let log = root.root.create(&partition, None, config, 0).expect("a log");
    let ids: Vec<Vec<u8>> = (0..40).map(|id| encode_key(0, format!("id-{id}").as_bytes())).collect();
    let value = |id| TransactionValue { producer_id: id, ..TransactionValue::default() }.encode();
    let values: Vec<Vec<u8>> = (0..40).map(value).collect();
    let append = || {
        for (key, value) in ids.iter().zip(&values) {
            let record = CoordinatorRecord { timestamp_ms: 0, key, value: Some(value) };
            log.append_coordinator_records([record], 0, 0).expect("an append");
        }
        log.roll(0).expect("a roll");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    };
    append();
    let load = || {
        let replay = Replay::open(Arc::new(root.memory.clone()), ["/r"]).expect("a log directory");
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
            clean(&log, 0, &|_| ControlFlow::Continue(())).expect("a cleaning");
            log.remove_deleted(i64::MAX).expect("removed");
        }
    });
}
