//! Loads one partition of `__consumer_offsets` into memory and keeps it current, as leader and as follower.
//!
//! The state is the result of all records below some offset. It is extended only by records whose offsets follow
//! without a gap, because a gap may have held a tombstone or a marker. After a gap, a truncation of applied records or
//! a change of the log start offset, the partition is loaded again.
//!
//! A load resumes from the partition's checkpoint and applies the [tail](crate::runtime::checkpoint). Without a usable
//! checkpoint it replays the whole log. A checkpoint's blocks are read on demand, so damage may show late, and then
//! also causes a replay. A [replay](mod@crate::replay) is much faster per record than applying the records one by one.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::cooldown::Cooldown;
use super::groups::Groups;
use super::tree::{GroupTree, OffsetsCheckpoint};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::segment::Frame;
use crate::log::{Log, LogChange, LogVersion, LogView};
use crate::read_committed::{ConsumeOptions, Isolation};
use crate::replay::scan::checkpoint::Anchor;
use crate::replay::{CommittedGroups, GroupedMap, Wanted, load_offsets_on};
use crate::runtime::checkpoint::{BYTES_PER_SEEK, Mismatch, Updatable};
use crate::store::context::context::Context;
use crate::store::error::StoreError;
use crate::store::partition::partition::{Partition, Role};
use crate::sys::lock_order::{CommittedOffsets, MappedOrderedGuard, OrderedGuard, OrderedMutex};
use crate::sys::threshold::Threshold;

/// Applying one record takes about as long as replaying this much of the log.
const REPLAYED_BYTES_PER_RECORD: u64 = 3 << 10;
/// Building a byte of the state takes about as long as replaying this much of a log that only updates a few keys.
const REPLAYED_BYTES_PER_STATE_BYTE: u64 = 16;
/// This many records are applied in a few milliseconds, so they are never worth a load.
const SHORT_TAIL_RECORDS: Threshold<u64> = Threshold::new(1 << 14, &[2]);

/// If the tail has at most this many batches, the checkpoint is not read ahead, although each batch may then cost a
/// random read of one block. That many reads take a fraction of a second on any disk.
const FEW_BATCHES: u64 = 256;
/// Why a checkpoint is rejected if one of its blocks cannot be read.
const DAMAGED: Mismatch = Mismatch::Corrupt("a block is unreadable");

/// One partition, with its state and the pauses of its background jobs.
pub(crate) struct Followed {
    pub(super) partition: Partition,
    /// `None` until a load has succeeded. The lock is held during a load.
    pub(super) state: OrderedMutex<CommittedOffsets, Option<AppliedLog>>,
    /// Delays the next attempt at a checkpoint, after one was given up because its last batch was no longer in the log.
    pub(super) checkpointing: Cooldown,
    /// Limits repeated loads. A follower that copies a compacted log meets a gap in every append.
    pub(super) loading: Cooldown,
    /// Limits how often the recent changes are merged into the immutable part of the state.
    pub(super) merging: Cooldown,
}

/// The result of applying all records below `next`.
pub(crate) struct AppliedLog {
    pub(crate) groups: Groups,
    pub(super) log_start_offset: Offset,
    /// The next offset to apply. It can be above the high watermark: a restart may set the high watermark back, while
    /// the checkpoint still has the later records.
    pub(super) next: Offset,
    /// A version of the log that has all applied records.
    pub(super) version: LogVersion,
    /// The partition's latest role.
    role: Role,
    /// The end of the records that came from another leader. A long backlog below this offset may be loaded instead of
    /// applied. A leader's own records, above it, are always applied, however many there are.
    inherited_end: Offset,
    /// When the state was loaded or last extended.
    pub(super) changed_ms: i64,
    /// False if replay refuses the log. A load is then no faster than applying the records.
    can_replay: bool,
    /// Identifies the segment in which the checkpoint ends, if this state has read or written a checkpoint.
    pub(super) anchor: Option<Anchor>,
    /// The checkpoint file, to which the next checkpoint can be appended. It is `None` if there is no file, or if the
    /// file may have been replaced since this state read or wrote it.
    pub(super) file: Option<Updatable>,
    /// The size of the batches that were applied after the checkpoint.
    pub(super) tail_bytes: u64,
    /// The number of those batches, without markers.
    pub(super) tail_batches: u64,
}

/// The result of applying new records to a state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApplyOutcome {
    /// The state has all records up to the high watermark.
    UpToDate,
    /// The state cannot be extended, or a load would be faster.
    NeedsLoad,
}

