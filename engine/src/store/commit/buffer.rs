//! The records of a transaction, encoded in place as the batches that the logs will store.
//!
//! Everything that a log could reject is checked here, when a record is added.

use std::ops::Range;
use std::sync::Arc;

use bytes::BufMut;

use crate::batch::varint::{varint_len, write_varint, write_varlong};
use crate::batch::{CRC_START, Compression, HEADER_LEN, LOG_OVERHEAD, NewRecord, Records, TimestampType};
use crate::coordinator::{PartitionSet, ProducerIdAndEpoch};
use crate::log::validate::{AppendRejection, RecordRejection, RejectedRecord};
use crate::log::{AppendError, LogConfig};
use crate::machine::crc::crc32c;
use crate::store::error::{Result, StoreError};
use crate::store::topic::partition::Partition;

/// The maximum encoded size of a record's attributes, deltas and lengths.
const RECORD_OVERHEAD: usize = 36;
/// The maximum encoded size of a header's two lengths.
const HEADER_OVERHEAD: usize = 10;
const TRANSACTIONAL: i16 = 0x10;

/// The offsets of each batch that was appended.
pub(crate) type Placed = Vec<(Partition, Range<i64>)>;

/// The records for one partition.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) partition: Partition,
    /// The settings when the first record was added.
    config: Arc<LogConfig>,
    pub(crate) batches: Vec<Batch>,
}

#[derive(Debug)]
pub(crate) struct Batch {
    /// Space for the header, then the records.
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    /// `None` until the topic's codec was applied.
    codec: Option<Compression>,
}

/// Where a record is in a [`Write`] that is not sealed yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLocation {
    batch: u32,
    /// The batch limit fits in 31 bits.
    byte: u32,
}

/// A record that a transaction reads back.
pub(crate) struct BufferedRecord<'a> {
    pub(crate) partition: i32,
    pub(crate) timestamp: i64,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    size: usize,
}

/// An upper bound for the encoded size of a record.
#[inline]
pub(crate) fn size_bound(record: &NewRecord<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers = record.headers.iter().map(|(name, value)| HEADER_OVERHEAD + name.len() + len(*value));
    RECORD_OVERHEAD + len(record.key) + len(record.value) + headers.sum::<usize>()
}

pub(crate) fn partition_set(writes: &[Write]) -> PartitionSet {
    writes
        .iter()
        .map(|write| write.partition.topic_partition())
        .map(|name| (&name.topic, name.partition))
        .collect()
}

impl Write {
    pub(crate) fn new(partition: Partition) -> Self {
        Self { config: partition.0.config.load_full(), partition, batches: Vec::new() }
    }

    /// Fails for a record that no batch can hold.
    pub(crate) fn check_size(&self, record: &NewRecord<'_>) -> Result<()> {
        let bytes = HEADER_LEN + size_bound(record);
        let limit = self.config.batch_bytes_max();
        if bytes > limit {
            let partition = self.partition.topic_partition().clone();
            let property = "max.message.bytes and segment.bytes";
            return Err(StoreError::TooLarge { partition, bytes, limit, property });
        }
        Ok(())
    }

    /// Adds a record whose size was checked, or changes nothing. A timestamp of 0 or less means now. The buffer grows by at most `spare` bytes,
    /// or a sixteenth, more than it needs.
    pub(crate) fn push(
        &mut self,
        record: &NewRecord<'_>,
        now_ms: i64,
        spare: usize,
    ) -> Result<RecordLocation> {
        let size = size_bound(record);
        let limit = self.config.batch_bytes_max();
        let has_timestamp = record.timestamp > 0;
        let now_ms = if has_timestamp { now_ms } else { self.partition.0.clock.at(now_ms) };
        let timestamp = if has_timestamp { record.timestamp } else { now_ms.max(0) };
        self.check(record.key.is_some(), timestamp, now_ms).map_err(AppendError::from)?;
        if self.batches.last().is_none_or(|last| last.bytes.len() + size > limit) {
            // Only if it frees much: glibc reuses a large block only if the freed ones were as large as the request.
            if let Some(Batch { bytes, .. }) = self.batches.last_mut() {
                bytes.shrink_to(bytes.len() + bytes.len() / 16);
            }
            let mut bytes = Vec::with_capacity(HEADER_LEN + size);
            bytes.resize(HEADER_LEN, 0);
            self.batches.push(Batch {
                bytes,
                count: 0,
                base_timestamp: timestamp,
                max_timestamp: timestamp,
                codec: None,
            });
        }
        let index = self.batches.len() - 1;
        let batch = &mut self.batches[index];
        let len = batch.bytes.len();
        if len + size > batch.bytes.capacity() {
            batch.bytes.reserve_exact((size + spare.clamp(len / 16, 3 * len)).min(limit - len));
        }
        batch.push(record, timestamp);
        Ok(RecordLocation { batch: index as u32, byte: len as u32 })
    }

    /// The positions of all records, in the order in which they were added.
    pub(crate) fn positions(&self) -> impl Iterator<Item = RecordLocation> {
        (0..).zip(&self.batches).flat_map(move |(index, batch)| {
            let first = RecordLocation { batch: index, byte: HEADER_LEN as u32 };
            let next = |position: &RecordLocation| {
                let byte = position.byte + self.record_at(*position).size as u32;
                (byte < batch.bytes.len() as u32).then_some(RecordLocation { byte, ..*position })
            };
            std::iter::successors(Some(first), next)
        })
    }

