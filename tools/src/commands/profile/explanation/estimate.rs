//! Kafka's load window per broker. One thread loads a broker's partitions in turn, so the window is their sum.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::ColdSort;
use redrive::log_dir::LogDir;
use serde::Serialize;

use super::calibration::Calibration;
use crate::commands::profile::statistics::scan::Scan;
use crate::load_model::{FULL_OCCUPANCY, Model, Work};
use crate::output::text::size;

/// The range is the estimate divided and multiplied by this.
const RANGE: f64 = 2.0;
/// The same after calibration with recent loads.
const CALIBRATED_RANGE: f64 = 1.5;

/// The partitions that each broker loads.
#[derive(Clone)]
pub(crate) struct Brokers<'a> {
    pub(crate) model: Model,
    /// By node id, which is unknown without `meta.properties`.
    pub(crate) partitions: BTreeMap<Option<i32>, Vec<&'a Scan>>,
    has_leaders: bool,
}

impl<'a> Brokers<'a> {
    /// Assigns partitions to their `leaders`. A log directory does not say who leads, so without them each broker gets
    /// all its replicas.
    pub(crate) fn new(
        model: Model,
        scans: &'a [Scan],
        (dirs, topic): (&[LogDir], &str),
        leaders: Option<&BTreeMap<i32, i32>>,
    ) -> Self {
        let mut nodes = BTreeMap::<_, BTreeSet<_>>::new();
        for dir in dirs {
            for name in dir.partitions().iter().map(|p| &p.topic_partition).filter(|name| name.topic == topic)
            {
                nodes.entry(name.partition).or_default().insert(match leaders {
                    Some(leaders) => leaders.get(&name.partition).copied(),
                    None => dir.meta_properties().and_then(|meta| meta.node_id),
                });
            }
        }
        let mut partitions = BTreeMap::<_, Vec<_>>::new();
        for scan in scans {
            for node in nodes.remove(&scan.partition).unwrap_or_else(|| [None].into()) {
                partitions.entry(node).or_default().push(scan);
            }
        }
        partitions.values_mut().for_each(|scans| scans.cold_sort_by_key(|scan| scan.partition));
        Self { model, partitions, has_leaders: leaders.is_some() }
    }

    /// The longest window of any broker, if each partition held `work`.
    pub(crate) fn window(&self, work: impl Fn(&Scan) -> Work) -> f64 {
        let window = |scans: &Vec<&Scan>| self.model.loads(scans.iter().map(|scan| work(scan))).sum();
        self.partitions.values().map(window).fold(0.0, f64::max)
    }

    pub(crate) fn estimate(&self, calibration: Option<Calibration>) -> Estimate {
        let range =
            if calibration.as_ref().is_some_and(|found| found.recent) { CALIBRATED_RANGE } else { RANGE };
        let time = |seconds| Time { seconds, low_seconds: seconds / range, high_seconds: seconds * range };
        let broker = |(&broker, scans): (&Option<i32>, &Vec<&Scan>)| {
            let (works, mut end) = (scans.iter().map(|scan| scan.work), 0.0);
            let partitions = scans.iter().zip(self.model.loads(works.clone())).map(|(scan, seconds)| {
                let wait_seconds = end;
                end += seconds;
                PartitionEstimate {
                    partition: scan.partition,
                    wait_seconds,
                    load: time(seconds),
                    work: scan.work,
                }
            });
            let (partitions, total) = (partitions.collect(), works.sum::<Work>());
            let (heap_bytes, heap_exceeded) =
                (self.model.loader.heap_bytes(total), self.model.occupancy(total) >= FULL_OCCUPANCY);
            BrokerEstimate {
                broker,
                window: time(end),
                ids: total.ids,
                heap_bytes,
                heap_exceeded,
                partitions,
            }
        };
        let mut brokers: Vec<_> = self.partitions.iter().map(broker).collect();
        brokers.cold_sort_by(|a, b| b.window.seconds.total_cmp(&a.window.seconds));
        let window = brokers.first().map_or(time(0.0), |slowest| slowest.window);
        Estimate {
            window,
            leaders_known: self.has_leaders,
            broker_heap_bytes: self.model.heap,
            calibration,
            brokers,
        }
    }
}

/// An estimated time with its range.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Time {
    pub(crate) seconds: f64,
    pub(crate) low_seconds: f64,
    pub(crate) high_seconds: f64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Estimate {
    /// The window of the slowest broker.
    #[serde(flatten)]
    pub(crate) window: Time,
    pub(crate) leaders_known: bool,
    pub(crate) broker_heap_bytes: Option<u64>,
    pub(crate) calibration: Option<Calibration>,
    /// Slowest first.
    pub(crate) brokers: Vec<BrokerEstimate>,
}

impl Estimate {
    /// The broker with the largest live heap.
    pub(crate) fn fullest(&self) -> Option<&BrokerEstimate> {
        self.brokers.iter().max_by_key(|broker| broker.heap_bytes)
    }

    /// The largest live heap and its broker, such as "1.2 GB of heap on broker 3".
    pub(crate) fn heap(&self) -> String {
        let (bytes, broker) =
            self.fullest().map_or((0, None), |fullest| (fullest.heap_bytes, fullest.broker));
        format!("{} of heap on {}", size(bytes), broker_name(broker))
    }

    pub(crate) fn is_heap_exceeded(&self) -> bool {
        self.brokers.iter().any(|broker| broker.heap_exceeded)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerEstimate {
    pub(crate) broker: Option<i32>,
    #[serde(flatten)]
    pub(crate) window: Time,
    pub(crate) ids: u64,
    pub(crate) heap_bytes: u64,
    heap_exceeded: bool,
    pub(crate) partitions: Vec<PartitionEstimate>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartitionEstimate {
    pub(crate) partition: i32,
    pub(crate) wait_seconds: f64,
    #[serde(flatten)]
    pub(crate) load: Time,
    work: Work,
}

pub(crate) fn broker_name(node_id: Option<i32>) -> String {
    node_id.map_or_else(|| "the broker".to_owned(), |id| format!("broker {id}"))
}
