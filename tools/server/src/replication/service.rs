//! Serves the peer protocol: the requests of the other nodes, most of which are passed on to Raft.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, block_in_place, spawn_blocking};
use tokio::time::timeout;

use super::disk_space::{DiskSpace, LogEnds};
use super::error::Result;
use super::freshness::Freshness;
use super::messages::{AppendRange, AppendResponse, VoteRequest};
use super::snapshot::{Download, Piece, Snapshot, SnapshotData};
use super::state_machine::{Raft, StateMachine};
use super::transport::{Channel, MAX_FRAME_BYTES, Peers, Request, Standing};
use super::types::{Command, NodeId, State, Types, Vote};

const MAX_CONNECTIONS: usize = 256;
/// Long enough for the leader to scan a partition between two pieces of a snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(super) struct Service {
    pub raft: Raft,
    pub machine: Arc<StateMachine>,
    pub peers: Arc<Peers>,
    pub freshness: Arc<Freshness>,
    pub disk: Arc<DiskSpace>,
    pub terms: Arc<Mutex<ReceivedTerms>>,
}

/// The terms of received requests. Raft may not have handled these requests yet, so its log may show a lower term.
#[derive(Default)]
pub(super) struct ReceivedTerms {
    /// The highest term of any append or heartbeat.
    leader: u64,
    /// The term of each unanswered vote request. It counts only until the answer, because Raft may refuse the request
    /// and keep its own term.
    candidates: Vec<u64>,
}

