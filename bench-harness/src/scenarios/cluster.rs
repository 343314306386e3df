//! Times marker re-drive in a cluster of three stores, from the election of a coordinator to its last marker.
//!
//! The network is a function call, and each follower has one thread for each leader. `b.size` picks a value for a smoke,
//! default or full run.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use redrive::coordinator::{MarkerResponse, MarkerSender, PartitionLeader, ProducerIds};
use redrive::io::FileSystem;
use redrive::types::ProducerId;
use redrive::{
    Broker, EndedTransaction, FollowerFetch, Offset, Partition, PartitionSet, Store, StoreError, TopicConfig,
    TopicPartition, TransactionVersion::V2, Uuid, block_on,
};

use super::broker_size::hooked::hooked;
use super::decided::{self, Decided, ORDERS, append, id_of, init_request, run_concurrently, wait_until};
use super::syncs;
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "cluster",
    "Marker re-drive in a cluster",
    "Three stores with default options replicate every partition. One dies with all transactions decided and no marker \
     sent, and a third of the partitions get a new leader. Each transaction has two partitions. A store without \
     replicas then re-drives as many transactions after a clean shutdown, of which a tenth abort.",
    run,
)
.child(child);

const STORES: i32 = 3;
/// The store that first coordinates every id.
const DOOMED: i32 = 0;
const SUCCESSOR: i32 = 1;
const STATE: &str = "__transaction_state";

/// The controller and the network.
struct Cluster {
    /// The stores that run.
    brokers: Mutex<BTreeMap<i32, Broker>>,
    partitions: HashMap<TopicPartition, Replicas>,
    delivers_markers: AtomicBool,
    first_request: OnceLock<Instant>,
    requests: AtomicU32,
}

struct Replicas {
    leader: AtomicI32,
    /// The log end offset that each follower has reported to the leader.
    followers: Mutex<BTreeMap<i32, Offset>>,
}

impl MarkerSender for Cluster {
    fn leader(&self, name: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Broker(self.partitions[name].leader.load(SeqCst))
    }

    fn send(&self, node: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let Some(broker) = self.broker(node).filter(|_| self.delivers_markers.load(SeqCst)) else { return };
        self.first_request.get_or_init(Instant::now);
        self.requests.fetch_add(1, SeqCst);
        let transactions = transactions.to_vec();
        thread::spawn(move || response.answer(block_on(broker.write_markers(&transactions))));
    }
}

impl Cluster {
    fn broker(&self, node: i32) -> Option<Broker> {
        self.brokers.lock().expect("no panic").get(&node).cloned()
    }

    /// The partition on its leader.
    fn led(&self, name: &TopicPartition) -> Outcome<Partition> {
        let leader = self.broker(self.partitions[name].leader.load(SeqCst)).ok_or("the leader is dead")?;
        Ok(leader.partition(&name.topic, name.partition)?)
    }

