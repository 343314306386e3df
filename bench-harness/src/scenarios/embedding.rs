//! Measures the overhead of `Store`. It compares transactions through `Store` with the same transactions on logs, a
//! syncer and a coordinator that are assembled directly from the low-level API ("hand-wired").
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::TransactionVersion::V2;
use redrive::coordinator::{
    Answer, Clock, CoordinatorError, Election, InitProducerIdRequest, LocalMarkers, PartitionSet,
    PendingAnswer, ProducerIdFile, Reply, Services, Shard, SystemClock, TransactionCoordinator,
    TransactionCoordinatorConfig,
};
use redrive::durability::{Durability, GroupCommit, Syncer};
use redrive::io::FileSystem;
use redrive::log::{LeaderRequest, Log, LogConfig};
use redrive::log_dir::{LedLog, LogManager, OpenOptions};
use redrive::producer_state::Isolation;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive::{Store, TopicConfig};

use crate::suite::{Bench, Benchmark, Outcome, Unit, alternate};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "embedding",
    "Store against hand-wired parts",
    "Transactions a second, each with a 100-byte record on two partitions and one thread per producer. The hand-wired \
     program uses the same logs, syncer and coordinator, but neither verifies transactions nor waits for visibility.",
    run,
);

const VALUE: [u8; 100] = [7; 100];

/// The settings of one comparison.
#[derive(Clone, Copy)]
struct Settings {
    durability: Durability,
    producers: usize,
    time: Duration,
}

fn run(b: &mut Bench) -> Outcome {
    let group = Durability::Group(GroupCommit::default());
    let time = Duration::from_millis(b.size(20, 400, 500));
    for (name, durability, producers) in [
        ("1 producer, durable", group, 1),
        ("64 producers, durable", group, 64),
        ("64 producers, page cache", Durability::PageCache, 64),
    ] {
        let settings = Settings { durability, producers, time };
        let store = format!("Store, {name}");
        let parts = format!("hand-wired, {name}");
        for round in b.rounds_within(0) {
            let (own, other) = alternate(
                round,
                || through_store(b.temp_dir()?.path(), settings),
                || hand_wired(b.temp_dir()?.path(), settings),
            );
            b.record(&store, Unit::PerSecond, own?);
            b.record(&parts, Unit::PerSecond, other?);
        }
        b.speedup(store, parts).required(0.9).goal(1.0);
    }
    b.note("Hand-wired producers retry CONCURRENT_TRANSACTIONS with a backoff of 50 µs to 2 ms; `Store` is notified.");
    Ok(())
}

/// Runs the transactions of each client on its own thread, checks that `log` has them all, and returns their rate.
/// `client` takes a transactional id, and returns a function that runs one transaction.
fn measure<C: FnMut() -> Outcome + Send>(
    settings: Settings,
    log: &Log,
    client: impl Fn(String) -> Outcome<C>,
) -> Outcome<f64> {
    let clients =
        (0..settings.producers).map(|number| client(format!("p-{number}"))).collect::<Outcome<Vec<_>>>()?;

    let started = Instant::now();
    let repeat = |mut client: C| -> Outcome<u32> {
        let mut count = 0;
        while count == 0 || started.elapsed() < settings.time {
            client()?;
            count += 1;
        }
        Ok(count)
    };
    let count = thread::scope(|scope| {
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(move || repeat(client))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a client panicked")?)
            .sum::<Outcome<u32>>()
    })?;

    // The time includes the last markers, for which a hand-wired producer does not wait. The last stable offset reaches
    // the end of the log once they are all written.
    while log.last_stable_offset() < log.log_end_offset() && started.elapsed() < Duration::from_secs(60) {
        log.update_high_watermark(log.log_end_offset())?;
        thread::yield_now();
    }
    let rate = f64::from(count) / started.elapsed().as_secs_f64();

    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    let mut found = 0;
    while records.next()?.is_some() {
        found += 1;
    }
    if found == count { Ok(rate) } else { Err(format!("{count} commits, but {found} records").into()) }
}

