//! The range of a log that a table's snapshot covers, as one [`SegmentPart`] for each segment.
//!
//! This file turns a record's location into its part. A *plain* record is located by its *address*, a byte position in
//! the concatenated parts. A *packed* record, in a compressed batch, is located by its *ordinal*: its offset,
//! renumbered so that it fits in a location. Ordinals start at 0, and each segment takes at most 2³¹ of them, however
//! far away the next segment's base offset is.

use std::sync::Arc;

use super::checks::{Checks, Coverage};
use super::location::{KeyLocation, Lowest, NUMBER_BITS};
use super::part::{SegmentPart, Target};
use crate::batch::cursor::Frame;
use crate::batch::{HEADER_LEN, Limits, RecordSpan, all_spans};
use crate::error::Error;
use crate::io::{Region, Storage};
use crate::log::{LogView, SegmentInfo};
use crate::machine::mapping::Pattern;
use crate::scan::open_log::PinnedFiles;
use crate::segment::SegmentFileKind;
use crate::types::{Offset, TopicPartition};

/// The offsets that one segment can hold.
const SEGMENT_OFFSETS: u64 = 1 << 31;

/// The batches of a log up to some offset. They begin with the segment that holds the log start offset. There is at
/// least one part.
#[derive(Clone, Debug)]
pub(super) struct Segments {
    parts: Vec<Arc<SegmentPart>>,
    pub(super) checks: Arc<Checks>,
    /// All covered batches end below this offset.
    pub(super) end_offset: Offset,
    pub(super) limits: Limits,
}

impl Segments {
    /// The batches of a view that end below `end`. If `earlier` is given, the result keeps its parts and continues
    /// them. The view must then have the last segment of `earlier`, but may have lost those before it.
    pub(super) fn new(
        partition: &TopicPartition,
        view: &LogView,
        end: Offset,
        earlier: Option<&Self>,
    ) -> Result<Self, Error> {
        let start =
            earlier.map_or(view.offsets().log_start_offset, |earlier| earlier.last().segment.base_offset());
        let segments = &view.pinned_segments()[view.segment_number(start)..=view.segment_number(end)];
        debug_assert!(earlier.is_none_or(|earlier| Arc::ptr_eq(&earlier.last().segment, &segments[0])));

        // Only the last of the earlier parts can have grown.
        let mut parts =
            earlier.map_or_else(Vec::new, |earlier| earlier.parts[..earlier.parts.len() - 1].to_vec());
        for (number, segment) in segments.iter().enumerate() {
            let is_last = number + 1 == segments.len();
            let len = if is_last { segment.position_of_limit(end)? } else { segment.size() };
            let before = parts.last();
            let address = before.map_or(0, |before| before.address + before.len);
            let ordinal = before.map_or(0, |before| {
                before.ordinal_of(segment.base_offset()).min(before.ordinal + SEGMENT_OFFSETS)
            });

            let most = 1 << (NUMBER_BITS - 1);
            if address + len > most {
                return Err(Error::LogTooLong { partition: partition.clone(), bytes: address + len, most });
            }
            if (ordinal + SEGMENT_OFFSETS) >> NUMBER_BITS != 0 {
                return Err(Error::Unsupported {
                    path: segment.path(SegmentFileKind::Log),
                    offset: segment.base_offset(),
                    position: 0,
                    reason: "the segments span more than 2^41 offsets; delete old records first".to_owned(),
                });
            }

            parts.push(Arc::new(SegmentPart {
                segment: Arc::clone(segment),
                number: parts.len(),
                len,
                address,
                ordinal,
                mapped: Default::default(),
            }));
        }

        let checks = match earlier {
            Some(earlier) => Arc::clone(&earlier.checks),
            None => Arc::new(Checks::new(partition, Coverage::default(), 0)),
        };
        Ok(Self { parts, checks, end_offset: end, limits: view.limits.clone() })
    }

    pub(super) fn parts(&self) -> &[Arc<SegmentPart>] {
        &self.parts
    }

    pub(super) fn last(&self) -> &SegmentPart {
        &self.parts[self.parts.len() - 1]
    }

