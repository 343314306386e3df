//! Recovery of a segment that ends in a torn batch, zeros or garbage.

use redrive::log::LogConfig;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    self as harness, Fixture, bounds, every_batch, fill, follow, index_name, lead, log_name, places,
    producers, range, singles, snapshots, state,
};
use redrive_tests::scale::scaled;

use crate::support::{CLEAN_SHUTDOWN, HEADER_BYTES, LENGTH_FIELD, from_producer, new_logs};

/// Writes three batches of a producer and crashes. Returns the segment's bytes and the size of the first two batches.
fn three_batches(dir: &Fixture) -> (Vec<u8>, usize) {
    let log = dir.open(&every_batch());
    for at in 0..2 {
        lead(&log, &from_producer(1).sequence(3 * at).records(3).batch());
    }
    let kept = log.size() as usize;
    lead(&log, &from_producer(1).sequence(6).records(3).batch());
    drop(log);
    (dir.file(log_name(0)), kept)
}

/// Asserts that the recovery of only this segment keeps the first two of the [`three_batches`], and that nothing refers to
/// the third.
fn check_two_left(dir: &Fixture, segment: &[u8], kept: usize, why: &str) {
    dir.names().into_iter().for_each(|name| dir.remove(name));
    dir.put(log_name(0), segment);
    let (log, report) = dir.open_unclean(&every_batch());
    assert_eq!(log.log_end_offset(), Offset(6), "{why}: {report:?}");
    assert_eq!(bounds(&log), [(0, 2), (3, 5)], "{why}: {report:?}");
    assert_eq!(dir.file(log_name(0)).len(), kept, "{why}");

    let entry = producers(&log)[0];
    assert_eq!(entry.last_batch.map(|batch| batch.last_sequence), Some(5), "{why}");
    let view = log.view();
    let segment = &view.segments()[0];
    let entries = segment.offset_index().expect("an index").entries();
    assert_eq!(entries.map(|entry| entry.offset.0).collect::<Vec<_>>(), [5], "{why}");
    assert_eq!(snapshots(dir), [6], "{why}");

    // The producer can continue with its next sequence.
    assert_eq!(lead(&log, &from_producer(1).sequence(6).batch()).first_offset, Offset(6), "{why}");
}

#[test]
fn a_last_batch_torn_at_any_byte_is_truncated() {
    for dir in places() {
        let (bytes, kept) = three_batches(&dir);
        for length in kept..bytes.len() {
            check_two_left(&dir, &bytes[..length], kept, &format!("{length} of {} bytes", bytes.len()));
        }
    }
}

#[test]
fn a_tail_of_zeros_is_truncated() {
    for dir in places() {
        let (bytes, kept) = three_batches(&dir);

        // The lengths end around the magic byte, at the end of a header, and far after it.
        for zeros in [1, 16, 17, 18, 61, 4096] {
            check_two_left(
                &dir,
                &[&bytes[..kept], &vec![0; zeros]].concat(),
                kept,
                &format!("{zeros} zeros"),
            );
        }
    }
}

#[test]
fn a_torn_tail_near_2_gib_is_truncated_and_segments_stay_within_their_limit() {
    // Only the file system has sparse files.
    let dir = harness::on_disk();
    dir.put(log_name(0), &[]);
    dir.put(index_name(0), &[]);
    dir.put(format!("{:020}.timeindex", 0), &[]);
    let path = dir.path(log_name(0));
    let file = dir.storage.open_writable(&path).expect("a file");

    // One batch up to position 2 147 483 000, of which nothing but the header is written.
    // Recovery reads all of it into memory, so a short run uses a smaller one.
    let end: u64 = scaled(16_776_568, 2_147_483_000);
    let mut head = range(0, 0).encode()[..HEADER_BYTES].to_vec();
    head[LENGTH_FIELD].copy_from_slice(&(end as i32 - 12).to_be_bytes());
    file.write_at(0, &head).expect("written");

    // The first 647 bytes of a batch of 1,000 follow. At full size, the file then has `i32::MAX` bytes.
    let mut torn = range(1, 1).encode()[..HEADER_BYTES].to_vec();
    torn[LENGTH_FIELD].copy_from_slice(&988i32.to_be_bytes());
    torn.resize(647, 0);
    file.write_at(end, &torn).expect("written");
    drop(file);

    let config = LogConfig { segment_bytes: i32::MAX as u32, ..every_batch() };
    // The torn batch would end above `i32::MAX`. It is truncated even after a clean shutdown.
    let (log, report) = dir.open_as(&config, &state(CLEAN_SHUTDOWN));
    let removed = report.segments.first().and_then(|segment| segment.cut.clone());
    assert!(removed.is_some(), "{report:?}");
    assert!(log.size() <= end, "{report:?}");

    // A batch that would exceed the size limit starts the next segment.
    drop(log);
    let other = harness::on_disk();
    let small = LogConfig { segment_bytes: 1 << 20, ..config };
    let log = other.open(&small);
    let size = range(0, 9999).encode().len() as u64;
    let each = (1 << 20) / size;
    for number in 0..3 * each as i64 {
        follow(&log, &[range(number * 10_000, number * 10_000 + 9999)]);
    }
    assert!(log.view().segments().iter().all(|segment| segment.size() <= 1 << 20));
    assert_eq!(log.segments_count(), 3);
}

#[test]
fn garbage_after_the_last_batch_is_truncated() {
    for length in [1, 60, 61, 4096] {
        for (dir, log) in new_logs(&every_batch()) {
            fill(&log, 20);
            let size = log.size();
            drop(log);

            let garbage = (0..length).map(|at| (at * 31 + 7) as u8);
            dir.edit(log_name(0), |bytes| bytes.extend(garbage));
            let (log, report) = dir.open_unclean(&every_batch());
            let removed = report.segments[0].cut.clone().expect("a truncation");
            assert_eq!(removed.position, size);
            assert_eq!(removed.bytes, length as u64);
            assert_eq!(dir.file(log_name(0)).len() as u64, size);

            fill(&log, 1);
            assert_eq!(bounds(&log), singles(0..21));
        }
    }
}
