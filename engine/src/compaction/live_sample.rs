//! Estimates the bytes that compaction would keep, from a sample of the keys.
//!
//! A key's hash gives it a fixed rank between 0 and 1. Its latest record is in the sample if its size exceeds
//! `rank × threshold`, and then stands for `max(size, threshold)` bytes. The sum is unbiased whatever the sizes are, and a
//! few large values among many small ones are counted exactly (threshold sampling).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow;

use super::Pace;
use super::records::{Batch, KeyAndValue, Reader};
use super::transactions::{CleanedTransactions, Role};
use crate::error::Error;
use crate::log::LogView;
use crate::segment::Frame;
use crate::threshold::Threshold;
use crate::types::Offset;

/// The size of a full sample, whose standard error is 3%.
const RECORDS_MAX: Threshold<usize> = Threshold::new(1500, &[8]);
/// The size of a marker, which stays as long as its transaction's records.
const MARKER_BYTES: u64 = 78;
/// The least size of a record without its key and value.
const RECORD_OVERHEAD: usize = 7;

/// A sample of the latest records below an offset.
#[derive(Debug)]
pub(super) struct LiveSample {
    hasher: RandomState,
    /// The size and offset of each record, by the hash of its key.
    records: HashMap<u64, (u64, Offset)>,
    threshold: u64,
    /// The size of the largest record so far.
    bytes_max: u64,
    /// The offset after the last batch that was read.
    next_offset: Offset,
}

impl LiveSample {
    /// Creates a sample with about one record for each `threshold` live bytes, until it is full.
    pub(super) fn new(threshold: u64) -> Self {
        Self {
            hasher: RandomState::new(),
            records: HashMap::new(),
            threshold,
            bytes_max: 0,
            next_offset: Offset(0),
        }
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.records.values().map(|(bytes, _)| self.threshold.max(*bytes)).sum()
    }

    /// Adds the batches below `end`, which is at most the last stable offset. No record is deleted on the word of an
    /// estimate, so this skips the CRCs and with them most bytes of large values.
    pub(super) fn extend(&mut self, view: &LogView, end: Offset, pace: &mut Pace<'_>) -> Result<(), Error> {
        let segments = view.pinned_segments();
        // Retention may have deleted some.
        self.records.retain(|_, (_, offset)| *offset >= segments[0].base_offset());
        let mut reader = Reader::default();
        reader.limits = view.limits.clone();
        let mut keys = Vec::new();
        for (number, segment) in segments.iter().enumerate() {
            let from = self.next_offset.max(segment.base_offset());
            let to = segments.get(number + 1).map_or(end, |next| next.base_offset().min(end));
            if from >= to {
                continue;
            }
            let mut transactions = CleanedTransactions::default();
            transactions.add_aborted(view.aborted_between(from, to)?);
            segment.visit_from(from, |found| {
                let batch = Batch::checked(segment, found);
                if batch.last_offset() >= to {
                    return Ok(ControlFlow::Break(()));
                }
                pace.spend(found.size)?;
                if batch.role(&mut transactions)? == Role::Data {
                    self.add_batch(&batch, &mut reader, &mut keys)?;
                }
                self.next_offset = batch.last_offset().next();
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(())
    }

    /// Divides the batch's stored size among its records, by their lengths. `keys` is scratch space.
    fn add_batch(
        &mut self,
        batch: &Batch<'_>,
        reader: &mut Reader,
        keys: &mut Vec<(u64, usize)>,
    ) -> Result<(), Error> {
        keys.clear();
        reader.each(batch, |KeyAndValue { key, value, .. }| {
            if let Some(key) = key {
                let len = RECORD_OVERHEAD + key.len() + value.map_or(0, <[u8]>::len);
                keys.push((self.hasher.hash_one(key), len));
            }
        })?;
        let has_marker = matches!(&batch.frame, Frame::Batch(frame) if frame.is_transactional());
        let stored_bytes = batch.frame.size() + if has_marker { MARKER_BYTES } else { 0 };
        let scale = stored_bytes as f64 / keys.iter().map(|(_, len)| len).sum::<usize>() as f64;
        for &(hash, len) in &*keys {
            let bytes = (len as f64 * scale) as u64;
            self.add(hash, bytes.max(1), batch.last_offset());
        }
        Ok(())
    }

    fn add(&mut self, hash: u64, bytes: u64, offset: Offset) {
        self.bytes_max = self.bytes_max.max(bytes);
        if is_sampled(hash, bytes, self.threshold) {
            self.records.insert(hash, (bytes, offset));
        } else if is_sampled(hash, self.bytes_max, self.threshold) {
            // It may supersede a larger record.
            self.records.remove(&hash);
        }
        while self.records.len() > RECORDS_MAX.get() {
            self.threshold += self.threshold / 4 + 1;
            self.records.retain(|hash, (bytes, _)| is_sampled(*hash, *bytes, self.threshold));
        }
    }
}

fn is_sampled(hash: u64, bytes: u64, threshold: u64) -> bool {
    u128::from(bytes) > (u128::from(hash) * u128::from(threshold)) >> u64::BITS
}
