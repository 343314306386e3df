//! Turning a scanned partition into what a load publishes.

use std::sync::{Arc, OnceLock};

use super::incremental::Stack;
use super::job::{Job, Origin};
use super::partition_map::PartitionMap;
use super::query::Layer;
use super::replayed_partition::ReplayedPartition;
use super::scan::{Finished, MapBuilder};
use super::scheduler::{Counting, Scheduler};
use super::stats::PartitionStats;
use super::transactions::IndexBuilder;
use crate::error::Error;
use crate::log::LogListing;
use crate::types::TopicPartition;

/// A loaded or refused partition of one kind of log.
pub(super) trait Outcome: Send + Sized {
    type Builder: MapBuilder;
    type Map;

    /// The topic that is loaded by default.
    const TOPIC: &str;

    /// Makes a scan's result ready for queries.
    fn map(
        finished: Finished<<Self::Builder as MapBuilder>::Built>,
        job: &Job<'_>,
        log: &Arc<LogListing>,
        scheduler: &Scheduler<'_, Self>,
    ) -> Result<(Self::Map, PartitionStats), Error>;

    fn new(job: &Job<'_>, result: Result<(Self::Map, PartitionStats), Error>, counting: Counting) -> Self;

    /// The partition, with its live keys and statistics or the reason for refusing it.
    fn summary(&self) -> (&TopicPartition, Result<(usize, &PartitionStats), &Error>);

    /// The outcome as an [`Observer`](super::Observer) gets it, if it is of `__transaction_state`.
    fn transactions(&self) -> Option<&Arc<ReplayedPartition>> {
        None
    }
}

impl Outcome for Arc<ReplayedPartition> {
    type Builder = IndexBuilder;
    type Map = PartitionMap;

    const TOPIC: &str = crate::transaction_log::TRANSACTION_STATE_TOPIC;

    fn map(
        finished: Finished<<IndexBuilder as MapBuilder>::Built>,
        job: &Job<'_>,
        log: &Arc<LogListing>,
        scheduler: &Scheduler<'_, Self>,
    ) -> Result<(PartitionMap, PartitionStats), Error> {
        let mut stats = finished.stats.clone();
        let context = scheduler.context;
        let records = job.records(log, context.rules.limits.clone());
        let layer = Layer::new(finished, job.base.end.clone(), scheduler.hasher.clone(), records);
        if matches!(job.origin, Origin::Open(_)) {
            layer.remember_unfinished();
        }
        let map = PartitionMap::new(Stack::new(job.base.clone(), layer, context.budget.limit()));
        if scheduler.counting.states || !job.base.end.is_resumed() {
            stats.by_state = map.try_by_state()?;
        }
        stats.map_bytes = map.bytes() as u64;
        Ok((map, stats))
    }

    fn new(job: &Job<'_>, result: Result<(PartitionMap, PartitionStats), Error>, counting: Counting) -> Self {
        Self::from(ReplayedPartition {
            topic_partition: job.topic_partition.clone(),
            directory: job.directory.clone(),
            notices: job.notices.clone(),
            result,
            decoded: OnceLock::new(),
            counts_on_use: counting.live_bytes_on_use,
            storage: job.origin.storage(),
        })
    }

    fn summary(&self) -> (&TopicPartition, Result<(usize, &PartitionStats), &Error>) {
        (&self.topic_partition, self.result.as_ref().map(|(_, stats)| (stats.by_state.total(), stats)))
    }

    fn transactions(&self) -> Option<&Arc<ReplayedPartition>> {
        Some(self)
    }
}
