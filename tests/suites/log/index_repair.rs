//! Opening a log whose index files or segment ranges contradict its batches.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use redrive::batch::{BatchBuilder, Limits, NewRecord};
use redrive::log::{Log, LogConfig, LogRecovery, LogState, ReadUpTo};
use redrive::producer_state::Isolation;
use redrive::testing::MemoryStorage;
use redrive::types::{Offset, TopicPartition};

fn path(base: i64, suffix: &str) -> String {
    format!("/t-0/{base:020}.{suffix}")
}

fn batches(offsets: Range<i64>) -> Vec<u8> {
    let batch = |offset| {
        let mut batch = BatchBuilder::new(Offset(offset));
        batch.leader_epoch(0).push(&NewRecord { timestamp: 1000 + offset, ..NewRecord::default() })?;
        batch.build()
    };
    offsets.flat_map(|offset| batch(offset).expect("a batch")).collect()
}

fn open(storage: &MemoryStorage, clean_shutdown: bool) -> (Log, LogRecovery) {
    let config = LogConfig { index_interval_bytes: 100, segment_index_bytes: 1200, ..LogConfig::default() };
    let state = LogState { clean_shutdown, ..LogState::default() };
    let opened =
        Log::open(Arc::new(storage.clone()), Path::new("/t-0"), TopicPartition::new("t", 0), config, &state)
            .expect("a log");
    opened.0.close().expect("a clean shutdown");
    opened
}

/// Segments with the given base offsets and records, each with matching indexes.
fn segments(segments: &[(i64, Range<i64>)]) -> MemoryStorage {
    let storage = MemoryStorage::new();
    for (base, offsets) in segments {
        let alone = MemoryStorage::new();
        alone.write(path(*base, "log"), batches(offsets.clone()));
        open(&alone, true);
        for file in ["log", "index", "timeindex"].map(|suffix| path(*base, suffix)) {
            storage.write(&file, alone.content(&file).expect("a file"));
        }
    }
    storage
}

fn assert_holds(log: &Log, offsets: Range<i64>) {
    assert_eq!(log.update_high_watermark(Offset(99)).expect("an offset").0, offsets.end);
    for offset in offsets {
        let found = log.find_by_timestamp(1000 + offset, ReadUpTo::LogEnd, &Limits::default());
        assert_eq!(found.expect("a search").map(|found| found.offset.0), Some(offset));
        let mut records = log.records(Offset(offset), Isolation::ReadCommitted);
        assert_eq!(records.next().expect("a read").map(|record| record.offset.0), Some(offset));
    }
}

#[test]
fn indexes_that_contradict_their_segment_are_rebuilt() {
    type Damage = fn(&mut Vec<u8>);
    let cases: [(&str, Damage); 10] = [
        ("timeindex", |bytes| bytes.fill(0)),
        ("timeindex", Vec::clear),
        ("timeindex", |bytes| bytes.truncate(12)),
        ("timeindex", |bytes| bytes[12..24].fill(0)),
        ("timeindex", |bytes| bytes.resize(1200, 0)),
        ("timeindex", |bytes| bytes.chunks_mut(12).for_each(|entry| entry[2] = 1)),
        ("index", |bytes| bytes.fill(0)),
        ("index", |bytes| bytes.push(1)),
        ("index", |bytes| bytes.chunks_mut(8).for_each(|entry| entry[7] ^= 1)),
        ("txnindex", |bytes| bytes.resize(34, 0)),
    ];
    for (number, (suffix, damage)) in cases.into_iter().enumerate() {
        for base in [0, 10] {
            let (storage, file) = (segments(&[(0, 0..10), (10, 10..20)]), path(base, suffix));
            let healthy = storage.content(&file);
            let mut bytes = healthy.clone().unwrap_or_default();
            damage(&mut bytes);
            storage.write(&file, bytes);
            let (log, recovery) = open(&storage, true);
            assert_eq!((recovery.segments.len(), recovery.lost_records()), (1, false), "{number} {base}");
            assert_eq!(storage.content(&file), healthy, "{number} {base}");
            assert_holds(&log, 0..20);
            assert_eq!(open(&storage, true).1.segments, []);
        }
    }
}

#[test]
fn a_bad_index_does_not_cost_the_records_after_a_corrupt_batch() {
    let storage = segments(&[(0, 0..10), (10, 10..20)]);
    let mut corrupt = batches(0..10);
    corrupt[batches(0..3).len() - 1] ^= 1;
    storage.write(path(0, "log"), corrupt.clone());
    storage.write(path(0, "timeindex"), []);
    let (log, recovery) = open(&storage, true);
    assert!(!recovery.lost_records());
    assert_eq!(storage.content(path(0, "log")), Some(corrupt));
    assert_holds(&log, 3..20);
}

#[test]
fn overlapping_segments_end_up_with_each_offset_once() {
    let cases = [
        (vec![(0, 0..15), (5, 5..10), (10, 10..15), (15, 15..20)], false),
        (vec![(0, 0..20), (5, 5..5)], false),
        (vec![(0, 0..10), (5, 10..20)], false),
        (vec![(0, 0..15), (10, 10..20)], true),
    ];
    for (layout, is_backed_up) in cases {
        for clean_shutdown in [true, false] {
            let storage = segments(&layout);
            let (log, _) = open(&storage, clean_shutdown);
            assert_holds(&log, 0..20);
            assert_eq!(log.size(), batches(0..20).len() as u64, "{layout:?}");
            let first = batches(layout[0].1.clone());
            let backup = storage.content(format!("/t-0/redrive-overlap-0-{}", first.len()));
            assert_eq!(backup, is_backed_up.then_some(first));
            let again = open(&storage, true).1;
            assert!(again.segments.is_empty() && again.tidied.is_empty(), "{again:?}");
        }
    }
}
