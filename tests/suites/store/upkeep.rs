//! Background work is started by events, and what it has learned survives a restart.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use redrive::coordinator::{CoordinatorError, Listing};
use redrive::internals::SteppedCoordinator;
use redrive::io::{EntryKind, Storage};
use redrive::store::{Store, StoreError, StoreOptions, Topic, TopicConfig};
use redrive::testing::CrashStorage;
use redrive_tests::corpus::fixtures;
use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::scratch_dir;

use super::client::client_transaction;
use super::hooked::{fail_if, hooked};
use super::image::{capture, is_segment, kill, restore};
use super::layout::HEADER_BYTES;
use super::support::{COMMIT, DAY_MS, DIR, Outcome, assert_verifies, clock, eventually, on, values_of};

const MB: u64 = 1_000_000;
const ESTIMATE: &str = "redrive-cleaner-estimate";

/// The default options, under which the cleaner's first look comes a second after the start.
pub(super) fn defaults(disk: &CrashStorage) -> StoreOptions {
    Store::options().set("log.index.size.max.bytes", 1 << 16).storage(Arc::new(disk.clone()))
}

pub(super) fn compacted() -> TopicConfig {
    TopicConfig::partitions(1).compacted()
}

fn file(name: &str) -> PathBuf {
    Path::new(DIR).join("t-0").join(name)
}

/// The sizes of the files of a topic's first partition whose names contain `part`.
pub(super) fn sizes(disk: &CrashStorage, topic: &str, part: &str) -> Vec<u64> {
    let entries = disk.list(&Path::new(DIR).join(format!("{topic}-0"))).expect("a partition");
    let sizes = entries.iter().filter_map(|entry| match entry.kind {
        EntryKind::File { len } if entry.name.to_string_lossy().contains(part) => Some(len),
        _ => None,
    });
    sizes.collect()
}

/// The size of that partition's segment files, including those that are deleted but not removed.
pub(super) fn log_bytes(disk: &CrashStorage, topic: &str) -> u64 {
    sizes(disk, topic, ".log").iter().sum()
}

/// Commits keys of 200 bytes, with values of `len` bytes or as tombstones.
fn write(store: &Store, topic: &Topic, keys: Range<u32>, len: Option<usize>) -> Outcome {
    let mut txn = store.producer("p")?.begin()?;
    for key in keys.map(|key| format!("{key:0200}")) {
        let partition = topic.partition_for(&key);
        match len {
            Some(len) => txn.send(topic, partition, key, vec![b'v'; len])?,
            None => txn.delete(topic, partition, key)?,
        }
    }
    Ok(txn.commit()?)
}

/// The names of this process's threads that belong to a store.
fn threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").expect("the process's threads").flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| name.starts_with("redrive-")).map(|name| name.trim().to_owned()).collect()
}

#[test]
fn an_idle_store_has_one_thread_and_a_closed_one_has_none() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let dir = scratch_dir()?;
    let store = Store::open(&dir)?;
    let topic = store.topic("t", TopicConfig::partitions(20).compacted())?;
    let table = topic.table()?;
    write(&store, &topic, 0..100, Some(10))?;
    eventually(|| threads() == ["redrive-jobs"]);

    redrive::block_on(topic.append_async(0, "key", "value"))?;
    assert_eq!(table.len()?, 101);

    store.close()?;
    // A thread leaves `/proc` a moment after it was joined.
    eventually(|| threads().is_empty());
    Ok(())
}

#[test]
fn short_runs_that_close_keep_the_disk_bounded() -> Outcome {
    let small_segments = compacted().set("segment.bytes", 2 * MB);
    for (config, bytes_max) in [(compacted(), 19 * MB), (small_segments, 5 * MB)] {
        let disk = CrashStorage::new(0);
        for run in 0..25 {
            let store = defaults(&disk).open(DIR)?;
            write(&store, &store.topic("t", config.clone())?, 0..10, Some(100_000))?;
            store.close()?;
            assert!(log_bytes(&disk, "t") < bytes_max, "{} bytes after run {run}", log_bytes(&disk, "t"));
        }
        assert_verifies(&disk, DIR)?;
    }
    Ok(())
}

#[test]
fn short_runs_with_fresh_transactional_ids_expire_the_old_ones() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = clock();
    let options = defaults(&disk).set("transaction.state.log.num.partitions", 1).clock(clock.clone());

    for run in 0..3 {
        let store = options.clone().open(DIR)?;
        for number in 0..400 {
            store.producer(&format!("{run}-{number}"))?;
        }
        store.close()?;
        clock.advance(8 * DAY_MS);
    }

    let store = options.open(DIR)?;
    let is_known = |id: &str| redrive::block_on(store.broker().describe_transaction(id.as_bytes())).is_ok();
    assert_eq!(["0-0", "1-399", "2-0"].map(is_known), [false, false, true]);
    Ok(())
}

