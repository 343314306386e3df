//! The journal: a directory opens complete or not at all.

use std::io;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::inspect::verify::Verify;
use redrive::io::{FileSystem, Overlay};
use redrive::log::{LeaderRequest, Log, LogConfig, LogState};
use redrive::log_dir::{JournalStatus, LogDir, LogManager, OpenOptions};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{
    Durability, Offset, Store, StoreError, StoreOptions, Topic, TopicConfig, TopicPartition, block_on,
};
use redrive_tests::corpus;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::scale::scaled;

use super::image::{Image, capture, crash, is_journal, is_segment, restore, without_journal};
use super::support::{DIR, Outcome, STATE, clock, commit, on, values, with_orders};

const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// No background task writes, because the clock stands still.
pub(super) fn quiet(storage: &CrashStorage) -> StoreOptions {
    on(storage).clock(clock())
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

pub(super) fn commit_numbers(
    store: &Store,
    orders: &Topic,
    range: std::ops::Range<usize>,
) -> Result<(), StoreError> {
    let producer = store.producer("p")?;
    range.into_iter().try_for_each(|number| commit(&producer, orders, &number.to_string()))
}

/// A crashed directory with `count` commits on both partitions of `orders`.
fn crashed(count: usize, power_loss: Option<u64>) -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 0..count)?;
    crash(&storage, &store, power_loss);
    Ok(capture(&storage))
}

/// The same after a power loss that left both partitions empty.
fn only_in_journal(count: usize) -> Outcome<Image> {
    let mut image = crashed(count, None)?;
    image
        .iter_mut()
        .filter(|(path, _)| path.to_string_lossy().starts_with("orders") && is_segment(path))
        .for_each(|(_, bytes)| bytes.clear());
    Ok(image)
}

fn closed(count: usize) -> Outcome<Image> {
    let storage = restore(&crashed(count, None)?);
    quiet(&storage).open(DIR)?.close()?;
    Ok(capture(&storage))
}

fn read_orders(store: &Store) -> Outcome<Vec<Vec<String>>> {
    let (orders, mut partitions) = (store.get_topic("orders").ok_or("no topic")?, Vec::new());
    for partition in 0..orders.partition_count() {
        let records = orders.read_committed(partition, ..)?.collect::<Result<Vec<_>, _>>()?;
        partitions.push(records.iter().map(|record| super::support::text(record.value())).collect());
    }
    Ok(partitions)
}

#[track_caller]
fn assert_opens(image: &Image, count: usize) -> Outcome {
    assert_eq!(read_orders(&quiet(&restore(image)).open(DIR)?)?, [numbers(count), numbers(count)]);
    Ok(())
}

/// Checks that a refusal changed nothing, and that accepting the loss gives a store that works, also after a restart.
fn check_refusal(storage: &CrashStorage, image: &Image, error: &StoreError) -> Outcome {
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
        let before = read_orders(&store)?;
        commit(&store.producer("p")?, &orders, "new")?;
        assert_eq!(
            read_orders(&store)?,
            Vec::from_iter(before.into_iter().map(|old| [old, vec!["new".to_owned()]].concat()))
        );
        store.close()?;
    }
    Ok(())
}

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
    Ok(LogManager::open(Arc::new(storage.clone()), Path::new(DIR), &options)?.0)
}

/// Opens one log as a broker or an older release does, and appends a record if there is a value.
fn open_elsewhere(storage: &CrashStorage, topic: &str, value: Option<&str>) -> Outcome {
    let (name, config) =
        (TopicPartition::new(topic, 0), LogConfig { segment_index_bytes: 1024, ..LogConfig::default() });
    let path = Path::new(DIR).join(name.to_string());
    let (log, _) = Log::open(Arc::new(storage.clone()), &path, name, config, &LogState::default())?;
    if let Some(value) = value {
        let mut batch = BatchBuilder::new(Offset(0));
        batch.push(&NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() })?;
        log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(0, 0))?;
    }
    Ok(log.close()?)
}

