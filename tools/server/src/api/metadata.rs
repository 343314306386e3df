//! Metadata and FindCoordinator. One node leads every partition, so it is also every id's coordinator.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError::{
    CoordinatorNotAvailable, InvalidRequest, LeaderNotAvailable, UnknownTopicOrPartition,
};
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, FindCoordinatorRequest, FindCoordinatorResponse, MetadataRequest, MetadataResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use tokio::time::Instant;

use super::context::{Context, text};
use super::topics::{AUTO_CREATE_TIMEOUT, auto_create};
use crate::replication::View;

const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

pub(super) async fn metadata(context: &Context, request: MetadataRequest, version: i16) -> MetadataResponse {
    let (view, store) = (context.view().await, context.node.store());
    // Version 0 has no null array, and asks for all topics with an empty one.
    let names: BTreeSet<TopicName> = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        Some(topics) => topics.into_iter().map(|topic| topic.name.unwrap_or_default()).collect(),
        None => store.topics().iter().map(|topic| text(topic.name()).into()).collect(),
    };
    let (mut topics, deadline) = (Vec::new(), Instant::now() + AUTO_CREATE_TIMEOUT);
    for name in names {
        let count = match store.get_topic(&name) {
            Some(topic) => Ok(topic.partition_count()),
            None if view.leader.is_none() => Err(LeaderNotAvailable.into()),
            None if request.allow_auto_topic_creation => auto_create(context, &name, deadline).await,
            None => Err(UnknownTopicOrPartition.into()),
        };
        let topic = MetadataResponseTopic::default()
            .with_is_internal(name.as_str() == TRANSACTION_STATE_TOPIC)
            .with_name(Some(name));
        topics.push(match count {
            Ok(count) => topic.with_partitions((0..count).map(|index| partition(&view, index)).collect()),
            Err(error) => topic.with_error_code(error.code),
        });
    }
    let brokers = view.brokers.iter().map(|(id, host, port)| {
        MetadataResponseBroker::default()
            .with_node_id(BrokerId(*id))
            .with_host(text(host))
            .with_port((*port).into())
    });
    MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(Some(view.cluster_id.into()))
        .with_controller_id(BrokerId(view.leader.unwrap_or(-1)))
        .with_topics(topics)
}

fn partition(view: &View, index: i32) -> MetadataResponsePartition {
    MetadataResponsePartition::default()
        .with_partition_index(index)
        .with_error_code(if view.leader.is_some() { 0 } else { LeaderNotAvailable.code() })
        .with_leader_id(BrokerId(view.leader.unwrap_or(-1)))
        .with_leader_epoch(view.leader.map_or(-1, |_| view.epoch))
        .with_replica_nodes(view.voters.iter().copied().map(BrokerId).collect())
        .with_isr_nodes(view.brokers.iter().map(|(id, ..)| BrokerId(*id)).collect())
}

pub(super) async fn find_coordinator(
    context: &Context,
    request: FindCoordinatorRequest,
    version: i16,
) -> FindCoordinatorResponse {
    let view = context.view().await;
    let find = |key| coordinator(&view, request.key_type, key);
    if version >= 4 {
        return FindCoordinatorResponse::default()
            .with_coordinators(request.coordinator_keys.into_iter().map(find).collect());
    }
    let Coordinator { error_code, node_id, host, port, .. } = find(request.key);
    FindCoordinatorResponse::default()
        .with_error_code(error_code)
        .with_error_message(None)
        .with_node_id(node_id)
        .with_host(host)
        .with_port(port)
}

/// Groups get an answer too, because librdkafka looks its group up even with manual assignment. A client that needs
/// the group APIs then sees that they are missing, instead of retrying forever.
fn coordinator(view: &View, key_type: i8, key: StrBytes) -> Coordinator {
    let leader = match key_type {
        GROUP_KEY | TRANSACTION_KEY => {
            view.brokers.iter().find(|(id, ..)| Some(*id) == view.leader).ok_or(CoordinatorNotAvailable)
        }
        _ => Err(InvalidRequest),
    };
    let entry = Coordinator::default().with_key(key).with_error_message(None);
    match leader {
        Ok((id, host, port)) => {
            entry.with_node_id(BrokerId(*id)).with_host(text(host)).with_port((*port).into())
        }
        Err(error) => entry.with_error_code(error.code()).with_node_id(BrokerId(-1)).with_port(-1),
    }
}