#[test]
fn short_runs_that_are_killed_expire_old_transactional_ids() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = clock();
    let options = defaults(&disk).set("transaction.state.log.num.partitions", 1).clock(clock.clone());
    // Then no run counts as long, even on a busy machine.
    let options = options.set("log.cleaner.io.max.bytes.per.second", 100);

    // Each run writes 3 MB of ids.
    let id = |run: u32, number: u32| format!("{run}-{number:030000}");
    for run in 0..4 {
        let store = options.clone().open(DIR)?;
        for number in 0..100 {
            store.producer(&id(run, number))?;
        }
        kill(&disk, &store);
        clock.advance(8 * DAY_MS);
    }

    let store = options.open(DIR)?;
    let describe_first = || redrive::block_on(store.broker().describe_transaction(id(0, 0).as_bytes()));
    // The open appends the tombstone, but the id is known until that is synced. The clock stands still, so no periodic
    // expiration can remove the id instead.
    eventually(|| describe_first().is_err());
    let error = describe_first().err().ok_or("the first id is known again")?;
    assert!(matches!(error, StoreError::Coordinator(CoordinatorError::TransactionalIdNotFound)), "{error}");
    Ok(())
}

#[test]
fn runs_of_a_few_seconds_expire_old_transactional_ids_without_a_close() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = clock();
    let options = defaults(&disk).set("transaction.state.log.num.partitions", 1).clock(clock.clone());
    // The log stays small, so no open waits for a pass on it.
    let run = |name: &str| {
        let store = options.clone().open(DIR)?;
        (0..1100).try_for_each(|number| store.producer(&format!("{name}-{number}")).map(drop))?;
        Ok::<_, StoreError>(store)
    };

    kill(&disk, &run("old")?);
    clock.advance(8 * DAY_MS);
    // A close in between must not hide the need for an expiration.
    options.clone().open(DIR)?.close()?;

    // The clock stands still, so no periodic expiration can remove the id instead.
    let store = run("new")?;
    // Do not poll with `describe_transaction`. An id that it decodes during an expiration is left to the next one.
    let has_only_new_ids = |listing: Listing| {
        let ids = listing.transactions;
        ids.len() == 1100 && ids.iter().all(|listed| listed.transactional_id.starts_with(b"new"))
    };
    eventually(|| store.broker().list_transactions(&Default::default()).is_ok_and(has_only_new_ids));
    Ok(())
}

#[test]
fn a_large_batch_of_tombstones_is_restored_from_the_journal() -> Outcome {
    let disk = CrashStorage::new(0);
    let options = |disk: &CrashStorage| {
        defaults(disk)
            .set("transaction.state.log.num.partitions", 1)
            .set("transactional.id.expiration.ms", DAY_MS)
    };

    // The tombstones of these ids take 120 kB, so another batch of their size would bypass the journal.
    let id = |number: u32| format!("{number:030000}");
    let describe_first =
        |store: &Store| redrive::block_on(store.broker().describe_transaction(id(0).as_bytes()));
    let is_expired = |store: &Store| {
        matches!(
            describe_first(store),
            Err(StoreError::Coordinator(CoordinatorError::TransactionalIdNotFound))
        )
    };

    let store = options(&disk).clock(clock()).open(DIR)?;
    for number in 0..4 {
        store.producer(&id(number))?;
    }
    store.close()?;
    let before = capture(&disk);

    let later = clock();
    let store = options(&disk).clock(later.clone()).open(DIR)?;
    eventually(|| describe_first(&store).is_ok());
    later.advance(2 * DAY_MS);
    eventually(|| {
        SteppedCoordinator::of(&store.broker()).run_maintenance();
        is_expired(&store)
    });
    kill(&disk, &store);

    // The segment loses the tombstones. At the first run's time, the ids cannot expire again.
    let mut image = capture(&disk);
    image.extend(before.into_iter().filter(|(path, _)| is_segment(path)));
    assert!(is_expired(&options(&restore(&image)).clock(clock()).open(DIR)?));
    Ok(())
}

#[test]
fn a_throttle_does_not_hold_up_a_close_that_catches_up() -> Outcome {
    let disk = CrashStorage::new(0);
    for _ in 0..3 {
        // At this rate a pass would take days.
        let store = defaults(&disk).set("log.cleaner.io.max.bytes.per.second", 100).open(DIR)?;
        let topic = store.topic("t", compacted())?;
        for _ in 0..18 {
            write(&store, &topic, 0..10, Some(100_000))?;
        }
        store.close()?;
    }
    assert!(log_bytes(&disk, "t") < 25 * MB, "{} bytes", log_bytes(&disk, "t"));
    Ok(())
}

