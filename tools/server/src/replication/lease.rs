//! The length of the leader's lease, within which it answers for the cluster without asking a majority.
//!
//! A follower grants no vote for half of its own election timeout after it has heard from the leader. Nodes can have
//! different timeouts, as while that flag is being changed, so the shortest one counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;

use super::types::NodeId;

pub(super) struct ElectionTimeouts {
    own: Duration,
    voters: BTreeSet<NodeId>,
    /// The peers whose last hello had another timeout.
    others: Mutex<BTreeMap<NodeId, Duration>>,
}

impl ElectionTimeouts {
    pub(super) fn new(own: Duration, voters: BTreeSet<NodeId>) -> Self {
        Self { own, voters, others: Mutex::default() }
    }

    /// Records the timeout in a peer's hello, its first message on a connection.
    pub(super) fn set(&self, node: NodeId, theirs: Duration) {
        let mut others = self.others.lock();
        if theirs == self.own || !self.voters.contains(&node) {
            others.remove(&node);
            return;
        }
        let previous = others.insert(node, theirs);
        if previous != Some(theirs) {
            tracing::warn!(node, ?theirs, ours = ?self.own, "a peer has another --election-timeout-ms; give all nodes the same");
        }
    }

    /// How long after a majority's answer no other node can be elected.
    pub(super) fn lease(&self) -> Duration {
        self.others.lock().values().copied().fold(self.own, Duration::min) / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_is_half_of_the_shortest_timeout_that_a_voter_has_now() {
        let ms = Duration::from_millis;
        let timeouts = ElectionTimeouts::new(ms(4000), [1, 2, 3].into());
        let hellos = [
            ("a longer timeout changes nothing", 2, 8000, 2000),
            ("a shorter one counts", 3, 1000, 500),
            ("that of a node without a vote does not", 4, 100, 500),
            ("the node has restarted with the common timeout", 3, 4000, 2000),
        ];
        for (condition, node, timeout_ms, lease_ms) in hellos {
            timeouts.set(node, ms(timeout_ms));
            assert_eq!(timeouts.lease(), ms(lease_ms), "{condition}");
        }
    }
}
