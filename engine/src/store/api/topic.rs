//! `Topic`, the application's handle to a topic: reading and waiting for committed records, compacting, and deleting
//! old records.

use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::files::Uuid;
use crate::read_committed::Isolation::ReadCommitted;
use crate::store::commit::admission::{Access, Topics};
use crate::store::config::TopicConfig;
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::{TopicState, is_internal};
use crate::store::partition::partition::Partition;
use crate::store::partition::partitioner::partition_for;
use crate::store::partition::records::Records;
use crate::store::task::{block_for, block_on};

/// How long [`Topic::compact`] waits for transactions and replication that the calling thread may itself have to end.
const UNSTABLE_WAIT: Duration = Duration::from_secs(1);

/// A topic, from [`Store::topic`](crate::store::Store::topic).
///
/// ```no_run
/// # fn follow(orders: &redrive::store::Topic) -> Result<(), redrive::StoreError> {
/// let mut next = 0;
/// while orders.wait(0, next, std::time::Duration::from_secs(60))? {
///     let mut records = orders.read_committed(0, next..)?;
///     for record in &mut records {
///         println!("{:?}", record?);
///     }
///     next = records.next_offset();
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Topic {
    pub(crate) engine: SharedEngine,
    pub(crate) state: Arc<TopicState>,
}

impl Topic {
    /// The name.
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// The topic id, if its partitions have one.
    pub fn id(&self) -> Option<Uuid> {
        self.state.config.read().id
    }

    /// The number of partitions. A directory from a cluster may hold only some of them.
    pub fn partition_count(&self) -> i32 {
        self.state.config.read().partitions
    }

    /// The current settings with the [id](Self::id), as a replica needs them. For another topic, use
    /// [`TopicConfig::without_id`].
    pub fn config(&self) -> TopicConfig {
        self.state.config.read().clone()
    }

    /// Returns the partition that Kafka's Java producer picks for a key. It changes with the partition count.
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> i32 {
        partition_for(key.as_ref(), self.partition_count())
    }

    /// Returns the range that [`read_committed`](Self::read_committed) covers now: from the log start offset to the
    /// last stable offset. Start at its end to read only new records.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`].
    pub fn offsets(&self, partition: i32) -> Result<Range<i64>> {
        let offsets = self.partition(partition)?.offsets();
        Ok(offsets.log_start_offset.0..offsets.last_stable_offset.0)
    }

    /// Returns the offset of the first committed record whose timestamp is at least `timestamp` (Unix time in ms).
    ///
    /// # Errors
    /// Those of [`read_committed`](Self::read_committed) and its iterator.
    pub fn offset_for_time(&self, partition: i32, timestamp: i64) -> Result<Option<i64>> {
        if self.engine.context().is_closed() {
            return Err(StoreError::Closed);
        }
        let log = Arc::clone(self.partition(partition)?.log());
        let Some(first) = log.view().first_at_time(timestamp)? else { return Ok(None) };
        // The first offset with that time may hold a marker or an aborted record.
        for record in self.read_committed(partition, first.0..)? {
            let record = record?;
            if record.timestamp() >= timestamp {
                return Ok(Some(record.offset()));
            }
        }
        Ok(None)
    }

    /// Returns a partition, or [`StoreError::UnknownPartition`].
    pub fn partition(&self, partition: i32) -> Result<Partition> {
        self.engine.context().check_process()?;
        self.state.partition(partition)
    }

    /// Iterates over a snapshot of a partition's committed records in a range of offsets. Offsets have gaps for
    /// markers, aborted records and records that were compacted or deleted. [`Records::removed`] tells whether
    /// retention has deleted the start of the range.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`]; [`StoreError::Closed`]; [`StoreError::OffsetBeyondEnd`] if the range starts
    /// beyond the log's end.
    pub fn read_committed(&self, partition: i32, offsets: impl RangeBounds<i64>) -> Result<Records> {
        if self.engine.context().is_closed() {
            return Err(StoreError::Closed);
        }
        let start = match offsets.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let partition = self.partition(partition)?;
        let records = partition.log().records(Offset(start), ReadCommitted);
        partition.check_reader(Offset(start), records.log().offsets())?;
        let end = match offsets.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => i64::MAX,
        };

