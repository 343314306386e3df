//! A shard's state and request handlers.
//!
//! A shard starts with only the loaded map, and decodes each id at its first request. [`Shard::renew`] later adopts a
//! newer map, such as the standby's index, and evicts the idle ids.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;

use super::append_queue::{AppendQueue, IdChange};
use super::arrival::{Arrival, PinnedIds};
use super::catch_up::read_from;
use super::expired::BatchKey;
use super::ids::{DecodedId, IdStatus, TransactionalIds};
use super::prepared::PreparedTransactions;
use super::replies::{Replies, Reply};
use crate::coordinator::producer_ids::ProducerIds;
use crate::coordinator::services::Notify;
use crate::coordinator::state_machine::{
    AppendFailure, Completion, CoordinatorConfig, CoordinatorError, Expiry, InitProducerId,
    InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine,
    TransactionVersion, exhausted_epoch, is_valid_transition, known as require_known, transactional_id,
};
use crate::format::error::Error;
use crate::format::transaction_log::STRING_BYTES_MAX;
use crate::format::transaction_log::TransactionState::Dead;
use crate::format::types::{Offset, ProducerId};
use crate::log::Log;
use crate::replay::{ReplayedPartition, TransactionEntry, canonical};
use crate::runtime::durability::Ticket;
use crate::sys::machine::sync::{AtomicBool, AtomicUsize, Mutex, OnceLock, RecursiveRwLock};
use crate::sys::threshold::Threshold;

/// An id stays decoded for at least this long after a change.
const ACTIVE_MS: i64 = 1000;

/// Ids scanned per lock acquisition.
const SLOTS_PER_CHUNK: Threshold<usize> = Threshold::new(1024, &[1, 2]);

/// Background work yields to waiting requests by sleeping in steps of this length. The number of steps is bounded,
/// because requests may keep arriving.
const YIELD_STEP: Duration = Duration::from_micros(50);
const YIELD_STEPS_MAX: usize = 10;
/// How often a request tries the lock before it blocks: about 20 µs, which outlasts a chunk of background work.
const LOCK_SPINS: usize = 800;
/// Entries of the loaded map processed per lock acquisition.
pub(super) const ENTRIES_PER_CHUNK: Threshold<usize> = Threshold::new(256, &[1, 2]);
/// Expiring ids processed per lock acquisition. Each costs a search among the deleted ids.
pub(super) const DELETIONS_PER_CHUNK: usize = 32;

/// The epoch and settings under which a partition is served.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    /// The partition's leader epoch, which is the coordinator epoch in markers.
    pub epoch: i32,
    /// The cluster's transaction version.
    pub transaction_version: TransactionVersion,
    /// The coordinator's settings.
    pub config: CoordinatorConfig,
}

impl Leadership {
    /// Uses the latest transaction version and Kafka's defaults.
    pub fn new(epoch: i32) -> Self {
        let config = CoordinatorConfig::default();
        Self { epoch, transaction_version: TransactionVersion::V2, config }
    }
}

/// Serves the transactional ids that hash to one partition of `__transaction_state`.
///
/// ```text
/// request → pending → record queued → appended → acknowledged → response
///                                                 └ commit or abort: markers → final record
/// ```
///
/// Requests only queue records. Call [`append_waiting`](Self::append_waiting) after each request or group of requests
/// to write them. Once the high watermark passes a record, [`acknowledge`](Self::acknowledge) makes the change visible
/// and responds.
///
/// The value of an idle id stays in the log. Such an id needs at most 24 bytes of memory in a large map, and its first
/// request may wait for a read.
pub struct Shard {
    pub(super) log: Arc<Log>,
    pub(super) leadership: Leadership,
    /// The log end offset at the election. The loaded records can be lost until the high watermark reaches it, so no
    /// response or marker may depend on them before that.
    pub(super) elected_at: Offset,
    pub(super) elected_ms: i64,
    pub(super) producer_ids: Arc<dyn ProducerIds>,
    pinned_ids: Arc<PinnedIds>,
    pub(super) inner: Mutex<ShardState>,
    /// Held during appends, so that they are recorded in log order. It holds the queue that is being written.
    pub(super) appending: Mutex<AppendQueue>,
    /// Scans of the loaded map hold this for reading. A standby holds it for writing while it replaces the map.
    pub(crate) scanning: RecursiveRwLock<()>,
    /// Wakes the serving thread, if there is one.
    wake: OnceLock<Notify>,
    /// Whether unfinished transactions still have to be resumed.
    pub(super) needs_take_over: AtomicBool,
    /// The number of [`TakeOvers`](super::TakeOvers) that hold the markers back.
    pub(super) take_overs: AtomicUsize,
    /// The prepared transactions to complete, if a standby had found them before the election.
    pub(super) prepared: Mutex<Option<Arc<PreparedTransactions>>>,
    /// Whether open transactions are decoded only at the first timeout check. Nothing else needs them decoded.
    pub(super) defers_ongoing: AtomicBool,
    /// Whether a transaction may have begun, or been loaded, since the last check for timeouts.
    pub(super) needs_timeout_check: AtomicBool,
    /// The number of requests waiting for the lock.
    lock_waiters: AtomicUsize,
}

