//! Fills the index of transactional ids, and decides its form and size.

use std::sync::atomic::Ordering;

use parking_lot::RwLock;

use super::context::Context;
use super::id_candidates::IdCandidates;
use super::kind::{MapBuilder, Scanned};
use super::partition_scan::PartitionContext;
use super::start::Start;
use crate::error::Error;
use crate::log::LogListing;
use crate::replay::index::{ApplyContext, Form, IdBytes, Index, Side};

/// The initial table has capacity for one id per this many bytes of log.
const BYTES_PER_INITIAL_ID: u64 = 8 << 10;
/// Maximum ratio of the estimated to the current number of ids.
const GROWTH_MAX: usize = 8;

/// The index of a partition of `__transaction_state` while it loads.
#[derive(Debug)]
pub(crate) struct IndexBuilder {
    index: RwLock<Index>,
    side: Side,
}

impl MapBuilder for IndexBuilder {
    type Candidates = IdCandidates;
    type Built = (Index, Side);

    fn keeps_mappings(log: &LogListing, context: &Context<'_>) -> bool {
        form(log, context) == Form::InLog
    }

    fn new(partition: &PartitionContext<'_>) -> Result<Self, Error> {
        let PartitionContext { snapshot, context, start, .. } = *partition;
        let capacity =
            initial_capacity(snapshot, start).max(context.budget.likely_ids(start.remaining(snapshot)));
        let index = partition.charge.renew(form(snapshot, context), capacity)?;
        Ok(Self { index: RwLock::new(index), side: Side::default() })
    }

    /// Grows the table as needed.
    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut IdCandidates,
        scanned: Scanned<'_>,
    ) -> Result<(), Error> {
        found.flush_side_entries(&self.side);
        let PartitionContext { context, charge, mappings, .. } = partition;
        let ids = IdBytes { window: scanned.window, extra: &found.extra };
        let (mut left, cpu) = (&found.candidates[..], context.rules.cpu);
        while !left.is_empty() {
            let with = ApplyContext { cpu, ids, keys: mappings, side: &self.side, extent: &mut found.extent };
            let (applied, lines) = if scanned.is_alone {
                let mut index = self.index.write();
                (index.apply_exclusive(left, with), index.lines())
            } else {
                let index = self.index.read();
                (index.apply_shared(left, with), index.lines())
            };
            let applied =
                applied.map_err(|source| charge.allocation_failed(self.index.read().len(), &source))?;
            left = &left[applied..];
            if !left.is_empty() {
                let mut index = self.index.write();
                // Another thread may have grown the table already.
                if index.lines() == lines {
                    let expected = expected(partition, index.len());
                    charge.grow(&mut index, expected)?;
                }
            }
        }
        let index = self.index.read();
        partition.ids.store(index.len(), Ordering::Relaxed);
        charge.set(&index, &self.side)
    }

    fn finish(mut self, partition: &PartitionContext<'_>) -> Result<(Index, Side), Error> {
        let index = partition.charge.trim(self.index.into_inner(), &mut self.side)?;
        partition.context.budget.loaded(index.len(), partition.start.remaining(partition.snapshot));
        Ok((index, self.side))
    }
}

/// Estimates the final number of ids from their growth so far.
fn expected(partition: &PartitionContext<'_>, ids: usize) -> usize {
    let walked = partition.walked.load(Ordering::Relaxed);
    // With several records per id, doubling costs little next to the scan, and a guess is usually too high.
    if walked / 512 > ids as u64 {
        return 0;
    }
    let half = partition.id_counts.lock().iter().rfind(|(at, _)| *at <= walked / 2).copied();
    let Some((half_at, half_ids)) = half.filter(|(at, _)| *at > 0) else { return 0 };
    // If ids repeat, the second half added fewer than the first. Extrapolate that decline.
    let (first, second) = (half_ids as f64, ids.saturating_sub(half_ids) as f64);
    let decline = (second / first.max(1.0)).min(1.0);
    let periods = partition.start.remaining(partition.snapshot).saturating_sub(walked) as f64
        / (walked - half_at).max(1) as f64;
    let more = if decline < 0.99 {
        second * decline * (1.0 - decline.powf(periods)) / (1.0 - decline)
    } else {
        second * periods
    };
    // The start of a log may be atypical, so the estimate is capped.
    ids.saturating_add(more as usize).min(ids.saturating_mul(GROWTH_MAX))
}

/// Chooses how the partition's ids are compared.
fn form(snapshot: &LogListing, context: &Context<'_>) -> Form {
    if context.hasher.is_identity() {
        Form::ByHash
    } else if context.can_keep_mappings(snapshot) {
        Form::InLog
    } else {
        Form::Arena
    }
}

/// The minimum initial capacity in ids. It is low: a fully compacted log grows the table several times.
fn initial_capacity(snapshot: &LogListing, start: &Start) -> usize {
    let bytes = start.remaining(snapshot);
    // For a short tail, the system calls of growing would cost more than the scan.
    let short = if start.is_resumed() { bytes.min(4 << 20) / 192 } else { 0 };
    usize::try_from(short.max(bytes / BYTES_PER_INITIAL_ID)).unwrap_or(usize::MAX)
}
