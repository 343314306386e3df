//! Decides what the broker logs cover: which brokers, which period, and whether each load has its election and its end.
//!
//! A log may be a tail, a search result or a cut export, so the absence of a line proves nothing. A verdict,
//! `loadsInProgress` and `--max-window` may claim only what [`LogCoverage`] grants.
//!
//! A broker logs nothing while it reads a partition, so a load that began before the log is invisible until it ends.
//! Only two things rule out such a load: the coordinator's startup, and the end of a load that was queued after it.
//!
//! A pass needs one of these for each broker and coordinator:
//!
//! - The coordinator's "Starting up" line.
//! - A finished load, because it was queued after any earlier one. Kafka 4's group coordinator loads partitions that
//!   are elected together in any order. So if the log begins among the elections, its load must be elected at least 5 s
//!   after the last of those.
//!
//! A log *begins among the elections* if its first election is within 5 s of the broker's first line, and follows
//! neither a startup nor a change of leaders ("Removed fetcher for partitions" or "Transitioning … to local leaders").
//! A quiet broker's rotated file that begins with such a change can pass. This assumes that the loads of one change do
//! not all overtake a load of the change before it.
//!
//! If the broker resigned or restarted before that evidence, the covered period begins only there. With any of the
//! following gaps, the longest window is "at least" its length, `--max-window` fails, and the verdict says which input
//! to give instead.
//!
//! | `gaps` in JSON | the logs have |
//! |---|---|
//! | `start` | nothing that rules out a load from before a broker's first line, as in a tail that begins among the elections |
//! | `brokers` | lines of a broker, but neither a startup nor a load of this coordinator on it; an idle broker looks the same as one in the middle of a long load |
//! | `otherCoordinator` | no load of the other coordinator, although it has given up partitions or is missing from a startup, or the log begins among the transaction coordinator's elections, which follow the group coordinator's; this applies only without `--coordinator`, a directory or a cluster |
//! | `finishedWindows` | only windows that a resignation or a shutdown ended before all their partitions had loaded |
//! | `elections` | a load without its election, or an election or unload without its load, as after `tail`, `grep` or a rotation during the load |
//! | `ends` | an `unfinished` load |
//! | `completions` | a load of transactions without "Completed loading" |
//! | `dates` | a load without a date |
//! | `unparsedLines` | a line about a load that cannot be parsed |
//! | `pages` | an export that says it was cut: by its total, a token for the next page, a failed search or Grafana's line limit; the exit status is 3 |
//!
//! In a file of several nodes, each is covered up to its own last line, and a start or shutdown counts only for the
//! node that it names.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::loads::{Load, Outcome};
use super::time::Period;
use super::windows::Window;
use crate::input::coordinator::Coordinator;
use crate::output::text::utc;

/// Elections that follow each other within this time are one burst. Kafka 4 queues the group coordinator's loads from
/// several threads, so those of one burst run in any order. On a busy broker, queueing one has taken 0.7 s.
const BURST_PAUSE_MS: i64 = 5000;

/// A part that the logs visibly lack. With any, the observed windows are only lower bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Gap {
    /// An export says that it was cut.
    Pages,
    /// Nothing rules out a load that began before a broker's first line.
    Start,
    /// A broker has lines, but neither a startup nor a load of this coordinator.
    Brokers,
    /// The verdict is on both coordinators, and the logs visibly lack the loads of the other one.
    OtherCoordinator,
    /// Every window was interrupted, so none shows how long its partitions take.
    FinishedWindows,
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
    /// The other brokers that have written a line.
    #[serde(skip)]
    pub(crate) uncovered: BTreeSet<i32>,
    /// Whether this coordinator was visibly at work on one of the `uncovered` brokers, or that broker's log was cut
    /// where its elections would be.
    #[serde(skip)]
    has_uncovered_activity: bool,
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
    /// Whether the broker's first line is in a burst of elections, whose beginning may have been cut off.
    pub(crate) begins_with_election: bool,
}

/// What the logs have of one coordinator on one broker.
pub(super) struct BrokerEvidence<'a> {
    pub(super) coordinator: Coordinator,
    pub(super) broker: Option<i32>,
    /// The period of the broker's lines in each file.
    pub(super) files: Vec<Period>,
    pub(super) loads: &'a [Load],
    /// The time and the partition of each unload.
    pub(super) unloads: &'a [(i64, i32)],
    /// The times of the elections of both coordinators.
    pub(super) elections_ms: &'a BTreeSet<i64>,
    /// When the broker first began to apply a change of leaders.
    pub(super) leader_change_ms: Option<i64>,
    /// Whether the loads of one [burst](BURST_PAUSE_MS) can run in another order than their elections.
    pub(super) may_reorder_loads: bool,
    /// Whether Kafka 3.x has announced an election for a partition that has no line about a load.
    pub(super) has_election_without_load: bool,
    /// The time of the coordinator's first startup.
    pub(super) startup_ms: Option<i64>,
    /// Whether the logs have a startup of either coordinator. A broker always starts both.
    pub(super) has_any_startup: bool,
    pub(super) has_resignation: bool,
    /// The time of its first resignation, shutdown or restart.
    pub(super) interruption_ms: Option<i64>,
}

