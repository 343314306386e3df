//! Builds a layer from the records that a scan finds. It drops those of aborted transactions.
//!
//! As for a consumer, the transaction indexes say which transactions were aborted, and a scan ends at the last stable
//! offset. So each batch's outcome is known when it is read, and chunks can be applied in any order.
//!
//! A `Filler` puts the candidates into the hash table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::candidates::{KeyCandidate, KeyCandidates, ScannedBatch};
use super::counts::TableCounts;
use super::estimate::estimate_keys;
use super::filler::{CandidateChunk, Filler, KeySource};
use super::layer::TableLayer;
use super::location::KeyLocation;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::log::producer_state::AbortedTransaction;
use crate::replay::scan::{MapBuilder, PartitionContext, ScannedChunk};
use crate::sys::cold::ColdSort;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// The highest initial capacity of a layer without an estimate of its keys, which takes 8 MiB. The length of the log
/// alone does not justify more, because a long log may have few keys.
const UNESTIMATED_KEYS_MAX: Threshold<u64> = Threshold::new(850_000, &[4]);
/// The highest initial capacity if a sample of the log shows more keys. It takes 128 MiB, which bounds what a wrong
/// estimate costs.
const ESTIMATED_KEYS_MAX: u64 = 13_600_000;
/// The first table gets capacity for one key per this many free bytes of the budget. A key takes at most 20 bytes, so
/// that is at most an eighth of the free budget.
const FREE_BYTES_PER_FIRST_KEY: u64 = 160;

/// Aborted transactions, by producer and then by offset.
#[derive(Debug, Default)]
pub(super) struct Aborted(Vec<AbortedTransaction>);

impl Aborted {
    pub(super) fn new(mut transactions: Vec<AbortedTransaction>) -> Self {
        transactions.cold_sort_by_key(|aborted| (aborted.producer_id, aborted.last_offset));
        Self(transactions)
    }

    /// Whether a producer's transactional batch that ends at an offset was aborted.
    #[inline]
    fn has(&self, producer_id: ProducerId, offset: Offset) -> bool {
        let Self(transactions) = self;
        // Only the producer's first aborted transaction that ends at or after the offset can include the batch.
        let next = transactions
            .partition_point(|aborted| (aborted.producer_id, aborted.last_offset) < (producer_id, offset));
        transactions
            .get(next)
            .is_some_and(|aborted| aborted.producer_id == producer_id && aborted.first_offset <= offset)
    }
}

/// What a builder must know about the scanned range.
#[derive(Clone, Debug)]
pub(crate) struct ScannedRange {
    pub(super) source: KeySource,
    /// The address of the scan's first segment, counted from the table's first segment.
    pub(super) address: u64,
    /// The number of offsets in the range, which bounds the number of keys.
    pub(super) offsets: u64,
    pub(super) aborted: Arc<Aborted>,
    /// If set, the layer gets only the transactional batches of these producers, each up to its last offset here.
    pub(super) only_producers: Option<BTreeMap<ProducerId, Offset>>,
}

/// A layer of a table while its range is scanned.
#[derive(Debug)]
pub(crate) struct LayerBuilder {
    range: ScannedRange,
    filler: Filler,
    counts: Mutex<TableCounts>,
}

/// The result of a scan.
pub(crate) struct BuiltLayer {
    pub(super) layer: TableLayer,
    pub(super) counts: TableCounts,
}

impl MapBuilder for LayerBuilder {
    type Candidates = KeyCandidates;
    type Built = BuiltLayer;
    type Input = ScannedRange;

