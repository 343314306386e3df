//! A `Broker`'s futures run on the caller's runtime, so a poll must leave syncs to the store's threads.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::thread;

use futures_util::future::join_all;
use redrive::batch::BatchBuilder;
use redrive::offsets_log::OffsetCommit;
use redrive::store::{Ack, ProduceParams, ProducePartition};
use redrive::testing::CrashStorage;
use redrive::types::ProducerId;
use redrive::{
    Broker, Durability, InitProducerIdRequest, NewRecord, Offset, ProducerIdAndEpoch, Store, StoreError,
    StoreOptions, TopicConfig, TopicPartition, TransactionVersion,
};

use super::client::marker;
use super::hooked::{failing_on_demand, hooked};
use super::image::{kill, lose_power};
use super::support::{
    ABORT, COMMIT, DIR, Outcome, START_MS, assert_verifies, batch, clock, eventually, plain_batch, quiet,
};

const PARTITIONS: i32 = 20;
const NO_PATHS: [PathBuf; 0] = [];

/// Polls on the test's thread. Unlike `redrive::block_on`, a runtime does not tell the store that the thread may block.
fn block_on<F: IntoFuture>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(future.into_future())
}

/// The paths that the test's own thread syncs.
#[derive(Clone, Default)]
struct OwnSyncs(Arc<Mutex<Vec<PathBuf>>>);

impl OwnSyncs {
    fn options(&self, disk: &CrashStorage) -> StoreOptions {
        let paths = Arc::clone(&self.0);
        let test_thread = thread::current().id();
        let record = move |call: &str, path: &Path| {
            if call.starts_with("sync_") && thread::current().id() == test_thread {
                paths.lock().expect("no panic").push(path.to_owned());
            }
            Ok(())
        };
        hooked(disk, record).keep_open_transactions().clock(clock())
    }

    fn during(&self, work: impl FnOnce() -> Outcome) -> Outcome<Vec<PathBuf>> {
        self.0.lock().expect("no panic").clear();
        work()?;
        Ok(self.0.lock().expect("no panic").clone())
    }
}

/// Sends a batch to every partition of `orders`, and returns the acknowledgements without waiting for them.
fn produce(broker: &Broker, id: Option<&[u8]>, records: &[u8]) -> Outcome<Vec<Ack>> {
    let params = ProduceParams { version: 12, acks: -1, transactional_id: id };
    let partition = |partition| ProducePartition { topic: "orders", partition, records };
    let partitions = Vec::from_iter((0..PARTITIONS).map(partition));
    Ok(block_on(broker.produce(&params, &partitions)).into_iter().collect::<Result<_, _>>()?)
}

fn produce_and_wait(broker: &Broker, id: Option<&[u8]>, records: &[u8]) -> Outcome {
    for ack in produce(broker, id, records)? {
        block_on(ack)?;
    }
    Ok(())
}

fn open_with_orders(options: StoreOptions) -> Outcome<Store> {
    let store = options.open(DIR)?;
    store.topic("orders", TopicConfig::partitions(PARTITIONS))?;
    Ok(store)
}

#[test]
fn the_first_produce_to_new_partitions_does_not_sync_in_a_poll() -> Outcome {
    for is_after_kill in [false, true] {
        let disk = CrashStorage::new(0);
        let syncs = OwnSyncs::default();
        let mut store = open_with_orders(syncs.options(&disk))?;
        if is_after_kill {
            kill(&disk, &store);
            store = syncs.options(&disk).open(DIR)?;
        }

        let synced = syncs.during(|| produce_and_wait(&store.broker(), None, &plain_batch("value")?))?;
        assert_eq!(synced, NO_PATHS);
    }
    Ok(())
}

#[test]
fn the_first_produce_after_an_election_does_not_sync_in_a_poll() -> Outcome {
    let disk = CrashStorage::new(0);
    let syncs = OwnSyncs::default();
    // The second election is in a new process, after a kill.
    for epoch in 1..=2 {
        let store = open_with_orders(syncs.options(&disk).replicated())?;
        let broker = store.broker();
        for partition in 0..PARTITIONS {
            broker.partition("orders", partition)?.become_leader(epoch)?;
        }

        let synced = syncs.during(|| produce(&broker, None, &plain_batch("value")?).map(drop))?;
        assert_eq!(synced, NO_PATHS);
        kill(&disk, &store);
    }
    Ok(())
}

