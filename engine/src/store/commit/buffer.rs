//! The records of a transaction, encoded in place as the batches that the logs will store.
//!
//! Everything that a log could reject is checked here, when a record is added, so that a commit does not fail halfway.
//! The batch headers are filled in last, which is called *sealing*.
//!
//! A `Write` has the records for one partition, as a list of [`AppendBuffer`]s. The log gets each buffer in one append.
//! A buffer holds several small batches, or a single batch if the topic is compressed.

use std::ops::Range;
use std::sync::Arc;

use bytes::BufMut;

use crate::coordinator::{PartitionSet, ProducerIdAndEpoch};
use crate::format::batch::varint::{varint_len, write_varint, write_varlong};
use crate::format::batch::{
    BatchFrame, CRC_START, Compression, HEADER_LEN, LOG_OVERHEAD, NewRecord, Records, TimestampType,
    increment_sequence,
};
use crate::log::validate::{AppendRejection, RecordRejection, RejectedRecord};
use crate::log::{AppendError, LogConfig};
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::TopicState;
use crate::store::partition::partition::Partition;
use crate::sys::machine::crc::crc32c;
use crate::sys::threshold::Threshold;

/// The size of a record's attributes, which are always 0.
const ATTRIBUTES_LEN: usize = 1;
/// The version of Kafka's batch format.
const MAGIC: u8 = 2;
/// The maximum encoded size of a record's attributes, deltas and lengths.
const RECORD_OVERHEAD: usize = 36;
/// The maximum encoded size of a header's two lengths.
const HEADER_OVERHEAD: usize = 10;
/// The bit of a batch's attributes that marks it as transactional.
const TRANSACTIONAL: i16 = 0x10;
/// An uncompressed batch ends once it has this size. The size is small, because a reader of one record checks the CRC
/// of its whole batch. Even so, the headers and index entries add less than 1 %. Compressed batches stay large, since
/// small ones compress worse.
const BATCH_BYTES: Threshold<usize> = Threshold::new(8 << 10, &[1, 120]);
/// A transaction of this size appends its own records, so that it neither fills the journal nor delays the commits
/// on other topics.
pub(super) const LARGE_BYTES: Threshold<usize> = Threshold::new(256 << 10, &[150, 600]);

/// Where a commit's records were appended: a partition and an offset range for each [`AppendBuffer`].
pub(crate) type Placed = Vec<(Partition, Range<i64>)>;

/// The records for one partition.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) partition: Partition,
    /// The topic's settings at the time when the first record was added.
    config: Arc<LogConfig>,
    /// The buffers, in their order.
    pub(crate) buffers: Vec<AppendBuffer>,
    /// Set by the first key that a table has sent here, and that the transaction has not read.
    pub(crate) partitioning: Option<Partitioning>,
}

/// The partition count by which a key's partition was chosen.
#[derive(Debug)]
pub(crate) struct Partitioning {
    pub(crate) topic: Arc<TopicState>,
    pub(crate) partitions: i32,
}

/// Consecutive batches that are appended with one write.
#[derive(Debug)]
pub(crate) struct AppendBuffer {
    /// For each batch, space for the header and then the records.
    pub(crate) bytes: Vec<u8>,
    /// The number of records in all batches.
    pub(crate) count: i32,
    /// The batches before `last`.
    full: Vec<BufferedBatch>,
    /// The batch to which new records are added.
    last: BufferedBatch,
    /// `None` until the topic's codec was applied.
    codec: Option<Compression>,
}

/// The header fields of one batch in an [`AppendBuffer`].
#[derive(Clone, Copy, Debug)]
struct BufferedBatch {
    /// The byte position of the header.
    start: usize,
    count: i32,
    base_timestamp: i64,
    max_timestamp: i64,
}

/// Where a record is in a [`Write`] that is not sealed yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLocation {
    /// The index of the buffer.
    buffer: u32,
    /// The byte position in the buffer. The size limit of a batch fits in 31 bits.
    byte: u32,
}

