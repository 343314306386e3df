//! Opening a log directory: the clean-shutdown marker, checkpoints, locks and failed partitions.
//!
//! An offset checkpoint has a version line, a count line, and one line of topic, partition and offset per entry.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;

use redrive::internals::LogManager;
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig};
use redrive::log_dir::files::Uuid;
use redrive::testing::{Fault, MemoryStorage};
use redrive::types::{Offset, TopicPartition};
use redrive::{Error, Logs, LogsOptions};
use redrive_tests::harness::log::{NOW, fill, lead, range};

use super::support::{CLEAN, LOG_DIR, config, create, ends, filled, memory_storage, open, opened, partition};
use crate::support::{BROKER_EPOCH, HARMLESS_FAULT, stop_refusing};

const RECOVERY_POINTS: &str = "/logs/recovery-point-offset-checkpoint";

fn recovery_points(memory: &MemoryStorage) -> String {
    String::from_utf8(memory.content(RECOVERY_POINTS).expect("a file")).expect("text")
}

fn open_on_disk(path: &Path) -> Result<LogManager, Error> {
    Ok(open(&(Arc::new(FileSystem) as _), path)?.0)
}

/// Creates partition 0 with these records, in segments of a few each.
fn create_segmented(manager: &LogManager, records: i64) -> Arc<Log> {
    let config = LogConfig { segment_bytes: 300, ..config(&partition(0)) };
    let log = manager.create(&partition(0), None, config, NOW).expect("a log");
    fill(&log, records);
    log
}

#[test]
fn a_crash_during_startup_counts_as_clean_only_while_the_marker_remains() {
    let (memory, storage) = memory_storage();
    filled(&storage, &[3, 5]).close(BROKER_EPOCH).expect("closed");
    assert!(memory.content(format!("{LOG_DIR}/{CLEAN}")).is_some());

    // A startup without a crash counts the storage operations.
    let from = memory.operations().len();
    let (manager, recovery) = opened(&storage);
    assert!(recovery.was_clean);
    assert_eq!(ends(&manager), [3, 5]);
    assert!(memory.content(format!("{LOG_DIR}/{CLEAN}")).is_none(), "opening removes the marker");
    let operations = memory.operations().len() - from;
    drop(manager);

    // Each of those operations fails in turn.
    for crash in 0..operations {
        let (memory, storage) = memory_storage();
        filled(&storage, &[3, 5]).close(BROKER_EPOCH).expect("closed");
        memory.refuse_from(memory.operations().len() + crash, ErrorKind::Other);
        let died = open(&storage, Path::new(LOG_DIR));
        drop(died);
        stop_refusing(&memory);

        let is_marked = memory.content(format!("{LOG_DIR}/{CLEAN}")).is_some();
        let (manager, recovery) = opened(&storage);
        assert_eq!(recovery.was_clean, is_marked, "after change {crash}");
        assert_eq!(ends(&manager), [3, 5]);
    }
    assert!(operations >= 2, "a startup at least removes the marker and syncs that");
}

#[test]
fn a_log_that_fails_to_close_prevents_the_clean_shutdown_marker() {
    let (memory, storage) = memory_storage();
    let manager = filled(&storage, &[3]);
    memory.inject(format!("{LOG_DIR}/t-1/{:020}.log", 0), Fault::Sync);
    let log = create(&manager, 1);
    lead(&log, &range(0, 0));

    assert!(matches!(manager.close(BROKER_EPOCH), Err(Error::Io { .. })));
    assert!(memory.content(format!("{LOG_DIR}/{CLEAN}")).is_none());
    drop(log);

    memory.inject(format!("{LOG_DIR}/t-1/{:020}.log", 0), HARMLESS_FAULT);
    let (manager, recovery) = opened(&storage);
    assert!(!recovery.was_clean);
    assert_eq!(ends(&manager), [3, 1]);
}

