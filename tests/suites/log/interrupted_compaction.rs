//! Startup after a crash during the segment swap of a compaction pass. The original segments 0 and 4 contain offsets 0
//! to 7. Their compacted replacement contains 1, 3, 5 and 7.

use redrive_tests::harness::log::{Fixture, NOW, bounds, every_batch, places, singles, state, timed};

use crate::support::{assert_finds, write_closed_log};

fn cleaned_batches() -> Vec<u8> {
    [1, 3, 5, 7].into_iter().flat_map(|offset| timed(offset, &[NOW + offset]).encode()).collect()
}

/// The batches after a completed swap. Offsets 8 and 9 are in the active segment.
const CLEANED: [(i64, i64); 6] = [(1, 1), (3, 3), (5, 5), (7, 7), (8, 8), (9, 9)];

/// Writes the replacement's log file, offset index and time index, with `states` appended to their names.
fn put_cleaned(dir: &Fixture, states: [&str; 3]) {
    for (kind, state) in ["log", "index", "timeindex"].into_iter().zip(states) {
        let bytes = if kind == "log" { cleaned_batches() } else { Vec::new() };
        dir.put(format!("{:020}.{kind}{state}", 0), &bytes);
    }
}

fn original_files() -> Vec<String> {
    let files_of = |base: i64| ["log", "index", "timeindex"].map(|kind| format!("{base:020}.{kind}"));
    [files_of(0), files_of(4)].concat()
}

fn remove_originals(dir: &Fixture) {
    original_files().into_iter().for_each(|name| dir.remove(name));
}

fn mark_as_deleted(dir: &Fixture) {
    for name in original_files() {
        dir.rename(&name, format!("{name}.deleted"));
    }
}

fn assert_recovers_to(
    case: &str,
    change_originals: fn(&Fixture),
    states: [&str; 3],
    expected: &[(i64, i64)],
) {
    println!("{case}");
    for dir in places() {
        write_closed_log(&dir, &[0, 4, 8], 10);
        change_originals(&dir);
        put_cleaned(&dir, states);
        assert_opens_with(&dir, expected);
    }
}

fn assert_opens_with(dir: &Fixture, expected: &[(i64, i64)]) {
    for is_clean in [false, true] {
        let (log, report) = dir.open_as(&every_batch(), &state(is_clean));
        assert_eq!(bounds(&log), expected, "{report:?}");
        assert!(!report.lost_records(), "{report:?}");

        assert_finds(&log, expected.iter().map(|(offset, _)| *offset), "a remaining record");

        for suffix in [".cleaned", ".swap", ".deleted"] {
            assert!(dir.with_suffix(suffix).is_empty(), "{suffix}");
        }
        log.close().expect("closed");
    }
}

#[test]
fn a_swap_is_rolled_back_while_any_file_is_still_named_cleaned() {
    for (case, states) in [
        ("no file has been renamed", [".cleaned"; 3]),
        ("only the time index has been renamed", [".cleaned", ".cleaned", ".swap"]),
        ("only the log file has been renamed", [".swap", ".cleaned", ".cleaned"]),
    ] {
        assert_recovers_to(case, |_| {}, states, &singles(0..10));
    }
}

#[test]
fn a_swap_is_completed_once_no_file_is_named_cleaned() {
    assert_recovers_to("the old segments are in place", |_| {}, [".swap"; 3], &CLEANED);
    assert_recovers_to("the old segments are marked", mark_as_deleted, [".swap"; 3], &CLEANED);
    assert_recovers_to("one swap file remains", remove_originals, ["", "", ".swap"], &CLEANED);
    assert_recovers_to("only the marked segments remain", mark_as_deleted, [""; 3], &CLEANED);
}
