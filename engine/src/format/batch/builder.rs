//! Encodes a record batch of any shape, one record at a time (Kafka's MemoryRecordsBuilder and DefaultRecord).
//!
//! The hot paths have specialised encoders with the same output: `coordinator.rs` and `marker.rs`.

use super::layout;
use super::varint::{read_varint, read_varlong, write_varint, write_varlong};
use super::{
    CRC_START, Compression, CompressionError, Compressor, EndTransactionMarker, HEADER_LEN, LOG_OVERHEAD,
};
use crate::format::types::{Offset, ProducerId};
use crate::sys::machine::crc::crc32c;

/// A record to be written. It borrows its key, value and headers.
#[derive(Clone, Debug, Default)]
pub struct NewRecord<'a> {
    /// Unix time in ms, or −1 for none. A [`Store`](crate::Store) and
    /// [`Log::append_batch`](crate::log::Log::append_batch) replace the default, 0, with the current time.
    /// [`BatchBuilder::build`] encodes it as it is.
    pub timestamp: i64,
    /// `None` is a null key.
    pub key: Option<&'a [u8]>,
    /// `None` is a tombstone.
    pub value: Option<&'a [u8]>,
    /// Header names and values, in this order.
    pub headers: &'a [(&'a [u8], Option<&'a [u8]>)],
}

/// An error from building a batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The codec is not in this build, or failed.
    #[error(transparent)]
    Compression(#[from] CompressionError),
    /// The offset does not increase, or is more than 2^31 − 1 above the base offset.
    #[error("offset {offset} cannot follow offset {previous} in a batch with base offset {base}")]
    Offset {
        /// The record's offset.
        offset: Offset,
        /// The last offset so far.
        previous: Offset,
        /// The base offset of the batch.
        base: Offset,
    },
    /// The delete horizon was set after the first record.
    #[error("a delete horizon must be set before the first record")]
    LateDeleteHorizon,
    /// The batch or one of its fields exceeds the 31-bit length limit.
    #[error("a batch cannot hold {0} bytes")]
    TooLarge(usize),
}

/// Builds a magic 2 batch.
///
/// The base timestamp is the first record's, or the delete horizon if one is set. Without records, the result is a
/// header-only batch like those that compaction leaves.
///
/// ```
/// use redrive::batch::{BatchBuilder, BatchFrame, Decompressor, Limits, NewRecord};
/// use redrive::types::Offset;
///
/// let mut builder = BatchBuilder::new(Offset(7));
/// builder.push(&NewRecord { timestamp: 1000, key: Some(b"k"), value: None, headers: &[] })?;
/// let bytes = builder.build()?;
///
/// let (frame, _rest) = BatchFrame::parse(&bytes)?;
/// let mut decompressor = Decompressor::new();
/// let record = frame.verify()?.records(&mut decompressor, &Limits::default())?.next().unwrap()?;
/// assert_eq!((record.offset, record.key, record.value), (Offset(7), Some(&b"k"[..]), None));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    base_offset: i64,
    leader_epoch: i32,
    /// The transactional and control bits. `build` adds the other attributes.
    attributes: i16,
    compression: Compression,
    compression_level: Option<i32>,
    producer_id: i64,
    producer_epoch: i16,
    base_sequence: i32,
    delete_horizon: Option<i64>,
    append_time: Option<i64>,
    max_timestamp: Option<i64>,
    last_offset: Option<i64>,
    /// The first record's timestamp, or −1 while there is no record.
    first_timestamp: i64,
    /// The timestamp that the records' timestamp deltas are relative to. The first record fixes it. If a delete horizon
    /// is set later, the header would get a different base timestamp, so `build` fails.
    delta_base: Option<i64>,
    /// Whether a record has the default timestamp.
    has_untimed_record: bool,
    records_count: i32,
    /// The next record's offset.
    next_offset: i64,
    /// The encoded records, before compression.
    records: Vec<u8>,
    /// Scratch space for one record, whose length must be known before the record is appended.
    body: Vec<u8>,
}

