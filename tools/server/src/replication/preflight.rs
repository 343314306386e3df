//! Checks a log directory before the store opens it, so that a refused directory is unchanged.
//!
//! The only files that this module writes are the copies of the batches that `--accept-data-loss` gives up.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redrive::Store;
use redrive::internals::{FileUsers, Overlay, StoreFileKind, has_intact_batch, is_open_elsewhere};
use redrive::io::{FileSystem, Storage};
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::{META_PROPERTIES, RECOVERY_POINTS};
use redrive::store::StoreOptions;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::{Offset, TopicPartition};
use tracing::subscriber::{NoSubscriber, with_default};

use super::batches::{self, CHUNK_BYTES};
use super::error::{Error, Result};
use super::options::Options;
use super::rewind::Gap;
use super::types::{Slot, State};
use super::{files, seed};

/// How long another process gets to close a file. A child process has its parent's files until it starts its program.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Fails unless the server may open the directory with the options `store`. Returns the options with which to do so.
pub(super) fn check(path: &Path, options: &Options, store: StoreOptions) -> Result<StoreOptions> {
    let dir = match LogDir::open(Arc::new(FileSystem), path) {
        Ok(dir) if !dir.is_single_partition() => dir,
        // An empty directory with a name such as `data-1` counts as a partition too.
        Ok(_) if fs::read_dir(path).map_err(Error::file(path))?.next().is_some() => {
            return Err(Error::Invalid(format!(
                "{path:?} is a partition's directory; pass the log directory that contains it"
            )));
        }
        // The store creates its files in a missing or empty directory.
        Ok(_) | Err(redrive::Error::NotALogDirectory { .. }) => return refuse_nested(path).map(|()| store),
        Err(_) if !path.exists() => return refuse_nested(path).map(|()| store),
        Err(error) => return Err(error.into()),
    };

    if !options.adopt && dir.belongs_to_kafka()? {
        return Err(Error::Invalid(format!(
            "{path:?} is a Kafka broker's log directory, and Kafka cannot use it again once this server has; stop the \
             broker, keep a copy, and pass --adopt"
        )));
    }
    if !options.adopt && dir.belongs_to_replica()? {
        return Err(Error::Invalid(format!(
            "{path:?} belongs to a replicated store, and would diverge from its leader; keep a copy, and pass --adopt"
        )));
    }
    // The store refuses a locked directory by itself.
    if !dir.is_held() {
        refuse_writers(&dir)?;
    }
    let saved = seed::read(path)?;
    if let Some(saved) = &saved
        && !was_opened_by_store(&dir)?
    {
        return Ok(store.durable_ends(durable_ends(path, &saved.state)?));
    }

    // Another program has written last. Recover its files in memory first, to see what would be lost.
    let overlay = Overlay::new(Arc::new(FileSystem));
    let trial = store.clone().storage(Arc::new(overlay.clone())).set("log.cleaner.threads", 0);
    with_default(NoSubscriber::default(), || {
        let trial = trial.open(path)?;
        refuse_loss(&dir, &trial, &overlay)?;
        match saved {
            Some(saved) if !saved.is_clean => save_later_batches(&trial, path, &saved.state, options),
            _ => Ok(()),
        }
    })?;
    Ok(store)
}

/// The offsets below which the store's recovery must keep the partitions. The Raft log restores only the records after the
/// snapshot `state`, and a single node has no other copy of the earlier ones.
pub(super) fn durable_ends(dir: &Path, state: &State) -> Result<BTreeMap<TopicPartition, Offset>> {
    // A received snapshot replaces partitions without a sync, and its installation is repeated after a crash.
    if dir.join(files::SNAPSHOT).exists() {
        return Ok(BTreeMap::new());
    }

    // A power loss may have torn the empty batch that was to fill a gap.
    let gap = Gap::read(dir)?;
    let end_of = |slot: &Slot| {
        let end = gap.as_ref().map_or(slot.end, |gap| gap.records_end(slot));
        (TopicPartition::new(&*slot.topic, slot.index), Offset(end))
    };
    Ok(state.slots.values().map(end_of).collect())
}

/// Refuses a new log directory inside another, whose owner does not start if it finds an unknown subdirectory.
fn refuse_nested(path: &Path) -> Result {
    let absolute = std::path::absolute(path).map_err(Error::file(path))?;
    let Some(existing) = absolute.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()) else {
        return Ok(());
    };
    let marks = [META_PROPERTIES, RECOVERY_POINTS, StoreFileKind::Settings.facts().name];
    let mut parents = existing.ancestors().skip(usize::from(path.exists()));
    match parents.find(|parent| marks.iter().any(|name| parent.join(name).exists())) {
        Some(outer) => Err(Error::Invalid(format!(
            "{path:?} is inside the log directory {outer:?}; choose another --log-dir"
        ))),
        None => Ok(()),
    }
}

