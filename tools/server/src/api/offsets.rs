//! OffsetCommit, AddOffsetsToTxn, TxnOffsetCommit, OffsetFetch and OffsetDelete.

use std::collections::{BTreeSet, HashSet};

use futures_util::future::join_all;
use kafka_protocol::ResponseError::{self, *};
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, ApiKey, OffsetCommitRequest, OffsetCommitResponse,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse, TopicName,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use redrive::error::error_code_for;
use redrive::internals::note_arrival;
use redrive::offsets_log::OffsetCommit;
use redrive::store::FetchedOffset;
use redrive::{Clock, SystemClock, TopicPartition, TransactionVersion};

use super::context::{Context, lookup_name, text};
use super::groups::code;
use super::transactions::producer;
use crate::groups::{Group, Identity, group_error};

/// The checked offsets of a commit request.
#[derive(Default)]
struct Commits {
    valid: Vec<(TopicPartition, OffsetCommit)>,
    /// For each partition of the request, in order: its error code, or `None` if it is in `valid`.
    errors: Vec<Option<i16>>,
}

impl Commits {
    fn push(&mut self, context: &Context, topic: &str, index: i32, commit: OffsetCommit) {
        match context.broker.check_offset_commit(topic, index, commit) {
            Ok(checked) => {
                self.errors.push(None);
                self.valid.push(checked);
            }
            Err(error) => self.errors.push(Some(error.error_code())),
        }
    }

    /// Returns a function whose calls give each partition's error code, in request order. All valid partitions get the
    /// code of `result`, which is the outcome of the commit.
    fn codes(self, result: Result<(), ResponseError>, api: ApiKey, version: i16) -> impl FnMut() -> i16 {
        let shared_code = error_code_for(code(result), api as i16, version);
        let mut errors = self.errors.into_iter();
        move || errors.next().flatten().unwrap_or(shared_code)
    }
}

pub(super) async fn commit(
    context: &Context,
    request: OffsetCommitRequest,
    version: i16,
) -> OffsetCommitResponse {
    let now_ms = SystemClock.now_ms();
    let expire_timestamp_ms =
        (request.retention_time_ms != -1).then(|| now_ms.saturating_add(request.retention_time_ms));
    let mut commits = Commits::default();
    for topic in &request.topics {
        for entry in &topic.partitions {
            let commit = OffsetCommit {
                leader_epoch: entry.committed_leader_epoch,
                metadata: entry.committed_metadata.as_deref().unwrap_or_default().to_owned(),
                expire_timestamp_ms,
                ..OffsetCommit::new(entry.committed_offset, now_ms)
            };
            commits.push(context, &topic.name, entry.partition_index, commit);
        }
    }

    let result = if commits.valid.is_empty() {
        Ok(())
    } else {
        let identity = Identity::new(&request.member_id, &request.group_instance_id);
        let generation = request.generation_id_or_member_epoch;
        let no_transaction = None;
        context.groups.commit(&request.group_id, identity, generation, &commits.valid, no_transaction).await
    };

    let mut next_code = commits.codes(result, ApiKey::OffsetCommit, version);
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|entry| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(entry.partition_index)
                .with_error_code(next_code())
        });
        OffsetCommitResponseTopic::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

pub(super) async fn add_to_transaction(
    context: &Context,
    request: AddOffsetsToTxnRequest,
    version: i16,
) -> AddOffsetsToTxnResponse {
    let id = request.transactional_id.as_bytes();
    let group = request.group_id.as_str();
    let producer = producer(request.producer_id.0, request.producer_epoch);
    let broker = note_arrival(&context.broker, id);
    // The group's partition must exist before it can be added to a transaction.
    let code = match context.groups.prepare_write(group).await {
        Ok(()) => {
            let added = broker.add_offsets(id, producer, group, TransactionVersion::V0).await;
            added.err().map_or(0, |error| error.error_code_for(ApiKey::AddOffsetsToTxn as i16, version))
        }
        Err(error) => error.code(),
    };
    AddOffsetsToTxnResponse::default().with_error_code(code)
}