#[test]
fn a_large_transaction_is_written_once_and_survives_power_loss_at_every_operation() -> Outcome {
    let value = "x".repeat(200_000);
    for at in (0..).step_by(scaled(3, 1)) {
        let storage = CrashStorage::new(at as u64);
        let (store, orders) = with_orders(quiet(&storage))?;
        let (large, small) = (store.producer("large")?, store.producer("small")?);
        let mut txn = large.begin()?;
        (0..2).try_for_each(|partition| txn.send(&orders, partition, "key", &value))?;
        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let committing = txn.commit_async();
        let results = [commit(&small, &orders, "small"), block_on(committing)];
        crash(&storage, &store, Some(at as u64));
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
        assert!(sizes().len() <= 2 && sizes().iter().all(|size| *size <= 192 << 10), "{:?}", sizes());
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
        crash(&storage, &store, None);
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
        crash(&storage, &store, Some(at as u64));
        assert_eq!(read_orders(&quiet(&storage).open(DIR)?)?, found, "{fault:?} at {at}");
    }
    Ok(())
}

#[test]
fn each_damaged_file_of_a_crashed_directory_loses_nothing_or_is_refused() -> Outcome {
    const ACKNOWLEDGED: usize = 40;
    let (mut opened, mut refused) = (0, 0);
    for seed in 0..scaled(2, 60) as u64 {
        let mut state = seed;
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % limit.max(1)
        };
        let storage = CrashStorage::new(seed);
        let options = quiet(&storage)
            .set("redrive.journal.file.bytes", [4 << 20, 6000][(seed + seed / 2) as usize % 2]);
        let store = options
            .set("transaction.state.log.segment.bytes", 8000)
            .set("log.cleaner.threads", 0)
            .open(DIR)?;
        let orders = store.topic("orders", TopicConfig::partitions(2).set("segment.bytes", 2500))?;
        let middle = 1 + below(ACKNOWLEDGED - 1);
        commit_numbers(&store, &orders, 0..middle)?;
        let earlier = capture(&storage);
        // Some directories also have a batch that bypassed the journal, and a compacted segment.
        if seed % 3 == 1 {
            let other = store.topic("other", TopicConfig::partitions(1).compacted())?;
            [70_000, 1].into_iter().try_for_each(|len| other.append(0, "key", vec![1; len]).map(drop))?;
            other.compact()?;
            other.append(0, "key", vec![1; 70_000])?;
        }
        // The last commit stands for the write that may be taken for a torn tail.
        commit_numbers(&store, &orders, middle..ACKNOWLEDGED + 1)?;
        crash(&storage, &store, (seed % 2 == 1).then_some(seed));
        let mut image = capture(&storage);
        image.remove(Path::new("redrive-reserve"));
        // Without a second sync for each commit, nothing can show that such a directory had a later state.
        let is_earlier = |(path, bytes): (&PathBuf, &Vec<u8>)| {
            !is_segment(path)
                || bytes.iter().rposition(|byte| *byte != 0).is_none_or(|last| {
                    let len = earlier.get(path).map_or(0, Vec::len);
                    last < len
                        || redrive::batch::BatchFrame::parse(&bytes[len..])
                            .map_or(true, |(frame, _)| frame.verify().is_err())
                })
        };
        let logs_are_earlier = image.iter().all(is_earlier);
        for (path, bytes) in &image {
            let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);
            let mut flipped = bytes.clone();
            flipped.get_mut(below(used)).into_iter().for_each(|byte| *byte ^= 1 << below(8));
            let damages = [
                ("flip", Some(flipped)),
                ("truncate", Some(bytes[..below(used)].to_vec())),
                ("delete", None),
                ("roll back", earlier.get(path).cloned()),
            ];
            for (name, damaged) in damages.into_iter().filter(|(_, damaged)| damaged.as_ref() != Some(bytes))
            {
                let mut image = image.clone();
                image.remove(path);
                image.extend(damaged.map(|bytes| (path.clone(), bytes)));
                let (storage, case) = (restore(&image), format!("seed {seed}, {name} {}", path.display()));
                match quiet(&storage).open(DIR) {
                    Ok(store) => {
                        let found = read_orders(&store).map_err(|error| format!("{case}: {error}"))?;
                        let least = if name == "roll back" && is_journal(path) && logs_are_earlier {
                            middle
                        } else {
                            ACKNOWLEDGED
                        };
                        assert!(
                            [least, ACKNOWLEDGED + 1]
                                .iter()
                                .any(|count| found == [numbers(*count), numbers(*count)]),
                            "{case}: {found:?}"
                        );
                        let other = store.get_topic("other").map(|other| values(&other, 0).len());
                        assert!(
                            other == (seed % 3 == 1).then_some(2) || least == middle,
                            "{case}: {other:?}"
                        );
                        opened += 1;
                    }
                    Err(error) => {
                        check_refusal(&storage, &image, &error)
                            .map_err(|failure| format!("{case}: {failure}"))?;
                        refused += 1;
                    }
                }
            }
        }
    }
    println!("{opened} directories opened complete, {refused} were refused");
    assert!(opened > 50 && refused > 30);
    Ok(())
}

