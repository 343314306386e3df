//! Tests of the cleaner service with a substituted compaction pass.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, Mutex};
use std::time::{Duration, Instant};

use super::choice::Turns;
use super::passes::{Clean, Throttling};
use super::{CleaningRange, CleaningReport};
use super::{LogCleaner, LogCleanerConfig};
use crate::error::Error;
use crate::io::memory::MemoryStorage;
use crate::log::append::CoordinatorRecord;
use crate::log::{CleanupPolicy, Log, LogConfig};
use crate::log_dir::{LogManager, OpenOptions};
use crate::throttle::Throttle;
use crate::types::{Offset, TopicPartition};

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
    let (root, _) = LogManager::open(Arc::new(memory), Path::new("/root"), &options).expect("a root");
    for number in 0..logs {
        append(&root.create(&partition(number), None, compacted(), NOW).expect("a log"), 10);
    }
    Arc::new(root)
}

/// A service whose threads idle for ever once there is nothing to do.
fn start(
    root: &Arc<LogManager>,
    config: LogCleanerConfig,
    clean: impl Fn(&Log, CleaningRange, Throttling<'_>) -> Result<CleaningReport, Error> + Send + Sync + 'static,
) -> LogCleaner {
    let config = LogCleanerConfig { backoff_ms: 3_600_000, ..config };
    let clean = Arc::new(clean);
    let make = move || {
        let clean = Arc::clone(&clean);
        let clean: Box<Clean<'static>> = Box::new(move |log, range, _, pace| clean(log, range, pace));
        Ok(clean)
    };
    LogCleaner::start_with(vec![Arc::clone(root)], config, Box::new(|| NOW), Arc::new(make))
        .expect("a service")
}

/// A service without threads, whose passes the test runs itself.
fn driven(root: &Arc<LogManager>) -> LogCleaner {
    start(root, threads(0), |_, range, _| Ok(cleaned(range)))
}

fn threads(threads: usize) -> LogCleanerConfig {
    LogCleanerConfig { threads, ..LogCleanerConfig::default() }
}

fn cleaned(range: CleaningRange) -> CleaningReport {
    CleaningReport { end_offset: range.first_uncleanable_offset, ..CleaningReport::default() }
}

fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(120), "not {what}");
        std::thread::yield_now();
    }
}

fn checkpoints(root: &LogManager) -> Vec<Option<i64>> {
    let offset = |log: &Arc<Log>| root.cleaner_offset(log.topic_partition()).map(|offset| offset.0);
    root.logs().iter().map(offset).collect()
}

#[test]
fn threads_clean_different_logs_at_once() {
    let root = root(6);
    let together = Barrier::new(2);
    let counts: Arc<Mutex<BTreeMap<TopicPartition, usize>>> = Arc::default();
    let counted = Arc::clone(&counts);
    let service = start(&root, threads(2), move |log, range, _| {
        together.wait();
        *counted.lock().expect("no panic").entry(log.topic_partition().clone()).or_default() += 1;
        Ok(cleaned(range))
    });
    wait_until("cleaned", || checkpoints(&root) == [Some(10); 6]);
    service.stop();
    assert_eq!(counts.lock().expect("no panic").values().copied().collect::<Vec<_>>(), [1; 6]);
}

#[test]
fn a_panic_ends_neither_the_thread_nor_the_others() {
    let root = root(3);
    let is_bad = Arc::new(AtomicBool::new(true));
    let bad = Arc::clone(&is_bad);
    let service = start(&root, threads(1), move |log, range, _| {
        assert!(log.topic_partition().partition != 0 || !bad.load(Ordering::Relaxed), "that was too much");
        Ok(cleaned(range))
    });
    wait_until("the others", || checkpoints(&root) == [None, Some(10), Some(10)]);
    let metrics = service.metrics();
    let why = &metrics.uncleanable[&partition(0)];
    assert!(why.kind == "panicked" && why.reason.contains("that was too much"), "{why:?}");
    assert_eq!(metrics.uncleanable_bytes, root.log(&partition(0)).expect("open").size());
    // The thread idles; wake it.
    is_bad.store(false, Ordering::Relaxed);
    assert!(service.retry(&partition(0)));
    wait_until("tried again", || checkpoints(&root) == [Some(10); 3]);
}

#[test]
fn a_pass_that_overlaps_a_truncation_is_discarded() {
    for is_noticed in [false, true] {
        let root = root(1);
        let service = driven(&root);
        let outcome = service.clean_next_with(&mut |log, range, _, _| {
            // By the time the pass ends, the log has other records at these offsets.
            log.truncate_to(Offset(5), NOW).expect("truncated");
            append(log, 10);
            if is_noticed { Err(Error::Cancelled) } else { Ok(cleaned(range)) }
        });
        assert_eq!(outcome.expect("a dirty log").1.is_err(), is_noticed);
        assert_eq!(checkpoints(&root), [None]);
        assert!(service.metrics().uncleanable.is_empty(), "that is no fault");
        assert!(
            service.clean_next_with(&mut |_, range, _, _| Ok(cleaned(range))).is_some(),
            "its turn again"
        );
        assert_eq!(checkpoints(&root), [Some(15)]);
    }
}

