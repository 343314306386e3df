//! Finds the last readable batch of a segment, and so its end offset. The batches come from a mapping or from
//! positioned reads.

use super::reader::{Next, SegmentReader};
use crate::format::batch::FrameError;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::error::Error;
use crate::format::types::Offset;

/// The end of a segment, found from batch headers without checking CRCs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentEnd {
    /// The offset after the highest offset of any readable batch, or the base offset if there is no batch.
    pub(crate) offset: Offset,
    /// The offset after the last readable batch, from which Kafka continues. It is below `offset` only if the offsets
    /// go back.
    pub(super) next_offset: Offset,
    /// The byte position after the last readable batch.
    pub(super) position: u64,
    /// The last readable batch of format 2, if there is one.
    pub(crate) last_batch: Option<BatchIdentity>,
    /// Why the bytes at `position` are not a batch, if there are any.
    pub(super) fault: Option<FrameError>,
}

/// The header fields that tell a batch from another batch that was later written at the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchIdentity {
    pub(crate) base_offset: Offset,
    pub(crate) leader_epoch: i32,
    max_timestamp: i64,
}

/// The batches of a segment, starting at some byte position.
pub(crate) trait BatchSource {
    fn next_position(&self) -> u64;

    fn next_batch(&mut self) -> Result<Next<'_>, Error>;
}

impl SegmentEnd {
    /// Reads batches until the bytes end or are not a batch.
    pub(crate) fn find(mut batches: impl BatchSource, base_offset: Offset) -> Result<Self, Error> {
        let mut end = Self { offset: base_offset, next_offset: base_offset, ..Self::default() };
        loop {
            end.position = batches.next_position();
            let frame = match batches.next_batch()? {
                Next::Frame(found) => found.frame,
                Next::End => return Ok(end),
                Next::Bad(fault) => return Ok(Self { fault: Some(fault), ..end }),
            };
            end.next_offset = frame.last_offset().next();
            end.offset = end.offset.max(end.next_offset);
            if let Frame::Batch(frame) = frame {
                end.last_batch = Some(BatchIdentity {
                    base_offset: frame.base_offset(),
                    leader_epoch: frame.partition_leader_epoch(),
                    max_timestamp: frame.max_timestamp(),
                });
            }
        }
    }

    /// Whether unreadable bytes follow the last batch.
    pub(crate) fn is_torn(&self) -> bool {
        self.fault.is_some()
    }
}

impl BatchSource for SegmentReader {
    fn next_position(&self) -> u64 {
        self.position()
    }

    fn next_batch(&mut self) -> Result<Next<'_>, Error> {
        self.next()
    }
}

impl BatchSource for BatchCursor<'_> {
    fn next_position(&self) -> u64 {
        self.position()
    }

    fn next_batch(&mut self) -> Result<Next<'_>, Error> {
        Ok(match self.next() {
            Ok(Some(found)) => Next::Frame(found),
            Ok(None) => Next::End,
            Err(fault) => Next::Bad(fault),
        })
    }
}
