//! Decides whether a group coordinator's answer shows that it has loaded.
//!
//! A Kafka 4 broker can resign and be elected again while it is still loading. When that first load ends, it activates
//! an empty coordinator, which answers without an error until a second load has filled it. Such an answer is
//! *premature*. The only sign of it that a client can see is that the leader epoch has risen more than once.

use std::collections::BTreeMap;

use crate::cluster::Leader;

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
    /// The epoch from which elections are counted. It is the leader epoch of the last answer, or else the earliest that
    /// is known.
    settled_epoch: Option<i32>,
    /// The time since which a load may have been running, in Unix ms.
    loading_since_ms: Option<u64>,
    /// For each broker whose load was not seen to end, the epoch of that load. Such a load can still be in the broker's
    /// queue while another broker serves the partition.
    unfinished: BTreeMap<i32, i32>,
    /// Whether a coordinator has reported a load or has answered.
    has_response: bool,
    /// The least time to allow for a repeat of the current load, in ms.
    assumed_load_ms: u64,
}

impl Elections {
    /// Whether the probe may have missed the elections before the current load.
    pub(super) fn lacks_history(&self) -> bool {
        !self.has_response
    }

    /// Counts the elections from this epoch on, unless an earlier one is known.
    pub(super) fn count_from(&mut self, epoch: i32) {
        if epoch >= 0 {
            self.settled_epoch = Some(self.settled_epoch.map_or(epoch, |known| known.min(epoch)));
        }
    }

    /// Records that the current load began before the probe. `bytes` is the total size of the partitions of this topic
    /// that its broker leads.
    pub(super) fn missed_start(&mut self, bytes: Option<u64>) {
        self.assumed_load_ms =
            bytes.map_or(UNKNOWN_LOAD_MS, |bytes| (bytes / SLOW_BYTES_PER_MS).min(ASSUMED_LOAD_MS_MAX));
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
        let settled_epoch = self.settled_epoch.replace(leader.epoch);
        let unfinished_epoch = self.unfinished.remove(&leader.id);
        let assumed_ms = std::mem::take(&mut self.assumed_load_ms);
        let since_ms = self.loading_since_ms.take()?;

        // An answer is suspect if the epoch has risen more than once since the last answer, or since this broker's
        // unfinished load began.
        let earliest_epoch = settled_epoch.into_iter().chain(unfinished_epoch).min()?;
        let may_be_premature = leader.epoch.saturating_sub(earliest_epoch) > 1;
        let first_load_ms = now_ms.saturating_sub(since_ms);
        may_be_premature.then(|| assumed_ms.max(SECOND_LOAD_FACTOR * first_load_ms))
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
        assert_eq!(elections.answered(Leader { id: 1, epoch: 2 }, 150), Some(100));
        for (id, epoch, doubt_ms) in [(2, 3, Some(8000)), (1, 4, None), (2, 5, None)] {
            elections.loading(Leader { id, epoch }, 1000);
            assert_eq!(elections.answered(Leader { id, epoch }, 5000), doubt_ms, "epoch {epoch}");
        }
    }
}
