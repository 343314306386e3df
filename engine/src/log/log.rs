//! The writable log of one partition (Kafka's UnifiedLog and LocalLog): its state, settings, locking and
//! syncing. Appends, reads, the removal of data and the close are in the other files of this directory.
//!
//! Syncs queue their *notifications* for waiting [tickets](crate::durability::Ticket), and `Core::notify` delivers them
//! once no lock is held.
//!
//! The log of a `Store` refuses the public methods that would change it without the store's knowledge. The store itself
//! calls their variants that end in `_unguarded`.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};

use super::compaction_gate::CompactionGate;
use super::config::{ConfigError, LogConfig};
use super::core::{Core, Syncing};
use super::epochs::LeaderEpochFileCache;
use super::manifest_file::ManifestFile;
use super::offsets::LogOffsets;
use super::owner::LogOwner;
use super::producer_replay::{Extent, check_transaction_indexes, producers_at};
use super::producer_state::{OngoingTransaction, ProducerRejection, ProducerStateManager, VerificationGuard};
use super::recovery_checkpoint::WrittenFile;
use super::segment::SegmentFileKind;
use super::segment::segment::Segment;
use super::state_files::list_snapshots;
use super::writer::{DeferredSnapshot, Writer, segment_config};
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::runtime::durability::{Durability, SyncTarget, Syncer};
use crate::sys::cold::ColdCollect;
use crate::sys::io::Storage;
use crate::sys::lock_order::{Held, LogCheckpoint, LogSnapshot, LogWriter, Ordered, OrderedMutex};
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::PoisoningMutex;

/// One partition's log, shared by all threads that use it.
///
/// Writes are serialized by a lock. Reads do not take that lock and are zero-copy: they use an immutable list of
/// segments and return bytes of mapped files.
///
/// [`set_durability`](Self::set_durability) sets the guarantee that an append gives. **By default an append is not
/// synced;** see [Defaults](crate::log#defaults).
///
/// The log of a [`Store`](crate::Store) refuses most writes. [`Partition::log`](crate::Partition::log) lists them.
///
/// After a failed write or sync, the log rejects changes with [`Error::Poisoned`] until it is reopened, but stays
/// readable. The [module documentation](crate::log#failures) covers failures and resources.
#[derive(Debug)]
pub struct Log {
    pub(super) core: Arc<Core>,
    pub(super) writer: Ordered<LogWriter, PoisoningMutex<Writer>>,
    /// The producer state of a snapshot that a roll has left to be written later. Locked while that snapshot or a
    /// recovery checkpoint is written.
    pub(super) deferred_snapshot: OrderedMutex<LogSnapshot, DeferredSnapshot>,
    /// The recovery checkpoint's file, if the next checkpoint can be written as an update of that file.
    pub(super) written_checkpoint: OrderedMutex<LogCheckpoint, Option<WrittenFile>>,
    pub(super) manifest: ManifestFile,
    pub(crate) compaction: CompactionGate,
    /// The process that opened the log.
    pub(super) process: Process,
}

impl Log {
    /// Sets the durability of this log's future appends, until the close. It starts with the
    /// [durability of its handle](crate::LogsOptions::durability). Switching to or from a synced mode first syncs the log.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Poisoned`]; [`Error::Config`] for [`Durability::Group`] once the handle is closed.
    pub fn set_durability(&self, durability: Durability) -> Result<(), Error> {
        self.refuse_in_store("Log::set_durability", "StoreOptions::durability")?;
        self.switch_durability(durability, self.core.syncer())
    }

    /// Gives the log its owner's syncer, which runs group commit, and flushes rolled segments in any mode.
    pub(crate) fn join_syncer(&self, durability: Durability, syncer: &Arc<Syncer>) -> Result<(), Error> {
        self.switch_durability(durability, Some(Arc::clone(syncer)))
    }

