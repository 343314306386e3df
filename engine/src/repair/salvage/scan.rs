//! Finds the intact batches of a damaged segment, and plans the edits that drop or repair everything else.
//!
//! The scan keeps each batch that passes its CRC. After damage, it searches byte by byte for the next run of adjacent
//! intact batches. A record's value can itself contain whole batches, so a run must also be shown to belong to the log.
//!
//! A batch's CRC leaves out its first four fields. So a batch that passes may still need a repair:
//!
//! | field | its right value is |
//! |---|---|
//! | base offset | the only one that fits between the neighbours; if compaction has left a choice, the batch is dropped |
//! | length | the one with which the CRC passes |
//! | leader epoch | that of the previous batch |
//! | magic | 2 |

use std::ops::Range;

use bytes::{Buf, BufMut};

use super::plan::{Edit, SEGMENT_OFFSETS_MAX, SegmentPlan, Stamp};
use crate::format::batch::cursor::Frame;
use crate::format::batch::marker::MARKER_LEN;
use crate::format::batch::{CRC_START, HEADER_LEN, LOG_OVERHEAD};
use crate::sys::machine::crc::crc32c;

const MAGIC: u8 = 2;
/// The leader epoch of a batch that was written without one. No valid epoch is lower.
const NO_LEADER_EPOCH: i32 = -1;

/// What other files show about a segment.
pub(super) struct Surroundings<'a> {
    /// The base offset of the next segment.
    pub(super) next_base: Option<i64>,
    /// The leader epoch of the next segment's first batch.
    pub(super) next_epoch: Option<i32>,
    /// The offset that the log is known to have reached.
    pub(super) log_end: i64,
    /// Whether the log was never compacted, so that every missing offset is a loss.
    pub(super) is_dense: bool,
    /// Whether the store's journal names the segment as the active one, which compaction never reaches.
    pub(super) is_active: bool,
    /// The positions in the segment's offset index, in order.
    pub(super) indexed: &'a [usize],
    /// The position after the file's last byte that is not zero. Zeros may follow after a power loss or with
    /// `preallocate`. The last batch may end later, if its own last bytes are zeros.
    pub(super) data_end: usize,
}

/// The unchecked header of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
struct UncheckedHeader {
    base_offset: i64,
    /// The position after the batch.
    end: usize,
    leader_epoch: i32,
    magic: u8,
    crc: u32,
    offset_count: i64,
    max_timestamp: i64,
}

impl UncheckedHeader {
    fn at(bytes: &[u8], position: usize) -> Option<Self> {
        let mut fields = bytes.get(position..)?.get(..HEADER_LEN)?;
        let base_offset = fields.get_i64();
        let end = position + LOG_OVERHEAD + fields.get_u32() as usize;
        let leader_epoch = fields.get_i32();
        let magic = fields.get_u8();
        let crc = fields.get_u32();
        let _attributes = fields.get_i16();
        let offset_count = i64::from(fields.get_i32()) + 1;
        let _base_timestamp = fields.get_i64();
        Some(Self {
            base_offset,
            end,
            leader_epoch,
            magic,
            crc,
            offset_count,
            max_timestamp: fields.get_i64(),
        })
    }

    fn end_offset(&self) -> i64 {
        self.base_offset.saturating_add(self.offset_count)
    }

    /// Writes the fields that the CRC leaves out.
    fn repair(&self, mut batch: &mut [u8]) {
        let length = batch.len() - LOG_OVERHEAD;
        batch.put_i64(self.base_offset);
        batch.put_u32(length as u32);
        batch.put_i32(self.leader_epoch);
        batch.put_u8(self.magic);
    }
}

struct Scan<'a> {
    bytes: &'a [u8],
    surroundings: &'a Surroundings<'a>,
    segment: &'a mut SegmentPlan,
    /// The end of the offsets that the segment can have.
    offset_limit: i64,
    /// The position after the last batch that was kept.
    kept_end: usize,
    /// The position at which the last search has found a run. While it is still ahead, no new search is needed.
    run_start: usize,
}

