//! Tables: their contents, how they follow the log, their checkpoints and their limits.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::store::{Record, StoreOptions};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Error, Offset, Store, StoreError, Table, TableOptions, Topic, TopicConfig, block_on};
use redrive_tests::logs::Rng;

use super::client::Client;
use super::hooked::hooked;
use super::image::{capture, kill, lose_power, restore};
use super::support::{
    ABORT, COMMIT, DAY_MS, DIR, Outcome, START_MS, assert_verifies, clock, eventually, in_memory, on,
    open_files, text, with_clock_jumps,
};

const CHECKPOINT: &str = "/data/store/stock-0/redrive-table-checkpoint";

pub(super) fn with_stock(options: StoreOptions, config: TopicConfig) -> Outcome<(Store, Topic)> {
    let store = options.open(DIR)?;
    let stock = store.topic("stock", config)?;
    Ok((store, stock))
}

pub(super) fn one_partition() -> TopicConfig {
    TopicConfig::partitions(1)
}

/// Commits changes like `a=1 b=2 c` to a partition. A key without a value is deleted.
pub(super) fn write(store: &Store, topic: &Topic, partition: i32, changes: &str) -> Result<(), StoreError> {
    let mut txn = store.producer("writer")?.begin()?;
    for change in changes.split(' ') {
        match change.split_once('=') {
            Some((key, value)) => txn.send(topic, partition, key, value)?,
            None => txn.delete(topic, partition, change)?,
        }
    }
    txn.commit()
}

/// Changes for 1,000 keys.
pub(super) fn many(value: &str) -> String {
    Vec::from_iter((0..1000).map(|key| format!("key-{key}={value}"))).join(" ")
}

/// Each record as `key=value`.
pub(super) fn show(
    records: impl Iterator<Item = Result<Record, StoreError>>,
) -> Result<Vec<String>, StoreError> {
    records.map(|record| record.map(|one| format!("{}={}", text(one.key()), text(one.value())))).collect()
}

pub(super) fn get(table: &Table, key: &str) -> Result<Option<String>, StoreError> {
    Ok(table.get(key)?.map(|value| text(Some(&value))))
}

/// The entries in the order of iteration, after checking that lookups and the count agree with them.
#[track_caller]
pub(super) fn contents(table: &Table) -> Result<String, StoreError> {
    let entries = show(table.iter()?)?;
    assert_eq!(table.len()?, entries.len(), "{entries:?}");
    assert_eq!(table.is_empty()?, entries.is_empty(), "{entries:?}");
    for (key, value) in entries.iter().filter_map(|entry| entry.split_once('=')) {
        assert_eq!(get(table, key)?.as_deref(), Some(value), "{key}");
    }
    Ok(entries.join(" "))
}

#[test]
fn a_table_has_the_latest_value_of_each_key_in_every_codec() -> Outcome {
    for codec in ["producer", "gzip", "snappy", "lz4", "zstd"] {
        let (store, stock) = with_stock(in_memory(), one_partition().set("compression.type", codec))?;
        write(&store, &stock, 0, "a=1 b=2 c=3 a=4")?;
        let table = stock.table_with(TableOptions::default().cache_bytes(0))?;
        assert_eq!(contents(&table)?, "b=2 c=3 a=4");

        write(&store, &stock, 0, "b c= A=5 =6 absent")?;
        assert_eq!(contents(&table)?, "a=4 c= A=5 =6", "{codec}");
        assert_eq!([get(&table, "b")?, get(&table, "absent")?, get(&table, "a\0")?], [None, None, None]);
    }
    Ok(())
}

#[test]
fn a_record_has_its_offset_timestamp_and_headers_and_one_without_a_key_is_counted() -> Outcome {
    let (_store, stock) = with_stock(in_memory(), one_partition())?;
    let headers = [(&b"unit"[..], Some(&b"kg"[..]))];
    stock.append_record(0, &NewRecord { value: Some(b"keyless"), ..NewRecord::default() })?;
    stock.append_record(
        0,
        &NewRecord { timestamp: 77, key: Some(b"a"), value: Some(b"1"), headers: &headers },
    )?;

    let table = stock.table()?;
    let record = table.record("a")?.ok_or("no record")?;
    assert_eq!(record.offset(), 1);
    assert_eq!(record.timestamp(), 77);
    assert_eq!(Vec::from_iter(record.headers()), headers);
    assert_eq!(contents(&table)?, "a=1");
    assert_eq!(table.stats()?.keyless_records, 1);
    Ok(())
}

