//! Finds a cluster's brokers and partition leaders with Metadata requests.
//!
//! A request covers the *coordinators' topics*, which are `__transaction_state` and `__consumer_offsets`, and any
//! *named* topics that the user has asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::MetadataResponse;
use kafka_protocol::messages::metadata_response::{MetadataResponsePartition, MetadataResponseTopic};
use redrive::internals::{ColdCollect, ColdSort};
use redrive::log_dir::files::Uuid;

use super::client::{Broker, Client};
use super::configs::Configs;
use super::error::ClusterError;
use super::requests::topic_name;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::console::Console;
use crate::output::text::counted;

/// Metadata with more partitions in a topic, or with more brokers, is refused. Each partition costs open files, and
/// each broker may cost a thread.
const PARTITIONS_MAX: usize = 10_000;
pub(crate) const BROKERS_MAX: usize = 2_000;
/// Kafka's default for both coordinators' topics.
const DEFAULT_REPLICATION_FACTOR: usize = 3;

/// The result of one Metadata request: the live brokers, and the leaders of the topics that were asked for.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    pub(crate) cluster_id: String,
    pub(crate) topics: Vec<Topic>,
    /// The `host:port` of each live broker, by node id.
    pub(crate) brokers: BTreeMap<i32, String>,
    /// The leader of each partition of the coordinators' topics, in the order of [`Self::partitions`].
    pub(crate) leaders: Vec<Leader>,
    /// The replicas of each of those partitions, in the order of [`Self::partitions`].
    pub(crate) replicas: Vec<Replicas>,
    /// The other topics that were asked for.
    pub(crate) named: Vec<NamedTopic>,
    /// The coordinator that [`Bootstrap::discover`] left out because its topic does not exist.
    pub(crate) absent: Option<Coordinator>,
}

/// Any topic, with its leaders.
#[derive(Clone, Debug)]
pub(crate) struct NamedTopic {
    pub(crate) name: String,
    pub(crate) id: Uuid,
    /// By partition.
    pub(crate) leaders: Vec<Leader>,
}

/// A coordinator's topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    pub(crate) coordinator: Coordinator,
    pub(crate) id: Uuid,
    pub(crate) partitions: usize,
}

/// The node ids of a partition's replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicas {
    /// The preferred leader is first.
    pub(crate) assigned: Vec<i32>,
    pub(crate) in_sync: Vec<i32>,
}

impl Replicas {
    /// Whether too few replicas are in sync for a write with `acks=all`, which every write of a coordinator is. Since
    /// 3.7, Kafka lowers `min.insync.replicas` to the replication factor.
    pub(crate) fn is_below(&self, min_isr: usize) -> bool {
        self.in_sync.len() < min_isr.min(self.assigned.len())
    }
}

