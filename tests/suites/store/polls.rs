//! A `Broker`'s futures run on the caller's runtime, so a poll must leave syncs to the store's threads.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;

use redrive::store::{Ack, ProduceParams, ProducePartition};
use redrive::testing::CrashStorage;
use redrive::{Broker, Store, StoreOptions, TopicConfig, TransactionVersion, block_on};

use super::hooked::hooked;
use super::image::{kill, lose_power};
use super::support::{
    COMMIT, DIR, Outcome, assert_verifies, batch, clock, eventually, init, plain_batch, quiet,
};

const PARTITIONS: i32 = 20;
const NO_PATHS: [PathBuf; 0] = [];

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
    // This call reserves a block of producer ids, which is one of the documented exceptions.
    let client = init(&broker, b"client")?;

    let synced = syncs.during(|| {
        produce_and_wait(&broker, Some(b"client"), &batch(client, "key", "value"))?;
        block_on(broker.end_transaction(b"client", client, COMMIT, TransactionVersion::V2))?;
        Ok(())
    })?;
    assert_eq!(synced, NO_PATHS);
    eventually(|| broker.partition("orders", 0).is_ok_and(|one| one.offsets().last_stable_offset.0 == 2));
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
