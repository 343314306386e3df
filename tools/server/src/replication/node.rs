//! A running node: its store, its Raft instance and their background tasks.
//!
//! Applying a command such as CreateTopic changes only the replicated state. The store does the command's I/O later, in
//! the background, and the command is then *settled*. Commands name a partition by its *slot*, a number that is never
//! reused.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use openraft::LogIdOptionExt;
use parking_lot::Mutex;
use redrive::coordinator::{BlockResponse, ProducerIdBlocks, ProducerIdManager, StandbyStatus, SystemClock};
use redrive::durability::Durability;
use redrive::log_dir::files::Uuid;
use redrive::store::{Partition, StoreOptions};
use redrive::{Store, StoreError};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use super::disk_space::DiskSpace;
use super::error::{Error, Result};
use super::freshness::Freshness;
use super::latency::LatencyWarning;
use super::leader::{Leadership, RETRY_BACKOFF, until};
use super::lease::ElectionTimeouts;
use super::options::Options;
use super::raft_log::RaftLog;
use super::service::Service;
use super::state_machine::{Raft, StateMachine, Status};
use super::transport::{Peers, Request, Standing};
use super::types::{Command, PRODUCER_ID_BLOCK, Reply, SlotId, TopicSpec};
use super::{files, join, preflight, shortage};

/// The most commands that are forwarded to the leader at once. Each takes a connection.
const FORWARDS_MAX: usize = 4;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Enough to create or delete thousands of partitions.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(100);
/// The lowest size to which a full disk can limit the Raft log. A lower limit would only cause a snapshot after every
/// few entries.
const FULL_DISK_LOG_BYTES: u64 = 64 << 10;

/// The cluster as one node sees it. One node leads all partitions and coordinators.
pub(crate) struct View {
    pub leader: Option<i32>,
    pub epoch: i32,
    pub voters: Vec<i32>,
    /// The id, host and port of each live node.
    pub brokers: Vec<(i32, String, u16)>,
    pub cluster_id: String,
    /// The topics that this node's store is still creating, growing or deleting.
    pub unsettled_topics: BTreeSet<String>,
}

#[derive(Clone)]
pub(crate) struct Node(Arc<NodeParts>);

struct NodeParts {
    raft: Raft,
    machine: Arc<StateMachine>,
    /// The clients for the other nodes, and the timeouts that apply to them.
    peers: Arc<Peers>,
    /// Confirms with the leader that this node's view is current.
    freshness: Arc<Freshness>,
    disk: Arc<DiskSpace>,
    /// Limits the commands that are being forwarded to the leader.
    forwards: Semaphore,
    tasks: Mutex<JoinSet<()>>,
    /// The first error of any background task.
    failure: watch::Sender<Option<String>>,
}

impl Node {
    /// Opens the store and joins the cluster. A single node is leading when this returns.
    pub(crate) async fn start(
        options: &Options,
        log_dir: &Path,
        store: StoreOptions,
        advertised: (String, u16),
        allow_remote: bool,
    ) -> Result<Self> {
        // Refuse bad flags before anything is created.
        options.voters()?;
        let own_entry = options.peers.iter().find(|(id, _)| *id == options.node_id);
        let listener = match own_entry {
            Some((_, address)) => Some(crate::listener::bind(*address, allow_remote).await?),
            None => None,
        };

        let appended = Arc::new(Notify::new());
        let (block_sender, block_requests) = mpsc::unbounded_channel();
        let notify = appended.clone();
        let producer_ids =
            ProducerIdManager::new(Arc::new(BlockRequests(block_sender)), Arc::new(SystemClock));
        let store = store
            .replicated_by_server()
            .durability(Durability::PageCache)
            .on_append(move |_| notify.notify_one())
            .producer_ids(Arc::new(producer_ids));

        let store = block_in_place(|| open_store(log_dir, options, store))?;
        let started = Self::start_on(store, options, log_dir, listener, advertised, appended, block_requests);
        started.await.map_err(|error| shortage::explain(log_dir, error))
    }

