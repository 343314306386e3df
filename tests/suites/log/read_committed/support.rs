//! A notation for transactional logs, and helpers that write, reopen and read them.
//!
//! Most tests describe a log and its expected state in a [`Case`], and pass it to [`check`].
//!
//! | notation | meaning |
//! |---|---|
//! | `n 5-7` | one non-transactional batch; `n 5..7` is one batch per record |
//! | `p1 5-7` | a batch in a transaction of producer 1 |
//! | `C(p1)@8`, `A(p1)@8` | that producer's COMMIT or ABORT marker at offset 8 |
//! | `p1 5-7 lz4` | a compressed batch |
//! | `n 5-9 kept 5-6` | a batch whose other records were removed by compaction |
//! | `p1 5-7 emptied` | a batch or marker whose records were all removed |
//! | `\|` | a segment boundary |

use std::collections::BTreeMap;

use redrive::internals::LogState;
use redrive::log::{Fetch, FetchLimits, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, every_batch, follow, lead, lead_marker, memory, state};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TRANSACTIONAL};
use redrive_tests::workload;

use crate::support::{
    Abort, HEADER_BYTES, LAST_OFFSET_DELTA_FIELD, LENGTH_FIELD, aborts, remove_all, shut_down,
};

pub(crate) const UNCOMMITTED: Isolation = Isolation::ReadUncommitted;
pub(crate) const COMMITTED: Isolation = Isolation::ReadCommitted;

// ---- the notation ----

fn number(text: &str) -> i64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is not a number"))
}

/// Parses `5-7` or `5` as a first and a last offset.
fn span(text: &str) -> (i64, i64) {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    (number(first), number(last))
}

/// Parses a list of offsets such as `0-2, 5`.
pub(crate) fn offsets(text: &str) -> Vec<i64> {
    let parts = text.split(", ").filter(|part| !part.is_empty());
    parts.map(span).flat_map(|(first, last)| first..=last).collect()
}

fn codec(name: &str) -> Codec {
    let named = Codec::ALL.into_iter().find(|codec| format!("{codec:?}").to_lowercase() == name);
    named.unwrap_or_else(|| panic!("{name} is not a codec"))
}

/// The batches of each segment.
pub(crate) fn segments(text: &str) -> Vec<Vec<BatchSpec>> {
    let mut next_sequences = BTreeMap::new();
    let segment = |text: &str| -> Vec<BatchSpec> {
        text.trim().split(", ").flat_map(|item| batches(item, &mut next_sequences)).collect()
    };
    text.split('|').map(segment).collect()
}

/// The batches of a log.
pub(crate) fn all_batches(text: &str) -> Vec<BatchSpec> {
    segments(text).concat()
}

/// Parses a marker from the text before and after its `@`, such as `A(p1)` and `8 emptied`.
fn marker(name: &str, place: &str) -> BatchSpec {
    let (outcome, producer) = name.trim_end_matches(')').split_once("(p").expect("a producer");
    let offset = number(place.trim_end_matches(" emptied"));

    let mut marker = BatchSpec::marker(offset, number(producer), 0, outcome == "C", 0);
    marker.base_timestamp = NOW;
    if place.ends_with(" emptied") {
        marker.records.clear();
    }
    marker
}

/// Parses one item of the notation. `next_sequences` has the next sequence of each producer.
fn batches(item: &str, next_sequences: &mut BTreeMap<i64, i32>) -> Vec<BatchSpec> {
    if let Some((name, place)) = item.split_once('@') {
        return vec![marker(name, place)];
    }

    let mut words = item.split(' ');
    let producer = words.next().expect("a word");
    let range = words.next().expect("offsets");
    let spans = match range.split_once("..") {
        Some((first, last)) => (number(first)..=number(last)).map(|offset| (offset, offset)).collect(),
        None => vec![span(range)],
    };
    let rest: Vec<&str> = words.collect();

    let batch = |(first, last): (i64, i64)| {
        let kept = match rest[..] {
            ["emptied"] => Vec::new(),
            ["kept", kept] => offsets(kept),
            _ => (first..=last).collect(),
        };
        let mut batch = BatchSpec {
            base_offset: first,
            last_offset_delta: Some((last - first) as i32),
            base_timestamp: NOW,
            codec: match rest[..] {
                [name] if name != "emptied" => codec(name),
                _ => Codec::None,
            },
            records: kept.into_iter().map(|offset| record(first, offset)).collect(),
            ..BatchSpec::default()
        };
        if let Some(producer) = producer.strip_prefix('p').map(number) {
            let next = next_sequences.entry(producer).or_default();
            batch.producer_id = producer;
            batch.producer_epoch = 0;
            batch.base_sequence = *next;
            *next += (last - first + 1) as i32;
            batch.attributes |= TRANSACTIONAL;
        }
        batch
    };
    spans.into_iter().map(batch).collect()
}

