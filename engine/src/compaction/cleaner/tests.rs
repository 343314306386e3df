//! Tests that the check before a swap catches cleaner bugs.

use std::path::Path;

use super::*;
use crate::format::types::TopicPartition;
use crate::log::append::CoordinatorRecord;
use crate::log::{CleanupPolicy, LogState};
use crate::read_committed::Isolation;
use crate::sys::io::memory::MemoryStorage;

const NOW: i64 = 1_700_000_000_000;

/// A log of two segments. Two keys have a record in both segments, and each segment has a key of its own.
fn log(topic: &str) -> Log {
    let storage = Arc::new(MemoryStorage::new());
    storage.create_directory("/r");
    let config = LogConfig {
        cleanup_policy: CleanupPolicy::COMPACT,
        segment_index_bytes: 1024,
        ..LogConfig::default()
    };
    let partition = TopicPartition::new(topic, 0);
    let (log, _) =
        Log::open(storage, Path::new("/r/log"), partition, config, &LogState::default()).expect("a log");
    for keys in [["a", "b", "only"], ["b", "a", "c"]] {
        let records = keys.map(|key| CoordinatorRecord {
            timestamp_ms: NOW,
            key: key.as_bytes(),
            value: Some(b"value"),
        });
        log.append_as_coordinator(records, 0, NOW).expect("an append");
        log.roll(NOW).expect("a roll");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// Compacts with a planted bug and returns the remaining offsets.
fn clean(log: &Log, checks_all: bool, mistake: fn(&mut Dirty)) -> Result<Vec<i64>, Error> {
    let mut cleaner = Cleaner::new(&CleanerConfig { checks_all, ..CleanerConfig::default() })?;
    let range =
        CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: log.log_end_offset() };
    let view = log.view();
    let task = PassInput { log, view: &view, range, now_ms: NOW, is_dry_run: false };
    let mut pace = Pace { throttle: &|_| ControlFlow::Continue(()), spent: 0 };
    let mut dirty = cleaner.find_keys(&task, &mut pace)?;
    mistake(&mut dirty);
    cleaner.sweep(&task, &dirty, &mut pace)?;
    Ok(offsets(log))
}

fn offsets(log: &Log) -> Vec<i64> {
    let mut records = log.records(Offset(0), Isolation::ReadUncommitted);
    let mut offsets = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        offsets.push(record.offset.0);
    }
    offsets
}

#[test]
fn a_cleaner_bug_is_detected_before_any_segment_is_replaced() {
    assert_eq!(clean(&log("t"), true, |_| {}).expect("a compaction pass"), [2, 3, 4, 5]);
    let mistakes: [fn(&mut Dirty); 3] = [
        // The newest record of a key is lost.
        |dirty| dirty.flags.kill(2),
        |dirty| dirty.flags.kill(5),
        // The superseded records are kept. One is still deleted, so that the segment is replaced.
        |dirty| {
            dirty.flags.revive_from(0);
            dirty.flags.kill(0);
        },
    ];
    for (number, mistake) in mistakes.into_iter().enumerate() {
        for (topic, checks_all) in [("t", true), (TRANSACTION_STATE_TOPIC, false)] {
            let log = log(topic);
            let cleaned = clean(&log, checks_all, mistake);
            assert!(matches!(cleaned, Err(Error::CleaningDiffers { .. })), "{number}: {cleaned:?}");
            assert_eq!(offsets(&log), [0, 1, 2, 3, 4, 5]);
        }
        // Without the check, the bug is not detected.
        assert_ne!(clean(&log("t"), false, mistake).expect("a compaction pass"), [2, 3, 4, 5]);
    }
}
