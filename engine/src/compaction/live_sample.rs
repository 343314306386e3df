//! Estimates the bytes that compaction would keep, from a sample of the keys.
//!
//! This is threshold sampling. A key's hash gives it a fixed rank between 0 and 1. The key's latest record is in the
//! sample if the record's size exceeds `rank × threshold`. So a record of at least `threshold` bytes is always sampled,
//! and counts with its own size. A smaller record is sampled with probability `size / threshold`, and counts as
//! `threshold` bytes. The sum is unbiased whatever the sizes are.

use std::collections::HashMap;
use std::ops::ControlFlow;

use bytes::{Buf, BufMut};

use super::Pace;
use super::records::{RecordFields, RecordReader, SegmentBatch};
use super::transactions::{BatchRole, CleanedTransactions};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::LogView;
use crate::log::segment::Frame;
use crate::sys::cold::ColdSort;
use crate::sys::hash::{IdHasher, Seed, mix};
use crate::sys::machine::cpu::CpuKind;
use crate::sys::threshold::Threshold;

/// The size of a full sample, whose standard error is 3%.
const RECORDS_MAX: Threshold<usize> = Threshold::new(1500, &[8]);
/// The size of a transaction marker. A marker is live as long as its transaction's records are, so its size is added to
/// each transactional batch.
const MARKER_BYTES: u64 = 78;
/// The least size of a record without its key and value.
const RECORD_OVERHEAD: usize = 7;
/// The largest size that is accepted from a file, so that sums cannot overflow.
const STORED_BYTES_MAX: u64 = 1 << 44;

/// A sample of the latest records below an offset.
#[derive(Debug)]
pub(super) struct LiveSample {
    hasher: IdHasher,
    /// The sampled records, by the hash of their keys.
    records: HashMap<u64, Sampled>,
    threshold: u64,
    /// The size of the largest record so far.
    bytes_max: u64,
    /// The offset after the last batch that was read.
    next_offset: Offset,
}

#[derive(Clone, Copy, Debug)]
struct Sampled {
    bytes: u64,
    offset: Offset,
    kind: SampledKind,
}

/// What a record is. Times are Unix time in ms.
#[derive(Clone, Copy, Debug)]
enum SampledKind {
    Value,
    /// A tombstone that no pass has seen.
    NewTombstone {
        written_ms: i64,
    },
    OldTombstone {
        delete_horizon_ms: i64,
    },
}

/// A record of the batch that is being added.
#[derive(Clone, Copy)]
struct ScannedKey {
    hash: u64,
    /// The record's approximate length before compression.
    len: usize,
    kind: SampledKind,
}

impl LiveSample {
    /// Creates a sample with about one record for each `threshold` live bytes, until it is full.
    pub(super) fn new(threshold: u64) -> Self {
        Self {
            hasher: IdHasher::with_seed(Seed::random(), CpuKind::detect()),
            records: HashMap::new(),
            threshold,
            bytes_max: 0,
            next_offset: Offset(0),
        }
    }

    pub(super) fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The estimated size of the latest records of all keys, including tombstones.
    pub(super) fn bytes(&self) -> u64 {
        self.records.values().map(|record| self.threshold.max(record.bytes)).sum()
    }

    /// The times at which the sampled tombstones need a pass, in ascending order, each with the bytes that it stands
    /// for.
    ///
    /// The last pass ran at `compacted_ms` and ended at `first_dirty`. The tombstones that it had to keep are omitted.
    pub(super) fn expiries(
        &self,
        retention_ms: i64,
        first_dirty: Offset,
        compacted_ms: i64,
    ) -> Vec<(i64, u64)> {
        let mut expiries = Vec::new();
        for record in self.records.values() {
            let is_dirty = record.offset >= first_dirty;
            let due_ms = match record.kind {
                SampledKind::NewTombstone { written_ms } if is_dirty => {
                    written_ms.saturating_add(retention_ms)
                }
                SampledKind::OldTombstone { delete_horizon_ms }
                    if is_dirty || delete_horizon_ms >= compacted_ms =>
                {
                    delete_horizon_ms
                }
                _ => continue,
            };
            expiries.push((due_ms, self.threshold.max(record.bytes)));
        }
        expiries.cold_sort_by(Ord::cmp);
        expiries
    }

    /// Adds the batches below `end`, which is at most the last stable offset. An estimate never deletes a record, so
    /// the CRCs are not checked, and most bytes of large values are never read.
    pub(super) fn extend(
        &mut self,
        view: &LogView,
        end: Offset,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let segments = view.segments();
        // Retention may have deleted sampled records.
        self.records.retain(|_, record| record.offset >= segments[0].base_offset());

        let mut reader = RecordReader::default();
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
                let batch = SegmentBatch::checked(segment, found);
                if batch.last_offset() >= to {
                    return Ok(ControlFlow::Break(()));
                }
                pace.spend(found.size)?;
                if batch.role(&mut transactions)? == BatchRole::Data {
                    self.add_batch(&batch, now_ms, &mut reader, &mut keys)?;
                }
                self.next_offset = batch.last_offset().next();
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(())
    }