/// A record that a transaction reads back.
pub(crate) struct BufferedRecord<'a> {
    pub(crate) partition: i32,
    pub(crate) timestamp: i64,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    /// The encoded size in bytes.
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
        Self { config: partition.0.config.load_full(), partition, buffers: Vec::new(), partitioning: None }
    }

    /// Fails if keys may belong to other partitions by now. A commit that has written them there would win for those
    /// keys although it is earlier, and lose for the keys that have not moved.
    pub(crate) fn check_partitioning(&self) -> Result<()> {
        match &self.partitioning {
            Some(Partitioning { topic, partitions }) if topic.config.read().partitions != *partitions => {
                Err(StoreError::PartitionsAdded { topic: topic.name.clone() })
            }
            _ => Ok(()),
        }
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

    /// Adds a record that has passed [`check_size`](Self::check_size). An error changes nothing.
    ///
    /// A timestamp of 0 or less means now. When the buffer grows, it reserves at most `spare` bytes more than it needs,
    /// or a sixteenth of its size if that is more.
    pub(crate) fn push(
        &mut self,
        record: &NewRecord<'_>,
        now_ms: i64,
        spare: usize,
    ) -> Result<RecordLocation> {
        let is_compressed = self.config.compression_type.target(Compression::None) != Compression::None;
        let is_last_batch_full = |buffer: &AppendBuffer| {
            !is_compressed && buffer.bytes.len() - buffer.last.start >= BATCH_BYTES.get()
        };
        // Whether the record starts another batch in the last buffer.
        let mut needs_header = self.buffers.last().is_some_and(is_last_batch_full);
        let size = size_bound(record) + if needs_header { HEADER_LEN } else { 0 };
        let limit = self.config.batch_bytes_max();

        let has_timestamp = record.timestamp > 0;
        // A record without a timestamp gets the partition's time, which may be kept from going back with the clock.
        let now_ms = if has_timestamp { now_ms } else { self.partition.0.clock.at(now_ms) };
        let timestamp = if has_timestamp { record.timestamp } else { now_ms.max(0) };
        self.check(record.key.is_some(), timestamp, now_ms).map_err(AppendError::from)?;

        // Start a new buffer if there is none, or if the record would make the last buffer too large for one append.
        let needs_buffer = self.buffers.last().is_none_or(|last| last.bytes.len() + size > limit);
        if needs_buffer {
            // Give back the full buffer's unused capacity, but only beyond a sixteenth of its size. glibc reuses a
            // freed block only for a request that is no larger, so a slightly shrunk block could not serve a later
            // buffer.
            if let Some(AppendBuffer { bytes, .. }) = self.buffers.last_mut() {
                bytes.shrink_to(bytes.len() + bytes.len() / 16);
            }
            let mut bytes = Vec::with_capacity(HEADER_LEN + size);
            bytes.resize(HEADER_LEN, 0);
            let last = BufferedBatch::new(0, timestamp);
            self.buffers.push(AppendBuffer { bytes, count: 0, full: Vec::new(), last, codec: None });
            // The new buffer already has space for its first header.
            needs_header = false;
        }

        let index = self.buffers.len() - 1;
        let buffer = &mut self.buffers[index];
        let len = buffer.bytes.len();
        if len + size > buffer.bytes.capacity() {
            // The extra capacity is `spare`, but at least a sixteenth and at most three times the current size.
            let extra = spare.clamp(len / 16, 3 * len);
            buffer.bytes.reserve_exact((size + extra).min(limit - len));
        }

        if needs_header {
            buffer.full.push(buffer.last);
            buffer.last = BufferedBatch::new(len, timestamp);
            buffer.bytes.resize(len + HEADER_LEN, 0);
        }

        let location = RecordLocation { buffer: index as u32, byte: buffer.bytes.len() as u32 };
        buffer.last.push(record, timestamp, &mut buffer.bytes);
        buffer.count += 1;
        Ok(location)
    }

    /// The locations of all records, in the order in which they were added.
    pub(crate) fn locations(&self) -> impl Iterator<Item = RecordLocation> {
        (0..).zip(&self.buffers).flat_map(move |(index, buffer)| {
            buffer.full.iter().chain([&buffer.last]).flat_map(move |batch| {
                let mut byte = (batch.start + HEADER_LEN) as u32;
                (0..batch.count).map(move |_| {
                    let location = RecordLocation { buffer: index, byte };
                    byte += self.record_at(location).size as u32;
                    location
                })
            })
        })
    }

    pub(crate) fn record_at(&self, location: RecordLocation) -> BufferedRecord<'_> {
        let buffer = &self.buffers[location.buffer as usize];
        debug_assert!(buffer.codec.is_none(), "a sealed batch may be compressed");
        let batch = buffer.batch_at(location.byte as usize);
        // Without the batch's header, the parsed record's timestamp is its delta from the batch's base timestamp.
        let record = Records::first_of(None, &buffer.bytes[location.byte as usize..]);
        let record = record.expect("this process has encoded the record");
        BufferedRecord {
            partition: self.partition.topic_partition().partition,
            timestamp: batch.base_timestamp + record.timestamp,
            key: record.key,
            value: record.value,
            size: record.size,
        }
    }

    /// Applies the checks that the log would apply to a record with these properties.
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

    /// Compresses the buffer with this index, and writes its batch headers for `producer`, which may be `NONE`.
    /// `sequence` is the sequence number of its first record. The buffer can be sealed again for another producer.
    pub(crate) fn seal(
        &mut self,
        index: usize,
        producer: ProducerIdAndEpoch,
        mut sequence: i32,
    ) -> &mut AppendBuffer {
        let buffer = &mut self.buffers[index];
        if buffer.codec.is_none() {
            buffer.compress(&self.config, self.partition.log().limits().decompressed_bytes_max);
        }

        let codec = buffer.codec.unwrap_or(Compression::None);
        let batches = buffer.full.iter().chain([&buffer.last]);
        // Each batch ends where the next one starts, and the last one at the end of the buffer.
        let ends = batches.clone().skip(1).map(|next| next.start).chain([buffer.bytes.len()]);
        for (batch, end) in batches.zip(ends) {
            batch.write_header(&mut buffer.bytes[batch.start..end], codec, producer, sequence);
            sequence = increment_sequence(sequence, batch.count);
        }
        buffer
    }
}

