//! Commits a buffered transaction: through the journal if the store has one and writes its own markers, and otherwise
//! one acknowledged step after the other.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::ops::Range;
use std::time::Instant;

use super::buffer::Write;
use super::commit_gate::Pass;
use super::error::{Result, StoreError};
use super::group::{self, Job};
use super::holder::Holder;
use super::partition::{Ack, FirstOffset, Partition, Role};
use super::requests::Requests;
use super::task::yield_now;
use crate::batch::increment_sequence;
use crate::coordinator::CoordinatorError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, CoordinatorNotAvailable, InvalidProducerIdMapping,
    InvalidTxnState, ProducerFenced, TransactionAbortable,
};
use crate::coordinator::TransactionVersion::V2;
use crate::coordinator::{InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Shard};
use crate::log::{AppendInfo, Verified};
use crate::transaction_log::TransactionState::{CompleteAbort, PrepareAbort};
use crate::types::Offset;

/// Kafka's default `transaction.timeout.ms`. It counts from the start of a commit without a journal.
const TIMEOUT_MS: i32 = 60_000;
/// A transaction of this size writes its records by itself, so that it neither fills the journal nor delays a group.
const LARGE_BYTES: usize = 256 << 10;
/// The bytes that a transaction appends ahead of their acknowledgement. Other syncs may queue behind that many.
const UNACKNOWLEDGED_BYTES_MAX: usize = 4 << 20;
/// Bounds the repetitions of a request that fails for a passing reason.
const ATTEMPTS: usize = 32;

/// A transaction's records, by the serial number of their partition.
pub(super) type Writes = BTreeMap<usize, Write>;

/// The offsets of each batch that was appended.
pub(super) type Placed = Vec<(Partition, Range<i64>)>;

#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) result: Result<Placed>,
    /// The identity for the next transaction, or why the producer cannot continue.
    pub(super) next: Result<ProducerIdAndEpoch>,
}

impl Outcome {
    pub(super) fn fatal(error: StoreError) -> Self {
        Self { result: Err(error.clone()), next: Err(error) }
    }

    /// Nothing was written.
    fn refused(error: StoreError, producer: ProducerIdAndEpoch) -> Self {
        if error.is_fenced() { Self::fatal(error) } else { Self { result: Err(error), next: Ok(producer) } }
    }
}

/// Repeats an idempotent request that timed out. A step of the wall clock makes one time out at once, and a suspension
/// makes one time out late, so only a second timeout that took its full time counts.
async fn patiently<T, F: Future<Output = Result<T>>>(
    requests: &Requests,
    request: impl Fn() -> F,
) -> Result<T> {
    let mut timeouts = 0;
    for _ in 1..ATTEMPTS {
        let started = Instant::now();
        let result = request().await;
        timeouts += usize::from(started.elapsed() >= requests.retry_timeout);
        if timeouts > 1
            || !matches!(
                result,
                Err(StoreError::Coordinator(CoordinatorNotAvailable | ConcurrentTransactions))
            )
        {
            return result;
        }
    }
    request().await
}

pub(super) async fn init(
    requests: &Requests,
    id: &[u8],
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    let timeout_ms =
        TIMEOUT_MS.min(requests.catalog.context.settings.leadership.config.transaction_timeout_ms_max);
    let request = InitProducerIdRequest { producer, ..InitProducerIdRequest::new(timeout_ms) };
    patiently(requests, || requests.init(id, &request)).await
}

/// Takes the id back after it has expired or its transaction has timed out. The coordinator has forgotten an expired
/// id, so only `holder` knows whether a newer producer had it in between.
async fn renew(
    requests: &Requests,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    holder.check_unchallenged()?;
    let found = requests.retry(&holder.id, |shard| ready(shard.describe(&holder.id))).await?;
    // The request would abort the open transaction of a newer producer elsewhere.
    let is_own = found.is_none_or(|found| {
        let last = ProducerIdAndEpoch { producer_epoch: found.last_producer_epoch(), ..found.producer() };
        found.producer() == producer
            || last == producer && matches!(found.state(), PrepareAbort | CompleteAbort)
    });
    if is_own { init(requests, &holder.id, producer).await } else { Err(ProducerFenced.into()) }
}

