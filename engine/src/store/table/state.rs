//! The state behind a table's handles: its partitions, and the reads and background work that concern all of them.
//!
//! This file finds a current version for a read, and assembles the versions of all partitions into a consistent
//! snapshot.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::Guard;

use super::budget::{TableBudget, is_out_of_memory};
use super::options::TableOptions;
use super::partition::{TablePartition, Version};
use super::shared_keys::{Ranking, SharedKeys};
use super::skip::Skip;
use super::unstable::wait_until_stable;
use crate::format::types::TopicPartition;
use crate::log::LogView;
use crate::replay::TableSnapshot;
use crate::replay::table::Placement;
use crate::runtime::scheduler::{Due, Occasion};
use crate::store::context::context::Context;
use crate::store::context::job::Work;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::TopicState;
use crate::store::partition::moment::Moment;
use crate::store::partition::partition::Partition;
use crate::store::partition::partitioner::partition_for;
use crate::store::partition::recovered_commits;
use crate::sys::io::Region;
use crate::sys::lock_order::{OrderedMutex, TableSharedKeys};
use crate::sys::machine::sync::{ArcSwap, AtomicUsize, Mutex};

/// A topic's partitions at one moment.
#[derive(Default)]
pub(crate) struct TablePartitions {
    /// In ascending order.
    pub(crate) list: Vec<Arc<TablePartition>>,
    /// For each partition, the cached checks that let a lookup skip it. They are kept apart from `list`, so that
    /// skipping a partition touches little memory.
    skips: Vec<Skip>,
    /// Decides which record of a shared key is the newest.
    pub(crate) ranking: Ranking,
}

/// What the handles of a table share. It does not keep the store open.
pub(crate) struct TableState {
    context: Arc<Context>,
    pub(crate) topic: Arc<TopicState>,
    pub(super) options: TableOptions,
    pub(crate) budget: Arc<TableBudget>,
    /// Empty once the topic is deleted or the store is closed.
    partitions: ArcSwap<TablePartitions>,
    /// Held while `partitions` is replaced.
    changing: Mutex<()>,
    shared_keys: OrderedMutex<TableSharedKeys, BudgetedSharedKeys>,
    /// The number of [`Handle`]s.
    handles: AtomicUsize,
}

#[derive(Default)]
struct BudgetedSharedKeys {
    keys: SharedKeys,
    /// The bytes of the table's budget that the keys hold.
    held_bytes: u64,
}

/// A version of every partition, in ascending order.
#[derive(Debug)]
pub(crate) struct SnapshotContents {
    pub(crate) versions: Vec<Arc<Version>>,
    pub(super) ranking: Ranking,
    /// Up to date for `versions`.
    pub(crate) shared_keys: SharedKeys,
}

impl SnapshotContents {
    /// The number of keys that have a value.
    pub(crate) fn len(&self) -> Result<usize> {
        let mut live_count = 0;
        for version in &self.versions {
            live_count += version.snapshot.len()?;
        }
        Ok(live_count - self.shared_keys.hidden_count)
    }

    /// Advances the partitions to a later moment, for this reader alone. Returns `None` if a log has lost records that
    /// they had yet to read.
    fn advanced_to(mut self, Moment { views, may_hide_commit }: Moment) -> Result<Option<Self>> {
        for (version, view) in self.versions.iter_mut().zip(views) {
            let Some(later) = version_at(version, view, may_hide_commit)? else { return Ok(None) };
            *version = later;
        }
        // The memory of this reader's own copy is not counted against the budget, so the reservation does nothing.
        self.shared_keys = self.shared_keys.update(&self.versions, &self.ranking, |_| Ok(()))?;
        Ok(Some(self))
    }
}

