//! A log whose appends pass through a [`Journal`], and the appends of a store's own producers.
//!
//! An append that [bypasses](crate::log::journal) the journal needs a sync of its own segment.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::append::{AppendInfo, Appended, CoordinatorRecord, DEFAULT_TRANSACTION_VERSION, NO_GUARD};
use super::append_error::AppendError;
use super::core::{Core, Syncing};
use super::journal::{Journal, LogEnd, LogEntry, SyncedLog};
use super::log::Log;
use super::markers::MarkerRequest;
use super::producer_state::rules::ProducerAppendOrigin;
use super::producer_state::{ProducerRejection, VerificationGuard};
use super::segment::writer::{BatchFacts, Route, SegmentAppendError, SegmentWriter};
use super::validate::AppendRejection;
use super::writer::{Bypass, Writer};
use crate::format::batch::mutable::MutableBatch;
use crate::format::batch::{BatchFrame, TimestampType};
use crate::format::error::Error;
use crate::format::types::{NO_TIMESTAMP, Offset};
use crate::sys::io::note_appended;
use crate::sys::threshold::Threshold;

/// An append of at least this size may bypass the journal, which saves writing it twice.
pub(crate) const BYPASS_BYTES_MIN: Threshold<usize> = Threshold::new(64 << 10, &[150, 600]);

/// The proof that a transactional batch belongs to an open transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verified {
    /// The batch is checked against this guard, like a client's batch, because the transaction may have been aborted
    /// since it was verified.
    By(Option<VerificationGuard>),
    /// No proof is needed, because only the caller can end the transaction.
    Exclusive,
}

impl Log {
    /// Sends all later appends through `journal`. From now on, a record can be durable in the journal before it is
    /// durable in its segment.
    pub(crate) fn attach(&self, journal: &Arc<Journal>, topic_id: [u8; 16]) -> Result<(), Error> {
        self.sync()?;
        self.change(|writer| {
            let (first, sealed_bytes) = self.sealed_segments();
            let active = writer.active();
            let end = LogEnd {
                segment: active.base_offset(),
                position: active.size(),
                offset: self.log_end_offset(),
            };
            let partition = self.topic_partition().clone();
            let entry = LogEntry { partition, topic_id, first, sealed_bytes, end, is_open_ended: false };
            self.core.set_journal(journal.attach(entry, Arc::downgrade(&self.core) as _));
            Ok(())
        })
    }

