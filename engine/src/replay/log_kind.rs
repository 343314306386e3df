//! The interface between the generic load and the two logs that it can load.
//!
//! Planning, scheduling and scanning are the same for `__transaction_state` and `__consumer_offsets`. A [`LogKind`]
//! supplies what differs: how the map is filled, what a load can skip, and the result that the caller gets.

use std::sync::Arc;

use super::job::{Covered, PartitionJob};
use super::scan::stats::PartitionStats;
use super::scan::{Cancel, Finished, LoadContext, MapBuilder};
use super::settings::LoadSettings;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::LogListing;

/// A kind of log, with the settings that only it has.
pub(super) trait LogKind: Sync {
    /// Fills the map during the scan.
    type Builder: MapBuilder<Input = ()>;
    /// The state that a load can continue from.
    type Covered: Covered;
    /// The map as it is queried.
    type Map;
    /// A loaded or refused partition, as the caller gets it.
    type Outcome: Send + Sync;

    /// The topic that is loaded by default.
    const TOPIC: &str;

    /// Lets a job skip the part of its log whose state a checkpoint or an earlier load has. By default, the whole log
    /// is scanned.
    fn resume(_settings: &LoadSettings, _job: &mut PartitionJob<'_, Self::Covered>, _cancel: &Cancel) {}

    /// Makes a scan's result ready for queries.
    fn map(
        &self,
        finished: Finished<<Self::Builder as MapBuilder>::Built>,
        job: &PartitionJob<'_, Self::Covered>,
        log: &Arc<LogListing>,
        context: &LoadContext<'_>,
    ) -> Result<(Self::Map, PartitionStats), Error>;

    /// Wraps a partition's map, or the reason for refusing it, for the caller.
    fn outcome(
        &self,
        job: &PartitionJob<'_, Self::Covered>,
        result: Result<(Self::Map, PartitionStats), Error>,
    ) -> Self::Outcome;

    /// The figures of an outcome that the load logs and counts.
    fn summary(outcome: &Self::Outcome) -> OutcomeSummary<'_>;

    /// The reason for refusing a partition, if it was refused.
    fn into_error(outcome: Self::Outcome) -> Option<Error>;
}

/// An outcome without its map.
pub(super) struct OutcomeSummary<'a> {
    pub(super) partition: &'a TopicPartition,
    /// The number of live keys and the statistics, or the reason for refusing the partition.
    pub(super) result: Result<(usize, &'a PartitionStats), &'a Error>,
}
