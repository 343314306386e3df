//! Keeps track of a store's partitions of `__consumer_offsets`, and runs the background jobs that keep them current.
//!
//! Every partition has an in-memory state that follows its log. A partition that this store leads also has a
//! [shard](super::shard).

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::followed::Followed;
use super::shard::OffsetsShard;
use crate::format::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, partition_for};
use crate::format::types::TopicPartition;
use crate::replay::Wanted;
use crate::runtime::scheduler::{Due, Occasion};
use crate::store::config::TopicConfig;
use crate::store::context::context::Context;
use crate::store::context::job::Work;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::{Catalog, TopicState};
use crate::store::partition::partition::Partition;
use crate::sys::machine::sync::Mutex;

/// Kafka's default for `offsets.topic.num.partitions`.
const KAFKA_PARTITIONS: i32 = 50;
/// How long the follow job waits for the lock on a partition's state. That is long enough to outlast a request, but
/// usually not a load, which the job must not wait for.
const LOCK_WAIT: Duration = Duration::from_millis(5);

impl TopicConfig {
    /// Kafka's settings for `__consumer_offsets`. A store creates that topic with one partition and no `segment.bytes`
    /// when it is first used, unless it is [replicated](super::super::StoreOptions::replicated).
    pub fn consumer_offsets(partitions: i32) -> Self {
        Self::partitions(partitions).compacted().set("segment.bytes", 100 << 20)
    }
}

#[derive(Default)]
pub(crate) struct Offsets {
    /// The partitions that this store leads, by number.
    shards: Mutex<BTreeMap<i32, Arc<OffsetsShard>>>,
    /// All partitions, by their serial number, which is unique in the store. This lock is taken after `shards`.
    followed: Mutex<BTreeMap<usize, Arc<Followed>>>,
}

impl Offsets {
    /// Returns the partition that holds a group. Unless the store is replicated, it creates the topic if that is
    /// missing.
    pub(crate) fn partition_for_write(catalog: &Catalog, group: &str) -> Result<Partition> {
        if !catalog.context.options.is_replicated {
            prepare_for_writes(catalog)?;
        }
        Self::partition_for_read(catalog, group)
    }

    /// Whether [`partition_for_write`](Self::partition_for_write) would create the topic, or finish its creation.
    pub(crate) fn needs_creation(catalog: &Catalog) -> bool {
        !catalog.context.options.is_replicated
            && catalog.topic(CONSUMER_OFFSETS_TOPIC).is_none_or(|topic| is_unfinished(&topic))
    }

    /// Returns the partition that holds a group. It fails if the topic is missing.
    pub(crate) fn partition_for_read(catalog: &Catalog, group: &str) -> Result<Partition> {
        let count = partition_count(catalog.topic(CONSUMER_OFFSETS_TOPIC).as_deref());
        let count = NonZero::new(count.unsigned_abs()).unwrap_or(NonZero::<u32>::MIN);
        catalog.partition(CONSUMER_OFFSETS_TOPIC, partition_for(group.as_bytes(), count))
    }

    // ---- jobs ----

    /// The *follow job*, which runs after a partition's log has changed. It applies the new records, so that a request
    /// finds few left to apply. Then it schedules any long work that is due.
    pub(crate) fn follow(&self, partition: &Partition) {
        let number = partition.topic_partition().partition;
        let mut shards = self.shards.lock();
        // Drop the shard if its leadership has ended, or if its failed load is due to be repeated.
        let shard = shards.get(&number).cloned().filter(|shard| shard.check().is_ok());
        if shard.is_none() {
            shards.remove(&number);
        }
        drop(shards);

        let is_leader = partition.leader_epoch().is_some();
        let has_loaded_shard = shard.as_ref().is_some_and(|shard| shard.is_loaded());
        if is_leader && !has_loaded_shard {
            // Leave a new leader's partition to its load job, which schedules this job again when it has finished.
            return;
        }

        let followed = self.followed(partition);
        let Some(state) = followed.state.try_lock_for(LOCK_WAIT) else {
            // A load probably has the lock. Run this job again later.
            return partition.follow_soon();
        };
        let Some(applied) = followed.caught_up(state) else {
            // The state is missing or cannot be extended, so it needs a load.
            return partition.schedule(Work::RebuildOffsets, followed.loading.end());
        };

        if let Some(shard) = shard {
            // Forget the commits that have now been applied, and so are no longer in flight.
            shard.committing.lock().retain(|_, last| *last >= applied.next);
        }
        if let Some(due) = followed.checkpoint_due(&applied, Occasion::Running) {
            partition.schedule(Work::CheckpointOffsets, due);
        }
        if let Some(due) = followed.merge_due(&applied) {
            partition.schedule(Work::MergeOffsets, due);
        }
    }

    /// Loads a partition that this store leads.
    pub(crate) fn load(&self, partition: &Partition) -> Option<Due> {
        self.shard(partition).ok()?.load()
    }

    /// Loads a partition again before a request needs it. A request does not wait for this job to start, but loads by
    /// itself.
    pub(crate) fn rebuild(&self, partition: &Partition) -> Result<Option<Due>> {
        let followed = self.followed(partition);
        if let pause_end @ Due::At(_) = followed.loading.end() {
            // The pause after the previous load has not ended yet.
            return Ok(Some(pause_end));
        }
        let loaded = followed.loading.run_and_pause(|| followed.current().map(drop));
        loaded.map_err(|error| followed.store_error(error))?;
        Ok(None)
    }

