//! Appending to a log, as its leader and as a follower.
//!
//! An append has three steps, all under the log's writer lock:
//!
//! 1. It validates the batches, and checks them against the state of their producers. The result is an *analysis*: the
//!    changes to the producer state, not yet applied. The size, offsets and timestamp of each batch are collected in
//!    `writer.batch_facts`.
//! 2. It rolls the active segment if needed, stores any new leader epoch, and writes the batches.
//! 3. It applies the analysis, and publishes the new log end offset to readers.
//!
//! The caller gets a [ticket](crate::durability::Ticket) for the batches.

use std::io::ErrorKind;
use std::ops::Deref;

use super::append_error::AppendError;
use super::epochs::NegativeEpoch;
use super::log::{Failure, Log};
use super::producer_state::append::DuplicateBatch;
use super::producer_state::rules::ProducerAppendOrigin;
use super::producer_state::transactions::CompletedTransaction;
use super::producer_state::{BatchKinds, ProducerStateManager, VerificationGuard};
use super::segment::index::live::IndexRefusal;
use super::segment::writer::{BatchFacts, Incoming, SegmentAppendError};
use super::validate::follower::{FollowerAppend, scanned_frames};
use super::validate::leader::LeaderAppend;
use super::validate::{AppendOrigin, AppendRejection, InvalidBatch};
use super::writer::{Bypass, Writer};
use crate::format::batch::cursor::Frame;
use crate::format::batch::{BatchBuilder, BatchFrame, HEADER_LEN};
use crate::format::error::Error;
use crate::format::transaction_log::{
    TRANSACTION_STATE_TOPIC, TransactionMetadata, ValueVersion, encode_key,
};
use crate::format::types::{NO_TIMESTAMP, Offset};
use crate::runtime::durability::Ticket;

/// The verification guard of a batch that needs none.
pub(super) const NO_GUARD: Option<VerificationGuard> = None;
/// The transaction version of a batch that comes without one.
pub(super) const DEFAULT_TRANSACTION_VERSION: i16 = 0;

/// An append by the leader.
#[derive(Clone, Copy, Debug)]
pub struct LeaderRequest {
    /// The origin of the append.
    pub origin: AppendOrigin,
    /// The leader's epoch, from 0.
    pub leader_epoch: i32,
    /// The current Unix time in ms.
    pub now_ms: i64,
    /// The guard from [`start_verification`](Log::start_verification), for a client's transactional batch.
    pub verification_guard: Option<VerificationGuard>,
    /// The transaction version of a marker's producer: 0, 1 or 2.
    pub transaction_version: i16,
}

impl LeaderRequest {
    /// A client request without transaction verification.
    pub const fn new(leader_epoch: i32, now_ms: i64) -> Self {
        let origin = AppendOrigin::Client;
        let transaction_version = DEFAULT_TRANSACTION_VERSION;
        Self { origin, leader_epoch, now_ms, verification_guard: None, transaction_version }
    }
}

/// The details of an append (Kafka's LogAppendInfo).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendInfo {
    /// Offset of the first record.
    pub first_offset: Offset,
    /// Offset of the last record.
    pub last_offset: Offset,
    /// Largest timestamp of the records, −1 = none.
    pub max_timestamp: i64,
    /// The append time if the topic uses LogAppendTime. For a duplicate, the original timestamp.
    pub append_time_ms: Option<i64>,
    /// The log start offset.
    pub log_start_offset: Offset,
    /// Bytes that were written.
    pub bytes: usize,
    /// Whether the batch is a retry. Nothing was written, and the offsets and timestamp are those of the original.
    pub is_duplicate: bool,
}

/// The result of an append, with a ticket that completes when the append is as durable as the log's
/// [durability](Log::durability) promises. For a duplicate, the ticket tracks the original batch.
#[derive(Debug)]
pub struct Appended {
    /// The details of the append.
    pub info: AppendInfo,
    /// Completes when the append is durable.
    pub ticket: Ticket,
}

impl Deref for Appended {
    type Target = AppendInfo;

    fn deref(&self) -> &AppendInfo {
        &self.info
    }
}

/// A record written by a coordinator. A record without a value is a tombstone.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorRecord<'a> {
    /// Create time, Unix time in ms, −1 = none.
    pub timestamp_ms: i64,
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: Option<&'a [u8]>,
}

