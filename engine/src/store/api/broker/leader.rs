//! The leader's side of replication: answers a [follower's fetch](FollowerFetch).

use super::broker::Broker;
use super::fetch::FetchedPartition;
use super::follower::{FollowerFetch, NO_EPOCH};
use crate::format::batch::BatchFrame;
use crate::format::error::kafka;
use crate::format::types::Offset;
use crate::log::epochs::EpochEndOffset;
use crate::log::{LogOffsets, LogView, ReadUpTo};
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::{Partition, Role};
use crate::store::partition::wait_set::first_ready;
use crate::store::task::{unless, until};

impl Broker {
    /// Handles a [follower's Fetch](FollowerFetch), and returns a result for each partition, in order.
    ///
    /// It first calls `on_progress` for each partition in which the follower's log agrees with this one. **Only those
    /// fetch offsets count as replicated.** The callback may call [`Partition::set_high_watermark`].
    ///
    /// It then waits until a partition has an error or anything new for the follower, or until `max_wait` is ready.
    /// `max_bytes` limits the records of all partitions together, except for the first batch. Earlier partitions get
    /// those bytes first, so a follower should rotate their order.
    ///
    /// # Errors
    /// Those of [`leader_partition`](Self::leader_partition); [`StoreError::InconsistentTopicId`];
    /// [`StoreError::Protocol`] for a negative offset or an impossible epoch; a storage error.
    #[must_use = "each partition can fail on its own; check each result"]
    pub async fn fetch_for_follower(
        &self,
        requests: &[FollowerFetch],
        max_bytes: u32,
        max_wait: impl Future<Output = ()>,
        mut on_progress: impl FnMut(&FollowerFetch),
    ) -> Vec<Result<FetchedPartition>> {
        let mut reads = Vec::with_capacity(requests.len());
        let mut may_wait = !requests.is_empty();
        for request in requests {
            let read = FollowerRead::start(self, request);
            match &read {
                Ok(read) if read.agrees => on_progress(request),
                _ => may_wait = false,
            }
            reads.push(read);
        }

        if may_wait {
            let waits = Vec::from_iter(reads.iter().flatten().map(FollowerRead::wait_for_news));
            // The reads below repeat any error of the wait.
            unless(max_wait, first_ready(waits)).await;
        }

        let mut bytes: usize = 0;
        let mut results = Vec::with_capacity(reads.len());
        for read in reads {
            let bytes_left = (max_bytes as usize).saturating_sub(bytes) as u32;
            let result = read.and_then(|read| read.finish(bytes_left, bytes == 0));
            bytes += result.as_ref().map_or(0, |fetched| fetched.records.len());
            results.push(result);
        }
        results
    }
}

/// One partition of a follower's fetch, compared with the leader's log.
struct FollowerRead<'a> {
    request: &'a FollowerFetch,
    partition: Partition,
    /// The leadership in which the comparison holds. After it, the log may be truncated and get other records.
    role: Role,
    diverging_epoch: Option<EpochEndOffset>,
    /// Whether the follower has no record that the leader lacks or has deleted.
    agrees: bool,
}

impl<'a> FollowerRead<'a> {
    fn start(broker: &Broker, request: &'a FollowerFetch) -> Result<Self> {
        let name = &request.partition;
        let is_possible = request.current_leader_epoch >= request.last_fetched_epoch.max(0)
            && [Offset(0), request.log_start_offset, request.high_watermark, request.fetch_offset]
                .is_sorted();
        if !is_possible {
            let reason =
                "the follower's offsets or epochs are out of order; send all fields of Partition::next_fetch";
            return Err(StoreError::Protocol { code: kafka::INVALID_REQUEST, reason });
        }

        let partition = broker.partition(&name.topic, name.partition)?;
        partition.check_replicated()?;
        let role = partition.role();
        broker.leader_partition(&name.topic, name.partition, request.current_leader_epoch)?;
        let topic_id = *partition.0.topic_id.lock();
        if let (Some(leader), Some(follower)) = (topic_id, request.topic_id)
            && leader != follower
        {
            return Err(StoreError::InconsistentTopicId { topic: name.topic.clone(), leader, follower });
        }

        let diverging_epoch = find_divergence(&partition, request)?;
        let agrees =
            diverging_epoch.is_none() && request.log_start_offset >= partition.offsets().log_start_offset;
        partition.check_role(role)?;
        Ok(Self { request, partition, role, diverging_epoch, agrees })
    }

