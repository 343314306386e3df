//! A replicated store that is the only replica of its partitions. The [cluster](crate::cluster) has real followers.
//!
//! That cluster elects only in-sync replicas, so it never truncates below a high watermark. A replay of a Raft log and an
//! unclean election do, so here the store's log is truncated, and gets the same batches again or others.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive::batch::{BatchBuilder, BatchFrame};
use redrive::internals::MutableBatch;
use redrive::{
    Offset, Partition, ProducerIdAndEpoch, ReadUpTo, Store, StoreError, Topic, TopicPartition, Uuid,
};

use super::Action;
use super::broker::offset_commit_batch;
use crate::events::{self, OFFSETS_MERGES};
use crate::observe::topic_number;
use crate::rules::Checked;
use crate::scheduler::lock;
use crate::trace;
use crate::world::World;

/// Raises the high watermarks after each append, on a thread of its own.
#[derive(Default)]
pub(crate) struct Replicator {
    state: Mutex<State>,
    changed: Condvar,
    /// The partition whose last batches are about to be lost. The lock is held while high watermarks are raised.
    diverged: Mutex<Option<TopicPartition>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct State {
    has_appends: bool,
    is_stopped: bool,
}

/// The end of the leader's log, which a follower has truncated.
#[derive(Clone)]
pub(crate) struct Unfetched {
    partition: TopicPartition,
    topic_id: Option<Uuid>,
    log_start_offset: Offset,
    /// Each with its base offset.
    batches: Vec<(Offset, Vec<u8>)>,
    /// From here on, the follower has batches that the leader lacks.
    diverged_at: Option<Offset>,
}

impl Unfetched {
    pub(crate) fn has_diverged(&self) -> bool {
        self.diverged_at.is_some()
    }
}

impl Replicator {
    /// Elects the store for all partitions.
    pub(crate) fn start(self: &Arc<Self>, world: &World, store: &Store) -> Result<(), StoreError> {
        let broker = store.broker();
        let mut epoch = lock(&world.leader_epoch);
        broker.partitions().iter().try_for_each(|partition| lead(partition, &mut epoch))?;

        let replicator = Arc::clone(self);
        let replicate = move || {
            while replicator.wait_for_appends() {
                let diverged = lock(&replicator.diverged);
                for partition in broker.partitions() {
                    if diverged.as_ref() == Some(partition.topic_partition()) {
                        continue;
                    }
                    // A stopped store refuses this.
                    let _ = partition.set_high_watermark(partition.offsets().log_end_offset);
                }
            }
        };

        let thread = thread::Builder::new().name("replicator".to_owned()).spawn(replicate);
        *lock(&self.thread) = Some(thread.expect("a thread"));
        Ok(())
    }

    /// Returns false once the replicator is stopped.
    fn wait_for_appends(&self) -> bool {
        let state =
            self.changed.wait_while(lock(&self.state), |state| !state.has_appends && !state.is_stopped);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        state.has_appends = false;
        !state.is_stopped
    }

    pub(crate) fn wake(&self) {
        lock(&self.state).has_appends = true;
        self.changed.notify_one();
    }