    fn new(partition: &PartitionContext<'_>, range: &ScannedRange) -> Result<Self, Error> {
        let PartitionContext { listing, context, start, charge, .. } = partition;
        // Estimate the most records that the range can have. A record takes one offset, and almost always at least one
        // byte, since few batches compress to less than a byte per record.
        let records_max = range.offsets.min(start.remaining(listing));
        let mut capacity = records_max.min(context.budget.free() / FREE_BYTES_PER_FIRST_KEY);
        if capacity > UNESTIMATED_KEYS_MAX.get() {
            let addresses = range.address + start.position..range.address + listing.bytes();
            let keys = estimate_keys(&range.source.segments, context.hasher, addresses);
            capacity = capacity.min(keys.clamp(UNESTIMATED_KEYS_MAX.get(), ESTIMATED_KEYS_MAX));
        }

        let filler = Filler::new(range.source.clone(), capacity as usize, charge)?;
        Ok(Self { range: range.clone(), filler, counts: Mutex::default() })
    }

    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut KeyCandidates,
        scanned: ScannedChunk<'_>,
    ) -> Result<(), Error> {
        let compressed_batches = found.batches.iter().filter(|batch| batch.is_compressed).count();
        let counts = self.prepare_candidates(found);
        self.counts.lock().add(&counts);
        let chunk = CandidateChunk { window: scanned.window, compressed_batches, is_alone: scanned.is_alone };
        let keys =
            self.filler.apply(found, chunk, &partition.charge, &|keys| partition.expected_keys(keys))?;
        partition.keys.store(keys, Ordering::Relaxed);
        Ok(())
    }

    fn finish(self, partition: &PartitionContext<'_>) -> Result<BuiltLayer, Error> {
        Ok(BuiltLayer { layer: self.filler.finish(&partition.charge)?, counts: self.counts.into_inner() })
    }
}

impl LayerBuilder {
    /// Drops the candidates of aborted batches, gives the others their final locations, and counts the records.
    fn prepare_candidates(&self, found: &mut KeyCandidates) -> TableCounts {
        let KeyCandidates { list, batches, .. } = found;
        let mut counts = TableCounts::default();
        let mut batch_start = 0;
        // The candidates that stay are moved to the front of `list`. This is their number so far.
        let mut kept = 0;
        for batch in batches {
            let of_batch = batch_start..batch.end;
            batch_start = batch.end;

            if !self.is_selected(batch) {
                continue;
            }
            if self.is_aborted(batch) {
                counts.aborted_records += batch.counts.records;
                continue;
            }

            counts.add(&batch.counts);
            if of_batch.start != kept {
                list.copy_within(of_batch.clone(), kept);
            }
            let candidates = &mut list[kept..kept + of_batch.len()];
            kept += of_batch.len();
            self.set_final_locations(batch, candidates);
        }
        list.truncate(kept);
        counts
    }

    /// Whether `only_producers`, if it is set, includes a batch.
    #[inline(always)]
    fn is_selected(&self, batch: &ScannedBatch) -> bool {
        let Some(last_offsets) = &self.range.only_producers else { return true };
        let Some(producer_id) = batch.producer_id else { return false };
        last_offsets.get(&producer_id).is_some_and(|last_offset| batch.last_offset <= *last_offset)
    }

    #[inline(always)]
    fn is_aborted(&self, batch: &ScannedBatch) -> bool {
        batch.producer_id.is_some_and(|producer_id| self.range.aborted.has(producer_id, batch.last_offset))
    }

    /// Corrects the locations of a batch's candidates. The scan gave each an address that is counted from the start of
    /// the scan, and put its offset in `rank`.
    #[inline(always)]
    fn set_final_locations(&self, batch: &ScannedBatch, candidates: &mut [KeyCandidate]) {
        if batch.is_compressed {
            // A compressed record cannot be read at an address. Its location is its ordinal, and its rank is the
            // address of its batch.
            let address = self.range.address + batch.address;
            let part = self.filler.segments().part_at(address);
            for candidate in candidates {
                let ordinal = part.ordinal_of(Offset(candidate.rank as i64));
                candidate.location = KeyLocation::compressed(ordinal, candidate.location.is_tombstone());
                candidate.rank = address;
            }
        } else if self.range.address > 0 {
            // Any other record keeps an address, but counted from the table's first segment.
            for candidate in candidates {
                let address = self.range.address + candidate.location.number();
                candidate.location = KeyLocation::in_place(address, candidate.location.is_tombstone());
            }
        }
    }
}
