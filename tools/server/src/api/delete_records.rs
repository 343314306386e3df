//! DeleteRecords. All partitions of a request share one Raft entry.

use kafka_protocol::ResponseError::{InvalidTopicException, OffsetOutOfRange, PolicyViolation};
use kafka_protocol::messages::delete_records_request::DeleteRecordsPartition;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use redrive::store::Partition;

use super::context::{ApiError, Context};
use crate::replication::is_internal;

const HIGH_WATERMARK: i64 = -1;

pub(super) async fn delete(context: &Context, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let checked = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|wanted| check(context, &topic.name, wanted).map_err(|error| error.code))
    });
    let checked: Vec<_> = checked.collect();
    let is_higher = |(partition, start): &&(Partition, i64)| *start > partition.offsets().log_start_offset.0;
    let starts: Vec<_> = checked.iter().flatten().filter(is_higher).cloned().collect();
    let deleted = if starts.is_empty() { Ok(()) } else { context.node.delete_records(&starts).await };
    let (deleted, mut checked) = (deleted.map_err(|error| ApiError::from(error).code), checked.into_iter());
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut checked).map(|(wanted, checked)| {
            let result = DeleteRecordsPartitionResult::default().with_partition_index(wanted.partition_index);
            match checked.and_then(|(partition, _)| deleted.map(|()| partition)) {
                Ok(partition) => result.with_low_watermark(partition.offsets().log_start_offset.0),
                Err(code) => result.with_low_watermark(-1).with_error_code(code),
            }
        });
        DeleteRecordsTopicResult::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    DeleteRecordsResponse::default().with_topics(topics.collect())
}

/// Returns the partition and its new log start offset.
fn check(
    context: &Context,
    topic: &str,
    wanted: &DeleteRecordsPartition,
) -> Result<(Partition, i64), ApiError> {
    let partition = context.led_partition(topic, wanted.partition_index, -1)?;
    let (policy, end) = (partition.log().config().cleanup_policy, partition.offsets().high_watermark.0);
    match wanted.offset {
        _ if is_internal(topic) => Err(InvalidTopicException.into()),
        // An adopted topic has no policy, and may have been compacted.
        _ if !policy.delete => Err(PolicyViolation.into()),
        HIGH_WATERMARK => Ok((partition, end)),
        start if (0..=end).contains(&start) => Ok((partition, start)),
        _ => Err(OffsetOutOfRange.into()),
    }
}