impl Log {
    /// Builds a batch and appends it, as [`append_as_leader`](Self::append_as_leader) does a client's. The log assigns
    /// the offsets, so the builder's base offset should be 0. Without replicas, the leader epoch can stay 0.
    ///
    /// A record whose timestamp is 0, the default, gets `now_ms`. A producer's sequence numbers count its records, from 0
    /// in each of its epochs.
    ///
    /// # Errors
    /// [`AppendError`]
    pub fn append_batch(
        &self,
        batch: &BatchBuilder,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Appended, AppendError> {
        let appended =
            self.append_as_leader(&mut batch.build_at(now_ms)?, &LeaderRequest::new(leader_epoch, now_ms))?;
        Ok(appended.expect("a builder makes a whole batch"))
    }

    /// Appends the state of a transactional id to a partition of `__transaction_state`, as a coordinator does. Always use
    /// the [same partition](crate::transaction_log::partition_for) for an id. The record has the oldest version that can hold the state.
    ///
    /// # Errors
    /// [`AppendError`]
    pub fn append_state(
        &self,
        id: impl AsRef<[u8]>,
        state: &TransactionMetadata,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Appended, AppendError> {
        self.refuse_in_store("Log::append_state", "the requests of its Broker")?;
        let mut key = Vec::new();
        encode_key(id.as_ref(), &mut key)?;
        let mut value = Vec::new();
        state.encode(ValueVersion::V0, &mut value).or_else(|_| state.encode(ValueVersion::V1, &mut value))?;

        let record = CoordinatorRecord { timestamp_ms: now_ms, key: &key, value: Some(&value) };
        Ok(self.append_as_coordinator([record], leader_epoch, now_ms)?.expect("there is a record"))
    }

    /// Appends one batch as the leader. Validates it and assigns offsets, the leader epoch and any log append time in
    /// place, or recompresses it if the topic uses another codec. Returns `None` if `buffer` holds no complete batch.
    ///
    /// Unlike in Kafka, a rejected batch has no side effects: it rolls no segment and starts no leader epoch. After any
    /// error, `buffer` is as it was, so it can be appended again.
    ///
    /// Cost in the usual case: the checks, one write, no allocation.
    ///
    /// # Errors
    /// [`AppendError`], also for the log of a [`Store`](crate::Store).
    pub fn append_as_leader(
        &self,
        buffer: &mut [u8],
        request: &LeaderRequest,
    ) -> Result<Option<Appended>, AppendError> {
        self.refuse_in_store("Log::append_as_leader", "Broker::produce, Partition::append or Topic::append")?;
        self.append_as_leader_unguarded(buffer, request)
    }

    /// Like [`append_as_leader`](Self::append_as_leader), also on a store's log.
    pub(crate) fn append_as_leader_unguarded(
        &self,
        buffer: &mut [u8],
        request: &LeaderRequest,
    ) -> Result<Option<Appended>, AppendError> {
        // Validation changes only the header. With the base offset that it assigns, a retry would be rejected.
        let original = buffer.first_chunk::<HEADER_LEN>().copied();
        let appended = self.validate_and_append(buffer, request);
        if let (Err(_), Some(original)) = (&appended, &original) {
            buffer[..HEADER_LEN].copy_from_slice(original);
        }
        appended
    }

    #[inline(always)]
    fn validate_and_append(
        &self,
        buffer: &mut [u8],
        request: &LeaderRequest,
    ) -> Result<Option<Appended>, AppendError> {
        let LeaderRequest { origin, leader_epoch, now_ms, .. } = *request;
        self.append(|writer| {
            self.check_epoch(leader_epoch)?;
            let first_offset = self.log_end_offset();
            let Writer { validator, config, .. } = &mut *writer;
            let append = LeaderAppend { config, origin, first_offset, leader_epoch, now_ms };
            let Some(batch) = validator.validate(buffer, &append)? else { return Ok(None) };
            let bytes = batch.bytes(buffer);
            let frame =
                BatchFrame::new(bytes).map_err(|fault| AppendRejection::Frame { position: 0, fault })?;

            // Check the batch against its producer's state. A retry gets the answer of the original.
            let origin = match origin {
                AppendOrigin::Client => ProducerAppendOrigin::Client,
                AppendOrigin::Coordinator => ProducerAppendOrigin::Coordinator,
            };
            // The producer may still be only in the recovery checkpoint's file. If so, load it.
            writer.producers.read_idle(frame.producer_id())?;
            let mut analysis = writer.producers.begin_analysis(origin);
            let duplicate = writer.producers.analyze_batch(
                &mut analysis,
                &frame,
                request.verification_guard,
                request.transaction_version,
            )?;
            if let Some(DuplicateBatch { first_offset, last_offset, timestamp }) = duplicate {
                return Ok(Some(AppendInfo {
                    first_offset,
                    last_offset,
                    max_timestamp: timestamp,
                    append_time_ms: Some(timestamp),
                    log_start_offset: self.log_start_offset(),
                    bytes: 0,
                    is_duplicate: true,
                }));
            }

            writer.batch_facts.clear();
            writer.batch_facts.push(BatchFacts::of(&frame));
            writer.set_append_epoch(leader_epoch);
            // A batch of tombstones can be large, but recovery expects all of the transaction log in the journal.
            let is_transaction_state = origin == ProducerAppendOrigin::Coordinator
                && self.topic_partition().topic == TRANSACTION_STATE_TOPIC;
            let bypass = if is_transaction_state { Bypass::Never } else { Bypass::IfLarge };
            self.write(writer, bytes, bypass, now_ms, |producers, log_end| {
                producers.apply_analysis(analysis, log_end)
            })?;
            Ok(Some(AppendInfo {
                first_offset: batch.first_offset,
                last_offset: batch.last_offset,
                max_timestamp: batch.max_timestamp,
                append_time_ms: batch.append_time_ms,
                log_start_offset: self.log_start_offset(),
                bytes: bytes.len(),
                is_duplicate: false,
            }))
        })
    }

    /// Appends each record as its own batch, as a coordinator does, in a single write. Returns `None` if there are no
    /// records.
    ///
    /// Cost: the encoding and one write; no allocation once the log's buffers have grown.
    ///
    /// # Errors
    /// [`AppendError`]; then none of the records was appended, unless the storage failed between two segments.
    #[doc(hidden)]
    pub fn append_as_coordinator<'r>(
        &self,
        records: impl IntoIterator<Item = CoordinatorRecord<'r>>,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<Appended>, AppendError> {
        self.append(|writer| self.write_records(writer, records, leader_epoch, now_ms))
    }

    /// The part of `append_as_coordinator` that runs under the writer lock.
    pub(super) fn write_records<'r>(
        &self,
        writer: &mut Writer,
        records: impl IntoIterator<Item = CoordinatorRecord<'r>>,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<AppendInfo>, AppendError> {
        self.check_epoch(leader_epoch)?;
        let first_offset = self.log_end_offset();
        // Take the buffer out of the writer, because `write` borrows both. An early return does not put it back, which
        // only costs a new allocation.
        let mut batches = std::mem::replace(
            &mut writer.batches,
            crate::format::batch::coordinator::CoordinatorBatches::new(first_offset, leader_epoch),
        );
        batches.restart(first_offset, leader_epoch);
        writer.batch_facts.clear();

        let mut max_timestamp = NO_TIMESTAMP;
        for record in records {
            if record.timestamp_ms < NO_TIMESTAMP {
                let invalid = InvalidBatch::Field { field: "baseTimestamp", value: record.timestamp_ms };
                return Err(AppendRejection::from(invalid).into());
            }
            let base_offset = batches.next_offset();
            let size = batches.push(record.timestamp_ms, record.key, record.value)?.len();
            if size > writer.config.max_message_bytes as usize {
                let most = writer.config.max_message_bytes;
                return Err(AppendRejection::BatchTooLarge { size, most }.into());
            }
            max_timestamp = max_timestamp.max(record.timestamp_ms);
            writer.batch_facts.push(BatchFacts {
                size: size as u32,
                base_offset,
                last_offset: base_offset,
                max_timestamp: record.timestamp_ms,
            });
        }

        writer.set_append_epoch(leader_epoch);
        let bytes = batches.bytes();
        if bytes.is_empty() {
            writer.batches = batches;
            return Ok(None);
        }
        if bytes.len() > writer.config.segment_bytes as usize {
            let most = writer.config.segment_bytes;
            return Err(AppendRejection::AppendTooLarge { size: bytes.len(), most }.into());
        }

        let analysis = writer.producers.begin_analysis(ProducerAppendOrigin::Coordinator);
        self.write(writer, bytes, Bypass::Never, now_ms, |producers, log_end| {
            producers.apply_analysis(analysis, log_end)
        })?;
        let info = AppendInfo {
            first_offset,
            last_offset: Offset(batches.next_offset().0 - 1),
            max_timestamp,
            append_time_ms: None,
            log_start_offset: self.log_start_offset(),
            bytes: bytes.len(),
            is_duplicate: false,
        };
        writer.batches = batches;
        Ok(Some(info))
    }

