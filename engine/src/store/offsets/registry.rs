//! The partitions of `__consumer_offsets` in a store, and the thread that keeps them current.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use super::followed::Followed;
use super::merge::Occasion;
use super::shard::Shard;
use crate::machine::sync::{Event, Mutex};
use crate::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, partition_for};
use crate::store::config::TopicConfig;
use crate::store::error::{Result, StoreError};
use crate::store::task::block_for;
use crate::store::topic::catalog::{Catalog, TopicState};
use crate::store::topic::partition::Partition;
use crate::types::TopicPartition;

/// Kafka's default for `offsets.topic.num.partitions`.
const KAFKA_PARTITIONS: i32 = 50;
/// Bounds the records that a request has to apply.
const TICK: Duration = Duration::from_millis(100);

impl TopicConfig {
    /// Kafka's settings for `__consumer_offsets`. A store creates that topic with one partition and no `segment.bytes` when
    /// it is first used, unless it is [replicated](super::super::StoreOptions::replicated).
    pub fn consumer_offsets(partitions: i32) -> Self {
        Self::partitions(partitions).compacted().set("segment.bytes", 100 << 20)
    }
}

#[derive(Default)]
pub(crate) struct Offsets {
    /// The partitions that this store leads, by number.
    shards: Mutex<BTreeMap<i32, Arc<Shard>>>,
    /// All partitions, by serial number. Taken after `shards`.
    followed: Mutex<BTreeMap<usize, Arc<Followed>>>,
    /// Notified when a shard may need a load.
    added: Event,
}

impl Offsets {
    /// Returns the partition that holds a group. `create` creates the topic if it is missing.
    pub(crate) fn partition(catalog: &Catalog, group: &str, create: bool) -> Result<Partition> {
        if create && !catalog.context.options.is_replicated {
            prepare_for_writes(catalog)?;
        }
        let count = partition_count(catalog.topic(CONSUMER_OFFSETS_TOPIC).as_deref());
        let count = NonZero::new(count.unsigned_abs()).unwrap_or(NonZero::<u32>::MIN);
        catalog.partition(CONSUMER_OFFSETS_TOPIC, partition_for(group.as_bytes(), count))
    }

    /// Runs until the store stops. If it was closed, writes the last checkpoints.
    pub(crate) fn run(&self, catalog: &Catalog) {
        thread::scope(|scope| self.follow_until_stopped(catalog, scope));
        self.shards.lock().clear();
        match (catalog.context.check(), catalog.topic(CONSUMER_OFFSETS_TOPIC)) {
            // Its positions are still read.
            (Err(StoreError::ReadOnly), _) => return,
            (Err(StoreError::Closed), Some(topic)) => {
                self.all(&topic).iter().for_each(|followed| followed.merge(&topic, Occasion::Last));
            }
            _ => {}
        }
        self.followed.lock().clear();
    }