/// A record whose key and value are its offset.
fn record(base: i64, offset: i64) -> RecordSpec {
    let text = offset.to_string().into_bytes();
    RecordSpec::new((offset - base) as i32, text.clone(), Some(text))
}

// ---- writing and reopening ----

/// How batches are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Leader,
    /// One append per batch.
    Follower,
    /// One append per segment of the notation.
    FollowerAtOnce,
}

/// One way to write a log.
#[derive(Clone, Debug)]
struct Layout {
    by: By,
    config: LogConfig,
    /// Whether the log rolls only where the notation says, so that the batches of a fetch are predictable.
    has_notated_segments: bool,
}

/// Every way to write this log: with the segments of the notation, or rolling as often as the segment size or the index
/// size allows. A leader can write it only if it starts at 0 and has no gaps.
fn layouts(text: &str) -> Vec<Layout> {
    let batches = all_batches(text);
    let largest = batches.iter().map(|batch| batch.encode().len()).max().expect("a batch") as u32;
    let small_segments = LogConfig { segment_bytes: largest, ..every_batch() };
    let small_index = LogConfig { segment_index_bytes: 24, ..every_batch() };
    let mut layouts = vec![
        Layout { by: By::Follower, config: every_batch(), has_notated_segments: true },
        Layout { by: By::FollowerAtOnce, config: every_batch(), has_notated_segments: true },
        Layout { by: By::Follower, config: small_segments.clone(), has_notated_segments: false },
        Layout { by: By::FollowerAtOnce, config: small_index.clone(), has_notated_segments: false },
    ];

    if has_every_offset(&batches) {
        layouts.push(Layout { by: By::Leader, config: every_batch(), has_notated_segments: true });
        layouts.push(Layout { by: By::Leader, config: small_segments, has_notated_segments: false });
        layouts.push(Layout { by: By::Leader, config: small_index, has_notated_segments: false });
    }
    layouts
}

/// Whether the batches have a record at every offset from 0 to their end.
fn has_every_offset(batches: &[BatchSpec]) -> bool {
    let mut next_offset = 0;
    for batch in batches {
        let end = batch.last_offset() + 1;
        if batch.base_offset != next_offset || batch.records.len() as i64 != end - next_offset {
            return false;
        }
        next_offset = end;
    }
    true
}

/// Appends a log that is written in the notation.
pub(crate) fn append(log: &Log, text: &str, by: By) {
    append_and_observe(log, text, by, |_| {});
}

/// Like [`append`], and calls `after` after each append.
fn append_and_observe(log: &Log, text: &str, by: By, mut after: impl FnMut(&Log)) {
    const COMMIT_KEY: &[u8] = &[0, 0, 0, 1];
    for (number, batches) in segments(text).iter().enumerate() {
        if number > 0 {
            log.roll(NOW).expect("rolled");
        }
        match by {
            By::FollowerAtOnce => {
                follow(log, batches);
                after(log);
            }
            By::Follower => {
                for batch in batches {
                    follow(log, std::slice::from_ref(batch));
                    after(log);
                }
            }
            By::Leader => {
                for batch in batches {
                    let info = if batch.attributes & redrive_tests::logs::CONTROL != 0 {
                        let is_commit = batch.records[0].key.as_deref() == Some(COMMIT_KEY);
                        lead_marker(log, batch.producer_id, batch.producer_epoch, is_commit)
                    } else {
                        // A producer's batch has base offset 0.
                        lead(log, &BatchSpec { base_offset: 0, ..batch.clone() })
                    };
                    assert_eq!(info.first_offset.0, batch.base_offset);
                    after(log);
                }
            }
        }
    }
}

