//! Validates a batch that is appended to a leader, and assigns its offsets, leader epoch and timestamps.

use super::follower::{check_append_size, next_batch};
use super::{AppendRejection, InvalidBatch, RECORDS_LISTED_MAX, RecordRejection, RejectedRecord};
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::batch::mutable::MutableBatch;
use crate::format::batch::{
    BatchBuilder, BatchFrame, BuildError, Compression, CompressionError, Decompressor, Limits, NewRecord,
    Record, Records, RecordsError, TimestampType,
};
use crate::format::types::Offset;
use crate::log::LogConfig;

/// The origin of an append to a leader (Kafka's AppendOrigin).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOrigin {
    /// A produce request.
    Client,
    /// A coordinator of this broker, or the end of a transaction: may write control batches and base offsets.
    Coordinator,
}

/// The context in which a leader append is validated.
#[derive(Clone, Copy, Debug)]
pub struct LeaderAppend<'a> {
    /// The log's settings.
    pub config: &'a LogConfig,
    /// The origin of the append.
    pub origin: AppendOrigin,
    /// The log end offset, which the first record gets.
    pub first_offset: Offset,
    /// The leader's epoch, from 0.
    pub leader_epoch: i32,
    /// The current Unix time in ms.
    pub now_ms: i64,
}

/// A batch that may be written (Kafka's ValidationResult).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedBatch {
    /// Offset of the first record.
    pub first_offset: Offset,
    /// Offset of the last record.
    pub last_offset: Offset,
    /// Max timestamp of the batch in ms, −1 = none.
    pub max_timestamp: i64,
    /// The time of append where the topic has LogAppendTime; `None` is −1 in a response.
    pub append_time_ms: Option<i64>,
    /// Records in the batch.
    pub records_count: i32,
    /// The size of the original batch, at the start of the caller's buffer.
    pub source_size: usize,
    /// The rebuilt batch, or `None` if it was updated in place.
    pub rewritten: Option<Vec<u8>>,
}

impl ValidatedBatch {
    /// The batch to write, given the buffer that was validated.
    pub fn bytes<'b>(&'b self, buffer: &'b [u8]) -> &'b [u8] {
        match &self.rewritten {
            Some(bytes) => bytes,
            None => buffer.get(..self.source_size).unwrap_or_default(),
        }
    }
}

/// Validates appends to a leader and prepares them for writing (Kafka's LogValidator).
///
/// On the fast path, a batch keeps its codec and timestamps and has offset deltas from 0. It is validated in one pass
/// and updated in place, with no copy, and no allocation once the decompression buffer has grown.
///
/// In addition to Kafka's rules, and for both origins, it rejects headers that [`BatchFrame::parse`] rejects,
/// timestamps below −1, and record counts that differ from the offset range. Kafka's coordinators write none of
/// these. It accepts only compressed streams that Kafka's Java consumer can read.
///
/// ```
/// use redrive::batch::{BatchBuilder, BatchFrame, NewRecord};
/// use redrive::log::LogConfig;
/// use redrive::types::Offset;
/// use redrive::log::validate::AppendOrigin;
/// use redrive::internals::{LeaderAppend, LogValidator};
///
/// let mut builder = BatchBuilder::new(Offset(0));
/// builder.push(&NewRecord { timestamp: 1000, key: Some(b"k"), value: Some(b"v"), headers: &[] })?;
/// let mut buffer = builder.build()?;
///
/// let config = LogConfig::default();
/// let append = LeaderAppend {
///     config: &config,
///     origin: AppendOrigin::Client,
///     first_offset: Offset(40),
///     leader_epoch: 3,
///     now_ms: 1000,
/// };
/// let batch = LogValidator::default().validate(&mut buffer, &append)?.expect("a whole batch");
/// assert!(batch.rewritten.is_none());
/// let (frame, _) = BatchFrame::parse(batch.bytes(&buffer))?;
/// assert_eq!((frame.base_offset(), frame.partition_leader_epoch()), (Offset(40), 3));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct LogValidator {
    decompressor: Decompressor,
    limits: Limits,
}

/// How an accepted batch is stored.
enum BatchStorage {
    InPlace { max_timestamp: i64 },
    Rewritten { max_timestamp: i64, bytes: Vec<u8> },
}

