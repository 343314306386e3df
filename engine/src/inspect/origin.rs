//! The program that wrote a log directory.

use super::server_nodes::{RAFT_LOG, RAFT_STATE, may_have_file};
use crate::log_dir::LogDir;

/// The program that wrote a log directory, according to the files that it keeps there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// A Kafka broker, or a program that leaves no files of its own.
    Broker,
    /// A [`Store`](crate::Store), which may have adopted a broker's directory.
    Store,
    /// `redrive-server`, likewise.
    Server,
    /// `redrive mirror`.
    Mirror,
}

impl Origin {
    /// Cost: six name lookups.
    pub fn of(dir: &LogDir) -> Self {
        let files = [
            (RAFT_STATE, Self::Server),
            (RAFT_LOG, Self::Server),
            ("redrive-store.conf", Self::Store),
            ("redrive-mirror.json", Self::Mirror),
            ("redrive-mirror-offsets.json", Self::Mirror),
            ("redrive-mirror-topics.json", Self::Mirror),
        ];
        let found = files.into_iter().find(|(name, _)| may_have_file(dir, name));
        found.map_or(Self::Broker, |(_, origin)| origin)
    }
}