    /// Appends consecutive batches of one producer, which this process has built and validated, as the leader.
    pub(crate) fn append_built(
        &self,
        batch: &mut [u8],
        verified: Verified,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<Appended>, AppendError> {
        self.append(|writer| {
            self.write_built(writer, batch, verified, Bypass::IfLarge, leader_epoch, now_ms).map(Some)
        })
    }

    /// Like [`append_built`](Self::append_built), but the batch is always queued in the journal, and no sync is
    /// requested. The caller must flush the journal, and then [`confirm`](Self::confirm) the batch.
    pub(crate) fn queue_built(
        &self,
        batch: &mut [u8],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<AppendInfo, AppendError> {
        self.queue(|writer| {
            self.write_built(writer, batch, Verified::Exclusive, Bypass::Never, leader_epoch, now_ms)
        })
    }

    /// Like [`queue_built`](Self::queue_built), but a large batch bypasses the journal. So the caller must also call
    /// [`sync_bypassed`](Self::sync_bypassed), before it queues anything that depends on the batch.
    pub(crate) fn queue_or_bypass(
        &self,
        batch: &mut [u8],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<AppendInfo, AppendError> {
        let info = self.queue(|writer| {
            self.write_built(writer, batch, Verified::Exclusive, Bypass::IfLarge, leader_epoch, now_ms)
        })?;
        if self.core.journal.get().is_some_and(|log| log.journal.is_synced && log.has_bypassed()) {
            self.core.start_writeback();
        }
        Ok(info)
    }

    /// Syncs the appends that have bypassed the journal. The next flush of the journal records their end.
    pub(crate) fn sync_bypassed(&self) -> Result<(), Error> {
        if !self.core.journal.get().is_some_and(|log| log.has_bypassed()) {
            return Ok(());
        }
        let syncing = self.core.lock_syncs();
        // The log drops its owner when it is deleted or closed. A sync could then fail, which would stop the store.
        let is_open = self.core.owner.lock().is_some();
        let synced = if is_open { self.core.sync_bypassed(&syncing) } else { Err(Error::Cancelled) };
        drop(syncing);
        self.core.notify();
        synced
    }

    /// Whether the journal's next flush leaves the records below `end` durable.
    pub(crate) fn is_covered_by_journal(&self, end: Offset) -> bool {
        self.core.journal.get().is_some_and(|log| log.covers(end))
    }

    /// Like [`queue_built`](Self::queue_built), for a coordinator's records.
    pub(crate) fn queue_records<'r>(
        &self,
        records: impl IntoIterator<Item = CoordinatorRecord<'r>>,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<AppendInfo>, AppendError> {
        self.queue(|writer| self.write_records(writer, records, leader_epoch, now_ms))
    }

    /// Like [`queue_built`](Self::queue_built), for markers.
    pub(crate) fn queue_markers(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Vec<Result<Offset, ProducerRejection>>, AppendError> {
        self.queue(|writer| {
            let (results, _bytes) = self.write_marker_groups(writer, markers, leader_epoch, now_ms)?;
            Ok(results)
        })
    }

    /// Marks the records below `end` as durable. The caller has queued the last of them, and has flushed the journal
    /// since.
    pub(crate) fn confirm(&self, end: Offset) {
        self.core.set_durable(end);
        self.core.notify();
    }

    fn queue<T>(&self, append: impl FnOnce(&mut Writer) -> Result<T, AppendError>) -> Result<T, AppendError> {
        // Without a journal, the append would go straight to its segment, and no flush would make it durable.
        assert!(self.core.journal.get().is_some(), "{} has no journal", self.topic_partition());
        self.change(append)
    }

    /// Assigns offsets to the consecutive batches in `batch`, checks them against their producer, and writes them.
    fn write_built(
        &self,
        writer: &mut Writer,
        batch: &mut [u8],
        verified: Verified,
        bypass: Bypass,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<AppendInfo, AppendError> {
        let frame_error = |fault| AppendRejection::Frame { position: 0, fault };

        // Assign the offsets, the leader epoch and any log append time in place.
        let is_append_time = writer.config.message_timestamp_type == TimestampType::LogAppendTime;
        let first_offset = self.log_end_offset();
        let mut next_offset = first_offset;
        let mut max_timestamp = NO_TIMESTAMP;
        let mut position = 0;
        writer.batch_facts.clear();
        while position < batch.len() {
            let mut header = MutableBatch::parse(&mut batch[position..]).map_err(frame_error)?;
            header.set_base_offset(next_offset).set_partition_leader_epoch(leader_epoch);
            if is_append_time {
                header.set_max_timestamp(TimestampType::LogAppendTime, now_ms);
            }
            let facts = BatchFacts::of(&BatchFrame::new(&batch[position..]).map_err(frame_error)?);
            next_offset = facts.last_offset.next();
            max_timestamp = max_timestamp.max(facts.max_timestamp);
            position += facts.size as usize;
            writer.batch_facts.push(facts);
        }

        // Check the first batch against its producer's state. The later batches continue it.
        let (frame, mut rest) = BatchFrame::parse(batch).map_err(frame_error)?;
        let producer_id = frame.producer_id();
        let epoch = frame.producer_epoch();
        // The producer may still be only in the recovery checkpoint's file. If so, load it.
        writer.producers.read_idle(producer_id)?;
        let guard = match verified {
            Verified::By(guard) => guard,
            Verified::Exclusive if !frame.is_transactional() => None,
            Verified::Exclusive => {
                // Only the caller can end this transaction, so take the guard here, without asking a coordinator.
                let sequence = 0;
                let supports_epoch_bump = true;
                writer.producers.start_verification(
                    producer_id,
                    sequence,
                    epoch,
                    supports_epoch_bump,
                    now_ms,
                )?
            }
        };
        let mut analysis = writer.producers.begin_analysis(ProducerAppendOrigin::Client);
        let duplicate =
            writer.producers.analyze_batch(&mut analysis, &frame, guard, DEFAULT_TRANSACTION_VERSION)?;
        // The store never retries its own batches, so an apparent duplicate belongs to another transaction.
        if duplicate.is_some() {
            return Err(ProducerRejection::NotVerified { producer_id, offset: frame.base_offset() }.into());
        }
        while !rest.is_empty() {
            analysis.trust_later_batches();
            let (later, after) = BatchFrame::parse(rest).map_err(frame_error)?;
            writer.producers.analyze_batch(&mut analysis, &later, NO_GUARD, DEFAULT_TRANSACTION_VERSION)?;
            rest = after;
        }

        writer.set_append_epoch(leader_epoch);
        self.write(writer, batch, bypass, now_ms, |producers, log_end| {
            producers.apply_analysis(analysis, log_end)
        })?;
        Ok(AppendInfo {
            first_offset,
            last_offset: Offset(next_offset.0 - 1),
            max_timestamp,
            append_time_ms: is_append_time.then_some(now_ms),
            log_start_offset: self.log_start_offset(),
            bytes: batch.len(),
            is_duplicate: false,
        })
    }

    /// Appends to the active segment, through the journal if there is one. `coalesces` says whether the log lets small
    /// appends wait in a buffer and share one write.
    pub(super) fn append_to(
        &self,
        active: &mut SegmentWriter,
        bytes: &[u8],
        facts: &[BatchFacts],
        bypass: Bypass,
        coalesces: bool,
    ) -> Result<(), SegmentAppendError> {
        let (Some(journal), Some(last)) = (self.core.journal.get(), facts.last()) else {
            // The log has no journal. An append may wait in the buffer only if a later sync will write that buffer out.
            let may_wait = coalesces && self.core.is_in_synced_mode() && !self.core.syncs_each_append();
            let route = if may_wait { Route::Coalesced } else { Route::Direct };
            note_appended(bytes.len());
            return active.append_through(route, bytes, facts).map(drop);
        };

        // Recovery from the journal extends segments, but does not create them. So a new segment's name must be
        // durable before its first append.
        if active.size() == 0 {
            let _syncing = self.core.lock_syncs();
            self.core.sync_directory_if_required(&self.core.view.load())?;
        }

        if bypass == Bypass::IfLarge && bytes.len() >= BYPASS_BYTES_MIN.get() {
            note_appended(bytes.len());
            return journal.bypass(|| {
                active.append(bytes, facts)?;
                Ok(LogEnd {
                    segment: active.base_offset(),
                    position: active.size(),
                    offset: last.last_offset.next(),
                })
            });
        }

        // Sync the earlier appends that bypassed the journal. If a power loss took them, the segment would end before
        // this append's position, and recovery could not restore this append from the journal.
        if journal.has_bypassed() {
            self.core.sync_bypassed(&self.core.lock_syncs())?;
        }
        active.append_through(Route::Journal(journal), bytes, facts).map(drop)
    }

    /// Removes the log from the journal. Call it before the log's directory is renamed for deletion.
    pub(super) fn leave_journal(&self) -> Result<(), Error> {
        let Some(log) = self.core.journal.get() else { return Ok(()) };
        // After a crash before the rename, the log still exists, but the journal no longer restores its records. So
        // sync them first. A failed flush is ignored, because a full disk must not prevent the deletion.
        let is_flushed = log.journal.flush().is_ok();
        if is_flushed && log.is_dirty() && !self.is_poisoned() {
            self.core.sync_active(&self.core.lock_syncs())?;
        }
        log.delete();
        Ok(())
    }

    /// Syncs the journal and the active segment in `PageCache` mode, in which a flush of the journal does not sync. In
    /// the other modes it does nothing.
    pub(super) fn sync_page_cache(&self) -> Result<(), Error> {
        let Some(log) = self.core.journal.get() else { return Ok(()) };
        if log.journal.is_synced {
            return Ok(());
        }
        log.journal.sync().inspect_err(|error| self.core.poison_and_stop_syncs(error))?;
        self.core.sync_active(&self.core.lock_syncs())
    }

    /// Tells the journal that the list of segments has changed, before any file of the old list is deleted.
    pub(super) fn journal_segments(&self) -> Result<(), Error> {
        let Some(journal) = self.core.journal.get() else { return Ok(()) };
        let (first, sealed_bytes) = self.sealed_segments();
        let active = self.core.view.load().segments.last().map_or(first, |active| active.base_offset());
        journal
            .set_segments(first, sealed_bytes, active)
            .inspect_err(|error| self.core.poison_and_stop_syncs(error))
    }

    /// The base offset of the first segment, and the size of all but the last.
    fn sealed_segments(&self) -> (Offset, u64) {
        let segments = &self.core.view.load().segments;
        let first = segments.first().map_or(Offset(0), |first| first.base_offset());
        (first, segments.iter().rev().skip(1).map(|segment| segment.size()).sum())
    }
}

impl Core {
    /// Makes all appends durable, by a sync of the journal. The segment is synced only for appends that bypassed the
    /// journal.
    pub(super) fn sync_journaled(&self, syncing: &Syncing<'_>, journal: &Journal) -> Result<(), Error> {
        // Read the end first, because the flush may not cover an append that arrives later.
        let end = self.log_end_offset();
        self.sync_bypassed(syncing)?;
        journal.flush().inspect_err(|error| self.poison_and_stop_syncs(error))?;
        self.set_durable(end);
        Ok(())
    }

    fn sync_bypassed(&self, syncing: &Syncing<'_>) -> Result<(), Error> {
        self.journal.get().map_or(Ok(()), |journal| journal.sync_bypassed(|| self.sync_active(syncing)))
    }

    /// Syncs the active segment. The other segments were synced when they were rolled.
    fn sync_active(&self, _: &Syncing<'_>) -> Result<(), Error> {
        self.check_can_sync()?;
        let view = self.view.load_full();
        let Some(active) = view.segments.last().filter(|active| !active.is_synced()) else { return Ok(()) };
        self.syncs.fetch_add(1, Ordering::Relaxed);
        active.sync_written().inspect_err(|error| self.fail_unless_transient(error))
    }
}

impl SyncedLog for Core {
    fn start_writeback(&self) {
        self.view.load_full().segments.last().into_iter().for_each(|active| active.start_writeback());
    }

    fn sync_segments(&self) -> Result<(), Error> {
        // A log that was deleted has dropped its owner, and a failure to sync it does not matter.
        let synced = self.sync_active(&self.lock_syncs()).or_else(|error| match *self.owner.lock() {
            Some(_) => Err(error),
            None => Ok(()),
        });
        self.notify();
        synced
    }
}
