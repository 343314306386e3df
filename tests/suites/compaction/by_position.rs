//! Compaction by the positions of live records, checked against compaction by key.

use std::io::ErrorKind;
use std::ops::ControlFlow;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::internals::LivePosition;
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice};
use redrive::testing::MemoryStorage;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, follow};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng, Shape, TransactionValue, encode_key, random_log};

use crate::harness::notation::{batches, clean, compacted, last_offsets, records, with_map_for, written};
use crate::harness::random_log::segments;
use crate::harness::transaction_log::{load, open};
use crate::harness::{DELETE_RETENTION_MS, unthrottled};

const SEEDS: u64 = 150;

fn live(storage: &MemoryStorage, identity: Identity) -> Result<Vec<LivePosition>, Error> {
    load(storage, IoChoice::Auto, identity).live_positions()
}

fn clean_by_positions(log: &Log, live: &[LivePosition], now_ms: i64) -> Result<CleaningReport, Error> {
    let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
    cleaner.clean_by_positions(log, log.log_end_offset(), live, now_ms, &unthrottled)
}

/// A batch with one record of `id`, to be appended to `log`.
fn record_of(id: &str, log: &Log) -> BatchSpec {
    let value = Some(TransactionValue::default().encode());
    let batch = BatchSpec::single(log.log_end_offset().0, encode_key(0, id.as_bytes()), value);
    BatchSpec { base_timestamp: NOW, ..batch }
}

