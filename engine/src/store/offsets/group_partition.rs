//! [`GroupPartition`]: the reads and writes that a group coordinator makes on one loaded partition of
//! `__consumer_offsets`.
//!
//! A `GroupPartition` wraps a [shard](super::shard), which has the lock on the partition's in-memory state.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::groups::FetchedOffset;
use super::shard::OffsetsShard;
use crate::coordinator::{CoordinatorError, ProducerIdAndEpoch};
use crate::format::batch::{BatchBuilder, HEADER_LEN, NewRecord};
use crate::format::offsets_log::{ClassicGroup, FormatError, OffsetCommit, OffsetKey, encode_group_key};
use crate::format::types::{Offset, TopicPartition};
use crate::log::AppendError;
use crate::log::producer_state::VerificationGuard;
use crate::log::validate::AppendOrigin;
use crate::replay::Wanted;
use crate::store::error::{Result, StoreError};
use crate::store::partition::leader_writes::Ack;
use crate::store::partition::partition::{Partition, Role};
use crate::sys::threshold::Threshold;

/// The most bytes that a record takes besides its key and value.
const RECORD_OVERHEAD: usize = 24;
/// A deletion in all groups releases the lock after this many groups, so that other requests can run.
const GROUPS_PER_LOCK: Threshold<usize> = Threshold::new(128, &[1]);
const NO_TRANSACTION: Option<OffsetsTransaction> = None;

/// A record's key, and its value unless it is a tombstone.
type Encoded = Result<(Vec<u8>, Option<Vec<u8>>), FormatError>;

/// What an append does with records that exceed the batch size limit together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchSplitting {
    /// It fails, because the records must be written atomically.
    Forbidden,
    /// It writes as many batches as the records need.
    Allowed,
}

/// A loaded partition of `__consumer_offsets`: the storage for a group coordinator, from
/// [`Broker::group_partition`](crate::store::Broker::group_partition).
///
/// Writes do not wait, so a coordinator can check a member and append under one lock, and then await the [`Ack`].
/// Every call fails with [`StoreError::NotLeader`] once the leadership in which it was obtained has ended, and with
/// [`StoreError::Unavailable`] if the log is unreadable. Nothing expires unless [`expire`](Self::expire) is called.
#[derive(Clone)]
pub struct GroupPartition(pub(crate) Arc<OffsetsShard>);

/// Permission to commit offsets in a transaction, from
/// [`Broker::verify_offsets`](crate::store::Broker::verify_offsets).
#[derive(Clone, Copy, Debug)]
pub struct OffsetsTransaction {
    pub(crate) producer: ProducerIdAndEpoch,
    pub(crate) guard: Option<VerificationGuard>,
    /// The role and the log end offset of the group's partition when the request arrived. Transaction version 2 needs
    /// neither, because each transaction has an epoch of its own.
    pub(crate) arrival: Option<(Role, Offset)>,
}

impl OffsetsTransaction {
    /// Fails if the producer has opened its next transaction in `partition` since the request arrived.
    ///
    /// A client may have repeated the request and gone on. The log would then accept the old offsets, because an open
    /// transaction needs no guard, and they have no sequence numbers.
    pub(crate) fn check_is_current(&self, partition: &Partition) -> Result<()> {
        let Some((role, log_end)) = self.arrival else { return Ok(()) };
        // As a follower, the log may have been truncated, and the next transaction may have begun below that offset.
        partition.check_role(role)?;
        let has_moved_on = partition.log().has_moved_on(self.producer.producer_id, log_end)?;
        if has_moved_on { Err(CoordinatorError::ConcurrentTransactions.into()) } else { Ok(()) }
    }
}

impl fmt::Debug for GroupPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupPartition({})", self.0.name())
    }
}

/// Equal for the same partition in the same leadership.
impl PartialEq for GroupPartition {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl GroupPartition {
    /// The underlying partition.
    pub fn partition(&self) -> &Partition {
        &self.0.partition
    }

    /// Whether the leadership in which this was obtained still lasts.
    pub fn is_current(&self) -> bool {
        self.0.check().is_ok()
    }

    /// Waits until everything that was appended before the call is acknowledged.
    pub async fn acknowledged(&self) -> Result<()> {
        self.0.acknowledged().await
    }

    /// Returns every group that has metadata or offsets. Like every read, it first waits for the writes in flight.
    pub async fn groups(&self) -> Result<Vec<(String, Option<ClassicGroup>)>> {
        self.0.acknowledged().await?;
        Ok(self.0.listing()?.groups())
    }

    /// Returns the metadata that [`groups`](Self::groups) has for one group, or `None` if the group does not exist. It
    /// reads no other group, so a new coordinator can serve a member before it has listed them all.
    pub async fn group(&self, group: &str) -> Result<Option<Option<ClassicGroup>>> {
        self.0.acknowledged().await?;
        Ok(self.0.lock_with(&[whole_group(group)])?.groups.find(group))
    }