/// The part of a shard's state that is under its main lock.
pub(super) struct ShardState {
    pub(super) ids: TransactionalIds,
    /// The records that are not appended yet.
    pub(super) waiting: AppendQueue,
    /// The records that are appended but not acknowledged, in offset order.
    pub(super) appended: VecDeque<UnacknowledgedRecord>,
    /// The number of leading entries of `appended` whose requests timed out.
    pub(super) timed_out: usize,
    /// Clients may have observed any record below this offset.
    pub(super) acknowledged_to: Offset,
    /// The responses that wait until the high watermark reaches `Shard::elected_at`.
    pub(super) deferred: Vec<DeferredAnswer>,
    /// The transactions that wait for markers, by slot.
    pub(super) completions: HashMap<usize, Completion>,
    /// The slots of the transactions that `take_decided` has not returned yet.
    pub(super) decided: VecDeque<usize>,
    /// Whether the shard has stopped serving.
    pub(super) has_ended: bool,
}

/// A response that waits until the loaded records are replicated.
pub(super) struct DeferredAnswer {
    pub(super) reply: Reply,
    pub(super) answer: ProducerIdAndEpoch,
    pub(super) at_ms: i64,
}

/// A record that is not acknowledged yet.
pub(super) struct UnacknowledgedRecord {
    pub(super) offset: Offset,
    /// The base offset of the record's batch. It is needed because a truncation removes whole batches.
    pub(super) batch: Offset,
    pub(super) at_ms: i64,
    pub(super) record: AppendedRecord,
}

pub(super) enum AppendedRecord {
    Change(IdChange),
    /// The tombstone of a decoded id.
    Tombstone {
        slot: usize,
        expiry: Expiry,
    },
    /// A whole batch of tombstones for ids that are not decoded. Its offset is that of the last one.
    Tombstones(BatchKey),
}

/// A request that may append a record.
#[derive(Clone, Copy)]
pub(crate) enum Change<'a> {
    Init(&'a InitProducerIdRequest),
    Add { producer: ProducerIdAndEpoch, partitions: &'a PartitionSet, client: TransactionVersion },
    End { producer: ProducerIdAndEpoch, committed: bool, client: TransactionVersion },
}

/// What a request does if the shard does not know its id.
#[derive(Clone, Copy)]
enum IfIdUnknown<'a> {
    /// Fails with InvalidProducerIdMapping.
    Fail,
    /// Creates the id's state with this function, from a new producer id.
    Create(&'a dyn Fn(ProducerId) -> TransactionStateMachine),
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("log", self.log.topic_partition())
            .field("leadership", &self.leadership)
            .finish()
    }
}

impl Shard {
    /// Takes over a partition and resumes its unfinished transactions.
    ///
    /// `loaded` must be a load of `log`, and the log must have had only appends since. The appended records are read
    /// here. The log may be compacted afterwards: the loaded segments stay pinned, and use disk space until
    /// [`renew`](Self::renew).
    ///
    /// Cost: one read per open or prepared transaction and per appended record.
    ///
    /// # Errors
    /// [`Error::NotLoaded`]; [`Error::Changed`] if the log was truncated since; any read error.
    pub fn new(
        log: Arc<Log>,
        loaded: Arc<ReplayedPartition>,
        leadership: Leadership,
        producer_ids: Arc<dyn ProducerIds>,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let shard = Self::install(log, loaded, leadership, producer_ids, Arc::default(), now_ms)?;
        shard.take_over()?;
        Ok(shard)
    }