    /// Replays the Raft log into the open store, and starts the tasks. The store notifies `appended`, and sends
    /// `block_requests`.
    async fn start_on(
        store: Store,
        options: &Options,
        log_dir: &Path,
        listener: Option<TcpListener>,
        advertised: (String, u16),
        appended: Arc<Notify>,
        block_requests: mpsc::UnboundedReceiver<BlockResponse>,
    ) -> Result<Self> {
        let voters = options.voters()?;
        let disk = block_in_place(|| {
            DiskSpace::open(store.clone(), log_dir, voters.len(), options.election_timeout())
        })?;
        let (machine, log) = block_in_place(|| StateMachine::open(store, log_dir, options.node_id, voters))?;
        let node = Self::new(options, machine.clone(), log.clone(), Arc::new(disk)).await?;
        block_in_place(|| machine.settle())?;

        let NodeParts { raft, peers, freshness, disk, .. } = &*node.0;
        node.spawn(keep_settling(machine.clone()));
        if let Some(listener) = listener {
            let service = Service {
                raft: raft.clone(),
                machine: machine.clone(),
                peers: peers.clone(),
                freshness: freshness.clone(),
                disk: disk.clone(),
                terms: Arc::default(),
            };
            node.spawn(service.run(listener));
        }
        if !peers.is_voter() {
            node.spawn(join::run(raft.clone(), peers.clone(), log_dir.join(files::JOINING)));
        }
        node.spawn(freshness.clone().run());
        node.spawn(disk.clone().run());
        node.spawn(Leadership { raft: raft.clone(), machine, options: options.clone(), appended }.run());
        node.spawn(purge(raft.clone(), log, peers.clone(), disk.clone(), options.raft_log_bytes));
        node.spawn(check_peers(peers.clone()));
        node.spawn(report_warm(node.store().clone()));
        node.spawn(node.clone().stay_registered(advertised.clone()));
        let granted = Arc::new(Notify::new());
        node.spawn(node.clone().allocate_producer_ids(block_requests, granted.clone()));

        // A single node waits until it leads under its advertised address, has producer ids, and has a current view.
        if peers.seed.voters.len() == 1 {
            let is_ready =
                |status: &Status| status.leader.and_then(|id| status.brokers.get(&id)) == Some(&advertised);
            tokio::select! {
                _ = join3(node.until_status(is_ready), granted.notified(), freshness.confirm()) => {}
                error = node.failed() => return Err(error),
            }
            block_in_place(|| node.store().end_recovery())?;
        } else {
            node.spawn(end_recovery(node.0.raft.clone(), freshness.clone(), node.store().clone()));
        }
        Ok(node)
    }

    async fn new(
        options: &Options,
        machine: Arc<StateMachine>,
        log: RaftLog,
        disk: Arc<DiskSpace>,
    ) -> Result<Self> {
        let marker = machine.dir.join(files::JOINING);
        let is_joining = marker.try_exists().map_err(Error::file(&marker))?;
        let peers = Arc::new(Peers {
            node_id: options.node_id,
            standing: Mutex::new(if is_joining { Standing::Asking } else { Standing::Voter }),
            seed: machine.seed.clone(),
            addresses: options.peers.iter().copied().collect(),
            election_timeout: options.election_timeout(),
            election_timeouts: ElectionTimeouts::new(options.election_timeout(), options.voters()?),
            request_timeout: options.election_timeout() * 4,
            status: machine.status.subscribe(),
            mismatched: watch::Sender::new(BTreeSet::new()),
            first_sent_index: 0.into(),
            has_met_other_version: false.into(),
            slow_round_trip: LatencyWarning::round_trip(options.election_timeout()),
            log: log.clone(),
        });

        if machine.seed.voters.len() > 1 {
            log.slow_sync.get_or_init(|| LatencyWarning::sync(options.election_timeout()));
            // Before its restart, this node may have promised a leader not to vote for a while. Wait until that is
            // over.
            if log.may_hide_a_lease() {
                sleep(peers.election_timeouts.lease()).await;
            }
        }

        let config = Arc::new(options.raft_config()?);
        let raft = Raft::new(options.node_id, config, peers.clone(), log, machine.clone())
            .await
            .map_err(Error::stopped)?;
        if !raft.is_initialized().await.map_err(Error::stopped)? {
            raft.initialize(machine.seed.voters.clone()).await.map_err(Error::stopped)?;
        }

        let freshness = Arc::new(Freshness::new(raft.clone(), machine.clone(), peers.clone(), disk.clone()));
        Ok(Self(Arc::new(NodeParts {
            raft,
            machine,
            peers,
            freshness,
            disk,
            forwards: Semaphore::new(FORWARDS_MAX),
            tasks: Mutex::default(),
            failure: watch::Sender::new(None),
        })))
    }

