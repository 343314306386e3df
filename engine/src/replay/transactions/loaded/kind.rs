//! Plugs `__transaction_state` into the generic load, and turns each scanned index into a [`ReplayedPartition`].

use std::sync::{Arc, OnceLock};

use super::partition_map::PartitionMap;
use super::replayed_partition::{Decoded, ReplayedPartition};
use crate::batch::Limits;
use crate::error::Error;
use crate::log::LogListing;
use crate::replay::job::{Job, Origin};
use crate::replay::log_kind::{LogKind, Summary};
use crate::replay::settings::Settings;
use crate::replay::transactions::fill::IndexBuilder;
use crate::replay::transactions::fill::builder::BuiltIndex;
use crate::replay::transactions::query::{Layer, LogRecords};
use crate::replay::transactions::resume::{self, Resumed, Stack};
use crate::scan::stats::PartitionStats;
use crate::scan::{Cancel, Context, Finished, Mappings};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;

/// The [`LogKind`] of `__transaction_state`, with its options.
pub(in crate::replay) struct TransactionLog {
    /// Whether a resumed load counts the ids by state before it publishes a map.
    pub(in crate::replay) counts_states: bool,
    /// Whether the live bytes are counted when they are first asked for.
    pub(in crate::replay) counts_live_bytes_on_use: bool,
}

impl LogKind for TransactionLog {
    type Builder = IndexBuilder;
    type Covered = Resumed;
    type Map = PartitionMap;
    type Outcome = Arc<ReplayedPartition>;

    const TOPIC: &str = TRANSACTION_STATE_TOPIC;

    fn resume(settings: &Settings, job: &mut Job<'_, Resumed>, cancel: &Cancel) {
        resume::resume(settings, job, cancel);
    }

    fn map(
        &self,
        finished: Finished<BuiltIndex>,
        job: &Job<'_, Resumed>,
        log: &Arc<LogListing>,
        context: &Context<'_>,
    ) -> Result<(PartitionMap, PartitionStats), Error> {
        let mut stats = finished.stats.clone();
        let records = log_records(job, log, context.rules.limits.clone());
        let layer = Layer::new(finished, job.covered.base.end.clone(), Arc::clone(context.hasher), records);
        // A coordinator loads its open log, and will ask for the unfinished transactions as soon as it is elected.
        if matches!(job.origin, Origin::Open(_)) {
            layer.remember_unfinished();
        }
        let map = PartitionMap::new(Stack::new(job.covered.base.clone(), layer, context.budget.limit()));

        // Counting is free if the whole log was scanned. After a checkpoint it takes lookups, so it is optional.
        if self.counts_states || !job.covered.base.end.is_resumed() {
            stats.by_state = map.stack().summary(job.covered.access)?.counts;
        }
        stats.map_bytes = map.bytes() as u64;
        Ok((map, stats))
    }

    fn outcome(
        &self,
        job: &Job<'_, Resumed>,
        result: Result<(PartitionMap, PartitionStats), Error>,
    ) -> Self::Outcome {
        Arc::new(ReplayedPartition {
            topic_partition: job.topic_partition.clone(),
            directory: job.directory.clone(),
            notices: job.notices.clone(),
            result,
            decoded: OnceLock::new(),
            counts_on_use: self.counts_live_bytes_on_use,
            storage: job.origin.storage(),
        })
    }

    fn summary(outcome: &Self::Outcome) -> Summary<'_> {
        let result = outcome.result.as_ref().map(|(_, stats)| (stats.by_state.total(), stats));
        Summary { partition: &outcome.topic_partition, result }
    }
}

/// The reader of the loaded records.
fn log_records(job: &Job<'_, Resumed>, snapshot: &Arc<LogListing>, limits: Limits) -> LogRecords {
    let (storage, pinned) = match job.origin {
        Origin::Directory { .. } => (Arc::clone(&job.storage), OnceLock::new()),
        Origin::Open(log) => (job.origin.storage(), OnceLock::from(log.files.segments.clone())),
    };
    let snapshot = Arc::clone(snapshot);
    let addresses = job.addresses.clone();
    LogRecords { storage, snapshot, addresses, limits, pinned }
}

/// Computes [`ReplayedPartition::live_bytes`] now. `mapped` is the log as it was loaded.
pub(in crate::replay) fn count_live_bytes(
    outcome: &Arc<ReplayedPartition>,
    mapped: Option<&Mappings<'_>>,
    cancel: &Cancel,
) {
    if let Some(map) = outcome.map() {
        outcome.decoded.get_or_init(|| Decoded::count(map, mapped, &|| cancel.is_cancelled()));
    }
}
