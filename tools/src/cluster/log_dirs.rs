//! The sizes of a broker's replicas, read with DescribeLogDirs.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError::ClusterAuthorizationFailed;
use kafka_protocol::messages::DescribeLogDirsRequest;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;

use super::client::Broker;
use super::error::ClusterError;
use super::requests::topic_name;

/// A replica on a broker's disk.
#[derive(Clone, Debug)]
pub(crate) struct StoredReplica {
    pub(crate) bytes: u64,
    /// The entry of that broker's `log.dirs`.
    pub(crate) log_dir: String,
}

impl Broker<'_> {
    /// The size in bytes of each of these partitions that the broker reports. It needs DESCRIBE on the cluster.
    pub(crate) fn partition_sizes(
        &mut self,
        topic: &str,
        partitions: &[i32],
    ) -> Result<BTreeMap<i32, u64>, ClusterError> {
        let replicas = self.stored_replicas(topic, partitions)?;
        Ok(replicas.into_iter().map(|(number, replica)| (number, replica.bytes)).collect())
    }

    /// Like [`Self::partition_sizes`], with the log directory of each replica.
    pub(crate) fn stored_replicas(
        &mut self,
        topic: &str,
        partitions: &[i32],
    ) -> Result<BTreeMap<i32, StoredReplica>, ClusterError> {
        let name = topic_name(topic);
        let asked =
            DescribableLogDirTopic::default().with_topic(name.clone()).with_partitions(partitions.to_vec());
        let response = self.call(&DescribeLogDirsRequest::default().with_topics(Some(vec![asked])), 1..=4)?;
        self.throttle(response.throttle_time_ms);
        // Before version 3, a denial is an empty response.
        if response.error_code == ClusterAuthorizationFailed.code() || response.results.is_empty() {
            return Err(ClusterError::Fatal("the user lacks DESCRIBE on the cluster".to_owned()));
        }

        let mut replicas = BTreeMap::new();
        for directory in &response.results {
            let topics = directory.topics.iter().filter(|topic| topic.name == name);
            for replica in topics.flat_map(|topic| &topic.partitions) {
                // A future replica is still being copied to another disk.
                if !replica.is_future_key
                    && let Ok(bytes) = u64::try_from(replica.partition_size)
                {
                    let log_dir = directory.log_dir.to_string();
                    replicas.insert(replica.partition_index, StoredReplica { bytes, log_dir });
                }
            }
        }
        Ok(replicas)
    }
}
