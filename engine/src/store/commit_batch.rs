//! Group commit through the journal. One thread at a time takes the waiting commits through their five steps together,
//! so that each step costs one write per log, and all of it one sync. A commit that finds no group running leads its
//! own, on its own thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::buffer::{Placed, Write, partition_set};
use super::error::{Result, StoreError};
use super::holder::Holder;
use super::partition::Partition;
use super::requests::Requests;
use super::task::{Sender, oneshot};
use crate::batch::increment_sequence;
use crate::coordinator::{OrderedTransaction, ProducerIdAndEpoch};
use crate::journal::Journal;
use crate::log::MarkerRequest;
use crate::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use crate::types::Offset;

/// A group takes no more commits once it has this many bytes of records.
const GROUP_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Groups {
    queue: Mutex<Queue>,
    /// Held while a group has transactions open in the logs.
    running: Mutex<()>,
}

impl Groups {
    /// Waits for the group that is running now, if any.
    pub(super) fn wait(&self) {
        drop(self.running.lock());
    }
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<(Job, Sender<Job>)>,
    /// Whether a group is running or scheduled.
    is_led: bool,
}

/// A commit. If it has not [begun](Self::is_begun) after its group, nothing was written and `result` says why.
#[derive(Debug)]
pub(super) struct Job {
    id: Arc<[u8]>,
    /// After the group, the identity for the next transaction.
    pub(super) producer: ProducerIdAndEpoch,
    pub(super) writes: Vec<Write>,
    /// An upper bound for the size of the batches that are left.
    pub(super) bytes: usize,
    transaction: Option<OrderedTransaction>,
    pub(super) placed: Placed,
    /// An error aborts the transaction.
    pub(super) result: Result<()>,
}

impl Job {
    pub(super) fn new(
        holder: &Holder,
        producer: ProducerIdAndEpoch,
        writes: Vec<Write>,
        bytes: usize,
    ) -> Self {
        let placed = Vec::with_capacity(writes.len());
        Self {
            id: Arc::clone(&holder.id),
            producer,
            writes,
            bytes,
            transaction: None,
            placed,
            result: Ok(()),
        }
    }

    pub(super) fn is_begun(&self) -> bool {
        self.transaction.is_some()
    }

    /// Compresses and checksums the batches, which the group's thread then only copies.
    pub(super) fn seal(&mut self) {
        for write in &mut self.writes {
            (0..write.batches.len()).fold(0, |sequence, index| {
                increment_sequence(sequence, write.seal(index, self.producer, sequence).count)
            });
        }
    }
}

/// Queues the Ongoing record of a commit that appends its own batches.
pub(super) fn begin_alone(requests: &Requests, job: &mut Job) -> Result<()> {
    Group::new(requests)?.run(|group| group.begin(std::slice::from_mut(job)))
}

/// Runs a commit in the next group.
///
/// # Errors
/// The store has stopped, and the outcome is unknown.
pub(super) async fn submit(requests: &Requests, mut job: Job, may_lead: bool) -> Result<Job> {
    let context = &requests.catalog.context;
    let receiver = {
        let mut queue = context.groups.queue.lock();
        let is_idle = !std::mem::replace(&mut queue.is_led, true);
        if is_idle && may_lead {
            drop(queue);
            let _lead = Lead(requests);
            return Group::new(requests)?
                .run(|group| group.commit(std::slice::from_mut(&mut job)))
                .map(|()| job);
        }
        let (sender, receiver) = oneshot();
        queue.waiting.push_back((job, sender));
        drop(queue);
        if is_idle {
            drop(Lead(requests));
        }
        receiver
    };
    receiver.await.ok_or_else(|| context.stopped.get().unwrap_or(StoreError::Closed))
}

/// The right to run a group. Dropping it passes the right to the store's thread if commits are waiting.
struct Lead<'a>(&'a Requests);

impl Drop for Lead<'_> {
    fn drop(&mut self) {
        let context = &self.0.catalog.context;
        if std::thread::panicking() {
            context.stopped.set(StoreError::Background { task: "commit", reason: "a panic".to_owned() });
        }
        let mut queue = context.groups.queue.lock();
        queue.is_led = !queue.waiting.is_empty();
        if queue.is_led {
            drop(queue);
            let requests = self.0.clone();
            if !context.executor.spawn(async move { run_waiting(&requests) }) {
                drop(std::mem::take(&mut *context.groups.queue.lock()));
            }
        }
    }
}