#[test]
fn an_uncompressed_value_is_not_copied() -> Outcome {
    let dir = tempfile::tempdir()?;
    let stock = Store::open(&dir)?.topic("stock", one_partition())?;
    stock.append(0, "a", "1")?;

    let value = stock.table()?.get("a")?.ok_or("no value")?;
    let record = stock.read_committed(0, ..)?.next().ok_or("no record")??;
    assert_eq!(record.value().map(<[u8]>::as_ptr), Some(value.as_ptr()));
    Ok(())
}

#[test]
fn open_and_aborted_transactions_never_show() -> Outcome {
    for (commits, expected) in [(ABORT, "a=1 b=2"), (COMMIT, "a=pending b=2")] {
        let (store, stock) = with_stock(in_memory(), one_partition())?;
        let table = stock.table()?;
        write(&store, &stock, 0, "a=1")?;

        let mut client = Client::new(&store, "client")?;
        client.send("stock", &["a"], "pending")?;

        write(&store, &stock, 0, "b=2")?;
        assert_eq!(contents(&table)?, "a=1");
        assert_eq!(table.snapshot(0)?.offset(), 2);

        client.end(commits)?;
        assert_eq!(contents(&table)?, expected);
    }
    Ok(())
}

#[test]
fn each_writer_sees_its_commit_while_others_commit_and_the_topic_is_compacted() -> Outcome {
    let (store, stock) = with_stock(in_memory(), one_partition().compacted().set("segment.bytes", 2000))?;
    let table = stock.table()?;
    let work = |name: &str| {
        let producer = store.producer(name)?;
        for round in 0..100 {
            let value = round.to_string();
            let mut txn = producer.begin()?;
            txn.send(&stock, 0, name, &value)?;
            txn.send(&stock, 0, format!("{name}-copy"), &value)?;
            txn.commit()?;

            assert_eq!(get(&table, name)?, Some(value));
            let snapshot = table.snapshot(0)?;
            assert_eq!(snapshot.get("a")?, snapshot.get("a-copy")?, "a snapshot has whole transactions");
            if round % 25 == 0 {
                stock.compact()?;
            }
        }
        Ok::<_, StoreError>(())
    };

    std::thread::scope(|scope| {
        let threads = ["a", "b", "c"].map(|name| scope.spawn(move || work(name)));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    assert_eq!(table.len()?, 6);
    Ok(())
}

#[test]
fn a_snapshot_keeps_its_contents_through_commits_compaction_deletion_and_closing() -> Outcome {
    let (store, stock) = with_stock(in_memory(), one_partition().compacted())?;
    write(&store, &stock, 0, "a=1 b=2")?;
    let table = stock.table()?;
    let snapshot = table.snapshot(0)?;

    write(&store, &stock, 0, "a=3 b")?;
    assert_eq!(show(stock.read_committed(0, snapshot.offset()..)?)?, ["a=3", "b="]);

    stock.compact()?;
    assert_eq!(contents(&table)?, "a=3");
    assert!(matches!(table.snapshot(1), Err(StoreError::UnknownPartition(_))));

    store.delete_topic("stock")?;
    store.close()?;
    assert_eq!(snapshot.offset(), 3);
    assert_eq!(snapshot.len()?, 2);
    assert!(!snapshot.is_empty()?);
    assert_eq!(show(snapshot.iter())?, ["a=1", "b=2"]);
    assert_eq!(snapshot.record("b")?.map(|record| record.offset()), Some(1));
    Ok(())
}

#[test]
fn keys_disappear_with_the_records_that_retention_and_delete_records_remove() -> Outcome {
    let clock = clock();
    let (store, stock) =
        with_stock(with_clock_jumps(in_memory(), &clock), one_partition().set("retention.ms", DAY_MS))?;
    let table = stock.table()?;
    write(&store, &stock, 0, "a=1 b=2 c=3 a=4")?;
    assert_eq!(contents(&table)?, "b=2 c=3 a=4");

    stock.delete_records(0, 2)?;
    assert_eq!(contents(&table)?, "c=3 a=4");
    assert_eq!(get(&table, "b")?, None);

    clock.advance(2 * DAY_MS);
    eventually(|| stock.offsets(0).is_ok_and(|offsets| offsets.is_empty()));
    write(&store, &stock, 0, "d=5")?;
    assert_eq!(contents(&table)?, "d=5");
    assert_eq!(get(&table, "a")?, None);
    Ok(())
}

#[test]
fn a_table_of_an_emptied_partition_has_every_record_of_the_next_segment() -> Outcome {
    // Retention would remove the old segment, and so force a reload.
    let options = in_memory().clock(clock()).set("log.retention.check.interval.ms", DAY_MS);
    for count in [1, 2, 3] {
        let (_store, stock) =
            with_stock(options.clone().storage(Arc::new(CrashStorage::new(0))), one_partition())?;
        stock.append(0, "a", "1")?;
        stock.append(0, "b", "2")?;
        stock.delete_records(0, 2)?;
        let table = stock.table()?;

        stock.partition(0)?.log().roll(START_MS)?;
        for key in 0..count {
            stock.append(0, key.to_string(), "v")?;
        }
        assert_eq!(contents(&table)?, ["0=v", "1=v", "2=v"][..count].join(" "));
    }
    Ok(())
}

/// The files below a directory that this process has open or mapped although they are deleted.
fn pinned_files(directory: &Path) -> usize {
    let mut names = Vec::from_iter(open_files().iter().map(|path| path.to_string_lossy().into_owned()));
    names.extend(std::fs::read_to_string("/proc/self/maps").expect("a list").lines().map(str::to_owned));

    let directory = directory.to_string_lossy();
    names
        .iter()
        .filter(|name| name.contains(&*directory) && name.contains(".log") && name.ends_with("(deleted)"))
        .count()
}

#[test]
fn a_table_that_is_not_read_releases_compacted_segments_and_those_of_a_deleted_topic() -> Outcome {
    let dir = tempfile::tempdir()?;
    let store = Store::options().set("log.flush.offset.checkpoint.interval.ms", 10).open(&dir)?;
    let stock = store.topic("stock", one_partition().compacted())?;
    write(&store, &stock, 0, "a=1 a=2")?;
    let table = stock.table()?;
    let snapshot = table.snapshot(0)?;

    stock.compact()?;
    store.remove_deleted()?;
    stock.partition(0)?.log().remove_deleted(i64::MAX)?;
    assert!(pinned_files(dir.path()) > 0, "the snapshot pins the old segment");

    drop(snapshot);
    eventually(|| pinned_files(dir.path()) == 0);
    assert_eq!(contents(&table)?, "a=2");

    store.delete_topic("stock")?;
    eventually(|| pinned_files(dir.path()) == 0);
    assert!(matches!(table.get("a"), Err(StoreError::UnknownPartition(_))));
    Ok(())
}

#[test]
fn a_key_that_moves_to_an_added_partition_stays_one_key() -> Outcome {
    let clock = clock();
    let (store, stock) = with_stock(in_memory().clock(clock.clone()), one_partition())?;
    let table = stock.table()?;
    write(&store, &stock, 0, "moved=1 deleted=2 kept=3")?;

    store.topic("stock", TopicConfig::partitions(3))?;
    assert_eq!(contents(&table)?, "moved=1 deleted=2 kept=3");

    clock.advance(1);
    write(&store, &stock, 2, "moved=4 deleted new=5")?;
    assert_eq!(contents(&table)?, "kept=3 moved=4 new=5");
    assert_eq!(get(&table, "deleted")?, None);
    assert_eq!(show(table.snapshot(0)?.iter())?, ["moved=1", "deleted=2", "kept=3"]);

    clock.advance(1);
    write(&store, &stock, 0, "deleted=6 moved")?;
    assert_eq!(contents(&table)?, "kept=3 deleted=6 new=5");
    Ok(())
}

#[test]
fn equal_timestamps_go_to_the_partition_for_the_key_and_then_to_the_highest() -> Outcome {
    let (store, stock) = with_stock(in_memory().clock(clock()), TopicConfig::partitions(10))?;
    let table = stock.table()?;
    assert_eq!(stock.partition_for("abc"), 7);
    for (partition, expected) in [(3, "abc=3"), (1, "abc=3"), (7, "abc=7"), (9, "abc=7")] {
        write(&store, &stock, partition, &format!("abc={partition}"))?;
        assert_eq!(contents(&table)?, expected);
    }
    Ok(())
}

#[test]
fn random_writes_to_any_partition_give_the_contents_of_a_map() -> Outcome {
    let (_store, stock) = with_stock(in_memory().clock(clock()), TopicConfig::partitions(4))?;
    let table = stock.table()?;
    let mut random = Rng::new(7);
    let mut model = BTreeMap::new();

    for step in 0..600 {
        let key = format!("key-{}", random.below(150));
        let value = (!random.once_in(4)).then(|| step.to_string());
        let record = NewRecord {
            timestamp: START_MS + step,
            key: Some(key.as_bytes()),
            value: value.as_deref().map(str::as_bytes),
            headers: &[],
        };
        stock.append_record(random.below(4) as i32, &record)?;
        assert_eq!(get(&table, &key)?, value);
        model.insert(key, value);

        if random.once_in(20) {
            let live = model.iter().filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
            let mut expected = Vec::from_iter(live);
            expected.sort();
            // One has followed the log, and the other loads it.
            for table in [&table, &stock.table_with(TableOptions::default().threads(1))?] {
                let mut found = Vec::from_iter(contents(table)?.split_terminator(' ').map(str::to_owned));
                found.sort();
                assert_eq!(found, expected);
            }
        }
    }
    Ok(())
}

#[test]
fn a_table_ends_with_its_topic_and_with_its_store() -> Outcome {
    let (store, old) = with_stock(in_memory(), one_partition())?;
    write(&store, &old, 0, "a=old")?;
    let table = old.table()?;
    table.checkpoint()?;

    store.delete_topic("stock")?;
    let new = store.topic("stock", one_partition())?;
    write(&store, &new, 0, "b=new")?;

    let calls = |topic: &Topic, table: &Table| {
        [
            topic.table().map(drop),
            table.get("a").map(drop),
            table.record("a").map(drop),
            table.len().map(drop),
            table.iter().map(drop),
            table.snapshot(0).map(drop),
            table.stats().map(drop),
            table.checkpoint(),
        ]
    };
    for result in calls(&old, &table) {
        assert!(matches!(result, Err(StoreError::UnknownPartition(_))), "{result:?}");
    }

    let table = new.table()?;
    assert_eq!(contents(&table)?, "b=new");

    store.close()?;
    for result in calls(&new, &table) {
        assert!(matches!(result, Err(StoreError::Closed)), "{result:?}");
    }
    Ok(())
}

#[test]
fn a_table_stays_readable_after_a_failed_write() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, stock) = with_stock(on(&storage), one_partition())?;
    let table = stock.table()?;
    write(&store, &stock, 0, "a=1")?;

    storage.set_fault(storage.operations(), CrashFault::DiskFull);
    assert!(stock.append(0, "a", "lost").is_err());
    assert_eq!(contents(&table)?, "a=1");
    assert!(matches!(table.checkpoint(), Err(StoreError::DiskFull(_))));
    Ok(())
}