#[test]
fn a_partition_that_failed_to_open_prevents_the_clean_shutdown_marker() {
    let (memory, storage) = memory_storage();
    drop(filled(&storage, &[4, 4]));
    let epochs = format!("{LOG_DIR}/t-1/leader-epoch-checkpoint");
    let right = memory.content(&epochs).expect("epochs");
    memory.write(&epochs, "0\n9\n");

    let (manager, recovery) = opened(&storage);
    assert!(!recovery.was_clean);
    assert!(manager.failed().contains_key(&partition(1)));
    assert_eq!(ends(&manager), [4]);
    manager.close(BROKER_EPOCH).expect("closed");
    assert!(memory.content(format!("{LOG_DIR}/{CLEAN}")).is_none());

    memory.write(&epochs, right);
    let (manager, recovery) = opened(&storage);
    assert!(!recovery.was_clean);
    assert!(manager.failed().is_empty());
    assert!(recovery.partitions.values().all(|report| !report.segments.is_empty()), "{recovery:?}");

    manager.close(BROKER_EPOCH).expect("closed");
    assert!(opened(&storage).1.was_clean);
}

#[test]
fn checkpointed_recovery_points_follow_flushes_and_truncations_but_not_recovery() {
    let (memory, storage) = memory_storage();
    let manager = filled(&storage, &[9]);
    let log = manager.log(&partition(0)).expect("a log");
    log.flush(Offset(i64::MAX)).expect("flushed");
    manager.checkpoint().expect("written");
    assert_eq!(recovery_points(&memory), "0\n1\nt 0 9\n");

    log.truncate_to(Offset(4), NOW).expect("truncated");
    manager.checkpoint().expect("written");
    assert_eq!(recovery_points(&memory), "0\n1\nt 0 4\n");
    drop((log, manager));

    // A checkpoint above the log end is capped.
    memory.write(RECOVERY_POINTS, "0\n1\nt 0 99\n");
    let (manager, _) = opened(&storage);
    let log = manager.log(&partition(0)).expect("a log");
    assert_eq!(log.recovery_point(), Offset(4));
    assert_eq!(log.log_end_offset(), Offset(4));
    drop((log, manager));

    // Recovered data is not assumed to be durable.
    memory.write(RECOVERY_POINTS, "0\n1\nt 0 2\n");
    drop(opened(&storage));
    assert_eq!(recovery_points(&memory), "0\n1\nt 0 2\n");
}

#[test]
fn an_empty_offset_checkpoint_is_accepted_and_a_malformed_one_fails_the_open() {
    let names = [
        "recovery-point-offset-checkpoint",
        "log-start-offset-checkpoint",
        "replication-offset-checkpoint",
        "cleaner-offset-checkpoint",
    ];
    let contents = [
        ("", true),
        ("0\n0\n", true),
        ("0\n3\nt 0 1\n", false),
        ("0\n1\nt 0", false),
        ("0\n1\nt 0 x\n", false),
        ("x\n", false),
    ];

    for name in names {
        for (content, loads) in contents {
            let (memory, storage) = memory_storage();
            drop(filled(&storage, &[6]));
            memory.write(format!("{LOG_DIR}/{name}"), content);

            match open(&storage, Path::new(LOG_DIR)) {
                Ok((manager, recovery)) => {
                    assert!(loads, "{name}: {content:?} was accepted");
                    let log = manager.log(&partition(0)).expect("a log");
                    assert_eq!(log.log_start_offset(), Offset(0));
                    assert_eq!(log.log_end_offset(), Offset(6));
                    assert_eq!(log.recovery_point(), Offset(0));
                    assert!(!recovery.partitions[&partition(0)].segments.is_empty());
                }
                Err(Error::Checkpoint { path, reason }) => {
                    assert!(!loads, "{name}: {content:?}: {reason}");
                    assert!(path.ends_with(name), "{name}: {content:?}: {reason}");
                    assert!(!reason.is_empty());
                    let left = memory.content(format!("{LOG_DIR}/{name}")).expect("the file");
                    assert_eq!(left, content.as_bytes());
                }
                Err(other) => panic!("{name}: {content:?}: {other}"),
            }
        }
    }
}

