//! Connects the replica to openraft, and persists its state.
//!
//! Applying a command such as CreateTopic changes only the replicated state. The store does the command's I/O later,
//! which is called *settling*. A *snapshot* is that state, saved after a sync of the partitions.
//!
//! The *replica* holds the current state and applies entries to the store. The *saved* state is the last snapshot, as
//! the state file has it. A *slot* is a partition's entry in the state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, StoredMembershipOf};
use openraft::{EntryPayload, LogIdOptionExt, RaftSnapshotBuilder};
use parking_lot::Mutex;
use redrive::Store;
use redrive::types::Offset;
use tokio::sync::{Notify, watch};
use tokio::task::block_in_place;

use super::error::{Error, Result};
use super::producer_ids::ProducerIdFloor;
use super::raft_log::RaftLog;
use super::replica::Replica;
use super::snapshot::{self, Download, Snapshot, SnapshotData};
use super::types::{ClusterId, Command, Entry, LogId, NodeId, Reply, Saved, Seed, State, Types};
use super::{files, rewind, seed, topics};

pub(super) type Raft = openraft::Raft<Types, Arc<StateMachine>>;

/// The cluster as clients should see it.
#[derive(Default)]
pub(super) struct Status {
    /// This node appears here only while its store is leading.
    pub leader: Option<NodeId>,
    pub term: u64,
    pub cluster_id: Option<ClusterId>,
    pub brokers: BTreeMap<NodeId, (String, u16)>,
    /// The index after the latest change. A change is an installed snapshot, or any applied entry except an append.
    pub changed_end: u64,
    /// The store reflects all commands below this index.
    pub settled_end: u64,
    /// The topics for which the store does not reflect the applied commands yet.
    pub unsettled_topics: BTreeSet<String>,
}

pub(super) struct StateMachine {
    pub store: Store,
    pub dir: PathBuf,
    pub seed: Seed,
    /// Held during I/O, so tasks that could wait for it use `block_in_place`.
    pub replica: Mutex<Replica>,
    pub status: watch::Sender<Status>,
    pub producer_ids: ProducerIdFloor,
    /// Notified when [`settle`](Self::settle) may have work.
    pub unsettled: Notify,
    /// Held while topics change and while a snapshot is taken or installed. Locked before `saved`.
    settling: Mutex<()>,
    /// The contents of the state file. Locked before `replica`.
    saved: Mutex<Saved>,
}

impl StateMachine {
    /// Restores the last snapshot. Raft then applies the later committed entries again, without waiting for a leader.
    pub(super) fn open(
        store: Store,
        dir: &Path,
        node_id: NodeId,
        voters: BTreeSet<NodeId>,
    ) -> Result<(Arc<Self>, RaftLog)> {
        let mut saved = seed::load(&store, dir, node_id, voters)?;
        // The steps below truncate the partitions to the snapshot, and the Raft log's entries then restore the rest. So
        // open that log first: if it is unreadable, nothing has been truncated.
        let log = RaftLog::open(dir)?;
        remove_downloads(dir).map_err(Error::file(dir))?;
        rewind::resume(&store, dir)?;

        let was_installing = dir.join(files::SNAPSHOT).exists();
        let replica = if was_installing {
            finish_install(&store, dir, &mut saved)?
        } else {
            let state = saved.state.clone();
            // Clear the mark of a clean shutdown.
            save(dir, &mut saved, state.clone())?;
            Replica::new(state)
        };

        let status = watch::Sender::new(Status {
            brokers: replica.state.brokers.clone(),
            cluster_id: replica.state.cluster_id,
            changed_end: replica.state.meta.last_log_id.next_index(),
            ..Status::default()
        });
        let machine = Self {
            store,
            dir: dir.to_owned(),
            seed: saved.seed.clone(),
            replica: replica.into(),
            status,
            producer_ids: ProducerIdFloor::open(dir)?,
            unsettled: Notify::new(),
            settling: Mutex::default(),
            saved: saved.into(),
        };
        machine.settle()?;
        // `settle` has attached the partitions to the replica's state. Copy them to the saved state, because a snapshot
        // for a follower is read through it.
        machine.saved.lock().state = machine.replica.lock().state.clone();
        Ok((Arc::new(machine), log))
    }

