//! The program that wrote a log directory.

use crate::error::Error;
use crate::log_dir::{LogDir, RAFT_LOG, RAFT_STATE};

/// The program that wrote a log directory, according to the files that it keeps there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// A Kafka broker, or a program that leaves no files of its own.
    Broker,
    /// A [`Store`](crate::Store), which may have adopted a broker's directory.
    Store,
    /// `redrive-server`, which may also have adopted a broker's directory.
    Server,
    /// `redrive mirror`.
    Mirror,
}

/// The files that show each origin, in order of precedence.
pub(super) const ORIGIN_FILES: [(&str, Origin); 6] = [
    (RAFT_STATE, Origin::Server),
    (RAFT_LOG, Origin::Server),
    ("redrive-store.conf", Origin::Store),
    ("redrive-mirror.json", Origin::Mirror),
    ("redrive-mirror-offsets.json", Origin::Mirror),
    ("redrive-mirror-topics.json", Origin::Mirror),
];

impl Origin {
    /// Returns the origin of a directory. A file whose lookup fails counts as present, so the result is
    /// [`Broker`](Self::Broker) only if that is certain.
    ///
    /// Cost: six name lookups.
    pub fn of(dir: &LogDir) -> Self {
        let found = ORIGIN_FILES.into_iter().find(|(name, _)| dir.has_file(name).unwrap_or(true));
        found.map_or(Self::Broker, |(_, origin)| origin)
    }

    /// Like [`of`](Self::of), but fails instead of guessing. Use it to report the origin or to act on it.
    ///
    /// # Errors
    /// [`Error::Io`] if a lookup fails on which the result depends.
    pub fn try_of(dir: &LogDir) -> Result<Self, Error> {
        for (name, origin) in ORIGIN_FILES {
            if dir.has_file(name)? {
                return Ok(origin);
            }
        }
        Ok(Self::Broker)
    }
}
