//! The exact rule: each segment in the log's manifest is there and whole, no other has records, and the log reaches its
//! recovery point.

use std::path::PathBuf;

use super::evidence::{Evidence, SegmentEnds};
use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::manifest::{LostSegment, MANIFEST, Manifest, ManifestVerdict, SegmentSize};
use crate::log::{LogListing, SegmentInfo};
use crate::log_dir::view::segments::end_of;

impl Evidence<'_> {
    /// Applies the rule, or returns `None` if no manifest describes the log. `end` finds the log end offset, if that is
    /// to be checked.
    pub(super) fn lost_recorded(
        &self,
        ends: &SegmentEnds<'_>,
        end: &dyn Fn() -> Result<Option<Offset>, Error>,
    ) -> Result<Option<Vec<MissingRecords>>, Error> {
        let log = ends.log;
        let Some(manifest) = &self.manifest else { return Ok(None) };
        let sizes =
            log.segments.iter().map(|one| SegmentSize { base_offset: one.base_offset, bytes: one.len });

        let mut losses = Vec::new();
        match manifest.compare(&Vec::from_iter(sizes), log.log_start_checkpoint) {
            ManifestVerdict::Whole => {}
            ManifestVerdict::Stale => match self.hole_after_active(manifest, ends)? {
                Some(hole) if self.is_manifest_current()? => losses.push(hole),
                _ => return Ok(None),
            },
            ManifestVerdict::Lost(lost) => {
                if !self.is_manifest_current()? {
                    return Ok(None);
                }
                losses.push(self.describe(log, lost)?);
            }
        }

        match end() {
            Ok(end) => losses.extend(end.and_then(|end| self.lost_flushed_end(log, end))),
            // A corrupt last segment must not hide the loss.
            Err(Error::Corrupt(_)) if !losses.is_empty() => {}
            Err(error) => return Err(error),
        }

        // A crash in a roll can leave the active segment missing too, but not an index of its records.
        let is_listed = |base: &Offset| log.segments.iter().any(|segment| segment.base_offset == *base);
        if losses.is_empty()
            && let Some(active) = manifest.active().filter(|active| !is_listed(active))
        {
            losses.extend(self.orphan_index(ends)?.filter(|missing| missing.offsets.start == active));
        }
        Ok(Some(losses))
    }

    /// A running log may have replaced the manifest, and then its segments, since the manifest was read.
    fn is_manifest_current(&self) -> Result<bool, Error> {
        Ok(Manifest::read(&**self.dir.storage(), &self.partition.path)? == self.manifest)
    }

    /// A segment with records may follow the recorded active one only if it starts where its predecessor ends, as that of
    /// `redrive abort` does. Otherwise an older copy was written over this log.
    fn hole_after_active(
        &self,
        manifest: &Manifest,
        ends: &SegmentEnds<'_>,
    ) -> Result<Option<MissingRecords>, Error> {
        let storage = &**self.dir.storage();
        let Some(active) = manifest.active() else { return Ok(None) };
        for pair in ends.log.segments.windows(2).filter(|pair| pair[1].base_offset > active) {
            let offsets = end_of(storage, &pair[0])?.offset..pair[1].base_offset;
            if !offsets.is_empty() && self.has_batch(&pair[1])? {
                let hole = self.missing(ends.log, offsets, self.path(MANIFEST));
                return Ok(Some(MissingRecords { may_be_unflushed: false, ..hole }));
            }
        }
        Ok(None)
    }

    /// The segments with records that the manifest does not explain. The log has removed them, and a copy has put them back.
    pub(super) fn unrecorded(&self, log: &LogListing) -> Result<Vec<PathBuf>, Error> {
        let Some(manifest) = &self.manifest else { return Ok(Vec::new()) };
        let mut unrecorded = Vec::new();
        // The manifest still lists the old segments of a swap, but no crash leaves one of those inside a new one.
        let mut swapped_end = Offset(0);
        for segment in &log.segments {
            let size = SegmentSize { base_offset: segment.base_offset, bytes: segment.len };
            if manifest.swapped_in().contains(&size) {
                swapped_end = end_of(&**self.dir.storage(), segment)?.offset;
                continue;
            }
            let is_replaced =
                segment.base_offset < swapped_end && manifest.is_swapped_out(segment.base_offset);
            if (is_replaced || !manifest.explains(segment.base_offset)) && self.has_batch(segment)? {
                unrecorded.push(segment.path.clone());
            }
        }
        if unrecorded.is_empty() || self.is_manifest_current()? { Ok(unrecorded) } else { Ok(Vec::new()) }
    }

    /// A file's length does not tell this, because a crash can leave an unrecorded segment of preallocated zeros.
    fn has_batch(&self, segment: &SegmentInfo) -> Result<bool, Error> {
        Ok(end_of(&**self.dir.storage(), segment)?.last_batch.is_some())
    }

    fn describe(&self, log: &LogListing, lost: LostSegment) -> Result<MissingRecords, Error> {
        let LostSegment { mut offsets, may_be_unsynced } = lost;
        if let Some(shortened) = log.segments.iter().find(|segment| segment.base_offset == offsets.start) {
            match end_of(&**self.dir.storage(), shortened) {
                Ok(end) if offsets.contains(&end.offset) => offsets.start = end.offset,
                Ok(_) | Err(Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let mut missing = self.missing(log, offsets, self.path(MANIFEST));
        missing.may_be_unflushed &= may_be_unsynced;
        Ok(missing)
    }
}
