//! What outlives the nodes' processes: the disks, the controller and the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use redrive::coordinator::ProducerIds;
use redrive::{ProducerId, TopicPartition};
use redrive_tests::logs::Rng;

use super::ledger::Ledger;
use super::node::Node;
use super::plan::{Bug, NODES, Plan, REQUEST_TIMEOUT, all_partitions};
use crate::disk::Disk;
use crate::history::FileSystem;
use crate::rules::{Checked, Violation};
use crate::scheduler::lock;
use crate::trace;

#[derive(Clone, Debug)]
pub(super) struct Assignment {
    pub(super) replicas: BTreeSet<usize>,
    /// Always includes the leader, which keeps its partition while it is down if no other replica is in sync.
    pub(super) in_sync: BTreeSet<usize>,
    pub(super) leader: usize,
    pub(super) epoch: i32,
}

pub(super) type Metadata = BTreeMap<TopicPartition, Assignment>;

/// What keeps a marker from being acknowledged during a [drill](super::drills).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The partition's high watermark stays, as it does below `min.insync.replicas`.
    Stall(TopicPartition),
    NoLeader(TopicPartition),
    /// The node answers each marker with this error.
    Refusal(usize, &'static str),
    /// Requests to the node fail at once.
    Unreachable(usize),
    /// Requests to the node neither arrive nor fail.
    Silent(usize),
}

pub(super) struct Cluster {
    pub(super) plan: Plan,
    bug: Option<Bug>,
    pub(super) disks: [Arc<Disk>; NODES],
    pub(super) nodes: Mutex<BTreeMap<usize, Arc<Node>>>,
    /// The controller's metadata. Each node has a copy, which may be old.
    pub(super) metadata: Mutex<Metadata>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) random: Mutex<Rng>,
    pub(super) has_faults: AtomicBool,
    /// The time that a request between two nodes and its response take together, without faults.
    pub(super) round_trip: Mutex<Duration>,
    pub(super) obstacle: Mutex<Option<Obstacle>>,
    /// The requests to a [silent](Obstacle::Silent) node. Calling one delivers it, and dropping one fails it.
    pub(super) unanswered: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
    /// Held while markers are delivered, so that no step of the clock times their request out just then.
    pub(super) clock: Mutex<()>,
    pub(super) counts: Mutex<BTreeMap<&'static str, u64>>,
    next_producer_id: AtomicI64,
    violation: Mutex<Option<Violation>>,
}

impl Cluster {
    pub(super) fn new(seed: u64, bug: Option<Bug>) -> Arc<Self> {
        let mut random = Rng::new(seed);
        let plan = Plan::generate(&mut random);
        let mut metadata = Metadata::new();
        for name in all_partitions() {
            let leader = random.below(NODES as u64) as usize;
            let count = *random.pick(&[2, NODES]);
            let replicas = BTreeSet::from_iter((leader..leader + count).map(|node| node % NODES));
            metadata.insert(name, Assignment { in_sync: replicas.clone(), replicas, leader, epoch: 0 });
        }
        trace(|| format!("{plan:?}\n{metadata:?}"));

        Arc::new(Self {
            round_trip: Mutex::new(plan.round_trip),
            plan,
            bug,
            disks: [(); NODES].map(|()| Disk::new(random.draw(), FileSystem::Local)),
            nodes: Mutex::default(),
            metadata: Mutex::new(metadata),
            ledger: Mutex::default(),
            random: Mutex::new(random),
            has_faults: AtomicBool::new(true),
            obstacle: Mutex::default(),
            unanswered: Mutex::default(),
            clock: Mutex::default(),
            counts: Mutex::default(),
            next_producer_id: AtomicI64::new(0),
            violation: Mutex::default(),
        })
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        lock(&self.obstacle).clone()
    }

    /// Whether markers that were sent at this time are certain to arrive before their request times out.
    pub(super) fn may_deliver(&self, sent: SystemTime) -> bool {
        SystemTime::now() <= sent + REQUEST_TIMEOUT / 2
    }

    pub(super) fn pick<T: Clone>(&self, items: &[T]) -> T {
        lock(&self.random).pick(items).clone()
    }

    pub(super) fn count(&self, event: &'static str) {
        *lock(&self.counts).entry(event).or_default() += 1;
    }

    pub(super) fn count_of(&self, event: &str) -> u64 {
        lock(&self.counts).get(event).copied().unwrap_or(0)
    }

    /// Keeps the first violation of any thread.
    pub(super) fn report(&self, checked: Checked) {
        if let Err(violation) = checked {
            trace(|| format!("{violation:?}"));
            lock(&self.violation).get_or_insert(violation);
        }
    }

    pub(super) fn checked(&self) -> Checked {
        lock(&self.violation).clone().map_or(Ok(()), Err)
    }

    pub(super) fn node(&self, id: usize) -> Option<Arc<Node>> {
        lock(&self.nodes).get(&id).filter(|node| node.link.is_alive()).cloned()
    }

    pub(super) fn live_nodes(&self) -> Vec<Arc<Node>> {
        (0..NODES).filter_map(|id| self.node(id)).collect()
    }

    pub(super) fn assignment(&self, name: &TopicPartition) -> Assignment {
        lock(&self.metadata)[name].clone()
    }

    /// Takes a node out of the in-sync replicas, and elects others in its place.
    pub(super) fn fence(&self, node: usize) {
        for assignment in lock(&self.metadata).values_mut().filter(|assignment| assignment.in_sync.len() > 1)
        {
            assignment.in_sync.remove(&node);
            if assignment.leader == node {
                self.elect(assignment);
            }
        }
    }

    /// Elects an in-sync replica, which may be the last leader.
    pub(super) fn elect(&self, assignment: &mut Assignment) {
        assignment.leader = self.pick(&Vec::from_iter(assignment.in_sync.iter().copied()));
        assignment.epoch += 1;
    }
}

impl ProducerIds for Cluster {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.next_producer_id.fetch_add(1, Relaxed)))
    }
}
