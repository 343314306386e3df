//! A crash, a close or an error in the middle of a deletion of records, a compaction pass or an open.
//!
//! A *swap* is the end of a compaction pass: a `.log.swap` file replaces the segments that were compacted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Store, StoreOptions, Topic, TopicConfig, block_on};
use redrive_tests::scale::scaled;

use super::hooked::{fail_if, hooked};
use super::image::{Ending, Image, capture, is_journal, kill, lose_power, restore};
use super::layout::WITNESS_NAME;
use super::support::{
    DAY_MS, DIR, Outcome, STATE, clock, commit, eventually, on, open_elsewhere, values_of, with_orders,
};

const EMFILE: i32 = 24;

#[test]
fn records_that_survive_their_interrupted_deletion_keep_their_leader_epoch() -> Outcome {
    let mut survived = 0;
    for at in 0.. {
        let storage = CrashStorage::new(at);
        let (store, orders) = with_orders(on(&storage))?;
        let producer = store.producer("writer")?;
        for value in ["a", "b", "c"] {
            commit(&producer, &orders, value)?;
        }

        storage.set_fault(storage.operations() + at as usize, CrashFault::Stop);
        let is_deleted = orders.delete_records(0, 4).is_ok();
        lose_power(&storage, &store, at);

        let store = on(&storage).open(DIR)?;
        let partition = store.broker().partition("orders", 0)?;
        let start = partition.offsets().log_start_offset;
        assert_eq!(partition.log().leader_epochs().epoch_for_offset(start), Some(0), "operation {at}");
        survived += usize::from(start.0 == 0);
        if is_deleted {
            break;
        }
    }
    assert!(survived > 5, "the records survived only {survived} crashes");
    Ok(())
}

/// The files that a kill leaves at each operation of a swap, with the number of that operation in the pass.
fn killed_in_a_swap() -> Outcome<Vec<(usize, Image)>> {
    let mut images = Vec::new();
    for at in 0.. {
        let storage = CrashStorage::new(0);
        let (store, orders) = with_small_segments(&storage)?;

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let is_compacted = orders.compact().is_ok();
        kill(&storage, &store);

        let image = capture(&storage);
        if image.contains_key(Path::new("orders-0/00000000000000000000.log.swap")) {
            images.push((at, image));
        }
        if is_compacted {
            break;
        }
    }
    assert!(images.len() > 3, "only {} crashes were in the swap", images.len());
    Ok(images)
}

#[test]
fn a_segment_that_is_lost_after_a_crash_in_a_compaction_swap_is_refused() -> Outcome {
    for (at, mut image) in killed_in_a_swap()? {
        let mut kept = values_of(&on(&restore(&image)).open(DIR)?, "orders", 0)?;
        // Recovery may undo the swap.
        kept.dedup();
        assert_eq!(kept, ["a", "b", "c", "d", "e", "f"], "operation {at}");

        // The segment with `d` and `e`, and its indexes.
        let lost = Path::new("orders-0/00000000000000000004.log");
        assert!(image.contains_key(lost));
        image.retain(|path, _| path.with_extension("log") != lost);
        assert!(on(&restore(&image)).open(DIR).is_err(), "operation {at}");
    }
    Ok(())
}

#[test]
fn a_close_during_a_compaction_waits_for_it_and_marks_a_clean_shutdown() -> Outcome {
    let storage = CrashStorage::new(0);
    let (reached_sender, reached) = mpsc::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let resumed = Mutex::new(resumed);
    let pause_in_pass = move |call, path: &Path| {
        if call == "create_file" && path.to_string_lossy().ends_with(".log.cleaned") {
            let _ = reached_sender.send(());
            let _ = resumed.lock().expect("no panic").recv();
        }
        Ok(())
    };

    let store = hooked(&storage, pause_in_pass).set("log.cleaner.threads", 0).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).compacted())?;
    for value in ["a", "b"] {
        orders.append(0, "key", value)?;
    }

    // The pass is paused until the close has begun, which `failed` reports.
    std::thread::scope(|scope| {
        scope.spawn(|| drop(orders.compact()));
        reached.recv().expect("a pass");
        let closing = scope.spawn(|| store.close());
        block_on(store.failed());
        drop(resume);
        closing.join().expect("no panic")
    })?;

    assert!(storage.content(Path::new(DIR).join(".kafka_cleanshutdown")).is_some());
    Ok(())
}

