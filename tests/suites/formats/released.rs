//! Directories written by a release must always open (see `fixtures/released-*/README.md`).

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::coordinator::{ProducerIdFile, ProducerIds as _};
use redrive::internals::{LogDirRecovery, OpenOptions, open_like_kafka};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::replay::Checkpoints;
use redrive::store::{Record, Store, StoreError, Topic, block_on};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive::{Logs, LogsOptions};
use redrive_tests::files::copy_tree;
use tempfile::TempDir;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn copy(name: &str) -> TempDir {
    let copy = tempfile::tempdir().expect("a directory");
    copy_tree(&redrive_tests::corpus::fixtures().join(name), copy.path()).expect("a copy");
    copy
}

/// Checks that a directory of version 0.0.1 has everything that was written, and returns the recovery of its open.
///
/// Each of two clients ran ten transactions of one record, and aborted numbers 4 and 9. Each transaction raised the
/// producer epoch, which ended at 10. So `orders-0` has 20 records and 20 markers. The transaction log has 62 records:
/// one to register each client, and three for each transaction.
fn assert_contents_and_recover(path: &Path) -> LogDirRecovery {
    let loaded = redrive::replay(path).expect("a log directory").run().expect("a load");
    assert!(loaded.is_complete());
    let map = loaded.maps().next().expect("a partition");
    assert_eq!(map.len().unwrap(), 2);
    for client in 0..2 {
        let entry = map.get(&*format!("billing-{client}")).expect("readable").expect("the id");
        let found = entry.metadata().expect("a value");
        assert_eq!(
            (found.state, found.producer_id, found.producer_epoch),
            (TransactionState::CompleteAbort, ProducerId(client), 10)
        );
    }

    let orders = TopicPartition::new("orders", 0);
    let config = |partition: &TopicPartition| LogConfig {
        cleanup_policy: if *partition == orders { CleanupPolicy::DELETE } else { CleanupPolicy::COMPACT },
        ..LogConfig::default()
    };
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &config,
        may_reset: false,
        now_ms: 0,
        progress: None,
    };
    let (root, recovery) = open_like_kafka(Arc::new(FileSystem), path, &options).expect("opened");
    assert!(root.failed().is_empty(), "{:?}", root.failed());
    let state = root.log(&TopicPartition::new("__transaction_state", 0)).expect("a log");
    let log = root.log(&orders).expect("a log");
    assert_eq!((state.log_end_offset(), log.log_end_offset()), (Offset(62), Offset(40)));
    assert_eq!((log.producer_state().unwrap().len(), log.leader_epochs().latest_epoch()), (2, Some(0)));
    let committed =
        [0, 1].map(|client| [0, 1, 2, 3, 5, 6, 7, 8].map(|n| format!("billing-{client} {n} true")));
    assert_eq!(committed_values(&log), committed.concat());

    let ids = ProducerIdFile::open(Arc::new(FileSystem), &path.join("producer-ids"), ProducerId(0));
    assert_eq!(ids.expect("opened").next(), Some(ProducerId(1000)));
    root.close(7).expect("closed");
    recovery
}

#[test]
fn a_clean_directory_opens_without_recovery() {
    let recovery = assert_contents_and_recover(copy("released-5575be3/clean").path());
    assert!(recovery.was_clean && recovery.partitions.values().all(|done| done.segments.is_empty()));
}

#[test]
fn abort_counts_reveal_a_lost_transaction_index() {
    let copy = copy("released-5575be3/clean");
    let index = copy.path().join("orders-0/00000000000000000000.txnindex");
    let entries = fs::read(&index).expect("an index");
    fs::remove_file(&index).expect("removed");
    assert_contents_and_recover(copy.path());
    assert_eq!(fs::read(&index).expect("rebuilt"), entries);
}

#[test]
fn a_directory_with_a_failed_sync_recovers() {
    let copy = copy("released-5575be3/sync-failed");
    let marker = copy.path().join("orders-0/redrive-sync-failed");
    assert!(marker.exists());
    assert!(!assert_contents_and_recover(copy.path()).was_clean);
    assert!(!marker.exists());
}