fn through_store(dir: &Path, settings: Settings) -> Outcome<f64> {
    let store = Store::options().durability(settings.durability).open(dir)?;
    let orders = &store.topic("orders", TopicConfig::partitions(2))?;
    measure(settings, orders.partition(0)?.log(), |id| {
        let producer = store.producer(&id)?;
        Ok(move || {
            let mut txn = producer.begin()?;
            (0..2).try_for_each(|partition| txn.send(orders, partition, &id, VALUE))?;
            Ok(txn.commit()?)
        })
    })
}

/// Builds the logs, the syncer and the coordinator from the low-level API, and returns their rate of transactions.
fn hand_wired(dir: &Path, settings: Settings) -> Outcome<f64> {
    let storage = Arc::new(FileSystem);
    let threads = NonZero::try_from(8_usize)?;
    let now_ms = SystemClock.now_ms();
    let options =
        OpenOptions { threads, config: &|_| LogConfig::default(), may_reset: false, now_ms, progress: None };
    let (root, _) = LogManager::open(storage.clone(), dir, &options)?;
    let syncer = Syncer::start(threads)?;
    let create = |topic: &str, partition| -> Outcome<Arc<Log>> {
        let log = root.create(&TopicPartition::new(topic, partition), None, LogConfig::default(), now_ms)?;
        log.set_durability(settings.durability, Some(syncer.clone()))?;
        log.set_write_coalescing(true);
        Ok(log)
    };

    let logs = [create("orders", 0)?, create("orders", 1)?];
    let led = logs.clone().map(|log| LedLog { log, leader_epoch: 0 });
    let markers = LocalMarkers::new(0, Arc::new(SystemClock), move |name: &TopicPartition| {
        Ok(led[name.partition as usize].clone())
    });

    let ids = ProducerIdFile::open(storage, &dir.join("producer-ids"), ProducerId(0))?;
    let config = TransactionCoordinatorConfig { partition_count: NonZero::<u32>::MIN, ..Default::default() };
    let coordinator = TransactionCoordinator::new(config, Services::new(Arc::new(markers), Arc::new(ids)));
    let state_log = create("__transaction_state", 0)?;
    coordinator.become_leader(Election::new(state_log, 0, config.partition_count)?)?;
    coordinator.load_next();

    thread::scope(|scope| {
        scope.spawn(|| coordinator.serve());
        let rate = measure(settings, &logs[0], |id| client(&coordinator, &logs, id.into_bytes()));
        coordinator.shut_down();
        rate
    })
}

/// Initializes a producer, and returns a function that runs one of its transactions.
fn client(
    coordinator: &TransactionCoordinator,
    logs: &[Arc<Log>],
    id: Vec<u8>,
) -> Outcome<impl FnMut() -> Outcome + Send> {
    let shard: Arc<Shard> = coordinator.shard("", Some(&id))?;
    let partitions = PartitionSet::from_iter([("orders", 0), ("orders", 1)]);
    let mut producer = call(|now_ms, reply| {
        shard.init_producer_id(&id, &InitProducerIdRequest::new(60_000), now_ms, reply)
    })?;
    Ok(move || {
        call(|now_ms, reply| shard.add_partitions(&id, producer, &partitions, V2, now_ms, reply))?;

        let timestamp = SystemClock.now_ms();
        let mut appends = Vec::new();
        for log in logs {
            let mut batch = BatchBuilder::new(Offset(0));
            batch.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
            batch.push(&NewRecord { timestamp, key: Some(&id), value: Some(&VALUE), headers: &[] })?;
            appends.extend(log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(0, timestamp))?);
        }

        appends.iter().try_for_each(|appended| appended.ticket.wait())?;
        let commit = true;
        producer = call(|now_ms, reply| shard.end_transaction(&id, producer, commit, V2, now_ms, reply))?;
        Ok(())
    })
}

/// Sends a request and waits for its answer. Repeats it while the previous transaction is still completing.
fn call(send: impl Fn(i64, Reply)) -> Answer {
    let mut backoff = Duration::from_micros(50);
    loop {
        let (reply, answer) = PendingAnswer::new();
        send(SystemClock.now_ms(), reply);
        match answer.wait() {
            Err(CoordinatorError::ConcurrentTransactions) => thread::sleep(backoff),
            answer => return answer,
        }
        backoff = (backoff * 2).min(Duration::from_millis(2));
    }
}
