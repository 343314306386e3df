//! The verified directories, with the cluster metadata that they contain.

use redrive::inspect::{Assignments, Origin};
use redrive::log_dir::{LogDir, PartitionDir};

pub(super) const METADATA_TOPIC: &str = "__cluster_metadata";

#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) dirs: Vec<LogDir>,
    /// Each with the node id of its directory.
    metadata: Vec<(Option<i32>, Assignments)>,
}

impl Inputs {
    pub(super) fn new(dirs: Vec<LogDir>) -> Self {
        let mut roots: Vec<_> = dirs.iter().collect();
        roots.dedup_by_key(|dir| dir.root());
        // The findings say why a metadata log is unreadable.
        let metadata =
            roots.into_iter().filter_map(|dir| Some((node_id(dir), Assignments::read(dir).ok()??)));
        Self { metadata: metadata.collect(), dirs }
    }

    /// A broker's own copy of the cluster metadata.
    pub(super) fn assignments_of(&self, broker: i32) -> Option<&Assignments> {
        self.metadata.iter().find(|(node, _)| *node == Some(broker)).map(|(_, assignments)| assignments)
    }

    /// The directory that contains a partition.
    pub(super) fn dir_of(&self, partition: &PartitionDir) -> Option<&LogDir> {
        self.dirs.iter().find(|dir| partition.path.parent() == Some(dir.root()))
    }

    /// Whether the cluster metadata shows that a partition has no other replica.
    pub(super) fn is_only_replica(&self, partition: &PartitionDir) -> bool {
        let dir = self.dir_of(partition).filter(|dir| Origin::of(dir) == Origin::Broker);
        let Some(id) = dir.and_then(|dir| Assignments::topic_id(dir, partition)) else { return false };
        let known =
            self.metadata.iter().filter_map(|(_, all)| all.replicas(id, partition.topic_partition.partition));
        known.map(<[i32]>::len).max() == Some(1)
    }
}

pub(super) fn node_id(dir: &LogDir) -> Option<i32> {
    dir.meta_properties()?.node_id
}
