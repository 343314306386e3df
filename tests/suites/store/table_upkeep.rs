//! Tables while their logs change: interleaved transactions, added partitions, compaction, and work in the background.
//!
//! Handles with equal options share one table, so a test passes other options, such as `threads(1)`, to load a second one.
//! A key has *moved* if added partitions have changed its default partition.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use redrive::io::Storage;
use redrive::testing::CrashStorage;
use redrive::{Store, TableOptions, TopicConfig};
use redrive_tests::corpus::fixtures;
use redrive_tests::logs::Rng;

use super::client::{Client, client_transaction};
use super::hooked::hooked;
use super::image::{capture, lose_power, restore, without_journal};
use super::support::{
    ABORT, COMMIT, DAY_MS, DIR, Outcome, assert_verifies, clock, eager, eventually, flip_in_file, in_memory,
    on, with_clock_jumps,
};
use super::tables::{contents, get, many, one_partition, show, with_stock, write};

const ADDITION: &str = "/data/store/stock-1/redrive-partitions-added";

#[test]
fn interleaved_transactions_show_whole_and_hide_no_returned_commit() -> Outcome {
    // Each case has the end of transaction `a`, and the contents during and after transaction `b`.
    for (commits, during, after) in
        [(COMMIT, "a1=A c=C both=A a2=A", "a1=A c=C b=B both=A a2=A"), (ABORT, "c=C", "c=C b=B both=B")]
    {
        let (store, stock) = with_stock(in_memory().clock(clock()), one_partition().set("retention.ms", -1))?;
        let table = stock.table()?;

        let mut a = Client::new(&store, "a")?;
        let mut b = Client::new(&store, "b")?;
        a.send("stock", &["a1"], "A")?;
        write(&store, &stock, 0, "c=C")?;
        b.send("stock", &["b"], "B")?;
        b.send("stock", &["both"], "B")?;
        a.send("stock", &["both"], "A")?;
        stock.partition(0)?.log().roll(0)?;
        a.send("stock", &["a2"], "A")?;
        a.end(commits)?;

        let snapshot = table.snapshot(0)?;
        assert_eq!(show(snapshot.iter())?.join(" "), during);
        assert_eq!(snapshot.offset(), 3);

        // One table has followed the log, one loads all of it, and one resumes from a checkpoint.
        let loaded = stock.table_with(TableOptions::default().checkpoints(false))?;
        table.checkpoint()?;
        let resumed = stock.table_with(TableOptions::default().threads(1))?;
        assert_eq!(resumed.stats()?.scanned_bytes, 0);
        for table in [&table, &loaded, &resumed] {
            assert_eq!(contents(table)?, during);
        }

        b.end(COMMIT)?;
        for table in [&table, &loaded, &resumed] {
            assert_eq!(contents(table)?, after);
        }
        assert_eq!(show(snapshot.iter())?.join(" "), during);
    }
    Ok(())
}

#[test]
fn random_interleavings_show_the_commits_that_began_before_the_first_open_transaction() -> Outcome {
    /// A record, whose value is its step.
    struct Sent {
        transaction: u32,
        key: String,
        step: u32,
    }

    let (store, stock) =
        with_stock(in_memory(), one_partition().set("retention.ms", -1).set("segment.bytes", 2000))?;
    let table = stock.table()?;
    let mut random = Rng::new(3);

    // A transaction is named by the step of its first record.
    let mut open: [Option<(u32, Client)>; 3] = [None, None, None];
    let mut committed = Vec::new();
    let mut records = Vec::new();
    for step in 0..250 {
        let number = random.below(3) as usize;
        if let Some((first, mut client)) = open[number].take_if(|_| random.once_in(3)) {
            let commits = !random.once_in(4);
            client.end(commits)?;
            committed.extend(commits.then_some(first));
        } else {
            let (first, client) = match &mut open[number] {
                Some(begun) => begun,
                empty => empty.insert((step, Client::new(&store, &number.to_string())?)),
            };
            let key = random.below(20).to_string();
            client.send("stock", &[&key], &step.to_string())?;
            records.push(Sent { transaction: *first, key, step });
        }

        let first_open = open.iter().flatten().map(|(first, _)| *first).min().unwrap_or(u32::MAX);
        let visible = records
            .iter()
            .filter(|sent| sent.transaction < first_open && committed.contains(&sent.transaction));
        let expected = in_step_order(visible.map(|sent| (sent.key.clone(), sent.step)).collect());
        if random.once_in(2) {
            assert_eq!(contents(&table)?, expected, "step {step}");
            assert_eq!(
                contents(&stock.table_with(TableOptions::default().threads(1))?)?,
                expected,
                "step {step}"
            );
        }
    }
    Ok(())
}

