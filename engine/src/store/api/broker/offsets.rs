//! The methods of [`Broker`] for Kafka's offset requests, such as OffsetCommit and OffsetFetch. Each finds the group's
//! partition of `__consumer_offsets`, and passes the request to its [`GroupPartition`].

use std::sync::Arc;

use super::broker::Broker;
use super::verification::UnverifiedBatch;
use crate::coordinator::{CoordinatorError, PartitionSet, ProducerIdAndEpoch, TransactionVersion};
use crate::format::batch::HEADER_LEN;
use crate::format::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit};
use crate::format::types::TopicPartition;
use crate::store::error::{Result, StoreError};
use crate::store::offsets::group_partition::{GroupPartition, OffsetsTransaction};
use crate::store::offsets::groups::FetchedOffset;
use crate::store::offsets::registry::Offsets;
use crate::store::offsets::shard::OffsetsShard;
use crate::store::partition::partition::Partition;

/// More than the size of an offset's record without its strings.
const FIXED_BYTES_MAX: usize = 100;

/// Committed offsets. These calls wait for as long as the group's partition loads, and check no group membership.
///
/// A write creates `__consumer_offsets` if it is missing. A replicated store fails with
/// [`UnknownPartition`](crate::StoreError::UnknownPartition) instead, until the caller has
/// [created it](crate::TopicConfig::consumer_offsets). The other errors are those of [`GroupPartition`].
///
/// ```
/// use redrive::offsets_log::OffsetCommit;
/// use redrive::store::{FetchedOffset, block_on};
/// use redrive::types::TopicPartition;
///
/// # let directory = tempfile::tempdir().unwrap();
/// let broker = redrive::Store::open(&directory)?.broker();
/// let orders = TopicPartition::new("orders", 0);
/// let commit = OffsetCommit::new(42, 1_700_000_000_000);
/// block_on(broker.commit_offsets("billing", &[(orders.clone(), commit.clone())], None))?;
/// let fetched = block_on(broker.fetch_offsets("billing", None, true))?;
/// assert_eq!(fetched, [(orders, FetchedOffset::Committed(commit))]);
/// # Ok::<(), redrive::StoreError>(())
/// ```
impl Broker {
    /// Handles FindCoordinator for a group. Returns the broker that leads the group's partition according to the
    /// [marker transport](crate::StoreOptions::markers), or 0 for this store if it has none.
    ///
    /// # Errors
    /// CoordinatorNotAvailable if that partition has no leader, or if a replicated store lacks `__consumer_offsets`.
    pub fn find_group_coordinator(&self, group: &str) -> Result<i32> {
        self.requests.catalog.context.check_process()?;
        match Offsets::partition_for_write(&self.requests.catalog, group) {
            Err(StoreError::UnknownPartition(_)) => Err(CoordinatorError::CoordinatorNotAvailable.into()),
            partition => Ok(self.coordinator().coordinator_of(partition?.topic_partition())?),
        }
    }

    /// Handles OffsetCommit, or TxnOffsetCommit with the result of [`verify_offsets`](Self::verify_offsets). It returns
    /// once the high watermark has passed the records.
    pub async fn commit_offsets(
        &self,
        group: &str,
        offsets: &[(TopicPartition, OffsetCommit)],
        transaction: Option<OffsetsTransaction>,
    ) -> Result<()> {
        let target = self.group_partition(group).await?;
        let partition = target.partition().clone();
        let record_bytes = |(name, commit): &(TopicPartition, OffsetCommit)| {
            FIXED_BYTES_MAX + group.len() + name.topic.len() + commit.metadata.len()
        };
        let bytes = HEADER_LEN + offsets.iter().map(record_bytes).sum::<usize>();

        let ack = if partition.must_hand_over(bytes, partition.0.context.now_ms()) {
            let group = group.to_owned();
            let offsets = offsets.to_vec();
            partition.hand_over(move || target.commit(&group, &offsets, transaction)).await
        } else {
            target.commit(group, offsets, transaction)
        };
        ack?.await.map(drop)
    }

    /// Handles OffsetFetch, as [`GroupPartition::fetch`] does. It creates nothing.
    pub async fn fetch_offsets(
        &self,
        group: &str,
        partitions: Option<&[TopicPartition]>,
        require_stable: bool,
    ) -> Result<Vec<(TopicPartition, FetchedOffset)>> {
        self.requests.catalog.context.check_process()?;
        // A store that is not replicated creates the topic at the first write. Until then, nothing is committed.
        if self.has_offsets_topic() || self.requests.catalog.context.options.is_replicated {
            return self.load_for_read(group).await?.fetch(group, partitions, require_stable).await;
        }
        Ok(partitions.unwrap_or_default().iter().map(|name| (name.clone(), FetchedOffset::None)).collect())
    }

