//! Finds the coordinators of named groups and transactional ids, as a client does. This needs no access to the
//! coordinators' topics, which some clusters hide.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest};
use kafka_protocol::protocol::StrBytes;
use redrive::log_dir::files::Uuid;

use crate::cluster::{
    BROKERS_MAX, Broker, ClusterError, Leader, Replicas, Topic, Topology, broker_addresses,
};
use crate::input::coordinator::Coordinator;

/// The named ids, sorted by coordinator. Each takes the place of a partition.
pub(super) struct Names(BTreeSet<(Coordinator, StrBytes)>);

impl Names {
    /// `None` if there are none.
    pub(super) fn new(transactional_ids: &[String], groups: &[String]) -> Option<Self> {
        let ids = transactional_ids.iter().map(|id| (Coordinator::Transaction, id.clone().into()));
        let groups = groups.iter().map(|id| (Coordinator::Group, id.clone().into()));
        Some(Self(ids.chain(groups).collect())).filter(|names| !names.0.is_empty())
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &StrBytes> {
        self.0.iter().map(|(_, id)| id)
    }

    /// Asks one broker. The topology has no replicas, and each epoch is 0.
    pub(super) fn locate(&self, broker: &mut Broker<'_>) -> Result<Topology, ClusterError> {
        let request =
            MetadataRequest::default().with_topics(Some(Vec::new())).with_allow_auto_topic_creation(false);
        let metadata = broker.call(&request, 9..=12)?;
        broker.throttle(metadata.throttle_time_ms);
        if metadata.brokers.len() > BROKERS_MAX {
            return Err(ClusterError::Fatal(format!(
                "invalid metadata: expected at most {BROKERS_MAX} brokers"
            )));
        }
        let mut topics = Vec::new();
        let mut leaders = Vec::new();
        for coordinator in Coordinator::ALL {
            let ids: Vec<_> =
                self.0.iter().filter(|(of, _)| *of == coordinator).map(|(_, id)| id.clone()).collect();
            if !ids.is_empty() {
                topics.push(Topic { coordinator, id: Uuid([0; 16]), partitions: ids.len() });
                leaders.extend(find_coordinators(broker, coordinator, &ids)?);
            }
        }
        Ok(Topology {
            named: Vec::new(),
            brokers: broker_addresses(&metadata),
            cluster_id: metadata.cluster_id.unwrap_or_default().to_string(),
            topics,
            replicas: vec![Replicas { assigned: Vec::new(), in_sync: Vec::new() }; leaders.len()],
            leaders,
        })
    }
}

fn find_coordinators(
    broker: &mut Broker<'_>,
    of: Coordinator,
    ids: &[StrBytes],
) -> Result<Vec<Leader>, ClusterError> {
    let request =
        FindCoordinatorRequest::default().with_key_type(of.choose(1, 0)).with_coordinator_keys(ids.to_vec());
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
        match ResponseError::try_from_code(found.error_code) {
            None => Ok(Leader { id: found.node_id.0, epoch: 0 }),
            Some(error) if error.is_retriable() => Ok(Leader { id: -1, epoch: 0 }),
            Some(
                ResponseError::GroupAuthorizationFailed | ResponseError::TransactionalIdAuthorizationFailed,
            ) => Err(fatal("add a DESCRIBE ACL on it")),
            Some(error) => Err(fatal(&format!("error {} ({error})", found.error_code))),
        }
    };
    ids.iter().map(leader).collect()
}
