//! The caller's own services, and a refused partition of `__transaction_state`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use redrive::TransactionVersion::V2;
use redrive::coordinator::{Authorizer, CoordinatorObserver, MarkerResponse, MarkerSender, PartitionLeader};
use redrive::log_dir::EndedTransaction;
use redrive::store::{StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::types::TopicPartition;

use super::layout::IN_FIRST_RECORD;
use super::protocol::{NO_ERROR, TRANSACTIONAL_ID_AUTHORIZATION_FAILED};
use super::support::{
    COMMIT, DIR, Outcome, STATE, append_as_client, batch, commit, eager, eventually, in_memory, init, on,
    values, with_orders,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Hands marker requests to the test.
struct Transport(mpsc::Sender<(Vec<EndedTransaction>, MarkerResponse)>);

impl MarkerSender for Transport {
    fn leader(&self, _: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Broker(7)
    }

    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        drop(self.0.send((transactions.to_vec(), response)));
    }
}

/// Tells the test which partitions of `__transaction_state` are served or refused.
struct Events(mpsc::Sender<(&'static str, i32)>);

impl CoordinatorObserver for Events {
    fn served(&self, partition: i32, _: i32) {
        let _ = self.0.send(("served", partition));
    }

    fn refused(&self, partition: i32, _: &redrive::Error) {
        let _ = self.0.send(("refused", partition));
    }
}

/// Allows each principal only the id with its name.
struct OwnId;

impl Authorizer for OwnId {
    fn may_write(&self, principal: &str, id: &[u8]) -> bool {
        principal.as_bytes() == id
    }

    fn may_describe(&self, principal: &str, id: &[u8]) -> bool {
        self.may_write(principal, id)
    }

    fn may_describe_topic(&self, _: &str, _: &[u8]) -> bool {
        true
    }
}

#[test]
fn markers_go_through_a_custom_transport() -> Outcome {
    let (sender, requests) = mpsc::channel();
    let (store, orders) = with_orders(in_memory().markers(Arc::new(Transport(sender))))?;
    let mut txn = store.producer("p")?.begin()?;
    txn.send(&orders, 1, "k", "v")?;
    let committing = txn.commit_async();

    let (transactions, response) = requests.recv_timeout(TIMEOUT)?;
    assert!(values(&orders, 1).is_empty());

    response.answer(block_on(store.broker().write_markers(&transactions)));
    block_on(committing)?;
    assert_eq!(values(&orders, 1), ["v"]);
    Ok(())
}

#[test]
fn requests_are_authorized_as_their_principal() -> Outcome {
    let (store, _) = with_orders(in_memory().authorizer(Arc::new(OwnId)))?;
    for (principal, code, listed) in
        [("alice", None, 1), ("bob", Some(TRANSACTIONAL_ID_AUTHORIZATION_FAILED), 0)]
    {
        let broker = store.broker().with_principal(principal);
        let errors = [init(&broker, b"alice").err(), block_on(broker.describe_transaction(b"alice")).err()];
        assert_eq!(errors.map(|error| error.map(|error| error.error_code())), [code; 2]);
        assert_eq!(broker.list_transactions(&Default::default())?.transactions.len(), listed);
    }

    let without_principal = store.producer("alice");
    assert!(
        without_principal.is_err_and(|error| error.error_code() == TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    );
    Ok(())
}

#[test]
fn a_refused_state_partition_fails_commits_and_stops_an_application_store() -> Outcome {
    for (options, stops) in [(eager(), true), (eager().keep_open_transactions(), false)] {
        let dir = tempfile::tempdir()?;
        let (sender, requests) = mpsc::channel();
        let (observer, events) = mpsc::channel();
        let options = options.markers(Arc::new(Transport(sender))).observer(Arc::new(Events(observer)));
        let store = options.set("redrive.checkpoint.min.bytes", 4000).open(&dir)?;
        assert_eq!(events.recv_timeout(TIMEOUT)?, ("served", 0));

        // A commit waits for its markers when the partition is refused.
        let orders = store.topic("orders", TopicConfig::partitions(2))?;
        let producer = store.producer("p")?;
        let bystander = producer.clone();
        let committing = std::thread::spawn(move || commit(&producer, &orders, "v"));
        let _unanswered = requests.recv_timeout(TIMEOUT)?;

        let segment = dir.path().join(format!("{STATE}-0/{:020}.log", 0));
        File::options().write(true).open(segment)?.write_all_at(b"corrupt", IN_FIRST_RECORD as u64)?;
        // The log becomes large enough for a checkpoint, which reads all of it.
        drop(store.producer(&"x".repeat(5000)));
        assert_eq!(events.recv_timeout(TIMEOUT)?, ("refused", 0));

        eventually(|| committing.is_finished());
        assert_eq!(bystander.begin().is_err(), stops);
        for result in [committing.join().expect("no panic"), store.producer("q").map(drop), store.close()] {
            assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
        }
    }
    Ok(())
}

#[test]
fn a_deletion_does_not_wait_for_the_markers_of_a_commit_with_a_position() -> Outcome {
    let (sender, requests) = mpsc::channel();
    let (store, orders) = with_orders(in_memory().markers(Arc::new(Transport(sender))))?;
    let mut txn = store.producer("p")?.begin()?;
    txn.set_position("reader", &orders, 0, 1)?;
    let committing = txn.commit_async();
    let (transactions, response) = requests.recv_timeout(TIMEOUT)?;

    store.delete_topic("orders")?;
    response.answer(block_on(store.broker().write_markers(&transactions)));
    block_on(committing)?;
    assert_eq!(block_on(store.broker().fetch_offsets("reader", None, true))?, []);
    Ok(())
}

#[test]
fn each_phase_of_opening_a_store_is_a_metric() -> Outcome {
    let (store, _) = with_orders(in_memory())?;
    let metrics = store.metrics();
    let names = Vec::from_iter(metrics.open_phases.iter().map(|(name, _)| *name));
    assert_eq!(names, ["check", "journal", "logs", "sync", "start", "transactions"]);

    let (_, logs_phase) = metrics.open_phases[2];
    let seconds = logs_phase.as_secs_f64();
    assert!(
        metrics.to_string().contains(&format!("txnlog_open_phase_seconds{{phase=\"logs\"}} {seconds}\n"))
    );
    Ok(())
}

#[test]
fn a_commit_with_one_of_its_markers_is_shown_whole_after_a_restart_that_keeps_open_transactions() -> Outcome {
    let storage = CrashStorage::new(0);
    let (sender, requests) = mpsc::channel();
    let (store, orders) = with_orders(on(&storage).markers(Arc::new(Transport(sender))))?;
    let broker = store.broker();
    let producer = init(&broker, b"client")?;
    for (number, key) in [(0, "a"), (1, "b")] {
        let mut records = batch(producer, key, "1");
        append_as_client(&broker, &orders.partition(number)?, &mut records, b"client", V2)?;
    }

    // The commit is decided, but only partition 0 gets its marker.
    block_on(broker.end_transaction(b"client", producer, COMMIT, V2))?;
    let (mut ended, _unanswered) = requests.recv_timeout(TIMEOUT)?;
    ended[0].partitions = vec![TopicPartition::new("orders", 0)];
    assert_eq!(block_on(broker.write_markers(&ended)), [[NO_ERROR]]);
    store.close()?;

    // This store cannot write the other marker.
    let options = || on(&storage).keep_open_transactions();
    let store = options().read_only().open(DIR)?;
    match store.get_topic("orders").ok_or("no topic")?.table()?.snapshot_all() {
        Ok(snapshot) => assert_eq!(snapshot.len()?, 2),
        Err(error) => assert!(matches!(error, StoreError::ReadOnly), "{error}"),
    }
    store.close()?;

    let store = options().open(DIR)?;
    assert_eq!(store.get_topic("orders").ok_or("no topic")?.table()?.len()?, 2);
    Ok(())
}
