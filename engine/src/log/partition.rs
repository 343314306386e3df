//! One partition's log as it is written to (Kafka's UnifiedLog and LocalLog).

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::compaction_gate::CompactionGate;
use super::config::LogConfig;
use super::core::{Core, LogOwner, View};
use super::epochs::LeaderEpochFileCache;
use super::offsets::LogOffsets;
use super::rebuild::{Extent, check_transaction_indexes, producers_at};
use super::state_files::remove_snapshot;
use super::writer::{SEGMENT_DESCRIPTORS, Writer, jitter, load_indexes, segment_config};
use crate::batch::Limits;
use crate::error::Error;
use crate::io::Storage;
use crate::producer_state::{OngoingTransaction, ProducerRejection, ProducerStateManager, VerificationGuard};
use crate::segment::{Segment, SegmentConfig, SegmentWriter};
use crate::sync::{Durability, SyncTarget, Syncer};
use crate::types::{Offset, ProducerId, TopicPartition};

/// One partition's log, shared by all threads that use it.
///
/// One thread at a time changes it; the others wait their turn. Reading waits for nobody and holds nobody up: a read
/// goes by a list of segments that is never changed, only replaced, and what it returns are shared bytes of mapped
/// files.
///
/// After a failed write or sync the log takes no more changes ([`Error::Poisoned`]) until it is opened again; what was
/// there before can still be read. What an append promises is set by [`set_durability`](Self::set_durability).
#[derive(Debug)]
pub struct Log {
    pub(super) core: Arc<Core>,
    pub(super) writer: Mutex<Writer>,
    pub(crate) compaction: CompactionGate,
}

impl Log {
    // ---- durability ----

    /// Says what an append promises from now on. In the modes that are synced, everything that is in the log is brought to
    /// the device first. With a syncer, segments that are rolled are flushed in the background, in any mode
    /// ([`flush`](Self::flush)): the recovery point moves then, and a start after a crash has less to look at.
    ///
    /// # Errors
    /// [`Error::Config`] for [`Durability::Group`] without a syncer; [`Error::Io`]; [`Error::Poisoned`]
    pub fn set_durability(&self, durability: Durability, syncer: Option<Arc<Syncer>>) -> Result<(), Error> {
        if matches!(durability, Durability::Group(_)) && syncer.is_none() {
            return Err(Error::Config { reason: "a log in groups needs a syncer".to_owned() });
        }
        let before = self.change(|_| {
            // What was appended under the mode before may be waited for by nobody's sync otherwise.
            if durability.is_synced() || self.core.durability().is_synced() {
                self.core.sync_to(self.log_end_offset())?;
            }
            Ok::<_, Error>(self.core.set_durability(durability, syncer))
        })?;
        drop(before);
        Ok(())
    }

    /// What an append promises.
    pub fn durability(&self) -> Durability {
        self.core.durability()
    }

    /// Below it all batches are on the device, and a start after a power loss finds them. Never above the log end.
    pub fn durable_offset(&self) -> Offset {
        self.core.durable_offset()
    }

    /// Brings all batches to the device, which is what tickets wait for. Unlike [`flush`](Self::flush) it leaves the
    /// indexes to a start after a crash, and the recovery point where it is: one sync in most cases. Appends go on
    /// meanwhile.
    ///
    /// # Errors
    /// [`Error::Io`]; the log is poisoned then, since nobody knows what the device has. [`Error::Poisoned`]
    pub fn sync(&self) -> Result<(), Error> {
        let synced = self.core.sync_to(self.log_end_offset());
        self.core.notify();
        synced
    }

    /// Lets the device begin with what is not on it yet, without waiting: before several logs are [synced](Self::sync).
    pub fn start_writeback(&self) {
        SyncTarget::start_writeback(&*self.core);
    }

    /// Says who keeps its recovery point in a file; the first one that says so counts. Without one, whoever opens the log
    /// after a crash must not be told of a recovery point above what a truncation left.
    pub fn set_owner(&self, owner: Arc<dyn LogOwner>) {
        self.core.owner.lock().get_or_insert(owner);
    }

    /// Which partition it is.
    pub fn topic_partition(&self) -> &TopicPartition {
        &self.core.topic_partition
    }

    /// Where it is stored.
    pub fn storage(&self) -> Arc<dyn Storage> {
        Arc::clone(&self.core.storage)
    }

    /// Its folder.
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

