//! Truncation of a log to an offset.

use std::os::unix::fs::FileExt;

use redrive::Error;
use redrive::internals::LogState;
use redrive::log::{Log, LogConfig, ReadUpTo};
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, bases, bounds, every_batch, fill, follow, lead, log_name, memory, on_disk, places, producers, range,
    segments_of, singles, state, transactional,
};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng};

use crate::support::{
    AT_LEAST_ONE, CRASH, MAGIC_AT, OFFSET_ENTRY_BYTES, TIME_ENTRY_BYTES, fill_and_shut_down, from_producer,
    new_logs, small_segments,
};

enum BatchKind {
    Marker,
    Plain,
    Transactional,
}

/// Batch `offset` of a workload of plain records and overlapping transactions.
pub(crate) fn batch(seed: u64, offset: i64, value_bytes: usize) -> BatchSpec {
    let rng = &mut Rng::new(seed << 32 | offset.unsigned_abs());
    let producer = rng.below(3) as i64;
    let base_timestamp = NOW + offset + rng.below(5) as i64;
    let records = vec![RecordSpec::new(0, b"key".to_vec(), Some(vec![7; value_bytes]))];

    let kinds = [BatchKind::Marker, BatchKind::Plain, BatchKind::Transactional, BatchKind::Transactional];
    match rng.pick(&kinds) {
        BatchKind::Marker => {
            BatchSpec { base_timestamp, ..BatchSpec::marker(offset, producer, 0, rng.once_in(3), 0) }
        }
        BatchKind::Plain => BatchSpec { base_timestamp, records, ..range(offset, offset) },
        BatchKind::Transactional => BatchSpec {
            base_timestamp,
            records,
            ..transactional(from_producer(producer).sequence(offset as i32).at(offset).batch())
        },
    }
}

/// Everything that a log derives from its batches.
pub(crate) fn derived_state(log: &Log) -> String {
    let view = log.view();
    let segments = view.segments().iter().map(|segment| {
        let aborted: Vec<_> = segment.aborted_transactions().expect("an index").collect();
        (segment.size(), segment.max_timestamp_so_far().expect("an index"), aborted)
    });
    let unstable = log.producer_state().unwrap().first_unstable_offset();
    format!("{:?}", (log.offsets(), unstable, producers(log), segments.collect::<Vec<_>>()))
}

/// Asserts that the log has one segment, whose indexes can each take this many bytes.
#[track_caller]
fn assert_index_capacity(log: &Log, bytes: usize) {
    let view = log.view();
    let [segment] = view.segments() else { panic!("one segment") };
    assert_eq!(segment.offset_index().expect("an index").capacity(), bytes / OFFSET_ENTRY_BYTES);
    assert_eq!(segment.time_index().expect("an index").capacity(), bytes / TIME_ENTRY_BYTES);
}

#[test]
fn the_file_is_replaced_only_while_a_view_uses_it() {
    for (dir, log) in new_logs(&every_batch()) {
        let id = || dir.storage.open(&dir.path(log_name(0))).expect("a segment").id();
        fill(&log, 10);
        let first = id();
        let bytes = dir.file(log_name(0));

        log.truncate_to(Offset(5), NOW).expect("a truncation");
        assert_eq!(id(), first);
        assert_eq!(&dir.file(log_name(0))[..], &bytes[..bytes.len() / 2]);

        let view = log.view();
        log.truncate_to(Offset(2), NOW).expect("a truncation");
        assert_ne!(id(), first);
        assert_eq!(*view.segments()[0].bytes().expect("bytes"), bytes[..bytes.len() / 2]);
    }
}

#[test]
fn views_taken_during_truncations_never_change() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for seed in 0..20 {
                for offset in log.log_end_offset().0..6 {
                    follow(&log, &[batch(seed, offset, 5000)]);
                }
                log.truncate_to(Offset(1), NOW).expect("a truncation");
            }
        });

        while !writer.is_finished() {
            let view = log.view();
            let read = || {
                view.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read").bytes.to_vec()
            };
            assert!(read() == read());
        }
    });
}