#[test]
fn a_follower_shows_records_below_its_high_watermark_and_forgets_truncated_ones() -> Outcome {
    let (_store, stock) = with_stock(in_memory().replicated(), one_partition())?;
    let table = stock.table()?;
    let partition = stock.partition(0)?;
    let append = |offset, key: &str, value: &str| -> Outcome {
        let record = NewRecord {
            timestamp: 1,
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            headers: &[],
        };
        let batch = BatchBuilder::new(Offset(offset)).leader_epoch(0).push(&record)?.build()?;
        partition.append_as_follower(&batch)?;
        Ok(partition.log().sync()?)
    };

    append(0, "a", "1")?;
    append(1, "b", "2")?;
    partition.set_high_watermark(Offset(1))?;
    assert_eq!(contents(&table)?, "a=1");

    partition.set_high_watermark(Offset(2))?;
    assert_eq!(contents(&table)?, "a=1 b=2");
    table.checkpoint()?;

    // The log gets its old size and offsets back before the table is read again.
    partition.truncate_to(Offset(1))?;
    append(1, "c", "3")?;
    partition.set_high_watermark(Offset(2))?;
    assert_eq!(contents(&table)?, "a=1 c=3");
    assert_eq!(get(&table, "b")?, None);

    partition.reset(Offset(9))?;
    assert_eq!(contents(&table)?, "");

    partition.become_leader(1)?;
    let append = stock.append_async(0, "d", "4");
    eventually(|| partition.offsets().log_end_offset == Offset(10));
    partition.set_high_watermark(Offset(10))?;
    block_on(append)?;
    assert_eq!(contents(&table)?, "d=4");
    Ok(())
}