    pub(crate) fn store(&self) -> &Store {
        &self.0.machine.store
    }

    pub(crate) fn disk(&self) -> &DiskSpace {
        &self.0.disk
    }

    pub(crate) fn id(&self) -> i32 {
        self.0.peers.node_id as i32
    }

    pub(crate) fn voter_count(&self) -> i16 {
        self.0.machine.seed.voters.len() as i16
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.0.machine.status.borrow().leader == Some(self.0.peers.node_id)
    }

    /// Waits until this node's store has finished creating, growing or deleting a topic.
    pub(crate) async fn until_topic_is_settled(&self, topic: &str) {
        self.until_status(|status| !status.unsettled_topics.contains(topic)).await;
    }

    /// The view may be out of date. Clients get the [current one](Self::current_view).
    pub(crate) fn view(&self) -> View {
        let status = self.0.machine.status.borrow();
        let seed = &self.0.machine.seed;
        View {
            leader: status.leader.filter(|id| status.brokers.contains_key(id)).map(|id| id as i32),
            epoch: seed.epoch(status.term).unwrap_or(i32::MAX),
            voters: seed.voters.iter().map(|id| *id as i32).collect(),
            brokers: status
                .brokers
                .iter()
                .map(|(id, (host, port))| (*id as i32, host.clone(), *port))
                .collect(),
            cluster_id: Uuid(status.cluster_id.unwrap_or_default()).to_string(),
            unsettled_topics: status.unsettled_topics.clone(),
        }
    }

    /// Returns a view with every change that any node acknowledged before the call. It waits for an election, and
    /// returns `None` if this node cannot catch up with a leader in time.
    pub(crate) async fn current_view(&self) -> Option<View> {
        let current = async {
            self.0.freshness.confirm().await;
            self.leader_known().await;
        };
        timeout(self.0.freshness.limit, current).await.ok()?;
        Some(self.view())
    }

    /// Waits until the store reflects the changes that this node applied before the call.
    pub(crate) async fn settled(&self) {
        let end = self.0.machine.status.borrow().changed_end;
        self.until_status(|status| status.settled_end >= end).await;
    }

    /// Waits until this node has been unable to catch up with a leader for so long that clients should use another.
    pub(crate) async fn cut_off(&self) {
        self.0.freshness.cut_off().await;
    }

    /// Waits until the view has a leader.
    pub(crate) async fn leader_known(&self) {
        self.until_status(|status| status.leader.is_some_and(|id| status.brokers.contains_key(&id))).await;
    }

    /// Creates a topic through the leader, and waits until this node has it. Returns false if it already existed.
    pub(crate) async fn create_topic(
        &self,
        name: &str,
        partitions: i32,
        properties: Vec<(String, String)>,
    ) -> Result<bool> {
        let id = random_id();
        let topic = TopicSpec {
            name: name.to_owned(),
            id: Some(id),
            partitions,
            properties: properties.into_iter().collect(),
        };
        self.change_topics([Command::CreateTopic(topic)]).await?;
        // The reply cannot tell whether the topic is new: a retried command finds the topic that its own first attempt
        // created. The random id can tell.
        Ok(self.store().topic_by_id(Uuid(id)).is_some())
    }

    /// Grows the topic of a partition to `count` partitions, and waits until this node has them.
    pub(crate) async fn create_partitions(&self, partition: &Partition, count: i32) -> Result {
        let slot = self.slots().get(&log_address(partition)).copied();
        let slot = slot.ok_or_else(|| StoreError::UnknownPartition(partition.topic_partition().clone()))?;
        self.change_topics([Command::CreatePartitions(slot, count)]).await
    }

