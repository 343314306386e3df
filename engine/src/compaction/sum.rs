//! A digest of batches. Before new segments replace the old ones, they are read back. Every CRC in them must be valid,
//! and their digest must equal that of the batches that the pass has retained.
//!
//! The digest takes only the start of each batch: its base offset, length, leader epoch, magic and CRC. The CRC stands
//! for the rest.

use std::sync::Arc;

use super::Pace;
use super::parts::{PartReader, bounded_end};
use super::records::{AHEAD, RecordReader};
use crate::format::batch::{LOG_OVERHEAD, has_valid_crc};
use crate::format::error::Error;
use crate::log::segment::segment::Segment;
use crate::log::segment::{Frame, SegmentWalk};
use crate::sys::hash::mix;
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_ahead};

/// The bytes of a batch that enter the digest. The smallest message of any format has more.
const HEAD_BYTES: usize = 24;
/// The bytes that are checked between two calls of [`fault_ahead`].
const RUN_BYTES: u64 = 32 << 10;

/// A number of records, and the sum of their batches' hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    /// For the expected digest, the sweep counts these from the flags, and not from the batches.
    pub(super) records: u64,
    hashes: u64,
}

impl Sum {
    /// Digests segments from their files, and checks their CRCs and offsets.
    pub(super) fn of(
        segments: &[Arc<Segment>],
        parts: &mut PartReader,
        pace: &mut Pace<'_>,
    ) -> Result<Self, Error> {
        let cpu = CpuKind::detect();
        let mut total = Self::default();
        for segment in segments {
            let bytes = segment.bytes()?;
            let ends = parts.split(segment, 0..bytes.len() as u64)?;
            parts.read_in_order(
                &mut segment.walk_at(&bytes, 0),
                &ends,
                |reader, walk, end| {
                    let start = walk.position();
                    let end = bounded_end(walk, end);
                    let sum = cpu.run(SumBatches { segment, reader, walk, end })?;
                    Ok((sum, walk.position() - start))
                },
                |_, (sum, bytes_read)| {
                    total.records += sum.records;
                    total.hashes = total.hashes.wrapping_add(sum.hashes);
                    pace.spend(bytes_read)
                },
            )?;
        }
        Ok(total)
    }

    /// Describes how `found` differs from this expected digest, if it does.
    pub(super) fn difference(&self, found: &Self) -> Option<String> {
        if self == found {
            None
        } else if self.records == found.records {
            Some(format!("the {} retained records differ from the originals", self.records))
        } else {
            Some(format!("expected {} retained records, found {}", self.records, found.records))
        }
    }

    /// Adds the hashes of consecutive batches.
    #[inline]
    pub(super) fn add_all(&mut self, mut batches: &[u8]) {
        while let Some(size) = self.add_first(batches) {
            prefetch_ahead(batches, AHEAD);
            batches = batches.get(size..).unwrap_or_default();
        }
    }

    /// Adds the hash of the batch at the front of `bytes`, and returns its size.
    #[inline(always)]
    fn add_first(&mut self, bytes: &[u8]) -> Option<usize> {
        let (words, _) = bytes.first_chunk::<HEAD_BYTES>()?.as_chunks();
        let [offset, length_and_epoch, rest] = [words[0], words[1], words[2]].map(u64::from_be_bytes);
        self.hashes = self.hashes.wrapping_add(mix(mix(mix(offset) ^ length_and_epoch) ^ rest));
        Some(LOG_OVERHEAD + (length_and_epoch >> 32) as usize)
    }
}

/// Digests and checks the batches that start before `end`.
struct SumBatches<'a, 's> {
    segment: &'s Segment,
    reader: &'a mut RecordReader,
    walk: &'a mut SegmentWalk<'s>,
    end: u64,
}

impl Work for SumBatches<'_, '_> {
    type Output = Result<Sum, Error>;
    type Loop = loops::CheckCleanedBatches;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { segment, reader, walk, end } = self;
        let mut sum = Sum::default();
        while walk.position() < end {
            fault_ahead(walk.rest(), 0);
            let mut damaged = None;
            walk.skip_usual(
                end.min(walk.position() + RUN_BYTES),
                #[inline(always)]
                |found| {
                    let Frame::Batch(frame) = found.frame else { return };
                    prefetch_ahead(frame.bytes(), AHEAD);
                    if !has_valid_crc(frame.bytes(), cpu) {
                        damaged = Some(*found);
                    }
                    sum.records += frame.records_count() as u64;
                    sum.add_first(frame.bytes());
                },
            );
            if let Some(found) = damaged {
                segment.check_crc(&found)?;
            }

            // The fast path has stopped at the end of its run, or at an unusual batch.
            let rest = walk.rest();
            if walk.position() < end
                && let Some(found) = walk.next()?
            {
                let batch = reader.check(segment, &found)?;
                sum.records += reader.count(&batch)? as u64;
                sum.add_first(rest);
            }
        }
        Ok(sum)
    }
}
