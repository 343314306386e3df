//! The journal: a directory opens complete or not at all.
//!
//! A store syncs its appends in the journal, and then repeats them in their segments. Most tests commit the numbers from
//! 0 on to both partitions of `orders`, so a complete directory has the same numbers in each. "Another program" is a broker
//! or an older release: it ignores the journal, and deletes the [witness file](WITNESS_NAME).

use std::io;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::verify::Verify;
use redrive::internals::{LogManager, OpenOptions, open_like_kafka};
use redrive::log::LogConfig;
use redrive::log_dir::{JournalStatus, LogDir};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Durability, Offset, Store, StoreError, Topic, TopicConfig, TopicPartition, block_on};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::scale::scaled;

use super::hooked::failing_on_demand;
use super::image::{
    Ending, Image, capture, is_journal, is_segment, kill, lose_power, restore, take_from, without_journal,
};
use super::layout::{MARKER_BYTES, WITNESS_NAME, batch_positions};
use super::protocol::NO_BROKER_EPOCH;
use super::support::{
    DIR, LARGE_COMMIT_BYTES, Outcome, STATE, clock, commit, open_elsewhere, quiet, text, values_of,
    with_orders,
};

const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// The values of the first `count` commits.
pub(super) fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

/// Commits each number to all partitions, in a transaction of its own.
pub(super) fn commit_numbers(
    store: &Store,
    orders: &Topic,
    range: std::ops::Range<usize>,
) -> Result<(), StoreError> {
    let producer = store.producer("p")?;
    range.into_iter().try_for_each(|number| commit(&producer, orders, &number.to_string()))
}

/// The directory of a killed store with `count` commits on both partitions of `orders`.
pub(super) fn crashed(count: usize) -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 0..count)?;
    kill(&storage, &store);
    Ok(capture(&storage))
}

/// The same after a power loss that left both partitions empty.
fn only_in_journal(count: usize) -> Outcome<Image> {
    let mut image = crashed(count)?;
    for (path, bytes) in &mut image {
        if path.to_string_lossy().starts_with("orders") && is_segment(path) {
            bytes.clear();
        }
    }
    Ok(image)
}

/// The same after a power loss that zeroed the base offset of the last commit's batch in `orders-0`. A restart has synced
/// the earlier commits.
fn with_zeroed_offset(count: usize) -> Outcome<Image> {
    let segment = Path::new("orders-0").join(FIRST_SEGMENT);
    let synced = closed(count - 1)?;
    let storage = restore(&synced);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, count - 1..count)?;
    kill(&storage, &store);

    let mut image = capture(&storage);
    let unsynced = &mut image.get_mut(&segment).ok_or("no segment")?[synced[&segment].len()..];
    unsynced[..size_of::<i64>()].fill(0);
    Ok(image)
}

/// The same after a clean shutdown.
pub(super) fn closed(count: usize) -> Outcome<Image> {
    let storage = restore(&crashed(count)?);
    quiet(&storage).open(DIR)?.close()?;
    Ok(capture(&storage))
}

/// The committed values of each partition.
pub(super) fn read_orders(store: &Store) -> Outcome<Vec<Vec<String>>> {
    let orders = store.get_topic("orders").ok_or("no topic")?;
    let mut partitions = Vec::new();
    for partition in 0..orders.partition_count() {
        let records = orders.read_committed(partition, ..)?.collect::<Result<Vec<_>, _>>()?;
        partitions.push(records.iter().map(|record| text(record.value())).collect());
    }
    Ok(partitions)
}

#[track_caller]
fn assert_opens(image: &Image, count: usize) -> Outcome {
    assert_eq!(read_orders(&quiet(&restore(image)).open(DIR)?)?, [numbers(count), numbers(count)]);
    Ok(())
}

