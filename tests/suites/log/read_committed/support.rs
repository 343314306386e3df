//! What the suites about committed records share: logs as the data writes them down, the ways in which such a log comes to
//! be, and what its readers get.
//!
//! | written | what |
//! |---|---|
//! | `n 5-7` | one batch of records outside of transactions; `n 5..7` is a batch for each |
//! | `p1 5-7` | the same in a transaction of producer 1 |
//! | `C(p1)@8`, `A(p1)@8` | its COMMIT and ABORT markers |
//! | `p1 5-7 lz4` | packed by a codec |
//! | `n 5-9 kept 5-6` | a batch whose other records the cleaner removed |
//! | `p1 5-7 emptied` | one that has none left; markers likewise |
//! | `\|` | a new segment |
use std::collections::BTreeMap;

use redrive::log::{Fetch, FetchLimits, Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TRANSACTIONAL};
use serde_json::Value;

use redrive_tests::harness::log::{Fixture, NOW, every_batch, follow, lead, lead_marker, memory, state};

pub(crate) const UNCOMMITTED: Isolation = Isolation::ReadUncommitted;
pub(crate) const COMMITTED: Isolation = Isolation::ReadCommitted;

pub(crate) fn row(name: &str) -> Value {
    redrive_tests::rows::row("committed.json", name)
}

// ---- the notation ----

fn number(text: &str) -> i64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is no number"))
}

fn span(text: &str) -> (i64, i64) {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    (number(first), number(last))
}

/// Offsets as the data writes them down: `0-2, 5`.
pub(crate) fn offsets(text: &str) -> Vec<i64> {
    let parts = text.split(", ").filter(|part| !part.is_empty());
    parts.map(span).flat_map(|(first, last)| first..=last).collect()
}

fn codec(name: &str) -> Codec {
    let named = Codec::ALL.into_iter().find(|codec| format!("{codec:?}").to_lowercase() == name);
    named.unwrap_or_else(|| panic!("{name} is no codec"))
}

/// The batches of a log, by segments.
pub(crate) fn segments(text: &str) -> Vec<Vec<BatchSpec>> {
    // Of each producer.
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

fn batches(item: &str, next_sequences: &mut BTreeMap<i64, i32>) -> Vec<BatchSpec> {
    if let Some((marker, rest)) = item.split_once('@') {
        let producer = number(marker[3..].trim_end_matches(')'));
        let (offset, is_emptied) = match rest.strip_suffix(" emptied") {
            Some(offset) => (offset, true),
            None => (rest, false),
        };
        let mut marker = BatchSpec::marker(number(offset), producer, 0, marker.starts_with('C'), 0);
        marker.base_timestamp = NOW;
        if is_emptied {
            marker.records.clear();
        }
        return vec![marker];
    }
    let mut words = item.split(' ');
    let (who, place) = (words.next().expect("a word"), words.next().expect("offsets"));
    let spans = match place.split_once("..") {
        Some((first, last)) => (number(first)..=number(last)).map(|offset| (offset, offset)).collect(),
        None => vec![span(place)],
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
            codec: if let [name] = rest[..]
                && name != "emptied"
            {
                codec(name)
            } else {
                Codec::None
            },
            records: kept.into_iter().map(|offset| record(first, offset)).collect(),
            ..BatchSpec::default()
        };
        if let Some(producer) = who.strip_prefix('p').map(number) {
            let next = next_sequences.entry(producer).or_default();
            (batch.producer_id, batch.producer_epoch, batch.base_sequence) = (producer, 0, *next);
            *next += (last - first + 1) as i32;
            batch.attributes |= TRANSACTIONAL;
        }
        batch
    };
    spans.into_iter().map(batch).collect()
}

/// The record that a log of these suites has at an offset: it says which one it is.
fn record(base: i64, offset: i64) -> RecordSpec {
    let text = offset.to_string().into_bytes();
    RecordSpec::new((offset - base) as i32, text.clone(), Some(text))
}

// ---- how a log comes to be ----

/// Who appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Leader,
    /// A call for each batch.
    Follower,
    /// A call for each segment that the data begins.
    FollowerAtOnce,
}

