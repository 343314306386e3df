//! Restores the leader epochs of records whose deletion a crash has undone, or of a log that has lost its epoch file.
//!
//! Raising the log start offset rewrites the epoch file at once. The new start offset itself becomes durable later,
//! with a checkpoint or with the deletion of the segments. After a crash in between, the log starts with batches that
//! the epoch file does not cover.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::LeaderEpochFileCache;
use crate::log::leader_epoch_file::LeaderEpochEntry;
use crate::log::log::Log;
use crate::log::segment::Frame;
use crate::log::segment::segment::Segment;

impl Log {
    /// Rebuilds the leader epochs from the batches if the log has none. A follower needs them to find where it has diverged.
    pub(crate) fn restore_lost_epochs(&self) -> Result<(), Error> {
        let view = self.view();
        let mut writer = self.lock();
        let log_start = self.log_start_offset();
        if !writer.epochs.entries().is_empty() || log_start == self.log_end_offset() {
            return Ok(());
        }
        if let Some(epochs) = with_first_epochs(&writer.epochs, view.segments(), log_start)? {
            tracing::warn!(partition = %self.topic_partition(), "rebuilt the lost leader epochs from the batches");
            writer.epochs = epochs;
            self.store_epochs(&mut writer)?;
        }
        Ok(())
    }
}

/// Extends `epochs` back to `log_start`, with the epochs of the batches before its first entry. Returns `None` if there
/// is nothing to add. Without any entry, that is every batch.
///
/// Cost: reads the headers of those batches.
pub(super) fn with_first_epochs(
    epochs: &LeaderEpochFileCache,
    segments: &[Arc<Segment>],
    log_start: Offset,
) -> Result<Option<LeaderEpochFileCache>, Error> {
    let after_all = LeaderEpochEntry { epoch: i32::MAX, start_offset: Offset(i64::MAX) };
    let first = epochs.entries().first().unwrap_or(&after_all);
    if first.start_offset <= log_start {
        return Ok(None);
    }

    let mut restored = LeaderEpochFileCache::default();
    for segment in segments.iter().take_while(|segment| segment.base_offset() < first.start_offset) {
        let visited = segment.visit_before_torn_tail(log_start, |found| {
            // The old message formats have no epochs.
            let Frame::Batch(frame) = &found.frame else { return Ok(ControlFlow::Break(())) };
            let epoch = frame.partition_leader_epoch();
            if frame.base_offset() >= first.start_offset || !(0..=first.epoch).contains(&epoch) {
                return Ok(ControlFlow::Break(()));
            }
            let is_new_epoch = restored.latest_epoch().is_none_or(|latest| epoch > latest);
            if is_new_epoch {
                // `assign` fails only for a negative epoch or offset.
                let _ = restored.assign(epoch, frame.base_offset().max(log_start));
            }
            Ok(ControlFlow::Continue(()))
        });
        match visited {
            // Only this optional step reads these batches, so their damage must not fail the recovery.
            Err(Error::Corrupt(_)) => return Ok(None),
            visited => visited?,
        }
    }

    if restored.entries().is_empty() {
        return Ok(None);
    }
    for entry in epochs.entries() {
        let _ = restored.assign(entry.epoch, entry.start_offset);
    }
    Ok(Some(restored))
}
