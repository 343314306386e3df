//! Writes a buffered transaction. This runs on the store's executor, so commits interleave only where they await.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::{Result, StoreError};
use super::partition::{Partition, Role};
use super::requests::Requests;
use crate::batch::{BatchBuilder, increment_sequence};
use crate::coordinator::CoordinatorError::{InvalidProducerIdMapping, InvalidTxnState, ProducerFenced};
use crate::coordinator::TransactionVersion::V2;
use crate::coordinator::{InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch};
use crate::log::AppendError;
use crate::producer_state::VerificationGuard;
use crate::types::Offset;

/// Kafka's default `transaction.timeout.ms`. It counts from the start of the commit.
const TIMEOUT_MS: i32 = 60_000;

/// A transaction's records, by the address of their partition.
pub(super) type Writes = BTreeMap<usize, Write>;

#[derive(Debug)]
pub(super) struct Write {
    pub(super) partition: Partition,
    /// Each with its record count.
    pub(super) batches: Vec<(BatchBuilder, i32)>,
    /// An upper bound for the size of the last batch.
    pub(super) last_bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) result: Result<()>,
    /// The identity for the next transaction, or why the producer cannot continue.
    pub(super) next: Result<ProducerIdAndEpoch>,
}

impl Outcome {
    pub(super) fn fatal(error: StoreError) -> Self {
        Self { result: Err(error.clone()), next: Err(error) }
    }
}

pub(super) async fn init(
    requests: &Requests,
    id: &[u8],
    producer: ProducerIdAndEpoch,
) -> Result<ProducerIdAndEpoch> {
    let timeout_ms =
        TIMEOUT_MS.min(requests.catalog.context.settings.leadership.config.transaction_timeout_ms_max);
    requests.init(id, &InitProducerIdRequest { producer, ..InitProducerIdRequest::new(timeout_ms) }).await
}

pub(super) async fn commit(
    requests: &Requests,
    id: &[u8],
    mut producer: ProducerIdAndEpoch,
    writes: Writes,
) -> Outcome {
    if writes.is_empty() {
        return Outcome { result: Ok(()), next: Ok(producer) };
    }
    let guards = match begin(requests, id, &mut producer, &writes).await {
        Ok(guards) => guards,
        Err(error) if error.is_fenced() => return Outcome::fatal(error),
        Err(error) => return Outcome { result: Err(error), next: Ok(producer) },
    };
    let mut written = Vec::with_capacity(writes.len());
    let mut result = append(producer, writes, guards, &mut written);
    for Written { partition, role, last, .. } in &written {
        result = result.and(partition.acknowledged(*role, *last).await);
    }
    let ended = match result.is_err() && is_fenced(requests, id, producer) {
        true => Err(ProducerFenced.into()),
        false => requests.end(id, producer, result.is_ok(), V2).await,
    };
    let next = match ended {
        Ok(next) => next,
        // The coordinator is aborting it. Later commits on these partitions must keep waiting for the markers.
        Err(StoreError::Coordinator(ProducerFenced | InvalidTxnState)) => {
            for written in &written {
                let _ = written.stable(requests, id).await;
            }
            return Outcome::fatal(ProducerFenced.into());
        }
        Err(error) => return Outcome::fatal(error),
    };
    for written in &written {
        result = result.and(written.stable(requests, id).await);
    }
    Outcome { result, next: Ok(next) }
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
    id: &[u8],
    producer: &mut ProducerIdAndEpoch,
    writes: &Writes,
) -> Result<Vec<Option<VerificationGuard>>> {
    let partitions = partition_set(writes);
    let mut may_renew = true;
    loop {
        let (now_ms, mut guards) = (requests.catalog.context.now_ms(), Vec::with_capacity(writes.len()));
        for Write { partition, .. } in writes.values() {
            partition.check_writable()?;
            let guard = partition.log().start_verification(
                producer.producer_id,
                0,
                producer.producer_epoch,
                true,
                now_ms,
            );
            guards.push(guard.map_err(|_| ProducerFenced)?);
        }
        match requests.add(id, *producer, &partitions, V2).await {
            // The id expired while the producer was idle. If another producer has it now, this one is fenced.
            Err(StoreError::Coordinator(InvalidProducerIdMapping)) if may_renew => may_renew = false,
            added => return added.map(|()| guards),
        }
        *producer = init(requests, id, *producer).await?;
    }
}

fn partition_set(writes: &Writes) -> PartitionSet {
    writes
        .values()
        .map(|write| write.partition.topic_partition())
        .map(|name| (&name.topic, name.partition))
        .collect()
}

fn append(
    producer: ProducerIdAndEpoch,
    writes: Writes,
    guards: Vec<Option<VerificationGuard>>,
    written: &mut Vec<Written>,
) -> Result<()> {
    for (Write { partition, batches, .. }, guard) in writes.into_values().zip(guards) {
        let (role, mut sequence) = (partition.role(), 0);
        for (mut batch, count) in batches {
            batch.producer(producer.producer_id, producer.producer_epoch, sequence).transactional();
            let info = partition.append(&mut batch.build().map_err(AppendError::from)?, guard)?.info;
            sequence = increment_sequence(sequence, count);
            match written.last_mut().filter(|last| Arc::ptr_eq(&last.partition.0, &partition.0)) {
                Some(written) => written.last = info.last_offset,
                None => {
                    partition.0.committing.lock().insert(info.first_offset);
                    written.push(Written {
                        partition: partition.clone(),
                        role,
                        first: info.first_offset,
                        last: info.last_offset,
                    });
                }
            }
        }
    }
    Ok(())
}

/// A transaction's offsets in one partition.
struct Written {
    partition: Partition,
    role: Role,
    first: Offset,
    last: Offset,
}

impl Written {
    /// Waits until the last stable offset passes the records. Earlier commits end soon and are waited for. A broker
    /// client's transaction may stay open for minutes, so it is not.
    async fn stable(&self, requests: &Requests, id: &[u8]) -> Result<()> {
        let is_done = |stable| stable > self.last || !self.partition.0.committing.lock().contains(&stable);
        let mut served = Ok(());
        let wait = self.partition.wait_until(self.role, |offsets| {
            is_done(offsets.last_stable_offset) || {
                served = requests.check_served(id);
                served.is_err()
            }
        });
        wait.await.and(served)
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        self.partition.0.committing.lock().remove(&self.first);
        if self.partition.log().last_stable_offset() <= self.first {
            self.partition.notify();
        }
    }
}
