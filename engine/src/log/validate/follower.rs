//! Validates the batches that a follower has fetched from its leader. They are stored unchanged, so only their framing,
//! CRCs and offsets are checked.

use super::AppendRejection;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::batch::{BatchFrame, FrameError, FramePrefix, LOG_OVERHEAD};
use crate::format::types::Offset;
use crate::log::LogConfig;
use crate::log::segment::writer::BatchFacts;
use crate::sys::machine::prefetch::prefetch_ahead;

/// The prefetch distance in bytes. Each header gives the position of the next, so the CPU cannot read ahead by itself.
const AHEAD_BYTES: usize = 2048;

/// The context in which a follower append is validated.
#[derive(Clone, Copy, Debug)]
pub struct FollowerAppend<'a> {
    /// The log's settings. As in Kafka 4.4, the only size limit for a follower is `segment.bytes`.
    pub config: &'a LogConfig,
    /// The log end offset.
    pub log_end_offset: Offset,
    /// Leader epoch under which the bytes were fetched.
    pub leader_epoch: i32,
}

/// A batch as it will be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// Byte position in the append.
    pub position: usize,
    /// Size in bytes of the batch.
    pub size: usize,
    /// The base offset, or the last offset for a compressed message of format 0 or 1.
    pub base_offset: Offset,
    /// Last offset.
    pub last_offset: Offset,
    /// Max timestamp in ms, −1 = none.
    pub max_timestamp: i64,
    /// The batch's leader epoch, or −1. `None` for formats 0 and 1, which have no epochs and clear the epoch cache.
    pub leader_epoch: Option<i32>,
}

impl StoredBatch {
    #[inline]
    pub(in crate::log) fn facts(&self) -> BatchFacts {
        let Self { size, base_offset, last_offset, max_timestamp, .. } = *self;
        // A length field is an i32.
        BatchFacts { size: size as u32, base_offset, last_offset, max_timestamp }
    }

    #[inline]
    pub(in crate::log) fn of(frame: &Frame<'_>, position: usize) -> Self {
        Self {
            position,
            size: frame.size() as usize,
            base_offset: frame.base_offset(),
            last_offset: frame.last_offset(),
            max_timestamp: frame.max_timestamp(),
            leader_epoch: match frame {
                Frame::Batch(frame) => Some(frame.partition_leader_epoch()),
                Frame::Legacy(_) => None,
            },
        }
    }
}

/// The part of an append that a follower accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerScan {
    /// The length of the prefix of complete batches to append. 0 leaves the log unchanged.
    pub valid_bytes: usize,
    /// Whether batches were left out because a newer leader wrote them.
    pub skipped_newer_epoch: bool,
}