/// Follows a partition up to a later view. The result is not published, because other readers may be ahead of it.
///
/// With `with_hidden_commits`, it also includes the committed transactions that an earlier open transaction hides.
fn version_at(
    version: &Arc<Version>,
    view: LogView,
    with_hidden_commits: bool,
) -> Result<Option<Arc<Version>>> {
    let offsets = view.offsets();
    let old = &version.snapshot;
    let adds_commits = with_hidden_commits && offsets.last_stable_offset < offsets.high_watermark;
    if !adds_commits
        && offsets.last_stable_offset == old.offset()
        && offsets.log_start_offset == old.log_start_offset()
    {
        return Ok(Some(Arc::clone(version)));
    }

    let Some(mut snapshot) = old.follow_to(view)? else { return Ok(None) };
    if adds_commits {
        snapshot = snapshot.with_hidden_commits()?;
    }
    let mut later = Version { snapshot, ..**version };
    // If all old keys are in their default partition, check whether the new keys are too.
    if let Some(Placement { partition_count, is_default: true }) = version.placement {
        later.placement = Some(later.placement_from(old.offset(), partition_count)?);
    }
    Ok(Some(Arc::new(later)))
}

impl TablePartitions {
    fn get(&self, number: i32) -> Option<&Arc<TablePartition>> {
        let index = self.list.binary_search_by_key(&number, |partition| partition.number());
        index.ok().map(|index| &self.list[index])
    }

    /// The partitions that are not [settled](Skip::is_settled): they have records that are not visible yet, or a
    /// deletion of records that is not durable.
    pub(super) fn unsettled(&self) -> Vec<Partition> {
        let unsettled = self.list.iter().zip(&self.skips).filter(|(one, skip)| !skip.is_settled(one));
        unsettled.map(|(one, _)| one.partition.clone()).collect()
    }

    /// Calls `visit` with each partition that may have a key, in ascending order. The list must have all partitions of
    /// the topic.
    #[inline]
    pub(crate) fn for_key(
        &self,
        key: &[u8],
        mut visit: impl FnMut(&TablePartition) -> Result<()>,
    ) -> Result<()> {
        if let [only] = &self.list[..] {
            return visit(only);
        }
        let partition_count = self.ranking.partition_count;
        let default = partition_for(key, partition_count) as usize;
        for (number, (partition, skip)) in self.list.iter().zip(&self.skips).enumerate() {
            if number == default || !skip.can_skip(partition, partition_count) {
                visit(partition)?;
            }
        }
        Ok(())
    }
}

impl TableState {
    pub(super) fn new(context: Arc<Context>, topic: Arc<TopicState>, options: TableOptions) -> Self {
        Self {
            context,
            topic,
            budget: Arc::new(TableBudget::new(options.memory_bytes_max)),
            options,
            partitions: ArcSwap::default(),
            changing: Mutex::default(),
            shared_keys: OrderedMutex::default(),
            handles: AtomicUsize::new(0),
        }
    }

    /// Returns the partitions that the topic has now, which is at least one.
    #[inline]
    pub(crate) fn partitions(&self) -> Result<Guard<Arc<TablePartitions>>> {
        self.context.check_process()?;
        let partitions = self.partitions.load();
        // A topic only gains partitions, until its deletion removes them all. So the list is current if it has the
        // right length.
        if !partitions.list.is_empty()
            && partitions.list.len() == self.topic.partitions_len.load(Ordering::Acquire)
        {
            return Ok(partitions);
        }
        self.add_partitions().map(Guard::from_inner)
    }

    /// Like [`partitions`](Self::partitions), but fails if one is missing, as it can be in a directory from a cluster.
    /// An answer about the whole topic needs them all.
    #[inline]
    pub(crate) fn all_partitions(&self) -> Result<Guard<Arc<TablePartitions>>> {
        let partitions = self.partitions()?;
        // The partition count of such a topic is taken from its highest number, so only a gap in the numbers reveals a
        // missing partition.
        if partitions.list.last().is_some_and(|last| last.number() as usize >= partitions.list.len()) {
            let gap =
                (0..).zip(&partitions.list).find(|(expected, partition)| *expected != partition.number());
            let first_missing = gap.map_or(0, |(expected, _)| expected);
            return Err(self.unknown_partition(first_missing));
        }
        Ok(partitions)
    }

