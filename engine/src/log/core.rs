//! State shared by a log's reader, writer and sync threads, and the code that syncs the log and records its failures.
//!
//! - A *sync* makes batches durable. A *flush* also syncs the indexes, and advances the recovery point.
//! - Tickets and the syncer are described in [`durability`](crate::durability).
//! - The log of a store may have a [journal](crate::log::journal). An append that bypasses it is synced in its own segment.
//! - After a failure, a log is *poisoned*: it rejects writes. If a sync has failed, its syncs stop as well.
//! - In the *synced modes*, which are all durability modes but `PageCache`, readers see only durable records.
//!
//! A parameter of type `Syncing` proves that the caller holds the sync lock.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use nix::libc;

use super::abort_counts::AbortCounts;
use super::directory_storage::DirectoryStorage;
use super::epochs::LeaderEpochFileCache;
use super::journal::JournaledLog;
use super::offsets::{LogOffsets, PublishedOffsets};
use super::owner::LogOwner;
use super::segment::SegmentFileKind;
use super::segment::segment::Segment;
pub(super) use super::segment_list::SegmentList;
use super::state_files;
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::runtime::durability::{
    Durability, Notification, Progress, SyncTarget, Syncer, Ticket, WhyNotDurable,
};
use crate::sys::io::{Storage, failed_syncs, note_commit};
use crate::sys::lock_order::{
    LOG_LOCKS, Lock, LogSync, OrderedGuard, OrderedMutex, SegmentFiles, debug_assert_held,
    debug_assert_released,
};
use crate::sys::machine::sync::{ArcSwap, AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Mutex, OnceLock};

/// The ways in which a log gives disk space back sooner than its Kafka settings would. By default there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reclaim {
    /// Whether the cleaner also rolls and compacts the log once most of it is dead.
    pub(crate) compacts_dead_data: bool,
    /// Whether a marker is removed with the last batch of its transaction. A replica could then miss it.
    pub(crate) drops_markers: bool,
    /// Whether the files of deleted segments are removed without `file.delete.delay.ms`.
    pub(crate) skips_delete_delay: bool,
    /// Whether retention takes a stored timestamp 0 for a missing one, and not for 1970. This alone gives space back later.
    pub(crate) ignores_zero_timestamp: bool,
}

/// Which records a truncation has removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TruncationKind {
    /// The records from the new log end offset on.
    Suffix,
    /// All records.
    WholeLog,
}