    /// Deletes the topics of these partitions, and waits until they are gone from this node.
    pub(crate) async fn delete_topics(&self, partitions: &[Partition]) -> Result {
        let slots = self.slots();
        let slots: Vec<_> =
            partitions.iter().filter_map(|partition| slots.get(&log_address(partition)).copied()).collect();
        self.change_topics(slots.into_iter().map(Command::DeleteTopic)).await
    }

    /// Raises log start offsets, at most to the high watermarks, and waits until this node has done so.
    pub(crate) async fn delete_records(&self, starts: &[(Partition, i64)]) -> Result {
        let slots = self.slots();
        let starts = starts
            .iter()
            .filter_map(|(partition, start)| Some((*slots.get(&log_address(partition))?, *start)));
        self.change_topics([Command::DeleteRecords(starts.collect())]).await
    }

    /// Maps each partition's [`log_address`] to its slot. A name would not do as the key, because a topic may have been
    /// recreated since the caller looked it up.
    fn slots(&self) -> BTreeMap<usize, SlotId> {
        block_in_place(|| {
            let slots = &self.0.machine.replica.lock().state.slots;
            slots.iter().filter_map(|(id, slot)| Some((log_address(slot.partition.as_ref()?), *id))).collect()
        })
    }

    async fn change_topics(&self, commands: impl IntoIterator<Item = Command>) -> Result {
        let submitted = join_all(commands.into_iter().map(|command| self.submit(command)));
        for (reply, index) in timeout(COMMIT_TIMEOUT, submitted).await.map_err(|_| Error::NoLeader)? {
            if let Reply::Refused(reason) = reply {
                return Err(Error::Invalid(reason));
            }
            timeout(SETTLE_TIMEOUT, self.until_settled(index)).await.map_err(|_| Error::NoLeader)?;
        }
        Ok(())
    }

    async fn until_settled(&self, index: u64) {
        self.until_status(|status| status.settled_end > index).await;
    }

    /// Waits for an error after which the node must exit.
    pub(crate) async fn failed(&self) -> Error {
        let mut failure = self.0.failure.subscribe();
        tokio::select! {
            error = self.store().failed() => error.into(),
            reason = failure.wait_for(Option::is_some) => {
                Error::Stopped(reason.ok().and_then(|reason| reason.clone()).unwrap_or_default())
            }
        }
    }

    /// Hands over leadership, stops replicating and closes the store.
    pub(crate) async fn shutdown(&self) -> Result {
        if self.is_leader() {
            let has_handed_over =
                matches!(timeout(self.0.peers.request_timeout, self.hand_over()).await, Ok(Ok(())));
            if !has_handed_over {
                // The followers will hold an ordinary election.
                tracing::warn!("stopping without a handover");
            }
        }
        let mut tasks = std::mem::take(&mut *self.0.tasks.lock());
        tasks.shutdown().await;
        self.0.raft.shutdown().await.map_err(Error::stopped)?;
        block_in_place(|| self.0.machine.close())
    }

