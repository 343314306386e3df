//! What the sizes of a live cluster's partitions show before any copy: the largest one, its load, and the next step.

use super::verdict::about;
use crate::cluster::StoredReplica;
use crate::commands::probe::loading::{LARGE_BYTES, LoadProgress, SurveyResult, TimeRange};
use crate::input::coordinator::Coordinator;
use crate::output::shell::CommandLine;
use crate::output::text::{sanitize, size};

/// The largest partition of the coordinators' topics, on its leader.
pub(crate) struct LargestPartition {
    coordinator: Coordinator,
    partition: i32,
    broker: i32,
    replica: StoredReplica,
    load: TimeRange,
}

impl LargestPartition {
    /// Returns `None` if no broker has told its sizes. `loads` are in progress.
    pub(crate) fn find(survey: &SurveyResult, loads: &[LoadProgress]) -> Option<Self> {
        let candidates = survey.sizes.iter().filter_map(|(&(broker, coordinator), sizes)| {
            let (partition, replica) = sizes.largest()?;
            let seconds = sizes.seconds(partition)?;
            let load = sizes.assumed_pace(coordinator).map(|pace| pace * seconds);
            Some(Self { coordinator, partition, broker, replica: replica.clone(), load })
        });
        let mut largest = candidates.max_by_key(|candidate| candidate.replica.bytes)?;

        for load in loads.iter().filter(|load| load.coordinator == largest.coordinator) {
            if load.dominant_partition.is_some_and(|dominant| dominant.partition == largest.partition) {
                largest.load = largest.load.at_least(load.window());
            }
        }
        Some(largest)
    }

    /// Whether the copy takes long enough for an earlier answer to be of use.
    pub(crate) fn is_large(&self) -> bool {
        self.replica.bytes >= LARGE_BYTES
    }

    /// The sentences that introduce [`Self::command`].
    pub(crate) fn describe(&self) -> String {
        let Self { partition, broker, .. } = self;
        format!(
            "The largest partition is {}-{partition}, with {} on broker {broker}. By its size, a load of it takes {}. To \
             find the cause without a copy, run this on broker {broker}:",
            self.coordinator.topic(),
            size(self.replica.bytes),
            about(self.load)
        )
    }

    pub(crate) fn command(&self) -> String {
        let log_dir = if self.replica.log_dir.is_empty() { "LOG_DIR" } else { &self.replica.log_dir };
        sanitize(&CommandLine::new("profile").path(log_dir).to_string())
    }
}
