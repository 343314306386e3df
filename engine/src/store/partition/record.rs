//! `Record`, which readers get, and the buffer in which an iterator decodes records ahead. A record shares its bytes
//! with its mapped segment, or has a copy if its batch is compressed.

use std::collections::VecDeque;
use std::fmt;

use crate::format::batch::{BatchFrame, RecordSpan, Records};
use crate::read_committed::RecordSink;
use crate::sys::io::Region;
use crate::sys::machine::counted::{CloneSource, Counted};
use crate::sys::threshold::Threshold;

/// A committed record. It refers to the mapped segment without copying, unless its batch is compressed, and stays
/// valid after compaction, retention and closing.
#[derive(Clone)]
pub struct Record {
    /// The bytes that `fields` refers to. The region has a count of its own, because raising that is inlined, whereas
    /// cloning a region is an indirect call.
    bytes: Counted<Region>,
    fields: Fields,
}

/// A record without its bytes.
#[derive(Clone, Copy, Debug)]
struct Fields {
    offset: i64,
    timestamp: i64,
    key: Field,
    value: Field,
    /// The position of the whole record, whose headers are decoded on demand.
    start: u32,
    /// Whether the positions refer to a copy of the record, because its batch is compressed.
    is_copy: bool,
}

/// The position and length of a key or value. 32 bits are enough, because a segment or batch has less than 2 GiB.
#[derive(Clone, Copy, Debug)]
struct Field {
    start: u32,
    /// Negative for null.
    len: i32,
}

impl Field {
    const NULL: Self = Self { start: 0, len: -1 };
}

impl Record {
    /// The offset in its partition.
    #[inline]
    pub fn offset(&self) -> i64 {
        self.fields.offset
    }

    /// The Unix time in ms.
    #[inline]
    pub fn timestamp(&self) -> i64 {
        self.fields.timestamp
    }

    /// The key, unless it is null.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.field(self.fields.key)
    }

    /// The value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&[u8]> {
        self.field(self.fields.value)
    }

    /// The names and values of the headers.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let record = Records::first_of(None, &self.bytes[self.fields.start as usize..]);
        debug_assert!(record.is_ok(), "a record with a span is well-formed");
        record.into_iter().flat_map(|record| record.headers()).map(|header| (header.key, header.value))
    }

    /// The record at `span` in the `records` of a batch.
    pub(crate) fn new(frame: &BatchFrame<'_>, records: &Region, span: &RecordSpan) -> Self {
        let fields = Fields::new(frame, records, span, records.as_ptr().addr());
        let bytes =
            if fields.is_copy { copy(&records[span.start..span.end]) } else { Counted::new(records.clone()) };
        Self { bytes, fields }
    }

    #[inline]
    fn field(&self, field: Field) -> Option<&[u8]> {
        let len = usize::try_from(field.len).ok()?;
        let start = field.start as usize;
        Some(&self.bytes[start..start + len])
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("offset", &self.fields.offset)
            .field("key", &self.key().map(String::from_utf8_lossy))
            .field("value", &self.value().map(String::from_utf8_lossy))
            .finish_non_exhaustive()
    }
}

/// Copies a record, so that keeping it does not keep its whole decompressed batch.
#[inline(never)]
fn copy(record: &[u8]) -> Counted<Region> {
    Counted::new(Region::from(record.to_vec()))
}

impl Fields {
    /// `records` are the batch's record bytes, after any decompression, and `span` locates one record in them.
    /// `region_address` is the memory address of the region that an uncompressed record will share.
    #[inline(always)]
    fn new(frame: &BatchFrame<'_>, records: &[u8], span: &RecordSpan, region_address: usize) -> Self {
        let is_copy = frame.needs_decompression();
        // `start` is the record's position in the bytes that it will refer to. A copy has only this record.
        let start = if is_copy { 0 } else { records.as_ptr().addr() - region_address + span.start };
        // The span's positions are relative to `records`, so convert them.
        let field =
            |at: usize, len: usize| Field { start: (start + at - span.start) as u32, len: len as i32 };
        Self {
            offset: frame.base_offset().0.wrapping_add(span.offset_delta.into()),
            timestamp: span.timestamp(frame, records),
            key: if span.has_key { field(span.key_at, span.key_len) } else { Field::NULL },
            value: if span.has_value { field(span.value_at, span.value_len) } else { Field::NULL },
            start: start as u32,
            is_copy,
        }
    }
}

/// The records that an iterator has decoded ahead, all from one segment.
#[derive(Debug, Default)]
pub(crate) struct DecodedRecords {
    /// The decoded records, without references to their bytes. A record gets its reference only when it is taken,
    /// because the atomic increment would stall the decoding loop.
    records: Vec<Fields>,
    /// The bytes of the records that were copied out of compressed batches.
    copies: VecDeque<Counted<Region>>,
    /// The index of the next record.
    next: usize,
    /// The bytes of the segment, which its records share.
    segment: Option<CloneSource<Region>>,
    /// The memory address of the segment's bytes.
    segment_address: usize,
}

impl DecodedRecords {
    /// The most records that are decoded in one loop. They and their bytes usually fit in the L1 cache.
    pub(crate) const READ_AHEAD_MAX: Threshold<usize> = Threshold::new(48, &[1, 3]);

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.next == self.records.len()
    }

    /// The offsets of the records that are left.
    pub(crate) fn offsets(&self) -> impl DoubleEndedIterator<Item = i64> + ExactSizeIterator {
        self.records[self.next..].iter().map(|record| record.offset)
    }

    /// Takes the next record. If none is left, the segment is released.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Record> {
        let Some(&fields) = self.records.get(self.next) else {
            self.segment = None;
            return None;
        };
        self.next += 1;
        let bytes = if fields.is_copy {
            self.copies.pop_front()
        } else {
            self.segment.as_mut().map(CloneSource::next_clone)
        };
        Some(Record { bytes: bytes.expect("a record has a copy or a segment"), fields })
    }
}

impl RecordSink for DecodedRecords {
    fn set_segment(&mut self, bytes: &Region) {
        assert!(self.is_empty(), "the records of the previous read-ahead have been taken");
        self.records.clear();
        self.next = 0;
        let is_same_segment =
            self.segment.as_ref().is_some_and(|segment| std::ptr::eq::<[u8]>(&**segment.value(), &**bytes));
        if !is_same_segment {
            self.segment = Some(CloneSource::new(bytes.clone()));
            self.segment_address = bytes.as_ptr().addr();
        }
    }

    #[inline(always)]
    fn push(&mut self, frame: &BatchFrame<'_>, records: &[u8], span: &RecordSpan) {
        if frame.needs_decompression() {
            self.copies.push_back(copy(&records[span.start..span.end]));
        }
        self.records.push(Fields::new(frame, records, span, self.segment_address));
    }

    fn take_back(&mut self, count: usize) {
        let copies = self.records.drain(self.records.len() - count..).filter(|fields| fields.is_copy).count();
        self.copies.truncate(self.copies.len() - copies);
    }
}
