//! Merges a partition's changes into the state below them, and writes the result as its checkpoint.
//!
//! 1. Under the partition's lock, the changes are frozen, and later ones go to a new layer.
//! 2. Without the lock, the frozen state is packed.
//! 3. Under the lock, the packed state replaces the frozen one, unless a load has.
//! 4. The checkpoint is written, if one is due.
//!
//! So requests wait only for steps 1 and 3, which copy no committed offset. Only one merge runs at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::followed::{Applied, Followed, is_truncated};
use crate::error::Error;
use crate::replay::{Anchor, CommittedGroups, OffsetsCheckpoint, PackedGroups};
use crate::store::topic::catalog::TopicState;

/// Changes are merged once they take this much memory, and this fraction of that of the state below them.
const CHANGED_BYTES_MIN: u64 = 1 << 20;
const CHANGED_FRACTION: u64 = 4;
/// A checkpoint takes two syncs, so a running store waits for this multiple of the minimum.
const CHECKPOINT_STEP: u64 = 4;

#[derive(Clone, Copy)]
pub(super) enum Occasion {
    Periodic,
    /// The store is being closed.
    Last,
}

impl Followed {
    pub(super) fn is_merge_due(&self, applied: &Applied) -> bool {
        let committed = &applied.groups.committed;
        let bytes_min = self.context().settings.standby.checkpoint_bytes_min.min(CHANGED_BYTES_MIN);
        committed.changed_bytes() as u64 > bytes_min.max(committed.below.bytes() as u64 / CHANGED_FRACTION)
            || self.is_checkpoint_due(applied, Occasion::Periodic)
    }

    fn is_checkpoint_due(&self, applied: &Applied, occasion: Occasion) -> bool {
        let context = self.context();
        if !context.settings.has_checkpoints()
            || context.options.is_read_only
            || applied.next == applied.log_start_offset
        {
            return false;
        }
        let bytes_min = context.settings.standby.checkpoint_bytes_min.max(1);
        let (log_bytes_min, tail_bytes_min) = match occasion {
            Occasion::Last => (bytes_min, bytes_min),
            Occasion::Periodic if self.checkpointing.has_passed(context) == Some(false) => return false,
            Occasion::Periodic => {
                let step = bytes_min.saturating_mul(CHECKPOINT_STEP);
                // These checkpoints write about half as much as the log, at most.
                (step, step.max(2 * applied.groups.committed.below.bytes() as u64))
            }
        };
        let log = self.partition.log();
        match &applied.anchor {
            Some(anchor) if anchor.is_in(&log.view()) => applied.tail_bytes >= tail_bytes_min,
            _ => log.size() >= log_bytes_min,
        }
    }

    /// A failure is not one of the store, which works without the checkpoint.
    pub(super) fn merge(&self, topic: &TopicState, occasion: Occasion) {
        if let Err(error) = self.try_merge(topic, occasion) {
            let partition = self.partition.topic_partition();
            tracing::warn!(%partition, %error, "cannot checkpoint committed offsets; their next load will be slower");
            self.checkpointing.start(self.context());
        }
    }

    fn try_merge(&self, topic: &TopicState, occasion: Occasion) -> Result<(), Error> {
        let Some(mut applied) = self.warm() else { return Ok(()) };
        let is_checkpoint_due = self.is_checkpoint_due(&applied, occasion);
        if !is_checkpoint_due && matches!(occasion, Occasion::Last) {
            return Ok(());
        }
        let frozen = applied.groups.committed.freeze();
        let Applied { log_start_offset, next: end_offset, truncations, tail_bytes, .. } = *applied;
        let live_bytes = applied.groups.live_bytes();
        let pending = is_checkpoint_due.then(|| applied.groups.all_pending());
        let earlier = applied.anchor.clone();
        drop(applied);

        let groups = PackedGroups::of(&*frozen);
        let packed: Arc<dyn CommittedGroups> = Arc::new(groups.clone());
        self.change_above(&frozen, |applied| applied.groups.committed.below = Arc::clone(&packed));
        // Frees the old state, outside the lock.
        drop(frozen);

        let Some(pending) = pending else { return Ok(()) };
        let log = self.partition.log();
        let Some(anchor) = Anchor::new(log, end_offset, earlier.as_ref())? else {
            self.checkpointing.start(self.context());
            return Ok(());
        };
        // Checked after the anchor was read, which could otherwise be of other records at the same offsets.
        if is_truncated(log, truncations, end_offset) {
            return Ok(());
        }
        let checkpoint =
            OffsetsCheckpoint { log_start_offset, end_offset, live_bytes, anchor, groups, pending };
        // Until this is released, no deletion can move the directory.
        let files = topic.table_files.lock();
        if topic.partitions_len.load(Ordering::Acquire) > 0 {
            checkpoint.write(log)?;
        }
        drop(files);
        self.change_above(&packed, |applied| {
            applied.anchor = Some(checkpoint.anchor);
            applied.tail_bytes -= tail_bytes;
        });
        Ok(())
    }

    /// Changes the state if it still consists of changes above `below`.
    fn change_above(&self, below: &Arc<dyn CommittedGroups>, change: impl FnOnce(&mut Applied)) {
        if let Some(applied) = &mut *self.state.lock()
            && Arc::ptr_eq(&applied.groups.committed.below, below)
        {
            change(applied);
        }
    }
}
