//! Commits a buffered transaction: through the journal if the store has one and writes its own markers, and otherwise
//! one acknowledged step after the other.

use std::collections::BTreeMap;

use super::buffer::{Placed, Write, partition_set};
use super::commit_append::{Written, append};
use super::commit_batch::{self, Job};
use super::commit_gate::Pass;
use super::error::{Result, StoreError};
use super::holder::Holder;
use super::producer_requests::{ATTEMPTS, is_fenced, patiently, renew, until_idle};
use super::requests::Requests;
use crate::coordinator::CoordinatorError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, InvalidProducerIdMapping, InvalidTxnState,
    ProducerFenced, TransactionAbortable,
};
use crate::coordinator::ProducerIdAndEpoch;
use crate::coordinator::TransactionVersion::V2;
use crate::log::Verified;
use crate::types::Offset;

/// A transaction of this size writes its records by itself, so that it neither fills the journal nor delays a group.
const LARGE_BYTES: usize = 256 << 10;

/// A transaction's records, by the serial number of their partition.
pub(super) type Writes = BTreeMap<usize, Write>;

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
        } else if let Err(error) = commit_batch::begin_alone(requests, &mut job) {
            return Outcome::fatal(error);
        } else if job.is_begun() {
            let writes = job.writes.iter_mut().map(|write| (write, Verified::Exclusive));
            job.result = append(producer, writes, &mut job.placed, &mut written).await;
            job.bytes = 0;
        }
        if job.is_begun() || job.result.is_ok() {
            job = match commit_batch::submit(requests, job, may_lead).await {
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