    pub(crate) fn merge(&self, catalog: &Catalog, partition: &Partition) -> Option<Due> {
        self.followed(partition).merge(&*catalog.topic(CONSUMER_OFFSETS_TOPIC)?)
    }

    pub(crate) fn checkpoint(
        &self,
        catalog: &Catalog,
        partition: &Partition,
        occasion: Occasion,
    ) -> Result<Option<Due>> {
        let Some(topic) = catalog.topic(CONSUMER_OFFSETS_TOPIC) else { return Ok(None) };
        Ok(self.followed(partition).checkpoint(&topic, occasion)?)
    }

    /// Frees the state of a store that has stopped.
    pub(crate) fn stop(&self, context: &Context) {
        self.shards.lock().clear();
        // A read-only store keeps its state, because its positions can still be read.
        let is_read_only = matches!(context.check(), Err(StoreError::ReadOnly));
        let keeps_state = is_read_only && !context.is_closed();
        if !keeps_state {
            self.followed.lock().clear();
        }
    }

    /// Frees the partitions if their topic was deleted. The caller must keep the topic from being created again during
    /// the call.
    pub(crate) fn forget_deleted(&self, catalog: &Catalog) {
        if catalog.topic(CONSUMER_OFFSETS_TOPIC).is_none() {
            self.shards.lock().clear();
            self.followed.lock().clear();
        }
    }

    // ---- requests ----

    /// Returns a committed offset from a store that has stopped. Only the first call for a partition loads it.
    pub(crate) fn committed_after_stop(
        &self,
        partition: &Partition,
        group: &str,
        name: &TopicPartition,
    ) -> Result<Option<OffsetCommit>> {
        let followed = self.followed(partition);
        let wanted = [Wanted::Offset(group.as_bytes(), name)];
        let applied = followed.current_with(&wanted).map_err(|error| followed.store_error(error))?;
        Ok(applied.groups.get(group, name))
    }

    /// Makes the next request repeat each load that has failed.
    pub(crate) fn forget_failed_loads(&self) {
        self.shards.lock().retain(|_, shard| !shard.has_failed());
    }

    /// The shards of all partitions that this store leads.
    pub(crate) fn led(&self, catalog: &Catalog) -> Vec<Arc<OffsetsShard>> {
        let Some(topic) = catalog.topic(CONSUMER_OFFSETS_TOPIC) else { return Vec::new() };
        let partitions = topic.partitions.read().clone();
        partitions.values().filter_map(|partition| self.shard(partition).ok()).collect()
    }

    /// Returns the shard of the current leadership, which may not be loaded yet.
    pub(crate) fn shard(&self, partition: &Partition) -> Result<Arc<OffsetsShard>> {
        let mut shards = self.shards.lock();
        let name = partition.topic_partition();
        if let Some(shard) = shards.get(&name.partition).filter(|shard| shard.check().is_ok()) {
            return Ok(Arc::clone(shard));
        }
        let shard = Arc::new(OffsetsShard::new(self.followed(partition)));
        if shard.role.leader_epoch.is_none() {
            return Err(StoreError::NotLeader(name.clone()));
        }
        shards.insert(name.partition, Arc::clone(&shard));
        partition.schedule(Work::LoadOffsets, Due::Now);
        Ok(shard)
    }

    pub(crate) fn all(&self, topic: &TopicState) -> Vec<Arc<Followed>> {
        let partitions = topic.partitions.read().clone();
        partitions.values().map(|partition| self.followed(partition)).collect()
    }

    /// Returns a partition's in-memory state, and registers an unloaded one if there is none yet.
    fn followed(&self, partition: &Partition) -> Arc<Followed> {
        let mut all = self.followed.lock();
        // A job may still hold a partition whose topic was deleted. Do not register it, because that would keep its
        // files open.
        if partition.is_deleted() {
            return Arc::new(Followed::new(partition));
        }
        Arc::clone(all.entry(partition.0.serial).or_insert_with(|| Arc::new(Followed::new(partition))))
    }
}

/// The number of partitions over which groups are hashed.
fn partition_count(topic: Option<&TopicState>) -> i32 {
    let Some(topic) = topic else { return 1 };
    let count = topic.config.read().partitions;
    // If partition numbers are missing, this directory is one broker's share of a cluster, which probably has Kafka's
    // default.
    if topic.partitions.read().len() == count as usize { count } else { count.max(KAFKA_PARTITIONS) }
}

/// Creates the topic if it is missing. Then forbids changes of its partition count, because more partitions would
/// change the partition that each group is hashed to.
fn prepare_for_writes(catalog: &Catalog) -> Result<()> {
    let topic = match catalog.topic(CONSUMER_OFFSETS_TOPIC) {
        Some(topic) if topic.is_count_fixed.load(Ordering::Acquire) => return Ok(()),
        Some(topic) if !is_unfinished(&topic) => topic,
        found => {
            // Leave `segment.bytes` unset, so that the topic is compacted as soon as most of it is superseded.
            let config = TopicConfig::partitions(partition_count(found.as_deref())).compacted();
            let must_be_new = false;
            catalog.configure(CONSUMER_OFFSETS_TOPIC, config, must_be_new)?
        }
    };

    // A change of the partition count holds this lock, so it either ends before the flag is set or sees the flag.
    let _directory = catalog.directory()?;
    topic.is_count_fixed.store(true, Ordering::Release);
    Ok(())
}

/// An older release could crash after it had created the partitions, and before it had stored their properties.
fn is_unfinished(topic: &TopicState) -> bool {
    topic.config.read().properties.is_empty() && topic.is_empty()
}
