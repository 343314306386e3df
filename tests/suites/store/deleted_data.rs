//! Records that a pass, retention or the deletion of a topic removes leave the store's files, and their space is freed.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use redrive::store::{Store, Topic, TopicConfig};
use redrive::testing::{CrashStorage, ManualClock};
use redrive_tests::harness::faults::{IO_ERROR, Sweep};
use redrive_tests::harness::stop_flag::SetOnDrop;

use super::hooked::counting;
use super::image::capture;
use super::support::{
    DAY_MS, DIR, LARGE_COMMIT_BYTES, Outcome, clock, commit, eventually, in_memory, on, values, values_of,
    with_clock_jumps,
};

const SECRET: &str = "a value that must go away";
const NO_FILES: [PathBuf; 0] = [];

/// The files that contain [`SECRET`].
fn files_with_secret(disk: &CrashStorage) -> Vec<PathBuf> {
    let files = capture(disk).into_iter();
    files.filter(|(_, bytes)| String::from_utf8_lossy(bytes).contains(SECRET)).map(|(path, _)| path).collect()
}

/// Removes the first record of a topic. One of the values that follow it has its key.
type Removal = fn(&Store, &Topic, &ManualClock) -> Outcome;

const REMOVALS: [(&str, &str, Removal); 3] = [
    ("a pass", "compact", |_, topic, _| Ok(topic.compact()?)),
    ("retention", "delete", |_, topic, clock| {
        clock.advance(2 * DAY_MS);
        eventually(|| {
            values(topic, 0).is_empty() && topic.partition(0).is_ok_and(|one| one.log().size() == 0)
        });
        Ok(())
    }),
    ("a deletion of the topic", "delete", |store, topic, _| Ok(store.delete_topic(topic.name())?)),
];

#[test]
fn a_removed_record_is_in_no_file_after_a_close_or_remove_deleted() -> Outcome {
    let endings = [Store::close, Store::remove_deleted];
    for (name, policy, remove) in REMOVALS {
        for end in endings {
            let disk = CrashStorage::new(0);
            let clock = clock();
            let store = with_clock_jumps(on(&disk), &clock).open(DIR)?;
            let config = TopicConfig::partitions(1).set("cleanup.policy", policy).set("retention.ms", DAY_MS);
            let topic = store.topic("t", config.set("file.delete.delay.ms", 100 * DAY_MS))?;
            let kept = store.topic("kept", TopicConfig::partitions(1))?;
            let producer = store.producer("p")?;

            // A sync switches the journal's files, so both get the value, far from their start.
            for _ in 0..2 {
                commit(&producer, &topic, &format!("{SECRET:>9000}"))?;
                store.sync()?;
            }
            commit(&producer, &topic, "new")?;
            commit(&producer, &kept, "kept")?;
            topic.table()?.checkpoint()?;
            assert_eq!(files_with_secret(&disk).len(), 3);

            remove(&store, &topic, &clock)?;
            end(&store)?;
            assert_eq!(files_with_secret(&disk), NO_FILES, "{name}");

            // The other records no longer need the journal.
            disk.set_fault(disk.operations(), redrive::testing::CrashFault::Stop);
            drop((store, topic, kept, producer));
            disk.power_loss(1);
            assert_eq!(values_of(&on(&disk).open(DIR)?, "kept", 0)?, ["kept"], "{name}");
        }
    }
    Ok(())
}

#[test]
fn a_removed_record_is_not_on_the_disk_after_a_close_that_follows_a_failed_one() {
    Sweep::of(&[IO_ERROR]).seeds(8).until_unreached(|case| {
        let disk = CrashStorage::new(case.seed);
        let store = on(&disk).open(DIR).unwrap();
        let topic = store.topic("t", TopicConfig::partitions(1)).unwrap();
        topic.append(0, "key", format!("{SECRET:>9000}")).unwrap();
        store.delete_topic("t").unwrap();

        let fault = case.inject(&disk);
        let _ = store.close();
        let is_reached = fault.is_reached();
        drop((store, topic));
        case.end(&disk);

        // After a failed sync, the page cache can have zeros that the disk lacks.
        on(&disk).open(DIR).unwrap().close().unwrap();
        disk.power_loss(case.seed);
        assert_eq!(files_with_secret(&disk), NO_FILES);
        is_reached
    });
}

#[test]
fn compact_removes_all_that_was_superseded_although_commits_are_in_flight() -> Outcome {
    for value_bytes in [1, LARGE_COMMIT_BYTES] {
        let store = in_memory().open(DIR)?;
        // With this property, the store starts no pass by itself.
        let topic =
            store.topic("t", TopicConfig::partitions(1).compacted().set("min.cleanable.dirty.ratio", 1))?;
        let producer = store.producer("p")?;
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| -> Outcome {
            let _stop = SetOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    commit(&producer, &topic, &"v".repeat(value_bytes)).expect("a commit");
                }
            });

            for round in 0..10 {
                topic.append(0, "other", "old")?;
                topic.append(0, "other", "new")?;
                // Call it while a transaction is open, if this thread gets to see one.
                let offsets = || topic.partition(0).expect("a partition").offsets();
                (0..1000).any(|_| offsets().last_stable_offset < offsets().log_end_offset);
                topic.compact()?;
                assert!(!values(&topic, 0).contains(&"old".to_owned()), "round {round}");
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn large_files_are_freed_in_steps_after_a_pass_retention_and_a_deletion() -> Outcome {
    for (name, policy, remove) in REMOVALS {
        let (options, steps) = counting(&CrashStorage::new(0), |call, _| call == "shorten");
        let clock = clock();
        let store = with_clock_jumps(options, &clock).open(DIR)?;
        let config = TopicConfig::partitions(1).set("cleanup.policy", policy).set("retention.ms", DAY_MS);
        let topic = store.topic("t", config)?;
        for _ in 0..6 {
            topic.append(0, "key", vec![7; 900_000])?;
        }

        remove(&store, &topic, &clock).map_err(|error| format!("{name}: {error}"))?;
        eventually(|| steps.load(Ordering::Relaxed) >= 5);
    }
    Ok(())
}
