//! Valid requests, and names for the protocol's special values.
//!
//! Unless a function takes them, the topic is `orders`, the partition 0, and the transactional id `billing`.
//! The fuzz targets include this file for its [`samples`], so it uses no other module of the tests.

#![allow(dead_code, reason = "the fuzz targets use only a part of this file")]

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Request, StrBytes};
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::{self, Offset};
use uuid::Uuid;

#[path = "group_requests.rs"]
pub(crate) mod groups;

// The special timestamps of ListOffsets.
pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;
pub(crate) const MAX_TIMESTAMP: i64 = -3;
pub(crate) const EARLIEST_LOCAL: i64 = -4;

// The isolation levels of Fetch and ListOffsets.
pub(crate) const READ_UNCOMMITTED: i8 = 0;
pub(crate) const READ_COMMITTED: i8 = 1;

// The resource types of DescribeConfigs.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(crate) const BROKER_RESOURCE: i8 = 4;

/// The key type with which FindCoordinator looks for a transaction coordinator.
pub(crate) const TRANSACTION_KEY: i8 = 1;
pub(crate) const NO_OFFSET: i64 = -1;
pub(crate) const NO_LEADER_EPOCH: i32 = -1;

/// The timestamp of the record that [`produce`] sends.
pub(crate) const RECORD_TIMESTAMP: i64 = 1000;
/// The topic property without which retention would delete a record of that age.
pub(crate) const KEEP_FOREVER: (&str, &str) = ("retention.ms", "-1");
/// The size of the batch that [`produce`] builds for the value `apples`.
pub(crate) const APPLES_BATCH_BYTES: usize = 74;

/// A producer id and its epoch.
#[derive(Clone, Copy, Default)]
pub(crate) struct Identity {
    pub(crate) id: ProducerId,
    pub(crate) epoch: i16,
}

/// Converts to any of the protocol's string types.
pub(crate) fn text<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from(text.to_owned()).into()
}

pub(crate) fn metadata(topics: &[&str]) -> MetadataRequest {
    let topics = topics
        .iter()
        .map(|name| metadata_request::MetadataRequestTopic::default().with_name(Some(text(name))));
    MetadataRequest::default().with_topics(Some(topics.collect()))
}

pub(crate) fn create_topic(
    name: &str,
    partitions: i32,
    replicas: i16,
    (key, value): (&str, &str),
) -> CreateTopicsRequest {
    let config = create_topics_request::CreatableTopicConfig::default()
        .with_name(text(key))
        .with_value(Some(text(value)));
    let topic =
        create_topics_request::CreatableTopic::default().with_name(text(name)).with_configs(vec![config]);
    CreateTopicsRequest::default()
        .with_topics(vec![topic.with_num_partitions(partitions).with_replication_factor(replicas)])
}

pub(crate) fn metadata_by_id(id: Uuid) -> MetadataRequest {
    let topic = metadata_request::MetadataRequestTopic::default().with_name(None).with_topic_id(id);
    MetadataRequest::default().with_topics(Some(vec![topic]))
}

pub(crate) fn create_partitions(name: &str, count: i32) -> CreatePartitionsRequest {
    let topic = create_partitions_request::CreatePartitionsTopic::default().with_name(text(name));
    CreatePartitionsRequest::default()
        .with_timeout_ms(30_000)
        .with_topics(vec![topic.with_count(count).with_assignments(None)])
}

/// For DeleteTopics up to version 5, which lists names.
pub(crate) fn delete_topics(names: &[&str]) -> DeleteTopicsRequest {
    DeleteTopicsRequest::default()
        .with_timeout_ms(30_000)
        .with_topic_names(names.iter().map(|name| text(name)).collect())
}

/// For DeleteTopics from version 6, which takes a name or an id.
pub(crate) fn delete_topic_by(name: Option<&str>, id: Uuid) -> DeleteTopicsRequest {
    let topic =
        delete_topics_request::DeleteTopicState::default().with_name(name.map(text)).with_topic_id(id);
    DeleteTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic])
}

