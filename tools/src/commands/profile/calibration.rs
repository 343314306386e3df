//! Scales the model to the hardware that wrote a broker log.
//!
//! A load in the broker log read the partition as it was then, and Kafka logs only its number of ids. Loads are
//! therefore used only where the partition appears to be much the same now.

use std::collections::HashMap;

use serde::Serialize;

use super::broker_log::Window;
use super::model::Model;
use super::scan::Scan;
use crate::output::text::counted;

/// Loads within this time of the log's end are recent. It covers the unknown time zone of the broker log.
const RECENT_MS: u64 = 86_400_000;
/// Shorter loads are mostly noise.
const SECONDS_MIN: f64 = 0.5;

/// The result of comparing the model with observed loads.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Calibration {
    /// Observed time over modelled time, or `None` if the loads are not comparable.
    pub(super) factor: Option<f64>,
    pub(super) recent: bool,
    pub(super) note: String,
}

impl Calibration {
    /// Compares the last comparable load of each partition with an uncalibrated model.
    pub(super) fn new(model: Model, scans: &[Scan], windows: &[Window], now_ms: i64) -> Self {
        let scans: HashMap<_, _> = scans.iter().map(|scan| (scan.partition, scan)).collect();
        let mut last = HashMap::new();
        for window in windows {
            let recent = window.start_ms.is_some_and(|ms| ms.abs_diff(now_ms) <= RECENT_MS);
            let known = window.partitions.iter().filter_map(|load| Some((load, scans.get(&load.partition)?)));
            let similar = known.filter(|(load, scan)| {
                !load.failed
                    && load.ids.abs_diff(scan.work.ids) <= scan.work.ids / 4
                    && (recent || scan.stalled.is_none())
            });
            for ((load, _), modelled) in similar.clone().zip(model.loads(similar.map(|(_, scan)| scan.work)))
            {
                last.insert(load.partition, (load.seconds, modelled, recent));
            }
        }
        let (observed, modelled, recent) = last
            .values()
            .fold((0.0, 0.0, true), |sum, load| (sum.0 + load.0, sum.1 + load.1, sum.2 && load.2));
        let factor = observed / modelled;
        let loads = counted(last.len() as u64, "partition load");
        let comparison = format!("{loads} in the broker log took {factor:.2} times the modelled time");
        let refusal = if last.is_empty() {
            "no load in the broker log is of a partition similar to today's".to_owned()
        } else if f64::max(observed, modelled) < SECONDS_MIN {
            "the loads in the broker log are too short to compare".to_owned()
        } else if !(if recent { 0.2 } else { 0.4 }..=20.0).contains(&factor) {
            format!("{comparison}, so the log probably had a different size then")
        } else {
            let caveat =
                if recent { "" } else { " They are undated or over a day old, so the log may have changed." };
            return Self { factor: Some(factor), recent, note: format!("Calibrated: {comparison}.{caveat}") };
        };
        Self { factor: None, recent: false, note: format!("Not calibrated: {refusal}.") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::profile::broker_log::ObservedLoad;
    use crate::commands::profile::model::Work;

    #[test]
    fn only_comparable_loads_calibrate() {
        let model = Model { factor: 1.0, heap: None };
        let work = Work { records: 9_000_000, ids: 1000, ..Work::default() };
        let modelled: f64 = model.loads([work].into_iter()).sum();
        for (ids, times, days, is_stalled, expected) in [
            (1100, 2.0, 0, true, Some(2.0)),
            (1000, 0.25, 0, false, Some(0.25)),
            (1000, 2.0, 30, false, Some(2.0)),
            (500, 2.0, 0, false, None),
            (1000, 0.25, 30, false, None),
            (1000, 0.5, 30, true, None),
            (1000, 0.0, 0, false, None),
        ] {
            let scan = Scan { work, stalled: is_stalled.then(Default::default), ..Scan::default() };
            let seconds = times * modelled;
            let partitions = vec![ObservedLoad {
                partition: 0,
                ids,
                start_seconds: 0.0,
                wait_seconds: 9.0,
                seconds,
                failed: false,
            }];
            let window = Window { broker: None, start: None, start_ms: Some(0), seconds, ids, partitions };
            let found = Calibration::new(model, &[scan], &[window], days * 86_400_000);
            assert_eq!(found.factor, expected, "{found:?}");
        }
    }
}
