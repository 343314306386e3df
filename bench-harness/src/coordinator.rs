//! Transaction coordinator throughput and latency.
//!
//! | row | measures |
//! |---|---|
//! | state change | one partition and thread, 1,000 ids appended together, no sync |
//! | durable commit | request to last synced record, for 1,000 concurrent clients with markers on five shared partitions; the next row counts the syncs |
//! | load window | election of 50 partitions until every id is served, on two threads; the baseline is a replay |
//! | longest pause | request latency while the partition's idle ids expire; the baseline expires another partition's |
//!
//! The last row runs three threads, so both its figure and its baseline include scheduling delay.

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
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{LedLog, LogRoot, MarkerError, OpenOptions};
use redrive::sync::{Durability, GroupCommit, Syncer};
use redrive::types::{ProducerId, TopicPartition};
use redrive_tools::generate::{Scenario, Spec, Volume, generate};

use crate::durable::syncs_in_turn;
use crate::error::BenchError;
use crate::facts::Facts;
use crate::store::{self, NOW_MS, Row, StoreResult, spread};

const V2: TransactionVersion = TransactionVersion::V2;
const CLIENTS: usize = 1000;
/// Partitions on which every transaction has data.
const SHARED: i32 = 5;
const PARTITIONS: NonZero<u32> = NonZero::new(50).unwrap();

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorSize {
    /// Rounds.
    pub repeats: NonZero<u32>,
    /// Transactions per id. Each client makes a hundredth as many durable commits.
    pub transactions: u32,
    /// Ids to load, over 50 partitions.
    pub ids: u64,
    /// Ids to expire, in one partition.
    pub idle_ids: u64,
}

struct Counter(AtomicI64);

impl ProducerIds for Counter {
    fn next(&self) -> Option<ProducerId> {
        Some(ProducerId(self.0.fetch_add(1, Ordering::Relaxed)))
    }
}

fn counter() -> Arc<Counter> {
    Arc::new(Counter(AtomicI64::new(1 << 40)))
}

fn request() -> InitProducerIdRequest {
    InitProducerIdRequest::new(60_000)
}

/// Runs the benchmark in a temporary directory under `dir`.
///
/// # Errors
/// [`BenchError`] if the directory is not writable.
///
/// # Panics
/// If the coordinator returns an unexpected result.
pub fn run(dir: &Path, size: &CoordinatorSize) -> Result<StoreResult, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let mut rows = [
        Row::new("state change, one partition, page cache", ""),
        Row::new("durable commit, 1,000 clients", "sync latency"),
        Row::new("fdatasyncs per 1,000 commits", ""),
        Row::new("load window, 50 partitions, per id", "a load of the directory"),
        Row::new("longest pause during id expiry", "expiry in another partition"),
    ];
    let loaded = folder.path().join("loaded");
    generated(&loaded, size.ids, PARTITIONS);
    for round in 0..size.repeats.get() {
        let place = folder.path().join(round.to_string());
        std::fs::create_dir(&place).map_err(BenchError::io("create", &place))?;
        rows[0].nanos.push(state_changes(&place, size.transactions));
        let syncs = syncs_in_turn(&place, 1, Duration::from_millis(300))?;
        let [commit, syncs_for_1000] =
            durable_commits(&place.join("durable"), size.transactions.div_ceil(100));
        rows[1].nanos.push(commit);
        rows[2].nanos.push(syncs_for_1000);
        rows[1].limit_nanos.push(spread(syncs.iter().map(|sync| sync.as_nanos() as f64))[1]);
        let [own, limit] = windows(&loaded, size.ids);
        rows[3].nanos.push(own);
        rows[3].limit_nanos.push(limit);
        let idle = ["idle", "others"].map(|name| place.join(name));
        idle.iter().for_each(|idle| generated(idle, size.idle_ids, NonZero::<u32>::MIN));
        let [own, limit] = removal([&idle[0], &idle[1]], size.idle_ids);
        rows[4].nanos.push(own);
        rows[4].limit_nanos.push(limit);
        std::fs::remove_dir_all(&place).map_err(BenchError::io("remove", &place))?;
    }
    Ok(StoreResult { facts: Facts::here(dir), rows: rows.to_vec() })
}