/// With `may_lead`, the future may block its thread for a sync, instead of waiting for another thread to do that.
pub(super) async fn commit(
    requests: &Requests,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
    (writes, bytes): (Writes, usize),
    passes: Vec<Pass>,
    may_lead: bool,
) -> Outcome {
    let context = &requests.catalog.context;
    let writes = Vec::from_iter(writes.into_values());
    if writes.is_empty() {
        return Outcome { result: Ok(Vec::new()), next: Ok(producer) };
    }
    match holder.check() {
        Err(error) => Outcome::fatal(error),
        Ok(()) if context.journal.is_some() && context.options.markers.is_none() => {
            commit_journaled(requests, holder, Job::new(holder, producer, writes, bytes), may_lead).await
        }
        Ok(()) => commit_stepwise(requests, holder, producer, writes, passes).await,
    }
}

async fn commit_journaled(requests: &Requests, holder: &Holder, mut job: Job, may_lead: bool) -> Outcome {
    let mut written = Vec::new();
    let mut attempts = 0;
    loop {
        let producer = job.producer;
        if job.bytes < LARGE_BYTES {
            job.seal();
        } else if let Err(error) = group::begin_alone(requests, &mut job) {
            return Outcome::fatal(error);
        } else if job.is_begun() {
            let writes = job.writes.iter_mut().map(|write| (write, Verified::Exclusive));
            job.result = append(producer, writes, &mut job.placed, &mut written).await;
            job.bytes = 0;
        }
        if job.is_begun() || job.result.is_ok() {
            job = match group::submit(requests, job, may_lead).await {
                Ok(job) => job,
                Err(error) => return Outcome::fatal(error),
            };
        }
        if job.is_begun() {
            break;
        }
        attempts += 1;
        let ready = match std::mem::replace(&mut job.result, Ok(())) {
            Err(StoreError::Coordinator(InvalidProducerIdMapping)) if attempts <= ATTEMPTS => {
                renew(requests, holder, producer).await
            }
            Err(StoreError::Coordinator(ConcurrentTransactions | CoordinatorLoadInProgress))
                if attempts <= ATTEMPTS =>
            {
                until_idle(requests, &holder.id).await.map(|()| producer)
            }
            refused => refused.map(|()| producer),
        };
        match ready {
            Ok(producer) => job.producer = producer,
            Err(error) => return Outcome::refused(error, producer),
        }
    }
    drop(written);
    let Job { placed, mut result, producer, .. } = job;
    for (partition, offsets) in &placed {
        result =
            result.and(partition.wait_visible(partition.role(), Offset(offsets.end - 1), || Ok(())).await);
    }
    Outcome { result: result.map(|()| placed), next: Ok(producer) }
}

/// Waits until the id's partition is loaded and the id has no change in flight.
async fn until_idle(requests: &Requests, id: &[u8]) -> Result<()> {
    let is_idle = |shard: &Shard| {
        ready(shard.describe(id).and_then(|found| match found.and_then(|found| found.pending_state()) {
            Some(_) => Err(ConcurrentTransactions),
            None => Ok(()),
        }))
    };
    patiently(requests, || requests.retry(id, is_idle)).await
}

async fn commit_stepwise(
    requests: &Requests,
    holder: &Holder,
    mut producer: ProducerIdAndEpoch,
    mut writes: Vec<Write>,
    passes: Vec<Pass>,
) -> Outcome {
    let id = &*holder.id;
    let guards = match begin(requests, holder, &mut producer, &writes).await {
        Ok(guards) => guards,
        Err(error) => return Outcome::refused(error, producer),
    };
    let mut placed = Vec::new();
    let mut written = Vec::new();
    let mut result = append(producer, writes.iter_mut().zip(guards), &mut placed, &mut written).await;
    // A deletion of their topic can find the positions now, and must not wait for the caller's marker transport.
    drop(passes);
    let ended = match result.is_err() && is_fenced(requests, id, producer) {
        true => Err(ProducerFenced.into()),
        false => patiently(requests, || requests.end(id, producer, result.is_ok(), V2)).await,
    };
    let next = match ended {
        Ok(next) => Some(next),
        // The coordinator is aborting it. Later commits on these partitions must keep waiting for the markers.
        Err(StoreError::Coordinator(ProducerFenced | InvalidTxnState)) => None,
        Err(error) => return Outcome::fatal(error),
    };
    for Written { partition, role, last, .. } in &written {
        result = result.and(partition.wait_visible(*role, *last, || requests.check_served(id)).await);
    }
    match next {
        Some(next) => Outcome { result: result.map(|()| placed), next: Ok(next) },
        // After a timeout, the coordinator still accepts the epoch that it has bumped.
        None => match renew(requests, holder, producer).await {
            Ok(next) => Outcome { result: Err(TransactionAbortable.into()), next: Ok(next) },
            Err(error) => Outcome::fatal(error),
        },
    }
}

