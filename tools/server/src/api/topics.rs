//! CreateTopics, CreatePartitions and DeleteTopics, and the creation of topics on first use.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::time::Duration;

use kafka_protocol::ResponseError::{
    InvalidConfig, InvalidPartitions, InvalidReplicaAssignment, InvalidReplicationFactor, InvalidRequest,
    InvalidTopicException, KafkaStorageError, LeaderNotAvailable, PolicyViolation, RequestTimedOut,
    UnknownServerError, UnknownTopicId, UnknownTopicOrPartition,
};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
};
use redrive::log_dir::files;
use redrive::store::Topic;
use redrive::types::TopicPartition;
use redrive::{Broker, StoreError, TopicConfig};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::configs;
use super::context::{ApiError, Context, text};
use crate::replication;

/// How long Metadata waits for the topics that it creates. It is below every client's default request timeout.
pub(super) const AUTO_CREATE_TIMEOUT: Duration = Duration::from_secs(5);

type Properties = Vec<(String, String)>;

pub(super) async fn create_topics(context: &Context, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let nodes = context.node.voter_count();
    let mut results = Vec::<CreatableTopicResult>::new();
    for (topic, repeat_check) in distinct(request.topics, |topic| topic.name.clone()) {
        let count =
            if topic.num_partitions == -1 { context.config.default_partitions } else { topic.num_partitions };
        let created = async {
            repeat_check?;
            check_not_timed_out(results.last().map(|last| last.error_code))?;
            let properties = properties(&topic, nodes)?;
            create(context, &topic.name, count, properties, request.validate_only).await
        };
        let result = CreatableTopicResult::default().with_name(topic.name.clone());
        results.push(match created.await {
            Ok(()) => with_topic(result, context)
                .with_error_message(None)
                .with_num_partitions(count)
                .with_replication_factor(nodes),
            Err(error) => result.with_error_code(error.code).with_error_message(error.message),
        });
    }
    CreateTopicsResponse::default().with_topics(results)
}

/// Adds the topic's id and properties to a result, if the topic exists.
fn with_topic(result: CreatableTopicResult, context: &Context) -> CreatableTopicResult {
    let Some(topic) = context.node.store().get_topic(&result.name) else { return result };
    let configs = configs::of_topic(context, &topic).into_iter().flatten().map(|(name, (value, source))| {
        let config = CreatableTopicConfigs::default().with_name(text(name)).with_value(Some(text(value)));
        config.with_read_only(true).with_config_source(source)
    });
    result.with_topic_id(id_of(&topic)).with_configs(Some(configs.collect()))
}

pub(super) async fn create_partitions(
    context: &Context,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut results = Vec::<CreatePartitionsTopicResult>::new();
    for (wanted, repeat_check) in distinct(request.topics, |topic| topic.name.clone()) {
        let result = CreatePartitionsTopicResult::default().with_name(wanted.name.clone());
        let grown = async {
            repeat_check?;
            check_not_timed_out(results.last().map(|last| last.error_code))?;
            grow(context, wanted, request.validate_only).await
        };
        results.push(match grown.await {
            Ok(()) => result.with_error_message(None),
            Err(error) => result.with_error_code(error.code).with_error_message(error.message),
        });
    }
    CreatePartitionsResponse::default().with_results(results)
}

async fn grow(context: &Context, wanted: CreatePartitionsTopic, validate_only: bool) -> Result<(), ApiError> {
    let creating = context.creating_topic.clone().lock_owned().await;
    let topic = context.node.store().get_topic(&wanted.name).ok_or(UnknownTopicOrPartition)?;
    check_not_internal(topic.name())?;
    let count = topic.partition_count();
    if wanted.count <= count {
        return Err(ApiError::new(
            InvalidPartitions,
            format!("the topic has {count} partitions; ask for more"),
        ));
    }
    // Some clients send an empty list for none.
    check_no_assignment(wanted.assignments.as_deref().unwrap_or_default())?;
    check_partition_count(context, wanted.count - count)?;
    TopicConfig::partitions(wanted.count).validate(topic.name())?;
    if validate_only {
        return Ok(());
    }
    let node = context.node.clone();
    let first_partition = topic.partition(0)?;
    spawn_with_lock(creating, async move { node.create_partitions(&first_partition, wanted.count).await })
        .await
}