/// The stores that version 0.1.0 wrote.
const FIRST_STORES: [&str; 2] = ["released-56e8cf9/store-clean", "released-56e8cf9/store-killed"];

/// The releases from 0.3.0 on, whose stores all have the same contents.
const RELEASES_WITH_TABLES: [&str; 9] = [
    "49cd147e", "5ba78d9e", "a07e51fe", "03efdfc9", "bb092c73", "e254acb6", "b56e8656", "26bd1c9d",
    "9874f63e",
];

/// The releases that have also written a replica and a directory of `Logs`.
const RELEASES_WITH_ALL_OWNERS: [&str; 2] = ["26bd1c9d", "9874f63e"];

/// The closed and the killed directory of one owner, from each of those releases.
fn directories_of(owner: &str) -> impl Iterator<Item = String> {
    RELEASES_WITH_ALL_OWNERS
        .into_iter()
        .flat_map(move |release| ["clean", "killed"].map(|end| format!("released-{release}/{owner}-{end}")))
}

/// The directories that each release with a journal has written.
fn stores_of(release: &str) -> [String; 3] {
    ["store-clean", "store-killed", "backup"].map(|name| format!("released-{release}/{name}"))
}

/// The values that a store's reader with `read_committed` gets from a partition.
fn stored_values(topic: &Topic, partition: i32) -> Result<Vec<String>, StoreError> {
    let text = |record: Record| String::from_utf8_lossy(record.value().expect("a value")).into_owned();
    topic.read_committed(partition, ..)?.map(|record| record.map(text)).collect()
}

/// The clock stands still, so that no transaction times out and no id expires.
fn open_with_transactions_kept(path: &Path) -> Result<Store, StoreError> {
    Store::options()
        .keep_open_transactions()
        .clock(Arc::new(redrive::testing::ManualClock::new(0)))
        .open(path)
}

#[test]
fn a_replay_uses_the_checkpoint_of_a_store() -> Outcome {
    for name in FIRST_STORES {
        let dir = copy(name);
        let loaded = redrive::replay(&dir)?.checkpoints(Checkpoints::Auto).run()?;
        let checkpoint = loaded.partitions[0].checkpoint();
        assert!(checkpoint.is_used, "{name}: {checkpoint:?}");
        loaded.partitions[0].verify_skipped(&|_| std::ops::ControlFlow::Continue(()))?;
        assert_eq!(loaded.partitions[0].checkpoint().rejected, None);
    }
    Ok(())
}

