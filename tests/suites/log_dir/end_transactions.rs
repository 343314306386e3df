//! Transactions that end on many partitions at once: who gets which answer, when that is durable, and that no crash leaves a
//! transaction ended by halves that was said to have ended.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::{Arc, mpsc};

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::io::{CrashFault, CrashStorage, Storage};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{
    EndedResult, EndedTransaction, LedLog, LogRoot, MarkerError, OpenOptions, end_transactions,
};
use redrive::producer_state::Isolation;
use redrive::sync::{Durability, GroupCommit, Syncer};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::log::{NOW, produced, request, transactional};
use redrive_tests::logs::Rng;

const PARTITIONS: i32 = 4;

fn partition(number: i32) -> TopicPartition {
    TopicPartition::new("t", number)
}

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 2000,
        segment_index_bytes: 4096,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

struct Broker {
    root: LogRoot,
    syncer: Arc<Syncer>,
}

impl Broker {
    fn open(storage: &CrashStorage, durability: Durability) -> Self {
        Self::try_open(storage, durability).expect("a root")
    }

    fn try_open(storage: &CrashStorage, durability: Durability) -> Result<Self, redrive::Error> {
        let options = OpenOptions {
            threads: NonZero::<usize>::MIN,
            config: &|_| config(),
            may_reset: false,
            now_ms: NOW,
            progress: None,
        };
        let (root, _) = LogRoot::open(Arc::new(storage.clone()), Path::new("/d"), &options)?;
        let syncer = Syncer::without_threads();
        for number in 0..PARTITIONS {
            let log = root.create(&partition(number), None, config(), NOW)?;
            log.set_durability(durability, Some(Arc::clone(&syncer)))?;
        }
        Ok(Self { root, syncer })
    }

    fn log(&self, number: i32) -> Arc<Log> {
        self.root.log(&partition(number)).expect("a log")
    }

    /// A batch of a transaction on each of these partitions; false if one cannot be written to.
    fn write(&self, producer_id: i64, sequence: i32, partitions: &[i32]) -> bool {
        partitions.iter().all(|number| {
            let batch = transactional(produced(0, 1, producer_id, 0, sequence));
            self.log(*number).append_as_leader(&mut batch.encode(), &request(0, NOW)).is_ok()
        })
    }

    fn end(&self, transactions: &[EndedTransaction]) -> Vec<EndedResult> {
        let lead = |partition: &TopicPartition| match self.root.log(partition) {
            Some(log) => Ok(LedLog { log, leader_epoch: 0 }),
            None if partition.topic == "__consumer_offsets" => Err(MarkerError::GroupCoordinatorNotReady),
            None => Err(MarkerError::UnknownTopicOrPartition),
        };
        end_transactions(transactions, NOW, lead, |_, _| {})
    }
}

fn ended(producer_id: i64, committed: bool, partitions: impl IntoIterator<Item = i32>) -> EndedTransaction {
    EndedTransaction {
        marker: TransactionMarker {
            producer_id: ProducerId(producer_id),
            producer_epoch: 0,
            end: EndTransactionMarker { committed, coordinator_epoch: 0 },
        },
        transaction_version: 0,
        partitions: partitions.into_iter().map(partition).collect(),
    }
}

fn storage(seed: u64) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new("/d")).expect("a folder");
    storage.sync_directory(Path::new("/")).expect("synced");
    storage.kill();
    storage
}

#[test]
fn every_partition_answers_for_itself() {
    let broker = Broker::open(&storage(0), Durability::PageCache);
    assert!(broker.write(7, 0, &[0, 1]) && broker.write(8, 0, &[1]));
    let mut first = ended(7, false, [0, 1]);
    first.partitions.extend([TopicPartition::new("gone", 0), TopicPartition::new("__consumer_offsets", 3)]);
    let mut told = Vec::new();
    let lead = |partition: &TopicPartition| match broker.root.log(partition) {
        Some(log) => Ok(LedLog { log, leader_epoch: 0 }),
        None if partition.topic == "__consumer_offsets" => Err(MarkerError::GroupCoordinatorNotReady),
        None => Err(MarkerError::UnknownTopicOrPartition),
    };
    let transactions = [first, ended(8, true, [1]), ended(9, true, [])];
    let results = end_transactions(&transactions, NOW, lead, |partition, written| {
        told.push((partition.partition, written.marker.producer_id.0, written.offset.0));
    });
    let names: Vec<Vec<Result<i64, &str>>> = results
        .iter()
        .map(|result| {
            let names = result.partitions.iter().map(|one| one.as_ref().map(|offset| offset.0));
            names.map(|one| one.map_err(MarkerError::error_name)).collect()
        })
        .collect();
    let refused = [Err("UNKNOWN_TOPIC_OR_PARTITION"), Err("NOT_LEADER_OR_FOLLOWER")];
    assert_eq!(names, [vec![Ok(1), Ok(2), refused[0], refused[1]], vec![Ok(3)], vec![]]);
    told.sort_unstable();
    assert_eq!(told, [(0, 7, 1), (1, 7, 2), (1, 8, 3)]);
    assert!(results.iter().all(|result| matches!(result.ticket.status(), Some(Ok(())))));
    for (number, expected) in [(0, 0), (1, 1)] {
        let log = broker.log(number);
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let mut records = log.records(Offset(0), Isolation::ReadCommitted);
        let mut found = 0;
        while records.next().expect("a record").is_some() {
            found += 1;
        }
        assert_eq!((found, log.last_stable_offset()), (expected, log.log_end_offset()));
    }
}

