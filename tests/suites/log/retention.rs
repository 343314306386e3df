//! Retention: Kafka's cases, a reference model, and a crash at every storage operation.
//!
//! Right results of the rows are data, in `fixtures/cases/retention.json`.

use std::path::Path;
use std::sync::Arc;

use redrive::io::{CrashFault, CrashStorage, Sabotage, Storage};
use redrive::log::{CleanupPolicy, DeletedSegments, Log, LogConfig, LogState, ReadUpTo, SegmentsSize};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, bases, bounds, every_batch, fill, first, lead, on_disk, places, produced,
    producers, range, segments_of, singles, snapshots, state, timed,
};
use redrive_tests::logs::Rng;
use redrive_tests::rows::{self, lists, number, numbers};
use redrive_tests::scale::scaled;
use serde_json::Value;

fn row(name: &str) -> Value {
    rows::row("retention.json", name)
}

/// The settings that a row has.
fn settings(row: &Value, cleanup_policy: CleanupPolicy) -> LogConfig {
    let batch = range(0, 0).encode().len() as i64;
    LogConfig {
        cleanup_policy,
        retention_ms: row["retentionMs"].as_i64().unwrap_or(-1),
        retention_bytes: row["limit"].as_i64().map_or(-1, |batches| batches * batch),
        ..segments_of(number(&row["perSegment"]))
    }
}

/// A log with the records of a row, all of them replicated.
fn filled(place: &Fixture, row: &Value, policy: CleanupPolicy) -> Log {
    let log = place.open(&settings(row, policy));
    append(&log, number(&row["records"]), row["age"].as_i64().unwrap_or(0));
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// Records of this age.
fn append(log: &Log, records: i64, age: i64) {
    (0..records).for_each(|_| {
        lead(log, &timed(0, &[NOW - age]));
    });
}

fn run(log: &Log) -> DeletedSegments {
    log.delete_old_segments(NOW).expect("a run")
}

fn raise_log_start(log: &Log, offset: i64) {
    assert!(log.increment_log_start_offset(Offset(offset)).expect("raised"));
}

// ---- rows ----

fn check_bases(name: &str, policy: CleanupPolicy) {
    let row = row(name);
    for place in places() {
        let log = filled(&place, &row, policy);
        let (before, size) = (log.segments_count(), log.size());
        let deleted = run(&log);
        assert_eq!(bases(&log), numbers(&row["bases"]));
        let log_start = row["logStart"].as_i64().unwrap_or_else(|| bases(&log)[0]);
        assert_eq!(log.log_start_offset(), Offset(log_start));
        assert_eq!(log.log_end_offset(), Offset(number(&row["records"])));
        // A new last one takes the place of the segments if all of them went.
        let is_new = usize::from(log.size() == 0);
        assert_eq!(deleted.count(), before + is_new - log.segments_count());
        let bytes = [deleted.log_start, deleted.size, deleted.time].map(|segments| segments.bytes);
        assert_eq!(bytes.iter().sum::<u64>(), size - log.size());
        assert_eq!(run(&log), DeletedSegments::default(), "nothing is left to do");
    }
}

#[test]
fn c03_r308_a_log_over_its_size() {
    check_bases("c03_r308", CleanupPolicy::DELETE);
}

#[test]
fn c03_r309_a_log_of_its_size() {
    check_bases("c03_r309", CleanupPolicy::DELETE);
}

#[test]
fn c03_r310_everything_is_too_old() {
    check_bases("c03_r310", CleanupPolicy::DELETE);
}

#[test]
fn c03_r311_nothing_is_too_old() {
    check_bases("c03_r311", CleanupPolicy::DELETE);
}

#[test]
fn c03_r312_a_compacted_log_keeps_what_is_old() {
    check_bases("c03_r312", CleanupPolicy::COMPACT);
}

#[test]
fn c03_r313_compacted_and_deleted() {
    check_bases("c03_r313", CleanupPolicy::COMPACT_AND_DELETE);
}

#[test]
fn c03_r314_what_lies_below_the_log_start() {
    let row = row("c03_r314");
    for place in places() {
        let log = filled(&place, &row, CleanupPolicy::DELETE);
        for expected in lists(&row["logStarts"]) {
            raise_log_start(&log, expected[0]);
            let deleted = run(&log);
            assert_eq!(deleted.log_start.count as i64, expected[1], "{expected:?}");
            assert_eq!(deleted.count(), deleted.log_start.count);
            assert_eq!((bases(&log)[0], log.log_start_offset().0), (expected[2], expected[0]));
        }
    }
}

fn check_compacted(name: &str) {
    let row = row(name);
    for place in places() {
        let log = filled(&place, &row, CleanupPolicy::COMPACT);
        raise_log_start(&log, number(&row["logStart"]));
        let count = log.segments_count() - numbers(&row["bases"]).len();
        assert_eq!(run(&log).log_start.count, count);
        assert_eq!(bases(&log), numbers(&row["bases"]));
    }
}

#[test]
fn c03_r315_a_compacted_log_below_its_start() {
    check_compacted("c03_r315");
}

#[test]
fn fc_59_segments_of_a_compacted_log_wholly_below_its_start() {
    check_compacted("fc_59");
}

#[test]
fn c03_r316_nothing_is_replicated() {
    let row = row("c03_r316");
    for place in places() {
        let log = place.open(&settings(&row, CleanupPolicy::DELETE));
        append(&log, number(&row["records"]), number(&row["age"]));
        assert_eq!(run(&log).count(), 0);
        assert_eq!(bases(&log), numbers(&row["bases"]));
    }
}

#[test]
fn c03_r317_a_high_watermark_that_rises() {
    let row = row("c03_r317");
    let records = number(&row["records"]);
    for place in places() {
        let log = place.open(&settings(&row, CleanupPolicy::DELETE));
        append(&log, records, number(&row["age"]));
        for high_watermark in 0..=records {
            log.update_high_watermark(Offset(high_watermark)).expect("an offset");
            run(&log);
            assert!(log.log_start_offset().0 <= high_watermark);
            let bases = bases(&log);
            assert!(bases[0] <= high_watermark, "{bases:?} at {high_watermark}");
            assert!(bases[1..].iter().all(|base| *base > high_watermark), "{bases:?} at {high_watermark}");
        }
        assert_eq!((bases(&log), log.size()), (vec![records], 0));
    }
}

#[test]
fn c03_r318_an_old_segment_behind_a_newer_one() {
    let row = row("c03_r318");
    let expected = numbers(&row["deleted"]);
    for place in places() {
        let config = LogConfig { retention_ms: number(&row["retentionMs"]), ..segments_of(1) };
        let log = place.open(&config);
        numbers(&row["ages"]).iter().for_each(|age| append(&log, 1, *age));
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert_eq!(run(&log).count() as i64, expected[0]);
        raise_log_start(&log, number(&row["logStart"]));
        let deleted = run(&log);
        assert_eq!(deleted.count() as i64, expected[1]);
        assert_eq!((deleted.log_start.count, deleted.time.count), (1, 1));
        assert_eq!(run(&log).count() as i64, expected[2]);
    }
}

#[test]
fn c03_r319_the_log_end_stays() {
    let row = row("c03_r319");
    for records in numbers(&row["records"]) {
        for place in places() {
            let log = place.open(&settings(&row, CleanupPolicy::DELETE));
            append(&log, records, number(&row["age"]));
            log.update_high_watermark(Offset(records)).expect("an offset");
            run(&log);
            assert_eq!((log.log_end_offset(), log.segments_count()), (Offset(records), 1));
            assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(records));
            log.close().expect("closed");
            drop(log);
            assert_eq!(bounds(&place.open(&every_batch())), [(records, records)]);
        }
    }
}

