//! The follower's side of replication (Kafka's ReplicaFetcherThread): builds a fetch, and applies its response.
//!
//! A follower that has lagged for `delete.retention.ms` copies the whole log again if it meets a compacted range. After
//! a restart or a truncation, it does not know when it was last up to date. It then takes its last segment's newest
//! timestamp or modification time, whichever is earlier. So a follower that restarts while it copies old records begins
//! the copy again.

use super::fetch::FetchedPartition;
use crate::format::batch::BatchFrame;
use crate::format::error::kafka;
use crate::format::types::{Offset, TopicPartition};
use crate::log::epochs::EpochEndOffset;
use crate::log::{FetchLimits, LogOffsets};
use crate::log_dir::files::Uuid;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::{Following, LagStart, Partition};

/// The last epoch of a log without records.
pub(super) const NO_EPOCH: i32 = -1;

/// One partition of a follower's Fetch request. A step of replication is three calls:
///
/// 1. [`Partition::next_fetch`] builds this on the follower.
/// 2. [`Broker::fetch_for_follower`](crate::Broker::fetch_for_follower) answers it on the leader.
/// 3. [`Partition::apply_fetch`] applies the answer on the follower.
///
/// Requests and responses may be lost, repeated or reordered. After any error, start again with the first call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FollowerFetch {
    /// The partition.
    pub partition: TopicPartition,
    /// The id of the follower's topic, if it has one.
    pub topic_id: Option<Uuid>,
    /// The epoch of the leader that the follower follows.
    pub current_leader_epoch: i32,
    /// The follower's log end offset. In the synced durability modes, its log is durable up to here.
    pub fetch_offset: Offset,
    /// The leader epoch of the follower's last batch, or −1.
    pub last_fetched_epoch: i32,
    /// The follower's log start offset.
    pub log_start_offset: Offset,
    /// The follower's high watermark.
    pub high_watermark: Offset,
    /// The most bytes of records for this partition. Default 1 MiB.
    pub partition_max_bytes: u32,
}

impl FollowerFetch {
    /// Builds a request that has arrived over the network.
    pub fn new(
        partition: TopicPartition,
        topic_id: Option<Uuid>,
        current_leader_epoch: i32,
        fetch_offset: Offset,
        last_fetched_epoch: i32,
        log_start_offset: Offset,
        high_watermark: Offset,
    ) -> Self {
        Self {
            partition,
            topic_id,
            current_leader_epoch,
            fetch_offset,
            last_fetched_epoch,
            log_start_offset,
            high_watermark,
            partition_max_bytes: FetchLimits::default().bytes_max,
        }
    }
}

impl Partition {
    /// Returns this follower's next [request](FollowerFetch) to the leader of `leader_epoch`. From now on, the
    /// responses of earlier leaders are ignored.
    ///
    /// The request tells the leader what this replica has. So the call blocks until the log start offset is durable,
    /// and in the synced durability modes the records too.
    ///
    /// # Errors
    /// [`StoreError::NotFollower`]; [`StoreError::Protocol`] if the partition has seen a newer epoch; a storage error.
    pub fn next_fetch(&self, leader_epoch: i32) -> Result<FollowerFetch> {
        self.check_replicated()?;
        let mut following = self.0.following.lock();
        self.sync_as_follower()?;
        if leader_epoch < following.leader_epoch.max(self.latest_epoch()) {
            let reason = "the partition has seen a newer leader epoch; refresh the metadata";
            return Err(StoreError::Protocol { code: kafka::FENCED_LEADER_EPOCH, reason });
        }
        following.leader_epoch = leader_epoch;
        following.asked_ms = Some(self.0.context.now_ms());
        if following.lag_start.time_ms().is_none() {
            following.lag_start.set_time_ms(Some(self.last_write_ms()?));
        }
        self.save_log_start()?;

        let offsets = self.offsets();
        Ok(FollowerFetch::new(
            self.topic_partition().clone(),
            *self.0.topic_id.lock(),
            leader_epoch,
            offsets.log_end_offset,
            self.last_fetched_epoch(),
            offsets.log_start_offset,
            offsets.high_watermark,
        ))
    }

    /// Applies the leader's response to a [request](FollowerFetch), and blocks while it writes.
    ///
    /// | the follower | the call |
    /// |---|---|
    /// | has another leader or log end than in the request | does nothing |
    /// | has records that the leader lacks | truncates them |
    /// | ends before the leader's log starts | empties the log, and restarts it there |
    /// | lags by `delete.retention.ms`, and the leader has compacted | the same, because it may have missed a marker or tombstone |
    /// | agrees with the leader | appends, and takes over the high watermark and the log start offset |
    ///
    /// # Errors
    /// Those of [`append_as_follower`](Self::append_as_follower), [`truncate_to`](Self::truncate_to) and
    /// [`reset`](Self::reset); [`StoreError::Protocol`] for the request of another partition.
    pub fn apply_fetch(&self, request: &FollowerFetch, fetched: &FetchedPartition) -> Result<()> {
        self.check_replicated()?;
        if request.partition != *self.topic_partition() || request.topic_id != *self.0.topic_id.lock() {
            let reason = "the fetch is another partition's; apply it to the partition that has built it";
            return Err(StoreError::Protocol { code: kafka::INVALID_REQUEST, reason });
        }

        let mut following = self.0.following.lock();
        let own = self.offsets();
        let is_current = following.asked_ms.is_some()
            && request.current_leader_epoch == following.leader_epoch
            && request.fetch_offset == own.log_end_offset
            && request.last_fetched_epoch == self.last_fetched_epoch()
            // A log can grow back to the same end after a truncation, but it then has a higher high watermark.
            && (fetched.diverging_epoch.is_none() || request.high_watermark == own.high_watermark);
        if !is_current {
            return Ok(());
        }

        let leader = fetched.offsets;
        if own.log_end_offset < leader.log_start_offset {
            return self.copy_again(leader, "the follower ends before the leader's log start offset");
        }
        if let Some(diverging) = fetched.diverging_epoch {
            self.remove_diverged(diverging, leader)?;
            let earlier_ms = following.lag_start.time_ms().min(Some(self.last_write_ms()?));
            following.lag_start.set_time_ms(earlier_ms);
            return Ok(());
        }

        self.append_fetched(&mut following, fetched)
    }

