//! Follows Raft's leadership, and proposes the leader's new batches.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant, RaftMetrics};
use tokio::sync::Notify;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::error::{Error, Result};
use super::options::Options;
use super::state_machine::{Raft, StateMachine};
use super::types::{Command, NodeId, Types};

pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(10);

pub(super) struct Leadership {
    pub raft: Raft,
    pub machine: Arc<StateMachine>,
    pub options: Options,
    /// Notified after each append to a partition that this node leads.
    pub appended: Arc<Notify>,
}

impl Leadership {
    pub(super) async fn run(self) -> Result {
        let mut last_term = None;
        loop {
            let term = self.until_elected().await?;
            // If this node has already led in the same term, it only lost its quorum for a while.
            let is_resuming = last_term == Some(term);
            last_term = Some(term);
            tokio::select! {
                result = self.lead(term, is_resuming) => result?,
                result = self.until_deposed(term) => result?,
                result = self.unregister_silent_nodes() => result?,
            }
            let no_leader = None;
            self.publish(no_leader, term);
            block_in_place(|| self.machine.replica.lock().follow())?;
        }
    }

    /// Waits until this node leads and has applied the entries of all earlier terms.
    async fn until_elected(&self) -> Result<u64> {
        until(&self.raft, |metrics| {
            let term = metrics.current_term;
            // Another node is published as the leader at once. This node is published by `lead`, once its store leads.
            self.publish(metrics.current_leader.filter(|leader| *leader != metrics.id), term);
            let is_current = metrics.last_applied.is_some_and(|id| id.leader_id.term == term);
            (is_current && self.has_quorum(metrics)).then_some(term)
        })
        .await
    }

    async fn until_deposed(&self, term: u64) -> Result {
        until(&self.raft, |metrics| (metrics.current_term != term || !self.has_quorum(metrics)).then_some(()))
            .await
    }

    /// Whether this node leads and a majority has answered it recently. An isolated leader stops serving, so that its
    /// clients look for the new one. Safety does not depend on this.
    fn has_quorum(&self, metrics: &RaftMetrics<Types>) -> bool {
        let is_recent =
            metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < self.options.election_timeout());
        metrics.state.is_leader() && (is_recent || self.machine.seed.voters.len() == 1)
    }

    async fn lead(&self, term: u64, is_resuming: bool) -> Result {
        // An entry that was proposed before the quorum was lost may still commit. The store has truncated that entry's
        // batches, so it must apply the entry as a follower. Once a later blank entry is applied, no such entry is
        // left.
        if is_resuming {
            while self.raft.write_blank().await.is_err() {
                sleep(RETRY_BACKOFF).await;
            }
        }
        let epoch =
            self.machine.seed.epoch(term).ok_or_else(|| Error::stopped("the leader epochs are exhausted"))?;
        {
            let mut replica = self.machine.replica.lock();
            if replica.state.term() != term {
                return Ok(());
            }
            replica.lead(epoch)?;
        }
        self.publish(Some(self.options.node_id), term);
        tracing::info!(term, epoch, "started leading");
        self.propose_appends(term).await
    }

    /// Keeps one entry in flight. Batches that arrive in the meantime share the next entry, and so its sync.
    async fn propose_appends(&self, term: u64) -> Result {
        let replica = &self.machine.replica;
        loop {
            let budget = self.options.raft_entry_bytes;
            // `block_in_place` has a cost, so it is used only if the lock is contended.
            let chunks = replica
                .try_lock()
                .unwrap_or_else(|| block_in_place(|| replica.lock()))
                .uncommitted(budget)?;
            if chunks.is_empty() {
                self.appended.notified().await;
                continue;
            }
            let has_failed = self.raft.client_write(Command::Append { term, chunks }).await.is_err();
            if has_failed {
                // A retry is safe. If the leader's lease has lapsed, nothing was written. If the term is over, replicas
                // ignore the repeated command.
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    /// Removes silent followers from the metadata, because admin clients wait for every broker that it lists.
    async fn unregister_silent_nodes(&self) -> Result {
        let limit = self.options.election_timeout() * 2;
        loop {
            sleep(limit).await;
            let heartbeats = self.raft.metrics().borrow_watched().heartbeat.clone();
            for (node, seen) in heartbeats.into_iter().flatten() {
                let is_silent = node != self.options.node_id && seen.is_none_or(|at| at.elapsed() > limit);
                let is_still_listed = is_silent && self.machine.status.borrow().brokers.contains_key(&node);
                if !is_still_listed {
                    continue;
                }
                let is_unregistered = self.raft.client_write(Command::Unregister(node)).await.is_ok();
                if is_unregistered {
                    tracing::warn!(node, "a follower is not responding");
                }
            }
        }
    }

    fn publish(&self, leader: Option<NodeId>, term: u64) {
        self.machine.status.send_if_modified(|status| {
            let is_new = (status.leader, status.term) != (leader, term);
            status.leader = leader;
            status.term = term;
            is_new
        });
    }
}

/// Waits until `check` returns a value, or Raft stops. Raft reports its metrics on every change, and a leader's also
/// whenever a heartbeat is due.
pub(super) async fn until<T>(
    raft: &Raft,
    mut check: impl FnMut(&RaftMetrics<Types>) -> Option<T>,
) -> Result<T> {
    let mut receiver = raft.metrics();
    loop {
        {
            let metrics = receiver.borrow_watched();
            metrics.running_state.as_ref().map_err(Error::stopped)?;
            if let Some(value) = check(&metrics) {
                return Ok(value);
            }
        }
        receiver.changed().await.map_err(|_| Error::stopped("the Raft task ended"))?;
    }
}
