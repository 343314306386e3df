//! The log start offsets of a broker's replicas, read with ListOffsets.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError::NotLeaderOrFollower;

use super::client::Broker;
use super::error::ClusterError;
use super::requests::{CONSUMER_REPLICA_ID, EARLIEST, UNCHECKED_EPOCH, list_offsets_request};

/// The replica id of a ListOffsets request.
#[derive(Clone, Copy)]
pub(crate) enum ReplicaId {
    /// Only leaders answer.
    Consumer = CONSUMER_REPLICA_ID as isize,
    /// Followers answer too. This is Kafka's `DEBUGGING_REPLICA_ID`.
    Debugging = -2,
}

impl Broker<'_> {
    /// Adds the log start offsets of these partitions to `starts`. It needs DESCRIBE on the topic. If one partition fails,
    /// the others are still added.
    ///
    /// Returns the partitions for which the broker answers NOT_LEADER_OR_FOLLOWER. Kafka answers that during a
    /// reassignment. A proxy or another implementation may answer it for every partition that it does not lead.
    pub(crate) fn read_log_starts(
        &mut self,
        replica_id: ReplicaId,
        topic: &str,
        partitions: &[i32],
        starts: &mut BTreeMap<i32, i64>,
    ) -> Result<Vec<i32>, ClusterError> {
        let partitions = partitions.iter().map(|number| (*number, UNCHECKED_EPOCH));
        let request =
            list_offsets_request(topic, partitions, EARLIEST).with_replica_id((replica_id as i32).into());
        let response = self.call(&request, 1..=7)?;
        self.throttle(response.throttle_time_ms);

        let mut result = Ok(());
        let mut not_served = Vec::new();
        for found in response.topics.iter().flat_map(|topic| &topic.partitions) {
            if found.error_code == 0 && found.offset >= 0 {
                starts.insert(found.partition_index, found.offset);
            }
            if found.error_code == NotLeaderOrFollower.code() {
                not_served.push(found.partition_index);
            } else {
                // Keep the first error.
                result = result.and(ClusterError::check(found.error_code));
            }
        }
        result.map(|()| not_served)
    }
}
