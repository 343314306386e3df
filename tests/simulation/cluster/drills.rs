//! A drill puts one obstacle into a cluster that has no other fault, and checks how soon its transactions end.
//!
//! The times are those of [`Scheduler::waited`], and no thread is paused. So they count only timers and backoffs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redrive::log::MarkerRequest;
use redrive::transaction_log::TransactionState::{self, CompleteCommit};
use redrive::{EndedTransaction, ProducerId, TopicConfig, TopicPartition, TransactionVersion, Uuid};

use super::client::{ADD_PARTITIONS_VERSION, Client, Ending, GiveUp, coordinator_of, name_of};
use super::cluster::{Assignment, Cluster, Obstacle};
use super::fetcher::RETRY_BACKOFF;
use super::ledger::{CLIENTS, RECORDS_PER_BATCH};
use super::network::{STALLED_REQUESTS, STALLED_REQUESTS_MAX, with_timeout};
use super::node::Node;
use super::plan::{DRAFTS, Drill, NODES, ORDERS, STATE, VersionField};
use crate::rules::{Checked, Invariant};
use crate::scheduler::{Scheduler, lock};
use crate::trace;

/// The time within which a transaction ends once its own partitions are healthy, without the delays of the network.
const PROMPT: Duration = Duration::from_millis(200);
/// The longest time between two requests for a marker that is not replicated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Ends a wait during which the nodes are never idle.
const POLLS_MAX: u32 = 1000;
/// A rate at which nothing happens.
const NEVER: u64 = u64::MAX;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const OPERATION_NOT_ATTEMPTED: i16 = 55;

pub(super) struct Drills<'a> {
    pub(super) scheduler: &'a Scheduler,
    pub(super) cluster: &'a Arc<Cluster>,
}

fn orders(partition: i32) -> TopicPartition {
    TopicPartition::new(ORDERS, partition)
}

/// No fault excuses a client that gives up.
fn succeeds<T>(result: Result<T, GiveUp>) -> Checked<T> {
    result.map_err(|GiveUp| Invariant::Fencing.violated("a client is refused during a drill".to_owned()))
}

/// Repeats a marker for a stalled partition at once, as Kafka's coordinator does. The leader must slow that down.
fn repeat_without_backoff(leader: &Node, stalled: TopicPartition) -> Checked {
    let committed = false;
    let MarkerRequest { marker, transaction_version } = MarkerRequest::new(ProducerId(1 << 40), 0, committed);
    let ended = [EndedTransaction { marker, transaction_version, partitions: vec![stalled] }];
    let started = Instant::now();
    for _ in 0..=STALLED_REQUESTS_MAX {
        with_timeout(leader.broker.write_markers(&ended));
    }
    let elapsed = started.elapsed();
    Invariant::Protocol.require(elapsed > Duration::from_secs(1), || {
        format!("more than {STALLED_REQUESTS_MAX} requests for a stalled marker are answered in {elapsed:?}")
    })
}

