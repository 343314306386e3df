//! Generates the records of `__consumer_offsets`.
//!
//! A *key* is a group, topic and partition. Each batch is one commit request of one group, which has no members. Every
//! key is first committed once, group by group. The remaining commits go to random groups and keys, and the log ends
//! with the tombstones.

use std::collections::VecDeque;
use std::io::Write;
use std::num::NonZero;
use std::ops::{ControlFlow, Range};

use redrive::batch::{BatchBuilder, BatchFrame, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::internals::{BatchFacts, MarkerBatches};
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, OffsetKey};
use redrive::producer_state::{BatchMetadata, ProducerEntry};
use redrive::types::{Offset, ProducerId};

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::{Assignment, LogLayout, assign_names};
use super::random::{Chance, Random, mix};
use super::segments::LogWriter;
use super::spec::{DAY_MS, EndShares, Scenario, Spec, Volume, non_zero};
use super::summary::PartitionSummary;
use super::workload::Workload;

const BATCH_RECORDS_MAX: u32 = 10_000;
const METADATA_BYTES_MAX: u16 = 4096;
/// The epoch of every transactional producer.
const PRODUCER_EPOCH: i16 = 0;
const NO_PRODUCER_EPOCH: i16 = -1;
/// The size of a record without metadata and topic id, and of a batch header.
const RECORD_BYTES: f64 = 74.0;
const HEADER_BYTES: f64 = 61.0;
/// The size of the tagged field with a commit's topic id.
const TOPIC_ID_BYTES: u16 = 18;
/// The step between the key numbers of one batch. It is a prime above any number of keys. So steps modulo the number of
/// keys never visit a key twice, and usually do not visit neighbours.
const KEY_STRIDE: u64 = 4_294_967_311;
/// The bytes between two progress reports and cancellation checks.
const REPORT_BYTES: u64 = 1 << 20;

/// The `__consumer_offsets` to generate. Equal values give the same bytes, regardless of the thread count.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct OffsetsSpec {
    /// The workload, which sets the defaults of the other fields. [`Scenario::HotPartition`] also puts nine of ten groups
    /// in partition 0.
    pub scenario: Scenario,
    /// The random seed, which is also a part of the group ids.
    pub seed: u64,
    /// The number of keys (group, topic and partition), or a size that scales it.
    pub volume: Volume,
    /// The average number of commits of each key.
    pub commits: NonZero<u32>,
    /// The keys of each group.
    pub group_keys: NonZero<u32>,
    /// The partitions of each topic that a group reads.
    pub topic_partitions: NonZero<u32>,
    /// The commits in each batch, at most 10,000.
    pub batch_records: NonZero<u32>,
    /// The share of batches that are transactions. All of them commit.
    pub transactional: f64,
    /// Transactions open at once in each partition.
    pub window: NonZero<u32>,
    /// The share of keys that end in a tombstone.
    pub tombstones: f64,
    /// The length of each commit's metadata, at most 4,096.
    pub metadata_bytes: u16,
    /// Whether values have a topic id, as from Kafka 4.1. Otherwise they have version 3.
    pub has_topic_ids: bool,
    /// Partitions of the topic, at most [`PARTITIONS_MAX`](super::PARTITIONS_MAX).
    pub partitions: NonZero<u32>,
    /// Maximum segment size (`offsets.topic.segment.bytes`), from 1 to 2^31 − 1.
    pub segment_bytes: u32,
    /// Unix time in ms at which the log ends. It covers one day.
    pub now_ms: i64,
    /// Number of threads; at most one per partition is used.
    pub threads: NonZero<usize>,
}

impl OffsetsSpec {
    /// Returns the scenario's defaults: 50 partitions, one thread, and 100,000 keys in groups of 100 and topics of 10.
    ///
    /// | scenario | commits of each key | batches |
    /// |---|---|---|
    /// | update-heavy, hot-partition | 10 | 10 commits |
    /// | distinct | 1 | 10 commits |
    /// | streams | 10 | transactions of 10 commits, 64 open at once |
    /// | flink | 10 | 100 commits |
    pub fn new(scenario: Scenario, seed: u64, now_ms: i64) -> Self {
        let Spec { partitions, segment_bytes, threads, .. } = Spec::new(scenario, seed, now_ms);
        Self {
            scenario,
            seed,
            volume: Volume::Ids(100_000),
            commits: non_zero(if scenario == Scenario::Distinct { 1 } else { 10 }),
            group_keys: non_zero(100),
            topic_partitions: non_zero(10),
            batch_records: non_zero(if scenario == Scenario::Flink { 100 } else { 10 }),
            transactional: if scenario == Scenario::Streams { 1.0 } else { 0.0 },
            window: non_zero(64),
            tombstones: 0.0,
            metadata_bytes: 0,
            has_topic_ids: true,
            partitions,
            segment_bytes,
            now_ms,
            threads,
        }
    }
}