#[test]
fn a_ticket_is_done_with_the_last_of_its_markers() {
    let broker = Broker::open(&storage(0), Durability::OnFlush);
    assert!(broker.write(7, 0, &[0, 1]) && broker.write(8, 0, &[1]));
    let mut results = broker.end(&[ended(7, true, [0, 1]), ended(8, true, [1])]).into_iter();
    let (first, second) = (results.next().expect("a result"), results.next().expect("a result"));
    assert!(first.ticket.status().is_none() && second.ticket.status().is_none());
    let (tell, told) = mpsc::channel();
    first.ticket.on_done(move |result| tell.send(result.is_ok()).expect("somebody listens"));
    broker.log(1).sync().expect("synced");
    assert!(matches!(second.ticket.status(), Some(Ok(()))));
    assert!(told.try_recv().is_err(), "one is not on the device");
    broker.log(0).sync().expect("synced");
    assert_eq!(told.recv(), Ok(true));
    second.ticket.wait().expect("done");
    // Taken out of use before that, it fails.
    let [last] = &broker.end(&[ended(9, true, [0, 2])])[..] else { panic!("one result") };
    broker.log(0).truncate_to(Offset(0), NOW).expect("cut");
    assert!(matches!(last.ticket.status(), Some(Err(_))));
}

/// What a reader sees of each producer on each partition: records that are committed, and up to where.
fn seen(broker: &Broker) -> BTreeMap<i32, (Vec<(i64, i64)>, bool)> {
    let look = |number| {
        let log = broker.log(number);
        log.sync().expect("synced");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let mut records = log.records(Offset(0), Isolation::ReadCommitted);
        let mut found = Vec::new();
        while let Some(record) = records.next().expect("a record") {
            found.push((record.batch.producer_id().0, record.offset.0));
        }
        (number, (found, log.ongoing_transactions().is_empty()))
    };
    (0..PARTITIONS).map(look).collect()
}

/// A crash at every change while transactions end. Those whose ticket was done have ended everywhere, with their outcome;
/// then all markers are sent again, and readers see the same.
#[test]
fn no_transaction_that_ended_is_ended_by_halves() {
    let (mut crashes, mut promised) = (0, 0);
    let modes = [Durability::EachAppend, Durability::Group(GroupCommit::default()), Durability::OnFlush];
    for seed in 0..6 {
        for (number, durability) in modes.into_iter().enumerate() {
            for at in 0.. {
                let (rng, storage) = (&mut Rng::new(seed), storage(seed));
                let broker = Broker::open(&storage, durability);
                let before = storage.operations();
                storage.set_fault(before + at, CrashFault::Stop);
                let (mut done, mut sent) = (Vec::new(), Vec::new());
                for round in 0..4 {
                    let transactions: Vec<_> = (0..3)
                        .map(|producer| {
                            let chosen = 1 + rng.below((1 << PARTITIONS) - 1);
                            let partitions = (0..PARTITIONS).filter(move |number| chosen >> number & 1 == 1);
                            ended(producer + 10 * round, rng.once_in(2), partitions)
                        })
                        .collect();
                    sent.extend(transactions.clone());
                    let is_written = transactions.iter().all(|one| {
                        let partitions: Vec<i32> = one.partitions.iter().map(|one| one.partition).collect();
                        broker.write(one.marker.producer_id.0, 0, &partitions)
                    });
                    if !is_written {
                        break;
                    }
                    let results = broker.end(&transactions);
                    if durability == Durability::OnFlush {
                        (0..PARTITIONS).for_each(|number| drop(broker.log(number).sync()));
                    }
                    broker.syncer.sync_waiting();
                    for (transaction, result) in transactions.iter().zip(&results) {
                        let is_accepted = result.partitions.iter().all(Result::is_ok);
                        if is_accepted && matches!(result.ticket.status(), Some(Ok(()))) {
                            done.push(transaction.clone());
                        }
                    }
                }
                let is_through = storage.operations() <= before + at;
                drop(broker);
                storage.power_loss(seed << 32 | (at as u64) << 8 | number as u64);
                storage.clear_fault();
                let broker = Broker::open(&storage, durability);
                for transaction in &done {
                    for partition in &transaction.partitions {
                        let log = broker.root.log(partition).expect("a log");
                        let producer_id = transaction.marker.producer_id;
                        let open = log.ongoing_transactions();
                        assert!(
                            open.iter().all(|one| one.producer_id != producer_id),
                            "{seed} {at}: {open:?}"
                        );
                        assert!(log.producer_state().entry(producer_id).is_some(), "{seed} {at}");
                    }
                }
                let first = broker.end(&sent);
                assert!(first.iter().all(|result| result.partitions.iter().all(Result::is_ok)));
                let before = seen(&broker);
                for transaction in &done {
                    let EndedTransaction { marker, partitions, .. } = transaction;
                    for partition in partitions {
                        let (records, _) = &before[&partition.partition];
                        let is_seen = records.iter().any(|(producer, _)| *producer == marker.producer_id.0);
                        assert_eq!(is_seen, marker.end.committed, "{seed} {at} {partition}: {transaction:?}");
                    }
                }
                assert!(before.values().all(|(_, has_ended)| *has_ended));
                broker.end(&sent);
                assert_eq!(seen(&broker), before, "sent again");
                (crashes, promised) = (crashes + 1, promised + done.len());
                if is_through {
                    break;
                }
            }
        }
    }
    assert!(crashes > 500 && promised > 1000, "{crashes} crashes, {promised} transactions");
}
