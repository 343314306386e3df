//! One broker's process: opens its store, applies the controller's metadata, and raises the high watermarks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Thread};

use redrive::{
    Broker, Durability, FollowerFetch, Offset, Partition, Store, StoreError, TopicPartition, Uuid,
};

use super::cluster::{Cluster, Obstacle};
use super::fetcher;
use super::network::{Link, Transport, spawn};
use super::plan::{Bug, NODES, STATE, Wakeup, topics};
use crate::rules::Invariant;
use crate::scheduler::lock;
use crate::trace;

pub(super) fn directory(id: usize) -> String {
    format!("/data/node-{id}")
}

/// Wakes one thread. It never times out, so a missed event is a hang.
#[derive(Default)]
pub(super) struct Signal {
    count: AtomicU64,
    thread: OnceLock<Thread>,
}

impl Signal {
    pub(super) fn raise(&self) {
        self.count.fetch_add(1, Relaxed);
        self.thread.get().inspect(|thread| thread.unpark());
    }

    /// The number of events so far. Later ones wake the calling thread.
    pub(super) fn listen(&self) -> u64 {
        self.thread.get_or_init(thread::current);
        self.count.load(Relaxed)
    }

    pub(super) fn wait(&self, seen: u64) {
        while self.listen() == seen {
            thread::park();
        }
    }
}

pub(super) struct Node {
    pub(super) link: Arc<Link>,
    pub(super) store: Store,
    pub(super) broker: Broker,
    /// For the fetcher from each node.
    pub(super) fetchers: [Signal; NODES],
    /// Held during a role change, and while a high watermark is raised.
    led: Mutex<BTreeMap<TopicPartition, Leadership>>,
    /// The partitions that `on_append` has named.
    appended: Mutex<BTreeSet<TopicPartition>>,
    has_appended: Signal,
    /// The log end offsets at the last `on_append`, for a planted bug.
    announced: Mutex<BTreeMap<TopicPartition, Offset>>,
}

/// What a leader knows about one of its partitions.
struct Leadership {
    epoch: i32,
    /// The last fetch of each in-sync follower in this epoch, or `None` before its first.
    followers: BTreeMap<usize, Option<FollowerFetch>>,
    /// The offset that a follower must reach to join the in-sync replicas: the log end offset at the election, or
    /// the highest offset that all of them have reached since. So it has every acknowledged record.
    isr_join_offset: Offset,
}

impl Node {
    /// Opens the store, adds the node to the cluster, and starts its threads.
    pub(super) fn start(cluster: &Arc<Cluster>, id: usize) -> Result<(), StoreError> {
        let link = Link::new(cluster, id);
        let transport = Arc::new(Transport(Arc::clone(&link)));
        let listener = Arc::clone(&link);
        let mut options = cluster
            .plan
            .options(id)
            .storage(cluster.disks[id].mount())
            .producer_ids(cluster.clone())
            .markers(transport.clone())
            .on_append(move |name| _ = listener.cluster.node(id).inspect(|node| node.on_append(name)));
        if !cluster.has_bug(Bug::AsksOnlyOwnCoordinator) {
            options = options.verifications(transport);
        }

        let store = options.open(directory(id))?;
        for ((name, config), number) in topics().into_iter().zip(1..) {
            let has_id = name != STATE && !cluster.has_bug(Bug::DrawsOwnTopicIds);
            store.topic(name, if has_id { config.id(Uuid([number; 16])) } else { config })?;
        }

        let node = Arc::new(Self {
            link,
            broker: store.broker(),
            store,
            fetchers: Default::default(),
            led: Mutex::default(),
            appended: Mutex::default(),
            has_appended: Signal::default(),
            announced: Mutex::default(),
        });
        lock(&cluster.nodes).insert(id, Arc::clone(&node));

        for leader in (0..NODES).filter(|leader| *leader != id) {
            let node = Arc::clone(&node);
            spawn(format!("fetcher-{id}-from-{leader}"), move || fetcher::run(&node, leader));
        }
        spawn(format!("leader-{id}"), move || node.serve_appends());
        Ok(())
    }

    /// Ends the threads of a dead process.
    pub(super) fn stop(&self) {
        let _ = self.store.close();
        self.has_appended.raise();
        self.fetchers.iter().for_each(Signal::raise);
    }

    pub(super) fn partition(&self, name: &TopicPartition) -> Partition {
        self.broker.partition(&name.topic, name.partition).expect("every store has every partition")
    }

    /// Reports an error that no fault explains.
    pub(super) fn expect<T>(&self, call: &str, result: Result<T, StoreError>) -> Option<T> {
        if let Err(error) = &result
            && self.link.is_healthy()
            && !matches!(error, StoreError::Closed)
        {
            let detail = format!("{call} has failed on node {}: {error}", self.link.id);
            self.link.cluster.report(Err(Invariant::Availability.violated(detail)));
        }
        result.ok()
    }

    /// Copies the controller's metadata, and takes the role that it gives this node in each partition.
    pub(super) fn apply_metadata(&self) {
        let Link { cluster, id, .. } = &*self.link;
        let mut led = lock(&self.led);
        let metadata = Arc::new(lock(&cluster.metadata).clone());
        led.retain(|name, _| metadata.contains_key(name));
        for (name, assignment) in &*metadata {
            let partition = self.partition(name);
            if assignment.leader != *id {
                if led.remove(name).is_some() {
                    self.expect("become_follower", partition.become_follower());
                }
                continue;
            }

            let epoch = assignment.epoch;
            if led.get(name).is_none_or(|leadership| leadership.epoch != epoch) {
                trace(|| format!("  node {id} leads {name} with {assignment:?}"));
                self.expect("become_leader", partition.become_leader(epoch));
                let followers =
                    assignment.in_sync.iter().filter(|node| *node != id).map(|node| (*node, None));
                let isr_join_offset = partition.offsets().log_end_offset;
                led.insert(
                    name.clone(),
                    Leadership { epoch, followers: followers.collect(), isr_join_offset },
                );
                self.on_append(name);
            }

            let leadership = led.get_mut(name).expect("a led partition");
            leadership.followers.retain(|node, _| assignment.in_sync.contains(node));
            self.raise_high_watermark(&partition, leadership);
        }
        *lock(&self.link.metadata) = metadata;
        drop(led);

        self.fetchers.iter().for_each(Signal::raise);
        self.wake_followers();
    }

