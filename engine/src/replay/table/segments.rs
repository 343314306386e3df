//! The part of a log that a table covers, and the records that can be read from it in place.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::location::{Location, Lowest, NUMBER_BITS};
use crate::batch::cursor::{BatchCursor, Frame, FrameAt};
use crate::batch::{HEADER_LEN, Limits, RecordSpan, all_spans, record_span};
use crate::error::{Error, Reason};
use crate::io::{Region, Storage};
use crate::log::{LogView, SegmentInfo};
use crate::replay::open_log::PinnedFiles;
use crate::segment::SegmentFileKind;
use crate::segment::segment::Segment;
use crate::threshold::Threshold;
use crate::types::{Offset, TopicPartition};

/// The offsets that one segment can hold.
const SEGMENT_OFFSETS: u64 = 1 << 31;
/// The bytes of log that are checked together after a checkpoint.
const BLOCK_BYTES: Threshold<u64> = Threshold::new(4 << 10, &[32, 300]);

/// The whole batches at the start of one segment.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) segment: Arc<Segment>,
    pub(super) len: u64,
    /// The address of its first byte.
    pub(super) address: u64,
    /// The ordinal of its base offset.
    ordinal: u64,
    /// Mapped on first use.
    bytes: OnceLock<Region>,
}

/// What a search for a batch looks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    /// A byte position in the segment.
    Position(u64),
    Offset(Offset),
}

impl Part {
    #[inline(always)]
    pub(super) fn bytes(&self) -> Result<&Region, Error> {
        match self.bytes.get() {
            Some(bytes) => Ok(bytes),
            None => self.map(),
        }
    }

    #[cold]
    fn map(&self) -> Result<&Region, Error> {
        let bytes = self.segment.first_bytes(self.len)?;
        Ok(self.bytes.get_or_init(|| bytes))
    }

    #[inline(always)]
    pub(super) fn ordinal_of(&self, offset: Offset) -> u64 {
        self.ordinal + offset.0.abs_diff(self.segment.base_offset().0)
    }

    #[inline(always)]
    pub(super) fn offset_of(&self, ordinal: u64) -> Offset {
        Offset(self.segment.base_offset().0.wrapping_add_unsigned(ordinal - self.ordinal))
    }

    /// The batch that holds a target, after a check of its CRC. `near` is the position of a batch shortly before it.
    pub(super) fn find_batch(&self, target: Target, near: Option<u64>) -> Result<FrameAt<'_>, Error> {
        let from = near.or_else(|| self.indexed_position(target)).unwrap_or(0);
        // The offset index is only a hint.
        self.find_batch_from(from, target).or_else(|_| self.find_batch_from(0, target))
    }

    fn indexed_position(&self, target: Target) -> Option<u64> {
        let index = self.segment.offset_index().ok()?;
        let entry = match target {
            Target::Position(position) => {
                index.first_after(position).checked_sub(1).and_then(|at| index.get(at))
            }
            Target::Offset(offset) => Some(index.lookup(offset)),
        };
        u64::try_from(entry?.position).ok()
    }

    fn find_batch_from(&self, from: u64, target: Target) -> Result<FrameAt<'_>, Error> {
        let mut cursor = BatchCursor::new(self.bytes()?, from.min(self.len));
        loop {
            let position = cursor.position();
            let found = cursor.next().map_err(|fault| self.corrupt(position, fault.into()))?;
            let found = found.ok_or_else(|| self.changed(position))?;
            let reaches_target = match target {
                Target::Position(position) => position < found.position + found.size,
                Target::Offset(offset) => offset <= found.frame.last_offset(),
            };
            if reaches_target {
                let offset = found.frame.base_offset();
                found.frame.verify().map_err(|fault| self.segment.corrupt(position, offset, fault.into()))?;
                // A compressed message of an old format states only its last offset.
                let is_past_target = match target {
                    Target::Position(target) => target < position,
                    Target::Offset(target) => target < offset && matches!(found.frame, Frame::Batch(_)),
                };
                return if is_past_target { Err(self.changed(position)) } else { Ok(found) };
            }
        }
    }

    /// Checks the CRCs of the batches that overlap some byte positions, and returns the positions of those batches.
    fn check(&self, positions: Range<u64>) -> Result<Range<u64>, Error> {
        let mut checked = positions.start..positions.start;
        let mut near = None;
        while checked.end < positions.end.min(self.len) {
            let found = self.find_batch(Target::Position(checked.end), near)?;
            checked = checked.start.min(found.position)..found.position + found.size;
            near = Some(checked.end);
        }
        Ok(checked)
    }

    fn corrupt(&self, position: u64, reason: Reason) -> Error {
        self.segment.corrupt(position, self.segment.base_offset(), reason)
    }

    /// The error for a location that names no record.
    #[cold]
    pub(super) fn changed(&self, position: u64) -> Error {
        let reason = "a record that the table has indexed is not there".to_owned();
        Error::Changed { path: self.segment.path(SegmentFileKind::Log), position, reason }
    }
}

/// The start of a log that a checkpoint let a load skip. Its batches are checked when they are first read.
#[derive(Debug)]
struct Skipped {
    /// The address after it.
    end: u64,
    /// A bit for each block whose batches have been checked.
    checked: Vec<AtomicU64>,
}

impl Skipped {
    /// The word and the mask of a block's bit. A block that two parts share has a bit for each.
    #[inline]
    fn bit(&self, block: u64, part_number: usize) -> (&AtomicU64, u64) {
        let bit = block as usize + part_number;
        (&self.checked[bit / 64], 1 << (bit % 64))
    }

