//! Finds a middle segment that was lost together with its indexes, and has left only an offset gap.
//!
//! A gap alone proves nothing: compaction leaves gaps, and followers replicate them. It counts only in the
//! [dirty range](crate::compaction), and only with further evidence; see `Evidence::examine_gap`.

use std::collections::BTreeSet;

use super::evidence::{Evidence, SegmentEnds};
use crate::format::error::{Error, MissingRecords};
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log_dir::files::layout::CLEANER_OFFSETS;
use crate::log_dir::view::segments::is_contiguous;
use crate::sys::cold::ColdCollect;

/// A compacted segment with fewer records may be contiguous by chance.
const CONTIGUOUS_RECORDS_MIN: u64 = 8;

/// What the boundary between two segments shows.
enum GapVerdict {
    /// There is no offset gap, or nothing shows that it is a loss.
    NoEvidence,
    /// A segment shows signs of compaction, so compaction may also explain this gap and all later ones.
    Compacted,
    Lost(MissingRecords),
}

impl Evidence<'_> {
    /// Finds a lost segment in the middle of the log, by checking for an offset gap before each segment, starting at
    /// segment number `first`. Only the dirty range counts, because compaction explains any gap below it.
    pub(super) fn lost_middle(
        &self,
        ends: &SegmentEnds<'_>,
        first: usize,
    ) -> Result<Option<MissingRecords>, Error> {
        // During a compaction pass, the cleaner checkpoint does not tell where the dirty range starts.
        let log = ends.log;
        let is_from_pass = |name: &SegmentFileName| {
            !matches!(name.state, SegmentFileState::Live | SegmentFileState::Deleted)
        };
        if self.dir.is_held() || self.files.iter().any(is_from_pass) {
            return Ok(None);
        }

        let first_dirty = self.dir.cleaner_offsets.get(&log.topic_partition).unwrap_or_default();
        let deleted_logs = self
            .files
            .iter()
            .filter(|name| name.kind == SegmentFileKind::Log && name.state == SegmentFileState::Deleted);
        let deleted: BTreeSet<Offset> = deleted_logs.map(|name| name.offset).cold_collect();
        // An older version of a sealed segment shows that a pass has come this far.
        let last_replaced = log.segments.windows(2).rfind(|pair| deleted.contains(&pair[0].base_offset));
        let replaced_below = last_replaced.map(|pair| pair[1].base_offset).unwrap_or_default();
        let explained_below =
            first_dirty.max(self.compacting_below).max(replaced_below).max(log.log_start_offset());
        let snapshots: Vec<_> = self.live(SegmentFileKind::Snapshot).collect();

        // Segment 0 has no segment before it.
        for (number, segment) in log.segments.iter().enumerate().skip(first.max(1)) {
            if segment.base_offset <= explained_below {
                continue;
            }
            match self.examine_gap(ends, number, first_dirty, &snapshots)? {
                GapVerdict::NoEvidence => {}
                GapVerdict::Compacted => return Ok(None),
                // Any other deleted segment explains only the gap that it is in.
                GapVerdict::Lost(missing) if deleted.iter().any(|base| missing.offsets.contains(base)) => {}
                GapVerdict::Lost(missing) => return Ok(Some(missing)),
            }
        }
        Ok(None)
    }

    /// Decides whether a segment was lost directly before segment `number`. `snapshots` are the partition's producer
    /// snapshots, sorted by offset. Each roll takes one at the base offset of the new segment.
    ///
    /// An offset gap is a loss in either of two cases:
    ///
    /// 1. It starts at the first dirty offset, and a snapshot there shows that a segment had that base offset.
    /// 2. The segments before and after it show no sign of compaction. This also needs the cleaner checkpoint, or else
    ///    a snapshot at the start of the gap.
    fn examine_gap(
        &self,
        ends: &SegmentEnds<'_>,
        number: usize,
        first_dirty: Offset,
        snapshots: &[SegmentFileName],
    ) -> Result<GapVerdict, Error> {
        let log = ends.log;
        let has_checkpoint = self.dir.cleaner_offsets.is_readable();
        let next_base = log.segments[number].base_offset;
        let previous_number = self.segment_before_gap(log, number);
        let previous_base = log.segments[previous_number].base_offset;

        // Both cases need the checkpoint or a snapshot. Without either, do not read the end of the previous segment.
        let inner_snapshots = snapshots_between(snapshots, previous_base, next_base);
        if !has_checkpoint && inner_snapshots.is_empty() {
            return Ok(GapVerdict::NoEvidence);
        }

        let Some(previous_end) = ends.before(previous_number + 1)? else { return Ok(GapVerdict::NoEvidence) };
        if previous_end >= next_base {
            return Ok(GapVerdict::NoEvidence);
        }
        let gap = previous_end.max(first_dirty)..next_base;

        // Case 1. The cleaner deletes the snapshot of each segment that it merges into an earlier one.
        let lacks_first_dirty_segment =
            gap.start == first_dirty && first_dirty > log.segments[number - 1].base_offset;
        if lacks_first_dirty_segment
            && let Some(snapshot) = snapshots.iter().find(|name| name.offset == first_dirty)
        {
            return Ok(GapVerdict::Lost(self.missing(log, gap, self.path(snapshot))));
        }

        // Case 2.
        let evidence = if has_checkpoint {
            self.dir.root().join(CLEANER_OFFSETS)
        } else if let Some(snapshot) = inner_snapshots.iter().find(|name| name.offset == previous_end) {
            self.path(snapshot)
        } else {
            return Ok(GapVerdict::NoEvidence);
        };

        let has_enough_records = previous_base.0.abs_diff(previous_end.0) >= CONTIGUOUS_RECORDS_MIN;
        let lacks_several_offsets = gap.start.next() < gap.end;
        if !has_enough_records || !lacks_several_offsets {
            return Ok(GapVerdict::NoEvidence);
        }

        // A segment whose first batch is after its base offset normally counts as compacted. But a follower also gets
        // such segments from its leader's compaction. So if a snapshot proves that a segment started where the previous
        // one ends, a late first batch in another segment is not taken for local compaction.
        let may_start_late = has_checkpoint && inner_snapshots.iter().any(|name| name.offset == previous_end);
        for segment in log.segments[previous_number..].iter().filter(|segment| segment.len > 0) {
            if !is_contiguous(&**self.dir.storage(), segment, may_start_late)? {
                return Ok(GapVerdict::Compacted);
            }
        }
        Ok(GapVerdict::Lost(self.missing(log, gap, evidence)))
    }

    /// The number of the segment after which a gap before segment `number` would start.
    fn segment_before_gap(&self, log: &LogListing, number: usize) -> usize {
        // An empty segment may have lost its records, and is then part of the gap. But the cleaner empties segments
        // too. So empty segments are skipped only if compaction can be recognised: by the cleaner checkpoint, or in the
        // transaction log, where compaction almost always leaves gaps within the other segments.
        let skips_empty =
            self.dir.cleaner_offsets.is_readable() || log.topic_partition.topic == TRANSACTION_STATE_TOPIC;
        if !skips_empty {
            return number - 1;
        }
        log.segments[..number].iter().rposition(|segment| segment.len > 0).unwrap_or(number - 1)
    }
}

/// Those of the sorted `snapshots` whose offsets are above `after` and below `before`.
fn snapshots_between(snapshots: &[SegmentFileName], after: Offset, before: Offset) -> &[SegmentFileName] {
    let end = snapshots.partition_point(|name| name.offset < before);
    let start = snapshots.partition_point(|name| name.offset <= after).min(end);
    &snapshots[start..end]
}
