//! Decides what the broker logs cover: which brokers, which period, and whether each load has its election and its end.
//!
//! A log may be a tail, a search result or a cut export, so the absence of a line proves nothing. A verdict,
//! `loadsInProgress` and `--max-window` may claim only what [`LogCoverage`] grants.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::loads::{Load, Outcome};
use super::time::Period;
use crate::output::text::utc;

/// A part that the logs visibly lack. With any, the observed windows are only lower bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Gap {
    /// An export says that it was cut.
    Pages,
    /// A load lacks its election, so other partitions may have been elected with it.
    Elections,
    /// A load is [unfinished](Outcome::Unfinished).
    Ends,
    /// A load of transactions lacks the line that ends the installation of its ids.
    Completions,
    /// A load has no date, so its window and the period are unknown.
    Dates,
    /// A line about a load could not be parsed.
    UnparsedLines,
}

/// What the broker logs cover of one coordinator.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LogCoverage {
    /// The brokers for which the logs have a load or a startup of this coordinator.
    pub(crate) brokers: Vec<CoveredBroker>,
    /// The other brokers that the logs name.
    #[serde(skip)]
    pub(crate) uncovered: BTreeSet<i32>,
    pub(crate) gaps: BTreeSet<Gap>,
    /// Whether the logs have a line about the end of any load. If not, a filter may have removed those lines.
    pub(crate) has_load_ends: bool,
    /// What an export says that it lacks.
    #[serde(skip)]
    pub(crate) shortfall: Option<String>,
    /// The time of the last line of each broker that has not exited, whether it is covered or not.
    #[serde(skip)]
    pub(crate) last_line_ms: BTreeMap<Option<i32>, i64>,
}

/// The period in which the logs show a broker's loads. Its times are in the log's own zone.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CoveredBroker {
    pub(crate) broker: Option<i32>,
    start: Option<String>,
    end: Option<String>,
    #[serde(skip)]
    pub(crate) period: Option<Period>,
    /// The longest time between two files. The broker may have been quiet then, or a file may be missing.
    pub(crate) seconds_between_files: f64,
    /// The partitions that have a load. A log does not say how many a broker leads.
    pub(crate) partitions: BTreeSet<i32>,
    /// Whether the broker's first line is an election. A search for all lines about loads begins so, but so does a tail
    /// that has lost the elections just before it.
    pub(crate) begins_with_election: bool,
}

/// What the logs have of one coordinator on one broker.
pub(super) struct BrokerEvidence<'a> {
    pub(super) broker: Option<i32>,
    /// The period of the broker's lines in each file.
    pub(super) files: Vec<Period>,
    pub(super) loads: &'a [Load],
    /// The time and the partition of each unload.
    pub(super) unloads: &'a [(i64, i32)],
    /// The time of the coordinator's first startup.
    pub(super) startup_ms: Option<i64>,
    /// The time of its first resignation, shutdown or restart.
    pub(super) interruption_ms: Option<i64>,
}

impl BrokerEvidence<'_> {
    fn begins_with_election(&self) -> bool {
        let first_line_ms = self.files.iter().map(|file| file.start_ms).min();
        self.loads
            .iter()
            .any(|load| load.has_election && load.start.is_some_and(|start| Some(start.ms) <= first_line_ms))
    }

    /// Whether a partition was unloaded after a startup, although the logs have no load of it before that.
    fn lacks_a_whole_load(&self) -> bool {
        let Some(startup_ms) = self.startup_ms else { return false };
        let starts: BTreeSet<_> =
            self.loads.iter().filter_map(|load| Some((load.partition, load.start?.ms))).collect();
        let mut later = self.unloads.iter().filter(|(ms, _)| *ms > startup_ms);
        later.any(|&(ms, partition)| starts.range((partition, i64::MIN)..=(partition, ms)).next().is_none())
    }

    fn period(&self) -> Option<Period> {
        let lines = self.files.iter().copied().reduce(Period::joined)?;
        let elections = self.loads.iter().filter_map(|load| Some(load.start?.ms));
        let first_ms = elections.chain(self.startup_ms).min()?;

        // A load that began before the log ends before any later one, unless it was interrupted. So the lines before an
        // interruption prove nothing.
        let may_hide_load = self.interruption_ms.is_some_and(|ms| ms <= first_ms);
        let start_ms = if may_hide_load { first_ms } else { lines.start_ms };
        Some(Period { start_ms, ..lines })
    }

    fn seconds_between_files(&self) -> f64 {
        let mut files = self.files.clone();
        files.cold_sort_by_key(|file| file.start_ms);
        let mut reached_ms = files.first().map_or(0, |file| file.end_ms);
        let mut longest_ms = 0;
        for file in files {
            longest_ms = longest_ms.max(file.start_ms - reached_ms);
            reached_ms = reached_ms.max(file.end_ms);
        }
        longest_ms as f64 / 1e3
    }
}

impl LogCoverage {
    pub(super) fn add(&mut self, evidence: &BrokerEvidence<'_>) {
        // A broker logs nothing while it reads a partition, so its other lines do not show that no load is running.
        if evidence.loads.is_empty() && evidence.startup_ms.is_none() {
            self.uncovered.extend(evidence.broker);
            return;
        }
        self.gaps.extend(evidence.lacks_a_whole_load().then_some(Gap::Elections));
        for load in evidence.loads {
            self.gaps.extend((!load.has_election).then_some(Gap::Elections));
            self.gaps.extend((load.outcome == Outcome::Unfinished).then_some(Gap::Ends));
            self.gaps.extend(load.lacks_completion.then_some(Gap::Completions));
            self.gaps.extend(load.start.is_none().then_some(Gap::Dates));
            self.has_load_ends |= matches!(load.outcome, Outcome::Finished | Outcome::Ignored);
        }

        let period = evidence.period();
        self.brokers.push(CoveredBroker {
            broker: evidence.broker,
            start: period.map(|period| utc(period.start_ms)),
            end: period.map(|period| utc(period.end_ms)),
            period,
            begins_with_election: evidence.begins_with_election(),
            seconds_between_files: evidence.seconds_between_files(),
            partitions: evidence.loads.iter().map(|load| load.partition).collect(),
        });
    }

    /// Whether the logs have each load from its election to its end. Only then can they confirm a limit.
    pub(crate) fn is_complete(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Whether a load may be missing altogether. One that only lacks its end is known.
    pub(crate) fn may_hide_loads(&self) -> bool {
        self.gaps.iter().any(|gap| *gap != Gap::Ends)
    }

    /// Whether the logs would show any load that is running now, on each broker that they name. `is_recent` takes the
    /// time of a broker's last line.
    pub(crate) fn shows_the_present(&self, is_recent: impl Fn(i64) -> bool) -> bool {
        // A filter can leave the line about a startup, and remove all about its loads.
        let is_covered = |broker| {
            self.brokers.iter().any(|covered| covered.broker == broker && !covered.partitions.is_empty())
        };
        let are_current = self.last_line_ms.iter().all(|(broker, ms)| is_covered(*broker) && is_recent(*ms));
        !self.may_hide_loads() && !self.last_line_ms.is_empty() && are_current
    }
}
