//! Compaction driven by a loaded map that stays in use. The log must match compaction by key, and lookups must return
//! the same entries as before.
//!
//! Most tests open one random log twice: `by_keys` gets an ordinary pass, and `by_map` the pass under test. A pass moves the
//! records that the map points to, so [`check_map`] then compares the map with the [`Latest`] record of each id.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice, ReplayedPartition, TransactionEntry};
use redrive::testing::{MemoryStorage, Operation};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, follow, log_name};
use redrive_tests::logs::{
    BatchSpec, RandomLog, RecordSpec, Rng, Shape, TransactionValue, encode_key, random_log,
};
use redrive_tests::scale::scaled;

use crate::harness::notation::{batches, clean, compacted, records, with_map_for};
use crate::harness::random_log::segments;
use crate::harness::transaction_log::{load, open};
use crate::harness::{DELETE_RETENTION_MS, unthrottled};

/// Ids are compared with their keys in the log, or with copies of them.
const IO_MODES: [IoChoice; 2] = [IoChoice::Mmap, IoChoice::Pread];

fn shape(seed: u64) -> Shape {
    Shape {
        ids: 3 + seed % 40,
        records_per_batch_max: 1 + seed % 4,
        codecs: seed.is_multiple_of(3),
        gaps: seed.is_multiple_of(2),
        ..Shape::broker_like()
    }
}

/// Offset and value of the newest record of each id.
type Latest = BTreeMap<String, (i64, Vec<u8>)>;

fn latest(log: &RandomLog) -> Latest {
    log.latest.iter().map(|(id, last)| (id.clone(), (last.offset, last.value.encode()))).collect()
}

fn offset_and_value(entry: &TransactionEntry) -> (i64, Vec<u8>) {
    (entry.offset().0, entry.value().to_vec())
}

/// Checks a lookup of the ids numbered 0 to `ids`, then a full iteration.
fn check_map(loaded: &ReplayedPartition, ids: u64, latest: &Latest, context: &str) {
    let map = loaded.map().expect("a loaded map");
    for id in (0..=ids).map(|number| format!("txn-{number}")) {
        let entry = map.get(&id).unwrap_or_else(|error| panic!("{context}, {id}: {error}"));
        assert_eq!(entry.as_ref().map(offset_and_value).as_ref(), latest.get(&id), "{context}, {id}");
    }
    let all = map.iter().map(|entry| entry.unwrap_or_else(|error| panic!("{context}: {error}")));
    let all: Latest = all.map(|entry| (entry.id().into_owned(), offset_and_value(&entry))).collect();
    assert_eq!(&all, latest, "{context}");
}

fn clean_by_map(loaded: &ReplayedPartition, log: &Log, now_ms: i64) -> Result<CleaningReport, Error> {
    let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
    loaded.clean(&mut cleaner, log, now_ms, &unthrottled)
}

/// Appends a record, or a tombstone, of one of the ids. `latest` is `None` if the map will not have the record.
fn append(log: &Log, rng: &mut Rng, ids: u64, latest: Option<&mut Latest>) {
    let offset = log.log_end_offset().0;
    let id = format!("txn-{}", rng.below(ids));
    let value =
        (!rng.once_in(5)).then(|| TransactionValue { producer_id: offset, ..Default::default() }.encode());
    let spec = BatchSpec::single(offset, encode_key(0, id.as_bytes()), value.clone());
    follow(log, &[BatchSpec { base_timestamp: NOW, ..spec }]).expect("an append");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");

    match (latest, value) {
        (Some(latest), Some(value)) => drop(latest.insert(id, (offset, value))),
        (Some(latest), None) => drop(latest.remove(&id)),
        (None, _) => {}
    }
}

/// Like [`append`], with the same record for both logs.
fn append_to_both(by_keys: &Log, by_map: &Log, rng: &mut Rng, ids: u64, latest: Option<&mut Latest>) {
    append(by_keys, &mut rng.clone(), ids, None);
    append(by_map, rng, ids, latest);
}