/// Checks that a refusal changed nothing, and that accepting the loss gives a store that works, also after a restart.
pub(super) fn check_refusal(storage: &CrashStorage, image: &Image, error: &StoreError) -> Outcome {
    let mut after = capture(storage);
    after.retain(|path, _| image.contains_key(path) || path != Path::new(".lock"));
    if after != *image {
        return Err(format!("the refusal changed the directory: {error}").into());
    }

    match error {
        StoreError::Storage(error) if ["inconsistent", "missing-records"].contains(&error.kind()) => {}
        // These name a small file and how to repair it.
        StoreError::InvalidConfig(text) if text.contains("redrive-store.conf") => return Ok(()),
        StoreError::Storage(error) if error.kind() == "checkpoint" => return Ok(()),
        other => return Err(format!("not a refusal: {other:?}").into()),
    }

    for options in [quiet(storage).accept_data_loss(), quiet(storage)] {
        let (store, orders) = with_orders(options)?;
        let mut expected = read_orders(&store)?;
        for partition in &mut expected {
            partition.push("new".to_owned());
        }

        commit(&store.producer("p")?, &orders, "new")?;
        assert_eq!(read_orders(&store)?, expected);
        store.close()?;
    }
    Ok(())
}

/// Checks that the open fails with an error that contains `place`, and then applies [`check_refusal`].
#[track_caller]
fn assert_refused(image: &Image, place: &str) -> Outcome {
    let storage = restore(image);
    let error = quiet(&storage).open(DIR).err().ok_or("the directory opened")?;
    assert!(error.to_string().contains(place), "{error}");
    check_refusal(&storage, image, &error)
}

pub(super) fn open_manager(storage: &CrashStorage) -> Result<LogManager, redrive::Error> {
    let config = &|_: &_| LogConfig { segment_index_bytes: 1024, ..LogConfig::default() };
    let options =
        OpenOptions { threads: NonZero::<usize>::MIN, config, may_reset: false, now_ms: 0, progress: None };
    Ok(open_like_kafka(Arc::new(storage.clone()), Path::new(DIR), &options)?.0)
}

#[test]
fn a_large_transaction_is_written_once_and_survives_power_loss_at_every_operation() -> Outcome {
    let value = "x".repeat(200_000);
    for at in (0..).step_by(scaled(3, 1)) {
        let storage = CrashStorage::new(at as u64);
        let (store, orders) = with_orders(quiet(&storage))?;
        let large = store.producer("large")?;
        let small = store.producer("small")?;
        let mut txn = large.begin()?;
        for partition in 0..2 {
            txn.send(&orders, partition, "key", &value)?;
        }

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let committing = txn.commit_async();
        let results = [commit(&small, &orders, "small"), block_on(committing)];
        lose_power(&storage, &store, at as u64);
        assert!(capture(&storage).iter().all(|(path, bytes)| !is_journal(path) || bytes.len() < value.len()));

        let mut found = read_orders(&quiet(&storage).open(DIR)?)?;
        found.iter_mut().for_each(|values| values.sort());
        assert!(found[0] == found[1], "operation {at}");
        for (result, value) in results.iter().zip(["small", &value]) {
            assert!(result.is_err() || found[0].iter().any(|found| found == value), "operation {at}");
        }

        if results.iter().all(Result::is_ok) {
            return Ok(());
        }
    }
    Ok(())
}

#[test]
fn the_journal_stays_within_its_bound_and_shrinks_at_close() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage).set("redrive.journal.file.bytes", 32 << 10))?;
    let sizes = || {
        Vec::from_iter(
            capture(&storage).iter().filter(|(path, _)| is_journal(path)).map(|(_, bytes)| bytes.len()),
        )
    };

    let producer = store.producer("p")?;
    for _ in 0..60 {
        commit(&producer, &orders, &"x".repeat(5000))?;
        assert!(sizes().len() <= 2, "{:?}", sizes());
        assert!(sizes().iter().all(|size| *size <= 192 << 10), "{:?}", sizes());
    }

    store.close()?;
    assert_eq!(sizes(), [64 << 10; 2]);
    Ok(())
}

#[test]
fn after_a_kill_at_any_operation_the_logs_alone_hold_whole_commits() -> Outcome {
    for at in 0..30 {
        let storage = CrashStorage::new(at as u64);
        let (store, orders) = with_orders(quiet(&storage))?;
        let producer = store.producer("p")?;
        commit(&producer, &orders, "0")?;

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let acknowledged =
            1 + (1..5).take_while(|number| commit(&producer, &orders, &number.to_string()).is_ok()).count();
        kill(&storage, &store);

        let found = read_orders(&quiet(&restore(&without_journal(capture(&storage)))).open(DIR)?)?;
        assert!(
            (acknowledged..=acknowledged + 1).any(|count| found == [numbers(count), numbers(count)]),
            "{at}: {found:?}"
        );
    }
    Ok(())
}

