//! The workload of the compaction tests, and helpers to compare a log with the model of the cleaner.

use std::collections::BTreeMap;

use redrive::compaction::CleaningRange;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::logs::Rng;
use redrive_tests::models::compaction::{AbortEntry, ParsedBatch, PassInput, RetainedBatch, parse};
use redrive_tests::models::partition::Shown;
use redrive_tests::naive::Header;
use redrive_tests::workload::{Kind, Shape, Workload, consumed};

use crate::harness::DELETE_RETENTION_MS;
use crate::harness::notation::batches;

/// A follower's appends, with an occasional roll or new leader.
pub(crate) const WRITES: [(Kind, u64); 3] = [(Kind::Follow, 60), (Kind::Roll, 4), (Kind::NextEpoch, 3)];

/// Returns settings with small segments of a random size.
pub(crate) fn random_config(rng: &mut Rng) -> LogConfig {
    LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_bytes: *rng.pick(&[700, 1500, 4000]),
        segment_index_bytes: *rng.pick(&[60, 4096]),
        index_interval_bytes: *rng.pick(&[0, 300]),
        delete_retention_ms: DELETE_RETENTION_MS,
        producer_id_expiration_ms: 150_000,
        file_delete_delay_ms: 0,
        ..LogConfig::default()
    }
}

/// Batches of several producers, partly compacted by earlier leaders.
pub(crate) fn random_workload(seed: u64) -> Workload {
    let shape = Shape {
        transactional_ids: 5,
        idempotent_ids: 3,
        keys: *Rng::new(!seed).pick(&[3, 12, 40]),
        records_max: 5,
        batches_max: 1,
        padding: 0..=2,
        time_spread_ms: 500,
        compresses: true,
        has_leftovers: true,
        ..Shape::default()
    };
    Workload::new(seed, shape)
}

/// Base offset and bytes of each segment.
pub(crate) fn segments(log: &Log) -> Vec<(i64, Vec<u8>)> {
    let snapshot = log.view();
    let bytes = snapshot
        .segments()
        .iter()
        .map(|segment| (segment.base_offset().0, segment.bytes().expect("bytes").to_vec()));
    bytes.collect()
}

/// Returns the transaction index entries.
pub(crate) fn aborted(log: &Log) -> Vec<AbortEntry> {
    let snapshot = log.view();
    let entries =
        snapshot.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("an index"));
    let fields = entries.map(|entry| {
        [entry.producer_id.0, entry.first_offset.0, entry.last_offset.0, entry.last_stable_offset.0]
    });
    fields.collect()
}

/// The state of a producer that compaction must preserve.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ProducerPosition {
    pub(crate) epoch: i16,
    pub(crate) last_batch: Option<BatchEnd>,
}

/// The last record of a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct BatchEnd {
    pub(crate) offset: i64,
    sequence: i32,
}

/// Returns the position of each producer, by producer id.
pub(crate) fn producers(log: &Log) -> BTreeMap<i64, ProducerPosition> {
    let producers = log.producer_state().unwrap();
    let positions = producers.entries().map(|entry| {
        let last_batch = entry.last_batch().map(|last| BatchEnd {
            offset: last.metadata.last_offset.0,
            sequence: last.metadata.last_sequence,
        });
        (entry.producer_id().0, ProducerPosition { epoch: entry.producer_epoch(), last_batch })
    });
    positions.collect()
}

/// Captures the input of a pass for the reference model.
pub(crate) fn pass_input(log: &Log, range: CleaningRange, now_ms: i64, keys_max: usize) -> PassInput {
    let producers = log.producer_state().unwrap();
    let last_records = producers.entries().map(|entry| {
        let last = entry.last_batch().map(|batch| batch.metadata.last_offset.0);
        (entry.producer_id().0, (last, entry.producer_epoch()))
    });
    PassInput {
        segments: segments(log),
        aborted: aborted(log),
        first_dirty_offset: range.first_dirty_offset.0,
        first_uncleanable_offset: range.first_uncleanable_offset.0,
        now_ms,
        delete_retention_ms: log.config().delete_retention_ms,
        high_watermark: log.high_watermark().0,
        last_records: last_records.collect(),
        keys_max,
    }
}

/// Describes the first difference between a log's batches and the expected ones.
pub(crate) fn difference(log: &Log, expected: &[RetainedBatch]) -> Option<String> {
    difference_of(&batches(log), expected)
}

/// Like [`difference`], for batches that are already parsed.
pub(crate) fn difference_of(found: &[ParsedBatch], expected: &[RetainedBatch]) -> Option<String> {
    for (number, expected) in expected.iter().enumerate() {
        let wanted = &parse(&expected.bytes)[0];
        let Some(found) = found.get(number) else { return Some(format!("nothing instead of {wanted:?}")) };
        let is_same = if expected.is_recompressed {
            let header = |of: &ParsedBatch| Header { length: 0, crc: 0, ..of.header.clone() };
            (header(found), &found.records) == (header(wanted), &wanted.records)
        } else {
            found.bytes == expected.bytes
        };
        if !is_same {
            return Some(format!("\n {found:?}\ninstead of\n {wanted:?}"));
        }
    }
    found.get(expected.len()).map(|more| format!("unexpected batch: {more:?}"))
}

/// Returns the records that a consumer sees from an offset.
pub(crate) fn consume(log: &Log, from: i64, isolation: Isolation) -> Vec<Shown> {
    consumed(&mut log.records(Offset(from), isolation))
}