    /// Records below it are known to be replicated, and may be read by consumers.
    pub fn high_watermark(&self) -> Offset {
        self.offsets().high_watermark
    }

    /// Below it every transaction is decided, and its marker replicated: up to here a
    /// [`ReadCommitted`](crate::producer_state::Isolation::ReadCommitted) reader sees. From the log start to the high
    /// watermark.
    pub fn last_stable_offset(&self) -> Offset {
        self.offsets().last_stable_offset
    }

    /// The open transactions, by rising first offset.
    pub fn ongoing_transactions(&self) -> Vec<OngoingTransaction> {
        self.lock().producers.ongoing_transactions().collect()
    }

    /// Everything below it is on the device, indexes too.
    pub fn recovery_point(&self) -> Offset {
        self.core.recovery_point()
    }

    /// Bytes of all segments.
    pub fn size(&self) -> u64 {
        self.core.view.load().segments.iter().map(|segment| segment.size()).sum()
    }

    /// How many segments there are.
    pub fn segments_count(&self) -> usize {
        self.core.view.load().segments.len()
    }

    /// Base offsets of the segments, rising.
    pub fn segment_base_offsets(&self) -> Vec<Offset> {
        self.core.view.load().segments.iter().map(|segment| segment.base_offset()).collect()
    }

    /// Whether a write or a sync failed, so that nothing more is taken.
    pub fn is_poisoned(&self) -> bool {
        self.core.is_poisoned()
    }

    /// A copy of the leader epochs.
    pub fn leader_epochs(&self) -> LeaderEpochFileCache {
        self.lock().epochs.clone()
    }

    /// A copy of what is known of producers.
    pub fn producer_state(&self) -> ProducerStateManager {
        self.lock().producers.clone()
    }

    /// Forgets producers and verifications that have been idle for `producer.id.expiration.ms`; says how many producers. To
    /// be called every ten minutes or so.
    pub fn remove_expired_producers(&self, now_ms: i64) -> usize {
        self.lock().producers.remove_expired(now_ms)
    }

    /// Whether a client's batch that begins a transaction must bring a guard
    /// (`transaction.partition.verification.enable`). Off at first.
    pub fn set_transaction_verification(&self, is_on: bool) {
        self.lock().producers.set_transaction_verification(is_on);
    }

    /// Before a client's batch that begins a transaction: gives the guard that has to come with it once the coordinator
    /// has said yes; `None` while a transaction of this epoch goes on (`maybeStartTransactionVerification`).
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

    /// Holds the transaction indexes of the segments from the one that holds `from` on against their batches, by the headers
    /// alone. Where one would mislead readers, they get the right entries from now on, and the base offset of its segment is
    /// returned: it lacks entries, or has others. Those that the cleaner left of removed records are no fault. The file of
    /// the last segment is written anew, since entries may follow; those of others stay as they are until their segments are
    /// recovered.
    ///
    /// For logs that others wrote or copied: an index that is missing looks like a segment without aborted transactions, and
    /// their records like committed ones.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] where a batch cannot be read
    pub fn check_transaction_indexes(&self, from: Offset) -> Result<Vec<Offset>, Error> {
        let mut writer = self.lock();
        let view = self.core.view.load_full();
        let first = view.segments.partition_point(|segment| segment.base_offset() <= from).saturating_sub(1);
        let (before, segments) = view.segments.split_at(first);
        let end = segments.first().map_or(Offset(0), |segment| segment.base_offset());
        let mut producers = ProducerStateManager::new(writer.config.producer_id_expiration_ms);
        let log_start = self.log_start_offset();
        let extent = Extent { log_start, end, snapshot_max: end };
        producers_at(&*self.core.storage, &writer.directory, &mut producers, before, extent, 0)?;
        let mut active = writer.active.as_mut().filter(|_| !self.core.is_poisoned());
        check_transaction_indexes(&mut producers, segments, log_start, |segment, entries| match &mut active {
            Some(active) if Arc::ptr_eq(active.segment(), segment) => active.replace_aborted(entries),
            _ => {
                segment.set_transactions(entries);
                Ok(())
            }
        })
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
        writer.validator = super::validate::LogValidator::with_limits(limits.clone());
        self.core.decompressed_bytes_max.store(limits.decompressed_bytes_max, Ordering::Relaxed);
    }