impl Default for LogValidator {
    fn default() -> Self {
        Self::with_limits(Limits::default())
    }
}

impl LogValidator {
    /// Creates a validator with the given decompression limits.
    pub fn with_limits(limits: Limits) -> Self {
        Self { decompressor: Decompressor::for_leader(), limits }
    }

    /// Validates the batch in `buffer`, and either updates it in place or rebuilds it. Ignores an incomplete batch at
    /// the end, and returns `None` if there is no complete one.
    ///
    /// The CRC is recomputed only if the batch's timestamp or timestamp type changes.
    ///
    /// # Errors
    /// [`AppendRejection`]; the buffer is unchanged.
    pub fn validate(
        &mut self,
        buffer: &mut [u8],
        append: &LeaderAppend<'_>,
    ) -> Result<Option<ValidatedBatch>, AppendRejection> {
        let Some(frame) = scan(buffer, append)? else { return Ok(None) };
        let source_size = frame.size();
        let records_count = frame.records_count();
        let decision = self.decide(&frame, append)?;

        let last_delta = i64::from(records_count) - 1;
        let timestamp_type = append.config.message_timestamp_type;
        let (max_timestamp, rewritten) = match decision {
            BatchStorage::InPlace { max_timestamp } => {
                check_append_size(source_size, append.config.segment_bytes)?;
                let refused = |fault| AppendRejection::Frame { position: 0, fault };
                let mut batch = MutableBatch::parse(buffer).map_err(refused)?;
                batch.set_base_offset(append.first_offset).set_partition_leader_epoch(append.leader_epoch);
                batch.set_max_timestamp(timestamp_type, max_timestamp);
                (max_timestamp, None)
            }
            BatchStorage::Rewritten { max_timestamp, bytes } => {
                check_batch_size(bytes.len(), append.config)?;
                check_append_size(bytes.len(), append.config.segment_bytes)?;
                (max_timestamp, Some(bytes))
            }
        };

        Ok(Some(ValidatedBatch {
            first_offset: append.first_offset,
            last_offset: Offset(append.first_offset.0 + last_delta),
            max_timestamp,
            append_time_ms: (timestamp_type == TimestampType::LogAppendTime).then_some(append.now_ms),
            records_count,
            source_size,
            rewritten,
        }))
    }

    /// Checks a batch's header and records, and decides whether it can be stored in place or must be rebuilt.
    fn decide(
        &mut self,
        frame: &BatchFrame<'_>,
        append: &LeaderAppend<'_>,
    ) -> Result<BatchStorage, AppendRejection> {
        check_header(frame, append)?;

        let source = frame.compression().map_err(InvalidBatch::UnknownCodec)?;
        // Control batches keep their form, whatever the topic's codec.
        let target = if frame.is_control() { source } else { append.config.compression_type.target(source) };
        // A batch whose records have other offset deltas than 0, 1, 2 and so on is normally rebuilt, which corrects
        // them. But an uncompressed batch that stays uncompressed is never rebuilt, and neither is a control batch.
        // These two must arrive with the right deltas.
        let is_never_rebuilt = target == source && (source == Compression::None || frame.is_control());

        // `scan` has checked the CRC.
        let batch = frame.without_crc_check();
        let records = batch.records(&mut self.decompressor, &self.limits).map_err(|fault| match fault {
            RecordsError::UnknownCodec(id) => InvalidBatch::UnknownCodec(id).into(),
            RecordsError::Compression(fault) => refuse_compression(fault),
        })?;

        let rules = RecordRules::new(frame, append, is_never_rebuilt);
        let (max_record_timestamp, is_consecutive) = rules.check(records.clone())?;
        let max_timestamp = match append.config.message_timestamp_type {
            TimestampType::CreateTime => max_record_timestamp,
            TimestampType::LogAppendTime => append.now_ms,
        };

        if target == source && is_consecutive {
            return Ok(BatchStorage::InPlace { max_timestamp });
        }
        let bytes = rewrite(frame, records, target, append)?;
        Ok(BatchStorage::Rewritten { max_timestamp, bytes })
    }
}