    async fn hand_over(&self) -> Result {
        let raft = &self.0.raft;
        // Acknowledged commits still need their markers, which takes a few more entries.
        while self.is_leader() && self.has_writes_in_flight()? {
            sleep(RETRY_BACKOFF).await;
        }
        // The successor is the follower with the most entries. Among equals, it is the one that answered last.
        let successor = until(raft, |metrics| {
            let followers = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != metrics.id);
            let matched = |id| metrics.replication.as_ref()?.get(id).copied();
            Some(followers.max_by_key(|(id, seen)| (matched(*id), seen.map(|at| *at))).map(|(id, _)| *id))
        });
        if let Some(successor) = successor.await? {
            self.0.freshness.give_up_lease();
            raft.trigger().transfer_leader(successor).await.map_err(Error::stopped)?;
            self.until_status(|status| status.leader != Some(self.0.peers.node_id)).await;
        }
        Ok(())
    }

    /// Whether a transaction marker is still to be written, or a batch is still to be committed.
    fn has_writes_in_flight(&self) -> Result<bool> {
        if self.store().broker().coordinator().markers().stats().in_flight > 0 {
            return Ok(true);
        }
        let max_bytes = 1;
        let uncommitted = block_in_place(|| self.0.machine.replica.lock().uncommitted(max_bytes))?;
        Ok(!uncommitted.is_empty())
    }

    /// Answers the store's requests for blocks of producer ids. Followers get a block too, so that a new leader does
    /// not have to wait for one.
    async fn allocate_producer_ids(
        self,
        mut requests: mpsc::UnboundedReceiver<BlockResponse>,
        granted: Arc<Notify>,
    ) -> Result {
        while let Some(response) = requests.recv().await {
            let floor = self.0.machine.producer_ids.get();
            let (reply, index) = self.submit(Command::AllocateProducerIdsFrom(floor)).await;
            if let Reply::ProducerIds(first) = reply {
                // Settling records the end of the block on disk, before any of its ids is used.
                self.until_settled(index).await;
                response.grant(first, PRODUCER_ID_BLOCK);
                granted.notify_one();
            }
        }
        Ok(())
    }

    /// Registers this node's address for clients whenever the replicated state lacks it.
    async fn stay_registered(self, address: (String, u16)) -> Result {
        let id = self.0.peers.node_id;
        loop {
            self.until_status(|status| status.brokers.get(&id) != Some(&address)).await;
            self.submit(Command::Register(id, address.clone(), random_id())).await;
            // A follower applies the entry later than the leader. Wait for that, so as not to register again at once.
            sleep(self.0.peers.request_timeout / 4).await;
        }
    }

    /// Retries until a leader has applied the command, and returns the reply and the entry's index. A retry can cause
    /// the command to be applied more than once.
    async fn submit(&self, command: Command) -> (Reply, u64) {
        let NodeParts { raft, peers, .. } = &*self.0;
        loop {
            let reply = match until(raft, |metrics| metrics.current_leader).await {
                Ok(leader) if leader != peers.node_id => {
                    let _turn = self.0.forwards.acquire().await;
                    peers.client(leader).call(Request::Forward(command.clone())).await.ok()
                }
                _ => raft
                    .client_write(command.clone())
                    .await
                    .ok()
                    .map(|written| (written.data, written.log_id.index)),
            };
            match reply {
                Some(reply) => return reply,
                None => sleep(RETRY_BACKOFF).await,
            }
        }
    }

    async fn until_status(&self, check: impl FnMut(&Status) -> bool) {
        // This cannot fail, because `self` owns the sender.
        drop(self.0.machine.status.subscribe().wait_for(check).await);
    }

    fn spawn(&self, task: impl Future<Output = Result> + Send + 'static) {
        let failure = self.0.failure.clone();
        self.0.tasks.lock().spawn(async move {
            let reason = match task.await {
                Ok(()) => return,
                Err(Error::Stopped(reason)) => reason,
                Err(error) => error.to_string(),
            };
            failure.send_modify(|first| _ = first.get_or_insert(reason));
        });
    }
}

/// Lets other processes read the directory once the node has caught up with a leader. Until then, acknowledged records may
/// be only in the Raft log.
async fn end_recovery(raft: Raft, freshness: Arc<Freshness>, store: Store) -> Result {
    freshness.confirm().await;

    // That covers every entry but the appends. The leader commits the rest of this node's log, or replaces it.
    let last_index = until(&raft, |metrics| Some(metrics.last_log_index)).await?;
    until(&raft, |metrics| {
        (metrics.last_applied.index() >= last_index.min(metrics.last_log_index)).then_some(())
    })
    .await?;
    Ok(block_in_place(|| store.end_recovery())?)
}

fn open_store(log_dir: &Path, options: &Options, store: StoreOptions) -> Result<Store> {
    let store = if options.adopt { store.adopt() } else { store };
    let store = preflight::check(log_dir, options, store)?;
    // The node may be about to receive a copy of its peers' private directories.
    files::create_private_directory(log_dir)
        .map_err(|error| shortage::explain(log_dir, Error::file(log_dir)(error)))?;

    store.open(log_dir).map_err(|error| match &error {
        // This error already says what is lacking.
        StoreError::DiskFull(cause) => Error::Invalid(cause.to_string()),
        StoreError::Storage(cause) if is_damage(cause) && options.peers.len() > 1 => Error::Invalid(format!(
            "{error}; in a cluster, see \"Replacing a node\" in docs/embedding/server.md"
        )),
        _ => error.into(),
    })
}

