//! Loads the partitions of `__consumer_offsets` that this store leads, and keeps them current.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::num::NonZero;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use event_listener::Event;
use parking_lot::{Mutex, MutexGuard};

use super::groups::Groups;
use crate::error::{Error, Reason};
use crate::log::LogView;
use crate::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, partition_for};
use crate::producer_state::{ConsumeOptions, Isolation};
use crate::replay::load_offsets;
use crate::segment::segment::Segment;
use crate::store::config::TopicConfig;
use crate::store::error::{Result, StoreError};
use crate::store::task::block_for;
use crate::store::topic::catalog::{Catalog, TopicState};
use crate::store::topic::partition::{Partition, Role};
use crate::types::{Offset, TopicPartition};

/// Kafka's default for `offsets.topic.num.partitions`.
const KAFKA_PARTITIONS: i32 = 50;
/// Bounds the records that a request has to apply.
const TICK: Duration = Duration::from_millis(100);
/// The time after which a load that met an I/O error is repeated.
const RETRY_MS: u64 = 10_000;

impl TopicConfig {
    /// Kafka's settings for `__consumer_offsets`. A store creates that topic with one partition when it is first used,
    /// unless it is [replicated](super::super::StoreOptions::replicated).
    pub fn consumer_offsets(partitions: i32) -> Self {
        Self::partitions(partitions).compacted().set("segment.bytes", 100 << 20)
    }
}

#[derive(Default)]
pub(crate) struct Offsets {
    shards: Mutex<BTreeMap<i32, Arc<Shard>>>,
    /// Notified when a shard needs a load.
    added: Event,
    /// The shards of a store that is read-only or has failed. Callers load them, because no thread does.
    stopped_shards: Mutex<BTreeMap<i32, Arc<Shard>>>,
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

    /// Runs until the store stops.
    pub(crate) fn run(&self, catalog: &Catalog) {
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

    /// Returns a committed offset from a store that has stopped. Only the first call for a partition loads it.
    pub(crate) fn committed_after_stop(
        &self,
        partition: &Partition,
        group: &str,
        name: &TopicPartition,
    ) -> Result<Option<OffsetCommit>> {
        let mut shards = self.stopped_shards.lock();
        let shard = match shards.entry(partition.topic_partition().partition) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(entry) => {
                let mut shard = Shard::new(partition);
                shard.state = OnceLock::from(Ok(Mutex::new(shard.load()?)));
                entry.insert(Arc::new(shard))
            }
        };
        let state = shard.lock()?;
        let entry = state.groups.by_id.get(group).and_then(|group| group.committed.get(name));
        Ok(entry.map(|(_, commit)| commit.clone()))
    }

    /// Makes the next request repeat each load that has failed.
    pub(crate) fn forget_failed_loads(&self) {
        self.shards.lock().retain(|_, shard| !matches!(shard.state.get(), Some(Err(_))));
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
        let shard = Arc::new(Shard::new(partition));
        shard.role.leader_epoch.ok_or_else(|| StoreError::NotLeader(name.clone()))?;
        shards.insert(name.partition, Arc::clone(&shard));
        self.added.notify(1);
        Ok(shard)
    }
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
            let config = TopicConfig::consumer_offsets(partition_count(found.as_deref()));
            catalog.configure(CONSUMER_OFFSETS_TOPIC, config, false)?
        }
    };
    let _directory = catalog.directory()?;
    topic.is_count_fixed.store(true, Ordering::Release);
    Ok(())
}

/// One partition during one leadership, in which its log only grows or is compacted.
pub(super) struct Shard {
    pub(super) partition: Partition,
    pub(super) role: Role,
    state: OnceLock<Result<Mutex<AppliedOffsets>>>,
    /// When an I/O error failed the load.
    failed_ms: OnceLock<i64>,
}

pub(super) struct AppliedOffsets {
    pub(super) groups: Groups,
    /// The last offset of each group's commits that are appended but not applied yet.
    pub(super) committing: HashMap<String, Offset>,
    /// The next offset to apply, and the segment that held it when it was reached.
    next: Offset,
    segment: Weak<Segment>,
}

impl Shard {
    fn new(partition: &Partition) -> Self {
        Self {
            partition: partition.clone(),
            role: partition.role(),
            state: OnceLock::new(),
            failed_ms: OnceLock::new(),
        }
    }

    pub(super) fn name(&self) -> &TopicPartition {
        self.partition.topic_partition()
    }

