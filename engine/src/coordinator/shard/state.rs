//! One partition of `__transaction_state` as its leader serves it.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::append_queue::{AppendQueue, Change};
use super::ids::{DecodedId, TransactionalIds};
use super::replies::{Replies, Reply};
use super::tail::read_from;
use crate::coordinator::notify::Notify;
use crate::coordinator::producer_ids::ProducerIds;
use crate::coordinator::state_machine::{
    AppendFailure, Completion, CoordinatorConfig, CoordinatorError, Expiry, InitProducerId,
    InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, Transaction, TransactionVersion,
    is_valid_transition, known, transactional_id,
};
use crate::error::Error;
use crate::log::Log;
use crate::replay::{PartitionOutcome, TransactionEntry, canonical};
use crate::transaction_log::STRING_BYTES_MAX;
use crate::transaction_log::TransactionState::{Dead, Ongoing};
use crate::types::{Offset, ProducerId};

/// Where the values of ids are that nobody asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdleValues {
    /// In the log: an id takes some 20 bytes of memory, and the first request for it may wait for a read.
    #[default]
    InLog,
    /// Decoded: an id takes some 130 bytes beside its own, and no request waits for the device.
    Decoded,
}

/// Ids that are looked at before others get their turn.
const SLOTS_PER_CHUNK: usize = 1024;

/// Longest time for which others give way to requests.
const YIELD_MAX: Duration = Duration::from_millis(1);
/// Entries that are decoded before others get their turn.
pub(super) const ENTRIES_PER_CHUNK: usize = 256;

/// Under what a partition is served.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    /// Leader epoch of the partition, which is the coordinator's in its markers.
    pub epoch: i32,
    /// The cluster's version of transactions.
    pub transaction_version: TransactionVersion,
    /// Settings.
    pub config: CoordinatorConfig,
    /// What memory is spent on.
    pub idle_values: IdleValues,
}

impl Leadership {
    /// Under an epoch, in a cluster with the newest version of transactions and Kafka's defaults.
    pub fn new(epoch: i32) -> Self {
        let config = CoordinatorConfig::default();
        let idle_values = IdleValues::default();
        Self { epoch, transaction_version: TransactionVersion::V2, config, idle_values }
    }
}

/// One partition of `__transaction_state` as its leader serves it: the transactional ids that hash to it.
///
/// ```text
/// request → transaction, pending → record, waiting → appended, many at once → acknowledged → answer
///                                                                                └ decided: markers → last record
/// ```
///
/// Requests only put records into a queue. [`append_waiting`](Self::append_waiting) writes them: call it after each request, or
/// after all that came together. Once the high watermark has passed them, [`acknowledge`](Self::acknowledge) lets the
/// transactions go on, and answers. Nobody sees a change before.
///
/// Where values of idle ids are is a [setting](IdleValues).
pub struct Shard {
    pub(super) log: Arc<Log>,
    pub(super) leadership: Leadership,
    /// What was in the log when it was taken over lies below. Until it is replicated it may be lost, and nothing may follow from it.
    pub(super) elected_at: Offset,
    elected_ms: i64,
    producer_ids: Arc<dyn ProducerIds>,
    pub(super) inner: Mutex<Inner>,
    /// Held while records are appended, so that they are noted in the order of the log.
    pub(super) appending: Mutex<AppendQueue>,
    /// Who appends what waits, if he wants to be woken.
    wake: OnceLock<Notify>,
    /// Whether nobody has looked yet for what others left open or half ended.
    is_left_over: AtomicBool,
    /// Requests that wait for their turn.
    asking: AtomicUsize,
}

pub(super) struct Inner {
    pub(super) ids: TransactionalIds,
    pub(super) waiting: AppendQueue,
    /// By rising offset.
    pub(super) appended: VecDeque<Appended>,
    /// How many of them, from the front, nobody waits for any more.
    pub(super) late: usize,
    /// What anybody may have been told of lies below.
    pub(super) acknowledged_to: Offset,
    /// Answers that follow from what was loaded.
    pub(super) held: Vec<HeldAnswer>,
    /// Transactions that wait for markers.
    pub(super) completions: HashMap<usize, Completion>,
    /// Those whose markers were not asked for yet.
    pub(super) decided: VecDeque<usize>,
    pub(super) has_ended: bool,
}

/// An answer that holds once what was loaded is replicated.
pub(super) struct HeldAnswer {
    pub(super) reply: Reply,
    pub(super) answer: ProducerIdAndEpoch,
    pub(super) at_ms: i64,
}

