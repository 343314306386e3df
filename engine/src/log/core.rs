//! State shared by a log's reader, writer and sync threads, and the code that syncs the log and records its failures.
//!
//! - A *sync* makes batches durable. A *flush* also syncs the indexes, and advances the recovery point.
//! - An append returns a *ticket*, which completes once its batches are durable. The *syncer* runs syncs in the
//!   background.
//! - The log of a store may have a *journal*: a file that several logs share, so that one sync covers the appends to
//!   all of them. A large append can bypass the journal, and is then synced in its own segment.
//! - A *poisoned* log rejects writes. A *lost* log has also stopped syncing.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use nix::libc;
use parking_lot::MutexGuard;

use super::abort_counts::AbortCounts;
use super::changes::History;
use super::directory_storage::DirectoryStorage;
use super::epochs::LeaderEpochFileCache;
use super::offsets::{LogOffsets, PublishedOffsets};
use super::state_files;
use crate::batch::Limits;
use crate::durability::{Durability, Notification, Progress, SyncTarget, Syncer, Ticket, WhyNotDurable};
use crate::error::Error;
use crate::io::Storage;
use crate::journal::JournaledLog;
use crate::machine::sync::{ArcSwap, AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Mutex, OnceLock};
use crate::read_committed::large_batches::LargeBatches;
use crate::segment::SegmentFileKind;
use crate::segment::segment::Segment;
use crate::types::{Offset, TopicPartition};

/// The keeper of a log's recovery point and cleaner checkpoints.
pub trait LogOwner: Debug + Send + Sync {
    /// Durably lowers the checkpointed recovery point to at most `offset`. Called during a truncation, before the
    /// next append.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_recovery_point(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error>;

    /// Lowers the cleaner checkpoint to at most `offset`, the base offset of the last remaining segment. Called
    /// during a truncation, before the next append.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_cleaner_offset(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error>;

    /// Durably lowers the checkpointed log start offset to at most `offset`. Called before a truncation during or after
    /// which the log ends below its present start. The default does nothing.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn lower_log_start(&self, partition: &TopicPartition, offset: Offset) -> Result<(), Error> {
        let _ = (partition, offset);
        Ok(())
    }

    /// Returns the checkpointed log start offset, which is 0 without an entry. The default is `None`, for an owner that
    /// does not know it.
    ///
    /// # Errors
    /// Any error fails the truncation.
    fn stored_log_start(&self, partition: &TopicPartition) -> Result<Option<Offset>, Error> {
        let _ = partition;
        Ok(None)
    }
}

/// The ways in which a log gives disk space back sooner than its Kafka settings would. By default there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reclaim {
    /// Whether the cleaner also rolls and compacts the log once most of it is dead.
    pub(crate) compacts_dead_data: bool,
    /// Whether a marker is removed with the last batch of its transaction. A replica could then miss it.
    pub(crate) drops_markers: bool,
    /// Whether the files of deleted segments are removed without `file.delete.delay.ms`.
    pub(crate) skips_delete_delay: bool,
}

