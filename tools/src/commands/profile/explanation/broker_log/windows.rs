//! Joins the overlapping loads of a broker into windows, which are the periods in which it was loading any partition.
//! Also finds lockouts, in which a partition stayed unavailable after a failed load.

use std::collections::BTreeMap;

use redrive::internals::ColdSort;
use serde::Serialize;

use super::faults::Faults;
use super::loads::{Load, Outcome, elapsed_ms};
use crate::input::coordinator::Coordinator;
use crate::output::text::utc;

/// Kafka can finish a load before the next election arrives. A gap of up to this length does not end a window.
const GAP_MS_MAX: i64 = 100;
/// Replaces `GAP_MS_MAX` if the log's times have only whole seconds.
const COARSE_GAP_MS_MAX: i64 = 1100;

/// A period in which a broker was loading at least one partition.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Window {
    pub(crate) topic: Coordinator,
    pub(crate) broker: Option<i32>,
    /// The start in the log's own time zone, if its lines have times.
    pub(crate) start: Option<String>,
    #[serde(skip)]
    pub(crate) start_ms: Option<i64>,
    pub(crate) seconds: f64,
    #[serde(flatten)]
    pub(crate) size: Size,
    /// In the order of loading.
    pub(crate) partitions: Vec<ObservedLoad>,
    /// Whether a load lacks its election. The window may then have more partitions, and be longer.
    #[serde(skip)]
    pub(crate) lacks_elections: bool,
}

/// One partition's part of a [`Window`].
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObservedLoad {
    pub(crate) partition: i32,
    #[serde(flatten)]
    pub(crate) size: Size,
    /// The time of the election, from the start of the window.
    pub(crate) start_seconds: f64,
    pub(crate) wait_seconds: f64,
    /// The time to read the log and install the map.
    pub(crate) seconds: f64,
    pub(crate) failed: bool,
    pub(crate) outcome: Outcome,
    /// Whether the load was still pending at the broker's last line.
    #[serde(skip)]
    pub(crate) is_open: bool,
}

/// The size of a load, as the broker logs it: ids for the transaction coordinator, and records for the group
/// coordinator.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Size {
    Ids(u64),
    Records(Option<u64>),
}

impl Size {
    fn of(topic: Coordinator, loads: &[Load]) -> Self {
        let records = loads.iter().filter_map(|load| load.records).reduce(u64::saturating_add);
        topic.choose(Self::Ids(loads.iter().map(|load| u64::from(load.ids)).sum()), Self::Records(records))
    }
}

impl Window {
    /// Whether the broker gave up the last load of some partition, so that the window ended early.
    pub(crate) fn was_interrupted(&self) -> bool {
        let mut last_outcomes = BTreeMap::new();
        for load in &self.partitions {
            last_outcomes.insert(load.partition, load.outcome);
        }
        last_outcomes.values().any(|outcome| *outcome == Outcome::Interrupted)
    }

    /// The loads that never finished.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = &ObservedLoad> {
        self.partitions.iter().filter(|load| load.outcome == Outcome::Unfinished)
    }
}

/// The time from a failed load of the group coordinator to the next one that succeeds on the same broker, or until
/// that broker removes the replica. Another broker's load says nothing about this replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lockout {
    pub(crate) partition: i32,
    pub(crate) broker: Option<i32>,
    /// `None` if the log shows no end.
    pub(crate) seconds: Option<f64>,
    /// Whether it ended with the removal of the replica.
    pub(crate) is_removed: bool,
}

