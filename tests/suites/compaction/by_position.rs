//! Compaction by the positions of live records, checked against compaction by key.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::compaction::{Cleaner, CleanerConfig};
use redrive::internals::{LivePosition, Moved};
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice};
use redrive::testing::MemoryStorage;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, memory};
use redrive_tests::logs::{Rng, Shape, random_log};

use crate::harness::notation::{
    NotationWriter, batches, clean, compacted, last_offsets, records, with_map_for,
};
use crate::harness::transaction_log::{load, open};
use crate::harness::{DELETE_RETENTION_MS, unthrottled};

const SEEDS: u64 = 150;

fn live(storage: &MemoryStorage, identity: Identity) -> Result<Vec<LivePosition>, Error> {
    load(storage, IoChoice::Auto, identity).live_positions()
}

fn clean_known(log: &Log, live: &[LivePosition], now_ms: i64) -> Result<Vec<Moved>, Error> {
    let mut moved = Vec::new();
    let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
    cleaner
        .clean_known(log, log.log_end_offset(), live, now_ms, &unthrottled, &mut |range| moved.push(range))?;
    Ok(moved)
}

/// The base offset of a batch's segment, and its position there.
type Location = (Offset, u32);

/// Returns the new location of a batch, if one of the moved ranges contains it.
fn moved_to(moved: &[Moved], (segment, position): Location) -> Option<Location> {
    moved.iter().find_map(|range| {
        let (old_segment, old_start) = range.from;
        let (new_segment, new_start) = range.to;
        let is_inside = old_segment == segment && (old_start..old_start + range.len).contains(&position);
        is_inside.then(|| (new_segment, new_start + position - old_start))
    })
}

/// Returns the offset of record `index` in the batch at a location.
fn offset_at(
    segments: &BTreeMap<Offset, Vec<u8>>,
    (segment, position): Location,
    index: usize,
) -> Option<i64> {
    let (frame, _) = BatchFrame::parse(segments.get(&segment)?.get(position as usize..)?).ok()?;
    let mut decompressor = redrive::batch::Decompressor::new();
    let batch = frame.verify().expect("a valid checksum");
    let mut records = batch.records(&mut decompressor, &Default::default()).expect("records");
    records.nth(index).map(|record| record.expect("a record").offset.0)
}

fn segments(log: &Log) -> BTreeMap<Offset, Vec<u8>> {
    let snapshot = log.view();
    let segments = snapshot.segments().iter();
    segments.map(|segment| (segment.base_offset(), segment.bytes().expect("bytes").to_vec())).collect()
}

#[test]
fn compaction_by_position_matches_compaction_by_key_and_reports_every_move() {
    let mut dropped = 0;
    let mut moves = 0;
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
            let before = segments(&by_positions);
            let live = live(&storage, Identity::Exact).expect("every live record");
            let moved = clean_known(&by_positions, &live, now_ms).expect("a pass");
            assert_eq!(segments(&by_positions), segments(&by_keys), "{context}");

            // Each record that is left must be where the reported moves say.
            let after = segments(&by_positions);
            let left = records(&by_positions);
            for position in live {
                let location = (position.base_offset, position.position);
                let offset = offset_at(&before, location, position.index as usize).expect("a record");
                let destination = moved_to(&moved, location);
                let new = destination.unwrap_or(location);

                // The record's index in its batch may have changed, and a tombstone may have been removed.
                let found =
                    (0..=position.index as usize).any(|index| offset_at(&after, new, index) == Some(offset));
                let is_left = left.contains(&offset);
                assert_eq!(found, is_left, "{context}: offset {offset} moved from {location:?} to {new:?}");
                moves += usize::from(destination.is_some());
            }
            untouched += usize::from(moved.is_empty());
        }
        dropped += usize::from(old != segments(&by_positions));
    }

    assert!(dropped > 100, "{dropped}");
    assert!(moves > 1000, "{moves}");
    assert!(untouched > 50, "{untouched}");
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
        let refused = clean_known(&log, &live, NOW);
        assert!(refused.is_err(), "{number}: {refused:?}");
        assert!(segments(&log) == before, "{number}: {refused:?}");
    }

    assert!(!clean_known(&log, &right, NOW).expect("a pass").is_empty());
}

/// The last batch below the high watermark remains as an empty header.
#[test]
fn a_segment_that_ends_with_an_empty_batch_is_not_rewritten_again() {
    let log = memory().0.open(&compacted());
    NotationWriter::default().append(&log, "n a; n -b |");
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let position = |number: usize| {
        let before = batches(&log).iter().take(number).map(|batch| batch.bytes.len() as u32).sum();
        LivePosition { base_offset: Offset(0), position: before, index: 0 }
    };

    // The first pass sets the tombstone's horizon, the second removes it, and the third has nothing to do.
    for (after, live, replaced) in [(0, 2, 1), (DELETE_RETENTION_MS, 2, 1), (DELETE_RETENTION_MS, 1, 0)] {
        let live: Vec<_> = (0..live).map(position).collect();
        let report =
            cleaner.clean_known(&log, log.log_end_offset(), &live, NOW + after, &unthrottled, &mut drop);
        assert_eq!(report.expect("a pass").replaced, replaced);
    }
    assert_eq!(last_offsets(&log), [0, 1]);
}