impl From<&MetadataResponsePartition> for Replicas {
    fn from(partition: &MetadataResponsePartition) -> Self {
        Self {
            assigned: partition.replica_nodes.iter().map(|id| id.0).collect(),
            in_sync: partition.isr_nodes.iter().map(|id| id.0).collect(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    /// The node id, or -1 if the partition is offline.
    pub(crate) id: i32,
    pub(crate) epoch: i32,
}

impl From<&MetadataResponsePartition> for Leader {
    fn from(partition: &MetadataResponsePartition) -> Self {
        Self { id: partition.leader_id.0, epoch: partition.leader_epoch }
    }
}

/// Sends requests that any broker can answer. It tries the bootstrap servers, and the brokers that it has learned of.
pub(crate) struct Bootstrap<'a> {
    client: &'a Client,
    coordinators: Vec<Coordinator>,
    named: Vec<String>,
    /// The address that answered last is first.
    addresses: Vec<String>,
    /// A broker's settings, which explain an absent topic. They are read only once, because brokers log each denial.
    settings: Arc<OnceLock<Configs>>,
}

/// The `host:port` of each live broker, by node id.
pub(crate) fn broker_addresses(metadata: &MetadataResponse) -> BTreeMap<i32, String> {
    let addresses = metadata.brokers.iter().map(|broker| match broker.host.contains(':') {
        true => (broker.node_id.0, format!("[{}]:{}", broker.host, broker.port)),
        false => (broker.node_id.0, format!("{}:{}", broker.host, broker.port)),
    });
    addresses.cold_collect()
}

/// Sends a request of the kind that a command needs for a coordinator, and returns its error code. Any broker will do,
/// because Kafka checks the ACLs before it checks who leads.
pub(crate) type AccessTest<'a> = &'a dyn Fn(&mut Broker<'_>, Coordinator) -> Result<i16, ClusterError>;

/// A topology, and a warning if a coordinator was left out of it.
pub(crate) type Discovered = (Topology, Option<String>);

fn fetch_metadata(
    broker: &mut Broker<'_>,
    coordinators: &[Coordinator],
    named: &[String],
) -> Result<MetadataResponse, ClusterError> {
    let internal = coordinators.iter().map(|coordinator| coordinator.topic());
    let response = broker.metadata(Some(internal.chain(named.iter().map(String::as_str))))?;
    broker.throttle(response.throttle_time_ms);
    Ok(response)
}

/// The error code of a coordinator's topic. A topic that the response omits counts as unknown.
fn topic_error_code(response: &MetadataResponse, coordinator: Coordinator) -> i16 {
    let topic = response.topics.iter().find(|topic| topic.name == Some(topic_name(coordinator.topic())));
    topic.map_or(ResponseError::UnknownTopicOrPartition.code(), |topic| topic.error_code)
}

fn is_denial(code: i16) -> bool {
    use ResponseError::{
        GroupAuthorizationFailed, TopicAuthorizationFailed, TransactionalIdAuthorizationFailed,
    };
    matches!(
        ResponseError::try_from_code(code),
        Some(TopicAuthorizationFailed | GroupAuthorizationFailed | TransactionalIdAuthorizationFailed)
    )
}

fn denial_error(coordinator: Coordinator, code: i16) -> ClusterError {
    let reason = ClusterError::check(code).err().map(|error| error.to_string());
    ClusterError::Fatal(format!("{}: {}", coordinator.topic(), reason.unwrap_or_default()))
}

/// Extends an error about absent or denied internal topics with the commands that work without those topics.
fn with_hidden_topic_advice(error: ClusterError) -> ClusterError {
    error.map(|text| {
        format!(
            "{text}. If the cluster hides its internal topics, `redrive probe` still works with --group or \
             --transactional-id, and so do kafka-consumer-groups.sh and kafka-transactions.sh"
        )
    })
}

/// The broker setting with the replication factor of a coordinator's topic.
fn replication_setting(coordinator: Coordinator) -> &'static str {
    coordinator.choose("transaction.state.log.replication.factor", "offsets.topic.replication.factor")
}

/// Reads the settings of the broker that has sent `response`, if that lacks the topic of one of the `coordinators`.
fn settings_if_absent<'s>(
    broker: &mut Broker<'_>,
    response: &MetadataResponse,
    coordinators: &[Coordinator],
    cache: &'s OnceLock<Configs>,
) -> Option<&'s Configs> {
    let is_absent =
        |of: &Coordinator| topic_error_code(response, *of) == ResponseError::UnknownTopicOrPartition.code();
    if !coordinators.iter().any(is_absent) {
        return None;
    }
    // A broker describes only itself, and a bootstrap address need not be the one that it advertises.
    let brokers = broker_addresses(response);
    let (id, _) = brokers.iter().find(|(_, address)| brokers.len() == 1 || *address == broker.address())?;
    Some(cache.get_or_init(|| broker.broker_configs(*id).unwrap_or_default()))
}

/// A clause about the replication factor of an absent topic, unless the cluster has enough brokers for it.
fn replication_doubt(
    coordinator: Coordinator,
    live_brokers: usize,
    settings: Option<&Configs>,
) -> Option<String> {
    let setting = replication_setting(coordinator);
    let factor = settings.and_then(|settings| settings.get(setting)?.parse::<usize>().ok());
    if factor.unwrap_or(DEFAULT_REPLICATION_FACTOR) <= live_brokers {
        return None;
    }
    let subject = match factor {
        Some(factor) => format!("but {setting} ({factor})"),
        None => format!("unless {setting} ({DEFAULT_REPLICATION_FACTOR} by default)"),
    };
    Some(format!(", {subject} exceeds the number of brokers ({live_brokers} running)"))
}

fn absent_topic_error(
    coordinator: Coordinator,
    live_brokers: usize,
    settings: Option<&Configs>,
) -> ClusterError {
    ClusterError::Absent(format!(
        "the cluster has no {}, or hides it as some managed services do; Kafka creates it for the first {}{}",
        coordinator.topic(),
        coordinator.choose("transactional producer", "consumer group"),
        replication_doubt(coordinator, live_brokers, settings).unwrap_or_default()
    ))
}

