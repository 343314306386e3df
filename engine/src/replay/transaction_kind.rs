//! Plugs `__transaction_state` into the generic load, and turns each scanned index into a [`ReplayedPartition`].
//!
//! The scanned index becomes a layer. If the load has [resumed](crate::replay::transactions::resume), the map is the
//! stack of its base and that layer.

use std::sync::{Arc, OnceLock};

use super::job::{LogOrigin, PartitionJob};
use super::log_kind::{LogKind, OutcomeSummary};
use super::scan::stats::PartitionStats;
use super::scan::{Cancel, Finished, LoadContext, Mappings};
use super::settings::LoadSettings;
use super::transaction_base;
use super::transaction_base::Resumed;
use super::transactions::fill::IndexBuilder;
use super::transactions::fill::builder::BuiltIndex;
use super::transactions::loaded::partition_map::PartitionMap;
use super::transactions::loaded::replayed_partition::{CountedLiveBytes, ReplayedPartition};
use super::transactions::query::{IdLayer, RecordReader};
use super::transactions::resume::Stack;
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::log::LogListing;

/// The [`LogKind`] of `__transaction_state`, with its options.
pub(in crate::replay) struct TransactionLog {
    /// Whether a resumed load counts the ids by state before it publishes a map.
    pub(in crate::replay) counts_states: bool,
    /// The memory budget of a later replay of the whole log, which runs on one thread.
    pub(in crate::replay) replay_budget: Option<u64>,
    /// Whether the live bytes are counted when they are first asked for.
    pub(in crate::replay) counts_live_bytes_on_use: bool,
}

impl LogKind for TransactionLog {
    type Builder = IndexBuilder;
    type Covered = Resumed;
    type Map = PartitionMap;
    type Outcome = Arc<ReplayedPartition>;

    const TOPIC: &str = TRANSACTION_STATE_TOPIC;

    fn resume(settings: &LoadSettings, job: &mut PartitionJob<'_, Resumed>, cancel: &Cancel) {
        transaction_base::resume(settings, job, cancel);
    }

    fn map(
        &self,
        finished: Finished<BuiltIndex>,
        job: &PartitionJob<'_, Resumed>,
        log: &Arc<LogListing>,
        context: &LoadContext<'_>,
    ) -> Result<(PartitionMap, PartitionStats), Error> {
        let mut stats = finished.stats.clone();
        let records = log_records(job, log, context.config.limits.clone());
        let base = &job.covered.base;
        let layer = IdLayer::new(finished, base.end.clone(), Arc::clone(context.hasher), records);
        // A coordinator loads its open log, and will ask for the unfinished transactions as soon as it is elected.
        if matches!(job.origin, LogOrigin::Open(_)) {
            layer.remember_unfinished();
        }
        let map = PartitionMap::new(Stack::new(base.clone(), layer, self.replay_budget));

        // Counting is free if the whole log was scanned. After a checkpoint it takes lookups, so it is optional.
        let is_full_scan = !base.end.is_resumed();
        if self.counts_states || is_full_scan {
            stats.by_state = map.stack().summary(job.covered.access)?.counts;
        }
        stats.map_bytes = map.bytes() as u64;
        Ok((map, stats))
    }

    fn outcome(
        &self,
        job: &PartitionJob<'_, Resumed>,
        result: Result<(PartitionMap, PartitionStats), Error>,
    ) -> Self::Outcome {
        Arc::new(ReplayedPartition {
            topic_partition: job.topic_partition.clone(),
            directory: job.directory.clone(),
            notices: job.notices.clone(),
            result,
            counted_live_bytes: OnceLock::new(),
            counts_on_use: self.counts_live_bytes_on_use,
            storage: job.origin.storage(),
        })
    }

    fn into_error(outcome: Arc<ReplayedPartition>) -> Option<Error> {
        match Arc::try_unwrap(outcome) {
            Ok(outcome) => outcome.result.err(),
            // An observer has kept the outcome, so only its message can be copied.
            Err(shared) => shared.loaded().err(),
        }
    }

    fn summary(outcome: &Self::Outcome) -> OutcomeSummary<'_> {
        let result = outcome.result.as_ref().map(|(_, stats)| (stats.by_state.total(), stats));
        OutcomeSummary { partition: &outcome.topic_partition, result }
    }
}

/// The reader of the loaded records. For an open log, it keeps the segments open ("pinned") from the start, because
/// compaction may replace their files.
fn log_records(job: &PartitionJob<'_, Resumed>, listing: &Arc<LogListing>, limits: Limits) -> RecordReader {
    let (storage, pinned) = match job.origin {
        LogOrigin::Directory { .. } => (Arc::clone(&job.storage), OnceLock::new()),
        LogOrigin::Open(log) => (job.origin.storage(), OnceLock::from(log.files.segments.clone())),
    };
    let listing = Arc::clone(listing);
    let addresses = job.addresses.clone();
    RecordReader { storage, listing, addresses, limits, pinned }
}

/// Computes [`ReplayedPartition::live_bytes`] now. `mapped` has the load's mappings of the log, if they can be used.
pub(in crate::replay) fn count_live_bytes(
    outcome: &Arc<ReplayedPartition>,
    mapped: Option<&Mappings<'_>>,
    cancel: &Cancel,
) {
    if let Some(map) = outcome.map() {
        outcome
            .counted_live_bytes
            .get_or_init(|| CountedLiveBytes::count(map, mapped, &|| cancel.is_cancelled()));
    }
}
