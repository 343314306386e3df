//! OffsetForLeaderEpoch, with which a consumer checks its position after a failover (KIP-320).

use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
use redrive::store::Partition;
use tokio::task::block_in_place;

use super::context::Context;

pub(super) fn end_offsets(
    context: &Context,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|wanted| {
            let result = EpochEndOffset::default().with_partition(wanted.partition);
            match context.led_partition(&topic.topic, wanted.partition, wanted.current_leader_epoch) {
                Ok(partition) => {
                    let (epoch, end) = epoch_end(&partition, wanted.leader_epoch).unwrap_or((-1, -1));
                    result.with_leader_epoch(epoch).with_end_offset(end)
                }
                Err(error) => result.with_error_code(error.code),
            }
        });
        OffsetForLeaderTopicResult::default()
            .with_topic(topic.topic.clone())
            .with_partitions(partitions.collect())
    });
    OffsetForLeaderEpochResponse::default().with_topics(block_in_place(|| topics.collect()))
}

/// Returns the highest epoch up to `epoch` and its end offset, unless `epoch` is negative or in the future.
pub(super) fn epoch_end(partition: &Partition, epoch: i32) -> Option<(i32, i64)> {
    let (current, log_end) = (partition.leader_epoch()?, partition.log().log_end_offset());
    let mut epochs = partition.log().leader_epochs();
    // The log learns an epoch only with its first batch.
    if epochs.latest_epoch() < Some(current) {
        epochs.assign(current, log_end).ok()?;
    }
    epochs.end_offset_for(epoch, log_end).map(|found| (found.epoch, found.end_offset.0))
}
