//! Fixtures, batch builders and accessors for tests of a single segment.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use redrive::batch::{BatchFrame, Limits};
use redrive::internals::{BatchFacts, Segment, SegmentConfig, SegmentFileState, SegmentRead, SegmentWriter};
use redrive::io::Storage;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, places};
use redrive_tests::logs::{BatchSpec, RecordSpec};

// The values of a read's `at_least_one`.
pub(crate) const AT_LEAST_ONE: bool = true;
pub(crate) const WITHIN_LIMIT: bool = false;

pub(crate) const DIRECTORY: &str = "/log/data-0";

/// A directory for segments.
pub(crate) struct SegmentDir(Fixture);

impl Deref for SegmentDir {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.0
    }
}

/// One directory in memory and one on the file system.
pub(crate) fn segment_dirs() -> [SegmentDir; 2] {
    places().map(SegmentDir::new)
}

impl SegmentDir {
    /// Creates the fixture's directory.
    pub(crate) fn new(fixture: Fixture) -> Self {
        fixture.storage.create_dir(&fixture.directory).expect("a directory");
        Self(fixture)
    }

    /// Uses the [`DIRECTORY`] of a storage that has it.
    pub(crate) fn on(storage: Arc<dyn Storage>) -> Self {
        Self(Fixture::on(storage, DIRECTORY))
    }

    pub(crate) fn create(&self, base: i64, config: &SegmentConfig) -> SegmentWriter {
        let storage = Arc::clone(&self.storage);
        SegmentWriter::create(storage, &self.directory, Offset(base), config.clone(), 0)
            .expect("a new segment")
    }

    pub(crate) fn open(&self, base: i64) -> Arc<Segment> {
        let storage = Arc::clone(&self.storage);
        let segment = Segment::open(storage, &self.directory, Offset(base), SegmentFileState::Live);
        Arc::new(segment.expect("a segment that is there"))
    }

    pub(crate) fn overwrite(&self, path: &Path, position: u64, bytes: &[u8]) {
        let file = self.storage.open_writable(path).expect("a file");
        file.write_at(position, bytes).expect("written");
    }
}

/// An empty segment in each of the [`segment_dirs`].
pub(crate) fn new_segments(base: i64, config: &SegmentConfig) -> [(SegmentDir, SegmentWriter); 2] {
    segment_dirs().map(|dir| {
        let writer = dir.create(base, config);
        (dir, writer)
    })
}

/// A batch of records at these offsets and times.
pub(crate) fn batch_of(records: &[(i64, i64)]) -> Vec<u8> {
    let (base_offset, base_timestamp) = records[0];
    let spec = records.iter().map(|(offset, timestamp)| RecordSpec {
        timestamp_delta: timestamp - base_timestamp,
        ..RecordSpec::new((offset - base_offset) as i32, b"key".to_vec(), Some(b"value".to_vec()))
    });
    BatchSpec { base_offset, base_timestamp, records: spec.collect(), ..BatchSpec::default() }.encode()
}

/// A batch of a record at each offset of a range, inclusive, at time −1.
pub(crate) fn range(first: i64, last: i64) -> Vec<u8> {
    batch_of(&(first..=last).map(|offset| (offset, -1)).collect::<Vec<_>>())
}

/// A record whose time is ten times its offset.
pub(crate) fn timed(offset: i64) -> Vec<u8> {
    batch_of(&[(offset, offset * 10)])
}

/// Splits a segment into its whole batches.
pub(crate) fn frames(mut bytes: &[u8]) -> Vec<BatchFrame<'_>> {
    let mut frames = Vec::new();
    while let Ok((frame, rest)) = BatchFrame::parse(bytes) {
        frames.push(frame);
        bytes = rest;
    }
    frames
}

pub(crate) fn facts(bytes: &[u8]) -> Vec<BatchFacts> {
    frames(bytes).iter().map(BatchFacts::of).collect()
}

pub(crate) fn append(writer: &mut SegmentWriter, bytes: &[u8]) {
    writer.append(bytes, &facts(bytes)).expect("an append");
}

pub(crate) fn read(segment: &Segment, offset: i64) -> Option<SegmentRead> {
    segment.read(Offset(offset), 300, Some(segment.size()), WITHIN_LIMIT).expect("a read")
}

/// The base offset of the first batch that a read returns.
pub(crate) fn first(segment: &Segment, offset: i64) -> Option<i64> {
    let found = read(segment, offset)?;
    let base = found.bytes.first_chunk::<8>().map(|bytes| i64::from_be_bytes(*bytes));
    assert_eq!(base, Some(found.offset.0), "the bytes begin with the batch");
    base
}

pub(crate) fn offset_entries(segment: &Segment) -> Vec<i64> {
    segment.offset_index().expect("an index").entries().map(|entry| entry.offset.0).collect()
}

/// The timestamp and the offset of each entry of the time index.
pub(crate) fn time_entries(segment: &Segment) -> Vec<Vec<i64>> {
    let index = segment.time_index().expect("an index");
    index.entries().map(|entry| vec![entry.timestamp, entry.offset.0]).collect()
}

/// A configuration with this index interval.
pub(crate) fn interval(bytes: u32) -> SegmentConfig {
    SegmentConfig { index_interval_bytes: bytes, ..SegmentConfig::default() }
}

pub(crate) fn find_time(segment: &Segment, timestamp: i64) -> Option<i64> {
    let found = segment.find_by_timestamp(timestamp, segment.base_offset(), &Limits::default());
    found.expect("a search").map(|record| record.offset.0)
}
