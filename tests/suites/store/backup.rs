//! Online backups.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redrive::Durability;
use redrive::batch::BatchFrame;
use redrive::io::Storage;
use redrive::producer_state::{ProducerEntry, ProducerSnapshot};
use redrive::store::{Store, StoreError, TopicConfig};
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::scale::scaled;

use super::client::Client;
use super::hooked::{failing_on_demand, hooked};
use super::image::{capture, is_journal, is_segment, kill, lose_power, restore};
use super::layout::{IN_FIRST_RECORD, MARKER_BYTES};
use super::support::{
    DIR, Outcome, assert_verifies, clock, commit, eager, eventually, flip_in_file, on, values, values_of,
    with_orders,
};

#[test]
fn a_backup_during_commits_and_compaction_has_whole_transactions() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).open(DIR)?;
    let small = |count| TopicConfig::partitions(count).set("segment.bytes", 4000);
    let orders = store.topic("orders", small(3))?;
    let latest = store.topic("latest", small(1).compacted())?;

    let acknowledged = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    // Without this limit, a slow backup would let the logs grow, and so make the next one slower still.
    let commits_max = AtomicUsize::new(0);

    // Each transaction writes one value, which starts with the producer's id, to all four partitions.
    let write = |id: &str| -> Result<(), StoreError> {
        let producer = store.producer(id)?;
        for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            while acknowledged.load(Ordering::SeqCst) >= commits_max.load(Ordering::SeqCst)
                && !is_done.load(Ordering::Relaxed)
            {
                std::thread::sleep(Duration::from_millis(1));
            }

            let mut txn = producer.begin()?;
            let value = format!("{id}{number:09}");
            for partition in 0..3 {
                txn.send(&orders, partition, id, &value)?;
            }
            txn.send(&latest, 0, id, &value)?;
            txn.commit()?;
            acknowledged.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    };

    // Each backup gives its path, and the number of commits that were acknowledged before it.
    let backups: Result<Vec<_>, StoreError> = std::thread::scope(|scope| {
        for id in ["a", "b", "c"] {
            scope.spawn(move || write(id).expect("commits"));
        }
        let back_up = |number: usize| {
            // The writers are still busy when the backup begins.
            let start = acknowledged.load(Ordering::SeqCst);
            commits_max.store(start + 300, Ordering::SeqCst);
            eventually(|| acknowledged.load(Ordering::SeqCst) > start + 30);
            let path = format!("/backups/{number}");
            let before = acknowledged.load(Ordering::SeqCst);
            store.backup(&path).map(|()| (path, before))
        };
        let backups = (0..scaled(4, 12)).map(back_up).collect();
        is_done.store(true, Ordering::Relaxed);
        backups
    });

    store.close()?;
    storage.power_loss(1);

    for (path, acknowledged) in backups? {
        let copy = on(&storage).open(&path)?;
        let sorted = |name, partition| {
            let mut values = values(&copy.get_topic(name).expect("a topic"), partition);
            values.sort();
            values
        };

        // The copy has every acknowledged commit, and the same commits in each partition.
        let all = sorted("orders", 0);
        assert!(all.len() >= acknowledged, "{path}");
        assert_eq!(sorted("orders", 1), all, "{path}");
        assert_eq!(sorted("orders", 2), all, "{path}");

        // The compacted topic has the last of those values for each producer.
        let copied = copy.get_topic("latest").ok_or("no topic")?;
        assert_eq!(copied.id(), latest.id());
        assert_eq!(copied.config(), latest.config());
        copied.compact()?;
        let last = all.chunk_by(|a, b| a[..1] == b[..1]).filter_map(|run| run.last().cloned());
        assert_eq!(sorted("latest", 0), Vec::from_iter(last));

        // The copy works as a store.
        commit(&copy.producer("a")?, &copied, "restored")?;
        copy.close()?;
        assert_verifies(&storage, &path)?;
    }
    Ok(())
}

