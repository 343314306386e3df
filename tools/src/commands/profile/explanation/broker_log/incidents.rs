//! The messages that say why a load began, or why it may not end:
//!
//! ```text
//! [QuorumController id=1] Fencing broker 1 at epoch 15 because its session has timed out.
//! java.lang.OutOfMemoryError: Java heap space
//! ```
//!
//! Any thread can be the one that finds the heap full, so the second message need not name a coordinator.

use serde::Serialize;

use super::events::numbers;
use super::loads::Outcome;
use super::windows::{ObservedLoad, Window};
use crate::output::text::utc;

/// Other brokers are elected for a fenced broker's partitions within this time.
const FAILOVER_MS_MAX: i64 = 10_000;
/// A window's ends are computed from lines that may have only whole seconds.
const RESOLUTION_MS: i64 = 1000;
/// The texts of an `OutOfMemoryError` for which more heap is no remedy.
const OTHER_MEMORY: [&str; 6] =
    ["buffer memory", "Metaspace", "class space", "native thread", "Map failed", "VM limit"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Incident {
    OutOfMemory { is_heap: bool },
    Fenced { broker: i32 },
}

impl Incident {
    pub(super) fn parse(text: &str) -> Option<Self> {
        // The package tells the error from a JVM option such as `-XX:+ExitOnOutOfMemoryError`.
        if let Some((_, reason)) = text.split_once("java.lang.OutOfMemoryError") {
            return Some(Self::OutOfMemory {
                is_heap: !OTHER_MEMORY.iter().any(|other| reason.contains(other)),
            });
        }
        let [broker] = numbers(text, ["Fencing broker "])?;
        text.contains("session has timed out").then_some(Self::Fenced { broker })
    }
}

/// An incident with its place in the logs. The order is by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoggedIncident {
    pub(super) ms: Option<i64>,
    /// The node that has logged it, if that is known.
    pub(super) node: Option<i32>,
    pub(super) incident: Incident,
}

/// The first `OutOfMemoryError` in a broker's last window that has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OutOfMemory {
    /// The broker that was loading.
    pub(crate) broker: Option<i32>,
    pub(crate) time: Option<String>,
    #[serde(rename = "heap")]
    pub(crate) is_heap: bool,
    /// False if the error is in a file of several nodes, and may be another node's.
    #[serde(rename = "attributed")]
    pub(crate) is_attributed: bool,
    /// Whether every load of that window is known to have succeeded nevertheless.
    #[serde(skip)]
    pub(crate) has_finished: bool,
    /// Whether the broker has restarted since, and has begun another load.
    #[serde(rename = "loadedAgain")]
    pub(crate) has_loaded_again: bool,
}

/// A lost session that was followed by a load.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Fencing {
    pub(crate) time: String,
    /// The broker that was fenced.
    pub(crate) broker: i32,
}

/// The windows and restarts of one broker, and the incidents of all nodes. Each list is sorted by time.
pub(super) struct BrokerHistory<'a> {
    pub(super) broker: Option<i32>,
    pub(super) windows: &'a [Window],
    pub(super) restarts_ms: &'a [i64],
    pub(super) incidents: &'a [LoggedIncident],
}

impl BrokerHistory<'_> {
    fn has_restarted_between(&self, from_ms: i64, to_ms: i64) -> bool {
        let next = self.restarts_ms.partition_point(|ms| *ms <= from_ms);
        self.restarts_ms.get(next).is_some_and(|ms| *ms <= to_ms)
    }

    /// The incidents of a window. An undated window gets the undated ones.
    fn during(&self, window: &Window) -> &[LoggedIncident] {
        let start_ms = window.start_ms.map(|ms| ms - RESOLUTION_MS);
        // Without the elections, a partition that the log does not name may still be loading.
        let is_open_ended = window.lacks_elections
            && self.windows.last().is_some_and(|last| last.start_ms == window.start_ms);
        let length_ms = if is_open_ended { i64::MAX } else { (window.seconds * 1e3) as i64 + RESOLUTION_MS };
        let end_ms = window.start_ms.map(|ms| ms.saturating_add(length_ms));
        let first = self.incidents.partition_point(|logged| logged.ms < start_ms);
        &self.incidents[first..self.incidents.partition_point(|logged| logged.ms <= end_ms)]
    }

    pub(super) fn out_of_memory(&self) -> Option<OutOfMemory> {
        let last_start_ms = self.windows.last()?.start_ms;
        let succeeded = |load: &ObservedLoad| load.outcome == Outcome::Finished && !load.failed;
        let mut incidents = self
            .windows
            .iter()
            .rev()
            .flat_map(|window| self.during(window).iter().map(move |logged| (window, logged)));
        incidents.find_map(|(window, logged)| {
            let Incident::OutOfMemory { is_heap } = logged.incident else { return None };
            let is_attributed = logged.node == self.broker;
            (is_attributed || logged.node.is_none()).then(|| OutOfMemory {
                broker: self.broker,
                time: logged.ms.map(utc),
                is_heap,
                is_attributed,
                has_finished: !window.lacks_elections && window.partitions.iter().all(succeeded),
                has_loaded_again: logged
                    .ms
                    .zip(last_start_ms)
                    .is_some_and(|(from, to)| self.has_restarted_between(from, to)),
            })
        })
    }

    /// The fencings that made this broker load. A fenced broker loads when it is back, however late that is. If it has
    /// restarted by then, the fencing was only the result of its crash.
    pub(super) fn fencings(&self) -> impl Iterator<Item = Fencing> {
        self.incidents.iter().filter_map(|logged| {
            let Incident::Fenced { broker } = logged.incident else { return None };
            let ms = logged.ms?;
            let next = self.windows.partition_point(|window| window.start_ms < Some(ms));
            let start_ms = self.windows.get(next)?.start_ms?;
            let is_related = self.broker == Some(broker) || start_ms - ms <= FAILOVER_MS_MAX;
            (is_related && !self.has_restarted_between(ms, start_ms))
                .then(|| Fencing { time: utc(ms), broker })
        })
    }
}
