//! Calibrates the model of Kafka's load time, by comparing it with the loads in a broker log. The result is a factor on
//! the modelled time, which accounts for that broker's hardware.
//!
//! A load in the broker log read the partition as it was then, and Kafka logs at most its number of ids or records.
//! Loads are therefore used only where the partition appears to be much the same now. The same ids can have far more or
//! far fewer records, so a load without a record count is also checked against the log's timestamps and signs of
//! compaction.
//!
//! A window is a broker's time to load all its partitions, and the logged loads may cover only a part of it. That part
//! gets the measured factor. For the other partitions, the loads are only a sample, and early ones are from a JVM that
//! has not warmed up. [`pace`] extrapolates from the sample to those partitions, with a range that allows for this.
//!
//! A load of the last 24 hours narrows the range of its own partition to a factor of 1.5.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use redrive::internals::ColdSort;
use serde::Serialize;

use super::broker_log::{ObservedLoad, Outcome, Size, Window};
use crate::commands::profile::statistics::scan::Scan;
use crate::diagnosis::loading::{Remaining, Sample, TimeRange, pace};
use crate::load_model::Model;
use crate::output::text::counted;

/// The largest offset of a time zone from UTC.
pub(super) const ZONE_MS_MAX: i64 = 14 * 3_600_000;
/// The range of a calibrated estimate is that estimate divided and multiplied by this.
const RANGE: f64 = 2.0;
/// Replaces `RANGE` for the partitions that were loaded recently.
const CALIBRATED_RANGE: f64 = 1.5;
/// The real time for each modelled second, without a calibration. The range covers the published errors.
pub(super) const UNCALIBRATED: TimeRange =
    TimeRange { seconds: 1.0, low_seconds: 1.0 / 3.0, high_seconds: 3.0 };
/// If the logged loads cover less than this share of the window, the calibration's note says so.
const WHOLE_SHARE: f64 = 0.9;

/// Loads within this time of the log's end are recent. A day is longer than any error from the broker log's unknown
/// time zone.
const RECENT_MS: u64 = 86_400_000;
/// Shorter loads are mostly noise.
const SECONDS_MIN: f64 = 0.5;

/// A partition is similar to the one that a load read if its size differs by at most this share.
const CHANGE_MAX: f64 = 0.25;
/// The largest factor for a log that may have been compacted since the load. The model's own error explains that much.
const COMPACTED_FACTOR_MAX: f64 = 5.0;
/// The largest factor for a log that has only grown. A slow disk or a busy machine explains that much.
const FACTOR_MAX: f64 = 50.0;
/// Replaces `FACTOR_MAX` for a load that is not recent.
const OLD_FACTOR_MAX: f64 = 20.0;
/// The smallest factor for a recent load, and for one that is not recent.
const FACTOR_MIN: f64 = 0.2;
const OLD_FACTOR_MIN: f64 = 0.4;

/// The result of comparing the model with observed loads.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Calibration {
    /// The factor on the modelled time, or `None` if the loads are not comparable.
    pub(crate) factor: Option<f64>,
    pub(crate) recent: bool,
    pub(crate) note: String,
    /// The factor with its range, as the real time for each modelled second.
    #[serde(skip)]
    pub(crate) scale: TimeRange,
}

/// The loads in the broker logs.
#[derive(Clone, Copy)]
pub(crate) struct ObservedWindows<'a> {
    pub(crate) all: &'a [Window],
    /// The indexes of the windows that are still open, which means that the broker is still loading.
    pub(crate) open: &'a [usize],
}

/// The observed and the modelled time of one load, or of all loads of a broker.
#[derive(Clone, Copy)]
struct Comparison {
    observed_seconds: f64,
    modelled_seconds: f64,
    is_recent: bool,
    /// Whether the log may have been much smaller at the time.
    may_have_grown: bool,
    /// Whether the log may have been much larger at the time.
    may_have_shrunk: bool,
}