#[derive(Clone, Debug)]
pub(crate) struct Way {
    pub(crate) by: By,
    pub(crate) config: LogConfig,
    /// Whether segments are only where the data begins one, so that what a fetch gives is known to the batch.
    pub(crate) is_plain: bool,
}

/// All ways in which this log can come to be: leaders write without gaps, from 0 on. Segments are as the data has them, or
/// begin as often as they can: for their size, or because there is no room in their indexes.
pub(crate) fn ways(text: &str) -> Vec<Way> {
    let batches = all_batches(text);
    let largest = batches.iter().map(|batch| batch.encode().len()).max().expect("a batch") as u32;
    let small = LogConfig { segment_bytes: largest, ..every_batch() };
    let little_index = LogConfig { segment_index_bytes: 24, ..every_batch() };
    let mut ways = vec![
        Way { by: By::Follower, config: every_batch(), is_plain: true },
        Way { by: By::FollowerAtOnce, config: every_batch(), is_plain: true },
        Way { by: By::Follower, config: small.clone(), is_plain: false },
        Way { by: By::FollowerAtOnce, config: little_index.clone(), is_plain: false },
    ];
    let mut end = 0;
    let is_fresh = batches.iter().all(|batch| {
        let begins = std::mem::replace(&mut end, batch.last_offset() + 1);
        begins == batch.base_offset && batch.records.len() as i64 == end - begins
    });
    if is_fresh {
        ways.push(Way { by: By::Leader, config: every_batch(), is_plain: true });
        ways.push(Way { by: By::Leader, config: small, is_plain: false });
        ways.push(Way { by: By::Leader, config: little_index, is_plain: false });
    }
    ways
}

/// Appends a log in one of its ways; `after` sees it after each append.
pub(crate) fn append(log: &Log, text: &str, by: By, mut after: impl FnMut(&Log)) {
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
                        let is_commit = batch.records[0].key.as_deref() == Some(&[0, 0, 0, 1]);
                        lead_marker(log, batch.producer_id, batch.producer_epoch, is_commit)
                    } else {
                        // Producers count from 0.
                        lead(log, &BatchSpec { base_offset: 0, ..batch.clone() })
                    };
                    assert_eq!(info.first_offset.0, batch.base_offset);
                    after(log);
                }
            }
        }
    }
}

/// A log in memory of which all is replicated.
pub(crate) fn replicated(text: &str) -> Log {
    let log = memory().0.open(&every_batch());
    append(&log, text, By::Follower, |_| {});
    replicate(&log);
    log
}

/// Lets all that is in the log count as replicated.
pub(crate) fn replicate(log: &Log) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// How a log is opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    Clean,
    /// After a crash; all segments are looked at, and there is nothing but their batches.
    BatchesOnly,
    /// After a crash; only the last segment is looked at.
    LastOnly,
}

impl Restart {
    pub(crate) const ALL: [Self; 3] = [Self::Clean, Self::BatchesOnly, Self::LastOnly];
}

/// The files of a segment but for its batches, and the snapshots.
pub(crate) const SIDE_FILES: [&str; 4] = [".index", ".timeindex", ".txnindex", ".snapshot"];

/// Removes what says how many transactions were aborted, as if a broker had written the log: without it a transaction index
/// that is missing is not missed.
pub(crate) fn forget_counts(place: &Fixture) {
    place.with_suffix("abort-counts").iter().for_each(|name| place.remove(name));
}

/// Opens a log again, with the high watermark that it had or another one.
pub(crate) fn restart(
    place: &Fixture,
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
        for suffix in SIDE_FILES {
            place.with_suffix(suffix).iter().for_each(|name| place.remove(name));
        }
    }
    place.open_as(config, &from).0
}

// ---- what it has ----

