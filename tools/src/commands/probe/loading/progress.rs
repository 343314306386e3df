//! The state of a load that has not ended, and the time that it has left.
//!
//! A model gives each partition a *modelled time* from its records or bytes, which serves as its size. The *pace* is
//! the real time per unit of that size. It is assumed at first, and then measured as partitions finish.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;

use super::pace::{Sample, TimeRange, pace};
use crate::input::coordinator::Coordinator;
use crate::output::text::duration;

/// Why an operator should wait.
pub(crate) const RESTART_WARNING: &str = "A restart or a leader election begins the load again.";

/// The rate that turns a partition's bytes into a modelled time, if its records have not been counted.
const BYTES_PER_SECOND: f64 = 50e6;
/// The time for an empty partition.
const PARTITION_SECONDS: f64 = 0.001;
/// The real time for each modelled second, before any load has finished. A load often follows a restart, and then
/// shares the cores with the rest of the startup.
const PACE_OF_MODEL: TimeRange = TimeRange { seconds: 1.5, low_seconds: 0.5, high_seconds: 8.0 };
/// Replaces `PACE_OF_MODEL` if the time is modelled from bytes alone.
const PACE_OF_BYTES: TimeRange = TimeRange { seconds: 1.5, low_seconds: 0.3, high_seconds: 10.0 };
/// However long the current partition has taken, this share of its expected time counts as left.
const SHARE_LEFT_MIN: f64 = 0.1;
/// A load is stalled if its current partition has taken over `STALLED_SECONDS`, and also over `STALLED_FACTOR` times
/// its longest expected time.
const STALLED_SECONDS: f64 = 60.0;
const STALLED_FACTOR: f64 = 3.0;

/// One coordinator of one broker, which is loading its partitions in turn.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenLoad {
    pub(crate) coordinator: Coordinator,
    pub(crate) broker: Option<i32>,
    /// The partitions that the coordinator serves.
    pub(crate) ready: BTreeSet<i32>,
    /// The partitions that are being loaded, or are in the queue.
    pub(crate) pending: BTreeSet<i32>,
    /// Whether the queue may have more partitions, so that no time left can be given.
    pub(crate) has_unknown_queue: bool,
    /// The loads whose time is known, oldest first.
    pub(crate) finished: Vec<FinishedLoad>,
    /// The time since a partition last became ready, as far as it was observed.
    pub(crate) current_seconds: f64,
    pub(crate) age: Age,
    /// The size of each partition for which it is known.
    pub(crate) bytes: BTreeMap<i32, u64>,
    /// The time that the uncalibrated model gives each partition whose records were counted.
    pub(crate) modelled_seconds: BTreeMap<i32, f64>,
}

/// Partitions that became ready together, and the time since the ones before them.
#[derive(Clone, Debug)]
pub(crate) struct FinishedLoad {
    pub(crate) partitions: Vec<i32>,
    pub(crate) seconds: f64,
}

/// For how long a load has been running. A broker log has its start, but no response of a broker does.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Age {
    pub(crate) min_seconds: f64,
    pub(crate) max_seconds: Option<f64>,
}

/// The figures of an [`OpenLoad`], in their JSON form.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LoadProgress {
    #[serde(rename = "topic")]
    pub(crate) coordinator: Coordinator,
    pub(crate) broker: Option<i32>,
    pub(crate) partitions: u64,
    pub(crate) partitions_ready: u64,
    /// `None` if a partition's size is unknown. The time left then assumes that all are equally large.
    pub(crate) bytes: Option<u64>,
    pub(crate) bytes_ready: Option<u64>,
    pub(crate) elapsed: Age,
    /// `None` if the queue is unknown, or if there is neither a size nor the time of a finished load.
    pub(crate) left: Option<TimeRange>,
    /// The time since a partition last became ready, if that is far longer than expected.
    pub(crate) stalled_seconds: Option<f64>,
}

/// The best measure of the partitions' sizes that is known for all of them.
#[derive(Clone, Copy)]
enum Measure {
    Model,
    Bytes,
    Count,
}

impl OpenLoad {
    pub(crate) fn progress(&self) -> LoadProgress {
        let bytes_ready = self.total_bytes(&self.ready);
        let bytes_pending = self.total_bytes(&self.pending);
        let bytes = bytes_ready.zip(bytes_pending).map(|(ready, pending)| ready.saturating_add(pending));
        let forecast = if self.has_unknown_queue { None } else { self.forecast() };
        let is_stalled = forecast.as_ref().is_some_and(|forecast| forecast.is_stalled);
        LoadProgress {
            coordinator: self.coordinator,
            broker: self.broker,
            partitions: (self.ready.len() + self.pending.len()) as u64,
            partitions_ready: self.ready.len() as u64,
            bytes,
            bytes_ready: bytes.and(bytes_ready),
            elapsed: self.age,
            left: forecast.map(|forecast| forecast.left),
            stalled_seconds: is_stalled.then_some(self.current_seconds),
        }
    }

