//! Appending to a segment, renaming it and closing it.

use redrive::internals::{BatchFacts, SegmentAppendError, SegmentConfig, SegmentFileState, SegmentWriter};
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;
use redrive_tests::logs::BatchSpec;

use super::support::{SegmentDir, append, facts, new_segments, range, segment_dirs, timed};

#[test]
fn an_offset_outside_the_relative_offset_range_is_rejected() {
    for dir in segment_dirs() {
        for (base, last) in
            [(0, 2_147_483_648), (0, -2_147_483_648), (1, 0), (100, 10), (2_147_483_648, 4_294_967_296)]
        {
            let mut writer = dir.create(base, &SegmentConfig::default());
            let bytes = range(0, 0);
            let last_offset = Offset(last);
            let facts = BatchFacts {
                size: bytes.len() as u32,
                base_offset: last_offset,
                last_offset,
                max_timestamp: -1,
            };

            let refused = writer.append(&bytes, &[facts]);
            assert!(
                matches!(refused, Err(SegmentAppendError::OffsetOverflow(_))),
                "{base}, {last}: {refused:?}"
            );
            assert_eq!(writer.size(), 0);
            assert!(dir.file(writer.segment().path(SegmentFileKind::Log)).is_empty());
        }
    }
}

#[test]
fn the_next_offset_follows_the_last_batch() {
    for (_dir, mut writer) in new_segments(40, &SegmentConfig::default()) {
        assert_eq!(writer.segment().next_offset().expect("an offset").0, 40);
        append(&mut writer, &range(50, 52));
        assert_eq!(writer.segment().next_offset().expect("an offset").0, 53);
    }
}

#[test]
fn closing_trims_a_preallocated_file() {
    for (dir, bytes) in segment_dirs().into_iter().zip([1 << 20, 536_870_912]) {
        let config =
            SegmentConfig { segment_bytes_max: bytes, preallocate: true, ..SegmentConfig::default() };
        let mut writer = dir.create(0, &config);
        (0..4).for_each(|offset| append(&mut writer, &timed(offset)));
        let path = writer.segment().path(SegmentFileKind::Log);
        let len = |dir: &SegmentDir| dir.storage.open(&path).and_then(|file| file.size()).expect("a length");
        assert_eq!(len(&dir), u64::from(bytes));

        let before = writer.segment().bytes().expect("bytes");
        let end = writer.size();
        drop(writer.close().expect("closed"));
        assert_eq!(len(&dir), end);

        let segment = dir.open(0);
        assert_eq!(segment.size(), end);
        assert_eq!(segment.bytes().expect("bytes"), before);
        let writer = SegmentWriter::resume(segment, config.clone(), 0).expect("resumed");
        assert_eq!(writer.size(), end);
    }
}

#[test]
fn batches_are_appended_until_an_offset_overflows() {
    for dir in segment_dirs() {
        let batches: Vec<_> = [0, 500, 2_147_483_652]
            .into_iter()
            .map(|offset| {
                let value = vec![7; if offset == 500 { 1 << 20 } else { 10 }];
                BatchSpec::single(offset, b"k".to_vec(), Some(value)).encode()
            })
            .collect();

        let mut writer = dir.create(0, &SegmentConfig::default());
        let taken = batches.iter().take_while(|bytes| writer.append(bytes, &facts(bytes)).is_ok()).count();
        assert_eq!(taken, 2);
        assert_eq!(writer.size() as usize, batches[..taken].concat().len());

        let mut later = dir.create(2_147_483_647, &SegmentConfig::default());
        append(&mut later, &batches[taken]);
    }
}

#[test]
fn index_files_created_after_a_rename_get_the_new_suffix() {
    for (dir, writer) in new_segments(7, &SegmentConfig::default()) {
        assert_eq!(dir.names(), ["00000000000000000007.log"]);

        writer.segment().rename(SegmentFileState::Cleaned).expect("renamed");
        assert_eq!(dir.names(), ["00000000000000000007.log.cleaned"]);

        writer.segment().flush().expect("flushed");
        assert_eq!(
            dir.names(),
            [
                "00000000000000000007.index.cleaned",
                "00000000000000000007.log.cleaned",
                "00000000000000000007.timeindex.cleaned",
            ]
        );
    }
}
