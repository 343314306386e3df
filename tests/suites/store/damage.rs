//! Bytes without a checksum decide neither what a store shows nor what it deletes.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::internals::Overlay;
use redrive::internals::verify::Verify;
use redrive::io::{FileSystem, Storage};
use redrive::store::Partition;
use redrive::testing::{CrashStorage, Operation};
use redrive::{Store, StoreOptions, TopicConfig, TransactionVersion, block_on};
use redrive_tests::corpus::fixtures;

use super::hooked::failing_on_demand;
use super::image::{
    Ending, Image, capture, is_journal, kill, lose_power, restore, restore_into, without_journal,
};
use super::journal::open_manager;
use super::layout::{LEADER_EPOCH_AT, MARKER_BYTES, PRODUCER_ID_AT, WITNESS};
use super::protocol::NO_BROKER_EPOCH;
use super::support::{
    ABORT, DIR, Outcome, START_MS, append_as_client, assert_verifies, batch, clock, commit, eventually, init,
    quiet, text, values, values_of,
};

const LOG_STARTS: &str = "log-start-offset-checkpoint";
const CLEANER_OFFSETS: &str = "cleaner-offset-checkpoint";
const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
const EPOCHS: &str = "events-0/leader-epoch-checkpoint";
const TOPIC_ID: &str = "events-0/partition.metadata";
const ADDITION: &str = "prices-1/redrive-partitions-added";
const SETTINGS: &str = "redrive-store.conf";
const SEALED: &str = "events-0/00000000000000000000.log";
const ACTIVE: &str = "events-0/00000000000000000008.log";
const SEALED_ABORTS: &str = "events-0/00000000000000000000.txnindex";
const ACTIVE_ABORTS: &str = "events-0/00000000000000000008.txnindex";
/// Some characters of the id in the file [`TOPIC_ID`].
const ID_CHARACTERS: Range<usize> = 24..34;
/// The size of an entry of a transaction index.
const ABORT_ENTRY_BYTES: usize = 34;

fn options(storage: &CrashStorage) -> StoreOptions {
    quiet(storage).set("log.cleaner.threads", 0)
}

/// Appends a record in a transaction that is then aborted.
fn abort(store: &Store, partition: &Partition) -> Outcome {
    let broker = store.broker();
    let doomed = init(&broker, b"doomed")?;
    let mut records = batch(doomed, "key", "aborted");
    append_as_client(&broker, partition, &mut records, b"doomed", TransactionVersion::V2)?;
    block_on(broker.end_transaction(b"doomed", doomed, ABORT, TransactionVersion::V2))?;
    // This waits for the marker.
    init(&broker, b"doomed")?;
    Ok(())
}

/// `events` starts at offset 2, and has an aborted transaction in each of its two segments. `prices` is compacted up to
/// offset 2, and has then got a second partition.
fn directory(ending: Ending) -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    let config = TopicConfig::partitions(1).set("retention.ms", -1).set("retention.bytes", 100_000);
    let events = store.topic("events", config)?;
    let partition = events.partition(0)?;
    let producer = store.producer("p")?;

    commit(&producer, &events, "deleted")?;
    commit(&producer, &events, "a")?;
    abort(&store, &partition)?;
    commit(&producer, &events, "b")?;
    partition.log().roll(START_MS)?;
    commit(&producer, &events, "c")?;
    abort(&store, &partition)?;
    partition.log().checkpoint_recovery(0)?;

    let prices = store.topic("prices", TopicConfig::partitions(1).compacted())?;
    prices.append(0, "key", "old")?;
    prices.append(0, "key", "new")?;
    prices.compact()?;
    prices.append(0, "other", "dirty")?;
    store.topic("prices", TopicConfig::partitions(2))?;

    let mut txn = producer.begin()?;
    txn.set_position("reader", &events, 0, 3)?;
    txn.commit()?;
    events.delete_records(0, 2)?;

    ending.apply(&storage, &store)?;
    let mut image = capture(&storage);
    image.remove(Path::new("redrive-reserve"));
    Ok(image)
}

