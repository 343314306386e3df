//! Retention by size, age and log start offset: examples, a reference model, and a crash at every storage operation.

use std::path::Path;
use std::sync::Arc;

use redrive::internals::{LogState, Sabotage};
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, DeletedSegments, Log, LogConfig, ReadUpTo, SegmentsSize};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::Offset;
use redrive_tests::harness::faults::disk_with;
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, bases, bounds, every_batch, fill, first, lead, on_disk, places, producers,
    range, segments_of, singles, snapshots, state, timed,
};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use crate::support::{AT_LEAST_ONE, CRASH, NO_TIMESTAMP, batch_bytes, from_producer, new_logs, shut_down};

const RETENTION_MS: i64 = 10_000;
/// The age of a record that has just expired.
const EXPIRED: i64 = RETENTION_MS + 1;

/// The age of a record that was just written.
const FRESH: i64 = 0;
const NO_LIMIT: i64 = -1;

/// Five batches per segment, and no limit on age or size.
fn unlimited(cleanup_policy: CleanupPolicy) -> LogConfig {
    LogConfig { cleanup_policy, retention_ms: NO_LIMIT, retention_bytes: NO_LIMIT, ..segments_of(5) }
}

/// Like [`unlimited`], but records expire after [`RETENTION_MS`].
fn expiring(cleanup_policy: CleanupPolicy) -> LogConfig {
    LogConfig { retention_ms: RETENTION_MS, ..unlimited(cleanup_policy) }
}

