//! Lets a table skip partitions, so that its work does not grow with their number.
//!
//! If all keys of a partition are where the default partitioner puts them, a lookup of any other key skips that
//! partition. Likewise, the check of a transaction's reads skips each partition whose records are all visible.
//!
//! Both results are cached with the log's *stamp*, which changes whenever the log's offsets do.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::partition::{TablePartition, Version};
use crate::log::{Log, OffsetsWatch};
use crate::replay::table::Placement;
use crate::store::partition::partitioner::partition_for;
use crate::sys::machine::sync::{AtomicU64, Mutex};

/// The cached stamp of a check that has never succeeded.
const NO_STAMP: u64 = u64::MAX;

/// The cached results for one partition. They hold for one partition count.
pub(super) struct Skip {
    offsets: OffsetsWatch,
    /// The log's stamp when all visible keys were last found to belong in this partition.
    own_keys_stamp: AtomicU64,
    /// The log's stamp when it was last found [settled](Self::is_settled).
    settled_stamp: AtomicU64,
    checked: Mutex<CheckedKeys>,
}

/// How far the keys that are newer than a version have been checked.
#[derive(Default)]
struct CheckedKeys {
    version: Weak<Version>,
    /// The byte position in the active segment at which the check has ended.
    position: u64,
}

impl Skip {
    pub(super) fn new(log: &Log) -> Self {
        Self {
            offsets: log.watch_offsets(),
            own_keys_stamp: AtomicU64::new(NO_STAMP),
            settled_stamp: AtomicU64::new(NO_STAMP),
            checked: Mutex::default(),
        }
    }

    /// Whether every key that was visible before this call is known to belong in the partition.
    #[inline]
    pub(super) fn can_skip(&self, partition: &TablePartition, partition_count: i32) -> bool {
        // Read the stamp first, so that the check covers everything that was visible at that stamp.
        let stamp = self.offsets.stamp();
        if stamp != self.own_keys_stamp.load(Ordering::Relaxed) {
            if !self.has_only_own_keys(partition, partition_count) {
                return false;
            }
            self.own_keys_stamp.store(stamp, Ordering::Relaxed);
        }
        true
    }

    /// Whether the partition is *settled*: all its records are visible, and all deletions of records are durable. The
    /// caller must make sure that no such deletion is running.
    #[inline]
    pub(super) fn is_settled(&self, partition: &TablePartition) -> bool {
        let stamp = self.offsets.stamp();
        if stamp != self.settled_stamp.load(Ordering::Relaxed) {
            let partition = &partition.partition;
            let offsets = partition.offsets();
            if offsets.last_stable_offset < offsets.log_end_offset
                || partition.check_deletions_are_durable().is_err()
            {
                return false;
            }
            self.settled_stamp.store(stamp, Ordering::Relaxed);
        }
        true
    }

    /// Whether all visible keys belong in the partition. It reads new keys without indexing them. If it indexed them,
    /// one lookup after a commit to all partitions would have to update the index of each.
    fn has_only_own_keys(&self, partition: &TablePartition, partition_count: i32) -> bool {
        let log = partition.partition.log();
        let only_own_keys = Some(Placement { partition_count, is_default: true });
        let version = partition.version.load();
        let Some(version) = version.as_ref().filter(|version| version.placement == only_own_keys) else {
            return false;
        };
        if version.snapshot.is_current(log) {
            return true;
        }

        let mut checked = self.checked.lock();
        // Continue from the position of the last check, if that was for the same version.
        let is_same_version = checked.version.as_ptr() == Arc::as_ptr(version);
        let from = is_same_version.then_some(checked.position);
        let belongs_here = |key: &[u8]| partition_for(key, partition_count) == version.number;
        let Some(position) = version.snapshot.check_new_keys(log, from, belongs_here) else { return false };
        *checked = CheckedKeys { version: Arc::downgrade(version), position };
        true
    }
}
