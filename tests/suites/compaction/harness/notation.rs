//! A short notation for writing logs, and helpers to compact and inspect them.
//!
//! `;` separates batches, and `|` rolls a new segment.
//!
//! | batch | meaning |
//! |---|---|
//! | `n a b` | records with the keys a and b, without a producer |
//! | `p1 a b` | transactional records of producer 1; `p1.2` uses epoch 2 |
//! | `i1 a b` | idempotent records of producer 1 |
//! | `g1 a b` | like `p1`, but each batch starts at sequence 0, as a group coordinator's do |
//! | `C1`, `A1` | commit and abort markers of producer 1 |
//! | `gap 5` | five missing offsets, then one record |
//!
//! `-a` is a tombstone, `~` a record without a key, `x0001` a key in hex, and `a*50` is 50 records with the key a. Each
//! value is the record's offset.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::internals::LogState;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, every_batch, memory, producers, state};
pub(crate) use redrive_tests::harness::log::{cleanable_from as range, with_map_for};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TRANSACTIONAL};
use redrive_tests::models::compaction::{ParsedBatch, parse};
use redrive_tests::vectors::hex;
use redrive_tests::workload::consumed;

use crate::harness::{DELETE_RETENTION_MS, UNCLEAN_SHUTDOWN, unthrottled};

/// Writes logs in the notation.
#[derive(Debug, Default)]
pub(crate) struct NotationWriter {
    /// The next sequence of each producer.
    pub(crate) sequences: BTreeMap<i64, i32>,
    pub(crate) codec: Codec,
}

pub(crate) fn compacted() -> LogConfig {
    LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        delete_retention_ms: DELETE_RETENTION_MS,
        ..every_batch()
    }
}

impl NotationWriter {
    /// Appends and replicates batches.
    pub(crate) fn append(&mut self, log: &Log, text: &str) {
        for segment in text.split_inclusive('|') {
            for batch in segment.trim_end_matches('|').split(';') {
                self.batch(log, batch.trim());
            }
            if segment.ends_with('|') {
                log.roll(NOW).expect("a roll");
            }
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    }

    fn batch(&mut self, log: &Log, text: &str) {
        let mut words = text.split_whitespace();
        let Some(kind) = words.next() else { return };
        let base_offset = log.log_end_offset().0;
        let (letter, number) = kind.split_at(1);
        if kind == "gap" {
            let offsets: i64 = words.next().and_then(|word| word.parse().ok()).expect("a number");
            let mut spec = BatchSpec::single(base_offset + offsets, b"after a gap".to_vec(), Some(vec![]));
            spec.base_timestamp = NOW;
            return append(log, &spec);
        }

        let (id, epoch) = number.split_once('.').unwrap_or((number, "0"));
        let id = id.parse().unwrap_or(-1);
        let epoch = epoch.parse().expect("an epoch");
        let mut spec = match letter {
            "C" | "A" => BatchSpec::marker(base_offset, id, epoch, letter == "C", 0),
            _ => BatchSpec {
                base_offset,
                records: parse_records(words, base_offset),
                codec: self.codec,
                ..BatchSpec::default()
            },
        };
        spec.base_timestamp = NOW;

        if matches!(letter, "p" | "i" | "g") {
            let sequence = self.sequences.entry(id).or_default();
            if letter == "g" {
                *sequence = 0;
            }
            spec.producer_id = id;
            spec.producer_epoch = epoch;
            spec.base_sequence = *sequence;
            *sequence += spec.records.len() as i32;
            spec.attributes |= if letter == "i" { 0 } else { TRANSACTIONAL };
        }
        append(log, &spec);
    }
}

/// Parses the words after a batch's kind.
fn parse_records<'a>(words: impl Iterator<Item = &'a str>, base_offset: i64) -> Vec<RecordSpec> {
    let keys = words.flat_map(|word| {
        let (key, times) = word.split_once('*').unwrap_or((word, "1"));
        std::iter::repeat_n(key, times.parse().expect("a number"))
    });
    let records = keys.enumerate().map(|(delta, key)| {
        let (value, key) = match key.strip_prefix('-') {
            Some(key) => (None, key),
            None => (Some(format!("{}", base_offset + delta as i64).into_bytes()), key),
        };
        let bytes = || key.strip_prefix('x').map_or_else(|| key.as_bytes().to_vec(), hex);
        let key = (key != "~").then(bytes);
        RecordSpec { offset_delta: delta as i32, key, value, ..RecordSpec::default() }
    });
    records.collect()
}

pub(crate) fn append(log: &Log, spec: &BatchSpec) {
    log.append_as_follower(&spec.encode(), 0, NOW).expect("an append").expect("a batch");
}

/// A replicated log in memory with the batches of `text`.
pub(crate) fn written(config: &LogConfig, text: &str) -> (Fixture, Log) {
    let dir = memory().0;
    let log = dir.open(config);
    NotationWriter::default().append(&log, text);
    (dir, log)
}

/// Makes all records so far eligible for compaction.
pub(crate) fn seal(log: &Log) {
    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// Runs one pass from an offset to the segment that holds the last stable offset.
pub(crate) fn clean(
    log: &Log,
    config: &CleanerConfig,
    first_dirty_offset: i64,
    now_ms: i64,
) -> Result<CleaningReport, Error> {
    Cleaner::new(config)?.clean(log, range(log, first_dirty_offset), now_ms, &unthrottled)
}

pub(crate) fn batches(log: &Log) -> Vec<ParsedBatch> {
    log.view().segments().iter().flat_map(|segment| parse(&segment.bytes().expect("bytes"))).collect()
}

/// Returns the offsets of all records, including markers.
pub(crate) fn records(log: &Log) -> Vec<i64> {
    batches(log).iter().flat_map(|batch| batch.records.iter().map(|record| record.offset)).collect()
}

/// Last offsets of all batches.
pub(crate) fn last_offsets(log: &Log) -> Vec<i64> {
    batches(log).iter().map(ParsedBatch::last_offset).collect()
}

/// Returns the offsets that a read_committed consumer sees.
pub(crate) fn committed(log: &Log) -> Vec<i64> {
    consumed(&mut log.records(Offset(0), Isolation::ReadCommitted))
        .iter()
        .map(|(offset, ..)| *offset)
        .collect()
}

/// Producers and the last sequence of each.
pub(crate) fn last_sequences(log: &Log) -> Vec<Vec<i64>> {
    let entries = producers(log).into_iter();
    let last = entries.filter_map(|entry| Some((entry.producer_id.0, entry.last_batch?.last_sequence)));
    last.map(|(id, sequence)| vec![id, sequence.into()]).collect()
}

/// Reopens the log after an unclean shutdown and checks that it is unchanged.
pub(crate) fn check_unclean_restart(dir: &Fixture, log: Log, context: &str) -> Log {
    // The transaction index is not compared: a rebuilt one lacks transactions that have no data left.
    let seen = |log: &Log| (batches(log), committed(log), last_sequences(log), log.offsets());
    let before = seen(&log);
    let config = log.config();
    let from = LogState {
        log_start_offset: Some(log.log_start_offset()),
        high_watermark: Some(log.high_watermark()),
        ..state(UNCLEAN_SHUTDOWN)
    };

    drop(log);
    let (log, recovery) = dir.open_as(&config, &from);
    assert!(!recovery.lost_records(), "{context}: {recovery:?}");
    assert_eq!(seen(&log), before, "after an unclean shutdown, {context}");
    log
}
