//! Retention across the logs of a directory.

use std::sync::Arc;

use redrive::io::Storage;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, fill, lead, range};

use super::support::{LOG_DIR, config, filled, filled_logs, memory_storage, opened, partition};

#[test]
fn retention_follows_each_logs_policy_and_continues_after_a_failed_one() {
    let (_, storage) = memory_storage();
    let logs = filled_logs(&storage, &[0, 0, 0, 0]);
    let policies = [
        CleanupPolicy::DELETE,
        CleanupPolicy::COMPACT_AND_DELETE,
        CleanupPolicy { compact: false, delete: false },
        CleanupPolicy::DELETE,
    ];

    // Each log gets four segments of one record. The first is below the log start, and the size limit allows one.
    for (log, cleanup_policy) in logs.all().iter().zip(policies) {
        let segment_bytes = range(0, 0).encode().len() as u32;
        let retention_bytes = i64::from(segment_bytes);
        let config = LogConfig { cleanup_policy, segment_bytes, retention_bytes, ..config(&partition(0)) };
        log.set_config(config).expect("settings");
        fill(log, 4);
        log.update_high_watermark(Offset(4)).expect("an offset");
        log.increment_log_start_offset(Offset(1)).expect("raised");
    }

    // Retention fails on a closed log.
    logs.all()[0].close().expect("closed");
    logs.run_after(0);

    // The size limit applies only under the delete policy, and the log start offset under each.
    let segments = Vec::from_iter(logs.all().iter().map(|log| log.segments_count()));
    assert_eq!(segments, [4, 1, 3, 1]);
    let starts = Vec::from_iter(logs.all().iter().map(|log| log.log_start_offset().0));
    assert_eq!(starts, [1, 3, 1, 3]);
}

#[test]
fn retention_spares_the_transaction_log_under_the_default_policy() {
    let manager = filled(&memory_storage().1, &[]);
    for (topic, start) in [("__transaction_state", 0), ("t", 1)] {
        let config = LogConfig { retention_bytes: 0, ..config(&partition(0)) };
        let log = manager.create(&TopicPartition::new(topic, 0), None, config, NOW).unwrap();
        lead(&log, &range(0, 0));
        log.update_high_watermark(Offset(1)).unwrap();

        log.delete_old_segments(i64::MAX / 2).unwrap();
        assert_eq!(log.log_start_offset(), Offset(start), "{topic}");
    }
}

#[test]
fn a_checkpoint_after_a_failed_retention_keeps_the_log_start_offset() {
    let mut kept_segments = 0;
    // Each storage operation of the retention fails in turn.
    for at in 0.. {
        let disk = CrashStorage::new(0);
        disk.create_dir(LOG_DIR.as_ref()).expect("a directory");
        let storage: Arc<dyn Storage> = Arc::new(disk.clone());
        let manager = filled(&storage, &[0]);
        let log = Arc::clone(&manager.logs()[0]);
        let segment_bytes = range(0, 0).encode().len() as u32;
        log.set_config(LogConfig { segment_bytes, ..config(&partition(0)) }).expect("settings");
        fill(&log, 2);
        log.update_high_watermark(Offset(2)).expect("an offset");
        log.increment_log_start_offset(Offset(1)).expect("raised");
        manager.checkpoint().expect("a checkpoint");

        let failing = disk.operations() + at;
        disk.set_fault(failing, CrashFault::Io);
        let result = log.delete_old_segments(NOW);
        if disk.operations() <= failing {
            assert!(result.is_ok(), "{result:?}");
            break;
        }
        manager.checkpoint().expect("a checkpoint");
        drop((log, manager));

        // If the first segment is still there, only the checkpoint keeps its record deleted.
        kept_segments += usize::from(disk.content(format!("{LOG_DIR}/t-0/{:020}.log", 0)).is_some());
        assert_eq!(opened(&storage).0.logs()[0].log_start_offset(), Offset(1), "operation {at}");
    }
    assert!(kept_segments > 0, "no failure left the first segment");
}
