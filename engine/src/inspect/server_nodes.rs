//! How far the directories of `redrive-server` nodes can be trusted to be consistent across partitions.
//!
//! A snapshot is the leader's partitions up to certain offsets. If the leader has compacted an id's records in favour of one
//! after those offsets, a follower that installs the snapshot lacks the id until it has caught up. Its files do not show whether
//! it has.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use crate::io::storage::read_full_at;
use crate::log_dir::LogDir;
use crate::offsets_log::wire::Reader;

pub(super) const RAFT_STATE: &str = "redrive-raft-state";
const MAGICS: [&[u8]; 2] = [b"RDRAFT\0\x01", b"RDRAFT\0\x02"];
/// In both versions of that file, the magic and a frame header precede two varints: the node's id and the number of nodes.
const MEMBERSHIP_AT: usize = 8 + 12;
const VARINT_BYTES_MAX: usize = 5;

/// What the inputs may lack because a node has not caught up with its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ServerLag {
    /// No input is a server's, the server has one node, or the whole directories of all nodes are given.
    #[default]
    None,
    /// Any transactional id may be missing.
    Ids,
    /// A node is installing a snapshot, so its partitions are from different times.
    Partitions,
}

impl ServerLag {
    /// Whether the lag can explain a record that the coordinators do not account for. `is_id_known` says whether they have the
    /// producer's transactional id: a snapshot omits an id's records altogether, or has the latest up to its end.
    pub(super) fn may_explain(self, is_id_known: bool) -> bool {
        match self {
            Self::None => false,
            Self::Ids => !is_id_known,
            Self::Partitions => true,
        }
    }

    pub(super) fn of(dirs: &[LogDir]) -> Self {
        if dirs.iter().any(is_installing_snapshot) {
            return Self::Partitions;
        }
        let mut given = BTreeSet::new();
        let mut nodes = 0;
        for dir in dirs.iter().filter(|dir| may_have_file(dir, RAFT_STATE)) {
            let Some(membership) = Membership::read(dir) else { return Self::Ids };
            if !dir.is_single_partition() {
                given.insert(membership.node_id);
            }
            nodes = nodes.max(membership.nodes);
        }
        if nodes > 1 && given.len() < nodes { Self::Ids } else { Self::None }
    }
}

/// A node's place in its cluster.
struct Membership {
    node_id: i32,
    nodes: usize,
}

impl Membership {
    fn read(dir: &LogDir) -> Option<Self> {
        let file = dir.storage().open(&dir.root().join(RAFT_STATE)).ok()?;
        let mut bytes = [0; MEMBERSHIP_AT + 2 * VARINT_BYTES_MAX];
        let len = read_full_at(&*file, 0, &mut bytes).ok()?;
        MAGICS.iter().find(|magic| bytes.starts_with(magic))?;
        let mut fields = Reader::new(bytes.get(MEMBERSHIP_AT..len)?, true);
        let node_id = fields.varint("node id").ok()?;
        let nodes = fields.varint("number of nodes").ok()?;
        let nodes = usize::try_from(nodes).ok().filter(|nodes| *nodes > 0)?;
        Some(Self { node_id, nodes })
    }
}

/// Whether the directory may belong to one of several `redrive-server` nodes, each of which has every partition. A state
/// file that cannot be read counts as that of a cluster.
pub fn may_be_replicated_by_servers(dir: &LogDir) -> bool {
    may_have_file(dir, RAFT_STATE) && Membership::read(dir).is_none_or(|membership| membership.nodes > 1)
}

/// Whether a server is replacing its partitions with the leader's, one at a time.
pub(super) fn is_installing_snapshot(dir: &LogDir) -> bool {
    may_have_file(dir, "redrive-raft-snapshot")
}

/// A lookup that fails for another reason does not show that the file is absent.
pub(super) fn may_have_file(dir: &LogDir, name: &str) -> bool {
    let found = dir.storage().resolve(&dir.root().join(name));
    !found.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}
