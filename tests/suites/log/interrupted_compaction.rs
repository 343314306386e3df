//! Startup after a crash during the segment swap of a compaction pass. The original segments 0 and 4 contain offsets 0
//! to 7. Their compacted replacement contains 1, 3, 5 and 7.

use redrive::batch::Limits;
use redrive::log::ReadUpTo;
use redrive_tests::harness::log::{Fixture, NOW, bounds, every_batch, first, places, singles, state, timed};

use crate::support::{AT_LEAST_ONE, write_closed_log};

fn cleaned_batches() -> Vec<u8> {
    [1, 3, 5, 7].into_iter().flat_map(|offset| timed(offset, &[NOW + offset]).encode()).collect()
}

/// The batches after a completed swap. Offsets 8 and 9 are in the active segment.
const CLEANED: [(i64, i64); 6] = [(1, 1), (3, 3), (5, 5), (7, 7), (8, 8), (9, 9)];

fn write_original_segments(dir: &Fixture) {
    write_closed_log(dir, &[0, 4, 8], 10);
}

/// Writes these files of the replacement, with `state` appended to their names.
fn put_cleaned(dir: &Fixture, kinds: &[&str], state: &str) {
    for kind in kinds {
        let bytes = if *kind == "log" { cleaned_batches() } else { Vec::new() };
        dir.put(format!("{:020}.{kind}{state}", 0), &bytes);
    }
}

fn original_files() -> Vec<String> {
    let files_of = |base: i64| ["log", "index", "timeindex"].map(|kind| format!("{base:020}.{kind}"));
    [files_of(0), files_of(4)].concat()
}

fn mark_originals_as_deleted(dir: &Fixture) {
    for name in original_files() {
        dir.rename(&name, format!("{name}.deleted"));
    }
}

fn assert_recovers_to(dir: &Fixture, expected: &[(i64, i64)]) {
    for is_clean in [false, true] {
        let (log, report) = dir.open_as(&every_batch(), &state(is_clean));
        assert_eq!(bounds(&log), expected, "{report:?}");
        assert!(!report.lost_records(), "{report:?}");

        for (base, last) in expected {
            for offset in [*base, *last] {
                assert_eq!(first(&log, offset, 1, AT_LEAST_ONE), Some(*base));
                let time = log.find_by_timestamp(NOW + offset, ReadUpTo::LogEnd, &Limits::default());
                assert_eq!(time.expect("a search").map(|found| found.offset.0), Some(offset));
            }
        }

        for suffix in [".cleaned", ".swap", ".deleted"] {
            assert!(dir.with_suffix(suffix).is_empty(), "{suffix}");
        }
        log.close().expect("closed");
    }
}

#[test]
fn cleaned_files_are_discarded() {
    for dir in places() {
        write_original_segments(&dir);
        put_cleaned(&dir, &["log", "index", "timeindex"], ".cleaned");
        assert_recovers_to(&dir, &singles(0..10));
    }
}

#[test]
fn a_partial_rename_to_swap_is_rolled_back() {
    for (swap, cleaned) in [(&["timeindex"][..], &["log", "index"][..]), (&["log"], &["index", "timeindex"])]
    {
        for dir in places() {
            write_original_segments(&dir);
            put_cleaned(&dir, swap, ".swap");
            put_cleaned(&dir, cleaned, ".cleaned");
            assert_recovers_to(&dir, &singles(0..10));
        }
    }
}

#[test]
fn a_complete_set_of_swap_files_replaces_the_old_segments() {
    for dir in places() {
        write_original_segments(&dir);
        put_cleaned(&dir, &["log", "index", "timeindex"], ".swap");
        assert_recovers_to(&dir, &CLEANED);
    }
}

#[test]
fn swap_files_are_installed_when_the_old_segments_are_marked_as_deleted() {
    for dir in places() {
        write_original_segments(&dir);
        mark_originals_as_deleted(&dir);
        put_cleaned(&dir, &["log", "index", "timeindex"], ".swap");
        assert_recovers_to(&dir, &CLEANED);
    }
}

#[test]
fn a_last_remaining_swap_file_is_installed() {
    for dir in places() {
        write_original_segments(&dir);
        for name in original_files() {
            dir.remove(name);
        }
        put_cleaned(&dir, &["log", "index"], "");
        put_cleaned(&dir, &["timeindex"], ".swap");
        assert_recovers_to(&dir, &CLEANED);
    }
}

#[test]
fn old_segments_left_after_a_completed_swap_are_removed() {
    for dir in places() {
        write_original_segments(&dir);
        mark_originals_as_deleted(&dir);
        put_cleaned(&dir, &["log", "index", "timeindex"], "");
        assert_recovers_to(&dir, &CLEANED);
    }
}