/// Id expiry writes batches of tombstones. Some records here repeat an id, and some are superseded later.
#[test]
fn tombstone_batches_are_compacted_as_by_keys() {
    const IDS: u64 = 40;
    for seed in 0..8 {
        let random = random_log(seed, &Shape { ids: IDS, ..shape(seed) });
        let mut rng = Rng::new(seed);
        let (_, by_keys) = open(&random, &compacted());
        let (storage, by_map) = open(&random, &compacted());
        let mut latest = latest(&random);

        // Both logs get the same three segments: a batch of tombstones, then single records.
        for count in [2, 30, 9] {
            let tombstones = (0..count).map(|delta| {
                let id = format!("txn-{}", rng.below(IDS));
                latest.remove(&id);
                RecordSpec::new(delta, encode_key(0, id.as_bytes()), None)
            });
            let base_offset = by_map.log_end_offset().0;
            let records = tombstones.collect();
            let batch = [BatchSpec { base_offset, base_timestamp: NOW, records, ..BatchSpec::default() }];
            for log in [&by_keys, &by_map] {
                follow(log, &batch).expect("an append");
            }
            for _ in 0..6 {
                append_to_both(&by_keys, &by_map, &mut rng, IDS, Some(&mut latest));
            }
            for log in [&by_keys, &by_map] {
                log.roll(NOW).expect("a roll");
            }
        }

        let loaded = load(&storage, IO_MODES[seed as usize % 2], Identity::Exact);
        for (now_ms, has_tombstones) in [(NOW, true), (NOW + 1, true), (NOW + 2 * DELETE_RETENTION_MS, false)]
        {
            let context = format!("seed {seed} at {now_ms}");
            clean(&by_keys, &with_map_for(1000), 0, now_ms).expect("a pass by keys");
            clean_by_map(&loaded, &by_map, now_ms).expect("a pass by the map");
            assert!(batches(&by_map) == batches(&by_keys), "{context}");
            check_map(&loaded, IDS, &latest, &context);

            // Live positions include the tombstones that have not expired, and `latest` does not.
            let live = load(&storage, IoChoice::Auto, Identity::Exact).live_positions().expect("all");
            assert_eq!(loaded.live_positions().expect("all"), live, "{context}");
            assert_eq!(live.len() > latest.len(), has_tombstones, "{context}");
            let tombstones = loaded.map().expect("a loaded map").tombstones().unwrap();
            assert_eq!(tombstones, live.len() - latest.len(), "{context}");
        }
    }
}

#[test]
fn the_log_matches_compaction_by_key_and_the_map_stays_correct() {
    let mut replaced = 0;
    let mut untouched = 0;
    for seed in 0..scaled(50, 200) {
        let shape = shape(seed);
        let mut rng = Rng::new(seed);
        let random = random_log(seed, &shape);
        let config = LogConfig { segment_bytes: *rng.pick(&[2000, 20_000, 1 << 30]), ..compacted() };
        let (_, by_keys) = open(&random, &config);
        let (storage, by_map) = open(&random, &config);
        let loaded = load(&storage, *rng.pick(&IO_MODES), Identity::Exact);
        let latest = latest(&random);
        let end = by_keys.log_end_offset();

        for now_ms in
            [NOW, NOW + DELETE_RETENTION_MS, NOW + 2 * DELETE_RETENTION_MS, NOW + 2 * DELETE_RETENTION_MS]
        {
            let context = format!("seed {seed} at {now_ms}");
            let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
            let mut cleaner = Cleaner::new(&with_map_for(1000)).expect("a cleaner");
            cleaner.clean(&by_keys, range, now_ms, &unthrottled).expect("a pass");
            let report = clean_by_map(&loaded, &by_map, now_ms);
            let report = report.unwrap_or_else(|error| panic!("{context}: {error}"));

            assert!(segments(&by_map) == segments(&by_keys), "{context}");
            check_map(&loaded, shape.ids, &latest, &context);
            // A fresh load is comparable only while the log has no records beyond the map.
            if by_map.log_end_offset() == end {
                let reloaded = load(&storage, IoChoice::Auto, Identity::Exact).live_positions();
                assert_eq!(loaded.live_positions().expect("all"), reloaded.expect("all"), "{context}");
            }
            replaced += report.replaced;
            untouched += usize::from(report.replaced == 0);

            // With odd seeds, both logs grow beyond the map between the passes.
            for _ in 0..rng.below(4) * (seed % 2) {
                append_to_both(&by_keys, &by_map, &mut rng, shape.ids, None);
                if rng.once_in(3) {
                    for log in [&by_keys, &by_map] {
                        log.roll(NOW).expect("a roll");
                    }
                }
            }
        }
    }
    assert!(replaced > scaled(75, 300), "{replaced}");
    assert!(untouched > scaled(25, 100), "{untouched}");
}