/// Every id once, as a cleaner leaves them.
fn generated(place: &Path, ids: u64, partitions: NonZero<u32>) {
    let mut spec = Spec::new(Scenario::Distinct, 1, NOW_MS);
    (spec.volume, spec.partitions) = (Volume::Ids(ids), partitions);
    generate(&spec, place, &mut ()).expect("a log directory");
}

fn root(place: &Path) -> LogRoot {
    let config = |_: &TopicPartition| LogConfig::default();
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &config,
        may_reset: false,
        now_ms: NOW_MS,
        progress: None,
    };
    LogRoot::open(Arc::new(FileSystem), place, &options).expect("a root").0
}

fn shard(log: &Arc<Log>, place: &Path) -> Shard {
    let loaded = redrive::replay(place).expect("a log directory").run().expect("a load");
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

fn accepted() -> Reply {
    Box::new(|answer: Answer| _ = answer.expect("it is accepted"))
}

/// Nanoseconds of a change of one id's state: three for each transaction.
fn state_changes(place: &Path, transactions: u32) -> f64 {
    let log = Arc::new(store::open(place, "__transaction_state-0", true));
    let shard = shard(&log, place);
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
            shard.end_transaction(id, *producer, true, V2, NOW_MS, accepted());
            producer.producer_epoch += 1;
        }
        append(&shard);
        for decided in shard.take_decided(usize::MAX) {
            shard.markers_written(&decided, &decided.partitions, NOW_MS);
        }
        append(&shard);
    }
    let changes = 3 * CLIENTS as u64 * u64::from(transactions);
    let nanos = started.elapsed().as_nanos() as f64 / changes as f64;
    assert_eq!(log.log_end_offset().0 as u64, CLIENTS as u64 + changes);
    nanos
}

/// Nanoseconds of a commit, and how many `fdatasync`s there were for a thousand.
fn durable_commits(place: &Path, rounds: u32) -> [f64; 2] {
    let (root, syncer) = (root(place), Syncer::start(const { NonZero::new(8).unwrap() }).expect("threads"));
    let open = |topic: &str, number| {
        let log = root.create(&TopicPartition::new(topic, number), None, LogConfig::default(), NOW_MS);
        let log = log.expect("a log");
        log.set_durability(Durability::Group(GroupCommit::default()), Some(Arc::clone(&syncer)))
            .expect("a mode");
        log
    };
    let state = open("__transaction_state", 0);
    let data: Vec<_> = (0..SHARED).map(|number| open("orders", number)).collect();
    let logs = [&[Arc::clone(&state)], &data[..]].concat();
    let syncs = || logs.iter().map(|log| log.syncs()).sum::<u64>();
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
        .become_leader(Election::new(Arc::clone(&state), 0, one).expect("a root"))
        .expect("an election");
    coordinator.load_next();
    let shard = coordinator.shard("", Some(b"x")).expect("it is served");
    let partitions: PartitionSet = (0..SHARED).map(|number| ("orders", number)).collect();
    let ids: Vec<String> = (0..CLIENTS).map(|id| format!("billing-{id:028}")).collect();
    let left = Arc::new(AtomicUsize::new(0));
    let all = |records: i64, ask: &mut dyn FnMut(&[u8], usize, Reply)| {
        let end = state.log_end_offset().0 + records * CLIENTS as i64;
        left.store(CLIENTS, Ordering::Release);
        let started = Instant::now();
        for (number, id) in ids.iter().enumerate() {
            let left = Arc::clone(&left);
            let reply = Box::new(move |answer: Answer| {
                answer.expect("it is accepted");
                left.fetch_sub(1, Ordering::AcqRel);
            });
            ask(id.as_bytes(), number, reply);
        }
        while left.load(Ordering::Acquire) > 0 || state.high_watermark().0 < end {
            thread::sleep(Duration::from_micros(20));
        }
        started.elapsed()
    };
    let (mut commits, mut synced) = (Duration::ZERO, 0);
    thread::scope(|scope| {
        scope.spawn(|| coordinator.serve());
        all(1, &mut |id, _, reply| shard.init_producer_id(id, &request(), NOW_MS, reply));
        for _ in 0..rounds {
            let producers: Vec<ProducerIdAndEpoch> = ids
                .iter()
                .map(|id| shard.describe(id.as_bytes()).expect("the leader").expect("it was made").producer())
                .collect();
            all(1, &mut |id, number, reply| {
                shard.add_partitions(id, producers[number], &partitions, V2, NOW_MS, reply);
            });
            let before = syncs();
            commits += all(2, &mut |id, number, reply| {
                shard.end_transaction(id, producers[number], true, V2, NOW_MS, reply);
            });
            // The last records are in the log, and about to be acknowledged.
            while ids.iter().any(|id| {
                let known = shard.describe(id.as_bytes()).expect("the leader").expect("it was made");
                known.pending_state().is_some()
            }) {
                thread::yield_now();
            }
            synced += syncs() - before;
        }
        coordinator.shut_down();
    });
    let count = f64::from(rounds) * CLIENTS as f64;
    [commits.as_nanos() as f64 / count, synced as f64 * 1000.0 / count]
}