    /// Returns a group's offsets for `partitions` in that order, or else for all partitions with a committed offset.
    pub async fn fetch(
        &self,
        group: &str,
        partitions: Option<&[TopicPartition]>,
        require_stable: bool,
    ) -> Result<Vec<(TopicPartition, FetchedOffset)>> {
        self.0.acknowledged().await?;
        let wanted = match partitions {
            Some(names) => names.iter().map(|name| Wanted::Offset(group.as_bytes(), name)).collect(),
            None => vec![whole_group(group)],
        };
        let state = self.0.lock_with(&wanted)?;
        let groups = &state.groups;

        let fetched = |name: TopicPartition, commit: Option<OffsetCommit>| {
            if require_stable && groups.is_pending(group, &name) {
                return (name, FetchedOffset::Unstable);
            }
            (name, commit.map_or(FetchedOffset::None, FetchedOffset::Committed))
        };
        Ok(match partitions {
            Some(names) => names.iter().map(|name| fetched(name.clone(), groups.get(group, name))).collect(),
            None => {
                groups.offsets(group).into_iter().map(|(name, commit)| fetched(name, Some(commit))).collect()
            }
        })
    }

    /// Returns about how much memory the committed and pending offsets take, for a caller that limits it. A committed
    /// offset counts as the size of its key and value.
    pub fn offset_bytes(&self) -> Result<usize> {
        Ok(self.0.lock()?.groups.offset_bytes())
    }

    /// Appends offsets atomically. Those of a transaction are pending until its marker.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] if they exceed one batch; [`StoreError::Rejected`] if the transaction has ended;
    /// [`CoordinatorError::ConcurrentTransactions`] if its producer has begun another; [`StoreError::NotLeader`] if it was
    /// verified in an earlier leadership;
    /// [`CoordinatorError::InvalidRequest`] for no offsets, or a string above 32,767 bytes.
    pub fn commit(
        &self,
        group: &str,
        offsets: &[(TopicPartition, OffsetCommit)],
        transaction: Option<OffsetsTransaction>,
    ) -> Result<Ack> {
        let records = offsets.iter().map(|(partition, commit)| {
            Ok((offset_key(group, partition)?, Some(encoded(|out| commit.encode(out))?)))
        });
        // Hold the state's lock until the commit is listed as in flight, so that `expire` cannot miss it.
        let _state = self.0.lock()?;
        if let Some(transaction) = &transaction {
            transaction.check_is_current(self.partition())?;
        }
        let ack = self.append(records, transaction, BatchSplitting::Forbidden)?;
        let ack = ack.ok_or(CoordinatorError::InvalidRequest)?;
        self.0.committing.lock().insert(group.to_owned(), ack.info.last_offset);
        Ok(ack)
    }

    /// Appends a group's metadata.
    ///
    /// # Errors
    /// Those of [`commit`](Self::commit).
    pub fn store_group(&self, group: &str, metadata: &ClassicGroup) -> Result<Ack> {
        let record = group_key(group).and_then(|key| Ok((key, Some(encoded(|out| metadata.encode(out))?))));
        let ack = self.append([record], NO_TRANSACTION, BatchSplitting::Forbidden)?;
        Ok(ack.ok_or(CoordinatorError::InvalidRequest)?)
    }

    /// Deletes a group with its committed and pending offsets. A commit in flight may survive.
    pub fn delete_group(&self, group: &str) -> Result<Ack> {
        let state = self.0.lock_with(&[whole_group(group)])?;
        let partitions = state.groups.partitions(group, &|_| true);
        let keys = partitions.iter().map(|partition| offset_key(group, partition));
        Ok(self.delete(keys.chain([group_key(group)]))?.ok_or(CoordinatorError::InvalidRequest)?)
    }

    /// Deletes the committed and pending offsets that `is_deleted` selects, of one group or of all. Returns `None` if
    /// there were none. For all groups it visits every offset, and other requests can run between two groups.
    pub fn delete_offsets(
        &self,
        group: Option<&str>,
        is_deleted: impl Fn(&TopicPartition) -> bool,
    ) -> Result<Option<Ack>> {
        let groups = match group {
            Some(group) => vec![group.to_owned()],
            None => Vec::from_iter(self.0.listing()?.ids()),
        };
        self.delete_in_groups(&groups, &is_deleted)
    }

    /// Deletes every group's offsets for a topic. Returns `None` if there were none.
    pub(crate) fn delete_topic(&self, topic: &str) -> Result<Option<Ack>> {
        let indexed = self.0.lock()?.groups.ids_for(topic);
        let groups = match indexed {
            Some(groups) => groups,
            None => {
                // The index from topics to groups cannot answer. Either it is incomplete, or the topic had too many
                // groups to list. Those groups may have belonged to an earlier topic with the same name, so a new index
                // may do better. Start one if a rebuild is due. The listing then completes the index, and falls back to
                // all groups if the index still has no list for the topic.
                self.0.lock()?.groups.restart_topic_index();
                self.0.listing()?.ids_for(topic)
            }
        };
        self.delete_in_groups(&Vec::from_iter(groups), &|name| name.topic == topic)
    }

