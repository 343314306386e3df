//! Keeps enough disk space for the Raft log to commit the deletion of a topic.
//!
//! A node exits when a write fails, and after a restart its clients would fill any free space again. So the leader
//! refuses clients' writes before a disk is full. It considers its own disk, and the disks of the followers that it
//! needs for a majority. Clients' records must leave a *margin* free, and the free space above the margin is *spare*.
//!
//! Writes are checked against a counter, `requested`, which only grows. Each measurement of the disk sets the limit for
//! that counter to its current value plus the spare bytes.
//!
//! A follower lags, so it reports more spare bytes than it will have. The leader therefore notes a [`Mark`] in its log,
//! waits for a report from a follower that has passed the mark, and deducts all that it has admitted since the mark.
//!
//! Another program can still fill the disk. The next startup then frees the store's *reserve*, which is disk space that
//! the store has set aside.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redrive::Store;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::error::{Error, Result};
use super::files::Volume;
use super::types::NodeId;

/// Below this much free space, the coordinators refuse writes too, and a starting node releases the store's reserve.
pub(super) const FULL_BYTES: u64 = 1 << 20;
/// Records and new partitions leave a sixteenth of the volume free, within these bounds. The maximum covers the largest
/// entry and batch, in both the Raft log and a partition.
const MARGIN_BYTES_MIN: u64 = 2 << 20;
const MARGIN_BYTES_MAX: u64 = 64 << 20;
/// An empty partition's files, and its share of the store's reserve.
pub(super) const PARTITION_BYTES: u64 = 48 << 10;
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a follower is allowed to apply an entry, and then to measure its disk.
const SETTLE_TIME: Duration = MEASURE_INTERVAL.saturating_mul(2);

pub(crate) struct DiskSpace {
    store: Store,
    dir: PathBuf,
    majority: usize,
    /// A follower that has not reported for this long may be down.
    silence_max: Duration,
    /// The free bytes at the last measurement.
    available: AtomicU64,
    /// The part of `available` that is above the margin.
    spare: AtomicU64,
    /// The disk bytes that all writes so far have asked for. With this count, a write needs no system call to find out
    /// whether there is space.
    requested: AtomicU64,
    /// Writes are refused while `requested` is above this.
    requested_max: AtomicU64,
    /// The part of `requested` that was not refused.
    admitted: AtomicU64,
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// Whether less than twice the margin is free, so that large batches may already be refused.
    is_low: AtomicBool,
    is_reserve_released: AtomicBool,
}

/// A follower's last accepted report of its spare bytes.
struct Report {
    /// The value of `requested` at which the follower's spare bytes are used up.
    requested_max: u64,
    at: Instant,
    /// When the follower last sent a report, accepted or not.
    heard_at: Instant,
    /// A first report has no mark before it, so its lag is unknown.
    is_first: bool,
    /// The end of the leader's log at the time of the report.
    mark: Mark,
}

/// A position in the leader's Raft log.
struct Mark {
    term: u64,
    index: Option<u64>,
    /// The value of `admitted` when the log ended there. It includes writes that were not yet in the log, which
    /// are never deducted. The margin usually covers them.
    admitted: u64,
    /// When the follower was first seen to have reached the position.
    reached_at: Option<Instant>,
}

/// The indexes of the last Raft entries of a follower and of its leader.
#[derive(Clone, Copy)]
pub(super) struct LogEnds {
    pub follower: Option<u64>,
    pub leader: Option<u64>,
    /// The leader's current term.
    pub term: u64,
}

impl Mark {
    /// Notes the follower's progress, and returns whether it has had the time to measure its disk since it got here.
    fn is_measured(&mut self, ends: LogEnds, now: Instant) -> bool {
        ends.follower >= self.index && now - *self.reached_at.get_or_insert(now) >= SETTLE_TIME
    }
}

