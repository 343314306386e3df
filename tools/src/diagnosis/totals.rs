//! The figures of a load: their sums over the partitions, and the times of each partition's phases.

use std::time::Duration;

use redrive::replay::{self, Loaded, StateCounts};
use serde::Serialize;

use crate::output::json::seconds;

/// Sums over the loaded partitions.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// The number of partitions that were loaded.
    pub(crate) loaded: usize,
    /// The number of partitions that failed to load. They do not count in the other fields.
    pub(crate) refused: usize,
    pub(crate) bytes: u64,
    pub(crate) batches: u64,
    pub(crate) records: u64,
    pub(crate) ids: u64,
    pub(crate) tombstones: u64,
    pub(crate) unknown_records: u64,
    pub(crate) control_batches: u64,
    /// The values that are readable, but not as Kafka writes them.
    pub(crate) odd_values: u64,
    /// The number of offset gaps between batches, as compaction leaves them.
    pub(crate) gaps: u64,
    /// The total number of offsets missing in those gaps.
    pub(crate) gap_offsets: u64,
    /// The number of ids in each of the eight states, in the order of their codes.
    pub(crate) by_state: Vec<(&'static str, u64)>,
}

impl Totals {
    pub(crate) fn of(loaded: &Loaded) -> Self {
        let mut totals = Self { by_state: named(&StateCounts::default()), ..Self::default() };
        for outcome in &loaded.partitions {
            let Some(stats) = outcome.stats() else {
                totals.refused += 1;
                continue;
            };
            totals.loaded += 1;
            totals.bytes += stats.bytes;
            totals.batches += stats.batches;
            totals.records += stats.records;
            totals.ids += stats.by_state.total() as u64;
            totals.tombstones += stats.tombstones;
            totals.unknown_records += stats.unknown_records;
            totals.control_batches += stats.control_batches;
            totals.odd_values += stats.odd_values;
            totals.gaps += stats.gaps;
            totals.gap_offsets += stats.gap_offsets;
            for ((_, total), (_, ids)) in totals.by_state.iter_mut().zip(stats.by_state.iter()) {
                *total += ids;
            }
        }
        totals
    }

    /// Ids in a state.
    pub(crate) fn count(&self, state: &str) -> u64 {
        self.by_state.iter().find(|(name, _)| *name == state).map_or(0, |(_, ids)| *ids)
    }

    /// Ids in PrepareCommit or PrepareAbort.
    pub(crate) fn pending_completion(&self) -> u64 {
        self.count("PrepareCommit") + self.count("PrepareAbort")
    }
}

/// The number of ids in each state, with the name of the state.
pub(crate) fn named(counts: &StateCounts) -> Vec<(&'static str, u64)> {
    counts.iter().map(|(state, ids)| (state.name(), ids)).collect()
}

/// The time of each phase of one partition's load. If several threads worked on it, `scan` and `index` are sums over
/// the threads.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Phases {
    #[serde(serialize_with = "seconds")]
    pub(crate) open: Duration,
    #[serde(serialize_with = "seconds")]
    pub(crate) scan: Duration,
    #[serde(serialize_with = "seconds")]
    pub(crate) index: Duration,
    #[serde(serialize_with = "seconds")]
    pub(crate) finish: Duration,
    #[serde(serialize_with = "seconds")]
    pub(crate) publish: Duration,
    /// The decoding that follows the publication of the map.
    #[serde(serialize_with = "seconds")]
    pub(crate) decode: Duration,
}

impl Phases {
    pub(crate) fn new(phases: &replay::Phases, decode: Duration) -> Self {
        let &replay::Phases { open, scan, index, finish, publish, .. } = phases;
        Self { open, scan, index, finish, publish, decode }
    }
}