    /// Appends the leader's batches unchanged. Returns `None` if there is no complete batch at or below
    /// `leader_epoch`. If the log is empty and its start offset is inside the first batch, the log restarts at that
    /// batch.
    ///
    /// # Errors
    /// [`AppendError`]
    pub fn append_as_follower(
        &self,
        bytes: &[u8],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<Appended>, AppendError> {
        self.refuse_in_store(
            "Log::append_as_follower",
            "Partition::append_as_follower in a replicated store",
        )?;
        self.allow_replicas()?;
        let bytes_max = None;
        self.append_as_follower_unguarded(bytes_max, bytes, leader_epoch, now_ms)
    }

    /// Like [`append_as_follower`](Self::append_as_follower), also on a store's log. `bytes_max` limits the append's
    /// size, and defaults to `segment.bytes`.
    pub(crate) fn append_as_follower_unguarded(
        &self,
        bytes_max: Option<u32>,
        bytes: &[u8],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<Appended>, AppendError> {
        let append =
            |writer: &mut Writer| self.append_verbatim(writer, bytes_max, bytes, leader_epoch, now_ms);
        // The first batch's base offset, if the append failed only because an empty log starts inside that batch.
        let restart_offset = |error: &AppendError| match error {
            AppendError::Rejected(rejection) => rejection.restart_offset(self.log_start_offset()),
            _ => None,
        };
        let first_try = self.append(append);
        let needs_restart = first_try.as_ref().is_err_and(|error| restart_offset(error).is_some());
        if !needs_restart {
            return first_try;
        }

        // The log must restart at the first batch. That needs the `segment_files` lock, which must be taken before the
        // writer lock. The log may change while neither lock is held, so try the append again before restarting.
        let appended = self.change_segments(|writer| {
            let mut result = append(writer);
            if let Some(offset) = result.as_ref().err().and_then(restart_offset) {
                self.restart_at(writer, offset, offset, now_ms)?;
                result = append(writer);
            }
            result.map(|info| self.with_ticket(info))
        })?;
        self.finish_append(appended)
    }

    /// Runs an append, and syncs it in `EachAppend` mode.
    pub(super) fn append(
        &self,
        append: impl FnOnce(&mut Writer) -> Result<Option<AppendInfo>, AppendError>,
    ) -> Result<Option<Appended>, AppendError> {
        let try_append = |writer: &mut Writer| (!writer.refuses_appends).then(|| append(writer)).transpose();
        let appended =
            self.change(|writer| try_append(writer).map(|tried| tried.map(|info| self.with_ticket(info))))?;
        // This error arises outside the change, so it does not poison the log.
        let no_space = || Error::io("append to", self.directory())(ErrorKind::StorageFull.into());
        self.finish_append(appended.ok_or_else(no_space)?)
    }

    /// Adds the ticket to the result of an append. The caller must still hold the writer lock, so that no truncation
    /// comes between the append and its ticket. A duplicate's ticket covers the original batch.
    fn with_ticket(&self, info: Option<AppendInfo>) -> Option<Appended> {
        info.map(|info| Appended { info, ticket: self.core.ticket(info.last_offset.next(), info.bytes) })
    }

    fn finish_append(&self, appended: Option<Appended>) -> Result<Option<Appended>, AppendError> {
        if let Some(appended) = &appended {
            self.sync_each_append(&appended.ticket)?;
        }
        Ok(appended)
    }

    /// Syncs an append in `EachAppend` mode.
    ///
    /// # Errors
    /// [`AppendError::Log`] if that fails; [`AppendError::NotDurable`] if the log was truncated since.
    pub(crate) fn sync_each_append(&self, ticket: &Ticket) -> Result<(), AppendError> {
        if self.core.syncs_each_append() {
            // After an error the caller treats the append as failed, so no later sync may make the append durable.
            // A deletion has seen to that already, and is no failure.
            let synced = self.core.sync_to(ticket.offset()).inspect_err(|error| {
                if !matches!(error, Error::Closed { .. }) {
                    self.core.poison_and_stop_syncs(error);
                }
            });
            self.core.notify();
            synced?;
            // A concurrent truncation may have removed the append, and the log may have grown again. The sync then
            // covered other records at these offsets, which only the ticket shows.
            if let Some(Err(not_durable)) = ticket.status() {
                return Err(not_durable.into());
            }
        }
        Ok(())
    }

    /// Starts a leader epoch at the log end offset, and returns whether it is new (`assignEpochStartOffset`).
    ///
    /// # Errors
    /// [`AppendError::LeaderEpoch`]; [`AppendError::Log`]
    pub fn assign_leader_epoch(&self, epoch: i32) -> Result<bool, AppendError> {
        self.refuse_in_store("Log::assign_leader_epoch", "Partition::become_leader in a replicated store")?;
        self.change(|writer| {
            self.sync_inherited(writer)?;
            let epochs_before = writer.epochs.clone();
            let is_new = writer.epochs.assign(epoch, self.log_end_offset())?;
            if is_new || writer.are_epochs_dirty {
                // After an error, the caller may go on in its old epoch. That append would replace the old epoch's entry if
                // a newer one followed it.
                self.store_epochs(writer).inspect_err(|_| writer.epochs = epochs_before)?;
            }
            Ok(is_new)
        })
    }

    /// Defers the writes of `leader-epoch-checkpoint`, which saves two syncs in the first append of each leader epoch.
    /// The next flush or [`write_deferred_epochs`](Self::write_deferred_epochs) writes the file instead. Until then,
    /// recovery rebuilds the new epochs from their batches.
    pub(crate) fn defer_epochs(&self) {
        self.lock().defers_epochs = true;
    }

    /// Brings `leader-epoch-checkpoint` up to date, unless the log is closed or poisoned. Appends can run concurrently.
    pub(crate) fn write_deferred_epochs(&self) -> Result<(), Error> {
        if self.core.deferred_epochs.lock().is_none() {
            return Ok(());
        }
        let writer = self.lock();
        if self.check_writable(&writer).is_err() {
            return Ok(());
        }
        let syncing = self.core.lock_syncs();
        drop(writer);
        self.core.write_deferred_epochs(&syncing)
    }

    /// The part of a follower's append that runs under the writer lock.
    fn append_verbatim(
        &self,
        writer: &mut Writer,
        bytes_max: Option<u32>,
        bytes: &[u8],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<Option<AppendInfo>, AppendError> {
        let log_end_offset = self.log_end_offset();
        let Writer { config, epoch_batches, batch_facts, producers, .. } = &mut *writer;
        let bytes_max = bytes_max.unwrap_or(config.segment_bytes);

        // One pass checks the batches, and collects all that the later steps need from their headers.
        batch_facts.clear();
        epoch_batches.clear();
        let mut kinds = BatchKinds::default();
        let mut max_timestamp = NO_TIMESTAMP;
        let follower = FollowerAppend { config, log_end_offset, leader_epoch };
        let scan = follower.scan_up_to(bytes_max, bytes, |batch, frame| {
            batch_facts.push(batch.facts());
            max_timestamp = max_timestamp.max(batch.max_timestamp);
            // Only a batch whose epoch differs from the previous batch's can start an epoch.
            if epoch_batches.last().is_none_or(|previous| previous.leader_epoch != batch.leader_epoch) {
                epoch_batches.push(*batch);
            }
            if let Frame::Batch(frame) = frame {
                kinds.add(frame);
            }
        })?;
        let bytes = &bytes[..scan.valid_bytes];
        let (Some(&first), Some(&last)) = (batch_facts.first(), batch_facts.last()) else { return Ok(None) };

        // Check all batches before any is written, so that a rejection leaves the log unchanged.
        for epoch in epoch_batches.iter().filter_map(|batch| batch.leader_epoch) {
            self.check_epoch(epoch)?;
        }
        let frames = scanned_frames(bytes);
        if producers.has_unread() {
            frames.clone().try_for_each(|frame| producers.read_idle(frame.producer_id()))?;
        }
        producers.check_replicated(kinds, frames.clone())?;

        self.write(writer, bytes, Bypass::IfLarge, now_ms, |producers, log_end| {
            producers.apply_replicated(frames, log_end)
        })?;
        Ok(Some(AppendInfo {
            first_offset: first.base_offset,
            last_offset: last.last_offset,
            max_timestamp,
            append_time_ms: None,
            log_start_offset: self.log_start_offset(),
            bytes: bytes.len(),
            is_duplicate: false,
        }))
    }

    /// Rejects a negative epoch before anything is changed.
    pub(super) fn check_epoch(&self, epoch: i32) -> Result<(), NegativeEpoch> {
        let start_offset = self.log_end_offset();
        if epoch < 0 { Err(NegativeEpoch { epoch, start_offset }) } else { Ok(()) }
    }

    /// Writes validated batches. `writer.batch_facts` must describe all of them, and `writer.epoch_batches` those that
    /// may start a leader epoch. `bypass` says whether a large append may skip a store's journal. `apply` updates the
    /// producer state after the write, and returns the transactions that the batches have ended.
    pub(super) fn write(
        &self,
        writer: &mut Writer,
        bytes: &[u8],
        bypass: Bypass,
        now_ms: i64,
        apply: impl FnOnce(&mut ProducerStateManager, Offset) -> Vec<CompletedTransaction>,
    ) -> Result<(), AppendError> {
        self.write_batches_or_markers(writer, bytes, None, bypass, now_ms, apply)
    }

    /// Like [`write`](Self::write), but if `marker_size` is given, `bytes` is a [marker group](super::markers) whose
    /// markers each have that size. `writer.batch_facts` then has a single entry that covers them all.
    pub(super) fn write_batches_or_markers(
        &self,
        writer: &mut Writer,
        bytes: &[u8],
        marker_size: Option<u32>,
        bypass: Bypass,
        now_ms: i64,
        apply: impl FnOnce(&mut ProducerStateManager, Offset) -> Vec<CompletedTransaction>,
    ) -> Result<(), AppendError> {
        let (Some(first), Some(last)) =
            (writer.batch_facts.first().copied(), writer.batch_facts.last().copied())
        else {
            return Ok(());
        };
        self.sync_inherited(writer)?;

        let incoming = Incoming {
            bytes: bytes.len() as u64,
            max_timestamp: writer
                .batch_facts
                .iter()
                .map(|batch| batch.max_timestamp)
                .max()
                .unwrap_or(NO_TIMESTAMP),
            last_offset: last.last_offset,
        };
        if writer.active().should_roll(&incoming, now_ms)?.is_some() {
            self.roll_for(writer, first.base_offset..=last.last_offset, now_ms)?;
        }
        if self.core.is_in_synced_mode()
            && self.core.storage.is_sync_required()
            && !self.has_journal()
            && self.durable_offset() == self.log_end_offset()
        {
            // Everything else is durable, so this append starts a sync, which has to open the directory. Fail now,
            // before anything is written, if no descriptor is free for that. A journal's sync opens nothing.
            self.core.check_descriptors(1)?;
        }

        self.assign_append_epochs(writer)?;

        let Some(active) = &mut writer.active else { return Ok(()) };
        if let Some(size) = marker_size {
            // Give each marker that gets an index entry its own entry in `batch_facts`.
            active.split_marker_group(&mut writer.batch_facts, size);
        }
        writer.savepoints.before_append(&writer.producers, bytes.len());
        match self.append_to(active, bytes, &writer.batch_facts, bypass, writer.coalesces) {
            Ok(()) => Ok(self.publish_append(writer, last.last_offset.next(), apply)?),
            // Nothing was written. Spread the batches over as many segments as their index entries need.
            Err(
                SegmentAppendError::Index(IndexRefusal::Full { .. }) | SegmentAppendError::OffsetOverflow(_),
            ) if writer.batch_facts.len() > 1 => {
                if let Some(size) = marker_size {
                    // Here every marker needs its own entry in `batch_facts`.
                    let marker_at =
                        |offset| BatchFacts { size, base_offset: offset, last_offset: offset, ..first };
                    let offsets = (first.base_offset.0..=last.last_offset.0).map(Offset);
                    writer.batch_facts = offsets.map(marker_at).collect();
                }
                // A transient error, such as a lack of descriptors, normally does not poison the log, because nothing
                // has changed. Here it must poison the log if part of the append is already written.
                self.write_one_by_one(writer, bytes, now_ms).inspect_err(|error| {
                    if let Some(error) = error.of_storage()
                        && error.is_transient()
                        && self.log_end_offset() > first.base_offset
                    {
                        self.core.poison(error);
                    }
                })
            }
            Err(fault) => Err(self.append_fault(fault).into()),
        }
    }

    /// Records the leader epochs that the batches in `writer.epoch_batches` start. A new epoch is written to its file
    /// before its first batch, unless that write may be deferred because recovery can rebuild the entry.
    #[inline(always)]
    fn assign_append_epochs(&self, writer: &mut Writer) -> Result<(), AppendError> {
        let mut is_file_stale = writer.are_epochs_dirty;
        let may_defer = writer.may_defer_epochs();
        for batch in &writer.epoch_batches {
            let has_changed = match batch.leader_epoch {
                Some(epoch) => writer.epochs.assign(epoch, batch.base_offset)?,
                // Message formats 0 and 1 have no leader epochs.
                None => writer.epochs.clear(),
            };
            is_file_stale |= has_changed;
        }
        if !is_file_stale {
            return Ok(());
        }

        if may_defer {
            *writer.deferred_epochs.lock() = Some(writer.epochs.clone());
            // Recovery trusts a journal over the file. This entry precedes the batch there, and so is durable with it.
            self.queue_epochs(writer);
            return Ok(());
        }
        let written = self.store_epochs(writer);
        if written.is_err() {
            // The batches will not be written, so drop the epochs that start after the log end offset.
            writer.epochs.truncate_from_end(self.log_end_offset().next());
        }
        Ok(written?)
    }

    /// Applies written batches to the producer state and makes them visible to readers.
    fn publish_append(
        &self,
        writer: &mut Writer,
        log_end: Offset,
        apply: impl FnOnce(&mut ProducerStateManager, Offset) -> Vec<CompletedTransaction>,
    ) -> Result<(), Error> {
        debug_assert!(log_end >= self.log_end_offset(), "an append lowers the log end offset to {log_end}");
        let completed = apply(&mut writer.producers, log_end);
        debug_assert_eq!(writer.producers.map_end_offset(), log_end, "the producer state lacks an append");

        // Add the aborted transactions to the active segment's transaction index.
        let aborted: Vec<_> = completed.iter().filter_map(CompletedTransaction::aborted).collect();
        let indexed = if aborted.is_empty() {
            Ok(())
        } else {
            writer.active().segment().transactions_count().and_then(|count| {
                let appended = writer.active().append_aborted(&aborted);
                // The first entry creates the index file.
                if count == 0 {
                    self.core.storage.require_sync();
                }
                appended
            })
        };
        match indexed {
            Ok(()) => writer.producers.complete_all(&completed),
            Err(_) => writer.producers.leave_undecided(&completed),
        }

        // If the index write failed, the marker is still in the log, but readers see its transaction as undecided
        // until recovery rebuilds the index.
        self.change_offsets(writer, |offsets| offsets.log_end_offset = log_end);
        indexed
    }

    /// Writes the batches separately, rolling where needed. It publishes each batch before writing the next, because an
    /// aborted transaction belongs in the index of the segment that has its marker. If a write fails, the earlier
    /// batches stay in the log.
    fn write_one_by_one(&self, writer: &mut Writer, bytes: &[u8], now_ms: i64) -> Result<(), AppendError> {
        let mut rest = bytes;
        let mut at = 0;
        while let Some(facts) = writer.batch_facts.get(at).copied() {
            let BatchFacts { size, base_offset, last_offset, max_timestamp } = facts;
            let incoming = Incoming { bytes: size.into(), max_timestamp, last_offset };
            if writer.active().should_roll(&incoming, now_ms)?.is_some() {
                self.roll_for(writer, base_offset..=last_offset, now_ms)?;
            }
            let (batch, after) = rest.split_at((size as usize).min(rest.len()));
            let coalesces = writer.coalesces;
            self.append_to(writer.active(), batch, &[facts], Bypass::Never, coalesces)
                .map_err(|fault| self.append_fault(fault))?;
            self.publish_append(writer, last_offset.next(), |producers, log_end| {
                producers.apply_replicated(scanned_frames(batch), log_end)
            })?;
            rest = after;
            at += 1;
        }
        Ok(())
    }

    fn append_fault(&self, fault: SegmentAppendError) -> Error {
        match fault {
            SegmentAppendError::Storage(error) => error,
            // Validated batches are rejected here only if the files have changed.
            other => Error::Index { path: self.directory(), reason: other.to_string() },
        }
    }
}
