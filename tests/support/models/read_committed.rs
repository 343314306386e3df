//! Reference model of transactional reads, with a simple cleaner. It scans all batches for every answer and has no
//! segments, transaction index or cached state.

use std::collections::BTreeMap;

use crate::logs::{BatchSpec, CONTROL, Codec, Rng, TRANSACTIONAL};

/// All batches of a partition, by rising offset.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    /// The batches.
    pub batches: Vec<BatchSpec>,
}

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

/// A record that a reader gets: offset, key, value.
pub type Shown = (i64, Option<Vec<u8>>, Option<Vec<u8>>);

/// Whether the batch ends a transaction, and commits it.
pub fn commits(batch: &BatchSpec) -> Option<bool> {
    let key = batch.records.first()?.key.as_deref()?;
    (batch.attributes & CONTROL != 0).then_some(key == [0, 0, 0, 1])
}

impl Partition {
    /// The fate of a batch: the next marker of its producer decides it.
    pub fn fate(&self, number: usize) -> Fate {
        let batch = &self.batches[number];
        if batch.attributes & TRANSACTIONAL == 0 || batch.attributes & CONTROL != 0 {
            return Fate::None;
        }
        for later in &self.batches[number + 1..] {
            if later.producer_id == batch.producer_id
                && let Some(commits) = commits(later)
            {
                return if commits { Fate::Committed } else { Fate::Aborted }(later.base_offset);
            }
        }
        Fate::Open
    }

    /// The last stable offset: where the first batch begins whose transaction has no marker below the high watermark.
    /// Batches that end below `known_from` do not count.
    pub fn last_stable(&self, log_start: i64, high_watermark: i64, known_from: i64) -> i64 {
        for (number, batch) in self.batches.iter().enumerate() {
            let is_decided = match self.fate(number) {
                Fate::None => true,
                Fate::Open => false,
                Fate::Committed(marker) | Fate::Aborted(marker) => marker < high_watermark,
            };
            if !is_decided && batch.last_offset() >= known_from {
                return batch.base_offset.max(log_start).min(high_watermark);
            }
        }
        high_watermark
    }

    /// The batches that a reader gets from an offset up to a limit, by their numbers.
    pub fn readable(&self, from: i64, limit: i64) -> Vec<usize> {
        let is_readable = |number: &usize| {
            let batch = &self.batches[*number];
            batch.last_offset() >= from && batch.last_offset() < limit
        };
        (0..self.batches.len()).filter(is_readable).collect()
    }

    /// The records of a batch that a reader gets from an offset on.
    pub fn shown(&self, number: usize, committed: bool, from: i64) -> Vec<Shown> {
        let batch = &self.batches[number];
        let is_hidden = committed && matches!(self.fate(number), Fate::Open | Fate::Aborted(_));
        if is_hidden || batch.attributes & CONTROL != 0 {
            return Vec::new();
        }
        let records = batch.records.iter().map(|record| {
            (batch.base_offset + i64::from(record.offset_delta), record.key.clone(), record.value.clone())
        });
        records.filter(|(offset, ..)| *offset >= from).collect()
    }

    /// Compacts the batches from `start` to `end`, whose transactions must all be decided. Keeps the newest record of
    /// each key and no aborted record. Obsolete batches and markers may or may not be deleted, as after one or several
    /// passes. Keeps each producer's newest batch, and a marker while its transaction has a batch left or one below
    /// `start`.
    pub fn compact(&mut self, start: i64, end: i64, rng: &mut Rng) {
        let below = self.batches.partition_point(|batch| batch.base_offset < end);
        let fates: Vec<Fate> = (0..below).map(|number| self.fate(number)).collect();
        let mut newest = BTreeMap::new();
        for (batch, fate) in self.batches[..below].iter().zip(&fates) {
            if batch.attributes & CONTROL == 0 && !matches!(fate, Fate::Aborted(_)) {
                for record in &batch.records {
                    newest.insert(record.key.clone(), batch.base_offset + i64::from(record.offset_delta));
                }
            }
        }
        // Each producer's newest batch, and its newest data batch.
        let mut kept: Vec<i64> = Vec::new();
        for batch in &self.batches {
            let of_same = |other: &&BatchSpec| other.producer_id == batch.producer_id;
            let is_data = |other: &&BatchSpec| other.attributes & CONTROL == 0;
            kept.extend(self.batches.iter().rfind(of_same).map(|batch| batch.base_offset));
            kept.extend(self.batches.iter().filter(of_same).rfind(is_data).map(|batch| batch.base_offset));
        }
        let mut left = Vec::new();
        for (batch, fate) in self.batches[..below].iter().zip(&fates) {
            let mut batch = batch.clone();
            if batch.attributes & CONTROL == 0 && batch.base_offset >= start {
                let base_offset = batch.base_offset;
                batch.records.retain(|record| {
                    let offset = base_offset + i64::from(record.offset_delta);
                    !matches!(fate, Fate::Aborted(_)) && newest[&record.key] == offset
                });
                if batch.records.is_empty() {
                    if !kept.contains(&base_offset) && !rng.once_in(3) {
                        continue;
                    }
                    batch = emptied(&batch);
                }
            }
            left.push((batch, *fate));
        }
        let is_needed = |marker: i64| {
            left.iter()
                .any(|(_, fate)| matches!(fate, Fate::Committed(at) | Fate::Aborted(at) if *at == marker))
        };
        let mut cleaned = Vec::new();
        for (batch, _) in &left {
            let is_marker = batch.attributes & CONTROL != 0 && batch.base_offset >= start;
            if !is_marker || kept.contains(&batch.base_offset) || is_needed(batch.base_offset) {
                cleaned.push(batch.clone());
            } else {
                match rng.below(3) {
                    0 => cleaned.push(batch.clone()),
                    1 => cleaned.push(emptied(batch)),
                    _ => {}
                }
            }
        }
        cleaned.extend_from_slice(&self.batches[below..]);
        self.batches = cleaned;
    }
}

/// The batch without its records.
fn emptied(batch: &BatchSpec) -> BatchSpec {
    BatchSpec {
        last_offset_delta: Some((batch.last_offset() - batch.base_offset) as i32),
        max_timestamp: batch.max_timestamp.or(Some(batch.base_timestamp)),
        base_timestamp: -1,
        codec: Codec::None,
        records: Vec::new(),
        ..batch.clone()
    }
}