#[test]
fn a_backup_and_a_read_only_store_have_tables_and_are_not_changed_by_them() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, stock) = with_stock(on(&storage).set("redrive.checkpoint.min.bytes", 1), one_partition())?;
    write(&store, &stock, 0, "a=1 b=2")?;
    stock.table()?.checkpoint()?;
    write(&store, &stock, 0, "a=3")?;

    store.backup("/data/copy")?;
    write(&store, &stock, 0, "b")?;
    lose_power(&storage, &store, 1);

    let operations = storage.operations();
    for (directory, expected) in [(DIR, "a=3"), ("/data/copy", "b=2 a=3")] {
        let store = on(&storage).read_only().open(directory)?;
        let table = store.get_topic("stock").ok_or("no topic")?.table()?;
        assert_eq!(contents(&table)?, expected);
        assert!(matches!(table.checkpoint(), Err(StoreError::ReadOnly)));
        store.close()?;
    }
    assert_eq!(storage.trace()[operations..], []);
    Ok(())
}

#[test]
fn a_restart_scans_only_the_records_after_the_checkpoint() -> Outcome {
    type Ending = fn(&CrashStorage, Store, Table) -> Outcome;
    // Each case has the interval of the background's checkpoints in ms, and a way to end the first run.
    let endings: [(&str, i32, Ending); 4] = [
        ("closing the store writes one", 60_000, |_, store, _table| Ok(store.close()?)),
        ("dropping the table writes one", 60_000, |storage, store, table| {
            drop(table);
            eventually(|| storage.content(CHECKPOINT).is_some());
            lose_power(storage, &store, 1);
            Ok(())
        }),
        ("a call writes one", 60_000, |storage, store, table| {
            table.checkpoint()?;
            lose_power(storage, &store, 1);
            Ok(())
        }),
        ("the store's thread writes one", 5, |storage, store, _table| {
            eventually(|| storage.content(CHECKPOINT).is_some());
            kill(storage, &store);
            Ok(())
        }),
    ];

    for (case, interval_ms, end) in endings {
        let storage = CrashStorage::new(0);
        let options = on(&storage)
            .set("redrive.checkpoint.min.bytes", 1000)
            .set("log.flush.offset.checkpoint.interval.ms", interval_ms);
        let (store, stock) = with_stock(options, one_partition())?;
        let table = stock.table()?;
        write(&store, &stock, 0, &many(&"v".repeat(100)))?;
        end(&storage, store, table)?;

        let (store, stock) = with_stock(on(&storage), one_partition())?;
        let covered = stock.partition(0)?.log().size();
        write(&store, &stock, 0, "key-1=new key-2")?;

        let table = stock.table()?;
        assert_eq!(table.stats()?.scanned_bytes, stock.partition(0)?.log().size() - covered, "{case}");
        assert_eq!(table.len()?, 999, "{case}");
        assert_eq!(get(&table, "key-1")?.as_deref(), Some("new"), "{case}");
        assert_eq!(get(&table, "key-3")?, Some("v".repeat(100)), "{case}");

        store.close()?;
        assert_verifies(&storage, DIR)?;
    }
    Ok(())
}

