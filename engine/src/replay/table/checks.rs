//! Checks the records that a table reads from the part of the log that its checkpoint covers.
//!
//! A scan checks all that it reads, but a load skips the bytes that its checkpoint covers. Each
//! [block](super::log_blocks) of those bytes is checked when it is first used: against its checksum in the checkpoint,
//! or else by the CRCs of its batches.
//!
//! A batch's CRC leaves out its base offset and leader epoch, so a block can differ from its checksum although the CRCs
//! of its batches are right. The stored checksums are themselves checked before use, so such a difference always means
//! that the log has changed. Only the reads of that block fail.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::log_blocks::LogBlocks;
use super::part::{SegmentPart, Target, prefetch_if_long};
use crate::format::batch::cursor::FrameAt;
use crate::format::batch::{HEADER_LEN, RecordSpan, record_span};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::segment::SegmentFileKind;
use crate::replay::scan::checkpoint::{CheckpointStatus, CoveredSegment};
use crate::runtime::checkpoint::{BlockSet, Checkpoint, Damage, Mismatch};
use crate::sys::machine::mapping::{Pattern, prefetch_pages};
use crate::sys::machine::sync::ArcSwap;
use crate::sys::threshold::Threshold;

/// Log2 of the size of the log's blocks, unless a checkpoint has another: one page.
const BLOCK_BITS: Threshold<u8> = Threshold::new(12, &[6, 9]);
/// A batch up to this size is checked whole. For a larger one, it is cheaper to check the blocks of its header and of
/// one record.
const WHOLE_BATCH_BYTES_MAX: Threshold<u64> = Threshold::new(8 << 10, &[0]);
/// The most bytes that a lookup prefetches before it knows the size of its record.
const EXPECTED_RECORD_BYTES_MAX: u64 = 16 << 10;

/// The part of a log that a checkpoint covers.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) segments: Vec<CoveredSegment>,
    /// `None` without a checkpoint.
    pub(super) blocks: Option<LogBlocks>,
}

/// The integrity state of a log and its checkpoint, shared by the snapshots that follow from one load.
#[derive(Debug)]
pub(super) struct Checks {
    partition: TopicPartition,
    /// The load has skipped the addresses below this one.
    skipped_end: u64,
    /// The mean size of the skipped records.
    record_bytes: u64,
    pub(super) block_bits: u8,
    /// The blocks whose skipped bytes have been checked and found intact.
    checked_blocks: BlockSet,
    /// The coverage of the last checkpoint that was read or written. Writing the next checkpoint need not read those
    /// bytes again.
    pub(super) coverage: ArcSwap<Coverage>,
    /// Damage that was found in the checkpoint after the load.
    damage: Damage,
    /// The status that reports the damage.
    rejection: OnceLock<CheckpointStatus>,
}

/// The result of comparing bytes with their checksums.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChecksumComparison {
    Same,
    Different,
    /// There is no checksum for some of them.
    Unknown,
}

impl Checks {
    /// For a load that skips the bytes of `coverage`, whose records have `record_bytes` on average.
    pub(super) fn new(partition: &TopicPartition, coverage: Coverage, record_bytes: u64) -> Self {
        let skipped_end: u64 = coverage.segments.iter().map(|segment| segment.len).sum();
        let block_bits = coverage.blocks.as_ref().map_or(BLOCK_BITS.get(), |blocks| blocks.bits);
        Self {
            partition: partition.clone(),
            skipped_end,
            record_bytes: record_bytes.min(EXPECTED_RECORD_BYTES_MAX),
            block_bits,
            checked_blocks: BlockSet::new((skipped_end >> block_bits) as usize + coverage.segments.len()),
            coverage: ArcSwap::from_pointee(coverage),
            damage: Damage::default(),
            rejection: OnceLock::new(),
        }
    }

    #[inline]
    pub(super) fn is_rejected(&self) -> bool {
        self.damage.is_found()
    }

    /// The status of the checkpoint, if damage was found in it after the load.
    pub(super) fn rejection(&self) -> Option<&CheckpointStatus> {
        let status = || CheckpointStatus { rejected: self.damage.reason(), ..CheckpointStatus::default() };
        self.is_rejected().then(|| self.rejection.get_or_init(status))
    }

    /// Whether the load has skipped an address.
    #[inline(always)]
    pub(super) fn is_skipped(&self, address: u64) -> bool {
        address < self.skipped_end
    }

    /// Notes damage in the checkpoint, and stops using its checksums of the log.
    #[cold]
    pub(super) fn reject(&self, reason: &Mismatch) {
        self.coverage.store(Arc::default());
        self.damage.record(Checkpoint::Table, &self.partition, reason);
    }

