//! How far the directories of `redrive-server` nodes can be trusted to be consistent across partitions.
//!
//! A follower that is far behind installs a Raft snapshot, which is a copy of the leader's partitions up to certain
//! offsets. A transactional id may have a newer record after those offsets, and the leader's compaction may then have
//! removed all its older ones. The snapshot then has no record of that id, and the follower lacks the id until it has
//! caught up. The follower's files do not show whether it has caught up.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use crate::error::Error;
use crate::io::storage::read_small;
use crate::log_dir::LogDir;
use crate::offsets_log::wire::Reader;

pub(super) const RAFT_STATE: &str = "redrive-raft-state";
pub(super) const RAFT_LOG: &str = "redrive-raft-log";
pub(super) const RAFT_SNAPSHOT: &str = "redrive-raft-snapshot";
const MAGICS: [&[u8]; 2] = [b"RDRAFT\0\x01", b"RDRAFT\0\x02"];
/// The state file grows with the topics and their partitions.
const STATE_BYTES_MAX: usize = 64 << 20;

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
    /// Whether the lag can explain a data record that the coordinators do not account for. `is_id_known` says whether
    /// they have the producer's transactional id. Missing ids cannot explain a known one: a snapshot either omits all
    /// of an id's records, or has its latest record up to the snapshot's end.
    pub(super) fn may_explain(self, is_id_known: bool) -> bool {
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
            let membership = match Membership::read(dir) {
                Ok(Some(membership)) => membership,
                Ok(None) => continue,
                // The state file cannot be read, so assume that this is one node of several.
                Err(_) => return Self::Ids,
            };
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
    /// Returns `None` for a directory that is not a server's.
    fn read(dir: &LogDir) -> Result<Option<Self>, Error> {
        let path = dir.root().join(RAFT_STATE);
        let bytes = match read_small(&**dir.storage(), &path, STATE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == ErrorKind::NotFound && !may_have_file(dir, RAFT_LOG) => return Ok(None),
            Err(e) => return Err(Error::io("read", path)(e)),
        };
        let Some(membership) = Self::parse(&bytes) else {
            let damaged = io::Error::new(ErrorKind::InvalidData, "it is damaged, or from a later release");
            return Err(Error::io("read", path)(damaged));
        };
        Ok(Some(membership))
    }

    /// Parses the state file. Both versions have the magic, the body's length and CRC, a CRC of those two, and the
    /// body. The body starts with two varints: the node's id and the number of nodes.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let frame = MAGICS.iter().find_map(|magic| bytes.strip_prefix(*magic))?;
        let (length, rest) = frame.split_first_chunk()?;
        let (body_crc, rest) = rest.split_first_chunk()?;
        let (_header_crc, rest) = rest.split_first_chunk::<4>()?;
        let body = rest.get(..u32::from_be_bytes(*length) as usize)?;
        if crc32c::crc32c(body) != u32::from_be_bytes(*body_crc) {
            return None;
        }

        let is_flexible = true;
        let mut fields = Reader::new(body, is_flexible);
        let node_id = fields.varint("node id").ok()?;
        let nodes = fields.varint("number of nodes").ok()?;
        let nodes = usize::try_from(nodes).ok().filter(|nodes| *nodes > 0)?;
        Some(Self { node_id, nodes })
    }
}

/// Whether the directory belongs to one of several `redrive-server` nodes, each of which has every partition.
///
/// # Errors
/// [`Error::Io`] if it is a server's, but its state file is missing, damaged or unreadable.
pub fn is_replicated_by_servers(dir: &LogDir) -> Result<bool, Error> {
    Ok(Membership::read(dir)?.is_some_and(|membership| membership.nodes > 1))
}

/// Whether a server is known to be replacing its partitions with the leader's, one at a time.
pub(super) fn is_installing_snapshot(dir: &LogDir) -> bool {
    dir.storage().resolve(&dir.root().join(RAFT_SNAPSHOT)).is_ok()
}

/// Whether a file exists or its lookup fails. A failed lookup does not show that the file is absent.
fn may_have_file(dir: &LogDir, name: &str) -> bool {
    dir.has_file(name).unwrap_or(true)
}
