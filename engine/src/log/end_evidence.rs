//! Keeps a truncation from looking like a loss.
//!
//! The recovery point, the high watermark, the producer snapshots and the leader epochs all show how far a log has
//! reached. [`LogDir::check_complete`](crate::log_dir::LogDir::check_complete) refuses a log whose batches end earlier,
//! unless it has a [manifest](super::manifest), with which only the recovery point counts. A log need not have one, so a
//! truncation lowers all this evidence before it removes a record.

use std::ops::Range;

use super::log::Log;
use super::segment::segment::Segment;
use super::state_files::{list_snapshots, remove_snapshot};
use super::writer::Writer;
use crate::format::error::Error;
use crate::format::types::Offset;

impl Log {
    /// Durably lowers the evidence before a truncation to `offset`. `data_end` is the lowest offset at which the
    /// batches can end after a crash. The caller must set `Core::truncated_gap` once the records are gone.
    pub(super) fn lower_end_evidence(
        &self,
        writer: &mut Writer,
        offset: Offset,
        data_end: Offset,
    ) -> Result<(), Error> {
        // After a crash, recovery must rebuild the epochs and snapshots of the records that are still there. It does so
        // only from the stored recovery point on, which a log without an owner cannot lower.
        let owner = self.core.owner.lock().clone();
        let Some(owner) = owner else { return Ok(()) };

        // An earlier truncation may have left the batches short of the log end offset.
        let data_end = before_gap(&self.core.truncated_gap.lock(), data_end.min(self.log_end_offset()));
        // This keeps a concurrent checkpoint from storing the old offsets again.
        *self.core.truncated_gap.lock() = data_end..Offset(i64::MAX);
        owner.lower_recovery_point(self.topic_partition(), data_end)?;
        owner.lower_high_watermark(self.topic_partition(), data_end)?;

        let storage = &*self.core.storage;
        let mut snapshots = list_snapshots(storage, &writer.directory)?;
        snapshots.retain(|snapshot| *snapshot > data_end);
        for snapshot in snapshots.iter().rev() {
            remove_snapshot(storage, &writer.directory, *snapshot)?;
        }
        if !snapshots.is_empty() {
            storage.sync(&writer.directory)?;
        }

        let has_dropped_epoch = writer.epochs.truncate_from_end(offset.min(data_end.next()));
        if has_dropped_epoch || writer.are_epochs_dirty {
            writer.write_epochs(storage)?;
        }
        Ok(())
    }

    /// The recovery point and the high watermark for the checkpoint files. Neither claims a truncated or deleted record.
    pub(crate) fn offsets_to_checkpoint(&self) -> (Offset, Offset) {
        // A deletion in place that has failed leaves its log among the open ones, without some of its segments.
        if self.core.check_not_deleted().is_err() {
            return (Offset(0), Offset(0));
        }
        // Read the gap first. Otherwise a truncation could finish in between, and its gap would miss the old offsets.
        let gap = self.core.truncated_gap.lock().clone();
        (before_gap(&gap, self.recovery_point()), before_gap(&gap, self.high_watermark()))
    }

    /// The offset for a producer snapshot of the state at `end`. One after the last batch would look like a loss.
    pub(super) fn snapshot_offset(&self, end: Offset) -> Offset {
        let has_owner = self.core.owner.lock().is_some();
        if has_owner { before_gap(&self.core.truncated_gap.lock(), end) } else { end }
    }
}

/// Moves an end offset that is in `gap`, or at its end, to the gap's start. The same records are below both.
fn before_gap(gap: &Range<Offset>, end: Offset) -> Offset {
    if end <= gap.end { end.min(gap.start) } else { end }
}

/// The offset at which the batches of `segment` will end after a truncation to `offset`. It is below `offset` if that
/// is inside a batch or after an offset gap.
pub(super) fn data_end_after_truncation(segment: &Segment, offset: Offset) -> Result<Offset, Error> {
    // A binary search, whose first probe settles the usual case of a batch that ends just before `offset`.
    let mut lowest = segment.base_offset();
    let mut highest = offset;
    let mut probe = Offset(offset.0 - 1);
    while lowest < highest {
        match segment.find(probe)? {
            Some(kept) if kept.last_offset < offset => lowest = kept.last_offset.next(),
            _ => highest = probe,
        }
        probe = Offset(lowest.0.midpoint(highest.0));
    }
    Ok(lowest)
}