    /// Waits until no open transaction has committed an offset for the group.
    pub async fn wait_for_stable_offsets(&self, group: &str) -> Result<()> {
        self.requests.catalog.context.check_process()?;
        if !self.has_offsets_topic() {
            return Ok(());
        }

        let GroupPartition(shard) = self.load_for_read(group).await?;
        shard.acknowledged().await?;

        // The wait's condition cannot return an error. So it stores its result in `is_stable`, and ends the wait either
        // when the group is stable or after an error.
        let mut is_stable = Ok(true);
        let wait = shard.partition.wait_until(shard.role, |_| {
            is_stable = shard.lock().map(|state| state.groups.is_stable(group));
            matches!(is_stable, Ok(true) | Err(_))
        });
        wait.await.and(is_stable.map(drop))
    }

    /// Handles AddOffsetsToTxn.
    pub async fn add_offsets(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        group: &str,
        version: TransactionVersion,
    ) -> Result<()> {
        // The request arrives now, even if it then waits for the topic's creation.
        let arrived = self.with_arrival(id);
        let number = self.partition_for_write(group).await?.topic_partition().partition;
        arrived
            .add_partitions(
                id,
                producer,
                &PartitionSet::from_iter([(CONSUMER_OFFSETS_TOPIC, number)]),
                version,
            )
            .await
    }

    /// Starts a TxnOffsetCommit. Version 2 adds the group's partition to the transaction. Older versions get
    /// TransactionAbortable unless the client has [added it](Self::add_offsets) (KIP-890). Call it before you wait for
    /// anything else, because it notes which transaction the request has found.
    pub async fn verify_offsets(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        group: &str,
        version: TransactionVersion,
    ) -> Result<OffsetsTransaction> {
        // The request arrives now, even if it then waits for the topic's creation.
        let arrived = self.with_arrival(id);
        let partition = self.partition_for_write(group).await?;
        partition.check_writable()?;
        let batch = UnverifiedBatch { partition: &partition, producer, base_sequence: 0 };
        let arrival =
            (version != TransactionVersion::V2).then(|| (partition.role(), partition.log().log_end_offset()));
        let guard = arrived.verify(id, version, &[batch]).await.remove(0)?;
        let transaction = OffsetsTransaction { producer, guard, arrival };
        transaction.check_is_current(&partition)?;
        Ok(transaction)
    }

    /// Deletes every group's offsets for a topic, in the partitions that this store leads.
    pub async fn delete_topic_offsets(&self, topic: &str) -> Result<()> {
        for partition in self.group_partitions().await? {
            partition.acknowledged().await?;
            let topic = topic.to_owned();
            let deletion = self.requests.catalog.context.blocking.run(move || partition.delete_topic(&topic));
            if let Some(ack) = deletion.await? {
                ack.await?;
            }
        }
        Ok(())
    }

    /// Returns the partition that holds a group, once it is loaded.
    pub async fn group_partition(&self, group: &str) -> Result<GroupPartition> {
        let partition = self.partition_for_write(group).await?;
        loaded(self.requests.offsets.shard(&partition)?).await
    }

    /// Returns the partitions of `__consumer_offsets` that this store leads, once they are loaded.
    pub async fn group_partitions(&self) -> Result<Vec<GroupPartition>> {
        self.requests.catalog.context.check_process()?;
        let mut partitions = Vec::new();
        for shard in self.requests.offsets.led(&self.requests.catalog) {
            partitions.push(loaded(shard).await?);
        }
        Ok(partitions)
    }

    /// Whether every partition of `__consumer_offsets` is loaded and current, as leader or as follower, so that an
    /// election would load nothing. It never waits for a load, and is also false while another thread uses a partition.
    pub fn are_offsets_loaded(&self) -> bool {
        let Some(topic) = self.requests.catalog.topic(CONSUMER_OFFSETS_TOPIC) else { return true };
        self.requests.offsets.all(&topic).iter().all(|followed| followed.is_current_now())
    }

    /// Like [`Offsets::partition_for_write`], but leaves the topic's creation to another thread.
    async fn partition_for_write(&self, group: &str) -> Result<Partition> {
        let catalog = &self.requests.catalog;
        catalog.context.check_process()?;
        if !Offsets::needs_creation(catalog) {
            return Offsets::partition_for_write(catalog, group);
        }
        let shared = Arc::clone(catalog);
        let group = group.to_owned();
        catalog.context.blocking.run(move || Offsets::partition_for_write(&shared, &group)).await
    }

    fn has_offsets_topic(&self) -> bool {
        self.requests.catalog.topic(CONSUMER_OFFSETS_TOPIC).is_some()
    }

    /// Like `group_partition`, but does not create `__consumer_offsets` if that is missing.
    async fn load_for_read(&self, group: &str) -> Result<GroupPartition> {
        self.requests.catalog.context.check_process()?;
        let partition = Offsets::partition_for_read(&self.requests.catalog, group)?;
        loaded(self.requests.offsets.shard(&partition)?).await
    }
}

/// Waits until a shard is loaded. A shard serves one partition for the duration of one leadership.
async fn loaded(shard: Arc<OffsetsShard>) -> Result<GroupPartition> {
    shard.loaded().await.map(|()| GroupPartition(shard))
}