impl DiskSpace {
    /// Must run before any Raft file is written, because opening the store gives the last free bytes to its reserve.
    pub(super) fn open(store: Store, dir: &Path, voters: usize, election_timeout: Duration) -> Result<Self> {
        let is_full = Volume::of(dir).available < FULL_BYTES;
        if is_full {
            store.release_reserve()?;
        }
        let disk = Self {
            store,
            dir: dir.to_owned(),
            majority: voters / 2 + 1,
            silence_max: election_timeout * 2 + SETTLE_TIME,
            available: 0.into(),
            spare: 0.into(),
            requested: 0.into(),
            requested_max: 0.into(),
            admitted: 0.into(),
            reports: Mutex::default(),
            is_low: false.into(),
            is_reserve_released: is_full.into(),
        };
        disk.maintain()?;
        Ok(disk)
    }

    /// Whether there is space for a batch, which is written to the Raft log and to its partition.
    pub(crate) fn admits_batch(&self, bytes: usize) -> bool {
        self.admits(2 * bytes as u64)
    }

    pub(crate) fn admits_partitions(&self, count: u32) -> bool {
        let bytes = PARTITION_BYTES * u64::from(count);
        // Unlike a batch, a creation counts only if it fits. A refused one must not use up the space of the producers.
        let add_if_it_fits = |requested: u64| {
            let sum = requested + bytes;
            (sum <= self.requested_max.load(Relaxed)).then_some(sum)
        };
        let fits = self.requested.try_update(Relaxed, Relaxed, add_if_it_fits).is_ok();
        if fits {
            self.admitted.fetch_add(bytes, Relaxed);
        }
        fits
    }

    /// Whether there is space for a coordinator's small records. They may use the margin, so that consumers continue.
    pub(crate) fn admits_coordinator_records(&self) -> bool {
        self.available_bytes() >= FULL_BYTES
    }

    /// Counts a write, and returns whether it fits. A refused write counts too. If it did not, the same producer's next
    /// batch could be admitted at once if it were smaller, and overtake the refused one.
    fn admits(&self, bytes: u64) -> bool {
        let requested = self.requested.fetch_add(bytes, Relaxed) + bytes;
        let fits = requested <= self.requested_max.load(Relaxed);
        if fits {
            self.admitted.fetch_add(bytes, Relaxed);
        }
        fits
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.available.load(Relaxed)
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        self.spare.load(Relaxed)
    }

    /// Records a follower's [`spare_bytes`](Self::spare_bytes), unless it may have measured them before it reached
    /// its mark.
    pub(super) fn report(&self, node: NodeId, spare_bytes: u64, ends: LogEnds, now: Instant) {
        let mut reports = self.reports.lock();
        // Since a mark of an earlier term, another leader may have admitted writes, or truncated this node's log.
        if reports.get(&node).is_some_and(|previous| previous.mark.term != ends.term) {
            reports.remove(&node);
        }
        if let Some(previous) = reports.get_mut(&node) {
            previous.heard_at = now;
            if !previous.mark.is_measured(ends, now) {
                return;
            }
        }

        // The follower may have written some of these bytes already. They then count twice, until the next report.
        let admitted = self.admitted.load(Relaxed);
        let since_mark = reports.get(&node).map(|previous| admitted - previous.mark.admitted);
        let spare_bytes = spare_bytes.saturating_sub(since_mark.unwrap_or(0));

        let requested_max = self.requested.load(Relaxed).saturating_add(spare_bytes);
        let reached_at = (ends.follower >= ends.leader).then_some(now);
        let mark = Mark { term: ends.term, index: ends.leader, admitted, reached_at };
        let is_first = since_mark.is_none();
        reports.insert(node, Report { requested_max, at: now, heard_at: now, is_first, mark });
    }

    pub(super) async fn run(self: Arc<Self>) -> Result {
        loop {
            sleep(MEASURE_INTERVAL).await;
            let disk = self.clone();
            spawn_blocking(move || disk.maintain()).await.map_err(Error::stopped)??;
        }
    }

    /// Measures the disk. If space is low, it removes deleted files early. If space is ample, it restores the reserve.
    fn maintain(&self) -> Result {
        self.measure();
        if self.is_low.load(Relaxed) {
            // The store retries a failure after the usual delay, and reports it then.
            let _ = self.store.remove_deleted();
            self.measure();
        }
        if self.is_reserve_released.load(Relaxed)
            && self.spare_bytes() > PARTITION_BYTES * self.store.broker().partitions().len() as u64
        {
            self.store.restore_reserve()?;
            self.is_reserve_released.store(false, Relaxed);
        }
        Ok(())
    }

