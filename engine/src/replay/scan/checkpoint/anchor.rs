//! Checks that a checkpoint which stores no byte positions still belongs to its log.
//!
//! A checkpoint without byte positions stays valid when earlier segments are compacted. So it records the identity of
//! only one segment: the one with the last batch that the checkpoint covers. That identity is its *anchor*.

use std::sync::Arc;

use super::coverage::CoveredSegment;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::SegmentFileKind;
use crate::log::{Log, LogVersion, LogView, SegmentInfo};
use crate::replay::scan::open_log::PinnedFiles;
use crate::runtime::checkpoint::Mismatch;
use crate::runtime::throttle::{Pacer, UNPACED};

/// The identity of the segment in which a checkpoint ends, up to that end.
#[derive(Clone, Debug)]
pub(crate) struct Anchor {
    /// The log's version when the segment was read.
    version: LogVersion,
    /// The segment's base offset, length, file identity and checksums.
    pub(crate) covered: CoveredSegment,
}

impl Anchor {
    /// Creates the anchor of a checkpoint that ends at offset `end`. This reads the segment, except for any part that
    /// the `earlier` anchor already covers. Returns `None` if the log no longer has the batch before `end`.
    pub(crate) fn new(
        log: &Log,
        end: Offset,
        earlier: Option<&Self>,
        pace: Pacer<'_>,
    ) -> Result<Option<Self>, Error> {
        let view = log.view();
        let Some((files, info)) = segment_up_to(log, &view, end)? else { return Ok(None) };
        let reusable =
            earlier.filter(|earlier| earlier.covered.base_offset == info.base_offset && earlier.is_in(&view));
        let already_read = reusable.map(|earlier| &earlier.covered);
        let covered = CoveredSegment::read_after(already_read, &files, &info, pace)?;
        Ok(Some(Self { version: view.version(), covered }))
    }

    /// Checks that the log still has the segment that a stored checkpoint, which ends at offset `end`, has recorded as
    /// `covered`. Returns that checkpoint's anchor.
    pub(crate) fn check(log: &Log, end: Offset, covered: CoveredSegment) -> Result<Self, Mismatch> {
        let view = log.view();
        let (files, info) = segment_up_to(log, &view, end)?
            .filter(|(_, info)| info.len == covered.len)
            .ok_or(Mismatch::Segment(covered.base_offset, "was compacted or truncated"))?;
        CoveredSegment::check_all(&[covered], &files, &[info], UNPACED)?;
        Ok(Self { version: view.version(), covered })
    }

    /// The bytes that were appended after the anchor, or `None` if its segment is no longer the active one.
    pub(crate) fn bytes_after_in_active(&self, view: &LogView) -> Option<u64> {
        let active = view.segments().last()?;
        let is_active = active.base_offset() == self.covered.base_offset && self.is_in(view);
        is_active.then(|| active.size().saturating_sub(self.covered.len))
    }

    /// Whether the log still has the anchor's segment, not compacted or truncated.
    pub(crate) fn is_in(&self, view: &LogView) -> bool {
        let base_offset = self.covered.base_offset;
        view.version().change_since(&self.version, base_offset).keeps_segments_from(base_offset)
    }
}

/// Finds the segment with a batch whose last offset is `end - 1`, or returns `None` if the log has no such batch.
///
/// The `PinnedFiles` keep the segment's file readable even if compaction replaces it. The `SegmentInfo` has its length
/// shortened to the end of that batch.
fn segment_up_to(
    log: &Log,
    view: &LogView,
    end: Offset,
) -> Result<Option<(PinnedFiles, SegmentInfo)>, Error> {
    let Some(segment) = view.segments().iter().rfind(|segment| segment.base_offset() < end) else {
        return Ok(None);
    };
    let last = Offset(end.0 - 1);
    let Some(batch) = segment.find(last)?.filter(|batch| batch.last_offset == last) else { return Ok(None) };
    let info = SegmentInfo {
        base_offset: segment.base_offset(),
        path: segment.path(SegmentFileKind::Log),
        len: batch.position + batch.size,
        has_index: true,
    };
    Ok(Some((PinnedFiles { storage: log.storage(), segments: vec![Arc::clone(segment)] }, info)))
}
