//! Log selection, cleanable ranges and checkpoints. Expected results are in `fixtures/cases/cleaner_choice.json`.

use std::sync::atomic::Ordering;
use std::thread;

use redrive::Error;
use redrive::compaction::{Cleaner, LogCleaner, LogCleanerConfig, LogToClean};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, bases, fill, follow, lead, lead_marker, log_name, memory, produced, range, timed, transactional,
};
use redrive_tests::rows::{self, lists, number, numbers};
use serde_json::Value;

use crate::harness::log_dir::{
    CHECKPOINT, Driven, Root, append_segments, compacted, open, partition, settings,
};

fn row(name: &str) -> Value {
    rows::row("cleaner_choice.json", name)
}

fn look(log: &Log, checkpoint: Option<i64>, now_ms: i64) -> LogToClean {
    LogToClean::new(&log.snapshot(), &log.config(), checkpoint.map(Offset), now_ms).expect("readable times")
}

fn first_dirty(found: &LogToClean) -> i64 {
    found.range.first_dirty_offset.0
}

fn end(found: &LogToClean) -> i64 {
    found.range.first_uncleanable_offset.0
}

#[test]
fn c03_r213_the_dirtiest() {
    let row = row("c03_r213");
    let root = Root::cleaned(&lists(&row["segments"]), &numbers(&row["checkpoints"]));
    let mut cleaner = Driven::new(&[&root]);
    assert_eq!(cleaner.next().map(i64::from), row["chosen"].as_i64());
}

#[test]
fn c03_r214_the_next_best() {
    let row = row("c03_r214");
    let (segments, checkpoints) = (lists(&row["segments"]), numbers(&row["checkpoints"]));
    let chosen: Vec<_> = row["chosen"].as_array().expect("a list").iter().map(Value::as_i64).collect();
    // Each is paused before the next look; or the best of them cannot be cleaned.
    let root = Root::cleaned(&segments, &checkpoints);
    for (number, chosen) in chosen.iter().enumerate() {
        let mut cleaner = Driven::new(&[&root]);
        (3 - number..3).for_each(|number| cleaner.service.pause(&partition(number as i32)));
        assert_eq!(cleaner.next().map(i64::from), *chosen);
    }
    let root = Root::cleaned(&segments, &checkpoints);
    root.flip(2, 20, 70);
    let mut cleaner = Driven::new(&[&root]);
    assert!(matches!(cleaner.clean(), Some((2, Err(_)))));
    assert_eq!((cleaner.next(), cleaner.next()), (Some(1), None));
}

fn log_of(segments: &[i64], config: &LogConfig) -> Log {
    let log = memory().0.open(config);
    append_segments(&log, segments);
    log
}

#[test]
fn c03_r215_a_checkpoint_above_the_end() {
    let row = row("c03_r215");
    let log = log_of(&numbers(&row["segments"]), &compacted());
    let found = look(&log, row["checkpoint"].as_i64(), NOW);
    assert_eq!((first_dirty(&found), found.is_checkpoint_invalid), (number(&row["firstDirty"]), true));
    assert!(!look(&log, Some(20), NOW).is_checkpoint_invalid && !look(&log, None, NOW).is_checkpoint_invalid);
}

#[test]
fn c03_r216_a_checkpoint_below_the_start() {
    let row = row("c03_r216");
    let log = log_of(&numbers(&row["segments"]), &compacted());
    log.increment_log_start_offset(Offset(number(&row["logStart"]))).expect("moved");
    let found = look(&log, row["checkpoint"].as_i64(), NOW);
    assert_eq!((first_dirty(&found), found.is_checkpoint_invalid), (number(&row["firstDirty"]), true));
}

#[test]
fn c03_r217_a_checkpoint_is_corrected_without_a_cleaning() {
    let row = row("c03_r217");
    let root = Root::cleaned(&lists(&row["segments"]), &numbers(&row["checkpoints"]));
    root.raise_log_start(0, number(&row["logStart"]));
    let mut cleaner = Driven::new(&[&root]);
    assert_eq!(cleaner.next(), None);
    assert_eq!(root.checkpoint(0), row["corrected"].as_i64());
    assert_eq!(root.file(), format!("0\n1\nt 0 {}\n", row["corrected"]));
}