impl FollowerAppend<'_> {
    /// Checks each batch's size, header and CRC, and that offsets increase from the log end offset. Gaps are allowed.
    /// Stops at an incomplete batch, or at one with a newer leader epoch than the fetch.
    ///
    /// The append may have up to `bytes_max` bytes. Each batch goes to `accept`. After an error, the caller must discard
    /// what it has got.
    ///
    /// # Errors
    /// [`AppendRejection`]: `Frame`, `Crc`, `OffsetsOutOfOrder`, `UnexpectedAppendOffset`, `AppendTooLarge`, in this
    /// order of precedence. A header field that is out of range gives `Frame`, whereas Kafka stores such a batch.
    #[inline(always)]
    pub fn scan_up_to(
        &self,
        bytes_max: u32,
        bytes: &[u8],
        mut accept: impl FnMut(&StoredBatch, &Frame<'_>),
    ) -> Result<FollowerScan, AppendRejection> {
        let mut scan = FollowerScan::default();
        let mut out_of_order = None;
        let mut first_offset = None;
        // The last offset of the previous batch. It starts below any offset.
        let mut previous = Offset(-1);
        loop {
            let position = scan.valid_bytes;
            prefetch_ahead(bytes, position + AHEAD_BYTES);
            let usual = BatchFrame::usual(&bytes[position..]);
            let found = match usual {
                Some(frame) => Some(Frame::Batch(frame)),
                None => unusual_batch(bytes, position)?,
            };
            let Some(found) = found else { break };
            if let Frame::Batch(frame) = &found
                && frame.partition_leader_epoch() > self.leader_epoch
            {
                scan.skipped_newer_epoch = true;
                break;
            }
            found.verify().map_err(|mismatch| AppendRejection::Crc { position, mismatch })?;
            if let (None, Frame::Batch(frame)) = (usual, found) {
                // A log must hold nothing that its own reader refuses.
                BatchFrame::new(frame.bytes()).map_err(|fault| AppendRejection::Frame { position, fault })?;
            }

            let stored = StoredBatch::of(&found, position);
            // Only remember this error, because an invalid header or CRC in a later batch takes precedence.
            if stored.base_offset <= previous && out_of_order.is_none() {
                let StoredBatch { base_offset, last_offset, .. } = stored;
                out_of_order =
                    Some(AppendRejection::OffsetsOutOfOrder { previous, base_offset, last_offset });
            }
            accept(&stored, &found);
            first_offset.get_or_insert(stored.base_offset);
            previous = stored.last_offset;
            scan.valid_bytes += stored.size;
        }

        if let Some(rejection) = out_of_order {
            return Err(rejection);
        }

        let Some(first_offset) = first_offset else { return Ok(scan) };
        if first_offset < self.log_end_offset {
            return Err(AppendRejection::UnexpectedAppendOffset {
                first_offset,
                last_offset: previous,
                log_end_offset: self.log_end_offset,
            });
        }
        check_append_size(scan.valid_bytes, bytes_max)?;
        Ok(scan)
    }
}

/// The complete batch at `position`, of any format and with any header fields.
#[inline(never)]
fn unusual_batch(bytes: &[u8], position: usize) -> Result<Option<Frame<'_>>, AppendRejection> {
    let mut cursor = BatchCursor::unchecked_fields(bytes);
    cursor.skip(position);
    Ok(next_batch(&mut cursor)?.map(|(_, frame)| frame))
}

/// The batches among bytes that are already validated, without the messages of formats 0 and 1, which have no producer.
pub(in crate::log) fn scanned_frames(mut bytes: &[u8]) -> impl Iterator<Item = BatchFrame<'_>> + Clone {
    std::iter::from_fn(move || {
        loop {
            prefetch_ahead(bytes, AHEAD_BYTES);
            let FramePrefix { size, magic } = FramePrefix::parse(bytes, bytes.len() as u64).ok()?;
            let batch = bytes.split_off(..size as usize)?;
            if magic == 2 {
                return Some(BatchFrame::already_parsed(batch));
            }
        }
    })
}

/// Checks that an append fits in one segment, because an append is never split.
pub(super) fn check_append_size(size: usize, most: u32) -> Result<(), AppendRejection> {
    if size as u64 > u64::from(most) { Err(AppendRejection::AppendTooLarge { size, most }) } else { Ok(()) }
}

/// The next complete batch of an append, with its byte position (Kafka's ByteBufferLogInputStream).
#[inline]
pub(super) fn next_batch<'a>(
    cursor: &mut BatchCursor<'a>,
) -> Result<Option<(usize, Frame<'a>)>, AppendRejection> {
    // The smallest length field of any format, which is that of an empty message of format 0.
    const LENGTH_MIN: i32 = 14;
    let position = cursor.position() as usize;
    let rejected = |fault| AppendRejection::Frame { position, fault };
    if let Some(found) = cursor.next_before_torn_tail().map_err(rejected)? {
        return Ok(Some((position, found.frame)));
    }
    // Only an incomplete batch is left, if anything. Kafka rejects a length field that is too small even then. That
    // field is the last 4 of the first `LOG_OVERHEAD` bytes.
    let length_field = cursor.rest().get(..LOG_OVERHEAD).and_then(<[u8]>::last_chunk::<4>);
    match length_field.copied().map(i32::from_be_bytes) {
        Some(length @ ..LENGTH_MIN) => {
            Err(rejected(FrameError::Length { length, magic: 0, least: LENGTH_MIN }))
        }
        _ => Ok(None),
    }
}
