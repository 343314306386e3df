//! Gathers the facts about a topic from log directories, using the cluster metadata and the settings that they contain.
//!
//! The facts are the topic's settings, and each replica's size and log start offset. A directory belongs to a Kafka
//! broker, to a redrive store, or to a mirror, which is a copy that was fetched from a cluster.

use std::collections::BTreeMap;

use redrive::TopicConfig;
use redrive::internals::inspect::{Assignments, Origin};
use redrive::internals::stored_topics;
use redrive::io::FileSystem;
use redrive::log_dir::{LogDir, MissingRecords, PartitionDir};
use redrive::types::Offset;

use super::lost_files::FileLoss;
use super::settings::{CLEANER_RATE, Settings};
use super::topic::{Facts, Subject};
use crate::cluster::Configs;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::Evidence;
use crate::input::log_dir::partitions_in;
use crate::mirror;

pub(crate) const METADATA_TOPIC: &str = "__cluster_metadata";

/// The topic settings that the commands' checks depend on, each with the broker setting that supplies its default.
const TOPIC_SETTINGS: [(&str, &str); 6] = [
    ("cleanup.policy", "log.cleanup.policy"),
    ("retention.ms", "log.retention.ms"),
    ("retention.bytes", "log.retention.bytes"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio"),
];

#[derive(Debug)]
pub(crate) struct Directories {
    pub(crate) dirs: Vec<LogDir>,
    /// The cluster metadata of each directory that has a metadata log, with that directory's node id.
    metadata: Vec<(Option<i32>, Assignments)>,
    /// The configuration of each topic that a redrive store has saved in the directories.
    stored: BTreeMap<String, TopicConfig>,
}

impl Directories {
    /// Reads the directories' metadata. A file that cannot be read is no error, and only leaves its facts unknown.
    /// `redrive verify` reports such a file.
    pub(crate) fn new(dirs: Vec<LogDir>) -> Self {
        let mut roots: Vec<_> = dirs.iter().collect();
        roots.dedup_by_key(|dir| dir.root());
        let metadata = roots.iter().filter_map(|dir| Some((node_id(dir), Assignments::read(dir).ok()??)));
        let stored = roots.iter().flat_map(|dir| stored_topics(&FileSystem, dir.root()).unwrap_or_default());
        Self { metadata: metadata.collect(), stored: stored.collect(), dirs }
    }

    /// The facts about the log of the coordinator `of`, which is stored in `topic`.
    pub(crate) fn facts(&self, of: Coordinator, topic: &str) -> Facts {
        let finds_losses = true;
        self.gather(of, topic, finds_losses)
    }

    /// Like [`Self::facts`], but does not look for lost files, because the caller does that itself. A log whose first
    /// files are lost then has a log start offset above 0. The caller must not mistake that for retention.
    pub(crate) fn facts_without_losses(&self, of: Coordinator) -> Facts {
        let finds_losses = false;
        self.gather(of, of.topic(), finds_losses)
    }

    fn gather(&self, of: Coordinator, topic: &str, finds_losses: bool) -> Facts {
        let mut facts = Facts { settings: self.settings(topic), ..Facts::default() };
        let mut evidence = Evidence::default();
        // Only a mirror records which broker led each partition.
        let leaders = self.dirs.iter().find_map(|dir| mirror::leaders(dir.root(), of)).unwrap_or_default();
        let mut has_every_replica = true;

        for dir in &self.dirs {
            for partition in partitions_in(dir, topic) {
                let name = &partition.topic_partition;
                let partition_facts = facts.partitions.entry(name.partition).or_default();
                partition_facts.leader = leaders.get(&name.partition).copied();
                has_every_replica &= self.has_every_replica(dir, partition);

                // The load reports a partition that cannot be listed.
                let Ok((log, _)) = dir.listing(partition) else { continue };
                if let Some(id) = node_id(dir) {
                    partition_facts.replica_bytes.insert(id, log.bytes());
                }
                let Some(mut start) = evidence.known_log_start(name, &partition.path, log.log_start_offset())
                else {
                    facts.mark_unchecked(Subject::LogStart, "the input has only a part of a partition");
                    continue;
                };

                // If the first files are lost, the log seems to start later than it does. The start is moved back to
                // the first lost offset, so that the loss is not mistaken for retention.
                let losses = if finds_losses { file_losses(dir, partition, start) } else { Vec::new() };
                for MissingRecords { offsets, evidence: file, .. } in losses {
                    start = start.min(offsets.start);
                    partition_facts.file_losses.push(FileLoss::missing(dir, partition, offsets.start, &file));
                }
                partition_facts.add_log_start(node_id(dir), start.0);
            }
        }

        if !has_every_replica {
            let reason = "the input does not show that it has every replica";
            facts.mark_unchecked(Subject::LogStart, reason);
            facts.mark_unchecked(Subject::ReplicaSizes, reason);
        }
        if !self.stored.contains_key(topic) && !self.has_metadata_of(topic) {
            facts.mark_unchecked(Subject::TopicSettings, "the input has no metadata log");
        }
        facts.mark_unchecked(Subject::BrokerSettings, "only a live cluster shows them");
        facts
    }

    /// A topic's settings: those that a redrive store has saved, or else the dynamic ones in the metadata logs.
    pub(crate) fn settings(&self, topic: &str) -> Settings {
        let mut settings = Settings::default();
        if let Some(config) = self.stored.get(topic) {
            // A store has its own defaults, which the saved properties override.
            let policy = if Coordinator::of_topic(topic).is_some() { "compact" } else { "delete" };
            let mut configs = Configs::new();
            configs.insert("cleanup.policy".to_owned(), policy.to_owned());
            configs.insert("retention.ms".to_owned(), "-1".to_owned());
            configs.extend(config.properties().clone());
            let broker = None;
            settings.add_topic(broker, configs);
            return settings;
        }
        for (broker, metadata) in &self.metadata {
            let of_broker = |name| metadata.cleaner_setting((*broker)?, name);
            let mut configs = Configs::new();
            for (name, broker_name) in TOPIC_SETTINGS {
                if let Some(value) = metadata.topic_setting(topic, name).or_else(|| of_broker(broker_name)) {
                    configs.insert(name.to_owned(), value.to_owned());
                }
            }
            settings.add_topic(*broker, configs);
            settings.add_cleaner_rate(of_broker(CLEANER_RATE));
        }
        // If the metadata has the topic but no policy for it, `server.properties` decides. The coordinators' topics are
        // left out, because Kafka creates them with a policy of their own.
        settings.has_default_policy = settings.policies().next().is_none()
            && self.has_metadata_of(topic)
            && Coordinator::of_topic(topic).is_none();
        settings
    }

    pub(crate) fn has_metadata_of(&self, topic: &str) -> bool {
        self.metadata.iter().any(|(_, metadata)| metadata.has_topic(topic))
    }

    /// Whether the cluster metadata shows that every replica of a partition is on a broker whose directory was given.
    pub(crate) fn has_every_replica(&self, dir: &LogDir, partition: &PartitionDir) -> bool {
        let Some(id) = Assignments::topic_id(dir, partition) else { return false };
        let number = partition.topic_partition.partition;
        let is_given = |broker: &i32| self.dirs.iter().any(|dir| node_id(dir) == Some(*broker));
        let assigned = self.metadata.iter().find_map(|(_, metadata)| metadata.replicas(id, number));
        assigned.is_some_and(|brokers| brokers.iter().all(is_given))
    }

    /// A broker's own copy of the cluster metadata.
    pub(crate) fn assignments_of(&self, broker: i32) -> Option<&Assignments> {
        self.metadata.iter().find(|(node, _)| *node == Some(broker)).map(|(_, assignments)| assignments)
    }

    /// The directory that contains a partition.
    pub(crate) fn dir_of(&self, partition: &PartitionDir) -> Option<&LogDir> {
        self.dirs.iter().find(|dir| partition.path.parent() == Some(dir.root()))
    }

    /// Whether the cluster metadata shows that a partition has no other replica.
    pub(crate) fn is_only_replica(&self, partition: &PartitionDir) -> bool {
        let dir = self.dir_of(partition).filter(|dir| Origin::of(dir) == Origin::Broker);
        let Some(id) = dir.and_then(|dir| Assignments::topic_id(dir, partition)) else { return false };
        let known =
            self.metadata.iter().filter_map(|(_, all)| all.replicas(id, partition.topic_partition.partition));
        known.map(<[i32]>::len).max() == Some(1)
    }
}

/// The records that are missing from the files of a broker's partition. For a running broker, it returns every loss.
/// For a stopped one, it returns only the losses before `log_start`, because the load reports the others.
fn file_losses(dir: &LogDir, partition: &PartitionDir, log_start: Offset) -> Vec<MissingRecords> {
    let is_stopped_and_starts_at_zero = !dir.is_held() && log_start.0 == 0;
    if is_stopped_and_starts_at_zero || Origin::of(dir) != Origin::Broker {
        return Vec::new();
    }
    let mut losses = dir.all_missing_records(partition).unwrap_or_default();
    losses.retain(|loss| dir.is_held() || loss.offsets.start < log_start);
    losses
}

pub(crate) fn node_id(dir: &LogDir) -> Option<i32> {
    dir.meta_properties()?.node_id
}