    /// Replaces the list of partitions with the topic's current one. Known partitions keep their indexes.
    #[cold]
    fn add_partitions(&self) -> Result<Arc<TablePartitions>> {
        let _changing = self.changing.lock();
        if self.context.is_closed() {
            return Err(StoreError::Closed);
        }
        let wanted = self.topic.partitions.read().clone();
        if wanted.is_empty() {
            return Err(self.unknown_partition(0));
        }

        let old = self.partitions.load_full();
        let count = wanted.len();
        let mut list = Vec::with_capacity(count);
        let mut skips = Vec::with_capacity(count);
        // The ranking must know at which offsets the topic has gained partitions. New partitions store that.
        let mut additions = old.ranking.additions.clone();
        for (number, partition) in wanted {
            skips.push(Skip::new(partition.log()));
            if let Some(known) = old.get(number) {
                known.partition_count.store(count as i32, Ordering::Relaxed);
                // With a new count, the partition must check again whether its keys belong in it.
                partition.follow_soon();
                list.push(Arc::clone(known));
            } else {
                additions = additions.with([&partition])?;
                list.push(Arc::new(TablePartition::new(
                    partition,
                    count,
                    &self.options,
                    Arc::clone(&self.budget),
                )));
            }
        }

        let ranking = Ranking { partition_count: count as i32, additions };
        let partitions = Arc::new(TablePartitions { list, skips, ranking });
        self.partitions.store(Arc::clone(&partitions));
        Ok(partitions)
    }

    /// Calls `read` with the current version of each partition that may have a key, in ascending order. `partitions`
    /// must come from [`all_partitions`](Self::all_partitions).
    #[inline]
    pub(crate) fn for_key(
        &self,
        partitions: &TablePartitions,
        key: &[u8],
        mut read: impl FnMut(&Arc<Version>) -> Result<()>,
    ) -> Result<()> {
        partitions.for_key(key, |partition| self.with_current(partition, |version| read(version)))
    }

    /// The value of a key's latest record in one partition, among all records that were visible before this call.
    /// Returns `None` if the key has no record, and `Some(None)` for a tombstone.
    #[inline]
    pub(crate) fn lookup(&self, partition: &TablePartition, key: &[u8]) -> Result<Option<Option<Region>>> {
        let log = partition.partition.log();
        if let Some(version) = &*partition.version.load() {
            let snapshot = &version.snapshot;
            if snapshot.is_current(log) {
                return Ok(snapshot.lookup(key)?);
            }
            if let Some(recent) = partition.recent_records(version) {
                return Ok(snapshot.lookup_with(&recent, key)?);
            }
        }
        Ok(self.current(partition)?.snapshot.lookup(key)?)
    }

    /// Calls `read` with a version that has every record that was visible before this call.
    #[inline]
    fn with_current<T>(
        &self,
        partition: &TablePartition,
        read: impl FnOnce(&Arc<Version>) -> Result<T>,
    ) -> Result<T> {
        let version = partition.version.load();
        if let Some(version) =
            version.as_ref().filter(|one| one.snapshot.is_current(partition.partition.log()))
        {
            return read(version);
        }
        // Release the old version, so that a load can free it before building the new one.
        drop(version);
        read(&self.within_budget(|| partition.catch_up(&mut partition.progress.lock()))?)
    }

    /// Runs `work`. If that exceeds the budget, frees every index that a new load would make smaller, and runs it
    /// again. A new load helps because an index that has followed the log can have an updated key in several layers.
    fn within_budget<T>(&self, work: impl Fn() -> Result<T>) -> Result<T> {
        let result = work();
        if !result.as_ref().is_err_and(is_out_of_memory) {
            return result;
        }
        self.partitions.load().list.iter().for_each(|partition| partition.unload_unless_smallest());
        work()
    }

    pub(crate) fn current(&self, partition: &TablePartition) -> Result<Arc<Version>> {
        self.with_current(partition, |version| Ok(Arc::clone(version)))
    }

    pub(crate) fn version(&self, number: i32) -> Result<Arc<Version>> {
        self.current(self.partitions()?.get(number).ok_or_else(|| self.unknown_partition(number))?)
    }

    pub(crate) fn versions(&self) -> Result<Vec<Arc<Version>>> {
        self.partitions()?.list.iter().map(|partition| self.current(partition)).collect()
    }