#[test]
fn a_failed_write_or_sync_stops_the_store_and_loses_no_commit() -> Outcome {
    for (at, fault) in
        (0..scaled(12, 120)).flat_map(|at| [(at, CrashFault::Io), (at, CrashFault::ShortWrite)])
    {
        let storage = CrashStorage::new(at as u64);
        let (store, orders) = with_orders(quiet(&storage).set("redrive.journal.file.bytes", 3000))?;
        let producer = store.producer("p")?;
        commit(&producer, &orders, "0")?;

        storage.set_fault(storage.operations() + at, fault);
        let acknowledged =
            1 + (1..12).take_while(|number| commit(&producer, &orders, &number.to_string()).is_ok()).count();
        assert!(acknowledged == 12 || store.check().is_err());
        drop(store.close());
        storage.clear_fault();

        let store = quiet(&storage).open(DIR)?;
        let found = read_orders(&store)?;
        assert!(
            (acknowledged..=acknowledged + 1).any(|count| found == [numbers(count), numbers(count)]),
            "{at}: {found:?}"
        );

        // The recovered state must be durable too.
        lose_power(&storage, &store, at as u64);
        assert_eq!(read_orders(&quiet(&storage).open(DIR)?)?, found, "{fault:?} at {at}");
    }
    Ok(())
}

#[test]
fn a_backup_that_is_copied_over_a_newer_directory_is_refused() -> Outcome {
    let backup = closed(5)?;
    for ending in [Ending::Closed, Ending::Killed] {
        let storage = restore(&backup);
        let (store, orders) = with_orders(quiet(&storage))?;
        store.topic("orders", TopicConfig::partitions(2).set("segment.bytes", 1000))?;
        commit_numbers(&store, &orders, 5..30)?;
        ending.apply(&storage, &store)?;

        let mut image = capture(&storage);
        image.extend(backup.clone());
        assert_refused(&image, DIR)?;
    }
    Ok(())
}

/// Commits these numbers in a later run, and copies only `orders-0` of that run over the earlier files.
fn with_later_partition(mut image: Image, numbers: std::ops::Range<usize>) -> Outcome<Image> {
    let storage = restore(&image);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, numbers)?;
    store.close()?;

    image.extend(capture(&storage).into_iter().filter(|(path, _)| path.starts_with("orders-0")));
    Ok(image)
}

#[test]
fn a_closed_directory_with_a_partition_from_a_later_run_is_refused() -> Outcome {
    assert_refused(&with_later_partition(closed(5)?, 5..9)?, "orders-0")
}

/// A directory that was closed after a commit had panicked. The commit's batch has bypassed the journal, so it follows
/// the end that the journal has for `orders-0`.
fn closed_in_a_large_commit() -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let fail_on_orders = |partition: &TopicPartition| assert!(&*partition.topic != "orders", "planted");
    let (store, orders) = with_orders(quiet(&storage).on_append(fail_on_orders))?;
    let mut txn = store.producer("large")?.begin()?;
    txn.send(&orders, 0, "key", vec![b'x'; LARGE_COMMIT_BYTES])?;

    assert!(catch_unwind(AssertUnwindSafe(|| txn.commit())).is_err());
    assert!(store.close().is_err());
    Ok(capture(&storage))
}

#[test]
fn a_directory_that_was_closed_in_a_large_commit_opens_without_that_commit() -> Outcome {
    let (store, orders) = with_orders(quiet(&restore(&closed_in_a_large_commit()?)))?;
    commit_numbers(&store, &orders, 0..2)?;
    assert_eq!(read_orders(&store)?, [numbers(2), numbers(2)]);
    Ok(())
}

#[test]
fn a_later_commit_behind_a_batch_that_bypassed_the_closed_journal_is_refused() -> Outcome {
    assert_refused(&with_later_partition(closed_in_a_large_commit()?, 0..2)?, "orders-0")
}