#[test]
fn a_backup_that_is_copied_over_a_newer_directory_is_refused() -> Outcome {
    let backup = closed(5)?;
    for is_closed in [true, false] {
        let storage = restore(&backup);
        let (store, orders) = with_orders(quiet(&storage))?;
        store.topic("orders", TopicConfig::partitions(2).set("segment.bytes", 1000))?;
        commit_numbers(&store, &orders, 5..30)?;
        if is_closed {
            store.close()?
        } else {
            crash(&storage, &store, None)
        }
        let mut image = capture(&storage);
        image.extend(backup.clone());
        assert_refused(&image, DIR)?;
    }
    Ok(())
}

#[test]
fn a_closed_directory_with_a_partition_from_a_later_run_is_refused() -> Outcome {
    let mut image = closed(5)?;
    let storage = restore(&image);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 5..9)?;
    store.close()?;
    image.extend(capture(&storage).into_iter().filter(|(path, _)| path.starts_with("orders-0")));
    assert_refused(&image, "orders-0")
}

/// A directory that was closed after a commit had panicked. The commit's batch has bypassed the journal, so it follows
/// the end that the journal has for `orders-0`.
fn closed_in_a_large_commit() -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let fail_on_orders = |partition: &TopicPartition| assert!(&*partition.topic != "orders", "planted");
    let (store, orders) = with_orders(quiet(&storage).on_append(fail_on_orders))?;
    let mut txn = store.producer("large")?.begin()?;
    txn.send(&orders, 0, "key", vec![b'x'; 300_000])?;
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
    let mut image = closed_in_a_large_commit()?;
    let storage = restore(&image);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 0..2)?;
    store.close()?;
    image.extend(capture(&storage).into_iter().filter(|(path, _)| path.starts_with("orders-0")));
    assert_refused(&image, "orders-0")
}

#[test]
fn a_closed_directory_opens_after_another_program_compacted_a_partition() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = quiet(&storage).open(DIR)?;
    let prices = store.topic("prices", TopicConfig::partitions(1).compacted())?;
    ["old", "new"].into_iter().try_for_each(|value| prices.append(0, "key", value).map(drop))?;
    store.close()?;
    let mut image = capture(&storage);
    let store = quiet(&storage).open(DIR)?;
    store.get_topic("prices").ok_or("a topic")?.compact()?;
    store.close()?;
    image.retain(|path, _| !path.starts_with("prices-0"));
    image.extend(capture(&storage).into_iter().filter(|(path, _)| path.starts_with("prices-0")));
    let store = quiet(&restore(&image)).open(DIR)?;
    assert_eq!(values(&store.get_topic("prices").ok_or("a topic")?, 0), ["new"]);
    Ok(())
}

#[test]
fn a_data_log_that_is_ahead_of_the_transaction_log_is_refused_without_a_journal_too() -> Outcome {
    let (older, state) =
        (crashed(3, None)?, Path::new(STATE).with_file_name(format!("{STATE}-0/{FIRST_SEGMENT}")));
    for open_bytes in [0, 78] {
        let mut image = crashed(9, None)?;
        image.insert(state.clone(), older[&state].clone());
        // Without its last marker, the partition has an open transaction.
        let segment = image.get_mut(&Path::new("orders-1").join(FIRST_SEGMENT)).ok_or("a segment")?;
        segment.truncate(segment.len() - open_bytes);
        assert_refused(&without_journal(image), "orders-0")?;
    }
    Ok(())
}