/// The error for a cluster that has neither topic, although it could create them.
fn new_cluster_error() -> ClusterError {
    ClusterError::Absent(
        "the cluster has no __transaction_state and no __consumer_offsets: no client has needed them yet, or they are \
         hidden. `redrive probe` with --group ID or --transactional-id ID works in both cases, and creates the topic"
            .to_owned(),
    )
}

/// The reason why a coordinator cannot be used.
struct CoordinatorObstacle {
    coordinator: Coordinator,
    /// It is `Absent` if the topic does not exist, and `Fatal` if access is denied.
    error: ClusterError,
}

/// The error for a cluster on which neither coordinator can be used.
fn no_coordinator_error(obstacles: &[CoordinatorObstacle]) -> ClusterError {
    let reasons = obstacles.iter().map(|obstacle| obstacle.error.to_string()).collect::<Vec<_>>().join(". ");
    let is_denied = obstacles.iter().any(|obstacle| matches!(obstacle.error, ClusterError::Fatal(_)));
    let error = if is_denied { ClusterError::Fatal(reasons) } else { ClusterError::Absent(reasons) };
    with_hidden_topic_advice(error)
}

impl Topology {
    pub(crate) fn fetch(broker: &mut Broker<'_>, coordinators: &[Coordinator]) -> Result<Self, ClusterError> {
        let response = fetch_metadata(broker, coordinators, &[])?;
        let settings = None;
        Self::parse(response, coordinators, &[], settings).map_err(|error| error.at(broker.address()))
    }

    /// Like [`Self::fetch`] for both coordinators, but leaves out one whose topic is absent or denied, and says why.
    fn discover(
        broker: &mut Broker<'_>,
        test: AccessTest<'_>,
        settings: &OnceLock<Configs>,
    ) -> Result<Discovered, ClusterError> {
        let response = fetch_metadata(broker, &Coordinator::ALL, &[])?;
        let settings = settings_if_absent(broker, &response, &Coordinator::ALL, settings);
        let live_brokers = response.brokers.len();
        let mut usable = Vec::new();
        let mut obstacles = Vec::new();
        for coordinator in Coordinator::ALL {
            let code = topic_error_code(&response, coordinator);
            if code == ResponseError::UnknownTopicOrPartition.code() {
                let error = absent_topic_error(coordinator, live_brokers, settings);
                obstacles.push(CoordinatorObstacle { coordinator, error });
            } else if is_denial(code) {
                obstacles.push(CoordinatorObstacle { coordinator, error: denial_error(coordinator, code) });
            } else {
                usable.push(coordinator);
            }
        }

        // Test the ACLs only if both topics are usable. If only one is, there is no other coordinator to fall back on,
        // and the command reports a denial itself.
        if obstacles.is_empty() {
            for coordinator in Coordinator::ALL {
                let code = test(broker, coordinator)?;
                if is_denial(code) {
                    usable.retain(|other| *other != coordinator);
                    obstacles
                        .push(CoordinatorObstacle { coordinator, error: denial_error(coordinator, code) });
                }
            }
        }

        if usable.is_empty() {
            let are_absent =
                obstacles.iter().all(|obstacle| matches!(obstacle.error, ClusterError::Absent(_)));
            let is_new = are_absent
                && Coordinator::ALL.iter().all(|of| replication_doubt(*of, live_brokers, settings).is_none());
            let error = if is_new { new_cluster_error() } else { no_coordinator_error(&obstacles) };
            return Err(error.at(broker.address()));
        }

        // One of the two coordinators is usable, so there is at most one obstacle.
        let mut absent = None;
        let mut omission = None;
        if let Some(CoordinatorObstacle { coordinator, error }) = obstacles.pop() {
            if matches!(error, ClusterError::Absent(_)) {
                absent = Some(coordinator);
            }
            omission = Some(format!("left out the {} coordinator: {error}", coordinator.name()));
        }

        let topology =
            Self::parse(response, &usable, &[], settings).map_err(|error| error.at(broker.address()))?;
        Ok((Self { absent, ..topology }, omission))
    }