#[test]
fn short_runs_that_are_killed_keep_the_disk_bounded() -> Outcome {
    let disk = CrashStorage::new(0);
    for run in 0..20 {
        let store = defaults(&disk).open(DIR)?;
        let topic = store.topic("t", compacted())?;
        assert_eq!(topic.table()?.len()?, if run == 0 { 0 } else { 10 });
        write(&store, &topic, 0..10, Some(200_000))?;
        kill(&disk, &store);
        assert!(log_bytes(&disk, "t") < 32 * MB, "{} bytes after run {run}", log_bytes(&disk, "t"));
    }
    Ok(())
}

/// Changes the first record's length, which only a reader of that batch notices.
fn damage_first_batch(disk: &CrashStorage) -> io::Result<()> {
    disk.open_writable(&file("00000000000000000000.log"))?.write_at(HEADER_BYTES as u64, &[0x7f; 4])
}

/// Replaces a file of `t-0` with a fixture.
fn install(disk: &CrashStorage, fixture: &str, name: &str) -> io::Result<()> {
    disk.remove_file(&file(name))?;
    disk.create_file(&file(name))?.write_at(0, &fs::read(fixtures().join(fixture))?)
}

#[test]
fn a_restart_resumes_the_cleaners_estimate_instead_of_reading_the_log() -> Outcome {
    #[derive(Debug, PartialEq)]
    enum Estimate {
        Written,
        Fixture,
        Damaged,
    }

    for estimate in [Estimate::Written, Estimate::Fixture, Estimate::Damaged] {
        let disk = CrashStorage::new(0);
        let store = defaults(&disk).open(DIR)?;
        // The fixture is of a log with three such batches.
        let batches =
            [0..10, 10..20, 20..30].map(|keys| Vec::from_iter(keys.map(|key| format!("{key:0200}"))));
        client_transaction(&store, &store.topic("t", compacted())?, &batches, &"v".repeat(100_000), COMMIT)?;
        store.close()?;

        // The store fails if it reads the log, which it must do only without a valid estimate.
        damage_first_batch(&disk)?;
        match estimate {
            Estimate::Written => {}
            Estimate::Fixture => install(&disk, "cleaner-estimate-v1.bin", ESTIMATE)?,
            Estimate::Damaged => disk.open_writable(&file(ESTIMATE))?.write_at(40, b"damage")?,
        }

        let store = on(&disk).open(DIR)?;
        eventually(|| store.metrics().cleaner_backlog_bytes == 0 || store.check().is_err());
        assert_eq!(
            store.check().is_err(),
            estimate == Estimate::Damaged,
            "{estimate:?}: {:?}",
            store.check()
        );
    }
    Ok(())
}

#[test]
fn expired_tombstones_are_removed_without_any_write_and_after_a_restart() -> Outcome {
    for restarts in [false, true] {
        let disk = CrashStorage::new(0);
        let clock = clock();
        let open = || on(&disk).clock(clock.clone()).open(DIR);
        let mut store = open()?;
        let topic = store.topic("t", compacted())?;

        // A pass needs an estimate of 1 MiB of tombstones, and the sample is random.
        write(&store, &topic, 0..8000, Some(8))?;
        write(&store, &topic, 0..8000, None)?;
        write(&store, &topic, 8000..8001, Some(8))?;

        // The first pass gives them a horizon, and the second removes them.
        for bytes_max in [2 * MB, MB / 100] {
            eventually(|| store.metrics().cleaner_backlog_bytes == 0);
            assert!(log_bytes(&disk, "t") > bytes_max);
            if restarts {
                store.close()?;
                store = open()?;
            }
            clock.advance(DAY_MS);
            eventually(|| log_bytes(&disk, "t") < bytes_max);
        }
        assert_eq!(values_of(&store, "t", 0)?, ["vvvvvvvv"]);
    }
    Ok(())
}

#[test]
fn delete_records_frees_whole_segments_without_waiting_for_the_retention_check() -> Outcome {
    for config in [TopicConfig::partitions(1), compacted()] {
        let disk = CrashStorage::new(0);
        let store = defaults(&disk).open(DIR)?;
        let topic = store.topic("t", config.set("segment.bytes", MB))?;
        for round in 0..2 {
            for key in 0..4 {
                topic.append(0, format!("{round} {key}"), vec![0; 600_000])?;
            }
            topic.delete_records(0, 4 * round + 3)?;
            eventually(|| log_bytes(&disk, "t") < MB);
        }
    }
    Ok(())
}

