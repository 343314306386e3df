//! Merges a partition's changes into the state below them, and writes the result as its checkpoint.
//!
//! 1. Under the partition's lock, the changes are frozen, and later ones go to a new layer.
//! 2. Without the lock, the frozen state is packed.
//! 3. Under the lock, the packed state replaces the frozen one, unless a load has.
//! 4. The checkpoint is written, if one is due.
//!
//! So requests wait only for steps 1 and 3, which copy no committed offset. Only one merge runs at a time.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::followed::{Applied, Followed, is_truncated};
use crate::error::Error;
use crate::replay::{Anchor, CommittedGroups, OffsetsCheckpoint, PackedGroups};
use crate::store::topic::catalog::TopicState;
use crate::threshold::Threshold;

/// Changes are merged once they take this much memory, and this fraction of that of the state below them. Soon after
/// a merge, they may take as much as that state.
const CHANGED_BYTES_MIN: u64 = 1 << 20;
const CHANGED_FRACTION: u64 = 4;
/// A checkpoint takes a sync, so a running store waits for this multiple of the minimum.
const CHECKPOINT_STEP: u64 = 4;
/// A load prefers a replay to a checkpoint whose tail is more than about this fraction of the log.
const USABLE_TAIL_FRACTION: u64 = 16;
/// A state of this size is checkpointed however short its log is.
const SMALL_STATE_BYTES: Threshold<u64> = Threshold::new(2 << 20, &[0]);
/// A log without a new record for this long is idle.
const IDLE_MS: Threshold<u64> = Threshold::new(10_000, &[0, 200]);
/// Each attempt on a nearly full disk briefly takes the space that appends need.
const FULL_DISK_RETRY_MS: u64 = 3_600_000;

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
        let below_bytes = committed.below.bytes() as u64;
        // While the same offsets are committed again and again, merging sooner would save little memory.
        let bytes_max = if self.merging.is_over() { below_bytes / CHANGED_FRACTION } else { below_bytes };
        committed.changed_bytes() as u64 > bytes_min.max(bytes_max)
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
        let bytes_min = match occasion {
            Occasion::Last => bytes_min,
            Occasion::Periodic if self.checkpointing.has_passed(context) == Some(false) => return false,
            Occasion::Periodic => bytes_min.saturating_mul(CHECKPOINT_STEP),
        };
        let log = self.partition.log();
        if !applied.anchor.as_ref().is_some_and(|anchor| anchor.is_in(&log.view())) {
            return log.size() >= bytes_min;
        }
        applied.tail_bytes >= bytes_min
            && (matches!(occasion, Occasion::Last) || self.is_worth_renewing(applied))
    }

    fn is_worth_renewing(&self, applied: &Applied) -> bool {
        let state_bytes = applied.groups.committed.below.bytes() as u64;
        let usable_tail_bytes = self.partition.log().size() / USABLE_TAIL_FRACTION;
        if state_bytes <= SMALL_STATE_BYTES.get().max(usable_tail_bytes) {
            // These checkpoints write at most half as much as the log.
            return applied.tail_bytes >= 2 * state_bytes;
        }
        // At that rate, the checkpoint of a larger state would be too old for most loads.
        applied.tail_bytes >= usable_tail_bytes
            && self.context().now_ms().abs_diff(applied.changed_ms) >= IDLE_MS.get()
    }

    /// A failure is not one of the store, which works without the checkpoint.
    pub(super) fn merge(&self, topic: &TopicState, occasion: Occasion) {
        if let Err(error) = self.try_merge(topic, occasion) {
            let partition = self.partition.topic_partition();
            tracing::warn!(%partition, %error, "cannot checkpoint committed offsets; their next load will be slower");
            match error {
                Error::Io { source, .. }
                    if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
                {
                    self.checkpointing.start_for(self.context(), FULL_DISK_RETRY_MS);
                }
                _ => self.checkpointing.start(self.context()),
            }
        }
    }

    fn try_merge(&self, topic: &TopicState, occasion: Occasion) -> Result<(), Error> {
        // A follower that has fallen behind loads now, so that its next start does not.
        let may_load = matches!(occasion, Occasion::Last)
            && self.context().settings.has_checkpoints()
            && self.state.lock().is_some();
        let applied = if may_load { self.current().ok() } else { self.warm() };
        let Some(mut applied) = applied else { return Ok(()) };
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

        let partition = self.partition.topic_partition();
        tracing::debug!(%partition, "merging committed offsets");
        let groups = self.merging.after(|| PackedGroups::of(&*frozen));
        let packed: Arc<dyn CommittedGroups> = Arc::new(groups.clone());
        self.change_above(&frozen, |applied| applied.groups.committed.below = Arc::clone(&packed));
        // Frees the old state, outside the lock.
        drop(frozen);

        let Some(pending) = pending else { return Ok(()) };
        let log = self.partition.log();
        let anchor = Anchor::new(log, end_offset, earlier.as_ref())?;
        // Checked after the anchor was read, which could otherwise be of other records at the same offsets.
        if is_truncated(log, truncations, end_offset) {
            tracing::debug!(%partition, "the log was truncated while its offsets were merged");
            return Ok(());
        }
        let Some(anchor) = anchor else {
            self.checkpointing.start(self.context());
            return Ok(());
        };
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
