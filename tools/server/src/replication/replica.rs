//! Applies committed entries to the store, and switches it between leading and following.
//!
//! A follower's partitions end exactly at the applied offsets. A leader's may also have an uncommitted tail, which is
//! truncated before any entry of a later term is applied.

use openraft::{EntryPayload, StoredMembership};
use redrive::log_dir::files::Uuid;
use redrive::store::Partition;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::Offset;
use redrive::{Store, StoreError, TopicConfig};

use super::batches;
use super::error::{Error, Result};
use super::types::{Chunk, Command, Entry, PRODUCER_ID_BLOCK, Reply, State, TopicSpec};

pub(super) struct Replica {
    store: Store,
    pub state: State,
    /// In the order of `state.ends`.
    pub partitions: Vec<Partition>,
    /// The epoch, while this node leads in the term of the last applied entry.
    pub leader_epoch: Option<i32>,
    /// The partition at which the next entry starts, so that a busy one cannot starve the others.
    cursor: usize,
}

impl Replica {
    /// Creates missing topics. The caller must bring the partitions to the offsets of `state`.
    pub(super) fn new(store: &Store, state: State) -> Result<Self> {
        let mut partitions = Vec::new();
        for topic in &state.topics {
            partitions.extend(open_topic(store, topic)?);
        }
        Ok(Self { store: store.clone(), state, partitions, leader_epoch: None, cursor: 0 })
    }

    pub(super) fn lead(&mut self, epoch: i32) -> Result {
        self.leader_epoch = Some(epoch);
        // Coordinators start last, so that the markers they re-drive find a leader.
        let (coordinators, data): (Vec<_>, Vec<_>) = self
            .partitions
            .iter()
            .partition(|partition| partition.topic_partition().topic == TRANSACTION_STATE_TOPIC);
        Ok(data.iter().chain(&coordinators).try_for_each(|partition| partition.become_leader(epoch))?)
    }

    pub(super) fn follow(&mut self) -> Result {
        if let Some(epoch) = self.leader_epoch.take() {
            tracing::info!(epoch, "stopped leading");
            self.partitions.iter().try_for_each(Partition::become_follower)?;
            self.rewind()?;
        }
        Ok(())
    }

    pub(super) fn rewind(&self) -> Result {
        self.partitions
            .iter()
            .zip(&self.state.ends)
            .try_for_each(|(partition, end)| batches::rewind(partition, *end))
    }

    /// Returns about `budget` bytes of uncommitted batches. Any prefix of each partition will do, because the store
    /// starts each step of a transaction only when the step before it is committed.
    pub(super) fn uncommitted(&mut self, mut budget: u32) -> Result<Vec<Chunk>> {
        let mut chunks = Vec::new();
        for partition in (self.cursor..self.partitions.len()).chain(0..self.cursor) {
            let (log, start) = (self.partitions[partition].log(), self.state.ends[partition]);
            let mut range = start..log.log_end_offset().0;
            if budget > 0
                && !range.is_empty()
                && let Some(batches) = batches::read(&log.view(), &mut range, budget)?
            {
                budget = budget.saturating_sub(batches.len() as u32);
                chunks.push(Chunk { partition, start, end: range.start, batches });
                self.cursor = partition + 1;
            }
        }
        Ok(chunks)
    }

    pub(super) fn apply(&mut self, entry: Entry) -> Result<Reply> {
        let entry_term = entry.log_id.leader_id.term;
        if entry_term != self.state.term() {
            self.follow()?;
        }
        let mut reply = Reply::Applied;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(voters) => {
                self.state.meta.last_membership = StoredMembership::new(Some(entry.log_id), voters);
            }
            EntryPayload::Normal(command) => reply = self.execute(command, entry_term)?,
        }
        self.state.meta.last_log_id = Some(entry.log_id);
        Ok(reply)
    }

    fn execute(&mut self, command: Command, entry_term: u64) -> Result<Reply> {
        match command {
            Command::Append { term, .. } if term != entry_term => Ok(Reply::Ignored),
            Command::Append { chunks, .. } => {
                chunks.iter().try_for_each(|chunk| self.append(chunk)).map(|()| Reply::Applied)
            }
            Command::CreateTopic(topic) => self.create_topic(topic),
            Command::AllocateProducerIds => {
                let first = self.state.next_producer_id;
                self.state.next_producer_id = first.saturating_add(PRODUCER_ID_BLOCK.into());
                Ok(Reply::ProducerIds(first))
            }
            Command::Unregister(node) => {
                self.state.brokers.remove(&node);
                Ok(Reply::Applied)
            }
            Command::Register(node, address, cluster_id) => {
                self.state.cluster_id.get_or_insert(cluster_id);
                self.state.brokers.insert(node, address);
                Ok(Reply::Applied)
            }
        }
    }

    fn append(&mut self, chunk: &Chunk) -> Result {
        let Chunk { partition: index, start, end, ref batches } = *chunk;
        if self.state.ends.get(index) != Some(&start) {
            return Err(Error::stopped(format!("offset {start} does not continue partition number {index}")));
        }
        let partition = &self.partitions[index];
        if self.leader_epoch.is_none() {
            partition.append_as_follower(batches)?;
        }
        self.state.ends[index] = end;
        Ok(partition.set_high_watermark(Offset(end))?)
    }

    fn create_topic(&mut self, topic: TopicSpec) -> Result<Reply> {
        if self.state.topics.iter().any(|other| other.name == topic.name) {
            return Ok(Reply::Ignored);
        }
        let partitions = match open_topic(&self.store, &topic) {
            // Every node reaches the same verdict on these.
            Err(error @ (StoreError::InvalidName { .. } | StoreError::InvalidConfig(_))) => {
                return Ok(Reply::Refused(error.to_string()));
            }
            other => other?,
        };
        for partition in partitions {
            // The topic already has records if this entry is being replayed after a crash.
            batches::rewind(&partition, 0)?;
            self.leader_epoch.map(|epoch| partition.become_leader(epoch)).transpose()?;
            self.partitions.push(partition);
            self.state.ends.push(0);
        }
        self.state.topics.push(topic);
        Ok(Reply::Applied)
    }
}

fn open_topic(store: &Store, spec: &TopicSpec) -> std::result::Result<Vec<Partition>, StoreError> {
    // A crash during creation can leave a topic without some partitions, or without its properties.
    let is_complete =
        |config: TopicConfig| spec.properties.keys().all(|key| config.properties().contains_key(key));
    let topic = match store.get_topic(&spec.name) {
        Some(topic) if topic.partition_count() == spec.partitions && is_complete(topic.config()) => topic,
        _ => {
            let config = TopicConfig::partitions(spec.partitions);
            let config = spec.id.into_iter().fold(config, |config, id| config.id(Uuid(id)));
            store.topic(
                &spec.name,
                spec.properties.iter().fold(config, |config, (key, value)| config.set(key, value)),
            )?
        }
    };
    (0..spec.partitions).map(|index| topic.partition(index)).collect()
}
