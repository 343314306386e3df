//! The transaction index file of one segment.

use std::sync::Arc;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::internals::index::AbortedTransaction;
use redrive::internals::{BatchFacts, Segment, SegmentConfig, SegmentFileState, SegmentWriter};
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::log::{Fixture, NOW, places};

use super::support::{OVERLAPPING_ABORTS, all_batches, index_file, index_files};
use crate::support::Abort;

fn entry(abort: &Abort) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: ProducerId(abort.producer),
        first_offset: Offset(abort.first),
        last_offset: Offset(abort.marker),
        last_stable_offset: Offset(abort.stable),
    }
}

/// Creates a segment without a log.
fn new_segment(dir: &Fixture) -> SegmentWriter {
    // This creates the directory.
    dir.put("partition.metadata", b"");
    let config = SegmentConfig { index_interval_bytes: 0, ..SegmentConfig::default() };
    SegmentWriter::create(Arc::clone(&dir.storage), &dir.directory, Offset(0), config, NOW)
        .expect("a segment")
}

fn open_segment(dir: &Fixture) -> Arc<Segment> {
    let storage = Arc::clone(&dir.storage);
    Arc::new(Segment::open(storage, &dir.directory, Offset(0), SegmentFileState::Live).expect("a segment"))
}

fn entries(segment: &Segment) -> Vec<AbortedTransaction> {
    segment.aborted_transactions().expect("entries").collect()
}

#[test]
fn an_entry_whose_marker_offset_does_not_increase_is_rejected() {
    let marker = 10;
    for dir in places() {
        let mut writer = new_segment(&dir);
        writer
            .append_aborted(&[entry(&Abort { producer: 0, first: 0, marker, stable: marker + 1 })])
            .expect("an entry");

        for marker in [10, 5] {
            let refused =
                writer.append_aborted(&[entry(&Abort { producer: 1, first: 0, marker, stable: marker + 1 })]);
            assert!(matches!(refused, Err(Error::Index { .. })), "{marker}: {refused:?}");
        }
        assert_eq!(entries(writer.segment()).len(), 1);
    }
}

#[test]
fn a_reopened_index_accepts_further_entries() {
    let before = Abort { producer: 1, first: 0, marker: 10, stable: 11 };
    let after = Abort { producer: 1, first: 11, marker: 12, stable: 13 };
    for dir in places() {
        let mut writer = new_segment(&dir);
        writer.append_aborted(&[entry(&before)]).expect("an entry");
        writer.close().expect("closed");

        let mut writer =
            SegmentWriter::resume(open_segment(&dir), SegmentConfig::default(), NOW).expect("a segment");
        writer.append_aborted(&[entry(&after)]).expect("an entry");
        let expected = [entry(&before), entry(&after)];
        assert_eq!(entries(writer.segment()), expected);

        writer.close().expect("closed");
        assert_eq!(dir.file(format!("{:020}.txnindex", 0)), index_file(&[before, after]));
        assert_eq!(entries(&open_segment(&dir)), expected);
    }
}

#[test]
fn a_missing_or_empty_index_has_no_entries() {
    for dir in places() {
        new_segment(&dir).close().expect("closed");
        let name = format!("{:020}.txnindex", 0);
        assert!(!dir.names().contains(&name));
        assert!(entries(&open_segment(&dir)).is_empty());

        dir.put(&name, b"");
        assert!(entries(&open_segment(&dir)).is_empty());

        dir.put(&name, &index_file(&[Abort { producer: 1, first: 0, marker: 1, stable: 2 }]));
        assert!(!entries(&open_segment(&dir)).is_empty());
    }
}

#[test]
fn truncating_a_segment_removes_the_entries_of_truncated_markers() {
    for (target, count) in [(51, 4), (50, 3), (0, 0)] {
        for dir in places() {
            let mut writer = new_segment(&dir);
            for batch in all_batches("n 0..59") {
                let bytes = batch.encode();
                let facts = BatchFacts::of(&BatchFrame::new(&bytes).expect("a batch"));
                writer.append(&bytes, &[facts]).expect("an append");
            }
            for abort in &OVERLAPPING_ABORTS {
                writer.append_aborted(&[entry(abort)]).expect("an entry");
            }

            writer.truncate_to(Offset(target), NOW).expect("truncated");
            let left = &OVERLAPPING_ABORTS[..count];
            assert_eq!(entries(writer.segment()), left.iter().map(entry).collect::<Vec<_>>());
            assert_eq!(index_files(&dir), index_file(left));
        }
    }
}

#[test]
fn two_iterators_over_one_index_are_independent() {
    let all = OVERLAPPING_ABORTS.map(|abort| entry(&abort));
    for dir in places() {
        let mut writer = new_segment(&dir);
        for entry in &all {
            writer.append_aborted(&[*entry]).expect("an entry");
        }
        let segment = writer.close().expect("closed");

        for segment in [segment, open_segment(&dir)] {
            let mut slow = segment.aborted_transactions().expect("entries");
            for expected in all {
                let fast = segment.aborted_transactions().expect("entries");
                assert_eq!(fast.collect::<Vec<_>>(), all);
                assert_eq!(slow.next(), Some(expected));
            }
            assert_eq!(slow.next(), None);
        }
    }
}
