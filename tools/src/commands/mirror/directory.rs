//! The log directory of a mirror.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::{LogDir, LogManager, OpenOptions};
use redrive::types::TopicPartition;

use super::replica::Replica;
use crate::cluster::{Topic, Topology};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::manifest::{Manifest, PartitionState};
use crate::output::staging::create_empty_directory;
use crate::output::text::now_ms;
use crate::parallel::parallel_map;
use crate::process::memory::cap_threads;

/// These threads mostly wait for syncs.
const IO_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

pub(super) struct Directory {
    root: LogManager,
    manifests: BTreeMap<Coordinator, Manifest>,
    /// In the order of the topology.
    pub(super) replicas: Vec<Replica>,
}

impl Directory {
    /// Locks and recovers an earlier mirror of the same cluster, or creates one. `topology` has all its topics.
    pub(super) fn open(path: &Path, topology: &Topology) -> Result<Self, Failure> {
        let mut manifests = read_manifests(path)?;
        check_origin(path, &manifests, topology)?;
        if manifests.is_empty() {
            // The manifest comes first, so that an interrupted run can resume.
            create_empty_directory(path)?;
            add_manifests(path, &mut manifests, topology)?;
        }
        // Recovery would overwrite the evidence of a lost segment.
        let damaged = damaged_partitions(path);
        let config = LogConfig { segment_ms: i64::MAX, file_delete_delay_ms: 0, ..LogConfig::default() };
        let options = OpenOptions {
            threads: cap_threads(IO_THREADS),
            config: &|_| config.clone(),
            may_reset: true,
            now_ms: now_ms(),
            progress: None,
        };
        let (root, _) =
            LogManager::open(Arc::new(FileSystem), path, &options).map_err(|error| match error {
                Error::HeldByBroker { .. } => Failure::Input(format!(
                    "another process is writing to {}; stop it, or choose another --out",
                    path.display()
                )),
                error => error.into(),
            })?;
        add_manifests(path, &mut manifests, topology)?;
        let states = |topic: &Topic| manifests[&topic.coordinator].partitions.clone();
        let partitions: Vec<_> = topology
            .topics
            .iter()
            .flat_map(|topic| states(topic).into_iter().map(move |state| (topic, state)))
            .collect();
        let replicas = parallel_map(&partitions, cap_threads(IO_THREADS), |(topic, state)| {
            let partition = TopicPartition::new(topic.coordinator.topic(), state.partition);
            let topic_id = Some(topic.id).filter(|id| id.0 != [0; 16]);
            let log = root.create(&partition, topic_id, config.clone(), now_ms())?;
            log.update_high_watermark(log.log_end_offset())?;
            Ok(Replica::new(log, topic.coordinator, *state, damaged.contains(&partition)))
        })?;
        Ok(Self { replicas: replicas.into_iter().collect::<Result<_, Error>>()?, root, manifests })
    }

    pub(super) fn check_origin(&self, topology: &Topology) -> Result<(), Failure> {
        check_origin(self.root.path(), &self.manifests, topology)
    }

    /// Whether the saved manifest still marks a finished copy as incomplete.
    pub(super) fn has_unsaved_completion(&self) -> bool {
        let saved = |of: &Replica| self.manifests[&of.coordinator].partitions[of.state.partition as usize];
        self.replicas.iter().any(|replica| replica.state.complete && !saved(replica).complete)
    }

    /// Flushes the logs, then records their progress.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        self.save_after(|replica| replica.log.flush(replica.log.log_end_offset()))?;
        Ok(self.root.checkpoint()?)
    }

    /// Saves, and leaves the directory as after a clean shutdown.
    pub(super) fn close(mut self) -> Result<BTreeMap<Coordinator, Manifest>, Failure> {
        self.save_after(|replica| replica.log.close())?;
        self.root.close(-1)?;
        Ok(self.manifests)
    }

    fn save_after(&mut self, flush: impl Fn(&Replica) -> Result<(), Error> + Sync) -> Result<(), Failure> {
        parallel_map(&self.replicas, cap_threads(IO_THREADS), flush)?
            .into_iter()
            .collect::<Result<(), _>>()?;
        self.manifests.iter_mut().try_for_each(|(&of, manifest)| {
            let replicas = self.replicas.iter().filter(|replica| replica.coordinator == of);
            manifest.partitions = replicas.map(Replica::saved_state).collect();
            manifest.write(self.root.path(), of)
        })
    }
}

fn damaged_partitions(path: &Path) -> Vec<TopicPartition> {
    let Ok(dir) = LogDir::open(Arc::new(FileSystem), path) else { return Vec::new() };
    let damaged = dir.partitions().iter().filter(|partition| dir.check_complete(partition).is_err());
    damaged.map(|partition| partition.topic_partition.clone()).collect()
}

/// Returns the manifest of each topic that a directory mirrors.
pub(super) fn read_manifests(path: &Path) -> Result<BTreeMap<Coordinator, Manifest>, Failure> {
    let read = |of| Manifest::read(path, of).map(|found| found.map(|manifest| (of, manifest))).transpose();
    Coordinator::ALL.into_iter().filter_map(read).collect()
}

fn add_manifests(
    path: &Path,
    manifests: &mut BTreeMap<Coordinator, Manifest>,
    topology: &Topology,
) -> Result<(), Failure> {
    for topic in &topology.topics {
        let Entry::Vacant(entry) = manifests.entry(topic.coordinator) else { continue };
        let leaders =
            topology.partitions().zip(&topology.leaders).filter(|((of, _), _)| *of == topic.coordinator);
        let partitions = leaders.zip(0..).map(|((_, leader), partition)| PartitionState {
            partition,
            leader: leader.id,
            ..PartitionState::default()
        });
        let manifest = Manifest {
            version: Manifest::VERSION,
            cluster_id: topology.cluster_id.clone(),
            topic_id: topic.id.to_string(),
            partitions: partitions.collect(),
        };
        entry.insert(manifest).write(path, topic.coordinator)?;
    }
    Ok(())
}

fn check_origin(
    path: &Path,
    manifests: &BTreeMap<Coordinator, Manifest>,
    topology: &Topology,
) -> Result<(), Failure> {
    let mirrored =
        topology.topics.iter().filter_map(|topic| Some((topic, manifests.get(&topic.coordinator)?)));
    let mut facts = mirrored.flat_map(|(topic, manifest)| {
        [
            ("cluster id", manifest.cluster_id.clone(), topology.cluster_id.clone()),
            ("topic id", manifest.topic_id.clone(), topic.id.to_string()),
            ("partition count", manifest.partitions.len().to_string(), topic.partitions.to_string()),
        ]
    });
    facts.find(|(_, saved, found)| saved != found).map_or(Ok(()), |(name, saved, found)| {
        Err(Failure::Input(format!(
            "{} was mirrored with {name} {saved}, but the cluster has {found}; choose another --out",
            path.display()
        )))
    })
}
