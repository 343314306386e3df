//! The offset index and the time index.

use redrive::internals::index::{OffsetIndex, OffsetIndexEntry, TimeIndexEntry};
use redrive::internals::{
    IndexRefusal, LiveOffsetIndex, LiveTimeIndex, SegmentAppendError, SegmentConfig, SegmentWriter,
};
use redrive::types::Offset;

use super::support::{
    append, batch_of, facts, interval, new_segments, offset_entries, range, time_entries, timed,
};

fn offset_entry(offset: i64, position: i32) -> OffsetIndexEntry {
    OffsetIndexEntry { offset: Offset(offset), position }
}

#[test]
fn a_full_index_rejects_entries_and_its_segment_rejects_batches() {
    let index = LiveOffsetIndex::new(Offset(0), 30);
    assert_eq!(index.capacity(), 3, "rounded down to whole entries");
    for entry in 1..=3 {
        assert!(!index.is_full());
        index.append(offset_entry(entry, entry as i32)).expect("an entry");
    }
    assert!(index.is_full());
    assert_eq!(index.append(offset_entry(4, 4)), Err(IndexRefusal::Full { entries: 3 }));
    assert_eq!(index.len(), 3);

    // A segment refuses the batches before they are written.
    let config = SegmentConfig { index_bytes_max: 30, ..interval(0) };
    for (_dir, mut writer) in new_segments(0, &config) {
        let bytes: Vec<u8> = (0..9).flat_map(timed).collect();
        let refused = writer.append(&bytes, &facts(&bytes));
        assert!(matches!(refused, Err(SegmentAppendError::Index(IndexRefusal::Full { .. }))), "{refused:?}");
        assert_eq!(writer.size(), 0);
    }
}

#[test]
fn an_offset_index_rejects_an_offset_that_does_not_increase() {
    let index = LiveOffsetIndex::new(Offset(40), 1000);
    index.append(offset_entry(51, 0)).expect("an entry");
    let refusal = IndexRefusal::OffsetBack { last: Offset(51), offset: Offset(50) };
    assert_eq!(index.append(offset_entry(50, 1)), Err(refusal));
    assert!(matches!(index.append(offset_entry(51, 1)), Err(IndexRefusal::OffsetBack { .. })));
    assert_eq!(index.len(), 1);
}

#[test]
fn batches_that_an_index_would_refuse_are_not_written() {
    for (_dir, mut writer) in new_segments(0, &interval(0)) {
        let bytes = [range(5, 5), range(6, 6), range(4, 4)].concat();
        let refused = writer.append(&bytes, &facts(&bytes));
        assert!(
            matches!(refused, Err(SegmentAppendError::Index(IndexRefusal::OffsetBack { .. }))),
            "{refused:?}"
        );
        assert_eq!(writer.size(), 0);

        append(&mut writer, &bytes[..2 * range(5, 5).len()]);
        let again = writer.append(&range(6, 6), &facts(&range(6, 6)));
        assert!(
            matches!(again, Err(SegmentAppendError::Index(IndexRefusal::OffsetBack { .. }))),
            "{again:?}"
        );

        let undescribed = writer.append(&range(7, 7), &[]);
        assert!(
            matches!(undescribed, Err(SegmentAppendError::Facts { described: 0, .. })),
            "{undescribed:?}"
        );
        assert_eq!(writer.size() as usize, 2 * range(5, 5).len());
    }
}

#[test]
fn the_first_batch_after_a_truncation_or_reopen_is_not_indexed() {
    let entries = |writer: &SegmentWriter| offset_entries(writer.segment());
    for (_dir, mut writer) in new_segments(0, &interval(0)) {
        (0..4).for_each(|offset| append(&mut writer, &range(offset, offset)));
        assert_eq!(entries(&writer), [1, 2, 3]);

        writer.truncate_to(Offset(2), 0).expect("a truncation");
        (2..4).for_each(|offset| append(&mut writer, &range(offset, offset)));
        assert_eq!(entries(&writer), [1, 3]);

        let segment = writer.close().expect("closed");
        let mut writer = SegmentWriter::resume(segment, interval(0), 0).expect("resumed");
        (4..6).for_each(|offset| append(&mut writer, &range(offset, offset)));
        assert_eq!(entries(&writer), [1, 3, 5]);
    }
}

#[test]
fn the_upper_bound_is_the_first_entry_at_or_after_the_end_of_a_read() {
    let base = 1000;
    let index = LiveOffsetIndex::new(Offset(base), 1000);
    for (offset, position) in (base..).zip([0, 10, 23, 37]) {
        index.append(offset_entry(offset, position)).expect("an entry");
    }

    // Each row has a read's position and size, and the offset of the entry that bounds it.
    for (position, bytes, expected) in [
        (0, 5, Some(1001)),
        (0, 10, Some(1001)),
        (0, 22, Some(1002)),
        (0, 23, Some(1002)),
        (10, 24, Some(1003)),
        (37, 1, None),
        (0, 200, None),
    ] {
        let found = index.upper_bound(position, bytes);
        assert_eq!(found.map(|offset| offset.0), expected, "{position} + {bytes}");
    }
}

