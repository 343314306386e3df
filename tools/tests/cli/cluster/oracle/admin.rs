//! Requests that put a cluster into a state.

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig,
};
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::*;
use redrive_kafka::Cluster;

use crate::cluster::protocol::{CONSUMER_REPLICA_ID, EARLIEST_LOCAL, LITERAL, NO_ERROR};
use crate::common::wait_for;

/// Resource types and operations of ACLs.
pub(super) const TOPIC: i8 = 2;
pub(super) const GROUP: i8 = 3;
pub(super) const TRANSACTIONAL_ID: i8 = 5;
pub(super) const READ: i8 = 3;
pub(super) const WRITE: i8 = 4;
const ALLOW: i8 = 3;

/// Creates one partition on broker 1.
pub(super) fn create_topic(cluster: &Cluster, name: &'static str, settings: &[&'static str]) {
    let configs = settings.iter().map(|setting| {
        let (name, value) = setting.split_once('=').unwrap();
        CreatableTopicConfig::default().with_name(name.into()).with_value(Some(value.into()))
    });
    let topic = CreatableTopic::default()
        .with_name(TopicName(name.into()))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_assignments(vec![CreatableReplicaAssignment::default().with_broker_ids(vec![BrokerId(1)])])
        .with_configs(configs.collect());
    let response = cluster.call(&CreateTopicsRequest::default().with_topics(vec![topic])).unwrap();
    assert_eq!(response.topics[0].error_code, NO_ERROR, "{response:?}");
}

pub(super) fn configure_topic(
    cluster: &Cluster,
    topic: &'static str,
    name: &'static str,
    value: &'static str,
) {
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(topic.into())
        .with_configs(vec![AlterableConfig::default().with_name(name.into()).with_value(Some(value.into()))]);
    let response =
        cluster.call(&IncrementalAlterConfigsRequest::default().with_resources(vec![resource])).unwrap();
    assert_eq!(response.responses[0].error_code, NO_ERROR, "{response:?}");
}

/// Leaves partition 0 with one replica, and waits for that.
pub(super) fn move_to(cluster: &Cluster, name: &'static str, broker: i32) {
    let partition = ReassignablePartition::default().with_replicas(Some(vec![BrokerId(broker)]));
    let topic =
        ReassignableTopic::default().with_name(TopicName(name.into())).with_partitions(vec![partition]);
    let response =
        cluster.call(&AlterPartitionReassignmentsRequest::default().with_topics(vec![topic])).unwrap();
    assert_eq!(response.responses[0].partitions[0].error_code, NO_ERROR, "{response:?}");
    wait_for("the reassignment", || {
        cluster.call(&ListPartitionReassignmentsRequest::default()).unwrap().topics.is_empty()
    });
}

/// Sets or removes a quota of every client id.
pub(super) fn set_quota(cluster: &Cluster, name: &'static str, value: Option<f64>) {
    let entity = EntityData::default().with_entity_type("client-id".into()).with_entity_name(None);
    let change =
        OpData::default().with_key(name.into()).with_value(value.unwrap_or(0.0)).with_remove(value.is_none());
    let entry = EntryData::default().with_entity(vec![entity]).with_ops(vec![change]);
    let response = cluster.call(&AlterClientQuotasRequest::default().with_entries(vec![entry])).unwrap();
    assert_eq!(response.entries[0].error_code, NO_ERROR, "{response:?}");
}

pub(super) fn allow(cluster: &Cluster, user: &str, operation: i8, resource_type: i8, name: &'static str) {
    let acl = AclCreation::default()
        .with_resource_type(resource_type)
        .with_resource_name(name.into())
        .with_resource_pattern_type(LITERAL)
        .with_principal(format!("User:{user}").into())
        .with_host("*".into())
        .with_operation(operation)
        .with_permission_type(ALLOW);
    let response = cluster.call(&CreateAclsRequest::default().with_creations(vec![acl])).unwrap();
    assert_eq!(response.results[0].error_code, NO_ERROR, "{response:?}");
}

/// The first offset of partition 0 that is on the broker's disk.
pub(super) fn local_start_offset(cluster: &Cluster, name: &'static str) -> i64 {
    let partition = ListOffsetsPartition::default().with_timestamp(EARLIEST_LOCAL);
    let topic =
        ListOffsetsTopic::default().with_name(TopicName(name.into())).with_partitions(vec![partition]);
    let request =
        ListOffsetsRequest::default().with_replica_id(BrokerId(CONSUMER_REPLICA_ID)).with_topics(vec![topic]);
    cluster.call(&request).unwrap().topics[0].partitions[0].offset
}