    fn switch_durability(&self, durability: Durability, syncer: Option<Arc<Syncer>>) -> Result<(), Error> {
        if matches!(durability, Durability::Group(_)) && syncer.is_none() {
            let reason = "Durability::Group needs a log of an open Logs".to_owned();
            return Err(Error::Config { reason });
        }
        self.change(|_| {
            // Sync now, because tickets from the previous mode might never complete in the new one.
            if durability.is_synced() || self.core.durability().is_synced() {
                self.core.sync_to(self.log_end_offset())?;
            }
            self.core.set_durability(durability, syncer);
            Ok(())
        })
    }

    /// Sets whether appends of up to 16 KiB share one write, in the `Group` and `OnFlush` modes. Default false.
    ///
    /// They then wait in a buffer of at most 1 MiB until the next sync or read. A completed ticket guarantees the same
    /// as without coalescing. However, a process crash can lose appends whose tickets are pending, and a failed write,
    /// as on a full disk, fails all pending tickets instead of one append.
    ///
    /// A [`Store`](crate::Store) coalesces only if it is replicated, because otherwise its journal combines writes.
    pub fn set_write_coalescing(&self, is_on: bool) {
        self.lock().coalesces = is_on;
    }

    /// The durability mode.
    pub fn durability(&self) -> Durability {
        self.core.durability()
    }

    /// All batches below this offset survive a power loss, except in a `Store` with `PageCache` and no replicas, where
    /// they survive a process crash. It never exceeds the log end offset.
    pub fn durable_offset(&self) -> Offset {
        self.core.durable_offset()
    }

    /// Syncs all batches and completes their tickets, usually with one `fdatasync`. Unlike [`flush`](Self::flush), it
    /// neither syncs the indexes nor advances the recovery point. Appends can run concurrently.
    ///
    /// # Errors
    /// [`Error::Io`], which poisons the log if a sync failed; [`Error::Poisoned`]; [`Error::Closed`] if the partition was
    /// deleted with unsynced batches.
    pub fn sync(&self) -> Result<(), Error> {
        self.check_process()?;
        let synced = self.core.sync_to(self.log_end_offset()).and_then(|()| self.sync_page_cache());
        self.core.notify();
        synced
    }

    /// Starts writing dirty pages without waiting. Call it on several logs before [syncing](Self::sync) them.
    pub fn start_writeback(&self) {
        SyncTarget::start_writeback(&*self.core);
    }

    /// Sets the keeper of this log's checkpoints. Only the first call has an effect. Without an owner, the caller
    /// must lower any stored recovery point after a truncation.
    #[doc(hidden)]
    pub fn set_owner(&self, owner: Arc<dyn LogOwner>) {
        self.core.owner.lock().get_or_insert(owner);
    }

    /// The topic and partition number.
    pub fn topic_partition(&self) -> &TopicPartition {
        &self.core.topic_partition
    }

    /// The storage that holds the log.
    pub fn storage(&self) -> Arc<dyn Storage> {
        Arc::clone(self.core.storage.inner())
    }

    /// The storage for a caller that syncs the partition directory, so that the log learns of a failure.
    pub(crate) fn directory_storage(&self) -> Arc<dyn Storage> {
        self.core.storage.clone()
    }

    /// The partition directory.
    pub fn directory(&self) -> PathBuf {
        self.core.view.load().directory.clone()
    }

    /// How many `fdatasync`s appends have taken since the log was opened.
    pub fn syncs(&self) -> u64 {
        self.core.syncs.load(Ordering::Relaxed)
    }

    /// The offset that the next record gets.
    pub fn log_end_offset(&self) -> Offset {
        self.core.log_end_offset()
    }

    /// The smallest offset that may be read.
    pub fn log_start_offset(&self) -> Offset {
        self.offsets().log_start_offset
    }

    /// Records below this offset are known to be replicated, and may be read by consumers.
    pub fn high_watermark(&self) -> Offset {
        self.offsets().high_watermark
    }