    /// Gives the log other settings, which the next append goes by. The room in the indexes of the last segment stays.
    ///
    /// # Errors
    /// [`ConfigFault`](super::config::ConfigFault) for one that is out of range; nothing changes then.
    pub fn set_config(&self, config: LogConfig) -> Result<(), super::config::ConfigFault> {
        config.check()?;
        let mut writer = self.lock();
        if let Some(active) = &mut writer.active {
            let jitter = active.config().segment_jitter_ms;
            active.set_config(segment_config(&config, jitter));
        }
        writer.config = config;
        Ok(())
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Writer> {
        // A thread that panicked left the log as after a failed write.
        self.writer.lock().unwrap_or_else(|poisoned| {
            self.core.poison("a thread panicked while it changed the log");
            PoisonError::into_inner(poisoned)
        })
    }

    /// Makes a change. Should it fail because of the storage, no other change is made.
    pub(super) fn change<T, E: Failure>(
        &self,
        change: impl FnOnce(&mut Writer) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut writer = self.lock();
        self.core.check()?;
        if writer.active.is_none() {
            return Err(E::from(Error::Closed { partition: self.core.topic_partition.clone() }));
        }
        let result = change(&mut writer);
        if let Some(error) = result.as_ref().err().and_then(Failure::of_storage) {
            // Changes that a transient error leaves half done have poisoned the log themselves.
            if writer.active.is_some() {
                self.core.fail_unless_transient(error)
            } else {
                self.core.fail(error)
            }
        }
        drop(writer);
        self.core.notify();
        result
    }

    /// Publishes other offsets, and the last stable one by what the writer knows of transactions.
    pub(super) fn change_offsets(&self, writer: &Writer, change: impl FnOnce(&mut LogOffsets)) {
        let mut offsets = self.offsets();
        change(&mut offsets);
        let LogOffsets { log_start_offset, high_watermark, .. } = offsets;
        offsets.last_stable_offset = writer.producers.last_stable_offset(high_watermark, log_start_offset);
        self.core.offsets.write(offsets);
    }

    /// Shows other segments to readers.
    pub(super) fn publish(&self, writer: &Writer, segments: Vec<Arc<Segment>>) {
        self.core.view.store(Arc::new(View { directory: writer.directory.clone(), segments }));
    }

    /// Gives the folder another name and takes the log out of use: it is closed without a last flush, since it is about
    /// to be removed.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn rename_directory(&self, to: &Path) -> Result<(), Error> {
        self.compaction.close();
        let mut writer = self.lock();
        self.core.view.load().segments.iter().for_each(|segment| load_indexes(segment));
        self.core
            .storage
            .rename(&writer.directory, to)
            .inspect_err(|_| self.compaction.reopen())
            .map_err(Error::io("rename", &writer.directory))?;
        writer.active = None;
        // Whoever still holds the log must not hold the lock of the root with it.
        self.core.owner.lock().take();
        self.core.end();
        writer.directory = to.to_path_buf();
        let segments = self.core.view.load().segments.clone();
        for segment in segments.iter().chain(writer.deleted.iter().map(|(segment, _)| segment)) {
            segment.set_directory(to);
        }
        self.publish(&writer, segments);
        drop(writer);
        self.core.notify();
        Ok(())
    }

    // ---- high watermark and log start ----

    /// Sets the high watermark, at least the log start and at most the log end, or in the modes that are synced at most
    /// [`durable_offset`](Self::durable_offset); says what it is now (`updateHighWatermark`).
    ///
    /// # Errors
    /// [`Error::NegativeOffset`]
    pub fn update_high_watermark(&self, offset: Offset) -> Result<Offset, Error> {
        check_offset(offset)?;
        let mut writer = self.lock();
        let offset = offset.max(self.log_start_offset()).min(self.core.visible(self.log_end_offset()));
        self.store_high_watermark(&mut writer, offset);
        Ok(offset)
    }

    /// Raises the high watermark, as a leader does, in the modes that are synced at most to
    /// [`durable_offset`](Self::durable_offset); says what it was if it changed (`maybeIncrementHighWatermark`).
    ///
    /// # Errors
    /// [`Error::NegativeOffset`], and [`Error::OffsetOutOfRange`] above the log end.
    pub fn increment_high_watermark(&self, offset: Offset) -> Result<Option<Offset>, Error> {
        check_offset(offset)?;
        let mut writer = self.lock();
        if offset > self.log_end_offset() {
            return Err(self.out_of_range(offset));
        }
        let (before, offset) = (self.high_watermark(), self.core.visible(offset));
        if offset <= before {
            return Ok(None);
        }
        self.store_high_watermark(&mut writer, offset);
        Ok(Some(before))
    }

