//! What outlives the store's processes: the disk, the model and the remote clients.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use redrive::{Durability, GroupCommit, Offset, Store, StoreOptions, TopicPartition};

use crate::disk::Disk;
use crate::faults::FaultKind;
use crate::history::{History, Mode, Operation, Settings, Syncs};
use crate::model::{Model, Place};
use crate::operations::{Client, Sequencer, Unfetched};
use crate::planted::Bug;
use crate::scheduler::{Scheduler, lock};

pub(crate) const DIRECTORY: &str = "/data/store";

pub(crate) struct World<'a> {
    pub(crate) scheduler: &'a Scheduler,
    pub(crate) settings: &'a Settings,
    pub(crate) bug: Option<Bug>,
    pub(crate) disk: Arc<Disk>,
    model: Mutex<Model>,
    pub(crate) clients: [Mutex<Client>; 2],
    pub(crate) sequencers: Mutex<BTreeMap<Place, Sequencer>>,
    /// The sum of the steps by which the wall clock was set back.
    set_back_ms: AtomicI64,
    /// The latest leader epoch. The lock is held during a role change.
    pub(crate) leader_epoch: Mutex<i32>,
    /// The batches that a truncated follower has yet to get from its leader.
    pub(crate) unfetched: Mutex<Option<Unfetched>>,
    /// For each partition, the offsets between its last batch and the offset to which it was last truncated after it had
    /// diverged. Compaction has removed their batches.
    pub(crate) truncated_gaps: Mutex<BTreeMap<TopicPartition, Range<Offset>>>,
    /// The checkpoints that the history has damaged. The engine may have replaced them since.
    pub(crate) damaged_checkpoints: Mutex<BTreeSet<PathBuf>>,
    pub(crate) coverage: Mutex<Coverage>,
}

/// Counts of what the histories have reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage {
    /// The operations that did their work and succeeded.
    pub(crate) succeeded: BTreeMap<Operation, u64>,
    /// The operations that ran in a step in which a fault struck.
    pub(crate) faulted: BTreeMap<(Operation, FaultKind), u64>,
    /// Work of the background tasks, and other events that no operation stands for.
    pub(crate) events: BTreeMap<&'static str, u64>,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: &Self) {
        fn add<K: Copy + Ord>(sums: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
            counts.iter().for_each(|(key, count)| *sums.entry(*key).or_default() += count);
        }
        add(&mut self.succeeded, &other.succeeded);
        add(&mut self.faulted, &other.faulted);
        add(&mut self.events, &other.events);
    }
}

impl<'a> World<'a> {
    pub(crate) fn new(scheduler: &'a Scheduler, history: &'a History, bug: Option<Bug>) -> Self {
        let settings = &history.settings;
        let disk = Disk::new(history.seed, settings.file_system);

        if bug == Some(Bug::DiskIgnoresSyncs) {
            disk.storage.sabotage(redrive::internals::Sabotage::NoSync);
        }
        Self {
            scheduler,
            settings,
            bug,
            disk,
            model: Mutex::new(Model::new(settings.id_expiration_ms)),
            clients: Default::default(),
            sequencers: Mutex::default(),
            set_back_ms: AtomicI64::new(0),
            leader_epoch: Mutex::new(0),
            unfetched: Mutex::new(None),
            truncated_gaps: Mutex::default(),
            damaged_checkpoints: Mutex::default(),
            coverage: Mutex::default(),
        }
    }

    /// The guard must not be held during a call to the store.
    pub(crate) fn model(&self) -> MutexGuard<'_, Model> {
        lock(&self.model)
    }

    pub(crate) fn set_clock_back(&self, step: Duration) {
        self.set_back_ms.fetch_add(step.as_millis() as i64, Ordering::Relaxed);
        self.scheduler.set_wall_clock_back(step);
    }

    /// The wall clock if it had never been set back. Whatever has expired so far is due at this time.
    pub(crate) fn latest_ms(&self) -> i64 {
        self.scheduler.now_ms() + self.set_back_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub(crate) fn is_replicated(&self) -> bool {
        self.settings.mode == Mode::Replicated
    }

    /// The history's options for the running process, without its mode.
    pub(crate) fn options(&self) -> StoreOptions {
        let delayed = GroupCommit { appends: 3, bytes: 1 << 20, interval: Duration::from_millis(20) };
        let durability = match self.settings.syncs {
            Syncs::Group => Durability::Group(GroupCommit::default()),
            Syncs::DelayedGroup => Durability::Group(delayed),
            Syncs::PageCache => Durability::PageCache,
        };
        let id_expiration_ms =
            if self.has_bug(Bug::IdsExpireEarly) { 1 } else { self.settings.id_expiration_ms };
        let mut options = Store::options()
            .storage(self.disk.mount())
            .durability(durability)
            .set("transactional.id.expiration.ms", id_expiration_ms);
        // With frequent checkpoints, the few producers of a history are treated as many.
        if self.settings.properties.contains(&("redrive.checkpoint.min.bytes", "1")) {
            options = options.keep_active_producers(0);
        } else if self.settings.properties.contains(&("redrive.checkpoint.min.bytes", "256")) {
            options = options.keep_active_producers(1);
        }
        for (property, value) in &self.settings.properties {
            options = options.set(property, value);
        }
        options
    }

    pub(crate) fn options_in_mode(&self) -> StoreOptions {
        match self.settings.mode {
            Mode::Default => self.options(),
            Mode::KeepsOpenTransactions => self.options().keep_open_transactions(),
            Mode::Replicated => self.options().replicated(),
        }
    }

    /// Kills the process, or cuts the power if the store is meant to survive that.
    pub(crate) fn crash(&self, seed: u64) {
        let may_lose_power = self.settings.syncs != Syncs::PageCache && !seed.is_multiple_of(3);
        self.disk.crash(if may_lose_power { FaultKind::PowerLoss } else { FaultKind::Kill }, seed);
    }

    pub(crate) fn count_success(&self, operation: Operation) {
        *lock(&self.coverage).succeeded.entry(operation).or_default() += 1;
    }

    pub(crate) fn count_fault(&self, operation: Operation, fault: FaultKind) {
        *lock(&self.coverage).faulted.entry((operation, fault)).or_default() += 1;
    }

    pub(crate) fn count_event(&self, event: &'static str, count: u64) {
        *lock(&self.coverage).events.entry(event).or_default() += count;
    }
}
