//! Tells a reader of a log what has happened to the records since it last looked. The reader is code that keeps state
//! derived from the log, such as a table's index. It needs to know whether that state is still valid.
//!
//! A log publishes a new list of segments after each change to them, and each list has the [`History`] of the log so
//! far. The reader keeps the [`LogVersion`] that it has read, and asks a later version for the [`LogChange`] since
//! then.

use std::sync::Arc;

use crate::format::types::Offset;
use crate::log::segment::segment::Segment;

/// The number of edits of each kind that a history keeps. Older ones are merged, which can only cause a needless
/// reload.
const EDITS_MAX: usize = 16;

/// An offset above that of every record.
const ABOVE_ALL_RECORDS: Offset = Offset(i64::MAX);
/// As the `below` of a rewrite, this says that no segment was replaced.
const NO_SEGMENTS: Offset = Offset(0);

/// What has happened to a log since an earlier version, for a reader that has applied the records below some offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogChange {
    /// Nothing has happened except appends and segment rolls.
    Appended,
    /// Segments have changed, or the log start offset has moved. No record that the reader has applied was truncated,
    /// and the old segments that the reader still holds stay readable.
    Rewritten {
        /// Segments below this offset were replaced or deleted. If the reader has not reached this offset yet, the log
        /// may have lost records that the reader has not seen, such as a tombstone.
        below: Offset,
        /// The log start offset, if it has moved.
        log_start: Option<Offset>,
    },
    /// A truncation has removed records that the reader has applied, or this is another log.
    MustReload,
}

/// A moment in the life of a log. Unlike a view, it pins no segment.
#[derive(Clone, Debug)]
pub(crate) struct LogVersion {
    pub(super) history: Arc<History>,
    pub(super) log_start: Offset,
}

/// The edits of a log since it was opened. An *edit* is a truncation or a rewrite. A *rewrite* replaces or deletes
/// segments, as compaction and retention do.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Identifies the log: all its histories share this allocation.
    log: Arc<()>,
    /// The number of the latest edit.
    edits: u64,
    /// The offsets to which the log was truncated, ascending. A truncation to 50 removes an earlier entry for 80,
    /// because it affects all the records that the earlier truncation did.
    truncations: Vec<Edit>,
    /// The offsets below which segments were replaced, descending. A rewrite below 80 removes an earlier entry for 50,
    /// because it affects all the records that the earlier rewrite did.
    rewrites: Vec<Edit>,
}

#[derive(Clone, Copy, Debug)]
struct Edit {
    /// The edit's position among all edits of the log, from 1.
    number: u64,
    offset: Offset,
}

impl LogChange {
    /// Whether the reader can keep its state: none of its records was truncated, and the log start has not moved.
    pub(crate) fn keeps_state(self) -> bool {
        matches!(self, Self::Appended | Self::Rewritten { log_start: None, .. })
    }

    /// Whether the segment with this base offset and all later ones are unchanged, apart from appends.
    pub(crate) fn keeps_segments_from(self, base_offset: Offset) -> bool {
        match self {
            Self::Appended => true,
            Self::Rewritten { below, .. } => below <= base_offset,
            Self::MustReload => false,
        }
    }
}

impl LogVersion {
    /// What has happened since `earlier`, for a reader that has applied the records below `applied`.
    pub(crate) fn change_since(&self, earlier: &Self, applied: Offset) -> LogChange {
        let History { log, edits, truncations, rewrites } = &*self.history;
        let known_edits = earlier.history.edits;
        // Reload if this is another log, or if this version is older than `earlier` and so may lack what the reader
        // has read.
        if !Arc::ptr_eq(log, &earlier.history.log) || *edits < known_edits {
            return LogChange::MustReload;
        }
        let log_start = (self.log_start != earlier.log_start).then_some(self.log_start);
        if *edits == known_edits && log_start.is_none() {
            return LogChange::Appended;
        }
        // Each edit removes the earlier entries that affect fewer records. So in both lists, the first edit that the
        // reader does not know is the one that affects the most records.
        let first_new = |edits: &[Edit]| edits.iter().find(|edit| edit.number > known_edits).copied();
        match (first_new(truncations), first_new(rewrites)) {
            (Some(truncation), _) if truncation.offset < applied => LogChange::MustReload,
            // The truncation has spared the reader's records, but any segment may have been replaced.
            (Some(_), _) => LogChange::Rewritten { below: ABOVE_ALL_RECORDS, log_start },
            (None, Some(rewrite)) => LogChange::Rewritten { below: rewrite.offset, log_start },
            // Only the log start offset has moved.
            (None, None) => LogChange::Rewritten { below: NO_SEGMENTS, log_start },
        }
    }

    /// Whether the log was truncated since `earlier`, to any offset.
    pub(crate) fn is_truncated_since(&self, earlier: &Self) -> bool {
        // A reader that had applied every record would have to reload after any truncation.
        self.change_since(earlier, ABOVE_ALL_RECORDS) == LogChange::MustReload
    }
}

