//! A record that a table returns. It refers to its batch, so reading its key or value copies nothing.

use std::sync::Arc;

use super::batches::ReadBatch;
use crate::format::batch::{BatchFrame, RecordSpan, Records};
use crate::format::types::Offset;
use crate::read_committed::ConsumedRecord;
use crate::sys::io::Region;

/// The latest record of a key. It shares its batch, mapped or decompressed, and may outlive its snapshot.
#[derive(Clone, Debug)]
pub struct TableRecord {
    batch: Arc<ReadBatch>,
    span: RecordSpan,
}

impl TableRecord {
    pub(super) fn new((batch, span): (&Arc<ReadBatch>, RecordSpan)) -> Self {
        Self { batch: Arc::clone(batch), span }
    }

    /// The key, without a copy.
    pub fn key(&self) -> Region {
        self.bytes().slice(self.span.key_at..self.span.key_at + self.span.key_len)
    }

    /// The value, without a copy. A tombstone's value is empty.
    pub fn value(&self) -> Region {
        self.bytes().slice(self.span.value_at..self.span.value_at + self.span.value_len)
    }

    /// Whether it deletes its key.
    pub fn is_tombstone(&self) -> bool {
        !self.span.has_value
    }

    /// Its offset.
    pub fn offset(&self) -> Offset {
        self.batch.offset_of(&self.span)
    }

    /// Its size in bytes, decompressed.
    pub fn size(&self) -> usize {
        self.span.end - self.span.start
    }

    /// The whole record, with its timestamp, its headers and the header of its batch.
    pub fn consumed(&self) -> ConsumedRecord<'_> {
        let batch = self.batch.frame();
        let record = Records::first_of(Some(&batch), &self.batch.records[self.span.start..]);
        ConsumedRecord { record: record.expect("a record with a span is well-formed"), batch }
    }

    /// The bytes that its key, value and headers are in.
    pub(crate) fn bytes(&self) -> &Region {
        &self.batch.records
    }

    pub(crate) fn frame(&self) -> BatchFrame<'_> {
        self.batch.frame()
    }

    pub(crate) fn span(&self) -> &RecordSpan {
        &self.span
    }
}