    /// Checks the batches of a block, and marks it and every other block that they fill.
    #[cold]
    fn check(&self, block: u64, part_number: usize, part: &Part) -> Result<(), Error> {
        let position = |block: u64| (block * BLOCK_BYTES.get()).saturating_sub(part.address);
        let checked = part.check(position(block)..position(block + 1))?;
        let first = (part.address + checked.start).div_ceil(BLOCK_BYTES.get());
        let end = (part.address + checked.end).min(self.end) / BLOCK_BYTES.get();
        for block in (first..end).chain([block]) {
            let (word, mask) = self.bit(block, part_number);
            word.fetch_or(mask, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The batches of a log from the segment of its start offset up to some offset. There is at least one part.
#[derive(Clone, Debug)]
pub(super) struct Segments {
    parts: Vec<Arc<Part>>,
    skipped: Option<Arc<Skipped>>,
    /// The batches end below it.
    pub(super) end_offset: Offset,
    pub(super) limits: Limits,
}

impl Segments {
    /// The batches of a view that end below `end`. With `earlier`, they follow its parts, of which the view needs only the last.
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
            parts.push(Arc::new(Part {
                segment: Arc::clone(segment),
                len,
                address,
                ordinal,
                bytes: OnceLock::new(),
            }));
        }
        Ok(Self {
            parts,
            skipped: earlier.and_then(|earlier| earlier.skipped.clone()),
            end_offset: end,
            limits: view.limits.clone(),
        })
    }

    /// Notes that no scan has checked the bytes below an address.
    pub(super) fn skip_to(&mut self, end: u64) {
        let blocks = (end / BLOCK_BYTES.get()) as usize + self.parts.len();
        let checked = (0..=blocks / 64).map(|_| AtomicU64::new(0)).collect();
        self.skipped = Some(Arc::new(Skipped { end, checked }));
    }

    pub(super) fn parts(&self) -> &[Arc<Part>] {
        &self.parts
    }

    pub(super) fn last(&self) -> &Part {
        &self.parts[self.parts.len() - 1]
    }

    /// The parts from one on, as a scan or a checkpoint takes them.
    pub(super) fn files(&self, first: usize, storage: Arc<dyn Storage>) -> (PinnedFiles, Vec<SegmentInfo>) {
        let mut segments = Vec::new();
        let mut infos = Vec::new();
        for Part { segment, len, .. } in self.parts[first..].iter().map(Arc::as_ref) {
            let path = segment.path(SegmentFileKind::Log);
            infos.push(SegmentInfo { base_offset: segment.base_offset(), path, len: *len, has_index: true });
            segments.push(Arc::clone(segment));
        }
        (PinnedFiles { storage, segments }, infos)
    }

    #[inline(always)]
    fn number_at(&self, address: u64) -> usize {
        // Of parts with the same address, all but the last are empty.
        self.parts[1..].partition_point(|part| part.address <= address)
    }

    #[inline(always)]
    pub(super) fn part_at(&self, address: u64) -> &Part {
        &self.parts[self.number_at(address)]
    }

    pub(super) fn part_of_ordinal(&self, ordinal: u64) -> &Part {
        &self.parts[self.parts[1..].partition_point(|part| part.ordinal <= ordinal)]
    }

    /// A point before the records at or above an offset. It may be at the start of their batch.
    pub(super) fn lowest_from(&self, offset: Offset) -> Result<Lowest, Error> {
        let offset = offset.min(self.end_offset);
        let part = &self.parts[self.parts[1..].partition_point(|part| part.segment.base_offset() <= offset)];
        let offset = offset.max(part.segment.base_offset());
        let position = part.segment.position_of_limit(offset)?;
        let ordinal = part.ordinal_of(offset).min(part.ordinal + SEGMENT_OFFSETS);
        Ok(Lowest {
            plain: Location::plain(part.address + position, false),
            packed: Location::packed(ordinal, false),
        })
    }

    /// Like [`lowest_from`](Self::lowest_from), and after all records below the offset.
    pub(super) fn exact_lowest_from(&self, offset: Offset) -> Result<Lowest, Error> {
        let mut lowest = self.lowest_from(offset)?;
        let address = lowest.plain.number();
        let part = self.part_at(address);
        let position = address - part.address;
        if position < part.len
            && let Frame::Batch(frame) = part.find_batch(Target::Position(position), Some(position))?.frame
            && !frame.is_packed()
        {
            let is_valid = all_spans(&frame, &frame.bytes()[HEADER_LEN..], |span| {
                if frame.base_offset().0.wrapping_add(span.offset_delta.into()) < offset.0 {
                    lowest.plain = Location::plain(address + (HEADER_LEN + span.end) as u64, false);
                }
            });
            if !is_valid {
                return Err(part.changed(position));
            }
        }
        Ok(lowest)
    }

    /// The bytes from an address to the end of its part, or none if that is not mapped yet.
    #[inline(always)]
    pub(super) fn mapped_from(&self, address: u64) -> &[u8] {
        let part = self.part_at(address);
        part.bytes.get().and_then(|bytes| bytes.get((address - part.address) as usize..)).unwrap_or_default()
    }

    /// A plain record, and the bytes that its span refers to.
    #[inline]
    pub(super) fn plain(&self, location: Location) -> Result<(&Region, RecordSpan), Error> {
        let address = location.number();
        let number = self.number_at(address);
        let part = &self.parts[number];
        if let Some(skipped) = self.skipped.as_ref().filter(|skipped| address < skipped.end) {
            let block = address / BLOCK_BYTES.get();
            let (word, mask) = skipped.bit(block, number);
            if word.load(Ordering::Relaxed) & mask == 0 {
                skipped.check(block, number, part)?;
            }
        }
        let bytes = part.bytes()?;
        let position = address - part.address;
        let span = record_span(bytes, position as usize).ok_or_else(|| part.changed(position))?;
        Ok((bytes, span))
    }
}
