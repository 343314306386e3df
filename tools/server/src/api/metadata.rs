//! Metadata, DescribeCluster and FindCoordinator. One node leads every partition, so it is also every id's coordinator.
//!
//! A topic is *unsettled* while this node's store is still creating, growing or deleting it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use kafka_protocol::ResponseError::{
    CoordinatorNotAvailable, InvalidRequest, LeaderNotAvailable, MismatchedEndpointType, UnknownTopicId,
    UnsupportedEndpointType,
};
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, MetadataRequest, MetadataResponse,
};
use kafka_protocol::protocol::StrBytes;
use redrive::{Broker, Topic};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::context::{Context, text, unknown_topic};
use super::topics::{AUTO_CREATE_TIMEOUT, auto_create, id_of};
use crate::replication::View;

const BROKER_ENDPOINT: i8 = 1;
const CONTROLLER_ENDPOINT: i8 = 2;
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

pub(super) async fn metadata(
    context: &Context,
    request: MetadataRequest,
    version: i16,
) -> io::Result<MetadataResponse> {
    let mut view = context.view().await?;
    // Version 0 has no null array, and asks for all topics with an empty one.
    let wanted = request.topics.filter(|topics| version > 0 || !topics.is_empty());
    // Creating thousands of partitions takes seconds, so only a request that may concern an unsettled topic waits.
    if needs_unsettled_topic(&view, wanted.as_deref()) {
        let has_settled = timeout(context.broker.max_hold(), context.node.settled()).await.is_ok();
        if has_settled {
            view.unsettled_topics.clear();
        }
    }

    let topics = match wanted {
        None => all(context, &view),
        // As in Kafka, a request with any id is a request by id.
        Some(wanted) if version >= 12 && wanted.iter().any(|topic| !topic.topic_id.is_nil()) => {
            let ids = wanted.iter().map(|topic| topic.topic_id).filter(|id| !id.is_nil()).collect();
            by_id(context, &view, ids)
        }
        Some(wanted) => by_name(context, &view, wanted, request.allow_auto_topic_creation).await,
    };
    let brokers = view.brokers.iter().map(|(id, host, port)| {
        MetadataResponseBroker::default()
            .with_node_id(BrokerId(*id))
            .with_host(text(host))
            .with_port((*port).into())
    });

    Ok(MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(Some(view.cluster_id.into()))
        .with_controller_id(BrokerId(view.leader.unwrap_or(-1)))
        .with_topics(topics))
}

/// Whether the request may be for a topic that this node is still creating, growing or deleting.
fn needs_unsettled_topic(view: &View, wanted: Option<&[MetadataRequestTopic]>) -> bool {
    // A topic id may belong to any of the unsettled topics.
    let may_be_unsettled = |topic: &MetadataRequestTopic| {
        !topic.topic_id.is_nil()
            || topic.name.as_ref().is_some_and(|name| view.unsettled_topics.contains(name.as_str()))
    };
    if view.unsettled_topics.is_empty() {
        return false;
    }
    match wanted {
        Some(topics) => topics.iter().any(may_be_unsettled),
        // The request is for all topics.
        None => true,
    }
}

fn all(context: &Context, view: &View) -> Vec<MetadataResponseTopic> {
    let topics = context.node.store().topics();
    let settled = topics.iter().filter(|topic| !view.unsettled_topics.contains(topic.name()));
    let unsettled = view.unsettled_topics.iter().map(|name| unavailable(name));
    settled.map(|topic| describe(view, topic)).chain(unsettled).collect()
}

/// An entry with LEADER_NOT_AVAILABLE and no partitions, which makes clients ask for the topic again.
fn unavailable(name: &str) -> MetadataResponseTopic {
    MetadataResponseTopic::default()
        .with_name(Some(text(name).into()))
        .with_error_code(LeaderNotAvailable.code())
}