    /// Offers a batch's records to the sample. They share the batch's stored size, in proportion to their lengths.
    /// `keys` is scratch space.
    fn add_batch(
        &mut self,
        batch: &SegmentBatch<'_>,
        now_ms: i64,
        reader: &mut RecordReader,
        keys: &mut Vec<ScannedKey>,
    ) -> Result<(), Error> {
        let horizon_ms = match &batch.frame {
            Frame::Batch(frame) => frame.delete_horizon_ms(),
            Frame::Legacy(_) => None,
        };
        keys.clear();
        reader.each(batch, |RecordFields { key, value, timestamp, .. }| {
            let Some(key) = key else { return };
            let kind = match (value, horizon_ms) {
                (Some(_), _) => SampledKind::Value,
                // A user's timestamp may be far in the future.
                (None, None) => SampledKind::NewTombstone { written_ms: timestamp.min(now_ms) },
                (None, Some(delete_horizon_ms)) => SampledKind::OldTombstone { delete_horizon_ms },
            };
            let len = RECORD_OVERHEAD + key.len() + value.map_or(0, <[u8]>::len);
            // The rank comes from the high bits. For numbered keys such as `key-1` and `key-2`, the hasher spreads
            // those bits too evenly to be random, so mix them again.
            keys.push(ScannedKey { hash: mix(self.hasher.hash(key)), len, kind });
        })?;

        let has_marker = matches!(&batch.frame, Frame::Batch(frame) if frame.is_transactional());
        let stored_bytes = batch.frame.size() + if has_marker { MARKER_BYTES } else { 0 };
        let total_len: usize = keys.iter().map(|key| key.len).sum();
        let scale = stored_bytes as f64 / total_len as f64;
        for &ScannedKey { hash, len, kind } in &*keys {
            let bytes = (len as f64 * scale) as u64;
            self.add(hash, Sampled { bytes: bytes.max(1), offset: batch.last_offset(), kind });
        }
        Ok(())
    }

    fn add(&mut self, hash: u64, record: Sampled) {
        self.bytes_max = self.bytes_max.max(record.bytes);
        if is_sampled(hash, record.bytes, self.threshold) {
            self.records.insert(hash, record);
        } else if is_sampled(hash, self.bytes_max, self.threshold) {
            // This record is too small for the sample, but it may supersede a larger record that is in it.
            self.records.remove(&hash);
        }
        // Raise the threshold until the sample is small enough again.
        while self.records.len() > RECORDS_MAX.get() {
            self.threshold += self.threshold / 4 + 1;
            self.records.retain(|hash, record| is_sampled(*hash, record.bytes, self.threshold));
        }
    }

    /// Appends the sample to `out`, in this layout:
    ///
    /// ```text
    /// hash seed 2 × u64 │ threshold u64 │ size of the largest record u64 │ offset after the last batch i64
    /// for each record, by hash: hash u64 │ size u64 │ offset i64 │ kind u8 │ time i64
    /// ```
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for word in self.hasher.seed().0.into_iter().chain([self.threshold, self.bytes_max]) {
            out.put_u64(word);
        }
        out.put_i64(self.next_offset.0);

        let mut records = Vec::from_iter(&self.records);
        records.cold_sort_by(|(one_hash, _), (other_hash, _)| one_hash.cmp(other_hash));
        for (hash, record) in records {
            let (code, time_ms) = match record.kind {
                SampledKind::Value => (0, 0),
                SampledKind::NewTombstone { written_ms } => (1, written_ms),
                SampledKind::OldTombstone { delete_horizon_ms } => (2, delete_horizon_ms),
            };
            out.put_u64(*hash);
            out.put_u64(record.bytes);
            out.put_i64(record.offset.0);
            out.put_u8(code);
            out.put_i64(time_ms);
        }
    }

    /// Reads all of `bytes`. `None` if they are malformed.
    pub(super) fn parse(bytes: &mut &[u8]) -> Option<Self> {
        let size = |bytes: &mut &[u8]| bytes.try_get_u64().ok().filter(|size| *size <= STORED_BYTES_MAX);
        let seed = Seed([bytes.try_get_u64().ok()?, bytes.try_get_u64().ok()?]);
        let mut sample = Self {
            hasher: IdHasher::with_seed(seed, CpuKind::detect()),
            threshold: size(bytes)?,
            bytes_max: size(bytes)?,
            next_offset: Offset(bytes.try_get_i64().ok()?),
            records: HashMap::new(),
        };

        while !bytes.is_empty() {
            let hash = bytes.try_get_u64().ok()?;
            let record_bytes = size(bytes)?;
            let offset = Offset(bytes.try_get_i64().ok()?);
            let kind = match (bytes.try_get_u8().ok()?, bytes.try_get_i64().ok()?) {
                (0, _) => SampledKind::Value,
                (1, written_ms) => SampledKind::NewTombstone { written_ms },
                (2, delete_horizon_ms) => SampledKind::OldTombstone { delete_horizon_ms },
                _ => return None,
            };
            sample.records.insert(hash, Sampled { bytes: record_bytes, offset, kind });
        }
        Some(sample)
    }
}

/// Whether `bytes > rank × threshold`, where the rank is `hash / 2^64`.
fn is_sampled(hash: u64, bytes: u64, threshold: u64) -> bool {
    u128::from(bytes) > (u128::from(hash) * u128::from(threshold)) >> u64::BITS
}