/// All entries of the transaction indexes: producer, first offset, marker, last stable offset. Each is in the segment
/// that has the marker.
pub(crate) fn index(log: &Log) -> Vec<Vec<i64>> {
    let held = log.snapshot();
    let segments = held.segments();
    let mut found = Vec::new();
    for (number, segment) in segments.iter().enumerate() {
        let next = segments.get(number + 1).map_or(i64::MAX, |next| next.base_offset().0);
        for entry in segment.aborted_transactions().expect("entries") {
            let marker = entry.last_offset.0;
            let base = segment.base_offset().0;
            assert!((base..next).contains(&marker), "the marker at {marker} is not in the segment {base}");
            found.push(vec![entry.producer_id.0, entry.first_offset.0, marker, entry.last_stable_offset.0]);
        }
    }
    found
}

/// The bytes of a transaction index with these entries.
pub(crate) fn index_file(entries: &[Vec<i64>]) -> Vec<u8> {
    let fields = |entry: &Vec<i64>| entry.iter().flat_map(|field| field.to_be_bytes()).collect::<Vec<u8>>();
    entries.iter().flat_map(|entry| [vec![0, 0], fields(entry)].concat()).collect()
}

/// All transaction indexes of a directory, concatenated.
pub(crate) fn index_files(place: &Fixture) -> Vec<u8> {
    place.with_suffix(".txnindex").iter().flat_map(|name| place.file(name)).collect()
}

/// First and last offsets of whole batches, by their bytes.
pub(crate) fn bounds(mut bytes: &[u8]) -> Vec<(i64, i64)> {
    let mut found = Vec::new();
    while let Some((head, _)) = bytes.split_first_chunk::<61>() {
        let field = |at: usize| i64::from(i32::from_be_bytes(std::array::from_fn(|i| head[at + i])));
        let base = i64::from_be_bytes(std::array::from_fn(|i| head[i]));
        let Some(rest) = bytes.get(field(8) as usize + 12..) else { break };
        found.push((base, base + field(23)));
        bytes = rest;
    }
    found
}

/// The offsets that a consumer gets of a fetch, and the one that it asks for next.
pub(crate) fn given(fetch: &Fetch) -> (Vec<i64>, i64) {
    let (mut records, mut found) = (fetch.records(), Vec::new());
    while let Some(record) = records.next().expect("a record") {
        let text = record.offset.0.to_string();
        assert_eq!((record.key, record.value), (Some(text.as_bytes()), Some(text.as_bytes())));
        found.push(record.offset.0);
    }
    (found, records.next_offset().0)
}

/// Producer and first offset of the aborted transactions that come with a fetch.
pub(crate) fn aborted(fetch: &Fetch) -> Vec<Vec<i64>> {
    fetch.aborted_transactions.iter().map(|entry| vec![entry.producer_id.0, entry.first_offset.0]).collect()
}

