//! The swap of a [compaction](crate::compaction) pass (LocalLog.replaceSegments). It is a series of renames:
//!
//! | step | names of the new files | names of the old ones | crash recovery |
//! |---|---|---|---|
//! | 1 | `.cleaned` | their own | removes the new ones |
//! | 2 | renamed to `.swap`, the last segment first | their own | removes the new ones |
//! | 3 | `.swap` | their own, then `.deleted` | continues with step 4 |
//! | 4 | their own | `.deleted` | removes the old ones |
//!
//! The directory is synced between the steps, so that a power loss cannot reorder them. Before step 2, the
//! [manifest](super::manifest) records the new segments beside the old ones.
//!
//! Recovery takes a `.cleaned` file as the sign of an unfinished step 2, and discards the `.swap` files from its offset
//! on. But in step 3, the `.swap` files are the only copy of their records. Two rules keep a new `.cleaned` file from
//! appearing beside them:
//!
//! - A failure from step 2 on poisons the log, and only recovery touches the files again.
//! - A `.cleaned` file is created only in a log that is not poisoned, and after earlier renames are durable.
//!
//! A swap holds the `segment_files` lock throughout. Appends wait only between steps 2 and 3, while the new segments
//! are published and a store's journal records their size. Their syncs wait for no sync of the swap, unless it changes
//! the recorded numbers of aborted transactions.

use std::ops::Range;
use std::sync::Arc;

use super::core::{SegmentList, Syncing};
use super::log::Log;
use super::producer_state::ProducerStateManager;
use super::recovery::remove_left_over;
use super::segment::SegmentFileState;
use super::segment::segment::Segment;
use super::segment::writer::SegmentWriter;
use super::writer::{NO_JITTER, Writer, segment_config};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};

/// The number of file descriptors that must be free before a swap starts.
const SWAP_DESCRIPTORS: usize = 2;

/// A producer's last record (Kafka's LastRecord).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastRecord {
    /// Last offset of its newest data batch; none if all that is known is a marker.
    pub(crate) last_data_offset: Option<Offset>,
    /// Its epoch.
    pub(crate) producer_epoch: i16,
}

/// The last record of each producer, at one moment.
#[derive(Debug)]
pub(crate) struct LastRecords(ProducerStateManager);

