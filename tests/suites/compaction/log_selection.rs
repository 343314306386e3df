//! Log selection, cleanable ranges and the cleaner checkpoint.

use std::thread;

use redrive::compaction::LogCleanerConfig;
use redrive::internals::LogToClean;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::types::Offset;
use redrive::{Error, Logs};
use redrive_tests::harness::handle::{ManualLogs, options};
use redrive_tests::harness::log::{
    NOW, bases, fill, follow, lead, lead_marker, log_name, memory, produced, range, timed, transactional,
};
use redrive_tests::logs::BatchSpec;

use crate::harness::log_dir::{CHECKPOINT, LOG_DIR, TestLogDir, append_segments, compacted, raise_log_start};
use crate::harness::notation::seal;

/// The position of a batch's length field.
const LENGTH_AT: u64 = 8;

fn cleanable(log: &Log, checkpoint: Option<i64>, now_ms: i64) -> LogToClean {
    LogToClean::new(&log.view(), &log.config(), checkpoint.map(Offset), now_ms).expect("readable times")
}

fn first_dirty(found: &LogToClean) -> i64 {
    found.range.first_dirty_offset.0
}

fn end(found: &LogToClean) -> i64 {
    found.range.first_uncleanable_offset.0
}

#[test]
fn only_the_dirty_logs_get_a_pass() {
    let log_dir = TestLogDir::with_logs(&[&[20], &[20, 5], &[20, 10]]);
    let (logs, files) = log_dir.with_cleaner(&compacted(), &[20, 20, 20]);
    logs.run_after(0);
    assert_eq!([0, 1, 2].map(|number| files.checkpoint(number)), [Some(20), Some(25), Some(30)]);
    assert_eq!(files.passes(), 2);
}

fn log_of(segments: &[i64], config: &LogConfig) -> Log {
    let log = memory().0.open(config);
    append_segments(&log, segments);
    log
}

#[test]
fn a_checkpoint_outside_the_log_resets_to_the_log_start() {
    let log = log_of(&[10, 10], &compacted());
    assert!(!cleanable(&log, Some(20), NOW).is_checkpoint_invalid);
    assert!(!cleanable(&log, None, NOW).is_checkpoint_invalid);

    for (case, checkpoint, log_start) in [("above the end", 200, 0), ("below the start", 0, 10)] {
        log.increment_log_start_offset(Offset(log_start)).expect("an offset");
        let found = cleanable(&log, Some(checkpoint), NOW);
        assert_eq!(first_dirty(&found), log_start, "{case}");
        assert!(found.is_checkpoint_invalid, "{case}");
    }
}

#[test]
fn an_invalid_checkpoint_is_corrected_even_if_nothing_is_dirty() {
    let (logs, files) = TestLogDir::with_logs(&[&[10, 10]]).with_cleaner(&compacted(), &[5]);
    let log = logs.log("t", 0).expect("a log");
    raise_log_start(&log, 10);
    // The segment above the log start is not replicated, and so not cleanable.
    log.update_high_watermark(Offset(10)).expect("an offset");
    logs.run_after(0);
    assert_eq!(files.passes(), 0);
    assert_eq!(files.checkpoint_text(), "0\n1\nt 0 10\n");
}

#[test]
fn a_log_with_only_an_active_segment_gets_no_pass() {
    let (logs, files) = TestLogDir::new().with_cleaner(&compacted(), &[]);
    let log = logs.log("t", 0).expect("a log");
    fill(&log, 5);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    raise_log_start(&log, 2);
    logs.run_after(0);
    assert_eq!(files.passes(), 0);
}

#[test]
fn a_checkpoint_in_the_active_segment_is_kept_and_causes_no_pass() {
    let log_dir = TestLogDir::with_logs(&[&[10]]);
    fill(&log_dir.create(0), 5);
    let (logs, files) = log_dir.with_cleaner(&compacted(), &[12]);
    logs.run_after(0);
    assert_eq!((files.passes(), files.checkpoint(0)), (0, Some(12)));
}

#[test]
fn the_cleanable_range_ends_at_the_active_segment_or_the_high_watermark() {
    let log = log_of(&[10; 7], &compacted());
    assert_eq!(end(&cleanable(&log, Some(0), NOW)), 70);

    log.update_high_watermark(Offset(50)).expect("an offset");
    assert_eq!(end(&cleanable(&log, Some(0), NOW)), 50);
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
    assert_eq!(end_with_lag(8, 0), 8, "all segments reach the lag");
}