#[test]
fn producer_state_is_rebuilt_without_reading_the_start_of_the_segment() {
    let batches: Vec<_> = (0..80).map(|offset| batch(1, offset, 60_000)).collect();
    let dir = on_disk();
    let log = dir.open(&every_batch());
    for batch in batches.chunks(1) {
        follow(&log, batch);
    }

    // `expected[n]` is the state of a log that has only ever had the first n batches.
    let other = on_disk();
    let reference = other.open(&every_batch());
    let mut expected = Vec::new();
    for batch in batches.chunks(1) {
        expected.push(derived_state(&reference));
        follow(&reference, batch);
    }

    let file = std::fs::File::options().write(true).open(dir.path(log_name(0))).expect("a segment");
    // An invalid magic byte stops any scan from the start, which only the deep truncation needs.
    const VALID_MAGIC: u8 = 2;
    const INVALID_MAGIC: u8 = 9;
    let shallow = (70..80).rev().map(|end| (end, INVALID_MAGIC));
    for (end, magic) in shallow.chain([(10, VALID_MAGIC)]) {
        file.write_all_at(&[magic], MAGIC_AT as u64).expect("written");
        log.truncate_to(Offset(end), NOW).expect("a truncation");
        assert_eq!(derived_state(&log), expected[end as usize], "{end}");
    }
}

#[test]
fn truncation_keeps_exactly_the_batches_below_the_target() {
    for (_dir, log) in new_logs(&segments_of(10)) {
        fill(&log, 30);
        let size = log.size();

        for (target, end) in [(30, 30), (31, 30), (5, 5), (0, 0)] {
            let changes = log.truncate_to(Offset(target), NOW).expect("truncated");
            assert_eq!(changes, end < 30, "{target}");
            assert_eq!(log.log_end_offset(), Offset(end));
            assert_eq!(log.size(), size / 30 * end as u64);
            assert_eq!(bounds(&log), singles(0..end));
        }
        assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(0));
    }
}

#[test]
fn truncation_below_the_log_start_empties_the_log_and_lowers_its_start() {
    for (_dir, log) in new_logs(&every_batch()) {
        log.truncate_fully_and_start_at(Offset(1), None, NOW).expect("restarted");
        fill(&log, 10);

        assert!(log.truncate_to(Offset(0), NOW).expect("truncated"));
        assert_eq!(log.log_start_offset(), Offset(0));
        assert_eq!(log.log_end_offset(), Offset(0));
        assert_eq!(log.size(), 0);
        assert_eq!(bases(&log), [0]);

        fill(&log, 1);
        assert_eq!(bounds(&log), [(0, 0)]);
    }
}

#[test]
fn truncation_restores_the_capacity_of_the_indexes() {
    for dir in places() {
        let log = dir.open(&LogConfig { segment_index_bytes: 72, ..every_batch() });
        // With equal timestamps only the offset index fills up.
        let fill = || (0..30).for_each(|_| _ = lead(&log, &range(0, 0)));
        fill();
        let rolled_at = log.segment_base_offsets()[1].0;
        assert!(log.segments_count() > 2);

        log.truncate_to(Offset(0), NOW).expect("truncated");
        assert_index_capacity(&log, 72);

        fill();
        assert_eq!(log.segment_base_offsets()[1].0, rolled_at, "the segment holds as many batches as before");
    }
}

#[test]
fn truncation_to_a_negative_offset_fails() {
    let log = memory().0.open(&every_batch());
    fill(&log, 3);

    let refused = log.truncate_to(Offset(-1), NOW);
    assert!(matches!(refused, Err(Error::NegativeOffset { .. })), "{refused:?}");
    let refused = log.truncate_fully_and_start_at(Offset(-1), None, NOW);
    assert!(matches!(refused, Err(Error::NegativeOffset { .. })), "{refused:?}");
    assert_eq!(log.log_end_offset(), Offset(3));
    assert!(!log.is_poisoned());
}