impl Comparison {
    fn new(
        load: &ObservedLoad,
        start_ms: Option<i64>,
        is_recent: bool,
        scan: &Scan,
        modelled_seconds: f64,
    ) -> Self {
        let has_record_count = matches!(load.size, Size::Records(Some(_)));
        let has_unknown_size = matches!(load.size, Size::Records(None));

        // The broker log's time zone is unknown, so the load may have started earlier than its time says. Without a
        // time, any record may have been written after the load.
        let earliest_ms = start_ms.map(|ms| ms.saturating_sub(ZONE_MS_MAX));
        let may_have_many_later_records =
            earliest_ms.is_none_or(|ms| scan.history.share_after(ms) > CHANGE_MAX);
        // Only compaction leaves gaps in the offsets.
        let was_compacted = scan.history.last_gap > 0;
        Self {
            observed_seconds: load.seconds,
            modelled_seconds,
            is_recent: is_recent && !has_unknown_size,
            may_have_grown: !has_record_count && may_have_many_later_records,
            may_have_shrunk: !has_record_count && was_compacted,
        }
    }

    /// Compares a load whose window is still open. Such a load has just read the log, so the log cannot have changed.
    fn of_open_window(load: &ObservedLoad, modelled_seconds: f64) -> Self {
        Self {
            observed_seconds: load.seconds,
            modelled_seconds,
            is_recent: true,
            may_have_grown: false,
            may_have_shrunk: false,
        }
    }

    fn add(self, other: Self) -> Self {
        Self {
            observed_seconds: self.observed_seconds + other.observed_seconds,
            modelled_seconds: self.modelled_seconds + other.modelled_seconds,
            is_recent: self.is_recent && other.is_recent,
            may_have_grown: self.may_have_grown || other.may_have_grown,
            may_have_shrunk: self.may_have_shrunk || other.may_have_shrunk,
        }
    }

    /// The observed time divided by the modelled time, or `None` if both are so short that they are mostly noise.
    fn factor(&self) -> Option<f64> {
        let is_long_enough = self.observed_seconds.max(self.modelled_seconds) >= SECONDS_MIN;
        is_long_enough.then(|| self.observed_seconds / self.modelled_seconds)
    }

    /// The factors that hardware can explain, as opposed to a change of the log.
    fn plausible_factors(&self) -> RangeInclusive<f64> {
        let (min, max) =
            if self.is_recent { (FACTOR_MIN, FACTOR_MAX) } else { (OLD_FACTOR_MIN, OLD_FACTOR_MAX) };
        // If the log was smaller at the time, a fast load does not prove fast hardware.
        let min = if self.may_have_grown { 1.0 } else { min };
        let max = if self.may_have_shrunk { COMPACTED_FACTOR_MAX } else { max };
        min..=max
    }
}

/// Whether a load read a partition much like today's. Growth since the load is checked only if `start_ms` is given.
fn is_similar(load: &ObservedLoad, start_ms: Option<i64>, is_recent: bool, scan: &Scan) -> bool {
    let is_near = |then: u64, now: u64| then.abs_diff(now) as f64 <= CHANGE_MAX * now as f64;
    let has_grown = || start_ms.is_some_and(|ms| scan.history.share_after(ms) > CHANGE_MAX);
    let has_same_size = match load.size {
        Size::Records(Some(records)) => is_near(records, scan.work.records),
        Size::Ids(ids) => is_near(ids, scan.work.ids) && !has_grown(),
        Size::Records(None) => is_recent && !has_grown(),
    };
    // A partition whose cleaner is stalled keeps growing, so an old load says nothing about it.
    has_same_size && (is_recent || scan.stalled.is_none())
}

