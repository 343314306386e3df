//! Markers for many partitions at once: per-partition results, durability tickets and crashes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::time::Duration;

use redrive::durability::{Durability, GroupCommit};
use redrive::log::{Log, LogConfig, MarkerRequest};
use redrive::log_dir::{EndedResult, EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::producer_state::Isolation;
use redrive::testing::CrashStorage;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::faults::{POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::handle::{ManualLogs, options};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{Fixture, NOW, every_batch, request, transactional};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;
use redrive_tests::workload::consumed;

use super::support::partition;
use crate::support::{ABORT, COMMIT, from_producer};

const PARTITIONS: i32 = 4;

fn config() -> LogConfig {
    LogConfig { segment_bytes: 2000, index_interval_bytes: 4096, ..every_batch() }
}

struct Broker {
    logs: ManualLogs,
}

impl Broker {
    fn open(storage: &CrashStorage, durability: Durability) -> Self {
        let options = options(Arc::new(storage.clone()), config()).durability(durability);
        let logs = ManualLogs::open("/d", options).expect("a log directory");
        for name in (0..PARTITIONS).map(partition) {
            logs.log(&name.topic, name.partition).expect("a log");
        }
        Self { logs }
    }

    /// Unlike `Logs::log`, this neither creates a log nor reopens one.
    fn find(&self, name: &TopicPartition) -> Option<Arc<Log>> {
        self.logs.all().into_iter().find(|log| log.topic_partition() == name)
    }

    fn log(&self, number: i32) -> Arc<Log> {
        self.find(&partition(number)).expect("a log")
    }

    /// Appends a transactional batch to each partition. Returns false if an append fails.
    fn write(&self, producer_id: i64, sequence: i32, partitions: &[i32]) -> bool {
        partitions.iter().all(|number| {
            let batch = transactional(from_producer(producer_id).sequence(sequence).batch());
            self.log(*number).append_as_leader(&mut batch.encode(), &request(0, NOW)).is_ok()
        })
    }

    fn lead(&self, partition: &TopicPartition) -> Result<LedLog, MarkerError> {
        match self.find(partition) {
            Some(log) => Ok(LedLog { log, leader_epoch: 0 }),
            None if partition.topic == "__consumer_offsets" => Err(MarkerError::GroupCoordinatorNotReady),
            None => Err(MarkerError::UnknownTopicOrPartition),
        }
    }

    fn end(&self, transactions: &[EndedTransaction]) -> Vec<EndedResult> {
        end_transactions(transactions, NOW, |partition: &TopicPartition| self.lead(partition), |_, _| {})
    }
}

fn ended(producer_id: i64, committed: bool, partitions: impl IntoIterator<Item = i32>) -> EndedTransaction {
    let MarkerRequest { marker, transaction_version } =
        MarkerRequest::new(ProducerId(producer_id), 0, committed);
    EndedTransaction {
        marker,
        transaction_version,
        partitions: partitions.into_iter().map(partition).collect(),
    }
}

#[test]
fn each_partition_gets_its_own_result() {
    let broker = Broker::open(&disk_with("/d", 0), Durability::PageCache);
    assert!(broker.write(7, 0, &[0, 1]));
    assert!(broker.write(8, 0, &[1]));
    let mut first = ended(7, ABORT, [0, 1]);
    first.partitions.insert(1, TopicPartition::new("gone", 0));
    first.partitions.push(TopicPartition::new("__consumer_offsets", 3));

    let mut written_markers = Vec::new();
    let lead = |partition: &TopicPartition| broker.lead(partition);
    let transactions = [first, ended(8, COMMIT, [1]), ended(9, COMMIT, [])];
    let results = end_transactions(&transactions, NOW, lead, |partition, written| {
        written_markers.push((partition.partition, written.marker.producer_id.0, written.offset.0));
    });

    let names: Vec<Vec<Result<i64, &str>>> = results
        .iter()
        .map(|result| {
            let names = result.partitions.iter().map(|one| one.as_ref().map(|offset| offset.0));
            names.map(|one| one.map_err(MarkerError::error_name)).collect()
        })
        .collect();
    let refused = [Err("UNKNOWN_TOPIC_OR_PARTITION"), Err("NOT_LEADER_OR_FOLLOWER")];
    assert_eq!(names, [vec![Ok(1), refused[0], Ok(2), refused[1]], vec![Ok(3)], vec![]]);

    // The callback saw the partition, producer id and offset of each marker.
    written_markers.sort_unstable();
    assert_eq!(written_markers, [(0, 7, 1), (1, 7, 2), (1, 8, 3)]);
    assert!(results.iter().all(|result| matches!(result.ticket.status(), Some(Ok(())))));

    // Only producer 8 has committed, with one record in partition 1.
    for (number, expected) in [(0, 0), (1, 1)] {
        let log = broker.log(number);
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert_eq!(consumed(&mut log.records(Offset(0), Isolation::ReadCommitted)).len(), expected);
        assert_eq!(log.last_stable_offset(), log.log_end_offset());
    }
}

#[test]
fn a_ticket_completes_when_its_last_marker_is_durable() {
    let broker = Broker::open(&disk_with("/d", 0), Durability::OnFlush);
    assert!(broker.write(7, 0, &[0, 1]));
    assert!(broker.write(8, 0, &[1]));
    let mut results = broker.end(&[ended(7, COMMIT, [0, 1]), ended(8, COMMIT, [1])]).into_iter();
    let first = results.next().expect("a result");
    let second = results.next().expect("a result");
    assert!(first.ticket.status().is_none());
    assert!(second.ticket.status().is_none());

    let (sender, notified) = mpsc::channel();
    first.ticket.on_done(move |result| sender.send(result.is_ok()).expect("a receiver"));
    broker.log(1).sync().expect("synced");
    assert!(matches!(second.ticket.status(), Some(Ok(()))));
    assert!(notified.try_recv().is_err(), "one marker is not durable yet");

    broker.log(0).sync().expect("synced");
    assert_eq!(notified.recv(), Ok(true));
    second.ticket.wait().expect("done");

    // Truncating a marker before it is durable fails the ticket.
    let [last] = &broker.end(&[ended(9, COMMIT, [0, 2])])[..] else { panic!("one result") };
    broker.log(0).truncate_to(Offset(0), NOW).expect("truncated");
    assert!(matches!(last.ticket.status(), Some(Err(_))));
}

/// A partition as a `read_committed` consumer sees it.
#[derive(Debug, PartialEq)]
struct Observed {
    /// The producer id and offset of each record.
    committed: Vec<(i64, i64)>,
    has_open_transaction: bool,
}

fn observed(broker: &Broker) -> BTreeMap<i32, Observed> {
    let observe = |number| {
        let log = broker.log(number);
        log.sync().expect("synced");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let mut records = log.records(Offset(0), Isolation::ReadCommitted);
        let mut found = Vec::new();
        while let Some(record) = records.next().expect("a record") {
            found.push((record.batch.producer_id().0, record.offset.0));
        }
        (number, Observed { committed: found, has_open_transaction: !log.ongoing_transactions().is_empty() })
    };
    (0..PARTITIONS).map(observe).collect()
}

/// A transaction with a random outcome, on a random set of at least one partition.
fn random_transaction(rng: &mut Rng, producer_id: i64) -> EndedTransaction {
    let partition_bits = 1 + rng.below((1 << PARTITIONS) - 1);
    let partitions = (0..PARTITIONS).filter(|number| partition_bits >> number & 1 == 1);
    ended(producer_id, rng.once_in(2), partitions)
}

#[derive(Default)]
struct History {
    started: Vec<EndedTransaction>,
    /// The transactions whose markers were all accepted and reported as durable.
    acknowledged: Vec<EndedTransaction>,
}

/// Writes and ends four rounds of three transactions, or stops at the first failed write.
fn run_transactions(broker: &Broker, durability: Durability, seed: u64) -> History {
    let rng = &mut Rng::new(seed);
    let mut history = History::default();
    for round in 0..4 {
        let transactions: Vec<_> =
            (0..3).map(|producer| random_transaction(rng, producer + 10 * round)).collect();
        history.started.extend(transactions.clone());
        let is_written = transactions.iter().all(|one| {
            let partitions: Vec<i32> = one.partitions.iter().map(|one| one.partition).collect();
            broker.write(one.marker.producer_id.0, 0, &partitions)
        });
        if !is_written {
            break;
        }

        let results = broker.end(&transactions);
        if durability == Durability::OnFlush {
            for number in 0..PARTITIONS {
                drop(broker.log(number).sync());
            }
        }
        broker.logs.run_after(0);

        for (transaction, result) in transactions.iter().zip(&results) {
            let is_accepted = result.partitions.iter().all(Result::is_ok);
            if is_accepted && matches!(result.ticket.status(), Some(Ok(()))) {
                history.acknowledged.push(transaction.clone());
            }
        }
    }
    history
}

/// Asserts that each acknowledged transaction has its markers, without their being sent again.
fn assert_markers_survived(broker: &Broker, history: &History, why: &str) {
    for EndedTransaction { marker, partitions, .. } in &history.acknowledged {
        for partition in partitions {
            let log = broker.find(partition).expect("a log");
            let open = log.ongoing_transactions();
            assert!(open.iter().all(|one| one.producer_id != marker.producer_id), "{why}: {open:?}");
            assert!(log.producer_state().unwrap().entry(marker.producer_id).is_some(), "{why}");
        }
    }
}

/// Sends all markers twice more. That must end every transaction, and change no outcome.
fn assert_resending_keeps_outcomes(broker: &Broker, history: &History, why: &str) {
    let resend = || {
        let results = broker.end(&history.started);
        assert!(results.iter().all(|result| result.partitions.iter().all(Result::is_ok)), "{why}");
    };

    resend();
    let before = observed(broker);
    for EndedTransaction { marker, partitions, .. } in &history.acknowledged {
        for partition in partitions {
            let records = &before[&partition.partition].committed;
            let is_seen = records.iter().any(|(producer, _)| *producer == marker.producer_id.0);
            assert_eq!(is_seen, marker.end.committed, "{why}, {partition}: {marker:?}");
        }
    }
    assert!(before.values().all(|partition| !partition.has_open_transaction), "{why}");

    resend();
    assert_eq!(observed(broker), before, "{why}: sent again");
}

/// Crashes at every storage operation.
#[test]
fn an_acknowledged_transaction_has_ended_on_all_its_partitions_after_a_crash() {
    let mut crashes = 0;
    let mut acknowledged = 0;
    let modes = [Durability::EachAppend, Durability::Group(GroupCommit::default()), Durability::OnFlush];
    for seed in 0..scaled(2, 6) {
        for (number, durability) in modes.into_iter().enumerate() {
            Sweep::of(&[POWER_LOSS]).until_unreached(|case| {
                let storage = disk_with("/d", seed);
                let broker = Broker::open(&storage, durability);
                let fault = case.inject(&storage);
                let history = run_transactions(&broker, durability, seed);
                let is_reached = fault.is_reached();

                drop(broker);
                let loss_seed = seed << 32 | (case.at as u64) << 8 | number as u64;
                storage.power_loss(loss_seed);
                storage.clear_fault();

                let broker = Broker::open(&storage, durability);
                let why = format!("seed {seed}, {durability:?}");
                assert_markers_survived(&broker, &history, &why);
                assert_resending_keeps_outcomes(&broker, &history, &why);

                crashes += 1;
                acknowledged += history.acknowledged.len();
                is_reached
            });
        }
    }
    assert!(crashes > scaled(160, 500), "{crashes} crashes");
    assert!(acknowledged > scaled(330, 1000), "{acknowledged} transactions");
}

#[test]
fn the_syncs_of_all_partitions_overlap_for_a_new_leader_epoch_and_for_the_markers() {
    /// Only a sync that no other joins waits this long.
    const TIMEOUT: Duration = Duration::from_secs(20);

    for file in ["leader-epoch-checkpoint", ".log"] {
        // Each sync of this kind of file waits until every partition has started one.
        let started = Arc::new((Mutex::new(None), Condvar::new()));
        let shared = Arc::clone(&started);
        let meet = move |call, path: &Path| {
            let (count, changed) = &*shared;
            let mut count = count.lock().expect("a lock");
            if let Some(so_far) = &mut *count
                && call == "sync_data"
                && path.to_string_lossy().contains(file)
            {
                *so_far += 1;
                changed.notify_all();
                let waited = changed.wait_timeout_while(count, TIMEOUT, |count| *count < Some(PARTITIONS));
                assert!(
                    !waited.expect("a lock").1.timed_out(),
                    "{file} is synced for one partition at a time"
                );
            }
            Ok(())
        };
        let disk = hooked(Arc::new(disk_with("/d", 0)), meet);
        let open =
            |number| Arc::new(Fixture::on(Arc::clone(&disk), format!("/d/t-{number}")).open(&config()));
        let logs = Vec::from_iter((0..PARTITIONS).map(open));
        logs.iter().for_each(|log| log.set_durability(Durability::EachAppend).expect("a mode"));

        *started.0.lock().expect("a lock") = Some(0);
        let lead = |partition: &TopicPartition| {
            Ok(LedLog { log: Arc::clone(&logs[partition.partition as usize]), leader_epoch: 1 })
        };
        let results = end_transactions(&[ended(7, COMMIT, 0..PARTITIONS)], NOW, lead, |_, _| {});

        assert!(results[0].partitions.iter().all(Result::is_ok), "{results:?}");
        assert!(logs.iter().all(|log| log.durable_offset() == Offset(1)));
        assert_eq!(*started.0.lock().expect("a lock"), Some(PARTITIONS), "the syncs of {file}");
    }
}
