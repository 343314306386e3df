//! Loads the partitions of `__consumer_offsets` that this store leads, and keeps them current.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use event_listener::Event;
use parking_lot::{Mutex, MutexGuard};

use super::groups::Groups;
use crate::error::Error;
use crate::log::LogView;
use crate::offsets_log::{CONSUMER_OFFSETS_TOPIC, partition_for};
use crate::producer_state::{ConsumeOptions, Isolation};
use crate::replay::load_offsets;
use crate::segment::segment::Segment;
use crate::store::catalog::Catalog;
use crate::store::config::TopicConfig;
use crate::store::error::{Result, StoreError};
use crate::store::partition::{Partition, Role};
use crate::store::task::block_for;
use crate::types::{Offset, TopicPartition};

/// Kafka's default for `offsets.topic.num.partitions`.
const KAFKA_PARTITIONS: i32 = 50;
/// Bounds the records that a request has to apply.
const TICK: Duration = Duration::from_millis(100);

impl TopicConfig {
    /// Kafka's settings for `__consumer_offsets`. A store creates that topic with one partition when it is first used,
    /// unless it is [replicated](super::super::StoreOptions::replicated).
    pub fn consumer_offsets(partitions: i32) -> Self {
        Self::partitions(partitions).compacted().set("segment.bytes", 100 << 20)
    }
}

#[derive(Default)]
pub(in crate::store) struct Offsets {
    shards: Mutex<BTreeMap<i32, Arc<Shard>>>,
    /// Notified when a shard needs a load.
    added: Event,
}

impl Offsets {
    /// Returns the partition that holds a group. `create` creates the topic if it is missing.
    pub(in crate::store) fn partition(catalog: &Catalog, group: &str, create: bool) -> Result<Partition> {
        let topic = catalog.topic(CONSUMER_OFFSETS_TOPIC);
        let count = topic.as_ref().map_or(1, |topic| {
            let count = topic.config.read().partitions;
            // Gaps mean that this is one broker's share of a cluster.
            if topic.partitions.read().len() == count as usize { count } else { count.max(KAFKA_PARTITIONS) }
        });
        // A crash during the creation leaves empty partitions without their properties.
        let is_new = topic.is_none_or(|topic| {
            let is_empty = |partition: &Partition| partition.log().log_end_offset().0 == 0;
            let has_properties = !topic.config.read().properties.is_empty();
            !has_properties && topic.partitions.read().values().all(is_empty)
        });
        if create && is_new && !catalog.context.options.is_replicated {
            catalog.configure(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(count), false)?;
        }
        let count = NonZero::new(count.unsigned_abs()).unwrap_or(NonZero::<u32>::MIN);
        catalog.partition(CONSUMER_OFFSETS_TOPIC, partition_for(group.as_bytes(), count))
    }

    /// Runs until the store stops.
    pub(in crate::store) fn run(&self, catalog: &Catalog) {
        let mut stopped = pin!(catalog.context.stopped.wait());
        while catalog.context.check().is_ok() {
            let mut added = pin!(self.added.listen());
            let shards = self.led(catalog);
            self.shards.lock().retain(|_, shard| shard.check().is_ok());
            for shard in shards.iter().take_while(|_| catalog.context.check().is_ok()) {
                shard.maintain();
            }
            let either = poll_fn(|context| match stopped.as_mut().poll(context) {
                Poll::Ready(_) => Poll::Ready(()),
                Poll::Pending => added.as_mut().poll(context),
            });
            if catalog.context.check().is_ok() {
                block_for(either, if shards.is_empty() { 10 * TICK } else { TICK });
            }
        }
        self.shards.lock().clear();
    }

    pub(super) fn led(&self, catalog: &Catalog) -> Vec<Arc<Shard>> {
        let Some(topic) = catalog.topic(CONSUMER_OFFSETS_TOPIC) else { return Vec::new() };
        let partitions = topic.partitions.read().clone();
        partitions.values().filter_map(|partition| self.shard(partition).ok()).collect()
    }

    /// Returns the shard of the current leadership, which may not be loaded yet.
    pub(super) fn shard(&self, partition: &Partition) -> Result<Arc<Shard>> {
        let (mut shards, name) = (self.shards.lock(), partition.topic_partition());
        if let Some(shard) = shards.get(&name.partition).filter(|shard| shard.check().is_ok()) {
            return Ok(Arc::clone(shard));
        }
        let role = partition.role();
        role.leader_epoch.ok_or_else(|| StoreError::NotLeader(name.clone()))?;
        let shard = Arc::new(Shard { partition: partition.clone(), role, state: OnceLock::new() });
        shards.insert(name.partition, Arc::clone(&shard));
        self.added.notify(1);
        Ok(shard)
    }
}