#[test]
fn c03_r320_files_before_and_after_the_delay() {
    let row = row("c03_r320");
    let delay_ms = number(&row["delayMs"]);
    for place in places() {
        let config = settings(&row, CleanupPolicy::DELETE);
        assert_eq!(config.file_delete_delay_ms, delay_ms);
        let log = filled(&place, &row, CleanupPolicy::DELETE);
        let held = log.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true).expect("a read").bytes;
        let bytes = held.to_vec();
        raise_log_start(&log, number(&row["logStart"]));
        run(&log);
        let names = |suffix: &str| {
            let names = numbers(&row["deleted"]).into_iter().map(|base| format!("{base:020}{suffix}"));
            names.collect::<Vec<_>>()
        };
        assert_eq!(place.with_suffix(".log.deleted"), names(".log.deleted"));
        assert!(log.read(Offset(0), 1, ReadUpTo::LogEnd, true).is_err());
        assert_eq!(first(&log, number(&row["logStart"]), 1, true), row["logStart"].as_i64());
        assert_eq!(log.remove_deleted(NOW + delay_ms - 1).expect("nothing yet"), 0);
        assert_eq!(place.with_suffix(".index.deleted"), names(".index.deleted"));
        assert_eq!(log.remove_deleted(NOW + delay_ms).expect("removed"), names("").len());
        assert!(place.with_suffix(".deleted").is_empty());
        assert_eq!(&held[..], bytes, "what a reader holds stays");
    }
}