impl Drills<'_> {
    pub(super) fn run(&self, drill: Drill) -> Checked {
        trace(|| format!("{drill:?}"));
        self.scheduler.stop_pauses();
        match drill {
            Drill::StalledPartition => self.stall_partition(),
            Drill::StalledCommits => self.stall_commits(),
            Drill::SlowNetwork => self.slow_network(),
            Drill::LostLeader => self.lose_leader(),
            Drill::DeletedTopic => self.delete_topic(),
            Drill::RepeatedRequests => self.repeat_requests(),
            Drill::LateMarker => self.deliver_marker_late(),
            Drill::LateRequests => self.resume_requests_late(),
        }
    }

    /// One partition's high watermark stays. Another transaction has the same coordinator, and the same leader.
    fn stall_partition(&self) -> Checked {
        let cluster = self.cluster;
        let mut pairs = (0..CLIENTS).flat_map(|one| (0..one).map(move |other| (one, other)));
        let (blocked, healthy) = pairs
            .find(|(one, other)| coordinator_of(STATE, *one) == coordinator_of(STATE, *other))
            .expect("more clients than coordinators");
        let shared = &cluster.assignment(&orders(0)).in_sync & &cluster.assignment(&orders(1)).in_sync;
        let leader = cluster.pick(&Vec::from_iter(shared));
        self.elect(&orders(0), leader);
        self.elect(&orders(1), leader);

        let mut blocked_client = Client::new(cluster, blocked);
        let mut healthy_client = Client::new(cluster, healthy);
        let blocked_transaction = succeeds(blocked_client.begin(&[orders(0)]))?;
        let log_end = || self.node(leader).partition(&orders(0)).offsets().log_end_offset.0;
        let end_before = log_end();
        self.set_obstacle(Some(Obstacle::Stall(orders(0))));
        succeeds(blocked_client.finish(blocked_transaction, Ending::Commit))?;
        self.pause(&[(0, 20), (300, 10), (2000, 9), (130_000, 1)]);

        // It begins only now, because the pause can outlast a transaction's timeout.
        let healthy_transaction = succeeds(healthy_client.begin(&[orders(1)]))?;
        succeeds(healthy_client.finish(healthy_transaction, Ending::Commit))?;
        self.require_commit("beside a stalled partition", healthy)?;
        Invariant::Durability.require(self.state(blocked) != Some(CompleteCommit), || {
            "a commit is complete although its marker is not replicated".to_owned()
        })?;

        self.set_obstacle(None);
        self.require_commit("after a stall", blocked)?;
        let markers = log_end() - end_before;
        cluster.count("stalled partitions");
        Invariant::Protocol.require(markers == 1, || format!("a stalled partition has got {markers} markers"))
    }

    /// Commits of one coordinator pile up on a stalled partition. The transport checks that they share their requests.
    fn stall_commits(&self) -> Checked {
        const STALL: Duration = Duration::from_secs(2);
        let cluster = self.cluster;
        let numbers = (0..).filter(|number| coordinator_of(STATE, *number) == coordinator_of(STATE, 0));
        let mut running = Vec::new();
        for number in numbers.take(cluster.pick(&[1, 4])) {
            let mut client = Client::new(cluster, number);
            running.push((succeeds(client.begin(&[orders(0)]))?, client));
        }

        let leader = self.node(cluster.assignment(&orders(0)).leader);
        let log_end = || leader.partition(&orders(0)).offsets().log_end_offset.0;
        // One more marker comes from the caller without a backoff.
        let end_with_markers = log_end() + running.len() as i64 + 1;
        self.set_obstacle(Some(Obstacle::Stall(orders(0))));
        for (transaction, mut client) in running {
            succeeds(client.finish(transaction, Ending::Commit))?;
        }

        let requests_before = cluster.count_of(STALLED_REQUESTS);
        let started = self.scheduler.waited();
        thread::sleep(STALL);
        let waited = self.scheduler.waited() - started;
        let requests = cluster.count_of(STALLED_REQUESTS) - requests_before;
        // A request at each end of the stall may be missing from the count.
        Invariant::Progress.require(RETRY_INTERVAL * (requests as u32 + 2) >= waited, || {
            format!("stalled markers are retried only {requests} times in {waited:?}")
        })?;
        repeat_without_backoff(&leader, orders(0))?;

        self.set_obstacle(None);
        cluster.count("piles of stalled commits");
        self.require_promptly("the metric of a stalled marker", || {
            leader.store.metrics().marker_append.max() >= Some(STALL - PROMPT)
        })?;
        let extra = log_end() - end_with_markers;
        Invariant::Protocol.require(extra == 0, || format!("stalled markers have {extra} extra copies"))
    }

    /// Replication takes longer than a leader waits for it. A client commits without a pause, and may change its protocol.
    fn slow_network(&self) -> Checked {
        const COMMITS: i64 = 3;
        const OFFSETS_PER_COMMIT: i64 = RECORDS_PER_BATCH + 1;
        let cluster = self.cluster;
        let partition = self.node(cluster.assignment(&orders(0)).leader).partition(&orders(0));
        let end_before = partition.offsets().log_end_offset.0;
        let appended = || partition.offsets().log_end_offset.0 - end_before;
        *lock(&cluster.round_trip) = Duration::from_millis(cluster.pick(&[100, 200, 500]));

        let mut client = Client::new(cluster, 0);
        let committed = (0..COMMITS).try_for_each(|commits| {
            if lock(&cluster.random).once_in(2) {
                // The change needs the previous marker to be appended, but not to be replicated.
                let lacks_marker = |_: &u32| appended() < commits * OFFSETS_PER_COMMIT;
                (0..POLLS_MAX).take_while(lacks_marker).for_each(|_| thread::sleep(POLL_INTERVAL));
                client.change_protocol();
            }
            let transaction = client.begin(&[orders(0)])?;
            client.finish(transaction, Ending::Commit)
        });
        *lock(&cluster.round_trip) = Duration::ZERO;

        // The last marker may still be in flight, so there can be fewer.
        Invariant::Protocol.require(appended() <= COMMITS * OFFSETS_PER_COMMIT, || {
            format!("copies of markers have added {} offsets for {COMMITS} commits", appended())
        })?;
        cluster.count("slow networks");
        succeeds(committed)
    }

    /// A partition has no leader that answers, until an election.
    fn lose_leader(&self) -> Checked {
        let cluster = self.cluster;
        let name = orders(0);
        let Assignment { leader, mut in_sync, .. } = cluster.assignment(&name);
        let mut client = Client::new(cluster, 0);
        let transaction = succeeds(client.begin(&[orders(0)]))?;

        let obstacle = cluster.pick(&[
            Obstacle::NoLeader(name.clone()),
            Obstacle::Refusal(leader, "NOT_LEADER_OR_FOLLOWER"),
            Obstacle::Refusal(leader, "UNKNOWN_SERVER_ERROR"),
            Obstacle::Unreachable(leader),
            Obstacle::Silent(leader),
            Obstacle::Silent(leader),
        ]);
        self.set_obstacle(Some(obstacle.clone()));
        succeeds(client.finish(transaction, Ending::Commit))?;
        self.pause(&[(500, 15), (4000, 15), (7000, 9), (130_000, 1)]);

        // The old leader may return, unless only a change of the leader can show that the obstacle is gone.
        let is_silent = obstacle == Obstacle::Silent(leader);
        if is_silent || obstacle == Obstacle::Refusal(leader, "UNKNOWN_SERVER_ERROR") {
            in_sync.remove(&leader);
        }
        let successor = cluster.pick(&Vec::from_iter(in_sync));
        self.elect(&name, successor);
        if is_silent {
            self.require_marker(successor, &name)?;
            // Otherwise the commit waits for the request that may still arrive.
            if client.is_v2() && cluster.plan.version_field == VersionField::Declared {
                self.require_commit("after an election", 0)?;
            }
        }

        self.set_obstacle(None);
        cluster.count("lost leaders");
        self.require_commit("after an election", 0)
    }

    /// A transaction's topic is deleted, and perhaps created again with fewer partitions or as many.
    fn delete_topic(&self) -> Checked {
        let cluster = self.cluster;
        self.create_drafts(2, Uuid([100; 16]));
        let mut client = Client::new(cluster, 0);
        let transaction = succeeds(client.begin(&[orders(0), TopicPartition::new(DRAFTS, 1)]))?;

        lock(&cluster.metadata).retain(|name, _| name.topic != DRAFTS);
        self.publish();
        for node in cluster.live_nodes() {
            node.expect("delete_topic", node.store.delete_topic(DRAFTS));
        }
        let partitions = cluster.pick(&[0, 0, 1, 2]);
        if partitions > 0 {
            cluster.count("recreated topics");
            self.create_drafts(partitions, Uuid([101; 16]));
        }
        succeeds(client.finish(transaction, Ending::Commit))?;
        self.require_commit("after the deletion of its topic", 0)?;

        let unknown = if partitions < 2 { cluster.pick(&[DRAFTS, "unknown"]) } else { "unknown" };
        let broker = &self.node(cluster.assignment(&coordinator_of(STATE, 0)).leader).broker;
        let producer = client.producer().expect("it has committed");
        let names = [(ORDERS, 0), (unknown, 1)];
        let id = name_of(0);
        let add = broker.add_partitions_to_txn(id.as_bytes(), producer, &names, ADD_PARTITIONS_VERSION);
        let errors = with_timeout(add).into_iter().flatten().filter_map(Result::err);
        let codes = Vec::from_iter(errors.map(|error| error.error_code()));
        cluster.count("deleted topics");
        Invariant::Protocol.require(codes == [OPERATION_NOT_ATTEMPTED, UNKNOWN_TOPIC_OR_PARTITION], || {
            format!("adding the unknown topic {unknown:?} fails with {codes:?}")
        })
    }

    /// Every request has a copy that the client abandons. No copy may fence the producer, or begin a transaction.
    fn repeat_requests(&self) -> Checked {
        let mut client = Client::new(self.cluster, 0);
        client.repeat_rate = 1;
        for ending in [Ending::Commit, Ending::Abort, Ending::Commit] {
            succeeds(client.transact(ending))?;
        }
        self.require_commit("with repeated requests", 0)?;

        client.finish_abandoned();
        let state = self.state(0);
        Invariant::Atomicity.require(state == Some(CompleteCommit), || {
            format!("an abandoned request has changed a committed transaction to {state:?}")
        })
    }

    /// A marker request arrives only after its partition has had another leader, and then the first one again.
    fn deliver_marker_late(&self) -> Checked {
        let cluster = self.cluster;
        let name = orders(0);
        let Assignment { leader, mut in_sync, .. } = cluster.assignment(&name);
        in_sync.remove(&leader);
        let successor = cluster.pick(&Vec::from_iter(in_sync));
        let mut client = Client::new(cluster, 0);
        let first = succeeds(client.begin(&[orders(0)]))?;

        self.set_obstacle(Some(Obstacle::Silent(leader)));
        succeeds(client.finish(first, Ending::Commit))?;
        self.require_promptly("a marker request", || !lock(&cluster.unanswered).is_empty())?;
        let late_requests = std::mem::take(&mut *lock(&cluster.unanswered));
        self.set_obstacle(None);

        self.elect(&name, successor);
        self.require_marker(successor, &name)?;
        self.pause(&[(200, 1), (2000, 1)]);
        self.elect(&name, leader);

        // The client goes on as soon as it may. The final checks notice if the late marker commits what it aborts.
        let may_go_on = self.state(0) == Some(CompleteCommit);
        let next = succeeds(may_go_on.then(|| client.begin(&[orders(0)])).transpose())?;
        late_requests.into_iter().for_each(|deliver| deliver());
        cluster.count("late markers");
        match next {
            Some(next) => succeeds(client.finish(next, Ending::Abort)),
            None => self.require_commit("after a late marker", 0),
        }
    }

    /// The copies of one transaction's requests go on just before the next one commits. The final checks notice an old offset.
    fn resume_requests_late(&self) -> Checked {
        let mut client = self.client_before_version_2();
        client.repeat_rate = 1;
        client.resume_rate = NEVER;
        let first = succeeds(client.begin(&[orders(0)]))?;
        succeeds(client.add_offset(&first))?;
        succeeds(client.finish(first, self.cluster.pick(&[Ending::Commit, Ending::Abort])))?;

        client.repeat_rate = NEVER;
        let next = succeeds(client.begin(&[orders(0)]))?;
        succeeds(client.add_offset(&next))?;
        client.finish_abandoned();
        self.cluster.count("late requests");
        succeeds(client.finish(next, Ending::Commit))?;
        self.require_commit("after late requests", 0)
    }

    /// Its transactions share an epoch, so nothing in a request or a marker tells them apart.
    fn client_before_version_2(&self) -> Client {
        let mut client = Client::new(self.cluster, 0);
        client.version = TransactionVersion::V0;
        client
    }

    /// Creates the topic on every store. One node has the only replica of each partition.
    fn create_drafts(&self, partitions: i32, id: Uuid) {
        for node in self.cluster.live_nodes() {
            node.expect("topic", node.store.topic(DRAFTS, TopicConfig::partitions(partitions).id(id)));
        }
        for number in 0..partitions {
            let leader = lock(&self.cluster.random).below(NODES as u64) as usize;
            let replicas = BTreeSet::from([leader]);
            let assignment = Assignment { in_sync: replicas.clone(), replicas, leader, epoch: 0 };
            lock(&self.cluster.metadata).insert(TopicPartition::new(DRAFTS, number), assignment);
        }
        self.publish();
    }

    fn node(&self, id: usize) -> Arc<Node> {
        self.cluster.node(id).expect("every node runs")
    }

    fn publish(&self) {
        self.cluster.live_nodes().iter().for_each(|node| node.apply_metadata());
    }

    fn elect(&self, name: &TopicPartition, leader: usize) {
        let old = self.cluster.assignment(name);
        lock(&self.cluster.metadata).insert(name.clone(), Assignment { leader, epoch: old.epoch + 1, ..old });
        self.publish();
    }

    fn set_obstacle(&self, obstacle: Option<Obstacle>) {
        trace(|| format!("  the obstacle is {obstacle:?}"));
        let previous = std::mem::replace(&mut *lock(&self.cluster.obstacle), obstacle);
        let unanswered = std::mem::take(&mut *lock(&self.cluster.unanswered));
        drop(unanswered);
        if let Some(Obstacle::Stall(name)) = previous {
            // This raises the high watermark.
            self.node(self.cluster.assignment(&name).leader).apply_metadata();
        }
    }

    /// Sleeps for one of these times, each given in ms and with its weight.
    fn pause(&self, times: &[(u64, u64)]) {
        let time = Duration::from_millis(lock(&self.cluster.random).pick_weighted(times));
        if time > Duration::from_secs(120) {
            self.cluster.count("obstacles that last minutes");
        }
        thread::sleep(time);
    }

    fn state(&self, client: usize) -> Option<TransactionState> {
        let coordinator = self.node(self.cluster.assignment(&coordinator_of(STATE, client)).leader);
        let described = with_timeout(coordinator.broker.describe_transaction(name_of(client).as_bytes()))?;
        Some(described.ok()?.state())
    }

    fn require_commit(&self, when: &str, client: usize) -> Checked {
        self.require_promptly(&format!("a commit {when}"), || self.state(client) == Some(CompleteCommit))
    }

    fn require_marker(&self, leader: usize, name: &TopicPartition) -> Checked {
        self.require_promptly("a marker after an election", || {
            let offsets = self.node(leader).partition(name).offsets();
            offsets.last_stable_offset == offsets.log_end_offset
        })
    }

    fn require_promptly(&self, what: &str, is_done: impl Fn() -> bool) -> Checked {
        // A marker and the final record each wait for a sync, and a follower backs off when its leader changes.
        let limit = PROMPT + 2 * self.cluster.plan.sync_delay() + RETRY_BACKOFF;
        let started = self.scheduler.waited();
        for _ in 0..POLLS_MAX {
            if is_done() {
                return Ok(());
            }
            if self.scheduler.waited() - started > limit {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(Invariant::Progress.violated(format!("{what} takes longer than {limit:?}")))
    }
}
