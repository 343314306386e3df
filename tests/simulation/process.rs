//! One process with an open store, from `open` to its close or crash.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use redrive::{Producer, Store, StoreError, Table, TopicConfig};

use crate::operations::{KeptSnapshot, Prepared, Replicator, Waiter, catch_up};
use crate::planted::Bug;
use crate::rules::Checked;
use crate::scheduler::lock;
use crate::world::{DIRECTORY, World};

pub(crate) struct Process {
    pub(crate) store: Store,
    /// The disk's number for this process. A crash moves the disk on to the next number.
    number: u64,
    /// Whether a fault has struck it. From then on any call may fail, but none may return wrong data.
    pub(crate) has_faulted: bool,
    /// The current producer of each id in `PRODUCER_IDS`.
    pub(crate) producers: [Mutex<Option<Producer>>; 3],
    pub(crate) fenced_producers: Mutex<Vec<Producer>>,
    pub(crate) prepared: Mutex<Vec<Prepared>>,
    pub(crate) waiters: Mutex<Vec<Waiter>>,
    /// By topic number.
    pub(crate) tables: Mutex<BTreeMap<usize, Table>>,
    pub(crate) snapshot: Mutex<Option<KeptSnapshot>>,
    /// The topics that the current step changes. Only one operation of a step changes each.
    pub(crate) changed_topics: Mutex<BTreeSet<&'static str>>,
    pub(crate) is_closed: AtomicBool,
    /// A countdown of acknowledgements: the process crashes right after the last. 0 if no such crash is planned.
    pub(crate) answers_until_crash: AtomicU64,
    pub(crate) replicator: Option<Arc<Replicator>>,
}

impl Process {
    /// Opens the store, and does what its application does at startup.
    pub(crate) fn start(world: &World) -> Result<Self, StoreError> {
        let number = world.disk.process();
        world.model().opens += 1;
        let replicator = world.is_replicated().then(Arc::<Replicator>::default);

        let mut options = world.options_in_mode();
        if let Some(replicator) = replicator.clone() {
            options = options.on_append(move |_| replicator.wake());
        } else if world.has_bug(Bug::CallbackPanics) {
            options = options.on_append(|partition| assert!(partition.partition == 0, "a planted panic"));
        }

        let process = Self {
            store: options.open(DIRECTORY)?,
            number,
            has_faulted: false,
            producers: Default::default(),
            fenced_producers: Mutex::default(),
            prepared: Mutex::default(),
            waiters: Mutex::default(),
            tables: Mutex::default(),
            snapshot: Mutex::default(),
            changed_topics: Mutex::default(),
            is_closed: AtomicBool::new(false),
            answers_until_crash: AtomicU64::new(0),
            replicator,
        };
        process.prepare(world).map(|()| process)
    }

    fn prepare(&self, world: &World) -> Result<(), StoreError> {
        if let Some(partitions) = world.settings.offsets_partitions {
            let config = TopicConfig::consumer_offsets(partitions).set("segment.bytes", 1024);
            self.store.topic("__consumer_offsets", config.set("delete.retention.ms", 1000))?;
        }
        if let Some(replicator) = &self.replicator {
            catch_up(world, &self.store)?;
            replicator.start(world, &self.store)?;
        }
        Ok(())
    }

    pub(crate) fn is_dead(&self, world: &World) -> bool {
        world.disk.process() != self.number
    }

    /// Whether the store has stopped accepting writes.
    pub(crate) fn is_stopped(&self) -> bool {
        pin!(self.store.failed()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    pub(crate) fn close(&self) -> Result<(), StoreError> {
        self.is_closed.store(true, Ordering::Relaxed);
        self.store.close()
    }

    /// Closes the store, which must end every wait. After a crash that only stops its threads, because the disk ignores
    /// them.
    pub(crate) fn end(self) -> Checked<Result<(), StoreError>> {
        let closed = self.close();
        let waiters = std::mem::take(&mut *lock(&self.waiters));
        waiters.into_iter().try_for_each(Waiter::join)?;
        Ok(closed)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.close();
        if let Some(replicator) = &self.replicator {
            replicator.stop();
        }
    }
}