    /// If a coordinator's topic is absent, says why Kafka cannot create it, as far as the brokers' configuration shows
    /// that. Only transient errors are returned. A fatal one, such as a missing ACL, gives `None`.
    pub(crate) fn creation_obstacle(&self, client: &Client) -> Result<Option<String>, ClusterError> {
        let Some(coordinator) = self.absent else { return Ok(None) };
        let mut result = Ok(None);
        for (id, address) in &self.brokers {
            match client.broker(address).broker_configs(*id) {
                Ok(configs) => return Ok(self.lack_of_brokers(coordinator, &configs)),
                Err(ClusterError::Fatal(_)) => return Ok(None),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Returns an explanation if the replication factor of the coordinator's topic exceeds the number of brokers.
    fn lack_of_brokers(&self, coordinator: Coordinator, configs: &Configs) -> Option<String> {
        let setting = replication_setting(coordinator);
        let factor: usize = configs.get(setting)?.parse().ok()?;
        // Count the brokers that are down too, because the controller also places replicas on them.
        let assigned = self.replicas.iter().flat_map(|replicas| &replicas.assigned);
        let brokers = self.brokers.keys().chain(assigned).cold_collect::<BTreeSet<i32>>().len();
        (factor > brokers).then(|| {
            format!(
                "Kafka cannot create {}, because {setting} is {factor} and the cluster has {}; lower that setting, or add brokers",
                coordinator.topic(),
                counted(brokers as u64, "broker")
            )
        })
    }

    /// The partitions of each topic in turn.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (Coordinator, usize)> {
        self.topics
            .iter()
            .flat_map(|topic| (0..topic.partitions).map(|partition| (topic.coordinator, partition)))
    }

    /// The coordinators' topics, then the named ones.
    pub(crate) fn all_topics(&self) -> Vec<NamedTopic> {
        let mut leaders = self.leaders.iter().copied();
        let internal = self.topics.iter().map(|topic| NamedTopic {
            name: topic.coordinator.topic().to_owned(),
            id: topic.id,
            leaders: leaders.by_ref().take(topic.partitions).collect(),
        });
        internal.chain(self.named.iter().cloned()).collect()
    }

    fn parse(
        mut response: MetadataResponse,
        coordinators: &[Coordinator],
        named: &[String],
        settings: Option<&Configs>,
    ) -> Result<Self, ClusterError> {
        if response.brokers.len() > BROKERS_MAX {
            return Err(invalid_metadata());
        }

        let named = named.iter().map(|name| take_named(&mut response, name)).collect::<Result<_, _>>()?;

        // If one coordinator's topic fails and the other one's is visible, the error suggests using the other alone.
        let visible: Vec<_> = coordinators
            .iter()
            .copied()
            .filter(|&coordinator| topic_error_code(&response, coordinator) == 0)
            .collect();
        let mut topics = Vec::new();
        let mut partitions = Vec::new();
        for &coordinator in coordinators {
            let (id, found) =
                take_topic(&mut response, coordinator, settings).map_err(|error| match visible[..] {
                    [other] if other != coordinator => error.map(|text| {
                        format!("{text}; for the other log alone, pass --coordinator {}", other.name())
                    }),
                    _ => error,
                })?;
            topics.push(Topic { coordinator, id, partitions: found.len() });
            partitions.extend(found);
        }

        Ok(Self {
            brokers: broker_addresses(&response),
            cluster_id: response.cluster_id.unwrap_or_default().to_string(),
            topics,
            leaders: partitions.iter().map(Leader::from).collect(),
            replicas: partitions.iter().map(Replicas::from).collect(),
            absent: None,
            named,
        })
    }
}

/// Returns a topic unless the cluster reports it as unknown.
fn find_topic<'r>(response: &'r mut MetadataResponse, name: &str) -> Option<&'r mut MetadataResponseTopic> {
    let topic = response.topics.iter_mut().find(|topic| topic.name == Some(topic_name(name)));
    topic.filter(|topic| topic.error_code != ResponseError::UnknownTopicOrPartition.code())
}

fn take_named(response: &mut MetadataResponse, name: &str) -> Result<NamedTopic, ClusterError> {
    let topic = find_topic(response, name).ok_or_else(|| {
        ClusterError::Absent(format!(
            "the cluster has no topic {name}; check the name or, if it was deleted, choose another --out"
        ))
    })?;
    let (id, partitions) = take_partitions(topic, name)?;
    Ok(NamedTopic { name: name.to_owned(), id, leaders: partitions.iter().map(Leader::from).collect() })
}

/// Returns the id and the sorted partitions of a coordinator's topic.
fn take_topic(
    response: &mut MetadataResponse,
    coordinator: Coordinator,
    settings: Option<&Configs>,
) -> Result<(Uuid, Vec<MetadataResponsePartition>), ClusterError> {
    let name = coordinator.topic();
    let live_brokers = response.brokers.len();
    let topic = find_topic(response, name)
        .ok_or_else(|| with_hidden_topic_advice(absent_topic_error(coordinator, live_brokers, settings)))?;
    if is_denial(topic.error_code) {
        return Err(with_hidden_topic_advice(denial_error(coordinator, topic.error_code)));
    }
    take_partitions(topic, name)
}