#[test]
fn creating_a_partition_with_a_different_topic_id_fails() {
    let (memory, storage) = memory_storage();
    let manager = filled(&storage, &[1]);
    let one = Uuid([1; 16]);
    let other = Uuid([2; 16]);
    let create = |id| manager.create(&partition(0), Some(id), config(&partition(0)), NOW);
    create(one).expect("written");
    create(one).expect("the same");

    let error = create(other).expect_err("another");
    assert!(matches!(&error, Error::InconsistentTopicId { .. }), "{error}");
    assert!(error.to_string().contains(&other.to_string()), "{error}");
    let metadata = memory.content(format!("{LOG_DIR}/t-0/partition.metadata")).expect("written");
    assert!(String::from_utf8(metadata).expect("text").contains(&one.to_string()));
}

#[test]
fn a_new_partition_ignores_stale_checkpoint_entries_of_its_name() {
    let (memory, storage) = memory_storage();
    memory.write("/logs/log-start-offset-checkpoint", "0\n1\nt 0 5000\n");
    memory.write(RECOVERY_POINTS, "0\n1\nt 0 9000\n");

    let first = filled(&storage, &[0]);
    // The stale entry is removed before the partition directory is created.
    assert_eq!(recovery_points(&memory), "0\n0\n");

    fill(&first.logs()[0], 10);
    first.close(BROKER_EPOCH).expect("closed");

    let (second, _) = opened(&storage);
    assert!(second.failed().is_empty(), "{:?}", second.failed());
    assert_eq!(ends(&second), [10]);
}

#[test]
fn symlinks_out_of_the_log_directory_are_neither_opened_nor_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("logs");
    let precious = dir.path().join("precious");
    fs::create_dir_all(&path).expect("a directory");
    fs::create_dir_all(&precious).expect("a directory");
    fs::write(precious.join("file"), b"x").expect("a file");
    let deleted = format!("t-0.{}-delete", "0123456789abcdef".repeat(2));
    symlink(&precious, path.join(deleted)).expect("a link");
    symlink(&precious, path.join("u-0")).expect("a link");

    let logs = Logs::open(&path, LogsOptions::new(LogConfig::default()).skip_refused()).expect("opened");
    assert!(matches!(logs.refused()[&TopicPartition::new("u", 0)], Error::NotRead { .. }));
    // The close removes every deleted partition.
    logs.close().expect("closed");
    assert_eq!(fs::read_dir(&precious).expect("a directory").count(), 1);
}

#[test]
fn a_symlinked_segment_fails_its_partition() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || open_on_disk(&dir.path().join("logs")).expect("a log directory");
    let first = open();
    let last = create_segmented(&first, 10).segment_base_offsets().last().expect("a segment").0;
    first.close(BROKER_EPOCH).expect("closed");

    let from = dir.path().join(format!("logs/t-0/{last:020}.log"));
    let to = dir.path().join("moved");
    fs::rename(&from, &to).expect("moved");
    symlink(&to, &from).expect("a link");
    assert!(matches!(open().failed()[&partition(0)], Error::NotRead { .. }));
}

#[test]
fn the_directory_stays_locked_while_any_log_is_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("logs");
    let first = open_on_disk(&path).expect("a log directory");
    let log = create(&first, 0);
    drop(first);

    let error = open_on_disk(&path).expect_err("locked");
    assert!(matches!(error, Error::HeldByBroker { .. }), "{error}");

    fill(&log, 1);
    drop(log);
    open_on_disk(&path).expect("an unlocked directory");
}

/// Otherwise recovery would skip unsynced records that were appended after the truncation.
#[test]
fn a_truncation_lowers_the_checkpointed_recovery_point() {
    let (memory, storage) = memory_storage();
    let (first, _) = opened(&storage);
    let log = create_segmented(&first, 30);
    log.flush(Offset(30)).expect("flushed");
    first.checkpoint().expect("written");

    log.truncate_to(Offset(5), NOW).expect("truncated");
    assert_eq!(recovery_points(&memory), "0\n1\nt 0 5\n");

    // A crash loses the bytes of an unsynced segment below the old recovery point.
    fill(&log, 35);
    let base = log.segment_base_offsets()[3].0;
    drop((log, first));
    let path = format!("{LOG_DIR}/t-0/{base:020}.log");
    let len = memory.content(&path).expect("a segment").len();
    memory.write(path, vec![0; len]);

    let (second, _) = opened(&storage);
    assert!(second.failed().is_empty(), "{:?}", second.failed());
    assert_eq!(ends(&second), [base]);
}