    /// Fails once the leadership has ended, or a failed load is due to be repeated. A new shard then replaces this one.
    pub(super) fn check(&self) -> Result<()> {
        let is_due = |failed_ms: &i64| self.partition.0.context.now_ms().abs_diff(*failed_ms) >= RETRY_MS;
        if self.partition.role() == self.role && !self.failed_ms.get().is_some_and(is_due) {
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
    pub(super) fn lock(&self) -> Result<MutexGuard<'_, AppliedOffsets>> {
        let mut state = self.state()?.lock();
        let followed = self.follow(&mut state);
        // A follower may have truncated the log during the read.
        self.check().and(followed).map(|()| state)
    }

    fn state(&self) -> Result<&Mutex<AppliedOffsets>> {
        self.state.get().ok_or(StoreError::Closed)?.as_ref().map_err(Clone::clone)
    }

    fn maintain(&self) {
        if let Some(loaded) = self.state.get() {
            if let Ok(state) = loaded {
                // Requests report a failure.
                let _ = self.follow(&mut state.lock());
            }
            return;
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

    fn load(&self) -> Result<AppliedOffsets> {
        let log = self.partition.log();
        let view = log.view();
        let end = view.offsets().high_watermark;
        let mut state = AppliedOffsets {
            groups: Groups::default(),
            committing: HashMap::new(),
            next: Offset(0),
            segment: segment_of(&view, end),
        };
        if end == Offset(0) {
            return Ok(state);
        }
        match load_offsets(log, Some(end)) {
            Ok(map) => Ok(AppliedOffsets { groups: Groups::new(&map), next: end, ..state }),
            // Replay refuses a key without a record type, as Kafka does. Following the log is slower, and skips it.
            Err(error) if is_bad_key(&error) => {
                tracing::warn!(%error, "reading the offsets record by record");
                self.apply(&mut state, view).map(|()| state)
            }
            Err(error) => Err(self.explain(error)),
        }
    }

    fn follow(&self, state: &mut AppliedOffsets) -> Result<()> {
        if state.next >= self.partition.log().high_watermark() {
            return Ok(());
        }
        let view = self.partition.log().view();
        if view.pinned_segments().iter().any(|segment| Arc::as_ptr(segment) == state.segment.as_ptr()) {
            self.apply(state, view)?;
        } else {
            // Compaction got ahead, and may have removed tombstones and markers that were never applied.
            let loaded = self.load()?;
            *state = AppliedOffsets { committing: std::mem::take(&mut state.committing), ..loaded };
        }
        let next = state.next;
        state.committing.retain(|_, last| *last >= next);
        Ok(())
    }

    fn apply(&self, state: &mut AppliedOffsets, view: LogView) -> Result<()> {
        let end = view.offsets().high_watermark;
        let options = ConsumeOptions { control_records: true, ..ConsumeOptions::default() };
        let mut records = view.into_records(state.next, Isolation::ReadUncommitted).options(options);
        while let Some(record) = records.next().map_err(|error| self.explain(error))? {
            let at = record.offset;
            state.groups.apply(&record).map_err(|error| self.refusal(&format!("offset {at}: {error}")))?;
            state.next = at.next();
        }
        state.next = end;
        state.segment = segment_of(records.log(), end);
        Ok(())
    }

    fn explain(&self, error: Error) -> StoreError {
        if error.is_transient() {
            return StoreError::Storage(Arc::new(error));
        }
        // After the first load, each request retries by itself.
        if matches!(error, Error::Io { .. }) && self.state.get().is_none() {
            let _ = self.failed_ms.set(self.partition.0.context.now_ms());
        }
        self.refusal(&error)
    }

    fn refusal(&self, reason: &dyn std::fmt::Display) -> StoreError {
        StoreError::Unavailable(format!("cannot read {}: {reason}; run `redrive verify`", self.name()))
    }
}

/// Whether an intact record has a key that cannot be decoded.
fn is_bad_key(error: &Error) -> bool {
    let Error::Corrupt(corruption) = error else { return false };
    matches!(corruption.reason, Reason::NullKey(_) | Reason::GroupRecord { part: "key", .. })
}

fn segment_of(view: &LogView, offset: Offset) -> Weak<Segment> {
    view.pinned_segments()
        .iter()
        .rfind(|segment| segment.base_offset() <= offset)
        .map(Arc::downgrade)
        .unwrap_or_default()
}
