//! The range of a log that a table's snapshot covers, as one [`SegmentPart`] for each segment.
//!
//! This file finds the part that a [`KeyLocation`] points into, by its address or its ordinal.

use std::sync::Arc;

use super::checks::{Checks, Coverage};
use super::location::{KeyLocation, LowerBound, NUMBER_BITS};
use super::part::{SegmentPart, Target};
use crate::format::batch::cursor::Frame;
use crate::format::batch::{HEADER_LEN, Limits, RecordSpan, all_spans};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::segment::SegmentFileKind;
use crate::log::{LogView, SegmentInfo};
use crate::replay::scan::open_log::PinnedFiles;
use crate::sys::io::{Region, Storage};
use crate::sys::machine::mapping::Pattern;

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
    /// The batches of a view that end below `end`.
    pub(super) fn new(partition: &TopicPartition, view: &LogView, end: Offset) -> Result<Self, Error> {
        Self::build(partition, view, end, None)
    }

    /// These parts, continued with the batches of a view that end below `end`. The view must have the segment of the
    /// last part, but may have lost those before it.
    pub(super) fn continued(
        &self,
        partition: &TopicPartition,
        view: &LogView,
        end: Offset,
    ) -> Result<Self, Error> {
        Self::build(partition, view, end, Some(self))
    }

    fn build(
        partition: &TopicPartition,
        view: &LogView,
        end: Offset,
        earlier: Option<&Self>,
    ) -> Result<Self, Error> {
        let start =
            earlier.map_or(view.offsets().log_start_offset, |earlier| earlier.last().segment.base_offset());
        let segments = &view.segments()[view.segment_number(start)..=view.segment_number(end)];
        debug_assert!(earlier.is_none_or(|earlier| Arc::ptr_eq(&earlier.last().segment, &segments[0])));

        // Keep the earlier parts, except for the last one, which may have grown.
        let mut parts =
            earlier.map_or_else(Vec::new, |earlier| earlier.parts[..earlier.parts.len() - 1].to_vec());
        for (number, segment) in segments.iter().enumerate() {
            let is_last = number + 1 == segments.len();
            let len = if is_last { segment.position_of_limit(end)? } else { segment.size() };
            let previous = parts.last();
            let address = previous.map_or(0, |previous| previous.address + previous.len);
            let ordinal = previous.map_or(0, |previous| {
                previous.ordinal_of(segment.base_offset()).min(previous.ordinal + SEGMENT_OFFSETS)
            });

            // Addresses and ordinals must fit in the `NUMBER_BITS` of a location.
            let most = 1 << (NUMBER_BITS - 1);
            if address + len > most {
                return Err(Error::LogTooLong { partition: partition.clone(), bytes: address + len, most });
            }
            if (ordinal + SEGMENT_OFFSETS) >> NUMBER_BITS != 0 {
                let path = segment.path(SegmentFileKind::Log);
                let reason = "the segments span more than 2^41 offsets; delete old records first";
                return Err(Error::unsupported(path, segment.base_offset(), 0, reason.to_owned()));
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
            None => {
                let mean_record_bytes = 0;
                Arc::new(Checks::new(partition, Coverage::default(), mean_record_bytes))
            }
        };
        Ok(Self { parts, checks, end_offset: end, limits: view.limits.clone() })
    }

    pub(super) fn parts(&self) -> &[Arc<SegmentPart>] {
        &self.parts
    }

    pub(super) fn last(&self) -> &SegmentPart {
        &self.parts[self.parts.len() - 1]
    }

    /// The files and the listing of the parts, in the form that a scan or a checkpoint needs.
    pub(super) fn files(&self, storage: Arc<dyn Storage>) -> (PinnedFiles, Vec<SegmentInfo>) {
        self.files_from(0, storage)
    }

    /// Like `files`, starting with the part at index `first`.
    pub(super) fn files_from(
        &self,
        first: usize,
        storage: Arc<dyn Storage>,
    ) -> (PinnedFiles, Vec<SegmentInfo>) {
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

    /// A point in the log that is before every record at or above an offset. For in-place records, the point is the
    /// start of the offset's batch, so that batch's records below the offset are after the point too.
    pub(super) fn bound_at(&self, offset: Offset) -> Result<LowerBound, Error> {
        let offset = offset.min(self.end_offset);
        let part = self.part_of_offset(offset);
        let offset = offset.max(part.segment.base_offset());
        let position = part.segment.position_of_limit(offset)?;
        let ordinal = part.ordinal_of(offset).min(part.ordinal + SEGMENT_OFFSETS);
        // The tombstone bit would make the bound higher than the location of a value at this very point.
        let is_tombstone = false;
        Ok(LowerBound {
            in_place: KeyLocation::in_place(part.address + position, is_tombstone),
            compressed: KeyLocation::compressed(ordinal, is_tombstone),
        })
    }

    /// Like [`bound_at`](Self::bound_at), but exact: the point is also after all records below the offset.
    pub(super) fn exact_bound_at(&self, offset: Offset) -> Result<LowerBound, Error> {
        let mut bound = self.bound_at(offset)?;
        let address = bound.in_place.number();
        let part = self.part_at(address);
        let position = address - part.address;
        if position >= part.len {
            return Ok(bound);
        }

        // The point is at the start of a batch. If its records are in place, move the point past those below the
        // offset.
        let found = part.find_batch(Target::Position(position), Some(position), Pattern::Scan)?;
        if let Frame::Batch(frame) = found.frame
            && !frame.needs_decompression()
        {
            let is_valid = all_spans(&frame, &frame.bytes()[HEADER_LEN..], |span| {
                let record_offset = frame.base_offset().0.wrapping_add(span.offset_delta.into());
                if record_offset < offset.0 {
                    let is_tombstone = false;
                    bound.in_place =
                        KeyLocation::in_place(address + (HEADER_LEN + span.end) as u64, is_tombstone);
                }
            });
            if !is_valid {
                return Err(part.changed(position));
            }
        }
        Ok(bound)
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

    /// Checks that an in-place record is still intact.
    pub(super) fn check_record(&self, location: KeyLocation) -> Result<(), Error> {
        debug_assert!(!location.is_compressed(), "decompressing a batch checks it");
        let part = self.part_at(location.number());
        self.checks.check_again(part, location.number() - part.address)
    }

    /// The bytes of an in-place record's part, and the positions of the record's fields in them.
    #[inline]
    pub(super) fn in_place(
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