/// A fully replicated log in memory.
pub(crate) fn replicated(text: &str) -> Log {
    let log = memory().0.open(&every_batch());
    append(&log, text, By::Follower);
    replicate(&log);
    log
}

/// Raises the high watermark to the log end.
pub(crate) fn replicate(log: &Log) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// Writes a log as its leader, and shuts it down.
pub(crate) fn write_closed(dir: &Fixture, config: &LogConfig, text: &str) {
    let log = dir.open(config);
    append(&log, text, By::Leader);
    shut_down(log);
}

/// How a log is opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    Clean,
    /// A crash that loses all indexes and snapshots, so every segment is recovered.
    BatchesOnly,
    /// A crash after which only the last segment is recovered.
    LastOnly,
}

impl Restart {
    pub(crate) const ALL: [Self; 3] = [Self::Clean, Self::BatchesOnly, Self::LastOnly];
}

/// The suffixes of the files that are derived from batches.
const DERIVED_FILES: [&str; 4] = [".index", ".timeindex", ".txnindex", ".snapshot"];

/// Removes the abort counts, which Kafka does not write. Without them a missing transaction index goes unnoticed.
pub(crate) fn forget_counts(dir: &Fixture) {
    remove_all(dir, "abort-counts");
}

/// Reopens a log with the given high watermark, or else its current one.
pub(crate) fn restart(
    dir: &Fixture,
    log: Log,
    config: &LogConfig,
    how: Restart,
    high_watermark: Option<i64>,
) -> Log {
    let last = log.segment_base_offsets().last().copied().expect("a segment");
    let from = LogState {
        recovery_point: if how == Restart::LastOnly { last } else { Offset(0) },
        log_start_offset: Some(log.log_start_offset()),
        high_watermark: Some(high_watermark.map_or(log.high_watermark(), Offset)),
        ..state(how == Restart::Clean)
    };

    if how == Restart::Clean {
        log.close().expect("closed");
    }
    drop(log);
    if how == Restart::BatchesOnly {
        DERIVED_FILES.iter().for_each(|suffix| remove_all(dir, suffix));
    }

    dir.open_as(config, &from).0
}

// ---- reading ----

/// The entries of four transactions that overlap.
pub(crate) const OVERLAPPING_ABORTS: [Abort; 4] = [
    Abort { producer: 0, first: 0, marker: 10, stable: 11 },
    Abort { producer: 1, first: 5, marker: 15, stable: 13 },
    Abort { producer: 2, first: 18, marker: 35, stable: 25 },
    Abort { producer: 3, first: 32, marker: 50, stable: 40 },
];

/// The bytes of a transaction index with these entries.
pub(crate) fn index_file(entries: &[Abort]) -> Vec<u8> {
    const VERSION: i16 = 0;
    let mut bytes = Vec::new();
    for entry in entries {
        bytes.extend(VERSION.to_be_bytes());
        for field in [entry.producer, entry.first, entry.marker, entry.stable] {
            bytes.extend(field.to_be_bytes());
        }
    }
    bytes
}

/// All transaction indexes of a directory, concatenated.
pub(crate) fn index_files(dir: &Fixture) -> Vec<u8> {
    dir.with_suffix(".txnindex").iter().flat_map(|name| dir.file(name)).collect()
}

/// The first and last offset of each whole batch.
pub(crate) fn bounds(mut bytes: &[u8]) -> Vec<(i64, i64)> {
    let mut found = Vec::new();
    while let Some((head, _)) = bytes.split_first_chunk::<HEADER_BYTES>() {
        let field = |at: usize| i64::from(i32::from_be_bytes(std::array::from_fn(|i| head[at + i])));
        let base = i64::from_be_bytes(std::array::from_fn(|i| head[i]));
        let Some(rest) = bytes.get(LENGTH_FIELD.end + field(LENGTH_FIELD.start) as usize..) else { break };
        found.push((base, base + field(LAST_OFFSET_DELTA_FIELD.start)));
        bytes = rest;
    }
    found
}

