//! The state of a load that has not ended, and the time that it has left.
//!
//! A model gives each partition a *modelled time* from its records or bytes, which serves as its size. The *pace* is
//! the real time per unit of that size. A busy broker can be any amount slower than the model, so a time left needs a
//! pace that was seen on this broker. Until then there is only a lower bound, which is the time on an idle machine.
//!
//! The estimate follows these rules:
//!
//! - A pace needs timed partitions that make up 3.5 % of the work, one of them at least a quarter of the largest
//!   pending one. The range narrows from a factor of 16 to about 3 after four such partitions.
//! - A partition whose start was missed counts only if the watched part alone took longer than the model allows. While
//!   it loads, the lower bounds assume that it is nearly done.
//! - The upper end allows for another partition as slow as the slowest so far, and is at least twice the time that the
//!   current one has taken.
//! - For `__consumer_offsets`, 1 MB of the largest partition is read if that has at least 50 MB, because commits in
//!   transactions load over ten times slower than others. That needs READ on the topic.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use redrive::internals::ColdSort;
use serde::Serialize;

use super::pace::{Remaining, Sample, TimeRange, seen_pace, slowest_pace};
use super::sizes::Sizes;
use crate::input::coordinator::Coordinator;
use crate::output::text::{counted, cut, duration, size};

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
/// The text names up to `NAMED_MAX` pending partitions, but none that is `NAMED_FACTOR` times smaller than the largest.
const NAMED_MAX: usize = 3;
const NAMED_FACTOR: u64 = 10;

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
    /// Whether the first of them was loading before it was watched, so that `seconds` is a lower bound.
    pub(crate) has_missed_start: bool,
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
    /// `None` if the queue, a size or the broker's pace is unknown.
    pub(crate) left: Option<TimeRange>,
    /// The time left on a fast and idle machine. `None` if the queue or a size is unknown.
    pub(crate) min_seconds_left: Option<f64>,
    /// The time since a partition last became ready, if that is far longer than expected.
    pub(crate) stalled_seconds: Option<f64>,
    /// A pending partition that holds most of the load's bytes.
    pub(crate) dominant_partition: Option<PendingPartition>,
    /// The pending partitions whose size is known, largest first.
    pub(crate) pending: Vec<PendingPartition>,
    #[serde(skip)]
    pub(crate) has_unknown_queue: bool,
    /// Why the broker has refused to tell the sizes.
    #[serde(skip)]
    refusal: Option<String>,
}

/// A partition that is being loaded, or is in the queue.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct PendingPartition {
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

        let with_size =
            |&partition: &i32| Some(PendingPartition { partition, bytes: self.sizes.bytes([&partition])? });
        let mut pending: Vec<_> = self.pending.iter().filter_map(with_size).collect();
        pending.cold_sort_by_key(|one| Reverse(one.bytes));
        let is_dominant = |one: &PendingPartition| bytes.is_some_and(|total| one.bytes > total / 2);
        LoadProgress {
            coordinator: self.coordinator,
            broker: self.broker,
            partitions: (self.ready.len() + self.pending.len()) as u64,
            partitions_ready: self.ready.len() as u64,
            bytes,
            bytes_ready: bytes.and(bytes_ready),
            elapsed: self.age,
            left: forecast.as_ref().and_then(|forecast| forecast.left),
            min_seconds_left: forecast.map(|forecast| forecast.min_seconds_left),
            stalled_seconds: is_stalled.then_some(self.current_seconds),
            dominant_partition: pending.first().copied().filter(is_dominant),
            pending,
            has_unknown_queue: self.has_unknown_queue,
            refusal: self.sizes.refusal.clone(),
        }
    }

    /// Returns `None` if the size of a pending partition is unknown.
    fn forecast(&self) -> Option<Forecast> {
        let modelled = |number: &i32| self.sizes.seconds(*number);
        let pending: Vec<_> = self.pending.iter().map(modelled).collect::<Option<_>>()?;
        // A coordinator does not say which partition it is reading, so the current one may be the largest.
        let largest = pending.iter().copied().reduce(f64::max)?;
        let total: f64 = pending.iter().sum();

        let assumed = self.sizes.assumed_pace(self.coordinator);
        let size = |load: &FinishedLoad| load.partitions.iter().map(modelled).sum::<Option<f64>>();
        let sample = |load: &FinishedLoad| Some(Sample { size: size(load)?, seconds: load.seconds });
        // The last moments of a load say nothing about its pace, unless they alone show that the broker is slow.
        let is_slow = |one: &Sample| one.seconds > assumed.high_seconds * one.size;
        let telling = |load: &FinishedLoad| sample(load).filter(|one| !load.has_missed_start || is_slow(one));
        let samples: Vec<_> = self.finished.iter().filter_map(telling).collect();
        let watched: Vec<_> = self.finished.iter().filter_map(sample).collect();
        // `loads` is the number of loads that have warmed the JVM up. There can be more samples than ready partitions,
        // because a partition that was timed can be pending again.
        let loads = self.ready.len().max(samples.len());
        let pace = seen_pace(&samples, loads, Remaining { total, largest });
        let overdue_factor = self.current_seconds / (pace.unwrap_or(assumed).high_seconds * largest);

        let left = pace.map(|mut pace| {
            // Faster loads since then do not rule out another partition as slow as the slowest so far.
            let slowest = TimeRange { high_seconds: slowest_pace(&watched, largest), ..pace };
            let current = self.current_left(pace.at_least(slowest), largest);
            // A partition that is overdue may be an exception, or the first of many slow ones. The range covers both.
            pace.high_seconds *= overdue_factor.max(1.0);
            current.zip(pace, |current, pace| current + pace * (total - largest))
        });
        let on_idle_machine =
            self.current_left(assumed, largest).low_seconds + assumed.low_seconds * (total - largest);
        Some(Forecast {
            left,
            // A broker that was seen to be faster still overrules the model.
            min_seconds_left: left.map_or(on_idle_machine, |left| left.low_seconds.min(on_idle_machine)),
            is_far_overdue: overdue_factor > STALLED_FACTOR,
        })
    }

    /// The time that the current partition has left, if it has this size and loads at this pace.
    fn current_left(&self, pace: TimeRange, size: f64) -> TimeRange {
        let spent = self.current_seconds;
        let counted_down = pace.zip(COUNTDOWN, |pace, speed| pace * size - speed * spent);
        let mut left = counted_down.at_least(LEFT_PER_SECOND_SPENT.map(|least| least * spent));
        if self.has_missed_start {
            left.low_seconds = 0.0;
        }
        left
    }
}

