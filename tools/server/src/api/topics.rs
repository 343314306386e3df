//! CreateTopics, and the creation of topics on first use.

use std::time::Duration;

use kafka_protocol::ResponseError::{
    InvalidConfig, InvalidPartitions, InvalidReplicaAssignment, InvalidReplicationFactor, LeaderNotAvailable,
    PolicyViolation, RequestTimedOut, UnknownServerError,
};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::{CreateTopicsRequest, CreateTopicsResponse};
use redrive::{StoreError, TopicConfig};
use tokio::time::{Instant, timeout_at};

use super::context::{ApiError, Context};
use crate::replication;

/// Below every client's default request timeout.
pub(super) const AUTO_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

type Properties = Vec<(String, String)>;

pub(super) async fn create_topics(context: &Context, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let (nodes, mut results) = (context.node.view().voters.len() as i16, Vec::new());
    for topic in request.topics {
        let count =
            if topic.num_partitions == -1 { context.config.default_partitions } else { topic.num_partitions };
        let created = async {
            create(context, &topic.name, count, properties(&topic, nodes)?, request.validate_only).await
        };
        let result = CreatableTopicResult::default().with_name(topic.name.clone());
        results.push(match created.await {
            Ok(()) => {
                result.with_error_message(None).with_num_partitions(count).with_replication_factor(nodes)
            }
            Err(error) => result.with_error_code(error.code).with_error_message(error.message),
        });
    }
    CreateTopicsResponse::default().with_topics(results)
}

/// Returns the topic's partition count once its partitions accept writes.
pub(super) async fn auto_create(context: &Context, name: &str, deadline: Instant) -> Result<i32, ApiError> {
    if Instant::now() >= deadline {
        return Err(LeaderNotAvailable.into());
    }
    let created =
        timeout_at(deadline, create(context, name, context.config.default_partitions, Vec::new(), false))
            .await;
    // Another client may have created it first.
    match (context.node.store().get_topic(name), created) {
        (Some(topic), _) => Ok(topic.partition_count()),
        (None, Ok(Err(error))) => Err(error),
        (None, _) => Err(LeaderNotAvailable.into()),
    }
}

/// Returns the store's properties, after checking that the cluster replicates at least as much as requested.
fn properties(topic: &CreatableTopic, nodes: i16) -> Result<Properties, ApiError> {
    if !topic.assignments.is_empty() {
        return Err(ApiError::new(
            InvalidReplicaAssignment,
            "every node holds every partition; omit the assignment",
        ));
    }
    if topic.replication_factor != -1 && !(1..=nodes).contains(&topic.replication_factor) {
        return Err(ApiError::new(
            InvalidReplicationFactor,
            format!("every node holds every partition; use replication factor {nodes}"),
        ));
    }
    let (majority, mut properties) = (nodes / 2 + 1, Vec::new());
    for config in &topic.configs {
        match (config.name.as_str(), config.value.as_deref()) {
            (name, None) => return Err(ApiError::new(InvalidConfig, format!("{name:?} needs a value"))),
            ("min.insync.replicas", Some(value)) => {
                if !value.parse().is_ok_and(|count: i16| (1..=majority).contains(&count)) {
                    return Err(ApiError::new(
                        InvalidConfig,
                        format!("a majority acknowledges each write; use min.insync.replicas={majority}"),
                    ));
                }
            }
            (name, Some(value)) => properties.push((name.to_owned(), value.to_owned())),
        }
    }
    Ok(properties)
}

async fn create(
    context: &Context,
    name: &str,
    count: i32,
    properties: Properties,
    validate_only: bool,
) -> Result<(), ApiError> {
    let exists = || StoreError::TopicExists(name.to_owned()).into();
    let creating = context.creating_topic.clone().lock_owned().await;
    if context.node.store().get_topic(name).is_some() {
        return Err(exists());
    }
    check_partition_count(context, count)?;
    properties
        .iter()
        .fold(TopicConfig::partitions(count), |config, (property, value)| config.set(property, value))
        .validate(name)?;
    if validate_only {
        return Ok(());
    }
    // A proposal outlives a cancelled request, so the lock must too.
    let (node, owned_name) = (context.node.clone(), name.to_owned());
    let created = tokio::spawn(async move {
        let _creating = creating;
        node.create_topic(&owned_name, count, properties).await
    });
    match created.await.map_err(|_| UnknownServerError)? {
        Ok(true) => Ok(()),
        Ok(false) => Err(exists()),
        Err(error @ replication::Error::NoLeader) => Err(ApiError::new(RequestTimedOut, error)),
        Err(error) => Err(ApiError::new(UnknownServerError, error)),
    }
}

fn check_partition_count(context: &Context, count: i32) -> Result<(), ApiError> {
    if count < 1 {
        return Err(ApiError::new(InvalidPartitions, "a topic needs at least 1 partition"));
    }
    let existing: i64 =
        context.node.store().topics().iter().map(|topic| i64::from(topic.partition_count())).sum();
    let (total, limit) = (existing + i64::from(count), context.config.limits.max_partitions);
    if total > i64::from(limit) {
        return Err(ApiError::new(
            PolicyViolation,
            format!(
                "the server would have {total} partitions, above its limit of {limit}; raise --max-partitions"
            ),
        ));
    }
    Ok(())
}
