//! How far the directories of `redrive-server` nodes can be trusted to be consistent across partitions.
//!
//! A follower that is far behind installs a Raft snapshot, which is a copy of the leader's partitions up to certain
//! offsets. A transactional id may have a newer record after those offsets, and the leader's compaction may then have
//! removed all its older ones. The snapshot then has no record of that id, and the follower lacks the id until it has
//! caught up. The follower's files do not show whether it has caught up.

use std::collections::BTreeSet;

use crate::format::error::Error;
use crate::log_dir::{LogDir, RaftState};

pub(crate) const RAFT_SNAPSHOT: &str = "redrive-raft-snapshot";

/// What the inputs may lack because a node has not caught up with its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ServerLag {
    /// No input is a server's, the server has one node, or the whole directories of all nodes are given.
    #[default]
    None,
    /// Any transactional id may be missing.
    Ids,
    /// A node is installing a snapshot, so its partitions are from different times.
    Partitions,
}

impl ServerLag {
    /// Whether the lag can explain a data record that the coordinators do not account for. `is_id_known` says whether
    /// they have the producer's transactional id. Missing ids cannot explain a known one: a snapshot either omits all
    /// of an id's records, or has its latest record up to the snapshot's end.
    pub(crate) fn may_explain(self, is_id_known: bool) -> bool {
        match self {
            Self::None => false,
            Self::Ids => !is_id_known,
            Self::Partitions => true,
        }
    }

    pub(super) fn of(dirs: &[LogDir]) -> Self {
        if dirs.iter().any(|dir| may_have_file(dir, RAFT_SNAPSHOT)) {
            return Self::Partitions;
        }

        // A node that has caught up is certain to be among the inputs only if they have the directories of all nodes.
        let mut given = BTreeSet::new();
        let mut nodes = 0;
        for dir in dirs {
            let state = match RaftState::read(dir) {
                Ok(Some(state)) => state,
                Ok(None) => continue,
                // The state file cannot be read, so assume that this is one node of several.
                Err(_) => return Self::Ids,
            };
            if !dir.is_single_partition() {
                given.insert(state.node_id);
            }
            nodes = nodes.max(state.nodes);
        }
        if nodes > 1 && given.len() < nodes { Self::Ids } else { Self::None }
    }
}

/// Whether the directory belongs to one of several `redrive-server` nodes, each of which has every partition.
///
/// # Errors
/// [`Error::Io`] if it is a server's, but its state file is missing, damaged or unreadable.
pub fn is_replicated_by_servers(dir: &LogDir) -> Result<bool, Error> {
    Ok(RaftState::read(dir)?.is_some_and(|state| state.nodes > 1))
}

/// Whether a server is known to be replacing its partitions with the leader's, one at a time.
pub(crate) fn is_installing_snapshot(dir: &LogDir) -> bool {
    dir.storage().resolve(&dir.root().join(RAFT_SNAPSHOT)).is_ok()
}

/// Whether a file exists or its lookup fails. A failed lookup does not show that the file is absent.
fn may_have_file(dir: &LogDir, name: &str) -> bool {
    dir.has_file(name).unwrap_or(true)
}