impl Lockout {
    /// Returns the longest lockout. A load that fails after a resignation or a shutdown locks nothing out.
    pub(crate) fn longest(windows: &[Window], faults: &Faults) -> Option<Self> {
        // For each replica whose last load failed: its lockout, and the start of that lockout in seconds.
        let mut open = BTreeMap::new();
        let mut ended = Vec::new();
        for window in windows {
            for load in &window.partitions {
                if !load.outcome.has_run_to_end() {
                    continue;
                }
                let partition = load.partition;
                let start = window.start_ms.map(|ms| ms as f64 / 1e3 + load.start_seconds);
                let broker = window.broker;
                let removal = faults.removal_ms(broker, partition).map(|ms| ms as f64 / 1e3);
                let until_removal = removal.zip(start).map(|(end, start)| end - start).filter(|it| *it > 0.0);
                let is_removed = until_removal.is_some();

                // A load after the removal is that of another replica.
                let replica = (partition, broker, is_removed);
                if load.failed {
                    open.entry(replica)
                        .or_insert((Self { partition, broker, seconds: until_removal, is_removed }, start));
                } else if let Some((lockout, since)) = open.remove(&replica) {
                    let seconds = start
                        .zip(since)
                        .map(|(start, since)| start - since + load.wait_seconds + load.seconds);
                    ended.push(Self { seconds, is_removed: false, ..lockout });
                }
            }
        }

        // A lockout without an end counts as the longest.
        let length = |lockout: &Self| lockout.seconds.unwrap_or(f64::INFINITY);
        ended
            .into_iter()
            .chain(open.into_values().map(|(lockout, _)| lockout))
            .max_by(|a, b| length(a).total_cmp(&length(b)))
    }
}

/// Returns the windows of one broker, by start time.
pub(super) fn windows(topic: Coordinator, broker: Option<i32>, mut loads: Vec<Load>) -> Vec<Window> {
    loads.cold_sort_by_key(|load| load.start.map(|start| start.ms));
    // The latest end of any load so far. `chunk_by_mut` visits the pairs of neighbours in order, and so keeps it
    // current.
    let mut end_ms = i64::MIN;
    let is_same_window = |a: &Load, b: &Load| match (a.start, b.start) {
        (Some(a_start), Some(b_start)) => {
            end_ms = end_ms.max(a_start.ms + a.total_ms);
            let gap_ms_max = if b_start.is_coarse { COARSE_GAP_MS_MAX } else { GAP_MS_MAX };
            b_start.ms <= end_ms + gap_ms_max
        }
        // Without times, a long wait in the queue shows that a load followed the previous one.
        (None, None) => a.partition != b.partition && b.wait_ms >= a.total_ms / 2,
        _ => false,
    };
    loads.chunk_by_mut(is_same_window).map(|loads| window(topic, broker, loads)).collect()
}

/// Builds one window from overlapping loads, which are sorted by start time.
fn window(topic: Coordinator, broker: Option<i32>, loads: &mut [Load]) -> Window {
    let start = loads[0].start;
    // `delay` is the time from the window's start to a load's election. Loads are sorted by when they left the queue.
    let delay = |load: &Load| elapsed_ms(start, load.start);
    loads.cold_sort_by_key(|load| (delay(load) + load.wait_ms, delay(load) + load.total_ms));

    let seconds = |ms: i64| ms as f64 / 1e3;
    let observed = |load: &Load| ObservedLoad {
        partition: load.partition,
        size: Size::of(topic, &[*load]),
        start_seconds: seconds(delay(load)),
        wait_seconds: seconds(load.wait_ms),
        seconds: seconds(load.total_ms - load.wait_ms),
        failed: load.failed,
        outcome: load.outcome,
        is_open: load.is_open,
    };
    Window {
        topic,
        broker,
        start: start.map(|start| utc(start.ms)),
        start_ms: start.map(|start| start.ms),
        seconds: seconds(loads.iter().map(|load| delay(load) + load.total_ms).max().unwrap_or(0)),
        size: Size::of(topic, loads),
        partitions: loads.iter().map(observed).collect(),
        lacks_elections: loads.iter().any(|load| !load.has_election),
    }
}

/// Returns up to `count` windows, longest first.
pub(crate) fn longest(windows: &[Window], count: usize) -> Vec<&Window> {
    let mut longest: Vec<_> = windows.iter().collect();
    longest.cold_sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    longest.truncate(count);
    longest
}
