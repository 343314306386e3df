//! Positions, with which a store's own readers remember where to resume.
//!
//! A position is stored as one of Kafka's committed offsets, with the reader's name as the group. It is set in a
//! transaction, so that it moves atomically with the records that the reader has produced.

use std::slice;
use std::sync::Arc;

use super::producer::producer::{PositionRecord, Transaction};
use super::store::Store;
use super::topic::Topic;
use crate::format::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, OffsetKey};
use crate::format::transaction_log::STRING_BYTES_MAX;
use crate::format::types::TopicPartition;
use crate::read_committed::Isolation::ReadUncommitted;
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::offsets::{FetchedOffset, Offsets};
use crate::store::partition::catalog::warn_of_stale_offsets;
use crate::store::task::block_on;

impl Transaction {
    /// Sets the offset at which `reader` resumes a partition, if this transaction commits (Kafka's
    /// `sendOffsetsToTransaction`). `next` is usually [`Records::next_offset`](crate::store::Records::next_offset).
    ///
    /// Positions never expire, and are deleted with their topic, even if that happens before the commit. The first call
    /// creates `__consumer_offsets`.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// # let orders = store.topic("orders", redrive::TopicConfig::partitions(1))?;
    /// let mut txn = store.producer("billing")?.begin()?;
    /// txn.set_position("billing", &orders, 0, 42)?;
    /// txn.commit()?;
    /// assert_eq!(store.position("billing", &orders, 0)?, Some(42));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`StoreError::InvalidName`] unless `reader` has 1 to 32,767 bytes; [`StoreError::InvalidConfig`] for a negative
    /// offset; those of [`send`](Self::send).
    pub fn set_position(&mut self, reader: &str, topic: &Topic, partition: i32, next: i64) -> Result<()> {
        let engine = &self.producer.engine;
        check_arguments(engine, reader, topic, partition)?;
        if next < 0 {
            return Err(StoreError::InvalidConfig(format!("position {next} is negative; use 0 or more")));
        }

        // Store the topic id, so that a new topic of the same name does not inherit the position.
        let topic_id = topic.id().map(|id| id.0);
        let commit = OffsetCommit { topic_id, ..OffsetCommit::new(next, engine.context().now_ms()) };
        let mut key = Vec::new();
        let mut value = Vec::new();
        OffsetKey { group: reader.as_bytes(), topic: topic.name().as_bytes(), partition }
            .encode(&mut key)
            .and_then(|()| commit.encode(&mut value))
            .map_err(|error| StoreError::InvalidConfig(error.to_string()))?;

        let offsets_partition = Offsets::partition_for_write(engine.catalog(), reader)?;
        self.push_position(PositionRecord {
            gate: Arc::clone(&topic.state.position_commits),
            partition: offsets_partition,
            key,
            value,
        })
    }
}

impl Store {
    /// Returns the position that a transaction last [committed](Transaction::set_position) for `reader`, or `None`.
    ///
    /// Call it after [`producer`](Self::producer), which stops the reader's previous instance from committing another.
    /// It waits for the positions to load, and for an open transaction that has set this one.
    ///
    /// # Errors
    /// [`StoreError::InvalidName`]; [`StoreError::UnknownPartition`]; [`StoreError::Closed`];
    /// [`StoreError::Unavailable`] if `__consumer_offsets` is unreadable.
    pub fn position(&self, reader: &str, topic: &Topic, partition: i32) -> Result<Option<i64>> {
        block_on(self.position_async(reader, topic, partition))
    }

    /// Like [`position`](Self::position), as a future.
    pub async fn position_async(&self, reader: &str, topic: &Topic, partition: i32) -> Result<Option<i64>> {
        check_arguments(&self.0, reader, topic, partition)?;
        let name = TopicPartition::new(topic.name(), partition);
        let commit = self.stable_commit(reader, &name).await?;

        // Fail if the topic was deleted, because the answer may then be about a later topic with the same name.
        topic.partition(partition)?;
        // Ignore a position that has another topic id. If either id is unknown, the position counts.
        let is_of_topic = |commit: &OffsetCommit| match (commit.topic_id, topic.id()) {
            (Some(stored_id), Some(current_id)) => stored_id == current_id.0,
            _ => true,
        };
        if commit.as_ref().is_some_and(|commit| !is_of_topic(commit)) {
            warn_of_stale_offsets(topic.name());
            return Ok(None);
        }
        // A Kafka client commits -1 for no position.
        Ok(commit.map(|commit| commit.offset).filter(|offset| *offset >= 0))
    }

    /// Returns a reader's committed offset for one partition. If an open transaction has set that offset, it is
    /// *unstable*, and the call first waits for the transaction to end.
    async fn stable_commit(&self, reader: &str, name: &TopicPartition) -> Result<Option<OffsetCommit>> {
        let broker = self.broker();
        let mut require_stable = true;
        loop {
            match self.0.context().check() {
                Ok(()) => {}
                Err(_) if self.0.context().is_closed() => return Err(StoreError::Closed),
                Err(_) => return self.replayed_position(reader, name),
            }

            // Note the high watermark before the fetch, so that the wait below misses no record that comes after it.
            let before_fetch = Offsets::partition_for_read(self.0.catalog(), reader)
                .ok()
                .map(|partition| (partition.offsets().high_watermark, partition));
            let mut fetched =
                broker.fetch_offsets(reader, Some(slice::from_ref(name)), require_stable).await?;
            match fetched.pop() {
                Some((_, FetchedOffset::Committed(commit))) => return Ok(Some(commit)),
                Some((_, FetchedOffset::Unstable)) => {}
                Some((_, FetchedOffset::None)) | None => return Ok(None),
            }

            let Some((seen_end, offsets_partition)) = before_fetch else { continue };
            let now = offsets_partition.offsets();
            let has_new_records = now.high_watermark != seen_end;
            let has_open_transaction = now.last_stable_offset != seen_end;
            if has_new_records || has_open_transaction {
                // Ask again after any new record. Waiting until no transaction is open would also wait for those that
                // set the reader's other positions.
                require_stable = true;
                offsets_partition.wait_for(seen_end, ReadUncommitted).await?;
            } else {
                // The offset is unstable although no transaction is open. So an idempotent producer has written it,
                // and no marker will ever come. Ask for the last committed offset instead.
                require_stable = false;
            }
        }
    }

    /// Reads a position in a store that is read-only or has failed, and so serves no requests.
    fn replayed_position(&self, reader: &str, name: &TopicPartition) -> Result<Option<OffsetCommit>> {
        if self.0.catalog().topic(CONSUMER_OFFSETS_TOPIC).is_none() {
            return Ok(None);
        }
        let partition = Offsets::partition_for_read(self.0.catalog(), reader)?;
        self.0.requests.offsets.committed_after_stop(&partition, reader, name)
    }
}

fn check_arguments(engine: &SharedEngine, reader: &str, topic: &Topic, partition: i32) -> Result<()> {
    if !(1..=STRING_BYTES_MAX).contains(&reader.len()) {
        return Err(StoreError::invalid_name(reader, "a reader's name has 1 to 32767 bytes"));
    }
    if !Arc::ptr_eq(engine, &topic.engine) {
        return Err(StoreError::invalid_name(topic.name(), "the topic belongs to another store"));
    }
    topic.partition(partition).map(drop)
}
