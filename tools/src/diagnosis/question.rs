//! The read-only requests that show whether a coordinator is serving. Each names one unused id per partition. Kafka
//! hashes the id to its partition, and the error code for the id shows whether that partition is loaded.

use std::collections::BTreeMap;
use std::num::NonZero;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    DescribeTransactionsRequest, FetchRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest,
};
use kafka_protocol::protocol::StrBytes;
use redrive::internals::ColdCollect;
use redrive::transaction_log::partition_for;
use serde::{Serialize, Serializer};

use crate::cluster::{
    Broker, CONSUMER_REPLICA_ID, ClusterError, LATEST, MAX_TIMESTAMP, UNCHECKED_EPOCH, list_offsets_request,
    topic_name,
};
use crate::input::coordinator::Coordinator;

/// The start of the ids that are asked about, unless `--id-prefix` names another.
pub(crate) const DEFAULT_ID_PREFIX: &str = "redrive-probe-";
/// The last version of Fetch that a leader answers itself, without naming a preferred read replica.
const FETCH_VERSION: i16 = 10;
pub(crate) const FETCH_BYTES: i32 = 1 << 20;

/// The reason why a client cannot use a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Disconnected,
    NoResponse,
    NotAvailable,
    NotCoordinator,
    Loading,
    /// It answers, but cannot write: the ISR is below `min.insync.replicas`.
    NotEnoughReplicas,
}

impl Cause {
    pub(crate) const ALL: [Self; 6] = [
        Self::Disconnected,
        Self::NoResponse,
        Self::NotAvailable,
        Self::NotCoordinator,
        Self::Loading,
        Self::NotEnoughReplicas,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Disconnected => "DISCONNECTED",
            Self::NoResponse => "NO_RESPONSE",
            Self::NotAvailable => "COORDINATOR_NOT_AVAILABLE",
            Self::NotCoordinator => "NOT_COORDINATOR",
            Self::Loading => "COORDINATOR_LOAD_IN_PROGRESS",
            Self::NotEnoughReplicas => "NOT_ENOUGH_REPLICAS",
        }
    }
}