#[test]
fn a_backup_that_a_power_loss_interrupts_is_complete_or_refused() -> Outcome {
    let mut refused = 0;
    for at in (0..).step_by(scaled(23, 1)) {
        let storage = CrashStorage::new(0);
        let (store, orders) = with_orders(on(&storage))?;
        let producer = store.producer("p")?;
        for value in ["deleted", "kept"] {
            commit(&producer, &orders, value)?;
        }
        orders.delete_records(0, 1)?;

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let is_finished = store.backup("/backup").is_ok();
        lose_power(&storage, &store, at as u64);

        match on(&storage).open("/backup").map(|copy| copy.get_topic("orders")) {
            Ok(Some(copy)) => {
                assert_eq!(values(&copy, 0), ["kept"]);
                assert_eq!(values(&copy, 1), ["deleted", "kept"]);
            }
            // Nothing was written yet.
            Ok(None) => assert!(at < 20 && !is_finished),
            Err(error) => {
                assert!(!is_finished, "{at}: {error}");
                assert!(error.to_string().contains("unfinished backup"), "{at}: {error}");
                refused += 1;
            }
        }
        if is_finished {
            break;
        }
    }
    assert!(refused >= 3, "{refused}");
    Ok(())
}

#[test]
fn a_bad_target_or_a_corrupt_batch_fails_the_backup_but_not_the_store() -> Outcome {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let backup = dir.path().join("backup");
    let store = eager().open(&data)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 200))?;
    let producer = store.producer("p")?;
    for _ in 0..3 {
        commit(&producer, &orders, "value")?;
    }

    for target in [dir.path(), &data, &data.join("new/backup")] {
        assert!(matches!(store.backup(target), Err(StoreError::InvalidConfig(_))), "{target:?}");
    }
    assert!(!data.join("new").exists());

    store.sync()?;
    flip_in_file(&data.join("orders-0/00000000000000000000.log"), IN_FIRST_RECORD, 1)?;

    assert!(store.backup(&backup).is_err_and(|error| error.to_string().contains("orders-0")));
    assert!(eager().open(&backup).is_err());
    Ok(commit(&producer, &orders, "value")?)
}

#[test]
fn a_backup_that_has_lost_a_segment_or_the_end_of_one_is_refused() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).set("log.cleaner.threads", 0).open("/source")?;
    let small = TopicConfig::partitions(1).set("segment.bytes", 400);
    let producer = store.producer("p")?;

    for (name, config) in
        [("plain", small.clone()), ("trimmed", small.clone()), ("latest", small.compacted())]
    {
        let topic = store.topic(name, config)?;
        for key in 0..8 {
            let mut txn = producer.begin()?;
            txn.send(&topic, 0, (key % 7).to_string(), "value")?;
            txn.commit()?;
        }
    }

    store.get_topic("trimmed").ok_or("no topic")?.delete_records(0, 1)?;
    store.get_topic("latest").ok_or("no topic")?.compact()?;

    store.backup(DIR)?;
    let image = capture(&storage);

    let mut accepted = Vec::new();
    for (segment, bytes) in image.iter().filter(|(path, bytes)| is_segment(path) && !bytes.is_empty()) {
        let mut lost = image.clone();
        lost.retain(|path, _| path.with_extension("log") != *segment);
        let mut shortened = image.clone();
        shortened.insert(segment.clone(), bytes[..bytes.len() - MARKER_BYTES].to_vec());
        for (damage, image) in [("lost", lost), ("shortened", shortened)] {
            if on(&restore(&image)).read_only().open(DIR).is_ok() {
                accepted.push(format!("{} {damage}", segment.display()));
            }
        }
    }

    assert_eq!(accepted, [""; 0]);
    assert_eq!(values_of(&on(&restore(&image)).open(DIR)?, "plain", 0)?.len(), 8);
    Ok(())
}

#[test]
fn a_backup_from_the_middle_of_a_compaction_pass_verifies_and_opens() -> Outcome {
    let storage = CrashStorage::new(0);
    let running = Arc::new(Mutex::new(None::<Store>));
    let backups = Arc::new(Mutex::new(Vec::new()));
    let source = Arc::clone(&running);
    let paths = Arc::clone(&backups);
    // The hook takes a backup at each write of the cleaner.
    let back_up = move |call, path: &Path| {
        if call == "write_at" && path.starts_with(DIR) && path.to_string_lossy().ends_with(".log.cleaned") {
            let mut paths = paths.lock().expect("no panic");
            let target = format!("/backups/{}", paths.len());
            if let Some(store) = &*source.lock().expect("no panic") {
                store.backup(&target).expect("a backup");
            }
            paths.push(target);
        }
        Ok(())
    };

    let store = hooked(&storage, back_up).set("log.cleaner.threads", 0).open(DIR)?;
    // Each segment has 20 records, and loses the last 8.
    let latest =
        store.topic("latest", TopicConfig::partitions(1).compacted().set("segment.bytes", 20 * 73))?;
    for number in 0..80 {
        latest.append(0, format!("{:04}", if number % 20 < 12 { number } else { 9999 }), "v")?;
    }

    *running.lock().expect("no panic") = Some(store.clone());
    latest.compact()?;
    running.lock().expect("no panic").take();

    let backups = backups.lock().expect("no panic");
    assert!(backups.len() >= 4, "{backups:?}");
    for path in backups.iter() {
        assert_verifies(&storage, path)?;
        let copied = on(&storage).open(path)?.get_topic("latest").ok_or("no topic")?;
        copied.compact()?;
        assert_eq!(values(&copied, 0).len(), 4 * 12 + 1, "{path}");
    }
    Ok(())
}

