//! Producers, transactions and readers. Every answer comes from a scan of the batches.

use std::collections::BTreeMap;

use super::state::{Batch, Partition};

/// The outcome of a batch's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It belongs to none, or is a control batch.
    None,
    /// There is no marker yet.
    Open,
    /// Committed by the marker at this offset.
    Committed(i64),
    /// Aborted by the marker at this offset.
    Aborted(i64),
}

impl Fate {
    /// The fate of the first of these batches: the next marker of its producer decides it.
    pub fn of_first(batches: &[Batch]) -> Self {
        let (batch, later) = batches.split_first().expect("a batch");
        if !batch.is_in_transaction() {
            return Self::None;
        }
        let producer_id = batch.producer_id;
        for later in later.iter().filter(|later| later.producer_id == producer_id) {
            match later.commits() {
                Some(true) => return Self::Committed(later.base_offset),
                Some(false) => return Self::Aborted(later.base_offset),
                None => {}
            }
        }
        Self::Open
    }

    /// The offset of the marker.
    pub fn marker(self) -> Option<i64> {
        match self {
            Self::Committed(marker) | Self::Aborted(marker) => Some(marker),
            Self::None | Self::Open => None,
        }
    }
}

/// A record that a reader gets: offset, key, value.
pub type Shown = (i64, Option<Vec<u8>>, Option<Vec<u8>>);

/// The state of a producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    /// Its epoch.
    pub epoch: i16,
    /// Last sequence, last offset and offset delta of its newest data batch in that epoch.
    pub batch: Option<(i32, i64, i32)>,
    /// The largest timestamp of its newest batch.
    pub time: i64,
    /// The coordinator epoch of its last marker, or −1.
    pub coordinator_epoch: i32,
    /// The first offset of its open transaction.
    pub open: Option<i64>,
    /// The offset of its first batch.
    pub since: i64,
}

impl Partition {
    /// The fate of a batch, by its number: its index in [`Self::batches`].
    pub fn fate(&self, number: usize) -> Fate {
        Fate::of_first(&self.batches[number..])
    }

    /// The last stable offset: where the first batch begins whose transaction has no marker below the high watermark.
    /// Batches that end below `known_from` do not count.
    pub fn last_stable(&self, known_from: i64) -> i64 {
        self.last_stable_of(&self.batches, known_from)
    }

    /// The last stable offset if every transaction counted that was ever appended.
    pub fn last_stable_uncompacted(&self) -> i64 {
        self.last_stable_of(&self.uncompacted, 0)
    }

    fn last_stable_of(&self, batches: &[Batch], known_from: i64) -> i64 {
        for (number, batch) in batches.iter().enumerate() {
            let is_decided = match Fate::of_first(&batches[number..]) {
                Fate::None => true,
                Fate::Open => false,
                Fate::Committed(marker) | Fate::Aborted(marker) => marker < self.high_watermark,
            };
            if !is_decided && batch.last_offset() >= known_from {
                return batch.base_offset.max(self.start).min(self.high_watermark);
            }
        }
        self.high_watermark
    }

    /// The numbers of the batches that a reader gets from an offset up to a limit.
    pub fn readable(&self, from: i64, limit: i64) -> std::ops::Range<usize> {
        let first = self.batches.partition_point(|batch| batch.last_offset() < from);
        let end = self.batches.partition_point(|batch| batch.last_offset() < limit);
        first..end.max(first)
    }

    /// The records of a batch that a reader gets from an offset on.
    pub fn shown(&self, number: usize, committed: bool, from: i64) -> Vec<Shown> {
        let batch = &self.batches[number];
        let is_hidden = committed && matches!(self.fate(number), Fate::Open | Fate::Aborted(_));
        if is_hidden || batch.is_control() {
            return Vec::new();
        }
        let records = batch.records.iter().map(|record| {
            (batch.base_offset + i64::from(record.offset_delta), record.key.clone(), record.value.clone())
        });
        records.filter(|(offset, ..)| *offset >= from).collect()
    }

    /// The producers by id, in a log that was never compacted.
    pub fn producers(&self) -> BTreeMap<i64, Producer> {
        let mut known: BTreeMap<i64, Producer> = BTreeMap::new();
        for batch in self.batches.iter().filter(|batch| batch.producer_id >= 0) {
            let fresh = Producer {
                epoch: batch.producer_epoch,
                batch: None,
                time: -1,
                coordinator_epoch: -1,
                open: None,
                since: batch.base_offset,
            };
            let producer = known.entry(batch.producer_id).or_insert(fresh);
            if producer.epoch != batch.producer_epoch {
                producer.epoch = batch.producer_epoch;
                producer.batch = None;
            }

            let largest = batch.records.iter().map(|record| record.timestamp_delta).max().unwrap_or(0);
            producer.time = batch.base_timestamp + largest;
            if batch.is_control() {
                // A marker's value is a version and the coordinator epoch.
                let value = batch.records[0].value.as_deref().expect("a value");
                producer.coordinator_epoch = i32::from_be_bytes(value[2..].try_into().expect("an epoch"));
                producer.open = None;
            } else {
                let delta = (batch.last_offset() - batch.base_offset) as i32;
                producer.batch = Some((batch.base_sequence + delta, batch.last_offset(), delta));
                if batch.is_in_transaction() {
                    producer.open = producer.open.or(Some(batch.base_offset));
                }
            }
        }
        known
    }
}
