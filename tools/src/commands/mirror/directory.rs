//! The log directory of a mirror.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::{LogDir, LogManager, OpenOptions};
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::TopicPartition;

use super::replica::Replica;
use crate::cluster::Topology;
use crate::failure::Failure;
use crate::input::manifest::{Manifest, PartitionState};
use crate::output::staging::create_empty_directory;
use crate::output::text::now_ms;
use crate::parallel::parallel_map;

/// These threads mostly wait for syncs.
const IO_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

pub(super) struct Directory {
    root: LogManager,
    manifest: Manifest,
    /// By partition.
    pub(super) replicas: Vec<Replica>,
}

impl Directory {
    /// Locks and recovers an earlier mirror of the same topic, or creates one.
    pub(super) fn open(path: &Path, topology: &Topology) -> Result<Self, Failure> {
        let manifest = Manifest::read(path)?.map_or_else(|| create(path, topology), Ok)?;
        check_origin(path, &manifest, topology)?;
        // Recovery would overwrite the evidence of a lost segment.
        let damaged = damaged_partitions(path);
        let config = LogConfig { segment_ms: i64::MAX, file_delete_delay_ms: 0, ..LogConfig::default() };
        let options = OpenOptions {
            threads: IO_THREADS,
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
        let topic_id = Some(topology.topic_id).filter(|id| id.0 != [0; 16]);
        let replicas = parallel_map(&manifest.partitions, IO_THREADS, |state| {
            let partition = TopicPartition::new(TRANSACTION_STATE_TOPIC, state.partition);
            let log = root.create(&partition, topic_id, config.clone(), now_ms())?;
            log.update_high_watermark(log.log_end_offset())?;
            Ok(Replica::new(log, *state, damaged.contains(&partition)))
        })?;
        Ok(Self { replicas: replicas.into_iter().collect::<Result<_, Error>>()?, root, manifest })
    }

    pub(super) fn check_origin(&self, topology: &Topology) -> Result<(), Failure> {
        check_origin(self.root.path(), &self.manifest, topology)
    }

    /// Whether the saved manifest still marks a finished copy as incomplete.
    pub(super) fn has_unsaved_completion(&self) -> bool {
        self.replicas
            .iter()
            .zip(&self.manifest.partitions)
            .any(|(replica, saved)| replica.state.complete && !saved.complete)
    }

    /// Flushes the logs, then records their progress.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        self.save_after(|replica| replica.log.flush(replica.log.log_end_offset()))?;
        Ok(self.root.checkpoint()?)
    }

    /// Saves, and leaves the directory as after a clean shutdown.
    pub(super) fn close(mut self) -> Result<Manifest, Failure> {
        self.save_after(|replica| replica.log.close())?;
        self.root.close(-1)?;
        Ok(self.manifest)
    }

    fn save_after(&mut self, flush: impl Fn(&Replica) -> Result<(), Error> + Sync) -> Result<(), Failure> {
        parallel_map(&self.replicas, IO_THREADS, flush)?.into_iter().collect::<Result<(), _>>()?;
        self.manifest.partitions = self.replicas.iter().map(Replica::saved_state).collect();
        self.manifest.write(self.root.path())
    }
}

fn damaged_partitions(path: &Path) -> Vec<TopicPartition> {
    let Ok(dir) = LogDir::open(Arc::new(FileSystem), path) else { return Vec::new() };
    let damaged = dir.partitions().iter().filter(|partition| dir.check_complete(partition).is_err());
    damaged.map(|partition| partition.topic_partition.clone()).collect()
}

fn create(path: &Path, topology: &Topology) -> Result<Manifest, Failure> {
    create_empty_directory(path)?;
    let partitions = topology.leaders.iter().zip(0..);
    let manifest = Manifest {
        version: Manifest::VERSION,
        cluster_id: topology.cluster_id.clone(),
        topic_id: topology.topic_id.to_string(),
        partitions: partitions
            .map(|(leader, partition)| PartitionState {
                partition,
                leader: leader.id,
                ..PartitionState::default()
            })
            .collect(),
    };
    manifest.write(path)?;
    Ok(manifest)
}

fn check_origin(path: &Path, manifest: &Manifest, topology: &Topology) -> Result<(), Failure> {
    let facts = [
        ("cluster id", &manifest.cluster_id, &topology.cluster_id),
        ("topic id", &manifest.topic_id, &topology.topic_id.to_string()),
        ("partition count", &manifest.partitions.len().to_string(), &topology.leaders.len().to_string()),
    ];
    facts.iter().find(|(_, saved, found)| saved != found).map_or(Ok(()), |(name, saved, found)| {
        Err(Failure::Input(format!(
            "{} was mirrored with {name} {saved}, but the cluster has {found}; choose another --out",
            path.display()
        )))
    })
}