/// What to do at a gap in the offsets while records are applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OffsetGaps {
    /// Stop, because the missing records may have deleted something that the state has.
    Stop,
    /// Continue. This is only for a state that is being built from the start of the log.
    Skip,
}

/// Why a partition cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum FollowError {
    #[error(transparent)]
    Log(#[from] Error),
    #[error("offset {0}: {1}")]
    Record(Offset, String),
}

impl Followed {
    pub(super) fn new(partition: &Partition) -> Self {
        Self {
            partition: partition.clone(),
            state: OrderedMutex::default(),
            checkpointing: Cooldown::default(),
            loading: Cooldown::default(),
            merging: Cooldown::default(),
        }
    }

    pub(super) fn context(&self) -> &Context {
        &self.partition.0.context
    }

    /// Locks the state and brings it up to the high watermark, with a load if necessary. If a follower truncates the
    /// log during the call, only the next call notices.
    pub(super) fn current(&self) -> Result<MappedOrderedGuard<'_, AppliedLog>, FollowError> {
        let mut state = self.state.lock();
        let mut is_checkpoint_damaged = false;
        if let Some(applied) = &mut *state {
            let outcome = applied.catch_up(&self.partition)?;
            if outcome == ApplyOutcome::NeedsLoad {
                is_checkpoint_damaged = applied.groups.is_damaged();
                // Free the old state first, so that the load does not need memory for two.
                *state = None;
            }
        }

        match OrderedGuard::try_map(state, Option::as_mut) {
            Ok(applied) => Ok(applied),
            Err(state) => {
                let loaded = AppliedLog::load(&self.partition, is_checkpoint_damaged)?;
                // The new state may need a checkpoint. Schedule the job that decides this.
                self.partition.follow_soon();
                Ok(OrderedGuard::map(state, |state| state.insert(loaded)))
            }
        }
    }

    /// Like [`current`](Self::current), and brings into memory the parts that the caller will query.
    pub(super) fn current_with(
        &self,
        wanted: &[Wanted<'_>],
    ) -> Result<MappedOrderedGuard<'_, AppliedLog>, FollowError> {
        loop {
            let applied = self.current()?;
            // A failed read marks the checkpoint as damaged. The next round then replays the log. A replayed state is
            // wholly in memory, so its reads cannot fail, and the loop ends.
            let are_all_read = wanted.iter().all(|part| applied.groups.read(*part));
            if are_all_read {
                return Ok(applied);
            }
        }
    }

    /// Like [`current`](Self::current), but returns `None` instead of loading or failing.
    pub(super) fn current_without_load(&self) -> Option<MappedOrderedGuard<'_, AppliedLog>> {
        self.caught_up(self.state.lock())
    }

    /// Brings the state up to the high watermark if that needs neither a load nor a wait for the lock. Returns whether
    /// it did.
    pub(crate) fn is_current_now(&self) -> bool {
        self.state.try_lock().is_some_and(|state| self.caught_up(state).is_some())
    }

    /// Like `current_without_load`, for a caller that already holds the lock.
    pub(super) fn caught_up<'a>(
        &self,
        state: OrderedGuard<'a, Option<AppliedLog>>,
    ) -> Option<MappedOrderedGuard<'a, AppliedLog>> {
        let mut applied = OrderedGuard::try_map(state, Option::as_mut).ok()?;
        match applied.catch_up(&self.partition) {
            Ok(ApplyOutcome::UpToDate) => Some(applied),
            Ok(ApplyOutcome::NeedsLoad) | Err(_) => None,
        }
    }

    /// Converts an error for the store's caller.
    pub(super) fn store_error(&self, error: FollowError) -> StoreError {
        match error {
            FollowError::Log(error) if error.is_transient() => StoreError::Storage(Arc::new(error)),
            _ => {
                let name = self.partition.topic_partition();
                StoreError::Unavailable(format!("cannot read {name}: {error}; run `redrive verify`"))
            }
        }
    }
}

impl AppliedLog {
    /// The state before the first record. Create it before reading the log, so that its version shows every later
    /// truncation.
    fn empty(partition: &Partition) -> Self {
        let role = partition.role();
        let view = settled_view(partition.log());
        let log_start_offset = view.offsets().log_start_offset;
        let live_bytes = 0;
        Self {
            groups: Groups::new(Arc::new(GroupTree::default()), live_bytes, Vec::new()),
            log_start_offset,
            next: log_start_offset,
            version: view.version(),
            role,
            inherited_end: partition.log().log_end_offset(),
            changed_ms: partition.0.context.now_ms(),
            can_replay: true,
            anchor: None,
            file: None,
            tail_bytes: 0,
            tail_batches: 0,
        }
    }