#[test]
fn the_first_transaction_of_a_store_does_not_sync_in_a_poll() -> Outcome {
    let disk = CrashStorage::new(0);
    let syncs = OwnSyncs::default();
    let store = open_with_orders(syncs.options(&disk))?;
    let broker = store.broker();

    let synced = syncs.during(|| {
        let client = block_on(broker.init_producer_id(Some(b"client"), &InitProducerIdRequest::new(60_000)))?;
        produce_and_wait(&broker, Some(b"client"), &batch(client, "key", "value"))?;
        block_on(broker.end_transaction(b"client", client, COMMIT, TransactionVersion::V2))?;
        Ok(())
    })?;
    assert_eq!(synced, NO_PATHS);
    eventually(|| broker.partition("orders", 0).is_ok_and(|one| one.offsets().last_stable_offset.0 == 2));
    Ok(())
}

type Request = fn(&Broker) -> Outcome;

/// Requests that need syncs, other than those of group commit.
const SYNCING_REQUESTS: [(&str, Request); 7] = [
    ("small batches", |broker| {
        (0..8).try_for_each(|_| produce_and_wait(broker, None, &plain_batch(&"x".repeat(300))?))
    }),
    ("a large batch and a small one", |broker| {
        produce(broker, None, &plain_batch(&"x".repeat(70_000))?)?;
        produce_and_wait(broker, None, &plain_batch("value")?)
    }),
    ("more than the journal queues", |broker| {
        (0..4).try_for_each(|_| produce(broker, None, &plain_batch(&"x".repeat(60_000))?).map(drop))
    }),
    ("appends", |broker| {
        let partition = broker.partition("orders", 0)?;
        for offset in 0..8i64 {
            let mut bytes = plain_batch(&"x".repeat(30_000))?;
            block_on(block_on(broker.append(&partition, &mut bytes, None))?)?;
            assert_eq!(bytes[..8], offset.to_be_bytes(), "the base offset");
        }
        Ok(())
    }),
    ("two blocks of producer ids", |broker| {
        let request = InitProducerIdRequest::new(60_000);
        let ids = Vec::from_iter((0..1001).map(|number| format!("client-{number}")));
        let inits = ids.iter().map(|id| broker.init_producer_id(Some(id.as_bytes()), &request));
        block_on(join_all(inits)).into_iter().try_for_each(|answer| answer.map(drop))?;
        (0..1001).try_for_each(|_| Ok(block_on(broker.init_producer_id(None, &request)).map(drop)?))
    }),
    ("the first offsets, and their deletion", |broker| {
        let commit = OffsetCommit { metadata: "x".repeat(4000), ..OffsetCommit::new(42, START_MS) };
        let offsets = Vec::from_iter(
            (0..PARTITIONS).map(|number| (TopicPartition::new("orders", number), commit.clone())),
        );
        block_on(broker.commit_offsets("billing", &offsets, None))?;
        assert_eq!(block_on(broker.fetch_offsets("billing", None, true))?.len(), offsets.len());
        block_on(broker.delete_topic_offsets("orders"))?;
        assert_eq!(block_on(broker.fetch_offsets("billing", None, true))?, []);
        Ok(())
    }),
    ("markers", |broker| {
        let abort = |number| marker(ProducerIdAndEpoch::first(ProducerId(number)), ABORT, "orders", &[0, 1]);
        for first in [0, 500, 1000] {
            let aborts = Vec::from_iter((first..first + 500).map(abort));
            assert_eq!(block_on(broker.write_markers(&aborts)), vec![[0, 0]; 500]);
        }
        Ok(())
    }),
];

#[test]
fn no_request_syncs_in_a_poll_in_any_mode() -> Outcome {
    for durability in [Durability::default(), Durability::EachAppend, Durability::PageCache] {
        for (name, request) in SYNCING_REQUESTS {
            let disk = CrashStorage::new(0);
            let syncs = OwnSyncs::default();
            let store = syncs.options(&disk).durability(durability).open(DIR)?;
            store.topic("orders", TopicConfig::partitions(PARTITIONS).set("segment.bytes", 100_000))?;

            let synced =
                syncs.during(|| request(&store.broker())).map_err(|error| format!("{name}: {error}"))?;
            assert_eq!(synced, NO_PATHS, "{name}, with {durability:?}");
            store.close()?;
            assert_verifies(&disk, DIR)?;
        }
    }
    Ok(())
}