    /// Parses the record at a position in the `bytes` of a part (a segment), and checks its blocks unless that was done
    /// before.
    #[inline]
    pub(super) fn record(
        &self,
        part: &SegmentPart,
        bytes: &[u8],
        position: u64,
        pattern: Pattern,
    ) -> Result<RecordSpan, Error> {
        if !self.is_skipped(part.address + position) {
            return record_span(bytes, position as usize).ok_or_else(|| part.changed(position));
        }

        let first_block = position >> self.block_bits;
        if !self.is_checked(part, first_block) {
            self.check_first_block(part, bytes, position, pattern)?;
        }

        // Parsing may read unchecked bytes. That is safe, because it reads only the record, which is checked before it
        // is returned.
        let Some(span) = record_span(bytes, position as usize) else {
            // A wrong CRC would explain the failure, and gives the more exact error.
            part.check_batches(position..position + 1, pattern)?;
            return Err(part.changed(position));
        };

        // Check the record's other blocks, but only up to the end of the skipped bytes. A record that starts in those
        // bytes also ends in them, unless its length field is damaged. In that case, the check of the block with that
        // field fails.
        let end = (span.end as u64).min(self.skipped_end - part.address);
        let last_block = (end - 1) >> self.block_bits;
        for block in first_block + 1..=last_block {
            if !self.is_checked(part, block) {
                self.check_remaining_blocks(part, bytes, block << self.block_bits..end, pattern)?;
                break;
            }
        }
        Ok(span)
    }

    #[inline(always)]
    fn is_checked(&self, part: &SegmentPart, block: u64) -> bool {
        self.checked_blocks.contains(self.block_index(part, block))
    }

    #[inline(always)]
    fn mark_checked(&self, part: &SegmentPart, block: u64) {
        self.checked_blocks.insert(self.block_index(part, block));
    }

    /// The index of a part's block in `checked_blocks`. Dividing the part's address by the block size counts only whole
    /// blocks, but each earlier part may also end with a short one. So the number of earlier parts is added.
    #[inline(always)]
    fn block_index(&self, part: &SegmentPart, block: u64) -> usize {
        ((part.address >> self.block_bits) + block) as usize + part.number
    }

    /// Checks the block in which the record at `position` starts.
    #[cold]
    fn check_first_block(
        &self,
        part: &SegmentPart,
        bytes: &[u8],
        position: u64,
        pattern: Pattern,
    ) -> Result<(), Error> {
        let block = position >> self.block_bits;
        let expected_end = (position + self.record_bytes).min(part.len);
        let block_end = (block + 1) << self.block_bits;
        if pattern == Pattern::Lookup && expected_end > block_end {
            // Request the record's likely pages at once, instead of a second time when its length is known.
            prefetch_pages(bytes.get(position as usize..expected_end as usize).unwrap_or_default());
        }
        self.check_block(part, bytes, block, pattern)
    }

    /// Checks the blocks of some positions, which start at a block boundary.
    #[cold]
    fn check_remaining_blocks(
        &self,
        part: &SegmentPart,
        bytes: &[u8],
        positions: Range<u64>,
        pattern: Pattern,
    ) -> Result<(), Error> {
        let first_block = positions.start >> self.block_bits;
        let blocks = first_block..positions.end.div_ceil(1 << self.block_bits);
        if pattern == Pattern::Lookup && blocks.end - blocks.start > 1 {
            prefetch_pages(&bytes[positions.start as usize..positions.end as usize]);
        }
        for block in blocks {
            if !self.is_checked(part, block) {
                self.check_block(part, bytes, block, pattern)?;
            }
        }
        Ok(())
    }

    /// Checks one block, by its checksum or else by its batches, and marks it as checked.
    fn check_block(
        &self,
        part: &SegmentPart,
        bytes: &[u8],
        block: u64,
        pattern: Pattern,
    ) -> Result<(), Error> {
        let skipped_len = part.len.min(self.skipped_end - part.address);
        let block_start = block << self.block_bits;
        let block_end = ((block + 1) << self.block_bits).min(skipped_len);
        let positions = block_start..block_end;
        let comparison = self.compare(part, bytes, positions.clone());
        if comparison != ChecksumComparison::Same {
            // Check the batches even after a difference, because a wrong CRC gives the more exact error.
            let batches = part.check_batches(positions.clone(), pattern)?;
            if comparison == ChecksumComparison::Different {
                return Err(differs(part, positions.start));
            }
            // The CRCs of these batches are right, so every other block that they fill completely is checked too.
            let first_filled = batches.start.div_ceil(1 << self.block_bits);
            let filled_end = batches.end.min(skipped_len) >> self.block_bits;
            for filled in first_filled..filled_end {
                self.mark_checked(part, filled);
            }
        }
        self.mark_checked(part, block);
        Ok(())
    }

    /// Checks the base offset of the batch at a position, which its CRC leaves out.
    #[inline]
    pub(super) fn check_base_offset(
        &self,
        part: &SegmentPart,
        position: u64,
        pattern: Pattern,
    ) -> Result<(), Error> {
        if !self.is_skipped(part.address + position) {
            return Ok(());
        }
        let last_position = position + size_of::<Offset>() as u64 - 1;
        let first_block = position >> self.block_bits;
        let last_block = last_position >> self.block_bits;
        for block in first_block..=last_block {
            if !self.is_checked(part, block) {
                self.check_block(part, part.bytes(pattern)?, block, pattern)?;
            }
        }
        Ok(())
    }

