//! ListOffsets.

use std::collections::HashSet;

use kafka_protocol::ResponseError::{InvalidRequest, UnknownTopicOrPartition, UnsupportedVersion};
use kafka_protocol::messages::list_offsets_request::ListOffsetsPartition;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use redrive::StoreError;
use redrive::log::ReadUpTo;
use redrive::producer_state::Isolation;
use redrive::segment::TimestampedRecord;
use tokio::task::block_in_place;

use super::context::{ApiError, Context, isolation, lookup_name};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
/// The replica id with which a tool asks a follower for its own offsets.
const DEBUGGING_REPLICA_ID: i32 = -2;

pub(super) fn list(context: &Context, request: ListOffsetsRequest, version: i16) -> ListOffsetsResponse {
    let mut seen = HashSet::new();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|wanted| {
            let response =
                ListOffsetsPartitionResponse::default().with_partition_index(wanted.partition_index);
            if !seen.insert((lookup_name(&topic.name), wanted.partition_index)) {
                return response.with_error_code(InvalidRequest.code());
            }
            match find(context, &topic.name, wanted, &request) {
                Ok(Some(found)) => response
                    .with_offset(found.offset.0)
                    .with_timestamp(found.timestamp)
                    .with_leader_epoch(found.leader_epoch.filter(|_| version >= 4).unwrap_or(-1)),
                Ok(None) => response,
                Err(error) => response.with_error_code(error.code),
            }
        });
        ListOffsetsTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    ListOffsetsResponse::default().with_topics(block_in_place(|| topics.collect()))
}

fn find(
    context: &Context,
    topic: &str,
    wanted: &ListOffsetsPartition,
    request: &ListOffsetsRequest,
) -> Result<Option<TimestampedRecord>, ApiError> {
    let is_debugging = request.replica_id.0 == DEBUGGING_REPLICA_ID;
    let partition = if is_debugging {
        context
            .broker
            .partition(lookup_name(topic), wanted.partition_index)
            .map_err(|_| UnknownTopicOrPartition)?
    } else {
        context.led_partition(topic, wanted.partition_index, wanted.current_leader_epoch)?
    };
    let (log, offsets) = (partition.log(), partition.offsets());
    let (start, end) = match isolation(request.isolation_level)? {
        _ if is_debugging => (offsets.log_start_offset, offsets.log_end_offset),
        Isolation::ReadCommitted => (offsets.log_start_offset, offsets.last_stable_offset),
        Isolation::ReadUncommitted => (offsets.log_start_offset, offsets.high_watermark),
    };
    let boundary = |offset, leader_epoch| Ok(Some(TimestampedRecord { timestamp: -1, offset, leader_epoch }));
    let found = match wanted.timestamp {
        LATEST => return boundary(end, partition.leader_epoch()),
        EARLIEST => return boundary(start, log.leader_epochs().epoch_for_offset(start)),
        MAX_TIMESTAMP => log.find_max_timestamp(&log.limits()),
        timestamp @ 0.. => log.find_by_timestamp(timestamp, ReadUpTo::HighWatermark, &log.limits()),
        _ => return Err(UnsupportedVersion.into()),
    };
    Ok(found.map_err(StoreError::from)?.filter(|found| found.offset < end))
}
