//! Three brokers in one process, with a transaction's coordinator on one and its partitions on the other two. The
//! coordinator dies after it has logged PrepareCommit. A replica is elected, loads the log, and completes the commit,
//! although one of the transaction's topics has been deleted.
//!
//! `cargo run --example cluster`

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redrive::batch::BatchBuilder;
use redrive::coordinator::{MarkerResponse, MarkerSender, PartitionLeader, ProducerIds};
use redrive::{
    Broker, Clock, EndedTransaction, FollowerFetch, InitProducerIdRequest, NewRecord, Offset, Partition,
    PartitionSet, ProducerId, Store, StoreOptions, SystemClock, TopicConfig, TopicPartition,
    TransactionVersion::V2, Uuid, VerificationRequest, VerificationResponse, VerificationSender,
};
use tokio::{runtime::Handle, task::block_in_place, time::sleep};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Also the partitions of each topic. Every broker has a replica of all, and broker N first leads each partition N.
const BROKERS: i32 = 3;
const FETCH_BYTES_MAX: u32 = 1 << 20;
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// Well below `request.timeout.ms`, after which a coordinator sends its markers again.
const MARKER_DELAY_MAX: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(5);

/// The parts that a broker's author supplies: a controller, and a network, which here is a function call.
pub(crate) struct Cluster {
    runtime: Handle,
    stores: Mutex<BTreeMap<i32, Store>>,
    /// The topics that every store has, besides `__transaction_state`. Stores read this, like `leaders`.
    topics: Mutex<BTreeMap<&'static str, TopicConfig>>,
    /// Each partition's leader and its epoch. Stores read this, so the lock is never held during a call to one.
    leaders: Mutex<BTreeMap<TopicPartition, (i32, i32)>>,
    /// The lock also keeps an election from overlapping `set_high_watermark`.
    pub(crate) in_sync: Mutex<BTreeMap<TopicPartition, InSync>>,
    /// A real controller stores this.
    next_producer_id: AtomicI64,
    pub(crate) loses_markers: AtomicBool,
}

/// The in-sync followers of one partition.
pub(crate) struct InSync {
    /// The log end offset that each has reported to the current leader.
    pub(crate) followers: BTreeMap<i32, Offset>,
    /// The offset that another follower needs to join them. Any record below it may have been acknowledged.
    required: Offset,
}

impl Cluster {
    pub(crate) fn new() -> Arc<Self> {
        // A real controller draws a random id for each topic.
        let topics = BTreeMap::from([
            ("__consumer_offsets", TopicConfig::consumer_offsets(BROKERS).id(Uuid([1; 16]))),
            ("orders", TopicConfig::partitions(BROKERS).id(Uuid([2; 16]))),
            ("drafts", TopicConfig::partitions(BROKERS).id(Uuid([3; 16]))),
        ]);
        Arc::new(Self {
            runtime: Handle::current(),
            stores: Mutex::default(),
            topics: Mutex::new(topics),
            leaders: Mutex::default(),
            in_sync: Mutex::default(),
            next_producer_id: AtomicI64::new(0),
            loses_markers: AtomicBool::new(false),
        })
    }

    fn broker(&self, node: i32) -> Result<Broker> {
        Ok(self.stores.lock().get(&node).ok_or("the broker is down")?.broker())
    }

    /// Starts or restarts a broker.
    pub(crate) fn start(self: &Arc<Self>, node: i32, options: StoreOptions, dir: &Path) -> Result<Store> {
        let store = options
            .replicated()
            .set("transaction.state.log.num.partitions", BROKERS)
            .producer_ids(self.clone())
            .markers(self.clone())
            .verifications(self.clone())
            .open(dir)?;
        let topics = self.topics.lock().clone();
        for (name, config) in topics {
            store.topic(name, config)?;
        }
        self.stores.lock().insert(node, store.clone());

        for partition in store.broker().partitions() {
            let name = partition.topic_partition();
            if name.partition == node && !self.leaders.lock().contains_key(name) {
                let followers = (0..BROKERS).filter(|other| *other != node).collect();
                self.in_sync.lock().insert(name.clone(), self.elect(name, node, followers)?);
            }
            self.runtime.spawn(self.clone().follow(node, store.clone(), partition));
        }
        Ok(store)
    }