#[test]
fn a_closed_directory_opens_after_another_program_compacted_a_partition() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = quiet(&storage).open(DIR)?;
    let prices = store.topic("prices", TopicConfig::partitions(1).compacted())?;
    for value in ["old", "new"] {
        prices.append(0, "key", value)?;
    }
    store.close()?;
    let mut image = capture(&storage);

    // A second run stands for the other program: only its partition is copied into the earlier files.
    let store = quiet(&storage).open(DIR)?;
    store.get_topic("prices").ok_or("no topic")?.compact()?;
    store.close()?;

    take_from(&mut image, &capture(&storage), "prices-0");
    let store = quiet(&restore(&image)).open(DIR)?;
    assert_eq!(values_of(&store, "prices", 0)?, ["new"]);
    Ok(())
}

#[test]
fn a_data_log_that_is_ahead_of_the_transaction_log_is_refused_without_a_journal_too() -> Outcome {
    let older = crashed(3)?;
    let state = PathBuf::from(format!("{STATE}-0/{FIRST_SEGMENT}"));
    for lost_bytes in [0, MARKER_BYTES] {
        let mut image = crashed(9)?;
        image.insert(state.clone(), older[&state].clone());
        // Without its last marker, the partition has an open transaction.
        let segment = image.get_mut(&Path::new("orders-1").join(FIRST_SEGMENT)).ok_or("no segment")?;
        segment.truncate(segment.len() - lost_bytes);
        assert_refused(&without_journal(image), "orders-0")?;
    }
    Ok(())
}

#[test]
fn a_power_loss_without_syncs_leaves_whole_commits_or_a_refusal() -> Outcome {
    let mut opened = 0;
    let mut refused = 0;
    for seed in 0..scaled(16, 300) as u64 {
        let storage = CrashStorage::new(seed);
        let (store, orders) = with_orders(quiet(&storage).durability(Durability::PageCache))?;
        commit_numbers(&store, &orders, 0..12)?;
        lose_power(&storage, &store, seed);

        let image = capture(&storage);
        match quiet(&storage).open(DIR) {
            Ok(store) => {
                let found = read_orders(&store)?;
                assert!((0..=12).any(|count| found == [numbers(count), numbers(count)]), "{found:?}");
                opened += 1;
            }
            Err(error) => {
                check_refusal(&storage, &image, &error)?;
                refused += 1;
            }
        }
    }

    assert!(opened > 0);
    assert!(refused > 0);
    Ok(())
}

#[test]
fn an_older_file_of_producer_ids_does_not_reuse_them() -> Outcome {
    for mut image in [closed(1)?, without_journal(closed(1)?)] {
        let file = PathBuf::from("redrive-producer-ids");
        let next: i64 = String::from_utf8_lossy(&image[&file]).trim().parse()?;
        image.insert(file, format!("{}\n", next - 1000).into_bytes());

        let store = quiet(&restore(&image)).open(DIR)?;
        let id_of = |id: &str| {
            store.producer(id).and_then(|_| block_on(store.broker().describe_transaction(id.as_bytes())))
        };
        assert_ne!(id_of("q")?.producer().producer_id, id_of("p")?.producer().producer_id);
    }
    Ok(())
}

#[test]
fn verify_reports_a_journal_that_cannot_be_read() -> Outcome {
    let fail_journal = |call, path: &Path| match call {
        "open" if path.to_string_lossy().contains("redrive-journal") => Err(io::Error::other("a bad sector")),
        _ => Ok(()),
    };
    let storage = hooked(Arc::new(restore(&only_in_journal(4)?)), fail_journal);

    let report = Verify::open(storage, [DIR])?.run(&AtomicBool::new(false), &mut |_| {})?;
    let kinds: Vec<_> = report.all_findings().map(|finding| finding.kind.name()).collect();
    assert!(kinds.contains(&"unreadable"), "{kinds:?}");
    Ok(())
}

#[test]
fn check_fails_after_the_journal_could_not_store_a_log_start_offset() -> Outcome {
    let writes_journal = |call: &str, path: &Path| call == "write_at" && is_journal(path);
    let (options, broken) = failing_on_demand(&CrashStorage::new(0), io::ErrorKind::Other, writes_journal);
    let (store, orders) = with_orders(options.clock(clock()))?;
    commit_numbers(&store, &orders, 0..4)?;
    // The first deletion flushes the log, so that the second writes only its log start offset.
    orders.delete_records(0, 2)?;
    store.check()?;

    broken.store(true, Ordering::SeqCst);
    assert!(orders.delete_records(0, 4).is_err());
    broken.store(false, Ordering::SeqCst);
    assert!(store.check().is_err_and(|error| error.to_string().contains("an injected error")));
    Ok(())
}

