//! Applies committed entries to the store, and switches it between leading and following.
//!
//! A follower's partitions end exactly at the applied offsets. A leader's may also have an uncommitted tail, which is
//! truncated before any entry of a later term is applied. Commands other than appends change only the [`State`], and
//! the store [catches up](super::state_machine::StateMachine::settle) in the background.
//!
//! A *slot* is a partition's entry in that state. It is *attached* once the store has created or opened the partition.

use openraft::{EntryPayload, StoredMembership};
use redrive::store::{Broker, Partition};
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::Offset;

use super::error::{Error, Result};
use super::rewind::rewind;
use super::types::{Chunk, Command, Entry, PRODUCER_ID_BLOCK, Reply, SlotId, State, TopicSpec};
use super::{batches, topics};

pub(super) struct Replica {
    pub state: State,
    /// The epoch, while this node leads in the term of the last applied entry.
    pub leader_epoch: Option<i32>,
    /// The partition at which the next entry starts, so that a busy one cannot starve the others.
    cursor: SlotId,
}

impl Replica {
    pub(super) fn new(state: State) -> Self {
        Self { state, leader_epoch: None, cursor: 0 }
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.state.slots.values().filter_map(|slot| slot.partition.as_ref())
    }

    /// Puts a partition of the store into service, unless its topic was deleted in the meantime.
    pub(super) fn attach(&mut self, id: SlotId, partition: Partition) -> Result {
        if let Some(slot) = self.state.slots.get_mut(&id) {
            // After a crash, the partition can have records whose entries have not been replayed yet.
            rewind(&partition, slot.end)?;
            if let Some(epoch) = self.leader_epoch {
                partition.become_leader(epoch)?;
            }
            slot.partition = Some(partition);
        }
        Ok(())
    }

    /// Whether all partitions that an entry appends to are attached.
    pub(super) fn can_apply(&self, entry: &Entry) -> bool {
        let EntryPayload::Normal(Command::Append { chunks, .. }) = &entry.payload else { return true };
        let mut slots = chunks.iter().filter_map(|chunk| self.state.slots.get(&chunk.partition));
        slots.all(|slot| slot.partition.is_some())
    }

    pub(super) fn lead(&mut self, epoch: i32) -> Result {
        self.leader_epoch = Some(epoch);
        // A coordinator that starts to lead writes the markers of unfinished transactions. The data partitions must
        // lead by then, so they go first.
        let (coordinators, data): (Vec<_>, Vec<_>) = self
            .partitions()
            .partition(|partition| partition.topic_partition().topic == TRANSACTION_STATE_TOPIC);
        Ok(data.iter().chain(&coordinators).try_for_each(|partition| partition.become_leader(epoch))?)
    }

    pub(super) fn follow(&mut self) -> Result {
        if let Some(epoch) = self.leader_epoch.take() {
            tracing::info!(epoch, "stopped leading");
            self.partitions().try_for_each(Partition::become_follower)?;
            self.rewind()?;
        }
        Ok(())
    }

    /// Truncates each attached partition to its committed end offset.
    pub(super) fn rewind(&self) -> Result {
        let mut slots =
            self.state.slots.values().filter_map(|slot| Some((slot.partition.as_ref()?, slot.end)));
        slots.try_for_each(|(partition, end)| rewind(partition, end))
    }

    /// Returns about `budget` bytes of uncommitted batches, for the next entry. The entry may take any prefix of each
    /// partition's batches. That cannot reorder a transaction's steps across partitions, because the store starts each
    /// step only when the step before it is committed.
    pub(super) fn uncommitted(&mut self, mut budget: u32) -> Result<Vec<Chunk>> {
        let mut chunks = Vec::new();
        let slots = &self.state.slots;
        for (&partition, slot) in slots.range(self.cursor..).chain(slots.range(..self.cursor)) {
            let Some(log) = slot.partition.as_ref().map(Partition::log) else { continue };
            let start = slot.end;
            let mut range = start..log.log_end_offset().0;
            if budget == 0 || range.is_empty() {
                continue;
            }
            // The read moves `range.start` past the batches that it returns.
            if let Some(batches) = batches::read(&log.view(), &mut range, budget)? {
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
            Command::CreateTopic(topic) if self.state.topics.contains_key(&topic.name) => Ok(Reply::Ignored),
            Command::CreateTopic(topic) => Ok(self.put_topic(topic)),
            Command::CreatePartitions(id, partitions) => Ok(match self.client_topic(id) {
                Some(topic) if topic.partitions < partitions => {
                    self.put_topic(TopicSpec { partitions, ..topic })
                }
                _ => Reply::Ignored,
            }),
            Command::DeleteTopic(id) => self.delete_topic(id),
            Command::DeleteRecords(starts) => {
                for (id, start) in starts {
                    if let Some(slot) = self.state.slots.get_mut(&id) {
                        slot.start = slot.start.max(start.min(slot.end));
                    }
                }
                Ok(Reply::Applied)
            }
            Command::AllocateProducerIds => self.execute(Command::AllocateProducerIdsFrom(0), entry_term),
            Command::AllocateProducerIdsFrom(floor) => {
                let first = self.state.next_producer_id.max(floor);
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
        let Chunk { partition: id, start, end, ref batches } = *chunk;
        let gap = || Error::stopped(format!("offset {start} does not continue partition number {id}"));
        let Some(slot) = self.state.slots.get_mut(&id) else {
            // If the slot has existed, its topic was deleted while the entry was in flight.
            return if id < self.state.next_slot { Ok(()) } else { Err(gap()) };
        };
        // The chunk must start exactly where the partition's committed batches end.
        let partition = match &slot.partition {
            Some(partition) if slot.end == start => partition,
            _ => return Err(gap()),
        };
        // Only a follower appends, because the leader's partition already has these batches.
        if self.leader_epoch.is_none() {
            partition.append_as_follower(batches)?;
        }
        slot.end = end;
        Ok(partition.set_high_watermark(Offset(end))?)
    }

    /// Returns the topic of a slot, unless it is an internal topic, which clients may not change.
    fn client_topic(&self, id: SlotId) -> Option<TopicSpec> {
        let name = &self.state.slots.get(&id)?.topic;
        self.state.topics.get(name).filter(|_| !Broker::is_internal(name)).cloned()
    }

    fn put_topic(&mut self, topic: TopicSpec) -> Reply {
        // The check is deterministic, so every node refuses the same topics.
        if let Err(error) = topics::config(&topic).validate(&topic.name) {
            return Reply::Refused(error.to_string());
        }
        self.state.put_topic(topic);
        Reply::Applied
    }

    fn delete_topic(&mut self, id: SlotId) -> Result<Reply> {
        let Some(TopicSpec { name, .. }) = self.client_topic(id) else { return Ok(Reply::Ignored) };
        for partition in self.partitions() {
            if partition.topic_partition().topic == name {
                partition.become_follower()?;
            }
        }
        self.state.slots.retain(|_, slot| slot.topic != name);
        self.state.topics.remove(&name);
        self.state.deleted.push(name);
        Ok(Reply::Applied)
    }
}
