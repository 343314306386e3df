//! Estimates each broker's window, which is its time to load a coordinator's partitions. One thread loads them in turn,
//! so the window is the sum of their times.
//!
//! A broker loads its own replica, which its own cleaner compacts. Only one replica of a partition is scanned, and only
//! the sizes of the others are known. A larger replica is assumed to have a surplus of superseded records, and a
//! smaller one to have fewer superseded records. `Work` counts what a load must process, such as records, bytes and
//! ids.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::calibration::{Calibration, UNCALIBRATED};
use crate::commands::profile::statistics::scan::Scan;
use crate::diagnosis::facts::{Facts, PartitionFacts};
use crate::diagnosis::loading::TimeRange;
use crate::load_model::{FULL_OCCUPANCY, Model, Work};
use crate::output::text::size;

/// The size of a record in a batch of its own, assumed where the scanned replica is empty.
const USUAL_RECORD_BYTES: u64 = 130;
/// The limit on a replica's surplus. It keeps later sums from overflowing if a broker reports an absurd size.
const SURPLUS_BYTES_MAX: u64 = 1 << 48;

/// One broker's copy of a partition.
#[derive(Clone, Copy)]
pub(crate) struct Replica<'a> {
    pub(crate) scan: &'a Scan,
    /// The node id, which is unknown without `meta.properties`.
    pub(crate) broker: Option<i32>,
    pub(crate) bytes: u64,
    /// The size of the replica that was scanned.
    pub(crate) scanned_bytes: u64,
    /// Whether this replica is so much larger than the scanned one that its broker's cleaner is overdue.
    pub(crate) is_oversized: bool,
}

impl<'a> Replica<'a> {
    fn new(scan: &'a Scan, broker: Option<i32>, partition: &PartitionFacts, facts: &Facts) -> Self {
        // Without a known leader, the scanned replica is recognized by its size. A load skips a few bytes, such as
        // those of a torn tail, so the closest size is taken instead of an equal one.
        let closest =
            partition.replica_bytes.values().copied().min_by_key(|bytes| bytes.abs_diff(scan.work.bytes));
        let scanned_bytes = match partition.leader {
            Some(_) => partition.leader_bytes(),
            None => closest,
        };
        let scanned_bytes = scanned_bytes.unwrap_or(scan.work.bytes);

        let mut bytes =
            broker.and_then(|id| partition.replica_bytes.get(&id).copied()).unwrap_or(scanned_bytes);
        // A follower outside the ISR may be small because it is still copying, and takes over only when it has caught
        // up.
        if partition.leader.is_some() && broker.is_some_and(|id| !partition.replicas.in_sync.contains(&id)) {
            bytes = bytes.max(scanned_bytes);
        }
        Self {
            scan,
            broker,
            bytes,
            scanned_bytes,
            is_oversized: facts.is_oversized(broker, bytes, scanned_bytes),
        }
    }

    /// The part of the scanned replica's `work` that this replica has too. A smaller replica lacks only superseded
    /// records, because its cleaner removes no live record.
    fn share_of(&self, work: Work) -> Work {
        let superseded = without_keys(work - self.scan.latest.work);
        if self.bytes >= self.scanned_bytes || superseded.bytes == 0 {
            return work;
        }
        // `own_bytes` is this replica's size as a load counts it. Any bytes of `work` beyond it are superseded records
        // that this replica's cleaner has already removed.
        let own_bytes = self.scan.work.bytes as f64 * self.bytes as f64 / self.scanned_bytes as f64;
        let removed_share = (work.bytes as f64 - own_bytes) / superseded.bytes as f64;
        work - superseded.scaled(removed_share.clamp(0.0, 1.0))
    }

    /// The superseded records that only this replica has. They are assumed to be like the scanned records.
    fn surplus(&self) -> Work {
        let usual = Work { records: 1, bytes: USUAL_RECORD_BYTES, batches: 1, ..Work::default() };
        let sample =
            if self.scan.work.records > 0 && self.scan.work.bytes > 0 { self.scan.work } else { usual };
        let bytes = self.bytes.saturating_sub(self.scanned_bytes).min(SURPLUS_BYTES_MAX);
        without_keys(sample.scaled(bytes as f64 / sample.bytes as f64))
    }

    fn work(&self) -> Work {
        self.share_of(self.scan.work) + self.surplus()
    }
}

