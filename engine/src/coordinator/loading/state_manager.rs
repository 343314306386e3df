//! Which partitions of `__transaction_state` are served here (Kafka's TransactionStateManager).

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::held::{HeldRequest, HoldQueue};
use super::metrics::Windows;
use super::partition::{Election, Partition, State, StateManagerConfig};
use crate::coordinator::producer_ids::ProducerIds;
use crate::coordinator::shard::Shard;
use crate::coordinator::state_machine::{CoordinatorError, transactional_id};
use crate::error::Error;
use crate::transaction_log::partition_for;

/// The partitions of `__transaction_state` that this coordinator has: loaded, being loaded, or refused. Only a whole partition is
/// ever served.
///
/// ```text
/// become_leader → queued → next_load → run → served → resign
///                   ↑                   └ refused ┐
///                   └─────────────────────────────┘
/// ```
///
/// It has no threads. After each [`become_leader`](Self::become_leader) one thread, whichever it is, takes up a load and runs it;
/// so does a timer now and then, which looks after loads that failed, and after requests that were held too long:
///
/// ```
/// # use redrive::coordinator::TransactionStateManager;
/// fn load(manager: &TransactionStateManager, now_ms: i64) {
///     if let Some(load) = manager.next_load(now_ms) {
///         let partition = load.partition();
///         if let Err(error) = load.run() {
///             eprintln!("partition {partition} is not served: {error}");
///         }
///     }
/// }
///
/// fn tick(manager: &TransactionStateManager, now_ms: i64) {
///     manager.answer_overdue(now_ms);
///     load(manager, now_ms);
/// }
/// ```
pub struct TransactionStateManager {
    partition_count: NonZero<u32>,
    pub(super) producer_ids: Arc<dyn ProducerIds>,
    pub(super) config: StateManagerConfig,
    /// Looked at while the partitions are locked, so that nobody comes too late to be told.
    pub(super) hold_queue: Arc<HoldQueue>,
    /// Never held while a callback runs.
    pub(super) partitions: Mutex<Partitions>,
}

#[derive(Default)]
pub(super) struct Partitions {
    led: BTreeMap<i32, Partition>,
    /// Who served partitions that were resigned since.
    ended: BTreeMap<i32, Weak<Shard>>,
    elections: u64,
    are_known: bool,
    pub(super) windows: Windows,
}

impl Partitions {
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut Partition> {
        self.led.values_mut()
    }

    /// The partition of a shard, unless it is somebody else's by now.
    pub(super) fn served_by(&mut self, shard: &Arc<Shard>) -> Option<&mut Partition> {
        let is_its = |known: &&mut Partition| matches!(&known.state, State::Served(other) if Arc::ptr_eq(other, shard));
        self.led.get_mut(&shard.partition()).filter(is_its)
    }

    pub(super) fn partition(&mut self, number: i32) -> Option<&mut Partition> {
        self.led.get_mut(&number)
    }

    fn ask(&mut self, partition: i32) -> Result<Arc<Shard>, CoordinatorError> {
        self.led.get_mut(&partition).map_or(Err(CoordinatorError::NotCoordinator), Partition::ask)
    }
}

