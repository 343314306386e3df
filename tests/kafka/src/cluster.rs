//! Several brokers on loopback.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{BrokerHeartbeatRequest, FindCoordinatorRequest, MetadataRequest};
use kafka_protocol::protocol::Request;
use redrive_wire::Connection;

use crate::broker::{Broker, WAIT_LIMIT};
use crate::kafka::Kafka;
use crate::process::{free_port, wait_for};

const TRANSACTION_LOG: &str = "__transaction_state";
const OFFSETS_LOG: &str = "__consumer_offsets";

// The key types of FindCoordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

/// The nodes that form the controller quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controllers {
    /// Broker 1 alone. There are no elections while it is down.
    First,
    /// Every broker.
    Each,
    /// One more process, with the node id after the last broker's.
    Dedicated,
}

/// Brokers with node ids from 1. Each has a replica of every partition, and `min.insync.replicas` is a majority.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Broker>,
    brokers: usize,
    /// The coordinator's log that was created last.
    topic: Mutex<&'static str>,
}

impl Cluster {
    /// Starts the nodes in `dir/broker-N` and waits until all serve.
    ///
    /// `settings` returns extra `property=value` lines for a node id. `listeners+=NAME://host:port` adds and
    /// advertises a listener.
    pub fn start(
        kafka: &Kafka,
        dir: &Path,
        brokers: usize,
        controllers: Controllers,
        mut settings: impl FnMut(i32) -> Vec<String>,
    ) -> io::Result<Self> {
        let voters = match controllers {
            Controllers::First => 0..1,
            Controllers::Each => 0..brokers,
            Controllers::Dedicated => brokers..brokers + 1,
        };
        let ports = (0..brokers.max(voters.end)).map(|_| free_port()).collect::<io::Result<Vec<_>>>()?;
        let quorum: Vec<_> =
            voters.clone().map(|i| format!("{}@127.0.0.1:{}", i + 1, ports[i] + 1)).collect();

        let mut nodes = Vec::new();
        for ((index, &port), id) in ports.iter().enumerate().zip(1..) {
            let mut all =
                vec![format!("node.id={id}"), format!("controller.quorum.voters={}", quorum.join(","))];
            all.extend(replication_settings(brokers));
            let is_broker = index < brokers;
            let is_controller = voters.contains(&index);
            all.extend(node_settings(port, is_broker, is_controller, settings(id)));

            let dir = dir.join(format!("broker-{id}"));
            nodes.push(Broker::spawn(kafka.server(&dir, port, &all), &dir, port)?);
        }

        // A node cannot start without the quorum, so all are spawned before the first wait.
        nodes.iter_mut().try_for_each(Broker::wait_until_started)?;
        Ok(Self { nodes, brokers, topic: Mutex::new(TRANSACTION_LOG) })
    }

    /// The brokers' plaintext addresses, separated by commas.
    pub fn bootstrap(&self) -> String {
        self.nodes[..self.brokers].iter().map(Broker::address).collect::<Vec<_>>().join(",")
    }

    /// Returns a node.
    ///
    /// # Panics
    /// If there is none with this id.
    pub fn broker(&mut self, node_id: i32) -> &mut Broker {
        &mut self.nodes[node_id as usize - 1]
    }

    /// Creates `__transaction_state` and [waits](Self::wait_in_sync) for it. The coordinators may still be loading.
    ///
    /// Every replica starts as a copy of its partition in the log directory `contents`, because a broker adopts the
    /// segments that it finds when it creates a log. They must have leader epoch 0, as those of `redrive generate`
    /// do, and `transaction.state.log.num.partitions` must match.
    pub fn create_transaction_log(&self, contents: Option<&Path>) -> io::Result<()> {
        self.create_log(TRANSACTION_LOG, contents)
    }

    /// The same for `__consumer_offsets`, which [`Self::leaders`] and [`Self::wait_in_sync`] are then about.
    pub fn create_offsets_log(&self, contents: Option<&Path>) -> io::Result<()> {
        self.create_log(OFFSETS_LOG, contents)
    }

    fn create_log(&self, topic: &'static str, contents: Option<&Path>) -> io::Result<()> {
        *self.topic.lock().unwrap_or_else(PoisonError::into_inner) = topic;
        if let Some(contents) = contents {
            self.nodes[..self.brokers]
                .iter()
                .try_for_each(|broker| copy_partitions(topic, contents, &broker.log_dir()))?;
        }

        // Kafka creates the topic when a client first looks for one of its coordinators.
        let request = FindCoordinatorRequest::default()
            .with_key_type(if topic == TRANSACTION_LOG { TRANSACTION_KEY } else { GROUP_KEY })
            .with_coordinator_keys(vec!["any".into()]);
        wait_for("topic creation", WAIT_LIMIT, || {
            Ok(self.call(&request)?.coordinators.iter().any(|found| found.error_code == 0).then_some(()))
        })?;
        self.wait_in_sync()
    }

    /// Returns the leader's node id, or -1, for each partition of the coordinator's log that was created last.
    pub fn leaders(&self) -> io::Result<Vec<i32>> {
        Ok(self.partitions()?.iter().map(|partition| partition.leader_id.0).collect())
    }