impl History {
    /// The history with a truncation that affects the records from `offset` on.
    pub(super) fn with_truncation(&self, offset: Offset) -> Arc<Self> {
        let mut next = Self { edits: self.edits + 1, ..self.clone() };
        next.truncations.retain(|earlier| earlier.offset < offset);
        push(&mut next.truncations, Edit { number: next.edits, offset });
        Arc::new(next)
    }

    /// The history after the segments `old` have become `new`.
    pub(super) fn with_segments(self: &Arc<Self>, old: &[Arc<Segment>], new: &[Arc<Segment>]) -> Arc<Self> {
        match replaced_below(old, new) {
            Some(offset) => self.with_rewrite(offset),
            None => Arc::clone(self),
        }
    }

    fn with_rewrite(&self, offset: Offset) -> Arc<Self> {
        let mut next = Self { edits: self.edits + 1, ..self.clone() };
        next.rewrites.retain(|earlier| earlier.offset > offset);
        push(&mut next.rewrites, Edit { number: next.edits, offset });
        Arc::new(next)
    }
}

fn push(edits: &mut Vec<Edit>, edit: Edit) {
    edits.push(edit);
    if edits.len() > EDITS_MAX {
        // Merge the two oldest edits. The oldest affects more records, so the merged edit keeps its offset.
        let oldest = edits.remove(0);
        edits[0].offset = oldest.offset;
    }
}

/// The offset below which segments of `old` were replaced or deleted in `new`. Returns `None` if `new` only has further
/// segments at the end.
fn replaced_below(old: &[Arc<Segment>], new: &[Arc<Segment>]) -> Option<Offset> {
    let old_active = old.last().expect("a log has a segment");
    let Some(position) = new.iter().rposition(|segment| Arc::ptr_eq(segment, old_active)) else {
        return Some(ABOVE_ALL_RECORDS);
    };

    // Ignore the segments that rolls have added, and count backwards how many the two lists share.
    let new = &new[..=position];
    let pairs = old.iter().rev().zip(new.iter().rev());
    let shared = pairs.take_while(|(one, other)| Arc::ptr_eq(one, other)).count();
    if shared == old.len() && shared == new.len() {
        return None;
    }
    let first_shared = &old[old.len() - shared];
    Some(first_shared.base_offset())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(history: &Arc<History>) -> LogVersion {
        LogVersion { history: Arc::clone(history), log_start: Offset(0) }
    }

    fn rewritten(below: i64) -> LogChange {
        LogChange::Rewritten { below: Offset(below), log_start: None }
    }

    #[test]
    fn a_reader_learns_the_furthest_edit_since_its_own_version() {
        let opened = Arc::<History>::default();
        let compacted = opened.with_rewrite(Offset(90));
        let trimmed = compacted.with_rewrite(Offset(10));
        let truncated = trimmed.with_truncation(Offset(120));
        let change = |now, earlier, applied| version(now).change_since(&version(earlier), Offset(applied));
        assert_eq!(change(&trimmed, &trimmed, 100), LogChange::Appended);
        assert_eq!(change(&trimmed, &compacted, 100), rewritten(10));
        assert_eq!(change(&trimmed, &opened, 100), rewritten(90));
        assert_eq!(change(&truncated, &trimmed, 120), rewritten(i64::MAX));
        assert_eq!(change(&truncated, &trimmed, 121), LogChange::MustReload);
        assert_eq!(change(&compacted, &trimmed, 0), LogChange::MustReload);
        assert_eq!(change(&opened, &Arc::default(), 0), LogChange::MustReload);

        let moved = LogVersion { log_start: Offset(5), ..version(&opened) };
        let expected = LogChange::Rewritten { below: Offset(0), log_start: Some(Offset(5)) };
        assert_eq!(moved.change_since(&version(&opened), Offset(100)), expected);
    }

    #[test]
    fn a_history_with_more_edits_than_it_keeps_never_understates_one() {
        let mut truncated = vec![Arc::<History>::default()];
        let mut rewritten = vec![Arc::<History>::default()];
        for step in 0..50 {
            truncated.push(truncated[step].with_truncation(Offset(step as i64)));
            rewritten.push(rewritten[step].with_rewrite(Offset(100 - step as i64)));
        }
        assert_eq!(truncated[50].truncations.len(), EDITS_MAX);
        for step in 0..50 {
            let change =
                version(&truncated[50]).change_since(&version(&truncated[step]), Offset(step as i64 + 1));
            assert_eq!(change, LogChange::MustReload, "{step}");
            let change = version(&rewritten[50]).change_since(&version(&rewritten[step]), Offset(100));
            assert!(!change.keeps_segments_from(Offset(99 - step as i64)), "{step}");
        }
    }
}