#[test]
fn a_transaction_is_cleanable_once_ended_and_its_marker_once_past_the_lag() {
    let log = memory().0.open(&LogConfig { min_compaction_lag_ms: LAG_MS, ..compacted() });
    lead(&log, &transactional(produced(0, 3, 7, 0, 0)));
    seal(&log);
    assert_eq!(end(&cleanable(&log, Some(0), NOW + LAG_MS)), 0, "the transaction is open");

    let marker =
        transactional(BatchSpec { base_timestamp: NOW + LAG_MS, ..BatchSpec::marker(3, 7, 0, false, 0) });
    follow(&log, &[marker]);
    seal(&log);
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
fn a_log_that_becomes_compacted_gets_a_pass() {
    let uncompacted = LogConfig { cleanup_policy: CleanupPolicy::DELETE, ..compacted() };
    let (logs, files) = TestLogDir::new().with_cleaner(&uncompacted, &[]);
    let log = logs.log("t", 0).expect("a log");
    append_segments(&log, &[10]);
    logs.run_after(0);
    assert_eq!(files.checkpoint(0), None);

    log.set_config(compacted()).expect("in range");
    logs.run_after(0);
    assert_eq!(files.checkpoint(0), Some(10));
}

#[test]
fn a_truncation_below_the_checkpoint_lowers_it() {
    let log_dir = TestLogDir::new();
    let log = log_dir.create(0);
    for records in [1, 999, 100] {
        let at = log.log_end_offset().0;
        follow(&log, &[range(at, at + records - 1)]);
        log.roll(NOW).expect("rolled");
    }
    drop(log);
    let (logs, files) = log_dir.with_cleaner(&compacted(), &[999]);

    for (offset, checkpoint) in [(1000, 999), (1, 1)] {
        assert!(logs.all()[0].truncate_to(Offset(offset), NOW).expect("truncated"));
        assert_eq!(files.checkpoint_text(), format!("0\n1\nt 0 {checkpoint}\n"));
    }
}

#[test]
fn a_truncation_cancels_a_running_pass_and_lowers_the_checkpoint() {
    // Duration of a compaction pass; increased if the pass finishes too early.
    for seconds in [0.1, 1.0, 10.0, 100.0] {
        let log_dir = TestLogDir::with_logs(&[&[10, 10]]);
        let io_max_bytes_per_second = log_dir.create(0).size() as f64 / seconds;
        let cleaner = LogCleanerConfig { threads: 0, io_max_bytes_per_second, ..LogCleanerConfig::default() };
        let files = log_dir.closed(&[15]);
        let logs = ManualLogs::open(LOG_DIR, options(files.storage(), compacted()).cleaner(cleaner));
        let logs = logs.expect("a log directory");
        let log = logs.log("t", 0).expect("a log");

        let result = thread::scope(|scope| {
            let pass = scope.spawn(|| logs.compact(&log));
            while files.passes() == 0 && !pass.is_finished() {
                thread::yield_now();
            }
            assert!(log.truncate_to(Offset(5), NOW).expect("truncated"));
            pass.join().expect("no panic")
        });
        assert_eq!(files.checkpoint(0), Some(0));
        logs.check().expect("a cancellation is no failure");

        append_segments(&log, &[10]);
        assert_eq!(logs.compact(&log).expect("a pass"), Offset(15));
        assert_eq!(files.checkpoint(0), Some(15));

        if result.expect("a pass over what is left") == Offset(0) {
            return;
        }
    }
    panic!("every pass finished before the truncation");
}

#[test]
fn a_malformed_checkpoint_fails_the_open() {
    let files = TestLogDir::with_logs(&[&[10, 10]]).closed(&[10]);
    files.0.write(format!("{LOG_DIR}/{CHECKPOINT}"), "0\n2\nt 0 10\n");

    let refused = Logs::open(LOG_DIR, options(files.storage(), compacted()));
    assert!(
        matches!(&refused, Err(Error::Checkpoint { path, .. }) if path.ends_with(CHECKPOINT)),
        "{refused:?}"
    );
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
        let log_dir = TestLogDir::new();
        for (number, base) in [(0, 0), (0, 20), (1, 0), (1, 20)] {
            let bytes: Vec<u8> = (base..base + 10).flat_map(|at| range(at, at).encode()).collect();
            log_dir.files.0.write(format!("{LOG_DIR}/t-{number}/{}", log_name(base)), bytes);
        }
        let (logs, files) = log_dir.with_cleaner(&config, &[12, 25]);
        for log in logs.all() {
            assert_eq!(bases(&log), [0, 20]);
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }

        // Partition 0 has its checkpoint in the gap, and may get one pass. That of partition 1 is in its active segment.
        (0..10).for_each(|_| logs.run_after(0));
        assert!(matches!((files.passes(), files.checkpoint(0)), (0, Some(12)) | (1, Some(20))));
        assert_eq!(files.checkpoint(1), Some(25));

        let log = logs.log("t", 1).expect("a log");
        log.roll(NOW).expect("rolled");
        let found = cleanable(&log, files.checkpoint(1), NOW);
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
    seal(&log);
    assert_eq!(log.high_watermark(), Offset(10));
    assert_eq!(end(&cleanable(&log, None, NOW)), 5);

    lead_marker(&log, 7, 0, true);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!(end(&cleanable(&log, None, NOW)), 10);
}

#[test]
fn a_checkpoint_outside_the_log_compacts_from_the_log_start() {
    // One checkpoint is above the log end, the other below the log start.
    let log_dir = TestLogDir::with_logs(&[&[20, 20], &[10, 10, 20]]);
    let (logs, files) = log_dir.with_cleaner(&compacted(), &[100, 5]);
    raise_log_start(&logs.all()[1], 20);
    assert_eq!(files.checkpoint_text(), "0\n1\nt 1 5\n", "corrected at startup");

    logs.run_after(0);
    assert_eq!(files.passes(), 2);
    assert_eq!(files.checkpoint_text(), "0\n2\nt 0 40\nt 1 40\n");
    assert_eq!(logs.all()[1].log_start_offset(), Offset(20));
}

#[test]
fn a_log_that_starts_inside_its_active_segment_has_nothing_to_clean() {
    let log = log_of(&[20], &compacted());
    fill(&log, 10);
    log.update_high_watermark(Offset(30)).expect("an offset");
    raise_log_start(&log, 25);
    let found = cleanable(&log, Some(5), NOW);
    assert_eq!(first_dirty(&found), 25);
    assert_eq!(end(&found), 25);
    assert_eq!(found.cleanable_bytes, 0);
}

#[test]
fn corrupt_logs_are_retried_with_backoff_and_do_not_block_the_others() {
    const MINUTE_MS: i64 = 60_000;
    let (logs, files) = TestLogDir::with_logs(&[&[10][..]; 5]).with_cleaner(&compacted(), &[]);
    let size = logs.all()[0].size();
    let checkpoints = || [0, 1, 2, 3, 4].map(|number| files.checkpoint(number));

    // A wrong checksum, an impossible batch size, and a first batch so corrupt that the range cannot be computed.
    logs.all()[2].set_config(LogConfig { max_compaction_lag_ms: 1, ..compacted() }).expect("in range");
    let sixth_batch = size / 10 * 5;
    let damage = [(0, size - 1), (1, sixth_batch + LENGTH_AT), (2, LENGTH_AT)];
    damage.iter().for_each(|(number, position)| files.flip(*number, 0, *position));

    logs.run_after(0);
    assert_eq!(checkpoints(), [None, None, None, Some(10), Some(10)]);
    let failure = logs.check().expect_err("a failed job");
    assert!(matches!(failure, Error::Background { task: "compaction", .. }), "{failure}");

    // The delay between retries doubles, so they are due after 1, 3 and 7 minutes. The first two fail too.
    logs.run_after(MINUTE_MS);
    logs.run_after(2 * MINUTE_MS);
    damage.iter().for_each(|(number, position)| files.flip(*number, 0, *position));
    logs.run_after(4 * MINUTE_MS - 1);
    assert_eq!(checkpoints(), [None, None, None, Some(10), Some(10)]);

    logs.run_after(1);
    assert_eq!(checkpoints(), [Some(10); 5]);
    logs.check().expect("all logs are compacted");
}

#[test]
fn deleting_the_corrupt_segment_clears_the_failure() {
    let (logs, files) = TestLogDir::with_logs(&[&[10]]).with_cleaner(&compacted(), &[]);
    files.flip(0, 0, LENGTH_AT);
    logs.run_after(0);
    logs.check().expect_err("a failed job");

    raise_log_start(&logs.all()[0], 10);
    logs.run_after(60_000);
    assert_eq!(logs.all()[0].segments_count(), 1);
    logs.check().expect("no corrupt segment is left");
}
