//! Reads by offset and lookups by timestamp in one segment.

use redrive::batch::{BatchFrame, Limits};
use redrive::internals::SegmentConfig;
use redrive::types::Offset;

use super::support::{
    AT_LEAST_ONE, WITHIN_LIMIT, append, batch_of, find_time, first, interval, range, read, segment_dirs,
    timed,
};

#[test]
fn a_read_of_an_empty_segment_finds_nothing() {
    for dir in segment_dirs() {
        let writer = dir.create(40, &SegmentConfig::default());
        assert!(read(writer.segment(), 40).is_none());
    }
}

#[test]
fn a_read_below_the_first_record_starts_at_it() {
    for dir in segment_dirs() {
        let mut writer = dir.create(40, &SegmentConfig::default());
        [50, 51, 52, 53].iter().for_each(|&offset| append(&mut writer, &range(offset, offset)));
        assert_eq!(first(writer.segment(), 41), Some(50));
    }
}

#[test]
fn a_read_inside_a_batch_returns_the_whole_batch() {
    for dir in segment_dirs() {
        let mut writer = dir.create(40, &SegmentConfig::default());
        let bytes = range(50, 53);
        append(&mut writer, &bytes);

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
fn a_read_after_the_last_record_finds_nothing() {
    for dir in segment_dirs() {
        let mut writer = dir.create(40, &SegmentConfig::default());
        append(&mut writer, &range(50, 51));
        assert!(read(writer.segment(), 52).is_none());
    }
}

#[test]
fn a_read_without_a_max_position_returns_only_metadata() {
    for dir in segment_dirs() {
        let mut writer = dir.create(40, &SegmentConfig::default());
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
fn at_least_one_returns_the_whole_first_batch_whatever_the_limit() {
    for dir in segment_dirs() {
        let mut writer = dir.create(0, &SegmentConfig::default());
        [50, 57, 64, 71, 78].iter().for_each(|&offset| append(&mut writer, &range(offset, offset)));

        for limit in [1, 100, 100_000] {
            let segment = writer.segment();
            let found = segment.read(Offset(51), limit, Some(segment.size()), AT_LEAST_ONE);
            let found = found.expect("a read").expect("a batch");
            assert_eq!(found.offset.0, 57);
            assert!(!found.is_first_batch_incomplete);
            assert!(BatchFrame::new(&found.bytes[..range(57, 57).len()]).is_ok());
        }
    }
}

#[test]
fn without_at_least_one_a_read_stays_within_the_limit() {
    for dir in segment_dirs() {
        let mut writer = dir.create(0, &SegmentConfig::default());
        append(&mut writer, &range(50, 50));

        let segment = writer.segment();
        let read = |limit| {
            segment
                .read(Offset(50), limit, Some(segment.size()), WITHIN_LIMIT)
                .expect("a read")
                .expect("a batch")
        };
        assert_eq!(read(0).bytes.len(), 0);
        assert!(!read(0).is_first_batch_incomplete);
        assert_eq!(read(1).bytes.len(), 1);
        assert!(read(1).is_first_batch_incomplete);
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