    /// The files and the listing of the parts, skipping the `first` parts, in the form that a scan or a checkpoint
    /// needs.
    pub(super) fn files(&self, first: usize, storage: Arc<dyn Storage>) -> (PinnedFiles, Vec<SegmentInfo>) {
        let mut segments = Vec::new();
        let mut infos = Vec::new();
        for SegmentPart { segment, len, .. } in self.parts[first..].iter().map(Arc::as_ref) {
            let path = segment.path(SegmentFileKind::Log);
            infos.push(SegmentInfo { base_offset: segment.base_offset(), path, len: *len, has_index: true });
            segments.push(Arc::clone(segment));
        }
        (PinnedFiles { storage, segments }, infos)
    }

    #[inline(always)]
    pub(super) fn part_at(&self, address: u64) -> &SegmentPart {
        // Several parts can have the same address. All but the last of them are then empty, so take the last.
        &self.parts[self.parts[1..].partition_point(|part| part.address <= address)]
    }

    pub(super) fn part_of_ordinal(&self, ordinal: u64) -> &SegmentPart {
        &self.parts[self.parts[1..].partition_point(|part| part.ordinal <= ordinal)]
    }

    fn part_of_offset(&self, offset: Offset) -> &SegmentPart {
        &self.parts[self.parts[1..].partition_point(|part| part.segment.base_offset() <= offset)]
    }

    /// A point in the log that is before every record at or above an offset. Some lower records may also be after the
    /// point, because for plain records it is the start of a batch.
    pub(super) fn lowest_from(&self, offset: Offset) -> Result<Lowest, Error> {
        let offset = offset.min(self.end_offset);
        let part = self.part_of_offset(offset);
        let offset = offset.max(part.segment.base_offset());
        let position = part.segment.position_of_limit(offset)?;
        let ordinal = part.ordinal_of(offset).min(part.ordinal + SEGMENT_OFFSETS);
        Ok(Lowest {
            plain: KeyLocation::plain(part.address + position, false),
            packed: KeyLocation::packed(ordinal, false),
        })
    }

    /// Like [`lowest_from`](Self::lowest_from), but exact: the point is also after all records below the offset.
    pub(super) fn exact_lowest_from(&self, offset: Offset) -> Result<Lowest, Error> {
        let mut lowest = self.lowest_from(offset)?;
        let address = lowest.plain.number();
        let part = self.part_at(address);
        let position = address - part.address;
        // If the point is at the start of a plain batch, move it past that batch's records below the offset.
        if position < part.len
            && let Frame::Batch(frame) =
                part.find_batch(Target::Position(position), Some(position), Pattern::Scan)?.frame
            && !frame.is_packed()
        {
            let is_valid = all_spans(&frame, &frame.bytes()[HEADER_LEN..], |span| {
                if frame.base_offset().0.wrapping_add(span.offset_delta.into()) < offset.0 {
                    lowest.plain = KeyLocation::plain(address + (HEADER_LEN + span.end) as u64, false);
                }
            });
            if !is_valid {
                return Err(part.changed(position));
            }
        }
        Ok(lowest)
    }

    /// The bytes from an address to the end of its part. They are empty if the part is not mapped yet. They are also
    /// empty if a checkpoint let the load skip the address, because such bytes must be checked before use.
    #[inline(always)]
    pub(super) fn mapped_from(&self, address: u64, pattern: Pattern) -> &[u8] {
        if self.checks.is_skipped(address) {
            return &[];
        }
        let part = self.part_at(address);
        let mapped = part.mapped[pattern as usize].get();
        mapped.and_then(|bytes| bytes.get((address - part.address) as usize..)).unwrap_or_default()
    }

    /// The bytes of a plain record's part, and the positions of the record's fields in them.
    #[inline]
    pub(super) fn plain(
        &self,
        location: KeyLocation,
        pattern: Pattern,
    ) -> Result<(&Region, RecordSpan), Error> {
        let address = location.number();
        let part = self.part_at(address);
        let bytes = part.bytes(pattern)?;
        Ok((bytes, self.checks.record(part, bytes, address - part.address, pattern)?))
    }
}