pub(super) async fn delete_topics(context: &Context, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let named = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil()));
    let wanted = named.chain(request.topics.into_iter().map(|topic| (topic.name, topic.topic_id)));
    let mut results = Vec::new();
    // The node identifies a topic by one of its partitions.
    let mut first_partitions = Vec::new();
    for ((name, id), repeat_check) in distinct(wanted.collect(), Clone::clone) {
        let mut result = DeletableTopicResult::default().with_name(name.clone()).with_topic_id(id);
        let found = repeat_check.and_then(|()| find(context, name, id)).and_then(|topic| {
            result.name = Some(text(topic.name()).into());
            result.topic_id = id_of(&topic);
            check_not_internal(topic.name())?;
            first_partitions.push(topic.partition(0)?);
            Ok(())
        });
        results.push((result, found));
    }

    // Deletions that are submitted together share their syncs.
    let deleted = context.node.delete_topics(&first_partitions).await.map_err(ApiError::from);
    if deleted.is_ok() && !first_partitions.is_empty() {
        let topics =
            HashSet::from_iter(first_partitions.iter().map(|first| first.topic_partition().topic.as_str()));
        // A failure is harmless. The offsets that remain carry the deleted topic's id, so they are never returned,
        // and they expire in time.
        if let Err(error) = delete_offsets(context, &topics).await {
            tracing::warn!(?topics, %error, "cannot delete the topics' offsets");
        }
    }

    let results = results.into_iter().map(|(result, found)| match found.and(deleted.clone()) {
        Ok(()) => result.with_error_message(None),
        Err(error) => result.with_error_code(error.code).with_error_message(error.message),
    });
    DeleteTopicsResponse::default().with_responses(results.collect())
}

/// Deletes every group's offsets for the deleted topics, except those that another client has already recreated.
async fn delete_offsets(context: &Context, topics: &HashSet<&str>) -> Result<(), StoreError> {
    for partition in context.broker.group_partitions().await? {
        partition.acknowledged().await?;
        // `is_deleted` runs under the partition's lock. If the topic is recreated after that check, a commit for the
        // new topic is therefore appended after the tombstones, and survives them.
        let is_deleted = |name: &TopicPartition| {
            topics.contains(name.topic.as_str()) && context.node.store().get_topic(&name.topic).is_none()
        };
        let all_groups = None;
        if let Some(ack) = partition.delete_offsets(all_groups, is_deleted)? {
            ack.await?;
        }
    }
    Ok(())
}

fn find(context: &Context, name: Option<TopicName>, id: Uuid) -> Result<Topic, ApiError> {
    let store = context.node.store();
    match (name, id.is_nil()) {
        (Some(name), true) => Ok(store.get_topic(&name).ok_or(UnknownTopicOrPartition)?),
        (None, false) => Ok(store.topic_by_id(files::Uuid(id.into_bytes())).ok_or(UnknownTopicId)?),
        _ => Err(ApiError::new(InvalidRequest, "give either a topic's name or its id")),
    }
}

/// Returns the nil id for a topic that has none.
pub(super) fn id_of(topic: &Topic) -> Uuid {
    topic.id().map_or(Uuid::nil(), |id| Uuid::from_bytes(id.0))
}

/// Keeps the first entry for each topic. As in Kafka, the entry is paired with an error if the request repeats the
/// topic.
fn distinct<T, K: Hash + Eq>(entries: Vec<T>, key: impl Fn(&T) -> K) -> Vec<(T, Result<(), ApiError>)> {
    let mut counts = HashMap::new();
    for entry in &entries {
        *counts.entry(key(entry)).or_insert(0) += 1;
    }

    let mut checked = Vec::new();
    for entry in entries {
        // The first entry for a topic removes its count, so later entries are skipped.
        match counts.remove(&key(&entry)) {
            Some(1) => checked.push((entry, Ok(()))),
            Some(_) => {
                checked.push((entry, Err(ApiError::new(InvalidRequest, "the request repeats this topic"))))
            }
            None => {}
        }
    }
    checked
}