struct Forecast {
    left: Option<TimeRange>,
    min_seconds_left: f64,
    is_far_overdue: bool,
}

impl LoadProgress {
    /// A key by which the load that may end last is the greatest. An unknown time left counts as infinite.
    pub(crate) fn rank(&self) -> (u64, Option<u64>) {
        let ms_left = self.left.map_or(u64::MAX, |left| (left.seconds * 1e3) as u64);
        (ms_left, self.pending.first().map(|largest| largest.bytes))
    }

    /// The length of the whole load: the time that it is known to have lasted, and any time left.
    pub(crate) fn window(&self) -> TimeRange {
        let least = TimeRange::exactly(self.min_seconds_left.unwrap_or(0.0));
        self.left.unwrap_or(least).map(|left| self.elapsed.min_seconds + left)
    }

    /// Says which coordinator is loading on which broker.
    pub(crate) fn headline(&self) -> String {
        let place = self.broker.map(|id| format!(" on broker {id}")).unwrap_or_default();
        format!("The {} coordinator{place} is loading now", self.coordinator.name())
    }
}

/// The estimate and its range in whole seconds, such as `42 s` and `25 s to 1 min 11 s`.
pub(crate) fn rounded(left: TimeRange) -> (String, String) {
    let range = format!("{} to {}", whole_seconds(left.low_seconds), whole_seconds(left.high_seconds.ceil()));
    (whole_seconds(left.seconds.round().max(1.0)), range)
}

/// Rounds down, so that a lower bound remains one.
fn whole_seconds(seconds: f64) -> String {
    if seconds < 1.0 { "0 s".to_owned() } else { duration(Duration::from_secs(seconds as u64)) }
}

/// Clauses with the time until all of these loads have ended, and with the work that they have left.
pub(crate) fn outlook(loads: &[LoadProgress]) -> String {
    let time = time_left(loads);
    pending_work(loads).map_or(time.clone(), |work| format!("{time}; {work}"))
}

fn time_left(loads: &[LoadProgress]) -> String {
    let ranges: Option<Vec<_>> = loads.iter().map(|load| load.left).collect();
    if let Some(last) = ranges.and_then(|ranges| ranges.into_iter().reduce(TimeRange::at_least)) {
        let (estimate, range) = rounded(last);
        return format!("about {estimate} left ({range})");
    }

    let min_seconds = loads.iter().filter_map(|load| load.min_seconds_left).fold(0.0, f64::max);
    let unknown = "the time left is unknown";
    if let Some(reason) = loads.iter().find_map(|load| load.refusal.as_ref()) {
        format!("{unknown} without the sizes ({})", cut(reason, 200))
    } else if loads.iter().any(|load| load.bytes.is_none()) {
        format!("{unknown} without the sizes")
    } else if min_seconds >= 1.0 {
        format!("{unknown}, but an idle machine would need at least {}", whole_seconds(min_seconds))
    } else {
        unknown.to_owned()
    }
}