/// The part of a log that is not under the writer lock.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) storage: Arc<DirectoryStorage>,
    pub(super) topic_partition: TopicPartition,
    /// The current list of segments. Each change replaces the whole list.
    pub(super) view: ArcSwap<SegmentList>,
    pub(super) decompressed_bytes_max: AtomicUsize,
    /// Updated under the writer lock, after the bytes are written.
    pub(super) offsets: PublishedOffsets,
    /// Batches and index entries below this offset are durable.
    pub(super) recovery_point: AtomicI64,
    /// The recovery point that the latest flush aims at, from before its first sync.
    flush_target: AtomicI64,
    /// The offsets that the last truncation has left without records, from the end of the remaining batches to the new
    /// log end offset. While a truncation runs, and after it has failed, the range has no upper bound.
    pub(super) truncated_gap: Mutex<Range<Offset>>,
    /// Batches below this offset are durable, and recovery will not truncate them.
    durable: AtomicI64,
    /// Whether the log is in a synced mode, in which records become visible only once they are durable.
    is_in_synced_mode: AtomicBool,
    /// Whether an append syncs the log itself before it returns.
    syncs_each_append: AtomicBool,
    /// The number of file syncs.
    pub(super) syncs: AtomicU64,
    /// The reason why the log no longer accepts writes.
    pub(super) poison: OnceLock<Poison>,
    /// Whether syncs have stopped as well as writes, so that the records that are not yet durable never will be.
    are_syncs_stopped: AtomicBool,
    /// Whether the partition was deleted. A flush that was still queued then fails, which is no failure of the log.
    is_deleted: AtomicBool,
    /// Whether the log belongs to a store, and so [refuses](super::store_guard) the changes that would bypass the
    /// store.
    pub(super) is_in_store: AtomicBool,
    /// The base offsets of the segments that retention or compaction has removed from `view`, until their deletion is durable.
    pub(super) leaving_segments: Mutex<BTreeSet<Offset>>,
    /// Leader epochs that are not yet written to their file. This lock is taken after all others, and is held while
    /// the file is written.
    pub(super) deferred_epochs: Arc<Mutex<Option<LeaderEpochFileCache>>>,
    /// Cleared when the log stops writing, because the owner may hold the log directory's lock.
    pub(super) owner: Mutex<Option<Arc<dyn LogOwner>>>,
    /// Serializes syncs, because only one of two concurrent syncs of a file would see a failure.
    syncing: OrderedMutex<LogSync, ()>,
    /// Held while the files of sealed segments are renamed or removed, so that appends need not wait for that.
    pub(super) segment_files: OrderedMutex<SegmentFiles, ()>,
    pub(super) reclaim: Mutex<Reclaim>,
    /// The recorded number of entries in each transaction index. Changed only under the sync lock.
    abort_counts: Mutex<AbortCounts>,
    /// The durable offset as tickets see it. A truncation replaces it, so that older tickets keep their outcome.
    progress: ArcSwap<Progress>,
    /// Wake-ups for the tickets that have completed. [`notify`](Self::notify) delivers them once no lock is held.
    notifications: Mutex<Vec<Notification>>,
    /// Whether `notifications` has any, so that an append need not take its lock.
    has_notifications: AtomicBool,
    schedule: Mutex<SyncSchedule>,
    pub(super) journal: OnceLock<JournaledLog>,
    pub(super) listener: OnceLock<Listener>,
}

/// A callback for the first change of a log after it was armed.
pub(super) struct Listener {
    callback: Box<dyn Fn() + Send + Sync>,
    is_armed: AtomicBool,
}

impl Listener {
    pub(super) fn new(callback: impl Fn() + Send + Sync + 'static) -> Self {
        Self { callback: Box::new(callback), is_armed: AtomicBool::new(false) }
    }

    pub(super) fn rearm(&self) {
        // `Core::call_listener` also uses a swap, so the two calls are ordered. Either a concurrent change finds the
        // listener armed, or the caller of this method sees that change.
        self.is_armed.swap(true, Ordering::AcqRel);
    }
}

impl Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}

/// The cause of [`Error::Poisoned`].
#[derive(Clone, Debug)]
pub(super) struct Poison {
    reason: Arc<str>,
    pub(super) is_disk_full: bool,
}

impl From<&Error> for Poison {
    fn from(error: &Error) -> Self {
        Self { reason: error.to_string().into(), is_disk_full: error.is_disk_full() }
    }
}

impl From<&str> for Poison {
    fn from(reason: &str) -> Self {
        Self { reason: reason.into(), is_disk_full: false }
    }
}

/// Work that is waiting for the syncer.
#[derive(Debug, Default)]
struct SyncSchedule {
    durability: Durability,
    syncer: Option<Arc<Syncer>>,
    state: SyncState,
    /// The number of appends since the last scheduled sync started.
    appends: u32,
    /// The size of those appends.
    bytes: u64,
    /// Whether the log has rolled since then, so that sealed segments need a flush.
    has_rolled: bool,
}

/// The log's state in the syncer's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SyncState {
    #[default]
    Idle,
    /// The syncer will sync the log at a deadline.
    Scheduled,
    /// The syncer will sync the log as soon as it can.
    Queued,
    Running,
}

/// A guard that excludes other syncs.
pub(super) type Syncing<'c> = OrderedGuard<'c, ()>;