    /// Waits until the follower lacks records, the high watermark or the log start offset.
    async fn wait_for_news(&self) -> Result<()> {
        let Self { request, partition, .. } = self;
        let has_grown = || (partition.readable_end() > request.fetch_offset).then_some(());
        let has_moved = |offsets: LogOffsets| {
            offsets.high_watermark > request.high_watermark
                || offsets.log_start_offset > request.log_start_offset
        };
        let growth = until(&partition.0.grown, has_grown);
        unless(growth, partition.wait_until(self.role, has_moved)).await.unwrap_or(Ok(()))
    }

    fn finish(self, bytes_left: u32, at_least_one: bool) -> Result<FetchedPartition> {
        self.partition.0.context.check()?;
        let view = self.partition.log().view();
        let mut fetched = FetchedPartition::new(view.offsets(), Vec::new().into(), self.diverging_epoch);
        if self.diverging_epoch.is_none() {
            // Below the log start offset, this reads nothing. The offsets then tell the follower where to restart.
            let bytes_max = self.request.partition_max_bytes.min(bytes_left);
            let read = view.read(self.request.fetch_offset, bytes_max, ReadUpTo::LogEnd, at_least_one)?;
            if !read.is_first_batch_incomplete {
                fetched.records = read.bytes;
            }
        }
        self.partition.check_role(self.role)?;
        Ok(fetched)
    }
}

/// Returns where the follower must truncate, unless its log is known to be a prefix of the leader's.
fn find_divergence(leader: &Partition, request: &FollowerFetch) -> Result<Option<EpochEndOffset>> {
    let FollowerFetch { fetch_offset, last_fetched_epoch, high_watermark, .. } = *request;
    let end = leader.epoch_end(last_fetched_epoch);
    let view = leader.log().view();
    let LogOffsets { log_start_offset, log_end_offset, .. } = view.offsets();
    let end = end.unwrap_or(EpochEndOffset { epoch: NO_EPOCH, end_offset: log_end_offset });
    if end.epoch < last_fetched_epoch || end.end_offset < fetch_offset {
        return Ok(Some(end));
    }

    // Batches of the current epoch are this leader's own.
    if last_fetched_epoch == request.current_leader_epoch {
        return Ok(None);
    }

    // Retention and compaction can remove the batches that show where an epoch has really ended. Kafka then trusts
    // the follower. Here it keeps only what it knows to be acknowledged. So does a follower without epochs, as in Kafka,
    // unless the leader's batch has no epoch either.
    let is_acknowledged = high_watermark == fetch_offset;
    let up_to_acknowledged = EpochEndOffset { epoch: last_fetched_epoch, end_offset: high_watermark };
    let is_confirmed = if is_acknowledged {
        true
    } else if fetch_offset <= log_start_offset {
        leader.log().leader_epochs().entry(last_fetched_epoch).is_some()
    } else {
        epoch_from(&view, Offset(fetch_offset.0 - 1))?.is_none_or(|epoch| epoch == last_fetched_epoch)
    };
    Ok((!is_confirmed).then_some(up_to_acknowledged))
}

/// The leader epoch of the first readable batch that ends at or after `offset`.
fn epoch_from(view: &LogView, offset: Offset) -> Result<Option<i32>> {
    let bytes_max = 1;
    let at_least_one = true;
    let read = view.read(offset, bytes_max, ReadUpTo::LogEnd, at_least_one)?;
    Ok(BatchFrame::parse(&read.bytes).ok().map(|(frame, _)| frame.partition_leader_epoch()))
}