fn changed(image: &Image, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> Image {
    let mut image = image.clone();
    change(image.get_mut(Path::new(name)).expect(name));
    image
}

fn replaced(image: &Image, name: &str, old: &str, new: &str) -> Image {
    changed(image, name, |bytes| {
        let content = text(Some(bytes));
        assert!(content.contains(old), "{name} has {content:?}");
        *bytes = content.replace(old, new).into_bytes();
    })
}

fn content(storage: &CrashStorage, name: &str) -> Option<Vec<u8>> {
    storage.content(Path::new(DIR).join(name))
}

/// Opens a copy of [`directory`], and checks that it has all its records and its position.
fn open_whole(storage: &CrashStorage, case: &str) -> Outcome<Store> {
    let store = options(storage).open(DIR).map_err(|error| format!("{case}: {error}"))?;
    let events = store.get_topic("events").ok_or("no topic")?;
    assert_eq!(values(&events, 0), ["a", "b", "c"], "{case}");
    assert_eq!(store.position("reader", &events, 0)?, Some(3), "{case}");
    Ok(store)
}

/// The directory without a file, with an empty one, and with a flipped bit in each of the file's last bytes.
fn faults(image: &Image, name: &str) -> Vec<(String, Image)> {
    let mut without = image.clone();
    let len = without.remove(Path::new(name)).expect(name).len();
    let mut faults =
        vec![(format!("no {name}"), without), (format!("empty {name}"), changed(image, name, Vec::clear))];
    for position in len.saturating_sub(ABORT_ENTRY_BYTES)..len {
        let flipped = changed(image, name, |bytes| bytes[position] ^= 1);
        faults.push((format!("byte {position} of {name}"), flipped));
    }
    faults
}

#[test]
fn a_damaged_small_file_is_restored() -> Outcome {
    // Each file, with a line that it must have again.
    let files = [
        (LOG_STARTS, "\nevents 0 2"),
        (CLEANER_OFFSETS, "\nprices 0 2"),
        (EPOCHS, "\n0 2"),
        (ADDITION, "\nprices 0 3"),
    ];

    for ending in [Ending::Closed, Ending::Killed] {
        let image = directory(ending)?;
        for (name, line) in files {
            for (case, damaged) in faults(&image, name) {
                let storage = restore(&damaged);
                let _store = open_whole(&storage, &format!("{ending:?}, {case}"))?;
                assert!(text(content(&storage, name).as_deref()).contains(line), "{ending:?}, {case}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_damaged_transaction_index_or_topic_id_gets_its_bytes_back() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let image = directory(ending)?;
        for name in [SEALED_ABORTS, ACTIVE_ABORTS, TOPIC_ID] {
            // The last character of an id has unused bits.
            for (case, damaged) in faults(&image, name).iter().rev().skip(1) {
                let storage = restore(damaged);
                let _store = open_whole(&storage, &format!("{ending:?}, {case}"))?;
                assert_eq!(
                    content(&storage, name).as_ref(),
                    image.get(Path::new(name)),
                    "{ending:?}, {case}"
                );
            }
        }
    }
    Ok(())
}

#[test]
fn the_id_of_a_topic_that_was_created_just_before_a_crash_is_restored_from_the_settings() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    store.topic("events", TopicConfig::partitions(1).compacted())?;
    kill(&storage, &store);
    let image = capture(&storage);

    let mut without = image.clone();
    without.remove(Path::new(TOPIC_ID));
    for (case, damaged) in [
        ("missing", without),
        ("empty", changed(&image, TOPIC_ID, Vec::clear)),
        ("malformed", replaced(&image, TOPIC_ID, "version", "vursion")),
    ] {
        let storage = restore(&damaged);
        let store = options(&storage).open(DIR)?;
        let events = store.get_topic("events").ok_or("no topic")?.partition(0)?;
        assert!(events.log().config().cleanup_policy.compact, "{case}");
        assert_eq!(content(&storage, TOPIC_ID).as_ref(), image.get(Path::new(TOPIC_ID)), "{case}");
    }

    // The settings are not checked either, so they replace no well-formed id.
    let other_id = changed(&image, TOPIC_ID, |bytes| bytes[ID_CHARACTERS].fill(b'A'));
    let storage = restore(&other_id);
    let _store = options(&storage).open(DIR)?;
    assert_eq!(content(&storage, TOPIC_ID).as_ref(), other_id.get(Path::new(TOPIC_ID)));
    Ok(())
}

#[test]
fn the_offsets_of_an_addition_just_before_a_crash_are_restored() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    store.topic("prices", TopicConfig::partitions(1).compacted())?.append(0, "key", "value")?;
    store.topic("prices", TopicConfig::partitions(2))?;
    kill(&storage, &store);
    let image = capture(&storage);

    for (case, damaged) in faults(&image, ADDITION) {
        let storage = restore(&damaged);
        let _store = options(&storage).open(DIR)?;
        // A flip turns the last line's end into other white space, which changes nothing.
        assert_eq!(text(content(&storage, ADDITION).as_deref()).trim_end(), "0\n1\nprices 0 1", "{case}");
    }
    Ok(())
}

#[test]
fn a_recovery_point_or_high_watermark_after_the_log_end_is_no_loss() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let image = directory(ending)?;
        for name in [RECOVERY_POINTS, HIGH_WATERMARKS] {
            open_whole(
                &restore(&changed(&image, name, |bytes| *bytes = b"0\n1\nevents 0 92\n".to_vec())),
                name,
            )?;
        }
    }
    Ok(())
}

