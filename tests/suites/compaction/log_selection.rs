//! Log selection, cleanable ranges and the cleaner checkpoint.

use std::sync::atomic::Ordering;
use std::thread;

use redrive::Error;
use redrive::compaction::{Cleaner, LogCleaner, LogCleanerConfig};
use redrive::internals::LogToClean;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, bases, fill, follow, lead, lead_marker, log_name, memory, produced, range, timed, transactional,
};
use redrive_tests::logs::BatchSpec;

use crate::harness::log_dir::{
    CHECKPOINT, ManualCleaner, TestLogDir, append_segments, compacted, open, partition, settings,
};

/// The position of a batch's length field.
const LENGTH_AT: u64 = 8;
/// A position in the first record of a batch, which the CRC covers.
const RECORD_AT: u64 = 70;

fn cleanable(log: &Log, checkpoint: Option<i64>, now_ms: i64) -> LogToClean {
    LogToClean::new(&log.view(), &log.config(), checkpoint.map(Offset), now_ms).expect("readable times")
}

fn first_dirty(found: &LogToClean) -> i64 {
    found.range.first_dirty_offset.0
}

fn end(found: &LogToClean) -> i64 {
    found.range.first_uncleanable_offset.0
}

/// Returns three logs with 20 clean records each, and 0, 5 and 10 dirty ones.
fn increasingly_dirty() -> TestLogDir {
    TestLogDir::with_logs(&[vec![20], vec![20, 5], vec![20, 10]], &[20, 20, 20])
}

#[test]
fn the_dirtiest_log_that_is_not_paused_is_chosen() {
    let log_dir = increasingly_dirty();
    for (paused, chosen) in [(&[][..], Some(2)), (&[2], Some(1)), (&[1, 2], None)] {
        let mut cleaner = ManualCleaner::new(&[&log_dir]);
        paused.iter().for_each(|number| cleaner.service.pause(&partition(*number)));
        assert_eq!(cleaner.clean_successfully(), chosen);
    }
}

#[test]
fn the_next_dirtiest_log_is_chosen_if_the_dirtiest_is_corrupt() {
    let log_dir = increasingly_dirty();
    log_dir.flip(2, 20, RECORD_AT);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    assert!(matches!(cleaner.clean(), Some((2, Err(_)))));
    assert_eq!(cleaner.clean_successfully(), Some(1));
    assert_eq!(cleaner.clean_successfully(), None);
}

fn log_of(segments: &[i64], config: &LogConfig) -> Log {
    let log = memory().0.open(config);
    append_segments(&log, segments);
    log
}

#[test]
fn a_checkpoint_above_the_log_end_resets_to_the_log_start() {
    let log = log_of(&[10, 10], &compacted());
    let found = cleanable(&log, Some(200), NOW);
    assert_eq!(first_dirty(&found), 0);
    assert!(found.is_checkpoint_invalid);
    assert!(!cleanable(&log, Some(20), NOW).is_checkpoint_invalid);
    assert!(!cleanable(&log, None, NOW).is_checkpoint_invalid);
}

#[test]
fn a_checkpoint_below_the_log_start_resets_to_the_log_start() {
    let log = log_of(&[10, 10], &compacted());
    log.increment_log_start_offset(Offset(10)).expect("moved");
    let found = cleanable(&log, Some(0), NOW);
    assert_eq!(first_dirty(&found), 10);
    assert!(found.is_checkpoint_invalid);
}

#[test]
fn an_invalid_checkpoint_is_corrected_even_if_nothing_is_dirty() {
    let log_dir = TestLogDir::with_logs(&[vec![20]], &[15]);
    log_dir.raise_log_start(0, 20);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    assert_eq!(cleaner.clean_successfully(), None);
    assert_eq!(log_dir.checkpoint(0), Some(20));
    assert_eq!(log_dir.checkpoint_text(), "0\n1\nt 0 20\n");
}

