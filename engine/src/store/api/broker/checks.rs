//! Kafka's rules for the partitions that a request names: whether each exists, who leads it, and what a client may do
//! with it.

use std::collections::BTreeSet;

use super::broker::Broker;
use crate::coordinator::{PartitionSet, ProducerIdAndEpoch, TransactionVersion};
use crate::format::error::kafka;
use crate::format::offsets_log::OffsetCommit;
use crate::format::types::{Offset, TopicPartition};
use crate::log::epochs::EpochEndOffset;
use crate::log::producer_state::Isolation;
use crate::store::error::{Result, StoreError};
use crate::store::offsets::FetchedOffset;
use crate::store::partition::catalog::{is_internal, warn_of_stale_offsets};
use crate::store::partition::partition::Partition;

/// Kafka's default `offset.metadata.max.bytes`.
const OFFSET_METADATA_BYTES_MAX: usize = 4096;
/// The offset with which DeleteRecords asks for all records below the high watermark.
const HIGH_WATERMARK: i64 = -1;

impl Broker {
    /// Whether a topic is `__transaction_state` or `__consumer_offsets`. A client must not create, grow or delete
    /// these, or write to them.
    pub fn is_internal(topic: &str) -> bool {
        is_internal(topic)
    }

    /// Returns a partition that this store leads in the client's `current_leader_epoch`. A negative epoch matches any
    /// (KIP-320).
    ///
    /// # Errors
    /// [`StoreError::UnknownPartition`]; [`StoreError::NotLeader`]; [`StoreError::Protocol`] for another epoch.
    pub fn leader_partition(
        &self,
        topic: &str,
        partition: i32,
        current_leader_epoch: i32,
    ) -> Result<Partition> {
        let partition = self.partition(topic, partition)?;
        let Some(epoch) = partition.leader_epoch() else {
            return Err(StoreError::NotLeader(partition.topic_partition().clone()));
        };
        if current_leader_epoch > epoch {
            let reason = "the client's leader epoch is newer than the broker's; retry";
            return Err(StoreError::Protocol { code: kafka::UNKNOWN_LEADER_EPOCH, reason });
        }
        if (0..epoch).contains(&current_leader_epoch) {
            let reason = "the client's leader epoch is older than the broker's; refresh the metadata";
            return Err(StoreError::Protocol { code: kafka::FENCED_LEADER_EPOCH, reason });
        }
        Ok(partition)
    }

    /// Handles a client's AddPartitionsToTxn, of `version` 0 to 3, and returns a result for each topic and partition
    /// index, in order. If a partition is unknown or of an [internal topic](Self::is_internal), none is added, and the
    /// others get OPERATION_NOT_ATTEMPTED.
    ///
    /// # Errors
    /// Those of [`add_partitions`](Self::add_partitions); [`StoreError::Protocol`].
    #[must_use = "each partition can fail on its own; check each result"]
    pub async fn add_partitions_to_txn(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &[(&str, i32)],
        version: i16,
    ) -> Vec<Result<()>> {
        let mut checks = Vec::with_capacity(partitions.len());
        for (topic, index) in partitions {
            checks.push(if is_internal(topic) {
                let reason = "a client cannot add an internal topic to its transaction";
                Err(StoreError::Protocol { code: kafka::TOPIC_AUTHORIZATION_FAILED, reason })
            } else {
                match self.partition(topic, *index) {
                    Err(StoreError::UnknownPartition(name)) if self.is_elsewhere(&name) => Ok(()),
                    found => found.map(drop),
                }
            });
        }

        let added = if checks.iter().all(Result::is_ok) {
            let partitions = PartitionSet::from_iter(partitions.iter().copied());
            self.add_partitions(
                id,
                producer,
                &partitions,
                TransactionVersion::of_add_partitions_to_txn(version),
            )
            .await
        } else {
            let reason = "another partition of the request is unknown or internal";
            Err(StoreError::Protocol { code: kafka::OPERATION_NOT_ATTEMPTED, reason })
        };
        checks.into_iter().map(|check| check.and_then(|()| added.clone())).collect()
    }