#[test]
fn c03_r218_also_of_a_log_that_is_not_chosen() {
    let row = row("c03_r218");
    let root = Root::cleaned(&lists(&row["segments"]), &numbers(&row["checkpoints"]));
    root.raise_log_start(0, number(&row["logStart"]));
    let mut cleaner = Driven::new(&[&root]);
    assert_eq!(cleaner.next().map(i64::from), row["chosen"].as_i64());
    assert_eq!(root.checkpoint(0), row["corrected"].as_i64());
}

#[test]
fn c03_r219_a_log_of_one_segment() {
    let row = row("c03_r219");
    let root = Root::new("/r");
    let log = root.create(0, &compacted());
    fill(&log, number(&row["records"]));
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    root.raise_log_start(0, number(&row["logStart"]));
    assert_eq!(Driven::new(&[&root]).next(), None);
}

#[test]
fn c03_r220_a_checkpoint_in_the_last_segment() {
    let row = row("c03_r220");
    let root = Root::cleaned(&lists(&row["segments"]), &[]);
    fill(&root.log(0), number(&row["more"]));
    let root = root.reopened(&compacted(), &numbers(&row["checkpoints"]));
    assert_eq!(Driven::new(&[&root]).next(), None);
    assert_eq!(root.checkpoint(0), Some(numbers(&row["checkpoints"])[0]));
}

#[test]
fn c03_r221_up_to_the_high_watermark() {
    let row = row("c03_r221");
    let log = log_of(&numbers(&row["segments"]), &compacted());
    log.update_high_watermark(Offset(number(&row["highWatermark"]))).expect("an offset");
    assert_eq!(end(&look(&log, Some(0), NOW)), number(&row["end"]));
}

#[test]
fn c03_r222_up_to_the_last_segment() {
    let row = row("c03_r222");
    let log = log_of(&numbers(&row["segments"]), &compacted());
    assert_eq!(end(&look(&log, Some(0), NOW)), number(&row["end"]));
}

