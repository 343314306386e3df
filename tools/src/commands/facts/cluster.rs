//! Asks a live cluster for the facts about a coordinator's topic.

use redrive::internals::ColdCollect;
use redrive::types::TopicPartition;

use super::settings::Settings;
use super::topic::{Facts, PartitionFacts, Subject};
use crate::cluster::{Bootstrap, Client, Configs, Topology};
use crate::commands::find_hanging::log_ranges;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::console::Console;

impl Facts {
    /// Reads what the ACLs allow, and lists the rest as unchecked.
    pub(crate) fn of_cluster(
        client: &Client,
        of: Coordinator,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let (mut bootstrap, topology) = Bootstrap::connect(client, &[of], console)?;
        let mut facts = Self::default();
        for (number, (leader, replicas)) in (0..).zip(topology.leaders.iter().zip(&topology.replicas)) {
            let leader = Some(leader.id).filter(|id| *id >= 0);
            let partition =
                PartitionFacts { leader, replicas: replicas.clone(), ..PartitionFacts::default() };
            facts.partitions.insert(number, partition);
        }

        let topic = client
            .retry_and_warn(console, || bootstrap.ask_any(|broker| broker.topic_configs(of.topic())))
            .inspect_err(|reason| facts.lacks(Subject::TopicSettings, reason));
        let brokers: Result<Vec<Configs>, _> = client
            .retry_and_warn(console, || topology.broker_configs(client).collect())
            .inspect_err(|reason| facts.lacks(Subject::BrokerSettings, reason));
        facts.settings = Settings::of_cluster(topic.unwrap_or_default(), brokers.unwrap_or_default());

        facts.read_replica_sizes(client, &topology, of);
        facts.read_log_starts(client, of)?;
        if client.cancel.is_cancelled() { Err(Failure::Interrupted) } else { Ok(facts) }
    }

    /// Asks the followers too, because each broker's cleaner works alone, and a follower loads its own copy.
    fn read_replica_sizes(&mut self, client: &Client, topology: &Topology, of: Coordinator) {
        let mut hosts: Vec<i32> = topology.replicas.iter().flat_map(|of| of.assigned.clone()).collect();
        hosts.sort_unstable();
        hosts.dedup();
        for id in hosts {
            let Some(address) = topology.brokers.get(&id) else {
                self.lacks(Subject::ReplicaSizes, format!("broker {id} is down"));
                continue;
            };
            let hosted =
                self.partitions.iter().filter(|(_, partition)| partition.replicas.assigned.contains(&id));
            let hosted: Vec<i32> = hosted.map(|(number, _)| *number).collect();
            let sizes = client.broker(address).partition_sizes(of.topic(), &hosted);
            let sizes =
                sizes.inspect_err(|reason| self.lacks(Subject::ReplicaSizes, reason)).unwrap_or_default();
            for number in hosted {
                match (sizes.get(&number), self.partitions.get_mut(&number)) {
                    (Some(bytes), Some(partition)) => _ = partition.replica_bytes.insert(id, *bytes),
                    _ => self.lacks(Subject::ReplicaSizes, format!("broker {id} omits partition {number}")),
                }
            }
        }
    }

    fn read_log_starts(&mut self, client: &Client, of: Coordinator) -> Result<(), Failure> {
        let names = self.partitions.keys().map(|number| TopicPartition::new(of.topic(), *number));
        for (name, range) in log_ranges(client, names.cold_collect())? {
            match range {
                Ok(range) => {
                    self.partitions.entry(name.partition).or_default().log_start_offset = range.start
                }
                Err(reason) => self.lacks(Subject::LogStart, reason),
            }
        }
        Ok(())
    }
}