impl AppendBuffer {
    /// The batches of a sealed buffer.
    pub(crate) fn frames(&self) -> impl Iterator<Item = BatchFrame<'_>> {
        let batches = self.full.iter().chain([&self.last]);
        batches.map(|batch| {
            BatchFrame::new(&self.bytes[batch.start..]).expect("this process has sealed the batch")
        })
    }

    /// The batch that holds a byte position.
    fn batch_at(&self, byte: usize) -> &BufferedBatch {
        if byte >= self.last.start {
            return &self.last;
        }
        &self.full[self.full.partition_point(|batch| batch.start <= byte) - 1]
    }

    /// Applies the topic's codec, unless the result would be too large to store or to decompress.
    fn compress(&mut self, config: &LogConfig, decompressed_max: usize) {
        let codec = config.compression_type.target(Compression::None);
        let records = &self.bytes[HEADER_LEN..];
        self.codec = Some(Compression::None);
        if codec == Compression::None || records.len() > decompressed_max {
            return;
        }

        assert!(self.full.is_empty(), "the records of a compressed topic are not divided");
        let mut compressed = vec![0; HEADER_LEN];
        let result = codec.compress_at(config.compression_level(codec), records, &mut compressed);
        if result.is_ok() && compressed.len() <= config.batch_bytes_max() {
            self.bytes = compressed;
            self.codec = Some(codec);
        }
    }
}

impl BufferedBatch {
    fn new(start: usize, timestamp: i64) -> Self {
        Self { start, count: 0, base_timestamp: timestamp, max_timestamp: timestamp }
    }

    /// Encodes a record in Kafka's format, and appends it to `out`.
    fn push(&mut self, record: &NewRecord<'_>, timestamp: i64, out: &mut Vec<u8>) {
        // All lengths are below the batch limit, which fits in 31 bits.
        let length = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i32);
        let field_len = |bytes: Option<&[u8]>| varint_len(length(bytes)) + bytes.map_or(0, <[u8]>::len);
        let write_field = |bytes: Option<&[u8]>, out: &mut Vec<u8>| {
            write_varint(length(bytes), out);
            out.extend_from_slice(bytes.unwrap_or_default());
        };

        // A record starts with the length of its body.
        let delta = timestamp - self.base_timestamp;
        let headers = record.headers;
        // The size of the timestamp delta as a varint: its zigzag encoding, with seven bits in each byte.
        let zigzag = (delta << 1 ^ delta >> 63).cast_unsigned();
        let delta_len = (zigzag | 1).ilog2() as usize / 7 + 1;
        let body = ATTRIBUTES_LEN
            + delta_len
            + varint_len(self.count)
            + field_len(record.key)
            + field_len(record.value)
            + varint_len(headers.len() as i32)
            + headers.iter().map(|(name, value)| field_len(Some(name)) + field_len(*value)).sum::<usize>();

        write_varint(body as i32, out);
        out.push(0); // attributes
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

    /// Writes Kafka's batch header to the start of `bytes`. The log later assigns the base offset and the leader epoch,
    /// which the CRC does not cover.
    fn write_header(
        &self,
        bytes: &mut [u8],
        codec: Compression,
        producer: ProducerIdAndEpoch,
        sequence: i32,
    ) {
        let len = bytes.len();
        let is_transactional = producer.producer_id.is_some();
        let codec = i16::from(codec.id());

        let mut header = &mut bytes[..];
        header.put_i64(0); // base offset
        header.put_i32((len - LOG_OVERHEAD) as i32);
        header.put_i32(-1); // partition leader epoch
        header.put_u8(MAGIC);
        header.put_u32(0); // CRC, filled in below
        header.put_i16(if is_transactional { codec | TRANSACTIONAL } else { codec });
        header.put_i32(self.count - 1); // last offset delta
        header.put_i64(self.base_timestamp);
        header.put_i64(self.max_timestamp);
        header.put_i64(producer.producer_id.0);
        header.put_i16(producer.producer_epoch);
        header.put_i32(if is_transactional { sequence } else { -1 });
        header.put_i32(self.count);

        let crc = crc32c(&bytes[CRC_START..]);
        bytes[CRC_START - 4..CRC_START].copy_from_slice(&crc.to_be_bytes());
    }
}

impl LogConfig {
    /// The size of the largest batch that the log accepts.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.max_message_bytes.min(self.segment_bytes) as usize
    }
}