/// A checked specification with its number of keys.
pub(super) struct OffsetsPlan<'a> {
    spec: &'a OffsetsSpec,
    keys: u64,
    /// The estimated size of all log files.
    bytes: u64,
}

impl<'a> OffsetsPlan<'a> {
    pub(super) fn new(spec: &'a OffsetsSpec) -> Result<Self, GenerateError> {
        let OffsetsSpec { volume, partitions, segment_bytes, now_ms, batch_records, metadata_bytes, .. } =
            *spec;
        // The settings that both logs have are checked by putting them into a `Spec` for the transaction log. It has no
        // field for the share of transactions, so `aborts` stands in: that share must also be from 0 to 1.
        let ends = EndShares { tombstones: spec.tombstones, ..EndShares::COMPLETE };
        let common = Spec::new(Scenario::UpdateHeavy, spec.seed, now_ms);
        Spec { volume, partitions, segment_bytes, ends, aborts: spec.transactional, ..common }.check()?;

        let refuse = |sentence: String| Err(GenerateError::Spec(sentence));
        if batch_records.get() > BATCH_RECORDS_MAX {
            return refuse(format!("at most {BATCH_RECORDS_MAX} records in a batch, not {batch_records}"));
        }
        if metadata_bytes > METADATA_BYTES_MAX {
            return refuse(format!("at most {METADATA_BYTES_MAX} bytes of metadata, not {metadata_bytes}"));
        }
        let topic_partitions = spec.topic_partitions;
        if i32::try_from(topic_partitions.get()).is_err() {
            return refuse(format!("at most {} partitions in a topic, not {topic_partitions}", i32::MAX));
        }

        // Estimate the bytes per key, to convert between a number of keys and a size.
        let batch_bytes = HEADER_BYTES + spec.transactional * redrive::internals::MARKER_LEN as f64;
        let topic_id_bytes = if spec.has_topic_ids { TOPIC_ID_BYTES } else { 0 };
        let commit_bytes = RECORD_BYTES
            + f64::from(metadata_bytes + topic_id_bytes)
            + batch_bytes / f64::from(batch_records.min(spec.group_keys).get());
        let key_bytes = commit_bytes * f64::from(spec.commits.get());
        let keys = match volume {
            Volume::Ids(keys) => keys,
            Volume::Bytes(bytes) => (bytes as f64 / key_bytes).round().max(1.0) as u64,
        };
        if keys > u64::from(u32::MAX) {
            return refuse(format!("that size takes more keys than {}", u32::MAX));
        }
        Ok(Self { spec, keys, bytes: (keys as f64 * key_bytes) as u64 })
    }

    /// Appends the id of the group with this number.
    fn name(&self, group: u32, out: &mut Vec<u8>) {
        // Writing to a vector cannot fail.
        let _ = write!(out, "consumers-{:03x}-{group:07}", self.spec.seed & 0xfff);
    }
}

impl Workload for OffsetsPlan<'_> {
    fn layout(&self) -> LogLayout {
        let OffsetsSpec { seed, partitions, segment_bytes, threads, .. } = *self.spec;
        LogLayout {
            topic: CONSUMER_OFFSETS_TOPIC,
            seed,
            partitions,
            segment_bytes,
            threads,
            bytes: self.bytes,
        }
    }

    fn assignment(
        &self,
        check_cancelled: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Assignment, GenerateError> {
        let groups = self.keys.div_ceil(self.spec.group_keys.get().into());
        let name = |group, id: &mut _| self.name(group, id);
        assign_names(&self.layout(), self.spec.scenario, groups, name, check_cancelled)
    }

    fn write(
        &self,
        partition: u32,
        assignment: &Assignment,
        log: &mut LogWriter,
        leader_epoch: i32,
        meter: &Meter,
    ) -> Result<(PartitionSummary, Vec<ProducerEntry>), GenerateError> {
        let spec = self.spec;
        let groups = &assignment.partitions[partition as usize];
        let group_keys = u64::from(spec.group_keys.get());
        let keys_of = |group: u32| {
            // The last group has the keys that are left.
            let is_last = u64::from(group) + 1 == assignment.numbers_end;
            if is_last { (self.keys - 1) % group_keys + 1 } else { group_keys }
        };
        let keys: u64 = groups.iter().map(|group| keys_of(*group)).sum();

        let mut writer = OffsetsWriter {
            plan: self,
            log,
            leader_epoch,
            meter,
            random: Random::new(spec.seed, partition.into()),
            commits: keys * u64::from(spec.commits.get()),
            summary: PartitionSummary { partition: partition.cast_signed(), ..PartitionSummary::default() },
            reported: PartitionSummary::default(),
            open: VecDeque::new(),
            ended: VecDeque::new(),
        };

        for &group in groups {
            writer.commit_all_keys(group, keys_of(group))?;
            writer.summary.ids += keys_of(group);
        }

        while writer.summary.records < writer.commits {
            let group = groups[writer.random.below(groups.len())];
            writer.commit_random_keys(group, keys_of(group))?;
        }

        while !writer.open.is_empty() {
            writer.commit_oldest()?;
        }

        let deletion = Chance::new(spec.tombstones);
        if !deletion.is_never() {
            for &group in groups {
                writer.delete_random_keys(group, keys_of(group), deletion)?;
            }
        }

        writer.summary.segments = writer.log.segments();
        meter.report(&mut writer.reported, &writer.summary)?;
        Ok((writer.summary, writer.ended.into()))
    }
}