#[test]
fn a_cache_that_cannot_be_written_neither_fails_a_close_nor_skips_another() -> Outcome {
    let caches = ["redrive-checkpoint", "redrive-table-checkpoint", "redrive-recovery-checkpoint", ESTIMATE];
    for failing in caches {
        let disk = CrashStorage::new(0);
        let has_failed = Arc::new(AtomicBool::new(false));
        let failed = Arc::clone(&has_failed);
        let options = hooked(&disk, move |call, path| {
            let is_failing = call == "create_file" && path.to_string_lossy().contains(failing);
            failed.fetch_or(is_failing, Ordering::SeqCst);
            fail_if(is_failing, io::ErrorKind::PermissionDenied)
        });

        let store = options.set("redrive.checkpoint.min.bytes", 1).open(DIR)?;
        let topic = store.topic("t", compacted())?;
        let _table = topic.table()?;

        write(&store, &topic, 0..90, Some(100_000))?;
        eventually(|| has_failed.load(Ordering::SeqCst));
        store.check()?;
        store.close()?;

        let exists = |cache: &&str| {
            let state = Path::new(DIR).join("__transaction_state-0").join(cache);
            disk.open(&file(cache)).is_ok() || disk.open(&state).is_ok()
        };
        assert_eq!(Vec::from_iter(caches.into_iter().filter(|cache| !exists(cache))), [failing]);
    }
    Ok(())
}

#[test]
fn a_failed_sync_of_the_directory_for_a_recovery_checkpoint_stops_the_store() -> Outcome {
    let disk = CrashStorage::new(0);
    let is_renamed = AtomicBool::new(false);
    let options = hooked(&disk, move |call, path| {
        if call == "rename" && path == file("redrive-recovery-checkpoint.tmp") {
            is_renamed.store(true, Ordering::SeqCst);
        }
        let is_failing =
            call == "sync_directory" && path.ends_with("t-0") && is_renamed.swap(false, Ordering::SeqCst);
        fail_if(is_failing, io::Error::other("a failed sync"))
    });

    let store = options.set("redrive.checkpoint.min.bytes", 1).open(DIR)?;
    // The checkpoint is written in the background, so it can stop the store before this commit returns.
    drop(write(&store, &store.topic("t", TopicConfig::partitions(1))?, 0..10, Some(10)));
    eventually(|| store.check().is_err());
    Ok(())
}

/// A foreign key is one outside its default partition. A lookup would miss it if it skipped the other partition.
#[test]
fn a_tables_checkpoint_remembers_which_partitions_have_foreign_keys() -> Outcome {
    for is_in_checkpoint in [true, false] {
        let disk = CrashStorage::new(0);
        let open = || on(&disk).clock(clock()).open(DIR);
        let store = open()?;
        let topic = store.topic("t", TopicConfig::partitions(2).compacted())?;
        let table = topic.table()?;
        write(&store, &topic, 0..100, Some(10))?;

        let other = 1 - topic.partition_for("moved");
        if is_in_checkpoint {
            topic.append(other, "moved", "here")?;
        }
        table.checkpoint()?;
        drop(table);
        if !is_in_checkpoint {
            topic.append(other, "moved", "here")?;
        }
        store.close()?;

        let checkpoint = disk.content(file("redrive-table-checkpoint")).ok_or("no file")?;
        assert!(checkpoint.starts_with(b"RDRVTABL\0\0\0\x03"), "the format has version 3");

        let table = open()?.get_topic("t").ok_or("no topic")?.table()?;
        assert_eq!(table.get("moved")?.as_deref(), Some(&b"here"[..]));
        assert!(table.stats()?.scanned_bytes < 100);
    }
    Ok(())
}

#[test]
fn many_short_tails_get_recovery_checkpoints_once_they_add_up() -> Outcome {
    let disk = CrashStorage::new(0);
    let options = on(&disk).set("log.flush.offset.checkpoint.interval.ms", 1);
    let store = options.set("redrive.checkpoint.min.bytes", 1000).open(DIR)?;
    let topic = store.topic("t", TopicConfig::partitions(20))?;

    // Each log stays below the 4,000 bytes for a checkpoint of its own, and five of them stay within the 16,000 for all.
    for partition in 0..20 {
        topic.append(partition, "key", [7; 3000])?;
    }

    let has_checkpoint =
        |partition: &i32| disk.content(format!("{DIR}/t-{partition}/redrive-recovery-checkpoint")).is_some();
    eventually(|| (0..20).filter(has_checkpoint).count() >= 15);
    assert_eq!((0..20).filter(has_checkpoint).count(), 15);
    Ok(())
}
