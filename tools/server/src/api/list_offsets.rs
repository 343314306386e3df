//! ListOffsets.

use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use redrive::store::{ListOffsetsParams, ListOffsetsPartition};
use tokio::task::block_in_place;

use super::context::{ApiError, Context};

pub(super) fn list(context: &Context, request: ListOffsetsRequest, version: i16) -> ListOffsetsResponse {
    let params = ListOffsetsParams {
        version,
        replica_id: request.replica_id.0,
        isolation_level: request.isolation_level,
    };
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(topic.partitions.iter().map(|wanted| ListOffsetsPartition {
            topic: &topic.name,
            partition: wanted.partition_index,
            current_leader_epoch: wanted.current_leader_epoch,
            timestamp: wanted.timestamp,
        }));
    }
    let mut results = block_in_place(|| context.broker.list_offsets(&params, &partitions)).into_iter();

    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
            let response =
                ListOffsetsPartitionResponse::default().with_partition_index(wanted.partition_index);
            match result {
                Ok(Some(found)) => response
                    .with_offset(found.offset.0)
                    .with_timestamp(found.timestamp)
                    .with_leader_epoch(found.leader_epoch.unwrap_or(-1)),
                Ok(None) => response,
                Err(error) => response.with_error_code(ApiError::from(error).code),
            }
        });
        ListOffsetsTopicResponse::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}
