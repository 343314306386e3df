//! Measures the transaction coordinator: the cost of a state change, durable commits, the load after an election, and
//! the longest pause of a request while idle ids expire.
//!
//! A `Shard` is the coordinator's state for one partition of `__transaction_state`.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redrive::coordinator::{
    Answer, CoordinatorConfig, Election, InitProducerIdRequest, Leadership, LocalMarkers, PartitionSet,
    ProducerIdAndEpoch, ProducerIds, Reply, Services, Shard, SystemClock, TransactionCoordinator,
    TransactionCoordinatorConfig, TransactionVersion,
};
use redrive::durability::{Durability, GroupCommit, Syncer};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{LedLog, MarkerError};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tools::generate::{Scenario, Spec, Volume, generate};

use super::CLEAN_SHUTDOWN;
use super::durable::syncs_in_turn;
use crate::logs::{self, NOW_MS, root};
use crate::statistics::median;
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, count, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "coordinator",
    "Coordinator",
    "State changes run on one partition and thread without syncs. Durable commits come from 1,000 clients, with \
     markers on 5 partitions. The pause and its baselines include scheduling delay.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 5], [2, 5]);

const PAUSE: &str = "longest request pause during expiry";
const V2: TransactionVersion = TransactionVersion::V2;
/// Makes `end_transaction` commit instead of abort.
const COMMIT: bool = true;
const CLIENTS: usize = 1000;
/// The number of partitions on which every durable transaction has data.
const DATA_PARTITIONS: i32 = 5;
/// The number of partitions of `__transaction_state` that the election loads.
const PARTITIONS: NonZero<u32> = NonZero::new(50).unwrap();

/// Hands out producer ids without storing them.
struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

pub(super) fn counter() -> Arc<dyn ProducerIds> {
    Arc::new(Counter(AtomicI64::new(1 << 40)))
}

fn request() -> InitProducerIdRequest {
    InitProducerIdRequest::new(60_000)
}

fn run(b: &mut Bench) -> Outcome {
    let transactions = b.size(1, 300, 500);
    let ids = b.size(5_000, 2_000_000, 10_000_000);
    let idle_ids = b.size(2000, 1_000_000, 1_000_000);
    measure(b, transactions, ids, idle_ids)
}

/// For the state changes, each client runs `transactions` transactions. The election loads `ids` ids, and `idle_ids`
/// ids expire.
pub(crate) fn measure(b: &mut Bench, transactions: u32, ids: u64, idle_ids: u64) -> Outcome {
    b.note(format!(
        "The election loads {} ids in 50 partitions, and {} ids expire in one.",
        count(ids as f64),
        count(idle_ids as f64)
    ));

    let election_dir = b.temp_dir()?;
    b.dataset(Scenario::Distinct, ids, PARTITIONS.get())?.copy_to(&election_dir)?;

    for _ in b.rounds() {
        let dir = b.temp_dir()?;
        b.record("state change", Unit::Seconds, state_changes(dir.path(), transactions));

        let files = 1;
        let syncs = syncs_in_turn(dir.path(), files, Duration::from_millis(b.size(5, 300, 300)))?;
        let [commit, syncs_per_1000] =
            durable_commits(&dir.path().join("durable"), transactions.div_ceil(100));
        let sync = median(syncs.iter().map(Duration::as_secs_f64));
        b.pair(["durable commit, amortized", "one fdatasync"], Unit::Seconds, [commit, sync]);
        b.record("fdatasyncs per 1,000 commits", Unit::Count, syncs_per_1000);

        b.cache(&election_dir, Cache::Warm)?;
        let seconds = election_and_replay(election_dir.path(), ids);
        b.pair(["election, per id", "plain replay, per id"], Unit::Seconds, seconds);

        measure_expiry(b, dir.path(), idle_ids)?;
    }
    Ok(())
}