/// A segment for each record, of which the last ones are younger than the lag.
fn check_lag(row: &Value) {
    let lag = number(&row["lagMs"]);
    let log = memory().0.open(&LogConfig { min_compaction_lag_ms: lag, ..compacted() });
    let times = [(number(&row["old"]), NOW - lag), (number(&row["young"]), NOW - lag + 1)];
    for (records, time) in times {
        for _ in 0..records {
            lead(&log, &timed(0, &[time]));
            log.roll(NOW).expect("rolled");
        }
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!(end(&look(&log, Some(0), NOW)), number(&row["end"]));
}

#[test]
fn c03_r223_up_to_what_is_too_young() {
    check_lag(&row("c03_r223"));
}

#[test]
fn c03_r224_all_is_old_enough() {
    check_lag(&row("c03_r224"));
}

#[test]
fn c03_r225_up_to_what_is_decided() {
    let row = row("c03_r225");
    let lag = number(&row["lagMs"]);
    let log = memory().0.open(&LogConfig { min_compaction_lag_ms: lag, ..compacted() });
    let roll = || {
        log.roll(NOW).expect("rolled");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
    };
    lead(&log, &transactional(produced(0, number(&row["records"]) as usize, 7, 0, 0)));
    roll();
    let mut ends = vec![end(&look(&log, Some(0), NOW + lag))];
    // The marker is younger.
    let marker = transactional(redrive_tests::logs::BatchSpec {
        base_timestamp: NOW + lag,
        ..redrive_tests::logs::BatchSpec::marker(number(&row["records"]), 7, 0, false, 0)
    });
    follow(&log, &[marker]);
    roll();
    ends.push(end(&look(&log, Some(0), NOW + lag)));
    ends.push(end(&look(&log, Some(0), NOW + 2 * lag)));
    assert_eq!(ends, numbers(&row["ends"]));
}

#[test]
fn c03_r226_the_dirty_ratio() {
    let row = row("c03_r226");
    let log = log_of(&numbers(&row["segments"]), &compacted());
    log.update_high_watermark(Offset(number(&row["highWatermark"]))).expect("an offset");
    let found = look(&log, row["checkpoint"].as_i64(), NOW);
    let ratio = numbers(&row["ratio"]);
    assert_eq!(
        found.cleanable_bytes * ratio[1] as u64,
        (found.clean_bytes + found.cleanable_bytes) * ratio[0] as u64
    );
    assert_eq!(found.dirty_ratio(), ratio[0] as f64 / ratio[1] as f64);
    // More than the setting, not as much.
    let eligible = |min_cleanable_dirty_ratio| {
        log.set_config(LogConfig { min_cleanable_dirty_ratio, ..compacted() }).expect("in range");
        look(&log, row["checkpoint"].as_i64(), NOW).is_eligible
    };
    assert!(!eligible(found.dirty_ratio()) && eligible(found.dirty_ratio() - 0.01));
}

#[test]
fn c03_r227_retention_of_compacted_logs() {
    let row = row("c03_r227");
    let root = Root::new("/r");
    let policies = row["policies"].as_array().expect("a list");
    for (number_of, policy) in (0..).zip(policies) {
        let cleanup_policy = CleanupPolicy::from_list(policy.as_str().expect("a policy")).expect("a policy");
        let log = root.create(number_of, &LogConfig { cleanup_policy, ..compacted() });
        append_segments(&log, &numbers(&row["segments"]));
        root.raise_log_start(number_of, number(&row["logStart"]));
    }
    let mut cleaner = Driven::new(&[&root]);
    while cleaner.next().is_some() {}
    let left: Vec<_> = root.root.logs().iter().map(|log| log.segments_count() as i64).collect();
    assert_eq!(left, numbers(&row["left"]));
}

#[test]
fn c03_r228_a_policy_that_changes_while_segments_are_deleted() {
    let root = Root::new("/r");
    let log = root.create(0, &LogConfig { cleanup_policy: CleanupPolicy::DELETE, ..compacted() });
    append_segments(&log, &[10]);
    let mut cleaner = Driven::new(&[&root]);
    assert_eq!(cleaner.next(), None);
    cleaner.service.pause(&partition(0));
    log.set_config(compacted()).expect("in range");
    assert_eq!(cleaner.next(), None);
    assert!(cleaner.service.resume(&partition(0)));
    assert_eq!(cleaner.next(), Some(0));
}

#[test]
fn c03_r229_pauses_are_counted() {
    let root = Root::cleaned(&[vec![10]], &[]);
    let mut cleaner = Driven::new(&[&root]);
    let partition = partition(0);
    let mut pauses = Vec::new();
    for is_pause in [true, true, false, false] {
        if is_pause {
            cleaner.service.pause(&partition);
        } else {
            assert!(cleaner.service.resume(&partition));
        }
        pauses.push(i64::from(cleaner.service.pauses(&partition)));
        assert_eq!(cleaner.next().is_some(), pauses.ends_with(&[0]));
    }
    assert_eq!(pauses, numbers(&row("c03_r229")["pauses"]));
}

#[test]
fn c03_r230_resumed_without_a_pause() {
    let root = Root::cleaned(&[vec![10]], &[]);
    let mut cleaner = Driven::new(&[&root]);
    assert!(!cleaner.service.resume(&partition(0)));
    // It does not count for the pause that follows.
    cleaner.service.pause(&partition(0));
    assert_eq!(cleaner.next(), None);
}

#[test]
fn c03_r231_paused_while_it_is_cleaned() {
    let root = Root::cleaned(&[vec![10]], &[]);
    let config =
        LogCleanerConfig { threads: 0, io_max_bytes_per_second: 0.001, ..LogCleanerConfig::default() };
    let service = LogCleaner::start(vec![root.root.clone()], config, || NOW).expect("a service");
    thread::scope(|scope| {
        let cleaning =
            scope.spawn(|| service.clean_next(&mut Cleaner::new(&settings(1 << 20)).expect("a cleaner")));
        while service.metrics().in_progress.is_empty() {
            thread::yield_now();
        }
        service.pause(&partition(0));
        assert!(!service.metrics().in_progress.contains(&partition(0)));
        let result = cleaning.join().expect("no panic");
        assert!(matches!(result, Some((_, Err(Error::Cancelled)))), "{result:?}");
    });
    assert_eq!((service.pauses(&partition(0)), root.checkpoint(0)), (1, None));
    assert!(service.metrics().uncleanable.is_empty());
}

#[test]
fn c03_r232_a_truncation_lowers_the_checkpoint() {
    let row = row("c03_r232");
    let root = Root::new("/r");
    let log = root.create(0, &compacted());
    for records in numbers(&row["segments"]) {
        let at = log.log_end_offset().0;
        follow(&log, &[range(at, at + records - 1)]);
        log.roll(NOW).expect("rolled");
    }
    drop(log);
    let root = root.reopened(&compacted(), &[number(&row["checkpoint"])]);
    for pair in lists(&row["truncations"]) {
        assert!(root.log(0).truncate_to(Offset(pair[0]), NOW).expect("truncated"));
        assert_eq!(root.checkpoint(0), Some(pair[1]));
        assert_eq!(root.file(), format!("0\n1\nt 0 {}\n", pair[1]));
    }
}

#[test]
fn c03_r325_truncated_while_it_is_cleaned() {
    let row = row("c03_r325");
    // Duration of a compaction pass; increased if the pass finishes too early.
    for seconds in [0.1, 1.0, 10.0, 100.0] {
        let root = Root::cleaned(&[numbers(&row["segments"])], &[number(&row["checkpoint"])]);
        let log = root.log(0);
        let config = LogCleanerConfig {
            threads: 0,
            io_max_bytes_per_second: log.size() as f64 / seconds,
            ..LogCleanerConfig::default()
        };
        let service = LogCleaner::start(vec![root.root.clone()], config, || NOW).expect("a service");
        let clean = || service.clean_next(&mut Cleaner::new(&settings(1 << 20)).expect("a cleaner"));
        let result = thread::scope(|scope| {
            let cleaning = scope.spawn(clean);
            while service.metrics().in_progress.is_empty() && !cleaning.is_finished() {
                thread::yield_now();
            }
            assert!(log.truncate_to(Offset(number(&row["to"])), NOW).expect("truncated"));
            cleaning.join().expect("no panic")
        });
        assert_eq!(root.checkpoint(0), row["lowered"].as_i64());
        assert!(service.metrics().uncleanable.is_empty());
        append_segments(&log, &[number(&row["more"])]);
        let again = clean().expect("dirty").1.expect("cleaned");
        assert_eq!((again.end_offset.0, root.checkpoint(0)), (number(&row["end"]), row["end"].as_i64()));
        match result {
            Some((_, Err(Error::Cancelled))) => return,
            Some((_, Ok(_))) => {}
            other => panic!("{other:?}"),
        }
    }
    panic!("never in the middle of a cleaning");
}

#[test]
fn c03_r233_checkpoints_of_a_failed_root() {
    let row = row("c03_r233");
    let failed = Root::cleaned(&[numbers(&row["segments"])], &[number(&row["checkpoint"])]);
    let Root { memory, path, root } = failed;
    drop(root);
    memory.write(format!("{path}/{CHECKPOINT}"), format!("0\n2\nt 0 {}\n", row["checkpoint"]));
    let refused = open(&memory, &path, &compacted());
    assert!(
        matches!(&refused, Err(Error::Checkpoint { path, .. }) if path.ends_with(CHECKPOINT)),
        "{refused:?}"
    );
    // The partition is copied to another root again.
    let other = Root::new("/other");
    let log = other.create(0, &compacted());
    append_segments(&log, &numbers(&row["segments"]));
    assert_eq!(first_dirty(&look(&log, other.checkpoint(0), NOW)), number(&row["firstDirty"]));
    let report = Driven::new(&[&other]).clean().expect("dirty").1.expect("cleaned");
    assert_eq!(report.end_offset, Offset(20));
}

#[test]
fn what_is_due_is_cleaned_however_little_it_is() {
    let config = LogConfig { min_cleanable_dirty_ratio: 1.0, max_compaction_lag_ms: 1000, ..compacted() };
    let log = log_of(&[100, 1], &config);
    // The time of each record is its offset.
    let at = |now_ms| {
        let found = look(&log, Some(100), NOW + now_ms);
        (found.compaction_delay_ms, found.is_eligible)
    };
    assert_eq!((at(1100), at(1101), at(5100)), ((0, false), (1, true), (4000, true)));
    // What cannot be cleaned is late, but of no use.
    log.update_high_watermark(Offset(100)).expect("an offset");
    assert_eq!(at(1101), (1, false));
}

// ---- fault cases ----

#[test]
fn fc_57_a_clean_offset_that_begins_no_segment() {
    for min_cleanable_dirty_ratio in [0.0, 0.5] {
        let config = LogConfig { min_cleanable_dirty_ratio, ..compacted() };
        // A segment with 0 to 9, then one from 20 on, the last.
        let root = Root::new("/r");
        for (number, base) in [(0, 0), (0, 20), (1, 0), (1, 20)] {
            let bytes: Vec<u8> = (base..base + 10).flat_map(|at| range(at, at).encode()).collect();
            root.memory.write(format!("/r/t-{number}/{}", log_name(base)), bytes);
        }
        let root = root.reopened(&config, &[12, 25]);
        for log in root.root.logs() {
            assert_eq!(bases(&log), [0, 20]);
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }
        let mut cleaner = Driven::new(&[&root]);
        let cleaned: Vec<_> = (0..101).filter_map(|_| cleaner.next()).collect();
        assert!(cleaned.len() <= 1 && !cleaned.contains(&1), "{cleaned:?}");
        if !cleaned.is_empty() {
            assert_eq!(root.checkpoint(0), Some(20));
        }
        assert_eq!(root.checkpoint(1), Some(25));
        root.log(1).roll(NOW).expect("rolled");
        let found = look(&root.log(1), root.checkpoint(1), NOW);
        assert_eq!((first_dirty(&found), end(&found)), (25, 30));
        assert!(found.cleanable_bytes > 0);
    }
}

#[test]
fn fc_58_not_beyond_what_is_replicated_and_decided() {
    let log = log_of(&[5, 5], &compacted());
    let mut ends = Vec::new();
    for high_watermark in [5, 8, 9, 10] {
        log.update_high_watermark(Offset(high_watermark)).expect("an offset");
        ends.push(end(&look(&log, None, NOW)));
    }
    assert_eq!(ends, [5, 5, 5, 10]);

    let log = log_of(&[5], &compacted());
    lead(&log, &transactional(produced(0, 5, 7, 0, 0)));
    log.roll(NOW).expect("rolled");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!((log.high_watermark(), end(&look(&log, None, NOW))), (Offset(10), 5));
    lead_marker(&log, 7, 0, true);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!(end(&look(&log, None, NOW)), 10);
}

#[test]
fn fc_59_a_clean_offset_outside_the_log() {
    // (a) above the end, (b) below the start: cleaned from the log start on.
    let root = Root::cleaned(&[vec![20, 20], vec![10, 10, 20]], &[100, 5]);
    root.raise_log_start(1, 20);
    assert_eq!(
        (root.checkpoint(0), root.file()),
        (None, "0\n1\nt 1 5\n".to_owned()),
        "corrected by the start"
    );
    let mut cleaner = Driven::new(&[&root]);
    let mut cleaned = [cleaner.next(), cleaner.next()];
    cleaned.sort();
    assert_eq!((cleaned, cleaner.next()), ([Some(0), Some(1)], None));
    assert_eq!(root.file(), "0\n2\nt 0 40\nt 1 40\n");
    // (d) what lies below the log start altogether is gone.
    assert_eq!(root.log(1).segment_base_offsets()[0], Offset(20));

    // (c) the log start is inside the last segment.
    let root = Root::cleaned(&[vec![20]], &[5]);
    fill(&root.log(0), 10);
    root.log(0).update_high_watermark(Offset(30)).expect("an offset");
    root.raise_log_start(0, 25);
    let found = look(&root.log(0), Some(5), NOW);
    assert_eq!((first_dirty(&found), end(&found), found.cleanable_bytes), (25, 25, 0));
    assert_eq!(Driven::new(&[&root]).next(), None);
    assert_eq!(root.checkpoint(0), Some(25));
}

#[test]
fn fc_60_one_partition_cannot_be_cleaned() {
    let root = Root::cleaned(&vec![vec![10]; 5], &[]);
    let mut cleaner = Driven::new(&[&root]);
    let size = root.memory.content("/r/t-0/00000000000000000000.log").expect("a segment").len() as u64;
    // A wrong checksum in one, an impossible size in the next; of the third not even the range is known.
    root.log(2).set_config(LogConfig { max_compaction_lag_ms: 1, ..compacted() }).expect("in range");
    let damage = [(0, size - 1), (1, size / 10 * 5 + 8), (2, 8)];
    damage.iter().for_each(|(number, position)| root.flip(*number, 0, *position));
    let (mut good, mut bad) = (Vec::new(), Vec::new());
    while let Some((number, result)) = cleaner.clean() {
        if result.is_ok() { good.push(number) } else { bad.push(number) }
    }
    assert_eq!((good, bad), (vec![3, 4], vec![0, 1]));
    let metrics = cleaner.service.metrics();
    let reasons: Vec<_> = metrics.uncleanable.iter().map(|(p, why)| (p.partition, why.failures)).collect();
    assert_eq!(reasons, [(0, 1), (1, 1), (2, 1)], "{metrics:?}");
    assert!(metrics.uncleanable.values().all(|why| !why.reason.is_empty()));
    assert_eq!(metrics.uncleanable_bytes, 3 * size);
    // They are left alone for a while, then tried again, then for longer.
    (0..100).for_each(|_| assert!(cleaner.clean().is_none()));
    for (minutes, tried) in [(1, true), (2, false), (3, true), (6, false)] {
        cleaner.clock.store(NOW + minutes * 60_000, Ordering::Relaxed);
        assert_eq!(cleaner.clean().is_some(), tried, "after {minutes} minutes");
        while cleaner.clean().is_some() {}
    }
    // Put right, and said to be.
    damage.iter().for_each(|(number, position)| root.flip(*number, 0, *position));
    assert_eq!(cleaner.next(), None);
    for number in 0..3 {
        assert!(cleaner.service.retry(&partition(number)) && !cleaner.service.retry(&partition(number)));
        assert_eq!((cleaner.next(), cleaner.next()), (Some(number), None));
    }
    assert!(cleaner.service.metrics().uncleanable.is_empty());
}

#[test]
fn a_partition_without_its_damaged_segment_is_not_uncleanable() {
    let root = Root::cleaned(&[vec![10]], &[]);
    let mut cleaner = Driven::new(&[&root]);
    root.flip(0, 0, 8);
    assert!(cleaner.clean().expect("a dirty log").1.is_err());
    assert_eq!(cleaner.service.metrics().uncleanable.len(), 1);
    // Its records are deleted, and with them the segment.
    root.raise_log_start(0, 10);
    cleaner.clock.store(NOW + 60_000, Ordering::Relaxed);
    (0..2).for_each(|_| drop(cleaner.clean()));
    assert_eq!(root.log(0).segments_count(), 1);
    assert!(cleaner.service.metrics().uncleanable.is_empty());
}