#[test]
fn a_truncation_inside_the_last_segment_disturbs_nothing() {
    let root = root(1);
    let outcome = driven(&root).clean_next_with(&mut |log, range, _, _| {
        log.append_as_coordinator([RECORD; 3], 0, NOW).expect("an append");
        assert!(log.truncate_to(Offset(12), NOW).expect("truncated"));
        Ok(cleaned(range))
    });
    assert!(outcome.is_some());
    assert_eq!(checkpoints(&root), [Some(10)]);
}

#[test]
fn a_pass_on_a_deleted_partition_is_not_recorded_for_its_successor() {
    let root = root(1);
    let outcome = driven(&root).clean_next_with(&mut |_, range, _, _| {
        root.delete(&partition(0), NOW).expect("deleted");
        append(&root.create(&partition(0), None, compacted(), NOW).expect("a log"), 20);
        Ok(cleaned(range))
    });
    assert!(outcome.is_some());
    assert_eq!(checkpoints(&root), [None]);
}

#[test]
fn a_log_is_not_selected_while_a_deletion_has_closed_its_gate() {
    let root = root(1);
    let service = driven(&root);
    let log = root.log(&partition(0)).expect("a log");
    let clean_next = || service.clean_next_with(&mut |_, range, _, _| Ok(cleaned(range)));
    let pause = log.compaction.pause();
    assert!(clean_next().is_none(), "a thread sleeps only if nothing is selected");
    // The deletion has failed.
    drop(pause);
    assert!(matches!(clean_next(), Some((_, Ok(_)))));
}

#[test]
fn only_a_second_cancellation_without_a_lowered_high_watermark_is_a_failure() {
    for (high_watermark, passes, failed) in [(5, 2, 0), (10, 1, 0), (10, 2, 1)] {
        let root = root(1);
        let service = driven(&root);
        for _ in 0..passes {
            root.log(&partition(0)).expect("a log").update_high_watermark(Offset(10)).expect("an offset");
            let outcome = service.clean_next_with(&mut |log, _, _, _| {
                log.update_high_watermark(Offset(high_watermark)).expect("an offset");
                Err(Error::Cancelled)
            });
            assert!(outcome.is_some());
        }
        assert_eq!(service.metrics().uncleanable.len(), failed);
    }
}

#[test]
fn a_pass_without_progress_is_not_repeated() {
    let root = root(1);
    let service = driven(&root);
    let mut clean = |_: &Log, range: CleaningRange, _, _: Throttling<'_>| {
        Ok(CleaningReport { end_offset: range.first_dirty_offset, ..CleaningReport::default() })
    };
    let count = (0..100).filter_map(|_| service.clean_next_with(&mut clean)).count();
    assert_eq!((count, service.metrics().uncleanable.len()), (1, 1));
}

#[test]
fn stopping_cancels_the_pass_and_releases_the_log_manager() {
    let root = root(3);
    let config = LogCleanerConfig { io_max_bytes_per_second: 1.0, ..threads(2) };
    let service = start(&root, config, |_, range, pace| {
        // An hour's work.
        if pace(1 << 20).is_break() { Err(Error::Cancelled) } else { Ok(cleaned(range)) }
    });
    wait_until("begun", || service.metrics().in_progress.len() == 2);
    service.stop();
    assert_eq!(checkpoints(&root), [None; 3]);
    Arc::into_inner(root).expect("the last reference").close(1).expect("closed");
}

#[test]
fn a_throttled_thread_waits_at_most_one_turn_of_each_other_thread() {
    // Two logs are dirty again after each pass, and dirtier than the third.
    let logs = [(partition(0), 0.9), (partition(1), 0.8), (partition(2), 0.1)];
    let mut turns = Turns::default();
    let mut order = Vec::new();
    for _ in 0..7 {
        let mut waiting = logs.clone();
        turns.sort(&mut waiting, |(partition, ratio)| (partition, *ratio));
        turns.take(&waiting[0].0);
        order.push(waiting[0].0.partition);
    }
    assert_eq!(order, [0, 1, 2, 0, 1, 2, 0]);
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

#[test]
fn a_log_that_a_caller_compacts_during_its_selection_is_not_claimed_with_its_old_range() {
    let root = root(1);
    let service = driven(&root);
    let compact = |_: &Arc<Log>| {
        let mut cleaner = super::Cleaner::new(&super::CleanerConfig::default()).expect("a cleaner");
        service.clean_next(&mut cleaner).expect("a dirty log").1.expect("a pass");
    };
    assert_eq!(service.claimed_range(compact), None);

    append(&root.logs()[0], 10);
    let compact_and_append = |log: &Arc<Log>| {
        compact(log);
        append(log, 10);
    };
    let range = CleaningRange { first_dirty_offset: Offset(20), first_uncleanable_offset: Offset(30) };
    assert_eq!(service.claimed_range(compact_and_append), Some(range));
}