    /// Applies the response of a leader whose log continues this one.
    fn append_fetched(&self, following: &mut Following, fetched: &FetchedPartition) -> Result<()> {
        let own = self.offsets();
        let leader = fetched.offsets;
        let is_empty = own.log_start_offset == own.log_end_offset;
        if !has_every_offset(&fetched.records, own.log_end_offset) {
            if !self.0.config.load().cleanup_policy.compact {
                let partition = self.topic_partition();
                let after = own.log_end_offset;
                tracing::warn!(%partition, %after, "the leader lacks records of a topic that is not compacted; verify its log");
            } else if !is_empty && self.may_have_missed_deletions(following) {
                return self
                    .copy_again(leader, "the follower has lagged for longer than delete.retention.ms");
            }
        }
        self.append_as_follower(&fetched.records)?;

        let has_caught_up = self.offsets().log_end_offset >= leader.high_watermark;
        // A deposed leader cannot raise its high watermark, and catching up with one would prove nothing.
        let is_current = has_caught_up && leader.high_watermark > own.high_watermark;
        let is_copying = (following.lag_start.is_copying() || is_empty) && !has_caught_up;
        following.lag_start = if is_copying {
            LagStart::Copying(following.asked_ms)
        } else if is_current {
            LagStart::CaughtUp(following.asked_ms)
        } else {
            LagStart::CaughtUp(following.lag_start.time_ms())
        };

        self.set_high_watermark(leader.high_watermark)?;
        self.write_as_follower(|_, _| self.raise_log_start(leader.log_start_offset))
    }

    fn last_fetched_epoch(&self) -> i32 {
        let last_offset = Offset(self.offsets().log_end_offset.0 - 1);
        self.log().leader_epochs().epoch_for_offset(last_offset).unwrap_or(NO_EPOCH)
    }

    /// Makes the log as durable as the store's mode requires.
    fn sync_as_follower(&self) -> Result<()> {
        self.check_following()?;
        let log = self.log();
        if self.0.context.options.durability.is_synced() && log.durable_offset() < log.log_end_offset() {
            self.check_write(log.sync())?;
        }
        self.advance();
        Ok(())
    }

    /// Truncates to where the leader's `diverging` epoch ends in either log (KIP-279). If the follower lacks that
    /// epoch, the next fetch finds an earlier one.
    fn remove_diverged(&self, diverging: EpochEndOffset, leader: LogOffsets) -> Result<()> {
        let own = self.offsets();
        let own_end = self.log().leader_epochs().end_offset_for(diverging.epoch, own.log_end_offset);
        let end = own_end.map_or(own.log_end_offset, |own| own.end_offset).min(diverging.end_offset);

        // Diverged batches below the log start offset could not be read, but their transactions would stay open.
        if end <= leader.log_start_offset && own.high_watermark < leader.log_start_offset {
            return self
                .copy_again(leader, "the follower may have diverged before the leader's log start offset");
        }

        let partition = self.topic_partition();
        if end < own.high_watermark {
            let high_watermark = own.high_watermark;
            tracing::warn!(%partition, %end, %high_watermark, "truncating acknowledged records that the leader lacks");
        } else {
            tracing::info!(%partition, %end, "truncating a diverged follower");
        }
        self.truncate_to(end)
    }

    fn copy_again(&self, leader: LogOffsets, reason: &str) -> Result<()> {
        tracing::warn!(partition = %self.topic_partition(), reason, "copying the leader's whole log");
        self.reset(leader.log_start_offset)
    }

    /// Whether the leader's cleaner may have removed a marker or a tombstone for records that this log has. They would
    /// then stay undeleted, or be ended by the marker of their producer's next transaction.
    fn may_have_missed_deletions(&self, following: &Following) -> bool {
        let context = &self.0.context;
        let mut limit_ms = self.0.config.load().delete_retention_ms;
        if following.lag_start.is_copying() {
            // With a very short retention, a copy would otherwise never end.
            limit_ms = limit_ms.max(context.request_timeout().as_millis() as i64);
        }
        following
            .lag_start
            .time_ms()
            .is_none_or(|start_ms| context.now_ms().saturating_sub(start_ms) >= limit_ms)
    }

    /// Estimates when the leader appended this log's last record, as Unix time in ms. The record's timestamp may be in
    /// the future, and its file may have been written long after it, so the earlier of the two counts.
    fn last_write_ms(&self) -> Result<i64> {
        let view = self.log().view();
        match view.segments().iter().rfind(|segment| segment.size() > 0) {
            // Some storages keep no modification times.
            Some(last) => Ok(last.largest_timestamp()?.min(last.modified_ms().unwrap_or(i64::MAX))),
            None => Ok(self.0.context.now_ms()),
        }
    }
}

/// Whether the complete batches have a record at every offset from `next` to their end.
fn has_every_offset(mut batches: &[u8], mut next: Offset) -> bool {
    while let Ok((frame, rest)) = BatchFrame::parse(batches) {
        let end = frame.last_offset().next();
        if end.0.saturating_sub(next.0) > frame.records_count().into() {
            return false;
        }
        next = end;
        batches = rest;
    }
    true
}