    pub(crate) fn stop(&self) {
        lock(&self.state).is_stopped = true;
        self.changed.notify_one();
        let thread = lock(&self.thread).take();
        // The scheduler reports a panic.
        let _ = thread.map(JoinHandle::join);
    }
}

/// Makes the whole log visible, and elects the store in the next leader epoch.
fn lead(partition: &Partition, epoch: &mut i32) -> Result<(), StoreError> {
    *epoch += 1;
    partition.set_high_watermark(partition.offsets().log_end_offset)?;
    partition.become_leader(*epoch)
}

/// Gives a truncated follower the batches that it lacks.
pub(crate) fn catch_up(world: &World, store: &Store) -> Result<(), StoreError> {
    let Some(Unfetched { partition: name, topic_id, log_start_offset, batches, diverged_at }) =
        lock(&world.unfetched).clone()
    else {
        return Ok(());
    };

    if let Some(topic) = store.get_topic(&name.topic).filter(|topic| topic.id() == topic_id) {
        let partition = store.broker().partition(&name.topic, name.partition)?;
        if let Some(offset) = diverged_at {
            partition.truncate_to(offset)?;
            // No other compacted topic diverges.
            if name.topic == "__consumer_offsets" {
                let gap = end_of_batches(&partition)?..offset;
                trace(|| format!("  {name} has no batch at {gap:?}"));
                lock(&world.truncated_gaps).insert(name.clone(), gap);
            }
        }
        for (base_offset, batch) in batches {
            if base_offset >= partition.offsets().log_end_offset {
                partition.append_as_follower(&batch)?;
            }
        }
        // A follower is in sync only once the batches are durable.
        partition.log().sync()?;

        // An interrupted truncation may have lowered the log start offset. A leader sends its own with every fetch.
        if partition.offsets().log_start_offset < log_start_offset {
            partition.set_high_watermark(partition.offsets().log_end_offset)?;
            topic.delete_records(name.partition, log_start_offset.0)?;
        }
    }
    *lock(&world.unfetched) = None;
    Ok(())
}

impl Action<'_> {
    pub(super) fn lead_new_partitions(&self, topic: &Topic) -> Checked {
        let mut epoch = lock(&self.world.leader_epoch);
        if !self.world.is_replicated() || lock(&self.world.unfetched).is_some() {
            return Ok(());
        }
        for partition in (0..topic.partition_count()).filter_map(|number| topic.partition(number).ok()) {
            if partition.leader_epoch().is_none() {
                self.answer("become_leader", lead(&partition, &mut epoch), self.may_fail())?;
            }
        }
        Ok(())
    }

    pub(super) fn change_role(&mut self) -> Checked {
        self.as_follower(|_, _, _| Ok(()))
    }

    pub(super) fn refetch(&mut self) -> Checked {
        self.as_follower(|action, partition, _| action.truncate_and_catch_up(partition))
    }

    pub(super) fn diverge(&mut self) -> Checked {
        self.as_follower(Self::lose_visible_batches)
    }

    /// Makes a partition a follower for the time of `follow`, which gets the latest leader epoch.
    fn as_follower(
        &mut self,
        follow: fn(&mut Self, &Partition, &mut i32) -> Result<(), StoreError>,
    ) -> Checked {
        let mut epoch = lock(&self.world.leader_epoch);
        if lock(&self.world.unfetched).is_some() {
            return Ok(());
        }

        let focused = self.focused_topic().and_then(|topic| topic.partition(0).ok());
        let partition =
            focused.unwrap_or_else(|| self.random.pick(&self.store().broker().partitions()).clone());

        // Transactions wait for the markers of this partition.
        self.world.model().may_have_open = true;
        let result = partition
            .become_follower()
            .and_then(|()| follow(self, &partition, &mut epoch))
            .and_then(|()| lead(&partition, &mut epoch));
        self.finish_write(&partition.topic_partition().to_string(), result).map(drop)
    }

    /// Appends batches of a leader that is then deposed, makes them visible, and truncates them.
    ///
    /// Later records reuse the truncated offsets, so nothing that was derived from the old ones may remain.
    fn lose_visible_batches(&mut self, partition: &Partition, epoch: &mut i32) -> Result<(), StoreError> {
        let name = partition.topic_partition().clone();
        let Some(topic) = self.store().get_topic(&name.topic) else { return Ok(()) };
        if !self.may_expose(&topic) {
            return Ok(());
        }

        partition.log().sync()?;
        let batches = self.unrelated_batches(&topic);

        let offsets = partition.offsets();
        let replicator = self.process.replicator.as_ref().expect("a replicated store");
        *lock(&replicator.diverged) = Some(name.clone());
        trace(|| format!("  {name} diverges at {offsets:?}"));
        *lock(&self.world.unfetched) = Some(Unfetched {
            partition: name,
            topic_id: topic.id(),
            log_start_offset: offsets.log_start_offset,
            batches: Vec::new(),
            diverged_at: Some(offsets.log_end_offset),
        });

        *epoch += 1;
        for mut batch in batches {
            let mut header = MutableBatch::parse(&mut batch).expect("a whole batch");
            header.set_base_offset(partition.offsets().log_end_offset).set_partition_leader_epoch(*epoch);
            partition.append_as_follower(&batch)?;
        }

        self.expose(&topic, partition)?;
        catch_up(self.world, self.store())?;
        *lock(&replicator.diverged) = None;
        self.world.count_event("unclean truncations", 1);
        Ok(())
    }