#[test]
fn a_checkpoint_that_is_corrupt_or_outdated_by_compaction_is_ignored() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, stock) = with_stock(on(&storage), one_partition().compacted())?;
    write(&store, &stock, 0, "a=1 b=2 a=3")?;
    stock.table()?.checkpoint()?;
    store.close()?;
    let image = capture(&storage);

    for is_corrupt in [true, false] {
        let mut image = image.clone();
        let file = image.get_mut(Path::new("stock-0/redrive-table-checkpoint")).ok_or("no checkpoint")?;
        if is_corrupt {
            *file.last_mut().ok_or("the checkpoint is empty")? ^= 1;
        }
        let (_store, stock) = with_stock(on(&restore(&image)), one_partition())?;
        if !is_corrupt {
            stock.compact()?;
        }

        let table = stock.table()?;
        assert_eq!(contents(&table)?, "b=2 a=3");
        assert_eq!(table.stats()?.scanned_bytes, stock.partition(0)?.log().size());
    }
    Ok(())
}

#[test]
fn without_a_table_or_with_checkpoints_off_no_checkpoint_is_written() -> Outcome {
    for (is_enabled, options) in [
        (true, None),
        (true, Some(TableOptions::default().checkpoints(false))),
        (false, Some(TableOptions::default())),
    ] {
        let storage = CrashStorage::new(0);
        let eager =
            on(&storage).set("redrive.checkpoint.min.bytes", 1).set("redrive.checkpoint.enable", is_enabled);
        let (store, stock) = with_stock(eager, one_partition())?;
        write(&store, &stock, 0, &many("v"))?;

        if let Some(options) = options {
            stock.table_with(options)?.checkpoint()?;
        }
        store.close()?;
        assert_eq!(storage.content(CHECKPOINT), None);
    }
    Ok(())
}

