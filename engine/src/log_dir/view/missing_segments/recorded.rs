//! The exact rule: each segment in the log's manifest is there and whole, and the log reaches its recovery point.

use super::evidence::{Evidence, SegmentEnds};
use crate::error::{Error, MissingRecords};
use crate::log::LogListing;
use crate::log::manifest::{LostSegment, MANIFEST, Manifest, ManifestVerdict, SegmentSize};
use crate::log_dir::view::segments::end_of;
use crate::types::Offset;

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
        match manifest.compare(&Vec::from_iter(sizes)) {
            ManifestVerdict::Whole => {}
            ManifestVerdict::Stale => return Ok(None),
            ManifestVerdict::Lost(lost) => {
                // A running log may have replaced the manifest, and then its segments, since the manifest was read.
                if Manifest::read(&**self.dir.storage(), &self.partition.path)? != self.manifest {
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