impl Serialize for Cause {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A coordinator's response.
pub(crate) struct Answer {
    pub(crate) throttle_time_ms: i32,
    /// The error code of each id.
    codes: BTreeMap<StrBytes, i16>,
}

/// Asks a coordinator about `ids`, only to see their error codes. It describes transactional ids. For groups, it
/// fetches their offsets with an empty list of topics.
pub(crate) fn ask(
    broker: &mut Broker<'_>,
    coordinator: Coordinator,
    ids: impl Iterator<Item = StrBytes>,
) -> Result<Answer, ClusterError> {
    let (throttle_time_ms, codes) = match coordinator {
        Coordinator::Transaction => {
            let request =
                DescribeTransactionsRequest::default().with_transactional_ids(ids.map(Into::into).collect());
            let response = broker.call(&request, 0..=0)?;
            let states = response.transaction_states.into_iter();
            (
                response.throttle_time_ms,
                states.map(|state| (state.transactional_id.0, state.error_code)).cold_collect(),
            )
        }
        Coordinator::Group => {
            let group = |id: StrBytes| {
                OffsetFetchRequestGroup::default().with_group_id(id.into()).with_topics(Some(Vec::new()))
            };
            let response =
                broker.call(&OffsetFetchRequest::default().with_groups(ids.map(group).collect()), 8..=9)?;
            let groups = response.groups.into_iter();
            (
                response.throttle_time_ms,
                groups.map(|group| (group.group_id.0, group.error_code)).cold_collect(),
            )
        }
    };
    broker.throttle(throttle_time_ms);
    Ok(Answer { throttle_time_ms, codes })
}

/// For each partition of `__consumer_offsets`, returns the last leader epoch before the current one that has a record.
/// `epochs` has each partition's number and current epoch.
pub(crate) fn previous_epochs(
    broker: &mut Broker<'_>,
    epochs: &[(i32, i32)],
) -> Result<BTreeMap<i32, i32>, ClusterError> {
    let partitions = epochs.iter().map(|&(number, epoch)| {
        OffsetForLeaderPartition::default()
            .with_partition(number)
            .with_current_leader_epoch(epoch)
            .with_leader_epoch(epoch - 1)
    });
    let topic = OffsetForLeaderTopic::default()
        .with_topic(topic_name(Coordinator::Group.topic()))
        .with_partitions(partitions.collect());
    let request = OffsetForLeaderEpochRequest::default()
        .with_replica_id(CONSUMER_REPLICA_ID.into())
        .with_topics(vec![topic]);
    let response = broker.call(&request, 3..=4)?;
    broker.throttle(response.throttle_time_ms);
    let found = response.topics.iter().flat_map(|topic| &topic.partitions).filter(|one| one.error_code == 0);
    Ok(found.map(|one| (one.partition, one.leader_epoch)).cold_collect())
}

/// The Unix time in ms of the newest record in these partitions, if they have one.
pub(crate) fn last_write_ms(
    broker: &mut Broker<'_>,
    of: Coordinator,
    partitions: &[i32],
) -> Result<Option<u64>, ClusterError> {
    let partitions = partitions.iter().map(|number| (*number, UNCHECKED_EPOCH));
    let request = list_offsets_request(of.topic(), partitions, MAX_TIMESTAMP);
    let response = broker.call(&request, 7..=7)?;
    broker.throttle(response.throttle_time_ms);

    // The timestamp is -1 for an empty partition, and after an error.
    let found = response.topics.iter().flat_map(|topic| &topic.partitions);
    Ok(found.filter_map(|partition| u64::try_from(partition.timestamp).ok()).max())
}

/// Reads up to [`FETCH_BYTES`] of a partition of `__consumer_offsets`, from so many `records` before its end. Returns
/// `None` after any error, such as a missing ACL.
pub(crate) fn newest_batches(leader: &mut Broker<'_>, partition: i32, records: u64) -> Option<NewestBatches> {
    let name = Coordinator::Group.topic();
    let request = list_offsets_request(name, [(partition, UNCHECKED_EPOCH)], LATEST);
    let response = leader.call(&request, 7..=7).ok()?;
    leader.throttle(response.throttle_time_ms);
    let end = response.topics.first()?.partitions.first().filter(|found| found.error_code == 0)?.offset;

    let newest = FetchPartition::default()
        .with_partition(partition)
        .with_fetch_offset(end.saturating_sub_unsigned(records).max(0))
        .with_partition_max_bytes(FETCH_BYTES);
    let topic = FetchTopic::default().with_topic(topic_name(name)).with_partitions(vec![newest]);
    let request = FetchRequest::default().with_max_bytes(FETCH_BYTES).with_topics(vec![topic]);
    let response = leader.call(&request, FETCH_VERSION..=FETCH_VERSION).ok()?;
    leader.throttle(response.throttle_time_ms);
    let bytes = response.responses.first()?.partitions.first()?.records.clone()?;
    Some(NewestBatches { bytes, end })
}

/// The result of [`newest_batches`].
pub(crate) struct NewestBatches {
    pub(crate) bytes: Bytes,
    /// The high watermark, which `bytes` do not reach if the records are large.
    pub(crate) end: i64,
}

/// Tests whether the user may ask about ids with this prefix, and returns the error code for one such id.
pub(crate) fn test_access(
    broker: &mut Broker<'_>,
    of: Coordinator,
    prefix: &str,
) -> Result<i16, ClusterError> {
    let answer = ask(broker, of, probe_ids(prefix, 1).into_iter())?;
    Ok(answer.codes.into_values().next().unwrap_or(0))
}

impl Answer {
    /// Returns why the coordinator of `id` is unavailable, or `None` if it is serving.
    pub(crate) fn cause(&self, id: &StrBytes) -> Result<Option<Cause>, ClusterError> {
        let code =
            *self.codes.get(id).ok_or_else(|| ClusterError::Fatal("the response omits it".to_owned()))?;
        match ResponseError::try_from_code(code) {
            Some(ResponseError::CoordinatorLoadInProgress) => Ok(Some(Cause::Loading)),
            Some(ResponseError::NotCoordinator) => Ok(Some(Cause::NotCoordinator)),
            Some(ResponseError::TransactionalIdNotFound | ResponseError::GroupIdNotFound) => Ok(None),
            _ => match ClusterError::check(code) {
                Err(ClusterError::Retriable(_)) => Ok(Some(Cause::NotAvailable)),
                result => result.map(|()| None),
            },
        }
    }
}

/// Returns an id that hashes to each partition. Both coordinators use the same hash.
pub(crate) fn probe_ids(prefix: &str, partitions: usize) -> Vec<StrBytes> {
    let count = NonZero::new(partitions as u32).unwrap_or(NonZero::<u32>::MIN);
    let mut ids = BTreeMap::new();
    let mut number = 0u64;
    while ids.len() < partitions {
        // Short suffixes would miss partitions if their count is a multiple of 31, the base of Java's hash.
        // Adding a large odd constant gives suffixes that differ in all their digits.
        number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let id = format!("{prefix}{number:016x}");
        ids.entry(partition_for(id.as_bytes(), count)).or_insert(id);
    }
    ids.into_values().map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_gets_an_id() {
        for count in [1, 31, 50, 961] {
            let ids = probe_ids("p-", count as usize);
            assert!(
                ids.iter()
                    .map(|id| partition_for(id.as_bytes(), NonZero::new(count).unwrap()))
                    .eq(0..count as i32)
            );
        }
    }
}