    pub(super) fn store_high_watermark(&self, writer: &mut Writer, offset: Offset) {
        writer.producers.on_high_watermark_updated(offset);
        self.change_offsets(writer, |offsets| offsets.high_watermark = offset);
    }

    pub(super) fn out_of_range(&self, offset: Offset) -> Error {
        Error::OffsetOutOfRange {
            partition: self.core.topic_partition.clone(),
            offset,
            log_start: self.log_start_offset(),
            log_end: self.log_end_offset(),
        }
    }

    /// Raises the log start: what lies below can no longer be read; says whether it moved. Segments that lie below it
    /// altogether go with [`delete_old_segments`](Self::delete_old_segments). Nothing is written: a checkpoint
    /// of the root holds the log start (`maybeIncrementLogStartOffset`).
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] above the high watermark; [`Error::Io`], where leader epochs cannot be written.
    pub fn increment_log_start_offset(&self, offset: Offset) -> Result<bool, Error> {
        self.change(|writer| {
            if offset > self.high_watermark() {
                return Err(self.out_of_range(offset));
            }
            self.raise_log_start(writer, offset)
        })
    }

    pub(super) fn raise_log_start(&self, writer: &mut Writer, offset: Offset) -> Result<bool, Error> {
        if offset <= self.log_start_offset() {
            return Ok(false);
        }
        writer.producers.on_log_start_raised(offset);
        self.change_offsets(writer, |offsets| {
            offsets.log_start_offset = offset;
            offsets.high_watermark = offsets.high_watermark.max(offset);
        });
        if writer.epochs.truncate_from_start(offset) {
            writer.write_epochs(&*self.core.storage)?;
        }
        Ok(true)
    }

    /// Removes files that were renamed to `.deleted` at least `file.delete.delay.ms` ago; says how many segments went.
    /// Regions that were read of them stay valid.
    ///
    /// # Errors
    /// [`Error::Io`]: the first failure. Every segment was tried, and those that are left are tried again the next time.
    pub fn remove_deleted(&self, now_ms: i64) -> Result<usize, Error> {
        let mut writer = self.lock();
        // A clock that was set back keeps no file for longer.
        let latest_ms = now_ms.saturating_add(writer.config.file_delete_delay_ms);
        let (count, mut result) = (writer.deleted.len(), Ok(()));
        writer.deleted.retain_mut(|(segment, due_ms)| {
            *due_ms = latest_ms.min(*due_ms);
            let removed = if *due_ms <= now_ms { segment.delete() } else { return true };
            let is_left = removed.is_err();
            result = std::mem::replace(&mut result, Ok(())).and(removed);
            is_left
        });
        result.map(|()| count - writer.deleted.len())
    }

    // ---- rolling, flushing, closing ----

    /// Begins a new segment at the log end, unless the last one is empty; says whether it did.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn roll(&self, now_ms: i64) -> Result<bool, Error> {
        self.change(|writer| {
            if writer.active().size() == 0 {
                return Ok(false);
            }
            self.roll_at(writer, self.log_end_offset(), now_ms)?;
            Ok(true)
        })
    }

    pub(super) fn roll_at(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        let newest_snapshot = writer.newest_snapshot;
        let rolled = self.start_segment(writer, base_offset, now_ms);
        if let Some(active) = &writer.active
            && rolled.as_ref().is_err_and(Error::is_transient)
        {
            // The old segment stays active.
            active.unseal()?;
            writer.producers.set_map_end_offset(self.log_end_offset());
            writer.newest_snapshot = newest_snapshot;
            if base_offset > self.log_end_offset() {
                remove_snapshot(&*self.core.storage, &writer.directory, base_offset)?;
            }
        }
        rolled
    }

    fn start_segment(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        let mut segments = self.core.view.load().segments.clone();
        let config = writer.active().config().clone();
        let active = writer.active();
        if active.base_offset() == base_offset {
            // Only an empty one has the base offset that the next one gets: its indexes have no room at all.
            let empty = Arc::clone(active.segment());
            writer.active = None;
            segments.pop();
            writer.delete_segments(&*self.core.storage, &[empty], now_ms)?;
        } else {
            let sealed = active.seal_in_place()?;
            if self.core.recovery_point() >= base_offset {
                // A start after a crash does not look at it: the end of its indexes has to be on the device as well.
                let syncing = self.core.hold_syncs();
                sealed.flush()?;
                let view = self.core.view.load();
                self.core.note_aborts(&syncing, &view, sealed.base_offset(), view.segments.len())?;
            } else if self.core.is_synced() || self.core.durable_offset() >= base_offset {
                // What is in the new segment must not be on the device before what is in this one: a start after a power
                // loss would find the one behind a gap in place of the other.
                let _syncing = self.core.hold_syncs();
                sealed.sync()?;
            }
            writer.producers.set_map_end_offset(base_offset);
            writer.take_snapshot(&*self.core.storage)?;
        }
        let config = SegmentConfig { segment_jitter_ms: jitter(writer.config.segment_jitter_ms), ..config };
        let active = SegmentWriter::create(
            Arc::clone(&self.core.storage),
            &writer.directory,
            base_offset,
            config,
            now_ms,
        )?;
        segments.push(Arc::clone(active.segment()));
        writer.active = Some(active);
        writer.is_directory_dirty.store(true, Ordering::Release);
        self.publish(writer, segments);
        self.core.rolled();
        Ok(())
    }

    /// Brings everything below an offset to the device, indexes too, and the recovery point there. Appends go on
    /// meanwhile.
    ///
    /// # Errors
    /// [`Error::Io`]; the log is poisoned then, since nobody knows what the device has. [`Error::Poisoned`]
    pub fn flush(&self, offset: Offset) -> Result<(), Error> {
        self.core.check()?;
        let syncing = self.core.hold_syncs();
        let flushed = self.core.flush_held(&syncing, offset);
        drop(syncing);
        self.core.notify();
        flushed
    }

    /// Ends the writing: everything is brought to the device, index files are cut to what is in them, the producers are
    /// written to a snapshot. Reading goes on; a second call does nothing.
    ///
    /// # Errors
    /// [`Error::Io`]: the root may not be marked as cleanly shut down then. [`Error::Poisoned`]
    pub fn close(&self) -> Result<(), Error> {
        let result = self.change(|writer| {
            let end = self.log_end_offset();
            let syncing = self.core.hold_syncs();
            self.core.check_descriptors(SEGMENT_DESCRIPTORS)?;
            if writer.are_epochs_dirty {
                writer.write_epochs(&*self.core.storage)?;
            }
            self.core.flush_held(&syncing, end)?;
            if let Some(active) = writer.active.take() {
                let last = active.close()?;
                let view = self.core.view.load();
                self.core.note_aborts(&syncing, &view, last.base_offset(), view.segments.len())?;
            }
            writer.producers.set_map_end_offset(end);
            writer.take_snapshot(&*self.core.storage)?;
            let directory = &writer.directory;
            self.core.storage.sync_directory(directory).map_err(Error::sync(directory))?;
            self.core.closed(&syncing, end);
            Ok(())
        });
        match result {
            Err(Error::Closed { .. }) => Ok(()),
            other => other,
        }
    }

    /// Stops a poisoned log from touching its files, so that they can be opened again. Reads keep working.
    pub(crate) fn retire(&self) {
        self.compaction.close();
        let mut writer = self.lock();
        let syncing = self.core.hold_syncs();
        self.core.view.load().segments.iter().for_each(|segment| load_indexes(segment));
        self.core.lose("the log was reopened");
        writer.active = None;
        writer.deleted.clear();
        self.core.owner.lock().take();
        drop((syncing, writer));
        self.core.notify();
    }

    /// Copies the settings that are not part of [`LogConfig`].
    pub(crate) fn inherit_settings(&self, from: &Self) -> Result<(), Error> {
        let verifies = from.lock().producers.verifies_transactions;
        self.set_transaction_verification(verifies);
        self.set_limits(from.limits());
        self.set_durability(from.durability(), from.core.syncer())
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if self.core.is_poisoned() {
            // Whoever opens it again must not find it held: the syncer may have it for a while.
            self.core.owner.lock().take();
        }
        // What waits for the syncer is still brought to the device by it.
        self.core.leave_syncer();
    }
}

/// An error of which some are failures of the storage.
pub(super) trait Failure: From<Error> {
    /// The error after which the log can no longer be trusted.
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