fn append_and_publish(log: &Log, batch: BatchSpec) {
    follow(log, &[batch]).expect("an append");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

#[test]
fn compaction_by_position_matches_compaction_by_key() {
    let mut dropped = 0;
    let mut untouched = 0;
    for seed in 0..SEEDS {
        let shape = Shape {
            ids: 3 + seed % 40,
            records_per_batch_max: 1 + seed % 4,
            codecs: seed % 3 == 0,
            gaps: seed % 2 == 0,
            ..Shape::broker_like()
        };
        let random = random_log(seed, &shape);
        let mut rng = Rng::new(seed);
        let config = LogConfig { segment_bytes: *rng.pick(&[2000, 20_000, 1 << 30]), ..compacted() };
        let (_, by_keys) = open(&random, &config);
        let (storage, by_positions) = open(&random, &config);
        let old = segments(&by_positions);

        for now_ms in [NOW, NOW + DELETE_RETENTION_MS, NOW + 2 * DELETE_RETENTION_MS] {
            let context = format!("seed {seed} at {now_ms}");
            clean(&by_keys, &with_map_for(1000), 0, now_ms).expect("a pass");
            let live = live(&storage, Identity::Exact).expect("every live record");
            let report = clean_by_positions(&by_positions, &live, now_ms).expect("a pass");
            assert!(segments(&by_positions) == segments(&by_keys), "{context}");
            untouched += usize::from(report.replaced == 0);
        }
        dropped += usize::from(old != segments(&by_positions));
    }

    assert!(dropped > 100, "{dropped}");
    assert!(untouched > 50, "{untouched}");
}

/// Id expiry writes batches of tombstones. Some records here repeat an id, and some are superseded later.
#[test]
fn tombstone_batches_are_compacted_as_by_keys() {
    const IDS: u64 = 40;
    for seed in 0..8 {
        let random = random_log(seed, &Shape { ids: IDS, ..Shape::broker_like() });
        let (_, by_keys) = open(&random, &compacted());
        let (storage, by_positions) = open(&random, &compacted());

        // Both logs get the same three segments: a batch of tombstones, then single records.
        for log in [&by_keys, &by_positions] {
            let mut rng = Rng::new(seed);
            let mut some_id = || format!("txn-{}", rng.below(IDS));
            for count in [2, 30, 9] {
                let tombstone = |delta| RecordSpec::new(delta, encode_key(0, some_id().as_bytes()), None);
                let records = (0..count).map(tombstone).collect();
                let base_offset = log.log_end_offset().0;
                append_and_publish(
                    log,
                    BatchSpec { base_offset, base_timestamp: NOW, records, ..BatchSpec::default() },
                );
                for _ in 0..6 {
                    append_and_publish(log, record_of(&some_id(), log));
                }
                log.roll(NOW).expect("a roll");
            }
        }

        for (now_ms, has_tombstones) in [(NOW, true), (NOW + 1, true), (NOW + 2 * DELETE_RETENTION_MS, false)]
        {
            let context = format!("seed {seed} at {now_ms}");
            clean(&by_keys, &with_map_for(1000), 0, now_ms).expect("a pass by keys");
            let positions = live(&storage, Identity::Exact).expect("every live record");
            clean_by_positions(&by_positions, &positions, now_ms).expect("a pass by positions");
            assert!(batches(&by_positions) == batches(&by_keys), "{context}");

            // Live positions include the tombstones that have not expired.
            let loaded = load(&storage, IoChoice::Auto, Identity::Exact);
            let map = loaded.map().expect("a loaded map");
            let tombstones = map.tombstones().expect("a count");
            let positions = loaded.live_positions().expect("every live record");
            assert_eq!(positions.len(), map.len().expect("a count") + tombstones, "{context}");
            assert_eq!(tombstones > 0, has_tombstones, "{context}");
        }
    }
}

#[test]
fn the_next_pass_finishes_one_that_has_filled_the_disk() {
    let random =
        random_log(7, &Shape { ids: 10, records_per_batch_max: 4, segments_max: 4, ..Shape::broker_like() });
    let fresh = || open(&random, &LogConfig { segment_bytes: 4000, ..compacted() });
    let pass =
        |storage: &MemoryStorage, log: &Log| clean_by_positions(log, &live(storage, Identity::Exact)?, NOW);

    // A pass without faults gives the expected batches, and the operations to fail.
    let (storage, log) = fresh();
    let begun = storage.operations().len();
    pass(&storage, &log).expect("a pass");
    let cleaned = batches(&log);
    let end = storage.operations().len();

    let mut partly_compacted = 0;
    let mut retried = 0;
    for number in begun..end {
        let context = format!("operation {number} of {begun}..{end}");
        let (storage, log) = fresh();
        let before = segments(&log);

        storage.refuse_from(number, ErrorKind::StorageFull);
        let refused = pass(&storage, &log).expect_err("a full disk");
        assert!(matches!(refused, Error::Io { .. }), "{context}: {refused}");
        partly_compacted += usize::from(before != segments(&log));

        storage.refuse_from(usize::MAX, ErrorKind::StorageFull);
        if !log.is_poisoned() {
            pass(&storage, &log).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert!(batches(&log) == cleaned, "{context}");
            retried += 1;
        }
    }
    assert!(partly_compacted > 10, "{partly_compacted}");
    assert!(retried > 10, "{retried}");
}

/// The only superseded record has its successor in the active segment.
#[test]
fn a_record_is_kept_if_its_successor_is_truncated_during_the_pass() {
    let (storage, log) =
        open(&random_log(0, &Shape { segments_max: 1, ..Shape::broker_like() }), &compacted());
    let append = |id: &str| {
        let offset = log.log_end_offset();
        append_and_publish(&log, record_of(id, &log));
        offset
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

    let live = live(&storage, Identity::Exact).expect("every live record");
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let truncate = |_| {
        log.truncate_to(newer, NOW).expect("a truncation");
        ControlFlow::Continue(())
    };
    let refused =
        cleaner.clean_by_positions(&log, newer, &live, NOW, &truncate).expect_err("a truncated log");
    assert!(matches!(refused, Error::Cancelled), "{refused}");
    assert!(records(&log).contains(&older.0));
}

#[test]
fn a_map_of_hashes_or_with_unknown_records_has_no_live_positions() {
    let (storage, log) = open(&random_log(1, &Shape::broker_like()), &compacted());
    let refused = live(&storage, Identity::Hash).expect_err("hashes cannot identify live records");
    assert!(matches!(&refused, Error::Config { reason } if reason.contains("hashes")), "{refused}");
    drop(log);

    let shape = Shape { unknown_versions: true, ..Shape::broker_like() };
    let unknown = (0..50).map(|seed| open(&random_log(seed, &shape), &compacted()).0);
    let refused = unknown.filter(|storage| live(storage, Identity::Exact).is_err()).count();
    assert!(refused > 10, "{refused}");
}

type Change = fn(&mut Vec<LivePosition>);

/// Such positions could come from another log, or from before an earlier pass.
#[test]
fn invalid_positions_are_refused_and_change_nothing() {
    let shape = Shape { ids: 20, records_per_batch_max: 3, ..Shape::broker_like() };
    let (storage, log) = open(&random_log(5, &shape), &compacted());
    let right = live(&storage, Identity::Exact).expect("every live record");
    let before = segments(&log);

    let wrong: [Change; 5] = [
        |live| live[3].base_offset.0 += 1,
        |live| live[3].index += 1000,
        |live| live.swap(2, 3),
        |live| live.insert(3, live[3]),
        |live| live[3].position += 1,
    ];
    for (number, change) in wrong.iter().enumerate() {
        let mut live = right.clone();
        change(&mut live);
        let refused = clean_by_positions(&log, &live, NOW);
        assert!(refused.is_err(), "{number}: {refused:?}");
        assert!(segments(&log) == before, "{number}: {refused:?}");
    }

    assert!(clean_by_positions(&log, &right, NOW).expect("a pass").replaced > 0);
}

/// The last batch below the high watermark remains as an empty header.
#[test]
fn a_segment_that_ends_with_an_empty_batch_is_not_rewritten_again() {
    let (_dir, log) = written(&compacted(), "n a; n -b |");
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let position = |number: usize| {
        let before = batches(&log).iter().take(number).map(|batch| batch.bytes.len() as u32).sum();
        LivePosition { base_offset: Offset(0), position: before, index: 0 }
    };

    // The first pass sets the tombstone's horizon, the second removes it, and the third has nothing to do.
    for (after, live, replaced) in [(0, 2, 1), (DELETE_RETENTION_MS, 2, 1), (DELETE_RETENTION_MS, 1, 0)] {
        let live: Vec<_> = (0..live).map(position).collect();
        let report = cleaner.clean_by_positions(&log, log.log_end_offset(), &live, NOW + after, &unthrottled);
        assert_eq!(report.expect("a pass").replaced, replaced);
    }
    assert_eq!(last_offsets(&log), [0, 1]);
}