impl Core {
    pub(super) fn new(
        storage: Arc<DirectoryStorage>,
        topic_partition: TopicPartition,
        view: SegmentList,
        offsets: LogOffsets,
        (recovery_point, durable): (Offset, Offset),
        abort_counts: AbortCounts,
    ) -> Self {
        let progress = Progress::new(topic_partition.clone(), durable);
        Self {
            storage,
            decompressed_bytes_max: Limits::default().decompressed_bytes_max.into(),
            topic_partition,
            view: ArcSwap::from_pointee(view),
            offsets: PublishedOffsets::new(offsets),
            recovery_point: AtomicI64::new(recovery_point.0),
            flush_target: AtomicI64::new(recovery_point.0),
            truncated_gap: Mutex::default(),
            durable: AtomicI64::new(durable.0),
            is_in_synced_mode: AtomicBool::new(false),
            syncs_each_append: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            poison: OnceLock::new(),
            are_syncs_stopped: AtomicBool::new(false),
            is_deleted: AtomicBool::new(false),
            is_in_store: AtomicBool::new(false),
            leaving_segments: Mutex::default(),
            deferred_epochs: Arc::default(),
            owner: Mutex::default(),
            syncing: OrderedMutex::new(()),
            segment_files: OrderedMutex::new(()),
            reclaim: Mutex::default(),
            abort_counts: Mutex::new(abort_counts),
            progress: ArcSwap::new(progress),
            notifications: Mutex::default(),
            has_notifications: AtomicBool::new(false),
            // The log has no syncer until its owner sets a mode.
            schedule: Mutex::new(SyncSchedule { durability: Durability::PageCache, ..Default::default() }),
            journal: OnceLock::new(),
            listener: OnceLock::new(),
        }
    }

    /// Calls the listener, if it is armed. Call this after each change that may need upkeep, such as retention.
    #[inline]
    pub(super) fn call_listener(&self) {
        if let Some(listener) = self.listener.get()
            && listener.is_armed.swap(false, Ordering::AcqRel)
        {
            (listener.callback)();
        }
    }

    // ---- offsets ----

    pub(super) fn log_end_offset(&self) -> Offset {
        self.offsets.log_end()
    }

    pub(super) fn recovery_point(&self) -> Offset {
        Offset(self.recovery_point.load(Ordering::Acquire))
    }

    /// The recovery point once a running flush has ended.
    pub(super) fn coming_recovery_point(&self) -> Offset {
        self.recovery_point().max(Offset(self.flush_target.load(Ordering::Acquire)))
    }

    pub(super) fn set_recovery_point(&self, offset: Offset) {
        self.recovery_point.store(offset.0, Ordering::Release);
        self.flush_target.store(offset.0, Ordering::Release);
    }

    pub(super) fn durable_offset(&self) -> Offset {
        Offset(self.durable.load(Ordering::Acquire))
    }

    pub(super) fn is_in_synced_mode(&self) -> bool {
        self.is_in_synced_mode.load(Ordering::Acquire)
    }

    pub(super) fn syncs_each_append(&self) -> bool {
        self.syncs_each_append.load(Ordering::Acquire)
    }

    /// The offset up to which readers may see the log.
    pub(super) fn visible(&self, log_end: Offset) -> Offset {
        if self.is_in_synced_mode() { log_end.min(self.durable_offset()) } else { log_end }
    }

    // ---- failures ----

    pub(super) fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    /// # Errors
    /// [`Error::Poisoned`] if the log is poisoned.
    pub(super) fn check_not_poisoned(&self) -> Result<(), Error> {
        match self.poison.get() {
            None => Ok(()),
            Some(Poison { reason, .. }) => {
                Err(Error::Poisoned { partition: self.topic_partition.clone(), reason: Arc::clone(reason) })
            }
        }
    }

    /// Fails if syncs have stopped.
    pub(super) fn check_can_sync(&self) -> Result<(), Error> {
        if self.are_syncs_stopped.load(Ordering::Acquire) { self.check_not_poisoned() } else { Ok(()) }
    }

    /// Fails if the partition was deleted. Its directory may then be gone, or belong to a new partition.
    pub(super) fn check_not_deleted(&self) -> Result<(), Error> {
        if self.is_deleted.load(Ordering::Acquire) {
            return Err(Error::Closed { partition: self.topic_partition.clone() });
        }
        Ok(())
    }