impl fmt::Debug for TransactionStateManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionStateManager")
            .field("partition_count", &self.partition_count)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl TransactionStateManager {
    /// Serves nothing yet. `partition_count` is that of `__transaction_state`, by which ids find their partition.
    pub fn new(
        partition_count: NonZero<u32>,
        producer_ids: Arc<dyn ProducerIds>,
        config: StateManagerConfig,
    ) -> Self {
        let hold_queue = HoldQueue::new(config.hold_ms_max, config.held_max);
        Self { partition_count, producer_ids, config, hold_queue, partitions: Mutex::default() }
    }

    // ---- elections ----

    /// This broker leads a partition from this epoch on, and whatever was served under an older one ends. Until the partition is
    /// loaded clients wait, or are told to try again. `false` if this epoch is known, or a newer one; but a partition that was
    /// refused is tried again with the same epoch, and so is one whose log was opened again, or was
    /// [cut](super::Truncated::MustLoad).
    ///
    /// # Errors
    /// [`Error::NoPartitions`] for a partition that the topic does not have. [`Error::Config`] if the topic has another number of
    /// partitions than this manager was made for: ids would be looked for in the wrong ones, so it is refused.
    pub fn become_leader(&self, election: Election) -> Result<bool, Error> {
        let topic_partition = election.log.topic_partition().clone();
        let (number, count) = (topic_partition.partition, election.partition_count);
        if !u32::try_from(number).is_ok_and(|number| number < count.get()) {
            return Err(Error::NoPartitions {
                topic: topic_partition.topic,
                partitions: vec![number],
                paths: vec![election.log.directory()],
            });
        }
        let mut partitions = self.partitions.lock();
        if partitions.led.get(&number).is_some_and(|known| known.knows(&election)) {
            return Ok(false);
        }
        tracing::info!(partition = number, epoch = election.leadership.epoch, "elected coordinator");
        partitions.elections += 1;
        let turn = partitions.elections;
        let ended = match partitions.led.get_mut(&number) {
            Some(known) => known.elect(election, turn),
            None => {
                let before = partitions.ended.remove(&number).unwrap_or_default();
                partitions.led.insert(number, Partition::new(election, turn, before));
                None
            }
        };
        let mut result = Ok(true);
        if count != self.partition_count
            && let Some(partition) = partitions.led.get_mut(&number)
        {
            let reason = format!(
                "{} has {count} partitions, and the coordinator was made for {}",
                topic_partition.topic, self.partition_count
            );
            partition.refuse(reason.clone(), None);
            result = Err(Error::Config { reason });
        }
        let released = result.is_err().then(|| self.hold_queue.release(number));
        drop(partitions);
        released
            .into_iter()
            .for_each(|released| released.tell(&Err(CoordinatorError::CoordinatorNotAvailable)));
        ended.into_iter().for_each(|ended| ended.resign());
        result
    }

    /// Another broker leads a partition from this epoch on; or, without one, the partition is gone. A resignation that comes after a
    /// newer election changes nothing (KAFKA-18137).
    pub fn resign(&self, partition: i32, epoch: Option<i32>) {
        let mut partitions = self.partitions.lock();
        let is_over = |known: &Partition| epoch.is_none_or(|epoch| known.election.leadership.epoch < epoch);
        if !partitions.led.get(&partition).is_some_and(is_over) {
            return;
        }
        let ended = partitions.led.remove(&partition);
        // Another thread may hear of the next election before he has ended.
        partitions.ended.extend(ended.iter().map(|known| (partition, known.last_shard())));
        let released = self.hold_queue.release(partition);
        drop(partitions);
        tracing::info!(partition, epoch, "resigned as coordinator");
        released.tell(&Err(CoordinatorError::NotCoordinator));
        ended.into_iter().for_each(Partition::end);
    }

    /// Resigns from all partitions. Those that are being loaded are given up.
    pub fn shut_down(&self) {
        let led: Vec<i32> = self.partitions.lock().led.keys().copied().collect();
        led.into_iter().for_each(|partition| self.resign(partition, None));
    }

    /// Says that [`become_leader`](Self::become_leader) was called for all partitions that this broker leads after its start.
    pub fn elections_known(&self) {
        self.partitions.lock().are_known = true;
    }

    // ---- requests ----

    /// The partition of an id, to be asked.
    ///
    /// # Errors
    /// InvalidRequest without an id; NotCoordinator; CoordinatorLoadInProgress; CoordinatorNotAvailable for a partition that could
    /// not be loaded.
    pub fn shard(&self, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        let partition = partition_for(transactional_id(id)?, self.partition_count);
        self.partitions.lock().ask(partition)
    }

    /// As [`shard`](Self::shard), but where that would answer CoordinatorLoadInProgress the request waits.
    pub fn hold(&self, id: Option<&[u8]>, now_ms: i64) -> HeldRequest {
        let partition = match transactional_id(id) {
            Ok(id) => partition_for(id, self.partition_count),
            Err(error) => return HeldRequest::answered(Err(error)),
        };
        let mut partitions = self.partitions.lock();
        match partitions.ask(partition) {
            Err(CoordinatorError::CoordinatorLoadInProgress) => self.hold_queue.hold(partition, now_ms),
            answer => HeldRequest::answered(answer),
        }
    }

    /// Has the clients come again whose requests were held for as long as is allowed. To be called now and then: ten times a second,
    /// say.
    pub fn answer_overdue(&self, now_ms: i64) {
        self.hold_queue.release_overdue(now_ms).tell(&Err(CoordinatorError::CoordinatorLoadInProgress));
    }

    // ---- what there is ----

    /// Whether ids may be missing from what [`served`](Self::served) gives: a partition is being loaded, or it is not
    /// [known](Self::elections_known) yet which ones there are. ListTransactions answers CoordinatorLoadInProgress then.
    pub fn is_loading(&self) -> bool {
        let partitions = self.partitions.lock();
        !partitions.are_known || partitions.led.values().any(Partition::is_loading)
    }

    /// Every partition that this broker leads, or why it cannot be asked.
    pub fn partitions(&self) -> BTreeMap<i32, Result<Arc<Shard>, CoordinatorError>> {
        self.partitions.lock().led.iter().map(|(number, partition)| (*number, partition.shard())).collect()
    }

    /// The partitions that are served, by number.
    pub fn served(&self) -> BTreeMap<i32, Arc<Shard>> {
        let shard = |(number, partition): (&i32, &Partition)| match &partition.state {
            State::Served(shard) => Some((*number, Arc::clone(shard))),
            _ => None,
        };
        self.partitions.lock().led.iter().filter_map(shard).collect()
    }

    /// The partitions that could not be loaded, or whose log has failed since, and why. After a failure open the log again, and call
    /// [`become_leader`](Self::become_leader) with it.
    pub fn refused(&self) -> BTreeMap<i32, String> {
        let partitions = self.partitions.lock();
        let refused = partitions.led.iter().filter_map(|(number, known)| Some((*number, known.refusal()?)));
        refused.collect()
    }

    /// How many requests are held.
    pub fn held(&self) -> usize {
        self.hold_queue.count()
    }

    /// For how long partitions were not served.
    pub fn windows(&self) -> Windows {
        let partitions = self.partitions.lock();
        let open = partitions.led.iter();
        let open = open.filter_map(|(number, partition)| Some((*number, partition.open_window()?)));
        Windows { open: open.collect(), held: self.hold_queue.waited(), ..partitions.windows.clone() }
    }
}
