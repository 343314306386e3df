//! A simple cleaner, and the changes that any cleaner may make. [`crate::models::compaction`] has Kafka's exact rules.

use std::collections::{BTreeMap, BTreeSet};

use super::reads::Fate;
use super::recovery::{Found, bounds};
use super::state::{Batch, Partition};
use crate::logs::{BatchSpec, Codec, RecordSpec, Rng};
use crate::models::compaction::parse;

/// For each key, the offset of its newest record that is not aborted, and whether that is a tombstone.
type Newest = BTreeMap<Vec<u8>, (i64, bool)>;

/// How far successive passes have got with a marker that nothing needs.
#[derive(Clone, Copy)]
enum MarkerStage {
    Intact,
    Emptied,
    Removed,
}

fn offset_of(batch: &BatchSpec, record: &RecordSpec) -> i64 {
    batch.base_offset + i64::from(record.offset_delta)
}

impl Partition {
    /// The fates of the batches that begin below `end`, and the newest records among them.
    fn fates_and_newest_below(&self, end: i64) -> (Vec<Fate>, Newest) {
        let count = self.batches.partition_point(|batch| batch.base_offset < end);
        let fates: Vec<Fate> = (0..count).map(|number| self.fate(number)).collect();
        let mut newest = Newest::new();
        for (batch, fate) in self.batches.iter().zip(&fates) {
            if batch.is_control() || matches!(fate, Fate::Aborted(_)) {
                continue;
            }
            for record in &batch.records {
                let found = (offset_of(batch, record), record.value.is_none());
                newest.extend(record.key.clone().map(|key| (key, found)));
            }
        }
        (fates, newest)
    }

    /// The base offsets of each producer's newest batch and newest data batch.
    fn newest_of_producers(&self) -> BTreeSet<i64> {
        let mut newest = BTreeMap::new();
        let mut newest_data = BTreeMap::new();
        for batch in &self.batches {
            newest.insert(batch.producer_id, batch.base_offset);
            if !batch.is_control() {
                newest_data.insert(batch.producer_id, batch.base_offset);
            }
        }
        newest.into_values().chain(newest_data.into_values()).collect()
    }

    /// Compacts the batches from `start` to `end`, whose transactions must all be decided. Keeps the newest record of
    /// each key and no aborted record. Obsolete batches and markers may or may not be deleted, as after one or several
    /// passes. Keeps each producer's newest batch, and a marker while its transaction has a batch left or one below
    /// `start`.
    pub fn compact(&mut self, start: i64, end: i64, rng: &mut Rng) {
        let (fates, newest) = self.fates_and_newest_below(end);
        let kept = self.newest_of_producers();

        let mut cleaned = Vec::new();
        let mut needed_markers = BTreeSet::new();
        for (batch, fate) in self.batches.iter().zip(&fates) {
            let is_kept = kept.contains(&batch.base_offset);
            let left = if batch.base_offset < start {
                Some(batch.clone())
            } else if batch.is_control() {
                match rng.pick(&[MarkerStage::Intact, MarkerStage::Emptied, MarkerStage::Removed]) {
                    _ if is_kept || needed_markers.contains(&batch.base_offset) => Some(batch.clone()),
                    MarkerStage::Intact => Some(batch.clone()),
                    MarkerStage::Emptied => Some(emptied(batch)),
                    MarkerStage::Removed => None,
                }
            } else {
                let is_newest = |record: &RecordSpec| {
                    let newest = record.key.as_ref().and_then(|key| newest.get(key));
                    newest.is_some_and(|(offset, _)| *offset == offset_of(batch, record))
                };
                let records: Vec<_> =
                    batch.records.iter().filter(|record| is_newest(record)).cloned().collect();
                if records.is_empty() {
                    (is_kept || rng.once_in(3)).then(|| emptied(batch))
                } else {
                    Some(Batch::new(BatchSpec { records, ..batch.spec().clone() }))
                }
            };
            needed_markers.extend(fate.marker().filter(|_| left.is_some()));
            cleaned.extend(left);
        }
        self.batches.splice(..fates.len(), cleaned);
    }

