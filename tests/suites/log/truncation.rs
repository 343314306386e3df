//! Truncation without copying or replaying the whole segment.

use std::os::unix::fs::FileExt;

use redrive::log::{Log, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng};

use redrive_tests::harness::log::{
    Fixture, NOW, every_batch, fill, follow, log_name, on_disk, places, produced, producers, range,
    transactional,
};

/// Batch `offset` of a workload of plain records and overlapping transactions.
pub(crate) fn batch(seed: u64, offset: i64, value_bytes: usize) -> BatchSpec {
    let rng = &mut Rng::new(seed << 32 | offset.unsigned_abs());
    let (producer, base_timestamp) = (rng.below(3) as i64, NOW + offset + rng.below(5) as i64);
    let records = vec![RecordSpec::new(0, b"key".to_vec(), Some(vec![7; value_bytes]))];
    match rng.below(4) {
        0 => BatchSpec { base_timestamp, ..BatchSpec::marker(offset, producer, 0, rng.once_in(3), 0) },
        1 => BatchSpec { base_timestamp, records, ..range(offset, offset) },
        _ => BatchSpec {
            base_timestamp,
            records,
            ..transactional(produced(offset, 1, producer, 0, offset as i32))
        },
    }
}

/// Everything that a log derives from its batches.
pub(crate) fn derived_state(log: &Log) -> String {
    let held = log.snapshot();
    let segments = held.segments().iter().map(|segment| {
        let aborted: Vec<_> = segment.aborted_transactions().expect("an index").collect();
        (segment.size(), segment.max_timestamp_so_far().expect("an index"), aborted)
    });
    let unstable = log.producer_state().first_unstable_offset();
    format!("{:?}", (log.offsets(), unstable, producers(log), segments.collect::<Vec<_>>()))
}

#[test]
fn the_file_is_replaced_only_while_a_snapshot_holds_it() {
    for place in places() {
        let log = place.open(&every_batch());
        let id = || place.storage.open(&place.path(log_name(0))).expect("a segment").id();
        fill(&log, 10);
        let (first, bytes) = (id(), place.file(log_name(0)));
        log.truncate_to(Offset(5), NOW).expect("a truncation");
        assert_eq!((id(), &place.file(log_name(0))[..]), (first.clone(), &bytes[..bytes.len() / 2]));
        let held = log.snapshot();
        log.truncate_to(Offset(2), NOW).expect("a truncation");
        assert_ne!(id(), first);
        assert_eq!(*held.segments()[0].bytes().expect("bytes"), bytes[..bytes.len() / 2]);
    }
}

#[test]
fn snapshots_taken_during_truncations_never_change() {
    let place = on_disk();
    let log = place.open(&every_batch());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for seed in 0..20 {
                (log.log_end_offset().0..6).for_each(|offset| _ = follow(&log, &[batch(seed, offset, 5000)]));
                log.truncate_to(Offset(1), NOW).expect("a truncation");
            }
        });
        while !writer.is_finished() {
            let held = log.snapshot();
            let read =
                || held.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true).expect("a read").bytes.to_vec();
            assert!(read() == read());
        }
    });
}

#[test]
fn producer_state_is_rebuilt_without_reading_the_start_of_the_segment() {
    let batches: Vec<_> = (0..80).map(|offset| batch(1, offset, 60_000)).collect();
    let write = |place: &Fixture, end: usize| {
        let log = place.open(&every_batch());
        batches[..end].chunks(1).for_each(|batch| _ = follow(&log, batch));
        log
    };
    let (place, other) = (on_disk(), on_disk());
    let (log, reference) = (write(&place, 80), write(&other, 0));
    let expected = batches.chunks(1).map(|batch| (derived_state(&reference), follow(&reference, batch)).0);
    let expected: Vec<_> = expected.collect();
    let file = std::fs::File::options().write(true).open(place.path(log_name(0))).expect("a segment");
    // An invalid magic byte stops any scan from the start, which only the deep truncation needs.
    for (end, magic) in (70..80).rev().map(|end| (end, 9)).chain([(10, 2)]) {
        file.write_all_at(&[magic], 16).expect("written");
        log.truncate_to(Offset(end), NOW).expect("a truncation");
        assert_eq!(derived_state(&log), expected[end as usize], "{end}");
    }
}
