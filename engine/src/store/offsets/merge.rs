//! Merges the recent changes of a partition of `__consumer_offsets` into the immutable state below them, and writes the
//! result as the partition's checkpoint.
//!
//! 1. Under the partition's lock, the changes are frozen, and later changes go to a new layer.
//! 2. Without the lock, the frozen changes are merged into copies of the blocks that they affect.
//! 3. Under the lock, the merged state replaces the frozen state, unless a load has replaced it already.
//! 4. The checkpoint is written, if one is due.
//!
//! So requests wait only for steps 1 and 3, which copy no committed offset. Only one merge runs at a time. In the
//! background, steps 2 and 4 are throttled, and end when the store stops or the topic is deleted.
//!
//! The checkpoint shortens the [tail](crate::runtime::checkpoint) that the next load has to apply, and its
//! [anchor](crate::replay::scan::checkpoint::anchor) ties it to this log.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::followed::{AppliedLog, Followed};
use super::tree::{GroupTree, Mergeable, OffsetsCheckpoint, WrittenTree};
use crate::format::error::Error;
use crate::log::LogChange;
use crate::replay::scan::checkpoint::Anchor;
use crate::runtime::checkpoint::{BLOCK_BYTES, Placement};
use crate::runtime::scheduler::{Discount, Due, Occasion, Payoff};
use crate::runtime::throttle::{Pacer, UNPACED};
use crate::store::partition::catalog::TopicState;
use crate::sys::lock_order::{MappedOrderedGuard, OrderedGuard};
use crate::sys::threshold::Threshold;

/// Changes are merged once their memory exceeds both this minimum and the state's size divided by
/// [`CHANGED_FRACTION`]. During the pause after a merge, they may instead grow to the state's whole size.
const CHANGED_BYTES_MIN: u64 = 1 << 20;
const CHANGED_FRACTION: u64 = 4;
/// A checkpoint costs a sync, so a running store waits until the tail has this multiple of
/// `redrive.checkpoint.min.bytes`.
const CHECKPOINT_STEP: u64 = 4;
/// A state of at least this size gets a checkpoint sooner, once its tail has `redrive.checkpoint.min.bytes`. Most
/// records of such a tail change different offsets, which makes them slower to apply.
const LARGE_STATE_BYTES: Threshold<usize> = Threshold::new(32 << 20, &[300]);
/// A checkpoint is of use only while its tail is smaller than about the log's size divided by this. With a longer tail,
/// a load replays the whole log instead.
const USABLE_TAIL_FRACTION: u64 = 16;
/// A checkpoint update of up to this size counts as cheap, however short the log is.
const SMALL_UPDATE_BYTES: Threshold<u64> = Threshold::new(2 << 20, &[0]);
/// A log without a new record for this long is idle.
const IDLE_MS: Threshold<u64> = Threshold::new(10_000, &[0, 200]);
/// The pause before another attempt, if the log has lost the batch that a checkpoint would end with.
const UNANCHORED_PAUSE: Duration = Duration::from_secs(10);

impl Followed {
    /// When the changes are due to be merged, if no further changes come.
    pub(super) fn merge_due(&self, applied: &AppliedLog) -> Option<Due> {
        let committed = &applied.groups.committed;
        let bytes_min = self.context().settings.standby.checkpoint_bytes_min.min(CHANGED_BYTES_MIN);
        let changed_bytes = committed.changed_bytes() as u64;
        let below_bytes = committed.below.bytes() as u64;

        if changed_bytes > bytes_min.max(below_bytes) {
            Some(Due::Now)
        } else if changed_bytes > bytes_min.max(below_bytes / CHANGED_FRACTION) {
            // While the same offsets are committed again and again, merging sooner would save little memory. So wait
            // for the pause after the previous merge to end.
            Some(self.merging.end())
        } else {
            None
        }
    }

    /// When a checkpoint is due, if no further records come.
    pub(super) fn checkpoint_due(&self, applied: &AppliedLog, occasion: Occasion) -> Option<Due> {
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

        let is_large = applied.groups.committed.below.bytes() >= LARGE_STATE_BYTES.get();
        let step = if is_large { 1 } else { CHECKPOINT_STEP };
        match self.payoff(applied).due(occasion, bytes_min.saturating_mul(step))? {
            Due::Now => Some(self.checkpointing.end()),
            later => Some(later),
        }
    }