    /// Adopts those differences between the model and the log that a pass up to `end` may have made. The others are left
    /// for [`check`](Self::check) to report.
    pub fn absorb_compaction(&mut self, found: &Found, end: i64) {
        let (fates, newest) = self.fates_and_newest_below(end.min(found.end));
        let stored: BTreeMap<i64, &[u8]> =
            found.batches.iter().map(|bytes| (bounds(bytes).0, &bytes[..])).collect();

        // Each batch as the log has it, if its records are among the model's.
        let versions: Vec<Option<Batch>> = self.batches[..fates.len()]
            .iter()
            .map(|batch| stored.get(&batch.base_offset).map(|bytes| version_of(batch, bytes)))
            .collect();
        let mut left = Left { deleted: self.deleted, ..Left::default() };
        for (version, fate) in versions.iter().zip(&fates) {
            version.iter().for_each(|version| left.add(version, *fate));
        }

        // Take the log's version of each batch whose losses are legal, and keep the model's version of the others.
        let mut batches = Vec::new();
        let mut removed_markers = BTreeSet::new();
        for ((batch, version), fate) in self.batches.iter().zip(versions).zip(&fates) {
            let is_gone = |record: &&RecordSpec| !left.offsets.contains(&offset_of(batch, record));
            let mut gone = batch.records.iter().filter(is_gone).peekable();
            let is_emptied = batch.is_control() && gone.peek().is_some();
            let is_legal = match fate {
                // Retention, not compaction, has removed it.
                _ if batch.base_offset < found.first_segment => false,
                // A marker must outlive the batches of its transaction.
                _ if batch.is_control() => !is_emptied || !left.markers.contains(&batch.base_offset),
                Fate::Aborted(_) => true,
                Fate::Open => batch.last_offset() < self.deleted,
                Fate::None | Fate::Committed(_) => gone.all(|record| left.may_lack(batch, record, &newest)),
            };
            if !is_legal {
                batches.push(batch.clone());
                continue;
            }
            // A batch below the log start can outlive its marker, as in Kafka. A truncation may then open its transaction again.
            let has_ended = is_emptied && !left.markers_of_deleted.contains(&batch.base_offset);
            removed_markers.extend(has_ended.then_some(batch.base_offset));
            batches.extend(version);
        }

        self.batches.splice(..fates.len(), batches);
        self.end_for_good(&removed_markers);
    }

    /// Adds the batches of these markers' transactions to [`Self::ended_for_good`].
    fn end_for_good(&mut self, removed_markers: &BTreeSet<i64>) {
        for (number, batch) in self.uncompacted.iter().enumerate() {
            let marker = Fate::of_first(&self.uncompacted[number..]).marker();
            if marker.is_some_and(|marker| removed_markers.contains(&marker)) {
                self.ended_for_good.insert(batch.base_offset);
            }
        }
    }
}

/// The records that are left after a pass.
#[derive(Default)]
struct Left {
    /// [`Partition::deleted`]. Nothing is required of records below this offset.
    deleted: i64,
    offsets: BTreeSet<i64>,
    /// The keys that still have a record that is neither deleted nor aborted.
    keys: BTreeSet<Vec<u8>>,
    /// The markers of transactions that have a batch left.
    markers: BTreeSet<i64>,
    /// Likewise, for the batches below `deleted`.
    markers_of_deleted: BTreeSet<i64>,
}

impl Left {
    fn add(&mut self, batch: &Batch, fate: Fate) {
        for record in &batch.records {
            let offset = offset_of(batch, record);
            self.offsets.insert(offset);
            if offset >= self.deleted && !batch.is_control() && !matches!(fate, Fate::Aborted(_)) {
                self.keys.extend(record.key.clone());
            }
        }
        let is_deleted = batch.last_offset() < self.deleted;
        let markers = if is_deleted { &mut self.markers_of_deleted } else { &mut self.markers };
        markers.extend(fate.marker());
    }

    /// Whether a committed record may be gone: a newer one is left, or its key is deleted and has no older value left.
    fn may_lack(&self, batch: &BatchSpec, record: &RecordSpec, newest: &Newest) -> bool {
        let offset = offset_of(batch, record);
        let Some(key) = record.key.as_ref().filter(|_| offset >= self.deleted) else { return true };
        let (newest_offset, is_tombstone) = newest[key];
        self.offsets.contains(&newest_offset) || is_tombstone && !self.keys.contains(key)
    }
}

/// The batch with only the records that `bytes` has, or unchanged if `bytes` is not a compacted version of it.
fn version_of(batch: &Batch, bytes: &[u8]) -> Batch {
    if batch.bytes() == bytes {
        return batch.clone();
    }

    let parsed = parse(bytes).remove(0);
    let is_left = |record: &&RecordSpec| {
        let own = (offset_of(batch, record), &record.key, &record.value);
        parsed.records.iter().any(|left| (left.offset, &left.key, &left.value) == own)
    };
    let records: Vec<RecordSpec> = batch.records.iter().filter(is_left).cloned().collect();

    let is_version = records.len() == parsed.records.len()
        && parsed.last_offset() == batch.last_offset()
        && parsed.header.producer_id == batch.producer_id;
    if !is_version {
        return batch.clone();
    }
    Batch::encoded_as(BatchSpec { records, ..batch.spec().clone() }, parsed.bytes)
}

/// The batch without its records.
fn emptied(batch: &BatchSpec) -> Batch {
    Batch::new(BatchSpec {
        last_offset_delta: Some((batch.last_offset() - batch.base_offset) as i32),
        max_timestamp: batch.max_timestamp.or(Some(batch.base_timestamp)),
        base_timestamp: -1,
        codec: Codec::None,
        records: Vec::new(),
        ..batch.clone()
    })
}