    fn delete_in_groups(
        &self,
        groups: &[String],
        is_deleted: &dyn Fn(&TopicPartition) -> bool,
    ) -> Result<Option<Ack>> {
        let mut last_ack = None;
        for chunk in groups.chunks(GROUPS_PER_LOCK.get()) {
            let state = self.0.lock_with(&Vec::from_iter(chunk.iter().map(|id| whole_group(id))))?;
            let keys = chunk.iter().flat_map(|id| {
                state.groups.partitions(id, is_deleted).into_iter().map(move |name| offset_key(id, &name))
            });
            if let Some(ack) = self.delete(keys)? {
                last_ack = Some(ack);
            }
        }
        Ok(last_ack)
    }

    /// Deletes a group's offsets that `is_expired` selects, and returns whether the group itself was deleted. That
    /// happens if it has no members and no offset is left.
    ///
    /// It skips partitions with a pending offset, and the whole group while it has a commit in flight.
    pub fn expire(
        &self,
        group: &str,
        has_members: bool,
        is_expired: impl Fn(&TopicPartition, &OffsetCommit) -> bool,
    ) -> Result<bool> {
        let state = self.0.lock_with(&[whole_group(group)])?;
        // A commit is in flight if its record is in the log, but has not been applied to the state yet.
        if self.0.committing.lock().get(group).is_some_and(|last| *last >= state.next) {
            return Ok(false);
        }

        let groups = &state.groups;
        let committed = groups.offsets(group);
        let expired = committed
            .iter()
            .filter(|(name, commit)| !groups.is_pending(group, name) && is_expired(name, commit));
        let keys: Vec<_> = expired.map(|(name, _)| offset_key(group, name)).collect();
        let has_pending_offsets = !groups.is_stable(group);
        let is_group_deleted = !has_members && !has_pending_offsets && keys.len() == committed.len();
        let metadata_key = is_group_deleted.then(|| group_key(group));
        self.delete(keys.into_iter().chain(metadata_key)).map(|_| is_group_deleted)
    }

    /// Appends a tombstone for each key.
    fn delete(&self, keys: impl IntoIterator<Item = Result<Vec<u8>, FormatError>>) -> Result<Option<Ack>> {
        let tombstones = keys.into_iter().map(|key| -> Encoded { Ok((key?, None)) });
        self.append(tombstones, NO_TRANSACTION, BatchSplitting::Allowed)
    }

    /// Appends records, and returns the acknowledgement of the last batch, or `None` if there were no records.
    fn append(
        &self,
        records: impl IntoIterator<Item = Encoded>,
        transaction: Option<OffsetsTransaction>,
        splitting: BatchSplitting,
    ) -> Result<Option<Ack>> {
        let partition = self.partition();
        let limit = partition.0.batch_bytes_max.load(Ordering::Relaxed);
        let timestamp = partition.0.context.now_ms();

        let write = |mut batch: BatchBuilder| {
            // Kafka writes the base sequence 0, even without a producer.
            let producer = transaction.map_or(ProducerIdAndEpoch::NONE, |transaction| transaction.producer);
            batch.producer(producer.producer_id, producer.producer_epoch, 0);
            if transaction.is_some() {
                batch.transactional();
            }
            let mut batch = batch.build().map_err(AppendError::from)?;
            let guard = transaction.and_then(|t| t.guard);
            self.0.check()?;
            partition.append_from(AppendOrigin::Coordinator, &mut batch, guard)
        };

        let mut batch = None;
        let mut bytes = HEADER_LEN;
        for record in records {
            let (key, value) = record.map_err(|_| CoordinatorError::InvalidRequest)?;
            let size = RECORD_OVERHEAD + key.len() + value.as_ref().map_or(0, Vec::len);
            bytes += size;
            if bytes > limit {
                if splitting == BatchSplitting::Forbidden {
                    let partition = self.0.name().clone();
                    let property = "max.message.bytes";
                    return Err(StoreError::TooLarge { partition, bytes, limit, property });
                }
                // Write the records so far, and start a new batch with this one. The acknowledgement of the last batch
                // also covers the earlier batches.
                if let Some(full_batch) = batch.take() {
                    drop(write(full_batch)?);
                }
                bytes = HEADER_LEN + size;
            }

            let record = NewRecord { timestamp, key: Some(&key), value: value.as_deref(), headers: &[] };
            batch
                .get_or_insert_with(|| BatchBuilder::new(Offset(0)))
                .push(&record)
                .map_err(AppendError::from)?;
        }
        batch.map(write).transpose()
    }
}

/// Selects all of a group's data for a read.
fn whole_group(group: &str) -> Wanted<'_> {
    Wanted::Group(group.as_bytes())
}

fn offset_key(group: &str, partition: &TopicPartition) -> Result<Vec<u8>, FormatError> {
    let group = group.as_bytes();
    let topic = partition.topic.as_bytes();
    encoded(|out| OffsetKey { group, topic, partition: partition.partition }.encode(out))
}

fn group_key(group: &str) -> Result<Vec<u8>, FormatError> {
    encoded(|out| encode_group_key(group.as_bytes(), out))
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>) -> Result<(), FormatError>) -> Result<Vec<u8>, FormatError> {
    let mut bytes = Vec::new();
    encode(&mut bytes).map(|()| bytes)
}