    fn elect(&self, name: &TopicPartition, node: i32, followers: Vec<i32>) -> Result<InSync> {
        let epoch = self.leaders.lock().get(name).map_or(0, |(_, epoch)| epoch + 1);
        let partition = self.broker(node)?.partition(&name.topic, name.partition)?;
        partition.become_leader(epoch)?;
        self.leaders.lock().insert(name.clone(), (node, epoch));
        let followers = followers.into_iter().map(|follower| (follower, Offset(0))).collect();
        Ok(InSync { followers, required: partition.offsets().log_end_offset })
    }

    /// Gives the partitions of a dead broker to in-sync replicas.
    pub(crate) fn fail_over(&self, dead: i32) -> Result {
        self.stores.lock().remove(&dead);
        for (name, in_sync) in self.in_sync.lock().iter_mut() {
            in_sync.followers.remove(&dead);
            if self.leader(name) == PartitionLeader::Broker(dead) {
                let (successor, _) = in_sync.followers.pop_first().ok_or("no replica is in sync")?;
                *in_sync = self.elect(name, successor, in_sync.followers.keys().copied().collect())?;
            }
        }
        Ok(())
    }

    /// Deletes a topic from the metadata, and then from every store that runs.
    fn delete_topic(&self, topic: &str) -> Result {
        self.topics.lock().remove(topic);
        self.leaders.lock().retain(|name, _| name.topic != topic);
        self.in_sync.lock().retain(|name, _| name.topic != topic);
        let stores = self.stores.lock().clone();
        Ok(stores.values().try_for_each(|store| store.delete_topic(topic))?)
    }

    /// Replicates a partition until it is elected or deleted, or its store stops.
    async fn follow(self: Arc<Self>, node: i32, store: Store, partition: Partition) {
        while partition.leader_epoch().is_none()
            && self.leader(partition.topic_partition()) != PartitionLeader::Deleted
        {
            tokio::select! {
                _ = store.failed() => return,
                // Errors are usual during an election. A real broker logs them.
                result = self.fetch_once(node, &partition) => if result.is_err() {
                    sleep(RETRY_BACKOFF).await;
                },
            }
        }
    }

    async fn fetch_once(&self, node: i32, partition: &Partition) -> Result {
        let (leader, epoch) = *self.leaders.lock().get(partition.topic_partition()).ok_or("no leader")?;
        let requests = [block_in_place(|| partition.next_fetch(epoch))?];

        // This paragraph runs on the leader. If the leader has stopped, the fetch reports that too.
        let leader = self.broker(leader)?;
        let on_progress = |request: &FollowerFetch| _ = self.acknowledge(&leader, node, request);
        let fetch = leader.fetch_for_follower(&requests, FETCH_BYTES_MAX, sleep(FETCH_WAIT), on_progress);
        let fetched = fetch.await.remove(0)?;

        Ok(block_in_place(|| partition.apply_fetch(&requests[0], &fetched))?)
    }

    /// Raises the high watermark to what all in-sync followers have. Without any it stays: `min.insync.replicas=2`.
    fn acknowledge(&self, leader: &Broker, follower: i32, request: &FollowerFetch) -> Result {
        let name = &request.partition;
        let mut all = self.in_sync.lock();
        let partition = leader.leader_partition(&name.topic, name.partition, request.current_leader_epoch)?;
        let (_, epoch) = *self.leaders.lock().get(name).ok_or("no leader")?;
        if epoch != request.current_leader_epoch || self.broker(follower).is_err() {
            return Err("the controller has given up the leader or the follower".into());
        }

        let InSync { followers, required } = all.get_mut(name).ok_or("no leader")?;
        if followers.contains_key(&follower) || request.fetch_offset >= *required {
            followers.insert(follower, request.fetch_offset);
        }
        if let Some(&replicated) = followers.values().min() {
            *required = replicated.max(*required);
            partition.set_high_watermark(replicated)?;
        }
        Ok(())
    }
}

impl ProducerIds for Cluster {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.next_producer_id.fetch_add(1, SeqCst)))
    }
}

/// WriteTxnMarkers, from a coordinator to a partition's leader. A dropped `response` makes the coordinator retry.
impl MarkerSender for Cluster {
    fn leader(&self, name: &TopicPartition) -> PartitionLeader {
        // A deleted partition needs no marker. Without this answer, its transactions could wait for a leader forever.
        if !Broker::is_internal(&name.topic) && !self.topics.lock().contains_key(name.topic.as_str()) {
            return PartitionLeader::Deleted;
        }
        let leaders = self.leaders.lock();
        leaders.get(name).map_or(PartitionLeader::Unknown, |(node, _)| PartitionLeader::Broker(*node))
    }

