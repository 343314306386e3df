//! What the sizes of a live cluster's partitions show before any copy: the largest one, its load, and the next step.
//!
//! A live `profile` first prints the largest partition if it has at least 50 MB, with its leader, the modelled time of
//! its load, and the command for that broker's log directory. If the copy fails, it prints the largest partition
//! whatever its size, and exits with 3. With JSON output, these lines go to standard error.

use super::verdict::{about, time};
use crate::cluster::StoredReplica;
use crate::diagnosis::loading::{LARGE_BYTES, LoadProgress, SurveyResult, TimeRange};
use crate::input::coordinator::Coordinator;
use crate::output::shell::CommandLine;
use crate::output::text::{sanitize, size};

/// The largest partition of the coordinators' topics, on its leader.
pub(crate) struct LargestPartition {
    coordinator: Coordinator,
    partition: i32,
    broker: i32,
    replica: StoredReplica,
    /// The time for a whole load of it, on a machine that is not overloaded.
    load: TimeRange,
    /// Whether its coordinator is loading now. A range would then be taken for the time left.
    is_loading: bool,
}

impl LargestPartition {
    /// Returns `None` if no broker has told its sizes. `loads` are in progress.
    pub(crate) fn find(survey: &SurveyResult, loads: &[LoadProgress]) -> Option<Self> {
        let candidates = survey.sizes.iter().filter_map(|(&(broker, coordinator), sizes)| {
            let (partition, replica) = sizes.largest()?;
            let seconds = sizes.seconds(partition)?;
            let load = sizes.assumed_pace(coordinator).map(|pace| pace * seconds);
            let is_loading = loads.iter().any(|load| load.coordinator == coordinator);
            Some(Self { coordinator, partition, broker, replica: replica.clone(), load, is_loading })
        });
        candidates.max_by_key(|candidate| candidate.replica.bytes)
    }

    /// Whether the copy takes long enough for an earlier answer to be of use.
    pub(crate) fn is_large(&self) -> bool {
        self.replica.bytes >= LARGE_BYTES
    }

    /// The sentences that introduce [`Self::command`].
    pub(crate) fn describe(&self) -> String {
        let Self { partition, broker, .. } = self;
        let least = time(self.load.low_seconds);
        let load = match self.is_loading {
            true => format!("a whole load of it takes an idle machine {least} or more"),
            false => format!("a load of it takes {}", about(self.load)),
        };
        format!(
            "The largest partition is {}-{partition}, with {} on broker {broker}. By its size, {load}. To \
             find the cause without a copy, run this on broker {broker}:",
            self.coordinator.topic(),
            size(self.replica.bytes),
        )
    }

    pub(crate) fn command(&self) -> String {
        let log_dir = if self.replica.log_dir.is_empty() { "LOG_DIR" } else { &self.replica.log_dir };
        sanitize(&CommandLine::new("profile").path(log_dir).to_string())
    }
}