pub(crate) fn delete_records(topic: &str, offset: i64) -> DeleteRecordsRequest {
    let partition = delete_records_request::DeleteRecordsPartition::default().with_offset(offset);
    let topic = delete_records_request::DeleteRecordsTopic::default().with_name(text(topic));
    DeleteRecordsRequest::default()
        .with_timeout_ms(30_000)
        .with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) fn describe_config(resource_type: i8, name: &str, key: &str) -> DescribeConfigsRequest {
    let resource = describe_configs_request::DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(text(name))
        .with_configuration_keys(Some(vec![text(key)]));
    DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_synonyms(true)
}

/// Asks where `epoch` ends, as a client that believes the leader to be in `current_epoch`.
pub(crate) fn epoch_end(partition: i32, current_epoch: i32, epoch: i32) -> OffsetForLeaderEpochRequest {
    let partition = offset_for_leader_epoch_request::OffsetForLeaderPartition::default()
        .with_partition(partition)
        .with_current_leader_epoch(current_epoch)
        .with_leader_epoch(epoch);
    let topic = offset_for_leader_epoch_request::OffsetForLeaderTopic::default().with_topic(text("orders"));
    OffsetForLeaderEpochRequest::default().with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) fn init(id: &str) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id)))
        .with_transaction_timeout_ms(600_000)
}

pub(crate) fn add_partitions(
    Identity { id, epoch }: Identity,
    partitions: &[i32],
) -> AddPartitionsToTxnRequest {
    let topic = add_partitions_to_txn_request::AddPartitionsToTxnTopic::default().with_name(text("orders"));
    AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(text("billing"))
        .with_v3_and_below_producer_id(id)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic.with_partitions(partitions.to_vec())])
}

pub(crate) fn commit(Identity { id, epoch }: Identity) -> EndTxnRequest {
    EndTxnRequest::default()
        .with_transactional_id(text("billing"))
        .with_producer_id(id)
        .with_producer_epoch(epoch)
        .with_committed(true)
}

/// A batch of one record, in the transaction of the producer if there is one.
pub(crate) fn produce(transactional: Option<Identity>, value: &[u8]) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Offset(0));
    if let Some(Identity { id, epoch }) = transactional {
        batch.producer(types::ProducerId(id.0), epoch, 0).transactional();
    }
    let record = NewRecord { timestamp: RECORD_TIMESTAMP, value: Some(value), ..NewRecord::default() };
    batch.push(&record).unwrap();

    produce_bytes(batch.build().unwrap()).with_transactional_id(transactional.map(|_| text("billing")))
}

/// A batch of one empty record, without a producer.
pub(crate) fn produce_to(topic: &str, partition: i32) -> ProduceRequest {
    let mut request = produce(None, b"");
    request.topic_data[0].name = text(topic);
    request.topic_data[0].partition_data[0].index = partition;
    request
}

/// Any bytes in the place of the batches, with `acks=all`.
pub(crate) fn produce_bytes(records: impl Into<Bytes>) -> ProduceRequest {
    let data = produce_request::PartitionProduceData::default().with_records(Some(records.into()));
    let topic = produce_request::TopicProduceData::default()
        .with_name(text("orders"))
        .with_partition_data(vec![data]);
    ProduceRequest::default()
        .with_transactional_id(None)
        .with_acks(-1)
        .with_timeout_ms(30_000)
        .with_topic_data(vec![topic])
}

/// Aborts a transaction without its coordinator, as an operator would.
pub(crate) fn abort_marker(producer_id: i64, coordinator_epoch: i32) -> WriteTxnMarkersRequest {
    let topic = write_txn_markers_request::WritableTxnMarkerTopic::default()
        .with_name(text("orders"))
        .with_partition_indexes(vec![0]);
    let marker = write_txn_markers_request::WritableTxnMarker::default()
        .with_producer_id(ProducerId(producer_id))
        .with_coordinator_epoch(coordinator_epoch);
    WriteTxnMarkersRequest::default().with_markers(vec![marker.with_topics(vec![topic])])
}

pub(crate) fn fetch(offset: i64) -> FetchRequest {
    let partition =
        fetch_request::FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic =
        fetch_request::FetchTopic::default().with_topic(text("orders")).with_partitions(vec![partition]);
    FetchRequest::default().with_min_bytes(1).with_topics(vec![topic])
}

