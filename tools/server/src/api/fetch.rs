//! Fetch. The store reads the records and waits for new ones. This file limits the memory of a response.
//!
//! The server never creates a fetch session (KIP-227), so clients always send full requests.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::{
    AbortedTransaction, EpochEndOffset, FetchableTopicResponse, PartitionData,
};
use kafka_protocol::messages::{ApiKey, FetchRequest, FetchResponse};
use redrive::error::error_code_for;
use redrive::store::{FetchParams, FetchPartition, FetchedPartition};
use tokio::time::sleep;

use super::context::{ApiError, Context, wait_limit};
use super::fetch_frame::FetchFrame;
use crate::budget::SHARE_DIVISOR;

/// The broker's `fetch.max.bytes`.
const FETCH_BYTES_MAX: usize = 16 << 20;
/// A shortage of memory never cuts a response below this size. The response waits for memory instead, and that wait
/// makes the server close the connections whose transfers have stalled.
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

pub(super) async fn fetch(context: &Context, request: FetchRequest, version: i16) -> FetchFrame {
    if request.session_id != 0 && request.session_epoch > 0 {
        let response = FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code());
        return FetchFrame { response, records: Vec::new() };
    }
    let results = read(context, &request).await;
    let records = results.iter().map(|result| {
        let records = &result.as_ref().ok()?.records;
        (!records.is_empty()).then(|| records.clone())
    });
    let records = records.collect();

    let mut results = results.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
            let data = result.map(partition_data).unwrap_or_else(|error| {
                let code = error_code_for(ApiError::from(error).code, ApiKey::Fetch as i16, version);
                PartitionData::default().with_error_code(code).with_high_watermark(-1)
            });
            data.with_partition_index(wanted.partition)
        });
        FetchableTopicResponse::default().with_partitions(partitions.collect()).with_topic(topic.topic)
    });
    FetchFrame { response: FetchResponse::default().with_responses(topics.collect()), records }
}

/// Returns a result for each partition, with no more records than this response's share of the free memory.
async fn read(context: &Context, request: &FetchRequest) -> Vec<redrive::Result<FetchedPartition>> {
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(topic.partitions.iter().map(|wanted| FetchPartition {
            topic: &topic.topic,
            partition: wanted.partition,
            current_leader_epoch: wanted.current_leader_epoch,
            fetch_offset: wanted.fetch_offset,
            last_fetched_epoch: wanted.last_fetched_epoch,
            partition_max_bytes: wanted.partition_max_bytes,
        }));
    }
    // These are closures because the free memory changes, and is read again for each use.
    let share = || (context.responses.available() / SHARE_DIVISOR).clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX);
    let params = || FetchParams {
        isolation_level: request.isolation_level,
        min_bytes: request.min_bytes,
        max_bytes: request.max_bytes.min(share() as i32),
    };
    let max_wait = async {
        tokio::select! {
            () = sleep(wait_limit(request.max_wait_ms)) => {}
            () = context.stopped() => {}
            // Even a sleep of 0 ms lasts until the timer's next tick. This branch completes at once instead.
            () = async {}, if request.max_wait_ms <= 0 => {}
        }
    };
    let results = context.broker.fetch(&params(), &partitions, max_wait).await;

    // Other responses may have taken the memory during the wait. If so, read again at once, with the smaller share.
    let bytes: usize = results.iter().flatten().map(|fetched| fetched.records.len()).sum();
    if bytes <= share() {
        return results;
    }
    let no_wait = async {};
    context.broker.fetch(&params(), &partitions, no_wait).await
}

/// Converts everything but the records.
fn partition_data(fetched: FetchedPartition) -> PartitionData {
    let aborted = fetched.aborted_transactions.map(|transactions| {
        let entries = transactions.iter().map(|aborted| {
            AbortedTransaction::default()
                .with_producer_id(aborted.producer_id.0.into())
                .with_first_offset(aborted.first_offset.0)
        });
        entries.collect()
    });
    let diverging = fetched
        .diverging_epoch
        .map(|end| EpochEndOffset::default().with_epoch(end.epoch).with_end_offset(end.end_offset.0));
    PartitionData::default()
        .with_high_watermark(fetched.offsets.high_watermark.0)
        .with_last_stable_offset(fetched.offsets.last_stable_offset.0)
        .with_log_start_offset(fetched.offsets.log_start_offset.0)
        .with_diverging_epoch(diverging.unwrap_or_default())
        .with_aborted_transactions(aborted)
}
