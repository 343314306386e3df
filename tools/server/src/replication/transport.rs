//! The peer protocol and its client. A frame is a big-endian 32-bit size and a postcard message.
//!
//! Both sides first send a [`Hello`]. Then the caller sends one [`Request`] at a time, whose variant determines the
//! type of the response. Any failure closes the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    self, AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use openraft::{EmptyNode, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::files::MAGIC;
use super::latency::LatencyWarning;
use super::lease::ElectionTimeouts;
use super::messages::{AppendRange, AppendResponse, VoteRequest};
use super::raft_log::RaftLog;
use super::snapshot::{self, Snapshot, SnapshotData};
use super::state_machine::Status;
use super::types::{ClusterId, Command, NodeId, Seed, SlotId, State, Types, Vote, has_had_leader};

/// Fits the largest entry plus one batch as large as a client's request.
pub(super) const MAX_FRAME_BYTES: u32 = 128 << 20;
const MAX_HELLO_BYTES: u32 = 4096;

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    PreVote(VoteRequest),
    Vote(VoteRequest),
    TransferLeader(TransferLeaderRequest<Types>),
    /// Answered with the follower's end offsets. The pieces follow, and then the final response.
    Snapshot(Vote, State),
    /// Answered with the reply and the entry's index.
    Forward(Command),
    /// An append without entries, whose success says only that the follower knows of no later term.
    Heartbeat(AppendEntriesRequest<Types>),
    /// Answered with the index after the latest change, or with `None` unless the node leads. It also reports the disk
    /// space that the caller has for new records.
    ReadIndex {
        spare_bytes: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    /// Ends with the protocol version, which must be equal.
    pub magic: [u8; 8],
    pub node_id: NodeId,
    /// The initial state of the sender's cluster.
    pub seed: Seed,
    pub cluster_id: Option<ClusterId>,
}

pub(super) struct Channel(BufReader<TcpStream>);

impl Channel {
    pub(super) async fn open(stream: TcpStream, peers: &Peers) -> io::Result<(Self, Hello)> {
        stream.set_nodelay(true)?;
        let mut channel = Self(BufReader::new(stream));
        // The election timeout follows the hello in the same frame.
        channel.send(&(peers.hello(), peers.election_timeout)).await?;
        let frame = channel.receive_frame(MAX_HELLO_BYTES).await?;
        let (hello, rest): (Hello, _) = postcard::take_from_bytes(&frame).map_err(io::Error::other)?;
        if hello.magic == *MAGIC {
            if peers.is_same_cluster(&hello) {
                let election_timeout = postcard::from_bytes(rest).map_err(io::Error::other)?;
                peers.election_timeouts.set(hello.node_id, election_timeout);
            }
            return Ok((channel, hello));
        }
        if !peers.has_met_other_version.swap(true, Relaxed) {
            let node = hello.node_id;
            let theirs = hello.magic[7];
            let ours = MAGIC[7];
            tracing::warn!(
                node,
                theirs,
                ours,
                "a peer has another protocol version; run one release on all nodes"
            );
        }
        Err(io::Error::other("unknown peer protocol"))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut frame = postcard::serialize_with_flavor(message, vec![0; 4]).map_err(io::Error::other)?;
        let size = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
        frame[..4].copy_from_slice(&size.to_be_bytes());
        self.0.write_all(&frame).await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self, max_bytes: u32) -> io::Result<T> {
        postcard::from_bytes(&self.receive_frame(max_bytes).await?).map_err(io::Error::other)
    }

    async fn receive_frame(&mut self, max_bytes: u32) -> io::Result<Vec<u8>> {
        let size = self.0.read_u32().await?;
        if size > max_bytes {
            return Err(io::Error::other(format!(
                "a frame of {size} bytes exceeds the limit of {max_bytes}"
            )));
        }
        let mut frame = Vec::with_capacity(size.min(1 << 20) as usize);
        (&mut self.0).take(size.into()).read_to_end(&mut frame).await?;
        Ok(frame)
    }
}

/// How far this node has [joined](super::join) its cluster.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Standing {
    /// It does not know the cluster's term yet, and answers only pre-votes, which it refuses.
    Asking,
    /// It follows a leader, but neither votes nor campaigns.
    CatchingUp,
    Voter,
}