impl BatchBuilder {
    /// A batch that begins at `base_offset`: no producer, no compression, leader epoch −1.
    pub fn new(base_offset: Offset) -> Self {
        Self {
            base_offset: base_offset.0,
            leader_epoch: -1,
            attributes: 0,
            compression: Compression::None,
            compression_level: None,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            delete_horizon: None,
            append_time: None,
            max_timestamp: None,
            last_offset: None,
            first_timestamp: -1,
            delta_base: None,
            has_untimed_record: false,
            records_count: 0,
            next_offset: base_offset.0,
            records: Vec::new(),
            body: Vec::new(),
        }
    }

    /// Sets the partition leader epoch.
    pub fn leader_epoch(&mut self, epoch: i32) -> &mut Self {
        self.leader_epoch = epoch;
        self
    }

    /// Compresses the records when the batch is built.
    pub fn compression(&mut self, compression: Compression) -> &mut Self {
        self.compression = compression;
        self
    }

    /// Sets the level at which the records are compressed, as in [`Compression::compress_at`].
    pub fn compression_level(&mut self, level: Option<i32>) -> &mut Self {
        self.compression_level = level;
        self
    }

    /// Sets producer id, epoch and the sequence number of the first record (−1 for markers).
    pub fn producer(&mut self, id: ProducerId, epoch: i16, base_sequence: i32) -> &mut Self {
        self.producer_id = id.0;
        self.producer_epoch = epoch;
        self.base_sequence = base_sequence;
        self
    }

    /// Marks the batch as part of a transaction.
    pub fn transactional(&mut self) -> &mut Self {
        self.attributes |= layout::TRANSACTIONAL;
        self
    }

    /// Marks the batch as a control batch.
    pub fn control(&mut self) -> &mut Self {
        self.attributes |= layout::CONTROL;
        self
    }

    /// Stores the delete horizon (Unix time in ms) in place of the base timestamp (KIP-534). Call this before adding
    /// records.
    pub fn delete_horizon(&mut self, horizon_ms: i64) -> &mut Self {
        self.delete_horizon = Some(horizon_ms);
        self
    }

    /// Uses LogAppendTime: every record has the timestamp `time_ms`.
    pub fn log_append_time(&mut self, time_ms: i64) -> &mut Self {
        self.append_time = Some(time_ms);
        self
    }

    /// Sets the max timestamp, for example to preserve the timestamp of a batch that compaction has emptied.
    pub fn max_timestamp(&mut self, time_ms: i64) -> &mut Self {
        self.max_timestamp = Some(time_ms);
        self
    }

    /// Sets the last offset, which compaction preserves when it deletes the last record.
    pub fn last_offset(&mut self, offset: Offset) -> &mut Self {
        self.last_offset = Some(offset.0);
        self
    }

    /// Adds a record at the next offset.
    ///
    /// # Errors
    /// [`BuildError`]: too many offsets or bytes for one batch.
    pub fn push(&mut self, record: &NewRecord<'_>) -> Result<&mut Self, BuildError> {
        self.push_at(Offset(self.next_offset), record)
    }

    /// Adds a record at an offset above all previous ones.
    ///
    /// # Errors
    /// [`BuildError`] if the offset is out of order or range, or the batch would be too large.
    pub fn push_at(&mut self, offset: Offset, record: &NewRecord<'_>) -> Result<&mut Self, BuildError> {
        let is_in_order = offset.0 >= self.next_offset && offset.0 < i64::MAX;
        let delta = offset.0.checked_sub(self.base_offset).and_then(|delta| i32::try_from(delta).ok());
        let offset_delta = match delta {
            Some(delta) if is_in_order => delta,
            _ => return Err(self.offset_error(offset)),
        };

        let body = self.begin_record(record.timestamp);
        write_varint(offset_delta, body);
        write_bytes(record.key, body)?;
        write_bytes(record.value, body)?;
        write_varint(length_field(record.headers.len())?, body);
        for &(name, value) in record.headers {
            write_bytes(Some(name), body)?;
            write_bytes(value, body)?;
        }
        self.end_record(record.timestamp)?;
        self.next_offset = offset.0 + 1;
        Ok(self)
    }

