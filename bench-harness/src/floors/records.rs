//! The *floor* for `read_committed`: the plainest loop that checks and reads each record, as a baseline for the engine.
//! Only [`PlainReader`] can decompress, with zstd, or skip aborted batches.

use std::hint::black_box;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use redrive::io::{FileSystem, Storage};

use super::checksum::Checksum;
use super::cursor::Cursor;
use crate::error::{BenchError, Outcome};

const MAGIC: i8 = 2;
/// Bits of a batch's attributes.
const CODEC_BITS: i16 = 0x07;
const ZSTD: i16 = 4;
const CONTROL_BIT: i16 = 0x20;
/// The most bytes that the records of a compressed batch may have.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 20;
const CORRUPT: &str = "a batch is corrupt or of another format";

/// The result of one pass over some segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FloorPass {
    /// The time of the pass. Like the engine's time, it includes mapping the files but not unmapping them.
    pub(crate) seconds: f64,
    /// The records, without markers.
    pub(crate) records: u64,
}

/// A record inside a mapped segment. A null key or value is empty.
pub(super) struct RecordView<'a> {
    offset: i64,
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// Lends each record to a consumer, which reads one byte of the value.
pub(crate) fn borrowed_records(segments: &[PathBuf]) -> Outcome<FloorPass> {
    visit_records(segments, consume)
}

/// Like [`borrowed_records`], but also takes and releases a reference count for each record. A record that may outlive
/// its iterator needs such a count to keep its segment mapped.
pub(crate) fn counted_records(segments: &[PathBuf]) -> Outcome<FloorPass> {
    let owner = Arc::new(());
    visit_records(
        segments,
        #[inline(always)]
        |record| {
            let _held = black_box(Arc::clone(&owner));
            consume(record)
        },
    )
}

#[inline(always)]
fn consume(RecordView { offset, key, value }: RecordView<'_>) -> Option<()> {
    black_box((offset, key.len(), value.get(value.len() / 2).copied()));
    Some(())
}

