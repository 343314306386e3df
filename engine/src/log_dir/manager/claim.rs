//! The *claim*: a writable open of a store or of `Logs` checks that it may own the directory, and then records that it does.
//!
//! | directory | `Logs` | a store | a replica | a server |
//! |---|---|---|---|---|
//! | new, or copied partitions | takes it | takes it | takes it | takes it |
//! | Kafka's | with `adopt` | with `adopt` | with `adopt` | with `adopt` |
//! | of `Logs` | owns it | visits it | takes it | visits it |
//! | a store's | refused | owns it | takes it | takes it |
//! | a replica's | refused | with `adopt` | owns it | with `adopt` |
//! | a single server's | refused | visits it | refused | owns it |
//! | of a server with peers | refused | refused | refused | owns it |
//!
//! For `Logs`, a directory is a store's once a store has stored a topic in it, and Kafka's as long as only a store has adopted it.
//! The commands make no claim, so they leave a directory to its owner.

use std::io::ErrorKind;
use std::path::Path;

use crate::format::error::Error;
use crate::log_dir::files::directory_name::DirectoryName;
use crate::log_dir::files::guard::{self, Identity};
use crate::log_dir::files::recorded_owner::{RecordedOwner, TopicPolicies};
use crate::log_dir::files::settings_file;
use crate::log_dir::view::{LogDir, Origin, RaftState};
use crate::sys::io::Storage;

/// The kind of store that opens a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreRole {
    Single,
    Replica,
    /// The store of a `redrive-server`. It records no replica, because the server's own files show whether it has peers.
    Server,
}

/// A claim that was allowed, and is not recorded yet.
#[derive(Debug)]
pub(crate) struct Claim {
    identity: Identity,
    adopts: bool,
    /// What the settings file says now.
    stored: RecordedOwner,
    /// What it is going to say.
    pub(crate) owner: RecordedOwner,
}

impl Claim {
    /// Fails unless a store may open the locked directory. `stored` is the head of its settings file. It only reads.
    pub(crate) fn of_store(
        dir: &LogDir,
        stored: &RecordedOwner,
        role: StoreRole,
        adopts: bool,
    ) -> Result<Self, Error> {
        if !adopts {
            refuse_kafka(dir, "StoreOptions")?;
        }
        if Origin::try_of(dir)? == Origin::Server {
            match role {
                StoreRole::Server => {}
                StoreRole::Single => refuse_server_with_peers(dir)?,
                // A replica leaves no witness file, so the server would truncate its records unnoticed.
                StoreRole::Replica => {
                    return Err(refusal(
                        dir,
                        "belongs to a redrive-server; open it with StoreOptions::read_only, or open a copy without its \
                         redrive-raft-* files",
                    ));
                }
            }
        }
        if !adopts && role != StoreRole::Replica && dir.belongs_to_replica()? {
            return Err(refusal(
                dir,
                "belongs to a replica, which would diverge from its leader; open it with StoreOptions::replicated or \
                 read_only, or make it a single store with StoreOptions::adopt",
            ));
        }

        let owner = match (role, stored) {
            (StoreRole::Replica, _) => RecordedOwner::Replica,
            (_, RecordedOwner::Logs(_)) => stored.clone(),
            _ => RecordedOwner::Store,
        };
        Ok(Self { identity: dir.identity()?, adopts, stored: stored.clone(), owner })
    }

    /// Fails unless `Logs` may open the locked directory. `update` gets the stored policies, and returns those to store, or
    /// refuses the open. It only reads.
    pub(crate) fn of_logs(
        dir: &LogDir,
        adopts: bool,
        update: impl FnOnce(&TopicPolicies) -> Result<TopicPolicies, Error>,
    ) -> Result<Self, Error> {
        if dir.belongs_to_replica()? {
            return Err(refusal(
                dir,
                "belongs to a Store with replicas; open it with StoreOptions::replicated",
            ));
        }
        // Retention with other settings than the store's could delete its records.
        if settings_file::has_store_topics(&**dir.storage(), dir.root())?
            || Origin::try_of(dir)? == Origin::Server
        {
            return Err(refusal(dir, "belongs to a Store; open it with Store::open"));
        }
        if !adopts {
            refuse_kafka(dir, "LogsOptions")?;
            refuse_adopted_by_store(dir)?;
            refuse_strays(dir)?;
        }

        let stored = RecordedOwner::read(&**dir.storage(), dir.root())?;
        let policies = match &stored {
            RecordedOwner::Logs(policies) => update(policies)?,
            RecordedOwner::Store | RecordedOwner::Replica => update(&TopicPolicies::new())?,
        };
        Ok(Self { identity: dir.identity()?, adopts, stored, owner: RecordedOwner::Logs(policies) })
    }