#[test]
fn an_invalid_checkpoint_is_corrected_even_if_another_log_is_chosen() {
    let log_dir = TestLogDir::with_logs(&[vec![10, 10], vec![40]], &[5, 0]);
    log_dir.raise_log_start(0, 10);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    assert_eq!(cleaner.clean_successfully(), Some(1));
    assert_eq!(log_dir.checkpoint(0), Some(10));
}

#[test]
fn a_log_with_only_an_active_segment_is_not_chosen() {
    let log_dir = TestLogDir::new("/r");
    let log = log_dir.create(0, &compacted());
    fill(&log, 5);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log_dir.raise_log_start(0, 2);
    assert_eq!(ManualCleaner::new(&[&log_dir]).clean_successfully(), None);
}

#[test]
fn a_checkpoint_in_the_active_segment_is_kept_and_nothing_is_chosen() {
    let log_dir = TestLogDir::with_logs(&[vec![10]], &[]);
    fill(&log_dir.log(0), 5);
    let log_dir = log_dir.reopened(&compacted(), &[12]);
    assert_eq!(ManualCleaner::new(&[&log_dir]).clean_successfully(), None);
    assert_eq!(log_dir.checkpoint(0), Some(12));
}

#[test]
fn the_cleanable_range_ends_at_the_high_watermark() {
    let log = log_of(&[10; 7], &compacted());
    log.update_high_watermark(Offset(50)).expect("an offset");
    assert_eq!(end(&cleanable(&log, Some(0), NOW)), 50);
}

#[test]
fn the_cleanable_range_ends_at_the_active_segment() {
    let log = log_of(&[10; 7], &compacted());
    assert_eq!(end(&cleanable(&log, Some(0), NOW)), 70);
}

/// `min.compaction.lag.ms`
const LAG_MS: i64 = 3_600_000;

