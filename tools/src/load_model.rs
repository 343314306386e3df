//! A model of the time and heap that Kafka's coordinators need to load a log. `redrive profile` uses it to estimate a
//! load without running Kafka.
//!
//! Kafka decodes every record into objects, with one more object for each partition of the transaction. Superseded
//! objects die young, while the garbage collector has to copy the live ones. The time for the transaction log is
//! therefore close to linear in five counts. The `kafka-model` benchmark fits their coefficients, and checks them on
//! other logs. Its measurements are in `bench-harness/src/scenarios/kafka_model/fitted.json`.
//!
//! The brokers of the fit ran on JDK 17 with G1, two shared AMD EPYC cores and a warm page cache. They had no `-Xms`,
//! whereas the published errors are measured on brokers that have it.

use std::iter::Sum;
use std::mem;
use std::ops::{Add, AddAssign, Sub};

use serde::Serialize;

/// The coefficients for `__transaction_state`, for Kafka 4.4 on JDK 17 with G1. They are the nanoseconds for each of
/// the first five fields of [`Work`], in order.
const TRANSACTION_NANOSECONDS: [f64; 5] = [1586.8, 0.9, 87.7, 2087.8, 27.1];
/// The coefficients for `__consumer_offsets`, for Kafka 3.9 and 4.4. They are the nanoseconds for each record, byte,
/// batch, transactional record, marker, live key, [scattered update](scattered_updates),
/// [collection](Work::collections) and [scrubbed collection](scrubbed_collections).
///
/// The `offsets-model` benchmark prints a new fit in this order. Its measurements are in
/// `bench-harness/src/scenarios/offsets_fitted.json`.
const GROUP3_NANOSECONDS: [f64; 9] = [199.5, 3.0, 626.6, 389.2, 0.0, 4220.5, 1413.4, 0.0, 0.0];
const GROUP4_NANOSECONDS: [f64; 9] = [7.3, 4.7, 0.0, 0.0, 0.0, 1200.2, 2210.2, 905.8, 6127.3];
/// The number of collections (Java maps and sets) in a partition at which the cost per collection stopped rising,
/// with a heap of 4 GiB.
const SATURATED_COLLECTIONS: f64 = 3_500_000.0;
/// With this many live keys, half of the updates count as scattered. It is assumed, not fitted.
const HALF_SCATTERED_KEYS: f64 = 30_000.0;
/// The time for an empty partition.
pub(crate) const PARTITION_SECONDS: f64 = 0.001;
/// The additional time for a JVM's first load, however small.
const CLASS_LOADING_SECONDS: f64 = 0.025;
/// The most time that a load loses by running at half speed until the JIT compiler has caught up. This is an
/// assumption, because the effect is smaller than the noise of a fit.
const WARM_UP_SECONDS: f64 = 0.2;

/// The heap of an idle broker, which is mostly the cleaner's buffer. This and the following sizes come from a class
/// histogram, with compressed object pointers.
const IDLE_HEAP_BYTES: u64 = 185_000_000;
const ID_HEAP_BYTES: u64 = 280;
const PARTITION_HEAP_BYTES: u64 = 70;
/// The heap for each committed offset without metadata. The offsets of a group share one copy of the group's id.
const GROUP3_OFFSET_HEAP_BYTES: u64 = 250;
const GROUP4_OFFSET_HEAP_BYTES: u64 = 280;
/// Up to this share of the heap, live data does not slow a load.
pub(crate) const EASY_OCCUPANCY: f64 = 0.6;
/// At this share of the heap or above, the garbage collector has no space to work in, and the load fails.
pub(crate) const FULL_OCCUPANCY: f64 = 0.95;
/// The slowdown just before the heap is full. It is fitted to the median of six runs, which ranged from 34 to 59 s.
const FULL_HEAP_SLOWDOWN: f64 = 7.0;

/// The code in Kafka that loads a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Loader {
    Transaction,
    /// The group coordinator up to Kafka 3.9.
    Group3,
    /// The group coordinator from Kafka 4.0.
    Group4,
}

