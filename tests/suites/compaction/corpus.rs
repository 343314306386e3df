//! The cleaner and its reference model must reproduce real brokers' compacted logs.
//!
//! The corpus has copies of each partition from before and after passes of the broker's cleaner. The tests repeat those passes
//! on the earlier copy, and compare the result with the later one.
//!
//! - Nothing was written between the copies around the first pass, so the whole log must match.
//! - Between later copies, clients kept writing. The corpus has their records only in compacted form, and
//!   [`with_later_records`] appends them to the earlier copy. They include the newest record of each key, so the older
//!   part of the log must compact to the broker's result.
//!
//! The start time of each pass is its delete horizon minus `delete.retention.ms`.

use std::collections::BTreeSet;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::LogState;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::corpus;
use redrive_tests::files::read_tree;
use redrive_tests::harness::log::{self as harness, Fixture, memory, state};
use redrive_tests::models::compaction::{self as model, ParsedBatch, RetainedBatch, parse};

use crate::harness::notation::batches;
use crate::harness::random_log::{aborted, difference, difference_of, pass_input, segments};
use crate::harness::{CLEAN_SHUTDOWN, UNCLEAN_SHUTDOWN, unthrottled};

/// `delete.retention.ms` of these cases.
const RETENTION: i64 = 15_000;
/// The codec in a batch's attributes.
const CODEC_BITS: i16 = 7;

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

/// Copies the files of a partition into memory.
fn copy_of(case: &str, partition: &str) -> Fixture {
    let (dir, _) = memory();
    for (name, bytes) in read_tree(&corpus::case(case).data_dirs[0].join(partition)) {
        dir.put(name, &bytes);
    }
    dir
}

fn open(dir: &Fixture, segment_bytes: u32, is_clean: bool) -> Log {
    // Everything was replicated.
    let from = LogState { high_watermark: Some(Offset(i64::MAX)), now_ms: 0, ..state(is_clean) };
    let (log, report) = dir.open_as(&config(segment_bytes), &from);
    assert!(!report.lost_records(), "{report:?}");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// Returns the start times of the passes between two cases that set a delete horizon.
fn pass_times(after: &[ParsedBatch], before: &[ParsedBatch]) -> Vec<i64> {
    let horizons =
        |batches: &[ParsedBatch]| BTreeSet::from_iter(batches.iter().filter_map(ParsedBatch::horizon));
    horizons(after).difference(&horizons(before)).map(|horizon| horizon - RETENTION).collect()
}

fn clean(log: &Log, from: i64, to: i64, now_ms: i64) {
    let range = CleaningRange { first_dirty_offset: Offset(from), first_uncleanable_offset: Offset(to) };
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).expect("a cleaner");
    let report = cleaner.clean(log, range, now_ms, &unthrottled).expect("a pass");
    assert_eq!(report.end_offset.0, to);
}

/// Converts batches for comparison. Compressed bytes depend on the codec's implementation, so they are not compared.
fn for_comparison(batches: &[ParsedBatch]) -> Vec<RetainedBatch> {
    let for_comparison = |batch: &ParsedBatch| RetainedBatch {
        bytes: batch.bytes.clone(),
        is_recompressed: batch.header.attributes & CODEC_BITS != 0,
    };
    batches.iter().map(for_comparison).collect()
}

/// The broker's first pass over a partition.
struct FirstPass {
    /// The common prefix of the names of the cases before and after the pass.
    name: &'static str,
    partition: &'static str,
    segment_bytes: u32,
    /// The offset at which the pass ended.
    end: i64,
    /// The number of data records in the log before the pass.
    records: usize,
}

const FIRST_PASSES: [FirstPass; 3] = [
    FirstPass {
        name: "data-compacted",
        partition: "table-0",
        segment_bytes: 32_768,
        end: 1292,
        records: 1267,
    },
    FirstPass {
        name: "txn-state-expired",
        partition: "__transaction_state-0",
        segment_bytes: 8192,
        end: 421,
        records: 433,
    },
    FirstPass {
        name: "txn-state-expired",
        partition: "__transaction_state-1",
        segment_bytes: 8192,
        end: 422,
        records: 436,
    },
];

#[test]
fn the_first_pass_matches_the_broker_in_both_cleaner_and_model() {
    for FirstPass { name, partition, segment_bytes, end, records } in FIRST_PASSES {
        let log = open(&copy_of(&format!("{name}-0-before"), partition), segment_bytes, CLEAN_SHUTDOWN);
        let expected = open(&copy_of(&format!("{name}-1-pass"), partition), segment_bytes, CLEAN_SHUTDOWN);
        let before = batches(&log);
        let after = batches(&expected);
        let data = before.iter().filter(|batch| !batch.header.is_control());
        assert_eq!(data.map(|batch| batch.records.len()).sum::<usize>(), records, "{partition}");
        let [now_ms] = pass_times(&after, &before)[..] else { panic!("one pass") };

        // The reference model.
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(end) };
        let modelled = model::clean(&pass_input(&log, range, now_ms, usize::MAX));
        let of_model: Vec<ParsedBatch> =
            modelled.batches.iter().flat_map(|batch| parse(&batch.bytes)).collect();
        assert_eq!(difference_of(&of_model, &for_comparison(&after)), None, "the model, {name} {partition}");
        assert_eq!(modelled.aborted, aborted(&expected), "the model, {name} {partition}");

        // The cleaner.
        clean(&log, 0, end, now_ms);
        assert_eq!(difference(&log, &for_comparison(&after)), None, "{name} {partition}");
        assert_eq!(log.segment_base_offsets(), expected.segment_base_offsets());
        let emptiness =
            |log: &Log| segments(log).iter().map(|(_, bytes)| bytes.is_empty()).collect::<Vec<_>>();
        assert_eq!(emptiness(&log), emptiness(&expected), "{name} {partition}: segments without a batch");
        assert_eq!(aborted(&log), aborted(&expected), "{name} {partition}");
    }
}

