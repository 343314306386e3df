//! `redrive recover` on a store's directory: it agrees with `Store::open`, and lists every file that it changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use redrive::io::FileSystem;
use redrive::testing::ManualClock;
use redrive::{
    Clock, InitProducerIdRequest, Store, SystemClock, Topic, TopicConfig, TransactionVersion, block_on,
};
use redrive_tests::files::copy_tree;
use redrive_tests::harness::client::transactional_batch;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::logs::BatchSpec;
use redrive_tests::scale::scratch_dir;

use crate::common::{Run, TestResult, edit_file, files, redrive_in, redrive_on, write_topic};

const SEGMENT: &str = "00000000000000000000.log";
/// The id whose last byte is 1.
const OTHER_ID: &str = "AAAAAAAAAAAAAAAAAAAAAQ";

fn recover(root: &Path, options: &[&str]) -> Run {
    redrive_on("recover", root, options)
}

/// Recovers a store, and checks that the dry run and the real run list exactly the files that change.
#[track_caller]
fn recover_listing_files(root: &Path, options: &[&str], code: i32) -> serde_json::Value {
    let before = files(root);
    let dry = recover(root, &[options, &["--dry-run", "--format", "json"]].concat()).expect(code).json();
    assert!(files(root) == before, "the dry run has changed a file");

    let real = recover(root, &[options, &["--in-place", "--format", "json"]].concat()).expect(code).json();
    assert_eq!(dry, real);

    let after = files(root);
    let changed = before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path));
    let listed = real["files"].as_array().into_iter().flatten();
    let listed = listed.filter_map(|file| Some(root.join(file["path"].as_str()?)));

    // `files` has no directories.
    let listed = listed.filter(|path| before.contains_key(path) || after.contains_key(path));
    assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(changed.cloned()));
    real
}

/// Opens a store that can be killed, and returns it with a function that arms the kill.
///
/// Once armed, the first storage call that `is_fatal` selects fails, and so does every later one.
fn open_killable(root: &Path, is_fatal: fn(&str, &Path) -> bool) -> TestResult<(Store, impl Fn() + use<>)> {
    let is_armed = Arc::new(AtomicBool::new(false));
    let armed = Arc::clone(&is_armed);
    let is_dead = AtomicBool::new(false);
    let storage = hooked(Arc::new(FileSystem), move |call, path: &Path| {
        is_dead.fetch_or(armed.load(Ordering::SeqCst) && is_fatal(call, path), Ordering::SeqCst);
        if is_dead.load(Ordering::SeqCst) { Err(io::Error::other("killed")) } else { Ok(()) }
    });
    Ok((Store::options().storage(storage).open(root)?, move || is_armed.store(true, Ordering::SeqCst)))
}

/// Leaves a killed store whose topic `orders` has three records of `value_bytes` each.
fn write_killed(root: &Path, value_bytes: usize) -> TestResult {
    let (store, arm) = open_killable(root, |_, _| true)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    for key in ["a", "b", "c"] {
        orders.append(0, key, vec![7; value_bytes])?;
    }
    store.sync()?;
    arm();
    assert!(store.close().is_err());
    Ok(())
}

fn offsets(topic: &Topic) -> TestResult<Vec<i64>> {
    let records = topic.read_committed(0, ..)?;
    Ok(records.map(|record| Ok(record?.offset())).collect::<redrive::Result<_>>()?)
}

fn offsets_of_orders(root: &Path) -> TestResult<Vec<i64>> {
    offsets(&Store::open(root)?.get_topic("orders").ok_or("no topic")?)
}

#[test]
fn a_last_segment_that_ends_in_zeros_is_recovered_and_salvaged() -> TestResult {
    for zeros in [100, 1 << 20] {
        for options in [&[][..], &["--accept-data-loss"]] {
            let dir = scratch_dir()?;
            write_killed(dir.path(), 10)?;
            edit_file(dir.path().join("orders-0").join(SEGMENT), |bytes| {
                bytes.resize(bytes.len() + zeros, 0)
            });
            recover_listing_files(dir.path(), options, 0);
            assert_eq!(offsets_of_orders(dir.path())?, [0, 1, 2]);
        }
    }
    Ok(())
}

