//! Passes the retained batches of one old segment to the [`Output`]. A [`Liveness`] says which those are.

use std::ops::Range;

use super::filter::{BatchVerdict, Rules};
use super::output::Output;
use super::parts::PartReader;
use super::records::{Decompressed, Outcome, RecordReader, SegmentBatch};
use super::sum::Sum;
use super::{CleaningReport, Pace};
use crate::format::error::Error;
use crate::log::LogConfig;
use crate::log::segment::segment::Segment;

/// A way to determine which records are retained.
pub(super) trait Liveness {
    /// Called if retention has deleted the current group, possibly in the middle of its sweep.
    fn deleted(&mut self) {}

    /// Writes the retained records of the next segment.
    fn sweep(
        &mut self,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        rules: &Rules<'_>,
        parts: &mut PartReader,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error>;

    /// Checks its own knowledge of the live records before a swap, and describes what is wrong with it.
    fn contradiction(&mut self) -> Option<String> {
        None
    }
}

/// Collects a segment's retained batches into contiguous runs. Writes nothing if the segment is unchanged.
pub(super) struct SegmentSweep<'s, 'o, 'l> {
    pub(super) segment: &'s Segment,
    /// The contents of the old segment. The ranges of batches refer to it.
    pub(super) bytes: &'s [u8],
    pub(super) output: &'o mut Output<'l>,
    /// The digest of what the output has been given, if the new segments are to be checked.
    expected: Option<&'o mut Sum>,
    /// The retained run that is not yet written.
    kept: Range<usize>,
    /// Scratch space for a rewritten batch.
    rewritten: Vec<u8>,
}

impl<'s, 'o, 'l> SegmentSweep<'s, 'o, 'l> {
    pub(super) fn new(
        segment: &'s Segment,
        bytes: &'s [u8],
        output: &'o mut Output<'l>,
        expected: Option<&'o mut Sum>,
    ) -> Self {
        Self { segment, bytes, output, expected, kept: 0..0, rewritten: Vec::new() }
    }

    /// Retains batches unchanged.
    #[inline]
    pub(super) fn keep(&mut self, batches: Range<usize>, pace: &mut Pace<'_>) -> Result<(), Error> {
        if batches.start != self.kept.end {
            self.write_pending(pace)?;
            self.kept.start = batches.start;
        }
        self.kept.end = batches.end;
        Ok(())
    }

    /// Carries out the outcome for the batches `old`. A replacement is taken from `rewritten`.
    #[inline]
    pub(super) fn write(
        &mut self,
        old: Range<usize>,
        outcome: &Outcome,
        rewritten: &[u8],
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        match outcome {
            Outcome::Keep => self.keep(old, pace),
            Outcome::Drop => Ok(()),
            Outcome::Replace(new) => {
                self.write_pending(pace)?;
                self.kept = old.end..old.end;
                self.copy(&rewritten[new.clone()], pace)
            }
        }
    }

    /// Applies a verdict, which is the filter's decision about one batch, and returns the number of records retained.
    /// `stays` says whether the record with a given index in the batch is retained.
    pub(super) fn apply(
        &mut self,
        verdict: BatchVerdict,
        batch: &SegmentBatch<'_>,
        stays: impl Fn(usize) -> bool,
        decompressed: Decompressed,
        (reader, config): (&mut RecordReader, &LogConfig),
        pace: &mut Pace<'_>,
    ) -> Result<usize, Error> {
        let mut rewritten = std::mem::take(&mut self.rewritten);
        rewritten.clear();
        let (outcome, retained) =
            reader.filter(verdict, batch, stays, decompressed, config, &mut rewritten)?;
        self.write(batch.range(), &outcome, &rewritten, pace)?;
        self.rewritten = rewritten;
        Ok(retained)
    }

    /// Finishes the segment.
    pub(super) fn end(mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        let is_whole = self.kept == (0..self.bytes.len());
        if is_whole && !self.output.is_begun() {
            // The group is this one segment, and nothing in it has changed.
            return Ok(());
        }
        self.write_pending(pace)
    }

    fn write_pending(&mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        self.output.begin()?;
        self.copy(&self.bytes[self.kept.clone()], pace)
    }

    fn copy(&mut self, batches: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        if let Some(expected) = &mut self.expected {
            expected.add_all(batches);
        }
        self.output.copy(batches, pace)
    }
}
