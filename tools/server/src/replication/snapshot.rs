//! Snapshot transfer. A snapshot is a [`State`] plus the partitions up to its offsets, so taking one copies nothing.
//!
//! The leader streams the batches that the follower lacks. The follower spools them to a file, whose frames are the
//! state and then [`Piece`]s. It installs from that file, and repeats the installation after a crash.
//!
//! A *slot* is a partition's entry in the state. It has the partition's committed end offset.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use redrive::Store;
use redrive::log::LogView;
use redrive::types::Offset;
use serde::{Deserialize, Serialize};
use tempfile::TempPath;

use super::batches::{self, CHUNK_BYTES};
use super::error::{Error, Result};
use super::files::{self, FrameReader, FrameWriter};
use super::replica::Replica;
use super::rewind::rewind;
use super::topics;
use super::types::{SlotId, State, StateV1};

pub(super) type Snapshot = openraft::type_config::alias::SnapshotOf<super::types::Types, SnapshotData>;

pub(super) enum SnapshotData {
    /// This node's own snapshot, whose batches are in its store.
    Local(Box<State>),
    /// The file of a snapshot from the leader.
    Received(TempPath),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Piece {
    /// Keeps the partition up to an offset.
    Keep(SlotId, i64),
    /// Empties the partition, and restarts it at an offset.
    Reset(SlotId, i64),
    Batches(SlotId, Bytes),
    End,
}

/// Emits the pieces for a follower whose partitions are committed up to `follower_ends`.
pub(super) fn stream(
    state: &State,
    follower_ends: &BTreeMap<SlotId, i64>,
    mut emit: impl FnMut(Piece) -> io::Result<()>,
) -> Result {
    for (&id, slot) in &state.slots {
        // A partition that this node has not created yet is empty.
        let Some(partition) = &slot.partition else {
            emit(Piece::Keep(id, 0))?;
            continue;
        };
        let log = partition.log().view();
        let end = slot.end;
        let follower_end = follower_ends.get(&id).copied().unwrap_or(0);
        let mut range = follower_end.min(end).max(0)..end;
        if is_intact(&log, range.start, end)? {
            emit(Piece::Keep(id, range.start))?;
        } else {
            range.start = log.offsets().log_start_offset.0.min(end);
            emit(Piece::Reset(id, range.start))?;
        }
        while let Some(bytes) = batches::read(&log, &mut range, CHUNK_BYTES)? {
            emit(Piece::Batches(id, bytes))?;
        }
    }
    Ok(emit(Piece::End)?)
}

/// Whether the log still has a record at every offset in `start..end`. If it does not, the removed record may be a
/// marker or tombstone. A follower that missed it would keep the records that it affects, so it must start over.
fn is_intact(log: &LogView, start: i64, end: i64) -> Result<bool> {
    let mut records = 0;
    batches::for_each(log, start..end, |frame| records += i64::from(frame.records_count()))?;
    Ok(records == end - start)
}

/// A snapshot that is being received. Dropping it deletes the file.
pub(super) struct Download {
    pub writer: FrameWriter,
    path: TempPath,
}

impl Download {
    pub(super) fn new(dir: &Path, state: &State) -> io::Result<Self> {
        let (file, path) = tempfile::NamedTempFile::with_prefix_in(files::DOWNLOAD, dir)?.into_parts();
        let mut writer = FrameWriter::new(file)?;
        writer.write(state)?;
        Ok(Self { writer, path })
    }

    pub(super) fn finish(self) -> io::Result<TempPath> {
        self.writer.file.sync_data().map(|()| self.path)
    }
}

/// Brings a following store to the snapshot in a file. Repeating it after an interruption gives the same result.
pub(super) fn install(store: &Store, path: &Path) -> Result<Replica> {
    let mut reader = File::open(path).and_then(FrameReader::new).map_err(Error::file(path))?;
    let state = if reader.is_v1 { reader.require::<StateV1>().map(State::from) } else { reader.require() };
    let state = State { deleted: Vec::new(), ..state.map_err(Error::file(path))? };
    topics::delete_others(store, &state)?;
    let partitions = BTreeMap::from_iter(topics::open_missing(store, &state)?);
    let partition = |id: SlotId| {
        partitions.get(&id).ok_or_else(|| Error::stopped("a snapshot names an unknown partition"))
    };

    loop {
        match reader.require().map_err(Error::file(path))? {
            Piece::Keep(id, end) => rewind(partition(id)?, end)?,
            Piece::Reset(id, start) => partition(id)?.reset(Offset(start))?,
            Piece::Batches(id, bytes) => partition(id)?.append_as_follower(&bytes)?,
            Piece::End => break,
        }
    }

    let mut replica = Replica::new(state);
    for (id, partition) in partitions {
        batches::pad(&partition, replica.state.slots[&id].end)?;
        replica.attach(id, partition)?;
    }
    tracing::info!(bytes = reader.position, "installed a snapshot");
    Ok(replica)
}
