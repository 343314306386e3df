//! Offsets that are more than `i32::MAX` above their segment's base offset.

use std::io::ErrorKind;

use redrive::Error;
use redrive::internals::LogState;
use redrive::log::LogConfig;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, bases, bounds, every_batch, first, follow, index_name, log_name, places, range, state,
};
use redrive_tests::logs::BatchSpec;

use crate::support::{AT_LEAST_ONE, CLEAN_SHUTDOWN, bytes_at, empty_storage, open_log, record_at, shut_down};

#[test]
fn a_batch_that_ends_too_far_from_the_base_offset_starts_a_segment() {
    for dir in places() {
        let log = dir.open(&every_batch());
        follow(&log, &[range(0, 0)]);
        for (first, last) in [(2_147_483_646, 2_147_483_648), (4_294_967_300, 4_294_967_300)] {
            follow(&log, &[range(first, last)]);
        }

        let bounds_of_all = [(0, 0), (2_147_483_646, 2_147_483_648), (4_294_967_300, 4_294_967_300)];
        assert_eq!(bases(&log), [0, 2_147_483_646, 4_294_967_300]);
        assert_eq!(bounds(&log), bounds_of_all);

        drop(log);
        for is_clean in [false, true] {
            let (log, report) = dir.open_as(&every_batch(), &state(is_clean));
            assert!(!report.lost_records());
            assert_eq!(bounds(&log), bounds_of_all);
            assert_eq!(bases(&log), bounds_of_all.map(|(base, _)| base));
            for base in bases(&log) {
                assert_eq!(first(&log, base, 1, AT_LEAST_ONE), Some(base));
            }
            shut_down(log);
        }
    }
}

#[test]
fn batches_below_the_base_offset_fail_the_open_instead_of_splitting_forever() {
    let storage = empty_storage();
    storage.write("/r/t-0/00000000000000000100.log", [record_at(5, 1), record_at(6, 1)].concat());
    storage.refuse_from(3000, ErrorKind::Other);
    let error = open_log(&storage, LogConfig::default(), &LogState::default()).expect_err("refused");
    assert!(matches!(error, Error::Corrupt(_)), "{error}");
    assert!(storage.operations().len() < 100, "{} operations", storage.operations().len());
}

#[test]
fn batches_too_far_apart_in_one_append_are_stored_in_two_segments() {
    let storage = empty_storage();
    let log = open_log(&storage, LogConfig::default(), &LogState::default()).expect("a log");
    log.append_as_follower(&[record_at(0, 1), record_at(3_000_000_000, 1)].concat(), 2, 1)
        .expect("an append");
    assert_eq!(log.segment_base_offsets(), [Offset(0), Offset(3_000_000_000)]);
    assert!(bytes_at(&log, 0) > 0 && bytes_at(&log, 3_000_000_000) > 0);
}

/// The smallest distance from a base offset that an index entry cannot hold.
const FAR: i64 = 1 << 31;

/// Batches that need three segments.
fn overflowing() -> Vec<BatchSpec> {
    [0, 5, FAR + 1, FAR + 2, 2 * FAR + 7].map(|offset| range(offset, offset)).to_vec()
}

fn check_split(dir: &Fixture, why: &str) {
    let (log, report) = dir.open_unclean(&every_batch());
    let expected: Vec<_> = overflowing().iter().map(|batch| (batch.base_offset, batch.base_offset)).collect();
    assert_eq!(bounds(&log), expected, "{why}");
    assert_eq!(bases(&log), [0, FAR + 1, 2 * FAR + 7], "{why}");
    assert!(!report.lost_records(), "{why}: {report:?}");

    shut_down(log);
    assert!(dir.names().iter().all(|name| !name.ends_with(".deleted") && !name.ends_with(".swap")));

    let (log, report) = dir.open_as(&every_batch(), &state(CLEAN_SHUTDOWN));
    assert!(report.segments.is_empty(), "{why}: {report:?}");
    assert!(report.tidied.is_empty(), "{why}: {report:?}");
    assert_eq!(bounds(&log), expected);
}

#[test]
fn a_segment_whose_offsets_overflow_is_split_at_startup() {
    for dir in places() {
        let bytes: Vec<u8> = overflowing().iter().flat_map(BatchSpec::encode).collect();
        dir.put(log_name(0), &bytes);
        dir.put(index_name(0), &[]);
        check_split(&dir, "whole");
    }
}

#[test]
fn a_split_interrupted_in_any_phase_is_completed_at_startup() {
    let batches = overflowing();
    let part = |range: std::ops::Range<usize>| batches[range].iter().flat_map(BatchSpec::encode).collect();
    let parts: [(i64, Vec<u8>); 3] = [(0, part(0..2)), (FAR + 1, part(2..4)), (2 * FAR + 7, part(4..5))];
    let bytes: Vec<u8> = part(0..5);

    // What a crash left of each part. Parts are renamed last to first.
    const ABSENT: Option<&str> = None;
    const CLEANED: Option<&str> = Some(".cleaned");
    const SWAP: Option<&str> = Some(".swap");
    const IN_PLACE: Option<&str> = Some("");
    // The last column is the suffix of the original segment.
    let phases = [
        ("part cleaned", [CLEANED, ABSENT, ABSENT], ""),
        ("all cleaned", [CLEANED, CLEANED, CLEANED], ""),
        ("part swap", [CLEANED, SWAP, SWAP], ""),
        ("all swap", [SWAP, SWAP, SWAP], ""),
        ("old deleted", [SWAP, SWAP, SWAP], ".deleted"),
        ("part in place", [IN_PLACE, SWAP, SWAP], ".deleted"),
    ];

    for (phase, suffixes, old) in phases {
        for dir in places() {
            dir.put(format!("{}{old}", log_name(0)), &bytes);
            if old.is_empty() {
                dir.put(index_name(0), &[]);
            }
            for ((base, bytes), suffix) in parts.iter().zip(suffixes) {
                if let Some(suffix) = suffix {
                    dir.put(format!("{}{suffix}", log_name(*base)), bytes);
                }
            }

            check_split(&dir, phase);
        }
    }
}