    /// Whether the store writes the markers of all transactions itself, in all their partitions. Unlike
    /// [`Context::orders_commits`], it also holds for a read-only store.
    pub(crate) fn knows_whole_transactions(&self) -> bool {
        !self.context.options.is_replicated && self.context.options.markers.is_none()
    }

    /// Waits until the table shows every acknowledged commit to `key`, or to any key, in the partitions that this store
    /// leads. With `only`, it waits for that partition alone.
    #[inline]
    pub(crate) fn wait_for_acknowledged(&self, key: Option<&[u8]>, only: Option<i32>) -> Result<()> {
        if self.knows_whole_transactions() {
            return Ok(());
        }
        let partitions = Guard::into_inner(self.partitions()?);
        let mut waits_since = None;
        for (one, skip) in partitions.list.iter().zip(&partitions.skips) {
            if only.is_none_or(|number| number == one.number()) && !skip.is_settled(one) {
                wait_until_stable(&one.partition, &one.unstable, key, &mut waits_since)?;
            }
        }
        Ok(())
    }

    /// Waits until no commit from before a restart has its marker in only some of the partitions.
    pub(crate) fn wait_for_recovered_commits(&self) -> Result<()> {
        let partitions = self.all_partitions()?;
        if partitions.list.len() == 1 || !self.knows_whole_transactions() {
            return Ok(());
        }
        recovered_commits::wait_for(&self.context, partitions.list.iter().map(|one| &one.partition))
    }

    /// Returns the partitions at one moment, with whole transactions if the store
    /// [knows them](Self::knows_whole_transactions).
    pub(crate) fn contents(&self) -> Result<SnapshotContents> {
        self.context.check_process()?;
        self.wait_for_acknowledged(None, None)?;
        // Ignore a failure of this wait. Only `snapshot_all` has to fail then, and it waits by itself. Other reads
        // continue without whole transactions, as they do in a replicated store.
        let _ = self.wait_for_recovered_commits();
        // First catch up each partition, and then advance all of them to one moment. That is repeated only if
        // compaction, retention or new partitions come between the two steps.
        loop {
            let contents = self.within_budget(|| self.current_contents())?;
            let count = contents.versions.len();
            if !self.knows_whole_transactions() {
                return Ok(contents);
            }
            // The version of a single partition already has whole transactions.
            if count == 1 && self.topic.partitions_len.load(Ordering::Acquire) == 1 {
                return Ok(contents);
            }

            let partitions = self.all_partitions()?;
            let moment = Moment::of(&Vec::from_iter(partitions.list.iter().map(|one| &one.partition)))?;
            let has_same_partitions = self.topic.partitions_len.load(Ordering::Acquire) == count;
            if has_same_partitions && let Some(contents) = contents.advanced_to(moment)? {
                return Ok(contents);
            }
        }
    }

    /// The current version of each partition. They are read one after another, so they need not belong to one moment.
    fn current_contents(&self) -> Result<SnapshotContents> {
        // Lock first, so that each update of the shared keys gets later versions than the update before it.
        let mut guard = self.shared_keys.lock();
        let BudgetedSharedKeys { keys: shared_keys, held_bytes } = &mut *guard;
        let partitions = self.all_partitions()?;
        let versions: Vec<_> =
            partitions.list.iter().map(|partition| self.current(partition)).collect::<Result<_>>()?;
        if versions.len() > 1 {
            let reserve = |keys: &SharedKeys| {
                // An error must name a partition, so it names the first.
                let first = &partitions.list[0].partition;
                self.budget.resize(held_bytes, keys.memory_bytes, first, || keys.hidden_count)
            };
            // An error leaves the shared keys empty, so the next update starts over.
            let updated = std::mem::take(shared_keys).update(&versions, &partitions.ranking, reserve);
            *shared_keys = updated.inspect_err(|_| self.budget.release(held_bytes))?;
        }
        Ok(SnapshotContents {
            versions,
            ranking: partitions.ranking.clone(),
            shared_keys: shared_keys.clone(),
        })
    }