/// The contents of a table whose values are the steps that wrote them.
fn in_step_order(model: BTreeMap<String, u32>) -> String {
    let mut entries = Vec::from_iter(model);
    entries.sort_by_key(|(_, step)| *step);
    Vec::from_iter(entries.iter().map(|(key, step)| format!("{key}={step}"))).join(" ")
}

#[test]
fn a_snapshot_and_an_iterator_with_closed_files_survive_a_reopen_and_compaction() -> Outcome {
    for is_snapshot in [true, false] {
        let dir = redrive_tests::scale::scratch_dir()?;
        let options = eager().set("redrive.max.open.files", 4).set("log.cleaner.threads", 0);
        let store = options.clone().open(&dir)?;
        let stock = store.topic("stock", one_partition().compacted())?;
        let expected = Vec::from_iter((0..12).map(|key| format!("{key}=old")));
        for change in &expected {
            write(&store, &stock, 0, change)?;
            stock.partition(0)?.log().roll(0)?;
        }

        let records = if is_snapshot { stock.table()?.snapshot(0)?.iter() } else { stock.table()?.iter()? };
        store.close()?;

        let store = options.open(&dir)?;
        let stock = store.get_topic("stock").ok_or("no topic")?;
        write(&store, &stock, 0, &expected.join(" ").replace("old", "new"))?;
        stock.compact()?;
        assert_eq!(show(records)?, expected);
    }
    Ok(())
}

#[test]
fn a_key_that_was_deleted_after_it_moved_stays_deleted_when_tombstones_expire() -> Outcome {
    for keeps_table in [true, false] {
        let clock = clock();
        let storage = CrashStorage::new(0);
        let options = with_clock_jumps(on(&storage), &clock);
        let (store, stock) = with_stock(options.clone(), one_partition().compacted())?;
        write(&store, &stock, 0, "abc=old")?;
        store.topic("stock", TopicConfig::partitions(2))?;
        store.close()?;

        let (store, stock) = with_stock(options, TopicConfig::partitions(2))?;
        let _table = keeps_table.then(|| stock.table()).transpose()?;
        assert_eq!(stock.partition_for("abc"), 1);
        write(&store, &stock, 1, "abc")?;
        write(&store, &stock, 1, "only-here")?;

        let expire = || -> Outcome<Vec<String>> {
            for _ in 0..3 {
                write(&store, &stock, 1, "other=1")?;
                stock.compact()?;
                clock.advance(2 * DAY_MS);
            }
            assert_eq!(contents(&stock.table()?)?, "other=1");
            Ok(show(stock.read_committed(1, ..)?)?)
        };

        assert_eq!(expire()?, ["abc=", "other=1"], "only the tombstone that hides a value is kept");
        write(&store, &stock, 0, "abc")?;
        assert_eq!(expire()?, ["other=1"]);
    }
    Ok(())
}

#[test]
fn a_clock_that_is_set_back_hides_no_update_of_a_moved_key_also_after_a_crash_and_in_a_backup() -> Outcome {
    let clock = clock();
    let storage = CrashStorage::new(0);
    let options = on(&storage).clock(clock.clone());
    let (store, stock) = with_stock(options.clone(), one_partition())?;
    let table = stock.table()?;

    for count in 1..=4 {
        store.topic("stock", TopicConfig::partitions(count))?;
        clock.advance(-60_000);
        for key in (0..20).map(|key| key.to_string()) {
            stock.append(stock.partition_for(&key), &key, count.to_string())?;
            assert_eq!(get(&table, &key)?, Some(count.to_string()), "{key}");
        }
    }

    let fixture = std::fs::read(fixtures().join("partitions-added-v0.txt"))?;
    assert_eq!(storage.content(ADDITION).as_deref(), Some(&fixture[..]));

    store.backup("/data/copy")?;
    lose_power(&storage, &store, 1);

    for directory in [DIR, "/data/copy"] {
        let store = options.clone().open(directory)?;
        let found = contents(&store.get_topic("stock").ok_or("no topic")?.table()?)?;
        assert_eq!(found.matches("=4").count(), 20, "{found}");
        assert_eq!(found.matches('=').count(), 20, "{found}");
        store.close()?;
        assert_verifies(&storage, directory)?;
    }
    Ok(())
}

