//! The immutable list of a log's segments. Readers share a list without a lock, and each change publishes a new one.

use std::path::PathBuf;
use std::sync::Arc;

use super::changes::History;
use super::segment::segment::Segment;
use crate::format::types::Offset;
use crate::read_committed::large_batches::LargeBatches;
use crate::sys::machine::sync::OnceLock;

/// The segments at one moment.
#[derive(Clone, Debug)]
pub(super) struct SegmentList {
    pub(super) directory: PathBuf,
    /// By ascending base offset; never empty.
    pub(super) segments: Vec<Arc<Segment>>,
    /// The truncations and rewrites that have led to this list.
    pub(super) history: Arc<History>,
    /// Large batches that readers have already checked, so that a read can continue inside one cheaply.
    pub(super) large_batches: Arc<LargeBatches>,
    /// The numbers of the segments that may have aborted transactions, ascending. Computed on first use.
    with_aborts: OnceLock<Vec<usize>>,
}

impl SegmentList {
    pub(super) fn new(directory: PathBuf, segments: Vec<Arc<Segment>>) -> Self {
        assert!(!segments.is_empty(), "{} has no segment", directory.display());
        assert!(
            segments.is_sorted_by(|one, next| one.base_offset() < next.base_offset()),
            "the segments of {} are out of order",
            directory.display()
        );
        for pair in segments.windows(2) {
            pair[0].set_offset_max(Offset(pair[1].base_offset().0 - 1));
        }
        Self {
            directory,
            segments,
            history: Arc::default(),
            large_batches: Arc::default(),
            with_aborts: OnceLock::new(),
        }
    }

    /// The list that replaces this one.
    pub(super) fn next(&self, directory: PathBuf, segments: Vec<Arc<Segment>>) -> Self {
        let history = self.history.with_segments(&self.segments, &segments);
        Self { history, ..Self::new(directory, segments) }
    }

    /// The segment that holds `offset` and all later ones, except sealed segments that have no aborted transactions.
    pub(super) fn with_aborts_from(&self, offset: Offset) -> impl Iterator<Item = &Arc<Segment>> {
        let count = self.segments.len();
        // The active segment can still get aborted transactions, and an index that cannot be read may have some.
        let may_have_aborts = |number: &usize| {
            let is_active = number + 1 == count;
            is_active || !matches!(self.segments[*number].transactions_count(), Ok(0))
        };
        let numbers = self.with_aborts.get_or_init(|| (0..count).filter(may_have_aborts).collect());
        let first = count - self.segments_from(offset).len();
        numbers[numbers.partition_point(|number| *number < first)..]
            .iter()
            .map(|number| &self.segments[*number])
    }

    /// The segments that hold offsets at or above `offset`. The active segment is always among them.
    pub(super) fn segments_from(&self, offset: Offset) -> &[Arc<Segment>] {
        let below =
            self.segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1);
        &self.segments[below..]
    }
}