/// The offsets that a consumer delivers from a fetch, and its next position.
pub(crate) fn delivered(fetch: &Fetch) -> (Vec<i64>, i64) {
    let mut records = fetch.records();
    let mut found = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        let text = record.offset.0.to_string();
        assert_eq!(record.key, Some(text.as_bytes()));
        assert_eq!(record.value, Some(text.as_bytes()));
        found.push(record.offset.0);
    }
    (found, records.next_offset().0)
}

/// An aborted transaction as a fetch response lists it: its producer id and first offset.
#[derive(Debug, PartialEq)]
pub(crate) struct Listed {
    pub(crate) producer: i64,
    pub(crate) first: i64,
}

/// The list of a fetch whose only aborted transaction is that of producer 1 from offset 0.
pub(crate) const P1_FROM_0: &[Listed] = &[Listed { producer: 1, first: 0 }];

/// The aborted transactions that come with a fetch.
pub(crate) fn aborted(fetch: &Fetch) -> Vec<Listed> {
    fetch
        .aborted_transactions
        .iter()
        .map(|entry| Listed { producer: entry.producer_id.0, first: entry.first_offset.0 })
        .collect()
}

/// The offsets that a consumer delivers, and its final position. Asserts that the fetch size changes neither.
pub(crate) fn consumed(log: &Log, from: i64, isolation: Isolation) -> (Vec<i64>, i64) {
    let mut records = log.records(Offset(from), isolation);
    let found = Vec::from_iter(workload::consumed(&mut records).iter().map(|(offset, ..)| *offset));
    let all = (found, records.next_offset().0);

    for bytes_max in [1, 200, 1 << 20] {
        let mut at = from;
        let mut found = Vec::new();
        loop {
            let fetch = fetch(log, at, bytes_max, isolation);
            let limit = match isolation {
                UNCOMMITTED => fetch.offsets.high_watermark.0,
                COMMITTED => fetch.offsets.last_stable_offset.0,
            };
            assert!(
                bounds(&fetch.bytes).iter().all(|(_, last)| *last < limit),
                "a batch at or above {limit}"
            );
            if fetch.bytes.is_empty() {
                break;
            }

            let (offsets, next) = delivered(&fetch);
            assert!(next > at, "no progress from {at} with {bytes_max} bytes");
            assert_eq!(Some(next), bounds(&fetch.bytes).last().map(|(_, last)| last + 1), "the position");
            found.extend(offsets);
            at = next;
        }
        assert_eq!((found, at), all, "from {from}, {bytes_max} bytes at once");
    }
    all
}

pub(crate) fn fetch(log: &Log, from: i64, bytes_max: u32, isolation: Isolation) -> Fetch {
    let limits = FetchLimits { bytes_max, at_least_one: true };
    log.fetch(Offset(from), &limits, isolation).expect("a fetch")
}

// ---- cases ----

/// A log and its expected state.
#[derive(Default)]
pub(crate) struct Case {
    pub(crate) log: &'static str,
    /// See [`aborts`].
    pub(crate) index: &'static [Abort],
    /// The last offset of an append, and the last stable offset once that append is replicated.
    pub(crate) stable_after: &'static [(i64, i64)],
    pub(crate) watermarks: &'static [Watermark],
    pub(crate) reads: &'static [Read],
    /// The open transactions. Here and below, `None` is not checked.
    pub(crate) open: Option<&'static [Open]>,
}

/// An open transaction: its producer id, producer epoch and first offset.
#[derive(Debug, PartialEq)]
pub(crate) struct Open {
    pub(crate) producer: i64,
    pub(crate) epoch: i16,
    pub(crate) first: i64,
}

/// The expected state at one high watermark.
#[derive(Debug)]
pub(crate) struct Watermark {
    pub(crate) at: i64,
    pub(crate) stable: i64,
    /// The offsets delivered at each isolation level.
    pub(crate) uncommitted: Option<&'static str>,
    pub(crate) committed: Option<&'static str>,
}

/// A read of the fully replicated log.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) from: i64,
    /// Limits the read to one fetch of this many batches.
    pub(crate) batches: Option<usize>,
    /// The offsets delivered under `read_committed`, and the position after them.
    pub(crate) committed: &'static str,
    pub(crate) next: i64,
    pub(crate) uncommitted: Option<&'static str>,
    /// The [`aborted`] transactions of the first fetch.
    pub(crate) aborted: Option<&'static [Listed]>,
}