    /// Like `new`, but leaves unfinished transactions to [`take_over`](Self::take_over). All ids can be served before
    /// that.
    pub(crate) fn install(
        log: Arc<Log>,
        loaded: Arc<ReplayedPartition>,
        leadership: Leadership,
        producer_ids: Arc<dyn ProducerIds>,
        pinned_ids: Arc<PinnedIds>,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let (_, stats) = loaded.loaded()?;
        let loaded_to = stats.log_end_offset;
        let elected_at = log.log_end_offset();
        if elected_at < loaded_to {
            let reason = format!("it was loaded up to offset {loaded_to}, but now ends at {elected_at}");
            return Err(Error::Changed { path: log.directory(), position: log.size(), reason });
        }

        loaded.pin(log.view().segments())?;
        let mut ids = TransactionalIds::new(Arc::clone(&loaded), loaded_to);
        if loaded_to < elected_at {
            read_from(&log, loaded_to, |offset, id, metadata| match metadata {
                Some(metadata) => _ = ids.set(id, TransactionStateMachine::from(&metadata), offset),
                None => ids.remove(id, offset),
            })?;
        }

        let inner = ShardState {
            ids,
            waiting: AppendQueue::default(),
            appended: VecDeque::new(),
            timed_out: 0,
            acknowledged_to: elected_at,
            deferred: Vec::new(),
            completions: HashMap::new(),
            decided: VecDeque::new(),
            has_ended: false,
        };
        let shard = Self {
            log,
            leadership,
            elected_at,
            elected_ms: now_ms,
            producer_ids,
            pinned_ids,
            inner: Mutex::new(inner),
            appending: Mutex::default(),
            scanning: RecursiveRwLock::default(),
            wake: OnceLock::new(),
            needs_take_over: AtomicBool::new(true),
            take_overs: AtomicUsize::new(0),
            prepared: Mutex::default(),
            defers_ongoing: AtomicBool::new(false),
            needs_timeout_check: AtomicBool::new(elected_at > Offset(0)),
            lock_waiters: AtomicUsize::new(0),
        };

        // Resume the prepared transactions that are already decoded. `take_over` finds those of the loaded map.
        let mut inner = shard.inner.lock();
        for slot in inner.ids.slots() {
            shard.resume(&mut inner, slot, now_ms);
        }
        drop(inner);
        Ok(shard)
    }

    /// Decodes an id of the loaded map.
    pub(super) fn load(&self, inner: &mut ShardState, entry: &TransactionEntry) -> Result<usize, Error> {
        let slot = inner.ids.load(entry)?;
        // If the id's tombstone is in flight, the id must be pending until that batch of tombstones is acknowledged.
        if let Some(batch) = inner.ids.expired.find(entry.offset())
            && let Some(decoded) = inner.ids.get_mut(slot)
        {
            // At this time, `expire` marks the id as pending whatever its age.
            let end_of_time_ms = i64::MAX;
            let expiry = decoded.transaction.expire(&self.leadership.config, end_of_time_ms);
            if let Some(expiry) = expiry {
                inner.ids.expired.attach(batch, slot, expiry);
            }
        }
        self.resume(inner, slot, self.elected_ms);
        Ok(slot)
    }

    /// Starts completing a prepared transaction that was loaded, or whose final record was rejected. For any other id,
    /// it does nothing.
    pub(super) fn resume(&self, inner: &mut ShardState, slot: usize, now_ms: i64) {
        let Some(decoded) = inner.ids.get_mut(slot) else { return };
        if let Ok(completion) = decoded.transaction.begin_completion(now_ms) {
            self.begin_completion(inner, slot, completion, now_ms);
            self.notify();
        }
    }

    /// Whether the records that were loaded at the election are replicated, so that a failover cannot lose them.
    pub(super) fn is_load_replicated(&self) -> bool {
        self.log.high_watermark() >= self.elected_at
    }

    /// Yields the slots of the decoded ids in chunks, each with the lock held, until the shard resigns.
    pub(super) fn chunks(&self) -> impl Iterator<Item = (MutexGuard<'_, ShardState>, Range<usize>)> {
        (0..).step_by(SLOTS_PER_CHUNK.get()).map_while(|start| {
            self.yield_to_requests();
            let inner = self.inner.lock();
            let slots = start..inner.ids.slots().end.min(start + SLOTS_PER_CHUNK.get());
            (!inner.has_ended && !slots.is_empty()).then_some((inner, slots))
        })
    }