    /// Updates the limit for writes.
    fn measure(&self) {
        // Read first, so that a write during the measurement counts twice instead of not at all.
        let requested = self.requested.load(Relaxed);
        let volume = Volume::of(&self.dir);
        let margin = (volume.size / 16).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX);
        let spare = volume.available.saturating_sub(margin);
        self.available.store(volume.available, Relaxed);
        self.spare.store(spare, Relaxed);
        let requested_max = self.majority_limit(requested.saturating_add(spare));
        self.requested_max.store(requested_max, Relaxed);

        let is_low = spare < margin;
        let was_low = self.is_low.swap(is_low, Relaxed);
        if is_low && !was_low {
            tracing::warn!(
                dir = ?self.dir,
                free_bytes = volume.available,
                "the disk is almost full, so writes may be refused; delete a topic or records, or add space"
            );
        }
    }

    /// The highest limit that suits this node and enough followers for a majority. The other followers may fill up.
    fn majority_limit(&self, own: u64) -> u64 {
        let reports = self.reports.lock();
        let needed = self.majority - 1;
        let is_up = |report: &&Report| report.heard_at.elapsed() < self.silence_max;
        let is_current = |report: &Report| !report.is_first && report.at.elapsed() < self.silence_max;
        let rank = |report: &Report| (is_current(report), report.requested_max);
        let mut ranked: Vec<_> = reports.values().filter(is_up).map(rank).collect();
        if ranked.len() < needed {
            // A silent follower is down, or is catching up. Any of them may complete the majority, so all set the limit.
            return reports.values().map(|report| report.requested_max).fold(own, u64::min);
        }

        // Pick the followers with the most space. One that may be far behind is picked only if too few others are left.
        ranked.sort_unstable();
        ranked.into_iter().rev().take(needed).map(|(_, requested_max)| requested_max).fold(own, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_lagging_follower_gives_no_space_that_it_will_need_to_catch_up() {
        let dir = tempfile::tempdir().unwrap();
        let timeout = Duration::from_secs(60);
        let disk = DiskSpace::open(Store::open(dir.path()).unwrap(), dir.path(), 3, timeout).unwrap();
        let start = Instant::now();
        let term = Cell::new(1);
        let limit_after = |step: u32, node, spare_bytes, follower, leader| {
            let ends = LogEnds { follower: Some(follower), leader: Some(leader), term: term.get() };
            disk.report(node, spare_bytes, ends, start + SETTLE_TIME * step);
            disk.majority_limit(u64::MAX)
        };

        assert_eq!(limit_after(0, 1, 1000, 5, 5), 1000);
        assert!(disk.admits(600));
        assert_eq!(limit_after(1, 1, 1000, 5, 9), 1000, "the bytes since the mark are deducted");
        assert_eq!(limit_after(2, 1, 1000, 8, 9), 1000, "the follower is below the mark");
        assert_eq!(limit_after(3, 1, 1000, 9, 9), 1000, "it has only just reached the mark");
        assert_eq!(limit_after(4, 1, 700, 9, 9), 1300, "it has freed 300 bytes");
        assert_eq!(limit_after(4, 2, 9000, 0, 9), 1300, "another follower's lag is unknown");

        let long_ago = start - disk.silence_max * 10;
        disk.reports
            .lock()
            .values_mut()
            .for_each(|report| (report.at, report.heard_at) = (long_ago, long_ago));
        assert_eq!(disk.majority_limit(u64::MAX), 1300, "either silent follower may be the one that returns");

        disk.reports.lock().get_mut(&1).unwrap().mark.index = Some(12);
        assert_eq!(limit_after(5, 1, 700, 9, 12), 1300, "a follower that lags ranks above one that is down");

        term.set(3);
        assert_eq!(limit_after(7, 1, 700, 20, 20), 1300);
        assert_eq!(limit_after(8, 1, 700, 20, 20), 1300);
        assert_eq!(limit_after(7, 2, 9000, 9, 20), 1300);
        assert_eq!(limit_after(8, 2, 9000, 9, 20), 1300, "it has passed only a mark of an earlier term");
    }
}
