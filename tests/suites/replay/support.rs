//! Builders of small transaction logs, names for the layout of a batch, and the comparison with the reference model.

use std::fs::File;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redrive::replay::{CpuPath, ReplayedPartition};
use redrive_tests::harness::replay as harness;
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};
use redrive_tests::naive::NaiveMap;

// The fields of a batch's header, by byte position.
pub(crate) const BASE_OFFSET: Range<usize> = 0..8;
/// The number of bytes after this field.
pub(crate) const LENGTH: Range<usize> = 8..12;
pub(crate) const MAGIC: usize = 16;
pub(crate) const CRC: Range<usize> = 17..21;
pub(crate) const LAST_OFFSET_DELTA: Range<usize> = 23..27;
/// The size of a batch's header. Tests also use it as a chunk size that is smaller than any batch with records.
pub(crate) const HEADER_BYTES: usize = 61;

// How much of a log the reference model must be able to read.
pub(crate) const WHOLE_LOG: bool = false;
pub(crate) const READABLE_PREFIX: bool = true;

/// Bytes that are too few for a batch, as an interrupted append leaves them.
pub(crate) const TORN_TAIL: [u8; 30] = [7; 30];

/// A batch with one record of this id, whose producer id is its offset.
pub(crate) fn batch(offset: i64, id: &str) -> Vec<u8> {
    let value = TransactionValue { producer_id: offset, ..TransactionValue::default() };
    BatchSpec::single(offset, encode_key(0, id.as_bytes()), Some(value.encode())).encode()
}

pub(crate) fn segment(base_offset: i64, batches: &[Vec<u8>]) -> SegmentFile {
    SegmentFile { base_offset, bytes: batches.concat() }
}

/// A first segment with a [`batch`] for each of these numbers. The id of number 7 is `id-7`.
pub(crate) fn segment_of(ids: impl Iterator<Item = i64>) -> SegmentFile {
    segment(0, &Vec::from_iter(ids.zip(0..).map(|(id, offset)| batch(offset, &format!("id-{id}")))))
}

/// The content of an offset checkpoint file with this offset for the first partition.
pub(crate) fn offset_checkpoint(offset: i64) -> String {
    format!("0\n1\n__transaction_state 0 {offset}\n")
}

/// The byte positions at which the batches of a segment start, according to their length fields.
pub(crate) fn batch_starts(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let start = next;
        let length = &bytes.get(start..start + LENGTH.end)?[LENGTH];
        next += LENGTH.end + u32::from_be_bytes(length.try_into().expect("4 bytes")) as usize;
        Some(start)
    })
}

/// Changes a file as a failing disk would, without a new modification time.
pub(crate) fn overwrite(path: &Path, position: usize, bytes: &[u8]) {
    let file = File::options().write(true).open(path).expect("a segment");
    let modified = file.metadata().and_then(|metadata| metadata.modified()).expect("a time");
    file.write_all_at(bytes, position as u64).expect("a write");
    file.set_modified(modified).expect("a time");
}

pub(crate) fn threads(count: usize) -> NonZero<usize> {
    NonZero::new(count).expect("at least one thread")
}

/// The paths that this CPU supports.
pub(crate) fn cpu_paths() -> impl Iterator<Item = CpuPath> {
    CpuPath::ALL.into_iter().filter(|cpu| *cpu != CpuPath::Auto && cpu.is_supported())
}

/// Asserts that a partition was loaded, with the entries and counts of the reference model.
#[track_caller]
pub(crate) fn assert_equals_reference(outcome: &ReplayedPartition, reference: &NaiveMap, what: &str) {
    let (map, stats) = outcome.result.as_ref().unwrap_or_else(|error| panic!("{what}: {error}"));
    harness::assert_same_entries(&harness::entries(map), &reference.entries, what);
    harness::assert_same_counts(stats, reference, what);
}