impl Service {
    pub(super) async fn run(self, listener: TcpListener) -> Result {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(result) = connections.join_next() => tracing::debug!(?result, "a peer connection ended"),
                (stream, _) = crate::listener::accept(&listener), if connections.len() < MAX_CONNECTIONS => {
                    connections.spawn(self.clone().serve(stream));
                }
            }
        }
    }

    async fn serve(self, stream: TcpStream) -> io::Result<()> {
        let (mut channel, hello) =
            timeout(self.peers.request_timeout, Channel::open(stream, &self.peers)).await??;
        if !self.peers.is_same_cluster(&hello) {
            return Err(io::Error::other("the peer belongs to another cluster"));
        }

        let channel = &mut channel;
        let raft = &self.raft;
        loop {
            let request = timeout(IDLE_TIMEOUT, channel.receive(MAX_FRAME_BYTES)).await??;
            if !self.may_answer(&request) {
                return Err(io::Error::other("this node is still joining"));
            }
            match request {
                Request::Append(request) => respond(channel, self.append(request).await).await,
                Request::Heartbeat(request) => respond(channel, self.heartbeat(request).await).await,
                Request::PreVote(request) => respond(channel, self.pre_vote(request).await).await,
                Request::Vote(request) => respond(channel, self.vote(request).await).await,
                Request::TransferLeader(request) => {
                    respond(channel, raft.handle_transfer_leader(request).await).await
                }
                Request::ReadIndex { spare_bytes } => {
                    self.note_spare_bytes(hello.node_id, spare_bytes);
                    // Wait for a while, because a node that has just won an election starts to lead in a moment.
                    let end = timeout(self.peers.election_timeout, self.freshness.read_index()).await;
                    channel.send(&end.ok()).await
                }
                Request::Snapshot(vote, state) => self.receive_snapshot(channel, vote, state).await,
                Request::Forward(Command::Append { .. }) => Err(io::Error::other("only the leader appends")),
                Request::Forward(command) => {
                    let written = timeout(self.peers.request_timeout, raft.client_write(command)).await?;
                    respond(channel, written.map(|written| (written.data, written.log_id.index))).await
                }
            }?;
        }
    }

    fn may_answer(&self, request: &Request) -> bool {
        match *self.peers.standing.lock() {
            Standing::Asking => matches!(request, Request::PreVote(_)),
            // A transfer of the leadership would make this node campaign without a pre-vote.
            Standing::CatchingUp => !matches!(request, Request::Vote(_) | Request::TransferLeader(_)),
            Standing::Voter => true,
        }
    }

    fn note_spare_bytes(&self, node: NodeId, spare_bytes: u64) {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|followers| *followers.get(&node)?);
        let follower = matched.map(|entry| entry.index);
        let ends = LogEnds { follower, leader: metrics.last_log_index, term: metrics.current_term };
        self.disk.report(node, spare_bytes, ends, Instant::now());
    }

    async fn append(&self, request: AppendEntriesRequest<Types>) -> io::Result<AppendResponse> {
        {
            let mut terms = self.terms.lock();
            terms.leader = terms.leader.max(request.vote.leader_id.term);
        }
        let range = AppendRange::of(&request);
        let result = self.raft.append_entries(request).await.map_err(io::Error::other)?;
        Ok(AppendResponse::from_raft(result, range))
    }

    /// Handles a heartbeat.
    ///
    /// Raft answers only after the sync in progress. On a slow disk the leader would then lose its lease, which needs
    /// recent answers from a majority. So if Raft is slow, this function answers in its place, provided that Raft is
    /// going to accept the leader. Only a later term could prevent that, because a leader outranks every candidate of
    /// its term.
    async fn heartbeat(&self, request: AppendEntriesRequest<Types>) -> io::Result<AppendResponse> {
        let term = request.vote.leader_id.term;
        let mut answer = std::pin::pin!(self.append(request));
        match timeout(self.peers.election_timeout / 32, &mut answer).await {
            Ok(response) => response,
            Err(_) if self.highest_term() > term => answer.await,
            Err(_) => Ok(AppendResponse::Success),
        }
    }

    /// The highest term that Raft has, or may take from a request in its queue.
    fn highest_term(&self) -> u64 {
        // A granted vote enters the log before its term leaves `candidates`. Reading the log while `terms` is locked
        // therefore finds the term in at least one of the two.
        let terms = self.terms.lock();
        let known = terms.leader.max(self.peers.log.term());
        terms.candidates.iter().copied().fold(known, u64::max)
    }

    async fn pre_vote(&self, request: VoteRequest) -> io::Result<VoteResponse<Types>> {
        let mut response =
            self.raft.pre_vote(request.into_raft(self.own_vote())).await.map_err(io::Error::other)?;
        response.vote_granted &= self.peers.is_voter();
        Ok(response)
    }

    async fn vote(&self, request: VoteRequest) -> io::Result<VoteResponse<Types>> {
        let request = request.into_raft(self.own_vote());
        let term = request.vote.leader_id.term;
        self.terms.lock().candidates.push(term);
        // Only the end of the service cancels this wait, so the term is always removed from `candidates` again.
        let response = self.raft.vote(request).await;
        let mut terms = self.terms.lock();
        if let Some(index) = terms.candidates.iter().position(|candidate| *candidate == term) {
            terms.candidates.swap_remove(index);
        }
        response.map_err(io::Error::other)
    }

    fn own_vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    async fn receive_snapshot(&self, channel: &mut Channel, vote: Vote, state: State) -> io::Result<()> {
        let log_failure = |error: &io::Error| tracing::error!(%error, "cannot store a snapshot");
        let mut download =
            block_in_place(|| Download::new(&self.machine.dir, &state)).inspect_err(log_failure)?;
        channel.send(&block_in_place(|| self.machine.replica.lock().state.ends())).await?;
        loop {
            let piece = timeout(IDLE_TIMEOUT, channel.receive(MAX_FRAME_BYTES)).await??;
            block_in_place(|| download.writer.write(&piece)).inspect_err(log_failure)?;
            if matches!(piece, Piece::End) {
                break;
            }
        }

        let mut install = std::pin::pin!(async {
            let file = spawn_blocking(|| download.finish()).await?.inspect_err(log_failure)?;
            let snapshot = Snapshot { meta: state.meta, snapshot: SnapshotData::Received(file) };
            self.raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)
        });
        // Until the snapshot is installed, keep sending `None`, so that the leader does not time out.
        loop {
            let response = match timeout(self.peers.request_timeout / 4, &mut install).await {
                Ok(installed) => Some(installed?),
                Err(_still_installing) => None,
            };
            channel.send(&response).await?;
            if response.is_some() {
                return Ok(());
            }
        }
    }
}

async fn respond(
    channel: &mut Channel,
    result: std::result::Result<impl Serialize, impl ToString>,
) -> io::Result<()> {
    let response = result.map_err(|error| io::Error::other(error.to_string()))?;
    channel.send(&response).await
}
