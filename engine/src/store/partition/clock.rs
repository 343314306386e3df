//! The time that a store gives to the records of one topic.

use std::sync::atomic::Ordering;

use crate::format::error::Error;
use crate::log::Log;
use crate::sys::machine::sync::{AtomicBool, AtomicI64};

/// Follows the wall clock, but does not go back in a compacted topic that has gained partitions.
///
/// Adding partitions moves keys, so a key can have records in two partitions. The offsets at the addition normally show
/// which record is newer. Timestamps have to decide in two cases: in a replicated store, and for a record whose
/// partition was chosen before the addition, but which was appended after it.
#[derive(Debug, Default)]
pub(crate) struct TopicClock {
    is_monotonic: AtomicBool,
    largest_ms: AtomicI64,
}

impl TopicClock {
    /// From now on, no time is lower than a timestamp in the topic's `logs`.
    pub(super) fn make_monotonic<'a>(&self, logs: impl Iterator<Item = &'a Log>) -> Result<(), Error> {
        for log in logs {
            for segment in log.view().segments() {
                self.observe(segment.max_timestamp_so_far()?.timestamp);
            }
        }
        self.is_monotonic.store(true, Ordering::Release);
        Ok(())
    }

    /// Notes the largest timestamp of an append.
    pub(super) fn observe(&self, timestamp: i64) {
        self.largest_ms.fetch_max(timestamp, Ordering::Relaxed);
    }

    /// The time for a record when the wall clock shows `now_ms`.
    pub(crate) fn at(&self, now_ms: i64) -> i64 {
        match self.is_monotonic.load(Ordering::Acquire) {
            true => now_ms.max(self.largest_ms.load(Ordering::Relaxed)),
            false => now_ms,
        }
    }
}
