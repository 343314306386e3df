//! Reads the few facts that other programs need from the state file of a `redrive-server` node.

use std::io::{self, ErrorKind};

use super::log_dir::LogDir;
use crate::format::error::Error;
use crate::format::offsets_log::wire::Reader;
use crate::sys::io::storage::read_small;

pub(crate) const RAFT_STATE: &str = "redrive-raft-state";
pub(crate) const RAFT_LOG: &str = "redrive-raft-log";
const MAGICS: [&[u8]; 2] = [b"RDRAFT\0\x01", b"RDRAFT\0\x02"];
/// The state file grows with the topics and their partitions.
const STATE_BYTES_MAX: usize = 64 << 20;

/// A node's place in its cluster, and how it has stopped.
pub(crate) struct RaftState {
    pub(crate) node_id: i32,
    pub(crate) nodes: usize,
    /// Whether the node has shut down with every applied entry of its Raft log in its partitions.
    is_clean: bool,
}

impl RaftState {
    /// Returns `None` for a directory that is not a server's.
    pub(crate) fn read(dir: &LogDir) -> Result<Option<Self>, Error> {
        let path = dir.root().join(RAFT_STATE);
        let bytes = match read_small(&**dir.storage(), &path, STATE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == ErrorKind::NotFound && !dir.has_file(RAFT_LOG)? => return Ok(None),
            Err(e) => return Err(Error::io("read", path)(e)),
        };
        let Some(state) = Self::parse(&bytes) else {
            let damaged = io::Error::new(ErrorKind::InvalidData, "it is damaged, or from a later release");
            return Err(Error::io("read", path)(damaged));
        };
        Ok(Some(state))
    }

    /// Parses the state file. Both versions have the magic, the body's length and CRC, a CRC of those two, and the
    /// body. The body starts with two varints, the node's id and the number of nodes. Its last byte is 1 after a clean
    /// shutdown.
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
        Some(Self { node_id, nodes, is_clean: body.last() == Some(&1) })
    }
}

impl LogDir {
    /// Whether the directory belongs to a stopped `redrive-server` node that is not known to have shut down cleanly.
    ///
    /// A node syncs only its Raft log before it acknowledges a write, so any partition may then lack acknowledged
    /// records. Starting the server adds them. The result says nothing about how far a follower lags behind its leader.
    ///
    /// Cost: two lookups, or one small file.
    ///
    /// # Errors
    /// [`Error::NeedsRecovery`] while the node is starting; [`Error::Io`] if its state file cannot be read. If that file is
    /// missing or damaged, the result is `true`.
    pub fn may_lack_raft_records(&self) -> Result<bool, Error> {
        if self.has_running_owner()? {
            return Ok(false);
        }
        match RaftState::read(self) {
            Ok(state) => Ok(state.is_some_and(|state| !state.is_clean)),
            Err(Error::Io { source, .. })
                if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) =>
            {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }
}
