//! Random logs from several producers, partly compacted by earlier leaders, and helpers to compare them with the model.

use std::collections::BTreeMap;

use redrive::compaction::CleaningRange;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{
    BatchSpec, Codec, DELETE_HORIZON, LOG_APPEND_TIME, RecordSpec, Rng, TRANSACTIONAL,
};
use redrive_tests::models::compaction::{AbortEntry, ParsedBatch, PassInput, RetainedBatch, parse};
use redrive_tests::naive::Header;

pub(crate) const RETENTION: i64 = 50_000;
const EXPIRATION: i64 = 150_000;
/// Producer ids up to this one are transactional. The rest, up to `IDS`, are idempotent.
const TRANSACTIONAL_IDS: i64 = 5;
const IDS: i64 = 8;

#[derive(Clone, Copy, Debug, Default)]
struct Producer {
    epoch: i16,
    sequence: i32,
    has_data: bool,
}

/// Writes a log.
#[derive(Debug)]
pub(crate) struct RandomWriter {
    pub(crate) rng: Rng,
    pub(crate) now_ms: i64,
    producers: BTreeMap<i64, Producer>,
    leader_epoch: i32,
    keys: u64,
    /// Extra bytes in each value.
    pub(crate) padding: usize,
    /// Every appended batch.
    pub(crate) sent: Vec<Vec<u8>>,
}

/// Returns settings with small segments of a random size.
pub(crate) fn random_config(rng: &mut Rng) -> LogConfig {
    LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_bytes: *rng.pick(&[700, 1500, 4000]),
        segment_index_bytes: *rng.pick(&[60, 4096]),
        index_interval_bytes: *rng.pick(&[0, 300]),
        delete_retention_ms: RETENTION,
        producer_id_expiration_ms: EXPIRATION,
        file_delete_delay_ms: 0,
        ..LogConfig::default()
    }
}