/// Reconstructs the log before the passes that produced `after`, and returns it with the end offset of `before`.
fn with_later_records(before: &str, after: &str, partition: &str, segment_bytes: u32) -> (Log, i64) {
    let next = copy_of(after, partition);
    let dir = copy_of(before, partition);
    let log = open(&dir, segment_bytes, CLEAN_SHUTDOWN);
    let end = log.log_end_offset().0;
    let last = *log.segment_base_offsets().last().expect("a segment");
    log.close().expect("closed");
    drop(log);

    for name in next.with_suffix(".log") {
        let newer = parse(&next.file(&name)).into_iter().filter(|batch| batch.header.base_offset >= end);
        let newer: Vec<u8> = newer.flat_map(|batch| batch.bytes).collect();
        let base: i64 = name[..20].parse().expect("an offset");
        // Newer batches go into a new segment, or continue the active segment of the earlier copy.
        if base > last.0 {
            dir.put(&name, &newer);
        } else {
            dir.edit(harness::log_name(last.0), |bytes| bytes.extend(newer));
        }
    }
    (open(&dir, segment_bytes, UNCLEAN_SHUTDOWN), end)
}

/// The broker's passes between two cases of the corpus.
struct LaterPasses {
    before: &'static str,
    after: &'static str,
    partition: &'static str,
    segment_bytes: u32,
    /// The first dirty offset, then the end of each pass.
    pass_boundaries: &'static [i64],
    /// The number of markers that [`accept_late_horizons`] must find.
    late_markers: usize,
}

const LATER_PASSES: [LaterPasses; 4] = [
    LaterPasses {
        before: "data-compacted-1-pass",
        after: "data-compacted-2-pass",
        partition: "table-0",
        segment_bytes: 32_768,
        pass_boundaries: &[1292, 1739, 2268],
        late_markers: 10,
    },
    LaterPasses {
        before: "data-compacted-2-pass",
        after: "data-compacted-3-pass",
        partition: "table-0",
        segment_bytes: 32_768,
        pass_boundaries: &[2268, 2717],
        late_markers: 0,
    },
    LaterPasses {
        before: "txn-state-expired-1-pass",
        after: "txn-state-expired-2-pass",
        partition: "__transaction_state-0",
        segment_bytes: 8192,
        pass_boundaries: &[421, 482],
        late_markers: 0,
    },
    LaterPasses {
        before: "txn-state-expired-1-pass",
        after: "txn-state-expired-2-pass",
        partition: "__transaction_state-1",
        segment_bytes: 8192,
        pass_boundaries: &[422, 482],
        late_markers: 0,
    },
];

/// Accepts the markers that got `last_horizon` on the broker but have no delete horizon here yet, by copying them from
/// `found` to `expected`. Returns their number.
///
/// A marker gets its horizon one pass after its transaction loses its last record. Let R be that record, and S and T
/// its successors with the same key. The broker removed S before the later copy was taken, so the log here never has it.
///
/// | pass | the broker | here |
/// |---|---|---|
/// | 1, which reaches S | removes R | keeps R |
/// | 2, which reaches T | removes S, and sets the horizon of R's marker | removes R |
fn accept_late_horizons(
    found: &[ParsedBatch],
    expected: &mut [ParsedBatch],
    last_horizon: Option<i64>,
) -> usize {
    let mut late = 0;
    for (own, of_broker) in found.iter().zip(expected) {
        if own.header.is_control() && own.horizon().is_none() && of_broker.horizon() == last_horizon {
            assert_eq!(own.records, of_broker.records);
            of_broker.clone_from(own);
            late += 1;
        }
    }
    late
}

#[test]
fn later_passes_match_the_broker() {
    for LaterPasses { before, after, partition, segment_bytes, pass_boundaries, late_markers } in LATER_PASSES
    {
        let (log, end) = with_later_records(before, after, partition, segment_bytes);
        let of_broker = |case| batches(&open(&copy_of(case, partition), segment_bytes, CLEAN_SHUTDOWN));
        let mut expected = of_broker(after);

        let mut passes = pass_times(&expected, &of_broker(before));
        if passes.is_empty() {
            // The pass set no horizon, so any time from the last existing one will do.
            passes.extend(batches(&log).iter().filter_map(ParsedBatch::horizon).max());
        }
        assert_eq!(passes.len(), pass_boundaries.len() - 1, "{after} {partition}");
        for (range, now_ms) in pass_boundaries.windows(2).zip(&passes) {
            clean(&log, range[0], range[1], *now_ms);
        }

        // The appended records were already compacted.
        let mut found = batches(&log);
        for batches in [&mut found, &mut expected] {
            batches.retain(|batch| batch.header.base_offset < end);
        }

        let last_horizon = passes.last().map(|now_ms| now_ms + RETENTION);
        let late = accept_late_horizons(&found, &mut expected, last_horizon);
        assert_eq!(difference_of(&found, &for_comparison(&expected)), None, "{after} {partition}");
        assert_eq!(late, late_markers, "{after} {partition}");
    }
}