#[test]
fn a_checkpoint_entry_of_a_deleted_topic_is_not_applied_to_one_created_just_before_a_crash() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    store.topic("events", TopicConfig::partitions(1).compacted())?;
    kill(&storage, &store);
    let image = capture(&storage);

    // A topic that was adopted from an old broker has no id.
    let settings = text(Some(&image[Path::new(SETTINGS)]));
    let id = settings.lines().skip_while(|line| *line != "[events]").find(|line| line.starts_with("id="));
    let without_id = replaced(&image, SETTINGS, &format!("{}\n", id.ok_or("no id")?), "");

    let names = [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS, CLEANER_OFFSETS];
    for (image, name) in [&image, &without_id].into_iter().flat_map(|image| names.map(|name| (image, name))) {
        let mut older = image.clone();
        older.insert(name.into(), b"0\n1\nevents 0 5\n".to_vec());
        let storage = restore(&older);
        let store = options(&storage).open(DIR).map_err(|error| format!("{name}: {error}"))?;

        let checkpoint = text(content(&storage, name).as_deref());
        assert!(!checkpoint.contains("events 0 5"), "{name}: {checkpoint}");

        let events = store.get_topic("events").ok_or("no topic")?;
        assert_eq!(events.partition(0)?.offsets().log_end_offset.0, 0, "{name}");
        events.append(0, "key", "first")?;
        assert_eq!(values(&events, 0), ["first"], "{name}");
    }
    Ok(())
}

#[test]
fn a_log_that_the_journal_does_not_list_keeps_only_a_cleaner_offset_that_its_segments_reach() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    store.topic("events", TopicConfig::partitions(1).compacted())?;
    kill(&storage, &store);

    let mut image = capture(&storage);
    image.insert(SEALED.into(), ten_appends(false)?[Path::new(SEALED)].clone());

    for (entry, is_kept) in [("events 0 10", true), ("events 0 11", false)] {
        image.insert(CLEANER_OFFSETS.into(), format!("0\n1\n{entry}\n").into_bytes());
        let storage = restore(&image);
        let _store = options(&storage).open(DIR)?;
        let checkpoint = text(content(&storage, CLEANER_OFFSETS).as_deref());
        assert_eq!(checkpoint.contains(entry), is_kept, "{entry}: {checkpoint}");
    }
    Ok(())
}

#[test]
fn a_checkpoint_that_is_retried_after_a_failed_journal_leaves_no_transaction_index_unchecked() -> Outcome {
    let storage = CrashStorage::new(0);
    let (failing, is_failing) = failing_on_demand(&storage, ErrorKind::Other, |_, path| is_journal(path));
    let store = failing.clock(clock()).set("log.cleaner.threads", 0).open(DIR)?;
    let config = TopicConfig::partitions(1).set("retention.ms", -1).set("segment.ms", i64::MAX);
    let partition = store.topic("events", config)?.partition(0)?;
    abort(&store, &partition)?;

    is_failing.store(true, Ordering::SeqCst);
    assert!(partition.log().checkpoint_recovery(0).is_err());
    let retried = partition.log().checkpoint_recovery(0);
    kill(&storage, &store);

    // This is a byte of the entry's producer id.
    let damaged = changed(&capture(&storage), SEALED_ABORTS, |bytes| bytes[5] ^= 1);
    let store = options(&restore(&damaged)).open(DIR)?;
    assert_eq!(values_of(&store, "events", 0)?, [""; 0]);
    assert!(retried.is_err());
    Ok(())
}

/// A crashed store whose topic `events` has the values 0 to 9, and an index entry for every third.
fn ten_appends(has_checkpoint: bool) -> Outcome<Image> {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    let events = store.topic("events", TopicConfig::partitions(1).set("index.interval.bytes", 150))?;
    for number in 0..10 {
        events.append(0, "k", number.to_string())?;
    }

    if has_checkpoint {
        events.partition(0)?.log().checkpoint_recovery(0)?;
    }
    kill(&storage, &store);
    Ok(capture(&storage))
}