    /// Elects a store for some partitions, and lets each of the other stores that run follow them.
    fn elect<'s>(
        &'s self,
        scope: &'s Scope<'s, '_>,
        stores: &'s [Store],
        leader: i32,
        epoch: i32,
        names: &[TopicPartition],
    ) -> Outcome {
        let followers =
            Vec::from_iter((0..STORES).filter(|node| *node != leader && self.broker(*node).is_some()));
        let broker = stores[leader as usize].broker();
        for name in names {
            let replicas = &self.partitions[name];
            *replicas.followers.lock().expect("no panic") =
                followers.iter().map(|node| (*node, Offset(0))).collect();
            broker.partition(&name.topic, name.partition)?.become_leader(epoch)?;
            replicas.leader.store(leader, SeqCst);
        }
        for node in followers {
            let broker = broker.clone();
            let names = names.to_vec();
            scope.spawn(move || self.follow(node, &stores[node as usize], &broker, epoch, &names));
        }
        Ok(())
    }

    /// Replicates partitions until one of the two stores is closed.
    fn follow(
        &self,
        node: i32,
        store: &Store,
        leader: &Broker,
        epoch: i32,
        names: &[TopicPartition],
    ) -> Result<(), StoreError> {
        let own = names.iter().map(|name| store.broker().partition(&name.topic, name.partition));
        let partitions = own.collect::<Result<Vec<_>, _>>()?;
        let on_progress = |request: &FollowerFetch| {
            let name = &request.partition;
            let mut followers = self.partitions[name].followers.lock().expect("no panic");
            followers.entry(node).and_modify(|offset| *offset = request.fetch_offset);
            let replicated = followers.values().copied().min().unwrap_or_default();
            // If the leader is closed, the fetch fails too.
            let _ = leader
                .partition(&name.topic, name.partition)
                .and_then(|led| led.set_high_watermark(replicated));
        };
        loop {
            let requests =
                partitions.iter().map(|one| one.next_fetch(epoch)).collect::<Result<Vec<_>, _>>()?;
            let max_wait = async { drop(store.failed().await) };
            let fetched = block_on(leader.fetch_for_follower(&requests, 10 << 20, max_wait, on_progress));
            for ((partition, request), fetched) in partitions.iter().zip(&requests).zip(fetched) {
                partition.apply_fetch(request, &fetched?)?;
            }
        }
    }
}

