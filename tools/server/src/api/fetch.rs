//! Fetch with long polling. It never creates a session (KIP-227), so clients send full requests.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::fetch_response::{
    AbortedTransaction, EpochEndOffset, FetchableTopicResponse, PartitionData,
};
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use redrive::log::{Fetch, FetchLimits, LogOffsets};
use redrive::producer_state::Isolation;
use redrive::store::Partition;
use redrive::types::Offset;
use tokio::time::{Instant, sleep_until};

use super::context::{ApiError, Context, isolation, wait_limit};
use super::epochs::epoch_end;
use crate::budget::SHARE_DIVISOR;

/// The broker's `fetch.max.bytes`.
const FETCH_BYTES_MAX: usize = 16 << 20;
/// Rather than return less than this for lack of memory, a response waits, which closes the stalled transfers.
const FETCH_BYTES_MIN: usize = 1 << 20;
/// The memory of a topic or partition during a long poll: its request entry, and its waiter or response entry.
const ENTRY_BYTES: usize = 512;

/// Drops the fields that are never read, and returns the memory that the request then needs besides its frame.
pub(super) fn shrink(request: &mut FetchRequest) -> usize {
    request.forgotten_topics_data = Vec::new();
    request.unknown_tagged_fields.clear();
    for topic in &mut request.topics {
        topic.unknown_tagged_fields.clear();
        topic.partitions.iter_mut().for_each(|partition| partition.unknown_tagged_fields.clear());
    }
    request.topics.iter().map(|topic| (1 + topic.partitions.len()) * ENTRY_BYTES).sum()
}

pub(super) async fn fetch(context: &Context, request: FetchRequest) -> FetchResponse {
    if request.session_id != 0 && request.session_epoch > 0 {
        return FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code());
    }
    let mut deadline = Instant::now() + wait_limit(request.max_wait_ms);
    loop {
        let share = (context.responses.available() / SHARE_DIVISOR).clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX);
        let limit = share.min(request.max_bytes.max(0) as usize);
        let mut pass = Pass { context, limit, bytes: 0, is_final: false, ends: Vec::new() };
        let response = pass.read(&request);
        let wanted = (request.min_bytes.max(0) as usize).min(limit.max(1));
        if pass.is_final || pass.bytes >= wanted || pass.ends.is_empty() || Instant::now() >= deadline {
            return response;
        }
        drop(response);
        let mut appends = FuturesUnordered::new();
        for (partition, end, isolation) in &pass.ends {
            appends.push(partition.wait_for(*end, *isolation));
        }
        let has_grown = tokio::select! {
            appended = appends.next() => matches!(appended, Some(Ok(()))),
            () = sleep_until(deadline) => false,
            () = context.stopped() => false,
        };
        if !has_grown {
            deadline = Instant::now();
        }
    }
}

/// One read of all requested partitions.
struct Pass<'a> {
    context: &'a Context,
    limit: usize,
    bytes: usize,
    /// Whether to respond even with less than `min_bytes`.
    is_final: bool,
    /// The first offset of each partition that was not yet readable.
    ends: Vec<(Partition, Offset, Isolation)>,
}

impl Pass<'_> {
    fn read(&mut self, request: &FetchRequest) -> FetchResponse {
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|wanted| {
                let read = self.read_partition(&topic.topic, wanted, request.isolation_level);
                self.is_final |= read.is_err();
                read.unwrap_or_else(|error| {
                    PartitionData::default().with_error_code(error.code).with_high_watermark(-1)
                })
                .with_partition_index(wanted.partition)
            });
            FetchableTopicResponse::default()
                .with_topic(topic.topic.clone())
                .with_partitions(partitions.collect())
        });
        FetchResponse::default().with_responses(topics.collect())
    }

    fn read_partition(
        &mut self,
        topic: &str,
        wanted: &FetchPartition,
        level: i8,
    ) -> Result<PartitionData, ApiError> {
        let partition = self.context.led_partition(topic, wanted.partition, wanted.current_leader_epoch)?;
        if let Some(diverging) = diverging_epoch(&partition, wanted)? {
            self.is_final = true;
            let offsets = partition.offsets();
            return Ok(with_offsets(&offsets).with_diverging_epoch(diverging));
        }
        let bytes_max =
            (wanted.partition_max_bytes.max(0) as u32).min(self.limit.saturating_sub(self.bytes) as u32);
        let limits = FetchLimits { bytes_max, at_least_one: self.bytes == 0 };
        let fetch = partition.fetch(Offset(wanted.fetch_offset), &limits, isolation(level)?)?;
        // A read stops at the end of a segment, and only the active one grows.
        if let Some((base_offset, _)) = fetch.position {
            self.is_final |= partition
                .log()
                .view()
                .segments()
                .last()
                .is_some_and(|active| active.base_offset() > base_offset);
        }
        let end = match fetch.isolation {
            Isolation::ReadCommitted => fetch.offsets.last_stable_offset,
            Isolation::ReadUncommitted => fetch.offsets.high_watermark,
        };
        self.ends.push((partition, end, fetch.isolation));
        let data = partition_data(fetch);
        self.bytes += data.records.as_ref().map_or(0, Bytes::len);
        Ok(data)
    }
}

/// Returns where the client's log ends on this leader, if the client has read past that (KIP-595).
fn diverging_epoch(
    partition: &Partition,
    wanted: &FetchPartition,
) -> Result<Option<EpochEndOffset>, ApiError> {
    if wanted.last_fetched_epoch < 0 {
        return Ok(None);
    }
    let (epoch, end) = epoch_end(partition, wanted.last_fetched_epoch)
        .filter(|_| wanted.fetch_offset >= partition.offsets().log_start_offset.0)
        .ok_or(ResponseError::OffsetOutOfRange)?;
    let has_diverged = epoch < wanted.last_fetched_epoch || end < wanted.fetch_offset;
    Ok(has_diverged.then(|| EpochEndOffset::default().with_epoch(epoch).with_end_offset(end)))
}

fn with_offsets(offsets: &LogOffsets) -> PartitionData {
    PartitionData::default()
        .with_high_watermark(offsets.high_watermark.0)
        .with_last_stable_offset(offsets.last_stable_offset.0)
        .with_log_start_offset(offsets.log_start_offset.0)
}

fn partition_data(mut fetch: Fetch) -> PartitionData {
    let data = with_offsets(&fetch.offsets);
    // Clients take a partial first batch to mean that it can never be fetched.
    if fetch.is_first_batch_incomplete {
        return data;
    }
    fetch.aborted_transactions.sort_by_key(|aborted| aborted.first_offset);
    let aborted = fetch.aborted_transactions.iter().map(|aborted| {
        AbortedTransaction::default()
            .with_producer_id(aborted.producer_id.0.into())
            .with_first_offset(aborted.first_offset.0)
    });
    data.with_aborted_transactions((fetch.isolation == Isolation::ReadCommitted).then(|| aborted.collect()))
        .with_records(Some(Bytes::from_owner(fetch.read.bytes)))
}