    /// Does the short background work on a partition: it indexes the new records, and schedules any long work.
    pub(super) fn follow(&self, partition: &Partition) {
        let Ok(partitions) = self.partitions() else { return };
        if let Some(indexed) = partitions.get(partition.topic_partition().partition).cloned() {
            drop(partitions);
            indexed.follow();
        }
    }

    /// Does long background work on a partition, and returns when it is next due.
    pub(super) fn work(&self, work: Work, partition: &Partition, occasion: Occasion) -> Result<Option<Due>> {
        let Some(indexed) = self.partitions.load().get(partition.topic_partition().partition).cloned() else {
            return Ok(None);
        };
        if occasion == Occasion::Running && indexed.is_being_indexed() {
            return Ok(Some(self.context.core.next_tick()));
        }
        match work {
            Work::RebuildTables => indexed.rebuild_or_load(),
            Work::MergeTables => indexed.merge_due_layers().map(|()| None),
            Work::CheckPlacement => indexed.check_placement().map(|()| None),
            Work::CheckpointTables => {
                let may_write = || occasion == Occasion::Closing || self.context.check().is_ok();
                self.checkpoint_one(&indexed, occasion, may_write)
            }
            _ => unreachable!("{work:?} is no work of a table"),
        }
    }

    /// Indexes all records that a compaction pass may replace, so that the index can follow the log afterwards. If the
    /// index still pins the segments from before the last pass, it is rebuilt first. Without that rebuild, back-to-back
    /// passes would never free any disk space.
    pub(super) fn before_compaction(&self, number: i32) {
        if let Some(partition) = self.partitions.load_full().get(number) {
            partition.rebuild_if(TableSnapshot::has_old_segments);
        }
    }

    /// Writes the checkpoints that are due, for as long as `may_write` holds. It continues after an error, and returns
    /// the first one.
    pub(crate) fn checkpoint(&self, occasion: Occasion, may_write: impl Fn() -> bool) -> Result<()> {
        let mut result = Ok(());
        for partition in &self.partitions.load_full().list {
            result = result.and(self.checkpoint_one(partition, occasion, &may_write).map(drop));
        }
        result
    }

    fn checkpoint_one(
        &self,
        partition: &TablePartition,
        occasion: Occasion,
        may_write: impl Fn() -> bool,
    ) -> Result<Option<Due>> {
        // Until this is released, no deletion can move the directory, and no close can unlock it.
        let _files = self.topic.table_files.lock();
        let exists = self.topic.partitions_len.load(Ordering::Acquire) > 0;
        if exists && may_write() { partition.checkpoint(occasion) } else { Ok(None) }
    }

    /// Frees the indexes and the segments that they pin, once the topic is deleted or the store is closed.
    pub(super) fn release(&self) {
        let _changing = self.changing.lock();
        self.partitions.store(Arc::default());
    }

    fn unknown_partition(&self, number: i32) -> StoreError {
        StoreError::UnknownPartition(TopicPartition::new(&*self.topic.name, number))
    }
}

/// A user's reference to a table. The last handle writes the table's checkpoints when it is dropped. Doing that when
/// the state is dropped could be too late, because a background thread may hold the state until the store has stopped.
pub(crate) struct Handle(Arc<TableState>);

impl Handle {
    pub(crate) fn new(state: Arc<TableState>) -> Self {
        state.handles.fetch_add(1, Ordering::Relaxed);
        Self(state)
    }

    pub(crate) fn shared(&self) -> Arc<TableState> {
        Arc::clone(&self.0)
    }
}

impl Clone for Handle {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.0))
    }
}

impl Deref for Handle {
    type Target = TableState;

    fn deref(&self) -> &TableState {
        &self.0
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let was_last = self.handles.fetch_sub(1, Ordering::AcqRel) <= 1;
        if !was_last || self.context.process.is_forked() {
            return;
        }
        let may_write = || self.context.check().is_ok() && !std::thread::panicking();
        if let Err(error) = self.checkpoint(Occasion::Closing, may_write) {
            tracing::warn!(topic = self.topic.name, %error, "cannot checkpoint a table; its next load will be slower");
        }
    }
}
