//! Sums up one [chunk](super::chunks) of `__consumer_offsets`, for the [pass](super::commit_pass) over its partition.

use std::hash::{BuildHasher, Hasher};
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashMap};
use redrive::batch::{BatchFrame, RecordError};
use redrive::internals::{LoadEffect, LoadFailure, PrefetchingRecords};
use redrive::offsets_log::{GroupType, Key};
use redrive::types::Offset;

use super::history::ChunkTimes;
use super::series::ChunkSeries;
use crate::load_model::Work;

/// The version of an offset commit's value that Kafka 3.9 does not write.
const KAFKA_4_COMMIT_VERSION: u8 = 4;
/// The start of an offset commit's key, unless it has the legacy record type 0.
const COMMIT_RECORD_TYPE: [u8; 2] = [0, 1];

/// What the readers of all chunks know from the load.
pub(super) struct LoadedKeys {
    /// The log offsets of the live commits, committed or pending. Sorted.
    pub(super) live: Vec<Offset>,
    /// The number of each group.
    pub(super) groups: HashMap<Box<[u8]>, u32>,
    pub(super) hasher: DefaultHashBuilder,
    /// Whether the load has skipped nothing, and so has validated every value.
    pub(super) is_validated: bool,
}

/// A record whose effect depends on earlier chunks.
pub(super) enum GroupEvent {
    /// Valid commits of the group with this number, which create it if it does not exist.
    Commits(u32),
    /// The next of [`CommitChunk::checked`].
    Checked,
}

/// A record that describes a group, or an unusual commit.
pub(super) struct CheckedRecord {
    pub(super) offset: Offset,
    /// The place of its key in [`CommitChunk::keys`].
    pub(super) key: Range<usize>,
    pub(super) effect: Result<LoadEffect, Box<LoadFailure>>,
    /// `None` for a tombstone.
    pub(super) work: Option<Work>,
}

/// The sums of a chunk.
#[derive(Default)]
pub(super) struct CommitSums {
    pub(super) superseded: Work,
    /// The tombstones and transaction markers.
    pub(super) tombstones: Work,
    /// The records of unknown types.
    pub(super) unknown: Work,
    pub(super) collections: u64,
    pub(super) is_kafka4: bool,
}

/// The summary of a chunk.
#[derive(Default)]
pub(super) struct CommitChunk {
    pub(super) times: ChunkTimes,
    pub(super) sums: CommitSums,
    /// The live commits, with the number of their group.
    pub(super) live: Vec<(Option<u32>, Work)>,
    pub(super) series: ChunkSeries,
    /// In log order.
    pub(super) events: Vec<GroupEvent>,
    pub(super) checked: Vec<CheckedRecord>,
    pub(super) keys: Vec<u8>,
    /// The chunk's place in log order, once it is merged.
    pub(super) number: u32,
    /// The index in [`LoadedKeys::live`] of the first offset that the reader has not passed.
    next_live: usize,
    /// By the hash of a topic, the base offset of the last transactional batch that had the topic.
    topic_batches: HashMap<u64, Offset>,
}

/// Counts the Java collections that Kafka 4.x's `OffsetMetadataManager` creates while it loads a batch of transactional
/// commits. They add to its load time. Each batch counts as one transaction, because clients send a transaction's
/// offsets together.
struct Collections<'a> {
    /// The base offset of the batch.
    batch: Offset,
    previous_topic: Option<&'a [u8]>,
}

impl<'a> Collections<'a> {
    /// One collection for the producer's pending offsets, one for the group in those, and one for the group in the
    /// index of open transactions.
    const PER_BATCH: u64 = 3;
    /// Each topic gets one collection inside each of the group's two collections.
    const PER_TOPIC: u64 = 2;
    /// The set of producers that have a pending offset for the partition.
    const PER_RECORD: u64 = 1;

    /// Returns the number of collections for the next record.
    #[inline(always)]
    fn count(
        &mut self,
        topic: &'a [u8],
        loaded: &LoadedKeys,
        topic_batches: &mut HashMap<u64, Offset>,
    ) -> u64 {
        let previous_topic = self.previous_topic.replace(topic);
        if previous_topic == Some(topic) {
            return Self::PER_RECORD;
        }
        let is_new_topic = topic_batches.insert(loaded.hash(topic), self.batch) != Some(self.batch);
        Self::PER_RECORD
            + u64::from(is_new_topic) * Self::PER_TOPIC
            + u64::from(previous_topic.is_none()) * Self::PER_BATCH
    }
}

impl LoadedKeys {
    #[inline(always)]
    fn hash(&self, bytes: &[u8]) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(bytes);
        hasher.finish()
    }

    /// The hash of a group's number and a topic.
    #[inline(always)]
    fn hash_names(&self, group: u32, topic: &[u8]) -> u64 {
        self.hasher.hash_one((self.hash(topic), group))
    }

    /// The hash of a commit's key, given the hash of its names.
    #[inline(always)]
    fn hash_key(&self, names_hash: u64, partition: i32) -> u64 {
        self.hasher.hash_one((names_hash, partition))
    }
}