fn run_waiting(requests: &Requests) {
    let _lead = Lead(requests);
    let mut bytes = 0;
    let mut queue = requests.catalog.context.groups.queue.lock();
    let fit = queue.waiting.iter().take_while(|(job, _)| {
        let has_room = bytes < GROUP_BYTES;
        bytes += job.bytes;
        has_room
    });
    let count = fit.count();
    let (mut jobs, senders): (Vec<_>, Vec<_>) = queue.waiting.drain(..count).unzip();
    drop(queue);
    if Group::new(requests).and_then(|group| group.run(|group| group.commit(&mut jobs))).is_ok() {
        senders.into_iter().zip(jobs).for_each(|(sender, job)| sender.send(job));
    }
}

struct Group<'a> {
    requests: &'a Requests,
    journal: &'a Journal,
    now_ms: i64,
}

impl<'a> Group<'a> {
    fn new(requests: &'a Requests) -> Result<Self> {
        let context = &requests.catalog.context;
        context.admit()?;
        context.check()?;
        let journal = context.journal.as_deref().ok_or(StoreError::Closed)?;
        Ok(Self { requests, journal, now_ms: context.now_ms() })
    }

    /// Only recovery can end the transactions of a group that fails halfway.
    fn run(self, steps: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let stopped = &self.requests.catalog.context.stopped;
        steps(&self).map_err(|error| {
            stopped.set(error.clone());
            stopped.get().unwrap_or(error)
        })
    }

    fn commit(&self, jobs: &mut [Job]) -> Result<()> {
        let context = &self.requests.catalog.context;
        let started = Instant::now();
        let _running = context.groups.running.lock();
        let roles = context.roles.read();
        self.begin(jobs)?;
        // Each write of the begun commits, by partition.
        let mut writes = Vec::with_capacity(jobs.len());
        for (number, job) in jobs.iter().enumerate().filter(|(_, job)| job.is_begun()) {
            writes.extend(
                job.writes.iter().enumerate().map(|(index, write)| (write.partition.0.serial, number, index)),
            );
        }
        writes.sort_unstable();
        for &(_, number, index) in &writes {
            self.queue_batches(&mut jobs[number], index)?;
        }
        let mut markers = Vec::with_capacity(jobs.len());
        for Job { transaction, result, .. } in jobs.iter_mut() {
            markers
                .push(transaction.as_mut().map(|one| one.decide(result.is_ok(), self.now_ms)).transpose()?);
        }
        self.queue_states(begun(jobs))?;
        let mut ends = Vec::with_capacity(writes.len());
        let mut same_log = Vec::new();
        for writes in writes.chunk_by(|one, other| one.0 == other.0) {
            same_log.clear();
            same_log.extend(writes.iter().filter_map(|(_, number, _)| markers[*number]));
            let (_, number, index) = writes[0];
            let end = self.queue_markers(&jobs[number].writes[index].partition, &same_log)?;
            ends.extend(end.map(|end| (number, index, end)));
        }
        begun(jobs).try_for_each(|transaction| transaction.complete(self.now_ms))?;
        let state_ends = self.queue_states(begun(jobs))?;
        drop(roles);

        self.journal.flush()?;
        let elapsed = started.elapsed();
        context.state_appends.lock().record(elapsed);
        context.marker_appends.lock().record(elapsed);
        for (number, index, end) in ends {
            let partition = &jobs[number].writes[index].partition;
            partition.confirm(end);
            partition.notify();
        }
        let mut transactions = by_shard(begun(jobs));
        for (transactions, (partition, end)) in transactions.chunk_by_mut(is_same_shard).zip(state_ends) {
            partition.confirm(end);
            Arc::clone(&transactions[0].shard).finish_ordered(transactions, self.now_ms);
            partition.notify();
        }
        for job in jobs {
            job.producer = job.transaction.as_ref().map_or(job.producer, OrderedTransaction::producer);
        }
        Ok(())
    }