/// Generates two partitions of `idle_ids` ids below `dir`, and records the longest pauses of a request.
fn measure_expiry(b: &mut Bench, dir: &Path, idle_ids: u64) -> Outcome {
    let own_dir = dir.join("idle");
    let other_dir = dir.join("others");
    let seed = 1;
    let mut spec = Spec::new(Scenario::Distinct, seed, NOW_MS);
    spec.volume = Volume::Ids(idle_ids);
    spec.partitions = NonZero::<u32>::MIN;
    generate(&spec, &own_dir, &mut ())?;
    generate(&spec, &other_dir, &mut ())?;

    let [own_expiry, other_expiry, no_expiry] = expiry_pauses([&own_dir, &other_dir], idle_ids);
    b.record(PAUSE, Unit::Seconds, own_expiry);
    for (baseline, seconds) in [
        ("longest pause while only another partition expires", other_expiry),
        ("longest pause in as long a time without expiry", no_expiry),
    ] {
        b.record(baseline, Unit::Seconds, seconds);
        b.cost(PAUSE, baseline).required(20.0).goal(3.0);
    }
    Ok(())
}

/// Loads the transaction log in `dir`, and leads it.
fn shard(log: &Arc<Log>, dir: &Path) -> Shard {
    let loaded = redrive::replay(dir).expect("a log directory").run().expect("a load");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    Shard::new(Arc::clone(log), Arc::clone(&loaded.partitions[0]), Leadership::new(0), counter(), NOW_MS)
        .expect("a shard")
}

/// Appends the pending records and marks them replicated.
fn append(shard: &Shard) {
    shard.append_waiting(NOW_MS);
    shard.log().update_high_watermark(shard.log().log_end_offset()).expect("an offset");
    shard.acknowledge(NOW_MS);
}

/// Returns a reply that panics unless its request is accepted.
fn accepted() -> Reply {
    Box::new(|answer: Answer| _ = answer.expect("it is accepted"))
}

/// Returns the seconds per change of an id's state. Each transaction makes three: Ongoing, PrepareCommit and
/// CompleteCommit.
fn state_changes(dir: &Path, transactions: u32) -> f64 {
    let log = Arc::new(logs::open(dir, "__transaction_state-0", CLEAN_SHUTDOWN));
    let shard = shard(&log, dir);

    let ids: Vec<String> = (0..CLIENTS).map(|id| format!("billing-{id:028}")).collect();
    ids.iter().for_each(|id| shard.init_producer_id(id.as_bytes(), &request(), NOW_MS, accepted()));
    append(&shard);
    let producer = |id: &[u8]| shard.describe(id).expect("the leader").expect("it was made").producer();
    let mut producers: Vec<_> = ids.iter().map(|id| (id.as_bytes(), producer(id.as_bytes()))).collect();
    let partitions: PartitionSet = [("orders", 3)].into_iter().collect();

    let started = Instant::now();
    for _ in 0..transactions {
        for (id, producer) in &producers {
            shard.add_partitions(id, *producer, &partitions, V2, NOW_MS, accepted());
        }
        append(&shard);
        for (id, producer) in &mut producers {
            shard.end_transaction(id, *producer, COMMIT, V2, NOW_MS, accepted());
            // In transaction version 2, each commit bumps the producer's epoch.
            producer.producer_epoch += 1;
        }
        append(&shard);
        for decided in shard.take_decided(usize::MAX) {
            shard.markers_written(&decided, &decided.partitions, NOW_MS);
        }
        append(&shard);
    }

    let changes = 3 * CLIENTS as u64 * u64::from(transactions);
    let seconds = started.elapsed().as_secs_f64() / changes as f64;
    assert_eq!(log.log_end_offset().0 as u64, CLIENTS as u64 + changes);
    seconds
}

/// Returns a coordinator that leads the partition `state`, and writes its markers directly to the logs in `data`.
fn local_coordinator(state: &Arc<Log>, data: Vec<Arc<Log>>) -> TransactionCoordinator {
    let lead = move |partition: &TopicPartition| {
        let log = data.get(partition.partition as usize).ok_or(MarkerError::UnknownTopicOrPartition)?;
        Ok(LedLog { log: Arc::clone(log), leader_epoch: 0 })
    };
    let services = Services::new(Arc::new(LocalMarkers::new(0, Arc::new(SystemClock), lead)), counter());
    let one = NonZero::<u32>::MIN;
    let config =
        TransactionCoordinatorConfig { partition_count: one, ..TransactionCoordinatorConfig::default() };
    let coordinator = TransactionCoordinator::new(config, services);
    coordinator
        .become_leader(Election::new(Arc::clone(state), 0, one).expect("a log directory"))
        .expect("an election");
    coordinator.load_next();
    coordinator
}

