//! A record that owns its bytes, or shares them with its segment.

use std::fmt;
use std::sync::Arc;

use crate::batch::{self, Headers};
use crate::io::Region;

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
    headers: Field,
    header_count: i32,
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
        let encoded = self.field(self.headers).unwrap_or_default();
        Headers::from_encoded(encoded, self.header_count).map(|header| (header.key, header.value))
    }

    /// Refers to a record that is in `bytes`.
    #[inline]
    pub(crate) fn shared(record: &batch::Record<'_>, bytes: &Arc<Region>) -> Self {
        let locate = |field: &[u8]| {
            let start = field.as_ptr().addr() - bytes.as_ptr().addr();
            debug_assert!(start + field.len() <= bytes.len());
            Field { start: start as u32, len: field.len() as i32 }
        };
        let (headers, header_count) = record.headers().into_encoded();
        Self {
            offset: record.offset.0,
            timestamp: record.timestamp,
            key: record.key.map_or(Field::NULL, locate),
            value: record.value.map_or(Field::NULL, locate),
            headers: locate(headers),
            header_count,
            bytes: Arc::clone(bytes),
        }
    }

    /// Copies a record, so that keeping it does not keep its whole decompressed batch.
    pub(crate) fn copied(record: &batch::Record<'_>) -> Self {
        let (headers, header_count) = record.headers().into_encoded();
        let len = record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len) + headers.len();
        let mut bytes = Vec::with_capacity(len);
        let mut copy = |field: &[u8]| {
            let start = bytes.len();
            bytes.extend_from_slice(field);
            Field { start: start as u32, len: field.len() as i32 }
        };
        Self {
            offset: record.offset.0,
            timestamp: record.timestamp,
            key: record.key.map_or(Field::NULL, &mut copy),
            value: record.value.map_or(Field::NULL, &mut copy),
            headers: copy(headers),
            header_count,
            bytes: Arc::new(Region::from(bytes)),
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
