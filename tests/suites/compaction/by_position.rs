//! Cleaning by known positions, checked against cleaning by keys.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::compaction::{Cleaner, CleanerConfig, LivePosition, Moved};
use redrive::io::MemoryStorage;
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, memory};
use redrive_tests::logs::{Rng, Shape, random_log};

use crate::harness::notation::{Writing, batches, clean, compacted, last_offsets, room_for};
use crate::harness::transaction_log::{load, open};

const SEEDS: u64 = 150;

fn live(storage: &MemoryStorage, identity: Identity) -> Result<Vec<LivePosition>, Error> {
    load(storage, IoChoice::Auto, identity).live_positions()
}

fn clean_known(log: &Log, live: &[LivePosition], now_ms: i64) -> Result<Vec<Moved>, Error> {
    let (end, mut moved) = (log.log_end_offset(), Vec::new());
    let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
    let pace = |_| ControlFlow::Continue(());
    cleaner.clean_known(log, end, live, now_ms, &pace, &mut |range| moved.push(range))?;
    Ok(moved)
}

/// Offset of the record with a number in the batch at a place.
fn offset_at(segments: &BTreeMap<Offset, Vec<u8>>, place: (Offset, u32), index: usize) -> Option<i64> {
    let (frame, _) = BatchFrame::parse(segments.get(&place.0)?.get(place.1 as usize..)?).ok()?;
    let mut decompressor = redrive::batch::Decompressor::new();
    let batch = frame.verify().expect("a right checksum");
    let mut records = batch.records(&mut decompressor, &Default::default()).expect("records");
    records.nth(index).map(|record| record.expect("a record").offset.0)
}

fn segments(log: &Log) -> BTreeMap<Offset, Vec<u8>> {
    let held = log.snapshot();
    let segments = held.segments().iter();
    segments.map(|segment| (segment.base_offset(), segment.bytes().expect("bytes").to_vec())).collect()
}

#[test]
fn known_positions_leave_what_keys_leave() {
    let (mut dropped, mut moves, mut untouched) = (0, 0, 0);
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
        let (by_keys, by_positions) = (open(&random, &config), open(&random, &config));
        let old = segments(&by_positions.1);
        for now_ms in [NOW, NOW + 50_000, NOW + 100_000] {
            let what = format!("seed {seed} at {now_ms}");
            clean(&by_keys.1, &room_for(1000), 0, now_ms).expect("a cleaning");
            let before = segments(&by_positions.1);
            let live = live(&by_positions.0, Identity::Exact).expect("every live record");
            let moved = clean_known(&by_positions.1, &live, now_ms).expect("a cleaning");
            assert_eq!(segments(&by_positions.1), segments(&by_keys.1), "{what}");
            let after = segments(&by_positions.1);
            for position in live {
                let place = (position.base_offset, position.position);
                let offset = offset_at(&before, place, position.index as usize).expect("a record");
                let range = moved.iter().find(|range| {
                    range.from.0 == place.0 && (range.from.1..range.from.1 + range.len).contains(&place.1)
                });
                let new = range.map_or(place, |range| (range.to.0, range.to.1 + place.1 - range.from.1));
                // It may have another number in its batch, and a tombstone may be gone.
                let found =
                    (0..=position.index as usize).any(|index| offset_at(&after, new, index) == Some(offset));
                let is_left =
                    batches(&by_positions.1).iter().any(|b| b.records.iter().any(|r| r.0 == offset));
                assert_eq!(found, is_left, "{what}: offset {offset} moved from {place:?} to {new:?}");
                moves += usize::from(range.is_some());
            }
            untouched += usize::from(moved.is_empty());
        }
        dropped += usize::from(old != segments(&by_positions.1));
    }
    assert!(dropped > 100 && moves > 1000 && untouched > 50, "{dropped} {moves} {untouched}");
}

#[test]
fn a_map_that_does_not_know_all_is_refused() {
    let (storage, log) = open(&random_log(1, &Shape::broker_like()), &compacted());
    let refused = live(&storage, Identity::Hash).expect_err("hashes do not tell which record lives");
    assert!(matches!(&refused, Error::Config { reason } if reason.contains("hashes")), "{refused}");
    drop(log);
    let shape = Shape { unknown_versions: true, ..Shape::broker_like() };
    let unknown = (0..50).map(|seed| open(&random_log(seed, &shape), &compacted()).0);
    let refused = unknown.filter(|storage| live(storage, Identity::Exact).is_err()).count();
    assert!(refused > 10, "{refused}");
}

type Change = fn(&mut Vec<LivePosition>);

/// Positions of another log, or of this one before it was cleaned, say nothing of what lives.
#[test]
fn positions_that_lead_nowhere_are_refused() {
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
        assert!(refused.is_err() && segments(&log) == before, "{number}: {refused:?}");
    }
    assert!(!clean_known(&log, &right, NOW).expect("a cleaning").is_empty());
}

/// The last batch below the high watermark stays as a header, which is no reason to write its segment again each time.
#[test]
fn a_segment_that_ends_with_a_header_is_left_alone() {
    let log = memory().0.open(&compacted());
    Writing::default().append(&log, "n a; n -b |");
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let position = |number: usize| {
        let before = batches(&log).iter().take(number).map(|batch| batch.bytes.len() as u32).sum();
        LivePosition { base_offset: Offset(0), position: before, index: 0 }
    };
    for (after, live, replaced) in [(0, 2, 1), (50_000, 2, 1), (50_000, 1, 0)] {
        let live: Vec<_> = (0..live).map(position).collect();
        let (end, pace) = (log.log_end_offset(), |_| ControlFlow::Continue(()));
        let report = cleaner.clean_known(&log, end, &live, NOW + after, &pace, &mut drop);
        assert_eq!(report.expect("a cleaning").replaced, replaced);
    }
    assert_eq!(last_offsets(&log), [0, 1]);
}
