//! Iteration over consecutive batches of any message format. A *frame* is a view of one batch's bytes.

use super::frame::{BatchFrame, CrcMismatch, FrameError, FramePrefix};
use super::legacy::LegacyMessage;
use crate::format::types::Offset;

/// A batch and its position.
#[derive(Clone, Copy, Debug)]
pub struct FrameAt<'a> {
    /// Byte position of its first byte.
    pub position: u64,
    /// Size in bytes of the whole batch.
    pub size: u64,
    /// The batch itself.
    pub frame: Frame<'a>,
}

/// A batch of any message format.
#[derive(Clone, Copy, Debug)]
pub enum Frame<'a> {
    /// Magic 2.
    Batch(BatchFrame<'a>),
    /// Magic 0 or 1.
    Legacy(LegacyMessage<'a>),
}

impl<'a> Frame<'a> {
    /// Parses the batch at the start of `bytes`. `checks_fields` also checks the ranges of the header fields.
    #[inline]
    pub(crate) fn parse(bytes: &'a [u8], checks_fields: bool) -> Result<Self, FrameError> {
        match FramePrefix::parse(bytes, bytes.len() as u64)?.magic {
            2 if checks_fields => BatchFrame::new(bytes).map(Self::Batch),
            2 => BatchFrame::unchecked_fields(bytes).map(Self::Batch),
            _ => {
                let (message, _rest) = LegacyMessage::parse(bytes)?;
                Ok(Self::Legacy(message))
            }
        }
    }

    /// Checks the CRC, in one scan of the batch.
    #[inline]
    pub(crate) fn verify(&self) -> Result<(), CrcMismatch> {
        match self {
            Frame::Batch(frame) => frame.verify().map(drop),
            Frame::Legacy(message) => message.verify(),
        }
    }

    /// Size in bytes of the whole batch.
    #[inline]
    pub(crate) fn size(&self) -> u64 {
        match self {
            Frame::Batch(frame) => frame.size() as u64,
            Frame::Legacy(message) => message.size() as u64,
        }
    }

    /// Offset of the first record. A compressed message of magic 0 or 1 stores only its last offset, and returns that.
    #[inline]
    pub(crate) fn base_offset(&self) -> Offset {
        match self {
            Frame::Batch(frame) => frame.base_offset(),
            Frame::Legacy(message) => message.offset(),
        }
    }

    /// Offset of the last record.
    #[inline]
    pub(crate) fn last_offset(&self) -> Offset {
        match self {
            Frame::Batch(frame) => frame.last_offset(),
            Frame::Legacy(message) => message.offset(),
        }
    }

    /// Largest timestamp, ms, −1 = none.
    #[inline]
    pub(crate) fn max_timestamp(&self) -> i64 {
        match self {
            Frame::Batch(frame) => frame.max_timestamp(),
            Frame::Legacy(message) => message.timestamp(),
        }
    }
}

/// A cursor over the batches in a byte slice. It checks neither CRCs nor offsets. Readers of an open log use
/// `Segment::walk_from` instead.
#[derive(Clone, Debug)]
pub(crate) struct BatchCursor<'a> {
    bytes: &'a [u8],
    position: u64,
    /// Whether a header field that is out of range is an error.
    checks_fields: bool,
}

impl<'a> BatchCursor<'a> {
    /// Starts at `position`, which must be a batch boundary. A position past the end is the end.
    #[inline]
    pub(crate) fn new(bytes: &'a [u8], position: u64) -> Self {
        Self { bytes, position: position.min(bytes.len() as u64), checks_fields: true }
    }

    /// Starts at byte 0 and accepts any header field values, for callers that validate them.
    #[inline]
    pub(crate) fn unchecked_fields(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0, checks_fields: false }
    }

    /// Byte position of the next batch.
    #[inline]
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// The bytes from the next batch on.
    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        &self.bytes[self.position as usize..]
    }

    /// Advances over whole batches that the caller has parsed.
    #[inline]
    pub(crate) fn skip(&mut self, bytes: usize) {
        assert!(bytes <= self.rest().len(), "the batches end after the bytes");
        self.position += bytes as u64;
    }

    /// Returns the next batch, or `None` at the end. The cursor does not advance after an error.
    #[inline(always)]
    pub(crate) fn next(&mut self) -> Result<Option<FrameAt<'a>>, FrameError> {
        if self.rest().is_empty() {
            return Ok(None);
        }
        let frame = Frame::parse(self.rest(), self.checks_fields)?;
        let position = self.position;
        let size = frame.size();
        self.position += size;
        Ok(Some(FrameAt { position, size, frame }))
    }

    /// Like [`next`](Self::next), but an incomplete last batch is the end, as in Kafka's iterators. Use it only for
    /// recovery, and for bytes from another program.
    #[inline]
    pub(crate) fn next_before_torn_tail(&mut self) -> Result<Option<FrameAt<'a>>, FrameError> {
        match self.next() {
            Err(FrameError::Incomplete { .. }) => Ok(None),
            other => other,
        }
    }
}
