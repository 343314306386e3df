//! The sizes of the partitions that a coordinator loads, and the time that the model gives each.

use std::collections::BTreeMap;

use redrive::log_dir::LogDir;

use super::excerpt::Excerpt;
use super::pace::TimeRange;
use crate::cluster::{Broker, ClusterError, StoredReplica};
use crate::input::coordinator::Coordinator;
use crate::input::log_dir::partitions_in;
use crate::load_model::{Loader, PARTITION_SECONDS};

/// A partition of this size can take seconds to load.
pub(crate) const LARGE_BYTES: u64 = 50_000_000;
/// The rate that turns bytes into a time, whatever their records are.
const BYTES_PER_SECOND: f64 = 100e6;
/// The weight of the model against that rate, on a logarithmic scale. The model is fitted to loads of seconds. In loads
/// of a minute, cheap records took longer than it says, and costly ones less time.
const MODEL_WEIGHT: f64 = 2.0 / 3.0;
/// The real time for each modelled second, from a fast and idle machine to a slow one. A machine with more work than
/// cores exceeds the upper end by any amount, so this gives no time left.
const USUAL_PACE: TimeRange = TimeRange { seconds: 1.2, low_seconds: 0.4, high_seconds: 3.5 };
/// Replaces [`USUAL_PACE`] for offsets without an [`Excerpt`].
const PACE_OF_UNKNOWN_OFFSETS: TimeRange = TimeRange { seconds: 2.0, low_seconds: 0.3, high_seconds: 18.0 };

/// What is known about the size of each partition of one coordinator on one broker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) replicas: BTreeMap<i32, StoredReplica>,
    /// The time that the uncalibrated model gives each partition whose records were counted.
    pub(crate) counted_seconds: BTreeMap<i32, f64>,
    /// Records of the largest partition, which stand for those that were not counted.
    excerpt: Option<Excerpt>,
    /// Why the broker has refused to tell the sizes. A late answer is no refusal.
    pub(super) refusal: Option<String>,
}

impl Sizes {
    /// Asks the leader of these partitions. The result is empty if the user lacks DESCRIBE on the cluster.
    pub(crate) fn fetch(leader: &mut Broker<'_>, of: Coordinator, partitions: &[i32]) -> Self {
        let mut sizes = Self::default();
        match leader.stored_replicas(of.topic(), partitions) {
            Ok(replicas) => sizes.replicas = replicas,
            Err(ClusterError::Fatal(reason)) => sizes.refusal = Some(reason),
            Err(_) => {}
        }
        sizes.excerpt = sizes.partition_for_excerpt(of).and_then(|number| Excerpt::fetch(leader, number));
        sizes
    }

    /// Lists the segments in log directories. Of several replicas, the first counts.
    pub(crate) fn list(dirs: &[LogDir], of: Coordinator, group_loader: Option<Loader>) -> Self {
        let mut sizes = Self::default();
        let mut logs = BTreeMap::new();
        for dir in dirs {
            for partition in partitions_in(dir, of.topic()) {
                // The full read reports a partition that cannot be listed.
                let Ok((log, _)) = dir.listing(partition) else { continue };
                let number = partition.topic_partition.partition;
                let log_dir = dir.root().display().to_string();
                sizes.replicas.entry(number).or_insert(StoredReplica { bytes: log.bytes(), log_dir });
                logs.entry(number).or_insert(log);
            }
        }
        sizes.excerpt =
            sizes.partition_for_excerpt(of).and_then(|number| Excerpt::read(&logs[&number], group_loader?));
        sizes
    }

    fn partition_for_excerpt(&self, of: Coordinator) -> Option<i32> {
        let (number, replica) = self.largest()?;
        (of == Coordinator::Group && replica.bytes >= LARGE_BYTES).then_some(number)
    }

    /// The number of the largest partition, and its replica.
    pub(crate) fn largest(&self) -> Option<(i32, &StoredReplica)> {
        self.replicas
            .iter()
            .map(|(number, replica)| (*number, replica))
            .max_by_key(|(_, replica)| replica.bytes)
    }

    /// The size of these partitions together, if each is known.
    pub(crate) fn bytes<'a>(&self, partitions: impl IntoIterator<Item = &'a i32>) -> Option<u64> {
        partitions
            .into_iter()
            .try_fold(0, |sum: u64, number| Some(sum.saturating_add(self.replicas.get(number)?.bytes)))
    }

    /// The modelled time of a partition, which is above 0.
    pub(crate) fn seconds(&self, partition: i32) -> Option<f64> {
        let bytes = self.replicas.get(&partition)?.bytes;
        let by_rate = PARTITION_SECONDS + bytes as f64 / BYTES_PER_SECOND;
        let by_excerpt = self.excerpt.map(|excerpt| PARTITION_SECONDS + excerpt.seconds(bytes));
        let by_model = self.counted_seconds.get(&partition).copied().or(by_excerpt).unwrap_or(by_rate);
        Some(by_model.powf(MODEL_WEIGHT) * by_rate.powf(1.0 - MODEL_WEIGHT))
    }

    /// The real time for each modelled second on a machine that is not overloaded.
    pub(crate) fn assumed_pace(&self, of: Coordinator) -> TimeRange {
        let has_only_bytes = self.excerpt.is_none() && self.counted_seconds.is_empty();
        if of == Coordinator::Group && has_only_bytes { PACE_OF_UNKNOWN_OFFSETS } else { USUAL_PACE }
    }
}
