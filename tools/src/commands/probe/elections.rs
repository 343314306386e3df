//! Decides whether a group coordinator's answer shows that it has loaded.
//!
//! A Kafka 4 broker can resign and be elected again while it is still loading. When that first load ends, it activates
//! an empty coordinator, which answers without an error until a second load has filled it. Such an answer is
//! *premature*. A client can see only the leader epochs, and these three steps take one epoch each.
//!
//! So an answer is in doubt only if the epoch has risen three times since the partition was last served, or twice since
//! the same broker was seen loading it. A failover takes one epoch. A restart of an only replica takes two, and so does
//! a failover with its failback. [`last_commit`](super::last_commit) covers the one exception, a quick restart after a crash.
//! Where that check is not made, two epochs are in doubt too.
//!
//! If the load was already running when the probe started, the rise counts from the epoch of the partition's last record
//! instead. An idle partition also gains epochs through ordinary restarts. So one of up to 5 MiB is ignored if another
//! partition on its broker shows no such rise. A larger partition that has had no commit through several restarts is
//! marked as uncertain.
//!
//! After an uncertain window, a second load may still be running. The gate and `--max-window` assume that it takes
//! twice as long as the first, and the gate counts that time down. If the probe missed the start of the first load,
//! they assume at least 1 s for every 5 MB of the uncertain partitions. That minimum is capped at 2 min. Without
//! DESCRIBE on the cluster, the sizes are unknown, and it is 30 s.

use std::collections::BTreeMap;

use crate::cluster::Leader;

/// An election, a resignation and another election.
const EPOCHS_OF_PREMATURE_ANSWER: i32 = 3;
/// A fencing and an election, during the load that a crashed broker has begun at its old epoch.
const EPOCHS_OF_QUICK_RESTART: i32 = 2;
/// The default of `offsets.load.buffer.size`. The loader takes a partition of up to this size in one read.
pub(super) const ONE_READ_BYTES: u64 = 5 << 20;
/// The second load may take this many times as long as the first. It reads the same log, but the broker is now also
/// serving requests.
const SECOND_LOAD_FACTOR: u64 = 2;
/// The rate of a load on an overloaded broker, assumed for a load whose start the probe has missed.
const SLOW_BYTES_PER_MS: u64 = 5000;
/// The upper limit for a load time that is computed from that rate. Most brokers are far faster than the rate.
const ASSUMED_LOAD_MS_MAX: u64 = 120_000;
/// The time assumed for a load whose start the probe has missed, if its size is unknown.
const UNKNOWN_LOAD_MS: u64 = 30_000;

/// The elections of one partition of `__consumer_offsets`.
#[derive(Clone, Debug, Default)]
pub(super) struct Elections {
    /// The last leader epoch in which the partition was served, as far as that is known.
    settled_epoch: i32,
    /// The Unix time in ms until which a second load may run, after an answer that was in doubt.
    doubted_until_ms: u64,
    /// The time since which a load may have been running, in Unix ms.
    loading_since_ms: Option<u64>,
    /// For each broker whose load was not seen to end, the epoch of that load. Such a load can still be in the broker's
    /// queue while another broker serves the partition.
    unfinished: BTreeMap<i32, i32>,
    /// Whether a coordinator has reported a load or has answered.
    has_response: bool,
    /// Set if the current load began before the probe.
    missed_load: Option<MissedLoad>,
    /// The partition's own state when the probe found that load.
    history: Option<PartitionHistory>,
    /// Whether the next answer lacks the check of its last commit.
    is_unchecked: bool,
}

/// The part of a broker's load that it may have to repeat, if the probe has missed its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissedLoad {
    /// The least time to allow for the second load, in ms.
    assumed_ms: u64,
    /// The share of the load's bytes that is in doubt.
    share: f64,
}

/// What a broker says about a partition that it leads, when the probe first finds it loading.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionHistory {
    pub(super) is_loading: bool,
    /// By how much the leader epoch has risen since the last record. A record proves that its epoch was served.
    pub(super) epochs_since_write: i32,
    pub(super) bytes: Option<u64>,
}

impl PartitionHistory {
    /// The second load to expect if the elections since the last write may have been a quick restart after a crash.
    fn load_after_quick_restart(self) -> Option<MissedLoad> {
        let may_be_large = self.bytes.is_none_or(|bytes| bytes > ONE_READ_BYTES);
        let load = MissedLoad { assumed_ms: self.bytes.map_or(UNKNOWN_LOAD_MS, assumed_load_ms), share: 1.0 };
        (may_be_large && self.epochs_since_write >= EPOCHS_OF_QUICK_RESTART).then_some(load)
    }

    fn has_repeated_elections(&self) -> bool {
        self.epochs_since_write >= EPOCHS_OF_PREMATURE_ANSWER
    }
}

fn assumed_load_ms(bytes: u64) -> u64 {
    (bytes / SLOW_BYTES_PER_MS).min(ASSUMED_LOAD_MS_MAX)
}