    fn load(partition: &Partition, is_checkpoint_damaged: bool) -> Result<Self, FollowError> {
        let started = Instant::now();
        let name = partition.topic_partition();
        let resumed = match is_checkpoint_damaged {
            true => Err(DAMAGED),
            false => Self::resume(partition),
        };
        let from_checkpoint = resumed.is_ok();
        let applied = resumed.or_else(|reason| {
            if !matches!(reason, Mismatch::Absent) {
                tracing::info!(partition = %name, %reason, "cannot use the checkpoint; replaying the log");
            }
            Self::replay(partition)
        })?;

        let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
        tracing::info!(partition = %name, from_checkpoint, elapsed_ms, "loaded committed offsets");
        Ok(applied)
    }

    /// Loads from the checkpoint, and applies the tail.
    fn resume(partition: &Partition) -> Result<Self, Mismatch> {
        if !partition.0.context.settings.has_checkpoints() {
            return Err(Mismatch::Absent);
        }
        let empty = Self::empty(partition);
        let log = partition.log();
        let checkpoint = OffsetsCheckpoint::read(log, &|end, bytes| is_replay_faster(log, end, bytes))?;

        // Each batch of the tail may need a random read of another block of the checkpoint. For a long tail, it is
        // faster to read all blocks in order now.
        let seeks_max = FEW_BATCHES.max(checkpoint.file.map_or(0, |file| file.len) / BYTES_PER_SEEK);
        if has_more_batches(&log.view(), checkpoint.end_offset, seeks_max)? {
            let is_intact = checkpoint.groups.read(Wanted::All);
            if !is_intact {
                return Err(DAMAGED);
            }
        }

        let mut applied = Self {
            groups: Groups::new(Arc::new(checkpoint.groups), checkpoint.live_bytes, checkpoint.pending),
            next: checkpoint.end_offset,
            anchor: Some(checkpoint.anchor),
            file: checkpoint.file,
            ..empty
        };
        match applied.apply(log.view(), OffsetGaps::Stop) {
            Ok(ApplyOutcome::UpToDate) => Ok(applied),
            Ok(ApplyOutcome::NeedsLoad) if applied.groups.is_damaged() => Err(DAMAGED),
            Ok(ApplyOutcome::NeedsLoad) => Err(Mismatch::Unsuitable("the records after it were compacted")),
            Err(_) => Err(Mismatch::Unsuitable("the records after it cannot be read")),
        }
    }

    /// Loads from the whole log, without a checkpoint.
    fn replay(partition: &Partition) -> Result<Self, FollowError> {
        let mut applied = Self::empty(partition);
        let log = partition.log();
        let view = log.view();
        let end = readable_end(&view)?;
        if end <= applied.next {
            return Ok(applied);
        }

        // The loads that run side by side divide the cores by their sizes.
        let loading_bytes = &partition.0.context.loading_offsets_bytes;
        let own_bytes = log.appended_size().max(1) as usize;
        let all_bytes = loading_bytes.fetch_add(own_bytes, Ordering::Relaxed) + own_bytes;
        let loaded = load_offsets_on(own_bytes as f64 / all_bytes as f64, log, Some(end));
        loading_bytes.fetch_sub(own_bytes, Ordering::Relaxed);

        match loaded.map(GroupedMap::new) {
            Ok(map) => {
                let live_bytes = map.live_bytes();
                let pending = map.pending();
                applied.groups = Groups::new(Arc::new(map), live_bytes, pending);
            }
            // Like Kafka, replay refuses a key without a record type. Applying the records one by one is slower, but
            // skips such a key.
            Err(error) if is_bad_key(&error) => {
                tracing::warn!(%error, "reading the offsets record by record");
                applied.can_replay = false;
                applied.apply(view, OffsetGaps::Skip)?;
            }
            Err(error) => return Err(error.into()),
        }
        applied.next = end;
        Ok(applied)
    }

