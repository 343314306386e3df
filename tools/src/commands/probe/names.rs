//! Finds the coordinators of named groups and transactional ids, as a client does. This needs no access to the
//! coordinators' topics, which some clusters hide.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{FindCoordinatorRequest, MetadataResponse};
use kafka_protocol::protocol::StrBytes;
use redrive::log_dir::files::Uuid;
use redrive::transaction_log::partition_for;

use crate::cluster::{
    BROKERS_MAX, Broker, ClusterError, Leader, Replicas, Topic, Topology, broker_addresses, topic_name,
};
use crate::input::coordinator::Coordinator;

/// The key types of FindCoordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
/// The result for an id whose coordinator is not available now.
const NO_LEADER: Leader = Leader { id: -1, epoch: 0 };

/// The ids that the user has named, sorted by coordinator. The rest of the probe treats each id as one partition.
pub(super) struct Names {
    ids: BTreeSet<(Coordinator, StrBytes)>,
    /// Whether each coordinator's topic was denied. It is then no longer asked for, because brokers log each denial.
    is_denied: [AtomicBool; Coordinator::ALL.len()],
}

impl Names {
    /// Returns `None` if no id is named.
    pub(super) fn new(transactional_ids: &[String], groups: &[String]) -> Option<Self> {
        let ids = transactional_ids.iter().map(|id| (Coordinator::Transaction, id.clone().into()));
        let groups = groups.iter().map(|id| (Coordinator::Group, id.clone().into()));
        let ids: BTreeSet<_> = ids.chain(groups).collect();
        (!ids.is_empty()).then(|| Self { ids, is_denied: Default::default() })
    }

    pub(super) fn ids(&self, coordinator: Coordinator) -> Vec<StrBytes> {
        self.ids.iter().filter(|(of, _)| *of == coordinator).map(|(_, id)| id.clone()).collect()
    }

    /// Asks one broker where the named ids of these coordinators are, and returns a topology with one partition for
    /// each id. FindCoordinator gives no leader epochs, so each is 0. If a topic is hidden, no replicas are listed.
    pub(super) fn locate(
        &self,
        broker: &mut Broker<'_>,
        coordinators: &[Coordinator],
    ) -> Result<Topology, ClusterError> {
        let wanted = coordinators
            .iter()
            .filter(|&&of| !self.is_denied[of as usize].load(Relaxed) && !self.ids(of).is_empty());
        let metadata = broker.metadata(Some(wanted.map(|of| of.topic())))?;
        broker.throttle(metadata.throttle_time_ms);
        if metadata.brokers.len() > BROKERS_MAX {
            return Err(ClusterError::Fatal(format!(
                "invalid metadata: expected at most {BROKERS_MAX} brokers"
            )));
        }

        let mut topics = Vec::new();
        let mut leaders = Vec::new();
        let mut replicas = Vec::new();
        for &coordinator in coordinators {
            let ids = self.ids(coordinator);
            if !ids.is_empty() {
                topics.push(Topic { coordinator, id: Uuid([0; 16]), partitions: ids.len() });
                leaders.extend(find_coordinators(broker, coordinator, &ids)?);
                replicas.extend(
                    ids.iter().map(|id| self.replicas(&metadata, coordinator, id).unwrap_or_default()),
                );
            }
        }
        Ok(Topology {
            named: Vec::new(),
            brokers: broker_addresses(&metadata),
            cluster_id: metadata.cluster_id.unwrap_or_default().to_string(),
            topics,
            replicas,
            leaders,
            absent: None,
        })
    }

    /// The replicas of an id's partition, if the metadata shows them. It also records a denial in `is_denied`.
    fn replicas(&self, metadata: &MetadataResponse, of: Coordinator, id: &StrBytes) -> Option<Replicas> {
        let topic = metadata.topics.iter().find(|topic| topic.name == Some(topic_name(of.topic())))?;
        if topic.error_code == ResponseError::TopicAuthorizationFailed.code() {
            self.is_denied[of as usize].store(true, Relaxed);
        }
        if topic.error_code != 0 {
            return None;
        }
        let count = NonZero::new(topic.partitions.len() as u32)?;
        let index = partition_for(id.as_bytes(), count);
        topic.partitions.iter().find(|partition| partition.partition_index == index).map(Replicas::from)
    }
}

fn find_coordinators(
    broker: &mut Broker<'_>,
    of: Coordinator,
    ids: &[StrBytes],
) -> Result<Vec<Leader>, ClusterError> {
    let request = FindCoordinatorRequest::default()
        .with_key_type(of.choose(TRANSACTION_KEY, GROUP_KEY))
        .with_coordinator_keys(ids.to_vec());
    let response = broker.call(&request, 4..=6)?;
    broker.throttle(response.throttle_time_ms);

    let leader = |id: &StrBytes| {
        let fatal = |reason: &str| {
            let name = format!("{} {}", of.id_noun(), id.as_str());
            ClusterError::Fatal(format!(
                "{}: cannot find the coordinator of {name}: {reason}",
                broker.address()
            ))
        };
        let found = response.coordinators.iter().find(|found| found.key == *id);
        let found = found.ok_or_else(|| fatal("the response omits it"))?;
        let is_retriable = matches!(ClusterError::check(found.error_code), Err(ClusterError::Retriable(_)));
        match ResponseError::try_from_code(found.error_code) {
            None => Ok(Leader { id: found.node_id.0, epoch: 0 }),
            Some(_) if is_retriable => Ok(NO_LEADER),
            Some(
                ResponseError::GroupAuthorizationFailed | ResponseError::TransactionalIdAuthorizationFailed,
            ) => Err(fatal("add a DESCRIBE ACL on it")),
            Some(error) => Err(fatal(&format!("error {} ({error})", found.error_code))),
        }
    };
    ids.iter().map(leader).collect()
}
