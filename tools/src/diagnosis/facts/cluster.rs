//! Asks a live cluster for the facts about a coordinator's topic.
//!
//! Every broker with a replica is asked, because the replicas can differ. Each broker has its own defaults, cleaner and
//! retention timer, and loads its own copy when it becomes the coordinator.
//!
//! The facts are asked for by subject: the topic's settings, the broker's settings, the replicas' sizes, and their log
//! start offsets. A subject that a broker does not answer is recorded as unchecked, with the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use redrive::internals::ColdCollect;

use super::directories::Directories;
use super::topic::{Facts, PartitionFacts, Subject, broker_names};
use crate::cluster::{Bootstrap, Broker, Client, ClusterError, ReplicaId, Topology};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::log_dir::open_log_dir;
use crate::output::console::Console;

/// The reason given when a broker *disowns* a partition: it has a replica assigned, but answers NOT_LEADER_OR_FOLLOWER.
const DISOWNED: &str = "the broker has not created its new replica yet, or answers only as a leader";

/// A broker with replicas of the topic.
struct Host<'a> {
    client: &'a Client,
    broker: Broker<'a>,
    id: i32,
    of: Coordinator,
}

impl Facts {
    /// Reads what the ACLs allow and the brokers answer, and lists the rest as unchecked.
    pub(crate) fn of_cluster(
        client: &Client,
        of: Coordinator,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let (_, topology) = Bootstrap::connect(client, &[of], &[], console)?;
        let mut facts = Self::default();
        for (number, (leader, replicas)) in (0..).zip(topology.leaders.iter().zip(&topology.replicas)) {
            // Metadata has -1 for a partition without a leader.
            let leader = Some(leader.id).filter(|id| *id >= 0);
            let partition =
                PartitionFacts { leader, replicas: replicas.clone(), ..PartitionFacts::default() };
            facts.partitions.insert(number, partition);
        }

        let hosts: BTreeSet<i32> = facts.partitions.values().flat_map(PartitionFacts::hosts).cold_collect();
        let mut failures = BTreeMap::<Subject, Vec<(i32, String)>>::new();
        for &id in &hosts {
            let mut host = Host::connect(client, &topology, id, of);
            for subject in Subject::ALL {
                let result = match &mut host {
                    Ok(host) => host.read(subject, &mut facts),
                    Err(error) => Err(error.clone()),
                };
                if let (Subject::LogStart, Err(ClusterError::Retriable(_))) = (subject, &result) {
                    facts.silent_brokers.insert(id);
                }
                if let Err(error) = result {
                    failures.entry(subject).or_default().push((id, error.to_string()));
                }
            }
        }
        for (subject, failures) in failures {
            let (_, first_reason) = &failures[0];
            // If all brokers fail for the same reason, such as a missing ACL, do not name them.
            if failures.len() == hosts.len() && failures.iter().all(|(_, reason)| reason == first_reason) {
                facts.mark_unchecked(subject, first_reason);
            } else {
                let brokers = broker_names(&failures.iter().map(|(id, _)| *id).cold_collect());
                facts.mark_unchecked(subject, format!("on {brokers}: {first_reason}"));
            }
        }
        if client.cancel.is_cancelled() { Err(Failure::Interrupted) } else { Ok(facts) }
    }

    /// Adds the leaders' log start offsets from a fresh mirror, which is a local copy of the leaders' logs. The mirror
    /// has those offsets even if ListOffsets has just failed.
    pub(crate) fn add_mirror(&mut self, mirror: &Path, of: Coordinator) -> Result<(), Failure> {
        let dir = open_log_dir(mirror)?;
        for (number, copied) in Directories::new(vec![dir]).facts(of, of.topic()).partitions {
            if let Some(partition) = self.partitions.get_mut(&number) {
                partition.add_log_start(copied.leader, copied.highest_log_start());
            }
        }
        Ok(())
    }
}

impl<'a> Host<'a> {
    /// Tests the connection, so that a broker that hangs costs one timeout, and not one for each fact.
    fn connect(
        client: &'a Client,
        topology: &Topology,
        id: i32,
        of: Coordinator,
    ) -> Result<Self, ClusterError> {
        let address =
            topology.brokers.get(&id).ok_or_else(|| ClusterError::Retriable("not running".to_owned()))?;
        let mut broker = client.broker(address);
        client.retry_briefly(|| Topology::fetch(&mut broker, &[]))?;
        Ok(Self { client, broker, id, of })
    }