    /// Queues the Ongoing records of the commits that have none yet.
    fn begin(&self, jobs: &mut [Job]) -> Result<()> {
        let Requests { coordinator, principal, .. } = self.requests;
        let count = self.requests.catalog.context.settings.coordinator.partition_count;
        let begin = |Job { id, producer, writes, .. }: &Job| {
            writes.iter().try_for_each(|write| write.partition.check_writable().map(drop))?;
            let shard = coordinator.shard(principal, Some(id));
            let shard = shard.map_err(|error| self.requests.explain(partition_for(id, count), error))?;
            let bytes_max = self.state_partition(shard.partition())?.0.config.load().batch_bytes_max();
            Ok(shard.begin_ordered(id, *producer, &partition_set(writes), bytes_max, self.now_ms)?)
        };
        let new = jobs.iter_mut().filter(|job| !job.is_begun()).filter_map(|job| match begin(job) {
            Ok(transaction) => Some(job.transaction.insert(transaction)),
            Err(error) => {
                job.result = Err(error);
                None
            }
        });
        self.queue_states(new).map(drop)
    }

    fn queue_batches(&self, Job { writes, placed, result, .. }: &mut Job, index: usize) -> Result<()> {
        let Write { partition, batches, .. } = &mut writes[index];
        for batch in batches {
            if result.is_ok() {
                *result = partition.queue_built(&mut batch.bytes, self.now_ms).map(|info| {
                    placed.push((partition.clone(), info.first_offset.0..info.last_offset.0 + 1));
                });
            }
        }
        if result.is_err() { self.requests.catalog.context.check() } else { Ok(()) }
    }

    /// Returns the offset after the last marker. A partition that was deleted gets none.
    fn queue_markers(&self, partition: &Partition, markers: &[MarkerRequest]) -> Result<Option<Offset>> {
        let Some(epoch) = partition.leader_epoch() else { return Ok(None) };
        let results = partition.watch(partition.log().queue_markers(markers, epoch, self.now_ms))?;
        let mut end = None;
        for (result, request) in results.into_iter().zip(markers) {
            match result {
                Ok(offset) => end = Some(offset.next()),
                // The partition has rejected the records too.
                Err(_) if !request.marker.end.committed => {}
                Err(rejection) => {
                    let name = partition.topic_partition();
                    return Err(StoreError::Unavailable(format!(
                        "{name} rejected a marker: {rejection}; reopen the store"
                    )));
                }
            }
        }
        Ok(end)
    }

    /// Queues each transaction's current record, and returns the partitions in order, with the offsets after them.
    fn queue_states<'t>(
        &self,
        transactions: impl Iterator<Item = &'t mut OrderedTransaction>,
    ) -> Result<Vec<(Partition, Offset)>> {
        let queue = |transactions: &mut [&mut OrderedTransaction]| {
            let shard = Arc::clone(&transactions[0].shard);
            let partition = self.state_partition(shard.partition())?;
            let bytes_max = partition.0.config.load().batch_bytes_max();
            let end = partition.watch(shard.queue_ordered(transactions, bytes_max, self.now_ms))?;
            Ok((partition, end))
        };
        by_shard(transactions).chunk_by_mut(is_same_shard).map(queue).collect()
    }

    fn state_partition(&self, number: i32) -> Result<Partition> {
        self.requests.catalog.partition(TRANSACTION_STATE_TOPIC, number)
    }
}

fn begun(jobs: &mut [Job]) -> impl Iterator<Item = &mut OrderedTransaction> {
    jobs.iter_mut().filter_map(|job| job.transaction.as_mut())
}

fn by_shard<'t>(
    transactions: impl Iterator<Item = &'t mut OrderedTransaction>,
) -> Vec<&'t mut OrderedTransaction> {
    let mut transactions = Vec::from_iter(transactions);
    transactions.sort_by_key(|transaction| transaction.shard.partition());
    transactions
}

fn is_same_shard(one: &&mut OrderedTransaction, other: &&mut OrderedTransaction) -> bool {
    Arc::ptr_eq(&one.shard, &other.shard)
}