    fn follow_until_stopped<'scope>(&self, catalog: &Catalog, scope: &'scope Scope<'scope, '_>) {
        let mut stopped = pin!(catalog.context.stopped.wait());
        let mut merging: Option<ScopedJoinHandle<'scope, ()>> = None;
        while catalog.context.check().is_ok() {
            let mut added = pin!(self.added.listen());
            self.forget_ended(catalog);
            if let Some(Err(panic)) =
                merging.take_if(|thread| thread.is_finished()).map(ScopedJoinHandle::join)
            {
                resume_unwind(panic);
            }
            let topic = catalog.topic(CONSUMER_OFFSETS_TOPIC);
            let pause = if topic.is_some() { TICK } else { 10 * TICK };
            if let Some(topic) = topic {
                let due = self.follow(catalog, &topic);
                if merging.is_none() && !due.is_empty() {
                    merging = start_merges(scope, topic, due);
                }
            }
            let either = poll_fn(|context| match stopped.as_mut().poll(context) {
                Poll::Ready(_) => Poll::Ready(()),
                Poll::Pending => added.as_mut().poll(context),
            });
            if catalog.context.check().is_ok() {
                block_for(either, pause);
            }
        }
    }

    /// Frees the shards of earlier leaderships, and the partitions of a deleted topic.
    fn forget_ended(&self, catalog: &Catalog) {
        self.shards.lock().retain(|_, shard| shard.check().is_ok());
        let known = self.followed.lock().clone();
        for (serial, followed) in known {
            let current =
                catalog.partition(CONSUMER_OFFSETS_TOPIC, followed.partition.topic_partition().partition);
            if !current.is_ok_and(|current| current.0.serial == serial) {
                self.followed.lock().remove(&serial);
            }
        }
    }

    /// Brings every partition up to date, and returns those whose merge is due.
    fn follow(&self, catalog: &Catalog, topic: &TopicState) -> Vec<Arc<Followed>> {
        let is_running = || catalog.context.check().is_ok();
        let mut due = Vec::new();
        let mut cold = Vec::new();
        // Before the loads, so that no merge competes with the requests that have waited for one.
        for followed in self.all(topic) {
            let is_merge_due = followed.warm().map(|applied| followed.is_merge_due(&applied));
            match is_merge_due {
                Some(true) => due.push(followed),
                Some(false) => {}
                None => cold.push(followed),
            }
        }
        // Requests wait for the partitions that this store leads, so those come before each other load.
        let maintain_led = || {
            self.led(catalog).iter().take_while(|_| is_running()).for_each(|shard| shard.maintain());
        };
        maintain_led();
        for followed in
            cold.iter().filter(|followed| followed.partition.leader_epoch().is_none() && is_running())
        {
            followed.load_in_background();
            maintain_led();
        }
        due
    }

    /// Returns a committed offset from a store that has stopped. Only the first call for a partition loads it.
    pub(crate) fn committed_after_stop(
        &self,
        partition: &Partition,
        group: &str,
        name: &TopicPartition,
    ) -> Result<Option<OffsetCommit>> {
        let followed = self.followed(partition);
        let applied = followed.current().map_err(|error| followed.explain(error))?;
        Ok(applied.groups.get(group, name))
    }

    /// Makes the next request repeat each load that has failed.
    pub(crate) fn forget_failed_loads(&self) {
        self.shards.lock().retain(|_, shard| !shard.has_failed());
    }

    pub(super) fn led(&self, catalog: &Catalog) -> Vec<Arc<Shard>> {
        let Some(topic) = catalog.topic(CONSUMER_OFFSETS_TOPIC) else { return Vec::new() };
        let partitions = topic.partitions.read().clone();
        partitions.values().filter_map(|partition| self.shard(partition).ok()).collect()
    }

    /// Returns the shard of the current leadership, which may not be loaded yet.
    pub(super) fn shard(&self, partition: &Partition) -> Result<Arc<Shard>> {
        let mut shards = self.shards.lock();
        let name = partition.topic_partition();
        if let Some(shard) = shards.get(&name.partition).filter(|shard| shard.check().is_ok()) {
            return Ok(Arc::clone(shard));
        }
        let shard = Arc::new(Shard::new(self.followed(partition)));
        shard.role.leader_epoch.ok_or_else(|| StoreError::NotLeader(name.clone()))?;
        shards.insert(name.partition, Arc::clone(&shard));
        self.added.notify(1);
        Ok(shard)
    }

    pub(super) fn all(&self, topic: &TopicState) -> Vec<Arc<Followed>> {
        let partitions = topic.partitions.read().clone();
        partitions.values().map(|partition| self.followed(partition)).collect()
    }

    fn followed(&self, partition: &Partition) -> Arc<Followed> {
        let mut all = self.followed.lock();
        Arc::clone(all.entry(partition.0.serial).or_insert_with(|| Arc::new(Followed::new(partition))))
    }
}

/// Merges take long for many offsets, so they get a thread of their own. If it cannot start, the next tick tries again.
fn start_merges<'scope>(
    scope: &'scope Scope<'scope, '_>,
    topic: Arc<TopicState>,
    due: Vec<Arc<Followed>>,
) -> Option<ScopedJoinHandle<'scope, ()>> {
    let merge_all = move || {
        for followed in due.iter().take_while(|followed| followed.context().check().is_ok()) {
            followed.merge(&topic, Occasion::Periodic);
        }
    };
    let started = thread::Builder::new().name("redrive-merge".to_owned()).spawn_scoped(scope, merge_all);
    started.inspect_err(|error| tracing::warn!(%error, "cannot start a thread to merge offsets")).ok()
}

fn partition_count(topic: Option<&TopicState>) -> i32 {
    let Some(topic) = topic else { return 1 };
    let count = topic.config.read().partitions;
    // Gaps mean that this is one broker's share of a cluster.
    if topic.partitions.read().len() == count as usize { count } else { count.max(KAFKA_PARTITIONS) }
}

/// Creates the topic if it is missing, and keeps it from growing, which would move groups to other partitions.
fn prepare_for_writes(catalog: &Catalog) -> Result<()> {
    // An older release could crash after it had created the partitions, and before it had stored their properties.
    let is_unfinished = |topic: &TopicState| topic.config.read().properties.is_empty() && topic.is_empty();
    let topic = match catalog.topic(CONSUMER_OFFSETS_TOPIC) {
        Some(topic) if topic.is_count_fixed.load(Ordering::Acquire) => return Ok(()),
        Some(topic) if !is_unfinished(&topic) => topic,
        found => {
            // Without `segment.bytes`, so that it is compacted by its dead data.
            let config = TopicConfig::partitions(partition_count(found.as_deref())).compacted();
            catalog.configure(CONSUMER_OFFSETS_TOPIC, config, false)?
        }
    };
    let _directory = catalog.directory()?;
    topic.is_count_fixed.store(true, Ordering::Release);
    Ok(())
}
