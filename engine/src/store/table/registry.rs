//! Keeps track of a store's open tables, and passes background jobs and events, such as compaction, on to them.
//!
//! It holds only weak references, so a table is freed with its user's last handle.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::options::TableOptions;
use super::state::TableState;
use super::tombstones::kept_tombstones;
use crate::compaction::BeforePass;
use crate::log::{KeptTombstones, Log};
use crate::runtime::scheduler::{Due, Occasion};
use crate::store::context::context::Context;
use crate::store::context::job::Work;
use crate::store::error::Result;
use crate::store::partition::catalog::{Catalog, TopicState, is_internal};
use crate::store::partition::partition::Partition;
use crate::sys::machine::sync::Mutex;

/// The tables by the name of their topic.
#[derive(Default)]
pub(crate) struct Tables(Mutex<BTreeMap<String, Vec<Weak<TableState>>>>);

impl Tables {
    /// Returns the topic's table with these options, or a new one that has loaded nothing yet.
    pub(crate) fn open(
        &self,
        context: &Arc<Context>,
        topic: &Arc<TopicState>,
        options: TableOptions,
    ) -> Arc<TableState> {
        let mut all = self.0.lock();
        let open = all.entry(topic.name.clone()).or_default();
        open.retain(|table| table.strong_count() > 0);

        let tables = Vec::from_iter(open.iter().filter_map(Weak::upgrade));
        let known = tables.iter().find(|table| Arc::ptr_eq(&table.topic, topic) && table.options == options);
        let table = known.cloned().unwrap_or_else(|| {
            let table = Arc::new(TableState::new(Arc::clone(context), Arc::clone(topic), options));
            open.push(Arc::downgrade(&table));
            table
        });

        // Unlock before `tables` is dropped. By now `tables` may hold the last reference to a table, and freeing an
        // index takes long.
        drop(all);
        table
    }

    /// Lets each table follow a partition's new records, and schedule the longer jobs that are due.
    pub(crate) fn follow(&self, partition: &Partition) {
        self.named(&partition.topic_partition().topic).for_each(|table| table.follow(partition));
    }

    /// Runs one kind of longer job on a partition of each table. If a table wants the job again, it is scheduled here,
    /// so the result has no due time. All tables get their turn, and then the first error is returned.
    pub(crate) fn work(&self, work: Work, partition: &Partition, occasion: Occasion) -> Result<Option<Due>> {
        let mut result = Ok(());
        for table in self.named(&partition.topic_partition().topic) {
            match table.work(work, partition, occasion) {
                Ok(Some(due)) => partition.schedule(work, due),
                Ok(None) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result.map(|()| None)
    }

    /// Returns the function for the cleaner to call before each pass. Its references are weak, because the catalog has the cleaner.
    pub(crate) fn before_pass(self: &Arc<Self>, catalog: &Arc<Catalog>) -> BeforePass {
        let tables = Arc::downgrade(self);
        let catalog = Arc::downgrade(catalog);
        Box::new(move |log, now_ms| {
            let (tables, catalog) = tables.upgrade().zip(catalog.upgrade()).expect("a close ends all passes");
            tables.before_compaction(&catalog, log, now_ms);
        })
    }

    /// Prepares for a compaction pass at `now_ms`, whose range has been chosen: brings the tables up to date, and tells
    /// the log which tombstones to keep.
    fn before_compaction(&self, catalog: &Catalog, log: &Log, now_ms: i64) {
        let partition = log.topic_partition();
        let topic = catalog.topic(&partition.topic);
        let tables = Vec::from_iter(topic.iter().flat_map(|topic| self.of_topic(topic)));
        tables.iter().for_each(|table| table.before_compaction(partition.partition));

        let kept = if is_internal(&partition.topic) {
            Ok(KeptTombstones::None)
        } else if let Some(topic) = &topic {
            kept_tombstones(topic, &tables, partition.partition, now_ms)
        } else {
            // The topic is being created or deleted.
            Ok(KeptTombstones::All)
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
        self.0.lock().remove(&topic.name);
    }

    /// Frees all tables of a store that has stopped, after checkpointing them if it `may_write`.
    pub(crate) fn close(&self, catalog: &Catalog, may_write: bool) {
        let topics = Vec::from_iter(catalog.topics.read().values().cloned());
        for topic in topics {
            let tables = Vec::from_iter(self.of_topic(&topic));
            if may_write && !tables.is_empty() {
                // Copy the list, so that its lock is released. The job takes that lock again, and would deadlock if a
                // call that adds partitions were waiting for it in between.
                let partitions = topic.partitions.read().clone();
                for partition in partitions.values() {
                    catalog
                        .context
                        .scheduler
                        .run_here(&partition.job(Work::CheckpointTables), Occasion::Closing);
                }
            }
            tables.iter().for_each(|table| table.release());
            // Wait for a checkpoint that a caller's thread began before the store stopped.
            drop(topic.table_files.lock());
        }
    }

    fn of_topic(&self, topic: &Arc<TopicState>) -> impl Iterator<Item = Arc<TableState>> {
        self.named(&topic.name).filter(move |table| Arc::ptr_eq(&table.topic, topic))
    }

    /// The open tables of a topic. Each weak reference is upgraded only when the iterator reaches it, so that long work
    /// on one table does not keep the others from being freed.
    fn named(&self, topic: &str) -> impl Iterator<Item = Arc<TableState>> + use<> {
        let open = self.0.lock().get(topic).cloned().unwrap_or_default();
        open.into_iter().filter_map(|table| table.upgrade())
    }
}