/// The work for the same records if all are superseded.
fn without_keys(work: Work) -> Work {
    Work { ids: 0, id_bytes: 0, live_topic_partitions: 0, groups: 0, ..work }
}

/// The replicas that each broker loads, in ascending order of partition.
#[derive(Clone)]
pub(crate) struct Brokers<'a> {
    pub(crate) model: Model,
    /// The replicas that a broker leads, by its node id.
    led: BTreeMap<Option<i32>, Vec<Replica<'a>>>,
    /// The replicas that a broker can take over when one other broker stops, by its node id and that of the leader.
    takeovers: BTreeMap<(i32, i32), Vec<Replica<'a>>>,
    has_leaders: bool,
}

impl<'a> Brokers<'a> {
    /// Assigns the replicas to their brokers. Log directories do not name the leaders, so with that input each broker
    /// is assumed to lead every partition that it holds.
    pub(crate) fn new(model: Model, scans: &'a [Scan], facts: &Facts) -> Self {
        let has_leaders = facts.partitions.values().any(|partition| partition.leader.is_some());
        let mut brokers = Self { model, led: BTreeMap::new(), takeovers: BTreeMap::new(), has_leaders };
        let mut scans: Vec<_> = scans.iter().collect();
        scans.cold_sort_by_key(|scan| scan.partition);
        let unknown = PartitionFacts::default();

        for scan in scans {
            let partition = facts.partitions.get(&scan.partition).unwrap_or(&unknown);
            let replica = |broker| Replica::new(scan, broker, partition, facts);
            // If neither the leader nor any replica is known, the partition is listed under the unknown broker, `None`.
            if partition.leader.is_some() || partition.replica_bytes.is_empty() {
                brokers.led.entry(partition.leader).or_default().push(replica(partition.leader));
            }
            for &id in partition.replica_bytes.keys() {
                match partition.leader {
                    Some(leader) if leader == id => {}
                    Some(leader) => {
                        brokers.takeovers.entry((id, leader)).or_default().push(replica(Some(id)))
                    }
                    None => brokers.led.entry(Some(id)).or_default().push(replica(Some(id))),
                }
            }
        }
        brokers
    }