/// A fully replicated log with segments at 0, 5 and 10, whose 15 records have this age.
fn filled(dir: &Fixture, config: &LogConfig, age: i64) -> Log {
    let log = dir.open(config);
    append(&log, 15, age);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// Appends records of this age.
fn append(log: &Log, records: i64, age: i64) {
    for _ in 0..records {
        lead(log, &timed(0, &[NOW - age]));
    }
}

fn run(log: &Log) -> DeletedSegments {
    log.delete_old_segments(NOW).expect("a run")
}

fn raise_log_start(log: &Log, offset: i64) {
    assert!(log.increment_log_start_offset(Offset(offset)).expect("raised"));
}

/// Applies retention to a [`filled`] log, and checks the base offsets of the remaining segments.
fn assert_retains(config: &LogConfig, age: i64, expected: &[i64]) {
    for dir in places() {
        let log = filled(&dir, config, age);
        let before = log.segments_count();
        let size = log.size();

        let deleted = run(&log);
        assert_eq!(bases(&log), expected);
        assert_eq!(log.log_start_offset(), Offset(expected[0]));
        assert_eq!(log.log_end_offset(), Offset(15));

        // Deleting all segments creates a new, empty one.
        let is_new = usize::from(log.size() == 0);
        assert_eq!(deleted.count(), before + is_new - log.segments_count());
        let bytes = [deleted.log_start, deleted.size, deleted.time].map(|segments| segments.bytes);
        assert_eq!(bytes.iter().sum::<u64>(), size - log.size());
        assert_eq!(run(&log), DeletedSegments::default(), "nothing is left to do");
    }
}

#[test]
fn freeing_a_prefix_keeps_the_later_records_however_old_they_are() {
    let config = LogConfig { retention_bytes: batch_bytes(), ..expiring(CleanupPolicy::DELETE) };
    for (log_start, expected) in [(1, &[0, 5, 10][..]), (5, &[5, 10]), (9, &[5, 10]), (15, &[10])] {
        for dir in places() {
            let log = filled(&dir, &config, EXPIRED);
            let size = log.size();

            raise_log_start(&log, log_start);
            let deleted = log.delete_segments_below_start(NOW).expect("a deletion");
            assert_eq!(bases(&log), expected);
            assert_eq!(log.log_start_offset(), Offset(log_start));
            assert_eq!(deleted, SegmentsSize { count: 3 - expected.len(), bytes: size - log.size() });
        }
    }
}

#[test]
fn retention_deletes_the_segments_beyond_a_limit_if_the_policy_allows_it() {
    let sized = |batches: i64, config| LogConfig { retention_bytes: batches * batch_bytes(), ..config };
    let delete = CleanupPolicy::DELETE;
    let both = CleanupPolicy::COMPACT_AND_DELETE;
    for (case, config, age, expected) in [
        ("a log over its size loses a segment", sized(10, unlimited(delete)), FRESH, &[5, 10][..]),
        ("a log at its size loses nothing", sized(15, unlimited(delete)), FRESH, &[0, 5, 10]),
        ("a fully expired log loses all segments", expiring(delete), EXPIRED, &[15]),
        ("records as old as the limit are kept", expiring(delete), RETENTION_MS, &[0, 5, 10]),
        ("compact keeps expired segments", expiring(CleanupPolicy::COMPACT), EXPIRED, &[0, 5, 10]),
        ("compact with delete deletes expired segments", sized(12, expiring(both)), EXPIRED, &[15]),
    ] {
        println!("{case}");
        assert_retains(&config, age, expected);
    }
}

#[test]
fn under_any_policy_segments_below_the_log_start_are_deleted_except_the_active_one() {
    for policy in [CleanupPolicy::DELETE, CleanupPolicy::COMPACT] {
        for dir in places() {
            let log = filled(&dir, &unlimited(policy), FRESH);
            for (log_start, count, left) in
                [(1, 0, &[0, 5, 10][..]), (5, 1, &[5, 10]), (6, 0, &[5, 10]), (12, 1, &[10]), (15, 0, &[10])]
            {
                raise_log_start(&log, log_start);
                let deleted = run(&log);
                assert_eq!(deleted.log_start.count, count, "{policy:?}, log start {log_start}");
                assert_eq!(deleted.count(), count);
                assert_eq!(bases(&log), left);
                assert_eq!(log.log_start_offset().0, log_start);
            }
        }
    }
}

#[test]
fn expired_segments_are_deleted_as_the_high_watermark_passes_them() {
    let records = 100;
    for dir in places() {
        let log = dir.open(&expiring(CleanupPolicy::DELETE));
        append(&log, records, EXPIRED);
        assert_eq!(run(&log).count(), 0, "nothing is replicated yet");

        for high_watermark in 0..=records {
            log.update_high_watermark(Offset(high_watermark)).expect("an offset");
            run(&log);
            assert!(log.log_start_offset().0 <= high_watermark);
            let bases = bases(&log);
            assert!(bases[0] <= high_watermark, "{bases:?} at {high_watermark}");
            assert!(bases[1..].iter().all(|base| *base > high_watermark), "{bases:?} at {high_watermark}");
        }
        assert_eq!(bases(&log), [records]);
        assert_eq!(log.size(), 0);
    }
}

#[test]
fn an_expired_segment_is_kept_until_the_unexpired_one_before_it_is_deleted() {
    for dir in places() {
        let config = LogConfig { retention_ms: 10_000, ..segments_of(1) };
        let log = dir.open(&config);
        for age in [5000, 15_000] {
            append(&log, 1, age);
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert_eq!(run(&log).count(), 0);

        raise_log_start(&log, 1);
        let deleted = run(&log);
        assert_eq!(deleted.count(), 2);
        assert_eq!(deleted.log_start.count, 1);
        assert_eq!(deleted.time.count, 1);
        assert_eq!(run(&log).count(), 0);
    }
}

#[test]
fn deleting_all_segments_keeps_the_log_end() {
    for records in [0, 1, 25] {
        for (dir, log) in new_logs(&expiring(CleanupPolicy::DELETE)) {
            append(&log, records, EXPIRED);
            log.update_high_watermark(Offset(records)).expect("an offset");

            run(&log);
            assert_eq!(log.log_end_offset(), Offset(records));
            assert_eq!(log.segments_count(), 1);

            assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(records));
            shut_down(log);
            assert_eq!(bounds(&dir.open(&every_batch())), [(records, records)]);
        }
    }
}

#[test]
fn deleted_files_are_renamed_at_once_and_removed_after_the_delay() {
    let delay_ms = 60_000;
    for dir in places() {
        let config = unlimited(CleanupPolicy::DELETE);
        assert_eq!(config.file_delete_delay_ms, delay_ms);
        let log = filled(&dir, &config, FRESH);
        let borrowed = log.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read").bytes;
        let bytes = borrowed.to_vec();

        raise_log_start(&log, 10);
        run(&log);
        let names = |suffix: &str| [0, 5].map(|base| format!("{base:020}{suffix}"));
        assert_eq!(dir.with_suffix(".log.deleted"), names(".log.deleted"));
        assert!(log.read(Offset(0), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).is_err());
        assert_eq!(first(&log, 10, 1, AT_LEAST_ONE), Some(10));

        assert_eq!(log.remove_deleted(NOW + delay_ms - 1).expect("nothing yet"), 0);
        assert_eq!(dir.with_suffix(".index.deleted"), names(".index.deleted"));

        assert_eq!(log.remove_deleted(NOW + delay_ms).expect("removed"), names("").len());
        assert!(dir.with_suffix(".deleted").is_empty());
        assert_eq!(&borrowed[..], bytes, "borrowed bytes are unchanged");
    }
}

#[test]
fn deleted_files_are_removed_despite_a_clock_set_back_or_a_failed_removal() {
    let storage = disk_with("/log", 0);
    let dir = Fixture::on(Arc::new(storage.clone()), "/log/t-0");
    let log = dir.open(&LogConfig { file_delete_delay_ms: 1000, ..segments_of(1) });
    fill(&log, 4);
    log.update_high_watermark(Offset(4)).expect("an offset");
    raise_log_start(&log, 3);
    assert_eq!(run(&log).count(), 3);

    // The clock steps back an hour, and the delay starts again from there.
    let earlier = NOW - 3_600_000;
    assert_eq!(log.remove_deleted(earlier).expect("nothing yet"), 0);

    storage.set_fault(storage.operations(), CrashFault::Io);
    log.remove_deleted(earlier + 1000).expect_err("a file that stays");
    assert_eq!(dir.with_suffix(".log.deleted").len(), 1);

    assert_eq!(log.remove_deleted(earlier + 1000).expect("removed"), 1);
    assert!(dir.with_suffix(".deleted").is_empty());
}

#[test]
fn retention_deletes_snapshots_but_keeps_producer_state() {
    for (dir, log) in new_logs(&unlimited(CleanupPolicy::DELETE)) {
        for producer_id in 0..15 {
            lead(&log, &from_producer(producer_id).batch());
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert!(snapshots(&dir).len() > 1);

        raise_log_start(&log, 10);
        run(&log);
        assert_eq!(snapshots(&dir), [10]);
        assert_eq!(producers(&log).len(), 15);
    }
}

#[test]
fn records_without_timestamps_expire_by_the_modification_time_of_their_file() {
    let dir = on_disk();
    let log = dir.open(&LogConfig { retention_ms: 3_600_000, ..segments_of(1) });
    for _ in 0..2 {
        lead(&log, &timed(0, &[NO_TIMESTAMP]));
    }
    log.update_high_watermark(Offset(2)).expect("an offset");

    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a time");
    let now_ms = now.as_millis() as i64;
    assert_eq!(log.delete_old_segments(now_ms).expect("a run").count(), 0);
    assert_eq!(log.delete_old_segments(now_ms + 7_200_000).expect("a run").time.count, 2);
}

// ---- the reference model ----

#[derive(Clone, Debug)]
struct ModelSegment {
    base: i64,
    bytes: i64,
    newest: i64,
}

/// A literal model of Kafka's three retention passes.
#[derive(Clone, Debug)]
struct Model {
    segments: Vec<ModelSegment>,
    log_start: i64,
    high_watermark: i64,
    end: i64,
}

impl Model {
    /// Deletes the oldest segment while `should_delete` holds.
    fn pass(&mut self, should_delete: impl Fn(&Self) -> bool) -> SegmentsSize {
        let mut deleted = SegmentsSize::default();
        loop {
            let next = self.segments.get(1).map(|next| next.base);
            let is_empty_last = next.is_none() && self.segments[0].bytes == 0;
            if is_empty_last || self.high_watermark < next.unwrap_or(self.end) || !should_delete(self) {
                return deleted;
            }

            let first = self.segments.remove(0);
            deleted.count += 1;
            deleted.bytes += first.bytes as u64;
            if self.segments.is_empty() {
                self.segments.push(ModelSegment { base: self.end, bytes: 0, newest: i64::MAX });
            }
            self.log_start = self.log_start.max(self.segments[0].base);
        }
    }

    fn size(&self) -> i64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    fn run(&mut self, config: &LogConfig) -> DeletedSegments {
        let is_below = |log: &Self| log.segments.get(1).is_some_and(|next| next.base <= log.log_start);
        let log_start = self.pass(is_below);
        if !config.cleanup_policy.delete {
            return DeletedSegments { log_start, ..DeletedSegments::default() };
        }

        let limit = config.retention_bytes;
        let size = self.pass(|log| limit >= 0 && log.size() - log.segments[0].bytes >= limit);
        let limit = config.retention_ms;
        let time = self.pass(|log| limit >= 0 && NOW - log.segments[0].newest > limit);
        DeletedSegments { log_start, size, time }
    }
}

/// Appends records of random ages, some from the future, and may raise the high watermark and the log start.
fn grow_randomly(log: &Log, rng: &mut Rng) {
    let oldest = 1 + rng.below(2000);
    for _ in 0..rng.below(12) {
        append(log, 1, rng.below(oldest) as i64 - 100);
        if rng.once_in(6) {
            log.roll(NOW).expect("rolled");
        }
    }

    let end = log.log_end_offset().0;
    let up_to_end = |rng: &mut Rng| rng.below(end as u64 + 1) as i64;
    let high_watermark = if rng.once_in(2) { end } else { up_to_end(rng) };
    log.increment_high_watermark(Offset(high_watermark)).expect("an offset");
    if rng.once_in(2) {
        let offset = up_to_end(rng).min(log.high_watermark().0);
        log.increment_log_start_offset(Offset(offset)).expect("raised");
    }
}

enum SizeLimit {
    Absent,
    /// Zero to four quarters of the log, so sometimes exactly its size.
    Quarters,
    Any,
}

/// The log's settings with a random policy and random limits.
fn random_limits(log: &Log, rng: &mut Rng) -> LogConfig {
    let policies = [CleanupPolicy::DELETE, CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_AND_DELETE];
    LogConfig {
        cleanup_policy: *rng.pick(&policies),
        retention_ms: *rng.pick(&[NO_LIMIT, 0, 500, 1500]),
        retention_bytes: match rng.pick(&[SizeLimit::Absent, SizeLimit::Quarters, SizeLimit::Any]) {
            SizeLimit::Absent => NO_LIMIT,
            SizeLimit::Quarters => log.size() as i64 * rng.below(5) as i64 / 4,
            SizeLimit::Any => rng.below(log.size() + 100) as i64,
        },
        ..log.config()
    }
}

#[test]
fn retention_of_random_logs_matches_the_model() {
    // The number of runs that deleted by log start, by size and by time.
    let mut reasons = [0; 3];
    for seed in 0..400 {
        let rng = &mut Rng::new(seed);
        let (dir, _) = harness::memory();
        let log = dir.open(&segments_of(1 + rng.below(4) as i64));
        for round in 0..4 {
            let what = format!("seed {seed}, round {round}");
            grow_randomly(&log, rng);
            let end = log.log_end_offset().0;
            let high_watermark = log.high_watermark().0;
            let config = random_limits(&log, rng);
            log.set_config(config.clone()).expect("settings");

            let view = log.view();
            let segments = view.segments().iter().map(|segment| ModelSegment {
                base: segment.base_offset().0,
                bytes: segment.size() as i64,
                newest: segment.largest_timestamp().expect("a time"),
            });
            let log_start = log.log_start_offset().0;
            let mut model = Model { segments: segments.collect(), log_start, high_watermark, end };
            let before = model.clone();

            let expected = model.run(&config);
            assert_eq!(run(&log), expected, "{what}: {config:?} {before:?}");
            let left: Vec<i64> = model.segments.iter().map(|segment| segment.base).collect();
            assert_eq!(bases(&log), left, "{what}: {before:?}");
            assert_eq!(log.log_start_offset().0, model.log_start, "{what}: {before:?}");
            assert_eq!(log.log_end_offset().0, end, "{what}");
            assert_eq!(log.high_watermark().0, high_watermark, "{what}");
            assert_eq!(bounds(&log), singles(model.log_start..end), "{what}");

            let counts = [expected.log_start.count, expected.size.count, expected.time.count];
            for (sum, count) in reasons.iter_mut().zip(counts) {
                *sum += usize::from(count > 0);
            }
        }
    }
    assert!(reasons.iter().all(|runs| *runs > 50), "{reasons:?}");
}

// ---- crashes ----

/// The number of records before and after retention, at two per segment.
#[derive(Clone, Copy, Debug)]
struct Case {
    records: i64,
    kept: i64,
}

const CASES: [Case; 3] =
    [Case { records: 2, kept: 0 }, Case { records: 14, kept: 0 }, Case { records: 14, kept: 6 }];

/// Crashes retention at storage operation `at`, then checks the reopened log. Returns whether retention completed.
fn crash(seed: u64, case: Case, at: usize, sabotage: Option<Sabotage>) -> Result<bool, String> {
    let Case { records, kept } = case;
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new("/d")).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    let dir = Fixture::on(Arc::new(storage.clone()), "/d/t-0");

    let retention_bytes = kept * batch_bytes();
    let config = LogConfig { retention_bytes, ..segments_of(2) };
    let log = dir.open(&config);
    fill(&log, records);
    log.update_high_watermark(Offset(records)).expect("an offset");
    let start_after = records - kept;
    let raises_start_first = seed % 4 < 2;
    if raises_start_first {
        // Raising it writes the leader epochs, which also syncs the directory.
        raise_log_start(&log, start_after);
    }
    log.flush(Offset(records)).expect("flushed");

    if let Some(sabotage) = sabotage {
        storage.sabotage(sabotage);
    }
    storage.set_fault(storage.operations() + at, CrashFault::Stop);
    let is_complete = log.delete_old_segments(NOW).is_ok();
    drop(log);

    // Odd seeds kill only the process.
    if seed.is_multiple_of(2) {
        storage.power_loss(seed)
    } else {
        storage.kill()
    }
    storage.clear_fault();

    let from = LogState { recovery_point: Offset(records), ..state(CRASH) };
    let (log, report) = dir.try_open(&config, &from).map_err(|error| error.to_string())?;
    let start = log.log_start_offset().0;
    let end = log.log_end_offset().0;
    let is_start_right = if is_complete { start == start_after } else { start <= start_after };
    if end != records || !is_start_right || bounds(&log) != singles(start..end) || report.lost_records() {
        return Err(format!("{start}..{end} with {:?} in {:?}", bounds(&log), bases(&log)));
    }

    // The next run finishes the job.
    log.update_high_watermark(Offset(records)).expect("an offset");
    run(&log);
    assert_eq!(log.log_start_offset().0, start_after);
    assert_eq!(bases(&log)[0], start_after);
    assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(records));
    Ok(is_complete)
}

#[test]
fn a_crash_at_any_operation_leaves_no_gap() {
    for case in CASES {
        let is_complete = |at: usize| {
            let found = (0..scaled(8, 48)).map(|seed| {
                crash(seed, case, at, None)
                    .unwrap_or_else(|what| panic!("{case:?}, change {at}, seed {seed}: {what}"))
            });
            // Unlike `all`, this runs every seed.
            found.fold(true, |all, complete| all & complete)
        };
        let changes = (0..).find(|at| is_complete(*at)).expect("an end");
        // Each deleted segment has at least three files.
        assert!(changes as i64 > 3 * (case.records - case.kept) / 2, "{changes} changes");
    }
}

#[test]
fn the_crash_test_detects_missing_directory_syncs() {
    let sabotage = Some(Sabotage::NoDirectorySync);
    assert!((0..48).any(|seed| crash(seed, CASES[2], 20, sabotage).is_err()));
}