fn assert_has_ten_values(image: &Image, case: &str) -> Outcome {
    let store = options(&restore(image)).open(DIR).map_err(|error| format!("{case}: {error}"))?;
    assert_eq!(values_of(&store, "events", 0)?.concat(), "0123456789", "{case}");
    Ok(())
}

#[test]
fn a_recovery_point_among_records_that_only_the_journal_has_is_no_loss() -> Outcome {
    let unflushed = changed(&ten_appends(false)?, SEALED, Vec::clear);
    let damaged = changed(&unflushed, RECOVERY_POINTS, |bytes| *bytes = b"0\n1\nevents 0 8\n".to_vec());
    assert_has_ten_values(&damaged, "a raised recovery point")
}

#[test]
fn a_flip_in_the_last_index_entry_before_a_recovery_checkpoint_is_repaired() -> Outcome {
    const INDEX: &str = "events-0/00000000000000000000.index";
    let image = ten_appends(true)?;
    assert_eq!(image[Path::new(INDEX)][16..20], [0, 0, 0, 9], "the offset of the third entry");
    for bit in 0..8 {
        assert_has_ten_values(&changed(&image, INDEX, |bytes| bytes[19] ^= 1 << bit), &format!("bit {bit}"))?;
    }
    Ok(())
}

#[test]
fn malformed_checkpoints_are_rebuilt_without_a_journal_and_with_replicas() -> Outcome {
    let image = without_journal(directory(Ending::Closed)?);
    for name in [RECOVERY_POINTS, HIGH_WATERMARKS, CLEANER_OFFSETS, EPOCHS, SEALED_ABORTS] {
        let damaged = changed(&image, name, |bytes| bytes[0] = b'x');
        open_whole(&restore(&damaged), name)?;

        let storage = restore(&damaged);
        options(&storage).replicated().open(DIR)?.close()?;
        assert_eq!(text(content(&storage, EPOCHS).as_deref()), "0\n1\n0 2\n", "{name}");
        options(&storage).adopt().open(DIR)?.close()?;
        open_whole(&storage, name)?;
    }
    Ok(())
}

#[test]
fn malformed_log_starts_without_a_journal_are_refused_with_a_remedy_that_works() -> Outcome {
    let image = changed(&without_journal(directory(Ending::Closed)?), LOG_STARTS, |bytes| bytes[0] = b'x');
    let storage = restore(&image);
    let error = options(&storage).open(DIR).err().ok_or("the directory opened")?;
    assert!(error.to_string().contains("remove it and then repeat any delete_records"), "{error}");
    assert!(capture(&storage) == image);

    // The remedy works, and so does accepting the loss.
    storage.remove_file(&Path::new(DIR).join(LOG_STARTS))?;
    for options in [options(&storage), options(&restore(&image)).accept_data_loss()] {
        let events = options.open(DIR)?.get_topic("events").ok_or("no topic")?;
        events.delete_records(0, 2)?;
        assert_eq!(values(&events, 0), ["a", "b", "c"]);
    }
    Ok(())
}

#[test]
fn verify_reports_a_wrong_value_and_a_log_manager_restores_it() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let image = directory(ending)?;
        for (name, damaged) in [
            (LOG_STARTS, replaced(&image, LOG_STARTS, "events 0 2", "events 0 6")),
            (CLEANER_OFFSETS, replaced(&image, CLEANER_OFFSETS, "prices 0 2", "prices 0 3")),
            (ADDITION, replaced(&image, ADDITION, "prices 0 3", "prices 0 1")),
            (TOPIC_ID, changed(&image, TOPIC_ID, |bytes| bytes[ID_CHARACTERS].fill(b'A'))),
        ] {
            let storage = restore(&damaged);
            assert!(
                assert_verifies(&storage, DIR).is_err_and(|error| error.to_string().contains(name)),
                "{name}"
            );

            open_manager(&storage)?.close(NO_BROKER_EPOCH)?;
            assert_eq!(content(&storage, name).as_ref(), image.get(Path::new(name)), "{name}");
            assert_verifies(&storage, DIR)?;
        }
    }
    Ok(())
}