pub(super) async fn commit_in_transaction(
    context: &Context,
    request: TxnOffsetCommitRequest,
    version: i16,
) -> TxnOffsetCommitResponse {
    let now_ms = SystemClock.now_ms();
    let mut commits = Commits::default();
    for topic in &request.topics {
        for entry in &topic.partitions {
            let commit = OffsetCommit {
                leader_epoch: entry.committed_leader_epoch,
                metadata: entry.committed_metadata.as_deref().unwrap_or_default().to_owned(),
                ..OffsetCommit::new(entry.committed_offset, now_ms)
            };
            commits.push(context, &topic.name, entry.partition_index, commit);
        }
    }

    let id = request.transactional_id.as_bytes();
    let group = request.group_id.as_str();
    let producer = producer(request.producer_id.0, request.producer_epoch);
    let protocol = TransactionVersion::of_txn_offset_commit(version);
    let commit = async {
        if commits.valid.is_empty() {
            return Ok(());
        }
        // Verify before the wait for the group's load, so that the offsets cannot join a transaction that begins during it.
        context.groups.prepare_write(group).await?;
        let transaction =
            context.broker.verify_offsets(id, producer, group, protocol).await.map_err(group_error)?;
        let identity = Identity::new(&request.member_id, &request.group_instance_id);
        context
            .groups
            .commit(group, identity, request.generation_id_or_member_epoch, &commits.valid, Some(transaction))
            .await
    };
    let result = commit.await;

    let mut next_code = commits.codes(result, ApiKey::TxnOffsetCommit, version);
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|entry| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(entry.partition_index)
                .with_error_code(next_code())
        });
        TxnOffsetCommitResponseTopic::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

pub(super) async fn fetch(
    context: &Context,
    request: OffsetFetchRequest,
    version: i16,
) -> OffsetFetchResponse {
    if version < 8 {
        return fetch_one_group(context, request, version).await;
    }
    let mut seen = HashSet::new();
    let require_stable = request.require_stable;
    // Repeating a large group must not multiply the response.
    let groups = request.groups.into_iter().filter(|group| seen.insert(group.group_id.clone()));
    let groups = groups.map(|group| async move {
        let topics = group
            .topics
            .map(|topics| topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect());
        let response = match fetch_group(context, &group.group_id, topics, require_stable).await {
            Ok(topics) => OffsetFetchResponseGroup::default().with_topics(topics),
            Err(error) => OffsetFetchResponseGroup::default().with_error_code(error.code()),
        };
        response.with_group_id(group.group_id)
    });
    OffsetFetchResponse::default().with_groups(join_all(groups).await)
}

/// Topics, each with the indexes of its partitions.
type Topics = Vec<(TopicName, Vec<i32>)>;

/// Handles OffsetFetch before version 8, in which a request names a single group.
async fn fetch_one_group(
    context: &Context,
    request: OffsetFetchRequest,
    version: i16,
) -> OffsetFetchResponse {
    let topics: Option<Topics> = request
        .topics
        .map(|topics| topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect());
    let topics = match fetch_group(context, &request.group_id, topics.clone(), request.require_stable).await {
        Ok(topics) => topics,
        Err(error) if version >= 2 => return OffsetFetchResponse::default().with_error_code(error.code()),
        // Version 1 has no error code for the group, so each partition reports the error.
        Err(error) => by_topic(topics.unwrap_or_default(), || {
            partition_entry(FetchedOffset::None).with_error_code(error.code())
        }),
    };
    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|entry| {
            OffsetFetchResponsePartition::default()
                .with_partition_index(entry.partition_index)
                .with_committed_offset(entry.committed_offset)
                .with_committed_leader_epoch(entry.committed_leader_epoch)
                .with_metadata(entry.metadata)
                .with_error_code(entry.error_code)
        });
        OffsetFetchResponseTopic::default().with_name(topic.name).with_partitions(partitions.collect())
    });
    OffsetFetchResponse::default().with_topics(topics.collect())
}

/// Returns a group's offsets for the partitions in `topics`, or all of its offsets if `topics` is `None`.
async fn fetch_group(
    context: &Context,
    group: &str,
    topics: Option<Topics>,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
    let topics = topics.map(without_repeated_partitions);
    let names = topics.as_ref().map(partition_names);

    let mut offsets = match context.groups.storage(group).await? {
        Some(storage) => storage.fetch(group, names.as_deref(), require_stable).await.map_err(group_error)?,
        None => Vec::new(),
    };
    context.broker.hide_stale_offsets(&mut offsets);

    // If the request names no topics, the response lists those for which the group has offsets.
    let topics = match topics {
        Some(topics) => topics,
        None => {
            offsets.retain(|(_, offset)| *offset != FetchedOffset::None);
            topics_of(&offsets)
        }
    };
    let mut offsets = offsets.into_iter().map(|(_, offset)| offset);
    Ok(by_topic(topics, || partition_entry(offsets.next().unwrap_or(FetchedOffset::None))))
}