    /// Starts the body of a record. The caller adds the fields after its timestamp.
    #[inline]
    fn begin_record(&mut self, timestamp: i64) -> &mut Vec<u8> {
        if self.records_count == 0 {
            self.first_timestamp = timestamp;
        }
        let base_timestamp = self.base_timestamp();
        let delta_base = *self.delta_base.get_or_insert(base_timestamp);

        self.body.clear();
        // The record's attributes are unused.
        self.body.push(0);
        write_varlong(timestamp.wrapping_sub(delta_base), &mut self.body);
        &mut self.body
    }

    /// Adds that body to the records.
    #[inline]
    fn end_record(&mut self, timestamp: i64) -> Result<(), BuildError> {
        let body = &self.body;
        let body_len = length_field(body.len())?;
        // Check that the batch can hold the record before appending it. Ten bytes are enough for any varint, such as
        // the record's length.
        length_field(HEADER_LEN + self.records.len() + 10 + body.len())?;
        write_varint(body_len, &mut self.records);
        self.records.extend_from_slice(body);

        self.records_count += 1;
        self.has_untimed_record |= timestamp == 0;
        if self.append_time.is_none() {
            self.max_timestamp = Some(self.max_timestamp.map_or(timestamp, |max| max.max(timestamp)));
        }
        Ok(())
    }