#[test]
fn truncation_lowers_the_recovery_point_even_if_its_checkpoint_is_stale() {
    for (dir, log) in new_logs(&segments_of(10)) {
        fill(&log, 30);
        log.flush(Offset(i64::MAX)).expect("flushed");
        assert_eq!(log.recovery_point(), Offset(30));

        let target = Offset(12);
        log.truncate_to(target, NOW).expect("truncated");
        assert!(log.recovery_point() <= target);
        let segments = log.view().segments().len();
        assert_eq!(segments, 2);

        // Crash before the checkpoint file is updated.
        drop(log);
        let stale = LogState { recovery_point: Offset(30), ..state(CRASH) };
        let (log, report) = dir.open_as(&segments_of(10), &stale);
        assert_eq!(log.log_end_offset(), target);
        assert_eq!(log.recovery_point(), target);
        assert!(!report.lost_records());
        assert!(dir.names().contains(&log_name(10)));
        assert!(log.view().segments()[1].path(SegmentFileKind::Log).ends_with(log_name(10)));
    }
}

#[test]
fn a_truncation_after_a_restart_leaves_one_segment_that_accepts_appends_with_full_size_indexes() {
    for (case, config, target) in [
        ("the only segment is emptied", every_batch(), 0),
        ("later segments are deleted", segments_of(10), 3),
    ] {
        for dir in places() {
            fill_and_shut_down(&dir, &config, 100);

            let log = dir.open(&config);
            assert!(log.truncate_to(Offset(target), NOW).expect("truncated"));
            assert_eq!(log.log_end_offset(), Offset(target), "{case}");
            assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(target), "{case}");
            assert_eq!(bases(&log), [0], "{case}");
            assert_eq!(bounds(&log), singles(0..target + 1), "{case}");
            assert_index_capacity(&log, 4096);
        }
    }
}

#[test]
fn a_log_truncated_inside_the_batch_that_contains_its_start_reopens() {
    for is_clean in [true, false] {
        let (dir, _) = memory();
        let log = dir.open(&small_segments());
        lead(&log, &range(0, 4));
        lead(&log, &range(0, 4));
        log.update_high_watermark(Offset(10)).expect("an offset");
        log.increment_log_start_offset(Offset(7)).expect("raised");

        log.truncate_to(Offset(8), NOW).expect("truncated");
        let offsets = log.offsets();
        assert_eq!(offsets.log_start_offset, Offset(7));
        assert_eq!(offsets.log_end_offset, Offset(8));

        if is_clean {
            log.close().expect("closed");
        }
        drop(log);
        let log_start_offset = Some(Offset(7));
        let (log, _) = dir.open_as(&small_segments(), &LogState { log_start_offset, ..state(is_clean) });
        assert_eq!(log.log_end_offset(), Offset(8));
        assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(8));
    }
}

#[test]
fn a_log_truncated_inside_the_batch_that_contains_its_start_is_readable_from_its_start() {
    let log = memory().0.open(&small_segments());
    lead(&log, &range(0, 4));
    log.update_high_watermark(Offset(5)).expect("an offset");
    log.increment_log_start_offset(Offset(2)).expect("raised");

    log.truncate_to(Offset(4), NOW).expect("truncated");
    lead(&log, &range(0, 1));
    assert_eq!(log.log_start_offset(), Offset(2));
    assert_eq!(bounds(&log), [(4, 5)]);
}

#[test]
fn a_full_truncation_with_the_log_start_above_the_end_is_refused_and_keeps_the_log() {
    let log = memory().0.open(&every_batch());
    follow(&log, &[range(0, 2)]);

    let refused = log.truncate_fully_and_start_at(Offset(10), Some(Offset(11)), NOW);
    assert!(matches!(refused, Err(Error::OffsetOutOfRange { offset: Offset(11), .. })), "{refused:?}");
    assert_eq!(log.log_start_offset()..log.log_end_offset(), Offset(0)..Offset(3));
}