/// A clock that is set back keeps no file for longer, nor does a file that cannot be removed keep the others.
#[test]
fn deleted_files_do_not_stay_for_ever() {
    let storage = CrashStorage::new(0);
    storage.create_dir(Path::new("/log")).expect("a folder");
    let place = Fixture::on(Arc::new(storage.clone()), "/log/t-0");
    let log = place.open(&LogConfig { file_delete_delay_ms: 1000, ..segments_of(1) });
    fill(&log, 4);
    log.update_high_watermark(Offset(4)).expect("an offset");
    raise_log_start(&log, 3);
    assert_eq!(run(&log).count(), 3);
    let earlier = NOW - 3_600_000;
    assert_eq!(log.remove_deleted(earlier).expect("nothing yet"), 0);
    storage.set_fault(storage.operations(), CrashFault::Io);
    log.remove_deleted(earlier + 1000).expect_err("a file that stays");
    assert_eq!(place.with_suffix(".log.deleted").len(), 1);
    assert_eq!(log.remove_deleted(earlier + 1000).expect("removed"), 1);
    assert!(place.with_suffix(".deleted").is_empty());
}

#[test]
fn c03_r175_snapshots_go_and_producers_stay() {
    let row = row("c03_r175");
    for place in places() {
        let log = place.open(&settings(&row, CleanupPolicy::DELETE));
        (0..number(&row["records"])).for_each(|producer_id| {
            lead(&log, &produced(0, 1, producer_id, 0, 0));
        });
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert!(snapshots(&place).len() > 1);
        raise_log_start(&log, number(&row["logStart"]));
        run(&log);
        assert_eq!(snapshots(&place), numbers(&row["snapshots"]));
        assert_eq!(producers(&log).len() as i64, number(&row["producers"]));
    }
}

#[test]
fn records_without_a_time_are_as_old_as_their_file() {
    let place = on_disk();
    let log = place.open(&LogConfig { retention_ms: 3_600_000, ..segments_of(1) });
    (0..2).for_each(|_| {
        lead(&log, &timed(0, &[-1]));
    });
    log.update_high_watermark(Offset(2)).expect("an offset");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a time");
    let now_ms = now.as_millis() as i64;
    assert_eq!(log.delete_old_segments(now_ms).expect("a run").count(), 0);
    assert_eq!(log.delete_old_segments(now_ms + 7_200_000).expect("a run").time.count, 2);
}

// ---- the reference model ----

#[derive(Clone, Debug)]
struct TwinSegment {
    base: i64,
    bytes: i64,
    newest: i64,
}

/// A literal model of Kafka's three retention passes.
#[derive(Clone, Debug)]
struct Twin {
    segments: Vec<TwinSegment>,
    log_start: i64,
    high_watermark: i64,
    end: i64,
}