    fn total_bytes(&self, partitions: &BTreeSet<i32>) -> Option<u64> {
        partitions.iter().try_fold(0, |sum: u64, number| Some(sum.saturating_add(*self.bytes.get(number)?)))
    }

    fn measure(&self) -> Measure {
        let finished = self.finished.iter().flat_map(|load| &load.partitions);
        let mut partitions = finished.chain(&self.pending);
        if partitions.clone().all(|number| self.modelled_seconds.contains_key(number)) {
            Measure::Model
        } else if partitions.all(|number| self.bytes.contains_key(number)) {
            Measure::Bytes
        } else {
            Measure::Count
        }
    }

    fn forecast(&self) -> Option<Forecast> {
        let measure = self.measure();
        let size = |number: &i32| match measure {
            Measure::Model => self.modelled_seconds[number],
            Measure::Bytes => PARTITION_SECONDS + self.bytes[number] as f64 / BYTES_PER_SECOND,
            Measure::Count => 1.0,
        };
        let assumed = match measure {
            Measure::Model => Some(PACE_OF_MODEL),
            Measure::Bytes => Some(PACE_OF_BYTES),
            Measure::Count => None,
        };
        let sample = |load: &FinishedLoad| Sample {
            size: load.partitions.iter().map(size).sum(),
            seconds: load.seconds,
        };
        let mut samples: Vec<_> = self.finished.iter().map(sample).collect();

        // A coordinator does not say which partition it is reading, so the current one may be the largest.
        let size_left: f64 = self.pending.iter().map(size).sum();
        let largest = self.pending.iter().map(size).fold(0.0, f64::max);
        let time_left = |pace: f64| {
            let spent = self.current_seconds.min((1.0 - SHARE_LEFT_MIN) * pace * largest);
            pace * size_left - spent
        };
        // `loads` is the number of loads that have warmed the JVM up. There can be more samples than ready partitions,
        // because a partition that was timed can be pending again.
        let loads = self.ready.len().max(samples.len());
        let expected = pace(&samples, loads, size_left, assumed)?;
        let mut left = expected.map(time_left);

        // A partition that is overdue may be an exception, or the first of many slow ones. The range covers both.
        let overdue_factor = self.current_seconds / (expected.high_seconds * largest);
        if overdue_factor > 1.0 {
            samples.push(Sample { size: largest, seconds: self.current_seconds });
            left = pace(&samples, loads + 1, size_left, assumed)?.map(time_left).including(left);
            left.high_seconds += self.current_seconds;
        }
        let is_stalled = overdue_factor > STALLED_FACTOR && self.current_seconds > STALLED_SECONDS;
        Some(Forecast { left, is_stalled })
    }
}

struct Forecast {
    left: TimeRange,
    is_stalled: bool,
}

impl LoadProgress {
    /// The estimated time left, as a key for sorting loads. An unknown time counts as infinite.
    pub(crate) fn seconds_left(&self) -> f64 {
        self.left.map_or(f64::INFINITY, |left| left.seconds)
    }

    /// Says which coordinator is loading on which broker.
    pub(crate) fn headline(&self) -> String {
        let place = self.broker.map(|id| format!(" on broker {id}")).unwrap_or_default();
        format!("The {} coordinator{place} is loading now", self.coordinator.name())
    }

    /// The estimate and its range in whole seconds, such as `42 s` and `25 s to 1 min 11 s`.
    pub(crate) fn rounded_time_left(&self) -> Option<(String, String)> {
        let left = self.left?;
        let text = |seconds: f64| match seconds as u64 {
            0 => "0 s".to_owned(),
            whole => duration(Duration::from_secs(whole)),
        };
        let range = format!("{} to {}", text(left.low_seconds.round()), text(left.high_seconds.ceil()));
        Some((text(left.seconds.round().max(1.0)), range))
    }

    /// A clause with the time left, or with the reason why it is unknown.
    pub(crate) fn time_left(&self) -> String {
        let Some((estimate, range)) = self.rounded_time_left() else {
            return "the time left is not known yet".to_owned();
        };
        let assumption = if self.bytes.is_some() { "" } else { " if the partitions are equally large" };
        format!("about {estimate} left ({range}){assumption}")
    }
}