    /// Runs `work` while this node raises no high watermark.
    pub(super) fn without_replication<T>(&self, work: impl FnOnce() -> T) -> T {
        let _led = lock(&self.led);
        work()
    }

    pub(super) fn wake_followers(&self) {
        self.link.cluster.live_nodes().iter().for_each(|node| node.fetchers[self.link.id].raise());
    }

    fn on_append(&self, name: &TopicPartition) {
        if self.link.cluster.has_bug(Bug::AnnouncesOnlyBeforeSync) {
            let end = self.partition(name).offsets().log_end_offset;
            if lock(&self.announced).insert(name.clone(), end) == Some(end) {
                return;
            }
        }

        lock(&self.appended).insert(name.clone());
        self.has_appended.raise();
        if self.link.cluster.plan.wakeup == Wakeup::OnAppend {
            self.wake_followers();
        }
    }

    /// Syncs the logs if the store does not, and acknowledges the appends that have no follower to wait for.
    fn serve_appends(&self) {
        while self.link.is_alive() {
            let seen = self.has_appended.listen();
            let names = std::mem::take(&mut *lock(&self.appended));
            for name in names {
                // The topic may have been deleted.
                let Ok(partition) = self.broker.partition(&name.topic, name.partition) else { continue };
                if self.link.cluster.plan.durability == Durability::OnFlush {
                    // A failed sync stops the store.
                    let _ = partition.log().sync();
                }
                if let Some(leadership) =
                    lock(&self.led).get_mut(&name).filter(|led| led.followers.is_empty())
                {
                    self.raise_high_watermark(&partition, leadership);
                }
            }
            self.has_appended.wait(seen);
        }
    }

    /// Notes how far a follower has come, admits it to the in-sync replicas if it has caught up, and raises the high
    /// watermark.
    pub(super) fn on_progress(&self, follower: &Link, request: &FollowerFetch) {
        let name = &request.partition;
        let mut led = lock(&self.led);
        let Some(leadership) = led.get_mut(name).filter(|led| led.epoch == request.current_leader_epoch)
        else {
            return;
        };

        let is_in_sync = match leadership.followers.get(&follower.id) {
            // A repeated fetch changes nothing.
            Some(last) if last.as_ref() == Some(request) => return,
            Some(_) => true,
            None => {
                request.fetch_offset >= leadership.isr_join_offset && self.add_to_in_sync(follower, request)
            }
        };
        if !is_in_sync {
            return;
        }

        // A fetch that arrives after a newer one must not move the follower back.
        let last = leadership.followers.entry(follower.id).or_default();
        let position = |fetch: &FollowerFetch| (fetch.fetch_offset, fetch.log_start_offset);
        if last.as_ref().map(position) <= Some(position(request)) {
            *last = Some(request.clone());
        }
        self.raise_high_watermark(&self.partition(name), leadership);
    }

    /// Asks the controller, which refuses a deposed leader and a fenced follower.
    fn add_to_in_sync(&self, follower: &Link, request: &FollowerFetch) -> bool {
        let is_registered = |link: &Link| link.is_alive() && link.reaches_controller.load(Relaxed);
        let mut metadata = lock(&self.link.cluster.metadata);
        let assignment = metadata.get_mut(&request.partition).expect("a known partition");
        let is_accepted = assignment.epoch == request.current_leader_epoch
            && is_registered(&self.link)
            && is_registered(follower);
        if is_accepted {
            trace(|| format!("  node {} is in sync: {request:?}", follower.id));
            assignment.in_sync.insert(follower.id);
        }
        is_accepted
    }

    /// Raises it to the offset that all in-sync replicas have reached. A follower that has not fetched yet holds it back.
    fn raise_high_watermark(&self, partition: &Partition, leadership: &mut Leadership) {
        if matches!(self.link.cluster.obstacle(), Some(Obstacle::Stall(name)) if name == *partition.topic_partition())
        {
            return;
        }
        let end_of = |last: &Option<FollowerFetch>| last.as_ref().map_or(Offset(0), |last| last.fetch_offset);
        let offsets = partition.offsets();
        let replicated = leadership.followers.values().map(end_of).min().unwrap_or(offsets.log_end_offset);
        leadership.isr_join_offset = leadership.isr_join_offset.max(replicated);
        if replicated > offsets.high_watermark {
            self.expect("set_high_watermark", partition.set_high_watermark(replicated));
            if self.link.cluster.plan.wakeup == Wakeup::OnAppend {
                self.wake_followers();
            }
        }
    }

    /// Whether every in-sync follower has deleted the records below `start`.
    pub(super) fn have_followers_deleted(&self, name: &TopicPartition, start: Offset) -> bool {
        let has_deleted =
            |last: &Option<FollowerFetch>| last.as_ref().is_some_and(|last| last.log_start_offset >= start);
        lock(&self.led).get(name).is_some_and(|leadership| leadership.followers.values().all(has_deleted))
    }
}
