//! An open store, with the handles that its clients share.

use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use redrive::store::Record;
use redrive::{Producer, Store, StoreError, StoreOptions, Table, Topic, TopicConfig};

use super::counter::{Counter, EVENTS, NAMES, Place, ReadEnd, STATE, TOPICS, by_counter};
use super::plan::Settings;
use crate::rules::{Invariant, Violation};
use crate::scheduler::{hold_back, lock};

/// The payload of the panics that the workload raises on purpose. They bypass the panic hook.
pub(super) struct PlannedPanic;

/// Why an operation has ended early.
#[derive(Debug)]
pub(super) enum Stop {
    Failed(StoreError),
    Violated(Violation),
}

pub(super) type Attempt<T = ()> = Result<T, Stop>;

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

impl From<Violation> for Stop {
    fn from(violation: Violation) -> Self {
        Self::Violated(violation)
    }
}

impl Stop {
    /// The violation by a call that had no reason to fail.
    pub(super) fn into_violation(self, call: &str) -> Violation {
        match self {
            Self::Failed(error) => Invariant::Availability.violated(format!("{call} failed: {error}")),
            Self::Violated(Violation { invariant, detail }) => {
                invariant.violated(format!("{call}: {detail}"))
            }
        }
    }
}

pub(super) struct Session {
    pub(super) store: Store,
    /// The number of crashes before it was opened.
    pub(super) process: u64,
    pub(super) topics: Vec<Topic>,
    pub(super) table: Mutex<Option<Table>>,
    /// By counter, its producer and the last count that this has sent. The lock also keeps the counter to one
    /// writer at a time, except for the contested one.
    pub(super) producers: [Mutex<Option<(Producer, u64)>>; NAMES.len()],
    /// The calls of `on_append` up to the one that panics, or 0.
    pub(super) calls_until_panic: Arc<AtomicU64>,
    /// Set before a close or a fault. From then on any call may fail, but none may hang or return wrong data.
    pub(super) may_fail: AtomicBool,
    /// Set before a fault, after which a close may fail too.
    pub(super) has_faulted: AtomicBool,
    /// Set before the first transaction of a broker client, which may stay open.
    pub(super) has_remote_client: AtomicBool,
}

impl Session {
    pub(super) fn open(
        mut options: StoreOptions,
        directory: &Path,
        settings: &Settings,
        process: u64,
    ) -> Attempt<Self> {
        for (property, value) in &settings.properties {
            options = options.set(property, value);
        }

        let calls_until_panic = Arc::new(AtomicU64::new(0));
        let appends = AtomicU64::new(0);
        let calls = Arc::clone(&calls_until_panic);
        let options = options.durability(settings.durability).on_append(move |partition| {
            // A large commit is open here, and hides the later commits of others.
            if partition.topic == TOPICS[STATE] && appends.fetch_add(1, Relaxed).is_multiple_of(3) {
                (0..12).for_each(|_| hold_back());
            }
            if calls.try_update(Relaxed, Relaxed, |calls| calls.checked_sub(1)) == Ok(1) {
                resume_unwind(Box::new(PlannedPanic));
            }
        });
        let store = options.open(directory)?;

        let mut topics = Vec::new();
        for name in TOPICS {
            let mut config =
                TopicConfig::partitions(settings.partitions).set("segment.bytes", settings.segment_bytes);
            if name == TOPICS[STATE] {
                let batch_bytes = if settings.has_small_batches { 120 } else { 100_000 };
                config = config.compacted().set("max.message.bytes", batch_bytes);
            }
            topics.push(store.get_topic(name).map_or_else(|| store.create_topic(name, config), Ok)?);
        }

        Ok(Self {
            store,
            process,
            topics,
            table: Mutex::default(),
            producers: Default::default(),
            calls_until_panic,
            may_fail: AtomicBool::new(false),
            has_faulted: AtomicBool::new(false),
            has_remote_client: AtomicBool::new(false),
        })
    }

    pub(super) fn expect_fault(&self) {
        self.has_faulted.store(true, Relaxed);
        self.may_fail.store(true, Relaxed);
    }

    /// The table of the compacted topic. It is loaded without the lock, so that several clients may load it at once.
    pub(super) fn table(&self) -> Result<Table, StoreError> {
        if let Some(table) = lock(&self.table).clone() {
            return Ok(table);
        }
        let table = self.topics[STATE].table()?;
        lock(&self.table).get_or_insert_with(|| table.clone());
        Ok(table)
    }

    pub(super) fn records(&self, place: Place) -> Result<Vec<Record>, StoreError> {
        self.topics[place.topic].read_committed(place.partition, ..)?.collect()
    }

    pub(super) fn position(&self, counter: &Counter) -> Result<u64, StoreError> {
        Ok(self.store.position(counter.name(), &self.topics[EVENTS], 0)?.map_or(0, i64::unsigned_abs))
    }

    /// Returns a count of a store that was just opened, on which all partitions and the position must agree.
    pub(super) fn recovered_count(&self, counter: &Counter) -> Attempt<u64> {
        let mut counts = Vec::new();
        for place in &counter.places {
            let changes = by_counter(&self.records(*place)?, place.partition);
            counts.push(counter.count_in_log(*place, &changes[counter.number], ReadEnd::AfterIncrement)?);
        }
        if counter.has_position {
            counts.push(self.position(counter)?);
        }
        Invariant::Atomicity.require(counts.iter().all(|count| *count == counts[0]), || {
            format!("{} is at {counts:?} in {:?} and its position", counter.name(), counter.places)
        })?;
        Ok(counts[0])
    }
}
