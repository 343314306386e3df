//! The state of a load that has not ended, and the time that it has left.
//!
//! A model gives each partition a *modelled time* from its records or bytes, which serves as its size. The *pace* is
//! the real time per unit of that size. It is assumed at first, and then measured as partitions finish. Without sizes there
//! is no time left, because one partition can take longer than all others together.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use super::pace::{Remaining, Sample, TimeRange, pace};
use super::sizes::Sizes;
use crate::input::coordinator::Coordinator;
use crate::output::text::{duration, size};

/// Why an operator should wait.
pub(crate) const RESTART_WARNING: &str = "A restart or a leader election begins the load again.";

/// How fast the current partition's time counts down. The longer it takes, the likelier a slow broker is, so the upper
/// end falls at half speed.
const COUNTDOWN: TimeRange = TimeRange { seconds: 1.0, low_seconds: 1.0, high_seconds: 0.5 };
/// The least time that the current partition has left, as multiples of the time that it has taken. A load that has
/// outlasted its estimate is no sign that it is about to end.
const LEFT_PER_SECOND_SPENT: TimeRange = TimeRange { seconds: 0.2, low_seconds: 0.0, high_seconds: 2.0 };
/// A load is stalled if its current partition has taken over `STALLED_SECONDS` and, if the sizes are known, over
/// `STALLED_FACTOR` times its longest expected time.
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
    /// Whether the current partition may have been loading for longer than that.
    pub(crate) has_missed_start: bool,
    pub(crate) age: Age,
    pub(crate) sizes: Sizes,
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
    /// `None` if a partition's size is unknown.
    pub(crate) bytes: Option<u64>,
    pub(crate) bytes_ready: Option<u64>,
    pub(crate) elapsed: Age,
    /// `None` if the queue or a size is unknown.
    pub(crate) left: Option<TimeRange>,
    /// The time since a partition last became ready, if that is far longer than expected.
    pub(crate) stalled_seconds: Option<f64>,
    pub(crate) dominant_partition: Option<DominantPartition>,
    #[serde(skip)]
    pub(crate) has_unknown_queue: bool,
}

/// A pending partition that holds most of a load's bytes.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct DominantPartition {
    pub(crate) partition: i32,
    pub(crate) bytes: u64,
}

impl OpenLoad {
    pub(crate) fn progress(&self) -> LoadProgress {
        let bytes_ready = self.sizes.bytes(&self.ready);
        let bytes_pending = self.sizes.bytes(&self.pending);
        let bytes = bytes_ready.zip(bytes_pending).map(|(ready, pending)| ready.saturating_add(pending));
        let forecast = if self.has_unknown_queue { None } else { self.forecast() };
        let is_stalled = self.current_seconds > STALLED_SECONDS
            && forecast.as_ref().is_none_or(|forecast| forecast.is_far_overdue);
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
            dominant_partition: bytes.and_then(|bytes| self.dominant_partition(bytes)),
            has_unknown_queue: self.has_unknown_queue,
        }
    }

    fn dominant_partition(&self, total_bytes: u64) -> Option<DominantPartition> {
        self.pending.iter().find_map(|&partition| {
            let bytes = self.sizes.replicas.get(&partition)?.bytes;
            (bytes > total_bytes / 2).then_some(DominantPartition { partition, bytes })
        })
    }

    /// Returns `None` if the size of a pending partition is unknown.
    fn forecast(&self) -> Option<Forecast> {
        let modelled = |number: &i32| self.sizes.seconds(*number);
        let pending: Vec<_> = self.pending.iter().map(modelled).collect::<Option<_>>()?;
        // A coordinator does not say which partition it is reading, so the current one may be the largest.
        let largest = pending.iter().copied().reduce(f64::max)?;
        let total: f64 = pending.iter().sum();

        let sample = |load: &FinishedLoad| {
            let size = load.partitions.iter().map(modelled).sum::<Option<f64>>()?;
            Some(Sample { size, seconds: load.seconds })
        };
        let samples: Vec<_> = self.finished.iter().filter_map(sample).collect();
        // `loads` is the number of loads that have warmed the JVM up. There can be more samples than ready partitions,
        // because a partition that was timed can be pending again.
        let loads = self.ready.len().max(samples.len());
        let assumed = self.sizes.assumed_pace(self.coordinator);
        let mut pace = pace(&samples, loads, Remaining { total, largest }, assumed);

        let spent = self.current_seconds;
        let counted_down = pace.zip(COUNTDOWN, |pace, speed| pace * largest - speed * spent);
        let mut current = counted_down.at_least(LEFT_PER_SECOND_SPENT.map(|least| least * spent));
        if self.has_missed_start {
            current.low_seconds = 0.0;
        }

        // A partition that is overdue may be an exception, or the first of many slow ones. The range covers both.
        let overdue_factor = spent / (pace.high_seconds * largest);
        pace.high_seconds *= overdue_factor.max(1.0);
        let left = current.zip(pace, |current, pace| current + pace * (total - largest));
        Some(Forecast { left, is_far_overdue: overdue_factor > STALLED_FACTOR })
    }
}

