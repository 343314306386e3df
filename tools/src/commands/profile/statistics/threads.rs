//! Divides threads and memory among the scans of a log's partitions.
//!
//! Each partition gets threads in proportion to its size, and the result does not depend on their number. A transaction
//! log is read on one thread per partition if `--lenient` has skipped data, or if the cleaner has replaced a segment
//! since the load. Segments in message formats 0 and 1 are also read on one thread.
//!
//! Profiling needs the memory of one load, and up to about 12 MiB for each thread. Each partition in progress adds
//! memory in proportion to its keys, and for the transaction log at most about 150 MiB of counters. Under a memory
//! bound, those counters get three quarters of what remains after 12 MiB and 48 bytes for each id, and fewer threads
//! are used if necessary. `recordsError` says how far their counts can then be too low.

use std::num::NonZero;

/// The memory of a scanning thread: its stack, its buffers, and the summary of a [chunk](super::chunks).
const THREAD_BYTES: u64 = 12 << 20;
/// An upper bound for the memory of a loaded map and of its scan, for each id.
const ID_BYTES: u64 = 48;

/// The memory for the counters of one partition, given the process's memory bound and the number of loaded ids.
///
/// It decides how exact the counters are. So it must not depend on the memory that is left, which varies with the threads.
pub(super) fn counter_bytes(bound_bytes: Option<u64>, ids: u64) -> u64 {
    let Some(bound_bytes) = bound_bytes else { return u64::MAX };
    let spare_bytes = bound_bytes.saturating_sub(THREAD_BYTES + ID_BYTES * ids);
    spare_bytes - spare_bytes / 4
}

/// How many partitions are scanned at once, and on how many threads.
pub(super) struct ScanThreads {
    pub(super) partitions_at_once: NonZero<usize>,
    threads: NonZero<usize>,
}

impl ScanThreads {
    /// Plans for up to `threads` threads. The totals of a partition need up to `partition_bytes`, and `headroom` is what
    /// is left of the process's memory bound.
    ///
    /// One partition on one thread comes first. Further threads and further partitions each get a quarter of what that
    /// leaves, so that the estimates can be too low without costing the answer.
    pub(super) fn new(threads: NonZero<usize>, partition_bytes: u64, headroom: Option<u64>) -> Self {
        let Some(headroom) = headroom else { return Self { partitions_at_once: threads, threads } };
        let scan_bytes = partition_bytes + THREAD_BYTES;
        let spare_bytes = headroom.saturating_sub(scan_bytes) / 4;
        let at_most = |bytes_each: u64| {
            threads.min(NonZero::<usize>::MIN.saturating_add((spare_bytes / bytes_each) as usize))
        };
        Self { partitions_at_once: at_most(scan_bytes), threads: at_most(THREAD_BYTES) }
    }

    /// The threads for a partition that has `bytes` of the log's `total_bytes`. Its share is rounded up, so that no core
    /// is idle after the small partitions have finished.
    pub(super) fn of_partition(&self, bytes: u64, total_bytes: u64) -> NonZero<usize> {
        let by_size = (u128::from(bytes) * self.threads.get() as u128).div_ceil(total_bytes.max(1).into());
        let equal_share = self.threads.get() / self.partitions_at_once;
        NonZero::new(equal_share.max(by_size as usize)).unwrap_or(NonZero::<usize>::MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIXTEEN: NonZero<usize> = NonZero::new(16).unwrap();

    #[test]
    fn the_counters_get_most_of_what_the_maps_leave_of_the_bound() {
        let counter_mib = |ids| counter_bytes(Some(100 << 20), ids) >> 20;
        assert_eq!([0, 1 << 20, 2 << 20].map(counter_mib), [66, 30, 0]);
    }

    #[test]
    fn a_partition_gets_threads_in_proportion_to_its_size() {
        let plan = ScanThreads::new(SIXTEEN, 1 << 30, None);
        assert_eq!([0, 2, 50, 95, 100].map(|bytes| plan.of_partition(bytes, 100).get()), [1, 1, 8, 16, 16]);
    }

    #[test]
    fn less_memory_gives_fewer_partitions_at_once_and_then_fewer_threads() {
        let plan = |headroom_mib: u64| {
            let plan = ScanThreads::new(SIXTEEN, 500 << 20, Some(headroom_mib << 20));
            (plan.partitions_at_once.get(), plan.of_partition(1, 50).get())
        };
        assert_eq!(
            [40_000, 3000, 2000, 700, 550, 0].map(plan),
            [(16, 1), (2, 8), (1, 16), (1, 4), (1, 1), (1, 1)]
        );
    }
}