fn refuse_compression(fault: CompressionError) -> AppendRejection {
    match fault {
        CompressionError::Unsupported(codec) => AppendRejection::UnsupportedCompression(codec),
        CompressionError::TooLarge { .. } | CompressionError::OutOfMemory(_) => {
            AppendRejection::DecompressedTooLarge(fault)
        }
        fault => InvalidBatch::Compression(fault).into(),
    }
}

fn check_batch_size(size: usize, config: &LogConfig) -> Result<(), AppendRejection> {
    let most = config.max_message_bytes;
    if size as u64 > u64::from(most) { Err(AppendRejection::BatchTooLarge { size, most }) } else { Ok(()) }
}

/// Checks the size and CRC of every batch in the append, and returns the batch. More than one batch is an error.
fn scan<'a>(bytes: &'a [u8], append: &LeaderAppend<'_>) -> Result<Option<BatchFrame<'a>>, AppendRejection> {
    let mut cursor = BatchCursor::unchecked_fields(bytes);
    let mut only = None;
    let mut batches = 0u32;
    while let Some((position, found)) = next_batch(&mut cursor)? {
        if let Frame::Batch(frame) = &found
            && append.origin == AppendOrigin::Client
            && frame.base_offset() != Offset(0)
        {
            return Err(InvalidBatch::BaseOffset(frame.base_offset()).into());
        }
        check_batch_size(found.size() as usize, append.config)?;
        found.verify().map_err(|mismatch| AppendRejection::Crc { position, mismatch })?;
        batches = batches.saturating_add(1);
        match found {
            Frame::Batch(frame) => only = Some(frame),
            Frame::Legacy(message) => return Err(InvalidBatch::LegacyFormat(message.magic()).into()),
        }
    }
    if batches > 1 { Err(InvalidBatch::SeveralBatches.into()) } else { Ok(only) }
}

/// Checks a batch's header. Kafka's rules come first, in Kafka's order. The rest rejects values that no reader would
/// accept.
fn check_header(frame: &BatchFrame<'_>, append: &LeaderAppend<'_>) -> Result<(), InvalidBatch> {
    let last_offset_delta = frame.last_offset_delta();
    let records_count = frame.records_count();
    if last_offset_delta < 0 {
        return Err(InvalidBatch::LastOffsetDelta(last_offset_delta));
    }
    if records_count <= 0 {
        return Err(InvalidBatch::RecordsCount(records_count));
    }
    if last_offset_delta != records_count - 1 {
        return Err(InvalidBatch::RangeLength { last_offset_delta, records_count });
    }
    if append.origin == AppendOrigin::Client {
        if frame.is_control() {
            return Err(InvalidBatch::Control);
        }
        if frame.producer_id().0 > -1 && frame.base_sequence() < 0 {
            return Err(InvalidBatch::BaseSequence(frame.base_sequence()));
        }
    }

    let fields = [
        ("baseTimestamp", frame.base_timestamp()),
        ("producerId", frame.producer_id().0),
        ("producerEpoch", i64::from(frame.producer_epoch())),
        ("baseSequence", i64::from(frame.base_sequence())),
    ];
    if let Some(&(field, value)) = fields.iter().find(|(_, value)| *value < -1) {
        return Err(InvalidBatch::Field { field, value });
    }

    let has_offsets_left =
        append.first_offset.0.checked_add(i64::from(records_count)).is_some() && append.first_offset.0 >= 0;
    if has_offsets_left { Ok(()) } else { Err(InvalidBatch::NoOffsetsLeft(append.first_offset)) }
}

/// The rules for a batch's records, derived from the log's settings and the batch's header.
struct RecordRules {
    needs_key: bool,
    /// Whether each record's offset delta must equal its index in the batch.
    needs_index_as_delta: bool,
    /// Whether the log keeps the producer's timestamps.
    is_create_time: bool,
    /// Whether the batch's header has the LogAppendTime flag.
    has_append_time_flag: bool,
    base_offset: i64,
    /// The lowest timestamp that a producer may send, as Unix time in ms.
    earliest: i64,
    /// The highest such timestamp.
    latest: i64,
}