/// Splits the key numbers from 0 to `keys` into consecutive ranges of at most `batch_records`.
fn batch_ranges(keys: u64, batch_records: NonZero<u32>) -> impl Iterator<Item = Range<u64>> {
    let size = u64::from(batch_records.get());
    (0..keys).step_by(size as usize).map(move |first| first..keys.min(first + size))
}

/// The kind of records in a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OffsetRecords {
    Commits,
    Tombstones,
}

/// The state of one partition of `__consumer_offsets` while it is written.
struct OffsetsWriter<'a> {
    plan: &'a OffsetsPlan<'a>,
    log: &'a mut LogWriter,
    leader_epoch: i32,
    meter: &'a Meter,
    random: Random,
    /// The number of commits to write.
    commits: u64,
    summary: PartitionSummary,
    /// The value of `summary` at the last progress report.
    reported: PartitionSummary,
    /// The producers with an open transaction, oldest first.
    open: VecDeque<ProducerEntry>,
    /// The producers whose transaction has ended, which are used again.
    ended: VecDeque<ProducerEntry>,
}

impl OffsetsWriter<'_> {
    /// The time of the next record. The commits are spread evenly over one day.
    fn now_ms(&self) -> i64 {
        let left = 1.0 - (self.summary.records as f64 / self.commits as f64).min(1.0);
        self.plan.spec.now_ms - (left * DAY_MS as f64) as i64
    }

    /// Commits each key of a group once, in order. The group has `keys` keys.
    fn commit_all_keys(&mut self, group: u32, keys: u64) -> Result<(), GenerateError> {
        for numbers in batch_ranges(keys, self.plan.spec.batch_records) {
            self.write_batch(group, numbers, OffsetRecords::Commits)?;
        }
        Ok(())
    }

    /// Writes one batch of commits for random keys of a group, which has `keys` keys.
    fn commit_random_keys(&mut self, group: u32, keys: u64) -> Result<(), GenerateError> {
        let commits_left = self.commits - self.summary.records;
        let count = u64::from(self.plan.spec.batch_records.get()).min(keys).min(commits_left);
        let first = self.random.below(keys as usize) as u64;
        let numbers = (0..count).map(|step| (first + step * KEY_STRIDE) % keys);
        self.write_batch(group, numbers, OffsetRecords::Commits)
    }

    /// Writes a tombstone for each of a group's `keys` keys with the probability `deletion`.
    fn delete_random_keys(&mut self, group: u32, keys: u64, deletion: Chance) -> Result<(), GenerateError> {
        let spec = self.plan.spec;
        let is_deleted = |key: &u64| deletion.happens(mix(mix(u64::from(group) << 32 | key) ^ spec.seed));
        for numbers in batch_ranges(keys, spec.batch_records) {
            self.write_batch(group, numbers.filter(is_deleted), OffsetRecords::Tombstones)?;
        }
        Ok(())
    }

    /// Writes commits or tombstones for some of a group's keys, which are numbered from 0.
    fn write_batch(
        &mut self,
        group: u32,
        keys: impl Iterator<Item = u64>,
        records: OffsetRecords,
    ) -> Result<(), GenerateError> {
        let spec = self.plan.spec;
        let deletes = records == OffsetRecords::Tombstones;
        let timestamp = self.now_ms();
        let base = Offset(self.summary.log_end_offset);
        let mut name = Vec::new();
        let mut topic = Vec::new();
        let mut key = Vec::new();
        let mut value = Vec::new();
        self.plan.name(group, &mut name);
        let mut commit = OffsetCommit::new(0, timestamp);
        commit.leader_epoch = 0;
        commit.metadata = "m".repeat(spec.metadata_bytes.into());

        let mut builder = BatchBuilder::new(base);
        let mut count = 0;
        let topic_partitions = u64::from(spec.topic_partitions.get());
        for number in keys {
            topic.clear();
            key.clear();
            value.clear();

            let topic_number = number / topic_partitions;
            let _ = write!(topic, "events-{topic_number:04}");
            commit.offset = base.0 + count;
            // The topic id is derived from the topic's number. Its lowest bit is set, so it is never the zero UUID.
            commit.topic_id =
                spec.has_topic_ids.then(|| (u128::from(mix(!topic_number)) << 64 | 1).to_be_bytes());
            let partition = (number % topic_partitions) as i32;

            OffsetKey { group: &name, topic: &topic, partition }
                .encode(&mut key)
                .expect("the names are short");
            commit.encode(&mut value).expect("the metadata is short");
            let value = (!deletes).then_some(&value[..]);
            builder
                .push(&NewRecord { timestamp, key: Some(&key), value, headers: &[] })
                .expect("a batch is small");
            count += 1;
        }
        if count == 0 {
            return Ok(());
        }

        // Kafka's coordinator gives every batch the base sequence 0, even one without a producer id.
        let base_sequence = 0;
        builder.leader_epoch(self.leader_epoch).producer(ProducerId::NONE, NO_PRODUCER_EPOCH, base_sequence);
        let is_transactional = !deletes && Chance::new(spec.transactional).happens(self.random.next());
        if is_transactional {
            let producer_id = self.begin_transaction(base, count, timestamp);
            builder.producer(producer_id, PRODUCER_EPOCH, base_sequence).transactional();
        }

        self.summary.records += count.unsigned_abs();
        if deletes {
            self.summary.tombstones += count.unsigned_abs();
            self.summary.tombstoned_ids += count.unsigned_abs();
            self.summary.ids -= count.unsigned_abs();
        }
        self.append(&builder.build().expect("a batch is small"))?;
        if self.open.len() >= spec.window.get() as usize { self.commit_oldest() } else { Ok(()) }
    }

    /// Opens a transaction for a batch of `count` records that starts at `base`, and returns its producer id.
    fn begin_transaction(&mut self, base: Offset, count: i64, timestamp: i64) -> ProducerId {
        let producer_id = match self.ended.pop_front() {
            Some(producer) => producer.producer_id,
            // All producers so far are in `open`, so its length is an unused number. The partition number in the upper
            // half keeps the ids of different partitions apart.
            None => ProducerId(i64::from(self.summary.partition) << 32 | self.open.len() as i64),
        };

        let last_offset = Offset(base.0 + count - 1);
        let offset_delta = count as i32 - 1;
        self.open.push_back(ProducerEntry {
            producer_id,
            producer_epoch: PRODUCER_EPOCH,
            last_batch: Some(BatchMetadata { last_sequence: offset_delta, last_offset, offset_delta }),
            last_timestamp: timestamp,
            coordinator_epoch: 0,
            current_txn_first_offset: None,
        });
        producer_id
    }

    /// Writes the COMMIT marker of the oldest open transaction.
    fn commit_oldest(&mut self) -> Result<(), GenerateError> {
        let Some(producer) = self.open.pop_front() else { return Ok(()) };
        let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
        let mut marker = MarkerBatches::new(Offset(self.summary.log_end_offset), self.leader_epoch);
        marker.push(
            &TransactionMarker { producer_id: producer.producer_id, producer_epoch: PRODUCER_EPOCH, end },
            self.now_ms(),
        );
        self.ended.push_back(ProducerEntry { last_timestamp: self.now_ms(), ..producer });
        self.append(marker.bytes())
    }

    fn append(&mut self, batch: &[u8]) -> Result<(), GenerateError> {
        let facts = BatchFacts::of(&BatchFrame::new(batch).expect("the batch was just built"));
        self.summary.log_end_offset = facts.last_offset.next().0;
        self.summary.bytes += batch.len() as u64;
        self.summary.batches += 1;
        if self.summary.bytes - self.reported.bytes >= REPORT_BYTES {
            self.meter.report(&mut self.reported, &self.summary)?;
        }
        self.log.append(batch, facts)
    }
}