/// The defaults of a [`Read`]: the whole log, without the optional checks.
pub(crate) const READ: Read =
    Read { from: 0, batches: None, committed: "", next: 0, uncommitted: None, aborted: None };

/// Writes the log in every [`Layout`], and checks it before and after each kind of [`Restart`].
pub(crate) fn check(case: Case) {
    for layout in layouts(case.log) {
        let Layout { by, config, .. } = &layout;
        let what = format!("{by:?}, {} {}", config.segment_bytes, config.segment_index_bytes);
        let dir = memory().0;
        let mut log = dir.open(config);
        append_and_observe(&log, case.log, *by, |log| check_stable(log, &case, &what));
        check_log(&log, &case, &layout, &what);

        for how in Restart::ALL {
            let what = format!("{what}, {how:?}");
            for watermark in case.watermarks {
                log = restart(&dir, log, config, how, Some(watermark.at));
                assert_eq!(log.last_stable_offset().0, watermark.stable, "{what}, {watermark:?}");
            }
            log = restart(&dir, log, config, how, None);
            check_log(&log, &case, &layout, &what);
        }

        log.close().expect("closed");
        assert_eq!(index_files(&dir), index_file(case.index), "{what}");
    }
}

/// If the case gives a last stable offset for the current log end, replicates the log and compares it.
fn check_stable(log: &Log, case: &Case, what: &str) {
    for &(last, stable) in case.stable_after {
        if last == log.log_end_offset().0 - 1 {
            replicate(log);
            assert_eq!(log.last_stable_offset().0, stable, "{what}, after {last}");
        }
    }
}

/// Checks every expectation of the case. Leaves the log fully replicated.
fn check_log(log: &Log, case: &Case, layout: &Layout, what: &str) {
    assert_eq!(aborts(log), case.index, "index, {what}");

    for watermark in case.watermarks {
        // `check` covers lower ones by reopening the log with them.
        if watermark.at < log.high_watermark().0 {
            continue;
        }
        let what = format!("{what}, {watermark:?}");
        log.update_high_watermark(Offset(watermark.at)).expect("an offset");
        assert_eq!(log.last_stable_offset().0, watermark.stable, "{what}");
        for (isolation, expected) in [(UNCOMMITTED, watermark.uncommitted), (COMMITTED, watermark.committed)]
        {
            if let Some(expected) = expected {
                assert_eq!(consumed(log, 0, isolation).0, offsets(expected), "{isolation:?}, {what}");
            }
        }
    }

    replicate(log);
    check_stable(log, case, what);
    if let Some(open) = case.open {
        let found = log.ongoing_transactions();
        let found = found.iter().map(|open| Open {
            producer: open.producer_id.0,
            epoch: open.producer_epoch,
            first: open.first_offset.0,
        });
        assert_eq!(found.collect::<Vec<_>>(), open, "open, {what}");
    }

    for read in case.reads {
        check_read(log, read, layout, case.log, &format!("{what}, {read:?}"));
    }
}

fn check_read(log: &Log, read: &Read, layout: &Layout, text: &str, what: &str) {
    let from = read.from;
    let expected = (offsets(read.committed), read.next);
    let mut bytes_max = 1 << 20;
    if let Some(count) = read.batches {
        if !layout.has_notated_segments {
            return;
        }
        let fetched = all_batches(text).into_iter().filter(|batch| batch.last_offset() >= from).take(count);
        bytes_max = fetched.map(|batch| batch.encode().len() as u32).sum();
        assert_eq!(delivered(&fetch(log, from, bytes_max, COMMITTED)), expected, "{what}");
    } else {
        if let Some(uncommitted) = read.uncommitted {
            assert_eq!(consumed(log, from, UNCOMMITTED).0, offsets(uncommitted), "{what}");
        }
        assert_eq!(consumed(log, from, COMMITTED), expected, "{what}");
    }

    if let Some(list) = read.aborted.filter(|_| layout.has_notated_segments) {
        assert_eq!(aborted(&fetch(log, from, bytes_max, COMMITTED)), list, "{what}");
    }
}