    /// Checks one partition of OffsetCommit or TxnOffsetCommit, and returns its entry for
    /// [`commit_offsets`](Self::commit_offsets), with the topic's id. The topic must be in this store.
    ///
    /// # Errors
    /// [`StoreError::Protocol`] if the partition is unknown, or if the metadata exceeds 4,096 bytes.
    pub fn check_offset_commit(
        &self,
        topic: &str,
        partition: i32,
        commit: OffsetCommit,
    ) -> Result<(TopicPartition, OffsetCommit)> {
        // Use a `Protocol` error. In the response to these requests, `UnknownPartition` would be reported as if the
        // partition of `__consumer_offsets` were missing.
        if self.partition(topic, partition).is_err() {
            let reason = "the offset is for a partition that does not exist";
            return Err(StoreError::Protocol { code: kafka::UNKNOWN_TOPIC_OR_PARTITION, reason });
        }
        if commit.metadata.len() > OFFSET_METADATA_BYTES_MAX {
            let reason = "an offset's metadata may have at most 4,096 bytes";
            return Err(StoreError::Protocol { code: kafka::OFFSET_METADATA_TOO_LARGE, reason });
        }
        Ok((TopicPartition::new(topic, partition), OffsetCommit { topic_id: self.topic_id(topic), ..commit }))
    }

    /// Replaces the offsets of deleted topics with [`FetchedOffset::None`], for the response to OffsetFetch. Such
    /// offsets remain if a leader fails after deleting a topic and before deleting its offsets. They would make a group
    /// skip records of a later topic with the same name.
    ///
    /// A replica whose topic lacks its leader's [id](crate::TopicConfig::id) looks the same, so each call that hides
    /// offsets logs a warning.
    pub fn hide_stale_offsets(&self, offsets: &mut [(TopicPartition, FetchedOffset)]) {
        let mut hidden = BTreeSet::new();
        for (name, offset) in offsets {
            if let FetchedOffset::Committed(commit) = offset
                && commit.topic_id.is_some()
                && commit.topic_id != self.topic_id(&name.topic)
            {
                *offset = FetchedOffset::None;
                hidden.insert(name.topic.as_str());
            }
        }
        hidden.into_iter().for_each(warn_of_stale_offsets);
    }

    fn topic_id(&self, topic: &str) -> Option<[u8; 16]> {
        let id = self.requests.catalog.topic(topic)?.config.read().id?;
        Some(id.0)
    }
}

impl Partition {
    /// Handles OffsetForLeaderEpoch on a [leader](Broker::leader_partition): returns the highest epoch up to `epoch`,
    /// and the offset at which it ends. `None` is Kafka's (−1, −1), for an epoch that is negative or in the future.
    pub fn epoch_end(&self, epoch: i32) -> Option<EpochEndOffset> {
        let current = self.leader_epoch()?;
        let log_end = self.log().log_end_offset();
        let mut epochs = self.log().leader_epochs();
        // The log learns an epoch only with the epoch's first batch. Until then, add the current epoch to this copy.
        if epochs.latest_epoch() < Some(current) {
            epochs.assign(current, log_end).ok()?;
        }
        epochs.end_offset_for(epoch, log_end)
    }

    /// Checks one partition of DeleteRecords on a [leader](Broker::leader_partition), and returns the offset for
    /// [`Topic::delete_records`](crate::Topic::delete_records). An `offset` of −1 means the high
    /// watermark.
    ///
    /// # Errors
    /// [`StoreError::InvalidName`] for an internal topic; [`StoreError::Protocol`] unless the cleanup policy includes
    /// `delete`; a storage error, which is `offset-out-of-range`, below −1 or above the high watermark.
    pub fn check_delete_records(&self, offset: i64) -> Result<i64> {
        let topic = &self.topic_partition().topic;
        if is_internal(topic) {
            return Err(StoreError::coordinator_only(topic));
        }
        // This also refuses a topic that Kafka has created and no store has configured. The store does not know that
        // topic's cleanup policy, so it could be a compacted one.
        if !self.log().config().cleanup_policy.delete {
            let reason = "records can be deleted only from a topic with cleanup.policy=delete";
            return Err(StoreError::Protocol { code: kafka::POLICY_VIOLATION, reason });
        }

        let high_watermark = self.offsets().high_watermark.0;
        if offset == HIGH_WATERMARK {
            Ok(high_watermark)
        } else if (0..=high_watermark).contains(&offset) {
            Ok(offset)
        } else {
            Err(self.log().out_of_range(Offset(offset)).into())
        }
    }
}

/// Converts the `isolation_level` of a request.
pub(super) fn isolation_of(level: i8) -> Result<Isolation> {
    match level {
        0 => Ok(Isolation::ReadUncommitted),
        1 => Ok(Isolation::ReadCommitted),
        _ => Err(StoreError::Protocol {
            code: kafka::INVALID_REQUEST,
            reason: "the isolation level must be 0 or 1",
        }),
    }
}
