//! The brokers of a cluster and the leaders of `__transaction_state`.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, TopicName};
use redrive::log_dir::files::Uuid;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC as TOPIC;

use super::client::{Broker, Client};
use super::error::ClusterError;
use crate::failure::Failure;

/// Each partition costs open files, and each broker may cost a thread.
const PARTITIONS_MAX: usize = 10_000;
const BROKERS_MAX: usize = 2_000;

#[derive(Clone, Debug)]
pub(crate) struct Topology {
    pub(crate) cluster_id: String,
    pub(crate) topic_id: Uuid,
    /// The `host:port` of each live broker, by node id.
    pub(crate) brokers: BTreeMap<i32, String>,
    /// By partition. Never empty.
    pub(crate) leaders: Vec<Leader>,
    /// By partition.
    pub(crate) replicas: Vec<Replicas>,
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
    /// The one that answered last is first.
    brokers: Vec<Broker<'a>>,
}

pub(crate) fn topic_name() -> TopicName {
    TopicName(TOPIC.into())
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
    pub(crate) fn fetch(broker: &mut Broker<'_>) -> Result<Self, ClusterError> {
        let topic = MetadataRequestTopic::default().with_name(Some(topic_name()));
        let request =
            MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false);
        let response = broker.call(&request, 9..=12)?;
        broker.throttle(response.throttle_time_ms);
        Self::parse(response).map_err(|error| error.map(|text| format!("{}: {text}", broker.address())))
    }

    fn parse(mut response: MetadataResponse) -> Result<Self, ClusterError> {
        let exists = |code| code != ResponseError::UnknownTopicOrPartition.code();
        let mut topic = response.topics.pop().filter(|topic| exists(topic.error_code)).ok_or_else(|| {
            ClusterError::Retriable(format!(
                "the cluster has no {TOPIC}; Kafka creates it for the first transactional producer"
            ))
        })?;
        ClusterError::check(topic.error_code)?;
        topic.partitions.sort_by_key(|partition| partition.partition_index);
        let is_numbered =
            topic.partitions.iter().zip(0..).all(|(partition, index)| partition.partition_index == index);
        if !is_numbered
            || !(1..=PARTITIONS_MAX).contains(&topic.partitions.len())
            || response.brokers.len() > BROKERS_MAX
        {
            return Err(ClusterError::Fatal(format!(
                "invalid metadata: expected 1 to {PARTITIONS_MAX} partitions numbered from 0, and at most {BROKERS_MAX} brokers"
            )));
        }
        Ok(Self {
            brokers: broker_addresses(&response),
            cluster_id: response.cluster_id.unwrap_or_default().to_string(),
            topic_id: Uuid(topic.topic_id.into_bytes()),
            leaders: topic
                .partitions
                .iter()
                .map(|p| Leader { id: p.leader_id.0, epoch: p.leader_epoch })
                .collect(),
            replicas: topic
                .partitions
                .iter()
                .map(|p| Replicas {
                    assigned: p.replica_nodes.iter().map(|id| id.0).collect(),
                    in_sync: p.isr_nodes.iter().map(|id| id.0).collect(),
                })
                .collect(),
        })
    }
}

impl<'a> Bootstrap<'a> {
    /// Does not connect yet.
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client, brokers: client.bootstrap.iter().map(|address| client.broker(address)).collect() }
    }

    /// Tries each bootstrap server once.
    pub(crate) fn connect(client: &'a Client) -> Result<(Self, Topology), Failure> {
        let mut bootstrap = Self::new(client);
        match bootstrap.topology() {
            Err(_) if client.cancel.is_cancelled() => Err(Failure::Interrupted),
            topology => Ok((bootstrap, topology?)),
        }
    }

    pub(crate) fn topology(&mut self) -> Result<Topology, ClusterError> {
        self.ask_any(Topology::fetch).inspect(|topology| self.add_brokers(topology))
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