/// Fills in the edits and the end offset of a segment that has neither yet.
pub(super) fn scan(segment: &mut SegmentPlan, bytes: &[u8], surroundings: &Surroundings<'_>) {
    let widest = segment.offsets.start.saturating_add(SEGMENT_OFFSETS_MAX + 1);
    let offset_limit = surroundings.next_base.map_or(widest, |next| next.min(widest));
    let mut scan = Scan { bytes, surroundings, segment, offset_limit, kept_end: 0, run_start: 0 };
    let mut position = 0;
    while position < surroundings.data_end {
        position = scan.step(position);
    }
    // Drop the bytes after the last kept batch. They stand for the offsets up to the next segment or the log's end.
    if scan.kept_end < bytes.len() {
        let end = surroundings.next_base.unwrap_or(surroundings.log_end);
        scan.drop_up_to(bytes.len(), end.min(offset_limit).max(scan.next_offset()));
    }
}

impl Scan<'_> {
    fn next_offset(&self) -> i64 {
        self.segment.offsets.end
    }

    /// The offsets that the next batch can have.
    fn free_offsets(&self) -> Range<i64> {
        self.next_offset()..self.offset_limit
    }

    /// Keeps or skips the bytes at a position, and returns a later position.
    fn step(&mut self, position: usize) -> usize {
        if let Some(header) = self.intact_at(position) {
            return self.keep(position, header);
        }
        // A message in an old format is kept only if it directly follows the last kept one, and needs no repair.
        let checks_fields = true;
        if let Ok(legacy @ Frame::Legacy(_)) = Frame::parse(&self.bytes[position..], checks_fields)
            && legacy.verify().is_ok()
            && position == self.kept_end
            && self.free_offsets().contains(&legacy.last_offset().0)
        {
            self.segment.offsets.end = legacy.last_offset().next().0;
            self.kept_end += legacy.size() as usize;
            return self.kept_end;
        }

        let Some(header) = UncheckedHeader::at(self.bytes, position) else { return self.bytes.len() };
        // The batch is damaged, so search for the next run, unless an earlier search has found one that is still ahead.
        // Reusing that result keeps the scan linear.
        if self.run_start <= position {
            self.run_start = self.next_run(position + 1);
            // If only the length is damaged, the batch passes its CRC when it is taken to end where that run starts.
            let resized = UncheckedHeader { end: self.run_start, ..header };
            if self.passes_crc(position, &resized) {
                return self.keep(position, resized);
            }
        }

        // If the base offset and magic are plausible, trust the length and skip the whole batch. A run inside it is
        // then part of a record's value. But the offset index points only at batches of the log. So if it points
        // between the start of the run and the end of this batch, the length is wrong.
        let batch_end = header.end.min(self.bytes.len());
        let indexed = self.surroundings.indexed;
        let next_indexed = indexed.get(indexed.partition_point(|start| *start < self.run_start));
        let covers_indexed_batch = next_indexed.is_some_and(|start| *start < batch_end);
        if self.is_plausible(position, &header) && !covers_indexed_batch {
            return batch_end;
        }
        self.run_start
    }

    fn is_plausible(&self, position: usize, header: &UncheckedHeader) -> bool {
        header.magic == MAGIC
            && self.free_offsets().contains(&header.base_offset)
            && header.end >= position + HEADER_LEN
    }

    fn passes_crc(&self, position: usize, header: &UncheckedHeader) -> bool {
        (position + HEADER_LEN..=self.bytes.len()).contains(&header.end)
            && header.offset_count > 0
            && crc32c(&self.bytes[position + CRC_START..header.end]) == header.crc
    }

    fn intact_at(&self, position: usize) -> Option<UncheckedHeader> {
        UncheckedHeader::at(self.bytes, position).filter(|header| self.passes_crc(position, header))
    }

    /// The position of the next run of intact batches that belongs to the log, or the end of the file.
    fn next_run(&self, mut position: usize) -> usize {
        while position < self.surroundings.data_end
            && let Some(header) = UncheckedHeader::at(self.bytes, position)
        {
            if !self.is_plausible(position, &header) || !self.passes_crc(position, &header) {
                position += 1;
                continue;
            }
            // Follow the run. It belongs to the log if the offset index points at one of its batches, or if it ends as
            // a part of the log would.
            let mut last = header;
            let mut is_indexed = self.surroundings.indexed.binary_search(&position).is_ok();
            while !is_indexed && let Some(next) = self.intact_at(last.end) {
                is_indexed = self.surroundings.indexed.binary_search(&last.end).is_ok();
                last = next;
            }
            if is_indexed || self.ends_like_a_log(&last) {
                return position;
            }
            position = last.end;
        }
        self.bytes.len()
    }

    /// Whether the bytes after a run, whose last batch is `last`, show that the run is part of the log. Such a run is
    /// followed by the end of the file, zeros or a damaged batch. A run inside a record's value is followed by the rest
    /// of that record instead.
    fn ends_like_a_log(&self, last: &UncheckedHeader) -> bool {
        let rest = &self.bytes[last.end..];
        // The test for zeros leaves out the base offset, which is the header's first field.
        let is_zeroed =
            rest.get(size_of::<i64>()..HEADER_LEN).is_some_and(|header| header.iter().all(|byte| *byte == 0));
        let has_next_base_offset = rest.starts_with(&last.end_offset().to_be_bytes());
        rest.is_empty()
            || is_zeroed
            || has_next_base_offset
            || UncheckedHeader::at(self.bytes, last.end)
                .is_some_and(|next| self.is_plausible(last.end, &next))
    }

    /// Keeps a batch that passes its CRC, and repairs its header if necessary. If its base offset cannot be determined,
    /// it is skipped instead. Returns the position after it.
    fn keep(&mut self, position: usize, found: UncheckedHeader) -> usize {
        let Some(base_offset) = self.base_offset(position, &found) else { return found.end };
        let has_skipped_bytes = position > self.kept_end;
        let has_lost_offsets = self.surroundings.is_dense && base_offset > self.next_offset();
        if has_skipped_bytes || has_lost_offsets {
            self.drop_up_to(position, base_offset);
        }

        let correct =
            UncheckedHeader { base_offset, leader_epoch: self.leader_epoch(&found), magic: MAGIC, ..found };
        if UncheckedHeader::at(self.bytes, position) != Some(correct) {
            let mut batches = self.bytes[position..correct.end].to_vec();
            correct.repair(&mut batches);
            self.segment.edits.push(Edit {
                removed: position..correct.end,
                gap: base_offset..base_offset,
                batches,
                ..Edit::default()
            });
        }

        self.segment.offsets.end = correct.end_offset();
        self.segment.stamp = Stamp { leader_epoch: correct.leader_epoch, timestamp: correct.max_timestamp };
        self.kept_end = correct.end;
        correct.end
    }

    /// Plans to drop the bytes from the last kept batch up to `position`. The offsets up to `offset` become a gap.
    fn drop_up_to(&mut self, position: usize, offset: i64) {
        let removed = self.kept_end..position;
        let is_one_batch =
            UncheckedHeader::at(self.bytes, removed.start).is_some_and(|header| header.end == removed.end);
        // Note if the loss is exactly one data batch, because then no marker was lost. That is not certain at the end
        // of the file, where later batches or segments may be missing as well.
        let is_one_data_batch = is_one_batch && removed.len() != MARKER_LEN && position < self.bytes.len();
        let gap = self.next_offset()..offset;
        self.segment.edits.push(Edit {
            removed,
            gap,
            batches: Vec::new(),
            is_one_data_batch,
            stamp: self.segment.stamp,
        });
        self.segment.offsets.end = offset;
    }

    /// The offset at which the log continues after a batch, if the next batch or the end of the data shows that.
    fn offset_after(&self, batch: &UncheckedHeader) -> Option<i64> {
        if batch.end >= self.surroundings.data_end {
            return Some(self.surroundings.next_base.unwrap_or(self.surroundings.log_end));
        }
        self.intact_at(batch.end).map(|next| next.base_offset)
    }

    /// The base offset that agrees with the batch's neighbours, or `None` if that cannot be determined. It is either
    /// the stored one or `lowest`, which directly follows the last kept batch.
    ///
    /// The first rule that applies decides. In these examples, `lowest` is 100 and every batch has 10 offsets:
    ///
    /// | rule | stored base | next two bases | result |
    /// |---|---|---|---|
    /// | 1. the two agree | 100 | any | 100 |
    /// | 2. the batch after the next confirms the stored base | 120 | 125 (damaged), 140 | 120 |
    /// | 3. the next batch confirms `lowest` | 120 | 110, 120 | 100 |
    /// | 4. the segment was never compacted, and nothing supports the stored base | 120 | unreadable | 100 |
    /// | 5. the stored base makes the batch overlap the next | 120 | 125, 135 | `None` |
    /// | 6. nothing contradicts the stored base | 120 | 150, 160 | 120 |
    fn base_offset(&self, position: usize, batch: &UncheckedHeader) -> Option<i64> {
        let lowest = self.next_offset();
        let lowest_end = lowest.checked_add(batch.offset_count).filter(|end| *end <= self.offset_limit)?;

        // Rule 1.
        if batch.base_offset == lowest {
            return Some(lowest);
        }

        // A stored base that does not fit the free offsets is never kept: rules 2 and 6 then return `None`.
        let stored_fits = batch.base_offset > lowest && batch.end_offset() <= self.offset_limit;
        let stored_if_fitting = stored_fits.then_some(batch.base_offset);

        // Rule 2. If the next batch overlaps this one here, it is the next batch whose base offset is damaged.
        let next = self.intact_at(batch.end);
        if let Some(next) = &next {
            let predicted = batch.end_offset().saturating_add(next.offset_count);
            if self.offset_after(next) == Some(predicted) {
                return stored_if_fitting;
            }
        }

        // Rules 3 and 4. `lowest` is possible only if no bytes were dropped before this batch.
        let after = self.offset_after(batch);
        let follows_kept_batch = position == self.kept_end;
        let is_lowest_confirmed = after == Some(lowest_end);
        let has_no_gaps = self.surroundings.is_dense || self.surroundings.is_active;
        let is_stored_unsupported = next.is_none() && after != Some(batch.end_offset());
        if follows_kept_batch && (is_lowest_confirmed || (has_no_gaps && is_stored_unsupported)) {
            return Some(lowest);
        }

        // Rules 5 and 6.
        let overlaps_next =
            next.is_some_and(|next| (lowest_end..batch.end_offset()).contains(&next.base_offset));
        if overlaps_next { None } else { stored_if_fitting }
    }

    /// The leader epoch to keep for a batch. Epochs never fall, so one outside the range of its neighbours is wrong,
    /// and the previous batch's epoch replaces it.
    fn leader_epoch(&self, batch: &UncheckedHeader) -> i32 {
        let previous = self.segment.stamp.leader_epoch;
        if batch.leader_epoch == previous {
            return previous;
        }
        let next = self.intact_at(batch.end).map(|next| next.leader_epoch).or(self.surroundings.next_epoch);
        let is_wrong = match next {
            // The neighbours contradict each other, so they show nothing about this batch.
            Some(next) if next < previous => false,
            Some(next) => !(previous..=next).contains(&batch.leader_epoch),
            None => batch.leader_epoch < previous,
        };
        if is_wrong || batch.leader_epoch < NO_LEADER_EPOCH { previous } else { batch.leader_epoch }
    }
}