/// Fails at once if the request's previous topic timed out. Without a leader, a request then waits only once, instead
/// of once for each topic.
fn check_not_timed_out(previous_code: Option<i16>) -> Result<(), ApiError> {
    if previous_code == Some(RequestTimedOut.code()) {
        Err(replication::Error::NoLeader.into())
    } else {
        Ok(())
    }
}

fn check_not_internal(name: &str) -> Result<(), ApiError> {
    if Broker::is_internal(name) {
        return Err(ApiError::new(InvalidTopicException, format!("only its coordinator can change {name}")));
    }
    Ok(())
}

fn check_no_assignment<T>(assignments: &[T]) -> Result<(), ApiError> {
    if !assignments.is_empty() {
        return Err(ApiError::new(
            InvalidReplicaAssignment,
            "every node holds every partition; omit the assignment",
        ));
    }
    Ok(())
}

/// Creates a topic with the default settings, and returns it once its partitions accept writes.
pub(super) async fn auto_create(context: &Context, name: &str, deadline: Instant) -> Result<Topic, ApiError> {
    if Instant::now() >= deadline {
        return Err(LeaderNotAvailable.into());
    }
    let validate_only = false;
    let creation = create(context, name, context.config.default_partitions, Vec::new(), validate_only);
    let created = timeout_at(deadline, creation).await;
    // Even if the creation failed, another client may have created the topic.
    if let Some(topic) = context.node.store().get_topic(name) {
        return Ok(topic);
    }
    match created {
        Ok(Err(error)) if error.code != KafkaStorageError.code() => Err(error),
        // Clients retry this error. It also stands in for a storage error, which they would not retry in Metadata.
        _ => Err(LeaderNotAvailable.into()),
    }
}

/// Returns the store's properties, after checking that the cluster replicates at least as much as requested.
fn properties(topic: &CreatableTopic, nodes: i16) -> Result<Properties, ApiError> {
    check_no_assignment(&topic.assignments)?;
    if topic.replication_factor != -1 && !(1..=nodes).contains(&topic.replication_factor) {
        return Err(ApiError::new(
            InvalidReplicationFactor,
            format!("every node holds every partition; use replication factor {nodes}"),
        ));
    }
    let majority = nodes / 2 + 1;
    let mut properties = Vec::new();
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

    check_not_internal(name)?;
    check_partition_count(context, count)?;
    properties
        .iter()
        .fold(TopicConfig::partitions(count), |config, (property, value)| config.set(property, value))
        .validate(name)?;
    if validate_only {
        return Ok(());
    }
    let node = context.node.clone();
    let owned_name = name.to_owned();
    let is_new =
        spawn_with_lock(creating, async move { node.create_topic(&owned_name, count, properties).await })
            .await?;
    if is_new { Ok(()) } else { Err(exists()) }
}

/// Runs a topic change in a task of its own, which holds `lock`. A change that was proposed to Raft goes on even if the
/// request is cancelled, so the lock must not be released with the request.
async fn spawn_with_lock<T: Send + 'static>(
    lock: OwnedMutexGuard<()>,
    change: impl Future<Output = Result<T, replication::Error>> + Send + 'static,
) -> Result<T, ApiError> {
    let changed = tokio::spawn(async move {
        let _lock = lock;
        change.await
    });
    Ok(changed.await.map_err(|_| UnknownServerError)??)
}

fn check_partition_count(context: &Context, count: i32) -> Result<(), ApiError> {
    if count < 1 {
        return Err(ApiError::new(InvalidPartitions, "a topic needs at least 1 partition"));
    }
    let existing: i64 =
        context.node.store().topics().iter().map(|topic| i64::from(topic.partition_count())).sum();
    let total = existing + i64::from(count);
    let limit = context.config.limits.max_partitions;
    if total > i64::from(limit) {
        return Err(ApiError::new(
            PolicyViolation,
            format!(
                "the server would have {total} partitions, above its limit of {limit}; raise --max-partitions"
            ),
        ));
    }
    if !context.node.disk().admits_partitions(count.unsigned_abs()) {
        return Err(ApiError::disk_full());
    }
    Ok(())
}