#[test]
fn a_damaged_store_whose_last_segment_ends_in_zeros_is_salvaged() -> TestResult {
    let dir = scratch_dir()?;
    // Such batches bypass the journal, which then cannot restore them.
    write_killed(dir.path(), 100_000)?;
    edit_file(dir.path().join("orders-0").join(SEGMENT), |bytes| {
        // The middle of the second batch.
        bytes[150_000] ^= 1;
        bytes.resize(2 << 20, 0);
    });
    recover(dir.path(), &["--in-place"]).expect(3).warns("offset 1 is damaged");
    recover_listing_files(dir.path(), &["--accept-data-loss"], 1);
    assert_eq!(offsets_of_orders(dir.path())?, [0, 2]);
    Ok(())
}

#[test]
fn a_store_opens_after_a_salvage_although_the_affected_producer_has_expired() -> TestResult {
    let dir = scratch_dir()?;
    let two_days_ago = SystemClock.now_ms() - 2 * 86_400_000;
    let store = Store::options().clock(Arc::new(ManualClock::new(two_days_ago))).open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    let producer = store.producer("p")?;
    for _ in 0..5 {
        let mut transaction = producer.begin()?;
        transaction.send(&orders, 0, "key", "value")?;
        transaction.commit()?;
    }
    store.close()?;
    edit_file(dir.path().join("__transaction_state-0").join(SEGMENT), |bytes| {
        bytes.truncate(bytes.len() - 500)
    });

    recover(dir.path(), &["--in-place", "--accept-data-loss"]).expect(1);
    // The first salvage has appended to the coordinator's log, so the second rebuilds that log's indexes differently.
    let second = recover_listing_files(&dir.path().canonicalize()?, &["--accept-data-loss"], 0);
    assert!(!second["files"].to_string().contains(".log\""), "{second}");

    // The logs agree even without the journal's word for it, as after a broker's run.
    fs::remove_file(dir.path().join("__transaction_state-0/09223372036854775807.index.deleted"))?;
    // Each record is followed by its marker.
    assert_eq!(offsets_of_orders(dir.path())?, [0, 2, 4, 6, 8]);
    Ok(())
}

#[test]
fn a_deletion_of_a_topic_that_a_kill_has_interrupted_is_completed() -> TestResult {
    let first_partition = |call: &str, path: &Path| call == "rename" && path.ends_with("orders-1");
    let second_partition = |call: &str, path: &Path| call == "rename" && path.ends_with("orders-0");
    for is_fatal in [first_partition, second_partition] {
        let dir = scratch_dir()?;
        let (store, arm) = open_killable(dir.path(), is_fatal)?;
        let orders = store.topic("orders", TopicConfig::partitions(2).compacted())?;
        for partition in 0..2 {
            orders.append(partition, "key", "deleted")?;
        }
        arm();
        assert!(store.delete_topic("orders").is_err() && store.close().is_err());

        recover(dir.path(), &["--in-place"]).expect(0);
        assert!(!dir.path().join("orders-0").exists());
        assert!(Store::open(&dir)?.get_topic("orders").is_none());
    }
    Ok(())
}

#[test]
fn a_deletion_of_records_that_a_kill_has_interrupted_leaves_the_old_log_start() -> TestResult {
    let dir = scratch_dir()?;
    let writes_journal =
        |call: &str, path: &Path| call == "write_at" && path.to_string_lossy().contains("redrive-journal");
    let (store, arm) = open_killable(dir.path(), writes_journal)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 600))?;
    for _ in 0..30 {
        orders.append(0, "key", "value")?;
    }
    orders.delete_records(0, 1)?;
    arm();
    assert!(orders.delete_records(0, 20).is_err() && store.close().is_err());

    recover_listing_files(dir.path(), &[], 0);
    assert_eq!(offsets_of_orders(dir.path())?, Vec::from_iter(1..30));
    Ok(())
}

/// Leaves a client's transaction open in partition 0.
fn begin_client_transaction(store: &Store, topic: &Topic) -> TestResult {
    let broker = store.broker().with_abortable_transactions();
    let producer = block_on(broker.init_producer_id(Some(b"client"), &InitProducerIdRequest::new(600_000)))?;
    let mut batch = transactional_batch(producer, 0, SystemClock.now_ms(), &["open"], "v");
    let transaction = Some((&b"client"[..], TransactionVersion::V2));
    block_on(block_on(broker.append(&topic.partition(0)?, &mut batch, transaction))?)?;
    Ok(())
}