pub(crate) fn list_offsets(timestamp: i64) -> ListOffsetsRequest {
    let partition = list_offsets_request::ListOffsetsPartition::default().with_timestamp(timestamp);
    let topic = list_offsets_request::ListOffsetsTopic::default().with_name(text("orders"));
    let consumer = BrokerId(-1);
    let request = ListOffsetsRequest::default().with_replica_id(consumer);
    request.with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) fn describe(id: &str) -> DescribeTransactionsRequest {
    DescribeTransactionsRequest::default().with_transactional_ids(vec![text(id)])
}

/// Encodes a request with its size prefix. The API key also serves as the correlation id.
pub(crate) fn frame<R: Request>(request: &R, version: i16) -> Bytes {
    redrive_wire::encode_request(request, version, R::KEY.into(), "test").unwrap()
}

/// Like [`frame`], without the size prefix.
pub(crate) fn unframed<R: Request>(request: &R, version: i16) -> Bytes {
    frame(request, version).slice(size_of::<u32>()..)
}

fn in_versions<R: Request>(versions: RangeInclusive<i16>, request: R) -> Vec<Bytes> {
    versions.map(|version| unframed(&request, version)).collect()
}

fn up_to_version<R: Request>(newest: i16, request: R) -> Vec<Bytes> {
    in_versions(R::VERSIONS.min..=newest, request)
}

/// A request for each served API and version, without its size prefix.
pub(crate) fn samples() -> Vec<Bytes> {
    let producer = Identity::default();
    let api_versions = ApiVersionsRequest::default()
        .with_client_software_name(text("test"))
        .with_client_software_version(text("1"));
    let described = describe_producers_request::TopicRequest::default()
        .with_name(text("orders"))
        .with_partition_indexes(vec![0]);
    let find = FindCoordinatorRequest::default()
        .with_key_type(TRANSACTION_KEY)
        .with_coordinator_keys(vec![text("billing")]);
    let mut diverged = fetch(1000);
    diverged.topics[0].partitions[0].last_fetched_epoch = 1;
    let list = ListTransactionsRequest::default().with_state_filters(vec![text("Ongoing")]);

    [
        up_to_version(4, api_versions),
        up_to_version(7, create_topic("orders", 1, 1, ("segment.bytes", "1048576"))),
        up_to_version(13, metadata(&["orders"])),
        in_versions(12..=12, metadata_by_id(Uuid::from_u128(7))),
        up_to_version(2, DescribeClusterRequest::default()),
        up_to_version(4, describe_config(TOPIC_RESOURCE, "orders", "segment.bytes")),
        up_to_version(4, describe_config(BROKER_RESOURCE, "0", "node.id")),
        up_to_version(2, create_topic("temporary", 1, 1, KEEP_FOREVER)),
        up_to_version(3, create_partitions("temporary", 2)),
        up_to_version(5, delete_topics(&["temporary"])),
        in_versions(6..=6, delete_topic_by(None, Uuid::from_u128(7))),
        up_to_version(3, FindCoordinatorRequest::default().with_key(text("billing"))),
        in_versions(4..=5, find),
        up_to_version(5, init("billing")),
        up_to_version(3, add_partitions(producer, &[0])),
        up_to_version(12, produce(Some(producer), b"apples")),
        up_to_version(12, produce(None, b"pears")),
        up_to_version(5, commit(producer)),
        up_to_version(12, fetch(0).with_isolation_level(READ_COMMITTED)),
        in_versions(12..=12, diverged),
        up_to_version(7, list_offsets(RECORD_TIMESTAMP)),
        up_to_version(4, epoch_end(0, NO_LEADER_EPOCH, 1)),
        up_to_version(2, delete_records("orders", 1)),
        up_to_version(1, abort_marker(7, 0)),
        up_to_version(0, DescribeProducersRequest::default().with_topics(vec![described])),
        up_to_version(0, describe("billing")),
        up_to_version(1, list.clone()),
        in_versions(2..=2, list.with_transactional_id_pattern(Some(text("b[a-z]{2}l.*")))),
        groups::samples(),
    ]
    .concat()
}