    pub(crate) fn record_at(&self, position: RecordLocation) -> BufferedRecord<'_> {
        let batch = &self.batches[position.batch as usize];
        debug_assert!(batch.codec.is_none(), "a sealed batch may be compressed");
        let record = Records::first_of(None, &batch.bytes[position.byte as usize..]);
        let record = record.expect("this process has encoded the record");
        BufferedRecord {
            partition: self.partition.topic_partition().partition,
            timestamp: batch.base_timestamp + record.timestamp,
            key: record.key,
            value: record.value,
            size: record.size,
        }
    }

    fn check(&self, has_key: bool, timestamp: i64, now_ms: i64) -> Result<(), AppendRejection> {
        let config = &*self.config;
        let codec = config.compression_type.target(Compression::None);
        if !codec.is_supported() {
            return Err(AppendRejection::UnsupportedCompression(codec));
        }
        let earliest = now_ms.saturating_sub(config.message_timestamp_before_max_ms);
        let latest = now_ms.saturating_add(config.message_timestamp_after_max_ms);
        let why = if config.cleanup_policy.compact && !has_key {
            RecordRejection::NullKey
        } else if config.message_timestamp_type == TimestampType::CreateTime
            && !(earliest..=latest).contains(&timestamp)
        {
            RecordRejection::Timestamp { timestamp, earliest, latest }
        } else {
            return Ok(());
        };
        let has_invalid_timestamp = why != RecordRejection::NullKey;
        Err(AppendRejection::Records {
            records: vec![RejectedRecord { index: 0, why }],
            failed: 1,
            has_invalid_timestamp,
        })
    }

    /// Completes a batch for `producer`, which may be none. It can be sealed again for another.
    pub(crate) fn seal(&mut self, index: usize, producer: ProducerIdAndEpoch, sequence: i32) -> &mut Batch {
        let config = &*self.config;
        let batch = &mut self.batches[index];
        if batch.codec.is_none() {
            batch.compress(config, self.partition.log().limits().decompressed_bytes_max);
        }
        batch.write_header(producer, sequence);
        batch
    }
}

impl Batch {
    fn push(&mut self, record: &NewRecord<'_>, timestamp: i64) {
        // All lengths are below the batch limit, which fits in 31 bits.
        let length = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i32);
        let field_len = |bytes: Option<&[u8]>| varint_len(length(bytes)) + bytes.map_or(0, <[u8]>::len);
        let write_field = |bytes: Option<&[u8]>, out: &mut Vec<u8>| {
            write_varint(length(bytes), out);
            out.extend_from_slice(bytes.unwrap_or_default());
        };
        let delta = timestamp - self.base_timestamp;
        let headers = record.headers;
        let zigzag = (delta << 1 ^ delta >> 63).cast_unsigned();
        let body = 1
            + (zigzag | 1).ilog2() as usize / 7
            + 1
            + varint_len(self.count)
            + field_len(record.key)
            + field_len(record.value)
            + varint_len(headers.len() as i32)
            + headers.iter().map(|(name, value)| field_len(Some(name)) + field_len(*value)).sum::<usize>();
        let out = &mut self.bytes;
        write_varint(body as i32, out);
        out.push(0);
        write_varlong(delta, out);
        write_varint(self.count, out);
        write_field(record.key, out);
        write_field(record.value, out);
        write_varint(headers.len() as i32, out);
        for &(name, value) in headers {
            write_field(Some(name), out);
            write_field(value, out);
        }
        self.count += 1;
        self.max_timestamp = self.max_timestamp.max(timestamp);
    }

    /// Applies the topic's codec, unless the result would be too large to store or to decompress.
    fn compress(&mut self, config: &LogConfig, decompressed_max: usize) {
        let codec = config.compression_type.target(Compression::None);
        let records = &self.bytes[HEADER_LEN..];
        self.codec = Some(Compression::None);
        if codec == Compression::None || records.len() > decompressed_max {
            return;
        }
        let mut compressed = vec![0; HEADER_LEN];
        let result = codec.compress_at(config.compression_level(codec), records, &mut compressed);
        if result.is_ok() && compressed.len() <= config.batch_bytes_max() {
            self.bytes = compressed;
            self.codec = Some(codec);
        }
    }

    /// The log assigns the offset and the leader epoch, which the CRC does not cover.
    fn write_header(&mut self, producer: ProducerIdAndEpoch, sequence: i32) {
        let len = self.bytes.len();
        let is_transactional = producer.producer_id.is_some();
        let codec = i16::from(self.codec.map_or(0, Compression::id));
        let mut header = &mut self.bytes[..];
        header.put_i64(0);
        header.put_i32((len - LOG_OVERHEAD) as i32);
        header.put_i32(-1);
        header.put_u8(2);
        header.put_u32(0);
        header.put_i16(if is_transactional { codec | TRANSACTIONAL } else { codec });
        header.put_i32(self.count - 1);
        header.put_i64(self.base_timestamp);
        header.put_i64(self.max_timestamp);
        header.put_i64(producer.producer_id.0);
        header.put_i16(producer.producer_epoch);
        header.put_i32(if is_transactional { sequence } else { -1 });
        header.put_i32(self.count);
        let crc = crc32c(&self.bytes[CRC_START..]);
        self.bytes[CRC_START - 4..CRC_START].copy_from_slice(&crc.to_be_bytes());
    }
}

impl LogConfig {
    /// The size of the largest batch that the log accepts.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.max_message_bytes.min(self.segment_bytes) as usize
    }
}