    /// Rejects further writes. Existing records can still become durable.
    pub(super) fn poison(&self, cause: impl Into<Poison>) {
        let cause = cause.into();
        if self.poison.set(cause.clone()).is_ok() {
            tracing::error!(partition = %self.topic_partition, reason = ?cause.reason, "log poisoned; reopen it to write again");
            self.call_listener();
        }
    }

    /// Poisons the log after `error`.
    ///
    /// After a failed sync, the page cache may hold data that never reaches the disk. So in that case syncs stop too,
    /// and a marker file makes the next recovery rewrite the data.
    ///
    /// If the sync of a segment has failed, call this before releasing the sync lock. The kernel reports the failure
    /// only once, so another thread's sync of that file would seem to succeed.
    pub(super) fn fail(&self, error: &Error) {
        // An owed sync of the directory fails the change that follows it, and the error then names that change.
        if !error.is_failed_sync() && !self.storage.has_failed() {
            return self.poison(error);
        }
        // A segment records its own failures, but the sync may be that of the directory or a small file.
        let view = self.view.load_full();
        let active = view.segments.last().and_then(|active| active.file_id());
        let mut cause = Poison::from(error);
        let has_advice = matches!(error, Error::Io { source, .. } if failed_syncs::has_advice(source));
        if let Err(marker_error) = failed_syncs::record(&*self.storage, &view.directory, active)
            && !has_advice
        {
            cause.reason = failed_syncs::advise(error, marker_error).to_string().into();
        }
        self.poison_and_stop_syncs(cause);
    }

    /// [Syncs](Segment::sync_before_handover) `segments` before another log opens their files.
    pub(super) fn hand_over(&self, _: &Syncing<'_>, segments: &[Arc<Segment>]) {
        for segment in segments {
            // The kernel reports a failure only once, so no later sync of this log may count.
            let _ = segment.sync_before_handover().inspect_err(|error| self.fail_unless_transient(error));
        }
    }

    /// Like [`fail`](Self::fail), but only logs a transient error, such as a lack of descriptors, after which the
    /// operation can be repeated. Errors of a deleted log are ignored.
    pub(super) fn fail_unless_transient(&self, error: &Error) {
        if self.is_deleted.load(Ordering::Acquire) {
            return;
        }
        if error.is_transient() {
            tracing::warn!(partition = %self.topic_partition, reason = error.to_string(), "a log operation failed and can be retried");
        } else {
            self.fail(error);
        }
    }