    /// Checks the record at a position again: by the checksums of its blocks if a checkpoint has those, or else by the CRC
    /// of its batch.
    pub(super) fn check_again(&self, part: &SegmentPart, position: u64) -> Result<(), Error> {
        let bytes = part.bytes(Pattern::Lookup)?;
        if let Some(span) = record_span(bytes, position as usize) {
            prefetch_if_long(&bytes[span.start..span.end], Pattern::Lookup);
            if self.compare(part, bytes, position..span.end as u64) == ChecksumComparison::Same {
                return Ok(());
            }
        }
        // After a difference too, because the damage may be in another batch of those blocks.
        part.find_batch(Target::Position(position), self.batch_near(part, position), Pattern::Lookup)
            .map(drop)
    }

    /// Finds the batch of the record at a position. It checks at least the batch's header and that record, even if
    /// their blocks were checked before.
    pub(super) fn batch_of_record<'a>(
        &self,
        part: &'a SegmentPart,
        position: u64,
    ) -> Result<FrameAt<'a>, Error> {
        let target = Target::Position(position);
        let bytes = part.bytes(Pattern::Lookup)?;
        let near = self.batch_near(part, position);
        let mut comparison = ChecksumComparison::Unknown;
        // For a large batch, compare only the blocks of its header and of the record with their checksums.
        if let Some(near) = near
            && let Ok(found) = part.walk_to(near, target, Pattern::Lookup)
            && found.size > WHOLE_BATCH_BYTES_MAX.get()
            && let Some(span) = record_span(bytes, position as usize)
        {
            prefetch_if_long(&bytes[span.start..span.end], Pattern::Lookup);
            comparison = self.compare(part, bytes, found.position..found.position + HEADER_LEN as u64);
            if comparison == ChecksumComparison::Same {
                comparison = self.compare(part, bytes, position..span.end as u64);
            }
            if comparison == ChecksumComparison::Same {
                return Ok(found);
            }
        }

        // In every other case, check the CRC of the whole batch.
        let found = part.find_batch(target, near, Pattern::Lookup)?;
        if comparison == ChecksumComparison::Different {
            // A block differs from its checksum, but the CRC of this batch is right. If another batch in the same
            // blocks is damaged, that explains the difference, and this record can be used. If none is, a field
            // outside the CRCs has changed, possibly in this batch.
            let start = (found.position >> self.block_bits) << self.block_bits;
            let end = (found.position + found.size).next_multiple_of(1 << self.block_bits);
            let are_all_crcs_right = part.check_batches(start..end, Pattern::Lookup).is_ok();
            if are_all_crcs_right {
                return Err(differs(part, found.position));
            }
        }
        Ok(found)
    }

    /// The position of the batch that holds the first byte of the block around `position`. A search can walk on from
    /// there. Returns `None` if the checkpoint does not cover the block, or is damaged.
    fn batch_near(&self, part: &SegmentPart, position: u64) -> Option<u64> {
        let coverage = self.coverage.load();
        let blocks = coverage.blocks.as_ref()?;
        let block = blocks.block_at(part.number, position)?;
        blocks.first_batch(&block).inspect_err(|reason| self.reject(reason)).ok()
    }

    /// Compares the blocks of some positions in the `bytes` of a part with their checksums.
    fn compare(&self, part: &SegmentPart, bytes: &[u8], positions: Range<u64>) -> ChecksumComparison {
        let coverage = self.coverage.load();
        let Some(blocks) = &coverage.blocks else { return ChecksumComparison::Unknown };
        let mut position = positions.start;
        loop {
            let Some(block) = blocks.block_at(part.number, position) else {
                return ChecksumComparison::Unknown;
            };
            // The checksum may be from the checkpoint of a later snapshot. It then covers more of the block than
            // `bytes` has, and cannot be used.
            let Some(found) = bytes.get(block.positions.clone()) else { return ChecksumComparison::Unknown };
            match blocks.matches(&block, found) {
                Ok(true) => position = block.positions.end as u64,
                Ok(false) => return ChecksumComparison::Different,
                Err(reason) => {
                    self.reject(&reason);
                    return ChecksumComparison::Unknown;
                }
            }
            if position >= positions.end {
                return ChecksumComparison::Same;
            }
        }
    }
}

/// The error for bytes that differ from their checksum, although their batches pass their CRCs.
#[cold]
fn differs(part: &SegmentPart, position: u64) -> Error {
    let reason = "the bytes differ from those that the table's checkpoint covers; run `redrive verify`, and delete \
                  the checkpoint if the log is right";
    Error::Changed { path: part.segment.path(SegmentFileKind::Log), position, reason: reason.to_owned() }
}