/// The group and the topic of successive commits.
#[derive(Default)]
struct CommitNames<'a> {
    /// Their keys without the partition.
    key_start: &'a [u8],
    group_id: Option<&'a [u8]>,
    group: u32,
    hash: u64,
}

impl CommitChunk {
    /// Empties the summary, for a chunk that has no offset below `start`.
    pub(super) fn begin(&mut self, start: Offset, loaded: &LoadedKeys) {
        self.times.clear();
        self.sums = CommitSums::default();
        self.live.clear();
        self.series.clear();
        self.events.clear();
        self.checked.clear();
        self.keys.clear();
        self.next_live = loaded.live.partition_point(|offset| *offset < start);
        self.topic_batches.clear();
    }

    /// The memory that the summary uses.
    pub(super) fn bytes(&self) -> usize {
        let lists = size_of_val(&*self.live) + size_of_val(&*self.events) + size_of_val(&*self.checked);
        self.times.bytes() + self.series.bytes() + self.keys.len() + lists
    }

    /// Adds the next batch.
    #[inline(always)]
    pub(super) fn add_batch(
        &mut self,
        batch: &BatchFrame<'_>,
        mut records: PrefetchingRecords<'_>,
        loaded: &LoadedKeys,
    ) -> Result<(), RecordError> {
        let is_control = batch.is_control();
        let is_transactional = batch.is_transactional() && !is_control;
        let last_offset = batch.last_offset();
        let record_bytes = batch.size() as u32 / batch.records_count().unsigned_abs().max(1);
        let mut batch_collections = Collections { batch: batch.base_offset(), previous_topic: None };

        // Nearly every batch of a log that is not compacted has only superseded commits.
        let has_no_gaps = batch.records_count() - 1 == batch.last_offset_delta();
        let is_superseded = self.first_live_from(batch.base_offset(), loaded) > last_offset;
        let mut is_batch_counted = false;
        if loaded.is_validated && !is_control && has_no_gaps && is_superseded {
            let collections = is_transactional.then_some(&mut batch_collections);
            let work = self.take_superseded(&mut records, collections, loaded);
            if work.records > 0 {
                self.times.add_offsets(batch.base_offset(), work.records as usize);
                self.sums.superseded +=
                    Work { batches: 1, bytes: work.records * u64::from(record_bytes), ..work };
                self.sums.collections += work.collections;
                is_batch_counted = true;
            }
        }

        // The id and the number of the last commit's group.
        let mut group_id = None;
        let mut group = None;

        for record in records {
            let record = record?;
            self.times.add(record.offset, record.timestamp);

            // The cleaner keeps a batch as long as it keeps any of its records. A batch with a live record is therefore
            // counted with the first such record, and any other batch with its first record.
            let next_live = self.first_live_from(record.offset, loaded);
            let is_live = next_live == record.offset;
            let counts_batch = !is_batch_counted && (is_live || next_live > last_offset);
            is_batch_counted |= counts_batch;

            let stored_key = record.key.unwrap_or_default();
            let offset_key = match Key::parse(stored_key) {
                Ok(Key::Offset(key)) if !is_control => Some(key),
                _ => None,
            };
            let mut collections = 0;
            if let Some(key) = offset_key.filter(|_| is_transactional) {
                collections = batch_collections.count(key.topic, loaded, &mut self.topic_batches);
                self.sums.collections += collections;
            }
            let work = || Work {
                records: 1,
                bytes: record_bytes.into(),
                batches: counts_batch.into(),
                transactional_records: is_transactional.into(),
                collections,
                ..Work::default()
            };

            let (Some(key), Some(value)) = (offset_key, record.value) else {
                if is_control {
                    self.sums.tombstones += Work { markers: 1, ..work() };
                } else {
                    self.add_other(record.offset, record.key, record.value, work());
                }
                // The record may have deleted the group, which the next commit then creates again.
                group_id = None;
                continue;
            };

            if group_id != Some(key.group) {
                group_id = Some(key.group);
                group = self.enter_group(key.group, loaded);
            }
            // Kafka has a stricter rule than the load for the legacy record type. A group has no number if its id is not
            // valid UTF-8.
            if !(loaded.is_validated && stored_key.starts_with(&COMMIT_RECORD_TYPE) && group.is_some()) {
                self.check(record.offset, record.key, record.value, work());
            }
            self.sums.is_kafka4 |= matches!(value, [0, KAFKA_4_COMMIT_VERSION, ..]);

            if is_live {
                self.add_live(group, Work { ids: 1, id_bytes: stored_key.len() as u64, ..work() });
                continue;
            }
            self.sums.superseded += work();
            if let Some(group) = group {
                let hash = loaded.hash_key(loaded.hash_names(group, key.topic), key.partition);
                self.series.add(hash, group, record.timestamp);
            }
        }
        Ok(())
    }