impl BrokerEvidence<'_> {
    /// The period from the broker's first line to its last.
    fn lines(&self) -> Option<Period> {
        self.files.iter().copied().reduce(Period::joined)
    }

    /// The time of the last election of the burst in which the log begins, if it begins in one.
    fn opening_burst_end_ms(&self) -> Option<i64> {
        // A quiet broker's file begins just before its elections, but has the change of leaders that caused them.
        // Lines with equal times may be in any order.
        let first_election_ms = *self.elections_ms.first()?;
        if self.leader_change_ms.is_some_and(|ms| ms < first_election_ms) {
            return None;
        }

        let first_line_ms = self.lines()?.start_ms;
        let mut end_ms = None;
        for &election_ms in self.elections_ms {
            let follows_startup = self.startup_ms.is_some_and(|ms| ms <= election_ms);
            let pause_ms = election_ms - end_ms.unwrap_or(first_line_ms);
            if follows_startup || pause_ms >= BURST_PAUSE_MS {
                break;
            }
            end_ms = Some(election_ms);
        }
        end_ms
    }

    /// The time from which the logs would show any load: the startup, or the election of a load that has finished. A
    /// load of the opening burst does not count if it may have overtaken one whose election was cut off.
    fn proven_from_ms(&self) -> Option<i64> {
        let earliest_ms = match self.opening_burst_end_ms() {
            Some(ms) if self.may_reorder_loads => ms + BURST_PAUSE_MS,
            _ => i64::MIN,
        };
        let finished = self.loads.iter().filter(|load| load.outcome.has_run_to_end());
        let elections_ms = finished.filter_map(|load| Some(load.start?.ms));
        elections_ms.filter(|ms| *ms >= earliest_ms).chain(self.startup_ms).min()
    }

    /// Whether a load that began before the log may have stopped by `ms`, without a line about its end.
    fn is_interrupted_by(&self, ms: i64) -> bool {
        self.interruption_ms.is_some_and(|interruption_ms| interruption_ms <= ms)
    }

    /// See [`Gap::Start`].
    fn lacks_start(&self) -> bool {
        // Such loads have gaps of their own, which say more.
        if self.loads.iter().any(|load| !load.has_election || load.start.is_none()) {
            return false;
        }
        let begins_in_burst = self.opening_burst_end_ms().is_some();
        match self.proven_from_ms() {
            Some(ms) => begins_in_burst && self.is_interrupted_by(ms),
            // An unfinished load is already a gap, and its end will supply the proof.
            None => begins_in_burst || self.loads.iter().all(|load| load.outcome != Outcome::Unfinished),
        }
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
        let lines = self.lines()?;
        let first_election_ms = self.loads.iter().filter_map(|load| Some(load.start?.ms)).min();
        let from_ms = self.proven_from_ms().or(first_election_ms)?;

        // The earlier lines would have the end of a load that began before the log, unless that load was interrupted.
        let start_ms = if self.is_interrupted_by(from_ms) { from_ms } else { lines.start_ms };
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
        self.gaps.extend(evidence.has_election_without_load.then_some(Gap::Elections));
        if evidence.loads.is_empty() && evidence.startup_ms.is_none() {
            self.uncovered.extend(evidence.broker);
            self.has_uncovered_activity |=
                evidence.has_any_startup || evidence.has_resignation || !evidence.unloads.is_empty();
            // Kafka elects the group coordinator first, so a cut in a burst can remove all of its elections.
            self.has_uncovered_activity |=
                evidence.coordinator == Coordinator::Group && evidence.opening_burst_end_ms().is_some();
            return;
        }

        self.gaps.extend(evidence.lacks_start().then_some(Gap::Start));
        self.gaps.extend(evidence.lacks_a_whole_load().then_some(Gap::Elections));
        for load in evidence.loads {
            self.gaps.extend((!load.has_election).then_some(Gap::Elections));
            self.gaps.extend((load.outcome == Outcome::Unfinished).then_some(Gap::Ends));
            self.gaps.extend(load.lacks_completion.then_some(Gap::Completions));
            self.gaps.extend(load.start.is_none().then_some(Gap::Dates));
            self.has_load_ends |= load.outcome.has_run_to_end();
        }

        let period = evidence.period();
        self.brokers.push(CoveredBroker {
            broker: evidence.broker,
            start: period.map(|period| utc(period.start_ms)),
            end: period.map(|period| utc(period.end_ms)),
            period,
            begins_with_election: evidence.opening_burst_end_ms().is_some(),
            seconds_between_files: evidence.seconds_between_files(),
            partitions: evidence.loads.iter().map(|load| load.partition).collect(),
        });
    }

    /// Adds the gaps that depend on all brokers, given their `windows`.
    pub(super) fn finish(&mut self, windows: &[Window]) {
        // Logs without any load give no figure that could be too low.
        if windows.is_empty() {
            return;
        }
        self.gaps.extend((!self.uncovered.is_empty()).then_some(Gap::Brokers));
        self.gaps.extend(windows.iter().all(Window::was_interrupted).then_some(Gap::FinishedWindows));
    }

    /// Records that this coordinator's verdict must also answer for the `other` one, if the logs have no load of that.
    pub(crate) fn answer_for(&mut self, other: &Self) {
        let is_visibly_missing = other.has_uncovered_activity
            || other.gaps.contains(&Gap::Elections)
            || other.gaps.contains(&Gap::Start);
        if self.has_loads() && !other.has_loads() && is_visibly_missing {
            self.gaps.insert(Gap::OtherCoordinator);
        }
    }

    fn has_loads(&self) -> bool {
        self.brokers.iter().any(|covered| !covered.partitions.is_empty())
    }

    /// Whether the logs have each load from its election to its end. Only then can they confirm a limit.
    pub(crate) fn is_complete(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Whether a load may be missing altogether. One that only lacks its end is known.
    pub(crate) fn may_hide_loads(&self) -> bool {
        self.gaps.iter().any(|gap| !matches!(gap, Gap::Ends | Gap::FinishedWindows))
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