/// A record that is not acknowledged yet.
pub(super) struct Appended {
    pub(super) offset: Offset,
    /// The first offset of its batch: only whole batches are cut off.
    pub(super) batch: Offset,
    pub(super) at_ms: i64,
    pub(super) record: AppendedRecord,
}

pub(super) enum AppendedRecord {
    Change(Change),
    Tombstone { slot: usize, expiry: Expiry },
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
    /// Takes over a partition. What was decided before and has not ended is gone on with.
    ///
    /// `loaded` is what was loaded of the log, which must only have grown since; what was appended behind is read here. From now on the
    /// log may be cleaned: what was loaded is held, and takes room on the device until a newer load has [taken its place](Self::renew).
    ///
    /// Cost: a read for each transaction that is open or decided, and for each record that was not loaded; of every id where
    /// [idle values](IdleValues) are to be decoded.
    ///
    /// # Errors
    /// [`Error::Config`] for a partition that was not loaded; those of the reads.
    pub fn new(
        log: Arc<Log>,
        loaded: Arc<PartitionOutcome>,
        leadership: Leadership,
        producer_ids: Arc<dyn ProducerIds>,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let shard = Self::install(log, loaded, leadership, producer_ids, now_ms)?;
        shard.take_over()?;
        Ok(shard)
    }

    /// The same, but what others left open or half ended is looked for by [`take_over`](Self::take_over). Every id can be asked
    /// before.
    pub(crate) fn install(
        log: Arc<Log>,
        loaded: Arc<PartitionOutcome>,
        leadership: Leadership,
        producer_ids: Arc<dyn ProducerIds>,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let (Some(_), Some(stats)) = (loaded.map(), loaded.stats()) else {
            let reason = loaded.error().map_or_else(String::new, ToString::to_string);
            return Err(Error::Config {
                reason: format!("{} was not loaded: {reason}", log.topic_partition()),
            });
        };
        let (loaded_to, elected_at) = (stats.log_end_offset, log.log_end_offset());
        if elected_at < loaded_to {
            let partition = log.topic_partition();
            let reason = format!("{partition} was loaded up to {loaded_to}, and ends at {elected_at}");
            return Err(Error::Config { reason });
        }
        loaded.hold(log.snapshot().segments())?;
        let mut ids = TransactionalIds::new(Arc::clone(&loaded), loaded_to);
        if loaded_to < elected_at {
            read_from(&log, loaded_to, |offset, id, metadata| match metadata {
                Some(metadata) => _ = ids.set(id, Transaction::from(&metadata), offset),
                None => ids.remove(id, offset),
            })?;
        }
        if leadership.idle_values == IdleValues::Decoded {
            ids.decode_all()?;
        }
        let inner = Inner {
            ids,
            waiting: AppendQueue::default(),
            appended: VecDeque::new(),
            late: 0,
            acknowledged_to: elected_at,
            held: Vec::new(),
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
            inner: Mutex::new(inner),
            appending: Mutex::default(),
            wake: OnceLock::new(),
            is_left_over: AtomicBool::new(true),
            asking: AtomicUsize::new(0),
        };
        let mut inner = shard.inner.lock();
        for slot in inner.ids.slots() {
            shard.resume(&mut inner, slot, now_ms);
        }
        drop(inner);
        Ok(shard)
    }

    /// Whether [`take_over`](Self::take_over) is still to be called.
    pub(crate) fn is_left_over(&self) -> bool {
        self.is_left_over.load(Ordering::Relaxed)
    }

    /// Looks for the transactions that others left open or half ended. Requests go on meanwhile. Does nothing the second time.
    ///
    /// Cost: a read for each of them.
    ///
    /// # Errors
    /// Those of the reads: the rest is not found then, and the partition must be loaded again.
    pub(crate) fn take_over(&self) -> Result<(), Error> {
        if !self.is_left_over.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let Some(loaded) = self.inner.lock().ids.loaded().cloned() else { return Ok(()) };
        let Some(map) = loaded.map() else { return Ok(()) };
        let mut entries = map.entries(|state| state == Ongoing || state.is_pending_completion());
        loop {
            let some = entries.by_ref().take(ENTRIES_PER_CHUNK).collect::<Result<Vec<_>, _>>()?;
            if some.is_empty() {
                return Ok(());
            }
            let mut inner = self.inner.lock();
            if inner.has_ended {
                return Ok(());
            }
            if !inner.ids.is_newest(&loaded) {
                // Ids were left to a newer load meanwhile, of which this one may say what they were long ago.
                drop(inner);
                self.is_left_over.store(true, Ordering::Relaxed);
                return self.take_over();
            }
            for entry in &some {
                // Whoever was asked for is known already, and so is what was appended since.
                if inner.ids.find(entry.stored_id()).is_err() {
                    self.load(&mut inner, entry)?;
                }
            }
            drop(inner);
            self.yield_to_requests();
        }
    }

