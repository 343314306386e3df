//! The slow path of a load: single-threaded, one batch at a time, with full diagnostics.
//!
//! A partition switches to it at its first problem. `damage` decides how each problem is handled.

use super::budget::Charge;
use super::context::Context;
use super::error::ScanError;
use super::intact_batches::Inspection;
use super::io_mode::IoUsed;
use super::progress::Meter;
use super::scan::{OffsetTracker, Scan, SegmentContext};
use super::source::Mappings;
use super::stats::PartitionStats;
use crate::error::{Error, Reason};
use crate::log::{Addresses, LogListing};
use crate::replay::index::{ApplyContext, Extent, Index, Side};
use crate::segment::{Access, Frame, FrameAt, Next, SegmentReader};
use crate::types::Offset;

/// Candidates that are collected before they are applied.
const CANDIDATES_MAX: usize = 1024;

/// The state of one partition's load.
pub(crate) struct SlowPath<'a> {
    pub(crate) snapshot: &'a LogListing,
    pub(crate) context: &'a Context<'a>,
    pub(crate) addresses: &'a Addresses,
    pub(crate) mappings: &'a Mappings<'a>,
    pub(crate) charge: &'a Charge<'a>,
    pub(crate) index: Index,
    pub(crate) side: Side,
    /// Includes the statistics so far.
    pub(crate) scan: Scan<'a>,
    pub(crate) extent: Extent,
    pub(crate) log_start: Offset,
    pub(crate) meter: Meter<'a>,
}

/// A batch or record that cannot be used, and what is known about it.
pub(crate) struct Problem {
    pub(crate) fault: ScanError,
    /// Offset of the batch, or the expected offset.
    pub(crate) offset: Offset,
    pub(crate) position: u64,
    /// Size of the batch in bytes, if its length field is plausible.
    pub(crate) size: Option<u64>,
    pub(crate) transactional_id: Option<Vec<u8>>,
}

impl SlowPath<'_> {
    /// Adopts the fast path's progress in the next segment, which must not overlap the previous one.
    pub(crate) fn join(&mut self, base_offset: Offset, tracker: &OffsetTracker, stats: &PartitionStats) {
        self.scan.tracker.expected = base_offset;
        // Offsets rise here too: a fast scan takes no batch below the base offset of its segment.
        let is_joined = self.scan.tracker.join(tracker, &mut self.scan.stats);
        debug_assert!(is_joined, "a batch below the base offset of its segment");
        self.scan.stats.add(stats);
    }

    /// Scans a segment from the start of a batch.
    pub(crate) fn segment(&mut self, index: usize, from: u64) -> Result<(), Error> {
        let segment = &self.snapshot.segments[index];
        let segment_context = SegmentContext::new(self.snapshot, self.addresses, index, self.log_start);
        let access = if self.context.io == IoUsed::Mmap {
            // Keys of this segment may be compared with later.
            self.mappings.open(index)?;
            Access::Mapped
        } else {
            Access::Positioned { buffer_bytes: self.context.chunk_bytes }
        };
        let mut reader = SegmentReader::open(
            self.context.storage,
            &segment.path,
            segment.base_offset,
            segment.len,
            access,
        )?;
        // Further on in the segment its batches have been checked.
        if from == 0 && segment.base_offset < self.scan.tracker.expected {
            let reason =
                Reason::OffsetGoesBack { expected: self.scan.tracker.expected, found: segment.base_offset };
            let problem = Problem {
                fault: reason.into(),
                offset: segment.base_offset,
                position: 0,
                size: None,
                transactional_id: None,
            };
            if !self.context.rules.lenient {
                return Err(self.refusal(&reader, index, problem));
            }
            self.scan.record_skip(&segment.path, problem.offset, 0, problem.fault.to_string());
            self.scan.distrust_last_offset(segment.base_offset);
        }
        self.scan.tracker.expected = self.scan.tracker.expected.max(segment.base_offset);
        reader.skip_to(from);
        let mut inspection = Inspection::new(segment.len);
        loop {
            if self.context.is_stopped() {
                return Err(Error::Cancelled);
            }
            if self.scan.candidates.len() >= CANDIDATES_MAX || self.scan.is_full() {
                self.apply()?;
            }
            let position = reader.position();
            let problem = match reader.next()? {
                Next::End => break,
                Next::Frame(FrameAt { frame: Frame::Batch(frame), position, size }) => {
                    let records = self.scan.stats.records;
                    match self.scan.batch(&frame, &segment_context, position, None) {
                        Ok(()) => {
                            self.meter.add(size, self.scan.stats.records - records);
                            continue;
                        }
                        Err((fault, transactional_id)) => Problem {
                            fault,
                            offset: frame.base_offset(),
                            position,
                            size: Some(size),
                            transactional_id,
                        },
                    }
                }
                Next::Frame(FrameAt { frame: Frame::Legacy(message), position, size }) => {
                    let fault = match message.verify() {
                        Ok(()) => ScanError::Corrupt(Reason::LegacyFormat(message.magic())),
                        Err(mismatch) => mismatch.into(),
                    };
                    let offset = message.offset();
                    Problem { fault, offset, position, size: Some(size), transactional_id: None }
                }
                Next::Bad(fault) => Problem {
                    fault: fault.into(),
                    offset: self.scan.tracker.expected,
                    position,
                    size: None,
                    transactional_id: None,
                },
            };
            if let Some(tail) = self.tolerable_tail(&mut inspection, &reader, index, &problem)? {
                self.scan.stats.tail = Some(tail);
                break;
            }
            if !self.context.rules.lenient {
                return Err(self.refusal(&reader, index, problem));
            }
            self.skip(&mut inspection, &mut reader, &problem)?;
        }
        self.scan.stats.bytes += reader.position();
        reader.check_not_shrunk()
    }

    /// Applies the candidates.
    pub(crate) fn apply(&mut self) -> Result<(), Error> {
        self.scan.flush_side_entries(&self.side);
        let mut done = 0;
        loop {
            let (cpu, ids) = (self.context.rules.cpu, self.scan.ids(&[]));
            let with =
                ApplyContext { cpu, ids, keys: self.mappings, side: &self.side, extent: &mut self.extent };
            let applied = self.index.apply_exclusive(&self.scan.candidates[done..], with);
            done += applied.map_err(|source| self.charge.allocation_failed(self.index.len(), &source))?;
            if done == self.scan.candidates.len() {
                break;
            }
            self.charge.grow(&mut self.index, 0)?;
        }
        self.scan.clear_candidates();
        self.charge.set(&self.index, &self.side)
    }
}
