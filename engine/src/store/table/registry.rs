//! The tables of a store, and the thread that maintains them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::options::TableOptions;
use super::partition::Occasion;
use super::state::TableState;
use crate::store::context::Context;
use crate::store::error::Result;
use crate::store::task::block_for;
use crate::store::topic::catalog::{Catalog, TopicState};

/// The longest time for which a table that is not read falls behind its log, or pins deleted segments.
const INTERVAL_MS_MAX: i64 = 1000;

#[derive(Default)]
pub(crate) struct Tables {
    open: Mutex<Vec<Weak<TableState>>>,
    /// Whether the thread was started, which the first table does.
    pub(super) has_thread: Mutex<bool>,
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
        // Released before `tables`, which may by now have the last reference to one, and then writes its checkpoints.
        drop(open);
        table
    }

    /// Runs until the store stops.
    pub(super) fn run(&self, context: &Context) {
        let interval_ms = context.settings.checkpoint_interval_ms.clamp(1, INTERVAL_MS_MAX);
        while block_for(context.stopped.wait(), Duration::from_millis(interval_ms.unsigned_abs())).is_none() {
            for table in self.all() {
                // Not a failure of the store, which would then close without its own checkpoints.
                if let Err(error) = table.maintain() {
                    tracing::warn!(topic = table.topic.name, %error, "cannot checkpoint a table");
                }
            }
        }
    }

    /// Frees the tables of a topic that was deleted.
    pub(crate) fn release(&self, topic: &Arc<TopicState>) {
        self.all().filter(|table| Arc::ptr_eq(&table.topic, topic)).for_each(|table| table.release());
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

    /// Takes each table only when it is reached, so that the others can be freed during its work.
    fn all(&self) -> impl Iterator<Item = Arc<TableState>> {
        let open = self.open.lock().clone();
        open.into_iter().filter_map(|table| table.upgrade())
    }
}