/// Returns the seconds per commit, and the number of `fdatasync` calls per thousand commits.
fn durable_commits(dir: &Path, rounds: u32) -> [f64; 2] {
    let root = root(dir);
    let syncer = Syncer::start(const { NonZero::new(8).unwrap() }).expect("threads");
    let open = |topic: &str, number| {
        let log = root.create(&TopicPartition::new(topic, number), None, LogConfig::default(), NOW_MS);
        let log = log.expect("a log");
        log.set_durability(Durability::Group(GroupCommit::default()), Some(Arc::clone(&syncer)))
            .expect("a mode");
        log
    };

    let state = open("__transaction_state", 0);
    let data: Vec<_> = (0..DATA_PARTITIONS).map(|number| open("orders", number)).collect();
    let logs = [&[Arc::clone(&state)], &data[..]].concat();
    let syncs = || logs.iter().map(|log| log.syncs()).sum::<u64>();

    let coordinator = local_coordinator(&state, data);
    let shard = coordinator.shard("", Some(b"x")).expect("it is served");

    let partitions: PartitionSet = (0..DATA_PARTITIONS).map(|number| ("orders", number)).collect();
    let ids: Vec<String> = (0..CLIENTS).map(|id| format!("billing-{id:028}")).collect();
    let unanswered = Arc::new(AtomicUsize::new(0));

    // Calls `send` for every id, with the id's index. Waits for all answers, and until `records_per_id` new records of
    // each id are durable. Returns the time for all of this.
    let send_for_all = |records_per_id: i64, send: &mut dyn FnMut(&[u8], usize, Reply)| {
        let end = state.log_end_offset().0 + records_per_id * CLIENTS as i64;
        unanswered.store(CLIENTS, Ordering::Release);
        let started = Instant::now();
        for (number, id) in ids.iter().enumerate() {
            let unanswered = Arc::clone(&unanswered);
            let reply = Box::new(move |answer: Answer| {
                answer.expect("it is accepted");
                unanswered.fetch_sub(1, Ordering::AcqRel);
            });
            send(id.as_bytes(), number, reply);
        }
        while unanswered.load(Ordering::Acquire) > 0 || state.high_watermark().0 < end {
            thread::sleep(Duration::from_micros(20));
        }
        started.elapsed()
    };

    let mut commit_time = Duration::ZERO;
    let mut commit_syncs = 0;
    thread::scope(|scope| {
        scope.spawn(|| coordinator.serve());
        send_for_all(1, &mut |id, _, reply| shard.init_producer_id(id, &request(), NOW_MS, reply));
        for _ in 0..rounds {
            let producers: Vec<ProducerIdAndEpoch> = ids
                .iter()
                .map(|id| shard.describe(id.as_bytes()).expect("the leader").expect("it was made").producer())
                .collect();
            send_for_all(1, &mut |id, number, reply| {
                shard.add_partitions(id, producers[number], &partitions, V2, NOW_MS, reply);
            });

            // A commit writes two records: PrepareCommit and CompleteCommit.
            let syncs_before = syncs();
            commit_time += send_for_all(2, &mut |id, number, reply| {
                shard.end_transaction(id, producers[number], COMMIT, V2, NOW_MS, reply);
            });

            // The CompleteCommit records are in the log, but the next round needs them acknowledged too.
            let has_pending_state = |id: &String| {
                let described = shard.describe(id.as_bytes()).expect("the leader").expect("it was made");
                described.pending_state().is_some()
            };
            while ids.iter().any(has_pending_state) {
                thread::yield_now();
            }
            commit_syncs += syncs() - syncs_before;
        }
        coordinator.shut_down();
    });

    let commits = f64::from(rounds) * CLIENTS as f64;
    [commit_time.as_secs_f64() / commits, commit_syncs as f64 * 1000.0 / commits]
}