#[test]
fn a_checkpoint_that_cannot_be_written_leaves_no_file_and_does_not_fail_the_store() -> Outcome {
    let storage = CrashStorage::new(0);
    let failures = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&failures);
    let options = hooked(&storage, move |method, path| {
        if method == "rename" && path.ends_with("redrive-table-checkpoint.tmp") {
            counted.fetch_add(1, Ordering::SeqCst);
            return Err(ErrorKind::PermissionDenied.into());
        }
        Ok(())
    });

    let options =
        options.set("redrive.checkpoint.min.bytes", 1).set("log.flush.offset.checkpoint.interval.ms", 5);
    let (store, stock) = with_stock(options, one_partition())?;
    let table = stock.table()?;

    write(&store, &stock, 0, &many(&"v".repeat(100)))?;
    eventually(|| failures.load(Ordering::SeqCst) > 0);
    assert!(matches!(table.checkpoint(), Err(StoreError::Storage(_))));

    write(&store, &stock, 0, "key-0")?;
    assert_eq!(table.len()?, 999);

    store.close()?;
    assert_eq!(failures.load(Ordering::SeqCst), 3, "in the background, on request and at the close");
    assert_eq!(storage.content(format!("{CHECKPOINT}.tmp")), None);
    Ok(())
}

#[test]
fn a_directory_that_lacks_a_partition_gives_snapshots_but_no_answer_for_the_whole_topic() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, stock) = with_stock(on(&storage), TopicConfig::partitions(3))?;
    stock.append(1, "a", "1")?;
    stock.append(2, "b", "2")?;
    store.close()?;

    let mut image = capture(&storage);
    image.retain(|path, _| path.starts_with("stock-0") || path.starts_with("stock-2"));
    let store = on(&restore(&image)).open(DIR)?;
    let table = store.get_topic("stock").ok_or("no topic")?.table()?;

    for result in
        [table.get("a").map(drop), table.record("a").map(drop), table.len().map(drop), table.iter().map(drop)]
    {
        assert!(
            matches!(&result, Err(StoreError::UnknownPartition(name)) if name.partition == 1),
            "{result:?}"
        );
    }
    assert_eq!(show(table.snapshot(2)?.iter())?, ["b=2"]);
    Ok(())
}

#[test]
fn handles_with_equal_options_share_one_table() -> Outcome {
    let (store, stock) = with_stock(in_memory(), one_partition())?;
    write(&store, &stock, 0, "a=1 b=2")?;
    let table = stock.table()?;
    let size = stock.partition(0)?.log().size();

    // A table that is loaded now has nothing to scan.
    stock.delete_records(0, 3)?;
    assert_eq!(table.stats()?.scanned_bytes, size);
    assert_eq!(store.get_topic("stock").ok_or("no topic")?.table()?.stats()?.scanned_bytes, size);
    assert_eq!(stock.table_with(TableOptions::default().threads(1))?.stats()?.scanned_bytes, 0);
    Ok(())
}

#[test]
fn a_table_above_its_budget_fails_reads_but_not_writes_and_recovers_when_it_fits() -> Outcome {
    let (store, stock) = with_stock(in_memory(), TopicConfig::partitions(8))?;
    let fill =
        |partition| write(&store, &stock, partition, &many("v").replace("key", &format!("{partition}")));
    fill(0)?;

    // Enough for any one partition, also while it is being loaded, but not for all.
    let budget = 6 * stock.table()?.stats()?.memory_bytes;
    let options = TableOptions::default().memory_bytes_max(budget);
    let table = stock.table_with(options.clone())?;

    (1..8).try_for_each(fill)?;
    for result in [table.get("0-1").map(drop), table.len().map(drop), stock.table_with(options).map(drop)] {
        let Err(StoreError::Storage(error)) = result else { panic!("{result:?}") };
        assert!(matches!(*error, Error::Memory { needed, .. } if needed > budget), "{error}");
        assert!(error.to_string().contains(&budget.to_string()), "{error}");
    }
    store.check()?;

    // Each partition has 1,000 records and a marker.
    for partition in 1..8 {
        stock.delete_records(partition, 1001)?;
    }
    assert_eq!(table.len()?, 1000);
    assert!(table.stats()?.memory_bytes <= budget);
    Ok(())
}