    /// Does the I/O of the commands applied so far: deletes and creates topics, and deletes records. It can take
    /// seconds, while later entries continue to be applied.
    pub(super) fn settle(&self) -> Result {
        let _settling = self.settling.lock();
        let state = self.replica.lock().state.clone();
        self.producer_ids.raise(state.next_producer_id)?;

        if !state.deleted.is_empty() {
            self.delete_topics(&state.deleted)?;
        }

        let opened = BTreeMap::from_iter(topics::open_missing(&self.store, &state)?);
        opened.iter().try_for_each(|(id, partition)| self.replica.lock().attach(*id, partition.clone()))?;
        for (id, slot) in &state.slots {
            if let Some(partition) = slot.partition.as_ref().or(opened.get(id))
                && partition.offsets().log_start_offset.0 < slot.start
            {
                partition.log().increment_log_start_offset(Offset(slot.start))?;
            }
        }

        // The replica stays locked until the status is sent. Without the lock, a later entry could change a topic in
        // between, and this older status would then show that topic as settled.
        let replica = self.replica.lock();
        self.status.send_modify(|status| {
            status.settled_end = state.meta.last_log_id.next_index();
            status.unsettled_topics = replica.state.unsettled_topics();
        });
        Ok(())
    }

    /// Deletes topics from the store. `names` is a prefix of the state's `deleted` list. The caller holds `settling`.
    fn delete_topics(&self, names: &[String]) -> Result {
        // Take a snapshot first. A restart replays from the last snapshot, which must not need these partitions.
        self.take_snapshot()?;
        names.iter().try_for_each(|name| topics::delete(&self.store, name))?;

        // Save that the deletions are done, or a restart would delete a later topic of the same name.
        let mut saved = self.saved.lock();
        self.replica.lock().state.deleted.drain(..names.len());
        let still_to_delete = saved.state.deleted[names.len()..].to_vec();
        let state = State { deleted: still_to_delete, ..saved.state.clone() };
        save(&self.dir, &mut saved, state)
    }

    /// Syncs the partitions, and saves the state. The caller holds `settling`.
    fn take_snapshot(&self) -> Result<Snapshot> {
        let state = self.replica.lock().state.clone();
        self.store.sync()?;
        let mut saved = self.saved.lock();
        // The cluster id may have been saved during the sync.
        let state = State { cluster_id: saved.state.cluster_id, ..state };
        if state.meta.last_log_id > saved.state.meta.last_log_id {
            save(&self.dir, &mut saved, state)?;
        }
        Ok(snapshot_of(&saved))
    }

    /// Closes the store, and records that nothing needs to be replayed.
    pub(super) fn close(&self) -> Result {
        self.settle()?;
        let mut saved = self.saved.lock();
        let mut replica = self.replica.lock();
        replica.follow()?;
        // After a crash, the store can hold topics whose entries have not been replayed yet.
        let is_clean =
            seed::is_unchanged(&self.store, &replica.state) && !self.dir.join(files::SNAPSHOT).exists();
        self.store.close()?;
        write_state_file(&self.dir, &mut saved, replica.state.clone(), is_clean)
    }