#[test]
fn other_writers_apply_the_journal_and_readers_report_it() -> Outcome {
    let storage = restore(&only_in_journal(4)?);
    let status =
        || LogDir::open(Arc::new(storage.clone()), &Path::new(DIR).join("orders-1"))?.journal_status();
    let journal_findings = || -> Outcome<usize> {
        let report =
            Verify::open(Arc::new(storage.clone()), [DIR])?.run(&AtomicBool::new(false), &mut |_| {})?;
        Ok(report.all_findings().filter(|finding| finding.kind.name() == "journal").count())
    };

    assert!(matches!(status()?, JournalStatus::Unapplied(partitions) if partitions.len() == 2));
    assert_eq!(journal_findings()?, 2);
    assert_eq!(read_orders(&quiet(&storage).read_only().open(DIR)?)?[1], numbers(4));

    open_manager(&storage)?.close(NO_BROKER_EPOCH)?;
    assert!(matches!(status()?, JournalStatus::Complete));
    assert_eq!(journal_findings()?, 0);
    assert_eq!(without_journal(capture(&storage)), capture(&storage));
    assert_opens(&capture(&storage), 4)?;

    // A journal whose partition is lost cannot be applied, only discarded.
    let mut image = only_in_journal(4)?;
    image.retain(|path, _| !path.starts_with("orders-1"));
    let storage = restore(&image);
    assert!(open_manager(&storage).is_err_and(|error| error.kind() == "inconsistent"));
    assert!(capture(&storage) == image);

    LogDir::open(Arc::new(storage.clone()), Path::new(DIR))?.discard_journal()?;
    assert_eq!(
        open_manager(&storage)?.log(&TopicPartition::new("orders", 0)).ok_or("no log")?.log_end_offset(),
        Offset(8)
    );
    Ok(())
}

#[test]
fn each_case_of_the_recovery_table_opens_or_is_refused_as_the_manual_says() -> Outcome {
    let without = |mut image: Image, name: &str| {
        image.retain(|path, _| !path.to_string_lossy().contains(name));
        image
    };
    let journal = "redrive-journal";
    let written = |image: Image| -> Outcome<Image> {
        let storage = restore(&without(image, WITNESS_NAME));
        open_elsewhere(&storage, "orders", Some("4"))?;
        Ok(capture(&storage))
    };

    let mut unreadable = crashed(4)?;
    unreadable.get_mut(Path::new("redrive-journal-0")).ok_or("no journal")?[0] ^= 1;
    let mut shortened = closed(4)?;
    shortened.get_mut(&Path::new("orders-1").join(FIRST_SEGMENT)).ok_or("no segment")?.pop();

    // Each case gives the number of records in `orders-0`, or a part of the refusal.
    let cases = [
        ("no journal after a close", without(closed(4)?, journal), Ok(4)),
        ("a crash without the journal", without(crashed(4)?, journal), Err("its journal is missing")),
        ("an unreadable journal", unreadable, Err("its header is damaged")),
        ("a crash", only_in_journal(4)?, Ok(4)),
        ("a crash, then an open", without(only_in_journal(4)?, WITNESS_NAME), Ok(4)),
        ("a torn base offset, then an open", without(with_zeroed_offset(4)?, WITNESS_NAME), Ok(4)),
        ("a crash, then an append to whole logs", written(crashed(4)?)?, Ok(5)),
        (
            "a crash, then an append to short logs",
            written(only_in_journal(4)?)?,
            Err("another program wrote"),
        ),
        ("a close", closed(4)?, Ok(4)),
        ("a close, then a loss", shortened, Err("orders-1")),
        ("a close, then an append", written(closed(4)?)?, Ok(5)),
    ];

    for (case, image, expected) in cases {
        match expected {
            Ok(count) => {
                let store = quiet(&restore(&image)).open(DIR).map_err(|error| format!("{case}: {error}"))?;
                assert_eq!(read_orders(&store)?, [numbers(count), numbers(4)], "{case}");
            }
            Err(reason) => assert_refused(&image, reason).map_err(|error| format!("{case}: {error}"))?,
        }
    }
    Ok(())
}

