//! Valid requests for the topic `orders`. The fuzz target uses them as seeds.

use bytes::Bytes;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Request, StrBytes};
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::{self, Offset};
use uuid::Uuid;

#[path = "group_requests.rs"]
pub(crate) mod groups;

/// A producer id and epoch of the transactional id `billing`.
pub(crate) type Identity = (ProducerId, i16);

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

/// For versions up to 5.
pub(crate) fn delete_topics(names: &[&str]) -> DeleteTopicsRequest {
    DeleteTopicsRequest::default()
        .with_timeout_ms(30_000)
        .with_topic_names(names.iter().map(|name| text(name)).collect())
}

pub(crate) fn delete_topic_by(name: Option<&str>, id: Uuid) -> DeleteTopicsRequest {
    let topic =
        delete_topics_request::DeleteTopicState::default().with_name(name.map(text)).with_topic_id(id);
    DeleteTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic])
}

/// For partition 0.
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

pub(crate) fn add_partitions((id, epoch): Identity, partitions: &[i32]) -> AddPartitionsToTxnRequest {
    let topic = add_partitions_to_txn_request::AddPartitionsToTxnTopic::default().with_name(text("orders"));
    AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(text("billing"))
        .with_v3_and_below_producer_id(id)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic.with_partitions(partitions.to_vec())])
}

pub(crate) fn commit((id, epoch): Identity) -> EndTxnRequest {
    EndTxnRequest::default()
        .with_transactional_id(text("billing"))
        .with_producer_id(id)
        .with_producer_epoch(epoch)
        .with_committed(true)
}

/// One record with timestamp 1000 for partition 0.
pub(crate) fn produce(transactional: Option<Identity>, value: &[u8]) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Offset(0));
    if let Some((id, epoch)) = transactional {
        batch.producer(types::ProducerId(id.0), epoch, 0).transactional();
    }
    batch.push(&NewRecord { timestamp: 1000, value: Some(value), ..NewRecord::default() }).unwrap();
    let data =
        produce_request::PartitionProduceData::default().with_records(Some(batch.build().unwrap().into()));
    let topic = produce_request::TopicProduceData::default()
        .with_name(text("orders"))
        .with_partition_data(vec![data]);
    ProduceRequest::default()
        .with_transactional_id(transactional.map(|_| text("billing")))
        .with_acks(-1)
        .with_timeout_ms(30_000)
        .with_topic_data(vec![topic])
}

/// Aborts on partition 0, as an operator would.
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
    ListOffsetsRequest::default().with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) fn describe(id: &str) -> DescribeTransactionsRequest {
    DescribeTransactionsRequest::default().with_transactional_ids(vec![text(id)])
}

pub(crate) fn frame<R: Request>(request: &R, version: i16) -> Bytes {
    redrive_wire::encode_request(request, version, R::KEY.into(), "test").unwrap()
}

/// A request for each served API and version, without its size prefix.
pub(crate) fn samples() -> Vec<Bytes> {
    fn up_to<R: Request>(max: i16, request: R) -> Vec<Bytes> {
        (R::VERSIONS.min..=max).map(|version| frame(&request, version).slice(4..)).collect()
    }
    let producer = (ProducerId(0), 0);
    let described = describe_producers_request::TopicRequest::default()
        .with_name(text("orders"))
        .with_partition_indexes(vec![0]);
    let find =
        FindCoordinatorRequest::default().with_key_type(1).with_coordinator_keys(vec![text("billing")]);
    let mut diverged = fetch(1000);
    diverged.topics[0].partitions[0].last_fetched_epoch = 1;
    let list = ListTransactionsRequest::default().with_state_filters(vec![text("Ongoing")]);
    [
        up_to(
            4,
            ApiVersionsRequest::default()
                .with_client_software_name(text("test"))
                .with_client_software_version(text("1")),
        ),
        up_to(7, create_topic("orders", 1, 1, ("segment.bytes", "1048576"))),
        up_to(13, metadata(&["orders"])),
        vec![frame(&metadata_by_id(Uuid::from_u128(7)), 12).slice(4..)],
        up_to(2, DescribeClusterRequest::default()),
        up_to(4, describe_config(2, "orders", "segment.bytes")),
        up_to(4, describe_config(4, "0", "node.id")),
        up_to(2, create_topic("temporary", 1, 1, ("retention.ms", "-1"))),
        up_to(3, create_partitions("temporary", 2)),
        up_to(5, delete_topics(&["temporary"])),
        vec![frame(&delete_topic_by(None, Uuid::from_u128(7)), 6).slice(4..)],
        up_to(3, FindCoordinatorRequest::default().with_key(text("billing"))),
        vec![frame(&find, 4).slice(4..), frame(&find, 5).slice(4..)],
        up_to(5, init("billing")),
        up_to(3, add_partitions(producer, &[0])),
        up_to(12, produce(Some(producer), b"apples")),
        up_to(12, produce(None, b"pears")),
        up_to(5, commit(producer)),
        up_to(12, fetch(0).with_isolation_level(1)),
        vec![frame(&diverged, 12).slice(4..)],
        up_to(7, list_offsets(1000)),
        up_to(4, epoch_end(0, -1, 1)),
        up_to(2, delete_records("orders", 1)),
        up_to(1, abort_marker(7, 0)),
        up_to(0, DescribeProducersRequest::default().with_topics(vec![described])),
        up_to(0, describe("billing")),
        up_to(1, list.clone()),
        vec![frame(&list.with_transactional_id_pattern(Some(text("b[a-z]{2}l.*"))), 2).slice(4..)],
        groups::samples(),
    ]
    .concat()
}