        // The start of the range is reported as removed only if the caller has named it.
        let below_log_start = start.max(0)..end.min(records.log().offsets().log_start_offset.0);
        let has_start = offsets.start_bound() != Bound::Unbounded;
        let removed = (has_start && !below_log_start.is_empty()).then_some(below_log_start);
        let end = end.min(records.log().offsets().last_stable_offset.0);
        Ok(Records::new(records, start..end, removed))
    }

    /// Blocks until a partition has a committed record at or after `offset`. Returns `false` after `timeout`.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`], also if the topic is deleted during the wait; the error that stopped the
    /// store; [`StoreError::OffsetBeyondEnd`] for an offset beyond the log's end. To wait for new records, pass the end.
    pub fn wait(&self, partition: i32, offset: i64, timeout: Duration) -> Result<bool> {
        match block_for(self.wait_async(partition, offset), timeout) {
            Some(result) => result.map(|()| true),
            None => Ok(false),
        }
    }

    /// Like [`wait`](Self::wait), as a future without a timeout. Drop it to cancel the wait.
    pub async fn wait_async(&self, partition: i32, offset: i64) -> Result<()> {
        let partition = self.partition(partition)?;
        let requested = Offset(offset);
        let mut offset = requested;
        loop {
            partition.wait_as_reader(requested, offset, ReadCommitted).await?;
            // After a concurrent truncation, the next wait reports an offset that is beyond the end.
            let mut records = partition.log().view().into_records(offset, ReadCommitted);
            if records.next()?.is_some() {
                return Ok(());
            }
            // Only markers or aborted records have become visible, so wait for what comes after them.
            offset = records.log().offsets().last_stable_offset.max(offset);
        }
    }

    /// Compacts every partition now, on several cores, and so removes the records that were superseded before the call.
    /// It includes the active segment, ignores the dirty ratio, and waits for the store's own commits that are in flight.
    ///
    /// It keeps tombstones, and stops at the first segment that has a record within `min.compaction.lag.ms`. It waits
    /// only a second for a broker client's transaction, for replicas and for a marker transport. If a record is still
    /// not stable then, it stops at that record's segment too. A follower that is truncated during the call keeps the
    /// records of the segment that is then active.
    ///
    /// # Errors
    /// [`StoreError::InvalidConfig`] if the topic is not compacted; [`StoreError::UnknownPartition`] if it was deleted;
    /// a storage error.
    pub fn compact(&self) -> Result<()> {
        self.engine.context().check_process()?;
        let _maintaining = self.engine.maintaining.read();
        let partitions = self.state.partitions.read().clone();
        if partitions.is_empty() {
            return Err(StoreError::UnknownPartition(TopicPartition::new(self.name(), 0)));
        }

        // Roll all logs first, so that the commits in flight have the same time to end in each.
        let context = self.engine.context();
        let mut ends = Vec::new();
        for partition in partitions.values() {
            context.check()?;
            if !partition.log().config().cleanup_policy.compact {
                let reason = format!("topic {} is not compacted; set cleanup.policy=compact", self.name());
                return Err(StoreError::InvalidConfig(reason));
            }
            partition.check_write(partition.log().roll_in_background(context.now_ms()))?;
            let active_base = partition.log().segment_base_offsets().pop().unwrap_or_default();
            ends.push((partition, active_base));
        }

        // A pass leaves out the whole segment in which an open transaction starts. Taking this lock waits until the
        // small commits in flight have appended their markers.
        drop(context.roles.write());
        let started = Instant::now();
        for (partition, end) in &ends {
            partition.wait_for_commits_below(*end, UNSTABLE_WAIT.saturating_sub(started.elapsed()))?;
        }

        for (partition, end) in ends {
            context.check()?;
            let compacted = context.core.cleaner.clean_now(partition.log(), end, context.settings.cores());
            partition.check_write(compacted)?;
        }
        Ok(())
    }

    /// Durably deletes a partition's records below an offset (Kafka's DeleteRecords), and returns the log start offset.
    /// Segments with only such records are deleted in the background right away.
    ///
    /// Readers see the deletion before it is durable, so commits that have [read](crate::Transaction::get) the topic
    /// wait for this call. If it cannot make the deletion durable, they fail with its error until a later call for the
    /// partition succeeds. After a crash during the call, the log starts anywhere between its old start and `before`.
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`]; [`StoreError::InvalidName`] for an internal topic; a storage error, which is
    /// `offset-out-of-range` below 0 or above the high watermark.
    pub fn delete_records(&self, partition: i32, before: i64) -> Result<i64> {
        self.engine.context().check_process()?;
        if is_internal(self.name()) {
            return Err(StoreError::invalid_name(
                self.name(),
                "a coordinator needs all records of its topic",
            ));
        }

        // Readers see the deletion before it is durable, and a commit must not depend on a deletion that a crash could
        // undo. This claim makes the commits that have read the topic wait until the call ends.
        let topics = Topics::from([self.state.serial]);
        let _claim = block_on(self.engine.commits.admission.claim(Access::Deletion, topics));
        let _maintaining = self.engine.maintaining.read();
        self.engine.context().check()?;
        let partition = self.partition(partition)?;
        let log = partition.log();
        if before < 0 {
            return Err(log.out_of_range(Offset(before)).into());
        }

        // If the deletion does not become durable, its error is stored here, and fails the commits that read the topic.
        let mut failed_deletion = partition.0.failed_deletion.lock();
        partition.check_write(log.increment_log_start_offset(Offset(before)))?;
        // Flush the log up to its new start first, because a checkpoint stores no start offset beyond the flushed part.
        let flushed = partition.check_write(log.flush(log.log_start_offset()));
        let saved =
            flushed.and_then(|()| Ok(self.engine.catalog().directory()?.root.checkpoint_log_start(log)?));
        *failed_deletion = saved.clone().err();
        drop(failed_deletion);
        saved?;
        partition.wake_waiters();
        Ok(log.log_start_offset().0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Store, TopicConfig};
    use crate::sys::io::crash::{CrashFault, CrashStorage};

    #[test]
    fn a_log_start_that_a_failed_checkpoint_has_queued_does_not_count_as_saved() -> Result<()> {
        let disk = CrashStorage::new(0);
        let store = Store::options().storage(Arc::new(disk.clone())).open("/store")?;
        let orders = store.topic("orders", TopicConfig::partitions(1))?;
        orders.append(0, "key", "value")?;
        let log = Arc::clone(orders.partition(0)?.log());
        log.flush(Offset(1))?;

        // These are the steps of `delete_records`, with a periodic checkpoint between them.
        let directory = orders.engine.catalog().directory()?;
        log.increment_log_start_offset(Offset(1))?;
        disk.set_fault(disk.operations(), CrashFault::IoFromHere);
        assert!(directory.root.checkpoint().is_err());
        disk.clear_fault();

        // A later checkpoint succeeds, but does not put the file ahead of the journal.
        directory.root.checkpoint()?;
        assert_eq!(disk.content("/store/log-start-offset-checkpoint").as_deref(), Some(&b"0\n0\n"[..]));
        assert!(directory.root.checkpoint_log_start(&log).is_err());
        Ok(())
    }
}