    /// Fails unless the process can open `count` more files. Call it before a change that cannot be stopped halfway.
    /// The descriptors are not reserved: if another thread takes them, the change fails and poisons the log.
    pub(super) fn check_descriptors(&self, count: usize) -> Result<(), Error> {
        let Some(path) = self.view.load().segments.last().map(|last| last.path(SegmentFileKind::Log)) else {
            return Ok(());
        };
        let files: Result<Vec<_>, _> = (0..count).map(|_| self.storage.open(&path)).collect();
        match files {
            Err(e) if matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
                Err(Error::io("open", path)(e))
            }
            _ => Ok(()),
        }
    }

    /// Rejects further writes and syncs, and fails pending tickets.
    pub(super) fn poison_and_stop_syncs(&self, cause: impl Into<Poison>) {
        let cause = cause.into();
        self.poison(cause.clone());
        self.are_syncs_stopped.store(true, Ordering::Release);
        self.queue_notifications(self.progress.load().end(WhyNotDurable::SyncFailed(cause.reason)));
    }

    // ---- syncing ----

    /// Excludes other syncs.
    pub(super) fn lock_syncs(&self) -> Syncing<'_> {
        self.syncing.lock()
    }

    /// Like [`lock_syncs`](Self::lock_syncs), for a change that relies on a sync of its own. That sync would seem to succeed
    /// if another one has [failed](Self::fail) while this call waited.
    pub(super) fn lock_working_syncs(&self) -> Result<Syncing<'_>, Error> {
        let syncing = self.lock_syncs();
        self.check_can_sync().map(|()| syncing)
    }

    /// Syncs the batches below an offset.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Poisoned`] after a sync that failed.
    pub(super) fn sync_to(&self, offset: Offset) -> Result<(), Error> {
        // Another thread's sync often covers this offset too.
        if self.durable_offset() >= offset {
            return Ok(());
        }
        let is_done = self.try_sync_journal_only()?;
        if is_done {
            return Ok(());
        }
        let syncing = self.lock_syncs();
        if self.durable_offset() >= offset { Ok(()) } else { self.sync_locked(&syncing) }
    }

    /// Tries to make all appends durable by flushing only the journal. Returns false, and does nothing, if the log has
    /// no journal or an unsynced append has bypassed it.
    ///
    /// This syncs no file of the log, so it need not wait for a checkpoint that holds the sync lock.
    fn try_sync_journal_only(&self) -> Result<bool, Error> {
        // Read the end before the check below, because an append that arrives after the check may bypass the journal.
        let end = self.log_end_offset();
        let Some(log) = self.journal.get().filter(|log| !log.has_bypassed()) else { return Ok(false) };
        self.check_can_sync()?;
        log.journal.flush().inspect_err(|error| self.poison_and_stop_syncs(error))?;
        self.set_durable(end);
        Ok(true)
    }

    /// Syncs all batches.
    pub(super) fn sync_locked(&self, syncing: &Syncing<'_>) -> Result<(), Error> {
        self.check_can_sync()?;
        if let Some(log) = self.journal.get() {
            return self.sync_journaled(syncing, &log.journal);
        }
        // Write the buffer before reading the end, so that this sync also covers the appends that arrive during that
        // write. The second call below writes those appends.
        self.write_buffered(&self.view.load())?;
        // Read the end before the segment list, so that the list has every segment up to that offset.
        let end = self.log_end_offset();
        let durable = self.durable_offset();
        if end <= durable {
            return Ok(());
        }
        self.check_not_deleted()?;
        let view = self.view.load_full();
        self.write_buffered(&view)?;

        // Start with the segment of the last durable record, which a roll may have trimmed during the previous sync. If its
        // preallocated zeros came back, recovery would take them for a torn tail, and delete the later segments.
        let segments = view.segments_from(Offset(durable.0 - 1));
        let unsynced = segments.iter().filter(|segment| !segment.is_synced()).count();
        self.syncs.fetch_add(unsynced as u64, Ordering::Relaxed);
        note_commit();
        let synced = segments.iter().try_for_each(|segment| segment.sync_written());
        synced
            .and_then(|()| self.sync_directory_if_required(&view))
            .inspect_err(|error| self.fail_unless_transient(error))?;
        self.set_durable(end);
        Ok(())
    }

    /// Writes the appends that wait in the active segment's buffer. If that fails, their tickets fail.
    fn write_buffered(&self, view: &SegmentList) -> Result<(), Error> {
        let written = view.segments.last().map_or(Ok(()), |active| active.write_buffered());
        written.inspect_err(|error| self.poison_and_stop_syncs(error))
    }

    /// Syncs batches and indexes up to an offset, and advances the recovery point to it.
    pub(super) fn flush_locked(&self, syncing: &Syncing<'_>, offset: Offset) -> Result<(), Error> {
        self.check_can_sync()?;
        let end = offset.min(self.log_end_offset());
        let from = self.recovery_point();
        if end <= from {
            return Ok(());
        }
        self.check_not_deleted()?;
        // A seal and a flush both lock the segment's files. So a roll sees this target, or this flush sees its seal.
        self.flush_target.store(end.0, Ordering::Release);
        let view = self.view.load_full();
        self.write_buffered(&view)?;

        let mut segments = view.segments_from(from).iter().take_while(|segment| segment.base_offset() < end);
        let flushed = segments.try_for_each(|segment| segment.flush());
        // A roll may have sealed the last segment without publishing the next one yet. Once the recovery point has passed
        // that segment, no flush returns to it, so its abort count must be recorded now.
        let has_active = view.segments.last().is_some_and(|last| !last.is_sealing());
        let sealed_count = view.segments.len() - usize::from(has_active);
        flushed
            .and_then(|()| self.record_sealed_abort_counts(syncing, &view, from, sealed_count))
            .and_then(|()| self.write_deferred_epochs(syncing))
            .and_then(|()| self.sync_directory_if_required(&view))
            .inspect_err(|error| self.fail_unless_transient(error))?;
        self.recovery_point.fetch_max(end.0, Ordering::AcqRel);
        self.set_durable(end);
        self.call_listener();
        Ok(())
    }

    /// Writes the deferred leader epochs. This must precede each advance of the recovery point, because recovery
    /// rebuilds only the epochs after that point.
    pub(super) fn write_deferred_epochs(&self, _: &Syncing<'_>) -> Result<(), Error> {
        let mut deferred = self.deferred_epochs.lock();
        if let Some(epochs) = &*deferred {
            state_files::write_epochs(&*self.storage, &self.view.load_full().directory, epochs)?;
        }
        *deferred = None;
        Ok(())
    }

    /// Records the number of aborted transactions in each segment of a range, so that recovery can detect a lost index
    /// entry. The range starts at the segment that holds `from`, and ends before segment number `end`. These segments
    /// must be sealed.
    pub(super) fn record_sealed_abort_counts(
        &self,
        syncing: &Syncing<'_>,
        view: &SegmentList,
        from: Offset,
        end: usize,
    ) -> Result<(), Error> {
        let first = view.segments.len() - view.segments_from(from).len();
        let segments = view.segments.iter().take(end).skip(first);
        let counts = segments.map(|segment| Ok((segment.base_offset(), segment.transactions_count()?)));
        let counts = counts.collect::<Result<Vec<_>, Error>>()?;
        self.record_abort_counts(syncing, view, counts)
    }

    /// Records numbers of aborted transactions by base offset, and forgets the segments that are durably gone.
    pub(super) fn record_abort_counts(
        &self,
        _: &Syncing<'_>,
        view: &SegmentList,
        counts: impl IntoIterator<Item = (Offset, usize)>,
    ) -> Result<(), Error> {
        // A power loss can bring a leaving segment back without its transaction index, and only its count would show that.
        let leaving = self.leaving_segments.lock().clone();
        let segment_exists = |base: Offset| {
            leaving.contains(&base) || view.segments.binary_search_by_key(&base, |s| s.base_offset()).is_ok()
        };
        let mut recorded = self.abort_counts.lock();
        recorded.update(&*self.storage, &view.directory, counts, segment_exists)
    }

    /// The recorded number of aborted transactions of a segment. The segment may have more.
    pub(super) fn recorded_abort_count(&self, _: &Syncing<'_>, base_offset: Offset) -> usize {
        self.abort_counts.lock().get(base_offset)
    }

    /// Syncs the directory if records depend on a change of it that is not yet durable, such as a new segment.
    pub(super) fn sync_directory_if_required(&self, view: &SegmentList) -> Result<(), Error> {
        self.storage.sync_if_required(&view.directory)
    }

    pub(super) fn set_durable(&self, offset: Offset) {
        debug_assert!(
            offset <= self.log_end_offset(),
            "offset {offset} is durable, but past the log end offset"
        );
        self.durable.fetch_max(offset.0, Ordering::AcqRel);
        self.queue_notifications(self.progress.load().advance(offset));
    }

    /// Queues notifications for the next call of `notify`.
    fn queue_notifications(&self, notifications: Vec<Notification>) {
        self.notifications.lock().extend(notifications);
        self.has_notifications.store(true, Ordering::Release);
    }

    /// Delivers pending notifications. Call it after a sync, truncation or close.
    pub(super) fn notify(&self) {
        // The callbacks may use the log.
        debug_assert_released(LOG_LOCKS);
        // The load spares the usual call, which has nothing to deliver, the cost of the swap.
        if !self.has_notifications.load(Ordering::Acquire)
            || !self.has_notifications.swap(false, Ordering::AcqRel)
        {
            return;
        }
        let notifications = std::mem::take(&mut *self.notifications.lock());
        notifications.into_iter().for_each(Notification::notify);
    }

    /// Records that the log was flushed up to `end` and closed.
    pub(super) fn record_closed(&self, _: &Syncing<'_>, end: Offset) {
        self.recovery_point.fetch_max(end.0, Ordering::AcqRel);
        self.set_durable(end);
        self.owner.lock().take();
    }

    /// Records a truncation: the log now ends at `offset`, and all that remains is durable. The pending tickets of the
    /// remaining records complete, and all other pending tickets fail.
    pub(super) fn record_truncated(&self, _: &Syncing<'_>, offset: Offset, kind: TruncationKind) {
        self.durable.store(offset.0, Ordering::Release);
        let before = self.progress.swap(Progress::new(self.topic_partition.clone(), offset));
        if kind == TruncationKind::Suffix {
            self.queue_notifications(before.advance(offset));
        }
        self.queue_notifications(before.end(WhyNotDurable::Truncated(offset)));
    }

    /// Ends the log before its files are removed.
    pub(super) fn mark_deleted(&self, _: &Syncing<'_>) {
        self.is_deleted.store(true, Ordering::Release);
        self.fail_pending_tickets();
    }

    /// Fails pending tickets, because no sync will follow.
    pub(super) fn fail_pending_tickets(&self) {
        self.queue_notifications(self.progress.load().end(WhyNotDurable::Closed));
    }

    // ---- tickets ----

    pub(super) fn set_durability(self: &Arc<Self>, durability: Durability, syncer: Option<Arc<Syncer>>) {
        let mut schedule = self.schedule.lock();
        schedule.durability = durability;
        schedule.syncer = syncer;
        // Any earlier scheduling no longer applies.
        if schedule.state != SyncState::Running {
            schedule.state = SyncState::Idle;
            if schedule.appends > 0 || schedule.has_rolled {
                self.schedule_sync(&mut schedule);
            }
        }
        drop(schedule);

        self.syncs_each_append.store(durability == Durability::EachAppend, Ordering::Release);
        self.is_in_synced_mode.store(durability.is_synced(), Ordering::Release);
    }

    /// Attaches the journal. An append then reaches its segment only when the journal is flushed. A log in `PageCache`
    /// mode is therefore switched to "sync" each append. In that mode, this only flushes the journal to the page cache.
    pub(super) fn set_journal(&self, journal: JournaledLog) {
        let is_attached = self.journal.set(journal).is_ok();
        if is_attached && !self.is_in_synced_mode() {
            self.syncs_each_append.store(true, Ordering::Release);
            self.is_in_synced_mode.store(true, Ordering::Release);
        }
    }

    /// Releases the syncer, to break the reference cycle through its queue.
    pub(super) fn leave_syncer(&self) {
        self.schedule.lock().syncer = None;
    }

    pub(super) fn syncer(&self) -> Option<Arc<Syncer>> {
        self.schedule.lock().syncer.clone()
    }

    pub(super) fn durability(&self) -> Durability {
        self.schedule.lock().durability
    }

    /// Returns the ticket for an append of `bytes` bytes that ends below `end`. With group commit, it schedules a sync.
    pub(super) fn ticket(self: &Arc<Self>, end: Offset, bytes: usize) -> Ticket {
        // Otherwise a truncation could come between the append and its ticket.
        debug_assert_held(Lock::LogWriter);
        if !self.is_in_synced_mode() {
            return Ticket::done(end);
        }
        let progress = self.progress.load();
        let ticket = Ticket::new(end, &progress);
        let mut schedule = self.schedule.lock();
        if schedule.syncer.as_ref().is_some_and(|syncer| syncer.is_manual) {
            progress.sync_when_awaited(Arc::downgrade(self) as _);
        }
        if matches!(schedule.durability, Durability::Group(_)) {
            schedule.appends = schedule.appends.saturating_add(1);
            schedule.bytes = schedule.bytes.saturating_add(bytes as u64);
            self.schedule_sync(&mut schedule);
        }
        ticket
    }

    /// Schedules a background flush of the sealed segments after a roll, as Kafka does.
    pub(super) fn schedule_flush(self: &Arc<Self>) {
        let mut schedule = self.schedule.lock();
        schedule.has_rolled = true;
        self.schedule_sync(&mut schedule);
    }

    /// Schedules a sync according to the group commit thresholds.
    fn schedule_sync(self: &Arc<Self>, schedule: &mut SyncSchedule) {
        let Some(syncer) = &schedule.syncer else { return };
        let target = || Arc::clone(self) as Arc<dyn SyncTarget>;
        // How long the sync may be delayed. Only appends that wait for a group commit to fill up can delay it.
        let delay = match schedule.durability {
            Durability::Group(bounds) => {
                let is_filling = !bounds.is_reached(schedule.appends, schedule.bytes) && schedule.appends > 0;
                (is_filling && !schedule.has_rolled).then_some(bounds.interval)
            }
            _ => None,
        };
        match (schedule.state, delay) {
            (SyncState::Idle, Some(delay)) => {
                // A delay that overflows the clock never ends.
                let Some(deadline) = Instant::now().checked_add(delay) else { return };
                schedule.state = SyncState::Scheduled;
                syncer.sync_at(target(), deadline);
            }
            (SyncState::Idle | SyncState::Scheduled, None) => {
                schedule.state = SyncState::Queued;
                syncer.sync_soon(target());
            }
            // The syncer already has the log. A running sync reschedules when it finishes.
            _ => {}
        }
    }

    /// Does the work of one scheduled sync: syncs the appends, and flushes the sealed segments if the log has rolled.
    fn sync_scheduled(&self, has_rolled: bool) -> Result<(), Error> {
        if !has_rolled && !self.is_deleted.load(Ordering::Acquire) {
            let is_done = self.try_sync_journal_only()?;
            if is_done {
                return Ok(());
            }
        }
        let syncing = self.lock_syncs();
        if self.is_deleted.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.is_in_synced_mode() {
            // No caller would retry, so the tickets must fail.
            self.sync_locked(&syncing).inspect_err(|error| self.poison_and_stop_syncs(error))?;
        }
        if has_rolled && !self.is_poisoned() {
            let view = self.view.load();
            if let Some(last) = view.segments.last() {
                self.flush_locked(&syncing, last.base_offset())?;
            }
        }
        Ok(())
    }
}