    /// Each set of replicas that a broker may have to load together.
    fn sets(&self) -> impl Iterator<Item = &Vec<Replica<'a>>> {
        self.led.values().chain(self.takeovers.values())
    }

    /// The replicas that are far larger than the scanned one, largest first.
    pub(crate) fn oversized(&self) -> Vec<Replica<'a>> {
        let mut found: Vec<_> =
            self.sets().flatten().filter(|replica| replica.is_oversized).copied().collect();
        found.cold_sort_by(|a, b| b.bytes.cmp(&a.bytes));
        found
    }

    /// The replica that exceeds the scanned one by the most bytes, without being oversized.
    pub(crate) fn dirtiest(&self) -> Option<&Replica<'a>> {
        let larger = self.sets().flatten().filter(|one| !one.is_oversized && one.bytes > one.scanned_bytes);
        larger.max_by_key(|replica| replica.bytes - replica.scanned_bytes)
    }

    /// The longest window of any broker, if each scanned replica held `work`.
    pub(crate) fn window(&self, work: impl Fn(&Scan) -> Work) -> f64 {
        self.window_keeping(|_| true, work)
    }

    /// Like [`Self::window`], but only the replicas for which `keeps_surplus` is true still have their surplus. The
    /// cleaners are assumed to have removed that of the others.
    pub(crate) fn window_keeping(
        &self,
        keeps_surplus: impl Fn(&Replica<'_>) -> bool,
        work: impl Fn(&Scan) -> Work,
    ) -> f64 {
        let replica_work = |replica: &Replica<'_>| {
            let shared = replica.share_of(work(replica.scan));
            if keeps_surplus(replica) { shared + replica.surplus() } else { shared }
        };
        self.sets()
            .map(|replicas| self.model.loads(replicas.iter().map(replica_work)).sum())
            .fold(0.0, f64::max)
    }

    pub(crate) fn estimate(&self, calibration: Option<Calibration>) -> Estimate {
        // The model has the calibration's factor already, so only the range is applied here.
        let scale = calibration.as_ref().map_or(UNCALIBRATED, |found| found.scale);
        let with_range = |seconds: f64| scale.map(|factor| seconds * (factor / scale.seconds));

        let mut brokers: Vec<_> = self
            .led
            .iter()
            .map(|(&broker, replicas)| self.broker_estimate(broker, replicas, with_range))
            .collect();
        brokers.cold_sort_by(|a, b| b.window.seconds.total_cmp(&a.window.seconds));
        let takeovers = self.longest_takeovers(with_range);

        let led_seconds = brokers.first().map_or(0.0, |slowest| slowest.window.seconds);
        let takeover_seconds = takeovers.first().map_or(0.0, |slowest| slowest.window.seconds);
        Estimate {
            window: with_range(led_seconds.max(takeover_seconds)),
            leaders_known: self.has_leaders,
            broker_heap_bytes: self.model.heap,
            calibration,
            brokers,
            takeovers,
        }
    }

    fn broker_estimate(
        &self,
        broker: Option<i32>,
        replicas: &[Replica<'_>],
        with_range: impl Fn(f64) -> TimeRange,
    ) -> BrokerEstimate {
        let works = replicas.iter().map(Replica::work);
        let mut partitions = Vec::new();
        let mut elapsed = 0.0;
        for (replica, seconds) in replicas.iter().zip(self.model.loads(works.clone())) {
            partitions.push(PartitionEstimate {
                partition: replica.scan.partition,
                wait_seconds: elapsed,
                load: with_range(seconds),
                work: replica.work(),
            });
            elapsed += seconds;
        }

        let total = works.sum::<Work>();
        BrokerEstimate {
            broker,
            window: with_range(elapsed),
            ids: total.ids,
            heap_bytes: self.model.loader.heap_bytes(total),
            heap_exceeded: self.model.occupancy(total) >= FULL_OCCUPANCY,
            partitions,
        }
    }

    /// The longest takeover of each broker, slowest first.
    fn longest_takeovers(&self, with_range: impl Fn(f64) -> TimeRange) -> Vec<Takeover> {
        let takeover = |(&(broker, leader), replicas): (&(i32, i32), &Vec<Replica<'_>>)| Takeover {
            broker,
            leader,
            window: with_range(self.model.loads(replicas.iter().map(Replica::work)).sum()),
            partitions: replicas.iter().map(|replica| replica.scan.partition).collect(),
            bytes: replicas.iter().map(|replica| replica.work().bytes).sum(),
        };
        let mut all: Vec<_> = self.takeovers.iter().map(takeover).collect();
        all.cold_sort_by(|a, b| b.window.seconds.total_cmp(&a.window.seconds));
        // After the sort, the first takeover of each broker is its longest.
        let mut seen = BTreeSet::new();
        all.retain(|takeover| seen.insert(takeover.broker));
        all
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Estimate {
    /// The longest window of any broker, whether it loads the partitions that it leads or takes over another's.
    #[serde(flatten)]
    pub(crate) window: TimeRange,
    pub(crate) leaders_known: bool,
    pub(crate) broker_heap_bytes: Option<u64>,
    pub(crate) calibration: Option<Calibration>,
    /// Slowest first.
    pub(crate) brokers: Vec<BrokerEstimate>,
    /// Slowest first. Only a live cluster has any.
    pub(crate) takeovers: Vec<Takeover>,
}

/// A broker's load of all its replicas of the partitions that one other broker leads.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Takeover {
    pub(crate) broker: i32,
    pub(crate) leader: i32,
    #[serde(flatten)]
    pub(crate) window: TimeRange,
    pub(crate) partitions: Vec<i32>,
    pub(crate) bytes: u64,
}

impl Estimate {
    /// Lengthens the window to that of a load on `broker` that was seen running, whatever the model says.
    pub(crate) fn include_load(&mut self, broker: Option<i32>, window: TimeRange) {
        self.window = self.window.at_least(window);
        for estimate in self.brokers.iter_mut().filter(|one| one.broker.is_none() || one.broker == broker) {
            estimate.window = estimate.window.at_least(window);
        }
        self.brokers.cold_sort_by(|a, b| b.window.seconds.total_cmp(&a.window.seconds));
    }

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
    pub(crate) window: TimeRange,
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
    pub(crate) load: TimeRange,
    pub(crate) work: Work,
}

pub(crate) fn broker_name(node_id: Option<i32>) -> String {
    node_id.map_or_else(|| "the broker".to_owned(), |id| format!("broker {id}"))
}