#[test]
fn an_open_transaction_and_records_beyond_their_retention_are_kept() -> TestResult {
    let dir = scratch_dir()?;
    let (store, arm) = open_killable(dir.path(), |_, _| true)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 200))?;
    for _ in 0..9 {
        orders.append(0, "key", "value")?;
    }
    begin_client_transaction(&store, &orders)?;
    store.topic("orders", TopicConfig::partitions(1).set("retention.bytes", 1))?;
    arm();
    assert!(store.close().is_err());

    let mut logs = files(dir.path());
    logs.retain(|path, _| path.extension() == Some("log".as_ref()));
    recover_listing_files(dir.path(), &[], 0);
    assert!(logs.iter().all(|(path, bytes)| fs::read(path).is_ok_and(|found| found == *bytes)));
    Ok(())
}

/// A closed store in which `orders-0` has [`OTHER_ID`].
fn write_with_other_id(root: &Path) -> TestResult<PathBuf> {
    let store = Store::open(root)?;
    store.topic("orders", TopicConfig::partitions(1))?.append(0, "key", "value")?;
    store.close()?;
    let path = root.join("orders-0/partition.metadata");
    fs::write(&path, format!("version: 0\ntopic_id: {OTHER_ID}"))?;
    Ok(path)
}

#[test]
fn a_topic_id_that_is_restored_is_reported_with_both_ids() -> TestResult {
    let dir = scratch_dir()?;
    let path = write_with_other_id(dir.path())?;
    redrive_on("verify", dir.path(), &[]).expect(1).says(OTHER_ID).says("move the topic to Kafka");

    let predicted = recover(dir.path(), &["--dry-run"]).expect(0);
    predicted.says("would be repaired: orders-0/partition.metadata").says(OTHER_ID);
    predicted.says(&format!("write {OTHER_ID} back before you start the broker"));
    assert!(!predicted.text().contains("no repair was needed"));

    let report = recover_listing_files(dir.path(), &[], 0);
    let orders = &report["partitions"][1];
    assert_eq!(orders["changed"], true);
    assert_eq!(orders["files"][0]["path"], "orders-0/partition.metadata");
    assert!(!fs::read_to_string(path)?.contains(OTHER_ID));
    Ok(())
}

#[test]
fn a_topic_id_that_the_metadata_log_assigns_is_kept() -> TestResult {
    let dir = scratch_dir()?;
    let path = write_with_other_id(dir.path())?;

    // A TopicRecord that gives `orders` the id `OTHER_ID`.
    let topic_record = [&[1, 2, 0, 7][..], b"orders", &1_u128.to_be_bytes(), &[0]].concat();
    write_topic(dir.path(), "__cluster_metadata-0", &[BatchSpec::single(0, vec![], Some(topic_record))]);

    recover(dir.path(), &["--in-place"]).expect(0);
    assert_eq!(offsets_of_orders(dir.path())?, [0]);
    assert!(fs::read_to_string(path)?.ends_with(OTHER_ID));
    Ok(())
}

#[test]
fn the_output_of_compact_swaps_in_whatever_the_active_segment_holds() -> TestResult {
    #[derive(Debug)]
    enum ActiveSegment {
        Empty,
        Records,
        OpenTransaction,
    }

    for active in [ActiveSegment::Empty, ActiveSegment::Records, ActiveSegment::OpenTransaction] {
        let dir = scratch_dir()?;
        let [root, out] = ["store", "out"].map(|name| dir.path().join(name));
        let store = Store::options().keep_open_transactions().set("log.cleaner.threads", 0).open(&root)?;
        let orders =
            store.topic("orders", TopicConfig::partitions(1).compacted().set("delete.retention.ms", 0))?;
        let producer = store.producer("p")?;
        let mut transaction = producer.begin()?;
        transaction.send(&orders, 0, "kept", "value")?;
        transaction.delete(&orders, 0, "deleted")?;
        transaction.commit()?;

        match active {
            ActiveSegment::Empty => {
                orders.partition(0)?.log().roll(SystemClock.now_ms())?;
            }
            ActiveSegment::Records => {}
            ActiveSegment::OpenTransaction => begin_client_transaction(&store, &orders)?,
        }
        store.close()?;

        // The first pass gives the tombstone its horizon, and the second removes it.
        // An open transaction splits the output, so the second pass then leaves two sealed segments and no new one.
        for expected in [&[0, 1][..], &[0]] {
            redrive_in(&dir, "compact store --topic orders --delete-retention-ms 0 --out out").expect(0);
            fs::remove_dir_all(root.join("orders-0"))?;
            fs::rename(out.join("orders-0"), root.join("orders-0"))?;
            fs::remove_dir_all(&out)?;

            recover(&root, &["--dry-run"]).expect(0);
            let store = Store::options().keep_open_transactions().open(&root)?;
            assert_eq!(offsets(&store.get_topic("orders").ok_or("no topic")?)?, expected, "{active:?}");
            store.close()?;
        }
    }
    Ok(())
}

