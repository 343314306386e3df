//! Follows a load through the answers of one coordinator, and times each partition that becomes ready.

use std::collections::BTreeSet;

use super::progress::{Age, FinishedLoad, OpenLoad};
use super::sizes::Sizes;
use crate::diagnosis::question::Cause;
use crate::input::coordinator::Coordinator;

/// The last write to a partition limits how long its load can have been running. If that write is older than this, the
/// limit is too loose to be worth reporting.
const IDLE_SECONDS_MAX: f64 = 3600.0;

/// What the answers so far say about a coordinator's load. Times are Unix time in ms.
#[derive(Debug, Default)]
pub(crate) struct LoadWatch {
    /// Whether the last answers reported a load.
    is_loading: bool,
    /// The time of the first answer that reported the load, or `None` if there is no load.
    first_seen_ms: Option<u64>,
    /// The time at which a partition last became ready.
    last_ready_ms: Option<u64>,
    ready: BTreeSet<i32>,
    pending: BTreeSet<i32>,
    finished: Vec<FinishedLoad>,
    /// The size of each partition, if the broker has told it.
    pub(crate) sizes: Sizes,
    /// The time of the last write to a pending partition, which preceded the load.
    pub(crate) last_write_ms: Option<u64>,
}

impl LoadWatch {
    /// Takes the number of each partition that the broker leads, with the cause of its unavailability. The cause is
    /// `None` if the coordinator serves the partition.
    ///
    /// Returns whether the load is new or has new partitions, so that the caller should read their sizes.
    pub(crate) fn observe(&mut self, now_ms: u64, answers: &[(i32, Option<Cause>)]) -> bool {
        let mut ready = BTreeSet::new();
        let mut pending = BTreeSet::new();
        for &(number, cause) in answers {
            match cause {
                None => ready.insert(number),
                // The group coordinator of Kafka 3.x answers NOT_COORDINATOR for a partition in its queue.
                Some(Cause::Loading | Cause::NotCoordinator) => pending.insert(number),
                Some(_) => false,
            };
        }

        // Start afresh if the load has ended, or if a partition that was ready is pending again. The latter means that
        // the broker has restarted or was elected again.
        if pending.is_empty() || !pending.is_disjoint(&self.ready) {
            *self = Self::default();
        }
        self.is_loading = answers.iter().any(|(_, cause)| *cause == Some(Cause::Loading));
        if self.first_seen_ms.is_none() && !self.is_loading {
            return false;
        }
        let first_seen_ms = *self.first_seen_ms.get_or_insert(now_ms);

        let newly_ready: Vec<_> = self.pending.intersection(&ready).copied().collect();
        if !newly_ready.is_empty() {
            self.finished.push(FinishedLoad {
                partitions: newly_ready,
                seconds: seconds(self.last_ready_ms.unwrap_or(first_seen_ms), now_ms),
                has_missed_start: self.last_ready_ms.is_none(),
            });
            self.last_ready_ms = Some(now_ms);
        }
        let has_new_partitions = !pending.is_subset(&self.pending);
        self.ready = ready;
        self.pending = pending;
        has_new_partitions
    }

    /// The partitions that are not ready yet.
    pub(crate) fn pending(&self) -> Vec<i32> {
        self.pending.iter().copied().collect()
    }

    /// The load, if the last answers reported one.
    pub(crate) fn open_load(&self, broker: i32, coordinator: Coordinator, now_ms: u64) -> Option<OpenLoad> {
        if !self.is_loading {
            return None;
        }
        let first_seen_ms = self.first_seen_ms?;
        let min_seconds = seconds(first_seen_ms, now_ms);
        // A write that seems to be later than the first answer comes from a clock that is ahead.
        let idle_seconds = self.last_write_ms.filter(|ms| *ms < first_seen_ms).map(|ms| seconds(ms, now_ms));
        Some(OpenLoad {
            coordinator,
            broker: Some(broker),
            ready: self.ready.clone(),
            pending: self.pending.clone(),
            finished: self.finished.clone(),
            current_seconds: seconds(self.last_ready_ms.unwrap_or(first_seen_ms), now_ms),
            age: Age { min_seconds, max_seconds: idle_seconds.filter(|idle| *idle <= IDLE_SECONDS_MAX) },
            sizes: self.sizes.clone(),
            has_missed_start: self.last_ready_ms.is_none(),
            has_unknown_queue: false,
        })
    }
}

fn seconds(from_ms: u64, to_ms: u64) -> f64 {
    to_ms.saturating_sub(from_ms) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds answers that are one second apart. Each letter is a partition: `r`eady, `l`oading or `n`ot coordinator.
    fn load_after(rounds: &[&str]) -> Option<OpenLoad> {
        let mut watch = LoadWatch::default();
        let mut now_ms = 0;
        for round in rounds {
            let cause = |letter| match letter {
                'l' => Some(Cause::Loading),
                'n' => Some(Cause::NotCoordinator),
                _ => None,
            };
            now_ms += 1000;
            watch.observe(now_ms, &Vec::from_iter((0..).zip(round.chars().map(cause))));
        }
        watch.open_load(1, Coordinator::Group, now_ms)
    }

    fn timed(load: &OpenLoad) -> Vec<(Vec<i32>, f64, bool)> {
        load.finished.iter().map(|one| (one.partitions.clone(), one.seconds, one.has_missed_start)).collect()
    }

    #[test]
    fn each_partition_is_timed_and_the_first_has_missed_its_start() {
        let load = load_after(&["llll", "rlll", "rlll", "rrrl", "rrrl"]).unwrap();
        assert_eq!(timed(&load), [(vec![0], 1.0, true), (vec![1, 2], 2.0, false)]);
        assert_eq!((load.age.min_seconds, load.current_seconds), (4.0, 1.0));
    }

    #[test]
    fn not_coordinator_counts_as_queued_only_beside_a_load() {
        assert!(load_after(&["rnn"]).is_none());
        assert!(load_after(&["lnn", "rnn"]).is_none());
        let load = load_after(&["lnn", "rnn", "rln", "rrl"]).unwrap();
        assert_eq!(timed(&load), [(vec![0], 1.0, true), (vec![1], 2.0, false)]);
        assert_eq!(load_after(&["rln"]).unwrap().pending.len(), 2);
    }

    #[test]
    fn a_load_that_begins_again_forgets_its_times() {
        let load = load_after(&["lll", "rll", "rrl", "lll"]).unwrap();
        assert_eq!((timed(&load), load.age.min_seconds), (vec![], 0.0));
    }
}