    /// Applies the records up to the high watermark, unless the partition must be loaded instead.
    fn catch_up(&mut self, partition: &Partition) -> Result<ApplyOutcome, FollowError> {
        if self.groups.is_damaged() {
            return Ok(ApplyOutcome::NeedsLoad);
        }

        let log = partition.log();
        let role = partition.role();
        // On a follower, and just after an election, all records so far count as another leader's.
        if role != self.role || role.leader_epoch.is_none() {
            self.role = role;
            self.inherited_end = log.log_end_offset();
        }

        // If the log has changed in another way than by appends, check that the applied records are still valid.
        if log.change_since(&self.version, self.next) != LogChange::Appended {
            let version = settled_view(log).version();
            // Compaction may have removed records that are not applied yet. `apply` notices that as a gap.
            if !version.change_since(&self.version, self.next).keeps_state() {
                return Ok(ApplyOutcome::NeedsLoad);
            }
            self.version = version;
        }

        let offsets = log.offsets();
        if self.next >= offsets.high_watermark {
            return Ok(ApplyOutcome::UpToDate);
        }

        // For a long backlog from another leader, a new load is faster than applying each record.
        if self.can_replay
            && self.next < self.inherited_end
            && is_replay_faster(log, self.next, self.groups.committed.below.bytes() as u64)
        {
            return Ok(ApplyOutcome::NeedsLoad);
        }

        self.changed_ms = partition.0.context.now_ms();
        self.apply(log.view(), OffsetGaps::Stop)
    }

    /// Applies records up to the view's high watermark. It stops early, with `NeedsLoad`, at a damaged block of the
    /// checkpoint, and at a gap in the offsets if `gaps` says so.
    fn apply(&mut self, view: LogView, gaps: OffsetGaps) -> Result<ApplyOutcome, FollowError> {
        let high_watermark = view.offsets().high_watermark;
        let limits = view.limits.clone();
        let options = ConsumeOptions { control_records: true, limits, ..ConsumeOptions::default() };
        let mut records = view.into_records(self.next, Isolation::ReadUncommitted).options(options);

        while let Some(record) = records.next()? {
            let at = record.offset;
            if at != self.next && gaps == OffsetGaps::Stop {
                return Ok(ApplyOutcome::NeedsLoad);
            }
            self.groups.apply(&record).map_err(|error| FollowError::Record(at, error.to_string()))?;
            if self.groups.is_damaged() {
                return Ok(ApplyOutcome::NeedsLoad);
            }
            self.next = at.next();
            // Count each batch once, at its first record.
            if at == record.batch.base_offset() {
                self.tail_bytes += record.batch.size() as u64;
                if !record.batch.is_control() {
                    self.tail_batches += 1;
                }
            }
        }

        // If the records have ended before the readable part of the log does, the last offsets are a gap.
        let is_complete = self.next >= high_watermark || self.next >= readable_end(records.log())?;
        Ok(if is_complete { ApplyOutcome::UpToDate } else { ApplyOutcome::NeedsLoad })
    }
}

/// A view in which no truncation is under way. A log that has failed or was closed cannot truncate any more, so any
/// view of it will do.
fn settled_view(log: &Log) -> LogView {
    log.settled_view().unwrap_or_else(|_| log.view())
}

/// Whether replaying the whole log takes less time than applying the records from `next` on.
fn is_replay_faster(log: &Log, next: Offset, state_bytes: u64) -> bool {
    let records = u64::try_from(log.high_watermark().0.saturating_sub(next.0)).unwrap_or(0);
    records > SHORT_TAIL_RECORDS.get()
        && records > (log.size() + REPLAYED_BYTES_PER_STATE_BYTE * state_bytes) / REPLAYED_BYTES_PER_RECORD
}

/// Whether the log has more than `count` batches at or after an offset. Markers do not count.
fn has_more_batches(view: &LogView, from: Offset, count: u64) -> Result<bool, Error> {
    let mut batches = 0;
    for segment in &view.segments()[view.segment_number(from)..] {
        segment.visit_from(from, |found| {
            let is_marker = matches!(&found.frame, Frame::Batch(batch) if batch.is_control());
            if !is_marker {
                batches += 1;
            }
            Ok(if batches > count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    }
    Ok(batches > count)
}

/// The offset up to which whole batches can be read: the high watermark, or the start of the batch that it divides.
fn readable_end(view: &LogView) -> Result<Offset, Error> {
    let offsets = view.offsets();
    let end = offsets.high_watermark;
    match view.segments().iter().rfind(|segment| segment.base_offset() < end) {
        Some(segment) if end < offsets.log_end_offset => {
            Ok(segment.find(end)?.map_or(end, |batch| batch.base_offset.min(end)))
        }
        _ => Ok(end),
    }
}

/// Whether an intact record has a key that cannot be decoded.
fn is_bad_key(error: &Error) -> bool {
    let Error::Corrupt(corruption) = error else { return false };
    matches!(corruption.reason, Reason::NullKey(_) | Reason::GroupRecord { part: "key", .. })
}