/// Aborting with a fenced epoch would look like a retry, and return the newer producer's epoch.
fn is_fenced(requests: &Requests, id: &[u8], producer: ProducerIdAndEpoch) -> bool {
    let current = requests.coordinator.states().shard(Some(id)).and_then(|shard| shard.describe(id));
    current.is_ok_and(|current| {
        current.is_none_or(|current| current.producer() != producer || current.pending_state().is_some())
    })
}

/// Adds all partitions with one record.
async fn begin(
    requests: &Requests,
    holder: &Holder,
    producer: &mut ProducerIdAndEpoch,
    writes: &[Write],
) -> Result<Vec<Verified>> {
    let partitions = partition_set(writes);
    let mut may_renew = true;
    loop {
        let now_ms = requests.catalog.context.now_ms();
        let current = *producer;
        let verify = |Write { partition, .. }: &Write| {
            partition.check_writable()?;
            let guard = partition.log().start_verification(
                current.producer_id,
                0,
                current.producer_epoch,
                true,
                now_ms,
            );
            Ok(Verified::By(guard.map_err(|_| ProducerFenced)?))
        };
        let added = match writes.iter().map(verify).collect::<Result<Vec<_>>>() {
            Ok(guards) => patiently(requests, || requests.add(&holder.id, current, &partitions, V2))
                .await
                .map(|()| guards),
            refused => refused,
        };
        match added {
            Err(StoreError::Coordinator(InvalidProducerIdMapping | ProducerFenced)) if may_renew => {
                may_renew = false
            }
            added => return added,
        }
        *producer = renew(requests, holder, current).await?;
    }
}

pub(super) fn partition_set(writes: &[Write]) -> PartitionSet {
    writes
        .iter()
        .map(|write| write.partition.topic_partition())
        .map(|name| (&name.topic, name.partition))
        .collect()
}

/// Appends and frees the batches, and waits for their acknowledgements, also after an error.
async fn append(
    producer: ProducerIdAndEpoch,
    writes: impl Iterator<Item = (&mut Write, Verified)>,
    placed: &mut Placed,
    written: &mut Vec<Written>,
) -> Result<()> {
    let mut acks = VecDeque::<Ack>::new();
    let mut unacknowledged = 0;
    let mut result = Ok(());
    for (write, verified) in writes {
        let partition = write.partition.clone();
        let mut sequence = 0;
        for index in 0..write.batches.len() {
            if result.is_err() {
                break;
            }
            let batch = write.seal(index, producer, sequence);
            sequence = increment_sequence(sequence, batch.count);
            if index == 0 {
                written.push(Written::new(&partition));
            }
            result = partition.append_built(&mut std::mem::take(&mut batch.bytes), verified).map(|ack| {
                written.last_mut().into_iter().for_each(|written| written.extend(&ack.info));
                placed.push((partition.clone(), ack.info.first_offset.0..ack.info.last_offset.0 + 1));
                unacknowledged += ack.info.bytes;
                acks.push_back(ack);
            });
            while unacknowledged > UNACKNOWLEDGED_BYTES_MAX
                && let Some(ack) = acks.pop_front()
            {
                unacknowledged -= ack.info.bytes;
                result = result.and(ack.await.map(drop));
            }
            yield_now().await;
        }
        write.batches.clear();
    }
    for ack in acks {
        result = result.and(ack.await.map(drop));
    }
    result
}

/// A commit's presence in one partition, for which later commits there wait.
struct Written {
    partition: Partition,
    role: Role,
    first: FirstOffset,
    /// The offset of the last record so far.
    last: Offset,
}

impl Written {
    fn new(partition: &Partition) -> Self {
        let first = FirstOffset::AtLeast(partition.log().log_end_offset());
        partition.0.committing.lock().push(first);
        Self { partition: partition.clone(), role: partition.role(), first, last: Offset(-1) }
    }

    fn extend(&mut self, batch: &AppendInfo) {
        self.last = batch.last_offset;
        if let FirstOffset::AtLeast(_) = self.first {
            self.replace(Some(FirstOffset::At(batch.first_offset)));
        }
    }

    fn replace(&mut self, first: Option<FirstOffset>) {
        let mut committing = self.partition.0.committing.lock();
        if let Some(index) = committing.iter().position(|other| *other == self.first) {
            committing.swap_remove(index);
        }
        committing.extend(first);
        self.first = first.unwrap_or(self.first);
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        self.replace(None);
        self.partition.notify();
    }
}