#[test]
fn a_clock_that_is_set_back_hides_no_update_after_a_commit_that_spanned_an_addition() -> Outcome {
    for (timestamps, reopens) in [("CreateTime", false), ("CreateTime", true), ("LogAppendTime", false)] {
        let clock = clock();
        let options = in_memory().clock(clock.clone());
        let config =
            |count| TopicConfig::partitions(count).compacted().set("message.timestamp.type", timestamps);
        let (mut store, mut stock) = with_stock(options.clone(), config(1))?;

        let keys = Vec::from_iter((0..20).map(|key| key.to_string()));
        let mut txn = store.producer("late")?.begin()?;
        for key in &keys {
            txn.send(&stock, stock.partition_for(key), key, "old")?;
        }
        store.topic("stock", config(2))?;
        txn.commit()?;
        if reopens {
            store.close()?;
            (store, stock) = with_stock(options, config(2))?;
        }

        clock.advance(-DAY_MS);
        for key in &keys {
            stock.append(stock.partition_for(key), key, "new")?;
        }

        for count in [2, 3] {
            let found = contents(&store.topic("stock", config(count))?.table()?)?;
            assert_eq!(found.matches("=new").count(), 20, "{timestamps}, {count} partitions: {found}");
        }
    }
    Ok(())
}

#[test]
fn a_malformed_record_of_added_partitions_refuses_the_table_until_it_is_emptied() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, _) = with_stock(on(&storage), one_partition())?;
    store.topic("stock", TopicConfig::partitions(2))?.append(0, "a", "1")?;
    store.close()?;

    let open = |text: &str| -> Outcome<String> {
        // The journal would restore the file.
        let mut image = without_journal(capture(&storage));
        let file = image.iter_mut().find(|(path, _)| path.ends_with("redrive-partitions-added"));
        let (_, bytes) = file.ok_or("no file")?;
        *bytes = text.into();
        let (_store, stock) = with_stock(on(&restore(&image)), TopicConfig::partitions(2))?;
        Ok(contents(&stock.table()?)?)
    };

    let error = open("0\n1\nstock").expect_err("a refusal").to_string();
    assert!(error.contains(ADDITION), "{error}");
    assert!(error.contains("empty it"), "{error}");
    assert_eq!(open("")?, "a=1");
    Ok(())
}

#[test]
fn a_key_outside_its_default_partition_is_found_after_lookups_have_skipped_that_partition() -> Outcome {
    let (store, stock) = with_stock(in_memory(), TopicConfig::partitions(10))?;
    let table = stock.table()?;
    assert_eq!(stock.partition_for("abc"), 7);
    assert_eq!(get(&table, "abc")?, None);

    for key in (0..50).map(|key| key.to_string()) {
        stock.append(stock.partition_for(&key), &key, "v")?;
        assert_eq!(get(&table, "abc")?, None);
    }

    write(&store, &stock, 3, "abc=1")?;
    for _ in 0..2 {
        assert_eq!(get(&table, "abc")?.as_deref(), Some("1"));
    }
    Ok(())
}

/// Runs `test` while the thread for long work is stuck in the checkpoint of another topic.
fn while_the_background_is_busy<T>(
    storage: &CrashStorage,
    test: impl FnOnce(&Store) -> Outcome<T>,
) -> Outcome<(Store, T)> {
    let gate = Arc::new(Mutex::new(()));
    let held = Arc::clone(&gate);
    let is_stuck = Arc::new(AtomicBool::new(false));
    let has_arrived = Arc::clone(&is_stuck);
    let options = hooked(storage, move |_, path| {
        if path.ends_with("busy-0/redrive-table-checkpoint.tmp") {
            has_arrived.store(true, Ordering::SeqCst);
            drop(held.lock());
        }
        Ok(())
    });

    let store = options.set("redrive.checkpoint.min.bytes", 1).set("log.cleaner.threads", 0).open(DIR)?;
    let busy = store.topic("busy", one_partition())?;
    let _table = busy.table()?;

    let closed = gate.lock();
    busy.append(0, "key", [0; 10_000])?;
    eventually(|| is_stuck.load(Ordering::SeqCst));
    let result = test(&store)?;
    drop(closed);
    Ok((store, result))
}