/// One partition during one leadership, in which its log only grows or is compacted.
pub(super) struct Shard {
    pub(super) partition: Partition,
    pub(super) role: Role,
    state: OnceLock<Result<Mutex<State>>>,
}

pub(super) struct State {
    pub(super) groups: Groups,
    /// The last offset of each group's commits that are appended but not applied yet.
    pub(super) committing: HashMap<String, Offset>,
    /// The next offset to apply, and the segment that held it when it was reached.
    next: Offset,
    segment: Weak<Segment>,
}

impl Shard {
    pub(super) fn name(&self) -> &TopicPartition {
        self.partition.topic_partition()
    }

    /// Fails once the leadership has ended.
    pub(super) fn check(&self) -> Result<()> {
        if self.partition.role() == self.role {
            Ok(())
        } else {
            Err(StoreError::NotLeader(self.name().clone()))
        }
    }

    pub(super) async fn loaded(&self) -> Result<()> {
        self.partition.wait_until(self.role, |_| self.state.get().is_some()).await?;
        self.state().map(drop)
    }

    /// Waits until everything that was appended before the call is acknowledged.
    pub(super) async fn acknowledged(&self) -> Result<()> {
        let end = self.partition.log().log_end_offset();
        self.partition.wait_until(self.role, |offsets| offsets.high_watermark >= end).await
    }

    /// Locks the state, and applies the records up to the high watermark.
    pub(super) fn lock(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state()?.lock();
        let followed = self.follow(&mut state);
        // A follower may have truncated the log during the read.
        self.check().and(followed).map(|()| state)
    }

    fn state(&self) -> Result<&Mutex<State>> {
        self.state.get().ok_or(StoreError::Closed)?.as_ref().map_err(Clone::clone)
    }

    fn maintain(&self) {
        if self.state.get().is_some() {
            // Requests report a failure.
            return drop(self.lock());
        }
        match self.load() {
            Err(StoreError::Storage(error)) if error.is_transient() => return,
            loaded => _ = self.state.set(loaded.map(Mutex::new)),
        }
        if let (Err(error), Ok(())) = (self.state(), self.check()) {
            tracing::error!(%error, "cannot load committed offsets");
        }
        self.partition.notify();
    }

    fn load(&self) -> Result<State> {
        let (log, view) = (self.partition.log(), self.partition.log().view());
        let next = view.offsets().high_watermark;
        let groups = match next {
            Offset(0) => Groups::default(),
            _ => Groups::new(&load_offsets(log, Some(next)).map_err(|error| self.explain(error))?),
        };
        Ok(State { groups, committing: HashMap::new(), next, segment: segment_of(&view, next) })
    }

    fn follow(&self, state: &mut State) -> Result<()> {
        if state.next >= self.partition.log().high_watermark() {
            return Ok(());
        }
        let view = self.partition.log().view();
        if view.segments().iter().any(|segment| Arc::as_ptr(segment) == state.segment.as_ptr()) {
            self.apply(state, view)?;
        } else {
            // Compaction got ahead, and may have removed tombstones and markers that were never applied.
            let loaded = self.load()?;
            *state = State { committing: std::mem::take(&mut state.committing), ..loaded };
        }
        let next = state.next;
        state.committing.retain(|_, last| *last >= next);
        Ok(())
    }

    fn apply(&self, state: &mut State, view: LogView) -> Result<()> {
        let end = view.offsets().high_watermark;
        let options = ConsumeOptions { control_records: true, ..ConsumeOptions::default() };
        let mut records = view.into_records(state.next, Isolation::ReadUncommitted).options(options);
        while let Some(record) = records.next().map_err(|error| self.explain(error))? {
            let at = record.offset;
            state.groups.apply(&record).map_err(|error| self.refusal(&format!("offset {at}: {error}")))?;
            state.next = at.next();
        }
        (state.next, state.segment) = (end, segment_of(records.log(), end));
        Ok(())
    }

    fn explain(&self, error: Error) -> StoreError {
        if error.is_transient() { StoreError::Storage(Arc::new(error)) } else { self.refusal(&error) }
    }

    fn refusal(&self, reason: &dyn std::fmt::Display) -> StoreError {
        StoreError::Unavailable(format!("cannot read {}: {reason}; run `redrive verify`", self.name()))
    }
}

fn segment_of(view: &LogView, offset: Offset) -> Weak<Segment> {
    view.segments()
        .iter()
        .rfind(|segment| segment.base_offset() <= offset)
        .map(Arc::downgrade)
        .unwrap_or_default()
}
