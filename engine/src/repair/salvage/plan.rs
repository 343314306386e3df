//! The plan for one log: the segments that the log is going to have, and the edits of each.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::report::SalvagedLog;
use crate::format::batch::TransactionMarker;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log_dir::PartitionDir;
use crate::sys::io::{Region, Storage};

/// The most offsets that a segment can span.
pub(super) const SEGMENT_OFFSETS_MAX: i64 = i32::MAX as i64;

pub(super) struct LogPlan {
    pub(super) partition: PartitionDir,
    /// In order, and at least one.
    pub(super) segments: Vec<SegmentPlan>,
    /// The new transaction markers by offset. Each is in a gap or replaces another marker.
    pub(super) markers: BTreeMap<i64, TransactionMarker>,
    /// The end of the offsets that compaction may have removed, unless a file in the partition shows it already.
    pub(super) compacted_below: Option<Offset>,
    pub(super) report: SalvagedLog,
}

pub(super) struct SegmentPlan {
    pub(super) path: PathBuf,
    /// The size of the file, or 0 for a new segment.
    pub(super) len: usize,
    /// From the base offset to the end of the last batch or gap.
    pub(super) offsets: Range<i64>,
    /// In order.
    pub(super) edits: Vec<Edit>,
    /// The stamp of the last batch.
    pub(super) stamp: Stamp,
}

/// The fields that a new batch copies from the batch before it, so that leader epochs and retention are not affected.
#[derive(Clone, Copy, Default)]
pub(super) struct Stamp {
    pub(super) leader_epoch: i32,
    pub(super) timestamp: i64,
}

/// One change to a segment. It removes the bytes at the positions `removed`, and writes in their place first a gap for
/// the offsets `gap`, and then `batches`. Any of the three may be empty.
#[derive(Default)]
pub(super) struct Edit {
    pub(super) removed: Range<usize>,
    pub(super) gap: Range<i64>,
    pub(super) batches: Vec<u8>,
    /// Whether the removed bytes are one batch that cannot have been a marker.
    pub(super) is_one_data_batch: bool,
    pub(super) stamp: Stamp,
}

/// A part of a planned segment.
pub(super) enum Part<'a> {
    /// An intact batch and its bytes.
    Batch(Frame<'a>, &'a [u8]),
    Gap(&'a Edit),
}

pub(super) type Visitor<'a> = dyn FnMut(Part<'_>) -> Result<(), Error> + 'a;

impl LogPlan {
    pub(super) fn end_offset(&self) -> i64 {
        self.segments.last().map_or(0, |last| last.offsets.end)
    }

    /// The offset of the first batch whose bytes are damaged. Zeros or a torn write after a segment's last batch do not
    /// count.
    pub(super) fn first_damaged(&self) -> Option<Offset> {
        let mut edits = self.segments.iter().flat_map(|segment| &segment.edits);
        let replaces_batch = |edit: &Edit| !edit.gap.is_empty() || !edit.batches.is_empty();
        edits.find(|edit| !edit.removed.is_empty() && replaces_batch(edit)).map(|edit| Offset(edit.gap.start))
    }

    /// Adds a gap after the segment with index `number`, up to the offset `end` or as far as a segment can span.
    pub(super) fn extend(&mut self, mut number: usize, end: i64) {
        let segment = &self.segments[number];
        let stamp = segment.stamp;
        let start = segment.offsets.end;
        // If the segment is intact, put the gap in a new segment, so that the intact one need not be copied.
        if segment.edits.is_empty() && !segment.offsets.is_empty() {
            number += 1;
            self.segments.insert(number, SegmentPlan::empty(&self.partition.path, start, stamp));
        }
        let segment = &mut self.segments[number];
        let end = end.min(segment.offsets.start.saturating_add(SEGMENT_OFFSETS_MAX));
        segment.offsets.end = end;
        segment.edits.push(Edit {
            removed: segment.len..segment.len,
            gap: start..end,
            stamp,
            ..Edit::default()
        });
    }

    /// Visits the batches and gaps that the log is going to have.
    pub(super) fn visit(&self, storage: &dyn Storage, visitor: &mut Visitor<'_>) -> Result<(), Error> {
        self.segments.iter().try_for_each(|segment| {
            let start_position = 0;
            segment.visit(&segment.map(storage)?, start_position, visitor)
        })
    }
}

impl SegmentPlan {
    pub(super) fn empty(directory: &Path, base_offset: i64, stamp: Stamp) -> Self {
        let name = SegmentFileName {
            offset: Offset(base_offset),
            kind: SegmentFileKind::Log,
            state: SegmentFileState::Live,
        };
        Self {
            path: directory.join(name.to_string()),
            len: 0,
            offsets: base_offset..base_offset,
            edits: Vec::new(),
            stamp,
        }
    }

    /// Maps the segment's current file into memory. Fails if its size has changed since the plan was made.
    pub(super) fn map(&self, storage: &dyn Storage) -> Result<Region, Error> {
        if self.len == 0 {
            return Ok(Region::from(Vec::new()));
        }
        let bytes =
            storage.open(&self.path).and_then(|file| file.map()).map_err(Error::io("read", &self.path))?;
        if bytes.len() != self.len {
            let reason = "its size has changed; stop the program that writes to it".to_owned();
            return Err(Error::Changed { path: self.path.clone(), position: 0, reason });
        }
        Ok(bytes)
    }

    /// Visits the batches and gaps that the segment is going to have. `bytes` are those of its current file. The visit
    /// starts at byte `position`, which must not be after the first edit.
    pub(super) fn visit(
        &self,
        bytes: &[u8],
        mut position: usize,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), Error> {
        for edit in &self.edits {
            self.visit_batches(&bytes[position..edit.removed.start], visitor)?;
            if !edit.gap.is_empty() {
                visitor(Part::Gap(edit))?;
            }
            self.visit_batches(&edit.batches, visitor)?;
            position = edit.removed.end;
        }
        self.visit_batches(&bytes[position..], visitor)
    }

    fn visit_batches(&self, batches: &[u8], visitor: &mut Visitor<'_>) -> Result<(), Error> {
        let malformed = |error| Error::io("read", &self.path)(io::Error::new(ErrorKind::InvalidData, error));
        let mut cursor = BatchCursor::new(batches, 0);
        while let Some(found) = cursor.next().map_err(malformed)? {
            visitor(Part::Batch(found.frame, &batches[found.position as usize..][..found.size as usize]))?;
        }
        Ok(())
    }
}