impl RandomWriter {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let keys = *rng.pick(&[3, 12, 40]);
        Self {
            rng,
            now_ms: NOW,
            producers: BTreeMap::new(),
            leader_epoch: 0,
            keys,
            padding: 0,
            sent: Vec::new(),
        }
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.rng.below(bound.unsigned_abs()).cast_signed()
    }

    /// Appends random batches, rolling occasionally.
    pub(crate) fn write(&mut self, log: &Log, batches: usize) {
        for _ in 0..batches {
            let gap = if self.rng.once_in(8) { self.below(5) } else { 0 };
            let batch = self.batch(log.log_end_offset().0 + gap);
            self.append(log, &batch);
            if self.rng.once_in(15) {
                log.roll(self.now_ms).expect("a roll");
            }
        }
    }

    fn append(&mut self, log: &Log, batch: &BatchSpec) {
        let bytes = batch.encode();
        log.append_as_follower(&bytes, i32::MAX, self.now_ms).expect("an append").expect("a batch");
        self.sent.push(bytes);
    }

    /// Ends every transaction, replicates the log and rolls it.
    pub(crate) fn settle(&mut self, log: &Log) {
        for id in self.open() {
            let marker = self.marker(log.log_end_offset().0, id);
            self.append(log, &marker);
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        log.roll(self.now_ms).expect("a roll");
    }

    fn open(&self) -> Vec<i64> {
        let open =
            self.producers.iter().filter(|(id, producer)| **id <= TRANSACTIONAL_IDS && producer.has_data);
        open.map(|(id, _)| *id).collect()
    }

    fn batch(&mut self, base_offset: i64) -> BatchSpec {
        if self.rng.once_in(20) {
            self.leader_epoch += 1;
        }
        let open = self.open();
        match self.below(20) {
            0..=5 if !open.is_empty() => {
                let id = *self.rng.pick(&open);
                self.marker(base_offset, id)
            }
            // A marker of a transaction without data.
            6 => {
                let id = 1 + self.below(TRANSACTIONAL_IDS);
                self.marker(base_offset, id)
            }
            7..=9 => self.data(base_offset),
            _ => {
                let id = 1 + self.below(IDS);
                let data = self.data(base_offset);
                let producer = self.producers.entry(id).or_default();
                producer.has_data = true;
                let base_sequence = producer.sequence;
                producer.sequence += (data.last_offset() - base_offset) as i32 + 1;
                BatchSpec {
                    producer_id: id,
                    producer_epoch: producer.epoch,
                    base_sequence,
                    attributes: data.attributes | if id <= TRANSACTIONAL_IDS { TRANSACTIONAL } else { 0 },
                    ..data
                }
            }
        }
    }

    fn marker(&mut self, base_offset: i64, id: i64) -> BatchSpec {
        let (begins_epoch, is_commit) = (self.rng.once_in(2), self.rng.once_in(2));
        let producer = self.producers.entry(id).or_default();
        if begins_epoch {
            (producer.epoch, producer.sequence) = (producer.epoch + 1, 0);
        }
        producer.has_data = false;
        let marker = BatchSpec::marker(base_offset, id, producer.epoch, is_commit, 3);
        self.dated(BatchSpec { last_offset_delta: Some(0), ..marker })
    }

    /// Sets the leader epoch and timestamp, and sometimes a delete horizon from an earlier pass.
    fn dated(&mut self, mut batch: BatchSpec) -> BatchSpec {
        batch.partition_leader_epoch = self.leader_epoch;
        batch.base_timestamp = self.now_ms;
        if self.rng.once_in(12) && !batch.records.is_empty() {
            let horizon = self.now_ms + self.below(2 * RETENTION);
            batch
                .records
                .iter_mut()
                .for_each(|record| record.timestamp_delta += batch.base_timestamp - horizon);
            (batch.base_timestamp, batch.attributes) = (horizon, batch.attributes | DELETE_HORIZON);
        }
        batch
    }

    fn data(&mut self, base_offset: i64) -> BatchSpec {
        let mut records = Vec::new();
        let mut delta = 0;
        for _ in 0..1 + self.below(5) {
            // A gap from an earlier pass.
            delta += if self.rng.once_in(12) { 1 + self.below(3) as i32 } else { 0 };
            let key = (!self.rng.once_in(14)).then(|| format!("k{}", self.rng.below(self.keys)).into_bytes());
            let value = || format!("{base_offset} {delta}{}", " ".repeat(self.padding)).into_bytes();
            let value = (!self.rng.once_in(5)).then(value);
            let headers = if self.rng.once_in(6) { vec![(b"h".to_vec(), None)] } else { Vec::new() };
            let timestamp_delta = self.below(1000);
            records.push(RecordSpec {
                attributes: 0,
                timestamp_delta,
                offset_delta: delta,
                key,
                value,
                headers,
            });
            delta += 1;
        }
        let tail = if self.rng.once_in(12) { self.below(4) as i32 } else { 0 };
        let mut batch = BatchSpec {
            base_offset,
            codec: if self.rng.once_in(3) { *self.rng.pick(&Codec::ALL) } else { Codec::None },
            last_offset_delta: Some(delta - 1 + tail),
            records,
            ..BatchSpec::default()
        };
        if self.rng.once_in(10) {
            batch.attributes |= LOG_APPEND_TIME;
            batch.records.iter_mut().for_each(|record| record.timestamp_delta = 0);
        }
        if self.rng.once_in(15) {
            // Emptied by an earlier pass.
            (batch.records, batch.codec) = (Vec::new(), Codec::None);
            batch.partition_leader_epoch = self.leader_epoch;
            (batch.base_timestamp, batch.max_timestamp) = (-1, Some(self.now_ms));
            return batch;
        }
        if batch.attributes & LOG_APPEND_TIME != 0 {
            batch.max_timestamp = Some(self.now_ms);
        }
        self.dated(batch)
    }
}

/// Returns the range from an offset to the segment that holds the last stable offset.
pub(crate) fn range_from(log: &Log, first_dirty_offset: i64) -> CleaningRange {
    let (bases, stable) = (log.segment_base_offsets(), log.last_stable_offset());
    let first_uncleanable_offset = *bases.iter().rfind(|base| **base <= stable).unwrap_or(&bases[0]);
    CleaningRange { first_dirty_offset: Offset(first_dirty_offset), first_uncleanable_offset }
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

/// Captures the input of a pass for the reference model.
pub(crate) fn pass_input(log: &Log, range: CleaningRange, now_ms: i64, keys_max: usize) -> PassInput {
    let producers = log.producer_state();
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
    let found: Vec<ParsedBatch> = segments(log).iter().flat_map(|(_, bytes)| parse(bytes)).collect();
    difference_of(&found, expected)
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

/// Offset, key and value of a consumed record.
pub(crate) type Consumed = (i64, Option<Vec<u8>>, Option<Vec<u8>>);

/// Returns the records that a consumer sees from an offset.
pub(crate) fn view(log: &Log, from: i64, isolation: Isolation) -> Vec<Consumed> {
    let (mut records, mut consumed) = (log.records(Offset(from), isolation), Vec::new());
    while let Some(record) = records.next().expect("a record") {
        consumed.push((record.offset.0, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)));
    }
    consumed
}