/// The figures of one failover.
struct Failover {
    times: [(&'static str, Duration); 5],
    requests: u32,
    segment_syncs: u64,
    /// The markers beyond one for each record, on both replicas.
    extra_markers: i64,
    /// The committed records on both replicas.
    records: usize,
}

fn run(b: &mut Bench) -> Outcome {
    let transactions = b.size(60, 10_000, 10_000);
    let partitions = b.size(6, 1000, 1000);
    for _ in b.rounds_up_to(5) {
        let failover = run_round(b.temp_dir()?.path(), transactions, partitions)?;
        b.same_answer("one marker for each record", failover.extra_markers, 0)?;
        b.same_answer("committed records on both replicas", failover.records, 4 * transactions as usize)?;
        for (case, time) in failover.times {
            b.record(case, Unit::Seconds, time.as_secs_f64());
        }
        b.record("marker requests", Unit::Count, failover.requests.into());
        b.record("segment syncs", Unit::Count, failover.segment_syncs as f64);
        let serial_seconds = sync_serially(b, failover.segment_syncs)?;
        b.record("as many syncs, one after another", Unit::Seconds, serial_seconds);
        without_replicas(b, Decided { partitions, transactions, width: 2 })?;
    }

    // strace also sees the syncs of checkpoints and directories. It slows each sync, so it gets a round of its own.
    if syncs::can_trace(b) {
        let dir = b.temp_dir()?;
        let mut command = b.child(&[&transactions.to_string(), &partitions.to_string()]);
        let all = syncs::count(b, command.arg(dir.path()))?;
        b.record("all syncs", Unit::Count, all as f64);
    }
    b.note(format!(
        "{transactions} transactions over {partitions} partitions. The load ends with the first marker request, the markers \
         with the last append on a leader, and the syncs when every high watermark has passed its markers."
    ));
    Ok(())
}

/// Times a store whose markers pass through its journal, from the end of its open.
fn without_replicas(b: &mut Bench, decided: Decided) -> Outcome {
    let dir = b.temp_dir()?;
    decided.create(dir.path())?.close()?;

    let syncs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&syncs);
    let storage = hooked(Arc::new(FileSystem), move |call, _| {
        counted.fetch_add(call.starts_with("sync").into(), SeqCst);
        Ok(())
    });
    let mut count = 0;
    let window =
        decided.resume(dir.path(), decided::options().storage(storage), || count = syncs.load(SeqCst))?;

    b.record("without replicas, open to last marker", Unit::Seconds, window.last_marker - window.opened);
    b.record("without replicas, syncs with those of the open", Unit::Count, count.into());
    Ok(())
}

/// Runs one round, for strace. Takes the numbers of transactions and of partitions, and a directory.
fn child(arguments: &[String]) -> Outcome {
    let [transactions, partitions, dir] = arguments else {
        return Err("expected two numbers and a directory".into());
    };
    run_round(dir.as_ref(), transactions.parse()?, partitions.parse()?).map(drop)
}

fn run_round(dir: &Path, transactions: i32, partitions: i32) -> Outcome<Failover> {
    let mut names = Vec::from_iter((0..partitions).map(|number| TopicPartition::new(ORDERS, number)));
    names.push(TopicPartition::new(STATE, 0));
    let replicas = || Replicas { leader: AtomicI32::new(DOOMED), followers: Mutex::default() };
    let cluster = Arc::new(Cluster {
        brokers: Mutex::default(),
        partitions: names.iter().map(|name| (name.clone(), replicas())).collect(),
        delivers_markers: AtomicBool::new(false),
        first_request: OnceLock::new(),
        requests: AtomicU32::new(0),
    });

    let options = Store::options()
        .replicated()
        .markers(cluster.clone())
        .producer_ids(Arc::new(Counter(AtomicI64::new(1 << 40))));
    let mut stores = Vec::new();
    for node in 0..STORES {
        let store = options.clone().open(dir.join(node.to_string()))?;
        store.topic(ORDERS, TopicConfig::partitions(partitions).id(Uuid([1; 16])))?;
        cluster.brokers.lock().expect("no panic").insert(node, store.broker());
        stores.push(store);
    }

    thread::scope(|scope| {
        let round = || {
            for node in 0..STORES {
                cluster.elect(scope, &stores, node, 0, &first_led_by(node, &names))?;
            }
            decide(&cluster, transactions, partitions)?;
            wait_until_quiet(&stores, dir, &names)?;
            fail_over(&cluster, scope, &stores, &names, transactions)
        };
        let measured = round();
        // This ends the followers' threads, also after a failure.
        cluster.brokers.lock().expect("no panic").clear();
        let closed = Vec::from_iter(stores.iter().map(Store::close));
        let measured = measured?;
        closed.into_iter().collect::<Result<(), _>>()?;
        Ok(measured)
    })
}

fn first_led_by(node: i32, names: &[TopicPartition]) -> Vec<TopicPartition> {
    names.iter().filter(|name| name.partition % STORES == node).cloned().collect()
}

/// Commits the transactions, whose markers are lost.
fn decide(cluster: &Cluster, transactions: i32, partitions: i32) -> Outcome {
    let coordinator = cluster.broker(DOOMED).ok_or("no coordinator")?;
    run_concurrently(transactions, async |number| {
        let id = id_of(number);
        let producer = coordinator.init_producer_id(Some(&id), &init_request()).await?;
        let written = [number, number + 1].map(|number| (ORDERS, number % partitions));
        coordinator.add_partitions(&id, producer, &PartitionSet::from_iter(written), V2).await?;
        for (topic, number) in written {
            append(&cluster.led(&TopicPartition::new(topic, number))?, producer)?.await?;
        }
        let committed = true;
        coordinator.end_transaction(&id, producer, committed, V2).await?;
        Ok(())
    })
}

/// Waits until the followers have caught up, and the stores have written their first leader epochs in the background.
fn wait_until_quiet(stores: &[Store], dir: &Path, names: &[TopicPartition]) -> Outcome {
    const WITHOUT_EPOCHS: &str = "0\n0\n";
    for (node, store) in stores.iter().enumerate() {
        for name in names {
            let partition = store.broker().partition(&name.topic, name.partition)?;
            let epochs = dir.join(format!("{node}/{name}/leader-epoch-checkpoint"));
            wait_until("the followers", || {
                let offsets = partition.offsets();
                offsets.high_watermark == offsets.log_end_offset
                    && fs::read_to_string(&epochs).is_ok_and(|text| text != WITHOUT_EPOCHS)
            })?;
        }
    }
    Ok(())
}

fn fail_over<'s>(
    cluster: &'s Cluster,
    scope: &'s Scope<'s, '_>,
    stores: &'s [Store],
    names: &[TopicPartition],
    transactions: i32,
) -> Outcome<Failover> {
    cluster.brokers.lock().expect("no panic").remove(&DOOMED);
    stores[DOOMED as usize].close()?;
    for replicas in cluster.partitions.values() {
        replicas.followers.lock().expect("no panic").remove(&DOOMED);
    }
    cluster.delivers_markers.store(true, SeqCst);

    // Each record belongs to another transaction, so its marker doubles the length of its log.
    let successor = stores[SUCCESSOR as usize].broker();
    let orders = Vec::from_iter(names.iter().filter(|name| name.topic == ORDERS));
    let end_of = |name: &&TopicPartition| {
        Ok(Offset(2 * successor.partition(ORDERS, name.partition)?.offsets().log_end_offset.0))
    };
    let ends = orders.iter().map(end_of).collect::<Outcome<Vec<_>>>()?;
    let replicas =
        Vec::from_iter(stores[SUCCESSOR as usize..].iter().flat_map(|store| store.broker().partitions()));
    let count_syncs = || replicas.iter().map(|replica| replica.log().syncs()).sum::<u64>();
    let syncs_before = count_syncs();

    syncs::mark();
    let elected = Instant::now();
    cluster.elect(scope, stores, SUCCESSOR, 1, &first_led_by(DOOMED, names))?;
    let leaders = orders.iter().map(|name| cluster.led(name)).collect::<Outcome<Vec<_>>>()?;
    for (leader, end) in leaders.iter().zip(&ends) {
        wait_until("the markers", || leader.offsets().log_end_offset >= *end)?;
    }
    let appended = Instant::now();
    for (leader, end) in leaders.iter().zip(&ends) {
        wait_until("the syncs", || leader.offsets().last_stable_offset >= *end)?;
    }
    let visible = Instant::now();
    syncs::mark();
    let segment_syncs = count_syncs() - syncs_before;
    for number in 0..transactions {
        let describe = || block_on(successor.describe_transaction(&id_of(number)));
        wait_until("the completions", || {
            describe().is_ok_and(|found| found.state().name() == "CompleteCommit")
        })?;
    }
    let completed = Instant::now();

    let mut records = 0;
    let mut extra_markers = 0;
    for store in &stores[SUCCESSOR as usize..] {
        let topic = store.get_topic(ORDERS).ok_or("no topic")?;
        for (name, end) in orders.iter().zip(&ends) {
            let replica = topic.partition(name.partition)?;
            wait_until("the followers", || replica.offsets().last_stable_offset >= *end)?;
            extra_markers += replica.offsets().log_end_offset.0 - end.0;
            records += topic.read_committed(name.partition, ..)?.collect::<Result<Vec<_>, _>>()?.len();
        }
    }

    let loaded = *cluster.first_request.get().ok_or("no marker was sent")?;
    let times = [
        ("election to last marker", visible - elected),
        ("load", loaded - elected),
        ("markers", appended - loaded),
        ("syncs", visible - appended),
        ("election to last CompleteCommit", completed - elected),
    ];
    Ok(Failover { times, requests: cluster.requests.load(SeqCst), segment_syncs, extra_markers, records })
}

/// Returns the seconds that `count` synced appends of a marker's size take.
fn sync_serially(b: &Bench, count: u64) -> Outcome<f64> {
    let dir = b.temp_dir()?;
    let mut file = File::create(dir.path().join("log"))?;
    let (synced, seconds) =
        timed(|| (0..count).try_for_each(|_| file.write_all(&[0; 78]).and_then(|()| file.sync_data())));
    synced?;
    Ok(seconds)
}

/// Hands out producer ids without storing them.
struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, SeqCst)))
    }
}