    /// The fast path of `add_batch`, for a valid batch without a live record. It takes records while they are commits in
    /// the usual encoding, and returns their counts, without the bytes. A transactional batch has `collections`.
    #[inline(never)]
    fn take_superseded<'a>(
        &mut self,
        records: &mut PrefetchingRecords<'a>,
        mut collections: Option<&mut Collections<'a>>,
        loaded: &LoadedKeys,
    ) -> Work {
        let mut names = CommitNames::default();
        let mut shared_collections = 0;

        let count = records.take_valid(
            #[inline(always)]
            |timestamp, stored_key, value| {
                let Some((key_start, partition)) = stored_key.split_last_chunk() else { return false };
                // A consumer lists the partitions of a topic together, so most keys need not be parsed.
                if key_start != names.key_start || key_start.is_empty() {
                    let Some((group_id, topic)) = split_names(key_start) else { return false };
                    if names.group_id != Some(group_id) {
                        let Some(group) = self.enter_group(group_id, loaded) else { return false };
                        names.group_id = Some(group_id);
                        names.group = group;
                    }
                    names.key_start = key_start;
                    names.hash = loaded.hash_names(names.group, topic);
                    if let Some(collections) = &mut collections {
                        shared_collections += collections.count(topic, loaded, &mut self.topic_batches)
                            - Collections::PER_RECORD;
                    }
                }

                self.series.add(
                    loaded.hash_key(names.hash, i32::from_be_bytes(*partition)),
                    names.group,
                    timestamp,
                );
                self.times.add_timestamp(timestamp);
                self.sums.is_kafka4 |= matches!(value, [0, KAFKA_4_COMMIT_VERSION, ..]);
                true
            },
        );

        let transactional_records = if collections.is_some() { count } else { 0 };
        let collections = shared_collections + transactional_records * Collections::PER_RECORD;
        Work { records: count, transactional_records, collections, ..Work::default() }
    }

    /// The first live offset that is not below `offset`, or the highest offset if there is none.
    #[inline(always)]
    fn first_live_from(&mut self, offset: Offset, loaded: &LoadedKeys) -> Offset {
        // A running broker's cleaner may have removed records since the load, so several offsets may be skipped.
        while let Some(&live) = loaded.live.get(self.next_live) {
            if live >= offset {
                return live;
            }
            self.next_live += 1;
        }
        Offset(i64::MAX)
    }

    /// Notes that a group commits, and returns its number.
    #[inline(never)]
    fn enter_group(&mut self, id: &[u8], loaded: &LoadedKeys) -> Option<u32> {
        let group = *loaded.groups.get(id)?;
        self.events.push(GroupEvent::Commits(group));
        Some(group)
    }

    #[inline(never)]
    fn add_live(&mut self, group: Option<u32>, work: Work) {
        match self.live.last_mut() {
            Some((last_group, sum)) if *last_group == group => *sum += work,
            _ => self.live.push((group, work)),
        }
    }

    /// Adds a record that is neither a commit nor in a control batch.
    #[inline(never)]
    fn add_other(&mut self, offset: Offset, key: Option<&[u8]>, value: Option<&[u8]>, work: Work) {
        let parsed = Key::parse(key.unwrap_or_default());
        if let Ok(Key::Group { record_type, .. }) = parsed {
            self.sums.is_kafka4 |= GroupType::of_record(record_type) != Some(GroupType::Classic);
        }
        if matches!(parsed, Ok(Key::Group { .. }) | Err(_)) {
            self.check(offset, key, value, work);
        }

        match (parsed, value) {
            (_, None) => self.sums.tombstones += work,
            // Only later chunks show whether this record is live.
            (Ok(Key::Group { .. }), Some(_)) => {}
            _ => self.sums.unknown += work,
        }
    }

    /// Decodes a record as Kafka would, and keeps the result for the chunk's turn.
    #[inline(never)]
    fn check(&mut self, offset: Offset, key: Option<&[u8]>, value: Option<&[u8]>, work: Work) {
        let key_start = self.keys.len();
        self.keys.extend_from_slice(key.unwrap_or_default());
        self.events.push(GroupEvent::Checked);
        self.checked.push(CheckedRecord {
            offset,
            key: key_start..self.keys.len(),
            effect: LoadEffect::of(key, value).map_err(Box::new),
            work: value.map(|_| work),
        });
    }
}

/// The group and the topic in a key without its last four bytes, if those bytes are the partition of a commit that has
/// the usual record type.
#[inline(always)]
fn split_names(key_start: &[u8]) -> Option<(&[u8], &[u8])> {
    let (group_len, rest) = key_start.strip_prefix(&COMMIT_RECORD_TYPE)?.split_first_chunk()?;
    let (group, rest) = rest.split_at_checked(u16::from_be_bytes(*group_len).into())?;
    let (topic_len, topic) = rest.split_first_chunk()?;
    (topic.len() == usize::from(u16::from_be_bytes(*topic_len))).then_some((group, topic))
}
