//! Builds the requests that are sent from several places.

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ListOffsetsRequest, MetadataRequest, MetadataResponse, TopicName};

use super::client::Broker;
use super::error::ClusterError;

/// Makes ListOffsets return the end of the log: the high watermark, or for `read_committed` the last stable offset.
pub(crate) const LATEST: i64 = -1;
/// Makes ListOffsets return the log start offset.
pub(crate) const EARLIEST: i64 = -2;
/// Makes ListOffsets return the record with the largest timestamp (KIP-734).
pub(crate) const MAX_TIMESTAMP: i64 = -3;
/// The replica id with which a client that is not a broker asks.
pub(crate) const CONSUMER_REPLICA_ID: i32 = -1;
/// A broker does not compare this leader epoch with its own.
pub(crate) const UNCHECKED_EPOCH: i32 = -1;

pub(crate) fn topic_name(name: &str) -> TopicName {
    TopicName(name.to_owned().into())
}

/// Builds a consumer's ListOffsets request. `partitions` has the number and the current leader epoch of each.
pub(crate) fn list_offsets_request(
    topic: &str,
    partitions: impl IntoIterator<Item = (i32, i32)>,
    timestamp: i64,
) -> ListOffsetsRequest {
    let partitions = partitions.into_iter().map(|(number, epoch)| {
        ListOffsetsPartition::default()
            .with_partition_index(number)
            .with_current_leader_epoch(epoch)
            .with_timestamp(timestamp)
    });
    let topic =
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions.collect());
    ListOffsetsRequest::default().with_replica_id(CONSUMER_REPLICA_ID.into()).with_topics(vec![topic])
}

impl Broker<'_> {
    /// Fetches the metadata of these topics, or else of all. It never creates a topic.
    pub(crate) fn metadata<'t>(
        &mut self,
        topics: Option<impl IntoIterator<Item = &'t str>>,
    ) -> Result<MetadataResponse, ClusterError> {
        let topic = |name| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
        let request = MetadataRequest::default()
            .with_topics(topics.map(|names| names.into_iter().map(topic).collect()))
            .with_allow_auto_topic_creation(false);
        self.call(&request, 9..=12)
    }
}