pub(super) struct Peers {
    pub node_id: NodeId,
    pub standing: Mutex<Standing>,
    pub seed: Seed,
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// This node's election timeout.
    pub election_timeout: Duration,
    /// The election timeouts of all nodes, from which the length of the leader's lease follows.
    pub election_timeouts: ElectionTimeouts,
    pub request_timeout: Duration,
    pub status: watch::Receiver<Status>,
    /// The peers whose last hello had an unexpected id or seed.
    pub mismatched: watch::Sender<BTreeSet<NodeId>>,
    /// Entries below this index are overdue for purging, and are no longer sent.
    pub first_sent_index: AtomicU64,
    /// Set once the warning about a peer's protocol version has been logged.
    pub has_met_other_version: AtomicBool,
    pub slow_round_trip: LatencyWarning,
    pub log: RaftLog,
}

impl Peers {
    pub(super) fn client(self: &Arc<Self>, target: NodeId) -> PeerClient {
        PeerClient { peers: self.clone(), target, channel: None, is_heartbeat: false }
    }

    /// The ids of the other nodes.
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.seed.voters.iter().copied().filter(|node| *node != self.node_id)
    }

    pub(super) fn is_voter(&self) -> bool {
        *self.standing.lock() == Standing::Voter
    }

    /// Whether a peer has this node's seed and cluster id. If either node has no cluster id yet, equal seeds suffice.
    pub(super) fn is_same_cluster(&self, hello: &Hello) -> bool {
        if hello.seed != self.seed {
            return false;
        }
        let own_cluster_id = self.status.borrow().cluster_id;
        match (hello.cluster_id, own_cluster_id) {
            (Some(theirs), Some(ours)) => theirs == ours,
            _ => true,
        }
    }

    fn hello(&self) -> Hello {
        Hello {
            magic: *MAGIC,
            node_id: self.node_id,
            seed: self.seed.clone(),
            cluster_id: self.status.borrow().cluster_id,
        }
    }

    async fn connect(&self, target: NodeId) -> io::Result<Channel> {
        let address = self.addresses.get(&target).ok_or(io::ErrorKind::NotFound)?;
        let (channel, hello) = Channel::open(TcpStream::connect(address).await?, self).await?;
        if hello.node_id == target && self.is_same_cluster(&hello) {
            self.mismatched.send_if_modified(|peers| peers.remove(&target));
            return Ok(channel);
        }
        let is_new_mismatch = self.mismatched.send_if_modified(|peers| peers.insert(target));
        if is_new_mismatch {
            let expected = Hello { node_id: target, ..self.hello() };
            tracing::error!(%address, ?expected, found = ?hello, "refusing a peer; check its flags and directory");
        }
        Err(io::Error::other("the peer belongs to another cluster"))
    }
}

impl RaftNetworkFactory<Types> for Arc<Peers> {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, _: &EmptyNode) -> PeerClient {
        self.client(target)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _: &EmptyNode) -> PeerClient {
        PeerClient { is_heartbeat: true, ..self.client(target) }
    }
}

pub(super) struct PeerClient {
    peers: Arc<Peers>,
    pub target: NodeId,
    /// Taken during a call, so that cancelling the call closes the connection.
    channel: Option<Channel>,
    is_heartbeat: bool,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

/// The error for a request that this node withholds.
fn not_sent(reason: &str) -> Unreachable<Types> {
    Unreachable::new(&io::Error::other(reason))
}

impl PeerClient {
    pub(super) async fn call<T: DeserializeOwned>(&mut self, request: Request) -> io::Result<T> {
        // Raft sends no other heartbeat until this one ends, so a dead connection must be replaced soon.
        let limit = if self.is_heartbeat { self.peers.election_timeout } else { self.peers.request_timeout };
        timeout(limit, async {
            let mut channel = match self.channel.take() {
                Some(channel) => channel,
                None => self.peers.connect(self.target).await?,
            };
            // Only a heartbeat measures the network, because other requests can wait for the peer's disk.
            let started = matches!(request, Request::Heartbeat(_)).then(Instant::now);
            channel.send(&request).await?;
            let response = channel.receive(MAX_FRAME_BYTES).await?;
            if let Some(started) = started {
                self.peers.slow_round_trip.check(started.elapsed());
            }
            self.channel = Some(channel);
            Ok(response)
        })
        .await?
    }