/// An idempotent producer's batches, of which every third is large enough to need a sync of its own.
fn batches_in_sequence(count: i32) -> Outcome<Vec<Vec<u8>>> {
    let batch = |sequence| {
        let value = vec![7; if sequence % 3 == 0 { 70_000 } else { 10 }];
        let record = NewRecord { timestamp: START_MS, value: Some(&value), ..NewRecord::default() };
        Ok(BatchBuilder::new(Offset(0)).producer(ProducerId(7), 0, sequence).push(&record)?.build()?)
    };
    (0..count).map(batch).collect()
}

/// Polls a request for each batch, in their order, before it waits for any. Returns their offsets.
async fn produce_pipelined(broker: &Broker, batches: &[Vec<u8>]) -> Vec<Result<i64, StoreError>> {
    let params = ProduceParams { version: 12, acks: -1, transactional_id: None };
    let request = async |records: &Vec<u8>| {
        let partitions = [ProducePartition { topic: "orders", partition: 0, records }];
        Ok(broker.produce(&params, &partitions).await.remove(0)?.await?.first_offset.0)
    };
    join_all(batches.iter().map(request)).await
}

#[test]
fn appends_keep_the_order_of_their_first_polls() -> Outcome {
    let store = open_with_orders(quiet(&CrashStorage::new(0)))?;
    let offsets = block_on(produce_pipelined(&store.broker(), &batches_in_sequence(24)?));
    assert_eq!(offsets.into_iter().collect::<Result<Vec<_>, _>>()?, Vec::from_iter(0..24));
    Ok(())
}

#[test]
fn a_close_answers_the_appends_that_wait_for_a_thread() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = open_with_orders(quiet(&disk))?;
    let (broker, batches) = (store.broker(), batches_in_sequence(24)?);
    let (offsets, closed) = block_on(async {
        tokio::join!(biased; produce_pipelined(&broker, &batches), async { store.close() })
    });
    closed?;

    let acknowledged = offsets.iter().flatten().max().map_or(0, |last| last + 1);
    assert!(offsets.iter().all(|offset| matches!(offset, Ok(_) | Err(StoreError::Closed))), "{offsets:?}");
    assert_verifies(&disk, DIR)?;
    let reopened = quiet(&disk).open(DIR)?;
    assert!(reopened.broker().partition("orders", 0)?.offsets().log_end_offset.0 >= acknowledged);
    Ok(())
}

#[test]
fn a_failure_answers_the_appends_that_wait_for_a_thread() -> Outcome {
    let (options, is_failing) =
        failing_on_demand(&CrashStorage::new(0), ErrorKind::Other, |call, _| call.starts_with("sync_"));
    let store = open_with_orders(options.clock(clock()))?;
    let (broker, batches) = (store.broker(), batches_in_sequence(24)?);

    is_failing.store(true, SeqCst);
    assert!(block_on(produce_pipelined(&broker, &batches)).iter().all(Result::is_err));
    // This call would create `__consumer_offsets`.
    assert!(block_on(broker.group_partition("billing")).is_err());
    Ok(())
}

#[test]
fn a_crash_before_the_leader_epochs_are_written_does_not_lose_them() -> Outcome {
    for seed in 0..8 {
        let disk = CrashStorage::new(0);
        let store = open_with_orders(quiet(&disk).keep_open_transactions())?;
        produce_and_wait(&store.broker(), None, &plain_batch("value")?)?;
        let file = Path::new(DIR).join("orders-7/leader-epoch-checkpoint");
        assert_eq!(disk.content(&file), None);
        if seed == 0 {
            kill(&disk, &store);
            assert_verifies(&disk, DIR)?;
        } else {
            lose_power(&disk, &store, seed);
        }

        let store =
            quiet(&disk).keep_open_transactions().set("num.recovery.threads.per.data.dir", 2).open(DIR)?;
        assert_eq!(disk.content(&file), Some(b"0\n1\n0 0\n".to_vec()));
        store.close()?;
        assert_verifies(&disk, DIR)?;
    }
    Ok(())
}