#[test]
fn a_new_volume_is_a_valid_target_despite_its_lost_and_found() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    commit(&store.producer("p")?, &orders, "kept")?;

    for path in ["/volume", "/volume/lost+found"] {
        storage.create_dir(Path::new(path))?;
    }
    store.backup("/volume")?;

    assert_verifies(&storage, "/volume")?;
    assert_eq!(values_of(&on(&storage).open("/volume")?, "orders", 1)?, ["kept"]);
    Ok(())
}

#[test]
fn a_backup_is_open_to_no_user_to_whom_its_store_is_closed() -> Outcome {
    let mode_of = |path: &Path| fs::metadata(path).map(|metadata| metadata.permissions().mode() & 0o777);
    let dir = tempfile::tempdir()?;
    let parent = dir.path().join("parent");
    fs::create_dir(&parent)?;
    let data = parent.join("data");
    let store = Store::open(&data)?;
    let read_only = || Store::options().read_only().open(&data);

    // The columns are the modes of the store's parent, of the store, of the target if that exists, and of the backup.
    let cases = [
        (0o755, 0o700, None, 0o700),
        (0o755, 0o750, Some(0o777), 0o750),
        (0o755, 0o755, Some(0o700), 0o700),
        (0o700, 0o755, Some(0o755), 0o700),
        (0o710, 0o755, Some(0o755), 0o750),
    ];
    for (number, (parent_mode, store_mode, target_mode, expected)) in cases.into_iter().enumerate() {
        fs::set_permissions(&parent, fs::Permissions::from_mode(parent_mode))?;
        fs::set_permissions(&data, fs::Permissions::from_mode(store_mode))?;
        let target = dir.path().join(number.to_string());
        if let Some(mode) = target_mode {
            fs::create_dir(&target)?;
            fs::set_permissions(&target, fs::Permissions::from_mode(mode))?;
        }
        store.backup(&target)?;
        assert_eq!(mode_of(&target)?, expected, "{parent_mode:o}, {store_mode:o}");
    }

    store.close()?;
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700))?;
    read_only()?.backup(dir.path().join("copy"))?;
    assert_eq!(mode_of(&dir.path().join("copy"))?, 0o700);
    Ok(())
}

#[test]
fn a_topic_that_is_deleted_during_a_backup_is_whole_in_the_copy() -> Outcome {
    let storage = CrashStorage::new(0);
    let running = Arc::new(Mutex::new(None::<Store>));
    let source = Arc::clone(&running);
    let delete = move |call, path: &Path| {
        if call == "create_dir" && path == Path::new("/backup/orders-0") {
            let store = source.lock().expect("no panic").take();
            if let Some(store) = store {
                store.delete_topic("orders").expect("deleted");
            }
        }
        Ok(())
    };

    let (store, orders) = with_orders(hooked(&storage, delete))?;
    commit(&store.producer("p")?, &orders, "kept")?;

    *running.lock().expect("no panic") = Some(store.clone());
    store.backup("/backup")?;

    assert!(store.get_topic("orders").is_none());
    assert_eq!(values_of(&on(&storage).open("/backup")?, "orders", 1)?, ["kept"]);
    Ok(())
}

