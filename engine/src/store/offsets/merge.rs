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
use std::time::Duration;

use parking_lot::MappedMutexGuard;

use super::followed::{Applied, Followed};
use crate::error::Error;
use crate::log::LogChange;
use crate::replay::{Anchor, CommittedGroups, EncodedGroups, GroupTree, OffsetsCheckpoint, Wanted};
use crate::scheduler::{Discount, Due, Occasion, Payoff};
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
/// The pause after the log had lost the batch that a checkpoint would end with.
const UNANCHORED_PAUSE: Duration = Duration::from_secs(10);

impl Followed {
    /// When the changes are to be merged, unless more come.
    pub(super) fn merge_due(&self, applied: &Applied) -> Option<Due> {
        let committed = &applied.groups.committed;
        let bytes_min = self.context().settings.standby.checkpoint_bytes_min.min(CHANGED_BYTES_MIN);
        let changed_bytes = committed.changed_bytes() as u64;
        let below_bytes = committed.below.bytes() as u64;
        if changed_bytes > bytes_min.max(below_bytes) {
            Some(Due::Now)
        } else if changed_bytes > bytes_min.max(below_bytes / CHANGED_FRACTION) {
            // While the same offsets are committed again and again, merging sooner would save little memory.
            Some(self.merging.end())
        } else {
            None
        }
    }

    /// When a checkpoint is to be written, unless more records come.
    pub(super) fn checkpoint_due(&self, applied: &Applied, occasion: Occasion) -> Option<Due> {
        let context = self.context();
        if !context.settings.has_checkpoints()
            || context.options.is_read_only
            || applied.next == applied.log_start_offset
        {
            return None;
        }
        let bytes_min = context.settings.standby.checkpoint_bytes_min;
        if occasion == Occasion::Closing {
            return self.payoff(applied).due(occasion, bytes_min);
        }
        match self.payoff(applied).due(occasion, bytes_min.saturating_mul(CHECKPOINT_STEP))? {
            Due::Now => Some(self.checkpointing.end()),
            later => Some(later),
        }
    }

    fn payoff(&self, applied: &Applied) -> Payoff {
        let log = self.partition.log();
        if !applied.anchor.as_ref().is_some_and(|anchor| anchor.is_in(&log.view())) {
            return Payoff { saved_bytes: log.size(), cost_bytes: 0, discount: None };
        }
        let saved_bytes = applied.tail_bytes;
        let state_bytes = applied.groups.committed.below.bytes() as u64;
        let usable_tail_bytes = log.size() / USABLE_TAIL_FRACTION;
        if state_bytes <= SMALL_STATE_BYTES.get().max(usable_tail_bytes) {
            // These checkpoints write at most half as much as the log.
            return Payoff { saved_bytes, cost_bytes: 2 * state_bytes, discount: None };
        }
        // At that rate, the checkpoint of a larger state would be too old for most loads. So it waits until the log is idle.
        let is_idle = self.context().now_ms().abs_diff(applied.changed_ms) >= IDLE_MS.get();
        let from = if is_idle {
            Due::Now
        } else {
            Due::WallClock(applied.changed_ms.saturating_add_unsigned(IDLE_MS.get()))
        };
        Payoff {
            saved_bytes,
            cost_bytes: u64::MAX,
            discount: Some(Discount { cost_bytes: usable_tail_bytes, from }),
        }
    }

    /// Merges the changes if that is due now, and otherwise returns when it will be.
    pub(super) fn merge(&self) -> Option<Due> {
        let mut applied = self.warm()?;
        match self.merge_due(&applied)? {
            Due::Now => {}
            later => return Some(later),
        }
        let by_topic = applied.groups.restart_topic_index();
        let (_, packed) = self.pack(applied)?;
        if let Some(by_topic) = by_topic {
            by_topic.complete(&*packed);
        }
        None
    }

    /// Steps 1 to 3. `None` if the state came from a checkpoint that turns out to be damaged.
    fn pack(
        &self,
        mut applied: MappedMutexGuard<'_, Applied>,
    ) -> Option<(EncodedGroups, Arc<dyn CommittedGroups>)> {
        let frozen = applied.groups.committed.freeze();
        drop(applied);
        tracing::debug!(partition = %self.partition.topic_partition(), "merging committed offsets");
        if !frozen.read(Wanted::All) {
            // The follow job sees the damage, and schedules a replay.
            self.partition.follow_soon();
            return None;
        }
        let groups = self.merging.after(|| EncodedGroups::of(&*frozen));
        let packed: Arc<dyn CommittedGroups> = Arc::new(GroupTree::of(&groups));
        self.change_above(&frozen, |applied| applied.groups.committed.below = Arc::clone(&packed));
        // The changes that came during the merge were compared with the frozen state, which is larger.
        self.partition.follow_soon();
        // The old state is freed here, outside the lock.
        Some((groups, packed))
    }

    /// Merges the changes and writes a checkpoint if that is due now, and otherwise returns when it will be.
    pub(super) fn checkpoint(&self, topic: &TopicState, occasion: Occasion) -> Result<Option<Due>, Error> {
        // A follower that has fallen behind loads now, so that its next start does not.
        let may_load = occasion == Occasion::Closing
            && self.context().settings.has_checkpoints()
            && self.state.lock().is_some();
        let applied = if may_load { self.current().ok() } else { self.warm() };
        let Some(applied) = applied else { return Ok(None) };
        match self.checkpoint_due(&applied, occasion) {
            // No later job would replace a damaged checkpoint. The second attempt starts with a replay.
            Some(Due::Now) if may_load && !applied.groups.read(Wanted::All) => {
                drop(applied);
                self.checkpoint(topic, occasion)
            }
            Some(Due::Now) => self.write_checkpoint(topic, applied).map(|()| None),
            later => Ok(later),
        }
    }

    fn write_checkpoint(
        &self,
        topic: &TopicState,
        applied: MappedMutexGuard<'_, Applied>,
    ) -> Result<(), Error> {
        let Applied { log_start_offset, next: end_offset, tail_bytes, .. } = *applied;
        let version = applied.version.clone();
        let live_bytes = applied.groups.live_bytes();
        let pending = applied.groups.all_pending();
        let earlier = applied.anchor.clone();
        let Some((groups, packed)) = self.pack(applied) else { return Ok(()) };

        let log = self.partition.log();
        let anchor = Anchor::new(log, end_offset, earlier.as_ref())?;
        // Checked after the anchor was read, which could otherwise be of other records at the same offsets.
        if log.change_since(&version, end_offset) == LogChange::MustReload {
            tracing::debug!(partition = %log.topic_partition(), "the log was truncated while its offsets were merged");
            return Ok(());
        }
        let Some(anchor) = anchor else {
            self.checkpointing.start(UNANCHORED_PAUSE);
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
