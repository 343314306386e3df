//! Reads by offset and lookups by timestamp in one segment.

use redrive::batch::{BatchFrame, Limits};
use redrive::internals::SegmentConfig;
use redrive::types::Offset;

use super::support::{
    append, batch_of, find_time, first, interval, new_segments, range, read, segment_dirs, timed,
};

#[test]
fn a_read_returns_the_whole_batch_at_or_after_its_offset() {
    for (_dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        assert!(read(writer.segment(), 40).is_none(), "the segment is empty");

        let bytes = range(50, 53);
        append(&mut writer, &bytes);
        assert_eq!(first(writer.segment(), 41), Some(50), "below the first record");
        assert!(read(writer.segment(), 54).is_none(), "after the last record");

        let found = read(writer.segment(), 52).expect("a batch");
        assert_eq!(&*found.bytes, &bytes[..]);
        assert_eq!(found.offset.0, 50);
        assert_eq!(found.position, 0);
        assert!(!found.is_first_batch_incomplete);
        let frame = BatchFrame::new(&found.bytes).expect("a batch");
        assert_eq!(frame.records_count(), 4);
    }
}

#[test]
fn a_read_without_a_max_position_returns_only_metadata() {
    for (_dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        [50, 51].iter().for_each(|&offset| append(&mut writer, &range(offset, offset)));

        for at_least_one in [false, true] {
            let read =
                |offset| writer.segment().read(Offset(offset), 300, None, at_least_one).expect("a read");
            for offset in [50, 51] {
                let found = read(offset).expect("metadata");
                assert!(found.bytes.is_empty());
                assert_eq!(found.offset.0, offset);
            }
            for offset in [52, 53] {
                assert!(read(offset).is_none());
            }
        }
    }
}

#[test]
fn a_timestamp_lookup_finds_the_first_record_at_or_after_it() {
    for dir in segment_dirs() {
        for interval_bytes in [0, 1, 100, 4096] {
            let mut writer = dir.create(40, &interval(interval_bytes));
            (40..=49).for_each(|offset| append(&mut writer, &timed(offset)));
            for (timestamp, expected) in [
                (399, Some(40)),
                (401, Some(41)),
                (420, Some(42)),
                (421, Some(43)),
                (430, Some(43)),
                (431, Some(44)),
                (491, None),
            ] {
                assert_eq!(find_time(writer.segment(), timestamp), expected, "{timestamp}");
            }
        }
    }
}

#[test]
fn the_max_timestamp_is_found_within_or_across_batches() {
    for dir in segment_dirs() {
        let records = (0..).zip([1000, 1001, 1000]).collect::<Vec<_>>();
        for split in [false, true] {
            let mut writer = dir.create(0, &interval(0));
            if split {
                records.iter().for_each(|&record| append(&mut writer, &batch_of(&[record])));
            } else {
                append(&mut writer, &batch_of(&records));
            }

            let found = writer.segment().find_max_timestamp(&Limits::default()).expect("a search");
            let found = found.expect("a record");
            assert_eq!([found.timestamp, found.offset.0], [1001, 1]);
            assert_eq!(found.leader_epoch, Some(0));
        }
    }
}