impl SyncTarget for Core {
    fn start_writeback(&self) {
        if self.is_in_synced_mode() {
            let view = self.view.load_full();
            view.segments_from(self.durable_offset()).iter().for_each(|segment| segment.start_writeback());
        }
    }

    fn sync_for_waiter(&self) {
        let has_rolled = false;
        // A failure is recorded and reported through the tickets.
        let _ = self.sync_scheduled(has_rolled);
        self.notify();
    }

    fn sync_waiting(self: Arc<Self>) {
        let mut schedule = self.schedule.lock();
        if !matches!(schedule.state, SyncState::Queued | SyncState::Scheduled) {
            return;
        }
        loop {
            schedule.state = SyncState::Running;
            schedule.appends = 0;
            schedule.bytes = 0;
            let has_rolled = std::mem::take(&mut schedule.has_rolled);
            drop(schedule);
            // A failure is recorded and reported through the tickets.
            let _ = self.sync_scheduled(has_rolled);
            self.notify();
            schedule = self.schedule.lock();
            schedule.state = SyncState::Idle;
            if schedule.appends == 0 && !schedule.has_rolled {
                return;
            }
            if schedule.syncer.is_some() {
                return self.schedule_sync(&mut schedule);
            }
            // The log was dropped during the sync, and has released its syncer. So this thread syncs the last appends.
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        self.fail_pending_tickets();
        self.notify();
    }
}