    fn read(&mut self, subject: Subject, facts: &mut Facts) -> Result<(), ClusterError> {
        match subject {
            Subject::LogStart => self.read_log_starts(facts)?,
            Subject::ReplicaSizes => self.read_sizes(facts)?,
            Subject::TopicSettings => {
                let configs = self.client.retry_briefly(|| self.broker.topic_configs(self.of.topic()))?;
                facts.settings.add_topic(Some(self.id), configs);
            }
            Subject::BrokerSettings => {
                let configs = self.client.retry_briefly(|| self.broker.broker_configs(self.id))?;
                facts.settings.add_broker(self.id, configs);
            }
        }
        Ok(())
    }

    /// The numbers of the partitions that have a replica on this broker.
    fn partitions(&self, facts: &Facts) -> Vec<i32> {
        let hosted =
            facts.partitions.iter().filter(|(_, partition)| partition.hosts().any(|id| id == self.id));
        hosted.map(|(number, _)| *number).collect()
    }

    fn read_sizes(&mut self, facts: &mut Facts) -> Result<(), ClusterError> {
        let hosted = self.partitions(facts);
        let sizes = self.client.retry_briefly(|| self.broker.partition_sizes(self.of.topic(), &hosted))?;
        record(facts, &hosted, &sizes, |partition, bytes| _ = partition.replica_bytes.insert(self.id, bytes))
    }

    /// Reads the log start offset of each replica on this broker. The offsets that were read are stored even if the
    /// result is an error.
    fn read_log_starts(&mut self, facts: &mut Facts) -> Result<(), ClusterError> {
        let mut hosted = self.partitions(facts);
        let mut starts = BTreeMap::new();
        // Whether the latest attempt ended with a partition that the broker should have, but disowns.
        let mut is_disowned = false;
        let mut result = self.client.retry_briefly(|| {
            is_disowned = false;
            // Kafka answers the debugging replica id for its followers too, and not only for the partitions it leads.
            let disowned =
                self.broker.read_log_starts(ReplicaId::Debugging, self.of.topic(), &hosted, &mut starts)?;
            if disowned.is_empty() {
                return Ok(());
            }

            // Check the disowned partitions against fresh metadata. If a reassignment has taken the replica away, this
            // broker will never load it, so drop it. If one has added the replica, it will soon exist, so retry.
            let topology = Topology::fetch(&mut self.broker, &[self.of])?;
            hosted.retain(|number| !disowned.contains(number) || is_host(&topology, self.id, *number));
            is_disowned = disowned.iter().any(|number| hosted.contains(number));
            if is_disowned { Err(ClusterError::Retriable(DISOWNED.to_owned())) } else { Ok(()) }
        });
        if is_disowned {
            // The broker still disowns a partition after all retries, and may never answer as a follower. The error is
            // made fatal, because `probe --wait-for` would keep waiting for a broker with a transient error.
            result = Err(ClusterError::Fatal(DISOWNED.to_owned()));
        }

        if result.is_err() {
            // A proxy or another implementation may answer only consumers, so ask again as one. A consumer can ask only
            // about the partitions that this broker leads, so the error is cleared only if it leads all that it hosts.
            let mut led = hosted.clone();
            led.retain(|number| facts.partitions[number].leader == Some(self.id));
            if !led.is_empty() {
                let answer =
                    self.broker.read_log_starts(ReplicaId::Consumer, self.of.topic(), &led, &mut starts);
                let has_answered_for_led = answer.is_ok_and(|disowned| disowned.is_empty());
                if has_answered_for_led && led == hosted {
                    result = Ok(());
                }
            }
        }

        let recorded =
            record(facts, &hosted, &starts, |partition, start| partition.add_log_start(Some(self.id), start));
        result.and(recorded)
    }
}

/// Whether a partition is assigned to a broker, or led by it.
fn is_host(topology: &Topology, broker: i32, partition: i32) -> bool {
    let number = partition as usize;
    topology.replicas.get(number).is_some_and(|replicas| replicas.assigned.contains(&broker))
        || topology.leaders.get(number).is_some_and(|leader| leader.id == broker)
}

/// Stores a broker's value for each of its partitions, and then fails if one was missing.
fn record<T: Copy>(
    facts: &mut Facts,
    hosted: &[i32],
    values: &BTreeMap<i32, T>,
    store: impl Fn(&mut PartitionFacts, T),
) -> Result<(), ClusterError> {
    let mut result = Ok(());
    for number in hosted {
        match (facts.partitions.get_mut(number), values.get(number)) {
            (Some(partition), Some(value)) => store(partition, *value),
            _ => result = Err(ClusterError::Fatal(format!("the response omits partition {number}"))),
        }
    }
    result
}