#[test]
fn a_store_opens_with_its_transactions() -> Outcome {
    for name in FIRST_STORES {
        let dir = copy(name);
        let store = open_with_transactions_kept(dir.path())?;
        for (id, state, producer_epoch) in [
            ("billing", TransactionState::CompleteCommit, 4),
            ("refunds", TransactionState::CompleteAbort, 1),
            ("shipping", TransactionState::Ongoing, 0),
        ] {
            let found = block_on(store.broker().describe_transaction(id.as_bytes()))?;
            assert_eq!(
                (found.state(), found.producer().producer_epoch),
                (state, producer_epoch),
                "{name}: {id}"
            );
        }
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_store_opens_with_its_settings() -> Outcome {
    for name in FIRST_STORES {
        let dir = copy(name);
        let store = open_with_transactions_kept(dir.path())?;
        let orders = store.topic_by_id("BwcHBwcHBwcHBwcHBwcHBw".parse()?).ok_or("no topic")?;
        assert_eq!((orders.name(), orders.partition_count()), ("orders", 2));
        assert_eq!(orders.partition(0)?.log().config().retention_ms, -1);

        // Aborts the open transaction.
        store.producer("shipping")?;

        // The stored `buffer.memory` is 100,000 bytes. The default would admit this record.
        let producer = store.producer("new")?;
        let mut txn = producer.begin()?;
        let too_large = txn.send(&orders, 0, "", vec![0; 100_000]);
        assert!(
            matches!(too_large, Err(StoreError::TooLarge { property: "buffer.memory", .. })),
            "{too_large:?}"
        );

        // The transaction goes on without the refused record, and adds one to the four stored records.
        txn.send(&orders, 0, "order-4", "4 apples")?;
        txn.commit()?;
        assert_eq!(orders.read_committed(0, ..)?.collect::<Result<Vec<_>, _>>()?.len(), 5, "{name}");
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_store_opens_with_its_records_and_takes_more_from_a_new_producer() -> Outcome {
    for name in FIRST_STORES {
        let dir = copy(name);
        let store = open_with_transactions_kept(dir.path())?;
        let orders = store.get_topic("orders").ok_or("no topic")?;

        // Aborts the open transaction.
        store.producer("shipping")?;
        let producer = store.producer("new")?;
        let mut txn = producer.begin()?;
        txn.send(&orders, 0, "order-4", "4 apples")?;
        txn.commit()?;

        let apples = ["0 apples", "1 apples", "2 apples", "3 apples", "4 apples"];
        assert_eq!(stored_values(&orders, 0)?, apples, "{name}");
        assert_eq!(stored_values(&orders, 1)?, ["0 pears", "1 pears", "2 pears"], "{name}");

        let id = |id: &[u8]| {
            block_on(store.broker().describe_transaction(id)).map(|found| found.producer().producer_id)
        };
        assert!(id(b"new")? > id(b"shipping")?, "{name}: a producer id was reused");
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_store_with_a_journal_and_its_backup_open_with_their_records_and_positions() -> Outcome {
    for name in ["8f83a6d"].into_iter().chain(RELEASES_WITH_TABLES).flat_map(stores_of) {
        let dir = copy(&name);
        let store = Store::open(&dir)?;
        let orders = store.get_topic("orders").ok_or("no topic")?;
        assert_eq!(stored_values(&orders, 0)?, ["0 apples", "1 apples", "2 apples", "3 apples"], "{name}");
        assert_eq!(
            stored_values(&orders, 1)?,
            ["0 pears", "1 pears", "2 pears", "3 pears", "4 pears"],
            "{name}"
        );
        assert_eq!(store.position("shipping", &orders, 0)?, Some(3), "{name}");
        assert_eq!(orders.config().properties()["segment.bytes"], "400", "{name}");
        let billing = block_on(store.broker().describe_transaction(b"billing"))?;
        assert_eq!(billing.producer().producer_epoch, 4, "{name}");
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_compacted_table_opens_with_its_latest_values() -> Outcome {
    for name in RELEASES_WITH_TABLES.into_iter().flat_map(stores_of) {
        let dir = copy(&name);
        let table = Store::open(&dir)?.get_topic("stock").ok_or("no topic")?.table()?;
        assert_eq!(table.len()?, 3, "{name}");
        for (key, value) in
            [("apples", Some("7")), ("figs", Some("6")), ("pears", None), ("plums", Some("5"))]
        {
            assert_eq!(table.get(key)?.as_deref(), value.map(str::as_bytes), "{name}: {key}");
        }
    }
    Ok(())
}

/// The values that a consumer with `read_committed` gets from a log.
fn committed_values(log: &Log) -> Vec<String> {
    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    let mut values = Vec::new();
    while let Some(record) = records.next().expect("readable") {
        values.push(String::from_utf8_lossy(record.value.unwrap_or(b"null")).into_owned());
    }
    values
}

#[test]
fn a_replica_opens_with_every_record_and_can_lead() -> Outcome {
    for name in directories_of("replica") {
        let dir = copy(&name);
        let store = Store::options().replicated().open(&dir)?;
        assert!(store.suspected_losses()?.is_empty(), "{name}");
        let broker = store.broker();
        let orders = store.get_topic("orders").ok_or("no topic")?;
        let log = |topic, index| broker.partition(topic, index).map(|partition| partition.log().clone());

        // No other replica has confirmed the last record, which this one appended as the leader of epoch 5.
        assert_eq!(log("orders", 1)?.leader_epochs().latest_epoch(), Some(5), "{name}");
        assert!(log("orders", 1)?.high_watermark() < Offset(10), "{name}");

        for partition in broker.partitions() {
            partition.become_leader(6)?;
            partition.set_high_watermark(partition.offsets().log_end_offset)?;
        }
        let numbered = |count, fruit| Vec::from_iter((0..count).map(|n| format!("{n} {fruit}")));
        assert_eq!(committed_values(&*log("orders", 0)?), numbered(4, "apples"), "{name}");
        assert_eq!(committed_values(&*log("orders", 1)?), numbered(6, "pears"), "{name}");
        assert_eq!(committed_values(&*log("stock", 0)?), ["1", "4", "5", "null", "6", "7"], "{name}");
        assert_eq!(store.position("shipping", &orders, 0)?, Some(3), "{name}");
        let billing = block_on(broker.describe_transaction(b"billing"))?;
        assert_eq!(billing.producer().producer_epoch, 4, "{name}");
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_replica_that_has_not_recorded_its_owner_is_refused_by_a_single_store() -> Outcome {
    for name in ["released-26bd1c9d/replica-clean", "released-26bd1c9d/replica-killed"] {
        let dir = copy(name);
        let refusal = Store::open(&dir).expect_err(name).to_string();
        assert!(refusal.contains("belongs to a replica"), "{name}: {refusal}");

        Store::options().adopt().open(&dir)?.close()?;
        Store::open(&dir)?.close()?;
    }
    Ok(())
}

/// Like a replica, it has neither a journal nor a file of producer ids.
#[test]
fn a_first_store_that_has_never_had_a_producer_is_not_taken_for_a_replica() -> Outcome {
    let dir = copy("released-56e8cf9/store-clean");
    for name in ["redrive-producer-ids", "recovery-point-offset-checkpoint", "replication-offset-checkpoint"]
    {
        fs::remove_file(dir.path().join(name))?;
    }
    let state = dir.path().join("__transaction_state-0");
    fs::remove_dir_all(&state)?;
    fs::create_dir(&state)?;
    fs::write(state.join("00000000000000000000.log"), [])?;

    Ok(Store::open(&dir)?.close()?)
}

#[test]
fn bare_logs_open_with_their_records_and_transactions() -> Outcome {
    let kept = LogConfig { retention_ms: -1, ..LogConfig::default() };
    let compacted = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..kept.clone() };
    for name in directories_of("logs") {
        let dir = copy(&name);
        let logs = Logs::open(&dir, LogsOptions::new(kept.clone()).topic("stock", compacted.clone()))?;
        assert!(logs.suspected_losses().is_empty(), "{name}");

        // The killed process had not checkpointed its last high watermark.
        let orders = logs.log("orders", 0)?;
        orders.sync_and_publish()?;
        assert_eq!(
            (orders.last_stable_offset(), orders.log_end_offset()),
            (Offset(10), Offset(11)),
            "{name}"
        );
        assert_eq!(committed_values(&orders), ["0 apples", "2 apples", "4 apples"], "{name}");
        assert_eq!(committed_values(&*logs.log("stock", 0)?), ["2", "3"], "{name}");

        let billing = logs.replay()?.get("billing")?.ok_or("no id")?.metadata()?;
        assert_eq!((billing.producer_id, billing.producer_epoch), (ProducerId(7), 2), "{name}");
        logs.close()?;
    }
    Ok(())
}

#[test]
fn a_follower_that_has_rolled_at_its_leaders_gap_opens_whole() -> Outcome {
    for options in [Store::options(), Store::options().read_only(), Store::options().replicated()] {
        let dir = copy("released-bb092c73/follower-gap");
        let store = options.open(&dir)?;

        let records = store.get_topic("stock").ok_or("no topic")?.read_committed(0, ..)?;
        let offsets =
            records.map(|record| record.map(|record| record.offset())).collect::<Result<Vec<_>, _>>()?;
        assert_eq!(offsets, Vec::from_iter((0..40).chain(60..80)));
        assert_eq!(store.suspected_losses()?[0].offsets, Offset(40)..Offset(60));
        store.close()?;
    }
    Ok(())
}