#[test]
fn the_old_index_serves_after_compaction_until_one_rebuild_and_a_checkpoint_follow() -> Outcome {
    let storage = CrashStorage::new(0);
    let (_store, (stock, table, scanned)) = while_the_background_is_busy(&storage, |store| {
        let stock = store.topic("stock", one_partition().compacted().set("segment.bytes", 2000))?;
        let log = Arc::clone(stock.partition(0)?.log());
        let table = stock.table()?;
        write(store, &stock, 0, &many("old"))?;
        write(store, &stock, 0, &many("new"))?;

        let written = log.size();
        stock.compact()?;
        let removed = written - log.size();

        write(store, &stock, 0, "key-1=newest key-2")?;
        assert!(contents(&table)?.starts_with("key-0=new key-3=new"));
        assert_eq!(table.len()?, 999);
        assert_eq!(get(&table, "key-1")?.as_deref(), Some("newest"));
        assert_eq!(table.stats()?.scanned_bytes, log.size() + removed, "each batch was read once");
        Ok((stock, table, log.size() + removed))
    })?;

    // The background is free now, and scans the compacted log once.
    eventually(|| storage.content("/data/store/stock-0/redrive-table-checkpoint").is_some());
    assert_eq!(table.stats()?.scanned_bytes, scanned + stock.partition(0)?.log().size());
    let resumed = stock.table_with(TableOptions::default().threads(1))?;
    assert_eq!(resumed.stats()?.scanned_bytes, 0);
    assert_eq!(contents(&resumed)?, contents(&table)?);
    Ok(())
}

#[test]
fn deleted_records_disappear_at_once_without_a_scan_also_from_a_checkpoint() -> Outcome {
    while_the_background_is_busy(&CrashStorage::new(0), |store| {
        for codec in ["producer", "lz4"] {
            let stock = store.topic(codec, one_partition().set("compression.type", codec))?;
            let table = stock.table()?;
            let mut random = Rng::new(5);
            // The value of a record is its offset.
            let mut model = BTreeMap::new();
            let mut start = 0;

            // Each round takes five offsets: four records and a marker.
            for first in (0..200).step_by(5) {
                let records =
                    Vec::from_iter((first..first + 4).map(|offset| (random.below(30).to_string(), offset)));
                let changes = Vec::from_iter(records.iter().map(|(key, offset)| format!("{key}={offset}")));
                write(store, &stock, 0, &changes.join(" "))?;
                model.extend(records);
                // This read makes the table catch up before the deletion.
                table.len()?;
                if first % 20 == 0 {
                    table.checkpoint()?;
                }

                start += random.below(4) as u32;
                stock.delete_records(0, start.into())?;
                model.retain(|_, offset| *offset >= start);

                // New options each time, because a background job may still hold the previous table.
                let resumed =
                    stock.table_with(TableOptions::default().cache_bytes(1_000_000 + first as usize))?;
                for table in [&table, &resumed] {
                    assert_eq!(contents(table)?, in_step_order(model.clone()), "{codec}");
                    for key in (0..30).map(|key| key.to_string()) {
                        assert_eq!(get(table, &key)?, model.get(&key).map(u32::to_string));
                    }
                }
                assert_eq!(table.stats()?.scanned_bytes, stock.partition(0)?.log().size());
                assert!(first % 20 != 0 || resumed.stats()?.scanned_bytes == 0);
            }
        }
        Ok(())
    })
    .map(drop)
}

#[test]
fn updates_of_existing_keys_do_not_fail_reads_within_a_limit_that_a_new_load_fits() -> Outcome {
    // The limit is a multiple of the memory that a new load takes.
    for (count, times) in [(1, 3), (1, 2), (4, 2)] {
        let (store, stock) = with_stock(in_memory(), TopicConfig::partitions(count))?;
        let update = |keys: std::ops::Range<i32>, round: i32| {
            (0..count).try_for_each(|partition| {
                let changes =
                    Vec::from_iter(keys.clone().map(|key| format!("{partition}-{}={round}", key % 1500)));
                write(&store, &stock, partition, &changes.join(" "))
            })
        };

        update(0..1500, 0)?;
        let limit = times * stock.table()?.stats()?.memory_bytes;
        let table = stock.table_with(TableOptions::default().memory_bytes_max(limit))?;

        for round in 1..20 {
            update(300 * round..300 * (round + 1), round)?;
            assert_eq!(get(&table, &format!("0-{}", 300 * round % 1500))?, Some(round.to_string()));
            assert!(table.stats()?.memory_bytes <= limit);
        }
    }
    Ok(())
}