    /// The limit for [`ReadCommitted`](crate::Isolation::ReadCommitted) readers: every transaction
    /// below it is decided, and its marker is replicated. It is between the log start offset and the high watermark.
    pub fn last_stable_offset(&self) -> Offset {
        self.offsets().last_stable_offset
    }

    /// The open transactions, by ascending first offset.
    pub fn ongoing_transactions(&self) -> Vec<OngoingTransaction> {
        self.lock().producers.ongoing_transactions().collect()
    }

    /// The first offset of the transaction that holds back the last stable offset. It may be below the log start offset.
    pub(crate) fn first_unstable_offset(&self) -> Option<Offset> {
        self.lock().producers.first_unstable_offset()
    }

    /// All batches and index entries below this offset are durable.
    pub fn recovery_point(&self) -> Offset {
        self.core.recovery_point()
    }

    /// The total size of the segments in bytes.
    pub fn size(&self) -> u64 {
        self.core.view.load().segments.iter().map(|segment| segment.size()).sum()
    }

    /// Like [`size`](Self::size), but does no I/O. `size` first flushes the appends that wait in a store's journal,
    /// which would cost a batch of commits a second sync.
    pub(crate) fn appended_size(&self) -> u64 {
        self.core.view.load().segments.iter().map(|segment| segment.appended_size()).sum()
    }

    /// The number of segments.
    pub fn segments_count(&self) -> usize {
        self.core.view.load().segments.len()
    }

    /// Base offsets of the segments, ascending.
    pub fn segment_base_offsets(&self) -> Vec<Offset> {
        self.core.view.load().segments.iter().map(|segment| segment.base_offset()).collect()
    }

    /// Whether the log rejects changes because a write or sync failed.
    pub fn is_poisoned(&self) -> bool {
        self.core.is_poisoned()
    }

    /// # Errors
    /// [`Error::Poisoned`], with the cause.
    pub(crate) fn check_not_poisoned(&self) -> Result<(), Error> {
        self.core.check_not_poisoned()
    }