#[test]
fn another_programs_batch_after_a_zeroed_offset_is_not_overwritten() -> Outcome {
    let mut image = crashed(4)?;
    image.retain(|path, _| !path.ends_with(WITNESS_NAME));
    let segment = image.get_mut(&Path::new("orders-0").join(FIRST_SEGMENT)).ok_or("no segment")?;
    let batches = batch_positions(segment);

    // Kafka's recovery can keep a batch whose offset is zeroed. The last two batches are lost, and it appends its own.
    segment[batches[2].start..][..size_of::<i64>()].fill(0);
    segment.truncate(batches[6].start);
    let record = NewRecord { value: Some(b"from Kafka"), ..NewRecord::default() };
    segment.extend(BatchBuilder::new(Offset(6)).push(&record)?.build()?);

    let storage = restore(&image);
    let error = quiet(&storage).open(DIR).err().ok_or("the directory opened")?;
    assert!(error.to_string().contains("another program wrote"), "{error}");
    Ok(())
}

#[test]
fn a_lost_partition_is_reported_as_inconsistent() -> Outcome {
    for mut image in [closed(4)?, crashed(4)?] {
        image.retain(|path, _| !path.starts_with("orders-1"));
        let refused = quiet(&restore(&image)).open(DIR);
        assert!(
            matches!(&refused, Err(StoreError::Storage(error)) if error.kind() == "inconsistent"),
            "{refused:?}"
        );
        assert_refused(&image, "partition orders-1 is missing")?;
    }

    // After a broker has opened the directory, it may have deleted the topic.
    let storage = restore(&closed(4)?);
    open_elsewhere(&storage, STATE, None)?;
    let mut image = capture(&storage);
    image.retain(|path, _| !path.to_string_lossy().starts_with("orders"));
    let refused = quiet(&restore(&image)).open(DIR);
    assert!(matches!(&refused, Err(StoreError::InvalidConfig(text)) if text.contains("remove [orders]")));
    Ok(())
}

#[test]
fn without_syncs_a_large_commit_with_a_marker_in_only_one_partition_is_refused() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage).durability(Durability::PageCache))?;
    commit(&store.producer("p")?, &orders, &"x".repeat(150 << 10))?;
    kill(&storage, &store);

    // The power loss takes the decision, the markers and the completion from every file but the segment of `orders-0`.
    let mut image = capture(&storage);
    let journal = image.get_mut(Path::new("redrive-journal-0")).ok_or("no journal")?;
    // Each frame starts with the salt of the journal's header.
    let salt = journal[24..32].to_vec();
    let last_frame = journal.windows(8).rposition(|bytes| bytes == salt).ok_or("no frame")?;
    journal[last_frame..].fill(0);

    for (partition, lost_batches) in [("orders-1".to_owned(), 1), (format!("{STATE}-0"), 2)] {
        let segment = image.get_mut(&Path::new(&partition).join(FIRST_SEGMENT)).ok_or("no segment")?;
        let batches = batch_positions(segment);
        segment.truncate(batches[batches.len() - lost_batches].start);
    }

    // If a background reader has split the last frame, the journal may still have the decision.
    match quiet(&restore(&image)).open(DIR) {
        Ok(store) => assert!(read_orders(&store)?.iter().all(|values| values.len() == 1), "half of a commit"),
        Err(_) => assert_refused(&image, "orders-0")?,
    }
    Ok(())
}

#[test]
fn after_another_programs_append_a_lost_marker_or_an_earlier_frame_is_refused() -> Outcome {
    let whole = crashed(4)?;
    let path = Path::new("orders-1").join(FIRST_SEGMENT);
    let len = whole[&path].len();

    // Without the last marker, and without the last two commits.
    for kept in [len - MARKER_BYTES, len / 2] {
        let mut image = whole.clone();
        image.get_mut(&path).ok_or("no segment")?.truncate(kept);
        image.retain(|path, _| !path.ends_with(WITNESS_NAME));

        let storage = restore(&image);
        open_elsewhere(&storage, "orders", Some("4"))?;

        let error = quiet(&storage).open(DIR).err().ok_or("the directory opened")?;
        assert!(error.to_string().contains("orders-1"), "{error}");
    }
    Ok(())
}