#[test]
fn a_failed_sync_of_the_journal_in_a_backup_stops_the_store() -> Outcome {
    let is_journal_sync = |call: &str, path: &Path| call == "sync_data" && is_journal(path);
    let (options, is_failing) = failing_on_demand(&CrashStorage::new(0), ErrorKind::Other, is_journal_sync);
    let store = options.durability(Durability::PageCache).open(DIR)?;
    is_failing.store(true, Ordering::SeqCst);
    assert!(store.backup("/backup").is_err());
    assert!(store.check().is_err());
    Ok(())
}

/// Leaves a producer with a record of epoch 0 in `orders-0`, and only the header of its marker of epoch 2.
fn with_emptied_marker(storage: &CrashStorage) -> Outcome<Store> {
    let clock = clock();
    let store = on(storage).clock(clock.clone()).set("log.cleaner.threads", 0).open(DIR)?;
    let orders =
        store.topic("orders", TopicConfig::partitions(1).compacted().set("delete.retention.ms", 1))?;

    let producer = store.producer("writer")?;
    for key in ["kept", "replaced"] {
        let mut txn = producer.begin()?;
        txn.send(&orders, 0, key, "old")?;
        txn.commit()?;
    }

    // The cleaner removes the second transaction's record, and in a later pass the record of its marker.
    for _ in 0..4 {
        orders.append(0, "replaced", "new")?;
        orders.compact()?;
        clock.advance(10);
    }

    // Check that the log has the intended shape.
    let image = capture(storage);
    let mut rest = &image[Path::new("orders-0/00000000000000000000.log")][..];
    while let Ok((frame, after)) = BatchFrame::parse(rest) {
        if frame.is_control() && frame.producer_epoch() == 2 && frame.records_count() == 0 {
            return Ok(store);
        }
        rest = after;
    }
    Err("the marker was not emptied".into())
}

fn producers(store: &Store) -> Outcome<Vec<ProducerEntry>> {
    Ok(store.broker().partition("orders", 0)?.log().producer_state().unwrap().snapshot().entries)
}

#[test]
fn the_epoch_of_an_emptied_marker_survives_a_backup_a_kill_and_the_loss_of_snapshots() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = with_emptied_marker(&storage)?;
    store.backup("/backup")?;
    kill(&storage, &store);

    let mut image = capture(&storage);
    image.retain(|path, _| path.extension().is_none_or(|extension| extension != "snapshot"));
    let without_snapshots = restore(&image);

    let mut epochs = Vec::new();
    for (storage, path) in [(&storage, "/backup"), (&storage, DIR), (&without_snapshots, DIR)] {
        let store = on(storage).clock(clock()).open(path)?;
        epochs.extend(producers(&store)?.iter().map(|entry| entry.producer_epoch));
        store.close()?;
        assert_verifies(storage, path)?;
    }
    assert_eq!(epochs, [2, 2, 2]);
    Ok(())
}

#[test]
fn verify_accepts_a_snapshot_that_lacks_the_epoch_of_an_emptied_marker_as_kafkas_can() -> Outcome {
    let storage = CrashStorage::new(0);
    with_emptied_marker(&storage)?.close()?;

    let mut image = capture(&storage);
    let file = image.get_mut(Path::new("orders-0/00000000000000000008.snapshot")).ok_or("no snapshot")?;
    let mut snapshot = ProducerSnapshot::parse(file)?;
    snapshot.entries[0].producer_epoch = 1;
    *file = snapshot.encode()?;

    assert_verifies(&restore(&image), DIR)
}

#[test]
fn a_backup_knows_a_producer_whose_batches_were_deleted() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 200))?;
    commit(&store.producer("writer")?, &orders, "old")?;
    orders.append(0, "key", "new")?;
    orders.delete_records(0, 2)?;
    eventually(|| !capture(&storage).contains_key(Path::new("orders-0/00000000000000000000.log")));

    store.backup("/backup")?;
    assert_verifies(&storage, "/backup")?;

    let copied = producers(&on(&storage).open("/backup")?)?;
    assert_eq!(Vec::from_iter(copied.iter().map(|entry| entry.producer_epoch)), [1]);
    assert_eq!(copied, producers(&store)?);
    Ok(())
}

#[test]
fn a_backup_verifies_if_the_batches_of_an_open_transaction_were_deleted() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 120))?;

    Client::new(&store, "client")?.send("orders", &["key"], "open")?;

    for _ in 0..3 {
        orders.append(0, "key", "new")?;
    }
    orders.delete_records(0, 1)?;

    store.backup("/backup")?;
    assert_verifies(&storage, "/backup")
}
