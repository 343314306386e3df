//! Keeps the sizes of the single-record batches that a load has scanned, to count the
//! [live bytes](crate::replay::transactions) afterwards.
//!
//! The index has no space for sizes, and reading them from the log again costs a cache miss for each id.

use crate::format::batch::HEADER_LEN;
use crate::replay::scan::MapBudget;
use crate::replay::transactions::index::IdIndex;
use crate::replay::transactions::live::LiveRecords;

/// With more batches than this for each id, it is faster to read the live ones again.
const BATCHES_PER_ID_MAX: usize = 8;
/// The sizes of adjacent batches are stored as one run, and short runs waste memory. So keeping sizes stops if there is
/// more than one run for every `RUN_BATCHES_MIN` batches, beyond an allowance of `SHORT_RUNS_MAX` runs.
const RUN_BATCHES_MIN: usize = 16;
const SHORT_RUNS_MAX: usize = 1024;
/// Sizes do not count towards the memory budget, so they are kept only if the free budget is this many times larger.
const BUDGET_PER_BYTE: u64 = 8;

/// The sizes of batches, as runs of adjacent batches in any order.
#[derive(Debug, Default)]
pub(crate) struct BatchSizes {
    runs: Vec<SizeRun>,
    batches: usize,
    /// Whether keeping the sizes has become too expensive, so that none are kept.
    has_given_up: bool,
}

/// The sizes of adjacent batches. `address` is the byte position of the first in the log.
#[derive(Debug)]
struct SizeRun {
    address: u64,
    sizes: Box<[u16]>,
}

impl BatchSizes {
    /// Whether the sizes for this many bytes of log are small next to the budget.
    pub(in crate::replay) fn fit(log_bytes: u64, budget: &MapBudget) -> bool {
        let bytes_max = log_bytes / HEADER_LEN as u64 * size_of::<u16>() as u64;
        bytes_max <= budget.free() / BUDGET_PER_BYTE
    }

    /// Adds adjacent batches, of which the first is at `address`.
    pub(crate) fn push(&mut self, address: u64, sizes: impl Iterator<Item = u16>) {
        if !self.has_given_up {
            let sizes: Box<[u16]> = sizes.collect();
            self.batches += sizes.len();
            self.runs.push(SizeRun { address, sizes });
        }
    }

    pub(super) fn clear(&mut self) {
        self.runs.clear();
        self.batches = 0;
    }

    /// Moves a thread's sizes from `found` into the partition's, which has `ids` ids so far. If keeping sizes no longer
    /// pays, drops them all and tells the thread to stop too.
    pub(crate) fn take_from(&mut self, found: &mut Self, ids: usize) {
        self.runs.append(&mut found.runs);
        self.batches += std::mem::take(&mut found.batches);
        // The slow path makes a run of each batch, which takes far more memory than `fit` assumes.
        let has_short_runs = self.runs.len() > SHORT_RUNS_MAX + self.batches / RUN_BATCHES_MIN;
        let has_too_many_batches = self.batches > BATCHES_PER_ID_MAX * ids;
        if self.has_given_up || has_short_runs || has_too_many_batches {
            *self = Self { has_given_up: true, ..Self::default() };
            found.has_given_up = true;
        }
    }

    /// The total size of the live records of an index with this many ids. `None` if a size is missing, as for a batch
    /// that is compressed or very large, or has several records.
    pub(crate) fn live_bytes(mut self, index: &IdIndex, ids: usize, log_bytes: u64) -> Option<u64> {
        if self.runs.is_empty() {
            return None;
        }

        // Only single-record batches have sizes here, so the records of other batches need not be listed.
        let other_records = Vec::new();
        let live = LiveRecords::new(index, other_records, ids, log_bytes);
        self.runs.sort_unstable_by_key(|run| run.address);
        let mut batches = 0;
        let mut bytes = 0;
        for SizeRun { mut address, sizes } in self.runs {
            let run_bytes: u64 = sizes.iter().copied().map(u64::from).sum();
            let live = live.range(address..address + run_bytes);
            for size in sizes.iter().copied().map(u64::from) {
                // Live batches come at random, so count them without a branch.
                let is_live = live.has_single(address);
                batches += usize::from(is_live);
                bytes += u64::from(is_live) * size;
                address += size;
            }
        }
        // Each id has one live record, so a lower count means that a size is missing.
        (batches == ids).then_some(bytes)
    }
}