#[test]
fn a_program_that_ignores_the_journal_may_write_unless_records_were_only_there() -> Outcome {
    for (image, is_complete) in [(closed(4)?, true), (crashed(4)?, true), (only_in_journal(4)?, false)] {
        let storage = restore(&image);
        open_elsewhere(&storage, STATE, None)?;
        open_elsewhere(&storage, "orders", None)?;
        assert_opens(&capture(&storage), 4)?;

        open_elsewhere(&storage, "orders", Some("4"))?;
        match is_complete {
            true => assert_eq!(read_orders(&quiet(&storage).open(DIR)?)?, [numbers(5), numbers(4)]),
            false => assert_refused(&capture(&storage), "orders-0")?,
        }
    }
    Ok(())
}

#[test]
fn a_closed_directory_opens_after_direct_writes_and_changes_of_its_topics() -> Outcome {
    let storage = restore(&closed(4)?);
    open_elsewhere(&storage, "orders", Some("4"))?;
    open_elsewhere(&storage, "copied", Some("in"))?;

    let store = quiet(&storage).open(DIR)?;
    assert_eq!(read_orders(&store)?, [numbers(5), numbers(4)]);
    assert_eq!(values_of(&store, "copied", 0)?, ["in"]);
    store.close()?;

    // An older release deletes the topic, and creates it again with the same id.
    open_elsewhere(&storage, STATE, None)?;
    let mut image = capture(&storage);
    image.retain(|path, _| {
        let name = path.to_string_lossy();
        !name.ends_with("offset-checkpoint") && (!name.starts_with("orders") || name.ends_with("metadata"))
    });
    assert_opens(&image, 0)
}

#[test]
fn a_topic_that_is_recreated_with_its_id_gets_nothing_from_the_journal() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 0..5)?;

    let config = TopicConfig::partitions(2).id(orders.id().ok_or("no id")?);
    store.delete_topic("orders")?;
    commit_numbers(&store, &store.create_topic("orders", config)?, 0..1)?;

    lose_power(&storage, &store, 1);
    assert_opens(&capture(&storage), 1)
}

#[test]
fn a_partition_that_the_journal_does_not_list_yet_is_no_reason_to_refuse() -> Outcome {
    // Recovery has to restore the transaction log and a marker, beside the new partition `created-0`.
    let mut image = crashed(4)?;
    image.insert(format!("{STATE}-0/{FIRST_SEGMENT}").into(), Vec::new());
    let marked = image.get_mut(&Path::new("orders-0").join(FIRST_SEGMENT)).ok_or("no segment")?;
    marked.truncate(marked.len() - MARKER_BYTES);
    image.insert(Path::new("created-0").join(FIRST_SEGMENT), Vec::new());
    assert_opens(&image, 4)
}

#[test]
fn a_power_loss_during_a_deletion_leaves_each_partition_whole_or_gone() -> Outcome {
    for at in 0..24 {
        let storage = CrashStorage::new(at as u64);
        let (store, orders) = with_orders(quiet(&storage))?;
        commit_numbers(&store, &orders, 0..3)?;

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        drop(store.delete_topic("orders"));
        lose_power(&storage, &store, at as u64);

        let store = quiet(&storage).open(DIR)?;
        if store.get_topic("orders").is_some() {
            assert!(read_orders(&store)?.iter().all(|found| *found == numbers(3)), "operation {at}");
        }
    }
    Ok(())
}

#[test]
fn accepting_the_loss_keeps_the_commits_before_the_damage_in_the_journal() -> Outcome {
    let mut image = only_in_journal(20)?;
    let journal = image.get_mut(Path::new("redrive-journal-0")).ok_or("no journal")?;
    let used = journal.iter().rposition(|byte| *byte != 0).ok_or("no frame")?;
    journal[used * 3 / 4..][..16].fill(0xff);

    assert_refused(&image, "redrive-journal-0")?;
    let found = read_orders(&quiet(&restore(&image)).accept_data_loss().open(DIR)?)?;
    // Another thread may have flushed the journal between a commit's markers. If the damage is in the second of those
    // frames, only the first partition keeps that commit.
    let is_intact_start =
        |count| found == [numbers(count), numbers(count)] || found == [numbers(count), numbers(count - 1)];
    assert!((12..16).any(is_intact_start), "{found:?}");
    Ok(())
}
