//! A read checks each batch header once, and none that the process has written.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use redrive::log::{Log, ReadUpTo};
use redrive::types::Offset;
use redrive::{Error, FetchLimits, Isolation};
use redrive_tests::harness::log::{
    Fixture, NOW, every_batch, follow, log_name, memory, on_disk, range, segments_of,
};
use redrive_tests::logs::Rng;

use crate::support::{AT_LEAST_ONE, LENGTH_FIELD, batch_bytes};

const BATCHES: i64 = 60;

fn append(log: &Log, offsets: std::ops::Range<i64>) {
    for offset in offsets {
        follow(log, &[range(offset, offset)]);
    }
}

fn with_closed_log(dir: Fixture) -> Fixture {
    let log = dir.open(&every_batch());
    append(&log, 0..BATCHES);
    log.close().expect("a closed log");
    dir
}

/// The number of batches that a read of up to `count` returns.
fn read(log: &Log, from: i64, count: i64) -> Result<i64, Error> {
    let read = log.read(Offset(from), (count * batch_bytes()) as u32, ReadUpTo::LogEnd, AT_LEAST_ONE)?;
    Ok(read.bytes.len() as i64 / batch_bytes())
}

/// Sets a batch's base offset to 0, as another program or the disk could, whether or not the log is open.
fn damage_in_place(dir: &Fixture, offset: i64) {
    let file = OpenOptions::new().write(true).open(dir.path(log_name(0))).expect("a segment");
    file.write_all_at(&[0; 8], (offset * batch_bytes()) as u64).expect("a write");
}

#[test]
fn every_read_ends_before_a_damaged_header_whatever_was_read_before() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let dir = with_closed_log(memory().0);
        // An open reads the last batches itself.
        let damaged = 2 + rng.below(BATCHES as u64 - 6) as i64;
        dir.edit(log_name(0), |bytes| bytes[(damaged * batch_bytes()) as usize..][..8].fill(0));
        let log = dir.open(&every_batch());
        append(&log, BATCHES..BATCHES + 5);

        for _ in 0..60 {
            let from = rng.below(BATCHES as u64 + 5) as i64;
            let count = *rng.pick(&[1, 2, 3, 5, 9, 100]);
            let found = read(&log, from, count);

            let context = format!("seed {seed}: {count} from {from}, with damage at {damaged}");
            if from == damaged {
                assert!(matches!(found, Err(Error::Corrupt(_))), "{context}: {found:?}");
            } else {
                let end = if from < damaged { damaged } else { BATCHES + 5 };
                assert_eq!(found.expect(&context), count.min(end - from), "{context}");
            }
        }
    }
}

#[test]
fn a_damaged_length_ends_a_read_before_it_and_does_not_affect_one_after_it() {
    // The damaged batch seems to end inside the next one.
    let before = (0, 6);
    let after = (6, BATCHES - 6);
    for reads in [[before, after], [after, before]] {
        let dir = with_closed_log(memory().0);
        dir.edit(log_name(0), |bytes| bytes[5 * batch_bytes() as usize + LENGTH_FIELD.end - 1] += 20);

        let log = dir.open(&every_batch());
        for (from, count) in reads {
            assert_eq!(read(&log, from, 100).expect("a read"), count, "from {from} in {reads:?}");
        }
    }
}

#[test]
fn damage_after_the_first_read_is_noticed_only_by_the_next_process() {
    let dir = with_closed_log(on_disk());
    let log = dir.open(&every_batch());
    assert_eq!(read(&log, 0, 30).expect("a read"), 30);

    damage_in_place(&dir, 20);
    damage_in_place(&dir, 40);
    assert_eq!(read(&log, 5, 100).expect("a read"), 35, "only the header at 40 is new to this log");

    log.close().expect("a closed log");
    assert_eq!(read(&dir.open(&every_batch()), 5, 100).expect("a read"), 15);
}

#[test]
fn the_headers_that_the_process_has_written_are_not_checked_even_after_a_truncation() {
    let dir = with_closed_log(on_disk());
    let log = dir.open(&every_batch());
    append(&log, BATCHES..BATCHES + 20);
    log.truncate_to(Offset(BATCHES + 15), NOW).expect("a truncation");

    damage_in_place(&dir, BATCHES + 5);
    assert_eq!(read(&log, 0, 100).expect("a read"), BATCHES + 15);
}

#[test]
fn a_truncation_does_not_make_unread_headers_count_as_checked() {
    let dir = with_closed_log(on_disk());
    damage_in_place(&dir, 20);
    let log = dir.open(&every_batch());

    log.truncate_to(Offset(50), NOW).expect("a truncation");
    assert_eq!(read(&log, 0, 100).expect("a read"), 20);
}

/// The offsets that a consumer gets from one fetch after another, and whether it has reached the end without an error.
fn consume(log: &Log) -> (Vec<i64>, bool) {
    let mut offsets = Vec::new();
    let mut next = Offset(0);
    while next < log.high_watermark() {
        let Ok(fetch) = log.fetch(next, &FetchLimits::default(), Isolation::ReadCommitted) else {
            return (offsets, false);
        };
        let mut records = fetch.records();
        loop {
            match records.next() {
                Ok(Some(record)) => offsets.push(record.offset.0),
                Ok(None) => break,
                Err(_) => return (offsets, false),
            }
        }
        next = records.next_offset();
    }
    (offsets, true)
}

#[test]
fn the_records_of_a_fetch_end_with_an_error_at_a_base_offset_that_was_damaged_later() {
    const SEGMENT_BATCHES: i64 = 4;
    let dir = on_disk();
    let log = dir.open(&segments_of(SEGMENT_BATCHES));
    append(&log, 0..3 * SEGMENT_BATCHES);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let all = Vec::from_iter(0..3 * SEGMENT_BATCHES);
    assert_eq!(consume(&log), (all.clone(), true));

    // That includes the last batch of a sealed segment and of the log, which no other batch follows in their fetches.
    for (offset, bit) in all.iter().flat_map(|offset| (0..7).map(move |bit| (*offset, bit))) {
        let number = offset % SEGMENT_BATCHES;
        let file =
            OpenOptions::new().write(true).open(dir.path(log_name(offset - number))).expect("a segment");
        let set = |value: i64| {
            file.write_all_at(&value.to_be_bytes(), (number * batch_bytes()) as u64).expect("a write")
        };

        set(offset ^ 1 << bit);
        let (offsets, is_whole) = consume(&log);
        assert!(!is_whole && all.starts_with(&offsets), "bit {bit} of offset {offset}: {offsets:?}");
        set(offset);
    }
}