    /// Adds an end-of-transaction marker; the batch must be transactional and a control batch to be read as one.
    ///
    /// # Errors
    /// As [`push`](Self::push).
    pub fn push_marker(
        &mut self,
        timestamp: i64,
        marker: EndTransactionMarker,
    ) -> Result<&mut Self, BuildError> {
        // The key is version 0 and the control type (0 = ABORT, 1 = COMMIT), each an i16. The value is version 0 and
        // the coordinator epoch.
        let key = [0, 0, 0, u8::from(marker.committed)];
        let [e0, e1, e2, e3] = marker.coordinator_epoch.to_be_bytes();
        let value = [0, 0, e0, e1, e2, e3];
        self.push(&NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] })
    }

    /// The finished batch.
    ///
    /// # Errors
    /// [`BuildError`]: compression failed, or the batch is too large.
    pub fn build(&self) -> Result<Vec<u8>, BuildError> {
        let mut out = Vec::with_capacity(HEADER_LEN + self.records.len());
        self.encode(&mut out, |out| {
            self.compression.compress_at(self.compression_level, &self.records, out)
        })?;
        Ok(out)
    }

    /// Like [`build`](Self::build), but each record with the default timestamp gets `now_ms`.
    pub(crate) fn build_at(&self, now_ms: i64) -> Result<Vec<u8>, BuildError> {
        const ENCODED: &str = "the builder has encoded its records";
        let Some(delta_base) = self.delta_base.filter(|_| self.has_untimed_record) else {
            return self.build();
        };

        // Another timestamp can change a record's length, so the records are encoded again.
        let records = Vec::with_capacity(self.records.len());
        let mut timed = Self { delta_base: None, records_count: 0, records, body: Vec::new(), ..*self };
        let mut rest = &self.records[..];
        while let Some(len) = read_varint(&mut rest) {
            let body = rest.split_off(..len as usize).expect(ENCODED);
            let (_attributes, mut fields) = body.split_first().expect(ENCODED);
            let timestamp = match delta_base.wrapping_add(read_varlong(&mut fields).expect(ENCODED)) {
                0 => now_ms,
                own => own,
            };
            timed.begin_record(timestamp).extend_from_slice(fields);
            timed.end_record(timestamp)?;
        }
        timed.build()
    }

    /// Like [`build`](Self::build), for many batches in a row. It appends the batch to `out`.
    pub(crate) fn build_into(
        &self,
        compressor: &mut Compressor,
        out: &mut Vec<u8>,
    ) -> Result<(), BuildError> {
        self.encode(out, |out| {
            compressor.compress(self.compression, self.compression_level, &self.records, out)
        })
    }

    /// The records added so far.
    pub(crate) fn records_count(&self) -> usize {
        self.records_count as usize
    }

    /// Starts another batch, as [`new`](Self::new) does, and keeps the buffers.
    pub(crate) fn restart(&mut self, base_offset: Offset) {
        let mut records = std::mem::take(&mut self.records);
        records.clear();
        *self = Self { records, body: std::mem::take(&mut self.body), ..Self::new(base_offset) };
    }

    /// Appends the header to `out`, and lets `add_records` append the records in their stored form.
    fn encode(
        &self,
        out: &mut Vec<u8>,
        add_records: impl FnOnce(&mut Vec<u8>) -> Result<(), CompressionError>,
    ) -> Result<(), BuildError> {
        let base_timestamp = self.base_timestamp();
        if self.delta_base.is_some_and(|delta_base| delta_base != base_timestamp) {
            return Err(BuildError::LateDeleteHorizon);
        }

        let mut attributes = self.attributes | i16::from(self.compression.id());
        if self.append_time.is_some() {
            attributes |= layout::LOG_APPEND_TIME;
        }
        if self.delete_horizon.is_some() {
            attributes |= layout::DELETE_HORIZON;
        }

        let last_offset =
            self.last_offset.unwrap_or(self.next_offset.saturating_sub(1)).max(self.base_offset);
        let last_offset_delta = i32::try_from(last_offset.saturating_sub(self.base_offset))
            .map_err(|_| self.offset_error(Offset(last_offset)))?;

        let start = out.len();
        out.extend_from_slice(&self.base_offset.to_be_bytes());
        out.extend_from_slice(&0i32.to_be_bytes()); // length, below
        out.extend_from_slice(&self.leader_epoch.to_be_bytes());
        out.push(2); // magic
        out.extend_from_slice(&0u32.to_be_bytes()); // CRC, below
        out.extend_from_slice(&attributes.to_be_bytes());
        out.extend_from_slice(&last_offset_delta.to_be_bytes());
        out.extend_from_slice(&base_timestamp.to_be_bytes());
        out.extend_from_slice(&self.append_time.or(self.max_timestamp).unwrap_or(-1).to_be_bytes());
        out.extend_from_slice(&self.producer_id.to_be_bytes());
        out.extend_from_slice(&self.producer_epoch.to_be_bytes());
        out.extend_from_slice(&self.base_sequence.to_be_bytes());
        out.extend_from_slice(&self.records_count.to_be_bytes());
        debug_assert_eq!(out.len() - start, HEADER_LEN);

        if self.records_count > 0 {
            add_records(out)?;
        }

        let batch = &mut out[start..];
        let length = length_field(batch.len() - LOG_OVERHEAD)?;
        batch[layout::LENGTH].copy_from_slice(&length.to_be_bytes());
        let crc = crc32c(&batch[CRC_START..]);
        batch[layout::CRC].copy_from_slice(&crc.to_be_bytes());
        Ok(())
    }

    /// The value of the header's base timestamp field.
    #[inline]
    fn base_timestamp(&self) -> i64 {
        self.delete_horizon.unwrap_or(self.first_timestamp)
    }

    fn offset_error(&self, offset: Offset) -> BuildError {
        let previous = Offset(self.next_offset.saturating_sub(1));
        BuildError::Offset { offset, previous, base: Offset(self.base_offset) }
    }
}

/// Converts a size to the signed 32 bits of a length field.
fn length_field(bytes: usize) -> Result<i32, BuildError> {
    i32::try_from(bytes).map_err(|_| BuildError::TooLarge(bytes))
}

/// Appends a field with its length, which is −1 for null.
fn write_bytes(bytes: Option<&[u8]>, out: &mut Vec<u8>) -> Result<(), BuildError> {
    match bytes {
        None => write_varint(-1, out),
        Some(bytes) => {
            write_varint(length_field(bytes.len())?, out);
            out.extend_from_slice(bytes);
        }
    }
    Ok(())
}