/// Maps each segment and passes its records to `visit`, which returns `None` for a record that it cannot decode.
pub(super) fn visit_records(
    segments: &[PathBuf],
    mut visit: impl FnMut(RecordView<'_>) -> Option<()>,
) -> Outcome<FloorPass> {
    let started = Instant::now();
    let mut mappings = Vec::new();
    let mut records = 0;
    for path in segments {
        let mapping =
            FileSystem.open(path).and_then(|file| file.map()).map_err(BenchError::io("map", path))?;
        let walked = Checksum::with(
            #[inline(always)]
            |checksum| walk_segment(&mapping, checksum, &mut visit),
        );
        records += walked
            .ok_or_else(|| format!("{} is corrupt, compressed or of another format", path.display()))?;
        mappings.push(mapping);
    }
    Ok(FloorPass { seconds: started.elapsed().as_secs_f64(), records })
}

/// Returns the number of records, or `None` at the first failed check.
#[inline(always)]
fn walk_segment(
    segment: &[u8],
    checksum: Checksum,
    visit: &mut impl FnMut(RecordView<'_>) -> Option<()>,
) -> Option<u64> {
    let mut segment = Cursor(segment);
    let mut next_offset = 0;
    let mut records = 0;
    while !segment.0.is_empty() {
        let batch = BatchView::next(&mut segment, checksum)?;
        if batch.base_offset < next_offset || batch.attributes & CODEC_BITS != 0 {
            return None;
        }
        next_offset = batch.next_offset;
        if batch.attributes & CONTROL_BIT != 0 {
            continue;
        }

        let mut rest = Cursor(batch.records);
        for _ in 0..batch.count {
            visit(parse_record(rest.sized_bytes()?, batch.base_offset)?)?;
            records += 1;
        }
    }
    Some(records)
}

/// A batch whose CRC is valid.
struct BatchView<'a> {
    base_offset: i64,
    next_offset: i64,
    attributes: i16,
    producer_id: i64,
    count: i32,
    records: &'a [u8],
}

impl<'a> BatchView<'a> {
    #[inline(always)]
    fn next(segment: &mut Cursor<'a>, checksum: Checksum) -> Option<Self> {
        let base_offset = segment.i64()?;
        let len = segment.i32()?;
        let mut batch = Cursor(segment.bytes(len.try_into().ok()?)?);

        // The CRC covers all that follows it.
        let _leader_epoch = batch.i32()?;
        let magic = batch.i8()?;
        let crc = batch.i32()?.cast_unsigned();
        if magic != MAGIC || checksum.of(batch.0) != crc {
            return None;
        }

        let attributes = batch.i16()?;
        let next_offset = base_offset.checked_add(i64::from(batch.i32()?) + 1)?;
        let _timestamps = batch.bytes(16)?;
        let producer_id = batch.i64()?;
        let _epoch_and_sequence = batch.bytes(6)?;
        let count = batch.i32()?;
        Some(Self { base_offset, next_offset, attributes, producer_id, count, records: batch.0 })
    }
}

/// Divides bytes into batches by their lengths, and checks nothing.
pub(crate) fn batches(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Cursor(bytes);
    std::iter::from_fn(move || {
        // The length follows the base offset, and counts neither.
        let len = Cursor(rest.0.get(8..)?).i32()?;
        rest.bytes(12 + usize::try_from(len).ok()?)
    })
}

/// Checks the CRC of each batch.
pub(crate) fn check_batches(bytes: &[u8]) -> Outcome {
    let mut rest = Cursor(bytes);
    Checksum::with(
        #[inline(always)]
        |checksum| {
            while !rest.0.is_empty() {
                BatchView::next(&mut rest, checksum).ok_or(CORRUPT)?;
            }
            Ok(())
        },
    )
}

/// Reads records, with one zstd context and one buffer for all batches.
pub(crate) struct PlainReader {
    zstd: zstd::bulk::Decompressor<'static>,
    buffer: Vec<u8>,
}

impl PlainReader {
    pub(crate) fn new() -> Outcome<Self> {
        Ok(Self {
            zstd: zstd::bulk::Decompressor::new()?,
            buffer: Vec::with_capacity(DECOMPRESSED_BYTES_MAX),
        })
    }

    /// Checks each batch, and passes the offset, key and value of each record to `visit`. It skips markers, and the
    /// batches whose base offset and producer id `is_wanted` rejects.
    #[inline]
    pub(crate) fn read(
        &mut self,
        bytes: &[u8],
        mut is_wanted: impl FnMut((i64, i64)) -> bool,
        mut visit: impl FnMut(i64, &[u8], &[u8]),
    ) -> Outcome {
        let mut rest = Cursor(bytes);
        let read = Checksum::with(
            #[inline(always)]
            |checksum| {
                while !rest.0.is_empty() {
                    let batch = BatchView::next(&mut rest, checksum)?;
                    if batch.attributes & CONTROL_BIT != 0
                        || !is_wanted((batch.base_offset, batch.producer_id))
                    {
                        continue;
                    }

                    let mut records = Cursor(self.decompress(&batch)?);
                    for _ in 0..batch.count {
                        let record = parse_record(records.sized_bytes()?, batch.base_offset)?;
                        visit(record.offset, record.key, record.value);
                    }
                }
                Some(())
            },
        );
        Ok(read.ok_or(CORRUPT)?)
    }

    #[inline(always)]
    fn decompress<'a>(&'a mut self, batch: &BatchView<'a>) -> Option<&'a [u8]> {
        match batch.attributes & CODEC_BITS {
            0 => Some(batch.records),
            ZSTD => {
                self.zstd.decompress_to_buffer(batch.records, &mut self.buffer).ok()?;
                Some(&self.buffer)
            }
            _ => None,
        }
    }
}

/// Parses a record without headers.
#[inline(always)]
fn parse_record(bytes: &[u8], base_offset: i64) -> Option<RecordView<'_>> {
    let mut record = Cursor(bytes);
    let _attributes = record.i8()?;
    let _timestamp_delta = black_box(record.varint()?);
    let offset = base_offset.wrapping_add(record.varint()?);
    let key = record.sized_bytes()?;
    let value = record.sized_bytes()?;

    // All that may remain is the number of headers, which must be 0.
    (record.0 == [0]).then_some(RecordView { offset, key, value })
}

#[cfg(test)]
mod tests {
    use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord};
    use redrive::types::{Offset, ProducerId};

    use super::*;

    /// A transaction of two records at offsets 5 and 6, and its marker.
    fn transaction() -> Vec<u8> {
        let mut data = BatchBuilder::new(Offset(5));
        data.producer(ProducerId(1), 0, 0).transactional();
        for (key, value) in [(&b"a"[..], &[1; 200][..]), (b"bc", &[2; 3])] {
            data.push(&NewRecord { timestamp: 9, key: Some(key), value: Some(value), headers: &[] })
                .expect("a record");
        }

        let mut marker = BatchBuilder::new(Offset(7));
        let commit = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
        marker
            .producer(ProducerId(1), 0, -1)
            .transactional()
            .control()
            .push_marker(9, commit)
            .expect("a marker");
        [data.build().expect("a batch"), marker.build().expect("a batch")].concat()
    }

    fn walk(segment: &[u8]) -> Option<Vec<(i64, Vec<u8>, usize)>> {
        let mut seen = Vec::new();
        let mut visit = |record: RecordView<'_>| {
            seen.push((record.offset, record.key.to_vec(), record.value.len()));
            Some(())
        };
        Checksum::with(|checksum| walk_segment(segment, checksum, &mut visit))?;
        Some(seen)
    }

    #[test]
    fn a_walk_gives_each_record_and_skips_markers() {
        assert_eq!(walk(&transaction()), Some(vec![(5, b"a".to_vec(), 200), (6, b"bc".to_vec(), 3)]));
    }

    #[test]
    fn a_flipped_bit_a_torn_tail_and_falling_offsets_are_refused() {
        let intact = transaction();
        let mut flipped = intact.clone();
        flipped[100] ^= 1;
        for segment in [&flipped[..], &intact[..intact.len() - 1], &intact.repeat(2)] {
            assert_eq!(walk(segment), None);
        }
    }
}