    async fn rpc<T: DeserializeOwned>(&mut self, request: Request) -> RpcResult<T> {
        self.call(request).await.map_err(|error| Unreachable::new(&error).into())
    }

    pub(super) async fn ask_for_pre_vote(
        &mut self,
        request: raft::VoteRequest<Types>,
    ) -> io::Result<VoteResponse<Types>> {
        self.call(Request::PreVote(VoteRequest::from_raft(request))).await
    }

    /// Asks every other node for its pre-vote, and returns a refusal if there is one.
    async fn ask_all_for_pre_votes(
        &self,
        request: &raft::VoteRequest<Types>,
    ) -> io::Result<VoteResponse<Types>> {
        let mut clients: Vec<_> = self.peers.others().map(|node| self.peers.client(node)).collect();
        let responses =
            try_join_all(clients.iter_mut().map(|client| client.ask_for_pre_vote(request.clone())));
        let worst = responses.await?.into_iter().min_by_key(|response| response.vote_granted);
        Ok(worst.expect("this client's target is another node"))
    }

    async fn send_snapshot(&mut self, vote: Vote, state: Box<State>) -> io::Result<SnapshotResponse<Types>> {
        let ends: BTreeMap<SlotId, i64> = self.call(Request::Snapshot(vote, (*state).clone())).await?;
        let mut channel = self.channel.take().ok_or(io::ErrorKind::NotConnected)?;
        let (sender, mut pieces) = mpsc::channel(2);
        let reader = tokio::task::spawn_blocking(move || {
            snapshot::stream(&state, &ends, |piece| sender.blocking_send(piece).map_err(io::Error::other))
        });
        while let Some(piece) = pieces.recv().await {
            timeout(self.peers.request_timeout, channel.send(&piece)).await??;
        }
        reader.await?.inspect_err(|error| tracing::error!(%error, "cannot read a snapshot"))?;
        // The follower sends `None` as a keep-alive while it installs.
        loop {
            if let Some(response) =
                timeout(self.peers.request_timeout, channel.receive(MAX_FRAME_BYTES)).await??
            {
                return Ok(response);
            }
        }
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        let first = self.peers.first_sent_index.load(Relaxed);
        if request.entries.first().is_some_and(|entry| entry.log_id.index < first) {
            // After an error, Raft purges the entries and sends a snapshot.
            return Err(not_sent("the follower is too far behind").into());
        }
        let range = AppendRange::of(&request);
        let request = if self.is_heartbeat { Request::Heartbeat(request) } else { Request::Append(request) };
        let response: AppendResponse = self.rpc(request).await?;
        response.into_raft(range).map_err(|error| Unreachable::new(&error).into())
    }

    async fn pre_vote(
        &mut self,
        request: raft::VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        if !self.peers.is_voter() {
            return Err(not_sent("this node is still joining").into());
        }
        // Start no new election while one is in progress. On slow disks an election outlasts Raft's timer, and each new
        // election would cancel the previous one.
        if self.peers.log.is_voting() {
            return Err(not_sent("an election is in progress").into());
        }
        // The first election waits until all nodes have joined, because a joining node counts as a lost disk.
        let response = if has_had_leader(request.last_log_id) {
            self.ask_for_pre_vote(request).await
        } else {
            self.ask_all_for_pre_votes(&request).await
        };
        response.map_err(|error| Unreachable::new(&error).into())
    }

    async fn vote(
        &mut self,
        request: raft::VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        // Raft starts one election without a pre-vote, when it is initialized.
        if !self.peers.is_voter() {
            return Err(not_sent("this node is still joining").into());
        }
        self.rpc(Request::Vote(VoteRequest::from_raft(request))).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        self.rpc(Request::TransferLeader(request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData::Local(state) = snapshot.snapshot else {
            return Err(not_sent("the snapshot is not installed").into());
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, state) => sent.map_err(|error| Unreachable::new(&error).into()),
        }
    }
}