impl LastRecords {
    pub(crate) fn get(&self, producer_id: ProducerId) -> Option<LastRecord> {
        let entry = self.0.snapshot_entry(producer_id)?;
        let last_data_offset = entry.last_batch.map(|batch| batch.last_offset);
        Some(LastRecord { last_data_offset, producer_epoch: entry.producer_epoch })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Log {
    /// Returns each producer's last record. Compaction must keep those batches, if only as headers, because after a
    /// restart they are all that is known of their producers.
    pub(crate) fn last_records(&self) -> Result<LastRecords, Error> {
        self.producer_state().map(LastRecords)
    }

    /// Creates a `.cleaned` segment to replace all or part of `old`. Returns `None` if `old` is no longer in the log.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Poisoned`]; [`Error::Closed`]
    pub(crate) fn create_cleaned(
        &self,
        old: &[Arc<Segment>],
        base_offset: Offset,
    ) -> Result<Option<SegmentWriter>, Error> {
        // No other thread may rename or remove segment files concurrently.
        self.with_segment_files(|| {
            // The previous process may have been killed between the last rename of a swap and its sync.
            self.sync_directory_if_required()?;
            self.check_writable(&self.lock())?;
            if !self.has_segments(old, &[]) {
                return Ok(None);
            }
            let mut config = segment_config(&self.config(), NO_JITTER);
            config.preallocate = false;
            SegmentWriter::create_cleaned(self.directory_storage(), &self.directory(), base_offset, config)
                .map(Some)
        })
    }

    /// Whether `segments`, followed by `after`, are still in the log.
    pub(crate) fn has_segments(&self, segments: &[Arc<Segment>], after: &[Arc<Segment>]) -> bool {
        range_of(&self.core.view.load(), segments, after).is_some()
    }

    /// Removes cleaner output that is not needed.
    ///
    /// # Errors
    /// [`Error::Io`]; the next recovery removes it as well.
    pub(crate) fn discard_cleaned(&self, new: &[Arc<Segment>]) -> Result<(), Error> {
        let _files = self.core.segment_files.lock();
        new.iter().try_for_each(|segment| segment.delete())
    }

    /// Replaces the consecutive segments `old` with `new`, which must be sealed, durable, sorted, and start at the
    /// same base offset. Readers can keep using the old segments, whose files are removed after a delay.
    ///
    /// `after` are the segments that follow `old`. The pass has removed records because `after` has newer ones with the
    /// same keys, so `after` must still be in the log. If a segment of `old` or `after` was truncated or replaced
    /// concurrently, this returns false and replaces nothing. It does not matter if retention has deleted the first
    /// segments of `old`.
    ///
    /// # Errors
    /// [`Error::Io`]; the log is poisoned if a file was renamed. The next recovery then finishes or undoes the swap.
    pub(crate) fn replace_segments(
        &self,
        old: &[Arc<Segment>],
        after: &[Arc<Segment>],
        new: &[Arc<Segment>],
        now_ms: i64,
    ) -> Result<bool, Error> {
        self.checkpoint_after_roll()?;
        self.with_segment_files(|| {
            self.check_writable(&self.lock())?;
            // Only rolls can change the list now, and they leave the range as it is.
            let view = self.core.view.load_full();
            let Some(range) = range_of(&view, old, after) else { return Ok(false) };
            self.core.check_descriptors(SWAP_DESCRIPTORS)?;
            self.finish_snapshot_writes()?;
            // No file is renamed yet, so only a failed sync or flush poisons the log.
            self.prepare_abort_counts(new, view.segments[range.end].base_offset())?;
            let new_bases: Vec<Offset> = new.iter().map(|segment| segment.base_offset()).collect();
            // Remove any other `.cleaned` files, which a failed pass has left.
            remove_left_over(&*self.core.storage, &view.directory, &new_bases)?;
            let offsets = view.segments[range.start].base_offset()..view.segments[range.end].base_offset();
            self.manifest
                .begin_swap(offsets, new)
                .or_else(|error| self.with_syncs(|_| Err(error)))
                .and_then(|()| self.sync_directory())
                .inspect_err(|_| self.manifest.abandon_swap())?;

            self.rename_to_swap(new)
                .and_then(|()| self.swap_in(&view, range, new, now_ms))
                .inspect_err(|error| self.core.fail(error))?;
            Ok(true)
        })
    }

    /// Prepares the recorded numbers of aborted transactions for a swap. Recovery treats a transaction index with fewer
    /// entries than recorded as damaged, and a crash may leave either the old or the new version of a segment. So this
    /// lowers each number to what both versions have. `end` is the base offset of the segment after the replaced ones.
    fn prepare_abort_counts(&self, new: &[Arc<Segment>], end: Offset) -> Result<(), Error> {
        self.with_syncs(|syncing| {
            // Flush the old segments now. A flush during the swap would record their counts again, and write their
            // indexes.
            self.core.flush_locked(syncing, end)?;
            let counts = new.iter().map(|segment| {
                let base_offset = segment.base_offset();
                let recorded = self.core.recorded_abort_count(syncing, base_offset);
                Ok((base_offset, recorded.min(segment.transactions_count()?)))
            });
            let counts = counts.collect::<Result<Vec<_>, Error>>()?;
            self.core.record_abort_counts(syncing, &self.core.view.load(), counts)
        })
    }

    /// Step 2. The last segment is renamed first, and each rename is synced before the next. So a crash halfway leaves
    /// a `.cleaned` file before the `.swap` files, which keeps recovery from accepting only some of the new segments.
    fn rename_to_swap(&self, new: &[Arc<Segment>]) -> Result<(), Error> {
        for segment in new.iter().rev() {
            segment.rename(SegmentFileState::Swap)?;
            self.sync_directory()?;
        }
        Ok(())
    }

    /// Steps 3 and 4.
    fn swap_in(
        &self,
        view: &SegmentList,
        range: Range<usize>,
        new: &[Arc<Segment>],
        now_ms: i64,
    ) -> Result<(), Error> {
        let new_end = new.last().map_or(Ok(Offset(0)), |last| last.next_offset())?;
        assert!(
            new_end <= view.segments[range.end].base_offset(),
            "a compacted segment overlaps the next at {new_end}"
        );
        let old = &view.segments[range];
        let old_bases = Vec::from_iter(old.iter().map(|segment| segment.base_offset()));
        self.core.leaving_segments.lock().extend(&old_bases);
        self.change_unnotified(|writer| self.publish_swap(writer, old, new))?;

        // Step 3.
        for segment in old {
            self.rename_to_deleted(segment, now_ms)?;
            if segment.base_offset() >= new_end {
                // No `.swap` file covers this segment's offsets, so recovery keeps it if a power loss undoes its
                // rename. A later segment may hold tombstones for its records, and must not be deleted while that can
                // happen.
                self.sync_directory()?;
            }
        }
        self.sync_directory()?;
        self.core.leaving_segments.lock().retain(|base| !old_bases.contains(base));

        // Step 4. Each rename is synced before the next. A power loss could otherwise leave a renamed segment between
        // two `.swap` segments, and recovery would delete it as one of the old ones.
        for segment in new {
            segment.rename(SegmentFileState::Live)?;
            self.sync_directory()?;
        }
        self.manifest.end_swap()?;

        let counts = new.iter().map(|segment| Ok((segment.base_offset(), segment.transactions_count()?)));
        let counts = counts.collect::<Result<Vec<_>, Error>>()?;
        self.with_syncs(|syncing| self.core.record_abort_counts(syncing, &self.core.view.load(), counts))
    }

    /// Shows the new segments to readers and the journal.
    fn publish_swap(&self, writer: &Writer, old: &[Arc<Segment>], new: &[Arc<Segment>]) -> Result<(), Error> {
        let view = self.core.view.load_full();
        let range = range_of(&view, old, &[]).expect("no sealed segment leaves the log during a swap");
        self.publish(writer, [&view.segments[..range.start], new, &view.segments[range.end..]].concat());
        old.iter().for_each(|segment| self.clear_abort_digest(segment));
        for segment in new {
            self.queue_abort_digest(segment)?;
        }
        self.journal_segments()
    }

    /// Syncs the directory without the sync lock, for which every synced append would wait. The directory's storage
    /// orders its syncs by itself, and repeats a failure to each thread that needs a name to be durable.
    pub(super) fn sync_directory(&self) -> Result<(), Error> {
        let synced = self.core.storage.sync(&self.directory());
        if synced.is_err() {
            return self.with_syncs(|_| synced);
        }
        // Another thread's failed sync may have lost the renames so far.
        self.core.check_can_sync()
    }

    /// Takes the sync lock for one step, so that tickets complete between the steps.
    fn with_syncs(&self, step: impl FnOnce(&Syncing<'_>) -> Result<(), Error>) -> Result<(), Error> {
        let syncing = self.core.lock_syncs();
        // Another thread's failed sync may have lost the renames so far.
        self.core.check_can_sync()?;
        step(&syncing).inspect_err(|error| {
            if error.is_failed_sync() {
                self.core.fail_unless_transient(error);
            }
        })
    }
}

/// The positions of the segments `old` in `view`. Returns `None` unless they are all sealed, and are still followed by
/// `after`. Retention may have deleted the first segments of `old`; the range then has the remaining ones.
fn range_of(view: &SegmentList, old: &[Arc<Segment>], after: &[Arc<Segment>]) -> Option<Range<usize>> {
    let (_active, sealed) = view.segments.split_last()?;
    let first_base = sealed.first()?.base_offset();
    let deleted_count = old.iter().take_while(|segment| segment.base_offset() < first_base).count();
    let remaining = &old[deleted_count..];
    let first_remaining = remaining.first()?;
    let start = sealed.iter().position(|segment| Arc::ptr_eq(segment, first_remaining))?;
    let range = start..start + remaining.len();

    let found = view.segments.get(start..range.end + after.len())?;
    let expected = remaining.iter().chain(after);
    let is_unchanged = found.iter().zip(expected).all(|(one, other)| Arc::ptr_eq(one, other));
    (is_unchanged && range.end <= sealed.len()).then_some(range)
}