    /// Whether the log was poisoned by a full disk or quota.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.core.poison.get().is_some_and(|poison| poison.is_disk_full)
    }

    /// A copy of the leader epochs.
    pub fn leader_epochs(&self) -> LeaderEpochFileCache {
        self.lock().epochs.clone()
    }

    /// Sets the number of producers above which the log starts to move idle producers to a compact form.
    #[doc(hidden)]
    pub fn keep_active_producers(&self, count: usize) {
        self.lock().producers.set_active_min(count);
    }

    /// Sets whether a client batch that starts a transaction needs a verification guard
    /// (`transaction.partition.verification.enable`). The default is false, unlike in Kafka and in a
    /// [`Store`](crate::Store). A client can then leave a hanging transaction.
    pub fn set_transaction_verification(&self, is_on: bool) {
        self.lock().producers.set_transaction_verification(is_on);
    }

    /// Starts verifying a client's transaction (`maybeStartTransactionVerification`). Returns the guard to pass with
    /// the first batch once the coordinator has confirmed, or `None` if a transaction of this epoch is already
    /// ongoing.
    ///
    /// # Errors
    /// [`ProducerRejection::InvalidProducerEpoch`]
    pub fn start_verification(
        &self,
        producer_id: ProducerId,
        sequence: i32,
        producer_epoch: i16,
        supports_epoch_bump: bool,
        now_ms: i64,
    ) -> Result<Option<VerificationGuard>, ProducerRejection> {
        let producers = &mut self.lock().producers;
        producers.start_verification(producer_id, sequence, producer_epoch, supports_epoch_bump, now_ms)
    }

    /// Checks the transaction indexes against the batch headers, in the segment that holds `from` and later. Returns
    /// the base offsets of segments with missing or wrong entries, and corrects those for readers. Entries for
    /// records that the cleaner removed are allowed. The active segment's index file is rewritten; the others stay as
    /// they are until their segments are recovered.
    ///
    /// Use it on logs that were written or copied by other tools: a missing index makes aborted records appear
    /// committed.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] if a batch cannot be read
    pub fn check_transaction_indexes(&self, from: Offset) -> Result<Vec<Offset>, Error> {
        let _files = self.core.segment_files.lock();
        let mut writer = self.lock();
        let view = self.core.view.load_full();
        let first = view.segments.partition_point(|segment| segment.base_offset() <= from).saturating_sub(1);
        let segments = &view.segments[first..];
        let first_base = segments.first().map_or(Offset(0), |segment| segment.base_offset());

        // Rebuild the producer state at the start of the first segment.
        let mut producers = ProducerStateManager::new(writer.config.producer_id_expiration_ms);
        let log_start = self.log_start_offset();
        let extent = Extent { log_start, end: first_base, snapshot_max: first_base };
        let storage = &*self.core.storage;
        let snapshots = list_snapshots(storage, &writer.directory)?.into_iter().cold_collect();
        // With a time of 0, the rebuild drops no producer as expired.
        let now_ms = 0;
        producers_at(storage, &writer.directory, &snapshots, &mut producers, &view.segments, extent, now_ms)?;

        // The callback gets the correct entries for each wrong index. A poisoned log must not write, so it corrects
        // even the active segment only in memory.
        let mut active = writer.active.as_mut().filter(|_| !self.core.is_poisoned());
        let wrong = check_transaction_indexes(&mut producers, segments, log_start, |segment, entries| {
            match &mut active {
                Some(active) if Arc::ptr_eq(active.segment(), segment) => active.replace_aborted(entries),
                _ => {
                    segment.set_transactions(entries);
                    Ok(())
                }
            }
        });
        // The segment list caches which segments have no aborted transactions. Publishing a new list resets that cache.
        self.publish(&writer, view.segments.clone());
        wrong
    }

    /// The settings.
    pub fn config(&self) -> LogConfig {
        self.lock().config.clone()
    }

    /// Returns the decompression limit (`max.decompressed.message.bytes`).
    pub fn limits(&self) -> Limits {
        Limits { decompressed_bytes_max: self.core.decompressed_bytes_max.load(Ordering::Relaxed) }
    }

    /// Sets the decompression limit (`max.decompressed.message.bytes`) for leader appends, [`records`](Self::records),
    /// compaction and coordinator elections. It is not persisted: set it again after reopening the log.
    pub fn set_limits(&self, limits: Limits) {
        let mut writer = self.lock();
        writer.validator = super::validate::leader::LogValidator::with_limits(limits.clone());
        self.core.decompressed_bytes_max.store(limits.decompressed_bytes_max, Ordering::Relaxed);
    }

    /// Changes the settings, starting with the next append. The index capacity of the active segment is unchanged.
    ///
    /// # Errors
    /// [`ConfigError`] for a setting that is out of range, and for the log of a [`Store`](crate::Store). Nothing
    /// changes then.
    pub fn set_config(&self, config: LogConfig) -> Result<(), ConfigError> {
        self.refuse_in_store("Log::set_config", "Store::topic").map_err(ConfigError::of_all)?;
        self.set_config_unguarded(config)
    }

    /// Like [`set_config`](Self::set_config), also on a store's log.
    #[doc(hidden)]
    pub fn set_config_unguarded(&self, config: LogConfig) -> Result<(), ConfigError> {
        config.check()?;
        let mut writer = self.lock();
        if let Some(active) = &mut writer.active {
            let jitter = active.config().segment_jitter_ms;
            active.set_config(segment_config(&config, jitter));
        }
        writer.config = config;
        // The new settings may make retention or compaction due.
        self.core.call_listener();
        Ok(())
    }

    pub(super) fn lock(&self) -> Held<MutexGuard<'_, Writer>> {
        // The standard mutex is used for its poisoning: a panic may have left a change half done.
        self.writer.lock().unwrap_or_else(|poisoned| {
            self.core.poison("a thread panicked while it changed the log");
            PoisonError::into_inner(poisoned)
        })
    }

    /// Fails in the child of a `fork`. Call it before taking a lock, which a thread of the parent may have held.
    pub(super) fn check_process(&self) -> Result<(), Error> {
        self.process.check().map_err(|error| Error::io("write to", self.directory())(error))
    }

    /// Fails if the log is poisoned or closed.
    pub(super) fn check_writable(&self, writer: &Writer) -> Result<(), Error> {
        self.core.check_not_poisoned()?;
        match writer.active {
            Some(_) => Ok(()),
            None => Err(Error::Closed { partition: self.core.topic_partition.clone() }),
        }
    }

    /// Runs a change under the writer lock. A storage failure poisons the log, unless the failure is transient, such as
    /// a lack of descriptors.
    pub(super) fn change<T, E: Failure>(
        &self,
        change: impl FnOnce(&mut Writer) -> Result<T, E>,
    ) -> Result<T, E> {
        self.check_process()?;
        let result = self.change_unnotified(change);
        self.core.notify();
        result
    }

    /// Like [`change`](Self::change), for a change that must not overlap a compaction swap or a deletion of segments.
    pub(super) fn change_segments<T, E: Failure>(
        &self,
        change: impl FnOnce(&mut Writer) -> Result<T, E>,
    ) -> Result<T, E> {
        self.check_process()?;
        self.with_segment_files(|| self.change_unnotified(change))
    }

    /// Runs `work` while no other thread renames, removes or truncates sealed segments, or closes the log. Appends and
    /// rolls continue. `work` must not deliver notifications.
    pub(super) fn with_segment_files<T>(&self, work: impl FnOnce() -> T) -> T {
        let files = self.core.segment_files.lock();
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            self.core.poison("a thread panicked while it changed the log");
            resume_unwind(panic)
        });
        drop(files);
        self.core.notify();
        result
    }

    /// Like [`change`](Self::change), but the caller delivers the notifications.
    pub(super) fn change_unnotified<T, E: Failure>(
        &self,
        change: impl FnOnce(&mut Writer) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut writer = self.lock();
        self.check_writable(&writer)?;
        let result = change(&mut writer);
        if let Some(error) = result.as_ref().err().and_then(Failure::of_storage) {
            // A transient error normally leaves the log usable. If the change was left half done, it has poisoned the
            // log itself. But without an active segment the log cannot continue, whatever the error.
            if writer.active.is_some() {
                self.core.fail_unless_transient(error)
            } else {
                self.core.fail(error)
            }
        }
        result
    }

    /// Publishes new offsets and recomputes the last stable offset.
    pub(super) fn change_offsets(&self, writer: &Writer, change: impl FnOnce(&mut LogOffsets)) {
        let mut offsets = self.offsets();
        change(&mut offsets);
        let LogOffsets { log_start_offset, high_watermark, .. } = offsets;
        debug_assert!(
            high_watermark <= self.high_watermark().max(log_start_offset)
                || self.core.visible(high_watermark) == high_watermark,
            "the high watermark rises to {high_watermark}, past the durable offset"
        );
        offsets.last_stable_offset = writer.producers.last_stable_offset(high_watermark, log_start_offset);
        self.core.offsets.write(offsets);
        self.core.call_listener();
    }

    /// Fails if the active segment's file was removed or replaced. Appends to it would still succeed, and be lost.
    ///
    /// Cost: one `stat`.
    pub(crate) fn check_active_file(&self) -> Result<(), Error> {
        let view = self.core.view.load_full();
        if view.segments.last().is_none_or(|active| !active.is_unlinked()) {
            return Ok(());
        }
        // The log itself may have deleted that segment since. It cannot do so under the writer lock.
        match self.lock().active.as_ref().map(|active| active.segment()) {
            Some(active) if active.is_unlinked() && !self.is_poisoned() => {
                let cause = "it was removed or replaced while its log was open; close a store before you delete or restore \
                             its files";
                Err(Error::io("write to", active.path(SegmentFileKind::Log))(io::Error::other(cause)))
            }
            _ => Ok(()),
        }
    }

    /// Publishes a new segment list to readers. Syncs and flushes look only at that list, so a segment may leave it only
    /// once it is flushed.
    pub(super) fn publish(&self, writer: &Writer, segments: Vec<Arc<Segment>>) {
        debug_assert_eq!(self.unflushed_outside(&segments), None, "an unflushed segment leaves the list");
        self.store_view(writer, segments);
    }

    /// Like [`publish`](Self::publish), for a truncation. That may drop unflushed segments, because it holds the sync lock
    /// until their removal is durable.
    pub(super) fn publish_truncated(&self, _: &Syncing<'_>, writer: &Writer, segments: Vec<Arc<Segment>>) {
        self.store_view(writer, segments);
    }

    /// The base offset of a current segment that has unflushed batches, and is not among `segments`.
    fn unflushed_outside(&self, segments: &[Arc<Segment>]) -> Option<Offset> {
        let view = self.core.view.load();
        let mut above_recovery_point = view.segments_from(self.recovery_point()).iter();
        let unflushed = above_recovery_point.find(|old| {
            let same_base = segments.binary_search_by_key(&old.base_offset(), |new| new.base_offset());
            let stays = same_base.is_ok_and(|number| Arc::ptr_eq(&segments[number], old));
            !stays && old.appended_size() > 0 && !old.is_flushed()
        });
        unflushed.map(|segment| segment.base_offset())
    }

    fn store_view(&self, writer: &Writer, segments: Vec<Arc<Segment>>) {
        let next = self.core.view.load().next(writer.directory.clone(), segments);
        self.core.view.store(Arc::new(next));
        self.core.call_listener();
    }

    /// Runs the callbacks of completed tickets. They may take any lock, so the caller must hold none.
    pub(crate) fn notify_waiters(&self) {
        self.core.notify();
    }

    /// Syncs the batches and indexes below `offset`, and advances the recovery point to it. Appends can run
    /// concurrently.
    ///
    /// # Errors
    /// [`Error::Io`], which poisons the log if a sync failed; [`Error::Poisoned`]; [`Error::Closed`] if the partition was
    /// deleted.
    pub fn flush(&self, offset: Offset) -> Result<(), Error> {
        self.check_process()?;
        let flushed = self.flush_without_callbacks(offset);
        self.core.notify();
        flushed
    }

    /// Like [`flush`](Self::flush), but the caller must then call [`notify_waiters`](Self::notify_waiters).
    pub(crate) fn flush_without_callbacks(&self, offset: Offset) -> Result<(), Error> {
        self.core.check_not_poisoned()?;
        self.core.flush_locked(&self.core.lock_syncs(), offset)
    }

    /// Whether the log's owner starts no threads.
    pub(crate) fn is_manual(&self) -> bool {
        self.core.syncer().is_some_and(|syncer| syncer.is_manual)
    }

    /// Copies the settings that are not part of [`LogConfig`].
    pub(crate) fn inherit_settings(&self, from: &Self) -> Result<(), Error> {
        let verifies = from.lock().producers.verifies_transactions;
        self.set_transaction_verification(verifies);
        self.set_limits(from.limits());
        self.set_reclaim(from.reclaim_settings());
        self.refuse_appends(from.lock().refuses_appends);
        self.set_write_coalescing(from.lock().coalesces);
        self.switch_durability(from.durability(), from.core.syncer())
    }
}

/// An error type that can wrap a storage failure.
pub(super) trait Failure: From<Error> {
    /// The wrapped error, if it is a storage failure that can poison the log.
    fn of_storage(&self) -> Option<&Error>;
}

impl Failure for Error {
    fn of_storage(&self) -> Option<&Error> {
        Some(self).filter(|error| matches!(error, Self::Io { .. } | Self::Index { .. } | Self::Corrupt(_)))
    }
}

pub(super) fn check_offset(offset: Offset) -> Result<(), Error> {
    if offset.0 < 0 { Err(Error::NegativeOffset { offset }) } else { Ok(()) }
}
