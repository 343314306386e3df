//! A minimal in-process broker. Clients run transactions across coordinator elections, and the example checks that
//! consumers see every committed record and no aborted one.
//!
//! `cargo run --example broker`

use std::error::Error;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::{
    Answer, Clock, CoordinatorError, Election, InitProducerIdRequest, LocalMarkers, PartitionSet,
    PendingAnswer, ProducerIdFile, Reply, Services, Shard, SystemClock, TransactionCoordinator,
    TransactionCoordinatorConfig, TransactionVersion,
};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, LeaderRequest, Log, LogConfig};
use redrive::log_dir::{LedLog, LogRoot, MarkerError, OpenOptions};
use redrive::producer_state::Isolation;
use redrive::types::{Offset, ProducerId, TopicPartition};

const CLIENTS: usize = 8;
const TRANSACTIONS: usize = 50;
const ORDERS: i32 = 3;
const COORDINATORS: NonZero<u32> = NonZero::new(4).unwrap();
const V2: TransactionVersion = TransactionVersion::V2;

struct Broker {
    root: LogRoot,
    coordinator: TransactionCoordinator,
}

impl Broker {
    fn start(path: &Path) -> Result<Self, Box<dyn Error>> {
        let (storage, now_ms) = (Arc::new(FileSystem), SystemClock.now_ms());
        let threads = NonZero::<usize>::MIN;
        let config = |partition: &TopicPartition| match &*partition.topic {
            // Transaction state is compacted. The default policy, `delete`, is for data that may expire.
            "__transaction_state" => LogConfig {
                cleanup_policy: CleanupPolicy::COMPACT,
                segment_bytes: 100 << 20,
                ..LogConfig::default()
            },
            _ => LogConfig::default(),
        };
        let options = OpenOptions { threads, config: &config, may_reset: false, now_ms, progress: None };
        let (root, _) = LogRoot::open(storage.clone(), path, &options)?;
        for (topic, count) in [("orders", ORDERS), ("__transaction_state", COORDINATORS.get() as i32)] {
            for partition in 0..count {
                let partition = TopicPartition::new(topic, partition);
                root.create(&partition, None, config(&partition), now_ms)?;
            }
        }
        let logs = root.logs();
        let lead = move |partition: &TopicPartition| {
            let log = logs.iter().find(|log| log.topic_partition() == partition);
            let log = log.ok_or(MarkerError::UnknownTopicOrPartition)?;
            Ok(LedLog { log: Arc::clone(log), leader_epoch: 0 })
        };
        let markers = Arc::new(LocalMarkers::new(0, Arc::new(SystemClock), lead));
        let ids = Arc::new(ProducerIdFile::open(storage, &path.join("producer-ids"), ProducerId(0))?);
        let config = TransactionCoordinatorConfig {
            partition_count: COORDINATORS,
            ..TransactionCoordinatorConfig::default()
        };
        Ok(Self { root, coordinator: TransactionCoordinator::new(config, Services::new(markers, ids)) })
    }

    fn log(&self, topic: &str, partition: i32) -> Result<Arc<Log>, Box<dyn Error>> {
        self.root.log(&TopicPartition::new(topic, partition)).ok_or_else(|| "no such partition".into())
    }

    fn elect(&self, epoch: i32) -> Result<(), Box<dyn Error>> {
        for partition in 0..COORDINATORS.get() as i32 {
            let log = self.log("__transaction_state", partition)?;
            self.coordinator.become_leader(Election::new(log, epoch, COORDINATORS)?)?;
        }
        Ok(())
    }

    /// Sends a request and retries on retriable errors, as a client does.
    fn ask(&self, id: &str, ask: impl Fn(&Shard, Reply)) -> Answer {
        loop {
            let (reply, answer) = PendingAnswer::new();
            // Wait while the partition loads.
            let answer = self.coordinator.hold("client", Some(id.as_bytes())).wait().and_then(|shard| {
                ask(&shard, reply);
                answer.wait()
            });
            match answer {
                Err(
                    CoordinatorError::ConcurrentTransactions
                    | CoordinatorError::CoordinatorLoadInProgress
                    | CoordinatorError::CoordinatorNotAvailable
                    | CoordinatorError::NotCoordinator,
                ) => thread::sleep(Duration::from_millis(1)),
                answer => return answer,
            }
        }
    }