/// The segments at one moment.
#[derive(Clone, Debug)]
pub(super) struct SegmentList {
    pub(super) directory: PathBuf,
    /// By ascending base offset; never empty.
    pub(super) segments: Vec<Arc<Segment>>,
    pub(super) history: Arc<History>,
    pub(super) large_batches: Arc<LargeBatches>,
    /// The numbers of the segments that may have aborted transactions, ascending.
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
        let may_have = |number: &usize| {
            number + 1 == count || !matches!(self.segments[*number].transactions_count(), Ok(0))
        };
        let numbers = self.with_aborts.get_or_init(|| (0..count).filter(may_have).collect());
        let first = count - self.from(offset).len();
        numbers[numbers.partition_point(|number| *number < first)..]
            .iter()
            .map(|number| &self.segments[*number])
    }

    /// The segments that hold offsets at or above `offset`. The active segment is always among them.
    fn from(&self, offset: Offset) -> &[Arc<Segment>] {
        let below =
            self.segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1);
        &self.segments[below..]
    }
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
    /// Batches below this offset are durable, and recovery will not truncate them.
    durable: AtomicI64,
    /// Whether records become visible only once they are durable.
    is_synced: AtomicBool,
    syncs_each_append: AtomicBool,
    /// The number of file syncs.
    pub(super) syncs: AtomicU64,
    /// The reason why the log no longer accepts writes.
    pub(super) poison: OnceLock<Poison>,
    /// Whether syncs have stopped as well as writes, so that the records that are not yet durable never will be.
    is_lost: AtomicBool,
    /// Whether the partition was deleted. A flush that was still queued then fails, which is no failure of the log.
    is_deleted: AtomicBool,
    /// Whether the log belongs to a store, and so [refuses](super::store_guard) the changes that would bypass the store.
    pub(super) is_in_store: AtomicBool,
    /// The base offsets of the segments that retention has taken from the view, until their removal is durable.
    pub(super) leaving_segments: Mutex<BTreeSet<Offset>>,
    /// Leader epochs that are not yet written to their file. This lock is taken after all others, and is held while
    /// the file is written.
    pub(super) deferred_epochs: Arc<Mutex<Option<LeaderEpochFileCache>>>,
    /// Cleared when writing ends, because the owner may hold the log directory's lock.
    pub(super) owner: Mutex<Option<Arc<dyn LogOwner>>>,
    /// Serializes syncs, because only one of two concurrent syncs of a file would see a failure. Taken after the
    /// writer lock, never before it.
    syncing: Mutex<()>,
    /// Held while the files of sealed segments are renamed or removed, so that appends need not wait for that. Taken
    /// before the writer lock.
    pub(super) segment_files: Mutex<()>,
    pub(super) reclaim: Mutex<Reclaim>,
    /// Changed only under the sync lock.
    abort_counts: Mutex<AbortCounts>,
    progress: ArcSwap<Progress>,
    /// Notifications to deliver once no lock is held; see [`notify`](Self::notify).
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
        // `Core::changed` also uses a swap, so the two calls are ordered. Either a concurrent change finds the listener
        // armed, or the caller of this method sees that change.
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
    appends: u32,
    bytes: u64,
    /// Whether segments were rolled that are to be flushed.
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
pub(super) type Syncing<'c> = MutexGuard<'c, ()>;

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
            durable: AtomicI64::new(durable.0),
            is_synced: AtomicBool::new(false),
            syncs_each_append: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            poison: OnceLock::new(),
            is_lost: AtomicBool::new(false),
            is_deleted: AtomicBool::new(false),
            is_in_store: AtomicBool::new(false),
            leaving_segments: Mutex::default(),
            deferred_epochs: Arc::default(),
            owner: Mutex::default(),
            syncing: Mutex::new(()),
            segment_files: Mutex::new(()),
            reclaim: Mutex::default(),
            abort_counts: Mutex::new(abort_counts),
            progress: ArcSwap::new(progress),
            notifications: Mutex::default(),
            has_notifications: AtomicBool::new(false),
            schedule: Mutex::default(),
            journal: OnceLock::new(),
            listener: OnceLock::new(),
        }
    }

    /// Calls the listener, if it is armed. Call this after each change that may need upkeep, such as retention.
    #[inline]
    pub(super) fn changed(&self) {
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

    pub(super) fn set_recovery_point(&self, offset: Offset) {
        self.recovery_point.store(offset.0, Ordering::Release);
    }

    pub(super) fn durable_offset(&self) -> Offset {
        Offset(self.durable.load(Ordering::Acquire))
    }

    /// Whether records become visible only once they are durable.
    pub(super) fn is_synced(&self) -> bool {
        self.is_synced.load(Ordering::Acquire)
    }

    pub(super) fn syncs_each_append(&self) -> bool {
        self.syncs_each_append.load(Ordering::Acquire)
    }

    /// The offset up to which readers may see the log.
    pub(super) fn visible(&self, log_end: Offset) -> Offset {
        if self.is_synced() { log_end.min(self.durable_offset()) } else { log_end }
    }

    // ---- failures ----

    pub(super) fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    /// # Errors
    /// [`Error::Poisoned`] if the log is poisoned.
    pub(super) fn check(&self) -> Result<(), Error> {
        match self.poison.get() {
            None => Ok(()),
            Some(Poison { reason, .. }) => {
                Err(Error::Poisoned { partition: self.topic_partition.clone(), reason: Arc::clone(reason) })
            }
        }
    }

    /// Fails if syncs have stopped.
    pub(super) fn check_not_lost(&self) -> Result<(), Error> {
        if self.is_lost.load(Ordering::Acquire) { self.check() } else { Ok(()) }
    }

    /// Rejects further writes. Existing records can still become durable.
    pub(super) fn poison(&self, cause: impl Into<Poison>) {
        let cause = cause.into();
        if self.poison.set(cause.clone()).is_ok() {
            tracing::error!(partition = %self.topic_partition, reason = ?cause.reason, "log poisoned; reopen it to write again");
            self.changed();
        }
    }

    /// Poisons the log. After a failed sync the page cache may hold data that never reaches the disk, so syncs stop
    /// too, and a marker file makes the next recovery rewrite the data. After a failed sync of a segment, call it before
    /// the sync lock is released: another thread's sync of that file would report success.
    pub(super) fn fail(&self, error: &Error) {
        if !error.is_failed_sync() {
            return self.poison(error);
        }
        let mut cause = Poison::from(error);
        let directory = self.view.load().directory.clone();
        if let Err(unnoted) = state_files::note_failed_sync(&*self.storage, &directory) {
            cause.reason = state_files::with_reboot_advice(error, &unnoted).into();
        }
        self.lose(cause);
    }

    /// Like [`fail`](Self::fail), for an operation that can simply be repeated after a transient error.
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
    pub(super) fn lose(&self, cause: impl Into<Poison>) {
        let cause = cause.into();
        self.poison(cause.clone());
        self.is_lost.store(true, Ordering::Release);
        self.defer(self.progress.load().end(WhyNotDurable::SyncFailed(cause.reason)));
    }

    // ---- syncing ----

    /// Excludes other syncs.
    pub(super) fn lock_syncs(&self) -> Syncing<'_> {
        self.syncing.lock()
    }

    /// Syncs the batches below an offset.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Poisoned`] after a sync that failed.
    pub(super) fn sync_to(&self, offset: Offset) -> Result<(), Error> {
        // Another thread's sync often covers this offset too.
        if self.durable_offset() >= offset || self.sync_queued()? {
            return Ok(());
        }
        let syncing = self.lock_syncs();
        if self.durable_offset() >= offset { Ok(()) } else { self.sync_locked(&syncing) }
    }

    /// Tries to make all appends durable by flushing only the journal. Returns false, and does nothing, if the log has
    /// no journal or an unsynced append has bypassed it.
    ///
    /// This syncs no file of the log, so it need not wait for a checkpoint that holds the sync lock.
    fn sync_queued(&self) -> Result<bool, Error> {
        // Read first: a later append may bypass the journal.
        let end = self.log_end_offset();
        let Some(log) = self.journal.get().filter(|log| !log.has_bypassed()) else { return Ok(false) };
        self.check_not_lost()?;
        log.journal.flush().inspect_err(|error| self.lose(error))?;
        self.set_durable(end);
        Ok(true)
    }

    /// Syncs all batches.
    pub(super) fn sync_locked(&self, syncing: &Syncing<'_>) -> Result<(), Error> {
        self.check_not_lost()?;
        if let Some(log) = self.journal.get() {
            return self.sync_journaled(syncing, &log.journal);
        }
        // The buffer is written before the end is read, so that this sync also completes the appends that arrive during that write.
        self.write_buffered(&self.view.load())?;
        // Read before the view, so that the view covers this offset.
        let end = self.log_end_offset();
        let durable = self.durable_offset();
        if end <= durable {
            return Ok(());
        }
        let view = self.view.load_full();
        self.write_buffered(&view)?;

        let segments = view.from(durable);
        self.syncs.fetch_add(segments.len() as u64, Ordering::Relaxed);
        let synced = segments.iter().try_for_each(|segment| segment.sync_written());
        synced
            .and_then(|()| self.sync_names(&view))
            .inspect_err(|error| self.fail_unless_transient(error))?;
        self.set_durable(end);
        Ok(())
    }

    /// Writes the appends that wait in the active segment's buffer. If that fails, their tickets fail.
    fn write_buffered(&self, view: &SegmentList) -> Result<(), Error> {
        let written = view.segments.last().map_or(Ok(()), |active| active.write_buffered());
        written.inspect_err(|error| self.lose(error))
    }

    /// Syncs batches and indexes up to an offset, and advances the recovery point to it.
    pub(super) fn flush_locked(&self, syncing: &Syncing<'_>, offset: Offset) -> Result<(), Error> {
        self.check_not_lost()?;
        let end = offset.min(self.log_end_offset());
        let from = self.recovery_point();
        if end <= from {
            return Ok(());
        }
        let view = self.view.load_full();
        self.write_buffered(&view)?;

        let mut segments = view.from(from).iter().take_while(|segment| segment.base_offset() < end);
        let flushed = segments.try_for_each(|segment| segment.flush());
        let sealed = view.segments.len().saturating_sub(1);
        flushed
            .and_then(|()| self.note_aborts(syncing, &view, from, sealed))
            .and_then(|()| self.write_deferred_epochs(syncing))
            .and_then(|()| self.sync_names(&view))
            .inspect_err(|error| self.fail_unless_transient(error))?;
        self.recovery_point.fetch_max(end.0, Ordering::AcqRel);
        self.set_durable(end);
        self.changed();
        Ok(())
    }

    /// Writes the deferred leader epochs. This must precede each advance of the recovery point, because recovery rebuilds only the
    /// epochs after that point.
    pub(super) fn write_deferred_epochs(&self, _: &Syncing<'_>) -> Result<(), Error> {
        let mut deferred = self.deferred_epochs.lock();
        if let Some(epochs) = &*deferred {
            state_files::write_epochs(&*self.storage, &self.view.load_full().directory, epochs)?;
        }
        *deferred = None;
        Ok(())
    }

    /// Records the number of aborted transactions in each segment of a range. The range starts at the segment that
    /// holds `from`, and ends before segment number `count`. These segments must be sealed.
    pub(super) fn note_aborts(
        &self,
        syncing: &Syncing<'_>,
        view: &SegmentList,
        from: Offset,
        count: usize,
    ) -> Result<(), Error> {
        let first = view.segments.len() - view.from(from).len();
        let counts = view.segments.iter().take(count).skip(first);
        let counts = counts.map(|segment| Ok((segment.base_offset(), segment.transactions_count()?)));
        let counts = counts.collect::<Result<Vec<_>, Error>>()?;
        self.note_abort_counts(syncing, view, counts)
    }

    /// Notes numbers of aborted transactions by base offset, and forgets segments that the view does not have.
    pub(super) fn note_abort_counts(
        &self,
        _: &Syncing<'_>,
        view: &SegmentList,
        counts: impl IntoIterator<Item = (Offset, usize)>,
    ) -> Result<(), Error> {
        let is_there = |base: Offset| view.segments.binary_search_by_key(&base, |s| s.base_offset()).is_ok();
        let mut noted = self.abort_counts.lock();
        noted.update(&*self.storage, &view.directory, counts, is_there)
    }

    /// The recorded number of aborted transactions of a segment. The segment may have more.
    pub(super) fn noted_aborts(&self, _: &Syncing<'_>, base_offset: Offset) -> usize {
        self.abort_counts.lock().get(base_offset)
    }

    /// Syncs the directory if records depend on a change of it that is not yet durable, such as a new segment.
    pub(super) fn sync_names(&self, view: &SegmentList) -> Result<(), Error> {
        self.storage.sync_if_required(&view.directory)
    }

    pub(super) fn set_durable(&self, offset: Offset) {
        self.durable.fetch_max(offset.0, Ordering::AcqRel);
        self.defer(self.progress.load().advance(offset));
    }

    /// Queues notifications for the next call of `notify`.
    fn defer(&self, notifications: Vec<Notification>) {
        self.notifications.lock().extend(notifications);
        self.has_notifications.store(true, Ordering::Release);
    }

    /// Delivers pending notifications. Call it after a sync, truncation or close, with all of the log's locks
    /// released, because callbacks may take any.
    pub(super) fn notify(&self) {
        if !self.has_notifications.load(Ordering::Acquire)
            || !self.has_notifications.swap(false, Ordering::AcqRel)
        {
            return;
        }
        let notifications = std::mem::take(&mut *self.notifications.lock());
        notifications.into_iter().for_each(Notification::notify);
    }

    /// Records that the log was flushed up to `end` and closed.
    pub(super) fn closed(&self, _: &Syncing<'_>, end: Offset) {
        self.recovery_point.fetch_max(end.0, Ordering::AcqRel);
        self.set_durable(end);
        self.owner.lock().take();
    }

    /// Records a truncation: the log now ends at `offset`, and all that remains is durable. If the truncation `keeps`
    /// the records below `offset`, their pending tickets complete. All other pending tickets fail.
    pub(super) fn truncated(&self, _: &Syncing<'_>, offset: Offset, keeps: bool) {
        self.durable.store(offset.0, Ordering::Release);
        let before = self.progress.swap(Progress::new(self.topic_partition.clone(), offset));
        if keeps {
            self.defer(before.advance(offset));
        }
        self.defer(before.end(WhyNotDurable::Truncated(offset)));
    }

    /// Ends the log before its files are removed.
    pub(super) fn mark_deleted(&self, _: &Syncing<'_>) {
        self.is_deleted.store(true, Ordering::Release);
        self.end();
    }

    /// Fails pending tickets, because no sync will follow.
    pub(super) fn end(&self) {
        self.defer(self.progress.load().end(WhyNotDurable::Closed));
    }

    // ---- tickets ----

    /// Sets the durability mode and the syncer, and returns the previous syncer. The caller must drop that with no
    /// lock held, because the drop may wait for pending syncs.
    pub(super) fn set_durability(
        self: &Arc<Self>,
        durability: Durability,
        syncer: Option<Arc<Syncer>>,
    ) -> Option<Arc<Syncer>> {
        let before = {
            let mut schedule = self.schedule.lock();
            schedule.durability = durability;
            let before = std::mem::replace(&mut schedule.syncer, syncer);
            // Any earlier scheduling no longer applies.
            if schedule.state != SyncState::Running {
                schedule.state = SyncState::Idle;
                if schedule.appends > 0 || schedule.has_rolled {
                    self.schedule_sync(&mut schedule);
                }
            }
            before
        };
        self.syncs_each_append.store(durability == Durability::EachAppend, Ordering::Release);
        self.is_synced.store(durability.is_synced(), Ordering::Release);
        before
    }

    /// Attaches the journal. An append then reaches its segment only when the journal is flushed, so in `PageCache` mode each
    /// append flushes the journal, without a sync.
    pub(super) fn set_journal(&self, journal: JournaledLog) {
        if self.journal.set(journal).is_ok() && !self.is_synced() {
            self.syncs_each_append.store(true, Ordering::Release);
            self.is_synced.store(true, Ordering::Release);
        }
    }

    /// Releases the syncer, to break the reference cycle through its queue.
    pub(super) fn leave_syncer(&self) {
        let syncer = self.schedule.lock().syncer.take();
        // Dropping the last handle waits for pending syncs, so the lock is released first.
        drop(syncer);
    }

    pub(super) fn syncer(&self) -> Option<Arc<Syncer>> {
        self.schedule.lock().syncer.clone()
    }

    pub(super) fn durability(&self) -> Durability {
        self.schedule.lock().durability
    }

    /// Returns the ticket for an append of `bytes` bytes that ends below `end`. With group commit, it schedules a sync.
    pub(super) fn ticket(self: &Arc<Self>, end: Offset, bytes: usize) -> Ticket {
        if !self.is_synced() {
            return Ticket::done(end);
        }
        let ticket = Ticket::new(end, &self.progress.load());
        let mut schedule = self.schedule.lock();
        if matches!(schedule.durability, Durability::Group(_)) {
            schedule.appends = schedule.appends.saturating_add(1);
            schedule.bytes = schedule.bytes.saturating_add(bytes as u64);
            self.schedule_sync(&mut schedule);
        }
        ticket
    }

    /// Schedules a background flush of the sealed segments after a roll, as Kafka does.
    pub(super) fn rolled(self: &Arc<Self>) {
        let mut schedule = self.schedule.lock();
        schedule.has_rolled = true;
        self.schedule_sync(&mut schedule);
    }

    /// Schedules a sync according to the group commit thresholds.
    fn schedule_sync(self: &Arc<Self>, schedule: &mut SyncSchedule) {
        let Some(syncer) = &schedule.syncer else { return };
        let target = || Arc::clone(self) as Arc<dyn SyncTarget>;
        // How long the waiting appends may still wait. `None` means that there is no reason to delay the sync.
        let interval = match schedule.durability {
            Durability::Group(bounds) if !bounds.is_reached(schedule.appends, schedule.bytes) => {
                (schedule.appends > 0).then_some(bounds.interval)
            }
            _ => None,
        };
        match (schedule.state, interval) {
            (SyncState::Idle, Some(interval)) if !schedule.has_rolled => {
                // An interval that overflows the clock never ends.
                let Some(deadline) = Instant::now().checked_add(interval) else { return };
                schedule.state = SyncState::Scheduled;
                syncer.sync_at(target(), deadline);
            }
            (SyncState::Idle | SyncState::Scheduled, _) if interval.is_none() || schedule.has_rolled => {
                schedule.state = SyncState::Queued;
                syncer.sync_soon(target());
            }
            // A running sync reschedules when it finishes.
            _ => {}
        }
    }

    /// Does the work of one scheduled sync: syncs the appends, and flushes the sealed segments if the log has rolled.
    fn sync_scheduled(&self, has_rolled: bool) -> Result<(), Error> {
        if !has_rolled && !self.is_deleted.load(Ordering::Acquire) && self.sync_queued()? {
            return Ok(());
        }
        let syncing = self.lock_syncs();
        if self.is_deleted.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.is_synced() {
            // No caller would retry, so the tickets must fail.
            self.sync_locked(&syncing).inspect_err(|error| self.lose(error))?;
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
        if self.is_synced() {
            let view = self.view.load_full();
            view.from(self.durable_offset()).iter().for_each(|segment| segment.start_writeback());
        }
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
            // The log was dropped during the sync, so this thread must sync the last appends.
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        self.end();
        self.notify();
    }
}
