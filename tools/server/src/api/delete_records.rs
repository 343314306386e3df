//! DeleteRecords. All partitions of a request share one Raft entry.

use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use redrive::store::Partition;

use super::context::{ANY_LEADER_EPOCH, ApiError, Context};

pub(super) async fn delete(context: &Context, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    // Each partition with its new log start offset, or its error code.
    let mut checked = Vec::new();
    for topic in &request.topics {
        for wanted in &topic.partitions {
            let partition =
                context.broker.leader_partition(&topic.name, wanted.partition_index, ANY_LEADER_EPOCH);
            let result = partition.and_then(|partition| {
                partition.check_delete_records(wanted.offset).map(|start| (partition, start))
            });
            checked.push(result.map_err(|error| error.error_code()));
        }
    }

    // Only the offsets that raise a log start need to be replicated.
    let is_higher = |(partition, start): &&(Partition, i64)| *start > partition.offsets().log_start_offset.0;
    let starts: Vec<_> = checked.iter().flatten().filter(is_higher).cloned().collect();
    let deleted = if starts.is_empty() { Ok(()) } else { context.node.delete_records(&starts).await };
    let deleted = deleted.map_err(|error| ApiError::from(error).code);

    let mut checked = checked.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut checked).map(|(wanted, checked)| {
            let result = DeleteRecordsPartitionResult::default().with_partition_index(wanted.partition_index);
            match (checked, deleted) {
                (Ok((partition, _)), Ok(())) => {
                    result.with_low_watermark(partition.offsets().log_start_offset.0)
                }
                (Err(code), _) | (_, Err(code)) => result.with_low_watermark(-1).with_error_code(code),
            }
        });
        DeleteRecordsTopicResult::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    DeleteRecordsResponse::default().with_topics(topics.collect())
}
