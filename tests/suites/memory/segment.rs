//! Appending to a segment allocates nothing per batch, and reading from it a fixed amount.

use std::path::Path;
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::internals::{BatchFacts, SegmentConfig, SegmentWriter};
use redrive::io::FileSystem;
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;
use redrive::{FetchLimits, Isolation};
use redrive_tests::harness::log::{every_batch, lead, on_disk, range};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};

use crate::peak_of;

/// 64 batches of one record each, all of the same size.
struct ReusedBatches {
    bytes: Vec<u8>,
    facts: Vec<BatchFacts>,
}

impl ReusedBatches {
    fn new() -> Self {
        let batch = |offset| BatchSpec::single(offset, b"key".to_vec(), Some(vec![7; 100])).encode();
        let batches: Vec<_> = (0..64).map(batch).collect();
        let facts =
            batches.iter().map(|bytes| BatchFacts::of(&BatchFrame::new(bytes).expect("a batch"))).collect();
        Self { bytes: batches.concat(), facts }
    }

    /// Appends all batches `times` times. It restamps their offsets in place, so that the test allocates nothing.
    fn append_to(&mut self, writer: &mut SegmentWriter, times: usize) {
        let batch_bytes = self.bytes.len() / self.facts.len();
        for _ in 0..times {
            let first_offset = (writer.size() / batch_bytes as u64) as i64;
            for (number, facts) in self.facts.iter_mut().enumerate() {
                let offset = Offset(first_offset + number as i64);
                facts.base_offset = offset;
                facts.last_offset = offset;
                // A batch starts with its base offset, which the CRC does not cover.
                self.bytes[number * batch_bytes..][..8].copy_from_slice(&offset.0.to_be_bytes());
            }
            writer.append(&self.bytes, &self.facts).expect("an append");
        }
    }
}

fn create_segment(dir: &Path, index_interval_bytes: u32) -> SegmentWriter {
    let config = SegmentConfig { index_interval_bytes, ..SegmentConfig::default() };
    SegmentWriter::create(Arc::new(FileSystem), dir, Offset(0), config, 0).expect("created")
}

#[test]
fn appends_allocate_only_index_entries() {
    if ran_in_child() {
        return;
    }

    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = create_segment(dir.path(), u32::MAX);
    let mut batches = ReusedBatches::new();
    // Take the least of four runs, because the test harness may allocate during one.
    let least = (0..4).map(|_| peak_of(|| batches.append_to(&mut writer, 50)).1).min();
    assert_eq!(least, Some(0), "without index entries");

    // Index entries take 8 bytes (offset) and 16 bytes (time), in blocks that double.
    let mut writer = create_segment(dir.path(), 4096);
    batches.append_to(&mut writer, 10);
    let ((), peak) = peak_of(|| batches.append_to(&mut writer, 100));
    let entries = writer.segment().offset_index().expect("an index").len();
    assert!(entries > 200 && peak <= entries * 2 * 24, "{peak} bytes for {entries} entries");
}

#[test]
fn reads_allocate_a_fixed_amount() {
    if ran_in_child() {
        return;
    }

    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = create_segment(dir.path(), 4096);
    ReusedBatches::new().append_to(&mut writer, 110);

    let segment = writer.segment();
    assert!(segment.find(Offset(100)).expect("a search").is_some());
    let ((), peak) = peak_of(|| {
        for offset in 0..6000 {
            let read = segment.read(Offset(offset), 1 << 20, Some(segment.size()), true).expect("a read");
            assert!(!read.expect("a batch").bytes.is_empty());
        }
    });
    assert!(peak <= 256, "{peak} bytes for reads of a mebibyte each");
    assert!(segment.path(SegmentFileKind::Log).exists());
}

#[test]
fn only_the_first_fetch_of_a_thread_creates_a_decompressor() {
    if ran_in_child() {
        return;
    }

    let dir = on_disk();
    let log = dir.open(&every_batch());
    let peaks = [0, 1].map(|offset| {
        let records = vec![RecordSpec::new(0, b"key".to_vec(), Some(vec![0; 20_000]))];
        lead(&log, &BatchSpec { codec: Codec::Zstd, records, ..range(0, 0) });
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let fetched = log.fetch(Offset(offset), &FetchLimits::default(), Isolation::ReadCommitted);
        let fetched = fetched.expect("a fetch");
        peak_of(|| assert!(fetched.records().has_next().expect("a readable batch"))).1
    });

    // Only the decompressor's buffer counts here, because zstd allocates its context itself.
    assert!(peaks[0] > 10_000 && peaks[1] < 1000, "{peaks:?}");
}
