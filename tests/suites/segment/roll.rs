//! When a segment asks for a roll, in the cases that `log/roll.rs` cannot set up or observe.

use redrive::internals::index::TimeIndexEntry;
use redrive::internals::{Incoming, RollReason, SegmentConfig, SegmentWriter};
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use super::support::{SegmentDir, append, first, new_segments, range, segment_dirs, time_entries, timed};

#[test]
fn an_index_without_capacity_requires_a_roll() {
    let config = SegmentConfig { index_bytes_max: 0, ..SegmentConfig::default() };
    for (dir, mut writer) in new_segments(0, &config) {
        let incoming = Incoming { bytes: 100, max_timestamp: 1, last_offset: Offset(0) };
        let reason = writer.should_roll(&incoming, 0).expect("a decision");
        assert_eq!(reason, Some(RollReason::OffsetIndexFull));

        append(&mut writer, &timed(1));
        assert_eq!(first(writer.segment(), 0), Some(1));
        drop(writer.close().expect("the closing entry is written regardless"));
        assert_eq!(time_entries(&dir.open(0)), [[10, 1]]);
    }
}

const HOUR: i64 = 3_600_000;

/// A segment that rolls after an hour, less the jitter.
fn hourly(dir: &SegmentDir, segment_jitter_ms: i64) -> SegmentWriter {
    dir.create(0, &SegmentConfig { segment_ms: HOUR, segment_jitter_ms, ..SegmentConfig::default() })
}

fn roll(writer: &mut SegmentWriter, offset: i64, max_timestamp: i64, now: i64) -> Option<RollReason> {
    let incoming = Incoming { bytes: 70, max_timestamp, last_offset: Offset(offset) };
    writer.should_roll(&incoming, now).expect("a decision")
}

#[test]
fn an_empty_append_never_rolls() {
    for dir in segment_dirs() {
        let mut writer = hourly(&dir, 0);
        append(&mut writer, &range(0, 0));
        let nothing = Incoming { bytes: 0, max_timestamp: -1, last_offset: Offset(1) };
        assert_eq!(writer.should_roll(&nothing, HOUR * 9).expect("a decision"), None);
    }
}

#[test]
fn jitter_shortens_the_time_until_a_roll() {
    for dir in segment_dirs() {
        let jitter = 700_000;
        let mut writer = hourly(&dir, jitter);
        append(&mut writer, &range(0, 0));
        assert_eq!(roll(&mut writer, 1, -1, HOUR - 1_200_000), None);
        assert_eq!(roll(&mut writer, 1, -1, HOUR - jitter), None);
        assert_eq!(roll(&mut writer, 1, -1, HOUR - jitter + 1), Some(RollReason::Time));
    }
}

#[test]
fn a_batch_that_fits_exactly_does_not_roll_and_the_next_does() {
    for dir in segment_dirs() {
        let size = range(0, 0).len() as u64;
        let batches = 7;
        let config = SegmentConfig { segment_bytes_max: (size * batches) as u32, ..SegmentConfig::default() };
        let mut writer = dir.create(0, &config);
        for offset in 0..batches as i64 {
            let incoming = Incoming { bytes: size, max_timestamp: -1, last_offset: Offset(offset) };
            assert_eq!(writer.should_roll(&incoming, 0).expect("a decision"), None, "{offset}");
            append(&mut writer, &range(offset, offset));
        }

        let one_more = Incoming { bytes: size, max_timestamp: -1, last_offset: Offset(7) };
        assert_eq!(writer.should_roll(&one_more, 0).expect("a decision"), Some(RollReason::Size));
    }
}

#[test]
fn sealing_trims_a_preallocated_segment_and_its_indexes() {
    for dir in segment_dirs() {
        let config =
            SegmentConfig { segment_bytes_max: 1 << 16, preallocate: true, ..SegmentConfig::default() };
        let mut writer = dir.create(0, &config);
        append(&mut writer, &timed(0));
        let size = writer.size();
        let path = writer.segment().path(SegmentFileKind::Log);
        assert_eq!(dir.file(&path).len(), 1 << 16);

        let sealed = writer.seal().expect("sealed");
        assert_eq!(dir.file(&path).len() as u64, size);
        assert_eq!(dir.file(sealed.path(SegmentFileKind::OffsetIndex)).len(), 0);
        assert_eq!(dir.file(sealed.path(SegmentFileKind::TimeIndex)).len(), TimeIndexEntry::BYTES);
    }
}