#[test]
fn a_log_start_that_another_program_has_raised_is_kept() -> Outcome {
    let mut image = replaced(&directory(Ending::Closed)?, LOG_STARTS, "events 0 2", "events 0 6");
    image.remove(Path::new(WITNESS)).ok_or("no witness")?;
    let events = options(&restore(&image)).open(DIR)?.get_topic("events").ok_or("no topic")?;
    assert_eq!(values(&events, 0), ["b", "c"]);
    Ok(())
}

#[test]
fn a_lost_log_start_is_restored_if_a_crash_has_left_the_deleted_segment() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = options(&storage).open(DIR)?;
    let events = store.topic("events", TopicConfig::partitions(1))?;
    let partition = events.partition(0)?;
    events.append(0, "key", "deleted")?;
    partition.log().roll(START_MS)?;
    events.append(0, "key", "kept")?;
    let segment = content(&storage, SEALED).ok_or("no segment")?;

    events.delete_records(0, 1)?;
    eventually(|| content(&storage, SEALED).is_none());
    Ending::Killed.apply(&storage, &store)?;
    let mut image = capture(&storage);
    image.insert(SEALED.into(), segment);
    image.remove(Path::new(LOG_STARTS)).ok_or("no checkpoint")?;

    let events = options(&restore(&image)).open(DIR)?.get_topic("events").ok_or("no topic")?;
    assert_eq!(values(&events, 0), ["kept"]);
    Ok(())
}

#[test]
fn a_deletion_in_the_journals_damaged_last_frame_is_kept() -> Outcome {
    let damaged = changed(&directory(Ending::Killed)?, "redrive-journal-0", |bytes| {
        let last = bytes.iter().rposition(|byte| *byte != 0).expect("a frame");
        bytes[last] ^= 1;
    });
    open_whole(&restore(&damaged), "the last frame").map(drop)
}

#[test]
fn a_flipped_base_offset_or_length_never_makes_open_change_a_segment() -> Outcome {
    let image = directory(Ending::Closed)?;
    let last_batch = image[Path::new(SEALED)].len() - MARKER_BYTES;
    for position in last_batch..last_batch + LEADER_EPOCH_AT {
        let damaged = changed(&image, SEALED, |bytes| bytes[position] ^= 8);
        let storage = restore(&damaged);
        // The second attempt finds no clean shutdown marker.
        for _ in 0..2 {
            let read = || -> Outcome<Vec<_>> {
                let events = options(&storage).open(DIR)?.get_topic("events").ok_or("no topic")?;
                Ok(events.read_committed(0, ..)?.collect::<Result<_, _>>()?)
            };
            assert!(read().ok().is_none_or(|records| records.len() == 3), "byte {position}");
            assert_eq!(content(&storage, SEALED).as_ref(), damaged.get(Path::new(SEALED)), "byte {position}");
        }
    }
    Ok(())
}

#[test]
fn a_flipped_producer_id_after_the_last_snapshot_is_refused() -> Outcome {
    let storage = restore(&directory(Ending::Closed)?);
    let store = options(&storage).open(DIR)?;
    let events = store.get_topic("events").ok_or("no topic")?;
    let position = content(&storage, ACTIVE).ok_or("no segment")?.len();
    // The marker gets the last entry of the offset index.
    commit(&store.producer("p")?, &events, &"d".repeat(5000))?;
    store.close()?;

    let damaged = changed(&capture(&storage), ACTIVE, |bytes| bytes[position + PRODUCER_ID_AT + 6] ^= 1);
    let error = options(&restore(&damaged)).open(DIR).err().ok_or("the directory opened")?;
    assert!(error.to_string().contains(&format!("intact only up to byte {position}")), "{error}");
    Ok(())
}

#[test]
fn a_changed_retention_in_the_settings_file_is_refused_with_a_remedy_that_works() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let image = replaced(&directory(ending)?, SETTINGS, "bytes=100000", "bytes=000000");
        let storage = restore(&image);

        let error = options(&storage).open(DIR).err().ok_or("the directory opened")?;
        assert!(error.to_string().contains("retention of [events]"), "{error}");
        assert!(options(&storage).accept_data_loss().open(DIR).is_err());
        assert!(open_manager(&storage).is_err());
        assert!(assert_verifies(&storage, DIR).is_err_and(|error| error.to_string().contains("[events]")));
        assert!(capture(&storage) == image);

        // The remedy is to remove the topic's section.
        let settings = text(Some(&image[Path::new(SETTINGS)]));
        let section =
            settings.split("\n\n").find(|section| section.starts_with("[events]")).ok_or("no section")?;
        open_whole(&restore(&replaced(&image, SETTINGS, section, "")), "without the section")?;
    }
    Ok(())
}

