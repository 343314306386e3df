//! Tests of what happens around a pass, with a substitute for the pass itself.

use std::num::NonZero;
use std::path::Path;
use std::thread;

use super::*;
use crate::format::types::Offset;
use crate::log::append::CoordinatorRecord;
use crate::log::{CleanupPolicy, LogConfig};
use crate::log_dir::{OpenOptions, open_like_kafka};
use crate::sys::io::memory::MemoryStorage;
use crate::sys::machine::thread_probe::eventually;

const NOW: i64 = 1_700_000_000_000;
const RECORD: CoordinatorRecord<'_> =
    CoordinatorRecord { timestamp_ms: NOW, key: b"key", value: Some(b"value") };

fn partition(number: i32) -> TopicPartition {
    TopicPartition::new("t", number)
}

fn compacted() -> LogConfig {
    let cleanup_policy = CleanupPolicy::COMPACT;
    LogConfig {
        cleanup_policy,
        min_cleanable_dirty_ratio: 0.0,
        segment_index_bytes: 1024,
        ..LogConfig::default()
    }
}

/// Appends `records` records, and rolls the log.
fn append(log: &Log, records: usize) {
    log.append_as_coordinator(vec![RECORD; records], 0, NOW).expect("an append");
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// A log directory with `logs` dirty logs.
fn root(logs: i32) -> Arc<LogManager> {
    let memory = MemoryStorage::new();
    memory.create_directory("/root");
    let options = OpenOptions {
        threads: NonZero::new(1).expect("one"),
        config: &|_| compacted(),
        may_reset: false,
        now_ms: NOW,
        progress: None,
    };
    let (root, _) = open_like_kafka(Arc::new(memory), Path::new("/root"), &options).expect("a root");
    for number in 0..logs {
        append(&root.create(&partition(number), None, compacted(), NOW).expect("a log"), 10);
    }
    Arc::new(root)
}

fn runner(root: &Arc<LogManager>, config: LogCleanerConfig) -> PassRunner {
    let passes = PassRunner::new(config, Box::new(|| NOW)).expect("valid settings");
    *passes.root.lock() = Some(Arc::clone(root));
    passes
}

/// Claims a partition, and runs `clean` as a pass over its cleanable range.
fn run(passes: &PassRunner, number: i32, clean: &mut Clean<'_>) -> Result<CleaningReport, Error> {
    let claim = passes.states.try_claim(&partition(number)).expect("a free partition");
    let root = passes.root().expect("a running cleaner");
    let log = root.log(&partition(number)).expect("an open log");
    let (truncations, found) = cleanable_range(&root, &log, NOW)?.expect("a compacted log");
    assert!(found.is_eligible);
    passes.clean(&Chosen { root: &root, log: &log, truncations, range: found.range, claim: &claim }, clean)
}

fn cleaned(range: CleaningRange) -> CleaningReport {
    CleaningReport { end_offset: range.first_uncleanable_offset, ..CleaningReport::default() }
}

fn checkpoints(root: &LogManager) -> Vec<Option<i64>> {
    let offset = |log: &Arc<Log>| root.cleaner_offset(log.topic_partition()).map(|offset| offset.0);
    root.logs().iter().map(offset).collect()
}

#[test]
fn a_panic_fails_only_its_log_until_a_pass_succeeds() {
    let root = root(2);
    let passes = runner(&root, LogCleanerConfig::default());
    run(&passes, 0, &mut |_, _, _, _| panic!("that was too much")).expect_err("a panic");
    run(&passes, 1, &mut |_, range, _, _| Ok(cleaned(range))).expect("a pass");

    assert_eq!(checkpoints(&root), [None, Some(10)]);
    let metrics = passes.metrics();
    let why = &metrics.uncleanable[&partition(0)];
    assert!(why.kind == "panicked" && why.reason.contains("that was too much"), "{why:?}");
    assert_eq!(metrics.uncleanable_bytes, root.log(&partition(0)).expect("open").size());

    run(&passes, 0, &mut |_, range, _, _| Ok(cleaned(range))).expect("a pass");
    assert!(passes.metrics().uncleanable.is_empty());
}

#[test]
fn a_pass_that_overlaps_a_truncation_is_discarded() {
    for is_noticed in [false, true] {
        let root = root(1);
        let passes = runner(&root, LogCleanerConfig::default());
        let outcome = run(&passes, 0, &mut |log, range, _, _| {
            // By the time the pass ends, the log has other records at these offsets.
            log.truncate_to(Offset(5), NOW).expect("truncated");
            append(log, 10);
            if is_noticed { Err(Error::Cancelled) } else { Ok(cleaned(range)) }
        });
        assert_eq!(outcome.is_err(), is_noticed);
        assert_eq!(checkpoints(&root), [None]);
        assert!(passes.metrics().uncleanable.is_empty(), "that is no fault");

        run(&passes, 0, &mut |_, range, _, _| Ok(cleaned(range))).expect("a pass");
        assert_eq!(checkpoints(&root), [Some(15)]);
    }
}

#[test]
fn a_truncation_inside_the_last_segment_disturbs_nothing() {
    let root = root(1);
    let outcome = run(&runner(&root, LogCleanerConfig::default()), 0, &mut |log, range, _, _| {
        log.append_as_coordinator([RECORD; 3], 0, NOW).expect("an append");
        assert!(log.truncate_to(Offset(12), NOW).expect("truncated"));
        Ok(cleaned(range))
    });
    outcome.expect("a pass");
    assert_eq!(checkpoints(&root), [Some(10)]);
}

#[test]
fn a_pass_on_a_deleted_partition_is_not_recorded_for_its_successor() {
    let root = root(1);
    let outcome = run(&runner(&root, LogCleanerConfig::default()), 0, &mut |_, range, _, _| {
        root.delete(&partition(0), NOW).expect("deleted");
        append(&root.create(&partition(0), None, compacted(), NOW).expect("a log"), 20);
        Ok(cleaned(range))
    });
    outcome.expect("a pass");
    assert_eq!(checkpoints(&root), [None]);
}

#[test]
fn only_a_second_cancellation_without_a_lowered_high_watermark_is_a_failure() {
    for (high_watermark, attempts, failed) in [(5, 2, 0), (10, 1, 0), (10, 2, 1)] {
        let root = root(1);
        let passes = runner(&root, LogCleanerConfig::default());
        for _ in 0..attempts {
            root.log(&partition(0)).expect("a log").update_high_watermark(Offset(10)).expect("an offset");
            let outcome = run(&passes, 0, &mut |log, _, _, _| {
                log.update_high_watermark(Offset(high_watermark)).expect("an offset");
                Err(Error::Cancelled)
            });
            assert!(matches!(outcome, Err(Error::Cancelled)));
        }
        assert_eq!(passes.metrics().uncleanable.len(), failed);
    }
}

#[test]
fn a_pass_without_progress_starts_a_backoff() {
    let root = root(1);
    let passes = runner(&root, LogCleanerConfig::default());
    let outcome = run(&passes, 0, &mut |_, range, _, _| {
        Ok(CleaningReport { end_offset: range.first_dirty_offset, ..CleaningReport::default() })
    });
    assert!(matches!(outcome, Err(Error::Config { .. })), "{outcome:?}");
    assert_eq!(passes.states.retry_at_ms(&root.logs()[0], NOW), Some(NOW + passes.config.retry_ms));
}

#[test]
fn stopping_cancels_the_passes_and_releases_the_directory() {
    let root = root(3);
    let passes = runner(&root, LogCleanerConfig { io_max_bytes_per_second: 1.0, ..Default::default() });
    let work_for_an_hour = |number| {
        run(&passes, number, &mut |_, range, _, pace| {
            if pace(1 << 20).is_break() { Err(Error::Cancelled) } else { Ok(cleaned(range)) }
        })
    };
    thread::scope(|scope| {
        for number in 0..2 {
            scope.spawn(move || work_for_an_hour(number).expect_err("a cancellation"));
        }
        eventually(|| passes.metrics().in_progress.len() == 2);
        passes.stop();
    });

    assert_eq!(checkpoints(&root), [None; 3]);
    Arc::into_inner(root).expect("the last reference").close(1).expect("closed");
}

#[test]
fn the_throttle_limits_all_work_to_one_rate() {
    let throttle = Throttle::new(1000.0);
    let start = Instant::now();
    let ms = Duration::from_millis;
    assert_eq!(throttle.wait_after(300, start), ms(0), "within one window");
    assert_eq!(throttle.wait_after(100, start), ms(100));
    assert_eq!(throttle.wait_after(100, start), ms(200), "later work waits too");
    assert_eq!(throttle.wait_after(100, start + ms(250)), ms(50));
    // Unused quota accumulates for at most one window.
    assert_eq!(throttle.wait_after(400, start + ms(60_000)), ms(100));
    assert_eq!(Throttle::new(f64::MAX).wait_after(u64::MAX, start), ms(0));
    assert_eq!(Throttle::new(f64::MIN_POSITIVE).wait_after(u64::MAX, start), ms(3_600_000 - 300));
}