/// The counts that determine Kafka's cost for a set of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Work {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// The topic partitions that the records list.
    pub(crate) topic_partitions: u64,
    /// The live ids, whose records stay in the coordinator's map.
    pub(crate) ids: u64,
    /// The topic partitions that the records of the live ids list.
    pub(crate) live_topic_partitions: u64,
    /// The total length of the live ids.
    pub(crate) id_bytes: u64,
    /// This count and those below are only for `__consumer_offsets`. For that log, `ids` counts the live keys.
    pub(crate) batches: u64,
    pub(crate) transactional_records: u64,
    /// Transaction markers, which also count as records and batches.
    pub(crate) markers: u64,
    pub(crate) groups: u64,
    /// The maps and sets that Kafka 4.x creates for the transactional records, and drops at their markers.
    pub(crate) collections: u64,
}

/// The number of superseded offset commits, weighted by the size of the map. In a large map, an update misses the CPU's
/// caches, and its value lives long enough for the garbage collector to copy it.
pub fn scattered_updates(records: u64, markers: u64, keys: u64) -> u64 {
    let updates = records.saturating_sub(markers).saturating_sub(keys);
    (updates as f64 * keys as f64 / (keys as f64 + HALF_SCATTERED_KEYS)) as u64
}

/// The number of maps and sets that Kafka 4.x creates for one partition's transactions, weighted by the cost of
/// scrubbing them.
///
/// Kafka's `SnapshotRegistry` has a list of weak references to all such collections, and copies ("scrubs") that list
/// after each 10,000 new entries. Dead collections stay in the list until the garbage collector clears them, so at
/// first the cost grows with the square of their number.
pub fn scrubbed_collections(collections: u64) -> u64 {
    (collections as f64 * (collections as f64 / SATURATED_COLLECTIONS).min(1.0)) as u64
}

impl Loader {
    /// The time that the records of one partition take in a warm JVM with enough heap.
    pub(crate) fn seconds(self, work: Work) -> f64 {
        let Work { records, bytes, ids, .. } = work;
        let scattered = scattered_updates(records, work.markers, ids);
        let scrubbed = scrubbed_collections(work.collections);
        let group_counts = [
            records,
            bytes,
            work.batches,
            work.transactional_records,
            work.markers,
            ids,
            scattered,
            work.collections,
            scrubbed,
        ];

        let (counts, nanos): (&[u64], &[f64]) = match self {
            Self::Transaction => (
                &[records, bytes, work.topic_partitions, ids, work.live_topic_partitions],
                &TRANSACTION_NANOSECONDS,
            ),
            Self::Group3 => (&group_counts, &GROUP3_NANOSECONDS),
            Self::Group4 => (&group_counts, &GROUP4_NANOSECONDS),
        };
        counts.iter().zip(nanos).map(|(count, nanos)| *count as f64 * nanos).sum::<f64>() / 1e9
    }

    /// The live heap of an otherwise idle broker after the load.
    pub(crate) fn heap_bytes(self, work: Work) -> u64 {
        IDLE_HEAP_BYTES
            + match self {
                Self::Transaction => {
                    work.ids * ID_HEAP_BYTES
                        + work.id_bytes
                        + work.live_topic_partitions * PARTITION_HEAP_BYTES
                }
                Self::Group3 => work.ids * GROUP3_OFFSET_HEAP_BYTES,
                Self::Group4 => work.ids * GROUP4_OFFSET_HEAP_BYTES,
            }
    }
}

impl Work {
    pub(crate) fn scaled(self, factor: f64) -> Self {
        self.zip(self, |count, _| (count as f64 * factor) as u64)
    }

    /// Combines each count of `self` with the corresponding count of `other`.
    #[inline]
    fn zip(self, other: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            records: f(self.records, other.records),
            bytes: f(self.bytes, other.bytes),
            topic_partitions: f(self.topic_partitions, other.topic_partitions),
            ids: f(self.ids, other.ids),
            live_topic_partitions: f(self.live_topic_partitions, other.live_topic_partitions),
            id_bytes: f(self.id_bytes, other.id_bytes),
            batches: f(self.batches, other.batches),
            transactional_records: f(self.transactional_records, other.transactional_records),
            markers: f(self.markers, other.markers),
            groups: f(self.groups, other.groups),
            collections: f(self.collections, other.collections),
        }
    }
}

impl Add for Work {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        self.zip(other, u64::add)
    }
}

impl AddAssign for Work {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Work {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }
}

impl Sum for Work {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

/// The model for one kind of broker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Model {
    pub(crate) loader: Loader,
    /// Load time relative to the reference machine.
    pub(crate) factor: f64,
    /// The maximum heap in bytes. If it is unknown, it is assumed to be large enough.
    pub(crate) heap: Option<u64>,
}