/// Keeps only the first mention of each partition, so that it is answered once.
fn without_repeated_partitions(mut topics: Topics) -> Topics {
    let mut seen = HashSet::new();
    for (topic, indexes) in &mut topics {
        let name = text(lookup_name(topic));
        indexes.retain(|index| seen.insert((name.clone(), *index)));
    }
    topics
}

fn partition_names(topics: &Topics) -> Vec<TopicPartition> {
    let mut names = Vec::new();
    for (topic, indexes) in topics {
        names.extend(indexes.iter().map(|index| TopicPartition::new(lookup_name(topic), *index)));
    }
    names
}

/// Groups the partitions of `offsets` by topic, in the same order. A topic's partitions must be adjacent.
fn topics_of(offsets: &[(TopicPartition, FetchedOffset)]) -> Topics {
    let mut topics = Topics::new();
    for of_one_topic in offsets.chunk_by(|(a, _), (b, _)| a.topic == b.topic) {
        let (first, _) = &of_one_topic[0];
        let indexes = of_one_topic.iter().map(|(name, _)| name.partition).collect();
        topics.push((text(&first.topic).into(), indexes));
    }
    topics
}

/// Builds the response for `topics`. `next` supplies the entry of each partition, in order.
fn by_topic(
    topics: Topics,
    mut next: impl FnMut() -> OffsetFetchResponsePartitions,
) -> Vec<OffsetFetchResponseTopics> {
    let topics = topics.into_iter().map(|(name, indexes)| {
        let partitions = indexes.into_iter().map(|index| next().with_partition_index(index));
        OffsetFetchResponseTopics::default().with_name(name).with_partitions(partitions.collect())
    });
    topics.collect()
}

fn partition_entry(offset: FetchedOffset) -> OffsetFetchResponsePartitions {
    let entry = OffsetFetchResponsePartitions::default().with_committed_offset(-1);
    match offset {
        FetchedOffset::Committed(commit) => entry
            .with_committed_offset(commit.offset)
            .with_committed_leader_epoch(commit.leader_epoch)
            .with_metadata(Some(commit.metadata.into())),
        FetchedOffset::None => entry,
        FetchedOffset::Unstable => entry.with_error_code(UnstableOffsetCommit.code()),
    }
}

pub(super) async fn delete(context: &Context, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    // This runs while the group is locked. It returns the response, and the write of the tombstones if there are any.
    let start_deletion = |group: &mut Group| {
        // If the members' subscriptions are unknown, any offset may be in use.
        let subscribed = group.subscribed_topics().ok_or(NonEmptyGroup)?;
        let mut deleted = BTreeSet::new();
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|entry| {
                let index = entry.partition_index;
                let result = if context.broker.partition(&topic.name, index).is_err() {
                    Err(UnknownTopicOrPartition)
                } else if subscribed.contains(topic.name.as_bytes()) {
                    Err(GroupSubscribedToTopic)
                } else {
                    deleted.insert(TopicPartition::new(topic.name.as_str(), index));
                    Ok(())
                };
                OffsetDeleteResponsePartition::default()
                    .with_partition_index(entry.partition_index)
                    .with_error_code(code(result))
            });
            OffsetDeleteResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        let response = OffsetDeleteResponse::default().with_topics(topics.collect());
        let ack = group.storage.delete_offsets(Some(&request.group_id), |name| deleted.contains(name));
        Ok((response, ack.map_err(group_error)?))
    };

    let deleted = async {
        if request.group_id.is_empty() {
            return Err(InvalidGroupId);
        }
        let started = context.groups.with_group(&request.group_id, start_deletion).await?;
        let (response, ack) = started.ok_or(GroupIdNotFound)??;
        if let Some(ack) = ack {
            ack.await.map_err(group_error)?;
        }
        Ok(response)
    };
    deleted.await.unwrap_or_else(|error| OffsetDeleteResponse::default().with_error_code(error.code()))
}
