//! The brokers of a cluster and the leaders of the coordinators' topics.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};
use redrive::log_dir::files::Uuid;

use super::client::{Broker, Client};
use super::error::ClusterError;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;

/// Each partition costs open files, and each broker may cost a thread.
const PARTITIONS_MAX: usize = 10_000;
const BROKERS_MAX: usize = 2_000;

#[derive(Clone, Debug)]
pub(crate) struct Topology {
    pub(crate) cluster_id: String,
    pub(crate) topics: Vec<Topic>,
    /// The `host:port` of each live broker, by node id.
    pub(crate) brokers: BTreeMap<i32, String>,
    /// In the order of [`Self::partitions`]. Never empty.
    pub(crate) leaders: Vec<Leader>,
    /// In the same order.
    pub(crate) replicas: Vec<Replicas>,
}

/// A coordinator's topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    pub(crate) coordinator: Coordinator,
    pub(crate) id: Uuid,
    pub(crate) partitions: usize,
}

/// The node ids of a partition's replicas.
#[derive(Clone, Debug)]
pub(crate) struct Replicas {
    /// The preferred leader is first.
    pub(crate) assigned: Vec<i32>,
    pub(crate) in_sync: Vec<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    /// The node id, or -1 if the partition is offline.
    pub(crate) id: i32,
    pub(crate) epoch: i32,
}

/// A connection to any broker of the cluster.
pub(crate) struct Bootstrap<'a> {
    client: &'a Client,
    coordinators: Vec<Coordinator>,
    /// The one that answered last is first.
    brokers: Vec<Broker<'a>>,
}

pub(crate) fn topic_name(coordinator: Coordinator) -> TopicName {
    TopicName(coordinator.topic().into())
}

/// The `host:port` of each live broker, by node id.
pub(crate) fn broker_addresses(metadata: &MetadataResponse) -> BTreeMap<i32, String> {
    let addresses = metadata.brokers.iter().map(|broker| match broker.host.contains(':') {
        true => (broker.node_id.0, format!("[{}]:{}", broker.host, broker.port)),
        false => (broker.node_id.0, format!("{}:{}", broker.host, broker.port)),
    });
    addresses.collect()
}

impl Topology {
    pub(crate) fn fetch(broker: &mut Broker<'_>, coordinators: &[Coordinator]) -> Result<Self, ClusterError> {
        let topics =
            coordinators.iter().map(|&of| MetadataRequestTopic::default().with_name(Some(topic_name(of))));
        let request = MetadataRequest::default()
            .with_topics(Some(topics.collect()))
            .with_allow_auto_topic_creation(false);
        let response = broker.call(&request, 9..=12)?;
        broker.throttle(response.throttle_time_ms);
        Self::parse(response, coordinators)
            .map_err(|error| error.map(|text| format!("{}: {text}", broker.address())))
    }

    /// The partitions of each topic in turn.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (Coordinator, usize)> {
        self.topics
            .iter()
            .flat_map(|topic| (0..topic.partitions).map(|partition| (topic.coordinator, partition)))
    }

    fn parse(mut response: MetadataResponse, coordinators: &[Coordinator]) -> Result<Self, ClusterError> {
        let (mut topics, mut partitions) = (Vec::new(), Vec::new());
        for &coordinator in coordinators {
            let (id, found) = take_topic(&mut response, coordinator)?;
            topics.push(Topic { coordinator, id, partitions: found.len() });
            partitions.extend(found);
        }
        Ok(Self {
            brokers: broker_addresses(&response),
            cluster_id: response.cluster_id.unwrap_or_default().to_string(),
            topics,
            leaders: partitions.iter().map(|p| Leader { id: p.leader_id.0, epoch: p.leader_epoch }).collect(),
            replicas: partitions
                .iter()
                .map(|p| Replicas {
                    assigned: p.replica_nodes.iter().map(|id| id.0).collect(),
                    in_sync: p.isr_nodes.iter().map(|id| id.0).collect(),
                })
                .collect(),
        })
    }
}

/// Returns the id and the sorted partitions of a coordinator's topic.
fn take_topic(
    response: &mut MetadataResponse,
    coordinator: Coordinator,
) -> Result<(Uuid, Vec<MetadataResponsePartition>), ClusterError> {
    let (name, exists) = (coordinator.topic(), |code| code != ResponseError::UnknownTopicOrPartition.code());
    let topic = response.topics.iter_mut().find(|topic| topic.name == Some(topic_name(coordinator)));
    let topic = topic.filter(|topic| exists(topic.error_code)).ok_or_else(|| {
        let client = coordinator.choose("transactional producer", "consumer group");
        ClusterError::Retriable(format!("the cluster has no {name}; Kafka creates it for the first {client}"))
    })?;
    ClusterError::check(topic.error_code).map_err(|error| error.map(|text| format!("{name}: {text}")))?;
    let mut partitions = std::mem::take(&mut topic.partitions);
    partitions.sort_by_key(|partition| partition.partition_index);
    let is_numbered = partitions.iter().zip(0..).all(|(partition, index)| partition.partition_index == index);
    if !is_numbered
        || !(1..=PARTITIONS_MAX).contains(&partitions.len())
        || response.brokers.len() > BROKERS_MAX
    {
        return Err(ClusterError::Fatal(format!(
            "invalid metadata: expected 1 to {PARTITIONS_MAX} partitions numbered from 0, and at most {BROKERS_MAX} brokers"
        )));
    }
    Ok((Uuid(topic.topic_id.into_bytes()), partitions))
}

impl<'a> Bootstrap<'a> {
    /// Does not connect yet. Each topology has the topics of `coordinators`.
    pub(crate) fn new(client: &'a Client, coordinators: &[Coordinator]) -> Self {
        let brokers = client.bootstrap.iter().map(|address| client.broker(address)).collect();
        Self { client, coordinators: coordinators.to_vec(), brokers }
    }

    /// Tries each bootstrap server once.
    pub(crate) fn connect(
        client: &'a Client,
        coordinators: &[Coordinator],
    ) -> Result<(Self, Topology), Failure> {
        let mut bootstrap = Self::new(client, coordinators);
        match bootstrap.topology() {
            Err(_) if client.cancel.is_cancelled() => Err(Failure::Interrupted),
            topology => Ok((bootstrap, topology?)),
        }
    }

    pub(crate) fn topology(&mut self) -> Result<Topology, ClusterError> {
        let coordinators = self.coordinators.clone();
        self.ask_any(|broker| Topology::fetch(broker, &coordinators))
            .inspect(|topology| self.add_brokers(topology))
    }

    /// Asks the known brokers in turn until one answers.
    pub(crate) fn ask_any<T>(
        &mut self,
        request: impl Fn(&mut Broker<'_>) -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let mut errors = Vec::new();
        while errors.len() < self.brokers.len() {
            match request(&mut self.brokers[0]) {
                Err(ClusterError::Retriable(error)) => errors.push(error),
                result => return result,
            }
            self.brokers.rotate_left(1);
        }
        errors.truncate(3);
        Err(ClusterError::Retriable(errors.join(". ")))
    }

    /// The broker that answered last.
    pub(super) fn current(&mut self) -> &mut Broker<'a> {
        &mut self.brokers[0]
    }

    fn add_brokers(&mut self, topology: &Topology) {
        for address in topology.brokers.values() {
            if self.brokers.len() < BROKERS_MAX && self.brokers.iter().all(|known| known.address() != address)
            {
                self.brokers.push(self.client.broker(address));
            }
        }
    }
}