/// The offsets that a consumer gets from one on, and the one at which it ends: the same whatever it fetches at once.
pub(crate) fn consumed(log: &Log, from: i64, isolation: Isolation) -> (Vec<i64>, i64) {
    let mut records = log.records(Offset(from), isolation);
    let mut found = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        found.push(record.offset.0);
    }
    let all = (found, records.next_offset().0);
    for bytes_max in [1, 200, 1 << 20] {
        let (mut at, mut found) = (from, Vec::new());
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
            let (offsets, next) = given(&fetch);
            assert!(next > at, "no way forward from {at} with {bytes_max} bytes");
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

// ---- rows ----

/// Members of a row that [`check`] understands. Another one would be a mistake in the data.
const MEMBERS: [&str; 6] = ["log", "index", "stable", "watermarks", "reads", "open"];

/// Makes the log of a row in every way, and opens it again in every way: each time it has the index, the last stable offsets
/// and the records of the row.
pub(crate) fn check(name: &str) {
    let row = row(name);
    let members = row.as_object().expect("an object").keys();
    members.for_each(|member| assert!(MEMBERS.contains(&&**member), "{name} has a member {member}"));
    let text = row["log"].as_str().expect("a log");
    for way in ways(text) {
        let Way { by, config, .. } = &way;
        let what = format!("{name}, {by:?}, {} {}", config.segment_bytes, config.segment_index_bytes);
        let place = memory().0;
        let mut log = place.open(config);
        append(&log, text, *by, |log| check_stable(log, &row, &what));
        check_log(&log, &row, &way, &what);
        for how in Restart::ALL {
            let what = format!("{what}, {how:?}");
            for watermark in row["watermarks"].as_array().into_iter().flatten() {
                let high_watermark = watermark[0].as_i64();
                log = restart(&place, log, config, how, high_watermark);
                assert_eq!(Some(log.last_stable_offset().0), watermark[1].as_i64(), "{what}, {watermark}");
            }
            log = restart(&place, log, config, how, None);
            check_log(&log, &row, &way, &what);
        }
        log.close().expect("closed");
        if let Some(index) = row["index"].as_array() {
            let entries = redrive_tests::rows::lists(&index.clone().into());
            assert_eq!(index_files(&place), index_file(&entries), "{what}");
        }
    }
}

/// After an append: where the row says what is stable then, all is replicated.
fn check_stable(log: &Log, row: &Value, what: &str) {
    for pair in row["stable"].as_array().into_iter().flatten() {
        if pair[0].as_i64() == Some(log.log_end_offset().0 - 1) {
            replicate(log);
            assert_eq!(Some(log.last_stable_offset().0), pair[1].as_i64(), "{what}, {pair}");
        }
    }
}

fn check_log(log: &Log, row: &Value, way: &Way, what: &str) {
    if let Some(entries) = row.get("index") {
        assert_eq!(index(log), redrive_tests::rows::lists(entries), "index, {what}");
    }
    for watermark in row["watermarks"].as_array().into_iter().flatten() {
        // Those below the one that the log was opened with are looked at before it is.
        if watermark[0].as_i64() < Some(log.high_watermark().0) {
            continue;
        }
        log.update_high_watermark(Offset(redrive_tests::rows::number(&watermark[0]))).expect("an offset");
        assert_eq!(Some(log.last_stable_offset().0), watermark[1].as_i64(), "{what}, {watermark}");
        for (isolation, expected) in [(UNCOMMITTED, &watermark[2]), (COMMITTED, &watermark[3])] {
            if let Some(expected) = expected.as_str() {
                assert_eq!(
                    consumed(log, 0, isolation).0,
                    offsets(expected),
                    "{isolation:?}, {what}, {watermark}"
                );
            }
        }
    }
    replicate(log);
    check_stable(log, row, what);
    if let Some(open) = row.get("open") {
        let found = log.ongoing_transactions();
        let found = found
            .iter()
            .map(|open| vec![open.producer_id.0, open.producer_epoch.into(), open.first_offset.0]);
        assert_eq!(found.collect::<Vec<_>>(), redrive_tests::rows::lists(open), "open, {what}");
    }
    for read in row["reads"].as_array().into_iter().flatten() {
        check_read(log, read, way, row["log"].as_str().expect("a log"), &format!("{what}, {read}"));
    }
}

fn check_read(log: &Log, read: &Value, way: &Way, text: &str, what: &str) {
    let from = redrive_tests::rows::number(&read["from"]);
    let expected = |member: &str| read[member].as_str().map(offsets);
    let mut bytes_max = 1 << 20;
    if let Some(count) = read["batches"].as_u64() {
        if !way.is_plain {
            return;
        }
        let fetched =
            all_batches(text).into_iter().filter(|batch| batch.last_offset() >= from).take(count as usize);
        bytes_max = fetched.map(|batch| batch.encode().len() as u32).sum();
        let (found, next) = given(&fetch(log, from, bytes_max, COMMITTED));
        assert_eq!((Some(found), Some(next)), (expected("committed"), read["next"].as_i64()), "{what}");
    } else {
        if let Some(expected) = expected("uncommitted") {
            assert_eq!(consumed(log, from, UNCOMMITTED).0, expected, "{what}");
        }
        let (found, next) = consumed(log, from, COMMITTED);
        assert_eq!((Some(found), Some(next)), (expected("committed"), read["next"].as_i64()), "{what}");
    }
    if let Some(list) = read.get("aborted").filter(|_| way.is_plain) {
        let fetch = fetch(log, from, bytes_max, COMMITTED);
        assert_eq!(aborted(&fetch), redrive_tests::rows::lists(list), "{what}");
    }
}