impl MissedLoad {
    /// Returns `None` if the partitions of this broker give no reason to expect a second load.
    pub(super) fn of(partitions: &[PartitionHistory]) -> Option<Self> {
        let loading: Vec<_> = partitions.iter().filter(|one| one.is_loading).collect();
        let doubtful: Vec<_> = loading.iter().copied().filter(|one| one.has_repeated_elections()).collect();

        // An idle partition collects the epochs of all ordinary restarts since its last commit. If it is small, its
        // load can outlast two elections only in the queue after a large one, which would then be in doubt too.
        let has_busy_partition = partitions.iter().any(|one| !one.has_repeated_elections());
        let are_small = doubtful.iter().all(|one| one.bytes.is_some_and(|bytes| bytes <= ONE_READ_BYTES));
        if doubtful.is_empty() || (has_busy_partition && are_small) {
            return None;
        }

        let total = |of: &[&PartitionHistory]| {
            of.iter().try_fold(0, |sum: u64, one| Some(sum.saturating_add(one.bytes?)))
        };
        Some(match total(&doubtful).zip(total(&loading)) {
            Some((doubtful_bytes, loading_bytes)) => Self {
                assumed_ms: assumed_load_ms(doubtful_bytes),
                share: doubtful_bytes as f64 / loading_bytes.max(1) as f64,
            },
            None => Self { assumed_ms: UNKNOWN_LOAD_MS, share: 1.0 },
        })
    }
}

impl Elections {
    /// Whether the probe may have missed the elections before the current load.
    pub(super) fn lacks_history(&self) -> bool {
        !self.has_response
    }

    /// Starts at the leader that the probe finds first. That leader may not have loaded yet.
    pub(super) fn new(leader: Leader) -> Self {
        Self { settled_epoch: leader.epoch.saturating_sub(1), ..Self::default() }
    }

    /// Records that the current load began before the probe, and the last earlier epoch that has a record.
    pub(super) fn missed_start(&mut self, written_epoch: i32, load: MissedLoad) {
        self.settled_epoch = self.settled_epoch.min(written_epoch);
        self.missed_load = Some(load);
    }

    pub(super) fn set_history(&mut self, history: Option<PartitionHistory>) {
        self.history = history;
    }

    /// Records that the next answer will not have been compared with the last commit in the log.
    pub(super) fn skip_last_commit(&mut self) {
        self.is_unchecked = true;
    }

    /// Records that the partition has a new leader, which may be too busy to report its load.
    pub(super) fn elected(&mut self, now_ms: u64) {
        self.loading_since_ms.get_or_insert(now_ms);
    }

    /// Records that the leader has reported a load in progress.
    pub(super) fn loading(&mut self, leader: Leader, now_ms: u64) {
        self.has_response = true;
        self.loading_since_ms.get_or_insert(now_ms);
        self.unfinished.entry(leader.id).or_insert(leader.epoch);
    }

    /// Records an answer. If it may be premature, returns how many ms the real load may still take.
    pub(super) fn answered(&mut self, leader: Leader, now_ms: u64) -> Option<u64> {
        self.has_response = true;
        let settled_epoch = std::mem::replace(&mut self.settled_epoch, leader.epoch);
        let unfinished_epoch = self.unfinished.remove(&leader.id);
        let is_unchecked = std::mem::take(&mut self.is_unchecked);
        let missed_restart =
            self.history.take().filter(|_| is_unchecked).and_then(PartitionHistory::load_after_quick_restart);
        let missed_load =
            self.missed_load.take().into_iter().chain(missed_restart).max_by_key(|load| load.assumed_ms);
        let since_ms = self.loading_since_ms.take()?;

        // This is the last epoch before any election whose load may still have been running.
        let last_safe_epoch =
            unfinished_epoch.map_or(settled_epoch, |epoch| settled_epoch.min(epoch.saturating_sub(1)));
        let epochs_min = if is_unchecked { EPOCHS_OF_QUICK_RESTART } else { EPOCHS_OF_PREMATURE_ANSWER };
        let has_repeated_elections =
            leader.epoch.saturating_sub(last_safe_epoch) >= epochs_min || missed_restart.is_some();
        let follows_second_load = since_ms < self.doubted_until_ms;
        if !has_repeated_elections && !follows_second_load {
            return None;
        }

        let watched_ms = SECOND_LOAD_FACTOR * now_ms.saturating_sub(since_ms);
        let doubt_ms = match missed_load {
            Some(load) => load.assumed_ms.max((watched_ms as f64 * load.share) as u64),
            None => watched_ms,
        };
        self.doubted_until_ms = now_ms + doubt_ms;
        Some(doubt_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_that_was_abandoned_casts_doubt_on_its_brokers_next_answer_only() {
        let mut elections = Elections::default();
        assert_eq!(elections.answered(Leader { id: 1, epoch: 0 }, 0), None);
        elections.loading(Leader { id: 2, epoch: 1 }, 100);
        assert_eq!(elections.answered(Leader { id: 1, epoch: 2 }, 150), None);

        for (id, epoch, start_ms, doubt_ms) in
            [(2, 3, 1000, Some(8000)), (1, 4, 20_000, None), (2, 5, 30_000, None)]
        {
            elections.loading(Leader { id, epoch }, start_ms);
            assert_eq!(elections.answered(Leader { id, epoch }, start_ms + 4000), doubt_ms, "epoch {epoch}");
        }
    }

    #[test]
    fn an_election_during_a_possible_second_load_is_in_doubt_too() {
        let mut elections = Elections::default();
        for (epoch, start_ms, doubt_ms) in [(3, 0, Some(2000)), (5, 2000, Some(2000)), (7, 6000, None)] {
            let leader = Leader { id: 1, epoch };
            elections.loading(leader, start_ms);
            assert_eq!(elections.answered(leader, start_ms + 1000), doubt_ms, "epoch {epoch}");
        }
    }
}