    /// Weighs the bytes that a new checkpoint would save the next load against the bytes that it would write.
    fn payoff(&self, applied: &AppliedLog) -> Payoff {
        let log = self.partition.log();
        // Without a checkpoint that matches the log, a new one saves a replay of the whole log.
        let has_valid_checkpoint = applied.anchor.as_ref().is_some_and(|anchor| anchor.is_in(&log.view()));
        if !has_valid_checkpoint {
            return Payoff { saved_bytes: log.size(), cost_bytes: 0, discount: None };
        }

        let saved_bytes = applied.tail_bytes;
        let update_bytes = applied.groups.committed.unwritten_bytes() as u64;
        let usable_tail_bytes = log.size() / USABLE_TAIL_FRACTION;
        let has_large_batches = saved_bytes >= applied.tail_batches * BLOCK_BYTES.get() as u64;
        let cost_bytes = if has_large_batches {
            // The tail's batches average a block or more. Such commits replace much of each block that they change, so
            // waiting for more of them would save few writes. The update therefore counts only once.
            update_bytes
        } else if update_bytes <= SMALL_UPDATE_BYTES.get().max(usable_tail_bytes) {
            // An update is appended to the file, and the file is rewritten whenever it has grown too much. So an update
            // can cost twice its size.
            2 * update_bytes
        } else {
            // To pay for so large an update, the tail would have to grow so long that a load would replay the log
            // instead. So the update is never due by size. It waits for the discount below, when the log is idle.
            u64::MAX
        };

        // Once the log is idle, a lower cost applies: the checkpoint is due if its tail is too long to be of use.
        let is_idle = self.context().now_ms().abs_diff(applied.changed_ms) >= IDLE_MS.get();
        let from = if is_idle {
            Due::Now
        } else {
            Due::WallClock(applied.changed_ms.saturating_add_unsigned(IDLE_MS.get()))
        };

        Payoff { saved_bytes, cost_bytes, discount: Some(Discount { cost_bytes: usable_tail_bytes, from }) }
    }

    /// Merges the changes if that is due now, and otherwise returns when it will be.
    pub(super) fn merge(&self, topic: &TopicState) -> Option<Due> {
        let applied = self.current_without_load()?;
        match self.merge_due(&applied)? {
            Due::Now => {}
            later => return Some(later),
        }
        let pace = &self.pacer(topic);
        let tree = self.merge_changes(applied, pace)?;
        self.rebuild_topic_index(&tree, pace);
        None
    }

    /// A function that throttles a background job, and cancels it when the store stops or the topic is deleted.
    fn pacer(&self, topic: &TopicState) -> impl Fn(u64) -> ControlFlow<()> {
        let throttle = &self.context().checkpoint_throttle;
        let is_cancelled = || {
            self.context().check().is_err()
                || topic.is_deletion_waiting.load(Ordering::Acquire)
                || self.partition.is_deleted()
        };
        move |bytes| throttle.pace(bytes, &is_cancelled)
    }

    /// Freezes the changes, merges them, and installs the result (steps 1 to 3 above). Returns `None` if the merge was
    /// cancelled, or if the state came from a checkpoint that turns out to be damaged.
    fn merge_changes(
        &self,
        mut applied: MappedOrderedGuard<'_, AppliedLog>,
        pace: Pacer<'_>,
    ) -> Option<Arc<GroupTree>> {
        let frozen = applied.groups.committed.freeze();
        drop(applied);
        tracing::debug!(partition = %self.partition.topic_partition(), "merging committed offsets");
        let tree = self.merging.run_and_pause(|| frozen.merged(pace)).ok().map(Arc::new);

        if let Some(tree) = &tree
            && let Some(mut applied) = self.lock_if_based_on(&*frozen)
        {
            applied.groups.committed.below = tree.clone();
        }
        // Run the job that follows the log again, for two reasons:
        // - If the merge has found damage, that job schedules a replay.
        // - The job decides whether the next merge is due, by comparing the new changes with the size of the state.
        //   During this merge it saw the frozen state, which is larger than the merged one. So a merge that it found
        //   unnecessary may be due now.
        self.partition.follow_soon();
        // The old state is freed here, outside the lock.
        tree
    }

    /// Reads the whole tree into memory. Then rebuilds the index from topics to groups, if that is due and `tree` is
    /// still the state below the changes.
    fn rebuild_topic_index(&self, tree: &GroupTree, pace: Pacer<'_>) {
        let is_loaded = tree.clone().fully_loaded(pace).is_ok();
        if !is_loaded {
            // If the read has found damage, the job that follows the log schedules a replay.
            return self.partition.follow_soon();
        }
        let Some(mut applied) = self.lock_if_based_on(tree) else { return };
        let Some(by_topic) = applied.groups.restart_topic_index() else { return };
        let committed = applied.groups.committed.clone();
        drop(applied);
        by_topic.complete(&committed);
    }