/// The active segment is loaded but not compacted.
#[test]
fn records_in_the_active_segment_supersede_older_ones() {
    let offsets = |log: &Log, end: Offset| -> Vec<i64> {
        let all = batches(log).into_iter().flat_map(|batch| batch.records);
        all.map(|record| record.offset).filter(|offset| *offset < end.0).collect()
    };
    let mut dropped = 0;
    for seed in 0..100 {
        let shape = shape(seed);
        let mut rng = Rng::new(seed);
        let random = random_log(seed, &shape);
        let (_, by_keys) = open(&random, &compacted());
        let (storage, by_map) = open(&random, &compacted());
        let end = by_keys.log_end_offset();
        let mut latest = latest(&random);

        for _ in 0..1 + rng.below(9) {
            append_to_both(&by_keys, &by_map, &mut rng, shape.ids, Some(&mut latest));
        }
        // A pass by key ignores the active segment, so only its log is rolled.
        by_keys.roll(NOW).expect("a roll");

        let loaded = load(&storage, *rng.pick(&IO_MODES), Identity::Exact);
        let before = offsets(&by_map, end).len();
        let begun = storage.operations().len();
        for now_ms in [NOW, NOW + DELETE_RETENTION_MS, NOW + 2 * DELETE_RETENTION_MS] {
            let context = format!("seed {seed} at {now_ms}");
            append(&by_map, &mut rng, shape.ids, None);
            clean(&by_keys, &with_map_for(1000), 0, now_ms).expect("a pass");
            clean_by_map(&loaded, &by_map, now_ms).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert_eq!(offsets(&by_map, end), offsets(&by_keys, end), "{context}");
            check_map(&loaded, shape.ids, &latest, &context);
        }
        dropped += before - offsets(&by_map, end).len();

        // Newer records must be durable before the records they supersede are deleted.
        let changes = storage.operations().split_off(begun);
        let is_last = |path: &Path| path.ends_with(log_name(end.0));
        let synced = changes.iter().position(|it| matches!(it, Operation::SyncData(path) if is_last(path)));
        let renamed = changes.iter().position(|it| matches!(it, Operation::Rename { .. }));
        let synced = synced.unwrap_or_else(|| panic!("seed {seed}: the active segment was not synced"));
        assert!(renamed.is_none_or(|renamed| synced < renamed), "seed {seed}");
    }
    assert!(dropped > 500, "{dropped}");
}

/// Each pass merges more segments than the last, so that every record moves again.
#[test]
fn lookups_and_appends_continue_during_passes() {
    const IDS: u64 = 500;
    let shape = Shape { ids: IDS, segments_max: 200, batches_per_segment_max: 100, ..shape(1) };
    let lookups = AtomicUsize::new(0);
    let mut moves = 0;
    for seed in 0..scaled(4, 20) {
        let random = random_log(seed, &shape);
        let (storage, log) = open(&random, &compacted());
        let loaded = load(&storage, IO_MODES[seed as usize % 2], Identity::Exact);
        let latest = latest(&random);
        let is_done = AtomicBool::new(false);

        let look_up_until_done = |reader: u64| {
            let mut rng = Rng::new(reader);
            let map = loaded.map().expect("a loaded map");
            while !is_done.load(Ordering::Relaxed) {
                let id = format!("txn-{}", rng.below(IDS));
                let entry = map.get(&id).expect("a lookup");
                assert_eq!(entry.as_ref().map(offset_and_value).as_ref(), latest.get(&id), "{id}");

                // Now and then, a reader also iterates over the whole map.
                if lookups.fetch_add(1, Ordering::Relaxed).is_multiple_of(200) {
                    check_map(&loaded, 0, &latest, "during a pass");
                }
            }
        };

        moves += thread::scope(|scope| {
            for reader in 0..2 {
                scope.spawn(move || look_up_until_done(reader));
            }

            scope.spawn(|| {
                let mut rng = Rng::new(seed);
                while !is_done.load(Ordering::Relaxed) {
                    append(&log, &mut rng, IDS, None);
                    thread::yield_now();
                }
            });

            let cleaner = scope.spawn(|| {
                let clean = |pass: u32| {
                    log.set_config(LogConfig { segment_bytes: 4000 << pass, ..compacted() })
                        .expect("settings");
                    let report = clean_by_map(&loaded, &log, NOW + 20_000 * i64::from(pass));
                    usize::from(report.expect("a pass").replaced > 0)
                };
                (0..10).map(clean).sum::<usize>()
            });

            let moves = cleaner.join();
            is_done.store(true, Ordering::Relaxed);
            moves.expect("no panic")
        });
        check_map(&loaded, IDS, &latest, "in the end");
    }

    let lookups = lookups.into_inner();
    assert!(moves > scaled(12, 80), "{moves}");
    assert!(lookups > scaled(100, 2000), "{lookups}");
}