fn by_id(context: &Context, view: &View, ids: BTreeSet<Uuid>) -> Vec<MetadataResponseTopic> {
    let known: BTreeMap<_, _> =
        context.node.store().topics().into_iter().map(|topic| (id_of(&topic), topic)).collect();
    // An unknown id may belong to a topic that is still being created, so the client should then ask again.
    let error = if view.unsettled_topics.is_empty() { UnknownTopicId } else { LeaderNotAvailable };
    let unknown = MetadataResponseTopic::default().with_name(None).with_error_code(error.code());
    let find =
        |id| known.get(&id).map_or_else(|| unknown.clone().with_topic_id(id), |topic| describe(view, topic));
    ids.into_iter().map(find).collect()
}

async fn by_name(
    context: &Context,
    view: &View,
    wanted: Vec<MetadataRequestTopic>,
    may_create: bool,
) -> Vec<MetadataResponseTopic> {
    let names: BTreeSet<_> = wanted.into_iter().map(|topic| topic.name.unwrap_or_default()).collect();
    let mut topics = Vec::new();
    let deadline = Instant::now() + AUTO_CREATE_TIMEOUT;
    for name in names {
        let found = match context.node.store().get_topic(&name) {
            Some(topic) => Ok(topic),
            None if view.leader.is_none() || view.unsettled_topics.contains(name.as_str()) => {
                Err(LeaderNotAvailable.into())
            }
            None if may_create && !Broker::is_internal(&name) => auto_create(context, &name, deadline).await,
            None => Err(unknown_topic(&name)),
        };
        topics.push(match found {
            Ok(topic) => describe(view, &topic),
            Err(error) => MetadataResponseTopic::default().with_name(Some(name)).with_error_code(error.code),
        });
    }
    topics
}

fn describe(view: &View, topic: &Topic) -> MetadataResponseTopic {
    if view.unsettled_topics.contains(topic.name()) {
        return unavailable(topic.name()).with_topic_id(id_of(topic));
    }
    MetadataResponseTopic::default()
        .with_name(Some(text(topic.name()).into()))
        .with_topic_id(id_of(topic))
        .with_is_internal(Broker::is_internal(topic.name()))
        .with_partitions((0..topic.partition_count()).map(|index| partition(view, index)).collect())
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

pub(super) async fn describe_cluster(
    context: &Context,
    request: DescribeClusterRequest,
) -> io::Result<DescribeClusterResponse> {
    let response = DescribeClusterResponse::default().with_error_message(None);
    match request.endpoint_type {
        BROKER_ENDPOINT => {}
        CONTROLLER_ENDPOINT => return Ok(response.with_error_code(MismatchedEndpointType.code())),
        _ => return Ok(response.with_error_code(UnsupportedEndpointType.code())),
    }
    let view = context.view().await?;
    let brokers = view.brokers.iter().map(|(id, host, port)| {
        DescribeClusterBroker::default()
            .with_broker_id(BrokerId(*id))
            .with_host(text(host))
            .with_port((*port).into())
    });
    Ok(response
        .with_brokers(brokers.collect())
        .with_cluster_id(view.cluster_id.into())
        .with_controller_id(BrokerId(view.leader.unwrap_or(-1))))
}

pub(super) async fn find_coordinator(
    context: &Context,
    request: FindCoordinatorRequest,
    version: i16,
) -> io::Result<FindCoordinatorResponse> {
    let view = context.view().await?;
    let find = |key| coordinator(&view, request.key_type, key);
    if version >= 4 {
        let coordinators = request.coordinator_keys.into_iter().map(find).collect();
        return Ok(FindCoordinatorResponse::default().with_coordinators(coordinators));
    }
    let Coordinator { error_code, node_id, host, port, .. } = find(request.key);
    Ok(FindCoordinatorResponse::default()
        .with_error_code(error_code)
        .with_error_message(None)
        .with_node_id(node_id)
        .with_host(host)
        .with_port(port))
}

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