/// Returns two times per id, in seconds: from a coordinator's election until all partitions are loaded, and that of a
/// plain replay of the same log.
fn election_and_replay(dir: &Path, ids: u64) -> [f64; 2] {
    let replay = redrive::replay(dir).expect("a log directory");
    let loaded = replay.run().expect("a load");
    let replay_time = loaded.elapsed;
    // The generator deletes a few ids with tombstones.
    assert!(loaded.maps().map(|map| map.len().expect("counted") as u64).sum::<u64>() >= ids * 9 / 10);
    drop(loaded);

    let root = root(dir);
    let services = Services::new(Arc::new(LocalMarkers::new(0, Arc::new(SystemClock), no_leader)), counter());
    let coordinator = TransactionCoordinator::new(TransactionCoordinatorConfig::default(), services);
    for log in root.logs() {
        let mut election = Election::new(log, 0, PARTITIONS).expect("a log directory");
        // Each partition loads on one thread, and the threads below load several partitions at once.
        election.replay = election.replay.threads(NonZero::<usize>::MIN);
        coordinator.become_leader(election).expect("an election");
    }

    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| while coordinator.load_next().is_some() {});
        }
    });

    assert_eq!(coordinator.states().served().len(), PARTITIONS.get() as usize);
    // The time runs from the election to the end of the slowest load. It excludes the work that follows the loads,
    // which is writing the markers of prepared transactions.
    let election_time = coordinator.states().windows().elected.max().expect("loads");
    [election_time, replay_time].map(|time| time.as_secs_f64() / ids as f64)
}

/// Refuses a marker, as a broker does that leads no data partition.
pub(super) fn no_leader(_: &TopicPartition) -> Result<LedLog, MarkerError> {
    Err(MarkerError::NotLeaderOrFollower)
}

/// Returns the longest request latency in seconds in three situations: while ids expire in the same partition, while
/// they expire in another partition, and while nothing expires.
fn expiry_pauses(dirs: [&Path; 2], ids: u64) -> [f64; 3] {
    let roots = dirs.map(root);
    let logs = roots.each_ref().map(|root| root.logs().remove(0));
    let [own, other] = [0, 1].map(|number| shard(&logs[number], dirs[number]));
    own.init_producer_id(b"probe", &request(), NOW_MS, accepted());
    append(&own);

    let expire = |shard: &Shard| {
        let later = NOW_MS + i64::from(CoordinatorConfig::default().transactional_id_expiration_ms);
        let count = shard.remove_expired(later).expect("tombstones");
        assert!(count as u64 >= ids * 9 / 10, "{count} of {ids} were removed");
    };

    // Expiry removes the ids, so the own partition expires last.
    let (other_expiry, seconds) = timed(|| longest_pause(&own, &other, expire));
    let no_expiry = longest_pause(&own, &own, |_| thread::sleep(Duration::from_secs_f64(seconds)));
    let own_expiry = longest_pause(&own, &own, expire);
    [own_expiry, other_expiry, no_expiry].map(|pause| pause.as_secs_f64())
}

/// Returns the longest time of a request to the shard `asked`, while `work` runs on the shard `busy`.
fn longest_pause(asked: &Shard, busy: &Shard, work: impl FnOnce(&Shard) + Send) -> Duration {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        // A serving coordinator also appends its pending records.
        scope.spawn(|| {
            while !is_over.load(Ordering::Acquire) {
                append(busy);
                thread::sleep(Duration::from_micros(200));
            }
        });
        scope.spawn(|| {
            work(busy);
            is_over.store(true, Ordering::Release);
        });

        let mut longest = Duration::ZERO;
        // The loop makes at least one request, because short work can be over before this thread runs.
        loop {
            // Sleep between requests. A thread that never sleeps could be preempted while it holds the partition's
            // lock, and that delay would count as a pause.
            thread::sleep(Duration::from_micros(50));
            let started = Instant::now();
            let _ = asked.describe(b"probe").expect("the leader");
            longest = longest.max(started.elapsed());
            if is_over.load(Ordering::Acquire) {
                return longest;
            }
        }
    })
}
