//! Readers that overlap with changes to a log. Borrowed bytes must neither change nor be unmapped, because touching a
//! truncated page kills the process. Concurrent readers see whole batches, in order and without gaps.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use redrive::batch::{BatchFrame, Limits};
use redrive::internals::LogState;
use redrive::io::Region;
use redrive::log::{Log, LogConfig, LogRecovery, LogView, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, follow, lead, log_name, on_disk, places, range, state, timed,
};
use redrive_tests::logs::Rng;

use crate::support::{
    AT_LEAST_ONE, CRASH, append_timestamps, clean_shutdown, empty_storage, new_logs, offset_at_time,
    open_log, shut_down, tiny_segments,
};

fn config(segment_bytes: u32) -> LogConfig {
    LogConfig { segment_bytes, index_interval_bytes: 100, segment_index_bytes: 4096, ..LogConfig::default() }
}

/// A view of the log, every region that can be borrowed from it, and a copy of each.
struct Borrowed {
    log: LogView,
    /// The offset after the last batch.
    end: i64,
    regions: Vec<(Region, Vec<u8>)>,
}

impl Borrowed {
    fn of(log: &Log) -> Self {
        let borrowed = log.view();
        let mut regions: Vec<Region> =
            borrowed.segments().iter().map(|segment| segment.bytes().expect("bytes")).collect();

        let start = borrowed.offsets().log_start_offset.0;
        // The log may end after its last batch.
        let end = bounds(log).last().map_or(start, |(_, last)| last + 1);
        for offset in start..end {
            for limit in [1, 200, 1 << 20] {
                let read =
                    borrowed.read(Offset(offset), limit, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
                regions.push(read.bytes);
            }
        }

        let regions = regions.into_iter().map(|region| (region.clone(), region.to_vec())).collect();
        Self { log: borrowed, end, regions }
    }

    fn check(&self, why: &str) {
        for (region, copy) in &self.regions {
            assert!(region[..] == copy[..], "borrowed bytes changed: {why}");
        }

        // The view still finds its records, including those that it has not looked up before.
        let start = self.log.offsets().log_start_offset.0;
        assert!(self.log.offsets().log_end_offset.0 >= self.end);
        for offset in start..self.end {
            let read = self.log.read(Offset(offset), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
            let frame = BatchFrame::new(&read.bytes).expect("a batch");
            assert!(frame.verify().is_ok(), "{offset}: {why}");
            assert!(frame.base_offset().0 <= offset, "{offset}: {why}");
            assert!(frame.last_offset().0 >= offset, "{offset}: {why}");

            let time = self.log.find_by_timestamp(NOW + offset, ReadUpTo::LogEnd, &Limits::default());
            let found = time.unwrap_or_else(|error| panic!("{why}: {error}"));
            assert_eq!(found.map(|found| found.offset.0), Some(offset), "{why}");
        }
    }
}

/// Appends batches of two records. Each record's timestamp is `NOW` plus its offset.
fn fill(log: &Log, batches: i64) {
    for _ in 0..batches {
        let at = log.log_end_offset().0;
        lead(log, &timed(0, &[NOW + at, NOW + at + 1]));
    }
}

#[test]
fn borrowed_bytes_survive_every_change_to_the_log() {
    for dir in places() {
        for segment_bytes in [500, 1 << 20] {
            let config = config(segment_bytes);
            let log = dir.open(&config);
            log.truncate_fully_and_start_at(Offset(0), None, NOW).expect("emptied");

            // Each check covers everything that was borrowed so far, and then borrows from the changed log.
            let mut borrowed: Vec<Borrowed> = Vec::new();
            let mut check = |log: &Log, what: &str| {
                check_all(&borrowed, &format!("{what}, segments of {segment_bytes}"));
                borrowed.push(Borrowed::of(log));
            };

            fill(&log, 20);
            check(&log, "appended");

            // Inside a batch, inside a segment.
            assert!(log.truncate_to(Offset(31), NOW).expect("truncated"));
            check(&log, "truncated");
            log.truncate_to(Offset(30), NOW).expect("truncated");
            fill(&log, 20);
            check(&log, "other bytes at the same offsets");
            log.truncate_to(Offset(4), NOW).expect("truncated");
            check(&log, "truncated over segments");

            fill(&log, 10);
            log.roll(NOW).expect("rolled");
            check(&log, "rolled, indexes trimmed");
            log.remove_deleted(i64::MAX).expect("removed");
            check(&log, "files removed");

            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            log.increment_log_start_offset(Offset(16)).expect("moved");
            log.delete_old_segments(NOW).expect("deleted");
            check(&log, "segments deleted");
            log.remove_deleted(i64::MAX).expect("removed");
            check(&log, "their files removed");

            log.truncate_fully_and_start_at(Offset(24), None, NOW).expect("emptied");
            check(&log, "emptied");
            fill(&log, 3);
            log.remove_deleted(i64::MAX).expect("removed");
            check(&log, "all files removed");

            log.close().expect("closed");
            check(&log, "closed, indexes trimmed");
            let elsewhere = dir.directory.with_file_name("t-0-delete");
            log.rename_directory(&elsewhere).expect("renamed");
            check(&log, "renamed");

            for name in dir.storage.list(&elsewhere).expect("a directory") {
                dir.storage.remove_file(&elsewhere.join(name.name)).expect("removed");
            }
            dir.storage.remove_dir(&elsewhere).expect("removed");
            check_all(&borrowed, "directory removed");
        }
    }
}

fn check_all(borrowed: &[Borrowed], why: &str) {
    for one in borrowed {
        one.check(why);
    }
}

#[test]
fn borrowed_bytes_survive_a_recovery_that_truncates() {
    for dir in places() {
        let config = config(1000);
        let log = dir.open(&config);
        fill(&log, 30);
        let borrowed = Borrowed::of(&log);
        drop(log);

        // Corruption outside any borrowed region: after the last batch, and a whole later segment.
        let last = dir.with_suffix(".log").last().expect("a segment").clone();
        dir.storage
            .open_writable(&dir.path(&last))
            .expect("a file")
            .write_at(4000, &[7; 100])
            .expect("written");
        dir.put(log_name(900), &range(900, 901).encode());

        let (log, report) = dir.open_unclean(&config);
        assert!(report.lost_records(), "{report:?}");
        assert_eq!(log.log_end_offset(), Offset(60));
        borrowed.check("recovered");

        let again = Borrowed::of(&log);
        fill(&log, 10);
        log.truncate_to(Offset(7), NOW).expect("truncated");
        log.remove_deleted(i64::MAX).expect("removed");
        borrowed.check("truncated after a recovery");
        again.check("truncated after a recovery");
    }
}

/// A reopened log of one segment, whose indexes are not loaded yet.
fn reopened(dir: &Fixture, config: &LogConfig) -> Log {
    let log = dir.open(config);
    fill(&log, 200);
    shut_down(log);
    dir.open(config)
}

fn write(log: &Log) {
    for round in 0..6 {
        fill(log, 40);
        if round % 2 == 0 {
            log.roll(NOW).expect("rolled");
        }
    }
}

/// Looks up random records by offset and by timestamp. Returns the address of the first segment's offset index.
fn look_up_random_records(log: &Log, seed: u64) -> usize {
    let mut rng = Rng::new(seed);
    for _ in 0..100 {
        let end = log.log_end_offset().0;
        let offset = rng.below(end as u64) as i64;
        let read = log.read(Offset(offset), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
        let base = BatchFrame::new(&read.bytes).expect("a batch").base_offset().0;
        assert_eq!(base, offset / 2 * 2, "each batch has two records");

        assert_eq!(offset_at_time(log, NOW + offset), Some(offset));
    }

    let view = log.view();
    std::ptr::from_ref(view.segments()[0].offset_index().expect("an index")) as usize
}

#[test]
fn concurrent_readers_share_one_lazily_loaded_index() {
    const READERS: usize = 64;
    let config = config(1 << 20);
    for _ in 0..4 {
        let dir = on_disk();
        let log = reopened(&dir, &config);
        let barrier = Barrier::new(READERS + 1);
        let read = |seed| {
            barrier.wait();
            look_up_random_records(&log, seed)
        };

        let indexes: Vec<usize> = thread::scope(|scope| {
            let readers = Vec::from_iter((0..READERS as u64).map(|seed| scope.spawn(move || read(seed))));
            barrier.wait();
            write(&log);
            readers.into_iter().map(|reader| reader.join().expect("no panic")).collect()
        });
        assert!(indexes.windows(2).all(|pair| pair[0] == pair[1]), "one index, shared by all");
        log.close().expect("closed");

        let alone = on_disk();
        let single = reopened(&alone, &config);
        write(&single);
        single.close().expect("closed");
        assert!(dir.files() == alone.files(), "files as with one thread");
    }
}

/// Reads from `start` to `end`, and asserts that each batch is whole and follows the previous one.
fn assert_contiguous(log: &Log, start: i64, end: i64) {
    let mut at = start;
    let mut is_first = true;
    while at < end {
        let read = log.read(Offset(at), 700, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
        let mut rest = &read.bytes[..];
        assert!(!rest.is_empty(), "{at} is below the end {end}, and not there");

        while let Ok((frame, after)) = BatchFrame::parse(rest) {
            let base = frame.base_offset().0;
            assert!(base == at || (is_first && base < at), "{base} where {at} is due");
            frame.verify().expect("a whole batch");
            at = frame.last_offset().0 + 1;
            rest = after;
            is_first = false;
        }
    }
}

/// Reads from random offsets to the log end, at least 50 times.
fn read_until_done(log: &Log, seed: u64, done: &AtomicBool) {
    let mut rng = Rng::new(seed);
    let mut reads = 0;
    let mut last_end = 0;
    while !done.load(Ordering::Acquire) || reads < 50 {
        let end = log.log_end_offset().0;
        assert!(end >= last_end, "the log end decreased");
        last_end = end;

        let start = if end == 0 { 0 } else { rng.below(end as u64) as i64 };
        assert_contiguous(log, start, end);
        reads += 1;
    }
}

#[test]
fn concurrent_readers_see_whole_batches_without_gaps() {
    let config = LogConfig { segment_index_bytes: 400, ..config(3000) };
    let dir = on_disk();
    let log = dir.open(&config);
    let done = AtomicBool::new(false);

    thread::scope(|scope| {
        for seed in 0..4 {
            let log = &log;
            let done = &done;
            scope.spawn(move || read_until_done(log, seed, done));
        }

        // Each append has one to three batches of one to four records.
        let mut rng = Rng::new(99);
        for _ in 0..1500 {
            let mut at = log.log_end_offset().0;
            let batches: Vec<_> = (0..=rng.below(3))
                .map(|_| {
                    let last = at + rng.below(4) as i64;
                    let batch = range(at, last);
                    at = last + 1;
                    batch
                })
                .collect();
            follow(&log, &batches);
        }
        done.store(true, Ordering::Release);
    });
    assert!(log.segments_count() > 50);
}

/// As in a failover, the directory is reopened while a view of its previous log is still in use.
#[test]
fn a_view_survives_truncation_by_a_later_log_in_the_same_directory() {
    for (dir, log) in new_logs(&config(500)) {
        fill(&log, 20);
        let borrowed = Borrowed::of(&log);
        shut_down(log);

        let from = LogState { recovery_point: Offset(0), ..state(CRASH) };
        let (log, report): (Log, LogRecovery) = dir.open_as(&config(500), &from);
        assert!(!report.lost_records());

        // This log has lent no regions, but an earlier log on the same files has.
        assert!(log.truncate_to(Offset(21), NOW).expect("truncated"));
        borrowed.check("truncated by the later log");

        log.truncate_fully_and_start_at(Offset(3), None, NOW).expect("emptied");
        log.remove_deleted(i64::MAX).expect("removed");
        borrowed.check("emptied by the later log");
    }
}

#[test]
fn a_view_finds_timestamps_after_its_files_are_deleted() {
    let storage = empty_storage();
    let log = open_log(&storage, tiny_segments(), &clean_shutdown()).expect("a log");
    append_timestamps(&log, 1000..1030);
    log.close().expect("closed");

    let log = open_log(&storage, tiny_segments(), &clean_shutdown()).expect("a log");
    log.update_high_watermark(Offset(30)).expect("raised");
    let view = log.view();

    log.increment_log_start_offset(Offset(28)).expect("raised");
    assert!(log.delete_old_segments(0).expect("deleted").count() > 3);
    log.remove_deleted(i64::MAX).expect("removed");

    let found = view.find_by_timestamp(1020, ReadUpTo::LogEnd, &Limits::default()).expect("a lookup");
    assert_eq!(found.map(|found| found.offset), Some(Offset(20)));
}

#[test]
fn reads_that_race_with_truncations_start_at_the_requested_offset() {
    let storage = empty_storage();
    let log = open_log(&storage, tiny_segments(), &clean_shutdown()).expect("a log");
    append_timestamps(&log, 0..20);

    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for _ in 0..200 {
                let view = log.view();
                let read = view.read(Offset(6), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
                if let Ok((frame, _)) = BatchFrame::parse(&read.bytes) {
                    assert_eq!(frame.base_offset(), Offset(6));
                }
            }
        });

        for round in 0..20 {
            log.truncate_to(Offset(5), 1).expect("truncated");
            append_timestamps(&log, round..round + 15);
        }
        reader.join().expect("no panic");
    });
    assert_eq!(log.log_end_offset(), Offset(20));
}
