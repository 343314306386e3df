//! Truncation of one segment.

use redrive::internals::{Incoming, RollReason, SegmentConfig, SegmentWriter};
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use super::support::{
    append, facts, first, interval, new_segments, range, segment_dirs, time_entries, timed,
};

#[test]
fn a_truncated_offset_can_be_appended_again() {
    for (_dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        for offset in 40..70 {
            append(&mut writer, &range(offset, offset));
            append(&mut writer, &range(offset + 1, offset + 1));
            assert!(writer.truncate_to(Offset(offset + 1), 0).expect("a truncation") > 0);
            assert_eq!(first(writer.segment(), offset), Some(offset));
            assert_eq!(first(writer.segment(), offset + 1), None);
        }
    }
}

#[test]
fn truncating_an_empty_segment_resets_its_age_and_index_capacity() {
    let config = SegmentConfig { segment_ms: 1000, ..SegmentConfig::default() };
    for dir in segment_dirs() {
        drop(dir.create(0, &config).close().expect("closed"));
        let mut writer = SegmentWriter::resume(dir.open(0), config.clone(), 0).expect("resumed");

        writer.truncate_to(Offset(57), 50).expect("a truncation");
        assert_eq!(writer.time_waited_for_roll(50, -1).expect("a time"), 0);
        assert!(!writer.segment().offset_index().expect("an index").is_full());
        assert!(!writer.segment().time_index().expect("an index").is_full());

        let incoming = |last_offset| Incoming { bytes: 100, max_timestamp: -1, last_offset };
        let later = 50 + 1001;
        assert_eq!(writer.should_roll(&incoming(Offset(60)), later).expect("a decision"), None);
        let far = incoming(Offset(2_147_483_847));
        assert_eq!(writer.should_roll(&far, later).expect("a decision"), Some(RollReason::OffsetOverflow));
    }
}

#[test]
fn truncation_removes_index_entries_and_lowers_the_max_timestamp() {
    for dir in segment_dirs() {
        let size = timed(40).len() as u32;
        let mut writer = dir.create(40, &interval(2 * size - 1));
        for offset in 40..=69 {
            let bytes = timed(offset);
            assert_eq!(bytes.len() as u32, size, "batches of equal size");
            append(&mut writer, &bytes);
        }

        // Every second batch is indexed, starting with the third.
        let entries = |writer: &SegmentWriter| time_entries(writer.segment()).len() as i64;
        assert_eq!(entries(&writer), 14);

        writer.truncate_to(Offset(41), 0).expect("a truncation");
        assert_eq!(entries(&writer), 0);
        assert_eq!(writer.segment().largest_timestamp().expect("a time"), 400);
        assert_eq!(writer.segment().next_offset().expect("an offset").0, 41);
        let index = dir.file(writer.segment().path(SegmentFileKind::OffsetIndex));
        assert_eq!(index.len(), 10 << 20, "the index is preallocated again");
    }
}

#[test]
fn a_segment_truncated_to_empty_accepts_appends() {
    for (dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        append(&mut writer, &range(40, 41));
        writer.truncate_to(Offset(0), 77).expect("a truncation");
        assert_eq!(writer.size(), 0);
        assert_eq!(writer.time_waited_for_roll(77, -1).expect("a time"), 0);
        assert!(dir.file(writer.segment().path(SegmentFileKind::Log)).is_empty());

        let again = 40;
        append(&mut writer, &range(again, again));
        assert_eq!(first(writer.segment(), again), Some(again));
    }
}

#[test]
fn truncation_in_a_gap_removes_only_later_batches() {
    for (_dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        [40, 43].iter().for_each(|&offset| append(&mut writer, &range(offset, offset)));

        writer.truncate_to(Offset(41), 0).expect("a truncation");
        assert_eq!(facts(&writer.segment().bytes().expect("bytes")).len(), 1);
        assert_eq!(first(writer.segment(), 40), Some(40));
        assert_eq!(first(writer.segment(), 41), None);
    }
}
