//! Keeps a node from describing the cluster as it used to be.
//!
//! A client trusts any node's metadata. An old partition count sends its keys to the wrong partitions, and an old or
//! missing leader stalls it. So before it answers, a node asks the leader for the index of the latest change, and waits
//! until it has applied that entry (Raft's read index). That is one *round*. Requests that arrive during a round share
//! the next one. The leader can answer alone during its *lease*, the time in which no other node can be elected.
//!
//! Clients also keep asking the node that they are connected to, whatever it answers. A node whose round does not end
//! is therefore *cut off*: it closes their connections, as a dead broker would.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::disk_space::DiskSpace;
use super::error::Result;
use super::leader::{RETRY_BACKOFF, until};
use super::state_machine::{Raft, StateMachine};
use super::transport::{PeerClient, Peers, Request};
use super::types::NodeId;

/// An election with a split vote ends within this many election timeouts.
const ELECTION_TIMEOUTS: u32 = 3;
/// The pause before the same leader is asked again. A new leader is asked at once.
const ASK_BACKOFF: Duration = Duration::from_millis(50);

pub(super) struct Freshness {
    raft: Raft,
    machine: Arc<StateMachine>,
    peers: Arc<Peers>,
    disk: Arc<DiskSpace>,
    /// The longest that a request waits for a round, and that a round lasts before the node is cut off.
    pub limit: Duration,
    /// Notified when a request waits for a round.
    wanted: Notify,
    /// This node has applied every change that any node acknowledged before this time.
    confirmed: watch::Sender<Option<Instant>>,
    is_cut_off: watch::Sender<bool>,
    is_handing_over: AtomicBool,
}

impl Freshness {
    pub(super) fn new(
        raft: Raft,
        machine: Arc<StateMachine>,
        peers: Arc<Peers>,
        disk: Arc<DiskSpace>,
    ) -> Self {
        let limit = machine.store.broker().max_hold().max(peers.election_timeout * ELECTION_TIMEOUTS);
        Self {
            raft,
            machine,
            peers,
            disk,
            limit,
            wanted: Notify::new(),
            confirmed: watch::Sender::new(None),
            is_cut_off: watch::Sender::new(false),
            is_handing_over: AtomicBool::new(false),
        }
    }

    /// Waits until this node has applied every change that was acknowledged before the call.
    pub(super) async fn confirm(&self) {
        let now = Instant::now();
        self.wanted.notify_one();
        // This cannot fail, because `self` owns the sender.
        drop(self.confirmed.subscribe().wait_for(|confirmed| *confirmed >= Some(now)).await);
    }

    /// Ends this node's lease for good. Call it before handing over the leadership, because the followers then elect
    /// the successor without waiting for the lease to end.
    pub(super) fn give_up_lease(&self) {
        self.is_handing_over.store(true, SeqCst);
    }

    /// Waits until this node is cut off.
    pub(super) async fn cut_off(&self) {
        drop(self.is_cut_off.subscribe().wait_for(|is_cut_off| *is_cut_off).await);
    }

    /// Runs the rounds. They also run while no request asks for one, because a client that only waits in a Fetch must
    /// be disconnected too when this node is cut off.
    pub(super) async fn run(self: Arc<Self>) -> Result {
        let mut client = self.peers.client(self.peers.node_id);
        loop {
            let mut round = pin!(self.round(&mut client));
            let asked_at = match timeout(self.limit, &mut round).await {
                Ok(asked_at) => asked_at?,
                Err(_) => {
                    tracing::warn!(
                        "refusing clients until this node has caught up with a leader; check the other nodes and the \
                         network between them"
                    );
                    self.is_cut_off.send_replace(true);
                    let asked_at = round.await?;
                    self.is_cut_off.send_replace(false);
                    tracing::info!("accepting clients again");
                    asked_at
                }
            };
            self.confirmed.send_replace(Some(asked_at));
            // Start the next round when a request asks for one, or after half an election timeout.
            let _ = timeout(self.peers.election_timeout / 2, self.wanted.notified()).await;
        }
    }

    /// Retries until this node has caught up with a leader's answer, and returns the time of the question.
    async fn round(&self, client: &mut PeerClient) -> Result<Instant> {
        loop {
            let leader = until(&self.raft, |metrics| metrics.current_leader).await?;
            let replaced =
                until(&self.raft, |metrics| (metrics.current_leader != Some(leader)).then_some(()));
            tokio::select! {
                biased;
                asked_at = self.catch_up_with(leader, client) => return Ok(asked_at),
                result = replaced => result?,
            }
        }
    }

    async fn catch_up_with(&self, leader: NodeId, client: &mut PeerClient) -> Instant {
        if client.target != leader {
            *client = self.peers.client(leader);
        }
        loop {
            let asked_at = Instant::now();
            let answer = if leader == self.peers.node_id {
                Some(self.read_index().await)
            } else {
                self.ask(client).await
            };
            if let Some(end) = answer {
                // `changed_end` is the index after the latest change that this node has applied.
                drop(self.machine.status.subscribe().wait_for(|status| status.changed_end >= end).await);
                return asked_at;
            }
            sleep(ASK_BACKOFF).await;
        }
    }

    /// Returns another node's [`read_index`](Self::read_index), unless it is unreachable or does not lead.
    async fn ask(&self, client: &mut PeerClient) -> Option<u64> {
        client.call(Request::ReadIndex { spare_bytes: self.disk.spare_bytes() }).await.ok()?
    }

    /// Waits until this node is certain to be the only leader, and returns the index after the latest change.
    pub(super) async fn read_index(&self) -> u64 {
        let mut statuses = self.machine.status.subscribe();
        loop {
            drop(statuses.wait_for(|status| status.leader == Some(self.peers.node_id)).await);
            // A leader appears in the status only after it has applied the entries of all earlier terms.
            let leased_term = self.leased_term();
            {
                let status = statuses.borrow();
                if status.leader == Some(self.peers.node_id) && leased_term == Some(status.term) {
                    return status.changed_end;
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// The term in which this node holds the leader's lease, if it holds one. The status alone would not do: after the
    /// process was paused, the status can still name this node although another has been elected.
    fn leased_term(&self) -> Option<u64> {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        if self.is_handing_over.load(SeqCst) {
            return None;
        }
        let lease = self.peers.election_timeouts.lease();
        let is_recent = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < lease);
        let is_alone = self.peers.seed.voters.len() == 1;
        (metrics.state.is_leader() && (is_recent || is_alone)).then_some(metrics.current_term)
    }
}