impl RecordRules {
    fn new(frame: &BatchFrame<'_>, append: &LeaderAppend<'_>, needs_index_as_delta: bool) -> Self {
        let config = append.config;
        Self {
            needs_key: config.cleanup_policy.compact,
            needs_index_as_delta,
            is_create_time: config.message_timestamp_type == TimestampType::CreateTime,
            has_append_time_flag: frame.is_log_append_time(),
            base_offset: frame.base_offset().0,
            earliest: append.now_ms.saturating_sub(config.message_timestamp_before_max_ms),
            latest: append.now_ms.saturating_add(config.message_timestamp_after_max_ms),
        }
    }

    /// Checks every record, so that a rejection lists all invalid records. Returns the largest timestamp (−1 for none),
    /// and whether the offset deltas are 0, 1, 2 and so on.
    fn check(&self, records: Records<'_>) -> Result<(i64, bool), AppendRejection> {
        let mut max_timestamp = -1;
        let mut is_consecutive = true;
        let mut rejected = Vec::new();
        let mut failed = 0;
        let mut has_invalid_timestamp = false;
        for (index, record) in (0..).zip(records) {
            let record = record.map_err(InvalidBatch::Record)?;
            let delta = record.offset.0.wrapping_sub(self.base_offset);
            let is_delta_index = delta == i64::from(index);
            is_consecutive &= is_delta_index;
            max_timestamp = max_timestamp.max(record.timestamp);
            if let Some(why) = self.check_record(&record, is_delta_index, delta) {
                failed += 1;
                has_invalid_timestamp |= why.is_timestamp();
                if rejected.len() < RECORDS_LISTED_MAX {
                    rejected.push(RejectedRecord { index, why });
                }
            }
        }
        if failed > 0 {
            return Err(AppendRejection::Records { records: rejected, failed, has_invalid_timestamp });
        }
        Ok((max_timestamp, is_consecutive))
    }

    /// Returns why a record is invalid, if it is. `is_delta_index` says whether its offset `delta` equals its index.
    #[inline]
    fn check_record(&self, record: &Record<'_>, is_delta_index: bool, delta: i64) -> Option<RecordRejection> {
        let timestamp = record.timestamp;
        if self.needs_key && record.key.is_none() {
            return Some(RecordRejection::NullKey);
        }
        // As in Kafka, a record gets only one of these two checks. A timestamp of −1 means none.
        if self.is_create_time && timestamp != -1 {
            if !(self.earliest..=self.latest).contains(&timestamp) {
                let earliest = self.earliest;
                let latest = self.latest;
                return Some(RecordRejection::Timestamp { timestamp, earliest, latest });
            }
        } else if self.has_append_time_flag {
            return Some(RecordRejection::TimestampType);
        }
        if timestamp < -1 {
            return Some(RecordRejection::NegativeTimestamp(timestamp));
        }
        (self.needs_index_as_delta && !is_delta_index).then_some(RecordRejection::OffsetDelta(delta))
    }
}

/// Packs the records into a new batch, as Kafka's MemoryRecordsBuilder does.
fn rewrite(
    frame: &BatchFrame<'_>,
    records: Records<'_>,
    target: Compression,
    append: &LeaderAppend<'_>,
) -> Result<Vec<u8>, AppendRejection> {
    let mut builder = BatchBuilder::new(append.first_offset);
    builder
        .leader_epoch(append.leader_epoch)
        .producer(frame.producer_id(), frame.producer_epoch(), frame.base_sequence())
        .compression(target)
        .compression_level(append.config.compression_level(target));
    if frame.is_transactional() {
        builder.transactional();
    }
    if append.config.message_timestamp_type == TimestampType::LogAppendTime {
        builder.log_append_time(append.now_ms);
    }

    let refuse = |fault| match fault {
        BuildError::Compression(fault) => refuse_compression(fault),
        // The offsets are known to fit, so the records must be too large for one batch.
        _ => AppendRejection::BatchTooLarge { size: usize::MAX, most: append.config.max_message_bytes },
    };
    let mut headers = Vec::new();
    for record in records {
        let record = record.map_err(InvalidBatch::Record)?;
        headers.clear();
        headers.extend(record.headers().map(|header| (header.key, header.value)));
        let Record { timestamp, key, value, .. } = record;
        builder.push(&NewRecord { timestamp, key, value, headers: &headers }).map_err(refuse)?;
    }
    builder.build().map_err(refuse)
}