    /// Merges the changes and writes a checkpoint if that is due now, and otherwise returns when it will be.
    pub(super) fn checkpoint(&self, topic: &TopicState, occasion: Occasion) -> Result<Option<Due>, Error> {
        // When closing, a follower that has fallen behind loads now, so that its next start does not have to.
        let may_load = occasion == Occasion::Closing
            && self.context().settings.has_checkpoints()
            && self.state.lock().is_some();

        let applied = if may_load { self.current().ok() } else { self.current_without_load() };
        let Some(applied) = applied else { return Ok(None) };
        match self.checkpoint_due(&applied, occasion) {
            Some(Due::Now) => {}
            later => return Ok(later),
        }

        let pacer = self.pacer(topic);
        let pace = if occasion == Occasion::Closing { UNPACED } else { &pacer };
        match self.write_checkpoint(topic, applied, occasion, pace) {
            // When closing, the write is not throttled, so only damage in the old checkpoint can have cancelled it. No
            // later job would replace that file. So try again now, which starts with a replay of the log.
            Err(Error::Cancelled) if may_load => self.checkpoint(topic, occasion),
            Err(Error::Cancelled) => {
                self.partition.follow_soon();
                Ok(None)
            }
            written => written.map(|()| None),
        }
    }

    /// Fails with [`Error::Cancelled`] if `pace` breaks, or the old checkpoint turns out to be damaged.
    fn write_checkpoint(
        &self,
        topic: &TopicState,
        applied: MappedOrderedGuard<'_, AppliedLog>,
        occasion: Occasion,
        pace: Pacer<'_>,
    ) -> Result<(), Error> {
        let AppliedLog { log_start_offset, next: end_offset, file, tail_bytes, tail_batches, .. } = *applied;
        let version = applied.version.clone();
        let live_bytes = applied.groups.live_bytes();
        let pending = applied.groups.all_pending();
        let earlier_anchor = applied.anchor.clone();
        let merged = self.merge_changes(applied, pace).ok_or(Error::Cancelled)?;

        // Check again whether the checkpoint is due. Before the merge its cost was an estimate, which is too low for
        // scattered changes in a large group.
        let is_no_longer_due = self
            .lock_if_based_on(&*merged)
            .is_some_and(|applied| self.checkpoint_due(&applied, occasion) != Some(Due::Now));
        if is_no_longer_due {
            return Ok(());
        }

        let log = self.partition.log();
        let anchor = Anchor::new(log, end_offset, earlier_anchor.as_ref(), pace)?;
        // Check for a truncation only after reading the anchor. With the opposite order, a truncation in between could
        // make the anchor describe other records at the same offsets.
        if log.change_since(&version, end_offset) == LogChange::MustReload {
            tracing::debug!(partition = %log.topic_partition(), "the log was truncated while its offsets were merged");
            return Ok(());
        }
        let Some(anchor) = anchor else {
            self.checkpointing.start(UNANCHORED_PAUSE);
            return Ok(());
        };

        let groups = GroupTree::clone(&merged);
        let checkpoint =
            OffsetsCheckpoint { log_start_offset, end_offset, live_bytes, anchor, groups, file, pending };
        // While this lock is held, no deletion of the topic can move the partition's directory.
        let files = topic.table_files.lock();
        let is_topic_deleted = topic.partitions_len.load(Ordering::Acquire) == 0;
        if is_topic_deleted {
            return Ok(());
        }
        let written = checkpoint.write(log, pace);
        drop(files);

        // Forget the old file, so that no later update is appended to it. Even a failed write may have replaced that
        // file. Only a cancelled write is certain to have left it alone. If a concurrent load has replaced the state,
        // the new state must forget its file too, because the load may have opened the old one.
        if !matches!(written, Err(Error::Cancelled))
            && let Some(applied) = &mut *self.state.lock()
        {
            applied.file = None;
        }
        let WrittenTree { tree, file, placement } = written?;

        let tree = Arc::new(tree);
        if let Some(mut applied) = self.lock_if_based_on(&*merged) {
            applied.groups.committed.below = tree.clone();
            applied.file = Some(file);
            applied.anchor = Some(checkpoint.anchor);
            applied.tail_bytes -= tail_bytes;
            applied.tail_batches -= tail_batches;
        }
        // The merge job normally rebuilds the index by topic. But each checkpoint merges too, so with frequent
        // checkpoints that job never runs. Rebuild the index here if the whole file was written, because all blocks
        // are then in memory anyway.
        if occasion == Occasion::Running && placement == Placement::All {
            self.rebuild_topic_index(&tree, pace);
        }
        Ok(())
    }

    /// Locks the state, if its immutable part is still `below`. Returns `None` if that part was replaced, as by a load.
    fn lock_if_based_on(&self, below: &dyn Mergeable) -> Option<MappedOrderedGuard<'_, AppliedLog>> {
        let applied = OrderedGuard::try_map(self.state.lock(), Option::as_mut).ok()?;
        std::ptr::addr_eq(Arc::as_ptr(&applied.groups.committed.below), below).then_some(applied)
    }
}