fn take_partitions(
    topic: &mut MetadataResponseTopic,
    name: &str,
) -> Result<(Uuid, Vec<MetadataResponsePartition>), ClusterError> {
    ClusterError::check(topic.error_code).map_err(|error| error.map(|text| format!("{name}: {text}")))?;
    let mut partitions = std::mem::take(&mut topic.partitions);
    partitions.cold_sort_by_key(|partition| partition.partition_index);
    let is_numbered = partitions.iter().zip(0..).all(|(partition, index)| partition.partition_index == index);
    if !is_numbered || !(1..=PARTITIONS_MAX).contains(&partitions.len()) {
        return Err(invalid_metadata());
    }
    Ok((Uuid(topic.topic_id.into_bytes()), partitions))
}

fn invalid_metadata() -> ClusterError {
    ClusterError::Fatal(format!(
        "invalid metadata: expected 1 to {PARTITIONS_MAX} partitions numbered from 0, and at most {BROKERS_MAX} brokers"
    ))
}

impl<'a> Bootstrap<'a> {
    /// Does not connect yet. Each topology has the topics of `coordinators`.
    pub(crate) fn new(client: &'a Client, coordinators: &[Coordinator]) -> Self {
        Self {
            client,
            coordinators: coordinators.to_vec(),
            named: Vec::new(),
            addresses: client.bootstrap.clone(),
            settings: Arc::default(),
        }
    }

    /// Fetches the first topology, with retries. Each topology also has the `named` topics.
    pub(crate) fn connect(
        client: &'a Client,
        coordinators: &[Coordinator],
        named: &[String],
        console: &mut Console,
    ) -> Result<(Self, Topology), Failure> {
        let mut bootstrap = Self { named: named.to_vec(), ..Self::new(client, coordinators) };
        let topology = client.retry_and_warn(console, || bootstrap.topology())?;
        Ok((bootstrap, topology))
    }

    pub(crate) fn topology(&mut self) -> Result<Topology, ClusterError> {
        let coordinators = self.coordinators.clone();
        let named = self.named.clone();
        let settings = Arc::clone(&self.settings);
        let fetch = |broker: &mut Broker<'_>| {
            let response = fetch_metadata(broker, &coordinators, &named)?;
            let settings = settings_if_absent(broker, &response, &coordinators, &settings);
            Topology::parse(response, &coordinators, &named, settings)
                .map_err(|error| error.at(broker.address()))
        };
        self.ask_any(fetch).inspect(|topology| self.add_brokers(topology))
    }

    /// Finds the coordinators that the cluster has and that the user may access. Later topologies have the same ones.
    pub(crate) fn discover(&mut self, test: AccessTest<'_>) -> Result<Discovered, ClusterError> {
        let settings = Arc::clone(&self.settings);
        let (topology, omission) = self.ask_any(|broker| Topology::discover(broker, test, &settings))?;
        self.coordinators = topology.topics.iter().map(|topic| topic.coordinator).collect();
        self.add_brokers(&topology);
        Ok((topology, omission))
    }

    /// Asks each known broker at most once, until one answers.
    pub(crate) fn ask_any<T>(
        &mut self,
        request: impl Fn(&mut Broker<'_>) -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let mut errors = Vec::new();
        let mut absent = None;
        for _ in 0..self.addresses.len() {
            match request(&mut self.client.broker(&self.addresses[0])) {
                Err(ClusterError::Retriable(error)) => errors.push(error),
                // This broker's metadata may lag, so ask the other brokers before reporting the topic as absent.
                Err(error @ ClusterError::Absent(_)) => absent = Some(error),
                result => return result,
            }
            // Move the address that failed to the end.
            self.addresses.rotate_left(1);
        }

        // The cluster may have many brokers, so report only the first three errors.
        errors.truncate(3);
        Err(absent.unwrap_or_else(|| ClusterError::Retriable(errors.join(". "))))
    }

    fn add_brokers(&mut self, topology: &Topology) {
        for address in topology.brokers.values() {
            if self.addresses.len() < BROKERS_MAX && !self.addresses.contains(address) {
                self.addresses.push(address.clone());
            }
        }
    }
}
