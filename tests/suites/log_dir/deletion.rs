//! Deleting partitions.

use std::io::ErrorKind;
use std::path::Path;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::CoordinatorRecord;
use redrive::log::LogConfig;
use redrive::testing::Operation;
use redrive::types::Offset;
use redrive_tests::harness::handle::{ManualLogs, options};
use redrive_tests::harness::log::NOW;
use redrive_tests::thread_probe::spawn_until_blocked;

use super::manifest::MANIFEST_WITNESS;
use super::support::{LOG_DIR, config, filled_logs, memory_storage, partition};
use crate::support::{record_at, stop_refusing};

#[test]
fn a_partition_whose_deletion_failed_is_still_synced_at_shutdown() {
    let (memory, storage) = memory_storage();
    let logs = filled_logs(&storage, &[10]);
    let log = logs.log("t", 0).expect("a log");

    memory.refuse_from(memory.operations().len(), ErrorKind::Other);
    logs.delete("t", 0).expect_err("refused");
    stop_refusing(&memory);

    let before = memory.operations().len();
    logs.logs.close().expect("closed");
    let is_log =
        |path: &Path| path.starts_with("/logs/t-0") && path.extension().is_some_and(|end| end == "log");
    let synced = memory.operations()[before..]
        .iter()
        .any(|operation| matches!(operation, Operation::SyncData(path) if is_log(path)));
    assert!(synced);
    assert!(memory.content("/logs/.kafka_cleanshutdown").is_some());
    assert!(log.append_as_follower(&record_at(10, 1), 2, 1).is_err(), "closed");
}

#[test]
fn a_deleted_partition_is_removed_after_the_delay() {
    let (_, storage) = memory_storage();
    let logs = filled_logs(&storage, &[3, 5]);
    let delay_ms = config(&partition(0)).file_delete_delay_ms;
    let directories = || {
        let names = storage.list(Path::new(LOG_DIR)).expect("a directory").into_iter();
        names.filter(|entry| entry.name.to_string_lossy().ends_with("-delete")).count()
    };

    assert!(logs.delete("t", 0).expect("deleted"));
    assert!(!logs.delete("t", 0).expect("none any more"));
    logs.run_after(delay_ms - 1);
    assert_eq!(directories(), 1);
    logs.run_after(1);
    assert_eq!(directories(), 0);

    // The deletion delay restarts at startup.
    logs.logs.close().expect("closed");
    let deleted = format!("{LOG_DIR}/gone-0.{}-delete", "0123456789abcdef".repeat(2));
    storage.create_dir(Path::new(&deleted)).expect("a directory");
    let logs = filled_logs(&storage, &[]);
    logs.run_after(delay_ms - 1);
    assert_eq!(directories(), 1);
    logs.run_after(1);
    assert_eq!(directories(), 0);
}

#[test]
fn a_reader_of_a_deleted_partition_does_not_keep_the_directory_locked() {
    let (_, storage) = memory_storage();
    let logs = filled_logs(&storage, &[3]);
    let log = logs.log("t", 0).expect("a log");
    assert!(logs.delete("t", 0).expect("deleted"));
    logs.logs.close().expect("closed");
    assert!(filled_logs(&storage, &[]).all().is_empty());
    assert_eq!(log.log_end_offset(), Offset(3));
}

#[test]
fn deleted_partitions_and_segments_are_removed_despite_a_clock_set_back() {
    let (_, storage) = memory_storage();
    let logs = filled_logs(&storage, &[3, 5]);
    let delay_ms = config(&partition(0)).file_delete_delay_ms;
    assert!(logs.delete("t", 0).expect("deleted"));

    let log = logs.log("t", 1).expect("a log");
    // With the default delay, the files of a segment would be removed at once.
    log.set_config(LogConfig { file_delete_delay_ms: delay_ms - 1, ..log.config() }).expect("settings");
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(Offset(5)).expect("an offset");
    log.increment_log_start_offset(Offset(5)).expect("raised");
    assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);

    let left = || {
        let names =
            |directory| storage.list(directory).expect("a directory").into_iter().map(|entry| entry.name);
        let names = names(Path::new(LOG_DIR)).chain(names(&log.directory()));
        names.filter(|name| name.to_string_lossy().contains("delete") && name != MANIFEST_WITNESS).count()
    };

    logs.run_after(0);
    logs.run_after(-10 * delay_ms);
    assert_eq!(left(), 4, "the partition directory, and the log file and two indexes of the segment");
    logs.run_after(delay_ms);
    assert_eq!(left(), 0);
}

#[test]
fn deleting_a_partition_cancels_its_compaction_and_waits() {
    let logs = filled_logs(&memory_storage().1, &[]);
    let log = logs.log("t", 0).unwrap();
    let value = vec![0; 500_000];
    for key in [b"a", b"b", b"c"].repeat(8) {
        log.append_as_coordinator(
            [CoordinatorRecord { timestamp_ms: NOW, key, value: Some(&value) }],
            0,
            NOW,
        )
        .unwrap();
    }

    log.roll(NOW).unwrap();
    let end = log.update_high_watermark(log.log_end_offset()).unwrap();
    let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();

    // The cleaner calls `pace` during its pass. The first call starts a deletion, which must block until the pass has
    // stopped.
    std::thread::scope(|scope| {
        let deletion = std::cell::OnceCell::new();
        let pace = |_| {
            deletion.get_or_init(|| spawn_until_blocked(scope, || logs.delete("t", 0).unwrap()));
            assert!(log.directory().ends_with("t-0"), "renamed during compaction");
            std::ops::ControlFlow::Continue(())
        };
        assert!(matches!(cleaner.clean(&log, range, NOW, &pace), Err(Error::Cancelled)));
        assert!(deletion.into_inner().unwrap().join().unwrap());
    });
}

#[test]
fn a_creation_that_is_retried_inherits_no_checkpoint_entry() {
    for name in ["cleaner-offset-checkpoint", "recovery-point-offset-checkpoint"] {
        let (memory, storage) = memory_storage();
        let path = Path::new(LOG_DIR).join(name);
        memory.write(&path, "0\n1\nt 0 30\n");
        // A recovery point without a directory stands for a lost partition.
        let options = options(storage, config(&partition(0))).skip_refused();
        let logs = ManualLogs::open(LOG_DIR, options).expect("a log directory");

        memory.refuse_from(memory.operations().len(), ErrorKind::Other);
        logs.log("t", 0).expect_err("refused");
        stop_refusing(&memory);

        logs.log("t", 0).expect("a log");
        assert_eq!(memory.content(&path), Some(b"0\n0\n".to_vec()), "{name}");
    }
}