#[test]
fn a_power_loss_without_syncs_leaves_whole_commits_or_a_refusal() -> Outcome {
    let mut outcomes = [0; 2];
    for seed in 0..scaled(16, 300) as u64 {
        let storage = CrashStorage::new(seed);
        let (store, orders) = with_orders(quiet(&storage).durability(Durability::PageCache))?;
        commit_numbers(&store, &orders, 0..12)?;
        crash(&storage, &store, Some(seed));
        let image = capture(&storage);
        let opened = quiet(&storage).open(DIR);
        outcomes[usize::from(opened.is_ok())] += 1;
        match opened {
            Ok(store) => assert!((0..=12).any(|count| {
                read_orders(&store).is_ok_and(|found| found == [numbers(count), numbers(count)])
            })),
            Err(error) => check_refusal(&storage, &image, &error)?,
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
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
    let disk = CrashStorage::new(0);
    let broken = Arc::new(AtomicBool::new(false));
    let is_broken = Arc::clone(&broken);
    let storage = hooked(Arc::new(disk.clone()), move |call, path: &Path| {
        let writes_journal = call == "write_at" && path.strip_prefix(DIR).is_ok_and(is_journal);
        if writes_journal && is_broken.load(Ordering::SeqCst) {
            return Err(io::Error::other("a bad sector"));
        }
        Ok(())
    });
    let (store, orders) = with_orders(quiet(&disk).storage(storage))?;
    commit_numbers(&store, &orders, 0..4)?;
    // The first deletion flushes the log, so that the second writes only its log start offset.
    orders.delete_records(0, 2)?;
    store.check()?;

    broken.store(true, Ordering::SeqCst);
    assert!(orders.delete_records(0, 4).is_err());
    broken.store(false, Ordering::SeqCst);
    assert!(store.check().is_err_and(|error| error.to_string().contains("a bad sector")));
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
    open_manager(&storage)?.close(-1)?;
    assert!(matches!(status()?, JournalStatus::Complete) && journal_findings()? == 0);
    assert_eq!(without_journal(capture(&storage)), capture(&storage));
    assert_opens(&capture(&storage), 4)?;

    let mut image = only_in_journal(4)?;
    image.retain(|path, _| !path.starts_with("orders-1"));
    let storage = restore(&image);
    assert!(
        open_manager(&storage).is_err_and(|error| error.kind() == "inconsistent")
            && capture(&storage) == image
    );
    LogDir::open(Arc::new(storage.clone()), Path::new(DIR))?.discard_journal()?;
    assert_eq!(
        open_manager(&storage)?.log(&TopicPartition::new("orders", 0)).ok_or("a log")?.log_end_offset(),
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
    let witness = "09223372036854775807.index.deleted";
    let journal = "redrive-journal";
    let written = |image: Image| -> Outcome<Image> {
        let storage = restore(&without(image, witness));
        open_elsewhere(&storage, "orders", Some("4"))?;
        Ok(capture(&storage))
    };
    let mut unreadable = crashed(4, None)?;
    unreadable.get_mut(Path::new("redrive-journal-0")).ok_or("a journal")?[0] ^= 1;
    let mut shortened = closed(4)?;
    shortened.get_mut(&Path::new("orders-1").join(FIRST_SEGMENT)).ok_or("a segment")?.pop();
    let cases = [
        ("no journal after a close", without(closed(4)?, journal), Ok(4)),
        ("a crash without the journal", without(crashed(4, None)?, journal), Err("its journal is missing")),
        ("an unreadable journal", unreadable, Err("its header is damaged")),
        ("a crash", only_in_journal(4)?, Ok(4)),
        ("a crash, then an open", without(only_in_journal(4)?, witness), Ok(4)),
        ("a crash, then an append to whole logs", written(crashed(4, None)?)?, Ok(5)),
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
fn a_lost_partition_is_reported_as_inconsistent() -> Outcome {
    for mut image in [closed(4)?, crashed(4, None)?] {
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
    crash(&storage, &store, None);
    // The power loss takes steps 3 to 5 from every file but the segment of `orders-0`.
    let mut image = capture(&storage);
    let journal = image.get_mut(Path::new("redrive-journal-0")).ok_or("a journal")?;
    let salt = journal[24..32].to_vec();
    let last_frame = journal.windows(8).rposition(|bytes| bytes == salt).ok_or("a frame")?;
    journal[last_frame..].fill(0);
    for (partition, lost_batches) in [("orders-1".to_owned(), 1), (format!("{STATE}-0"), 2)] {
        let segment = image.get_mut(&Path::new(&partition).join(FIRST_SEGMENT)).ok_or("a segment")?;
        let mut ends = vec![0];
        while let Some(&start) = ends.last().filter(|end| **end < segment.len()) {
            ends.push(start + 12 + u32::from_be_bytes(segment[start + 8..start + 12].try_into()?) as usize);
        }
        segment.truncate(ends[ends.len() - 1 - lost_batches]);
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
    let whole = crashed(4, None)?;
    let path = Path::new("orders-1").join(FIRST_SEGMENT);
    let len = whole[&path].len();
    // Without the last marker, and without the last two commits.
    for kept in [len - 78, len / 2] {
        let mut image = whole.clone();
        image.get_mut(&path).ok_or("a segment")?.truncate(kept);
        image.retain(|path, _| !path.ends_with("09223372036854775807.index.deleted"));
        let storage = restore(&image);
        open_elsewhere(&storage, "orders", Some("4"))?;
        let error = quiet(&storage).open(DIR).err().ok_or("the directory opened")?;
        assert!(error.to_string().contains("orders-1"), "{error}");
    }
    Ok(())
}

#[test]
fn a_program_that_ignores_the_journal_may_write_unless_records_were_only_there() -> Outcome {
    for (image, is_complete) in [(closed(4)?, true), (crashed(4, None)?, true), (only_in_journal(4)?, false)]
    {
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
    assert_eq!(values(&store.get_topic("copied").ok_or("a topic")?, 0), ["in"]);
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
    let config = TopicConfig::partitions(2).id(orders.id().ok_or("an id")?);
    store.delete_topic("orders")?;
    commit_numbers(&store, &store.create_topic("orders", config)?, 0..1)?;
    crash(&storage, &store, Some(1));
    assert_opens(&capture(&storage), 1)
}

#[test]
fn a_partition_that_the_journal_does_not_list_yet_is_no_reason_to_refuse() -> Outcome {
    let mut image = crashed(4, None)?;
    image.insert(format!("{STATE}-0/{FIRST_SEGMENT}").into(), Vec::new());
    let marked = image.get_mut(&Path::new("orders-0").join(FIRST_SEGMENT)).ok_or("a segment")?;
    marked.truncate(marked.len() - 78);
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
        crash(&storage, &store, Some(at as u64));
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
    let journal = image.get_mut(Path::new("redrive-journal-0")).ok_or("a journal")?;
    let used = journal.iter().rposition(|byte| *byte != 0).ok_or("a frame")?;
    journal[used * 3 / 4..][..16].fill(0xff);
    assert_refused(&image, "redrive-journal-0")?;
    let found = read_orders(&quiet(&restore(&image)).accept_data_loss().open(DIR)?)?;
    assert!((12..16).any(|count| found == [numbers(count), numbers(count)]), "{found:?}");
    Ok(())
}

/// The fixture is a killed store whose segments were then emptied, so all its records are in the journal.
#[test]
fn version_1_is_read() -> Outcome {
    let dir = corpus::fixtures().join("journal-v1");
    let store = Store::options().storage(Arc::new(Overlay::new(Arc::new(FileSystem)))).open(&dir)?;
    assert_eq!(read_orders(&store)?, [numbers(3), numbers(3)]);
    Ok(())
}

/// The fixture is the journal of `journal-v1`, with the checksums that the manual gives for version 2.
#[test]
fn version_2_is_read_and_a_later_one_is_refused() -> Outcome {
    let dir = corpus::fixtures().join("journal-v1");
    let mut bytes = std::fs::read(corpus::fixtures().join("journal-v2/redrive-journal-0"))?;
    let storage = Arc::new(Overlay::new(Arc::new(FileSystem)));
    redrive::internals::replace_file(&*storage, &dir.canonicalize()?.join("redrive-journal-0"), &bytes)
        .map_err(|error| error.source)?;
    let store = Store::options().storage(storage).open(dir.canonicalize()?)?;
    assert_eq!(read_orders(&store)?, [numbers(3), numbers(3)]);

    bytes[11] = 4;
    let crc = crc32c::crc32c(&bytes[..36]);
    bytes[36..40].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(
        redrive::internals::parse_journal(&bytes),
        Err("it has version 4, which needs a newer release".to_owned())
    );
    Ok(())
}

#[test]
fn a_running_store_writes_version_3_and_a_closed_one_version_1_which_the_last_release_reads() -> Outcome {
    let newest_version = |image: Image| {
        let valid =
            image.into_iter().filter(|(path, bytes)| is_journal(path) && bytes.starts_with(b"redriveJ"));
        Vec::from_iter(valid.map(|(_, bytes)| bytes[11]))
    };
    assert_eq!(newest_version(crashed(1, None)?), [3]);
    assert_eq!(newest_version(closed(1)?), [1]);
    Ok(())
}