fn is_damage(error: &redrive::Error) -> bool {
    matches!(error, redrive::Error::Inconsistent { .. } | redrive::Error::MissingRecords(_))
}

/// The memory address of a partition's log. It tells the partition from that of a recreated topic with the same name.
fn log_address(partition: &Partition) -> usize {
    Arc::as_ptr(partition.log()).addr()
}

async fn keep_settling(machine: Arc<StateMachine>) -> Result {
    loop {
        machine.unsettled.notified().await;
        block_in_place(|| machine.settle())?;
    }
}

/// Returns a random id with the top bit clear, so that, as in Kafka, its text form never starts with a dash.
fn random_id() -> [u8; 16] {
    let half = || u128::from(RandomState::new().hash_one(0));
    ((half() << 64 | half()) >> 1).to_be_bytes()
}

/// Passes the store's requests for producer ids to `Node::allocate_producer_ids`. The channel needs no bound, because
/// `ProducerIdManager` has at most one request outstanding.
struct BlockRequests(mpsc::UnboundedSender<BlockResponse>);

impl ProducerIdBlocks for BlockRequests {
    fn request(&self, response: BlockResponse) {
        // A dropped response reports the failure.
        drop(self.0.send(response));
    }
}

/// Bounds the Raft log. Raft purges only what a snapshot covers, and taking a snapshot syncs the store.
///
/// Raft postpones a purge while it is still sending the affected entries to a follower. A slow follower may delay the
/// purge until the log is twice the limit. This node then stops sending those entries, which takes effect when the
/// current request to that follower ends. After that, the follower gets snapshots until it keeps up again.
async fn purge(raft: Raft, log: RaftLog, peers: Arc<Peers>, disk: Arc<DiskSpace>, bytes_max: u64) -> Result {
    // The index after the last entry that Raft has been told to purge.
    let mut scheduled_end = 0;
    loop {
        sleep(Duration::from_millis(50)).await;
        // On a filling disk, shrink the log early, while there is still space to rewrite its file.
        let limit = bytes_max.min(disk.available_bytes().max(FULL_DISK_LOG_BYTES));
        let Some(target) = log.purge_target(limit) else { continue };
        let (applied, mut snapshot, purged) =
            until(&raft, |metrics| Some((metrics.last_applied, metrics.snapshot, metrics.purged))).await?;
        let is_postponed = purged.next_index() < scheduled_end;
        if is_postponed {
            // Wait for the previous purge while the log is small enough. Then end the delay by not sending its entries.
            if log.bytes() <= 2 * limit {
                continue;
            }
            peers.first_sent_index.store(scheduled_end, Relaxed);
        }

        let snapshot_covers_target = snapshot.is_some_and(|id| id.index >= target);
        if !snapshot_covers_target && applied > snapshot {
            raft.trigger().snapshot().await.map_err(Error::stopped)?;
            snapshot =
                until(&raft, |metrics| (metrics.snapshot > snapshot).then_some(metrics.snapshot)).await?;
        }
        raft.trigger().purge_log(target).await.map_err(Error::stopped)?;
        scheduled_end = snapshot.next_index().min(target + 1);
    }
}

/// Tells the operator when this node is a warm standby, which means that it can take over without loading a log.
async fn report_warm(store: Store) -> Result {
    let broker = store.broker();
    let is_warm = |status: &StandbyStatus| status.indexed_offset.is_some() && status.is_verified;
    let is_all_warm =
        || broker.coordinator().standby_status().values().all(is_warm) && broker.are_offsets_loaded();
    while !block_in_place(is_all_warm) {
        sleep(Duration::from_millis(100)).await;
    }
    tracing::info!("the standby is warm");
    Ok(())
}

/// Fails once so many peers differ from this node that it cannot be part of a majority.
async fn check_peers(peers: Arc<Peers>) -> Result {
    let mut mismatched = peers.mismatched.subscribe();
    let ids =
        mismatched.wait_for(|ids| ids.len() * 2 >= peers.seed.voters.len()).await.map_err(Error::stopped)?;
    Err(Error::Invalid(format!(
        "nodes {:?} belong to another cluster; give all nodes the same --peers and settings, and start them from \
         empty directories or from copies of one directory",
        *ids
    )))
}
