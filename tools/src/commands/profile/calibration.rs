//! Scales the model to the hardware that wrote a broker log.
//!
//! A load in the broker log read the partition as it was then, and Kafka logs at most its number of ids or records. Loads are
//! therefore used only where the partition appears to be much the same now.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::broker_log::{Outcome, Size, Window};
use super::scan::Scan;
use crate::load_model::Model;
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

/// Observed seconds, modelled seconds and whether the load is recent, by partition.
type Loads = HashMap<i32, (f64, f64, bool)>;

fn total(loads: &Loads) -> (f64, f64, bool) {
    loads.values().fold((0.0, 0.0, true), |sum, load| (sum.0 + load.0, sum.1 + load.1, sum.2 && load.2))
}

impl Calibration {
    /// Compares the last comparable load of each partition with an uncalibrated model, on the slowest broker.
    pub(super) fn new(model: Model, scans: &[Scan], windows: &[Window], now_ms: i64) -> Self {
        let scans: HashMap<_, _> = scans.iter().map(|scan| (scan.partition, scan)).collect();
        let mut brokers: BTreeMap<_, Loads> = BTreeMap::new();
        for window in windows {
            let recent = window.start_ms.is_some_and(|ms| ms.abs_diff(now_ms) <= RECENT_MS);
            let known = window.partitions.iter().filter_map(|load| Some((load, scans.get(&load.partition)?)));
            let similar = known.filter(|(load, scan)| {
                !load.failed
                    && load.outcome == Outcome::Finished
                    && match load.size {
                        Size::Ids(ids) => ids.abs_diff(scan.work.ids) <= scan.work.ids / 4,
                        Size::Records(Some(records)) => {
                            records.abs_diff(scan.work.records) <= scan.work.records / 4
                        }
                        Size::Records(None) => recent,
                    }
                    && (recent || scan.stalled.is_none())
            });
            for ((load, _), modelled) in similar.clone().zip(model.loads(similar.map(|(_, scan)| scan.work)))
            {
                brokers.entry(window.broker).or_default().insert(
                    load.partition,
                    (load.seconds, modelled, recent && !matches!(load.size, Size::Records(None))),
                );
            }
        }
        let slowness = |loads: &Loads| {
            let (observed, modelled, _) = total(loads);
            if observed.max(modelled) < SECONDS_MIN { 0.0 } else { observed / modelled }
        };
        let last =
            brokers.into_values().max_by(|a, b| slowness(a).total_cmp(&slowness(b))).unwrap_or_default();
        let (observed, modelled, recent) = total(&last);
        let factor = observed / modelled;
        let loads = counted(last.len() as u64, "partition load");
        let comparison = format!("{loads} in the broker log took {factor:.2} times the modelled time");
        let refusal = if last.is_empty() {
            "no load in the broker log is of a partition similar to today's".to_owned()
        } else if f64::max(observed, modelled) < SECONDS_MIN {
            "the loads in the broker log are too short to compare".to_owned()
        } else if !(if recent { 0.2..=f64::MAX } else { 0.4..=20.0 }).contains(&factor) {
            format!("{comparison}, so the log probably had a different size then")
        } else {
            let caveat = if recent {
                ""
            } else {
                " They are undated, over a day old or of unknown size, so the log may have changed."
            };
            return Self { factor: Some(factor), recent, note: format!("Calibrated: {comparison}.{caveat}") };
        };
        Self { factor: None, recent: false, note: format!("Not calibrated: {refusal}.") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::profile::broker_log::ObservedLoad;
    use crate::input::coordinator::Coordinator;
    use crate::load_model::{Loader, Work};

    #[test]
    fn a_faster_broker_does_not_hide_a_slower_one() {
        let model = Model { loader: Loader::Transaction, factor: 1.0, heap: None };
        let work = Work { records: 9_000_000, ids: 1000, ..Work::default() };
        let windows = [(1, 4.0), (2, 1.0)].map(|(broker, times)| {
            let (seconds, ids) = (times * model.loads([work].into_iter()).sum::<f64>(), work.ids);
            let load = ObservedLoad {
                partition: 0,
                size: Size::Ids(ids),
                start_seconds: 0.0,
                wait_seconds: 0.0,
                seconds,
                failed: false,
                outcome: Outcome::Finished,
            };
            Window {
                topic: Coordinator::Transaction,
                broker: Some(broker),
                start: None,
                start_ms: Some(0),
                seconds,
                size: Size::Ids(ids),
                partitions: vec![load],
            }
        });
        assert_eq!(
            Calibration::new(model, &[Scan { work, ..Scan::default() }], &windows, 0).factor,
            Some(4.0)
        );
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
            let seconds = times * modelled;
            let partitions = vec![ObservedLoad {
                partition: 0,
                size: Size::Ids(ids),
                start_seconds: 0.0,
                wait_seconds: 9.0,
                seconds,
                failed: false,
                outcome: Outcome::Finished,
            }];
            let window = Window {
                topic: Coordinator::Transaction,
                broker: None,
                start: None,
                start_ms: Some(0),
                seconds,
                size: Size::Ids(ids),
                partitions,
            };
            let found = Calibration::new(model, &[scan], &[window], days * 86_400_000);
            assert_eq!(found.factor, expected, "{found:?}");
        }
    }
}