    /// Takes the lock for a request. Background work sees that the request is waiting, and yields to it.
    fn lock_for_request(&self) -> MutexGuard<'_, ShardState> {
        self.inner.try_lock().unwrap_or_else(|| {
            self.lock_waiters.fetch_add(1, Ordering::Relaxed);
            let inner = (0..LOCK_SPINS).find_map(|_| {
                std::hint::spin_loop();
                self.inner.try_lock()
            });
            let inner = inner.unwrap_or_else(|| self.inner.lock());
            self.lock_waiters.fetch_sub(1, Ordering::Relaxed);
            inner
        })
    }

    /// Lets waiting requests run. Without this, a scan would retake the lock before they wake up.
    ///
    /// It sleeps instead of yielding the CPU or waiting to be woken. Both alternatives could let this thread take the
    /// request's core for a whole time slice.
    pub(super) fn yield_to_requests(&self) {
        for _ in 0..YIELD_STEPS_MAX {
            if self.lock_waiters.load(Ordering::Relaxed) == 0 {
                return;
            }
            std::thread::sleep(YIELD_STEP);
        }
    }

    /// The number of the partition.
    pub fn partition(&self) -> i32 {
        self.log.topic_partition().partition
    }

    /// The log of the partition.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns the epoch and settings.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Whether the shard has [resigned](Self::resign).
    pub fn has_resigned(&self) -> bool {
        self.inner.lock().has_ended
    }

    /// Registers the notification for queued work.
    pub(crate) fn set_wake(&self, wake: Notify) {
        let _ = self.wake.set(wake);
    }

    pub(super) fn notify(&self) {
        if let Some(wake) = self.wake.get() {
            wake();
        }
    }

    pub(super) fn notify_when_done(&self, ticket: Ticket) {
        if let Some(wake) = self.wake.get().cloned() {
            ticket.on_done(move |_| wake());
        }
    }

    // ---- requests ----

    /// Handles InitProducerId. An id that is too long for a record key gets InvalidRequest.
    pub fn init_producer_id(&self, id: &[u8], request: &InitProducerIdRequest, now_ms: i64, reply: Reply) {
        self.change(id, Change::Init(request), None, now_ms, reply);
    }

    /// Handles AddPartitionsToTxn, or AddOffsetsToTxn with a partition of the offsets topic.
    pub fn add_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        client: TransactionVersion,
        now_ms: i64,
        reply: Reply,
    ) {
        self.change(id, Change::Add { producer, partitions, client }, None, now_ms, reply);
    }

    /// Handles EndTxn. Success means that the decision is final; markers are written later.
    pub fn end_transaction(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        committed: bool,
        client: TransactionVersion,
        now_ms: i64,
        reply: Reply,
    ) {
        self.change(id, Change::End { producer, committed, client }, None, now_ms, reply);
    }

    /// Handles one of the three requests above. One that is [outdated](Self::is_outdated) gets ConcurrentTransactions.
    pub(crate) fn change(
        &self,
        id: &[u8],
        change: Change<'_>,
        arrival: Option<&Arrival>,
        now_ms: i64,
        reply: Reply,
    ) {
        match change {
            Change::Init(request) => {
                let Leadership { config, transaction_version: server, .. } = &self.leadership;
                let request = match InitProducerId::new(id, request, config) {
                    Ok(request) => request,
                    Err(error) => return reply(Err(error)),
                };
                let create = |fresh| TransactionStateMachine::new(fresh, &request, now_ms);
                self.request(
                    id,
                    IfIdUnknown::Create(&create),
                    arrival,
                    now_ms,
                    reply,
                    |transaction, fresh| transaction.init_producer_id(&request, *server, fresh, now_ms),
                );
            }
            Change::Add { producer, partitions, client } => {
                self.request(id, IfIdUnknown::Fail, arrival, now_ms, reply, |transaction, _| {
                    transaction.add_partitions(producer, partitions, client, now_ms)
                });
            }
            Change::End { producer, committed, client } => {
                self.request(id, IfIdUnknown::Fail, arrival, now_ms, reply, |transaction, fresh| {
                    transaction.end(producer, committed, client, fresh, now_ms)
                });
            }
        }
    }

    /// Whether a [`change`](Self::change) may take a new producer id.
    pub(crate) fn may_take_producer_id(&self, id: &[u8], change: Change<'_>) -> bool {
        match change {
            Change::Init(_) => !matches!(self.describe(id), Ok(Some(known)) if !known.is_epoch_exhausted()),
            Change::Add { .. } => false,
            Change::End { producer, .. } => producer.producer_epoch >= exhausted_epoch(),
        }
    }

    /// Whether an id has moved on since a held request's [arrival](super::arrival).
    pub(crate) fn is_outdated(&self, id: &[u8], arrival: Option<&Arrival>) -> bool {
        let is_outdated = |arrival: &Arrival| {
            self.with_id(id, |inner, slot| {
                arrival.is_outdated(self.leadership.epoch, slot.and_then(|slot| inner.ids.get(slot)))
            })
        };
        // If the id cannot be read, the request must not act either.
        arrival.is_some_and(|arrival| is_outdated(arrival).unwrap_or(true))
    }

    /// Clients may have observed any record below this offset.
    pub(crate) fn acknowledged_to(&self) -> Offset {
        self.lock_for_request().acknowledged_to
    }

    /// Handles AddPartitionsToTxn with `VerifyOnly`. Returns the partitions that are not in the open transaction, which
    /// get TransactionAbortable.
    ///
    /// # Errors
    /// For the whole request: InvalidProducerIdMapping, ProducerFenced, ConcurrentTransactions if the transaction is
    /// completing, or CoordinatorLoadInProgress until the loaded records are replicated.
    pub fn verify_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
    ) -> Result<PartitionSet, CoordinatorError> {
        let id = transactional_id(Some(id))?;
        let verified = self.with_id(id, |inner, slot| {
            let decoded = require_known(slot.and_then(|slot| inner.ids.get(slot)))?;
            decoded.transaction.verify_partitions(producer, partitions)
        })?;
        let missing = verified?;
        if !self.is_load_replicated() {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        Ok(missing)
    }

    /// Returns the acknowledged state of an id (DescribeTransactions), or `None` if it is unknown.
    ///
    /// # Errors
    /// NotCoordinator after [`resign`](Self::resign); CoordinatorNotAvailable if the log cannot be read.
    pub fn describe(&self, id: &[u8]) -> Result<Option<TransactionStateMachine>, CoordinatorError> {
        let id = transactional_id(Some(id))?;
        let transaction =
            self.with_id(id, |inner, slot| inner.ids.get(slot?).map(|decoded| decoded.transaction.clone()))?;
        Ok(transaction.filter(|transaction| transaction.state() != Dead))
    }

    /// Calls `act` under the lock with the slot of an id, or with `None` if the id is unknown. An id that is only in
    /// the loaded map is decoded first, and the lock is released while its record is read.
    pub(super) fn with_id<T>(
        &self,
        id: &[u8],
        act: impl FnOnce(&mut ShardState, Option<usize>) -> T,
    ) -> Result<T, CoordinatorError> {
        let mut inner = self.lock_for_request();
        loop {
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            let look_up = match inner.ids.find(id) {
                IdStatus::Decoded(slot) => return Ok(act(&mut inner, Some(slot))),
                IdStatus::Absent => return Ok(act(&mut inner, None)),
                IdStatus::AskMap(look_up) => look_up,
            };

            drop(inner);
            let found = look_up.find(id).map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
            inner = self.lock_for_request();

            // While the lock was released, the shard may have ended or adopted a newer map, or another request may have
            // decoded and changed the id. The entry may then be outdated, so start again.
            if inner.has_ended
                || !inner.ids.is_current(&look_up)
                || !inner.ids.find(id).is_untouched_since_load()
            {
                continue;
            }

            // The map still has the ids that have expired since the load.
            let found = found.filter(|entry| !inner.ids.expired.is_deleted(entry.offset()));
            let Some(entry) = found else { return Ok(act(&mut inner, None)) };
            let slot =
                self.load(&mut inner, &entry).map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
            return Ok(act(&mut inner, Some(slot)));
        }
    }

    /// Handles a request by running `decide` on the id's state.
    fn request(
        &self,
        id: &[u8],
        if_unknown: IfIdUnknown<'_>,
        arrival: Option<&Arrival>,
        now_ms: i64,
        reply: Reply,
        decide: impl FnMut(&mut TransactionStateMachine, Option<ProducerId>) -> Result<Step, CoordinatorError>,
    ) {
        // `step` takes the reply. If an error occurs before that, the reply is still here to receive it.
        let mut reply = Some(reply);
        let mut replies = Replies::default();
        let done = transactional_id(Some(id)).and_then(|id| {
            self.with_id(id, |inner, slot| {
                let decoded = slot.and_then(|slot| inner.ids.get(slot));
                if arrival.is_some_and(|arrival| arrival.is_outdated(self.leadership.epoch, decoded)) {
                    return Err(CoordinatorError::ConcurrentTransactions);
                }
                let slot = match (slot, if_unknown) {
                    (None, IfIdUnknown::Create(create)) => self.create_id(inner, id, create)?,
                    (slot, _) => require_known(slot)?,
                };
                self.step(inner, slot, decide, now_ms, reply.take(), &mut replies);
                Ok(())
            })?
        });

        if let Err(error) = done {
            replies.push(reply, Err(error));
        }
        replies.send();
    }

    /// Gives an unknown id a new producer id and a slot, and returns the slot.
    fn create_id(
        &self,
        inner: &mut ShardState,
        id: &[u8],
        create: &dyn Fn(ProducerId) -> TransactionStateMachine,
    ) -> Result<usize, CoordinatorError> {
        // If the id is too long for a record key, neither a record nor a tombstone can be written for it, so it would
        // stay in memory forever.
        if canonical(id).len() > STRING_BYTES_MAX {
            return Err(CoordinatorError::InvalidRequest);
        }
        let fresh = self.producer_ids.next().ok_or(CoordinatorError::CoordinatorLoadInProgress)?;
        let no_record = Offset(-1);
        Ok(inner.ids.set(id, create(fresh), no_record))
    }

    /// Runs a state machine step, and returns whether it queued a record. If `decide` asks for a new producer id, it is
    /// called a second time with one.
    pub(super) fn step(
        &self,
        inner: &mut ShardState,
        slot: usize,
        mut decide: impl FnMut(&mut TransactionStateMachine, Option<ProducerId>) -> Result<Step, CoordinatorError>,
        now_ms: i64,
        reply: Option<Reply>,
        replies: &mut Replies,
    ) -> bool {
        let Some(DecodedId { transaction, .. }) = inner.ids.get_mut(slot) else { return false };
        let mut step = decide(transaction, None);
        if let Ok(Step::AllocateProducerId) = step {
            step = match self.producer_ids.next() {
                Some(fresh) => decide(transaction, Some(fresh)),
                None => Err(CoordinatorError::CoordinatorLoadInProgress),
            };
        }

        match step {
            Ok(Step::Append(transit)) => {
                let change = IdChange { slot, transit, reply };
                return self.enqueue(inner, change, now_ms, replies);
            }
            // The response depends on a record that may still be lost.
            Ok(Step::Answer(answer)) if !self.is_load_replicated() => {
                inner.deferred.extend(reply.map(|reply| DeferredAnswer { reply, answer, at_ms: now_ms }));
                // Wake the serving thread, so that it schedules the request's timeout.
                self.notify();
            }
            Ok(Step::Answer(answer)) => replies.push(reply, Ok(answer)),
            Ok(Step::AllocateProducerId) => {
                replies.push(reply, Err(CoordinatorError::CoordinatorLoadInProgress))
            }
            Err(error) => replies.push(reply, Err(error)),
        }
        false
    }

    /// Returns the number of ids decoded in memory.
    pub fn decoded(&self) -> usize {
        self.inner.lock().ids.decoded()
    }

    /// Returns the memory used by the map of idle ids, in bytes. [Decoded](Self::decoded) ids are not included.
    pub fn map_bytes(&self) -> usize {
        self.inner.lock().ids.loaded().map().map_or(0, |map| map.bytes())
    }

    /// Returns the number of ids deleted since the last load or [`renew`](Self::renew). They use memory until the next
    /// one.
    pub fn removed(&self) -> usize {
        self.inner.lock().ids.removed()
    }

    /// Adopts a newer load of the same log and evicts idle decoded ids, concurrently with requests. The log must have
    /// had only appends since that load started. An id stays decoded if it has changed within the last second, or if a
    /// store holds a request for it. Retried requests need some state that records do not store; it is kept for at least
    /// `transaction.max.timeout.ms`.
    ///
    /// Returns `false` while some of the loaded records are unacknowledged.
    pub fn renew(&self, loaded: &Arc<ReplayedPartition>, now_ms: i64) -> bool {
        let Some(stats) = loaded.stats() else { return false };
        if !self.has_acknowledged(loaded) {
            return false;
        }
        // Pin the segments that the map points into, so that it can still read them after a compaction.
        if loaded.pin(self.log.view().segments()).is_err() {
            return false;
        }

        // A client may retry a request for as long as the maximum transaction timeout.
        let retries_since_ms =
            now_ms.saturating_sub(self.leadership.config.transaction_timeout_ms_max.into());
        let active_since_ms = now_ms.saturating_sub(ACTIVE_MS);
        let version = self.leadership.transaction_version.value_version();
        // A request that is pinned later has arrived after all the loaded records, so none of them can outdate it.
        let pinned_ids = self.pinned_ids.current();
        let is_idle = |DecodedId { id, transaction, .. }: &DecodedId| {
            // Only an id without an unfinished transaction may become Dead.
            let is_finished = is_valid_transition(transaction.state(), Dead);
            if transaction.pending_state().is_some() || !is_finished || pinned_ids.contains(id) {
                return false;
            }
            let updated_ms = transaction.last_update_timestamp_ms();
            if updated_ms < retries_since_ms {
                return true;
            }
            // The client may still retry, so evict the id only if its whole state can be restored.
            updated_ms < active_since_ms && transaction.is_restorable(version)
        };

        let outdated = self.inner.lock().ids.renew(Arc::clone(loaded), stats.log_end_offset);
        // Free the old map outside the lock, because unmapping is slow.
        drop(outdated);
        // Forget the deleted ids whose tombstones the new map includes, a chunk per lock acquisition.
        while self.inner.lock().ids.prune_removed(DELETIONS_PER_CHUNK) {
            self.yield_to_requests();
        }

        for (mut inner, slots) in self.chunks() {
            inner.ids.evict(slots, stats.log_end_offset, retries_since_ms, is_idle);
        }
        true
    }

    /// The offset after the last record of the map of idle ids.
    pub(crate) fn loaded_to(&self) -> Offset {
        self.inner.lock().ids.loaded_to()
    }

    /// Whether all loaded records are acknowledged.
    pub(crate) fn has_acknowledged(&self, loaded: &ReplayedPartition) -> bool {
        loaded.stats().is_some_and(|stats| stats.log_end_offset <= self.inner.lock().acknowledged_to)
    }

    /// Rejects new requests. The caller must then call [`resign`](Self::resign) to fail the pending ones.
    pub(crate) fn end(&self) {
        self.inner.lock().has_ended = true;
    }

    /// Gives up leadership. Pending and later requests get NotCoordinator. Nothing is appended after this returns.
    pub fn resign(&self) {
        self.end();
        // Wait for an append in progress, so that its requests are failed too.
        let appending = self.appending.lock();
        let mut inner = self.inner.lock();
        let mut replies = Replies::default();

        let ShardState { waiting, appended, deferred, .. } = &mut *inner;
        let appended_changes = appended.drain(..).filter_map(|appended| match appended.record {
            AppendedRecord::Change(change) => Some(change),
            AppendedRecord::Tombstone { .. } | AppendedRecord::Tombstones(_) => None,
        });
        for change in waiting.drain().chain(appended_changes) {
            replies.push(change.reply, Err(CoordinatorError::NotCoordinator));
        }
        for DeferredAnswer { reply, .. } in deferred.drain(..) {
            replies.push(Some(reply), Err(CoordinatorError::NotCoordinator));
        }

        drop((inner, appending));
        replies.send();
    }
}

impl ShardState {
    /// Returns the base offset of the unacknowledged batch that contains `offset`, or else `offset`.
    pub(super) fn batch_of(&self, offset: Offset) -> Offset {
        let index = self.appended.partition_point(|appended| appended.offset < offset);
        let appended = self.appended.get(index).filter(|appended| appended.batch <= offset);
        appended.map_or(offset, |appended| appended.batch)
    }

    /// Rolls back a change whose append failed, or returns it if it must be retried.
    pub(super) fn fail(
        &mut self,
        change: IdChange,
        failure: AppendFailure,
        replies: &mut Replies,
    ) -> Option<IdChange> {
        let decoded = self.ids.get_mut(change.slot)?;
        let error = decoded.transaction.fail(&change.transit, failure);
        // The state machine keeps a transition pending if its record must be appended again.
        if decoded.transaction.pending_state().is_some() {
            return Some(change);
        }
        replies.push(change.reply, Err(error));
        None
    }
}