/// A clause with the bytes that are left and their largest partitions. `None` if no size is known.
fn pending_work(loads: &[LoadProgress]) -> Option<String> {
    let mut pending = Vec::new();
    for load in loads {
        pending.extend(load.pending.iter().map(|one| (load.coordinator.topic(), *one)));
    }
    pending.cold_sort_by_key(|(_, one)| Reverse(one.bytes));
    let named_bytes_min = pending.first()?.1.bytes / NAMED_FACTOR;

    let named = pending.iter().take(NAMED_MAX).filter(|(_, one)| one.bytes >= named_bytes_min);
    let names: Vec<_> =
        named.map(|(topic, one)| format!("{topic}-{} ({})", one.partition, size(one.bytes))).collect();
    let bytes = pending.iter().map(|(_, one)| one.bytes).fold(0, u64::saturating_add);
    let is_partial = loads.iter().any(|load| load.bytes.is_none() || load.has_unknown_queue);
    Some(format!(
        "{}{} to load in {}, with the most in {}",
        if is_partial { "over " } else { "" },
        size(bytes),
        counted(pending.len() as u64, "partition"),
        names.join(", ")
    ))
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

    const GB: u64 = 1_000_000_000;

    /// A load of partitions that each have their bytes and take their ms, as seen by watching from `from_ms` to `now_ms`.
    fn watched(from_ms: u64, now_ms: u64, partitions: &[(u64, u64)]) -> LoadProgress {
        let mut load = OpenLoad::default();
        let mut start_ms = 0;
        for (number, &(bytes, ms)) in (0..).zip(partitions) {
            load.sizes.replicas.insert(number, StoredReplica { bytes, log_dir: String::new() });
            let end_ms = start_ms + ms;
            if !load.pending.is_empty() || end_ms > now_ms {
                load.pending.insert(number);
                continue;
            }
            load.ready.insert(number);
            if end_ms > from_ms {
                let seconds = (end_ms - start_ms.max(from_ms)) as f64 / 1e3;
                let has_missed_start = start_ms < from_ms;
                load.finished.push(FinishedLoad { partitions: vec![number], seconds, has_missed_start });
            }
            start_ms = end_ms;
        }
        load.current_seconds = (now_ms - start_ms.max(from_ms)) as f64 / 1e3;
        load.has_missed_start = start_ms < from_ms;
        load.progress()
    }

    #[test]
    fn the_range_of_equal_partitions_has_the_end_and_narrows_as_they_finish() {
        let partitions = REAL_LOADS_MS.map(|ms| (30_000_000, ms));
        let total_ms: u64 = REAL_LOADS_MS.iter().sum();
        for (percent, factors) in [(10, 3.0..30.0), (25, 2.0..3.5), (50, 2.0..3.5)] {
            let now_ms = total_ms * percent / 100;
            let left = watched(0, now_ms, &partitions).left.unwrap();
            let real = (total_ms - now_ms) as f64 / 1e3;
            assert!((left.low_seconds..left.high_seconds).contains(&real), "{left:?}");
            assert!(factors.contains(&(left.high_seconds / left.low_seconds)), "{percent} %: {left:?}");
        }
    }

    #[test]
    fn small_loads_give_no_pace_for_a_huge_partition() {
        for (place, small_bytes) in [(1, 300_000), (46, 300_000), (46, 8_000_000)] {
            let mut partitions = [(small_bytes, 1000); 50];
            partitions[place] = (4 * GB, 80_000);
            let progress = watched(0, 1000 * place as u64 + 5000, &partitions);
            assert!(progress.left.is_none(), "{progress:?}");
            assert!((11.0..12.0).contains(&progress.min_seconds_left.unwrap()), "{progress:?}");
        }
    }

    #[test]
    fn from_any_start_every_bound_holds_on_an_idle_and_on_a_busy_broker() {
        for unit_ms in [1000, 10_000] {
            let partitions = [(GB, 12 * unit_ms), (GB / 2, 4 * unit_ms), (GB, 7 * unit_ms)];
            let mut ranges = 0;
            for (from, now) in (0..23).flat_map(|from| (from..23).map(move |now| (from, now))) {
                let progress = watched(from * unit_ms, now * unit_ms, &partitions);
                let real = ((23 - now) * unit_ms) as f64 / 1e3;
                assert!(progress.min_seconds_left.unwrap() <= real, "{real}: {progress:?}");
                let Some(left) = progress.left else { continue };
                assert!((left.low_seconds..left.high_seconds).contains(&real), "{real}: {left:?}");
                ranges += 1;
            }
            assert!(ranges > 50, "{ranges}");
        }
    }

    #[test]
    fn a_slow_partition_is_remembered_although_its_start_was_missed_and_fast_ones_followed() {
        let mut partitions = [(GB, 5000); 8];
        partitions[0].1 = 130_000;
        for now_ms in [130_000, 160_000] {
            let left = watched(10_000, now_ms, &partitions).left.unwrap();
            assert!(left.high_seconds >= 119.0, "{left:?}");
        }
    }

    #[test]
    fn the_outlook_of_several_loads_has_a_range_only_if_each_has_one() {
        let timed = watched(0, 20_000, &[(GB, 20_000), (GB / 2, 20_000)]);
        let mut untimed = watched(1, 2, &[(GB, 9), (1000, 9), (2 * GB, 9)]);
        untimed.coordinator = Coordinator::Group;
        assert!(outlook(std::slice::from_ref(&timed)).starts_with("about 5 s left (1 s to 2"));
        assert_eq!(
            outlook(&[timed, untimed]),
            "the time left is unknown, but an idle machine would need at least 4 s; 3.5 GB to load in 4 partitions, with \
             the most in __consumer_offsets-2 (2.0 GB), __consumer_offsets-0 (1.0 GB), __transaction_state-1 (500.0 MB)"
        );
    }
}