    /// Decodes an id of the loaded map.
    fn load(&self, inner: &mut Inner, entry: &TransactionEntry) -> Result<usize, Error> {
        let slot = inner.ids.load(entry)?;
        self.resume(inner, slot, self.elected_ms);
        Ok(slot)
    }

    /// Goes on with a transaction that is decided, if nobody does: it was loaded, or the log has refused its last record.
    fn resume(&self, inner: &mut Inner, slot: usize, now_ms: i64) {
        let begun = inner.ids.get_mut(slot).map(|known| known.transaction.begin_completion(now_ms));
        if let Some(Ok(completion)) = begun {
            self.begin_completion(inner, slot, completion, now_ms);
            self.notify();
        }
    }

    /// Yields the slots of the decoded ids in chunks, each with the lock held, until the shard resigns.
    pub(super) fn chunks(&self) -> impl Iterator<Item = (MutexGuard<'_, Inner>, Range<usize>)> {
        (0..).step_by(SLOTS_PER_CHUNK).map_while(|start| {
            self.yield_to_requests();
            let inner = self.inner.lock();
            let slots = start..inner.ids.slots().end.min(start + SLOTS_PER_CHUNK);
            (!inner.has_ended && !slots.is_empty()).then_some((inner, slots))
        })
    }

    /// For requests: those who [give way](Self::give_way) let them go first.
    fn lock_first(&self) -> MutexGuard<'_, Inner> {
        self.asking.fetch_add(1, Ordering::Relaxed);
        let inner = self.inner.lock();
        self.asking.fetch_sub(1, Ordering::Relaxed);
        inner
    }

    /// For whoever takes the lock again and again, each time before: else he would have it back before a request that waits has
    /// woken up.
    pub(super) fn yield_to_requests(&self) {
        if self.asking.load(Ordering::Relaxed) > 0 {
            // There may always be another one.
            let until = Instant::now() + YIELD_MAX;
            while self.asking.load(Ordering::Relaxed) > 0 && Instant::now() < until {
                thread::yield_now();
            }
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

    /// Under what it is served.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Whether it has [resigned](Self::resign).
    pub fn has_resigned(&self) -> bool {
        self.inner.lock().has_ended
    }

    /// Has a bell rung whenever there is something to append.
    pub(crate) fn set_wake(&self, wake: Notify) {
        let _ = self.wake.set(wake);
    }

    pub(super) fn notify(&self) {
        if let Some(wake) = self.wake.get() {
            wake.notify();
        }
    }

    // ---- requests ----

    /// InitProducerId for an id of this partition. One that is too long for a record gets InvalidRequest.
    pub fn init_producer_id(&self, id: &[u8], request: &InitProducerIdRequest, now_ms: i64, reply: Reply) {
        let Leadership { config, transaction_version: server, .. } = &self.leadership;
        let request = match InitProducerId::new(id, request, config) {
            Ok(request) => request,
            Err(error) => return reply(Err(error)),
        };
        let new = |fresh| Transaction::new(fresh, &request, now_ms);
        self.request(id, Some(&new), now_ms, reply, |transaction, fresh| {
            transaction.init_producer_id(&request, *server, fresh, now_ms)
        });
    }

    /// AddPartitionsToTxn, and AddOffsetsToTxn with a partition of the offsets topic.
    pub fn add_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        client: TransactionVersion,
        now_ms: i64,
        reply: Reply,
    ) {
        self.request(id, None, now_ms, reply, |transaction, _| {
            transaction.add_partitions(producer, partitions, client, now_ms)
        });
    }

    /// EndTxn. The answer says that the decision stands, not that its markers are written.
    pub fn end_transaction(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        committed: bool,
        client: TransactionVersion,
        now_ms: i64,
        reply: Reply,
    ) {
        self.request(id, None, now_ms, reply, |transaction, fresh| {
            transaction.end(producer, committed, client, fresh, now_ms)
        });
    }

    /// AddPartitionsToTxn that only asks (`VerifyOnly`): which of the partitions are not in the open transaction. Those get
    /// TransactionAbortable.
    ///
    /// # Errors
    /// For all partitions: those of [`Transaction::verify_partitions`], InvalidProducerIdMapping for an id that is not known,
    /// CoordinatorLoadInProgress as long as what was loaded may be lost.
    pub fn verify_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
    ) -> Result<PartitionSet, CoordinatorError> {
        let missing = self.with_id(transactional_id(Some(id))?, |inner, slot| {
            let known = known(slot.and_then(|slot| inner.ids.get(slot)))?;
            known.transaction.verify_partitions(producer, partitions)
        })??;
        if self.log.high_watermark() < self.elected_at {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        Ok(missing)
    }

    /// What is known of an id, as far as it was acknowledged (DescribeTransactions). `None` if it is not known.
    ///
    /// # Errors
    /// NotCoordinator after [`resign`](Self::resign); CoordinatorNotAvailable where the log cannot be read.
    pub fn describe(&self, id: &[u8]) -> Result<Option<Transaction>, CoordinatorError> {
        let transaction = |known: &DecodedId| known.transaction.clone();
        let transaction =
            self.with_id(transactional_id(Some(id))?, |inner, slot| inner.ids.get(slot?).map(transaction))?;
        Ok(transaction.filter(|transaction| transaction.state() != Dead))
    }

    /// Aborts the transactions that are open for longer than their time-out; says how many. Tries once more to write the last record of
    /// those that are decided, where the log has refused it.
    pub fn abort_timed_out(&self, now_ms: i64) -> usize {
        let server = self.leadership.transaction_version;
        let is_due = |inner: &Inner, slot| {
            inner.ids.get(slot).is_some_and(|known| known.transaction.is_timed_out(now_ms))
        };
        let mut begun = 0;
        for (mut inner, slots) in self.chunks() {
            let mut replies = Replies::default();
            for slot in slots {
                self.resume(&mut inner, slot, now_ms);
                if is_due(&inner, slot) {
                    let decide =
                        |transaction: &mut Transaction, fresh| transaction.abort(server, fresh, now_ms);
                    begun += usize::from(self.step(&mut inner, slot, decide, now_ms, None, &mut replies));
                }
            }
            drop(inner);
            replies.send();
        }
        if begun > 0 {
            tracing::info!(partition = self.partition(), count = begun, "aborting timed-out transactions");
        }
        begun
    }

    /// Looks for an id, and lets `act` have its place; other requests go on while the log is read.
    pub(super) fn with_id<T>(
        &self,
        id: &[u8],
        act: impl FnOnce(&mut Inner, Option<usize>) -> T,
    ) -> Result<T, CoordinatorError> {
        let mut inner = self.lock_first();
        loop {
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            let look_up = match inner.ids.find(id) {
                Ok(slot) => return Ok(act(&mut inner, slot)),
                Err(look_up) => look_up,
            };
            drop(inner);
            let found = look_up.find(id).map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
            inner = self.lock_first();
            // Somebody else may have been faster, and have changed it since.
            if inner.has_ended || !inner.ids.is_current(&look_up) || inner.ids.find(id).is_ok() {
                continue;
            }
            let slot = found.map(|entry| self.load(&mut inner, &entry)).transpose();
            let slot = slot.map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
            return Ok(act(&mut inner, slot));
        }
    }

    fn request(
        &self,
        id: &[u8],
        new: Option<&dyn Fn(ProducerId) -> Transaction>,
        now_ms: i64,
        reply: Reply,
        decide: impl FnMut(&mut Transaction, Option<ProducerId>) -> Result<Step, CoordinatorError>,
    ) {
        let (mut reply, mut replies) = (Some(reply), Replies::default());
        let done = transactional_id(Some(id)).and_then(|id| {
            self.with_id(id, |inner, slot| {
                let slot = match (slot, new) {
                    // It would be in no record, and be kept for ever: its tombstone could not be written either.
                    (None, Some(_)) if canonical(id).len() > STRING_BYTES_MAX => {
                        return Err(CoordinatorError::InvalidRequest);
                    }
                    (None, Some(new)) => {
                        let fresh = self.producer_ids.next();
                        let fresh = fresh.ok_or(CoordinatorError::CoordinatorLoadInProgress)?;
                        inner.ids.set(id, new(fresh), Offset(-1))
                    }
                    (slot, _) => known(slot)?,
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

    /// Does what a transaction comes to; says whether a record is on its way.
    fn step(
        &self,
        inner: &mut Inner,
        slot: usize,
        mut decide: impl FnMut(&mut Transaction, Option<ProducerId>) -> Result<Step, CoordinatorError>,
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
                let change = Change { slot, transit, reply };
                return self.enqueue(inner, change, now_ms, replies);
            }
            // It follows from a record that may yet be lost.
            Ok(Step::Answer(answer)) if self.log.high_watermark() < self.elected_at => {
                inner.held.extend(reply.map(|reply| HeldAnswer { reply, answer, at_ms: now_ms }));
            }
            Ok(Step::Answer(answer)) => replies.push(reply, Ok(answer)),
            Ok(Step::AllocateProducerId) => {
                replies.push(reply, Err(CoordinatorError::CoordinatorLoadInProgress))
            }
            Err(error) => replies.push(reply, Err(error)),
        }
        false
    }

    /// How many ids are decoded.
    pub fn decoded(&self) -> usize {
        self.inner.lock().ids.decoded()
    }

    /// Returns the memory used by the map of idle ids, in bytes. [Decoded](Self::decoded) ids are not included.
    pub fn map_bytes(&self) -> usize {
        self.inner.lock().ids.loaded().and_then(|loaded| loaded.map()).map_or(0, |map| map.bytes())
    }

    /// How many ids were removed since the partition was loaded, or [left](Self::renew) to a newer load: it may have them still, so
    /// they are remembered.
    pub fn removed(&self) -> usize {
        self.inner.lock().ids.removed()
    }

    /// Leaves ids that are decoded and idle to a newer load of the same log, which must only have grown since that began.
    /// Those with a change in the last `transaction.max.timeout.ms` stay: their clients may ask again for what is in no record.
    /// Requests go on meanwhile.
    ///
    /// `false` if nothing was left to it: because all values are to be decoded, or as part of what was loaded is not acknowledged
    /// yet, and may be lost. That passes.
    pub fn renew(&self, loaded: &Arc<PartitionOutcome>, now_ms: i64) -> bool {
        let Some(stats) = loaded.stats().filter(|_| self.leadership.idle_values == IdleValues::InLog) else {
            return false;
        };
        if !self.has_acknowledged(loaded) || loaded.hold(self.log.snapshot().segments()).is_err() {
            return false;
        }
        let since = now_ms.saturating_sub(self.leadership.config.transaction_timeout_ms_max.into());
        let is_idle = |transaction: &Transaction| {
            transaction.pending_state().is_none()
                && is_valid_transition(transaction.state(), Dead)
                && transaction.last_update_timestamp_ms() < since
        };
        self.inner.lock().ids.renew(Arc::clone(loaded), stats.log_end_offset);
        while self.inner.lock().ids.prune_removed(SLOTS_PER_CHUNK) {}
        self.chunks().for_each(|(mut inner, slots)| inner.ids.evict(slots, is_idle));
        true
    }

    /// Whether all that was loaded is acknowledged.
    pub(crate) fn has_acknowledged(&self, loaded: &PartitionOutcome) -> bool {
        loaded.stats().is_some_and(|stats| stats.log_end_offset <= self.inner.lock().acknowledged_to)
    }

    /// Takes nothing more. [`resign`](Self::resign) is to follow, which answers those who wait.
    pub(crate) fn end(&self) {
        self.inner.lock().has_ended = true;
    }

    /// Another one is the leader: everything that is under way is answered with NotCoordinator, and so are all later
    /// requests. Nothing is appended any more once this returns.
    pub fn resign(&self) {
        self.end();
        // Whoever appends just now notes what he has appended, for the answers below.
        let appending = self.appending.lock();
        let (mut inner, mut replies) = (self.inner.lock(), Replies::default());
        let Inner { waiting, appended, held, .. } = &mut *inner;
        let appended = appended.drain(..).filter_map(|appended| match appended.record {
            AppendedRecord::Change(change) => Some(change),
            AppendedRecord::Tombstone { .. } => None,
        });
        let changes = waiting.drain().chain(appended);
        let waiting = changes.filter_map(|change| change.reply).chain(held.drain(..).map(|held| held.reply));
        waiting.for_each(|reply| replies.push(Some(reply), Err(CoordinatorError::NotCoordinator)));
        drop((inner, appending));
        replies.send();
    }
}

impl Inner {
    /// The first offset of the batch that has an offset, if that is not acknowledged; else the same.
    pub(super) fn batch_of(&self, offset: Offset) -> Offset {
        let slot = self.appended.partition_point(|appended| appended.offset < offset);
        let appended = self.appended.get(slot).filter(|appended| appended.offset == offset);
        appended.map_or(offset, |appended| appended.batch)
    }

    /// Takes a change back whose record was not written; gives it back where it has to be tried again.
    pub(super) fn fail(
        &mut self,
        change: Change,
        failure: AppendFailure,
        replies: &mut Replies,
    ) -> Option<Change> {
        let known = self.ids.get_mut(change.slot)?;
        let error = known.transaction.fail(&change.transit, failure);
        if known.transaction.pending_state().is_some() {
            return Some(change);
        }
        replies.push(change.reply, Err(error));
        None
    }
}
