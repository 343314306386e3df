//! OffsetForLeaderEpoch, with which a consumer checks its position after a failover (KIP-320).

use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
use tokio::task::block_in_place;

use super::context::Context;

pub(super) fn end_offsets(
    context: &Context,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|wanted| {
            let result = EpochEndOffset::default().with_partition(wanted.partition);
            let partition =
                context.broker.leader_partition(&topic.topic, wanted.partition, wanted.current_leader_epoch);
            match partition.map(|partition| partition.epoch_end(wanted.leader_epoch)) {
                Ok(Some(end)) => result.with_leader_epoch(end.epoch).with_end_offset(end.end_offset.0),
                Ok(None) => result,
                Err(error) => result.with_error_code(error.error_code()),
            }
        });
        OffsetForLeaderTopicResult::default()
            .with_topic(topic.topic.clone())
            .with_partitions(partitions.collect())
    });
    OffsetForLeaderEpochResponse::default().with_topics(block_in_place(|| topics.collect()))
}