    /// Durably records the claim, and writes nothing if the directory shows it already. Call it once nothing else can refuse
    /// the open, and before any job runs.
    pub(crate) fn record(&self, storage: &dyn Storage, root: &Path) -> Result<(), Error> {
        // This comes before the settings. After a crash in between, the directory would count as used, so the next open
        // would not need `adopt`, and would leave it unguarded.
        if let Identity::Broker(identity) = &self.identity
            && self.adopts
        {
            guard::replace_identity(storage, root, identity)?;
            tracing::info!(?root, "adopted a broker's log directory");
        }
        if self.owner != self.stored {
            self.owner.write(storage, root)?;
        }
        // This comes after the settings, because an old replica with the guard would be taken for a single store.
        if self.identity == Identity::Absent {
            guard::write(storage, root)?;
        }
        Ok(())
    }
}

fn refusal(dir: &LogDir, cause_and_remedy: &str) -> Error {
    Error::Config { reason: format!("{} {cause_and_remedy}", dir.root().display()) }
}

/// `options` is the name of the caller's type of options.
fn refuse_kafka(dir: &LogDir, options: &str) -> Result<(), Error> {
    if !dir.belongs_to_kafka()? {
        return Ok(());
    }
    let reason = format!(
        "is a Kafka broker's log directory, and an open would change its transactions and records; read it with \
         redrive::replay or StoreOptions::read_only, or take it from Kafka for good with {options}::adopt"
    );
    Err(refusal(dir, &reason))
}

/// Such a directory has a broker's topics, and no policies with which the settings of `Logs` could be compared.
fn refuse_adopted_by_store(dir: &LogDir) -> Result<(), Error> {
    if !dir.is_only_run_by_store()? || !dir.comes_from_broker()? {
        return Ok(());
    }
    Err(refusal(
        dir,
        "belongs to a Store that has adopted it from Kafka; open it with Store::open, or apply these settings to all its \
         topics with LogsOptions::adopt",
    ))
}

/// A single store would end transactions that the server's peers decide, and publish records that they lack.
fn refuse_server_with_peers(dir: &LogDir) -> Result<(), Error> {
    let may_have_peers = match RaftState::read(dir) {
        Ok(state) => state.is_some_and(|state| state.nodes > 1),
        // The state file is lost or damaged.
        Err(Error::Io { source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) =>
        {
            true
        }
        Err(error) => return Err(error),
    };
    if !may_have_peers {
        return Ok(());
    }
    Err(refusal(
        dir,
        "belongs to a redrive-server that may have peers, from which it would diverge; open it with \
         StoreOptions::read_only, or open a copy without its redrive-raft-* files",
    ))
}

/// Refuses a directory of `Logs` on which Kafka has started for lack of a guard. Its logs would start again at offset 0.
fn refuse_strays(dir: &LogDir) -> Result<(), Error> {
    if dir.meta_properties().is_none() {
        return Ok(());
    }
    let names =
        dir.notices().iter().filter_map(|notice| DirectoryName::parse(notice.path.file_name()?.to_str()?));
    for DirectoryName { topic_partition: name, .. } in names {
        let is_missing = dir.partitions().iter().all(|one| one.topic_partition != name);
        if let Some(remedy) = dir.explain_stray(&name).filter(|_| is_missing) {
            let reason = format!(
                "partition {name} is missing: {remedy}, or open without them with LogsOptions::adopt"
            );
            return Err(Error::Config { reason });
        }
    }
    Ok(())
}
