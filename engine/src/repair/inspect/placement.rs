//! Checks that each transactional id is in the right partition of `__transaction_state`: `hash(id)` modulo the
//! partition count.
//!
//! No file records that count, but it divides `hash(id) - partition` for every correctly placed id. The *divisor* of
//! some ids is the greatest common divisor of those differences. The ids fit a count if it divides their divisor and
//! exceeds their partition numbers. With many ids, the divisor is almost certainly the count itself.
//!
//! For example, hash 107 in partition 7 and hash 153 in partition 3 have the differences 100 and 150. Their divisor is
//! 50, so they fit 50 partitions. A third id, with hash 204 in partition 3, is misplaced, and lowers the divisor to 1.
//!
//! The check has up to two passes:
//!
//! 1. The [scan](super::scan) computes the divisor of all ids in the log with [`narrow`], which needs no map.
//!    [`CountHints::is_placement_right`] usually accepts it.
//! 2. If not, the cause may be an id that has expired since. So the log is loaded, and [`LivePlacement::check`]
//!    computes the divisor of the live ids, and lists the misplaced ones.

use std::num::NonZero;
use std::ops::ControlFlow;

use crate::format::error::Error;
use crate::format::transaction_log::partitioner::java_string_hash;
use crate::format::transaction_log::{TransactionState, partition_for};
use crate::replay::{PartitionMap, TransactionEntry};

/// The number of ids needed to infer the partition count. The divisor of fewer is likely to be a multiple of the count.
const IDS_MIN: u64 = 8;
/// Largest partition count that is inferred.
const PARTITIONS_MAX: u32 = 10_000;

/// The hints at the partition count.
#[derive(Clone, Copy)]
pub(crate) struct CountHints {
    /// The count that the caller has given.
    pub(crate) given: Option<NonZero<u32>>,
    /// The highest partition number among the inputs, plus one.
    pub(crate) seen: NonZero<u32>,
}

impl CountHints {
    pub(crate) fn assumed(self) -> NonZero<u32> {
        self.given.unwrap_or(self.seen)
    }

    /// Whether all ids are in their right partitions, given their divisor.
    pub(crate) fn is_placement_right(self, divisor: u32) -> bool {
        let count = self.assumed();
        let fits_assumed_count = divisor % count == 0 && self.seen <= count;
        // The last partitions may be on other brokers. So unless the count is given, the divisor itself may be the
        // count.
        let may_be_count = self.given.is_none() && (self.seen.get()..=PARTITIONS_MAX).contains(&divisor);
        fits_assumed_count || may_be_count
    }
}

/// The result of the second pass in one partition. It has the default value if there was no second pass.
#[derive(Debug, Default)]
pub(crate) struct LivePlacement {
    pub(super) live_divisor: Option<u32>,
    /// The number of ids that belong in another partition.
    pub(crate) misplaced: u64,
    /// The first of those ids.
    pub(crate) first_misplaced: Vec<TransactionEntry>,
}

impl LivePlacement {
    /// Checks the ids in the map of `partition`, assuming that the topic has `count` partitions. Lists at most
    /// `listed_max` misplaced ids.
    pub(super) fn check(
        map: &PartitionMap,
        partition: i32,
        count: NonZero<u32>,
        listed_max: usize,
    ) -> Result<Self, Error> {
        let mut divisor = 0;
        let mut misplaced = 0;
        let mut first_misplaced = Vec::new();
        map.for_each(&TransactionState::ALL, |entry| {
            divisor = narrow(divisor, entry.stored_id(), partition);
            if partition_for(entry.stored_id(), count) != partition {
                misplaced += 1;
                if first_misplaced.len() < listed_max {
                    first_misplaced.push(entry.to_entry());
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(Self { live_divisor: Some(divisor), misplaced, first_misplaced })
    }
}

/// The partition count that the divisor of this many ids implies, if any.
pub(super) fn infer_count(divisor: u32, ids: u64) -> Option<u32> {
    (ids >= IDS_MIN && divisor <= PARTITIONS_MAX).then_some(divisor)
}

/// The divisor after one more id, which was found in `partition`. The divisor of no ids is 0.
#[inline(always)]
pub(super) fn narrow(divisor: u32, id: &[u8], partition: i32) -> u32 {
    // Kafka takes the absolute value of the hash, and maps `i32::MIN` to 0.
    let hash = java_string_hash(id).checked_abs().unwrap_or(0);
    gcd(hash.abs_diff(partition), divisor)
}

#[inline]
pub(crate) fn gcd(mut a: u32, mut b: u32) -> u32 {
    while b > 0 {
        let remainder = a % b;
        a = b;
        b = remainder;
    }
    a
}
