//! The cleaner and its reference model must reproduce real brokers' compacted logs.
//!
//! Of each pair of cases the second is the first one after rounds of the broker's cleaner. Before the first round nothing
//! else happened: all of the log must be the same. Between the later ones clients went on to write, and what they wrote is
//! there only as the broker left it. That part is appended first; it has the newest record of each key, so that everything
//! older must become what the broker made of it.
//!
//! When the broker's rounds began is in the delete horizons that they set: `delete.retention.ms` later.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::log::{CleanupPolicy, Log, LogConfig, LogState};
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::harness::log::{self as harness, Fixture, memory, state};
use redrive_tests::models::compaction::{self as model, LeftBatch, Parsed, parse};

use crate::harness::random_log::{aborted, cleaning, difference, difference_of, segments};

/// `delete.retention.ms` of these cases.
const RETENTION: i64 = 15_000;

fn config(segment_bytes: u32) -> LogConfig {
    LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_bytes,
        segment_index_bytes: 65_536,
        index_interval_bytes: 1024,
        delete_retention_ms: RETENTION,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

/// The files of a partition, in memory.
fn place(case: &str, partition: &str) -> Fixture {
    let place = memory().0;
    for entry in fs::read_dir(corpus::case(case).data_dirs[0].join(partition)).expect("a partition") {
        let entry = entry.expect("a file");
        place.put(entry.file_name(), &fs::read(entry.path()).expect("a file"));
    }
    place
}

fn open(place: &Fixture, segment_bytes: u32, is_clean: bool) -> Log {
    // Everything was replicated.
    let from = LogState { high_watermark: Some(Offset(i64::MAX)), now_ms: 0, ..state(is_clean) };
    let (log, report) = place.open_as(&config(segment_bytes), &from);
    assert!(!report.lost_records(), "{report:?}");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

fn batches(log: &Log) -> Vec<Parsed> {
    segments(log).iter().flat_map(|(_, bytes)| parse(bytes)).collect()
}

/// When the rounds of a case began that set a delete horizon, and were not those of the case before.
fn rounds(after: &[Parsed], before: &[Parsed]) -> Vec<i64> {
    let horizons = |batches: &[Parsed]| -> BTreeMap<i64, ()> {
        batches.iter().filter_map(|batch| Some((batch.horizon()?, ()))).collect()
    };
    let old = horizons(before);
    horizons(after)
        .into_keys()
        .filter(|horizon| !old.contains_key(horizon))
        .map(|horizon| horizon - RETENTION)
        .collect()
}

fn clean(log: &Log, from: i64, to: i64, now_ms: i64) {
    let range = CleaningRange { first_dirty_offset: Offset(from), first_uncleanable_offset: Offset(to) };
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let report = cleaner.clean(log, range, now_ms, &|_| ControlFlow::Continue(())).expect("a cleaning");
    assert_eq!(report.end_offset.0, to);
}

/// Batches as the reference model has them: one with a codec may have been packed by another implementation of it.
fn left(batches: &[Parsed]) -> Vec<LeftBatch> {
    let left = |batch: &Parsed| LeftBatch {
        bytes: batch.bytes.clone(),
        is_packed_anew: batch.header.attributes & 7 != 0,
    };
    batches.iter().map(left).collect()
}

#[test]
fn the_first_round_leaves_what_a_broker_left() {
    for (name, partition, segment_bytes, end, records) in [
        ("data-compacted", "table-0", 32_768, 1292, 1267),
        ("txn-state-expired", "__transaction_state-0", 8192, 421, 433),
        ("txn-state-expired", "__transaction_state-1", 8192, 422, 436),
    ] {
        let log = open(&place(&format!("{name}-0-before"), partition), segment_bytes, true);
        let expected = open(&place(&format!("{name}-1-pass"), partition), segment_bytes, true);
        let (before, after) = (batches(&log), batches(&expected));
        let data = before.iter().filter(|batch| !batch.header.is_control());
        assert_eq!(data.map(|batch| batch.records.len()).sum::<usize>(), records, "{partition}");
        let [now_ms] = rounds(&after, &before)[..] else { panic!("one round") };
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(end) };
        let twin = model::clean(&cleaning(&log, range, now_ms, usize::MAX));
        let of_twin: Vec<Parsed> = twin.batches.iter().flat_map(|batch| parse(&batch.bytes)).collect();
        assert_eq!(difference_of(&of_twin, &left(&after)), None, "the twin, {name} {partition}");
        assert_eq!(twin.aborted, aborted(&expected), "the twin, {name} {partition}");
        clean(&log, 0, end, now_ms);
        assert_eq!(difference(&log, &left(&after)), None, "{name} {partition}");
        assert_eq!(log.segment_base_offsets(), expected.segment_base_offsets());
        let sizes = |log: &Log| segments(log).iter().map(|(_, bytes)| bytes.is_empty()).collect::<Vec<_>>();
        assert_eq!(sizes(&log), sizes(&expected), "{name} {partition}: segments without a batch");
        assert_eq!(aborted(&log), aborted(&expected), "{name} {partition}");
    }
}

/// What a case was before the rounds that made the next one, as far as it is known.
fn continued(before: &str, after: &str, partition: &str, segment_bytes: u32) -> (Log, i64) {
    let (place, next) = (place(before, partition), place(after, partition));
    let log = open(&place, segment_bytes, true);
    let (end, last) = (log.log_end_offset().0, *log.segment_base_offsets().last().expect("a segment"));
    log.close().expect("closed");
    drop(log);
    for name in next.with_suffix(".log") {
        let newer = parse(&next.file(&name)).into_iter().filter(|batch| batch.header.base_offset >= end);
        let newer: Vec<u8> = newer.flat_map(|batch| batch.bytes).collect();
        let base: i64 = name[..20].parse().expect("an offset");
        if base > last.0 {
            place.put(&name, &newer);
        } else {
            place.edit(harness::log_name(last.0), |bytes| bytes.extend(newer));
        }
    }
    (open(&place, segment_bytes, false), end)
}

#[test]
fn later_rounds_leave_what_a_broker_left() {
    for (before, after, partition, segment_bytes, ranges, late_markers) in [
        ("data-compacted-1-pass", "data-compacted-2-pass", "table-0", 32_768, &[1292, 1739, 2268][..], 10),
        ("data-compacted-2-pass", "data-compacted-3-pass", "table-0", 32_768, &[2268, 2717], 0),
        (
            "txn-state-expired-1-pass",
            "txn-state-expired-2-pass",
            "__transaction_state-0",
            8192,
            &[421, 482],
            0,
        ),
        (
            "txn-state-expired-1-pass",
            "txn-state-expired-2-pass",
            "__transaction_state-1",
            8192,
            &[422, 482],
            0,
        ),
    ] {
        let (log, end) = continued(before, after, partition, segment_bytes);
        let of_broker = |case| batches(&open(&place(case, partition), segment_bytes, true));
        let mut expected = of_broker(after);
        let mut rounds = rounds(&expected, &of_broker(before));
        if rounds.is_empty() {
            // It set no horizon: any time after those that were there is as good.
            rounds.extend(batches(&log).iter().filter_map(Parsed::horizon).max());
        }
        assert_eq!(rounds.len(), ranges.len() - 1, "{after} {partition}");
        for (range, now_ms) in ranges.windows(2).zip(&rounds) {
            clean(&log, range[0], range[1], *now_ms);
        }
        // What came later was cleaned before.
        let mut found = batches(&log);
        for batches in [&mut found, &mut expected] {
            batches.retain(|batch| batch.header.base_offset < end);
        }
        // The first of two rounds had newer records at hand, which the second one removed. What they replaced goes in
        // the second round here, so that the markers after it get their horizon in a third.
        let last_horizon = rounds.last().map(|now_ms| now_ms + RETENTION);
        let mut late = 0;
        for (own, of_broker) in found.iter().zip(&mut expected) {
            if own.header.is_control() && own.horizon().is_none() && of_broker.horizon() == last_horizon {
                assert_eq!(own.records, of_broker.records);
                of_broker.clone_from(own);
                late += 1;
            }
        }
        assert_eq!(difference_of(&found, &left(&expected)), None, "{after} {partition}");
        assert_eq!(late, late_markers, "{after} {partition}");
    }
}
