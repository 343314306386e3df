//! Whose directory is this? The engine, the commands and the server all ask here.
//!
//! | evidence | meaning |
//! |---|---|
//! | the files of a server or a mirror | the directory is that program's |
//! | the [head](crate::log_dir::files::recorded_owner) of the settings file | it belongs to `Logs`, a store or a replica |
//! | a `meta.properties` that is not the [guard](crate::log_dir::files::guard) | Kafka has formatted it, and can start on it |
//!
//! Releases up to 0.10.0 wrote neither an owner nor the guard. Their other files show the owner, until the next writable
//! open records it.

use std::io::ErrorKind;

use super::log_dir::LogDir;
use super::raft_state::{RAFT_LOG, RAFT_STATE};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::log::journal::JournalFiles;
use crate::log_dir::files::guard::Identity;
use crate::log_dir::files::recorded_owner::RecordedOwner;
use crate::log_dir::files::settings_file;
use crate::runtime::checkpoint::StoreFileKind;
use crate::sys::io::{Entry, EntryKind};

/// The program that wrote a log directory, according to the files that it keeps there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// A Kafka broker, or a program that leaves no files of its own.
    Broker,
    /// A [`Store`](crate::Store), with or without replicas. It may have adopted a broker's directory.
    Store,
    /// `redrive-server`, which may also have adopted a broker's directory.
    Server,
    /// `redrive mirror`.
    Mirror,
    /// [`Logs`](crate::Logs), from release 0.11.0 on. A store may have opened the directory too.
    Logs,
}

/// The files that show each origin, in order of precedence. The content of the settings file tells a store from `Logs`.
pub(crate) const ORIGIN_FILES: [(&str, Origin); 6] = [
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
    /// Cost: up to six name lookups, and one short read.
    pub fn of(dir: &LogDir) -> Self {
        let found = ORIGIN_FILES.into_iter().find(|(name, _)| dir.has_file(name).unwrap_or(true));
        found.map_or(Self::Broker, |(_, origin)| origin.with_recorded_owner(dir).unwrap_or(origin))
    }

    /// Like [`of`](Self::of), but fails instead of guessing. Use it to report the origin or to act on it.
    ///
    /// # Errors
    /// [`Error::Io`] if a lookup or a read fails on which the result depends.
    pub fn try_of(dir: &LogDir) -> Result<Self, Error> {
        for (name, origin) in ORIGIN_FILES {
            if dir.has_file(name)? {
                return origin.with_recorded_owner(dir);
            }
        }
        Ok(Self::Broker)
    }

    fn with_recorded_owner(self, dir: &LogDir) -> Result<Self, Error> {
        let is_logs = self == Self::Store && matches!(dir.recorded_owner()?, RecordedOwner::Logs(_));
        Ok(if is_logs { Self::Logs } else { self })
    }
}

/// Each of these fails with [`Error::Io`] if a file cannot be read on which its result depends.
#[doc(hidden)]
impl LogDir {
    /// Whether the directory has a `meta.properties`, valid or not, that is not the guard.
    pub fn has_broker_identity(&self) -> Result<bool, Error> {
        Ok(matches!(self.identity()?, Identity::Broker(_)))
    }

    /// Whether the directory is a broker's, or was before its adoption. It may then have only some partitions of a topic.
    pub fn comes_from_broker(&self) -> Result<bool, Error> {
        Ok(self.has_broker_identity()? || self.has(StoreFileKind::AdoptedIdentity)?)
    }

    /// Whether the directory has a broker's identity, and no store or `Logs` has used it.
    pub fn belongs_to_kafka(&self) -> Result<bool, Error> {
        if !self.has_broker_identity()? || !matches!(Origin::try_of(self)?, Origin::Broker | Origin::Mirror) {
            return Ok(false);
        }
        // Up to release 0.10.0, the reserve was the only file that `Logs` left in the log directory itself.
        Ok(!self.has(StoreFileKind::Reserve)?)
    }

    /// Whether the directory is that of a replicated store that is not a server's.
    pub fn belongs_to_replica(&self) -> Result<bool, Error> {
        if Origin::try_of(self)? != Origin::Store {
            return Ok(false);
        }
        if self.is_recorded_as_replica()? {
            return Ok(true);
        }
        // An open writes the guard only after the owner. So with the guard, a file that names no owner is a store's.
        Ok(self.identity()? == Identity::Absent && self.has_files_of_old_replica()?)
    }

    /// Whether a store runs the directory, by itself or in a server, and no broker can have used it since.
    pub(crate) fn is_only_run_by_store(&self) -> Result<bool, Error> {
        Ok(matches!(Origin::try_of(self)?, Origin::Store | Origin::Server) && !self.has_broker_identity()?)
    }

    /// Whether the settings file says that the directory is a replica's.
    pub(crate) fn is_recorded_as_replica(&self) -> Result<bool, Error> {
        Ok(self.recorded_owner()? == RecordedOwner::Replica)
    }

    /// Whether the files of a store up to release 0.10.0 are those of a replica. In doubt they are not, because a healthy
    /// store must open.
    ///
    /// A replica has no journal. But neither has a store of release 0.1.0, a backup of release 0.2.0, or a store whose
    /// journal is lost or was applied by another program.
    fn has_files_of_old_replica(&self) -> Result<bool, Error> {
        // Replicas share a source of producer ids, so they have no file for them.
        if JournalFiles::list(self.storage(), self.root())?.exist() || self.has(StoreFileKind::ProducerIds)? {
            return Ok(false);
        }

        // A store that has only visited a directory of `Logs` has stored no topic of its own.
        if !settings_file::has_store_topics(&**self.storage(), self.root())? {
            return Ok(false);
        }

        let state = self.root().join(format!("{TRANSACTION_STATE_TOPIC}-0"));
        let entries = match self.storage().list(&state) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            listed => listed.map_err(Error::io("list", &state))?,
        };
        let is = |entry: &Entry, kind| entry.name.to_str().and_then(StoreFileKind::of) == Some(kind);
        if entries.iter().any(|entry| is(entry, StoreFileKind::Witness)) {
            return Ok(false);
        }

        // A single store without a file of producer ids has had no transaction. One with a reserve is from a release
        // with a journal.
        let has_records =
            |entry: &Entry| is(entry, StoreFileKind::Segment) && entry.kind != EntryKind::File { len: 0 };
        Ok(entries.iter().any(has_records) || self.has(StoreFileKind::Reserve)?)
    }

    pub(crate) fn identity(&self) -> Result<Identity, Error> {
        Identity::read(&**self.storage(), self.root())
    }

    fn recorded_owner(&self) -> Result<RecordedOwner, Error> {
        RecordedOwner::read_without_policies(&**self.storage(), self.root())
    }

    fn has(&self, kind: StoreFileKind) -> Result<bool, Error> {
        self.has_file(kind.facts().name)
    }
}