/// The last comparable load of each partition, oldest first, for each broker.
fn comparable_loads(
    model: Model,
    scans: &[Scan],
    observed: ObservedWindows<'_>,
    now_ms: i64,
) -> Vec<Vec<Comparison>> {
    let scans: HashMap<_, _> = scans.iter().map(|scan| (scan.partition, scan)).collect();
    // The comparisons by broker and partition, each with its place in the order of loading. A later load of a partition
    // replaces an earlier one.
    let mut brokers: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for (index, Window { broker, start_ms, partitions, .. }) in observed.all.iter().enumerate() {
        let is_open = observed.open.contains(&index);
        let is_recent = start_ms.is_some_and(|ms| ms.abs_diff(now_ms) <= RECENT_MS);
        // A load of an open window has just read the log, so the log has not grown since.
        let growth_since_ms = if is_open { None } else { *start_ms };
        let mut similar = Vec::new();
        for load in partitions.iter().filter(|load| !load.failed && load.outcome == Outcome::Finished) {
            if let Some(&scan) = scans.get(&load.partition)
                && is_similar(load, growth_since_ms, is_recent, scan)
            {
                similar.push((load, scan));
            }
        }

        let modelled = model.loads(similar.iter().map(|(_, scan)| scan.work));
        for (position, ((load, scan), seconds)) in similar.iter().zip(modelled).enumerate() {
            let comparison = match is_open {
                true => Comparison::of_open_window(load, seconds),
                false => Comparison::new(load, *start_ms, is_recent, scan, seconds),
            };
            brokers.entry(*broker).or_default().insert(load.partition, ((index, position), comparison));
        }
    }

    let in_order = |by_partition: BTreeMap<_, _>| {
        let mut loads: Vec<((usize, usize), Comparison)> = by_partition.into_values().collect();
        loads.cold_sort_by_key(|(place, _)| *place);
        loads.into_iter().map(|(_, comparison)| comparison).collect()
    };
    brokers.into_values().map(in_order).collect()
}

impl Calibration {
    /// Compares the loads of the slowest broker with `model`, which must be uncalibrated. `window_seconds` is that
    /// model's estimate of the whole window.
    pub(crate) fn new(
        model: Model,
        scans: &[Scan],
        window_seconds: f64,
        observed: ObservedWindows<'_>,
        now_ms: i64,
    ) -> Self {
        let brokers = comparable_loads(model, scans, observed, now_ms);
        let totals =
            brokers.iter().filter_map(|loads| Some((loads.iter().copied().reduce(Comparison::add)?, loads)));
        let slowness = |total: &Comparison| total.factor().unwrap_or(0.0);
        let Some((total, loads)) = totals.max_by(|(a, _), (b, _)| slowness(a).total_cmp(&slowness(b))) else {
            return Self::refused("no load in the broker log is of a partition similar to today's");
        };
        let Some(factor) = total.factor() else {
            return Self::refused("the loads in the broker log are too short to compare");
        };
        let count = counted(loads.len() as u64, "partition load");
        let comparison = format!("{count} in the broker log took {factor:.2} times the modelled time");
        if !total.plausible_factors().contains(&factor) {
            return Self::refused(&format!("{comparison}, so the log may have had a different size then"));
        }

        // `rest` is the factor for the partitions that were not observed. Its range is never narrower than the range of
        // the observed ones.
        let range = if total.is_recent { CALIBRATED_RANGE } else { RANGE };
        let sample =
            |load: &Comparison| Sample { size: load.modelled_seconds, seconds: load.observed_seconds };
        let samples: Vec<_> = loads.iter().map(sample).collect();
        let unobserved_seconds = (window_seconds - total.modelled_seconds).max(0.0);
        let largest = model.loads(scans.iter().map(|scan| scan.work)).fold(0.0, f64::max);
        let remaining = Remaining { total: unobserved_seconds, largest: largest.min(unobserved_seconds) };
        let rest = pace(&samples, samples.len(), remaining, UNCALIBRATED);
        let rest = rest.including(TimeRange::around(rest.seconds, range));
        // The result is the mean of the observed part and the rest, weighted by their shares of the window.
        let share = (total.modelled_seconds / window_seconds).min(1.0);
        let scale =
            TimeRange::around(factor, range).zip(rest, |own, rest| share * own + (1.0 - share) * rest);

        let mut note = format!("Calibrated: {comparison}.");
        if share < WHOLE_SHARE {
            note += &format!(
                " That is {:.0} % of the window, and the first loads of a JVM are slow, so the factor is {:.2}.",
                100.0 * share,
                scale.seconds
            );
        }
        if !total.is_recent {
            note += " They are undated, over a day old or of unknown size, so the log may have changed.";
        }
        Self { factor: Some(scale.seconds), recent: total.is_recent, note, scale }
    }