    /// Every fifth transaction is aborted.
    fn client(&self, number: usize) -> Result<Duration, Box<dyn Error>> {
        let id = format!("billing-{number}");
        let request = InitProducerIdRequest::new(60_000);
        let now_ms = || SystemClock.now_ms();
        let mut longest = Duration::ZERO;
        let mut producer =
            self.ask(&id, |shard, reply| shard.init_producer_id(id.as_bytes(), &request, now_ms(), reply))?;
        for transaction in 0..TRANSACTIONS {
            let begin = Instant::now();
            let partitions: PartitionSet = (0..ORDERS).map(|partition| ("orders", partition)).collect();
            self.ask(&id, |shard, reply| {
                shard.add_partitions(id.as_bytes(), producer, &partitions, V2, now_ms(), reply);
            })?;
            let committed = transaction % 5 != 4;
            for partition in 0..ORDERS {
                let value = format!("{id} {transaction} {committed}");
                let mut builder = BatchBuilder::new(Offset(0));
                builder.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
                let value = Some(value.as_bytes());
                builder.push(&NewRecord { timestamp: now_ms(), key: None, value, headers: &[] })?;
                let request = LeaderRequest::new(0, now_ms());
                self.log("orders", partition)?.append_as_leader(&mut builder.build()?, &request)?;
            }
            // The response carries the epoch for the next transaction.
            producer = self.ask(&id, |shard, reply| {
                shard.end_transaction(id.as_bytes(), producer, committed, V2, now_ms(), reply);
            })?;
            longest = longest.max(begin.elapsed());
        }
        Ok(longest)
    }

    /// Returns the values that a `read_committed` consumer sees.
    fn committed(&self, partition: i32) -> Result<Vec<String>, Box<dyn Error>> {
        let log = self.log("orders", partition)?;
        log.update_high_watermark(log.log_end_offset())?;
        let mut records = log.records(Offset(0), Isolation::ReadCommitted);
        let mut values = Vec::new();
        while let Some(record) = records.next()? {
            values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
        }
        Ok(values)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let folder = std::env::temp_dir().join(format!("redrive-broker-{}", std::process::id()));
    let broker = Broker::start(&folder)?;
    broker.elect(0)?;
    thread::scope(|scope| -> Result<(), Box<dyn Error>> {
        let coordinator = &broker.coordinator;
        let threads = [scope.spawn(|| coordinator.serve()), scope.spawn(|| coordinator.work())];
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let broker = &broker;
                scope.spawn(move || broker.client(number).map_err(|error| error.to_string()))
            })
            .collect();
        for epoch in 1..4 {
            thread::sleep(Duration::from_millis(20));
            broker.elect(epoch)?;
            println!("another coordinator took over, epoch {epoch}");
        }
        for (number, client) in clients.into_iter().enumerate() {
            let longest = client.join().map_err(|_| "a client panicked")??;
            println!("billing-{number}: {TRANSACTIONS} transactions, the longest took {longest:.1?}");
        }
        // Wait for the last markers.
        while coordinator.markers().stats().in_flight > 0 || broker.has_open_transactions()? {
            thread::sleep(Duration::from_millis(1));
        }
        coordinator.shut_down();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a thread panicked".into()))
    })?;
    for partition in 0..ORDERS {
        let values = broker.committed(partition)?;
        assert!(values.iter().all(|value| value.ends_with("true")), "an aborted record is visible");
        assert_eq!(values.len(), CLIENTS * (TRANSACTIONS - TRANSACTIONS / 5));
        println!("orders-{partition}: {} committed records, none that was aborted", values.len());
    }
    let windows = broker.coordinator.states().windows();
    println!(
        "{} loads, the longest took {:.1?}",
        windows.elected.count(),
        windows.elected.max().unwrap_or_default()
    );
    std::fs::remove_dir_all(&folder)?;
    Ok(())
}

impl Broker {
    fn has_open_transactions(&self) -> Result<bool, Box<dyn Error>> {
        for partition in 0..ORDERS {
            if !self.log("orders", partition)?.ongoing_transactions().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
