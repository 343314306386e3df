//! Tells a follower of a log what has happened to the records since it last looked. A *follower* here is code that keeps state
//! derived from the log, such as a table's index, and not a replica.
//!
//! Each segment list has the [`History`] of the log up to that list. A follower keeps the [`LogVersion`] of the view that it
//! has read, and asks a later view for the [`LogChange`] since then.

use std::sync::Arc;

use crate::segment::segment::Segment;
use crate::types::Offset;

/// The number of edits of each kind that a history keeps. Older ones are merged, which can only cause a needless
/// reload.
const EDITS_MAX: usize = 16;

/// What has happened to a log since an earlier version, for a follower that has applied the records below some offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogChange {
    /// Nothing has happened except appends and segment rolls.
    Appended,
    /// Segments have changed, or the log start offset has. The follower's state is still right for its offset, and the
    /// segments that it has pinned still hold its records.
    Rewritten {
        /// Segments below this offset were replaced or deleted. If it is above the follower's offset, the log may have lost
        /// records that the follower has not seen, such as a tombstone.
        below: Offset,
        /// The log start offset, if it has moved.
        log_start: Option<Offset>,
    },
    /// A truncation has removed records that the follower has applied, or this is another log.
    MustReload,
}

/// A moment in the life of a log. Unlike a view, it pins no segment.
#[derive(Clone, Debug)]
pub(crate) struct LogVersion {
    pub(super) history: Arc<History>,
    pub(super) log_start: Offset,
}

/// The edits of a log since it was opened. An edit is any change other than an append or a roll.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Identifies the log: all its histories share this allocation.
    log: Arc<()>,
    /// The number of the latest edit.
    edits: u64,
    /// The offsets to which the log was truncated, ascending. A truncation supersedes the earlier ones to higher offsets.
    truncations: Vec<Edit>,
    /// The offsets below which segments were replaced, descending. A rewrite supersedes the earlier ones below lower offsets.
    rewrites: Vec<Edit>,
}

#[derive(Clone, Copy, Debug)]
struct Edit {
    number: u64,
    offset: Offset,
}

impl LogChange {
    /// Whether the follower's state is still that of the log up to its offset, from the same log start offset.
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
    /// What has happened since `earlier`, for a follower that has applied the records below `applied`.
    pub(crate) fn change_since(&self, earlier: &Self, applied: Offset) -> LogChange {
        let History { log, edits, truncations, rewrites } = &*self.history;
        let known_edits = earlier.history.edits;
        // Reload if this is another log, or if this version is older than `earlier` and so may lack what the follower
        // has read.
        if !Arc::ptr_eq(log, &earlier.history.log) || *edits < known_edits {
            return LogChange::MustReload;
        }
        let log_start = (self.log_start != earlier.log_start).then_some(self.log_start);
        if *edits == known_edits && log_start.is_none() {
            return LogChange::Appended;
        }
        // Each edit removes the earlier ones that it supersedes. So in both lists, the first edit that the follower
        // does not know is the one that affects the most records.
        let first_new = |edits: &[Edit]| edits.iter().find(|edit| edit.number > known_edits).copied();
        match (first_new(truncations), first_new(rewrites)) {
            (Some(truncation), _) if truncation.offset < applied => LogChange::MustReload,
            (Some(_), _) => LogChange::Rewritten { below: Offset(i64::MAX), log_start },
            (None, Some(rewrite)) => LogChange::Rewritten { below: rewrite.offset, log_start },
            (None, None) => LogChange::Rewritten { below: Offset(0), log_start },
        }
    }

    /// Whether the log was truncated since `earlier`, to any offset.
    pub(crate) fn is_truncated_since(&self, earlier: &Self) -> bool {
        self.change_since(earlier, Offset(i64::MAX)) == LogChange::MustReload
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
    let active = old.last().expect("a log has a segment");
    let Some(position) = new.iter().rposition(|segment| Arc::ptr_eq(segment, active)) else {
        return Some(Offset(i64::MAX));
    };
    let new = &new[..=position];
    let pairs = old.iter().rev().zip(new.iter().rev());
    let kept = pairs.take_while(|(old, new)| Arc::ptr_eq(old, new)).count();
    if kept == old.len() && kept == new.len() {
        return None;
    }
    Some(old[old.len() - kept].base_offset())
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
    fn a_follower_learns_the_furthest_edit_since_its_own_version() {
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