/// Refuses a directory if another process is writing to a partition, as a broker does whose `.lock` was deleted. Readers
/// are allowed.
fn refuse_writers(dir: &LogDir) -> Result {
    let started = Instant::now();
    for partition in dir.partitions() {
        // The store reports a partition or a segment that cannot be read.
        let paths = fs::read_dir(&partition.path).into_iter().flatten().flatten().map(|entry| entry.path());
        let segments = paths.filter(|path| is_segment(path) && path.is_file());
        let Some(active) = segments.max() else { continue };
        let Ok(file) = File::open(&active) else { continue };
        while is_open_elsewhere(&file, FileUsers::Writers) == Some(true) {
            if started.elapsed() >= CLOSE_TIMEOUT {
                return Err(Error::Invalid(format!(
                    "another process has {active:?} open for writing, such as a broker whose .lock was deleted; stop that \
                     process, which `fuser -v` names"
                )));
            }
            thread::sleep(CLOSE_TIMEOUT / 10);
        }
    }
    Ok(())
}

/// Refuses a directory whose recovery, by the store `trial` on `overlay`, has given up more than torn tails. A replicated
/// store does so to fetch the records again, but no other node has the records of another program.
fn refuse_loss(dir: &LogDir, trial: &Store, overlay: &Overlay) -> Result {
    let refusal = |place: &Path, cause: String| {
        Error::Invalid(format!(
            "{place:?} {cause}; restore it, or accept the loss with `redrive recover --in-place --accept-data-loss`"
        ))
    };
    if let Some(loss) = seed::lost_end(trial)? {
        let cause = format!("is damaged or incomplete from offset {}, which was flushed", loss.offsets.start);
        return Err(refusal(&loss.directory, cause));
    }

    for partition in dir.partitions() {
        // The store has already refused damage in any earlier segment, which would leave a hole.
        let Ok((log, _)) = dir.listing(partition) else { continue };
        let Some(last) = log.segments.iter().rfind(|segment| segment.len > 0) else { continue };
        // Recovery may have completed the segment's replacement or deletion.
        let Ok(kept) = overlay.open(&last.path).and_then(|file| file.size()) else { continue };
        let loses_batches = || FileSystem.open(&last.path).and_then(|file| has_intact_batch(&*file, kept));
        if kept < last.len && loses_batches().map_err(Error::file(&last.path))? {
            return Err(refusal(
                &last.path,
                format!("is damaged at byte {kept}, and has intact batches after it"),
            ));
        }
    }
    Ok(())
}

/// Whether an embedded [`Store`] has opened the directory for writing since the server did. Such a store puts a witness
/// file into the transaction log, and the server's store removes it.
fn was_opened_by_store(dir: &LogDir) -> Result<bool> {
    let path = dir.root().join(format!("{TRANSACTION_STATE_TOPIC}-0"));
    let entries = match fs::read_dir(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.map_err(Error::file(&path))?,
    };
    for entry in entries {
        if kind_of(&entry.map_err(Error::file(&path))?.path()) == Some(StoreFileKind::Witness) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn kind_of(path: &Path) -> Option<StoreFileKind> {
    StoreFileKind::of(path.file_name()?.to_str()?)
}

/// Whether a file is a segment, and has no temporary suffix such as `.deleted`.
fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
        && kind_of(path) == Some(StoreFileKind::Segment)
}

/// Saves the batches after the snapshot `state` of a crashed node, or refuses without consent. The node is going to
/// truncate them, and its Raft log restores only those that the node itself has written.
fn save_later_batches(trial: &Store, dir: &Path, state: &State, options: &Options) -> Result {
    for partition in trial.broker().partitions() {
        let name = partition.topic_partition();
        let slot = state.slots.values().find(|slot| slot.topic == name.topic && slot.index == name.partition);
        let offsets = partition.offsets();
        let start = slot.map_or(0, |slot| slot.end).max(offsets.log_start_offset.0);
        let mut range = start..offsets.log_end_offset.0;
        if range.is_empty() {
            continue;
        }
        if !options.accept_data_loss {
            return Err(Error::Invalid(format!(
                "another program has opened {dir:?} since this node crashed, and replaying the Raft log would remove \
                 the records that it has written, such as any in {name} from offset {start}; pass --accept-data-loss, \
                 which saves them in redrive-removed-* files, or start a new cluster from this directory, as in \
                 \"Replacing a node\" in docs/embedding/server.md"
            )));
        }

        let prefix = format!("{}{name}-{start}-", files::REMOVED);
        let copy = tempfile::Builder::new().prefix(&prefix).suffix(".log").tempfile_in(dir);
        let mut copy = copy.map_err(Error::file(dir))?;
        while let Some(bytes) = batches::read(&partition.log().view(), &mut range, CHUNK_BYTES)? {
            copy.write_all(&bytes).map_err(Error::file(dir))?;
        }
        let (file, path) = copy.keep().map_err(|error| Error::file(dir)(error.error))?;
        file.sync_all().and_then(|()| files::sync_parent(&path)).map_err(Error::file(&path))?;
    }
    Ok(())
}