struct Forecast {
    left: TimeRange,
    is_far_overdue: bool,
}

impl LoadProgress {
    /// The estimated time left, as a key for sorting loads. An unknown time counts as infinite.
    pub(crate) fn seconds_left(&self) -> f64 {
        self.left.map_or(f64::INFINITY, |left| left.seconds)
    }

    /// The length of the whole load: the time that it is known to have lasted, and any time left.
    pub(crate) fn window(&self) -> TimeRange {
        self.left.unwrap_or(TimeRange::exactly(0.0)).map(|left| self.elapsed.min_seconds + left)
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
        match self.rounded_time_left() {
            Some((estimate, range)) => format!("about {estimate} left ({range})"),
            None if self.bytes.is_none() => "the time left is unknown without the sizes".to_owned(),
            None => "the time left is unknown".to_owned(),
        }
    }

    /// A clause that names the partition with most of the work, if there is one.
    pub(crate) fn dominant_clause(&self) -> Option<String> {
        let DominantPartition { partition, bytes } = self.dominant_partition?;
        Some(format!("{}-{partition} ({}) holds most of the work", self.coordinator.topic(), size(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::StoredReplica;

    /// The ms for each partition of 2 M ids, in which Kafka 4.4 loaded them after a restart on two busy cores.
    const REAL_LOADS_MS: [u64; 50] = [
        2900, 1590, 1120, 1010, 810, 1090, 1020, 740, 990, 1050, 820, 1180, 920, 960, 1140, 990, 880, 1310,
        1000, 780, 920, 740, 800, 690, 780, 770, 810, 1120, 720, 470, 790, 810, 460, 970, 480, 630, 1360,
        770, 710, 750, 470, 710, 920, 670, 1190, 660, 860, 1070, 670, 880,
    ];

    /// The time left at `now_ms`, in a load of partitions that each have their bytes and take their ms.
    fn left_at(now_ms: u64, partitions: &[(u64, u64)]) -> TimeRange {
        let mut load = OpenLoad::default();
        let mut start_ms = 0;
        for (number, &(bytes, ms)) in (0..).zip(partitions) {
            load.sizes.replicas.insert(number, StoredReplica { bytes, log_dir: String::new() });
            if load.pending.is_empty() && start_ms + ms <= now_ms {
                load.ready.insert(number);
                load.finished.push(FinishedLoad { partitions: vec![number], seconds: ms as f64 / 1e3 });
                start_ms += ms;
            } else {
                load.pending.insert(number);
            }
        }
        load.current_seconds = (now_ms - start_ms) as f64 / 1e3;
        load.progress().left.unwrap()
    }

    #[test]
    fn the_range_of_equal_partitions_has_the_end_and_narrows_as_they_finish() {
        let partitions = REAL_LOADS_MS.map(|ms| (30_000_000, ms));
        let total_ms: u64 = REAL_LOADS_MS.iter().sum();
        for (percent, factors) in [(8, 10.0..30.0), (10, 3.0..30.0), (25, 2.0..3.0), (50, 2.0..3.0)] {
            let now_ms = total_ms * percent / 100;
            let left = left_at(now_ms, &partitions);
            assert!(
                (left.low_seconds..left.high_seconds).contains(&((total_ms - now_ms) as f64 / 1e3)),
                "{left:?}"
            );
            assert!(factors.contains(&(left.high_seconds / left.low_seconds)), "{percent} %: {left:?}");
        }
    }

    #[test]
    fn slow_small_loads_do_not_inflate_the_range_of_a_huge_partition() {
        for (place, small_bytes) in [(1, 300_000), (46, 300_000), (46, 8_000_000)] {
            let mut partitions = [(small_bytes, 1000); 50];
            partitions[place] = (4_000_000_000, 80_000);
            let start_ms = 1000 * place as u64;
            for spent_ms in (0..80_000).step_by(5000) {
                let left = left_at(start_ms + spent_ms, &partitions);
                let real_seconds = (129_000 - start_ms - spent_ms) as f64 / 1e3;
                assert!(
                    (left.low_seconds..left.high_seconds).contains(&real_seconds),
                    "{real_seconds}: {left:?}"
                );
                assert!(left.high_seconds < 300.0, "{left:?}");
            }
        }
    }
}
