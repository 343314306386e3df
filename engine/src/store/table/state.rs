//! One table, with all its partitions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use super::options::TableOptions;
use super::partition::{Budget, Occasion, TablePartition, Version};
use super::shared_keys::{HiddenKeys, SharedKeys};
use crate::store::context::Context;
use crate::store::error::{Result, StoreError};
use crate::store::topic::catalog::TopicState;
use crate::types::TopicPartition;

/// In ascending order.
type Partitions = Vec<Arc<TablePartition>>;

/// What the handles of a table share. It does not keep the store open.
pub(super) struct TableState {
    context: Arc<Context>,
    pub(super) topic: Arc<TopicState>,
    pub(super) options: TableOptions,
    pub(super) budget: Arc<Budget>,
    /// Empty once the topic is deleted or the store is closed.
    partitions: ArcSwap<Partitions>,
    /// Held while `partitions` is replaced.
    changing: Mutex<()>,
    /// With its share of the budget.
    shared_keys: Mutex<(SharedKeys, u64)>,
}

/// All partitions, each at one moment.
pub(super) struct Contents {
    pub(super) versions: Vec<Arc<Version>>,
    pub(super) hidden: Arc<HiddenKeys>,
    pub(super) hidden_count: usize,
}

impl TableState {
    pub(super) fn new(context: Arc<Context>, topic: Arc<TopicState>, options: TableOptions) -> Self {
        Self {
            context,
            topic,
            budget: Arc::new(Budget::new(options.memory_bytes_max)),
            options,
            partitions: ArcSwap::default(),
            changing: Mutex::default(),
            shared_keys: Mutex::default(),
        }
    }

    /// Returns the partitions that the topic has now, which is at least one.
    #[inline]
    pub(super) fn partitions(&self) -> Result<Guard<Arc<Partitions>>> {
        let partitions = self.partitions.load();
        // A topic only gains partitions, until its deletion takes them all.
        if !partitions.is_empty() && partitions.len() == self.topic.partitions_len.load(Ordering::Acquire) {
            return Ok(partitions);
        }
        self.add_partitions().map(Guard::from_inner)
    }

    /// Like [`partitions`](Self::partitions), for an answer about the whole topic. A directory from a cluster may lack some.
    #[inline]
    pub(super) fn all_partitions(&self) -> Result<Guard<Arc<Partitions>>> {
        let partitions = self.partitions()?;
        // The partition count of such a topic is its highest number plus one, so only a gap can show.
        if partitions.last().is_some_and(|last| last.number() as usize >= partitions.len()) {
            let gap = (0..).zip(partitions.iter()).find(|(number, partition)| *number != partition.number());
            return Err(self.unknown(gap.map_or(0, |(number, _)| number)));
        }
        Ok(partitions)
    }

    #[cold]
    fn add_partitions(&self) -> Result<Arc<Partitions>> {
        let _changing = self.changing.lock();
        if self.context.is_closed() {
            return Err(StoreError::Closed);
        }
        let wanted = self.topic.partitions.read().clone();
        if wanted.is_empty() {
            return Err(self.unknown(0));
        }
        let known = self.partitions.load_full();
        let count = wanted.len();
        let mut partitions = Vec::with_capacity(count);
        for (number, partition) in wanted {
            partitions.push(match known.binary_search_by_key(&number, |known| known.number()) {
                Ok(index) => Arc::clone(&known[index]),
                Err(_) => {
                    Arc::new(TablePartition::new(partition, count, &self.options, Arc::clone(&self.budget)))
                }
            });
        }
        let partitions = Arc::new(partitions);
        self.partitions.store(Arc::clone(&partitions));
        Ok(partitions)
    }

    pub(super) fn partition_count(&self) -> i32 {
        self.topic.config.read().partitions
    }

    pub(super) fn version(&self, number: i32) -> Result<Arc<Version>> {
        let partitions = self.partitions()?;
        let index = partitions.binary_search_by_key(&number, |partition| partition.number());
        partitions[index.map_err(|_| self.unknown(number))?].current()
    }

    pub(super) fn versions(&self) -> Result<Vec<Arc<Version>>> {
        self.partitions()?.iter().map(|partition| partition.current()).collect()
    }

    pub(super) fn contents(&self) -> Result<Contents> {
        // Locked first, so that each update gets later versions than the one before it.
        let mut guard = self.shared_keys.lock();
        let (shared_keys, held) = &mut *guard;
        let partitions = self.all_partitions()?;
        let versions: Vec<_> =
            partitions.iter().map(|partition| partition.current()).collect::<Result<_>>()?;
        if versions.len() > 1 {
            let reserve = |keys: &SharedKeys| {
                self.budget.resize(held, keys.memory_bytes, &partitions[0].partition, || keys.hidden.len())
            };
            // After an error it is empty, and the next update starts over.
            let updated = std::mem::take(shared_keys).update(&versions, self.partition_count(), reserve);
            *shared_keys = updated.inspect_err(|_| self.budget.release(held))?;
        }
        Ok(Contents {
            versions,
            hidden: Arc::clone(&shared_keys.hidden),
            hidden_count: shared_keys.hidden_count,
        })
    }

    /// Catches up in the background, and writes the checkpoints that are due.
    pub(super) fn maintain(&self) -> Result<()> {
        let Ok(partitions) = self.partitions() else { return Ok(()) };
        for partition in partitions.iter().take_while(|_| self.context.check().is_ok()) {
            partition.follow();
        }
        self.checkpoint(Occasion::Periodic, || self.context.check().is_ok())
    }

    /// Writes the checkpoints that are due, for as long as `may_write` holds.
    pub(super) fn checkpoint(&self, occasion: Occasion, may_write: impl Fn() -> bool) -> Result<()> {
        let mut result = Ok(());
        for partition in self.partitions.load_full().iter() {
            // Until this is released, no deletion can move the directory, and no close can unlock it.
            let _files = self.topic.table_files.lock();
            if may_write() && self.topic.partitions_len.load(Ordering::Acquire) > 0 {
                result = result.and(partition.checkpoint(occasion));
            }
        }
        result
    }

    /// Frees the indexes and the segments that they pin, once the topic is deleted or the store is closed.
    pub(super) fn release(&self) {
        let _changing = self.changing.lock();
        self.partitions.store(Arc::default());
    }

    fn unknown(&self, number: i32) -> StoreError {
        StoreError::UnknownPartition(TopicPartition::new(&*self.topic.name, number))
    }
}

impl Drop for TableState {
    fn drop(&mut self) {
        let may_write = || self.context.check().is_ok() && !std::thread::panicking();
        if let Err(error) = self.checkpoint(Occasion::Last, may_write) {
            tracing::warn!(topic = self.topic.name, %error, "cannot checkpoint a table; its next load will be slower");
        }
    }
}
