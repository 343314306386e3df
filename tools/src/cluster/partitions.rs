//! Asks the leader of data partitions for their open transactions (DescribeProducers) and their offsets (ListOffsets).

use std::ops::Range;

use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{DescribeProducersRequest, ListOffsetsRequest};
use redrive::internals::ColdCollect;
use redrive::producer_state::OngoingTransaction;
use redrive::types::{Offset, ProducerId, TopicPartition};

use super::client::Broker;
use super::leaders::{LeaderAnswer, LeaderAnswers, LedPartitions, check_data, retriable};
use super::requests::{CONSUMER_REPLICA_ID, EARLIEST, LATEST, topic_name};

const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// The offsets up to which `read_committed` consumers and other consumers can read a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndOffsets {
    pub(crate) last_stable_offset: i64,
    pub(crate) high_watermark: i64,
}

/// A partition's open transactions and offsets, as its leader sees them.
pub(crate) struct Confirmed {
    pub(crate) open: Vec<OngoingTransaction>,
    pub(crate) offsets: EndOffsets,
}

pub(crate) fn open_transactions(
    broker: &mut Broker<'_>,
    led: &LedPartitions,
) -> LeaderAnswer<LeaderAnswers<Vec<OngoingTransaction>>> {
    let topics = by_topic(led).map(|(topic, same_topic)| {
        TopicRequest::default()
            .with_name(topic_name(topic))
            .with_partition_indexes(same_topic.iter().map(|(name, _)| name.partition).collect())
    });
    let response = broker.call(&DescribeProducersRequest::default().with_topics(topics.collect()), 0..=0)?;
    broker.throttle(response.throttle_time_ms);

    let mut answers = LeaderAnswers::new();
    for topic in &response.topics {
        for partition in &topic.partitions {
            let open = partition.active_producers.iter().filter(|one| one.current_txn_start_offset >= 0);
            let open = open.map(|one| OngoingTransaction {
                producer_id: ProducerId(one.producer_id.0),
                producer_epoch: one.producer_epoch as i16,
                coordinator_epoch: one.coordinator_epoch,
                first_offset: Offset(one.current_txn_start_offset),
                last_timestamp: one.last_timestamp,
            });
            let name = TopicPartition::new(topic.name.as_str(), partition.partition_index);
            answers.insert(name, check_data(partition.error_code).map(|()| open.collect()));
        }
    }
    Ok(answers)
}

/// Reads the open transactions again, and then the offsets. A lagging follower also answers DescribeProducers, but only
/// the leader answers ListOffsets. So the second request proves that the first went to the leader.
pub(crate) fn confirm(
    broker: &mut Broker<'_>,
    led: &LedPartitions,
) -> LeaderAnswer<LeaderAnswers<Confirmed>> {
    let open = open_transactions(broker, led)?;
    let mut stable = offsets(broker, led, LATEST, READ_COMMITTED)?;
    let mut end = offsets(broker, led, LATEST, READ_UNCOMMITTED)?;
    let confirmed = open.into_iter().filter_map(|(name, open)| {
        let stable = stable.remove(&name)?;
        let end = end.remove(&name)?;
        let with_offsets = |open| {
            Ok(Confirmed { open, offsets: EndOffsets { last_stable_offset: stable?, high_watermark: end? } })
        };
        Some((name, open.and_then(with_offsets)))
    });
    Ok(confirmed.cold_collect())
}

/// The offsets from each log's start to its high watermark.
pub(super) fn offset_ranges(
    broker: &mut Broker<'_>,
    led: &LedPartitions,
) -> LeaderAnswer<LeaderAnswers<Range<i64>>> {
    let starts = offsets(broker, led, EARLIEST, READ_UNCOMMITTED)?;
    let mut ends = offsets(broker, led, LATEST, READ_UNCOMMITTED)?;
    let ranges = starts.into_iter().filter_map(|(name, start)| {
        let end = ends.remove(&name)?;
        Some((name, start.and_then(|start| Ok(start..end?))))
    });
    Ok(ranges.cold_collect())
}

fn offsets(
    broker: &mut Broker<'_>,
    led: &LedPartitions,
    timestamp: i64,
    isolation: i8,
) -> LeaderAnswer<LeaderAnswers<i64>> {
    let topics = by_topic(led).map(|(topic, same_topic)| {
        let partitions = same_topic.iter().map(|(name, leader)| {
            ListOffsetsPartition::default()
                .with_partition_index(name.partition)
                .with_current_leader_epoch(leader.epoch)
                .with_timestamp(timestamp)
        });
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions.collect())
    });
    let request = ListOffsetsRequest::default()
        .with_replica_id(CONSUMER_REPLICA_ID.into())
        .with_isolation_level(isolation)
        .with_topics(topics.collect());

    let mut answers = LeaderAnswers::new();
    let response = broker.call(&request, 4..=7)?;
    broker.throttle(response.throttle_time_ms);
    for topic in response.topics {
        for found in topic.partitions {
            let offset = check_data(found.error_code).and_then(|()| match found.offset {
                0.. => Ok(found.offset),
                _ => Err(retriable("the leader does not know its offsets")),
            });
            answers.insert(TopicPartition::new(topic.name.as_str(), found.partition_index), offset);
        }
    }
    Ok(answers)
}

/// Splits the sorted partitions into each topic's name and partitions.
fn by_topic(led: &LedPartitions) -> impl Iterator<Item = (&str, &LedPartitions)> {
    led.chunk_by(|(a, _), (b, _)| a.topic == b.topic).map(|same_topic| {
        let (first, _) = &same_topic[0];
        (first.topic.as_str(), same_topic)
    })
}