/// Returns the end of the cleanable range of one-record segments: `old` that reach the lag, then `young` 1 ms short of it.
fn end_with_lag(old: usize, young: usize) -> i64 {
    let log = memory().0.open(&LogConfig { min_compaction_lag_ms: LAG_MS, ..compacted() });
    let times = [(old, NOW - LAG_MS), (young, NOW - LAG_MS + 1)];
    for (records, time) in times {
        for _ in 0..records {
            lead(&log, &timed(0, &[time]));
            log.roll(NOW).expect("rolled");
        }
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    end(&cleanable(&log, Some(0), NOW))
}

#[test]
fn the_cleanable_range_ends_at_the_first_segment_within_the_compaction_lag() {
    assert_eq!(end_with_lag(4, 4), 4);
}

#[test]
fn segments_that_reach_the_compaction_lag_are_all_cleanable() {
    assert_eq!(end_with_lag(8, 0), 8);
}

#[test]
fn a_transaction_is_cleanable_once_ended_and_its_marker_once_past_the_lag() {
    let log = memory().0.open(&LogConfig { min_compaction_lag_ms: LAG_MS, ..compacted() });
    let roll = || {
        log.roll(NOW).expect("rolled");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    };
    lead(&log, &transactional(produced(0, 3, 7, 0, 0)));
    roll();
    assert_eq!(end(&cleanable(&log, Some(0), NOW + LAG_MS)), 0, "the transaction is open");

    let marker =
        transactional(BatchSpec { base_timestamp: NOW + LAG_MS, ..BatchSpec::marker(3, 7, 0, false, 0) });
    follow(&log, &[marker]);
    roll();
    assert_eq!(end(&cleanable(&log, Some(0), NOW + LAG_MS)), 3, "the marker is within the lag");
    assert_eq!(end(&cleanable(&log, Some(0), NOW + 2 * LAG_MS)), 4);
}

#[test]
fn the_dirty_ratio_ignores_uncleanable_bytes_and_must_exceed_the_minimum() {
    let log = log_of(&[2, 2, 2], &compacted());
    log.update_high_watermark(Offset(4)).expect("an offset");
    let found = cleanable(&log, Some(2), NOW);
    assert_eq!(found.cleanable_bytes, found.clean_bytes);
    assert_eq!(found.dirty_ratio(), 0.5);

    let eligible = |min_cleanable_dirty_ratio| {
        log.set_config(LogConfig { min_cleanable_dirty_ratio, ..compacted() }).expect("in range");
        cleanable(&log, Some(2), NOW).is_eligible
    };
    assert!(!eligible(found.dirty_ratio()));
    assert!(eligible(found.dirty_ratio() - 0.01));
}

#[test]
fn the_cleaner_deletes_segments_below_the_log_start_only_in_compacted_logs() {
    let log_dir = TestLogDir::new("/r");
    for (number, policy) in (0..).zip(["compact", "delete", "compact,delete"]) {
        let cleanup_policy = CleanupPolicy::from_list(policy).expect("a policy");
        let log = log_dir.create(number, &LogConfig { cleanup_policy, ..compacted() });
        append_segments(&log, &[10, 10]);
        log_dir.raise_log_start(number, 10);
    }

    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    while cleaner.clean_successfully().is_some() {}
    let retained: Vec<_> = log_dir.root.logs().iter().map(|log| log.segments_count()).collect();
    assert_eq!(retained, [2, 3, 2]);
}

#[test]
fn a_log_that_becomes_compacted_while_paused_is_chosen_only_after_resuming() {
    let log_dir = TestLogDir::new("/r");
    let log = log_dir.create(0, &LogConfig { cleanup_policy: CleanupPolicy::DELETE, ..compacted() });
    append_segments(&log, &[10]);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    assert_eq!(cleaner.clean_successfully(), None);

    cleaner.service.pause(&partition(0));
    log.set_config(compacted()).expect("in range");
    assert_eq!(cleaner.clean_successfully(), None);

    assert!(cleaner.service.resume(&partition(0)));
    assert_eq!(cleaner.clean_successfully(), Some(0));
}

#[test]
fn each_pause_needs_its_own_resume() {
    let log_dir = TestLogDir::with_logs(&[vec![10]], &[]);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    let partition = partition(0);

    for pauses in [1, 2] {
        cleaner.service.pause(&partition);
        assert_eq!(cleaner.service.pauses(&partition), pauses);
        assert_eq!(cleaner.clean_successfully(), None);
    }

    for (pauses, cleaned) in [(1, None), (0, Some(0))] {
        assert!(cleaner.service.resume(&partition));
        assert_eq!(cleaner.service.pauses(&partition), pauses);
        assert_eq!(cleaner.clean_successfully(), cleaned);
    }
}

#[test]
fn resuming_without_a_pause_fails_and_does_not_cancel_the_next_pause() {
    let log_dir = TestLogDir::with_logs(&[vec![10]], &[]);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    assert!(!cleaner.service.resume(&partition(0)));
    cleaner.service.pause(&partition(0));
    assert_eq!(cleaner.clean_successfully(), None);
}

#[test]
fn pausing_cancels_a_running_pass_without_marking_the_log_uncleanable() {
    let log_dir = TestLogDir::with_logs(&[vec![10]], &[]);
    let config =
        LogCleanerConfig { threads: 0, io_max_bytes_per_second: 0.001, ..LogCleanerConfig::default() };
    let service = LogCleaner::start(vec![log_dir.root.clone()], config, || NOW).expect("a service");

    thread::scope(|scope| {
        let pass =
            scope.spawn(|| service.clean_next(&mut Cleaner::new(&settings(1 << 20)).expect("a cleaner")));
        while service.metrics().in_progress.is_empty() {
            thread::yield_now();
        }
        service.pause(&partition(0));
        assert!(!service.metrics().in_progress.contains(&partition(0)));
        let result = pass.join().expect("no panic");
        assert!(matches!(result, Some((_, Err(Error::Cancelled)))), "{result:?}");
    });

    assert_eq!(service.pauses(&partition(0)), 1);
    assert_eq!(log_dir.checkpoint(0), None);
    assert!(service.metrics().uncleanable.is_empty());
}

#[test]
fn a_truncation_below_the_checkpoint_lowers_it() {
    let log_dir = TestLogDir::new("/r");
    let log = log_dir.create(0, &compacted());
    for records in [1, 999, 100] {
        let at = log.log_end_offset().0;
        follow(&log, &[range(at, at + records - 1)]);
        log.roll(NOW).expect("rolled");
    }
    drop(log);
    let log_dir = log_dir.reopened(&compacted(), &[999]);

    for (offset, checkpoint) in [(1000, 999), (1, 1)] {
        assert!(log_dir.log(0).truncate_to(Offset(offset), NOW).expect("truncated"));
        assert_eq!(log_dir.checkpoint(0), Some(checkpoint));
        assert_eq!(log_dir.checkpoint_text(), format!("0\n1\nt 0 {checkpoint}\n"));
    }
}

#[test]
fn a_truncation_cancels_a_running_pass_and_lowers_the_checkpoint() {
    // Duration of a compaction pass; increased if the pass finishes too early.
    for seconds in [0.1, 1.0, 10.0, 100.0] {
        let log_dir = TestLogDir::with_logs(&[vec![10, 10]], &[15]);
        let log = log_dir.log(0);
        let config = LogCleanerConfig {
            threads: 0,
            io_max_bytes_per_second: log.size() as f64 / seconds,
            ..LogCleanerConfig::default()
        };
        let service = LogCleaner::start(vec![log_dir.root.clone()], config, || NOW).expect("a service");
        let clean = || service.clean_next(&mut Cleaner::new(&settings(1 << 20)).expect("a cleaner"));

        let result = thread::scope(|scope| {
            let pass = scope.spawn(clean);
            while service.metrics().in_progress.is_empty() && !pass.is_finished() {
                thread::yield_now();
            }
            assert!(log.truncate_to(Offset(5), NOW).expect("truncated"));
            pass.join().expect("no panic")
        });

        assert_eq!(log_dir.checkpoint(0), Some(0));
        assert!(service.metrics().uncleanable.is_empty());

        append_segments(&log, &[10]);
        let again = clean().expect("dirty").1.expect("cleaned");
        assert_eq!(again.end_offset.0, 15);
        assert_eq!(log_dir.checkpoint(0), Some(15));

        match result {
            Some((_, Err(Error::Cancelled))) => return,
            Some((_, Ok(_))) => {}
            other => panic!("{other:?}"),
        }
    }
    panic!("every pass finished before the truncation");
}

#[test]
fn a_corrupt_checkpoint_fails_its_log_directory_and_a_copy_elsewhere_starts_from_zero() {
    let failed = TestLogDir::with_logs(&[vec![10, 10]], &[10]);
    let TestLogDir { memory, path, root } = failed;
    drop(root);

    memory.write(format!("{path}/{CHECKPOINT}"), "0\n2\nt 0 10\n");
    let refused = open(&memory, &path, &compacted());
    assert!(
        matches!(&refused, Err(Error::Checkpoint { path, .. }) if path.ends_with(CHECKPOINT)),
        "{refused:?}"
    );

    // The partition is replicated to another log directory.
    let other = TestLogDir::new("/other");
    let log = other.create(0, &compacted());
    append_segments(&log, &[10, 10]);
    assert_eq!(first_dirty(&cleanable(&log, other.checkpoint(0), NOW)), 0);
    let report = ManualCleaner::new(&[&other]).clean().expect("dirty").1.expect("cleaned");
    assert_eq!(report.end_offset, Offset(20));
}

#[test]
fn a_log_past_the_maximum_lag_is_eligible_whatever_its_dirty_ratio() {
    let config = LogConfig { min_cleanable_dirty_ratio: 1.0, max_compaction_lag_ms: 1000, ..compacted() };
    let log = log_of(&[100, 1], &config);

    // Each record's timestamp is NOW plus its offset.
    let delay_and_eligibility = |now_ms| {
        let found = cleanable(&log, Some(100), NOW + now_ms);
        (found.compaction_delay_ms, found.is_eligible)
    };
    assert_eq!(delay_and_eligibility(1100), (0, false));
    assert_eq!(delay_and_eligibility(1101), (1, true));
    assert_eq!(delay_and_eligibility(5100), (4000, true));

    // An overdue log without cleanable bytes is not eligible.
    log.update_high_watermark(Offset(100)).expect("an offset");
    assert_eq!(delay_and_eligibility(1101), (1, false));
}

#[test]
fn a_checkpoint_that_is_not_a_base_offset_causes_no_repeated_passes() {
    for min_cleanable_dirty_ratio in [0.0, 0.5] {
        let config = LogConfig { min_cleanable_dirty_ratio, ..compacted() };
        // Offsets 0 to 9, then the active segment from 20.
        let log_dir = TestLogDir::new("/r");
        for (number, base) in [(0, 0), (0, 20), (1, 0), (1, 20)] {
            let bytes: Vec<u8> = (base..base + 10).flat_map(|at| range(at, at).encode()).collect();
            log_dir.memory.write(format!("/r/t-{number}/{}", log_name(base)), bytes);
        }
        let log_dir = log_dir.reopened(&config, &[12, 25]);
        for log in log_dir.root.logs() {
            assert_eq!(bases(&log), [0, 20]);
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }

        let mut cleaner = ManualCleaner::new(&[&log_dir]);
        // Partition 0 has its checkpoint in the gap, and may get one pass. That of partition 1 is in its active segment.
        let cleaned: Vec<_> = (0..101).filter_map(|_| cleaner.clean_successfully()).collect();
        assert!(cleaned.len() <= 1, "{cleaned:?}");
        assert!(!cleaned.contains(&1), "{cleaned:?}");
        if !cleaned.is_empty() {
            assert_eq!(log_dir.checkpoint(0), Some(20));
        }
        assert_eq!(log_dir.checkpoint(1), Some(25));

        log_dir.log(1).roll(NOW).expect("rolled");
        let found = cleanable(&log_dir.log(1), log_dir.checkpoint(1), NOW);
        assert_eq!(first_dirty(&found), 25);
        assert_eq!(end(&found), 30);
        assert!(found.cleanable_bytes > 0);
    }
}

#[test]
fn the_cleanable_range_has_only_whole_segments_below_the_last_stable_offset() {
    let log = log_of(&[5, 5], &compacted());
    let mut ends = Vec::new();
    for high_watermark in [5, 8, 9, 10] {
        log.update_high_watermark(Offset(high_watermark)).expect("an offset");
        ends.push(end(&cleanable(&log, None, NOW)));
    }
    assert_eq!(ends, [5, 5, 5, 10]);

    // An open transaction holds the last stable offset at 5.
    let log = log_of(&[5], &compacted());
    lead(&log, &transactional(produced(0, 5, 7, 0, 0)));
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!(log.high_watermark(), Offset(10));
    assert_eq!(end(&cleanable(&log, None, NOW)), 5);

    lead_marker(&log, 7, 0, true);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!(end(&cleanable(&log, None, NOW)), 10);
}

#[test]
fn a_checkpoint_outside_the_log_compacts_from_the_log_start() {
    // One checkpoint is above the log end, the other below the log start.
    let log_dir = TestLogDir::with_logs(&[vec![20, 20], vec![10, 10, 20]], &[100, 5]);
    log_dir.raise_log_start(1, 20);
    assert_eq!(log_dir.checkpoint(0), None, "corrected at startup");
    assert_eq!(log_dir.checkpoint_text(), "0\n1\nt 1 5\n", "corrected at startup");

    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    let mut cleaned = [cleaner.clean_successfully(), cleaner.clean_successfully()];
    cleaned.sort();
    assert_eq!(cleaned, [Some(0), Some(1)]);
    assert_eq!(cleaner.clean_successfully(), None);
    assert_eq!(log_dir.checkpoint_text(), "0\n2\nt 0 40\nt 1 40\n");

    // Segments entirely below the log start are deleted.
    assert_eq!(log_dir.log(1).segment_base_offsets()[0], Offset(20));
}

#[test]
fn a_log_that_starts_inside_its_active_segment_only_gets_its_checkpoint_corrected() {
    let log_dir = TestLogDir::with_logs(&[vec![20]], &[5]);
    fill(&log_dir.log(0), 10);
    log_dir.log(0).update_high_watermark(Offset(30)).expect("an offset");
    log_dir.raise_log_start(0, 25);
    let found = cleanable(&log_dir.log(0), Some(5), NOW);
    assert_eq!(first_dirty(&found), 25);
    assert_eq!(end(&found), 25);
    assert_eq!(found.cleanable_bytes, 0);
    assert_eq!(ManualCleaner::new(&[&log_dir]).clean_successfully(), None);
    assert_eq!(log_dir.checkpoint(0), Some(25));
}

#[test]
fn corrupt_logs_are_retried_with_backoff_and_do_not_block_the_others() {
    let log_dir = TestLogDir::with_logs(&vec![vec![10]; 5], &[]);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    let size = log_dir.memory.content("/r/t-0/00000000000000000000.log").expect("a segment").len() as u64;

    // A wrong checksum, an impossible batch size, and a first batch so corrupt that the range cannot be computed.
    log_dir.log(2).set_config(LogConfig { max_compaction_lag_ms: 1, ..compacted() }).expect("in range");
    let sixth_batch = size / 10 * 5;
    let damage = [(0, size - 1), (1, sixth_batch + LENGTH_AT), (2, LENGTH_AT)];
    damage.iter().for_each(|(number, position)| log_dir.flip(*number, 0, *position));

    let mut good = Vec::new();
    let mut bad = Vec::new();
    while let Some((number, result)) = cleaner.clean() {
        if result.is_ok() { good.push(number) } else { bad.push(number) }
    }
    assert_eq!(good, [3, 4]);
    // Partition 2 fails during the selection, so it gets no pass.
    assert_eq!(bad, [0, 1]);

    let metrics = cleaner.service.metrics();
    let reasons: Vec<_> =
        metrics.uncleanable.iter().map(|(p, failure)| (p.partition, failure.failures)).collect();
    assert_eq!(reasons, [(0, 1), (1, 1), (2, 1)], "{metrics:?}");
    assert!(metrics.uncleanable.values().all(|failure| !failure.reason.is_empty()));
    assert_eq!(metrics.uncleanable_bytes, 3 * size);

    // The delay between retries doubles, so they are due after 1, 3 and 7 minutes.
    (0..100).for_each(|_| assert!(cleaner.clean().is_none()));
    for (minutes, tried) in [(1, true), (2, false), (3, true), (6, false)] {
        cleaner.clock.store(NOW + minutes * 60_000, Ordering::Relaxed);
        assert_eq!(cleaner.clean().is_some(), tried, "after {minutes} minutes");
        while cleaner.clean().is_some() {}
    }

    // Repair the logs, then request a retry.
    damage.iter().for_each(|(number, position)| log_dir.flip(*number, 0, *position));
    assert_eq!(cleaner.clean_successfully(), None);
    for number in 0..3 {
        assert!(cleaner.service.retry(&partition(number)));
        assert!(!cleaner.service.retry(&partition(number)));
        assert_eq!(cleaner.clean_successfully(), Some(number));
        assert_eq!(cleaner.clean_successfully(), None);
    }
    assert!(cleaner.service.metrics().uncleanable.is_empty());
}

#[test]
fn deleting_the_corrupt_segment_clears_the_uncleanable_mark() {
    let log_dir = TestLogDir::with_logs(&[vec![10]], &[]);
    let mut cleaner = ManualCleaner::new(&[&log_dir]);
    log_dir.flip(0, 0, LENGTH_AT);
    assert!(cleaner.clean().expect("a dirty log").1.is_err());
    assert_eq!(cleaner.service.metrics().uncleanable.len(), 1);

    log_dir.raise_log_start(0, 10);
    cleaner.clock.store(NOW + 60_000, Ordering::Relaxed);
    (0..2).for_each(|_| drop(cleaner.clean()));
    assert_eq!(log_dir.log(0).segments_count(), 1);
    assert!(cleaner.service.metrics().uncleanable.is_empty());
}
