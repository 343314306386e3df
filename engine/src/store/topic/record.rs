//! A record that owns its bytes, or shares them with its segment.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use crate::batch::{BatchFrame, RecordSpan, Records};
use crate::io::Region;
use crate::producer_state::RecordSink;
use crate::threshold::Threshold;

/// A committed record. It refers to the mapped segment without copying, unless its batch is compressed, and stays
/// valid after compaction, retention and closing.
#[derive(Clone)]
pub struct Record {
    offset: i64,
    timestamp: i64,
    /// Cloning an `Arc` is inlined, and cloning a region is an indirect call.
    bytes: Arc<Region>,
    key: Field,
    value: Field,
    /// The position of the whole record, whose headers are decoded on demand.
    start: usize,
}

/// A range of a record's bytes. They are part of one segment or batch, so they have less than 2 GiB.
#[derive(Clone, Copy)]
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
        self.offset
    }

    /// The Unix time in ms.
    #[inline]
    pub fn timestamp(&self) -> i64 {
        self.timestamp
    }

    /// The key, unless it is null.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.field(self.key)
    }

    /// The value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&[u8]> {
        self.field(self.value)
    }

    /// The names and values of the headers.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let record = Records::first_of(None, &self.bytes[self.start..]);
        debug_assert!(record.is_ok(), "a record with a span is well-formed");
        record.into_iter().flat_map(|record| record.headers()).map(|header| (header.key, header.value))
    }

    /// The record at `span` in the `records` of a batch. Unless that is compressed, they are a part of `shared`.
    #[inline(always)]
    pub(crate) fn new(
        frame: &BatchFrame<'_>,
        records: &[u8],
        span: &RecordSpan,
        shared: &Arc<Region>,
    ) -> Self {
        let bytes;
        let start;
        if frame.is_packed() {
            bytes = copy(&records[span.start..span.end]);
            start = 0;
        } else {
            bytes = Arc::clone(shared);
            start = records.as_ptr().addr() - shared.as_ptr().addr() + span.start;
        }
        debug_assert!(start + span.end - span.start <= bytes.len());
        let field =
            |at: usize, len: usize| Field { start: (start + at - span.start) as u32, len: len as i32 };
        Self {
            offset: frame.base_offset().0.wrapping_add(span.offset_delta.into()),
            timestamp: span.timestamp(frame, records),
            key: if span.has_key { field(span.key_at, span.key_len) } else { Field::NULL },
            value: if span.has_value { field(span.value_at, span.value_len) } else { Field::NULL },
            start,
            bytes,
        }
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
            .field("offset", &self.offset)
            .field("key", &self.key().map(String::from_utf8_lossy))
            .field("value", &self.value().map(String::from_utf8_lossy))
            .finish_non_exhaustive()
    }
}

/// Copies a record, so that keeping it does not keep its whole decompressed batch.
#[inline(never)]
fn copy(record: &[u8]) -> Arc<Region> {
    Arc::new(Region::from(record.to_vec()))
}

/// The records that an iterator has decoded ahead.
#[derive(Debug, Default)]
pub(crate) struct DecodedRecords {
    pub(crate) queue: VecDeque<Record>,
    /// The bytes of the segment that is being read, which its records share.
    segment: Option<Arc<Region>>,
}

impl DecodedRecords {
    /// The most records that are decoded in one loop. They fit in the L1 cache.
    pub(crate) const RUN_MAX: Threshold<usize> = Threshold::new(64, &[1, 3]);

    /// Stops pinning the segment.
    pub(crate) fn release(&mut self) {
        self.segment = None;
    }
}

impl RecordSink for DecodedRecords {
    fn set_segment(&mut self, bytes: &Region) {
        if !self.segment.as_ref().is_some_and(|segment| std::ptr::eq::<[u8]>(&***segment, &**bytes)) {
            self.segment = Some(Arc::new(bytes.clone()));
        }
    }

    #[inline(always)]
    fn push(&mut self, frame: &BatchFrame<'_>, records: &[u8], span: &RecordSpan) {
        let segment = self.segment.as_ref().expect("the segment is set before its records");
        self.queue.push_back(Record::new(frame, records, span, segment));
    }
}