#[test]
fn verify_reports_the_refusal_of_an_open() -> TestResult {
    let dir = scratch_dir()?;
    Store::open(&dir)?.close()?;
    fs::write(dir.path().join("redrive-producer-ids"), "damaged")?;
    assert!(Store::open(&dir).is_err());
    redrive_on("verify", dir.path(), &[]).expect(1).says("a store does not open");
    Ok(())
}

#[test]
fn the_stores_of_every_release_are_recovered_without_a_loss_or_a_repair() -> TestResult {
    let mut stores = 0;
    for release in fs::read_dir(redrive_tests::corpus::fixtures())? {
        let release = release?.path();
        for name in
            ["store-clean", "store-killed", "backup"].into_iter().filter(|name| release.join(name).exists())
        {
            let dir = scratch_dir()?;
            let root = dir.path().canonicalize()?.join("store");
            copy_tree(&release.join(name), &root)?;
            let report = recover_listing_files(&root, &[], 0);
            assert!(name == "store-killed" || !report.to_string().contains("\"reason\""), "{report}");
            Store::open(&root)?.close()?;
            stores += 1;
        }
    }
    assert!(stores >= 17, "{stores}");
    Ok(())
}

/// Leaves a closed store whose topic `orders` has two partitions, and a record in the first.
fn write_closed(root: &Path) -> TestResult {
    let store = Store::open(root)?;
    store.topic("orders", TopicConfig::partitions(2))?.append(0, "key", "value")?;
    Ok(store.close()?)
}

#[test]
fn a_missing_partition_of_a_store_without_a_journal_is_reported() -> TestResult {
    let dir = scratch_dir()?;
    let root = dir.path().join("store");
    let backup = redrive_tests::corpus::fixtures().join("released-8f83a6d/backup");
    copy_tree(&backup, &root)?;

    fs::remove_dir_all(root.join("orders-1"))?;

    recover(&root, &["--in-place"]).expect(3).warns("orders-1 is missing");
    redrive_on("verify", &root, &[]).expect(1).says("orders-1 is missing");
    recover(&root, &["--in-place", "--accept-data-loss"]).expect(1).warns("orders-1 is missing");
    Ok(())
}

#[test]
fn a_copy_over_an_older_copy_is_refused_with_the_files_and_the_remedy() -> TestResult {
    let dir = scratch_dir()?;
    write_closed(dir.path())?;
    let mut older = files(dir.path());
    older.retain(|path, _| path.to_string_lossy().contains("redrive-journal-"));

    // The store moves on, and the older journal files reappear beside the newer files.
    Store::open(&dir)?.close()?;
    write_closed(dir.path())?;
    for (path, bytes) in &older {
        fs::write(path, bytes)?;
    }

    let refused = recover(dir.path(), &["--in-place"]).expect(3).stderr;
    assert!(refused.contains("(redrive-journal-0, ") && refused.contains("rsync --delete"), "{refused}");
    let verified = redrive_on("verify", dir.path(), &[]).expect(1);
    verified.says("copy the store again into an empty directory");
    assert!(!verified.text().contains("--in-place"), "{}", verified.text());
    Ok(())
}

#[test]
fn ndjson_names_the_changes_outside_the_partitions_on_stderr() -> TestResult {
    let dir = scratch_dir()?;
    write_closed(dir.path())?;
    fs::write(dir.path().join("log-start-offset-checkpoint"), "damaged")?;
    let run = recover(dir.path(), &["--in-place", "--format", "ndjson"]).expect(0);
    run.warns("modified: log-start-offset-checkpoint");
    Ok(())
}

#[test]
fn a_torn_write_and_a_refused_partition_exit_with_1() -> TestResult {
    for is_torn in [true, false] {
        let dir = scratch_dir()?;
        write_closed(dir.path())?;
        edit_file(dir.path().join("orders-0").join(SEGMENT), |bytes| {
            let tail = if is_torn { bytes[..30].to_vec() } else { vec![0; 100] };
            bytes.extend(tail);
        });
        recover(dir.path(), &["--dry-run"]).expect(1).prints("orders-0");
    }
    Ok(())
}