#[test]
fn a_truncated_offset_index_keeps_earlier_entries_and_accepts_new_ones() {
    let mut index = LiveOffsetIndex::new(Offset(0), 1000);
    (1..=9).for_each(|entry| index.append(offset_entry(entry, entry as i32)).expect("an entry"));
    for (target, last) in [(12, 9), (9, 8), (5, 4)] {
        index = index.truncated(Offset(target), 1000);
        assert_eq!(index.last_offset().0, last);
        assert_eq!(index.len() as i64, last);
    }

    index.append(offset_entry(5, 5)).expect("an entry");
    assert_eq!(index.last_offset(), Offset(5));
}

#[test]
fn an_entry_at_the_base_offset_passes_the_check() {
    let index = LiveOffsetIndex::new(Offset(100), 1000);
    index.append(offset_entry(100, 0)).expect("an entry");
    let mut file = Vec::new();
    index.entries().for_each(|entry| entry.encode(Offset(100), &mut file).expect("in reach"));
    assert_eq!(OffsetIndex::new(Offset(100), &file).check(), Ok(()));
}

#[test]
fn a_time_index_lookup_finds_the_last_entry_at_or_before_the_timestamp() {
    let base = Offset(45);
    let index = LiveTimeIndex::new(base, 1000);
    for (timestamp, offset) in [(10, 55), (20, 65), (30, 75), (40, 85)] {
        index.append(TimeIndexEntry { timestamp, offset: Offset(offset) }).expect("an entry");
    }
    for (target, timestamp, offset) in [(9, -1, 45), (25, 20, 65), (30, 30, 75)] {
        let found = index.lookup(target);
        assert_eq!(found.timestamp, timestamp);
        assert_eq!(found.offset.0, offset);
    }
}

#[test]
fn the_last_time_index_slot_is_reserved_for_the_closing_entry() {
    let index = LiveTimeIndex::new(Offset(0), 30 * TimeIndexEntry::BYTES);
    let entry = |number: i64| TimeIndexEntry { timestamp: number, offset: Offset(number) };
    let entries = 29;
    (0..entries).for_each(|number| index.append(entry(number)).expect("an entry"));
    assert!(index.is_full());
    assert_eq!(index.append(entry(entries)), Err(IndexRefusal::Full { entries: entries as usize }));

    index.append_closing(entry(entries)).expect("the closing entry");
    assert_eq!(index.len(), index.capacity());
    assert_eq!(index.last_entry(), entry(entries));
}

#[test]
fn a_closing_entry_with_a_lower_offset_or_timestamp_is_rejected() {
    let index = LiveTimeIndex::new(Offset(0), 1000);
    index.append(TimeIndexEntry { timestamp: 10, offset: Offset(5) }).expect("an entry");

    let back = index.append_closing(TimeIndexEntry { timestamp: 11, offset: Offset(4) });
    assert_eq!(back, Err(IndexRefusal::OffsetBack { last: Offset(5), offset: Offset(4) }));
    let earlier = index.append_closing(TimeIndexEntry { timestamp: 9, offset: Offset(6) });
    assert_eq!(earlier, Err(IndexRefusal::TimestampBack { last: 10, timestamp: 9 }));

    assert_eq!(index.append(TimeIndexEntry { timestamp: 10, offset: Offset(9) }), Ok(()));
    assert_eq!(index.len(), 1, "no entry without a later time");
}

#[test]
fn each_batch_of_an_append_is_indexed() {
    for (_dir, mut writer) in new_segments(0, &interval(1)) {
        let batch = |offset| batch_of(&[(offset, offset)]);
        append(&mut writer, &[batch(0), batch(1)].concat());
        append(&mut writer, &batch(2));
        assert_eq!(offset_entries(writer.segment()), [1, 2]);
        assert_eq!(time_entries(writer.segment()), [[1, 1], [2, 2]]);
    }
}

#[test]
fn the_time_index_records_only_increasing_timestamps() {
    for (_dir, mut writer) in new_segments(0, &interval(1)) {
        let batches = [1, 0, 2]
            .into_iter()
            .enumerate()
            .flat_map(|(offset, timestamp)| batch_of(&[(offset as i64, timestamp)]));
        append(&mut writer, &batches.collect::<Vec<_>>());
        assert_eq!(time_entries(writer.segment()), [[1, 0], [2, 2]]);
    }
}