#[test]
fn retention_that_ran_out_of_file_descriptors_leaves_a_store_that_opens() -> Outcome {
    let storage = CrashStorage::new(0);
    let failures_left = Arc::new(AtomicUsize::new(0));
    let left = Arc::clone(&failures_left);
    let fail_epochs = move |call, path: &Path| {
        let is_epochs = call == "create_file" && path.ends_with("leader-epoch-checkpoint.tmp");
        let take = |left: usize| left.checked_sub(1);
        if is_epochs && left.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok() {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        Ok(())
    };

    let clock = clock();
    let store = hooked(&storage, fail_epochs).clock(clock.clone()).open(DIR)?;
    let config = TopicConfig::partitions(1).set("retention.ms", DAY_MS).set("file.delete.delay.ms", 0);
    let orders = store.topic("orders", config)?;
    orders.append(0, "key", "old")?;
    store.sync()?;

    failures_left.store(1, Ordering::SeqCst);
    clock.advance(2 * DAY_MS);
    let is_first_segment =
        |path: &PathBuf| path.to_string_lossy().starts_with("orders-0/00000000000000000000.");
    eventually(|| !capture(&storage).keys().any(is_first_segment));
    assert_eq!(failures_left.load(Ordering::SeqCst), 0);
    kill(&storage, &store);

    let store = on(&storage).open(DIR)?;
    assert_eq!(store.get_topic("orders").ok_or("no topic")?.offsets(0)?, 1..1);
    Ok(())
}

#[test]
fn an_error_in_looking_for_the_witness_file_fails_the_open() -> Outcome {
    let storage = CrashStorage::new(0);
    with_orders(on(&storage))?.0.close()?;

    let fail_witness = |call, path: &Path| {
        fail_if(call == "open" && path.ends_with(WITNESS_NAME), io::Error::other("a failed lookup"))
    };

    let error = hooked(&storage, fail_witness).open(DIR).expect_err("the checks cannot be chosen");
    assert!(error.to_string().contains("a failed lookup"), "{error}");
    on(&storage).open(DIR)?;
    Ok(())
}

/// The path that the [witness file](WITNESS_NAME) has while a store opens.
const OPENING_WITNESS: &str = "__transaction_state-0/09223372036854775806.index.deleted";

fn without_cleaner(storage: &CrashStorage) -> StoreOptions {
    on(storage).set("log.cleaner.threads", 0)
}

/// Writes segments of two records. Compaction removes the first record.
fn with_small_segments(storage: &CrashStorage) -> Outcome<(Store, Topic)> {
    let store = without_cleaner(storage).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).compacted().set("segment.bytes", 200))?;
    for key in ["a", "a", "b", "c", "d", "e", "f"] {
        orders.append(0, key, key)?;
    }
    Ok((store, orders))
}

/// Opens a directory with a fault at one operation. Returns the files that are left, or `None` if the open succeeds.
fn interrupt_open(image: &Image, at: usize, fault: CrashFault) -> Option<Image> {
    let storage = restore(image);
    storage.set_fault(storage.operations() + at, fault);
    without_cleaner(&storage).open(DIR).err()?;
    storage.kill();
    storage.clear_fault();
    Some(capture(&storage))
}

/// Opens a directory up to the start of its new journal, by which time the logs are recovered.
fn open_until_journal(image: &Image) -> Image {
    let storage = restore(image);
    let fail_journal =
        |call, path: &Path| fail_if(call == "rename" && is_journal(path), io::Error::other("no new journal"));

    let error = hooked(&storage, fail_journal).open(DIR).expect_err("the journal cannot start");
    assert!(error.to_string().contains("no new journal"), "{error}");
    capture(&storage)
}

fn without_third_segment(mut image: Image) -> Image {
    image.retain(|path, _| !path.to_string_lossy().starts_with("orders-0/00000000000000000004."));
    image
}

/// Checks that the files open with all records, and that they are refused without their third segment.
fn assert_opens_only_whole(image: Image, context: &str) -> Outcome {
    let storage = restore(&image);
    let store = without_cleaner(&storage).open(DIR).map_err(|error| format!("{context}: {error}"))?;
    let mut kept = values_of(&store, "orders", 0)?;
    // Recovery may undo a swap.
    kept.dedup();
    assert_eq!(kept, ["a", "b", "c", "d", "e", "f"], "{context}");
    assert!(!capture(&storage).contains_key(Path::new(OPENING_WITNESS)), "{context}");

    let refused = without_cleaner(&restore(&without_third_segment(image))).open(DIR);
    assert!(refused.is_err_and(|error| error.to_string().contains("orders-0")), "{context}: not refused");
    Ok(())
}

#[test]
fn a_compacted_segment_that_is_lost_after_an_interrupted_open_is_refused() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let storage = CrashStorage::new(0);
        let (store, orders) = with_small_segments(&storage)?;
        orders.compact()?;
        ending.apply(&storage, &store)?;
        let image = capture(&storage);

        let mut at = 0;
        while let Some(left) = interrupt_open(&image, at, CrashFault::Stop) {
            assert_opens_only_whole(left, &format!("{ending:?}, killed at operation {at}"))?;
            // An open tolerates some errors.
            if let Some(left) = interrupt_open(&image, at, CrashFault::Io) {
                assert_opens_only_whole(left, &format!("{ending:?}, EIO at operation {at}"))?;
            }
            at += scaled(7, 1);
        }
        assert!(at > 10, "the open ended before operation {at}");
    }
    Ok(())
}

#[test]
fn a_swap_that_an_interrupted_open_has_completed_is_not_taken_for_a_loss() -> Outcome {
    let mut witnesses = Vec::new();
    for (at, image) in killed_in_a_swap()? {
        // The second open no longer sees the swap.
        let left = open_until_journal(&open_until_journal(&image));
        witnesses.extend(left.get(Path::new(OPENING_WITNESS)).cloned());
        assert_opens_only_whole(left, &format!("operation {at}"))?;
    }

    // Six batches of 70 bytes are left. This is also the fixture of the file's format.
    assert!(witnesses.contains(&b"0\n1\norders 0 420\n".to_vec()), "{witnesses:?}");
    Ok(())
}

#[test]
fn another_program_may_compact_a_log_after_an_interrupted_open() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_small_segments(&storage)?;
    orders.compact()?;
    store.close()?;

    // As if its cleaner had removed all records of that segment.
    let storage = restore(&without_third_segment(open_until_journal(&capture(&storage))));
    // The other program opens the logs, which deletes their witness files.
    for topic in [STATE, "orders"] {
        open_elsewhere(&storage, topic, None)?;
    }

    let store = without_cleaner(&storage).open(DIR)?;
    assert_eq!(values_of(&store, "orders", 0)?, ["a", "b", "c", "f"]);
    Ok(())
}
