//! The tables of a store, and the threads that maintain them.
//!
//! One thread does the short work, so that layers do not pile up while the other rebuilds a large index.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::options::TableOptions;
use super::state::TableState;
use super::tombstones::kept_tombstones;
use super::upkeep::Occasion;
use crate::log::{KeptTombstones, Log};
use crate::machine::sync::{AtomicBool, Event, Mutex};
use crate::store::context::Context;
use crate::store::error::Result;
use crate::store::task::{block_for, block_on, until};
use crate::store::topic::catalog::{Catalog, TopicState, is_internal};

/// The longest time for which a table that is not read falls behind its log.
const INTERVAL_MS_MAX: i64 = 100;

#[derive(Default)]
pub(crate) struct Tables {
    open: Mutex<Vec<Weak<TableState>>>,
    /// How many of the threads were started, which the first table does.
    pub(super) threads: Mutex<usize>,
    /// Set after each round of short work.
    has_followed: AtomicBool,
    followed: Event,
}

impl Tables {
    /// Returns the topic's table with these options, or a new one that has loaded nothing yet.
    pub(super) fn open(
        &self,
        context: &Arc<Context>,
        topic: &Arc<TopicState>,
        options: TableOptions,
    ) -> Arc<TableState> {
        let mut open = self.open.lock();
        open.retain(|table| table.strong_count() > 0);
        let tables = Vec::from_iter(open.iter().filter_map(Weak::upgrade));
        let known = tables.iter().find(|table| Arc::ptr_eq(&table.topic, topic) && table.options == options);
        let table = known.cloned().unwrap_or_else(|| {
            let table = Arc::new(TableState::new(Arc::clone(context), Arc::clone(topic), options));
            open.push(Arc::downgrade(&table));
            table
        });
        // Released before `tables`, which may by now have the last reference to one, and then frees its indexes.
        drop(open);
        table
    }

    /// Does the short work until the store stops.
    pub(super) fn follow(&self, context: &Context) {
        let interval_ms = context.settings.checkpoint_interval_ms.clamp(1, INTERVAL_MS_MAX);
        while block_for(context.stopped.wait(), Duration::from_millis(interval_ms.unsigned_abs())).is_none() {
            self.all().for_each(|table| table.follow());
            self.has_followed.store(true, Ordering::Release);
            self.followed.notify(1);
        }
        self.followed.notify(1);
    }

    /// Does the long work until the store stops. It starts after the short work, which has then released its layers.
    pub(super) fn maintain(&self, context: &Context) {
        let next_round = || match context.check() {
            Ok(()) => self.has_followed.swap(false, Ordering::AcqRel).then_some(true),
            Err(_) => Some(false),
        };
        while block_on(until(&self.followed, next_round)) {
            self.all().for_each(|table| table.maintain());
        }
    }

    /// Returns the function for the cleaner to call before each pass.
    pub(crate) fn before_pass(self: Arc<Self>, catalog: Arc<Catalog>) -> impl Fn(&Log, i64) + Send + Sync {
        move |log, now_ms| self.before_compaction(&catalog, log, now_ms)
    }

    /// Prepares for a compaction pass at `now_ms`, whose range has been chosen.
    fn before_compaction(&self, catalog: &Catalog, log: &Log, now_ms: i64) {
        let partition = log.topic_partition();
        let topic = catalog.topic(&partition.topic);
        let tables = Vec::from_iter(topic.iter().flat_map(|topic| self.of_topic(topic)));
        tables.iter().for_each(|table| table.before_compaction(partition.partition));
        let kept = match &topic {
            _ if is_internal(&partition.topic) => Ok(KeptTombstones::None),
            Some(topic) => kept_tombstones(topic, &tables, partition.partition, now_ms),
            // The topic is being created or deleted.
            None => Ok(KeptTombstones::All),
        };
        let kept = kept.unwrap_or_else(|error| {
            tracing::warn!(%partition, %error, "cannot look for deleted keys in other partitions; keeping all tombstones");
            KeptTombstones::All
        });
        *log.compaction.kept_tombstones.lock() = Some(kept);
    }

    /// Frees the tables of a topic that was deleted.
    pub(crate) fn release(&self, topic: &Arc<TopicState>) {
        self.of_topic(topic).for_each(|table| table.release());
    }

    /// Frees all tables of a store that has stopped, after checkpointing them if it is healthy.
    pub(crate) fn close(&self, catalog: &Catalog, is_healthy: bool) -> Result<()> {
        let mut result = Ok(());
        for table in self.all() {
            result = result.and(table.checkpoint(Occasion::Last, || is_healthy));
            table.release();
        }
        // Waits for the checkpoints that callers' threads began before the store stopped.
        let topics = Vec::from_iter(catalog.topics.read().values().cloned());
        topics.iter().for_each(|topic| drop(topic.table_files.lock()));
        result
    }

    fn of_topic(&self, topic: &Arc<TopicState>) -> impl Iterator<Item = Arc<TableState>> {
        self.all().filter(move |table| Arc::ptr_eq(&table.topic, topic))
    }

    /// Takes each table only when it is reached, so that the others can be freed during its work.
    fn all(&self) -> impl Iterator<Item = Arc<TableState>> {
        let open = self.open.lock().clone();
        open.into_iter().filter_map(|table| table.upgrade())
    }
}