    fn refused(reason: &str) -> Self {
        Self { factor: None, recent: false, note: format!("Not calibrated: {reason}."), scale: UNCALIBRATED }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::coordinator::Coordinator;
    use crate::load_model::{Loader, Work};

    /// Calibrates to closed windows of a log with one partition.
    fn calibrate(model: Model, scan: Scan, windows: &[Window], now_ms: i64) -> Calibration {
        let window_seconds = model.loads([scan.work].into_iter()).sum();
        Calibration::new(model, &[scan], window_seconds, ObservedWindows { all: windows, open: &[] }, now_ms)
    }

    /// A window in which only partition 0 is loaded.
    fn window(broker: Option<i32>, ids: u64, wait_seconds: f64, seconds: f64) -> Window {
        let size = Size::Ids(ids);
        let load = ObservedLoad {
            partition: 0,
            size,
            start_seconds: 0.0,
            wait_seconds,
            seconds,
            failed: false,
            outcome: Outcome::Finished,
            is_open: false,
        };
        Window {
            topic: Coordinator::Transaction,
            broker,
            start: None,
            start_ms: Some(0),
            lacks_elections: false,
            seconds,
            size,
            partitions: vec![load],
        }
    }

    #[test]
    fn a_faster_broker_does_not_hide_a_slower_one() {
        let model = Model { loader: Loader::Transaction, factor: 1.0, heap: None };
        let work = Work { records: 9_000_000, ids: 1000, ..Work::default() };
        let windows = [(1, 4.0), (2, 1.0)].map(|(broker, times)| {
            let seconds = times * model.loads([work].into_iter()).sum::<f64>();
            window(Some(broker), work.ids, 0.0, seconds)
        });
        assert_eq!(calibrate(model, Scan { work, ..Scan::default() }, &windows, 0).factor, Some(4.0));
    }

    #[test]
    fn a_fast_load_does_not_lower_the_estimate_of_a_log_that_may_have_grown() {
        const HOUR_MS: i64 = 3_600_000;
        let load = window(None, 0, 0.0, 1.0).partitions.remove(0);
        // A broker log's time zone is unknown, so a record from shortly before the load can be from after it.
        for (written_ms, lowers) in [(-20 * HOUR_MS, true), (-HOUR_MS, false)] {
            let mut scan = Scan::default();
            scan.history.sampled_ms = vec![written_ms];
            let comparison = Comparison::new(&load, Some(0), true, &scan, 2.0);
            assert_eq!(comparison.plausible_factors().contains(&0.5), lowers);
        }
    }

    #[test]
    fn only_comparable_loads_calibrate() {
        let model = Model { loader: Loader::Transaction, factor: 1.0, heap: None };
        let work = Work { records: 9_000_000, ids: 1000, ..Work::default() };
        let modelled: f64 = model.loads([work].into_iter()).sum();
        for (ids, times, days, is_stalled, expected) in [
            (1100, 2.0, 0, true, Some(2.0)),
            (1000, 32.0, 0, false, Some(32.0)),
            (1000, 32.0, 30, false, None),
            (1000, 0.25, 0, false, Some(0.25)),
            (1000, 2.0, 30, false, Some(2.0)),
            (500, 2.0, 0, false, None),
            (1000, 0.25, 30, false, None),
            (1000, 0.5, 30, true, None),
            (1000, 0.0, 0, false, None),
        ] {
            let scan = Scan { work, stalled: is_stalled.then(Default::default), ..Scan::default() };
            let window = window(None, ids, 9.0, times * modelled);
            let found = calibrate(model, scan, &[window], days * 86_400_000);
            assert_eq!(found.factor, expected, "{found:?}");
        }
    }
}