#[test]
fn a_moved_key_stays_deleted_if_an_open_transaction_hid_its_value_when_the_tombstone_expired() -> Outcome {
    let (store, stock) = with_stock(in_memory(), one_partition().compacted().set("delete.retention.ms", 0))?;
    let mut open = Client::new(&store, "open")?;
    open.send("stock", &["aborted"], "1")?;
    write(&store, &stock, 0, "abc=old")?;

    store.topic("stock", TopicConfig::partitions(2))?;
    write(&store, &stock, 1, "abc")?;
    for _ in 0..3 {
        write(&store, &stock, 1, "other=1")?;
        stock.compact()?;
    }

    open.end(ABORT)?;
    assert_eq!(contents(&stock.table()?)?, "other=1");
    Ok(())
}

#[test]
fn a_close_right_after_compaction_leaves_a_checkpoint() -> Outcome {
    let options = in_memory().set("redrive.checkpoint.min.bytes", 1);
    let (store, stock) = with_stock(options.clone(), one_partition().compacted())?;
    write(&store, &stock, 0, "a=1 a=2")?;

    let _table = stock.table()?;
    stock.compact()?;
    store.close()?;

    let (_store, stock) = with_stock(options, one_partition())?;
    let table = stock.table()?;
    assert_eq!(contents(&table)?, "a=2");
    assert_eq!(table.stats()?.scanned_bytes, 0);
    Ok(())
}

#[test]
fn a_checkpoint_whose_damage_is_found_by_a_read_is_replaced_without_a_write() -> Outcome {
    const CHECKPOINT: &str = "/data/store/stock-0/redrive-table-checkpoint";
    let open = |storage: &CrashStorage| {
        with_stock(on(storage).set("redrive.checkpoint.min.bytes", 1), one_partition())
    };

    let storage = CrashStorage::new(0);
    let (store, stock) = open(&storage)?;
    write(&store, &stock, 0, &Vec::from_iter((0..4000).map(|key| format!("{key}=v"))).join(" "))?;
    stock.table()?.checkpoint()?;
    store.close()?;

    let byte = storage.content(CHECKPOINT).ok_or("no checkpoint")?[20_000];
    storage.open_writable(CHECKPOINT.as_ref())?.write_at(20_000, &[!byte])?;

    // The first run replaces the checkpoint, and the second finds it intact.
    for is_damaged in [true, false] {
        let before = storage.content(CHECKPOINT);
        let (store, stock) = open(&storage)?;
        let table = stock.table()?;
        assert_eq!(table.stats()?.scanned_bytes, 0);
        for key in 0..4000 {
            assert_eq!(get(&table, &key.to_string())?.as_deref(), Some("v"));
        }
        store.close()?;
        assert_eq!(storage.content(CHECKPOINT) != before, is_damaged);
    }
    Ok(())
}

#[test]
fn a_record_is_checked_on_each_read_with_its_header_but_without_the_rest_of_its_batch() -> Outcome {
    for (what, position, is_readable) in [
        ("its value", 50_000, false),
        ("the timestamp of its batch", 30, false),
        ("another value", 20_000, true),
    ] {
        let directory = tempfile::tempdir()?;
        let store = Store::open(&directory)?;
        let stock = store.topic("stock", one_partition())?;
        let long = "v".repeat(40_000);
        client_transaction(&store, &stock, &[vec!["first".into(), "second".into()]], &long, COMMIT)?;
        let table = stock.table()?;
        table.checkpoint()?;
        assert_eq!(table.record("second")?.map(|record| record.offset()), Some(1));

        flip_in_file(&directory.path().join("stock-0/00000000000000000000.log"), position, 0xff)?;
        match table.record("second") {
            Ok(record) => {
                assert!(is_readable, "{what}");
                assert!(record.is_some_and(|record| record.value() == Some(long.as_bytes())), "{what}");
            }
            Err(error) => {
                assert!(!is_readable, "{what}: {error}");
                assert!(error.to_string().contains("CRC does not match"), "{what}: {error}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_removed_key_stays_removed_if_a_writer_had_chosen_another_partition_and_no_table_is_open() -> Outcome {
    let clock = clock();
    let options = with_clock_jumps(in_memory(), &clock);
    let (store, stock) = with_stock(options, TopicConfig::partitions(2).compacted())?;
    let default = stock.partition_for("apples");
    stock.append(1 - default, "apples", "12")?;
    clock.advance(1);
    write(&store, &stock, default, "apples pears")?;

    // The first pass starts the retention of the tombstones, and a later one could remove them.
    for day in 0..3 {
        stock.append(default, "day", day.to_string())?;
        stock.compact()?;
        clock.advance(2 * DAY_MS);
    }
    assert_eq!(get(&stock.table()?, "apples")?, None);
    Ok(())
}