    // Over a network, that needs version 2 of WriteTxnMarkers.
    fn delivers_transaction_version(&self) -> bool {
        true
    }

    fn send(&self, node: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let Ok(broker) = self.broker(node) else { return };
        if !self.loses_markers.load(SeqCst) {
            let transactions = transactions.to_vec();
            // Before transaction version 2, a marker that arrived after its retry could end the next transaction.
            let deadline = Instant::now() + MARKER_DELAY_MAX;
            self.runtime.spawn(async move {
                if Instant::now() < deadline {
                    response.answer(broker.write_markers(&transactions).await);
                }
            });
        }
    }
}

/// AddPartitionsToTxn, from a partition's leader to a coordinator.
impl VerificationSender for Cluster {
    fn send(&self, node: i32, request: VerificationRequest, response: VerificationResponse) {
        let Ok(broker) = self.broker(node) else { return };
        self.runtime.spawn(async move { response.answer(broker.verify_transaction(&request).await) });
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result {
    const ID: &[u8] = b"billing";
    const TRANSACTION_TIMEOUT_MS: i32 = 60_000;
    let started = Instant::now();
    let say = |step: String| println!("{:7.1} ms  {step}", started.elapsed().as_secs_f64() * 1e3);

    let dir = tempfile::tempdir()?;
    let cluster = Cluster::new();
    let mut stores = BTreeMap::new();
    for node in 0..BROKERS {
        stores.insert(node, cluster.start(node, Store::options(), &dir.path().join(node.to_string()))?);
    }
    let find_coordinator = |store: &Store| store.broker().coordinator().find_coordinator("", ID);
    let first = find_coordinator(&stores[&0])?;
    let doomed = stores.remove(&first).ok_or("no such broker")?;
    let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
    let producer = doomed.broker().init_producer_id(Some(ID), &request).await?;
    say(format!("three brokers run, and broker {first} is the producer's coordinator"));

    for (&node, store) in &stores {
        let base_sequence = 0;
        let timestamp = SystemClock.now_ms();
        let mut batch = BatchBuilder::new(Offset(0));
        batch.producer(producer.producer_id, producer.producer_epoch, base_sequence).transactional();
        batch.push(&NewRecord { timestamp, value: Some(b"12 apples"), ..NewRecord::default() })?;
        let orders = store.broker().partition("orders", node)?;
        let ack = store.broker().append(&orders, &mut batch.build()?, Some((ID, V2))).await?;
        ack.await?;
        say(format!("broker {node} has asked the coordinator, and replicated a record of orders-{node}"));
    }

    doomed.broker().add_partitions(ID, producer, &PartitionSet::from_iter([("drafts", 0)]), V2).await?;
    cluster.delete_topic("drafts")?;
    say("the transaction has added drafts-0, and that topic is deleted".to_owned());

    cluster.loses_markers.store(true, SeqCst);
    let committed = true;
    doomed.broker().end_transaction(ID, producer, committed, V2).await?;
    let state = doomed.broker().describe_transaction(ID).await?.state();
    say(format!("broker {first} has logged {state}, and acknowledged the commit"));
    doomed.close()?;
    say(format!("broker {first} is dead, and none of its markers has arrived"));
    for (&node, store) in &stores {
        let count = store.get_topic("orders").ok_or("no topic")?.read_committed(node, ..)?.count();
        say(format!("a read_committed reader of orders-{node} sees {count} records"));
        assert_eq!(count, 0);
    }

    cluster.loses_markers.store(false, SeqCst);
    cluster.fail_over(first)?;
    let second = find_coordinator(&stores[&((first + 1) % BROKERS)])?;
    say(format!("broker {second} is elected"));
    // The store holds this request until the load has ended.
    let successor = cluster.broker(second)?;
    let mut state = successor.describe_transaction(ID).await?.state();
    say(format!("broker {second} has loaded the log, and found {state}"));
    while state.is_pending_completion() {
        sleep(RETRY_BACKOFF).await;
        state = successor.describe_transaction(ID).await?.state();
    }
    say(format!("broker {second} has sent the markers, and logged {state}"));

    for (&node, store) in &stores {
        let orders = store.get_topic("orders").ok_or("no topic")?;
        let record = orders.read_committed(node, ..)?.next().ok_or("the record is missing")??;
        let value = String::from_utf8_lossy(record.value().unwrap_or_default());
        say(format!("a read_committed reader of orders-{node} sees {value:?}"));
    }
    Ok(stores.values().try_for_each(Store::close)?)
}
