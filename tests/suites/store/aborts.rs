//! Abort markers share the journal's syncs, and their records stay hidden whatever happens to the transaction index.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use redrive::TransactionVersion::V2;
use redrive::io::Storage;
use redrive::testing::{CrashStorage, Operation};
use redrive::{Durability, GroupCommit, Store, StoreOptions, Topic, TopicConfig, block_on};

use super::client::client_transaction;
use super::hooked::failing_on_demand;
use super::image::{kill, lose_power};
use super::support::{
    ABORT, DIR, Outcome, append_as_client, assert_verifies, batch, clock, eventually, init, quiet, values,
    values_of,
};

const ENTRY_BYTES: usize = 34;

fn transaction_index() -> PathBuf {
    Path::new(DIR).join("orders-0/00000000000000000000.txnindex")
}

/// The clients' timestamps are years before the store's clock, so a marker would otherwise start a new segment.
fn without_rolls(partitions: i32) -> TopicConfig {
    TopicConfig::partitions(partitions).set("segment.ms", i64::MAX)
}

/// Opens a store whose only partition of `orders` has two aborted transactions around a committed one.
fn with_aborts(options: StoreOptions) -> Outcome<(Store, Topic)> {
    let store = options.open(DIR)?;
    let orders = store.topic("orders", without_rolls(1))?;
    for (value, commits) in [("aborted", false), ("committed", true), ("aborted", false)] {
        client_transaction(&store, &orders, &[vec!["key".to_owned()]], value, commits)?;
    }
    Ok((store, orders))
}

#[test]
fn the_abort_markers_of_many_partitions_share_a_few_syncs() -> Outcome {
    const PARTITIONS: i32 = 50;
    let disk = CrashStorage::new(0);
    // A simulated sync takes no time, so only a delay lets appends gather.
    let delayed =
        GroupCommit { appends: 1000, interval: Duration::from_millis(20), ..GroupCommit::default() };
    let store = quiet(&disk).keep_open_transactions().durability(Durability::Group(delayed)).open(DIR)?;
    let orders = store.topic("orders", without_rolls(PARTITIONS))?;
    let broker = store.broker();
    let client = init(&broker, b"client")?;
    for partition in 0..PARTITIONS {
        let mut batch = batch(client, "key", "aborted");
        append_as_client(&broker, &orders.partition(partition)?, &mut batch, b"client", V2)?;
    }

    let before = disk.operations();
    block_on(broker.end_transaction(b"client", client, ABORT, V2))?;
    eventually(|| {
        (0..PARTITIONS).all(|partition| orders.offsets(partition).is_ok_and(|offsets| offsets.end == 2))
    });

    let is_sync =
        |operation: &&Operation| matches!(operation, Operation::SyncData(_) | Operation::SyncDirectory(_));
    let syncs = disk.trace()[before..].iter().filter(is_sync).count();
    assert!(syncs <= 12, "{syncs} syncs");
    assert_eq!(values(&orders, 0), [""; 0]);
    assert_eq!(disk.content(transaction_index()).map(|bytes| bytes.len()), Some(ENTRY_BYTES));
    Ok(())
}

#[test]
fn after_a_kill_no_damage_to_the_transaction_index_shows_an_aborted_record() -> Outcome {
    type Damage = fn(&CrashStorage, &Path) -> std::io::Result<()>;
    let damages: [(&str, Damage); 6] = [
        ("it is lost", |disk, path| disk.remove_file(path)),
        ("it is empty", |disk, path| disk.open_writable(path)?.set_len(0)),
        ("it lacks its last entry", |disk, path| disk.open_writable(path)?.set_len(ENTRY_BYTES as u64)),
        ("it ends inside an entry", |disk, path| disk.open_writable(path)?.set_len(ENTRY_BYTES as u64 + 5)),
        ("an entry has another producer", |disk, path| disk.open_writable(path)?.write_at(5, &[0x55])),
        ("an entry has an unknown version", |disk, path| disk.open_writable(path)?.write_at(0, &[0x55])),
    ];
    for (name, damage) in damages {
        let disk = CrashStorage::new(0);
        let (store, _) = with_aborts(quiet(&disk))?;
        let intact = disk.content(transaction_index());
        kill(&disk, &store);
        damage(&disk, &transaction_index())?;

        let store = quiet(&disk).open(DIR)?;
        assert_eq!(values_of(&store, "orders", 0)?, ["committed"], "{name}");
        assert_eq!(disk.content(transaction_index()), intact, "{name}");
    }
    Ok(())
}

#[test]
fn a_power_loss_before_or_after_a_recovery_shows_no_aborted_record() -> Outcome {
    for seed in 0..16 {
        let disk = CrashStorage::new(0);
        let (mut store, _) = with_aborts(quiet(&disk))?;
        if seed % 2 == 1 {
            kill(&disk, &store);
            store = quiet(&disk).open(DIR)?;
        }
        lose_power(&disk, &store, seed);

        let store = quiet(&disk).open(DIR)?;
        assert_eq!(values_of(&store, "orders", 0)?, ["committed"], "seed {seed}");
    }
    Ok(())
}

#[test]
fn entries_whose_write_has_failed_hide_their_records_and_are_written_by_the_close() -> Outcome {
    let disk = CrashStorage::new(0);
    let is_index_write = |call: &str, path: &Path| call == "write_at" && path == transaction_index();
    let (options, is_failing) = failing_on_demand(&disk, ErrorKind::Other, is_index_write);
    is_failing.store(true, Ordering::SeqCst);
    let (store, orders) = with_aborts(options.clock(clock()))?;
    assert_eq!(values(&orders, 0), ["committed"]);

    is_failing.store(false, Ordering::SeqCst);
    store.close()?;
    assert_eq!(disk.content(transaction_index()).map(|bytes| bytes.len()), Some(2 * ENTRY_BYTES));
    assert_verifies(&disk, DIR)
}