#[test]
fn a_damaged_or_missing_expiration_time_is_restored_before_it_expires_anything() -> Outcome {
    const IDS: &str = "transactional.id.expiration.ms=2000000000\n";
    const PRODUCERS: &str = "producer.id.expiration.ms=1900000000\n";
    for ending in [Ending::Closed, Ending::Killed] {
        let storage = restore(&directory(Ending::Closed)?);
        let patient = options(&storage)
            .set("transactional.id.expiration.ms", 2_000_000_000)
            .set("producer.id.expiration.ms", 1_900_000_000);
        let store = patient.open(DIR)?;
        ending.apply(&storage, &store)?;
        let image = capture(&storage);

        let mut without_file = image.clone();
        without_file.remove(Path::new(SETTINGS));
        for (case, damaged) in [
            ("a digit of the ids", replaced(&image, SETTINGS, "=2000000000", "=0000000001")),
            ("a digit of the producers", replaced(&image, SETTINGS, "=1900000000", "=0000000001")),
            ("a lost line", replaced(&image, SETTINGS, IDS, "")),
            ("a lost file", without_file),
        ] {
            let is_restored = |storage: &CrashStorage| {
                let settings = text(content(storage, SETTINGS).as_deref());
                settings.contains(IDS) && settings.contains(PRODUCERS)
            };

            // `verify` reports the damage, and a `LogManager` repairs it.
            let storage = restore(&damaged);
            let verify = Verify::open(Arc::new(storage.clone()), [DIR])?;
            let report = verify.run(&AtomicBool::new(false), &mut |_| {})?;
            let findings = format!("{:?}", Vec::from_iter(report.all_findings()));
            assert!(findings.contains(IDS.trim_end()), "{case}: {findings}");
            open_manager(&storage)?.close(NO_BROKER_EPOCH)?;
            assert!(is_restored(&storage), "{case}");

            // A store repairs it too.
            let storage = restore(&damaged);
            let store = options(&storage).open(DIR)?;
            let events = store.get_topic("events").ok_or("no topic")?.partition(0)?;
            assert_eq!(events.log().config().producer_id_expiration_ms, 1_900_000_000, "{case}");
            assert!(is_restored(&storage), "{case}");
        }

        let invalid = restore(&replaced(&image, SETTINGS, "=2000000000", "=0000000000"));
        let error = options(&invalid).open(DIR).err().ok_or("an invalid time was accepted")?;
        assert!(error.to_string().contains("transactional.id.expiration.ms"), "{error}");
    }
    Ok(())
}

#[test]
fn a_copy_that_was_never_synced_survives_a_power_loss_after_its_first_commit() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let image = directory(ending)?;
        for seed in 0..4 {
            let storage = CrashStorage::new(seed);
            storage.keep_birth_times();
            restore_into(&storage, &image);

            let store = options(&storage).open(DIR)?;
            commit(&store.producer("p")?, &store.get_topic("prices").ok_or("no topic")?, "restored")?;
            lose_power(&storage, &store, seed);

            let store = open_whole(&storage, "after the power loss")?;
            assert_eq!(values_of(&store, "prices", 1)?, ["restored"]);

            // Only the first open pays for it.
            store.close()?;
            let start = storage.operations();
            let _store = options(&storage).open(DIR)?;
            let settings = PathBuf::from(DIR).join(SETTINGS);
            assert!(!storage.trace()[start..].contains(&Operation::SyncData(settings)));
        }
    }
    Ok(())
}

/// The fixtures were written by [`directory`], and lack every file that the journal can restore.
#[test]
fn the_facts_of_journal_version_3_are_read() -> Outcome {
    for name in ["closed", "killed"] {
        let path = fixtures().join("journal-v3").join(name).canonicalize()?;
        let storage = Arc::new(Overlay::new(Arc::new(FileSystem)));
        let store = Store::options().storage(storage.clone()).open(&path)?;
        let events = store.get_topic("events").ok_or("no topic")?;
        assert_eq!(values(&events, 0), ["a", "b", "c"], "{name}");
        assert_eq!(store.position("reader", &events, 0)?, Some(3), "{name}");
        for (file, line) in [(CLEANER_OFFSETS, "prices 0 2\n"), (EPOCHS, "0 2\n"), (ADDITION, "prices 0 3\n")]
        {
            assert!(storage.open(&path.join(file))?.map()?.ends_with(line.as_bytes()), "{name}: {file}");
        }
    }
    Ok(())
}