/// Returns nanoseconds per id for the load window and for a replay.
fn windows(place: &Path, ids: u64) -> [f64; 2] {
    let replay = redrive::replay(place).expect("a log directory");
    let loaded = replay.run().expect("a load");
    let limit = loaded.elapsed;
    // Some have a tombstone.
    assert!(loaded.maps().map(|map| map.len() as u64).sum::<u64>() >= ids * 9 / 10);
    drop(loaded);
    let root = root(place);
    let services = Services::new(Arc::new(LocalMarkers::new(0, Arc::new(SystemClock), nobody)), counter());
    let coordinator = TransactionCoordinator::new(TransactionCoordinatorConfig::default(), services);
    for log in root.logs() {
        let mut election = Election::new(log, 0, PARTITIONS).expect("a root");
        // Partitions side by side instead.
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
    // Threads go on then with what others left half ended.
    let own = coordinator.states().windows().elected.max().expect("loads");
    [own, limit].map(|time| time.as_nanos() as f64 / ids as f64)
}

fn nobody(_: &TopicPartition) -> Result<LedLog, MarkerError> {
    Err(MarkerError::NotLeaderOrFollower)
}

/// Returns the maximum request latency in nanoseconds during expiry in the same partition, and in another.
fn removal(places: [&Path; 2], ids: u64) -> [f64; 2] {
    let roots = places.map(root);
    let logs = roots.each_ref().map(|root| root.logs().remove(0));
    let [own, other] = [0, 1].map(|number| shard(&logs[number], places[number]));
    own.init_producer_id(b"probe", &request(), NOW_MS, accepted());
    append(&own);
    let beside = longest_pause(&own, &other, ids);
    [longest_pause(&own, &own, ids), beside].map(|pause| pause.as_nanos() as f64)
}

fn longest_pause(asked: &Shard, removed: &Shard, ids: u64) -> Duration {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        // As a coordinator does that serves.
        scope.spawn(|| {
            while !is_over.load(Ordering::Acquire) {
                append(removed);
                thread::sleep(Duration::from_micros(200));
            }
        });
        scope.spawn(|| {
            let later = NOW_MS + i64::from(CoordinatorConfig::default().transactional_id_expiration_ms);
            let count = removed.remove_expired(later).expect("tombstones");
            assert!(count as u64 >= ids * 9 / 10, "{count} of {ids} were removed");
            is_over.store(true, Ordering::Release);
        });
        let mut longest = Duration::ZERO;
        while !is_over.load(Ordering::Acquire) {
            // Else it would use up its time on the processor with the partition locked, and wait for itself.
            thread::sleep(Duration::from_micros(50));
            let started = Instant::now();
            let _ = asked.describe(b"probe").expect("the leader");
            longest = longest.max(started.elapsed());
        }
        longest
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_run_has_every_row() {
        let dir = tempfile::tempdir().expect("a folder");
        let size =
            CoordinatorSize { repeats: NonZero::new(2).unwrap(), transactions: 3, ids: 5000, idle_ids: 5000 };
        let result = run(dir.path(), &size).expect("a run");
        assert_eq!(result.rows.len(), 5);
        for row in &result.rows {
            assert!(row.nanos.len() == 2 && row.nanos.iter().all(|nanos| *nanos > 0.0), "{row:?}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).expect("a folder").count(), 0);
    }
}