impl Twin {
    /// Lets the first segment go for as long as it should.
    fn pass(&mut self, should_go: impl Fn(&Self) -> bool) -> SegmentsSize {
        let mut gone = SegmentsSize::default();
        loop {
            let next = self.segments.get(1).map(|next| next.base);
            let is_empty_last = next.is_none() && self.segments[0].bytes == 0;
            if is_empty_last || self.high_watermark < next.unwrap_or(self.end) || !should_go(self) {
                return gone;
            }
            let first = self.segments.remove(0);
            (gone.count, gone.bytes) = (gone.count + 1, gone.bytes + first.bytes as u64);
            if self.segments.is_empty() {
                self.segments.push(TwinSegment { base: self.end, bytes: 0, newest: i64::MAX });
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

#[test]
fn random_logs_lose_what_the_twin_loses() {
    let mut reasons = [0; 3];
    for seed in 0..400 {
        let rng = &mut Rng::new(seed);
        let (place, _) = harness::memory();
        let policies = [CleanupPolicy::DELETE, CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_AND_DELETE];
        let per_segment = 1 + rng.below(4) as i64;
        let log = place.open(&segments_of(per_segment));
        for round in 0..4 {
            let what = format!("seed {seed}, round {round}");
            let oldest = 1 + rng.below(2000) as i64;
            for _ in 0..rng.below(12) {
                append(&log, 1, rng.below(oldest as u64) as i64 - 100);
                if rng.once_in(6) {
                    log.roll(NOW).expect("rolled");
                }
            }
            let end = log.log_end_offset().0;
            let up_to_end = |rng: &mut Rng| rng.below(end as u64 + 1) as i64;
            let high_watermark = if rng.once_in(2) { end } else { up_to_end(rng) };
            log.increment_high_watermark(Offset(high_watermark)).expect("an offset");
            let high_watermark = log.high_watermark().0;
            if rng.once_in(2) {
                let offset = up_to_end(rng).min(high_watermark);
                log.increment_log_start_offset(Offset(offset)).expect("raised");
            }
            let config = LogConfig {
                cleanup_policy: *rng.pick(&policies),
                retention_ms: [-1, 0, 500, 1500][rng.below(4) as usize],
                retention_bytes: match rng.below(3) {
                    0 => -1,
                    // Now and then the size itself.
                    1 => log.size() as i64 * rng.below(5) as i64 / 4,
                    _ => rng.below(log.size() + 100) as i64,
                },
                ..segments_of(per_segment)
            };
            log.set_config(config.clone()).expect("settings");
            let held = log.snapshot();
            let segments = held.segments().iter().map(|segment| TwinSegment {
                base: segment.base_offset().0,
                bytes: segment.size() as i64,
                newest: segment.largest_timestamp().expect("a time"),
            });
            let log_start = log.log_start_offset().0;
            let mut twin = Twin { segments: segments.collect(), log_start, high_watermark, end };
            let before = twin.clone();
            let expected = twin.run(&config);
            assert_eq!(run(&log), expected, "{what}: {config:?} {before:?}");
            let left: Vec<i64> = twin.segments.iter().map(|segment| segment.base).collect();
            assert_eq!((bases(&log), log.log_start_offset().0), (left, twin.log_start), "{what}: {before:?}");
            assert_eq!((log.log_end_offset().0, log.high_watermark().0), (end, high_watermark), "{what}");
            assert_eq!(bounds(&log), singles(twin.log_start..end), "{what}");
            let counts = [expected.log_start.count, expected.size.count, expected.time.count];
            reasons.iter_mut().zip(counts).for_each(|(sum, count)| *sum += usize::from(count > 0));
        }
    }
    assert!(reasons.iter().all(|runs| *runs > 50), "{reasons:?}");
}

// ---- crashes ----

/// Two records a segment: how many there are, and how many of them the settings keep.
#[derive(Clone, Copy, Debug)]
struct Case {
    records: i64,
    kept: i64,
}

const CASES: [Case; 3] =
    [Case { records: 2, kept: 0 }, Case { records: 14, kept: 0 }, Case { records: 14, kept: 6 }];

/// Stops a run at one of its changes, if it has that many, and looks at what a start finds; says whether it was whole.
fn crash(seed: u64, case: Case, at: usize, sabotage: Option<Sabotage>) -> Result<bool, String> {
    let Case { records, kept } = case;
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new("/d")).expect("a folder");
    storage.sync_directory(Path::new("/")).expect("synced");
    let place = Fixture::on(Arc::new(storage.clone()), "/d/t-0");
    let retention_bytes = kept * range(0, 0).encode().len() as i64;
    let config = LogConfig { retention_bytes, ..segments_of(2) };
    let log = place.open(&config);
    fill(&log, records);
    log.update_high_watermark(Offset(records)).expect("an offset");
    let start_after = records - kept;
    if seed % 4 < 2 {
        // Raising it writes the leader epochs, which also syncs the directory.
        raise_log_start(&log, start_after);
    }
    log.flush(Offset(records)).expect("flushed");

    if let Some(sabotage) = sabotage {
        storage.sabotage(sabotage);
    }
    storage.set_fault(storage.operations() + at, CrashFault::Stop);
    let is_whole = log.delete_old_segments(NOW).is_ok();
    drop(log);
    // Every other time only the process dies.
    if seed.is_multiple_of(2) {
        storage.power_loss(seed)
    } else {
        storage.kill()
    }
    storage.clear_fault();

    let from = LogState { recovery_point: Offset(records), ..state(false) };
    let (log, report) = place.try_open(&config, &from).map_err(|error| error.to_string())?;
    let (start, end) = (log.log_start_offset().0, log.log_end_offset().0);
    let is_start_right = if is_whole { start == start_after } else { start <= start_after };
    if end != records || !is_start_right || bounds(&log) != singles(start..end) || report.lost_records() {
        return Err(format!("{start}..{end} with {:?} in {:?}", bounds(&log), bases(&log)));
    }
    // What was begun is ended.
    log.update_high_watermark(Offset(records)).expect("an offset");
    run(&log);
    assert_eq!((log.log_start_offset().0, bases(&log)[0]), (start_after, start_after));
    assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(records));
    Ok(is_whole)
}

#[test]
fn a_crash_at_any_change_leaves_no_gap() {
    for case in CASES {
        let is_whole = |at: usize| {
            let found = (0..scaled(8, 48)).map(|seed| {
                crash(seed, case, at, None)
                    .unwrap_or_else(|what| panic!("{case:?}, change {at}, seed {seed}: {what}"))
            });
            // All of them, whatever the first ones say.
            found.fold(true, |all, whole| all & whole)
        };
        let changes = (0..).find(|at| is_whole(*at)).expect("an end");
        // Three files of each segment that goes, at least.
        assert!(changes as i64 > 3 * (case.records - case.kept) / 2, "{changes} changes");
    }
}

#[test]
fn without_syncs_of_the_folder_there_would_be_gaps() {
    let lie = Some(Sabotage::NoDirectorySync);
    assert!((0..48).any(|seed| crash(seed, CASES[2], 20, lie).is_err()));
}