impl Model {
    /// Returns the seconds for each partition, when a newly started broker loads them in this order.
    pub(crate) fn loads(self, partitions: impl Iterator<Item = Work>) -> impl Iterator<Item = f64> {
        let mut pending_class_loading = CLASS_LOADING_SECONDS;
        partitions.scan(Work::default(), move |loaded, work| {
            let before = *loaded;
            *loaded += work;

            // Only the first partition waits for classes to be loaded.
            let class_loading = mem::take(&mut pending_class_loading);

            // The broker's first `WARM_UP_SECONDS` of work run at half speed, so they count twice. `warm_up` is the
            // part of that work which belongs to this partition.
            let half_speed_seconds = |work| self.loader.seconds(work).min(WARM_UP_SECONDS);
            let warm_up = half_speed_seconds(*loaded) - half_speed_seconds(before);

            // The heap fills during the load, so average its slowdown over five points.
            let slowdowns = [0.1, 0.3, 0.5, 0.7, 0.9].map(|done| self.slowdown(before + work.scaled(done)));
            let slowdown = slowdowns.iter().sum::<f64>() / slowdowns.len() as f64;
            let record_seconds = self.loader.seconds(work) * slowdown;

            Some(self.factor * (PARTITION_SECONDS + class_loading + warm_up + record_seconds))
        })
    }

    /// The share of the heap that is live.
    pub(crate) fn occupancy(self, loaded: Work) -> f64 {
        self.heap.map_or(0.0, |heap| self.loader.heap_bytes(loaded) as f64 / heap as f64)
    }

    /// The factor by which a nearly full heap slows the load. It rises linearly from `EASY_OCCUPANCY` to
    /// `FULL_OCCUPANCY`.
    fn slowdown(self, loaded: Work) -> f64 {
        let pressure = (self.occupancy(loaded) - EASY_OCCUPANCY) / (FULL_OCCUPANCY - EASY_OCCUPANCY);
        1.0 + (FULL_HEAP_SLOWDOWN - 1.0) * pressure.clamp(0.0, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::Loader::{Group3, Group4};
    use super::*;

    /// Times of Kafka 3.9.1 and 4.4.0 on two Zen 2 cores, for logs that had no part in the fit.
    #[test]
    fn estimates_for_other_group_logs_are_within_a_factor_of_two_on_both_sides() {
        let measured = [
            // Few keys in transactions.
            (Group4, 1, [630_000, 62_190_000, 180_000, 540_000, 90_000, 600, 1_080_146], 3.07),
            // Half in transactions.
            (Group4, 1, [956_037, 94_033_386, 168_537, 448_296, 56_037, 60_000, 1_466_067], 5.77),
            // Small groups.
            (Group4, 1, [1_800_000, 187_560_000, 360_000, 0, 0, 300_000, 0], 4.69),
            // Transactions in 10 partitions.
            (Group4, 10, [1_400_000, 138_200_000, 400_000, 1_200_000, 200_000, 30_000, 2_398_136], 5.02),
            // Many transactions.
            (Group4, 1, [2_475_125, 240_642_375, 550_250, 2_200_000, 275_125, 5000, 4_124_875], 16.53),
            // Few keys in transactions.
            (Group3, 1, [1_400_000, 116_600_000, 400_000, 1_200_000, 200_000, 600, 2_400_080], 1.32),
            // Half in transactions.
            (Group3, 1, [1_593_820, 129_755_460, 281_320, 750_560, 93_820, 60_000, 2_486_208], 2.67),
            // Small groups.
            (Group3, 1, [1_800_000, 155_160_000, 360_000, 0, 0, 300_000, 0], 4.21),
        ];
        let ratios = measured.map(|(loader, partitions, counts, seconds)| {
            let [records, bytes, batches, transactional_records, markers, ids, collections] = counts;
            let work = Work {
                records,
                bytes,
                batches,
                transactional_records,
                markers,
                ids,
                collections,
                ..Work::default()
            };
            let works = std::iter::repeat_n(work.scaled(1.0 / partitions as f64), partitions);
            Model { loader, factor: 1.0, heap: None }.loads(works).sum::<f64>() / seconds
        });
        assert!(ratios.iter().all(|ratio| (0.5..2.0).contains(ratio)), "{ratios:?}");
        assert!(
            ratios.iter().any(|ratio| *ratio < 1.0) && ratios.iter().any(|ratio| *ratio > 1.0),
            "{ratios:?}"
        );
    }
}