    fn apply_entry(&self, entry: Entry) -> Result<Reply> {
        let is_append = matches!(entry.payload, EntryPayload::Normal(Command::Append { .. }));
        // On the leader, applying an append only raises high watermarks. That is too quick to need `block_in_place`.
        if is_append
            && let Some(mut replica) = self.replica.try_lock()
            && replica.leader_epoch.is_some()
        {
            return replica.apply(entry);
        }
        block_in_place(|| {
            // An append may be for a partition that the store has not created yet.
            if !self.replica.lock().can_apply(&entry) {
                self.settle()?;
            }
            let mut saved = self.saved.lock();
            let mut replica = self.replica.lock();
            let reply = replica.apply(entry)?;
            // Save a new cluster id at once, because after a restart it is needed before any entry is replayed.
            if saved.state.cluster_id != replica.state.cluster_id {
                let state = State { cluster_id: replica.state.cluster_id, ..saved.state.clone() };
                save(&self.dir, &mut saved, state)?;
            }
            if !is_append {
                self.publish(&replica);
            }
            Ok(reply)
        })
    }

    /// Shows the replica's latest change in the status, and wakes the task that settles it.
    fn publish(&self, replica: &Replica) {
        self.status.send_modify(|status| {
            status.brokers.clone_from(&replica.state.brokers);
            status.cluster_id = replica.state.cluster_id;
            status.changed_end = replica.state.meta.last_log_id.next_index();
            status.unsettled_topics = replica.state.unsettled_topics();
        });
        self.unsettled.notify_one();
    }

    /// Installs a snapshot from a file. The file gets its final name first, so that a restart can finish the work.
    fn install(&self, data: SnapshotData) -> Result {
        let _settling = self.settling.lock();
        let mut saved = self.saved.lock();
        let mut replica = self.replica.lock();
        let file = match data {
            SnapshotData::Received(file) => file,
            SnapshotData::Local(state) => {
                let mut download = Download::new(&self.dir, &state)?;
                snapshot::stream(&state, &replica.state.ends(), |piece| download.writer.write(&piece))?;
                download.finish()?
            }
        };
        replica.follow()?;
        // The snapshot builds on what this node already has.
        self.store.sync()?;
        let path = self.dir.join(files::SNAPSHOT);
        file.persist(&path)
            .map_err(io::Error::from)
            .and_then(|()| files::sync_parent(&path))
            .map_err(Error::file(&path))?;
        *replica = finish_install(&self.store, &self.dir, &mut saved)?;
        self.publish(&replica);
        Ok(())
    }
}

impl RaftStateMachine<Types> for Arc<StateMachine> {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let meta = self.replica.lock().state.meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let reply = self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, data: SnapshotData) -> io::Result<()> {
        Ok(block_in_place(|| self.install(data))?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = block_in_place(|| snapshot_of(&self.saved.lock()));
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

impl RaftSnapshotBuilder<Types> for Arc<StateMachine> {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        block_in_place(|| {
            let _settling = self.settling.lock();
            Ok(self.take_snapshot()?)
        })
    }
}

fn snapshot_of(saved: &Saved) -> Snapshot {
    Snapshot { meta: saved.state.meta.clone(), snapshot: SnapshotData::Local(Box::new(saved.state.clone())) }
}

/// Saves the state of a node that goes on running, and so has not shut down cleanly.
fn save(dir: &Path, saved: &mut Saved, state: State) -> Result {
    let is_clean = false;
    write_state_file(dir, saved, state, is_clean)
}

fn write_state_file(dir: &Path, saved: &mut Saved, state: State, is_clean: bool) -> Result {
    saved.state = state;
    saved.is_clean = is_clean;
    let path = dir.join(files::STATE);
    files::replace(&path, saved).map(drop).map_err(Error::file(&path))
}

fn finish_install(store: &Store, dir: &Path, saved: &mut Saved) -> Result<Replica> {
    let path = dir.join(files::SNAPSHOT);
    let replica = snapshot::install(store, &path)?;
    store.sync()?;
    save(dir, saved, replica.state.clone())?;
    fs::remove_file(&path).and_then(|()| files::sync_parent(&path)).map_err(Error::file(&path))?;
    Ok(replica)
}

fn remove_downloads(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // A topic's name, and so a partition's directory, can have the same prefix.
        if entry.file_name().to_string_lossy().starts_with(files::DOWNLOAD) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