    /// Batches that supersede nothing.
    fn unrelated_batches(&mut self, topic: &Topic) -> Vec<Vec<u8>> {
        let count = 1 + self.random.below(6);
        let batch = |number| match topic.name() {
            "__consumer_offsets" => offset_commit_batch(
                &format!("unwanted-{number}"),
                ProducerIdAndEpoch::NONE,
                self.world.scheduler.now_ms(),
            ),
            _ => self.unwanted_batch(&mut BatchBuilder::new(Offset(0))),
        };
        (0..count).map(batch).collect()
    }

    /// Whether [unrelated batches](Self::unrelated_batches) can become visible without a client or a cleanup policy acting
    /// on them.
    fn may_expose(&self, topic: &Topic) -> bool {
        let number = topic_number(topic);
        let keeps_all = self
            .world
            .model()
            .topics
            .get(number)
            .is_some_and(|policy| !policy.compacts && !policy.may_delete());
        topic.name() == "__consumer_offsets" || keeps_all && self.concurrent.is_empty()
    }

    /// Raises the high watermark, and lets the topic's table or the group coordinator follow.
    fn expose(&mut self, topic: &Topic, partition: &Partition) -> Result<(), StoreError> {
        let merges = events::count(OFFSETS_MERGES);
        partition.log().sync()?;
        partition.set_high_watermark(partition.offsets().log_end_offset)?;

        let number = topic_number(topic);
        let table = lock(&self.process.tables).get(&number).cloned();
        if let Some(table) = table {
            return match table.len() {
                // Another partition, which this store leads, has a commit after an open transaction.
                Err(StoreError::Unstable { partition: other, .. })
                    if other != *partition.topic_partition() =>
                {
                    Ok(())
                }
                len => len.and_then(|_| table.checkpoint()),
            };
        }

        // The truncation should meet a merge of the offsets, so this waits a while for one to begin.
        for _ in (0..10).take_while(|_| events::count(OFFSETS_MERGES) == merges) {
            thread::sleep(Duration::from_millis(30));
        }
        Ok(())
    }

    /// Truncates the log at a random batch, and appends the same batches again.
    fn truncate_and_catch_up(&mut self, partition: &Partition) -> Result<(), StoreError> {
        let name = partition.topic_partition().clone();
        let topic_id = self.store().get_topic(&name.topic).and_then(|topic| topic.id());
        let log_start_offset = partition.offsets().log_start_offset;
        // The leader has every batch, but a read shows only the durable ones.
        partition.log().sync()?;
        let mut batches = read_batches(partition)?;
        if batches.is_empty() {
            return Ok(());
        }

        batches.drain(..self.random.below(batches.len() as u64) as usize);
        let offset = batches[0].0;
        let refetched = Vec::from_iter(batches.iter().map(|(base_offset, _)| base_offset.0));
        trace(|| format!("  {name} is truncated to {offset}, and then gets the batches at {refetched:?}"));
        *lock(&self.world.unfetched) =
            Some(Unfetched { partition: name, topic_id, log_start_offset, batches, diverged_at: None });

        if offset == log_start_offset && self.random.once_in(2) {
            partition.reset(offset)?;
        } else {
            partition.truncate_to(offset)?;
        }
        catch_up(self.world, self.store())
    }
}

/// The offset after a partition's last batch.
fn end_of_batches(partition: &Partition) -> Result<Offset, StoreError> {
    Ok(match read_batches(partition)?.last() {
        Some((_, batch)) => Offset(BatchFrame::parse(batch).expect("a whole batch").0.last_offset().0 + 1),
        None => partition.offsets().log_start_offset,
    })
}

/// Returns the batches that start at or after the log start offset.
fn read_batches(partition: &Partition) -> Result<Vec<(Offset, Vec<u8>)>, StoreError> {
    let view = partition.log().view();
    let offsets = view.offsets();
    let mut batches = Vec::new();
    let mut next = offsets.log_start_offset;
    while next < offsets.log_end_offset {
        let at_least_one = true;
        let read = view.read(next, i32::MAX as u32, ReadUpTo::LogEnd, at_least_one)?;
        if read.bytes.is_empty() {
            break;
        }
        let mut rest = &read.bytes[..];
        while let Ok((frame, after)) = BatchFrame::parse(rest) {
            if frame.base_offset() >= offsets.log_start_offset {
                batches.push((frame.base_offset(), frame.bytes().to_vec()));
            }
            next = Offset(frame.last_offset().0 + 1);
            rest = after;
        }
    }
    Ok(batches)
}