    /// Waits until every partition of the coordinator's log that was created last has a leader and a full ISR.
    pub fn wait_in_sync(&self) -> io::Result<()> {
        wait_for("a full ISR", WAIT_LIMIT, || {
            let partitions = self.partitions()?;
            let in_sync =
                partitions.iter().all(|p| p.leader_id.0 >= 0 && p.isr_nodes.len() == p.replica_nodes.len());
            Ok((in_sync && !partitions.is_empty()).then_some(()))
        })
    }

    /// Fences a broker until its next heartbeat, which forces a new election even with one replica. `controller` must
    /// be the active one.
    pub fn fence(&mut self, broker: i32, controller: i32) -> io::Result<()> {
        let log = self.broker(broker).log()?;
        let registered = format!("Successfully registered broker {broker} with broker epoch ");
        let epoch =
            log.split_once(&registered).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        let epoch = epoch.ok_or_else(|| io::Error::other("Kafka did not log its broker epoch"))?;

        // A broker's epoch is the metadata offset of its registration, so a running broker has reached that offset.
        let request = BrokerHeartbeatRequest::default()
            .with_broker_id(broker.into())
            .with_broker_epoch(epoch)
            .with_current_metadata_offset(epoch)
            .with_want_fence(true);
        let address = ("127.0.0.1", self.broker(controller).port() + 1);
        let response = Connection::connect(address, WAIT_LIMIT)
            .and_then(|mut to| to.call(&request))
            .map_err(io::Error::other)?;
        if response.error_code != 0 || !response.is_fenced {
            return Err(io::Error::other(format!("the controller did not fence the broker: {response:?}")));
        }
        Ok(())
    }

    /// Sends a request to the first broker that answers.
    pub fn call<R: Request>(&self, request: &R) -> io::Result<R::Response> {
        self.call_up_to(request, i16::MAX)
    }

    /// Like [`Self::call`], in a version that is not above `newest`.
    pub fn call_up_to<R: Request>(&self, request: &R, newest: i16) -> io::Result<R::Response> {
        let mut errors = Vec::new();
        for broker in &self.nodes[..self.brokers] {
            match Connection::connect(broker.address(), Duration::from_secs(30))
                .and_then(|mut to| to.call_at(request, to.version::<R>(0..=newest)?))
            {
                Ok(response) => return Ok(response),
                Err(error) => errors.push(error.to_string()),
            }
        }
        Err(io::Error::other(format!("no broker answered: {}", errors.join("; "))))
    }

    fn partitions(&self) -> io::Result<Vec<MetadataResponsePartition>> {
        let wanted = *self.topic.lock().unwrap_or_else(PoisonError::into_inner);
        let topics = self.call(&MetadataRequest::default().with_topics(None))?.topics;
        let topic =
            topics.into_iter().find(|topic| topic.name.as_ref().is_some_and(|name| name.as_str() == wanted));
        let mut partitions = topic.map(|topic| topic.partitions).unwrap_or_default();
        partitions.sort_by_key(|partition| partition.partition_index);
        Ok(partitions)
    }
}

/// Returns the settings that give every broker a replica, and require a majority to be in sync.
fn replication_settings(brokers: usize) -> [String; 5] {
    let majority = brokers / 2 + 1;
    [
        format!("default.replication.factor={brokers}"),
        format!("offsets.topic.replication.factor={brokers}"),
        format!("transaction.state.log.replication.factor={brokers}"),
        format!("min.insync.replicas={majority}"),
        format!("transaction.state.log.min.isr={majority}"),
    ]
}

/// Returns a node's roles and listeners, followed by the caller's settings.
fn node_settings(port: u16, is_broker: bool, is_controller: bool, mut extra: Vec<String>) -> Vec<String> {
    let mut roles = Vec::new();
    let mut listeners = Vec::new();
    if is_broker {
        roles.push("broker");
        listeners.push(format!("PLAINTEXT://127.0.0.1:{port}"));
        listeners.extend(extra.iter().filter_map(|line| line.strip_prefix("listeners+=")).map(str::to_owned));
    }
    if is_controller {
        roles.push("controller");
        listeners.push(format!("CONTROLLER://127.0.0.1:{}", port + 1));
    }

    extra.retain(|line| !line.starts_with("listeners+="));
    let listeners = format!("listeners={}", listeners.join(","));
    [vec![format!("process.roles={}", roles.join(",")), format!("advertised.{listeners}"), listeners], extra]
        .concat()
}

fn copy_partitions(topic: &str, from: &Path, to: &Path) -> io::Result<()> {
    for partition in fs::read_dir(from)? {
        let name = partition?.file_name();
        if !name.to_string_lossy().starts_with(topic) {
            continue;
        }
        fs::create_dir(to.join(&name))?;
        for file in fs::read_dir(from.join(&name))? {
            let file = file?;
            // The cluster assigns its own topic id.
            if file.file_name() != "partition.metadata" {
                fs::copy(file.path(), to.join(&name).join(file.file_name()))?;
            }
        }
    }
    Ok(())
}