#[test]
fn a_failed_pass_keeps_every_map_entry_and_the_next_pass_finishes() {
    let mut partly_compacted = 0;
    let mut retried = 0;
    let shape = Shape { segments_max: 4, ..shape(7) };
    let random = random_log(7, &shape);
    let latest = latest(&random);
    let fresh = || {
        let (storage, log) = open(&random, &LogConfig { segment_bytes: 4000, ..compacted() });
        let loaded = load(&storage, IoChoice::Mmap, Identity::Exact);
        (storage, log, loaded)
    };

    // A pass without faults gives the expected batches, and the operations to fail.
    let (storage, log, loaded) = fresh();
    let begun = storage.operations().len();
    clean_by_map(&loaded, &log, NOW).expect("a pass");
    let cleaned = batches(&log);
    let end = storage.operations().len();
    assert!(end - begun > 50, "{begun} {end}");

    for number in begun..end {
        let context = format!("operation {number} of {begun}..{end}");
        let (storage, log, loaded) = fresh();
        let before = segments(&log);

        storage.refuse_from(number, ErrorKind::StorageFull);
        let refused = clean_by_map(&loaded, &log, NOW).expect_err("a full disk");
        assert!(matches!(refused, Error::Io { .. }), "{context}: {refused}");
        check_map(&loaded, shape.ids, &latest, &context);
        partly_compacted += usize::from(before != segments(&log));

        storage.refuse_from(usize::MAX, ErrorKind::StorageFull);
        if !log.is_poisoned() {
            clean_by_map(&loaded, &log, NOW).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert!(batches(&log) == cleaned, "{context}");
            check_map(&loaded, shape.ids, &latest, &context);
            retried += 1;
        }
    }
    assert!(partly_compacted > 10, "{partly_compacted}");
    assert!(retried > 10, "{retried}");
}

#[test]
fn a_hashed_unreplicated_or_outdated_map_is_refused() {
    let random = random_log(3, &Shape::broker_like());
    let latest = latest(&random);
    let ids = Shape::broker_like().ids;
    let refuse = |storage: &MemoryStorage, loaded: &ReplayedPartition, log: &Log, message: &str| {
        let changes = storage.operations().len();
        let refused = clean_by_map(loaded, log, NOW).expect_err(message);
        assert!(refused.to_string().contains(message), "{refused}");
        assert_eq!(storage.operations().len(), changes, "{message}");
        check_map(loaded, ids, &latest, message);
    };

    let (storage, log) = open(&random, &compacted());
    refuse(&storage, &load(&storage, IoChoice::Mmap, Identity::Hash), &log, "hashes");

    // The map has a record above the high watermark.
    let mut rng = Rng::new(0);
    append(&log, &mut rng, ids, None);
    let newer = load(&storage, IoChoice::Mmap, Identity::Exact);
    log.update_high_watermark(Offset(log.log_end_offset().0 - 1)).expect("an offset");
    let refused = clean_by_map(&newer, &log, NOW).expect_err("an unstable end");
    assert!(refused.to_string().contains("stable"), "{refused}");

    // Another cleaner has replaced the segments that the map points to.
    let (storage, log) = open(&random, &compacted());
    let loaded = load(&storage, IoChoice::Mmap, Identity::Exact);
    clean_by_map(&loaded, &log, NOW).expect("a pass");
    append(&log, &mut rng, ids, None);
    log.roll(NOW).expect("a roll");
    clean(&log, &with_map_for(1000), 0, NOW).expect("a pass by another cleaner");
    refuse(&storage, &loaded, &log, "another segment");
}

/// The only superseded record has its successor in the active segment.
#[test]
fn a_record_is_kept_if_its_successor_is_truncated_during_the_pass() {
    let (storage, log) =
        open(&random_log(0, &Shape { segments_max: 1, ..Shape::broker_like() }), &compacted());
    let append = |id: &str| {
        let value = Some(TransactionValue::default().encode());
        let spec = BatchSpec::single(log.log_end_offset().0, encode_key(0, id.as_bytes()), value);
        follow(&log, &[spec]).expect("an append");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        log.log_end_offset().0 - 1
    };

    // The throttle is called once per MiB, so these long ids make it run before the pass reaches `older`.
    for number in 0..60 {
        append(&format!("{number:030000}"));
        log.roll(NOW).expect("a roll");
    }
    let older = append("ended");
    log.roll(NOW).expect("a roll");
    let newer = append("ended");
    log.set_config(LogConfig { segment_bytes: 20_000, ..compacted() }).expect("settings");

    let loaded = load(&storage, IoChoice::Mmap, Identity::Exact);
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let truncate = |_| {
        log.truncate_to(Offset(newer), NOW).expect("a truncation");
        ControlFlow::Continue(())
    };
    let refused = loaded.clean(&mut cleaner, &log, NOW, &truncate).expect_err("a truncated log");
    assert!(matches!(refused, Error::Cancelled), "{refused}");
    assert!(records(&log).contains(&older));
}
